"""The way to the API server: where it is, whose certificates we trust, and who we are to it.

Found once, by `operate`. Every connection to the API server is opened here, kopf's too: so all
trust the same authorities, and none goes on with credentials that ran out.
"""

import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable
from typing import Final

import aiohttp
from aiohttp import hdrs
from aiohttp.client_middlewares import ClientHandlerType
from kubernetes.aio import config
from kubernetes.aio.client import Configuration
from kubernetes.aio.client.rest import RESTClientObject

from raftkv_operator import __version__
from raftkv_operator.model.errors import KubeError, describe_error

logger = logging.getLogger(__name__)

# An object has up to 1.5 MB, and a watch tells it on one line.
_LINE_MAX_BYTES = 1 << 21
# Between two readings of credentials that are refused: a login plugin may ask far away.
_RENEWAL_SECONDS = 10.0


async def find_access() -> "Access":
    """Access as the pod's service account, or as KUBECONFIG says.

    Raises:
        KubeError: neither is configured.
    """
    configuration = Configuration()
    try:
        config.load_incluster_config(client_configuration=configuration)
        return Access(configuration)
    except config.ConfigException:
        pass
    files = os.environ.get("KUBECONFIG") or "~/.kube/config"

    async def read_files() -> None:
        await config.load_kube_config(
            config_file=files, client_configuration=configuration, persist_config=False
        )

    try:
        await read_files()
        return Access(configuration, renew=read_files)
    except Exception as error:  # whatever stands in a file, its reader stumbles over it somehow
        text = f"no access to Kubernetes is configured: {files}: {describe_error(error)}"
        raise KubeError(text) from error


class Access:
    """Opens sessions with one API server."""

    def __init__(
        self, configuration: Configuration, *, renew: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        """``renew`` reads the credentials anew into ``configuration``, running a login plugin."""
        # Authorities without key identifiers are common (older EKS and GKE, plain `openssl req`).
        # Python 3.13 refuses them unless told otherwise; kubectl and curl take them.
        configuration.disable_strict_ssl_verification = True
        self.server: Final[str] = configuration.host
        self._configuration = configuration
        self._tls = RESTClientObject(configuration).ssl_context
        self._renew = renew
        self._renewals = 0
        self._renewed_at = float("-inf")
        self._renewing = asyncio.Lock()

    def open_session(self, *, connections_max: int) -> aiohttp.ClientSession:
        """A pool of its own with so many connections at most, 0: any number. The caller closes it.

        Must be called inside a running loop.
        """
        return aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=connections_max, ssl=self._tls),
            headers={hdrs.USER_AGENT: f"raftkv-operator/{__version__}"},
            middlewares=(self._identify,),
            proxy=self._configuration.proxy,
            read_bufsize=_LINE_MAX_BYTES,
            trust_env=True,
        )

    async def authorization(self) -> str | None:
        """What we show the API server in a header; None: a certificate, or nothing."""
        shown: str | None = await self._configuration.get_api_key_with_prefix("BearerToken")
        return shown

    async def _identify(
        self, request: aiohttp.ClientRequest, send: ClientHandlerType
    ) -> aiohttp.ClientResponse:
        """Send a request with our credentials; once more when those had run out."""
        if self._configuration.tls_server_name:
            request.server_hostname = self._configuration.tls_server_name
        renewals = self._renewals
        await self._add_credentials(request)
        response = await send(request)
        if response.status != 401 or not await self._has_renewed_since(renewals):
            return response
        response.close()  # with its connection, which may have shown a certificate that ran out
        await self._add_credentials(request)
        return await send(request)

    async def _add_credentials(self, request: aiohttp.ClientRequest) -> None:
        try:  # a service account's token is read again each minute
            authorization = await self.authorization()
        except (config.ConfigException, OSError) as error:
            raise aiohttp.ClientConnectionError(f"no credentials: {error}") from error
        if authorization:
            request.headers[hdrs.AUTHORIZATION] = authorization

    async def _has_renewed_since(self, renewals: int) -> bool:
        """Whether the credentials are newer than those of the time of so many ``renewals``."""
        async with self._renewing:
            if self._renewals != renewals:
                return True  # another request was refused, too, and was faster
            if self._renew is None or time.monotonic() < self._renewed_at + _RENEWAL_SECONDS:
                return False
            self._renewed_at = time.monotonic()
            try:
                await self._renew()
                if self._configuration.cert_file:
                    self._tls.load_cert_chain(
                        self._configuration.cert_file, self._configuration.key_file
                    )
            except Exception as error:  # noqa: BLE001 - as in `find_access`
                logger.warning("credentials were not renewed: %s", describe_error(error))
                return False
            self._renewals += 1
            return True
