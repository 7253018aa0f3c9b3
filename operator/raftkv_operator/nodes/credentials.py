"""Who the operator is to the nodes, and by what they check it.

Asked in each pass over a cluster with TLS. The operator shows a token of its own ServiceAccount,
made by the API server for one cluster: another cluster's nodes, whose image is their user's choice,
can do nothing with it. Nodes ask nobody: they get the API server's public keys.
"""

import base64
import json
import ssl
from datetime import datetime
from functools import lru_cache

from msgspec import Struct

from raftkv_operator.kube.rest import Kube
from raftkv_operator.model import names
from raftkv_operator.model.api import Cluster
from raftkv_operator.model.errors import ForbiddenError, KubeError, NotFoundError, RejectedError
from raftkv_operator.model.objects import JsonObject, seconds_of
from raftkv_operator.model.observed import TokenKeys
from raftkv_operator.nodes.client import Channel
from raftkv_operator.planner.encryption import CONNECT_BY_TLS

_TOKEN_SECONDS = 3600
# A token is shown until so much of its life is left.
_RESERVE_SECONDS = 600.0
_KEYS_SECONDS = 60.0
_ACCOUNT = "system:serviceaccount:"


class ServiceAccount(Struct, frozen=True):
    """The operator's own."""

    namespace: str
    name: str


class _Token(Struct, frozen=True):
    text: str
    expires: float  # seconds since the epoch


@lru_cache(maxsize=1000)
def _trusting(certificates: str) -> ssl.SSLContext:
    """Connections are kept by their context: the same one for the same authorities."""
    return ssl.create_default_context(cadata=certificates)


class Identity:
    """The operator's tokens, one for each cluster, and the keys that they are signed with."""

    def __init__(self, kube: Kube, account: ServiceAccount | None) -> None:
        """``account`` is None for an operator that is no ServiceAccount: it runs elsewhere."""
        self._kube = kube
        self._account = account
        self._tokens: dict[str, _Token] = {}  # by audience
        self._jwks: JsonObject | None = None
        self._jwks_at = float("-inf")

    async def keys(self, cluster: Cluster, now: datetime) -> TokenKeys | str | None:
        """By what nodes check tokens; a sentence when that is refused; None: ask again later."""
        if self._account is None:
            return "the operator is no ServiceAccount, so it has no token to show to nodes"
        try:
            token = await self._token(cluster, now.timestamp())
            if now.timestamp() >= self._jwks_at + _KEYS_SECONDS:
                answer = await self._kube.signing_keys()
                # In one order: servers may differ, and each change is written to all clusters.
                keys = sorted(answer["keys"], key=lambda key: str(key.get("kid")))
                self._jwks = {"keys": keys}
                self._jwks_at = now.timestamp()
        except (ForbiddenError, NotFoundError, RejectedError) as error:
            return f"Kubernetes does not let the operator have tokens that nodes can check: {error}"
        except KubeError:
            return None
        assert self._jwks is not None
        claims = claims_of(token)
        return TokenKeys(issuer=claims["iss"], operator=claims["sub"], jwks=self._jwks)

    async def channel(self, cluster: Cluster, now: datetime) -> Channel | None:
        """How to speak to the nodes of ``cluster``; None: without TLS.

        Every member takes TLS before the second step is told to any.
        """
        if cluster.tls is None or cluster.tls.step < CONNECT_BY_TLS:
            return None
        certificates = "".join(item.certificate for item in cluster.tls.authorities)
        try:
            token = None if self._account is None else await self._token(cluster, now.timestamp())
        except KubeError:
            token = None  # nodes below the last step take calls without one
        # Each node's certificate has the Service's name; which node it is, it says itself.
        host = names.service_hosts(cluster.name, cluster.namespace, "")[2]
        return Channel(context=_trusting(certificates), host=host, token=token)

    async def _token(self, cluster: Cluster, now: float) -> str:
        audience = names.audience(cluster.name, cluster.namespace)
        known = self._tokens.get(audience)
        if known is None or known.expires - _RESERVE_SECONDS < now:
            assert self._account is not None
            answer = await self._kube.request_token(
                self._account.namespace, self._account.name, audience, seconds=_TOKEN_SECONDS
            )
            known = _Token(answer["token"], seconds_of(answer["expirationTimestamp"]))
            # Those of clusters that are gone run out.
            self._tokens = {name: item for name, item in self._tokens.items() if item.expires > now}
            self._tokens[audience] = known
        return known.text


def claims_of(token: str) -> JsonObject:
    """What a token says of its holder, unchecked: it came from the API server itself."""
    body = token.split(".")[1]
    claims: JsonObject = json.loads(base64.urlsafe_b64decode(body + "=" * (-len(body) % 4)))
    return claims


def account_of(authorization: str | None) -> ServiceAccount | None:
    """Whose token the operator shows to the API server; None: no ServiceAccount's."""
    try:
        subject = str(claims_of((authorization or "").split()[-1]).get("sub", ""))
    except (ValueError, IndexError, AttributeError):
        return None  # a certificate, or a login provider's own kind of token
    if not subject.startswith(_ACCOUNT):
        return None
    namespace, _, name = subject.removeprefix(_ACCOUNT).partition(":")
    return ServiceAccount(namespace, name)
