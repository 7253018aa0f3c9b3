"""Finds out whether the cluster of a data directory is still alive.

    at a member's address, or at an endpoint                  the cluster
    nothing responds, or something other than a member        may be left
    a node has no leader, or belongs to another cluster       may be left
    a node has a leader, and names this cluster               is alive
    a node has a leader, and hides its status                 may be alive
    another member's address accepts TLS, but not our call    may be alive

An address in the directory may have a new owner, so only the user's endpoints get credentials. The
other requests have nothing to protect, and verify no certificate: an attacker who could forge a
response could also drop the connection. They try both schemes, because a member with TLS may list
http.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftkv.client import Client, ClientError
from raftkv.client.model import JsonObject
from raftkv.client.protocol.origin import Origin, parse_endpoint
from raftkv.client.protocol.requests import Request
from raftkv.client.protocol.retries import InterruptedRequestError, NotSentError
from raftkv.client.protocol.wire import decode
from raftkv.client.transport.asynchronous import AsyncTransport
from raftkv.client.transport.base import Transport
from raftkv.client.transport.context import Context
from raftkv.raft.messages import Member
from raftkv.storage.identity import Identity

_STATUS: Final = Request("GET", "/v1/status")
# This needs no credentials, but does not name the cluster.
_HEALTH: Final = Request("GET", "/health", {"exclude": "NOSPACE"})
_NO_LEADER: Final = b"RAFT NO LEADER"


class _Doubt(NamedTuple):
    origin: Origin
    reason: str


async def why_alive(
    client: Client, identity: Identity, members: Sequence[Member], timeout_seconds: float
) -> str | None:
    """Return why the cluster is or may be alive, and what to do, or None if it may be left."""
    endpoints = [parse_endpoint(str(endpoint)) for endpoint in client.endpoints]
    listed = {m.id: parse_endpoint(m.client_url) for m in members if m.client_url}
    others = {_address(origin) for id_, origin in listed.items() if id_ != identity.member_id}
    addresses = dict.fromkeys(map(_address, (*endpoints, *listed.values())))
    origins = [Origin(scheme, *address) for address in addresses for scheme in ("https", "http")]
    anonymous = _anonymous_transport(origins, timeout_seconds)
    anonymous.open()
    try:
        results = await asyncio.gather(
            *(_ask_as_user(client, origin) for origin in endpoints),
            *(_ask(anonymous, origin, is_other=_address(origin) in others) for origin in origins),
        )
    finally:
        await anonymous.close(0)
    known = set()  # the addresses whose status we have seen
    for origin, result in zip((*endpoints, *origins), results, strict=True):
        if isinstance(result, dict):
            if result.get("cluster_id") == identity.cluster_id and result.get("leader"):
                return (
                    f"{origin} reports the leader {result['leader_name'] or result['leader']}, so "
                    "its cluster is alive, and this would split it. To create a cluster with the "
                    "same data, take a backup and restore it"
                )
            known.add(_address(origin))
            known |= {
                _address(at)
                for id_, at in listed.items()
                if f"{id_:016x}" == result.get("member_id")
            }
    for result in results:
        if isinstance(result, _Doubt) and _address(result.origin) not in known:
            return (
                f"{result.origin} {result.reason}, so this node's cluster may be alive. Stop that "
                f"member, or add --endpoint {result.origin} and your credentials"
            )
    return None


def _address(origin: Origin) -> tuple[str, int]:
    return origin.host, origin.port


def _anonymous_transport(origins: Sequence[Origin], timeout_seconds: float) -> AsyncTransport:
    """Unlike a `Client`, this does not send the token that Kubernetes has mounted."""
    context = Context(
        tuple(origins),
        timeout_seconds=timeout_seconds,
        token=None,
        tls=False,
        cluster_id=None,
        fail_fast=True,
        identity=None,
        is_from_environment=False,
    )
    return AsyncTransport(context)


async def _ask_as_user(client: Client, origin: Origin) -> JsonObject | None:
    try:
        return await client.status(str(origin))
    except ClientError:
        return None  # the anonymous request to the same address shows what this means


async def _ask(
    transport: Transport, origin: Origin, *, is_other: bool
) -> JsonObject | _Doubt | None:
    """Return the status at ``origin``. ``is_other`` says that another member is listed there."""
    seconds = transport.context.timeout_seconds
    try:
        return decode(await transport.once(origin, _STATUS, seconds), JsonObject)
    except NotSentError:
        return None
    except InterruptedRequestError:
        if origin.scheme == "https" and is_other:
            return _Doubt(origin, "does not respond without a client certificate")
        return None
    except ClientError as error:
        is_denied = error.status in (401, 403) or error.code == "credentials_missing"
        # A member that requires TLS responds to plain text with 400.
        if not is_denied and (error.code == "foreign_answer" or error.status == 400):
            return None
        reason = "needs credentials" if is_denied else f"refuses to show its status ({error})"
    with suppress(NotSentError, InterruptedRequestError):
        if _NO_LEADER in (await transport.once(origin, _HEALTH, seconds)).body:
            return None
    return _Doubt(origin, reason)
