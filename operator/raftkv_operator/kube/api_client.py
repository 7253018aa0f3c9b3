"""The Kubernetes API client: server address, trusted CAs and credentials.

All connections to the API server, including kopf's, are opened here, so that they trust the same
CAs, use the same proxy and renew expired credentials.
"""

import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final

import aiohttp
from aiohttp import hdrs
from aiohttp.client_middlewares import ClientHandlerType
from kubernetes.aio import config
from kubernetes.aio.client import Configuration
from kubernetes.aio.client.rest import RESTClientObject
from kubernetes.client.rest import should_bypass_proxies
from yarl import URL

from raftkv_operator import __version__
from raftkv_operator.model.errors import KubeError, describe_error

logger = logging.getLogger(__name__)

# Minimum interval between credential renewals, since a login plugin may be slow.
_RENEWAL_SECONDS = 10.0


async def load_api_client() -> ApiClient:
    """Load the in-cluster configuration or KUBECONFIG. Raise KubeError if neither works."""
    configuration = Configuration()
    try:
        config.load_incluster_config(client_configuration=configuration)
        return ApiClient(configuration)
    except config.ConfigException:
        pass
    files = os.environ.get("KUBECONFIG") or "~/.kube/config"

    async def read_files() -> None:
        await config.load_kube_config(
            config_file=files, client_configuration=configuration, persist_config=False
        )

    try:
        await read_files()
        return ApiClient(configuration, renew=read_files)
    except Exception as error:  # a malformed kubeconfig can raise any exception type
        text = f"no access to Kubernetes is configured: {files}: {describe_error(error)}"
        raise KubeError(text) from error


class ApiClient:
    """Opens authenticated sessions to one API server."""

    def __init__(
        self, configuration: Configuration, *, renew: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        """``renew`` reloads the credentials into ``configuration``, running any login plugin."""
        # CAs without key identifiers are common (older EKS and GKE, plain `openssl req`). Python
        # rejects them by default, but kubectl and curl accept them.
        configuration.disable_strict_ssl_verification = True
        self.server: Final[str] = configuration.host
        self._configuration = configuration
        self._proxy = configuration.proxy or proxy_for(self.server, os.environ)
        self._tls = RESTClientObject(configuration).ssl_context
        self._renew = renew
        self._renewals = 0
        self._renewed_at = float("-inf")
        self._renewing = asyncio.Lock()

    def open_session(self, *middlewares: aiohttp.ClientMiddlewareType) -> aiohttp.ClientSession:
        """Open a session with its own connection pool. The caller closes it."""
        return aiohttp.ClientSession(
            # Slow calls could fill a limited pool. Each cluster makes one call at a time anyway.
            connector=aiohttp.TCPConnector(limit=0, ssl=self._tls),
            headers={hdrs.USER_AGENT: f"raftkv-operator/{__version__}"},
            middlewares=(*middlewares, _report_proxy_refusal, self._authenticate),
            proxy=self._proxy,
        )

    async def authorization(self) -> str | None:
        """Return the Authorization header, or None if no token is configured."""
        header: str | None = await self._configuration.get_api_key_with_prefix("BearerToken")
        return header

    async def _authenticate(
        self, request: aiohttp.ClientRequest, send: ClientHandlerType
    ) -> aiohttp.ClientResponse:
        """Send a request with credentials, retrying once if they had expired."""
        if self._configuration.tls_server_name:
            request.server_hostname = self._configuration.tls_server_name
        renewals = self._renewals
        await self._add_credentials(request)
        response = await send(request)
        if response.status != 401 or not await self._has_renewed_since(renewals):
            return response
        response.close()  # also closes the connection, whose client certificate may be expired
        await self._add_credentials(request)
        return await send(request)

    async def _add_credentials(self, request: aiohttp.ClientRequest) -> None:
        try:  # a ServiceAccount token is reloaded every minute
            authorization = await self.authorization()
        except (config.ConfigException, OSError) as error:
            raise aiohttp.ClientConnectionError(f"no credentials: {error}") from error
        if authorization:
            request.headers[hdrs.AUTHORIZATION] = authorization

    async def _has_renewed_since(self, renewals: int) -> bool:
        """Renew the credentials if allowed. Return whether they changed since ``renewals``."""
        async with self._renewing:
            if self._renewals != renewals:
                return True  # a concurrent request already renewed them
            if self._renew is None or time.monotonic() < self._renewed_at + _RENEWAL_SECONDS:
                return False
            self._renewed_at = time.monotonic()
            try:
                await self._renew()
                if self._configuration.cert_file:
                    self._tls.load_cert_chain(
                        self._configuration.cert_file, self._configuration.key_file
                    )
            except Exception as error:  # noqa: BLE001 - as in `load_api_client`
                logger.warning("failed to renew credentials: %s", describe_error(error))
                return False
            self._renewals += 1
            return True


def proxy_for(server: str, environment: Mapping[str, str]) -> str | None:
    """Return the proxy's URL, or None to connect directly. Raise KubeError if it is unusable."""
    name = f"{URL(server).scheme.upper()}_PROXY"
    proxy, exempt = (
        environment.get(each) or environment.get(each.lower(), "") for each in (name, "NO_PROXY")
    )
    # aiohttp's own rules lack CIDR ranges, which is how clusters exempt the Service network.
    if not proxy or should_bypass_proxies(server, exempt):
        return None
    with suppress(ValueError):
        url = URL(proxy if "://" in proxy else f"http://{proxy}")
        if url.scheme in ("http", "https") and url.host:
            return str(url)
    # The value is not shown, because it may contain a password.
    raise KubeError(f"{name} must be an http:// or https:// URL, or HOST:PORT")


async def _report_proxy_refusal(
    request: aiohttp.ClientRequest, send: ClientHandlerType
) -> aiohttp.ClientResponse:
    """Replace aiohttp's error, which shows the proxy's password and which kopf does not retry."""
    try:
        return await send(request)
    except aiohttp.ClientHttpProxyError as error:
        text = f"the proxy responded with {error.status} {error.message}"
        raise aiohttp.ClientConnectionError(f"{text}; is NO_PROXY complete?") from None
