"""Watches: `/v1/watch`, as Server-Sent Events.

A watch that cannot start gets an error status, except in browsers (see `refused`).
"""

import asyncio
import base64
import re
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import ClassVar, Final, NamedTuple, override

from multidict import istr

from raftkv.kv.changes import LastChange, LastChanged
from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.kv.ranges import end_of_prefix
from raftkv.kv.users import encode_users
from raftkv.node.events import Consistency
from raftkv.server import problems as p
from raftkv.server.api.feeds import EncodedEvent, Subscription
from raftkv.server.api.service import Service
from raftkv.server.api.settings import CLIENT
from raftkv.server.api.watches import UNREAD_BYTES_MAX, Backlog, Pages, StreamedWatch
from raftkv.server.auth.access import NODE, BackUp, ReadKey, ReadRange
from raftkv.server.driver.driver import HowToRead
from raftkv.server.http import parameters as take
from raftkv.server.http.accept import weight_of
from raftkv.server.http.events import EventEncoder, encoder_of
from raftkv.server.http.responses import REVISION
from raftkv.server.problems import BAD_HEADER, BAD_KEY, BAD_PARAMETER, ApiProblem, Refused
from raftkv.server.web.calls import (
    EVENTS,
    JSON,
    PROBLEM,
    Headers,
    LiveConnection,
    Request,
    Response,
    Route,
)

# Delay before ending an error stream, because some clients ignore `retry` and reconnect instantly.
_PAUSE_SECONDS: Final = 1.0

_LAST_EVENT_ID: Final = istr("Last-Event-ID")
_HEARTBEAT: Final = "X-RaftKV-Heartbeat"
_HEARTBEAT_SECONDS: Final = 1.0
_ARCHIVER: Final = "X-RaftKV-Archiver"
_PATH: Final = "/v1/watch"
_PARAMETERS: Final = ("prefix", "key", "from", "prev", "timeout")
_BYTES: Final = frozenset({"prefix", "key"})  # may hold arbitrary bytes
_EVENT_ID: Final = re.compile(r"([0-9a-f]{16}):([0-9]{1,19})")
_REVISION_MAX: Final = 2**63 - 1


# ---- parsing --------------------------------------------------------------------------------


class Position(NamedTuple):
    """The revision after which a watch starts."""

    revision: int
    epoch: str | None  # identifies the revision's cluster, if given


@dataclass(frozen=True, slots=True)
class WatchRequest:
    """A parsed watch request."""

    key: bytes  # or a prefix
    is_prefix: bool
    with_previous: bool
    after: Position | None  # None starts at the current revision
    timeout_seconds: float  # for reading the current revision

    @property
    def end(self) -> bytes | None:
        return end_of_prefix(self.key) if self.is_prefix else self.key + b"\0"

    @property
    def access(self) -> ReadKey | ReadRange:
        """The access that the client needs."""
        return ReadRange(self.key, self.end) if self.is_prefix else ReadKey(self.key)


def parse_watch(query: str, headers: Headers) -> WatchRequest:
    """Parse a watch. Last-Event-ID overrides ``from``, because it is set on reconnection."""
    given = take.parse_query_bytes(query, _PARAMETERS)
    text = {
        name: take.query_text(name, value) for name, value in given.items() if name not in _BYTES
    }
    with_previous = take.flag("prev", text.get("prev"))
    key, is_prefix = _keys(given)
    after = None
    if (last := headers.get(_LAST_EVENT_ID)) is not None and last:
        after = _position(last)
        if after is None or after.epoch is None:
            raise Refused(BAD_HEADER, "Last-Event-ID must be an event id: EPOCH:REVISION")
    elif (origin := text.get("from")) is not None:
        after = _position(origin)
        if after is None:
            raise Refused(BAD_PARAMETER, "from must be a revision or an event id")
    return WatchRequest(key, is_prefix, with_previous, after, take.timeout(text.get("timeout")))


def _keys(given: Mapping[str, bytes]) -> tuple[bytes, bool]:
    """Return the key or prefix, and whether it is a prefix."""
    if ("key" in given) == ("prefix" in given):
        raise Refused(BAD_PARAMETER, "give either key or prefix; an empty prefix watches all keys")
    if "prefix" in given:
        return given["prefix"], True
    key = given["key"]
    if not 1 <= len(key) <= KEY_BYTES_MAX:
        raise Refused(BAD_KEY, f"a key must have 1 to {KEY_BYTES_MAX} bytes, not {len(key)}")
    return key, False


def _position(text: str) -> Position | None:
    if (match := _EVENT_ID.fullmatch(text)) is not None:
        epoch, number = match[1], match[2]
    elif text.isascii() and text.isdigit() and len(text) <= 19:
        epoch, number = None, text
    else:
        return None
    revision = int(number)
    return Position(revision, epoch) if revision <= _REVISION_MAX else None


# ---- serving --------------------------------------------------------------------------------


async def watch(service: Service, request: Request) -> Response:
    """Stream the changes to a key or prefix. `HEAD` returns only the headers."""
    parsed = parse_watch(request.query, request.headers)
    is_archiver = request.headers.get(istr(_ARCHIVER)) == "true"
    request.must_be_allowed(parsed.access, *([BackUp()] if is_archiver else ()))
    service.watches.check_capacity()
    cluster_id = service.driver.view.status().cluster_id
    if cluster_id is None:
        raise Refused(p.UNINITIALISED, "this node has not joined a cluster yet")
    encoder, after = encoder_of(cluster_id), parsed.after
    if after is not None and after.epoch not in (None, encoder.epoch):
        detail = (
            "the store was restored, or this is another cluster: read the keys again, then watch"
        )
        raise Refused(p.EPOCH_CHANGED, detail)
    start = await service.start_watch(
        None if after is None else after.revision, parsed.timeout_seconds, request
    )
    request.recheck()
    if request.method == "HEAD":
        return Response(200, _headers(start))

    heartbeat = {_HEARTBEAT: "true"} if request.headers.get(istr(_HEARTBEAT)) == "true" else {}

    async def serve(connection: LiveConnection) -> None:
        connection.write(encoder.progress(start))
        kind = _ArchiverStream if is_archiver else _Stream
        stream = kind(service, request, parsed, connection, encoder=encoder, revision=start)
        await stream.run(has_heartbeats=bool(heartbeat))

    return Response(200, _headers(start) | heartbeat, live=serve)


class _Stream(StreamedWatch):
    """A watch that has a connection of its own."""

    may_fall_behind: ClassVar[bool] = False  # the client resumes with Last-Event-ID

    def __init__(
        self,
        service: Service,
        request: Request,
        parsed: WatchRequest,
        connection: LiveConnection,
        *,
        encoder: EventEncoder,
        revision: int,
    ) -> None:
        subscription = Subscription(parsed.key, parsed.end, encoder, parsed.with_previous)
        super().__init__(subscription, revision, service.settings.watch_progress_seconds)
        self.backlog = Backlog(service.watches)
        self.ended = asyncio.Event()
        self._service = service
        self._request = request
        self._encoder = encoder
        self._connection = connection

    async def run(self, *, has_heartbeats: bool) -> None:
        self._service.watches.add(self)
        try:
            await (self._send_heartbeats() if has_heartbeats else self.ended.wait())
        finally:
            self.end()

    async def _send_heartbeats(self) -> None:
        """Send a comment every second, until the stream ends."""
        while not self.ended.is_set():
            try:
                async with asyncio.timeout(_HEARTBEAT_SECONDS):
                    await self.ended.wait()
            except TimeoutError:
                if not self._connection.unread_bytes and not self.ended.is_set():
                    self._connection.write(b":\n\n")

    def end(self, final_event: bytes = b"") -> None:
        if not self.ended.is_set():
            self.ended.set()
            self._service.watches.remove(self)
            self.backlog.cancel()
            self._connection.write(final_event)

    def leave(self) -> None:
        """End the stream, so that the client continues on another node."""
        self.end(self._encoder.bye(self.revision))

    @property
    def is_behind(self) -> bool:
        """Whether this process holds changes that the client has not been sent."""
        is_unsent = self._connection.unread_bytes > 0
        return is_unsent or self.revision < self._service.acknowledged_revision

    @property
    @override
    def is_ready(self) -> bool:
        return self._connection.unread_bytes <= UNREAD_BYTES_MAX

    @override
    async def drain(self) -> None:
        await self._connection.drain()

    @override
    def send(self, events: Sequence[EncodedEvent], joined: bytes, revision: int) -> None:
        self._connection.write(joined)

    @override
    async def send_pages(self, pages: Pages, revision: int) -> None:
        held: list[EncodedEvent] = []  # the next event shows whether this one ends its revision
        async for page in pages():
            *events, last = held + page
            self._connection.write(self._encoder.join(events, last.revision) if events else b"")
            held = [last]
            del events, page  # the connection has a copy, and its client may take long
            await self.drain()
        self._connection.write(self._encoder.join(held))

    @override
    def send_progress(self) -> None:
        self._connection.write(self._encoder.progress(self.revision))

    @override
    def check(self) -> None:
        self._request.recheck()

    @override
    def on_refused(self, refused: Refused) -> None:
        self.end()

    @override
    def on_too_slow(self) -> None:
        self._service.metrics.watches_cut.inc()
        self.abort()

    @override
    def on_unavailable(self) -> None:
        self.leave()

    @override
    def on_compacted(self, oldest_revision: int) -> None:
        self.end(self._encoder.compacted(oldest_revision))

    @override
    def abort(self) -> None:
        self._connection.abort()
        self.end()


class _ArchiverStream(_Stream):
    """The watch of `raftkv backup follow`, which needs two things that other watches do not.

    It gets the users and roles, ahead of the changes that they protect. And it stays while the node
    stops, because it may find no other node that could send it the last writes.
    """

    may_fall_behind = True  # it might be unable to resume
    _users_revision = 0  # of those that were sent

    @override
    async def run(self, *, has_heartbeats: bool) -> None:
        self._service.watches.archivers.add(self)
        try:
            await super().run(has_heartbeats=has_heartbeats)
        finally:
            self._service.watches.archivers.remove(self)

    @override
    def check(self) -> None:
        """The hub calls this before the first event, and before the next after the users change."""
        super().check()
        users = self._service.driver.view.users
        if users is not None and users.revision > self._users_revision:
            self._users_revision = users.revision
            data = base64.b64encode(encode_users(users))
            self._connection.write(b"event: users\ndata: %b\n\n" % data)

    @override
    def on_unavailable(self) -> None:
        if self._service.serving().may_be_outdated:
            self.leave()


def _headers(revision: int) -> dict[str, str]:
    return {
        "Content-Type": EVENTS,
        "Cache-Control": "no-store, no-transform",
        "X-Accel-Buffering": "no",  # nginx would otherwise buffer the events
        REVISION: str(revision),
    }


# ---- for browsers ---------------------------------------------------------------------------


async def refused(service: Service, request: Request, problem: ApiProblem) -> Response | None:
    """Return a 200 stream for a failed EventSource request, or None to send the error as usual.

    An EventSource reconnects when a stream ends, but never after a status other than 200. A client
    counts as one if it accepts only events; if it also accepts problem+json, it gets the error.
    """
    if request.target.partition("?")[0] != _PATH:
        return None
    accept = request.headers.getall("Accept", [])
    if not weight_of(EVENTS, accept) or weight_of(PROBLEM, accept) or weight_of(JSON, accept):
        return None
    try:
        events = await _as_events(service, problem)
    except Refused as other:  # building the events failed because the node is unavailable
        events = await _as_events(service, other.problem)
    if events is None:
        return None
    live = None if request.method == "HEAD" else partial(_send_and_end, events)
    return Response(200, _headers(service.revision), live=live)


async def _as_events(service: Service, problem: ApiProblem) -> bytes | None:
    """Return the events that replace ``problem``, or None if reconnecting would not help."""
    kind = problem.kind
    if kind.retryable:
        # Add jitter to the reconnection delay, and back off further under overload.
        retry_ms = (1000 + secrets.randbelow(1000)) * (5 if kind is p.OVERLOADED else 1)
        return f": {' '.join(problem.detail.split())}\nretry: {retry_ms}\n\n".encode()
    cluster_id, position = service.driver.view.status().cluster_id, service.revision
    if kind not in (p.COMPACTED, p.EPOCH_CHANGED) or cluster_id is None:
        return None
    encoder = encoder_of(cluster_id)
    here = HowToRead(Consistency.LOCAL)
    oldest = (
        await service.read(LastChange(b"\0"), here, LastChanged, NODE)
    ).found.compacted_revision
    # Send the new epoch's id first, from which the client library detects the restore.
    first = encoder.progress(position) if kind is p.EPOCH_CHANGED else b""
    return first + encoder.compacted(oldest, position)


async def _send_and_end(events: bytes, connection: LiveConnection) -> None:
    connection.write(events)
    await asyncio.sleep(_PAUSE_SECONDS)


# ---- routes ---------------------------------------------------------------------------------

ROUTES: Final = (
    Route(
        "GET",
        _PATH,
        CLIENT,
        watch,
        "stream changes as Server-Sent Events",
        {200: {EVENTS: "text"}},
        query=_PARAMETERS,
        headers=("Last-Event-ID", _HEARTBEAT, _ARCHIVER),
        problems=(
            BAD_KEY,
            p.FUTURE_REVISION,
            p.COMPACTED,
            p.EPOCH_CHANGED,
            p.DEADLINE,
            p.NO_LEADER,
            p.UNINITIALISED,
            p.STOPPING,
        ),
    ),
)
