"""Cluster status, membership and maintenance."""

__lazy_modules__ = ["yarl"]

from contextlib import suppress
from typing import NamedTuple, cast

import msgspec
from yarl import URL

from raftkv.client.arguments import checked_endpoint, checked_number, checked_text
from raftkv.client.calls import ClientBase
from raftkv.client.errors import ClientError, UnreachableError
from raftkv.client.model import JsonObject, Member
from raftkv.client.protocol.requests import Repeat, Request
from raftkv.client.protocol.responses import Response
from raftkv.client.protocol.retries import InterruptedRequestError, NotSentError
from raftkv.client.protocol.wire import decode, segment


class _MembersBody(msgspec.Struct, frozen=True):
    members: tuple[Member, ...]


class _Upgrade(NamedTuple):
    endpoint: "URL"  # noqa: UP037 - the class would evaluate it, and so import yarl
    supported_level: int  # 0 if the status is empty
    status: JsonObject  # empty outside a cluster


class ClusterCalls(ClientBase):
    """Status, membership and maintenance calls.

    A membership change that would endanger the cluster raises `RequestFailedError` with the reason.
    Membership changes are never resent automatically.
    """

    async def status(self, endpoint: URL | str | None = None) -> JsonObject:
        """Return the status of the node at ``endpoint``, or of any node."""
        request = Request("GET", "/v1/status")
        if endpoint is None:
            return decode(await self._transport.call(request), JsonObject)
        return decode(await self._call_node(endpoint, request), JsonObject)

    async def cluster(self, endpoint: URL | str | None = None) -> JsonObject:
        """Return the cluster configuration as seen by ``endpoint``, or by default by the leader."""
        if endpoint is not None:
            return decode(
                await self._call_node(endpoint, Request("GET", "/v1/cluster")), JsonObject
            )
        return decode(await self._fetch_cluster(), JsonObject)

    async def members(self) -> list[Member]:
        """Return the members. Replication progress is included only if the leader is reachable."""
        return list(decode(await self._fetch_cluster(), _MembersBody).members)

    async def add_member(
        self,
        member_id: str,
        *,
        name: str,
        peer_url: str,
        client_url: str,
        promote: bool = False,
        config_index: int | None = None,
    ) -> JsonObject:
        """Add a node as a learner, which replicates the log but does not vote.

        Args:
            member_id: 16 hex digits, from the new node's `status`.
            name: letters, digits and ``. _ -``.
            peer_url: the host and port for peer traffic.
            client_url: the URL for client traffic.
            promote: promote it to a voter automatically once it has caught up.
            config_index: fail unless the configuration still has this index (see `cluster`).
        """
        fields = {
            "id": checked_text("member_id", member_id),
            "name": checked_text("name", name),
            "peer_url": checked_text("peer_url", peer_url),
            "client_url": checked_text("client_url", client_url),
        }
        if promote:
            fields["promote"] = "auto"
        return await self._change("POST", "/v1/cluster/members", fields, config_index)

    async def promote_member(
        self, member_id: str, *, config_index: int | None = None
    ) -> JsonObject:
        """Promote an up-to-date learner to a voter."""
        path = f"{_path(member_id)}/promote"
        return await self._change("POST", path, None, config_index)

    async def replace_member(
        self, member_id: str, *, by: str, config_index: int | None = None
    ) -> JsonObject:
        """Atomically replace a voter with the learner ``by``."""
        path = f"{_path(member_id)}/replace"
        return await self._change("POST", path, {"by": checked_text("by", by)}, config_index)

    async def remove_member(self, member_id: str, *, config_index: int | None = None) -> JsonObject:
        """Remove a member. `add_member` refuses its ID afterward."""
        return await self._change("DELETE", _path(member_id), None, config_index)

    async def transfer_leader(self, target: str | None = None) -> JsonObject:
        """Transfer leadership to ``target``, by default the most up-to-date voter.

        Returns once the new leader has committed an entry.
        """
        fields = {} if target is None else {"target": checked_text("target", target)}
        return await self._change("POST", "/v1/cluster/leader", fields, None)

    async def snapshot(self, endpoint: URL | str | None = None) -> JsonObject:
        """Make one node write a snapshot to its disk now."""
        request = Request("POST", "/v1/maintenance/snapshot", repeat=Repeat.SAFE)
        if endpoint is None:
            return decode(await self._transport.call(request), JsonObject, is_write=True)
        return decode(await self._call_node(endpoint, request), JsonObject, is_write=True)

    async def compact(self, revision: int) -> JsonObject:
        """Discard the history before ``revision``. Current values are not affected."""
        body = msgspec.json.encode({"revision": checked_number("revision", revision)})
        # Compaction is idempotent and needs no Idempotency-Key.
        request = Request(
            "POST", "/v1/maintenance/compact", body=body, has_deadline=True, to_leader=True
        )
        return decode(await self._transport.call(request), JsonObject, is_write=True)

    async def hold_upgrade(self) -> JsonObject:
        """Keep the upgrade from being finalized automatically, and return its state."""
        return await self._upgrade("hold")

    async def resume_upgrade(self) -> JsonObject:
        """End the hold on the upgrade, and return its state."""
        return await self._upgrade("resume")

    async def finalize_upgrade(self) -> JsonObject:
        """Finalize the upgrade now. No member can be rolled back afterwards."""
        return await self._upgrade("finalize")

    async def _upgrade(self, action: str) -> JsonObject:
        request = Request("POST", f"/v1/upgrade/{action}", repeat=Repeat.SAFE)
        upgrades = await self._upgrades()
        if upgrades and upgrades[0].supported_level > upgrades[-1].supported_level:
            response = await self._call_node(upgrades[0].endpoint, request)
        else:
            response = await self._transport.call(request)
        return decode(response, JsonObject, is_write=True)

    async def _upgrades(self) -> list[_Upgrade]:
        """Return what each responding endpoint reports, starting with the newest release.

        A member that is not upgraded yet knows only of the upgrade to its own release.
        """
        found = []
        for endpoint in self.endpoints:
            with suppress(ClientError):
                status = cast("JsonObject", (await self.status(endpoint)).get("upgrade") or {})
                level = cast("int", status.get("supported_level", 0))
                found.append(_Upgrade(endpoint, level, status))
        return sorted(found, key=lambda upgrade: -upgrade.supported_level)

    async def _change(
        self, method: str, path: str, fields: dict[str, str] | None, config_index: int | None
    ) -> JsonObject:
        headers = {}
        if config_index is not None:
            headers["If-Match"] = f'"{checked_number("config_index", config_index)}"'
        body = None if fields is None else msgspec.json.encode(fields)
        request = Request(
            method,
            path,
            headers=headers,
            body=body,
            repeat=Repeat.NEVER,
            has_deadline=True,
            to_leader=True,
        )
        return decode(await self._transport.call(request), JsonObject, is_write=True)

    async def _call_node(self, endpoint: URL | str, request: Request) -> Response:
        origin = checked_endpoint(endpoint)
        try:
            seconds = self._transport.context.timeout_seconds
            return await self._transport.once(origin, request, seconds)
        except NotSentError as error:
            raise UnreachableError(f"cannot connect to {error}") from None
        except InterruptedRequestError as error:
            raise UnreachableError(f"{origin} did not respond: {error}") from None


def _path(member_id: str) -> str:
    return f"/v1/cluster/members/{segment(checked_text('member_id', member_id))}"
