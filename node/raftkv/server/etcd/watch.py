"""Watches of etcd's API: many on one stream, and all of a listener fed by one reader.

What changed is read once, and told to every watch that wants it: whole revisions in one message,
since a client whose connection breaks goes on behind the last event that it has. A watch that
begins in the past reads for itself until it has caught up with the feed, and then joins it.

Everything is sent in the order in which it is decided, without waiting in between. So an answer to
a request for progress, which promises that all events up to a revision were sent, overtakes none.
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

#: The id in answers that are about no watch, or about all.
NO_WATCH: Final = -1
#: A watch that asked for it hears of progress when nothing else was sent for so long.
PROGRESS_SECONDS: Final = 5.0

_RECORDS_MAX: Final = 500
_BYTES_MAX: Final = 256 << 10
# What a client may leave unread, beyond one message: then it must go on with another stream.
_UNREAD_BYTES_MAX: Final = 16 << 20
# Before that, who catches up waits for the client.
_AHEAD_BYTES_MAX: Final = 1 << 20
# Messages are cut there for who asked for parts.
_PART_BYTES_MAX: Final = 1 << 20
_CATCHING_UP_MAX: Final = 4
_LOOK_SECONDS: Final = 1.0
_WAITING_MAX: Final = 1000
_READ_SECONDS_MAX: Final = 5.0
_RETRY_SECONDS: Final = 0.05


class Watch:
    """One watch of a stream."""

    __slots__ = (
        "end", "in_parts", "is_live", "number", "number_field", "position", "start", "stream",
        "told_at", "wants_deletes", "wants_progress", "wants_puts", "with_previous",
    )  # fmt: skip

    def __init__(self, stream: "WatchStream", wanted: WatchCreateRequest) -> None:
        self.stream = stream
        self.number = NO_WATCH
        self.number_field = b""  # as answers have it
        self.start, self.end = _bounds(wanted)
        self.with_previous = wanted.prev_kv
        self.wants_progress = wanted.progress_notify
        self.wants_puts = WatchCreateRequest.NOPUT not in wanted.filters
        self.wants_deletes = WatchCreateRequest.NODELETE not in wanted.filters
        self.in_parts = wanted.fragment
        #: Everything up to here was told, or is not wanted.
        self.position = 0
        #: It is told by the feed; before, it catches up.
        self.is_live = False
        self.told_at = 0.0

    def wants(self, change: KeyChange) -> bool:
        """Whether a change is to be told."""
        key, end = change.key, self.end
        if change.revision <= self.position:
            return False
        if not (key == self.start if end == b"" else self.start <= key and (not end or key < end)):
            return False
        return self.wants_deletes if change.item is None else self.wants_puts


def _bounds(wanted: WatchCreateRequest) -> tuple[bytes, bytes | None]:
    """As `raftkv.kv.commands.EtcdRange` has them; no key is the first one there can be."""
    return wanted.key or b"\0", None if wanted.range_end == b"\0" else wanted.range_end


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
        self._all = watches
        self._next_number = 0

    def create(self, wanted: WatchCreateRequest, revision: int) -> None:
        """Begin a watch. Its answer comes before any event of it."""
        watch = Watch(self, wanted)
        reason = self._refusal(watch, wanted)
        if reason:
            self.send(revision, NO_WATCH, created=True, canceled=True, cancel_reason=reason)
            return
        watch.number = wanted.watch_id or self._free_number()
        watch.number_field = WatchResponse(watch_id=watch.number).SerializeToString()
        watch.position = wanted.start_revision - 1 if wanted.start_revision else revision
        self.send(revision, watch.number, created=True)
        self.watches[watch.number] = watch
        self._all.add(watch)

    def _refusal(self, watch: Watch, wanted: WatchCreateRequest) -> str:
        """Why a watch cannot be; empty: it can."""
        if wanted.watch_id in self.watches and wanted.watch_id:
            return "mvcc: duplicate watch ID provided on the WatchStream"
        if watch.end and watch.end <= watch.start:
            return "mvcc: watcher range is empty"
        if wanted.start_revision < 0:
            return errors.COMPACTED.text
        if self._all.etcd.service.watches.is_full:
            return errors.TOO_MANY_REQUESTS.text
        caller = self.caller.fork()
        try:
            caller.must_be_allowed(_access(watch))
        except Refused as refused:
            self._all.etcd.record(self.call, caller, refused.problem.kind.status)
            code, text = status_of_problem(refused.problem)
            # etcd's Go client compares the whole text to decide whether to log in again.
            return f"rpc error: code = {code.name.title().replace('_', '')} desc = {text}"
        return ""

    def _free_number(self) -> int:
        while self._next_number in self.watches:
            self._next_number += 1
        self._next_number += 1
        return self._next_number - 1

    def must_be_allowed(self, watch: Watch) -> None:
        """Refuse what the token does not allow, or no longer."""
        self.caller.fork().must_be_allowed(_access(watch))

    def cancel(self, number: int) -> None:
        """The client does not want this watch any more."""
        if self.watches.pop(number, None) is not None:
            self.send(self._all.now(), number, canceled=True)

    def forget(self, watch: Watch, oldest_revision: int) -> None:
        """What should come next is compacted: the client must begin anew."""
        if self.watches.pop(watch.number, None) is not None:
            more = {"canceled": True, "compact_revision": oldest_revision}
            self.send(self._all.now(), watch.number, **more)

    def tell_progress(self, position: int) -> None:
        """Say that all events up to ``position`` were sent, if it is so for all watches."""
        if all(watch.is_live and watch.position <= position for watch in self.watches.values()):
            self.send(position, NO_WATCH)

    def send(self, revision: int, number: int, **more: bool | int | str) -> None:
        """Send an answer without events."""
        header = self._all.etcd.header(revision)
        response = WatchResponse(header=header, watch_id=number, **more)  # type: ignore[arg-type]
        self.call.send(response.SerializeToString())
        self._reset_if_slow()

    def tell(self, watch: Watch, news: "News") -> None:
        """Send what a watch wants of ``news``."""
        answers = news.answers(watch)
        watch.position = max(watch.position, news.revision)
        if not answers:
            return
        watch.told_at = self._all.clock()
        for answer in answers:
            self.call.send(answer + watch.number_field)
        self._reset_if_slow(sum(map(len, answers)))

    def _reset_if_slow(self, just_sent: int = 0) -> None:
        if self.call.unsent_bytes - just_sent > _UNREAD_BYTES_MAX:
            # It goes on behind the last event that it reads.
            self.call.reset()


class News:
    """All changes between two revisions. Watches that want the same of them share the work."""

    def __init__(self, changes: Sequence[KeyChange], revision: int, header: ResponseHeader) -> None:
        self.revision = revision
        self._changes = changes
        self._header = header
        self._made: dict[tuple[tuple[int, ...], bool, bool], list[bytes]] = {}

    def answers(self, watch: Watch) -> Sequence[bytes]:
        """What ``watch`` is to be told, as messages that lack its number."""
        places = tuple(place for place, c in enumerate(self._changes) if watch.wants(c))
        if not places:
            return ()
        kind = places, watch.with_previous, watch.in_parts
        if kind not in self._made:
            self._made[kind] = self._make(*kind)
        return self._made[kind]

    def _make(self, places: Sequence[int], with_previous: bool, in_parts: bool) -> list[bytes]:
        events = [_event(self._changes[each], with_previous=with_previous) for each in places]
        parts = [*_parts(events)] if in_parts else [events]
        return [
            WatchResponse(
                header=self._header, events=part, fragment=part is not parts[-1]
            ).SerializeToString()
            for part in parts
        ]


def _event(change: KeyChange, *, with_previous: bool) -> Event:
    previous = None
    if with_previous and change.previous is not None:
        previous = key_value(change.previous)
    if change.item is None:
        gone = KeyValue(key=change.key, mod_revision=change.revision)
        return Event(type=Event.DELETE, kv=gone, prev_kv=previous)
    return Event(kv=key_value(change.item), prev_kv=previous)


def _parts(events: Sequence[Event]) -> Iterator[list[Event]]:
    """Events in their order, in lists that are not too large."""
    part: list[Event] = []
    size = 0
    for event in events:
        event_bytes = event.ByteSize()
        if part and size + event_bytes > _PART_BYTES_MAX:
            yield part
            part, size = [], 0
        part.append(event)
        size += event_bytes
    yield part


def _needs_revision(request: WatchRequest, revision: int | None) -> bool:
    """Return whether ``request`` starts a watch from now while the revision is unknown."""
    is_from_now = request.HasField("create_request") and not request.create_request.start_revision
    return is_from_now and revision is None


class Watches:
    """The service Watch, and the feed of all its streams."""

    def __init__(self, etcd: EtcdService) -> None:
        self.etcd = etcd
        self.clock: Callable[[], float] = asyncio.get_running_loop().time
        self._driver = etcd.driver
        self._streams: set[WatchStream] = set()
        self._live: set[Watch] = set()
        # Everything up to here was told to all live watches.
        self._position = 0
        self._feed: asyncio.Task[None] | None = None
        self._woken = asyncio.Event()
        self._catching_up = asyncio.Semaphore(_CATCHING_UP_MAX)
        self._revision = etcd.service.revision  # the store's
        etcd.service.watches.also_told.append(self._on_revision)
        etcd.service.watches.also_counted.append(self._count)
        # Immediately, so that no change after a revocation is sent.
        self._driver.on_users.append(lambda _: self._look())

    def _count(self) -> int:
        return sum(len(stream.watches) for stream in self._streams)

    def now(self) -> int:
        """The store's revision."""
        return self._revision

    def _on_revision(self, revision: int) -> None:
        self._revision = revision
        self._woken.set()

    # ---- streams ----------------------------------------------------------------------------

    def watch(self, call: Call, message: bytes) -> None:
        request = WatchRequest.FromString(message)
        if call.state is None:
            made = WatchStream(self, call, self.etcd.caller(call))
            call.state = made
            call.on_cancel = lambda: self._leave(made)
            self._streams.add(made)
        stream = call.state
        # A watch without a start revision starts where this node is when the request arrives, so
        # that it sees every write sent after it. The revision of a starting node is meaningless.
        revision = self._current_revision() if self._driver.status().caught_up else None
        is_ready = self._driver.etcd_enabled and not self._must_confirm_users(stream, request)
        if is_ready and not stream.waiting and not _needs_revision(request, revision):
            self._do(stream, request, revision)
            return
        stream.waiting.append((request, revision))
        if len(stream.waiting) == 1:
            call.run(self._do_waiting(stream))
        elif len(stream.waiting) >= _WAITING_MAX:
            call.pause()

    def _current_revision(self) -> int:
        """Return the store's revision, or that of a write we acknowledged before applying it."""
        return max(self._revision, self.etcd.service.acknowledged_revision)

    def _must_confirm_users(self, stream: WatchStream, request: WatchRequest) -> bool:
        is_create = request.HasField("create_request")
        return is_create and self.etcd.service.must_confirm_users(stream.caller)

    async def _do_waiting(self, stream: WatchStream) -> None:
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
            self._do(stream, request, revision)
            stream.waiting.popleft()
        stream.call.resume()

    def _do(self, stream: WatchStream, request: WatchRequest, revision: int | None) -> None:
        match request.WhichOneof("request_union"):
            case "create_request":
                stream.create(
                    request.create_request, self.now() if revision is None else max(revision, 1)
                )
            case "cancel_request":
                stream.cancel(request.cancel_request.watch_id)
            case "progress_request":
                stream.tell_progress(self._position)
            case _:
                pass  # a kind of request that is yet to be invented

    def _leave(self, stream: WatchStream) -> None:
        self._streams.discard(stream)
        self._live -= set(stream.watches.values())
        stream.watches.clear()

    def add(self, watch: Watch) -> None:
        """Tell a new watch what it wants, from its position on."""
        watch.told_at = self.clock()
        if self._feed is None or self._feed.done():
            self._position = self.now()
            self._feed = asyncio.get_running_loop().create_task(self._tell_all())
            self._feed.add_done_callback(self._feed_ended)
        if watch.position >= self._position:
            self._join(watch)
        else:
            watch.stream.call.run(self._catch_up(watch))

    def _join(self, watch: Watch) -> None:
        watch.is_live = True
        self._live.add(watch)

    async def _catch_up(self, watch: Watch) -> None:
        """Tell a watch the past, until it is as far as the feed."""
        stream = watch.stream
        while stream.watches.get(watch.number) is watch and not stream.call.is_over:
            if watch.position >= self._position:
                self._join(watch)
                return
            if stream.call.unsent_bytes > _AHEAD_BYTES_MAX:
                await asyncio.sleep(_RETRY_SECONDS)
                continue
            async with self._catching_up:
                answer = await self._read(watch.position, watch)
            if isinstance(answer, Changes):
                stream.tell(watch, self._news(self._as_compacted(answer.changes), answer.revision))
            elif answer.code is FailureCode.COMPACTED:
                stream.forget(watch, answer.revision)
            else:
                await asyncio.sleep(_RETRY_SECONDS)

    def _as_compacted(self, changes: Sequence[KeyChange]) -> Sequence[KeyChange]:
        """``changes``, less what was there before the compacted revision.

        It may still be known. But to Kubernetes its lack is the sign that a client which resumes
        there is too late, and must list again.
        """
        oldest = self._driver.status().compacted_revision
        if not changes or changes[0].revision > oldest:
            return changes
        return [replace(c, previous=None) if c.revision == oldest else c for c in changes]

    # ---- the feed ---------------------------------------------------------------------------

    async def _read(self, after: int, watch: Watch | None = None) -> Changes | Failure:
        """What changed after a revision, for one watch that catches up or for all."""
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
        answer = await driver.ask(request)
        found = answer.found if isinstance(answer, Stale) else answer
        assert isinstance(found, Changes | Failure)
        return found

    async def _tell_all(self) -> None:
        look_at = self.clock() + _LOOK_SECONDS
        while self._streams:
            try:
                async with asyncio.timeout_at(look_at):
                    await self._woken.wait()
            except TimeoutError:
                pass
            self._woken.clear()
            if self.clock() >= look_at:
                look_at = self.clock() + _LOOK_SECONDS
                self._look()
            if self.now() > self._position:
                await self._go_on()

    async def _go_on(self) -> None:
        """Read what follows the feed's position, and tell it."""
        answer = await self._read(self._position)
        if isinstance(answer, Changes):
            if answer.revision < answer.store_revision:
                self._woken.set()
            self._position = answer.revision
            news = self._news(answer.changes, answer.revision)
            for watch in list(self._live):
                if watch.stream.watches.get(watch.number) is not watch:
                    self._live.discard(watch)
                else:
                    watch.stream.tell(watch, news)
        elif answer.code is FailureCode.COMPACTED:
            # This node took over a snapshot: what was between is not known to it.
            self._position = self.now()
            for watch in list(self._live):
                if watch.position < self._position:
                    self._live.discard(watch)
                    watch.is_live = False
                    watch.stream.call.run(self._catch_up(watch))
        else:
            self._woken.set()
            await asyncio.sleep(_RETRY_SECONDS)

    def _news(self, changes: Sequence[KeyChange], revision: int) -> News:
        return News(changes, revision, self.etcd.header(revision))

    def _look(self) -> None:
        """End the streams of revoked credentials, and send progress notifications."""
        now = self.clock()
        for stream in list(self._streams):
            call = stream.call
            if call.is_over:
                self._leave(stream)
                continue
            try:
                for watch in stream.watches.values():
                    stream.must_be_allowed(watch)
                    is_silent = watch.is_live and now - watch.told_at >= PROGRESS_SECONDS
                    if watch.wants_progress and is_silent and watch.position <= self._position:
                        watch.told_at = now
                        stream.send(self._position, watch.number)
            except Refused as refused:
                call.failed(refused)

    def _feed_ended(self, feed: asyncio.Task[None]) -> None:
        if feed.cancelled() or (error := feed.exception()) is None:
            return
        # Silence would look like a store in which nothing happens.
        _LOG.critical("the feed of changes failed in a way that is a bug", exc_info=error)
        for stream in list(self._streams):
            stream.call.end(*errors.STOPPED)
            self._leave(stream)
