"""The operator's credentials for nodes, and the keys with which nodes verify them.

The operator uses a separate ServiceAccount token per cluster, bound to that cluster's audience. A
node running a malicious image therefore cannot replay it against another cluster. Nodes verify
tokens offline, with the API server's public keys.
"""

import base64
import json
import ssl
from datetime import datetime
from functools import lru_cache

from msgspec import Struct

from raftkv_operator.kube.rest import Kube
from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.errors import ForbiddenError, KubeError, NotFoundError, RejectedError
from raftkv_operator.model.objects import JsonObject, seconds_of
from raftkv_operator.model.observed import TokenKeys
from raftkv_operator.nodes.client import Channel

_TOKEN_SECONDS = 3600
# Renew a token when this much of its lifetime is left.
_RESERVE_SECONDS = 600.0
_KEYS_SECONDS = 60.0
_ACCOUNT = "system:serviceaccount:"


class ServiceAccount(Struct, frozen=True):
    """The operator's ServiceAccount."""

    namespace: str
    name: str


class _Token(Struct, frozen=True):
    text: str
    expires: float  # Unix time


@lru_cache(maxsize=1000)
def _ssl_context(certificates: str) -> ssl.SSLContext:
    """Return a cached context, because aiohttp pools connections per SSL context."""
    return ssl.create_default_context(cadata=certificates)


class Identity:
    """Caches the operator's per-cluster tokens and the API server's signing keys."""

    def __init__(self, kube: Kube, account: ServiceAccount | None) -> None:
        """``account`` is None if the operator does not run as a ServiceAccount."""
        self._kube = kube
        self._account = account
        self._tokens: dict[str, _Token] = {}  # by audience
        self._jwks: JsonObject | None = None
        self._jwks_at = float("-inf")

    async def keys(self, cluster: Cluster, now: datetime) -> TokenKeys | str | None:
        """Return the signing keys, an error message if forbidden, or None on a transient error."""
        if self._account is None:
            return "the operator does not run as a ServiceAccount, so it has no token for the nodes"
        try:
            token = await self._token(cluster, now.timestamp())
            if now.timestamp() >= self._jwks_at + _KEYS_SECONDS:
                response = await self._kube.signing_keys()
                # Sorted, because API servers may differ in order and each change is written to
                # every cluster.
                keys = sorted(response["keys"], key=lambda key: str(key.get("kid")))
                self._jwks = {"keys": keys}
                self._jwks_at = now.timestamp()
        except (ForbiddenError, NotFoundError, RejectedError) as error:
            return f"the operator cannot get a token or the signing keys from Kubernetes: {error}"
        except KubeError:
            return None
        assert self._jwks is not None
        claims = claims_of(token)
        return TokenKeys(issuer=claims["iss"], operator=claims["sub"], jwks=self._jwks)

    async def channel(self, cluster: Cluster, now: datetime) -> Channel:
        """Return the settings for reaching the nodes. TLS is used once all members accept it."""
        try:
            token = None if self._account is None else await self._token(cluster, now.timestamp())
        except KubeError:
            token = None  # not needed before the last TLS step, unless users are enabled
        context = None
        if cluster.tls is not None and cluster.uses_tls:
            context = _ssl_context("".join(item.certificate for item in cluster.tls.authorities))
        # For localhost, every node serves its own certificate. Its response identifies the node.
        return Channel(context=context, host="localhost", token=token)

    async def _token(self, cluster: Cluster, now: float) -> str:
        audience = names.audience(cluster.name, cluster.namespace)
        known = self._tokens.get(audience)
        if known is None or known.expires - _RESERVE_SECONDS < now:
            assert self._account is not None
            response = await self._kube.request_token(
                self._account.namespace, self._account.name, audience, seconds=_TOKEN_SECONDS
            )
            known = _Token(response["token"], seconds_of(response["expirationTimestamp"]))
            # Drop expired tokens, such as those of deleted clusters.
            self._tokens = {name: item for name, item in self._tokens.items() if item.expires > now}
            self._tokens[audience] = known
        return known.text


def claims_of(token: str) -> JsonObject:
    """Decode a token's claims without verification, since it came from the API server."""
    body = token.split(".")[1]
    claims: JsonObject = json.loads(base64.urlsafe_b64decode(body + "=" * (-len(body) % 4)))
    return claims


def account_of(authorization: str | None) -> ServiceAccount | None:
    """Return the ServiceAccount in an Authorization header, or None for other credentials."""
    try:
        subject = str(claims_of((authorization or "").split()[-1]).get("sub", ""))
    except ValueError, IndexError, AttributeError:
        return None  # a client certificate or an opaque token
    if not subject.startswith(_ACCOUNT):
        return None
    namespace, _, name = subject.removeprefix(_ACCOUNT).partition(":")
    return ServiceAccount(namespace, name)
