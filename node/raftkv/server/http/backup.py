"""The whole store at one revision, as a file that verifies itself; and a new cluster out of one."""

from typing import Final

import msgspec

from raftkv.server.api import problems as p
from raftkv.server.api.problems import Refused
from raftkv.server.api.service import Service
from raftkv.server.auth.access import Admin
from raftkv.server.http import parameters as take
from raftkv.server.http.bodies import JSON_BODY_BYTES_MAX, decode_body
from raftkv.server.http.calls import (
    ADMIN,
    BYTES,
    CLIENT,
    JSON,
    REVISION,
    Request,
    Response,
    Route,
    json_response,
)
from raftkv.server.http.guards import refuse_guards
from raftkv.server.http.members import ClusterId


async def backup(service: Service, request: Request) -> Response:
    """`GET` and `HEAD /v1/backup`.

    Everything is in it that was acknowledged before the request came. The answer has a length,
    so that a client knows a file that is cut short; its last bytes are a checksum of the rest.
    """
    request.must_be_allowed(Admin())
    take.parse_query(request.query, ())
    await service.barrier(caller=request)
    if request.method == "HEAD":
        return Response(200, _headers(service.revision))  # no reason to make one
    opened = await service.backup()
    headers = _headers(opened.snapshot.revision)
    headers["Content-Length"] = str(opened.snapshot.size_bytes)
    return Response(200, headers, stream=service.backup_chunks(opened, request.recheck))


def _headers(revision: int) -> dict[str, str]:
    return {
        "Content-Type": BYTES,
        "Content-Disposition": f'attachment; filename="raftkv-{revision}.backup"',
        REVISION: str(revision),
    }


class Restoration(msgspec.Struct):
    """The cluster that the node is in, or will be after its next start."""

    cluster_id: str


async def restore(service: Service, request: Request) -> Response:
    """`PUT /v1/cluster/restore`: the body is a backup, and this node is in no cluster.

    It ends, and its next start makes the cluster that `X-RaftKV-Cluster` names.
    """
    take.parse_query(request.query, ())
    refuse_guards(request.headers)
    if service.recovery is None or request.read_chunks is None:
        raise Refused(p.CONFLICT, "nothing can be restored here")
    cluster_id = request.headers.get("X-RaftKV-Cluster", "")
    length = request.headers.get("Content-Length")
    size = None if length is None else int(length)
    await service.recovery.receive_backup(cluster_id, size, request.read_chunks())
    return json_response(Restoration(cluster_id))


class NewClusterBody(msgspec.Struct, forbid_unknown_fields=True):
    """Of `POST /v1/cluster/recover`."""

    cluster_id: ClusterId


async def recover(service: Service, request: Request) -> Response:
    """`POST /v1/cluster/recover`: the majority is lost for good, and this member goes on alone.

    It ends, and its next start makes the new cluster of all that it has. `X-RaftKV-Cluster` names
    the lost one, so that nobody does this to another cluster.
    """
    take.parse_query(request.query, ())
    refuse_guards(request.headers)
    asked = decode_body(await request.read_body(JSON_BODY_BYTES_MAX), NewClusterBody)
    if "X-RaftKV-Cluster" not in request.headers:
        raise Refused(p.BAD_HEADER, "X-RaftKV-Cluster names the cluster that is lost")
    if service.recovery is None:
        raise Refused(p.CONFLICT, "no cluster can be begun here")
    await service.recovery.force_new_cluster(asked.cluster_id)
    return json_response(Restoration(asked.cluster_id))


ROUTES: Final = (
    Route(
        "GET",
        "/v1/backup",
        CLIENT | ADMIN,
        backup,
        "the whole store at one revision",
        {200: {BYTES: "binary"}},
        problems=(p.DEADLINE, p.NO_LEADER, p.UNINITIALISED, p.STOPPING),
        answer_headers=("Content-Disposition",),
    ),
    Route(
        "PUT",
        "/v1/cluster/restore",
        ADMIN,
        restore,
        "found a cluster on this node out of a backup; the node ends, and its next start does it",
        {200: {JSON: Restoration}},
        body="binary",
        problems=(p.BAD_HEADER, p.BAD_BODY, p.CONFLICT, p.QUOTA),
        is_founding=True,
    ),
    Route(
        "POST",
        "/v1/cluster/recover",
        ADMIN,
        recover,
        "leave a cluster whose majority is lost for good, and begin a new one with what this node "
        "has; the node ends, and its next start does it",
        {200: {JSON: Restoration}},
        body=NewClusterBody,
        example={"cluster_id": "c2"},
        problems=(p.BAD_HEADER, p.CONFLICT, p.UNINITIALISED),
        is_local=True,
    ),
)
