"""`Route`, `Request` and `Response`, and helpers that build responses.

Response headers hold only numbers, tags and constants. Client input is never echoed in a header.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from enum import Flag
from typing import Any, Final, NamedTuple, Protocol

import msgspec
from multidict import MultiMapping

from raftkv.node.events import Consistency
from raftkv.server.api.problems import (
    BAD_BODY,
    TOO_LARGE,
    UNAUTHENTICATED,
    ApiProblem,
    Kind,
    Refused,
)
from raftkv.server.api.service import Done, Reading, Service
from raftkv.server.auth.access import Caller
from raftkv.server.http.parameters import HowToWrite

#: Request headers, with case-insensitive names.
Headers = MultiMapping[str]

EPOCH: Final = "X-RaftKV-Epoch"
REVISION: Final = "X-RaftKV-Revision"
REPLAYED: Final = "Idempotency-Replayed"

# Media types.
JSON: Final = "application/json"
BYTES: Final = "application/octet-stream"
LINES: Final = "application/x-ndjson"
MESSAGE_PACK: Final = "application/vnd.msgpack"
EVENTS: Final = "text/event-stream"
TEXT: Final = "text/plain"
PROBLEM: Final = "application/problem+json"

encode: Final = msgspec.json.Encoder().encode


@dataclass(slots=True)
class Request(Caller):
    """An incoming request whose body has not been read yet."""

    method: str
    target: str  # raw, never decoded
    headers: Headers
    # Reads the body, or raises Refused (413) if it exceeds the given size.
    read_body: Callable[[int], Awaitable[bytes]]
    # Streams a body of any size. The body timeout applies to each chunk.
    read_chunks: Callable[[], AsyncIterator[bytes]] | None = None
    # Set by routing.
    route: "Route | None" = None
    name: str = ""  # the raw value of the route's path parameter
    query: str = ""  # the raw query string
    #: The common name in the client's certificate, if it presented one.
    certified: str | None = None
    address: str | None = None  # the client's address
    #: Set by etcd's JSON gateway, whose calls write their own audit lines.
    is_audited: bool = False
    #: The listener requires credentials, but this route does not. It must reveal nothing.
    is_public: bool = False
    #: The cluster's command level. It is set only for a write with credentials.
    command_level: int = 0

    async def refuse_body(self) -> None:
        """Reject the request if it has a body, which this route would ignore."""
        try:
            await self.read_body(0)
        except Refused as refused:
            if refused.problem.kind is TOO_LARGE:
                raise Refused(BAD_BODY, "this call takes no body") from None
            raise


class LiveConnection(Protocol):
    """The connection of a watch. If the client disconnects, the serving task is canceled."""

    @property
    def unread_bytes(self) -> int: ...

    def write(self, raw: bytes) -> None:
        """Send without waiting."""
        ...

    async def drain(self) -> None:
        """Wait until the client has read most of the data. Raise ConnectionError if it is gone."""
        ...

    def abort(self) -> None:
        """Close the connection immediately."""
        ...


class Response(NamedTuple):
    """A response, without the headers that the node adds to all responses."""

    status: int
    headers: dict[str, str]
    body: bytes = b""
    # A streamed body. If it raises Refused, the connection is aborted so that the client notices.
    stream: AsyncIterator[bytes] | None = None
    # Writes a long-lived body to the connection, and returns when the response is complete.
    live: Callable[[LiveConnection], Awaitable[None]] | None = None
    # If set, takes over aiohttp's request to serve a WebSocket instead of a response.
    upgrade: Callable[[Any], Awaitable[Any]] | None = None


class Redirected(Exception):  # noqa: N818 a response, not a server fault
    """Aborts a request with ``response``, a redirect to another node."""

    def __init__(self, location: str, revision: int) -> None:
        super().__init__(location)
        headers = {"Content-Type": JSON, "Location": location, REVISION: str(revision)}
        self.response = Response(307, headers)


def redirect(service: Service, request: Request, how: HowToWrite) -> None:
    """Redirect to the leader, if the client asked for that and this node is not the leader."""
    if not how.may_redirect:
        return
    status = service.driver.status()
    if status.leader is not None and status.leader != status.member_id:
        for member in service.cluster_for(request).members:
            if member.id == status.leader:
                raise Redirected(member.client_url + request.target, status.revision)


class Listener(Flag):
    """The listeners that serve a route. One socket can have several of these roles."""

    CLIENT = 1  # --addr
    ADMIN = 2  # --admin-addr; the client listener when that is not set
    METRICS = 4  # --metrics-addr


CLIENT: Final = Listener.CLIENT
ADMIN: Final = Listener.ADMIN
ANY: Final = Listener.CLIENT | Listener.ADMIN | Listener.METRICS

Handler = Callable[[Service, Request], Awaitable[Response]]
Content = Mapping[str, Any]  # media type -> Struct, "binary", "text", or a schema


class Route(NamedTuple):
    """An API endpoint. `openapi` adds the errors that are common to all endpoints."""

    method: str  # GET serves HEAD too
    path: str  # may contain one {parameter}, optionally followed by a suffix
    listener: Listener
    handler: Handler
    summary: str
    responses: Mapping[int, Content]
    query: tuple[str, ...] = ()
    headers: tuple[str, ...] = ()
    body: Any = None  # a Struct for JSON, "binary", or None
    is_body_needed: bool = True
    example: object = None  # an example request body
    problems: tuple[Kind, ...] = ()
    is_read: bool = False  # reads the store: has the common errors and headers of reads
    is_write: bool = False  # goes through the log: has the common errors and guards of writes
    response_headers: tuple[str, ...] = ()
    needs_token: bool = True  # if authentication is enabled; False for probes
    is_local: bool = False  # acts on this node alone, without going through the log
    is_bootstrap: bool = False  # X-RaftKV-Cluster is not checked: the node may have no cluster


# ---- responses ------------------------------------------------------------------------------


def json_response(body: object, revision: int | None = None) -> Response:
    """Return a 200 response with ``body`` encoded as JSON."""
    headers = {"Content-Type": JSON}
    if revision is not None:
        headers[REVISION] = str(revision)
    return Response(200, headers, encode(body))


def done_response(
    done: Done, body: object, status: int = 200, *, etag: str | None = None
) -> Response:
    """Return the response to an applied command."""
    headers = {"Content-Type": JSON}
    if etag is not None:
        headers["ETag"] = etag
    headers[REVISION] = str(done.revision)
    if done.is_replay:
        headers[REPLAYED] = "true"
    return Response(status, headers, encode(body))


def found_response(reading: Reading[Any], body: object) -> Response:
    """Return a 200 response with the result of a read."""
    return Response(200, read_headers(reading), encode(body))


def not_found(reading: Reading[Any], kind: Kind, detail: str) -> Response:
    """Return the error response for a read that found nothing."""
    return failed_read(read_headers(reading), kind, detail)


def failed_read(headers: dict[str, str], kind: Kind, detail: str) -> Response:
    """Return an error response that keeps the ``headers`` of the read."""
    headers["Content-Type"] = PROBLEM
    return Response(kind.status, headers, _problem_body(ApiProblem(kind, detail)))


def read_headers(reading: Reading[Any], media_type: str = JSON) -> dict[str, str]:
    """Return the headers that describe a read."""
    headers = {
        "Content-Type": media_type,
        # A value opened in a browser must not run as a page of this origin.
        "Content-Security-Policy": "sandbox",
        "Vary": "Accept",
        "X-RaftKV-Consistency": _CONSISTENCIES[reading.consistency],
        REVISION: str(reading.found.revision),
    }
    if reading.is_stale:
        age = reading.age_seconds
        headers["X-RaftKV-Age-Seconds"] = "unknown" if age is None else f"{age:.3f}"
    return headers


_CONSISTENCIES: Final = {each: each.name.lower() for each in Consistency}


class ProblemBody(msgspec.Struct):
    """The fields of every error. Some errors add more (`ApiProblem.fields`)."""

    type: str
    title: str
    status: int
    detail: str
    code: str
    retryable: bool
    outcome: str


def problem_response(problem: ApiProblem, revision: int | None) -> Response:
    """Return an error response. ``revision`` is used if the problem has none of its own."""
    headers = {"Content-Type": PROBLEM}
    kind = problem.kind
    if problem.mod_revision:
        headers["ETag"] = f'"{problem.mod_revision}"'
    if problem.allowed_methods:
        headers["Allow"] = problem.allowed_methods
    if kind is UNAUTHENTICATED:
        headers["WWW-Authenticate"] = "Bearer"
    revision = revision if problem.revision is None else problem.revision
    if revision is not None:
        headers[REVISION] = str(revision)
    if kind.retry_after_seconds is not None:
        headers["Retry-After"] = str(kind.retry_after_seconds)
    if problem.is_replay:
        headers[REPLAYED] = "true"
    return Response(kind.status, headers, _problem_body(problem))


def _problem_body(problem: ApiProblem) -> bytes:
    kind = problem.kind
    body = ProblemBody(
        f"urn:raftkv:problem:{kind.code}",
        kind.title,
        kind.status,
        problem.detail,
        kind.code,
        kind.retryable,
        kind.outcome,
    )
    return encode(msgspec.structs.asdict(body) | dict(problem.fields) if problem.fields else body)
