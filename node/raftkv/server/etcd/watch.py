"""The Watch service: many watches per stream, served by `raftkv.server.api.watches`.

A response always holds whole revisions, because a client that reconnects resumes after the revision
of the last event it received. A response of any size is streamed from the history: in fragments if
the client accepts them, and otherwise as one gRPC message, whose size takes a first pass to find.
"""

import asyncio
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Final, override

from raftkv.kv.changes import KeyChange
from raftkv.server.api.feeds import EncodedEvent, Encoder, Subscription
from raftkv.server.api.watches import UNREAD_BYTES_MAX, Backlog, Pages, StreamedWatch
from raftkv.server.auth.access import Caller, ReadKey, ReadRange
from raftkv.server.etcd import errors
from raftkv.server.etcd.errors import status_of_problem
from raftkv.server.etcd.rpc_pb2 import (
    Event,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from raftkv.server.etcd.service import EtcdService
from raftkv.server.etcd.stream_ends import LOG_IN_AGAIN
from raftkv.server.etcd.wire import MESSAGE_BYTES_MAX, encode_items, field, varint
from raftkv.server.grpc.call import Call
from raftkv.server.problems import UNAUTHENTICATED, Refused

#: The watch ID of a response that concerns no watch, or all of them.
NO_WATCH: Final = -1

# Events wait for a slow client, but replies to its requests do not. This bounds them.
_UNREAD_BYTES_MAX: Final = 16 << 20
_FRAGMENT_BYTES_MAX: Final = 1 << 20
_WAITING_MAX: Final = 1000
_WATCHES_PER_TURN: Final = 1000
_READ_SECONDS_MAX: Final = 5.0
_RETRY_SECONDS: Final = 0.05

_DELETE: Final = Event(type=Event.DELETE).SerializeToString()
_MOD_REVISION: Final = varint(3 << 3)  # the tag of that field in a KeyValue
_FRAGMENT: Final = WatchResponse(fragment=True).SerializeToString()


class _Encoder(Encoder):
    """Encodes changes as `WatchResponse.events`.

    The changes at the ``compacted`` revision get no previous values. The store may still have them,
    but Kubernetes takes their absence as the sign to list again.
    """

    def __init__(self, compacted: int) -> None:
        self._compacted = compacted

    @override
    def encode(self, change: KeyChange, *, with_previous: bool) -> EncodedEvent:
        if change.item is None:
            deleted = field(1, change.key) + _MOD_REVISION + varint(change.revision)
            event = _DELETE + field(2, deleted)
        else:
            event = encode_items(2, (change.item,))
        if with_previous and change.previous is not None and change.revision != self._compacted:
            event += encode_items(3, (change.previous,))
        return EncodedEvent(change.revision, field(11, event))


_ENCODER: Final = _Encoder(0)
_compacted_encoder: Final = lru_cache(maxsize=1)(_Encoder)


def _fragments(events: Iterable[EncodedEvent]) -> list[bytes]:
    """Join ``events`` into fragments of bounded size."""
    fragments: list[list[bytes]] = [[]]
    size = 0
    for _, body in events:
        if size and size + len(body) > _FRAGMENT_BYTES_MAX:
            fragments.append([])
            size = 0
        fragments[-1].append(body)
        size += len(body)
    return [b"".join(fragment) for fragment in fragments]


def _cancel_reason(refused: Refused) -> str:
    """Return etcd's text for a watch that is not permitted. Clients compare all of it."""
    code, text = status_of_problem(refused.problem)
    return f"rpc error: code = {code.name.title().replace('_', '')} desc = {text}"


class _Watch(StreamedWatch):
    """One of the watches of a stream."""

    __slots__ = ("_allows_fragments", "_caller", "_id_field", "_resumes_at", "_stream", "id")

    def __init__(
        self,
        stream: WatchStream,
        request: WatchCreateRequest,
        subscription: Subscription,
        revision: int,
        caller: Caller,
    ) -> None:
        seconds = stream.etcd.service.settings.flags.watch_progress_notify_interval
        super().__init__(subscription, revision, seconds if request.progress_notify else None)
        self.backlog = stream.backlog
        self.id = request.watch_id or stream.allocate_id()
        self._id_field = WatchResponse(watch_id=self.id).SerializeToString()
        self._allows_fragments = request.fragment
        self._stream = stream
        self._caller = caller
        # The start revision that etcd's Go client would ask for on a new stream.
        self._resumes_at = request.start_revision or revision

    @property
    @override
    def is_ready(self) -> bool:
        return self._stream.is_ready

    @override
    async def drain(self) -> None:
        await self._stream.call.drain()

    @override
    def send(self, events: Sequence[EncodedEvent], joined: bytes, revision: int) -> None:
        stream = self._stream
        header = stream.etcd.header_field(revision)
        if self._allows_fragments and len(joined) > _FRAGMENT_BYTES_MAX:
            *fragments, joined = _fragments(events)
            for fragment in fragments:
                stream.send(b"".join((header, _FRAGMENT, fragment, self._id_field)))
        stream.send(b"".join((header, joined, self._id_field)))
        self._resumes_at = events[-1].revision + 1
        if self.progress_seconds is not None:
            self.progress_at = stream.hub.clock()

    @override
    async def send_pages(self, pages: Pages, revision: int) -> None:
        header = self._stream.etcd.header_field(revision) + self._id_field
        await (self._send_fragments if self._allows_fragments else self._send_whole)(header, pages)

    async def _send_fragments(self, header: bytes, pages: Pages) -> None:
        call = self._stream.call
        if not self._stream.has(self):
            return
        with self._stream.reserved():
            held: list[bytes] = []  # the last fragment is not marked as one
            async for events in pages():
                held += _fragments(events)
                while len(held) > 1:
                    call.send(header + _FRAGMENT + held.pop(0))
                await call.drain()
            call.send(header + held[0])
        self._resumes_at = events[-1].revision + 1

    async def _send_whole(self, header: bytes, pages: Pages) -> None:
        stream, call = self._stream, self._stream.call
        size = len(header)
        async for events in pages():
            size += sum(len(event.body) for event in events)
            if size > MESSAGE_BYTES_MAX:
                reason = "the events exceed the 2 GiB limit of a response: watch with fragment"
                stream.cancel(self.id, cancel_reason=reason)
            if not stream.has(self):
                return
        with stream.reserved():
            call.start_message(size)
            call.send_part(header)
            async for events in pages():
                call.send_part(_ENCODER.join(events))
                await call.drain()
        self._resumes_at = events[-1].revision + 1

    @override
    def send_progress(self) -> None:
        if self._stream.hub.is_current(self):
            self._stream.reply(self.revision, self.id)

    def send_last_progress(self) -> None:
        """Send the revision to resume from, if the client's own has been compacted.

        etcd sends a response without events only on request, and programs that read the first event
        of every response crash on one. So other watches get it only if they asked for progress.
        """
        is_compacted = self._resumes_at < self._stream.etcd.driver.view.compacted_revision
        if (is_compacted or self.progress_seconds) and self.revision >= self._resumes_at:
            self._resumes_at = self.revision + 1
            self._stream.reply(self.revision, self.id)

    @override
    def check(self) -> None:
        if self._stream.call.is_over:
            self._stream.close()
        self._caller.recheck()

    @override
    def on_refused(self, refused: Refused) -> None:
        self._stream.revoke(self, refused)

    @override
    def on_compacted(self, oldest_revision: int) -> None:
        if self._stream.has(self):
            # Clients watch again from the reported revision, so it must be after the one that
            # failed. At the quota, even the changes at the compacted revision are removed.
            oldest_revision = max(oldest_revision, self.revision + 2)
            self._stream.cancel(self.id, compact_revision=oldest_revision)

    @override
    def abort(self) -> None:
        self._stream.call.end(*errors.STOPPED)
        self._stream.close()


class WatchStream:
    """The watches of one call."""

    def __init__(self, etcd: EtcdService, call: Call) -> None:
        self.etcd = etcd
        self.hub = etcd.service.watches
        self.call = call
        self.caller = etcd.caller(call)
        self.backlog = Backlog(self.hub)
        #: Requests that cannot be served yet, each with the node's revision when it arrived.
        self.waiting: deque[tuple[WatchRequest, int | None]] = deque()
        self._watches: dict[int, _Watch] = {}
        self._next_id = 0
        self._was_authenticated = False
        self._progress_requests = 0
        self._deferred: list[bytes] | None = None  # messages that wait while `reserved`
        self._deferred_bytes = 0
        call.on_cancel = self.close
        call.on_stop = self._stop

    def create(self, request: WatchCreateRequest, revision: int) -> None:
        """Start a watch, at ``revision`` if the request has no start revision."""
        start = request.key or b"\0"  # an empty key means the smallest key
        end = None if request.range_end == b"\0" else request.range_end
        caller = self.caller.fork()
        try:
            reason = self._rejection(request, start, end, caller)
        except Refused as refused:
            self.etcd.record(self.call, caller, refused.problem.kind.status)
            # etcd's Go client logs in only when it opens a stream. It would give this watch up, and
            # all later ones. On a new stream, it creates them all again.
            is_go_client = self.call.headers.api_version != "unknown"
            if refused.problem.kind is UNAUTHENTICATED and self._was_authenticated and is_go_client:
                self.call.stop(*LOG_IN_AGAIN)
                return
            reason = _cancel_reason(refused)
        if reason:
            self.reply(revision, NO_WATCH, created=True, canceled=True, cancel_reason=reason)
            return
        first, encoder = request.start_revision, _ENCODER
        compacted = self.etcd.driver.view.compacted_revision if first else 0
        if first and request.prev_kv and first == compacted:
            encoder = _compacted_encoder(first)
        subscription = Subscription(
            start,
            start + b"\0" if end == b"" else end,
            encoder,
            request.prev_kv,
            wants_puts=WatchCreateRequest.NOPUT not in request.filters,
            wants_deletes=WatchCreateRequest.NODELETE not in request.filters,
        )
        watch = _Watch(self, request, subscription, first - 1 if first else revision, caller)
        self._watches[watch.id] = watch
        self.hub.add(watch)
        self.reply(revision, watch.id, created=True)
        if first < compacted:  # the hub would send compacted changes until they are swept
            watch.on_compacted(compacted)

    def _rejection(
        self, request: WatchCreateRequest, start: bytes, end: bytes | None, caller: Caller
    ) -> str:
        """Return the reason to reject a watch, or "". Raise Refused if it is not permitted."""
        if request.watch_id in self._watches and request.watch_id:
            return "mvcc: duplicate watch ID provided on the WatchStream"
        if end and end <= start:
            return "mvcc: watcher range is empty"
        if request.start_revision < 0:
            return errors.COMPACTED.text
        if self.hub.is_full:
            return errors.TOO_MANY_REQUESTS.text
        caller.must_be_allowed(ReadKey(start) if end == b"" else ReadRange(start, end))
        self.etcd.caller(self.call).grants()  # open watches outlive the token, but new ones do not
        self._was_authenticated = True
        return ""

    def revoke(self, watch: _Watch, refused: Refused) -> None:
        """End a watch that is no longer permitted, without permanently ending the others."""
        self.etcd.record(self.call, self.caller, refused.problem.kind.status)
        if refused.problem.kind is UNAUTHENTICATED:
            if self.has(watch):  # report it now: its feed moves on without it
                watch.send_last_progress()
                del self._watches[watch.id]
            self.call.stop(*LOG_IN_AGAIN)
            return
        self.cancel(watch.id, cancel_reason=_cancel_reason(refused))
        if self.call.is_half_closed and not (self._watches or self.waiting):
            self.call.end(*status_of_problem(refused.problem))  # nothing can follow

    def allocate_id(self) -> int:
        while self._next_id in self._watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def has(self, watch: _Watch) -> bool:
        return self._watches.get(watch.id) is watch

    def cancel(self, watch_id: int, **fields: int | str) -> None:
        watch = self._watches.pop(watch_id, None)
        if watch is not None:
            self.hub.remove(watch)
            self.reply(self.hub.store_revision, watch_id, canceled=True, **fields)

    def close(self) -> None:
        """Remove all watches, because the call has ended."""
        while self._watches:
            self.hub.remove(self._watches.popitem()[1])
        self.backlog.cancel()

    def _stop(self, code: int, text: str) -> None:
        self.call.on_stop = lambda _code, _text: None
        self._send_last_progress(iter(list(self._watches.values())), code, text)

    def _send_last_progress(self, watches: Iterator[_Watch], code: int, text: str) -> None:
        """Report the progress of ``watches``, some in each turn, and end the call."""
        for number, watch in enumerate(watches, 1):
            if self.has(watch):
                watch.send_last_progress()
            if number == _WATCHES_PER_TURN:
                asyncio.get_running_loop().call_soon(self._send_last_progress, watches, code, text)
                return
        self.call.end(code, text)
        self.close()

    def request_progress(self) -> None:
        self._progress_requests += 1
        if self._progress_requests == 1:
            self.hub.between_batches(self._send_progress)

    def _send_progress(self) -> None:
        """Report that all events up to a revision were sent, if that holds for every watch."""
        count, self._progress_requests = self._progress_requests, 0
        if all(map(self.hub.is_current, self._watches.values())):
            for _ in range(count):
                self.reply(self.hub.live_revision, NO_WATCH)

    @property
    def is_ready(self) -> bool:
        return self._deferred is None and self.call.unsent_bytes <= UNREAD_BYTES_MAX

    def reply(self, revision: int, watch_id: int, **fields: int | str) -> None:
        """Send a response without events."""
        response = WatchResponse(watch_id=watch_id, **fields)  # type: ignore[arg-type]
        self.send(self.etcd.header_field(revision) + response.SerializeToString())

    def send(self, message: bytes) -> None:
        call = self.call
        if call.unsent_bytes + self._deferred_bytes > _UNREAD_BYTES_MAX and not call.is_over:
            self.etcd.service.metrics.watches_cut.inc(len(self._watches))
            call.reset()  # the client resumes after the last event it read
            self.close()
        elif self._deferred is None:
            call.send(message)
        else:
            self._deferred.append(message)
            self._deferred_bytes += len(message)

    @contextmanager
    def reserved(self) -> Iterator[None]:
        """Defer other messages while the block sends one response in parts."""
        deferred = self._deferred = []
        try:
            yield
        except Exception:
            self.call.reset()  # the response cannot be completed
            self.close()
            raise
        self._deferred, self._deferred_bytes = None, 0
        self.call.send_each(deferred)


def _needs_revision(request: WatchRequest, revision: int | None) -> bool:
    """Return whether ``request`` needs the current revision, which is not known yet."""
    is_from_now = request.HasField("create_request") and not request.create_request.start_revision
    return is_from_now and revision is None


class WatchService:
    """Handles the requests of watch streams."""

    def __init__(self, etcd: EtcdService) -> None:
        self.etcd = etcd
        self._driver = etcd.driver
        self._hub = etcd.service.watches

    def watch(self, call: Call, message: bytes) -> None:
        request = WatchRequest.FromString(message)
        if call.state is None:
            call.state = WatchStream(self.etcd, call)
        stream, service = call.state, self.etcd.service
        # A watch without a start revision starts where this node is when the request arrives, so
        # that it sees every write sent after it. The revision of a starting node is meaningless.
        revision = service.acknowledged_revision if self._driver.view.is_caught_up else None
        is_ready = self._driver.view.etcd_enabled and not self._must_confirm_users(stream, request)
        is_ready = is_ready and not self._is_behind(request, revision)
        if is_ready and not stream.waiting and not _needs_revision(request, revision):
            self._handle(stream, request, revision)
            return
        stream.waiting.append((request, revision))
        if len(stream.waiting) == 1:
            call.run(self._handle_waiting(stream))
        elif len(stream.waiting) >= _WAITING_MAX:
            call.pause()

    def _is_behind(self, request: WatchRequest, revision: int | None) -> bool:
        """Return whether the progress reported now would omit a write acknowledged earlier."""
        return request.HasField("progress_request") and (revision or 0) > self._hub.store_revision

    def _must_confirm_users(self, stream: WatchStream, request: WatchRequest) -> bool:
        is_create = request.HasField("create_request")
        return is_create and self.etcd.service.authorizer.must_confirm_users(stream.caller)

    async def _handle_waiting(self, stream: WatchStream) -> None:
        service = self.etcd.service
        await self.etcd.wait_until_enabled(waits_for_leader=True)
        while stream.waiting:
            request, revision = stream.waiting[0]
            try:
                if self._must_confirm_users(stream, request):
                    await service.authorizer.confirm_users(stream.caller, _READ_SECONDS_MAX)
                if self._is_behind(request, revision):
                    await service.await_acknowledged()
                if _needs_revision(request, revision):
                    revision = await service.barrier(_READ_SECONDS_MAX)
            except Refused:
                # Wait as long as it takes: "no leader" makes etcd's Go client give up the watch.
                await asyncio.sleep(_RETRY_SECONDS)
                continue
            stream.waiting.popleft()
            self._handle(stream, request, revision)
        stream.call.resume()

    def _handle(self, stream: WatchStream, request: WatchRequest, revision: int | None) -> None:
        if stream.call.is_over:
            return
        match request.WhichOneof("request_union"):
            case "create_request":
                revision = self._hub.store_revision if revision is None else max(revision, 1)
                stream.create(request.create_request, revision)
            case "cancel_request":
                stream.cancel(request.cancel_request.watch_id)
            case "progress_request":
                stream.request_progress()
            case _:
                pass  # unknown request types are ignored, as in etcd
