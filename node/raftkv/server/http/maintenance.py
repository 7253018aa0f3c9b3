"""Snapshots, compaction and draining: `/v1/maintenance`."""

from typing import Annotated, Final

import msgspec

from raftkv.kv.commands import Compact
from raftkv.kv.outcomes import Compacted
from raftkv.node.events import SnapshotRequest
from raftkv.server import problems as p
from raftkv.server.api.replies import unless_failed
from raftkv.server.api.service import Service
from raftkv.server.api.settings import ADMIN
from raftkv.server.http import parameters as take
from raftkv.server.http.bodies import JSON_BODY_BYTES_MAX, HexId, decode_body
from raftkv.server.http.guards import refuse_guards
from raftkv.server.http.responses import done_response, json_response, redirect
from raftkv.server.web.calls import JSON, Request, Response, Route


class Snapshot(msgspec.Struct):
    """A durable snapshot of this node."""

    name: str
    index: int
    revision: int
    size_bytes: int


async def take_snapshot(service: Service, request: Request) -> Response:
    """Take a snapshot of this node, and respond once it is durable."""
    take.parse_query(request.query, ())
    refuse_guards(request.headers)
    await request.refuse_body()
    snapshot_request = SnapshotRequest(service.driver.next_id())
    snapshot = unless_failed(await service.driver.ask(snapshot_request))
    return json_response(Snapshot(**msgspec.structs.asdict(snapshot)), service.revision)


class CompactBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /v1/maintenance/compact`."""

    revision: Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)]


class Compaction(msgspec.Struct):
    """The result of a compaction, which discarded the history before ``compacted_revision``."""

    revision: int
    compacted_revision: int


async def compact(service: Service, request: Request) -> Response:
    """Discard the history before a revision, on all members."""
    how, _ = take.parse_write_query(request.query)
    refuse_guards(request.headers)
    redirect(service, request, how)
    parsed = decode_body(await request.read_body(JSON_BODY_BYTES_MAX), CompactBody)
    done = await service.write(Compact(parsed.revision), how.timeout_seconds, request)
    compacted = done.outcome
    assert isinstance(compacted, Compacted)
    return done_response(done, Compaction(compacted.revision, compacted.compacted_revision))


class DrainBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /v1/maintenance/drain`."""

    avoid: list[HexId] = []  # members that should not become leader


class DrainState(msgspec.Struct):
    """Whether the node is draining."""

    draining: bool


async def drain(service: Service, request: Request) -> Response:
    """Start (`POST`) or cancel (`DELETE`) a drain of this node."""
    refuse_guards(request.headers)
    should_drain = request.method == "POST"
    body = await request.read_body(JSON_BODY_BYTES_MAX) if should_drain else b""
    take.parse_query(request.query, ())
    avoid = decode_body(body, DrainBody).avoid if body else []
    result = await service.driver.drain(
        draining=should_drain, avoid=tuple(int(member, 16) for member in avoid)
    )
    return json_response(DrainState(unless_failed(result).draining), service.revision)


# ---- routes ---------------------------------------------------------------------------------

ROUTES: Final = (
    Route(
        "POST",
        "/v1/maintenance/snapshot",
        ADMIN,
        take_snapshot,
        "snapshot this node now",
        {200: {JSON: Snapshot}},
        problems=(
            p.QUOTA, p.CHANGE_REFUSED, p.CONFLICT, p.NO_LEADER, p.UNINITIALISED, p.STOPPING,
        ),
        is_local=True,
    ),
    Route(
        "POST",
        "/v1/maintenance/compact",
        ADMIN,
        compact,
        "discard the history before a revision",
        {200: {JSON: Compaction}},
        query=take.WRITE_PARAMETERS,
        body=CompactBody,
        example={"revision": 1000},
        problems=(p.FUTURE_REVISION,),
        is_write=True,
    ),
    Route(
        "POST",
        "/v1/maintenance/drain",
        ADMIN,
        drain,
        "start draining this node",
        {200: {JSON: DrainState}},
        body=DrainBody,
        is_body_needed=False,
        example={"avoid": ["00000000000000ff"]},
        problems=(p.STOPPING, p.UNINITIALISED),
        is_local=True,
    ),
    Route(
        "DELETE",
        "/v1/maintenance/drain",
        ADMIN,
        drain,
        "stop draining this node",
        {200: {JSON: DrainState}},
        problems=(p.STOPPING, p.UNINITIALISED),
        is_local=True,
    ),
)  # fmt: skip
