"""Node status, cluster configuration and membership changes: `/v1/status`, `/v1/cluster`.

The handlers only parse a change. The node decides whether it is allowed.
"""

import time
from collections.abc import Callable
from typing import Annotated, Final, Literal

import msgspec

from raftkv.node.events import BootstrapRequest, ConfigChangeRequest, PollMembers, TransferRequest
from raftkv.node.problems import Severity
from raftkv.node.status import ClusterStatus, MemberStatus, Status
from raftkv.raft.configuration import (
    AddLearner,
    ConfigChange,
    PromoteLearner,
    RemoveMember,
    ReplaceMember,
)
from raftkv.raft.messages import Member, NodeId
from raftkv.server import problems as p
from raftkv.server.api.replies import unless_failed
from raftkv.server.api.service import Service
from raftkv.server.api.settings import ADMIN, CLIENT
from raftkv.server.auth.access import AnyRole
from raftkv.server.console import origin_of_member
from raftkv.server.http import parameters as take
from raftkv.server.http.bodies import JSON_BODY_BYTES_MAX, HexId, decode_body, hex_id
from raftkv.server.http.conditions import WEAK_TAG, etag, parse_tags
from raftkv.server.http.guards import refuse_guards
from raftkv.server.http.responses import json_response, redirect
from raftkv.server.http.upgrade import upgrade_status
from raftkv.server.problems import BAD_HEADER, BAD_ID, FOREIGN_ORIGIN, Refused
from raftkv.server.web.calls import JSON, Handler, Headers, Request, Response, Route

#: Fields of `GET /v1/cluster` that list ids.
MEMBER_GROUPS: Final = ("voters", "learners", "voters_outgoing", "auto_promote", "removed")


# ---- status ---------------------------------------------------------------------------------


async def status(service: Service, request: Request) -> Response:
    """Return the status of this node."""
    request.must_be_allowed(AnyRole())
    take.parse_query(request.query, ())
    status = service.driver.view.status()
    response = json_response(_status_body(service, status), status.revision)
    response.headers.update(_cors_headers(service, request))
    return response


def _status_body(service: Service, status: Status) -> dict[str, object]:
    body = msgspec.structs.asdict(status)
    body["member_id"] = hex_id(status.member_id)
    body["leader"] = _hex_or_none(status.leader)
    body["healthy"] = service.serving().is_healthy
    body["uptime_seconds"] = round(time.monotonic() - service.started_at, 3)
    of_node, of_process = service.problems()
    body["warnings"] = [problem.message for problem in of_process]
    problems = (*of_node, *of_process)
    body["problems"] = sorted(problems, key=lambda each: each.severity is not Severity.ERROR)
    body["upgrade"] = upgrade_status(service)
    body["anonymous"] = service.process.anonymous()
    body["insecure_listeners"] = service.settings.insecure_listeners
    body["certificates"] = service.process.certificates()
    tls = service.process.tls_status()
    if tls is not None:
        body["tls"] = tls
    return body


async def cluster(service: Service, request: Request) -> Response:
    """Return the cluster configuration and the status of its members."""
    request.must_be_allowed(AnyRole())
    take.parse_query(request.query, ())
    service.driver.post(PollMembers())
    found = service.cluster_for(request)
    response = json_response(_cluster_body(found), service.revision)
    # Clients send this in If-Match when changing membership. 0 means no configuration yet.
    response.headers["ETag"] = etag(found.config_index)
    response.headers.update(_cors_headers(service, request))
    return response


def _cluster_body(cluster: ClusterStatus) -> dict[str, object]:
    body = msgspec.structs.asdict(cluster)
    body["leader"] = _hex_or_none(cluster.leader)
    for group in MEMBER_GROUPS:
        body[group] = [hex_id(member) for member in body[group]]
    body["unstarted"] = [
        {**msgspec.structs.asdict(each), "id": hex_id(each.id)} for each in cluster.unstarted
    ]
    body["joint"] = bool(cluster.voters_outgoing)
    body["members"] = [_member_body(member) for member in cluster.members]
    return body


def _member_body(member: MemberStatus) -> dict[str, object]:
    return {**msgspec.structs.asdict(member), "id": hex_id(member.id)}


def _hex_or_none(member: NodeId | None) -> str | None:
    return None if member is None else hex_id(member)


async def preflight(service: Service, request: Request) -> Response:
    """Respond to the CORS preflight for a cross-origin read with a token."""
    take.parse_query(request.query, ())
    # A preflight has no credentials, so it must not confirm a guessed address of a member. The
    # response to the read itself is still limited to the members' pages.
    anyone = {"Access-Control-Allow-Origin": "*"}
    headers = anyone if request.is_public else _cors_headers(service, request)
    if "Access-Control-Allow-Origin" not in headers:
        raise Refused(FOREIGN_ORIGIN, "only pages served by members may read this")
    headers["Access-Control-Allow-Methods"] = "GET"
    headers["Access-Control-Allow-Headers"] = "Authorization"
    headers["Access-Control-Max-Age"] = "600"
    return Response(200, headers)


def _cors_headers(service: Service, request: Request) -> dict[str, str]:
    """Return the CORS headers that let another member's console read the response."""
    origin = request.headers.get("Origin")
    if origin is None:
        return {}
    known = origin_of_member(origin, service.cluster_for(request))
    return {"Vary": "Origin"} | ({} if known is None else {"Access-Control-Allow-Origin": known})


# ---- bootstrap ------------------------------------------------------------------------------

# Matches a port number from 1 to 65535.
_PORT: Final = (
    "([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])"
)
_HOST_PORT: Final = r"([0-9A-Za-z._-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\]):" + _PORT + r"\Z"


class MemberBody(msgspec.Struct, forbid_unknown_fields=True):
    """A member's identity and addresses."""

    id: HexId
    name: Annotated[str, msgspec.Meta(pattern=r"^[0-9A-Za-z._-]{1,253}\Z")]
    peer_url: Annotated[str, msgspec.Meta(pattern="^" + _HOST_PORT)]
    client_url: Annotated[str, msgspec.Meta(pattern="^https?://" + _HOST_PORT)]

    def member(self) -> Member:
        return Member(int(self.id, 16), self.name, self.peer_url, self.client_url)


#: A cluster's id in a body.
ClusterId = Annotated[str, msgspec.Meta(pattern=r"^[0-9A-Za-z._-]{1,64}\Z")]


class BootstrapBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /v1/cluster/bootstrap`."""

    cluster_id: ClusterId
    members: Annotated[list[MemberBody], msgspec.Meta(min_length=1)]


class Founder(msgspec.Struct):
    """An initial member of a cluster."""

    id: str
    name: str


class Foundation(msgspec.Struct):
    """The bootstrapped cluster. ``repeated`` means that it already existed."""

    cluster_id: str
    repeated: bool
    state: str
    members: list[Founder]


async def bootstrap(service: Service, request: Request) -> Response:
    """Bootstrap a cluster. Repeating the request returns 200 with ``repeated`` set."""
    refuse_guards(request.headers)
    body = await request.read_body(JSON_BODY_BYTES_MAX)
    take.parse_query(request.query, ())
    parsed = decode_body(body, BootstrapBody)
    members = tuple(each.member() for each in parsed.members)
    driver = service.driver
    bootstrap_request = BootstrapRequest(driver.next_id(), parsed.cluster_id, members)
    bootstrapped = unless_failed(await driver.ask(bootstrap_request))
    status = driver.view.status()
    founders = [Founder(hex_id(member.id), member.name) for member in members]
    return json_response(
        Foundation(bootstrapped.cluster_id, bootstrapped.repeated, status.state, founders),
        status.revision,
    )


# ---- changes --------------------------------------------------------------------------------


class AddMemberBody(MemberBody, forbid_unknown_fields=True):
    """The body of `POST /v1/cluster/members`."""

    promote: Literal["auto", "manual"] = "manual"
    rejoin: bool = False  # a removed member that returns with its old data directory


class ReplaceBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /v1/cluster/members/{id}/replace`."""

    by: HexId  # a learner that has caught up


class ConfigIndex(msgspec.Struct):
    """The index of the configuration that contains the change."""

    config_index: int


async def add_member(service: Service, request: Request) -> Response:
    """Add a node to the cluster as a learner."""

    def add(body: bytes) -> AddLearner:
        parsed = decode_body(body, AddMemberBody)
        is_auto = parsed.promote == "auto"
        return AddLearner(parsed.member(), promote_when_caught_up=is_auto, rejoins=parsed.rejoin)

    return await _change(service, request, add)


async def promote_member(service: Service, request: Request) -> Response:
    """Promote a learner to voter."""
    return await _change(service, request, PromoteLearner(_member_of(request)))


async def replace_member(service: Service, request: Request) -> Response:
    """Replace a voter with a learner."""
    member = _member_of(request)

    def replace(body: bytes) -> ReplaceMember:
        return ReplaceMember(member, int(decode_body(body, ReplaceBody).by, 16))

    return await _change(service, request, replace)


async def remove_member(service: Service, request: Request) -> Response:
    """Remove a member permanently."""
    return await _change(service, request, RemoveMember(_member_of(request)))


def _member_of(request: Request) -> NodeId:
    return take.hex_id("the member id", request.name, BAD_ID)


async def _change(
    service: Service, request: Request, node_request: ConfigChange | Callable[[bytes], ConfigChange]
) -> Response:
    """Submit one membership change, which may be built from the request body."""
    how, _ = take.parse_write_query(request.query)
    refuse_guards(request.headers)
    config_index = _config_index(request.headers)
    redirect(service, request, how)
    if callable(node_request):
        change = node_request(await request.read_body(JSON_BODY_BYTES_MAX))
    else:
        await request.refuse_body()
        change = node_request
    driver = service.driver
    deadline = driver.deadline(how.timeout_seconds)
    changed = unless_failed(
        await driver.ask(
            ConfigChangeRequest(driver.next_id(), change, config_index, deadline, request.authorize)
        )
    )
    response = json_response(ConfigIndex(changed.config_index), service.revision)
    response.headers["ETag"] = etag(changed.config_index)
    return response


def _config_index(headers: Headers) -> int | None:
    """Return the configuration index that If-Match requires, or None for any."""
    if headers.get("If-None-Match") is not None:
        raise Refused(BAD_HEADER, "a membership change accepts only If-Match")
    tags = parse_tags("If-Match", headers.getall("If-Match", []))
    if tags is None or tags.is_any:
        return None
    if tags.weak:
        raise Refused(BAD_HEADER, WEAK_TAG)
    index = tags.strong[0] if len(tags.strong) == 1 else ""
    if not (index.isascii() and index.isdigit() and len(index) <= 19 and int(index) < 2**63):
        raise Refused(BAD_HEADER, 'If-Match must be one configuration index, such as "7"')
    return int(index)


# ---- leadership -----------------------------------------------------------------------------


class TransferBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /v1/cluster/leader`."""

    target: HexId | None = None  # null: the most caught-up voter


class NewLeader(msgspec.Struct):
    """The new leader, which has committed an entry in its term."""

    leader: str
    leader_name: str | None
    term: int


async def transfer_leader(service: Service, request: Request) -> Response:
    """Transfer leadership, and respond once the new leader has committed an entry."""
    how, _ = take.parse_write_query(request.query)
    refuse_guards(request.headers)
    redirect(service, request, how)
    body = await request.read_body(JSON_BODY_BYTES_MAX)
    target = decode_body(body, TransferBody).target if body else None
    driver = service.driver
    transfer = TransferRequest(
        driver.next_id(),
        None if target is None else int(target, 16),
        driver.deadline(how.timeout_seconds),
        request.authorize,
    )
    transferred = unless_failed(await driver.ask(transfer))
    names = {member.id: member.name for member in driver.view.cluster().members}
    leader = NewLeader(hex_id(transferred.leader), names.get(transferred.leader), transferred.term)
    return json_response(leader, service.revision)


# ---- routes ---------------------------------------------------------------------------------

_MEMBER: Final = "/v1/cluster/members/{id}"
_UNAVAILABLE: Final = (p.NO_LEADER, p.UNINITIALISED, p.STOPPING)
_CHANGE_PROBLEMS: Final = (
    BAD_ID, p.CHANGE_REFUSED, p.CONFIG_CHANGED, p.UNKNOWN, p.DEADLINE, *_UNAVAILABLE,
)  # fmt: skip
_EXAMPLE: Final = {
    "id": "00000000000000ff",
    "name": "n4",
    "peer_url": "127.0.0.1:7431",
    "client_url": "http://127.0.0.1:7430",
}


def _change_route(
    method: str,
    path: str,
    handler: Handler,
    summary: str,
    *,
    body: type[msgspec.Struct] | None = None,
    example: object = None,
) -> Route:
    return Route(
        method,
        path,
        ADMIN,
        handler,
        summary,
        {200: {JSON: ConfigIndex}},
        query=take.WRITE_PARAMETERS,
        headers=("If-Match",),
        body=body,
        example=example,
        problems=_CHANGE_PROBLEMS,
        response_headers=("ETag",),
    )


# The admin listener serves these too, because a network policy may block the operator from the
# client port.
_BOTH: Final = CLIENT | ADMIN

ROUTES: Final = (
    Route(
        "GET",
        "/v1/status",
        _BOTH,
        status,
        "get the status of this node",
        {200: {JSON: {"$ref": "#/components/schemas/Status"}}},
    ),
    Route(
        "GET",
        "/v1/cluster",
        _BOTH,
        cluster,
        "get the configuration and its members",
        {200: {JSON: {"$ref": "#/components/schemas/Cluster"}}},
        response_headers=("ETag",),
    ),
    Route(
        "POST",
        "/v1/cluster/bootstrap",
        ADMIN,
        bootstrap,
        "bootstrap a cluster on this node",
        {200: {JSON: Foundation}},
        body=BootstrapBody,
        example={"cluster_id": "c1", "members": [_EXAMPLE]},
        problems=(p.INVALID, p.CONFLICT, p.STOPPING),
        is_bootstrap=True,
    ),
    _change_route(
        "POST",
        "/v1/cluster/members",
        add_member,
        "add a node as a learner",
        body=AddMemberBody,
        example={**_EXAMPLE, "promote": "auto"},
    ),
    _change_route("DELETE", _MEMBER, remove_member, "remove a member permanently"),
    _change_route("POST", f"{_MEMBER}/promote", promote_member, "promote a learner to voter"),
    _change_route(
        "POST",
        f"{_MEMBER}/replace",
        replace_member,
        "replace a voter with a learner",
        body=ReplaceBody,
        example={"by": "00000000000000ff"},
    ),
    Route(
        "POST",
        "/v1/cluster/leader",
        ADMIN,
        transfer_leader,
        "transfer leadership",
        {200: {JSON: NewLeader}},
        query=take.WRITE_PARAMETERS,
        body=TransferBody,
        is_body_needed=False,
        example={"target": "00000000000000ff"},
        problems=(p.CHANGE_REFUSED, p.UNKNOWN, p.DEADLINE, *_UNAVAILABLE),
    ),
    # Browsers send a preflight before another member's page reads these with a token.
    *(
        Route(
            "OPTIONS",
            path,
            CLIENT,
            preflight,
            "CORS preflight",
            {200: {}},
            response_headers=("Access-Control-Allow-Origin",),
            needs_token=False,
        )
        for path in ("/v1/status", "/v1/cluster")
    ),
)
