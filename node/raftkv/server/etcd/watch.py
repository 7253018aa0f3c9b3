"""The Watch service: many watches per stream, all served by one feed of changes.

The feed reads each change once and sends it to every matching watch. A message always holds whole
revisions, because a client that reconnects resumes after the last event it received. A watch that
starts in the past reads the history on its own until it catches up with the feed.

Messages are sent without awaiting in between. A progress response, which promises that all events
up to its revision were sent, therefore never overtakes an event.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from raftkv.kv.changes import Changes, ChangesAfter, KeyChange
from raftkv.node.events import Consistency, ReadRequest, Stale
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.api.problems import Refused
from raftkv.server.auth.access import Caller, ReadKey, ReadRange
from raftkv.server.etcd import errors
from raftkv.server.etcd.errors import status_of_problem
from raftkv.server.etcd.messages import key_value
from raftkv.server.etcd.rpc_pb2 import (
    Event,
    KeyValue,
    ResponseHeader,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from raftkv.server.etcd.service import EtcdService
from raftkv.server.grpc.call import Call

_LOG: Final = logging.getLogger(__name__)

#: The watch ID of a response that concerns no watch, or all of them.
NO_WATCH: Final = -1
#: A watch with progress_notify gets a progress notification after this long without events.
PROGRESS_SECONDS: Final = 5.0

_RECORDS_MAX: Final = 500
_BYTES_MAX: Final = 256 << 10
# A stream with more unread data than this, not counting the newest message, is reset.
_UNREAD_BYTES_MAX: Final = 16 << 20
_FRAGMENT_BYTES_MAX: Final = 1 << 20
_CATCHING_UP_MAX: Final = 4
_CHECK_SECONDS: Final = 1.0
_WAITING_MAX: Final = 1000
_READ_SECONDS_MAX: Final = 5.0
_RETRY_SECONDS: Final = 0.05


class Watch:
    __slots__ = (
        "allows_fragments", "end", "id", "id_field", "is_live", "position", "sent_at", "start",
        "stream", "wants_deletes", "wants_progress", "wants_puts", "with_previous",
    )  # fmt: skip

    def __init__(self, stream: "WatchStream", request: WatchCreateRequest) -> None:
        self.stream = stream
        self.id = NO_WATCH
        self.id_field = b""  # the encoded watch_id field
        self.start, self.end = _bounds(request)
        self.with_previous = request.prev_kv
        self.wants_progress = request.progress_notify
        self.wants_puts = WatchCreateRequest.NOPUT not in request.filters
        self.wants_deletes = WatchCreateRequest.NODELETE not in request.filters
        self.allows_fragments = request.fragment
        #: All matching changes up to this revision have been sent.
        self.position = 0
        #: Whether the feed serves this watch. Until then, the watch is catching up.
        self.is_live = False
        self.sent_at = 0.0

    def matches(self, change: KeyChange) -> bool:
        key, end = change.key, self.end
        if change.revision <= self.position:
            return False
        if not (key == self.start if end == b"" else self.start <= key and (not end or key < end)):
            return False
        return self.wants_deletes if change.item is None else self.wants_puts


def _bounds(request: WatchCreateRequest) -> tuple[bytes, bytes | None]:
    """Return the range in the form of `EtcdRange`. An empty key means the smallest key."""
    return request.key or b"\0", None if request.range_end == b"\0" else request.range_end


def _access(watch: Watch) -> ReadKey | ReadRange:
    return ReadKey(watch.start) if watch.end == b"" else ReadRange(watch.start, watch.end)


class WatchStream:
    """The watches of one call."""

    def __init__(self, watches: "Watches", call: Call, caller: Caller) -> None:
        self.call = call
        self.caller = caller
        self.watches: dict[int, Watch] = {}
        #: Requests that cannot be served yet, each with the node's revision when it arrived.
        self.waiting: deque[tuple[WatchRequest, int | None]] = deque()
        self._service = watches
        self._next_id = 0

    def create(self, request: WatchCreateRequest, revision: int) -> None:
        """Start a watch, at ``revision`` if the request has no start revision."""
        watch = Watch(self, request)
        reason = self._rejection(watch, request)
        if reason:
            self.send(revision, NO_WATCH, created=True, canceled=True, cancel_reason=reason)
            return
        watch.id = request.watch_id or self._allocate_id()
        watch.id_field = WatchResponse(watch_id=watch.id).SerializeToString()
        watch.position = request.start_revision - 1 if request.start_revision else revision
        self.send(revision, watch.id, created=True)
        self.watches[watch.id] = watch
        self._service.add(watch)

    def _rejection(self, watch: Watch, request: WatchCreateRequest) -> str:
        """Return the reason to reject a watch, or an empty string."""
        if request.watch_id in self.watches and request.watch_id:
            return "mvcc: duplicate watch ID provided on the WatchStream"
        if watch.end and watch.end <= watch.start:
            return "mvcc: watcher range is empty"
        if request.start_revision < 0:
            return errors.COMPACTED.text
        if self._service.etcd.service.watches.is_full:
            return errors.TOO_MANY_REQUESTS.text
        caller = self.caller.fork()
        try:
            caller.must_be_allowed(_access(watch))
        except Refused as refused:
            self._service.etcd.record(self.call, caller, refused.problem.kind.status)
            code, text = status_of_problem(refused.problem)
            # etcd's Go client compares the whole text to decide whether to log in again.
            return f"rpc error: code = {code.name.title().replace('_', '')} desc = {text}"
        return ""

    def _allocate_id(self) -> int:
        while self._next_id in self.watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def must_be_allowed(self, watch: Watch) -> None:
        """Raise Refused if the caller may no longer read the watch's range."""
        self.caller.fork().must_be_allowed(_access(watch))

    def cancel(self, watch_id: int) -> None:
        if self.watches.pop(watch_id, None) is not None:
            self.send(self._service.revision, watch_id, canceled=True)

    def cancel_compacted(self, watch: Watch, oldest_revision: int) -> None:
        """Cancel a watch whose next revision has been compacted."""
        if self.watches.pop(watch.id, None) is not None:
            fields = {"canceled": True, "compact_revision": oldest_revision}
            self.send(self._service.revision, watch.id, **fields)

    def send_progress(self, position: int) -> None:
        """Report that all events up to ``position`` were sent, if that holds for every watch."""
        if all(watch.is_live and watch.position <= position for watch in self.watches.values()):
            self.send(position, NO_WATCH)

    def send(self, revision: int, watch_id: int, **fields: bool | int | str) -> None:
        """Send a response without events."""
        header = self._service.etcd.header(revision)
        response = WatchResponse(header=header, watch_id=watch_id, **fields)  # type: ignore[arg-type]
        self.call.send(response.SerializeToString())
        self._reset_if_slow()

    def send_events(self, watch: Watch, batch: "ChangeBatch") -> None:
        """Send the changes of ``batch`` that match ``watch``."""
        responses = batch.responses(watch)
        watch.position = max(watch.position, batch.revision)
        if not responses:
            return
        watch.sent_at = self._service.clock()
        for response in responses:
            self.call.send(response + watch.id_field)
        self._reset_if_slow(sum(map(len, responses)))

    def _reset_if_slow(self, just_sent: int = 0) -> None:
        if self.call.unsent_bytes - just_sent > _UNREAD_BYTES_MAX and not self.call.is_over:
            self._service.etcd.service.metrics.watches_cut.inc(len(self.watches))
            self.call.reset()  # the client resumes after the last event it read


class ChangeBatch:
    """The changes between two revisions. Watches with the same matches share one encoding."""

    def __init__(self, changes: Sequence[KeyChange], revision: int, header: ResponseHeader) -> None:
        self.revision = revision
        self._changes = changes
        self._header = header
        self._encoded: dict[tuple[tuple[int, ...], bool, bool], list[bytes]] = {}

    def responses(self, watch: Watch) -> Sequence[bytes]:
        """Return the encoded responses for ``watch``, without their watch ID."""
        indexes = tuple(index for index, c in enumerate(self._changes) if watch.matches(c))
        if not indexes:
            return ()
        kind = indexes, watch.with_previous, watch.allows_fragments
        if kind not in self._encoded:
            self._encoded[kind] = self._encode(*kind)
        return self._encoded[kind]

    def _encode(
        self, indexes: Sequence[int], with_previous: bool, allows_fragments: bool
    ) -> list[bytes]:
        events = [_event(self._changes[each], with_previous=with_previous) for each in indexes]
        fragments = [*_fragments(events)] if allows_fragments else [events]
        return [
            WatchResponse(
                header=self._header, events=fragment, fragment=fragment is not fragments[-1]
            ).SerializeToString()
            for fragment in fragments
        ]


def _event(change: KeyChange, *, with_previous: bool) -> Event:
    previous = None
    if with_previous and change.previous is not None:
        previous = key_value(change.previous)
    if change.item is None:
        deleted = KeyValue(key=change.key, mod_revision=change.revision)
        return Event(type=Event.DELETE, kv=deleted, prev_kv=previous)
    return Event(kv=key_value(change.item), prev_kv=previous)


def _fragments(events: Sequence[Event]) -> Iterator[list[Event]]:
    """Split ``events`` into fragments of bounded size."""
    fragment: list[Event] = []
    size = 0
    for event in events:
        event_bytes = event.ByteSize()
        if fragment and size + event_bytes > _FRAGMENT_BYTES_MAX:
            yield fragment
            fragment, size = [], 0
        fragment.append(event)
        size += event_bytes
    yield fragment


def _needs_revision(request: WatchRequest, revision: int | None) -> bool:
    """Return whether ``request`` needs the current revision, which is not known yet."""
    is_from_now = request.HasField("create_request") and not request.create_request.start_revision
    return is_from_now and revision is None


class Watches:
    """The streams of one listener, and their feed."""

    def __init__(self, etcd: EtcdService) -> None:
        self.etcd = etcd
        self.clock: Callable[[], float] = asyncio.get_running_loop().time
        self._driver = etcd.driver
        self._streams: set[WatchStream] = set()
        self._live: set[Watch] = set()
        # All changes up to this revision have been sent to the live watches.
        self._position = 0
        self._behind_since: float | None = None  # when the feed fell behind the store
        self._feed: asyncio.Task[None] | None = None
        self._has_changes = asyncio.Event()
        self._catching_up = asyncio.Semaphore(_CATCHING_UP_MAX)
        self.revision = etcd.service.revision
        etcd.service.watches.revision_listeners.append(self._on_revision)
        etcd.service.watches.other_counters.append(self._count)
        # Check immediately, so that no change is sent after a revocation.
        self._driver.on_users.append(lambda _: self._check_streams())

    def _count(self) -> int:
        return sum(len(stream.watches) for stream in self._streams)

    def _on_revision(self, revision: int) -> None:
        self.revision = revision
        if self._live and self._behind_since is None:
            self._behind_since = self.clock()
        self._has_changes.set()

    # ---- streams ----------------------------------------------------------------------------

    def watch(self, call: Call, message: bytes) -> None:
        request = WatchRequest.FromString(message)
        if call.state is None:
            opened = WatchStream(self, call, self.etcd.caller(call))
            call.state = opened
            call.on_cancel = lambda: self._remove_stream(opened)
            self._streams.add(opened)
        stream = call.state
        # A watch without a start revision starts where this node is when the request arrives, so
        # that it sees every write sent after it. The revision of a starting node is meaningless.
        revision = self._current_revision() if self._driver.status().caught_up else None
        is_ready = self._driver.etcd_enabled and not self._must_confirm_users(stream, request)
        if is_ready and not stream.waiting and not _needs_revision(request, revision):
            self._handle(stream, request, revision)
            return
        stream.waiting.append((request, revision))
        if len(stream.waiting) == 1:
            call.run(self._handle_waiting(stream))
        elif len(stream.waiting) >= _WAITING_MAX:
            call.pause()

    def _current_revision(self) -> int:
        """Return the store's revision, or that of a write we acknowledged before applying it."""
        return max(self.revision, self.etcd.service.acknowledged_revision)

    def _must_confirm_users(self, stream: WatchStream, request: WatchRequest) -> bool:
        is_create = request.HasField("create_request")
        return is_create and self.etcd.service.must_confirm_users(stream.caller)

    async def _handle_waiting(self, stream: WatchStream) -> None:
        service = self.etcd.service
        await self.etcd.wait_until_enabled(waits_for_leader=True)
        while stream.waiting:
            request, revision = stream.waiting[0]
            try:
                if self._must_confirm_users(stream, request):
                    await service.confirm_users(stream.caller, _READ_SECONDS_MAX)
                if _needs_revision(request, revision):
                    revision = await service.barrier(_READ_SECONDS_MAX)
            except Refused:
                # Wait as long as it takes: "no leader" makes etcd's Go client give up the watch.
                await asyncio.sleep(_RETRY_SECONDS)
                continue
            self._handle(stream, request, revision)
            stream.waiting.popleft()
        stream.call.resume()

    def _handle(self, stream: WatchStream, request: WatchRequest, revision: int | None) -> None:
        match request.WhichOneof("request_union"):
            case "create_request":
                stream.create(
                    request.create_request, self.revision if revision is None else max(revision, 1)
                )
            case "cancel_request":
                stream.cancel(request.cancel_request.watch_id)
            case "progress_request":
                stream.send_progress(self._position)
            case _:
                pass  # unknown request types are ignored, as in etcd

    def _remove_stream(self, stream: WatchStream) -> None:
        if self._streams == {stream}:
            self._behind_since = None
        self._streams.discard(stream)
        self._live -= set(stream.watches.values())
        stream.watches.clear()

    def add(self, watch: Watch) -> None:
        """Start sending events to a new watch."""
        watch.sent_at = self.clock()
        if self._feed is None or self._feed.done():
            self._position = self.revision
            self._feed = asyncio.get_running_loop().create_task(self._run_feed())
            self._feed.add_done_callback(self._feed_ended)
        if watch.position >= self._position:
            self._join(watch)
        else:
            watch.stream.call.run(self._catch_up(watch))

    def _join(self, watch: Watch) -> None:
        watch.is_live = True
        self._live.add(watch)

    async def _catch_up(self, watch: Watch) -> None:
        """Send historical events to a watch until it reaches the feed's position."""
        stream = watch.stream
        while stream.watches.get(watch.id) is watch and not stream.call.is_over:
            if watch.position >= self._position:
                self._join(watch)
                return
            await stream.call.drain()
            async with self._catching_up:
                result = await self._read(watch.position, watch)
            if isinstance(result, Changes):
                # As in etcd, the header shows the store's revision, not that of the last event.
                header = self.etcd.header(result.store_revision)
                changes = self._as_compacted(result.changes)
                stream.send_events(watch, ChangeBatch(changes, result.revision, header))
            elif result.code is FailureCode.COMPACTED:
                stream.cancel_compacted(watch, result.revision)
            else:
                await asyncio.sleep(_RETRY_SECONDS)

    def _as_compacted(self, changes: Sequence[KeyChange]) -> Sequence[KeyChange]:
        """Drop the previous values of changes at the compacted revision.

        The store may still have them, but Kubernetes takes their absence as the sign to list again.
        """
        oldest = self._driver.status().compacted_revision
        if not changes or changes[0].revision > oldest:
            return changes
        return [replace(c, previous=None) if c.revision == oldest else c for c in changes]

    # ---- the feed ---------------------------------------------------------------------------

    async def _read(self, after: int, watch: Watch | None = None) -> Changes | Failure:
        """Read the changes after a revision, either for one watch or for the feed."""
        driver = self._driver
        start, end = (b"", None) if watch is None else (watch.start, watch.end)
        query = ChangesAfter(
            after,
            start,
            start + b"\0" if end == b"" else end,
            _RECORDS_MAX,
            _BYTES_MAX,
            with_previous=watch is None or watch.with_previous,
            may_start_compacted=True,
        )
        deadline = driver.deadline(_READ_SECONDS_MAX)
        request = ReadRequest(driver.next_id(), query, Consistency.LOCAL, 0, deadline)
        result = await driver.ask(request)
        found = result.found if isinstance(result, Stale) else result
        assert isinstance(found, Changes | Failure)
        return found

    async def _run_feed(self) -> None:
        check_at = self.clock() + _CHECK_SECONDS
        while self._streams:
            try:
                async with asyncio.timeout_at(check_at):
                    await self._has_changes.wait()
            except TimeoutError:
                pass
            self._has_changes.clear()
            if self.clock() >= check_at:
                check_at = self.clock() + _CHECK_SECONDS
                self._check_streams()
            if self.revision > self._position:
                await self._advance()

    async def _advance(self) -> None:
        """Read the next changes and send them to the live watches."""
        result = await self._read(self._position)
        if isinstance(result, Changes):
            if result.revision < result.store_revision:
                self._has_changes.set()
            self._position = result.revision
            batch = ChangeBatch(result.changes, result.revision, self.etcd.header(result.revision))
            for watch in list(self._live):
                if watch.stream.watches.get(watch.id) is not watch:
                    self._live.discard(watch)
                else:
                    watch.stream.send_events(watch, batch)
            if self._behind_since is not None:
                now = self.clock()
                self.etcd.service.metrics.watch_lag_seconds.observe(now - self._behind_since)
                self._behind_since = now if self.revision > self._position else None
        elif result.code is FailureCode.COMPACTED:
            # The node installed a snapshot. Each watch checks whether its history still exists.
            self._position = self.revision
            for watch in list(self._live):
                if watch.position < self._position:
                    self._live.discard(watch)
                    watch.is_live = False
                    watch.stream.call.run(self._catch_up(watch))
        else:
            self._has_changes.set()
            await asyncio.sleep(_RETRY_SECONDS)

    def _check_streams(self) -> None:
        """End streams whose credentials were revoked, and send progress notifications."""
        now = self.clock()
        for stream in list(self._streams):
            call = stream.call
            if call.is_over:
                self._remove_stream(stream)
                continue
            try:
                for watch in stream.watches.values():
                    stream.must_be_allowed(watch)
                    is_silent = watch.is_live and now - watch.sent_at >= PROGRESS_SECONDS
                    if watch.wants_progress and is_silent and watch.position <= self._position:
                        watch.sent_at = now
                        stream.send(self._position, watch.id)
            except Refused as refused:
                call.failed(refused)

    def _feed_ended(self, feed: asyncio.Task[None]) -> None:
        if feed.cancelled() or (error := feed.exception()) is None:
            return
        # End the streams: to a client, a silent watch looks like an idle store.
        _LOG.critical("internal error in the watch feed", exc_info=error)
        for stream in list(self._streams):
            stream.call.end(*errors.STOPPED)
            self._remove_stream(stream)
