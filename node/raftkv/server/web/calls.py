"""`Request`, `Response` and `Route`, independent of aiohttp."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from math import inf
from typing import Any, Final, NamedTuple, Protocol

from multidict import MultiMapping

from raftkv.node.tuning import REQUEST_SECONDS
from raftkv.server.admission.fair_queue import Client
from raftkv.server.admission.shares import Share
from raftkv.server.api.service import Service
from raftkv.server.api.settings import Listener
from raftkv.server.auth.access import Caller
from raftkv.server.problems import (
    BAD_BODY,
    TOO_LARGE,
    Kind,
    Refused,
)

#: Request headers, with case-insensitive names.
Headers = MultiMapping[str]

# Media types.
JSON: Final = "application/json"
BYTES: Final = "application/octet-stream"
LINES: Final = "application/x-ndjson"
MESSAGE_PACK: Final = "application/vnd.msgpack"
EVENTS: Final = "text/event-stream"
TEXT: Final = "text/plain"
PROBLEM: Final = "application/problem+json"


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
    route: Route | None = None
    name: str = ""  # the raw value of the route's path parameter
    query: str = ""  # the raw query string
    #: The common name in the client's certificate, if it presented one.
    certified: str | None = None
    address: str | None = None  # the client's address
    is_local: bool = False  # see `raftkv.server.auth.closed`
    #: Set by etcd's JSON gateway, whose calls write their own audit lines.
    is_audited: bool = False
    #: The listener requires credentials, but this route does not. It must reveal nothing.
    is_public: bool = False
    #: The time that its client allows, which limits how long a large body waits for a permit.
    timeout_seconds: float = REQUEST_SECONDS
    #: What is left of that time when a large body has got a permit.
    left_seconds: float = inf

    def open_share(self, opener: Callable[[Client, float], Share], timeout_seconds: float) -> Share:
        """Return a share that is closed with the current task, after the response is sent."""
        # A connection has one request at a time, so taking turns among requests is the same.
        share = opener(Client(self.address, id(self)), timeout_seconds)
        task = asyncio.current_task()
        assert task is not None
        task.add_done_callback(lambda done: share.close(has_failed=done.cancelled()))
        return share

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
