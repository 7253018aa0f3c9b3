"""What a call is made of: its `Route`, the `Request` that came, and the `Response` to it.

There is a module for each resource (`keys`, `ranges`, `locks`, ...). It holds the shapes of its
bodies, the coroutines that answer, and its routes with all that `/openapi.json` tells of them.

Header values are numbers, tags and constants: nothing a client sent is ever echoed in a header.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from enum import Flag
from typing import Any, Final, NamedTuple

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
from raftkv.server.api.watches import LiveConnection
from raftkv.server.auth.access import Caller
from raftkv.server.http.parameters import HowToWrite

#: The header lines of a request; names compare without case.
Headers = MultiMapping[str]

REVISION: Final = "X-RaftKV-Revision"
REPLAYED: Final = "Idempotency-Replayed"

# Media types.
JSON: Final = "application/json"
BYTES: Final = "application/octet-stream"
LINES: Final = "application/x-ndjson"
EVENTS: Final = "text/event-stream"
TEXT: Final = "text/plain"
PROBLEM: Final = "application/problem+json"

encode: Final = msgspec.json.Encoder().encode


@dataclass(slots=True)
class Request(Caller):
    """A request as it came, its body not yet read."""

    method: str
    target: str  # raw, never decoded
    headers: Headers
    # Reads the body, at most so many bytes, else refuses with 413.
    read_body: Callable[[int], Awaitable[bytes]]
    # For a body of any size: its pieces as they come, each within the time that a body has.
    read_chunks: Callable[[], AsyncIterator[bytes]] | None = None
    # Known once there is a route for it.
    route: "Route | None" = None
    name: str = ""  # what the path has for the braces of the route's; raw
    query: str = ""  # raw
    #: The common name in the client's certificate, if it has shown one.
    certified: str | None = None
    address: str | None = None  # the client's
    #: Set by etcd's JSON gateway, whose calls write their own audit lines.
    is_audited: bool = False

    async def refuse_body(self) -> None:
        """Refuse a body where the call takes none: it would not be heeded."""
        try:
            await self.read_body(0)
        except Refused as refused:
            if refused.problem.kind is TOO_LARGE:
                raise Refused(BAD_BODY, "this call takes no body") from None
            raise


class Response(NamedTuple):
    """An answer, without the headers that all answers of a node have."""

    status: int
    headers: dict[str, str]
    body: bytes = b""
    # Instead of a body. If it raises Refused the connection breaks, so that the client knows.
    stream: AsyncIterator[bytes] | None = None
    # Instead of a body: is given the connection, and returns when the answer is over.
    live: Callable[[LiveConnection], Awaitable[None]] | None = None
    # Instead of a response: takes over aiohttp's request to serve a WebSocket.
    upgrade: Callable[[Any], Awaitable[Any]] | None = None


class Redirected(Exception):  # noqa: N818 it is an answer to the client, not an error of ours
    """Leaves the handling of a request that another node is to be asked; ``response`` says so."""

    def __init__(self, location: str, revision: int) -> None:
        super().__init__(location)
        headers = {"Content-Type": JSON, "Location": location, REVISION: str(revision)}
        self.response = Response(307, headers)


def redirect(service: Service, request: Request, how: HowToWrite) -> None:
    """Send the client to the leader, if it asked for that and another node leads."""
    if not how.may_redirect:
        return
    status = service.driver.status()
    if status.leader is not None and status.leader != status.member_id:
        for member in service.cluster_for(request).members:
            if member.id == status.leader:
                raise Redirected(member.client_url + request.target, status.revision)


class Listener(Flag):
    """Which of the node's listeners serve a route; one socket may be several of them."""

    CLIENT = 1  # --addr
    ADMIN = 2  # --admin-addr; the client listener when that is not set
    METRICS = 4  # --metrics-addr


CLIENT: Final = Listener.CLIENT
ADMIN: Final = Listener.ADMIN
ANY: Final = Listener.CLIENT | Listener.ADMIN | Listener.METRICS

Handler = Callable[[Service, Request], Awaitable[Response]]
Content = Mapping[str, Any]  # media type -> Struct, "binary", "text", or a schema


class Route(NamedTuple):
    """One call. Problems that every call may have are added where the document is made."""

    method: str  # GET serves HEAD too
    path: str  # exact, or with the name of what is matched in braces, and what follows it
    listener: Listener
    handler: Handler
    summary: str
    answers: Mapping[int, Content]
    query: tuple[str, ...] = ()
    headers: tuple[str, ...] = ()
    body: Any = None  # a Struct for JSON, "binary", or None
    is_body_needed: bool = True
    example: object = None  # of the body
    problems: tuple[Kind, ...] = ()
    is_read: bool = False  # of the store: with the problems and headers of a read
    is_write: bool = False  # through the log: with the problems and guards of a write
    answer_headers: tuple[str, ...] = ()
    needs_token: bool = True  # when there is a token file; probes have none
    is_local: bool = False  # acts on this node alone, without going through the log
    is_founding: bool = False  # the node may be in no cluster yet, whatever the client means


# ---- answers --------------------------------------------------------------------------------


def json_response(body: object, revision: int | None = None) -> Response:
    """200 with ``body``, a structure of plain values."""
    headers = {"Content-Type": JSON}
    if revision is not None:
        headers[REVISION] = str(revision)
    return Response(200, headers, encode(body))


def done_response(
    done: Done, body: object, status: int = 200, *, etag: str | None = None
) -> Response:
    """A command was applied."""
    headers = {"Content-Type": JSON}
    if etag is not None:
        headers["ETag"] = etag
    headers[REVISION] = str(done.revision)
    if done.is_replay:
        headers[REPLAYED] = "true"
    return Response(status, headers, encode(body))


def found_response(reading: Reading[Any], body: object) -> Response:
    """200 with what a read found."""
    return Response(200, read_headers(reading), encode(body))


def not_found(reading: Reading[Any], kind: Kind, detail: str) -> Response:
    """A read found nothing, or not what it should."""
    return failed_read(read_headers(reading), kind, detail)


def failed_read(headers: dict[str, str], kind: Kind, detail: str) -> Response:
    """As `not_found`, with the ``headers`` of the read."""
    headers["Content-Type"] = PROBLEM
    return Response(kind.status, headers, _problem_body(ApiProblem(kind, detail)))


def read_headers(reading: Reading[Any], media_type: str = JSON) -> dict[str, str]:
    """What the answer to a read says of it."""
    headers = {
        "Content-Type": media_type,
        # A value that a browser is pointed at must not run as a page of this origin.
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
    """What every problem says; some say more (`ApiProblem.fields`)."""

    type: str
    title: str
    status: int
    detail: str
    code: str
    retryable: bool
    outcome: str


def problem_response(problem: ApiProblem, revision: int | None) -> Response:
    """A failure, with the store's ``revision`` where the problem names none."""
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
