"""Routes for downloading a backup, and for creating a new cluster from a backup or a member."""

from typing import Final

import msgspec

from raftkv.server import problems as p
from raftkv.server.api.service import Service
from raftkv.server.api.settings import ADMIN, CLIENT
from raftkv.server.auth.access import BackUp
from raftkv.server.http import parameters as take
from raftkv.server.http.bodies import JSON_BODY_BYTES_MAX, decode_body
from raftkv.server.http.guards import refuse_guards
from raftkv.server.http.members import ClusterId
from raftkv.server.http.responses import REVISION, json_response
from raftkv.server.problems import Refused
from raftkv.server.web.calls import BYTES, JSON, Request, Response, Route


async def backup(service: Service, request: Request) -> Response:
    """Stream a backup that holds every write acknowledged before the request.

    With ``?local``, it holds whatever this member has, and needs no quorum. Content-Length and the
    trailing checksum let the client detect a truncated file.
    """
    request.must_be_allowed(BackUp())
    if take.flag("local", take.parse_query(request.query, ("local",)).get("local")):
        await service.authorizer.authorize_on_node(request)
    else:
        await service.barrier(caller=request)
    if request.method == "HEAD":
        return Response(200, _headers(service.revision))  # without creating a backup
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
    """The cluster that the node belongs to after its next start."""

    cluster_id: str


async def restore(service: Service, request: Request) -> Response:
    """Accept a backup on an empty node. `X-RaftKV-Cluster` is the id of the cluster to create."""
    take.parse_query(request.query, ())
    refuse_guards(request.headers)
    if service.new_cluster is None or request.read_chunks is None:
        raise Refused(p.CONFLICT, "this server cannot restore backups")
    cluster_id = request.headers.get("X-RaftKV-Cluster", "")
    length = request.headers.get("Content-Length")
    size = None if length is None else int(length)
    await service.new_cluster.receive_backup(cluster_id, size, request.read_chunks())
    return json_response(Restoration(cluster_id))


class NewClusterBody(msgspec.Struct, forbid_unknown_fields=True):
    """The id of the cluster to create."""

    cluster_id: ClusterId


async def recover(service: Service, request: Request) -> Response:
    """Create a new single-member cluster from this member, after the majority has been lost.

    `X-RaftKV-Cluster` must name the lost cluster, so that the request cannot affect another one.
    """
    take.parse_query(request.query, ())
    refuse_guards(request.headers)
    body = decode_body(await request.read_body(JSON_BODY_BYTES_MAX), NewClusterBody)
    if "X-RaftKV-Cluster" not in request.headers:
        raise Refused(p.BAD_HEADER, "X-RaftKV-Cluster must name the lost cluster")
    if service.new_cluster is None:
        raise Refused(p.CONFLICT, "this server cannot create clusters")
    await service.new_cluster.force_new_cluster(body.cluster_id)
    return json_response(Restoration(body.cluster_id))


ROUTES: Final = (
    Route(
        "GET",
        "/v1/backup",
        CLIENT | ADMIN,
        backup,
        "download a backup of the whole store at one revision",
        {200: {BYTES: "binary"}},
        query=("local",),
        problems=(p.DEADLINE, p.NO_LEADER, p.UNINITIALISED, p.STOPPING),
        response_headers=("Content-Disposition",),
    ),
    Route(
        "PUT",
        "/v1/cluster/restore",
        ADMIN,
        restore,
        "upload a backup or etcd snapshot; the node exits, and creates a cluster when restarted",
        {200: {JSON: Restoration}},
        body="binary",
        problems=(p.BAD_HEADER, p.BAD_BODY, p.CONFLICT, p.QUOTA),
        is_bootstrap=True,
    ),
    Route(
        "POST",
        "/v1/cluster/recover",
        ADMIN,
        recover,
        "abandon a lost cluster; the node exits, and creates one from its data when restarted",
        {200: {JSON: Restoration}},
        body=NewClusterBody,
        example={"cluster_id": "c2"},
        problems=(p.BAD_HEADER, p.CONFLICT, p.UNINITIALISED),
        is_local=True,
    ),
)
