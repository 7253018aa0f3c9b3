"""A client for the nodes' admin API. It never retries.

Pods are addressed by IP, and an IP may have been reassigned, so callers must check the name and
member ID in the response.
"""

import ssl
from collections.abc import Sequence
from typing import Protocol

import aiohttp
import msgspec

from raftkv_operator.model import names
from raftkv_operator.model.errors import NodeError, NodeRefusedError, describe_error
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.model.observed import NodeCluster, NodeStatus

CALL_TIMEOUT_SECONDS = 2.0
# A change returns once it is committed. The node's own deadline is 5 s.
CHANGE_TIMEOUT_SECONDS = 8.0


class BootstrapTarget(msgspec.Struct, frozen=True):
    """A member in a bootstrap or add-learner request."""

    id: str
    name: str
    peer_url: str
    client_url: str


class Channel(msgspec.Struct, frozen=True):
    """The TLS settings and credentials for one cluster's nodes."""

    context: ssl.SSLContext | None  # None for plain HTTP
    host: str  # a name in every node's certificate
    token: str | None


class Nodes(Protocol):
    """The node API that the operator uses. Every call raises NodeError on failure."""

    def through(self, channel: Channel | None) -> Nodes:
        """Return a client that uses ``channel``, or plain HTTP if it is None."""

    async def status(self, ip: str) -> NodeStatus:
        """Return the node's status."""

    async def cluster(self, ip: str) -> NodeCluster:
        """Return the node's current configuration."""

    async def bootstrap(self, ip: str, cluster_id: str, members: Sequence[BootstrapTarget]) -> None:
        """Bootstrap the cluster on this node. Idempotent."""

    async def recover(self, ip: str, cluster_id: str, new_cluster_id: str) -> None:
        """Start a new cluster from this node's data after a loss of quorum."""

    async def add_learner(
        self,
        ip: str,
        cluster_id: str,
        config_index: int,
        member: BootstrapTarget,
        *,
        rejoins: bool = False,
    ) -> None:
        """Add a non-voting member. Set ``rejoins`` for a former member that kept its volume.

        Like all membership changes, raises NodeRefusedError if the configuration is no longer
        ``config_index`` or the change is not allowed now.
        """

    async def promote(self, ip: str, cluster_id: str, config_index: int, member_id: str) -> None:
        """Promote a learner to a voter."""

    async def replace(
        self, ip: str, cluster_id: str, config_index: int, member_id: str, by: str
    ) -> None:
        """Replace the voter ``member_id`` with the learner ``by``."""

    async def remove(self, ip: str, cluster_id: str, config_index: int, member_id: str) -> None:
        """Remove a member."""

    async def transfer(self, ip: str, cluster_id: str, member_id: str) -> None:
        """Transfer leadership to ``member_id``."""

    async def drain(self, ip: str, cluster_id: str, *, is_draining: bool) -> None:
        """Drain or undrain the node."""

    async def control_upgrade(self, ip: str, cluster_id: str, request: str) -> None:
        """Hold, resume or finalize the upgrade. Idempotent."""


def open_node_session() -> aiohttp.ClientSession:
    """Open a session for `HttpNodes`. It uses no proxy, which could not reach the pod network."""
    # Without a pool limit, one cluster's silent nodes cannot make another's miss their deadline.
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), trust_env=False)


class HttpNodes:
    """The HTTP implementation of `Nodes`. The caller owns and closes the session."""

    def __init__(
        self,
        session: aiohttp.ClientSession,
        *,
        port: int = names.ADMIN_PORT,
        channel: Channel | None = None,
    ) -> None:
        self._session = session
        self._port = port
        self._channel = channel

    def through(self, channel: Channel | None) -> HttpNodes:
        return HttpNodes(self._session, port=self._port, channel=channel)

    async def status(self, ip: str) -> NodeStatus:
        return _decode(await self._call("GET", ip, "/v1/status"), NodeStatus)

    async def cluster(self, ip: str) -> NodeCluster:
        return _decode(await self._call("GET", ip, "/v1/cluster"), NodeCluster)

    async def bootstrap(self, ip: str, cluster_id: str, members: Sequence[BootstrapTarget]) -> None:
        body = {"cluster_id": cluster_id, "members": msgspec.to_builtins(members)}
        await self._call("POST", ip, "/v1/cluster/bootstrap", body)

    async def recover(self, ip: str, cluster_id: str, new_cluster_id: str) -> None:
        body = {"cluster_id": new_cluster_id}
        await self._change("POST", ip, "/v1/cluster/recover", cluster_id, body=body)

    async def add_learner(
        self,
        ip: str,
        cluster_id: str,
        config_index: int,
        member: BootstrapTarget,
        *,
        rejoins: bool = False,
    ) -> None:
        body = {**msgspec.to_builtins(member), "promote": "manual", "rejoin": rejoins}
        await self._change(
            "POST", ip, "/v1/cluster/members", cluster_id, config_index=config_index, body=body
        )

    async def promote(self, ip: str, cluster_id: str, config_index: int, member_id: str) -> None:
        path = f"/v1/cluster/members/{member_id}/promote"
        await self._change("POST", ip, path, cluster_id, config_index=config_index)

    async def replace(
        self, ip: str, cluster_id: str, config_index: int, member_id: str, by: str
    ) -> None:
        path = f"/v1/cluster/members/{member_id}/replace"
        await self._change("POST", ip, path, cluster_id, config_index=config_index, body={"by": by})

    async def remove(self, ip: str, cluster_id: str, config_index: int, member_id: str) -> None:
        path = f"/v1/cluster/members/{member_id}"
        await self._change("DELETE", ip, path, cluster_id, config_index=config_index)

    async def transfer(self, ip: str, cluster_id: str, member_id: str) -> None:
        body = {"target": member_id}
        await self._change("POST", ip, "/v1/cluster/leader", cluster_id, body=body)

    async def drain(self, ip: str, cluster_id: str, *, is_draining: bool) -> None:
        method = "POST" if is_draining else "DELETE"
        await self._change(method, ip, "/v1/maintenance/drain", cluster_id)

    async def control_upgrade(self, ip: str, cluster_id: str, request: str) -> None:
        await self._change("POST", ip, f"/v1/upgrade/{request}", cluster_id)

    async def _change(
        self,
        method: str,
        ip: str,
        path: str,
        cluster_id: str,
        *,
        config_index: int | None = None,
        body: JsonObject | None = None,
    ) -> None:
        headers = {"X-RaftKV-Cluster": cluster_id}
        if config_index is not None:
            headers["If-Match"] = f'"{config_index}"'
        await self._call(
            method, ip, path, body, headers=headers, timeout_seconds=CHANGE_TIMEOUT_SECONDS
        )

    async def _call(
        self,
        method: str,
        ip: str,
        path: str,
        body: JsonObject | None = None,
        *,
        headers: dict[str, str] | None = None,
        timeout_seconds: float = CALL_TIMEOUT_SECONDS,
    ) -> bytes:
        host = f"[{ip}]" if ":" in ip else ip
        channel = self._channel
        context = None if channel is None else channel.context
        url = f"{'http' if context is None else 'https'}://{host}:{self._port}{path}"
        if channel is not None and channel.token is not None:
            headers = {**(headers or {}), "Authorization": f"Bearer {channel.token}"}
        try:
            async with self._session.request(
                method,
                url,
                json=body,
                headers=headers,
                timeout=aiohttp.ClientTimeout(total=timeout_seconds),
                ssl=context or True,
                server_hostname=channel.host if channel and context else None,
            ) as response:
                content = await response.read()
        except aiohttp.ClientConnectorError as error:
            # aiohttp's own message contains object addresses.
            raise NodeError(f"{method} {path}: {describe_error(error.os_error)}") from error
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise NodeError(f"{method} {path}: {describe_error(error)}") from error
        if response.status >= 400:
            raise _refusal(f"{method} {path}", response.status, content)
        return content


class _ErrorBody(msgspec.Struct):
    """The fields of a node's error response that the operator uses."""

    detail: str = ""
    reason: str = ""


def _refusal(what: str, status: int, content: bytes) -> NodeRefusedError:
    try:
        problem = msgspec.json.decode(content, type=_ErrorBody)
    except ValueError:
        problem = _ErrorBody()
    text = problem.detail or content[:500].decode(errors="replace")
    return NodeRefusedError(
        f"{what} returned {status}: {text}", status=status, reason=problem.reason
    )


def _decode[Response](content: bytes, kind: type[Response]) -> Response:
    try:
        return msgspec.json.decode(content, type=kind)
    except ValueError as error:
        raise NodeError(f"the response is not from a RaftKV node: {error}") from error
