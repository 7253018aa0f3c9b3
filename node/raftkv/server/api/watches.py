"""The change feed that serves a node's watches and long polls.

Each new revision is read once. Each change is encoded once and matched once (keys in a dictionary,
prefixes by length), and all equal subscriptions get the same bytes. A watch therefore costs one
socket write and no lookup of its own.

    Driver.on_revision --> feed: read, encode, match --> topic --> streams, waiting polls

A stream that starts in the past reads on its own, with flow control, until it has caught up. It
then joins the feed and is *live*. Each stream supplies the `Encoder` of its protocol.

Invariants: a live stream has been sent every matching change up to the feed's position, or up to
its own if that is later. The feed advances only after notifying all of them, so no change is missed
or repeated. Buffers are bounded: a stream with too much unread data is aborted, and its client
resumes after the last id that it read.

Notifying many streams is slow, so the feed works in slices and then sleeps for as long as it
worked. It never uses more than half of the event loop, batches the changes that arrive meanwhile,
and adds no delay when there are few watchers.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from time import thread_time
from typing import Final, NamedTuple, Protocol

from raftkv.kv.changes import Changes, ChangesAfter, KeyChange
from raftkv.kv.ranges import end_of_prefix
from raftkv.node.events import Consistency, ReadRequest, Stale
from raftkv.node.messages import Failure, FailureCode
from raftkv.node.status import State, Status
from raftkv.server.api.problems import OVERLOADED, Refused
from raftkv.server.driver import Driver
from raftkv.server.metrics import Metrics

_LOG: Final = logging.getLogger(__name__)

# The size of one read by the feed or a lagging stream: about 2 ms, including encoding.
FEED_RECORDS_MAX: Final = 500
FEED_BYTES_MAX: Final = 256 << 10
# How many streams are written to before yielding to the event loop.
SLICE_STREAMS: Final = 64
# How many lagging streams may read concurrently.
CATCHING_UP_MAX: Final = 4
# How often to recheck permissions, and whether the node is draining or isolated.
CHECK_SECONDS: Final = 1.0
# After this long without a leader, the node's data is too stale for watches.
LEADER_SEEN_SECONDS_MAX: Final = 10.0
#: Bytes that a client may leave unread, in addition to one write, before it is disconnected.
UNREAD_BYTES_MAX: Final = 1 << 20
_READ_SECONDS_MAX: Final = 5.0
_RETRY_SECONDS: Final = 0.05
# Shorter sleeps are skipped.
_REST_SECONDS_MIN: Final = 0.001


def is_isolated(status: Status) -> bool:
    """Return whether the node may be far out of date without its watchers noticing."""
    seen = status.seconds_since_leader
    return seen is None or seen > LEADER_SEEN_SECONDS_MAX


class EncodedEvent(NamedTuple):
    """An encoded change without its terminator, which may depend on the next change."""

    revision: int
    body: bytes


class Part(NamedTuple):
    """Stream data, raw and with the protocol's framing. Built once for many streams."""

    raw: bytes
    framed: bytes


class Encoder(Protocol):
    """The event format of a protocol. Streams that share an instance share encoded bytes."""

    def encode(self, change: KeyChange, *, with_previous: bool) -> EncodedEvent:
        """Encode one change."""
        ...

    def events(self, events: Iterable[EncodedEvent]) -> bytes:
        """Join events, which are in ascending order and cover whole revisions."""
        ...

    def progress(self, revision: int) -> bytes:
        """Encode a notice that everything up to ``revision`` was sent."""
        ...

    def bye(self, revision: int) -> bytes:
        """Encode a final event: resume after ``revision`` on another node."""
        ...

    def compacted(self, oldest_revision: int) -> bytes:
        """Encode a final event: the next changes were compacted."""
        ...

    def framed(self, raw: bytes) -> bytes:
        """Add the transport's framing to ``raw``, which is not empty."""
        ...


class Subscription(NamedTuple):
    """The keys that a watch covers, and the format of its events."""

    key: bytes  # or a prefix
    is_prefix: bool
    with_previous: bool = False
    encoder: Encoder | None = None  # None for a long poll, which needs only the revision

    @property
    def bounds(self) -> tuple[bytes, bytes | None]:
        """The key range, as `ChangesAfter` expects it."""
        return self.key, end_of_prefix(self.key) if self.is_prefix else self.key + b"\0"


class LiveConnection(Protocol):
    """The connection of a stream. If the client disconnects, the writing task is canceled."""

    async def write(self, raw: bytes) -> None:
        """Send with flow control. Raises ConnectionError if the client is gone."""
        ...

    def push(self, part: Part) -> bool:
        """Send ``part`` without waiting.

        Return False and send nothing if more than `UNREAD_BYTES_MAX` are unread.
        """
        ...

    def abort(self) -> None:
        """Close the connection immediately."""
        ...


class Stream:
    """The state of one watch."""

    def __init__(
        self,
        subscription: Subscription,
        position: int,
        connection: LiveConnection,
        check: Callable[[], None],
    ) -> None:
        """``check`` raises Refused once the client has lost permission for these keys."""
        assert subscription.encoder is not None
        self.subscription = subscription
        self.encoder = subscription.encoder
        #: The last revision sent. A live stream is also complete up to the feed's position.
        self.position = position
        self.connection = connection
        self.check = check
        #: Resolves to the final event when the stream ends.
        self.ended: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def end(self, final_event: bytes = b"") -> None:
        """End the stream after sending ``final_event``."""
        if not self.ended.done():
            self.ended.set_result(final_event)

    def abort(self) -> None:
        """Disconnect a client that reads too slowly."""
        self.connection.abort()
        self.end()


class _Topic:
    """The streams and long polls that share a subscription."""

    __slots__ = ("polls", "streams", "subscription")

    def __init__(self, subscription: Subscription) -> None:
        self.subscription = subscription
        self.streams: set[Stream] = set()  # live streams only
        self.polls: set[asyncio.Future[int]] = set()


class Watches:
    """The watches and long polls of one listener. Not thread-safe."""

    def __init__(
        self, driver: Driver, metrics: Metrics, *, count_max: int, progress_seconds: float
    ) -> None:
        self._progress_seconds = progress_seconds
        self._driver = driver
        self._metrics = metrics
        self._count_max = count_max
        self._loop = asyncio.get_running_loop()
        self._streams: set[Stream] = set()  # including those that are catching up
        self._topics: dict[Subscription, _Topic] = {}
        self._topics_by_key: dict[bytes, list[_Topic]] = {}
        self._topics_by_prefix: dict[bytes, list[_Topic]] = {}
        self._prefix_lengths: list[int] = []  # ascending
        self._poll_count = 0
        # All live streams have been notified up to this revision.
        self._position = 0
        self._is_notifying = False  # from reading a batch until it has been sent
        # The number of streams that need previous values, and whether the current batch has them.
        self._previous_count = 0
        self._batch_has_previous = False
        self._target = 0  # the store's revision
        # Loop time at which the feed fell behind the store, or None.
        self._behind_since: float | None = None
        self._woken = asyncio.Event()
        # Limits reads by lagging streams, because the node runs all queued reads in one turn.
        self._catching_up = asyncio.Semaphore(CATCHING_UP_MAX)
        self._feed: asyncio.Task[None] | None = None
        self._was_draining = False
        self._is_closing = False
        #: Additional listeners for new revisions.
        self.revision_listeners: list[Callable[[int], None]] = []
        #: Counters of watches served elsewhere, which share the limit.
        self.other_counters: list[Callable[[], int]] = []
        driver.on_revision = self.on_revision
        driver.on_users.append(lambda _: self._end_revoked(list(self._streams)))
        driver.is_watched = lambda: self.count > 0
        metrics.show_watchers(lambda: self.count)

    # ---- subscribers ------------------------------------------------------------------------

    @property
    def count(self) -> int:
        """The number of watches and long polls."""
        others = sum(count() for count in self.other_counters)
        return len(self._streams) + self._poll_count + others

    @property
    def is_full(self) -> bool:
        return self.count >= self._count_max

    def check_capacity(self) -> None:
        """Raise Refused (429) if the watch limit is reached."""
        if self.is_full:
            detail = f"this node has reached its limit of {self._count_max} watches"
            raise Refused(OVERLOADED, detail)

    @asynccontextmanager
    async def stream(self, stream: Stream) -> AsyncIterator[None]:
        """Register ``stream`` for the duration of the block, so that it can be ended."""
        self._streams.add(stream)
        self._previous_count += stream.subscription.with_previous
        if self._is_closing:
            stream.end(stream.encoder.bye(stream.position))
        self._ensure_feed()
        try:
            yield
        finally:
            self._leave(stream)

    def join(self, stream: Stream) -> bool:
        """Make ``stream`` live. Return False if it must catch up with the feed first."""
        if not self._is_notifying and not self._topics:
            self._position = stream.position  # there are no other subscribers
        if stream.position < self._position:
            return False
        if (
            self._is_notifying
            and stream.subscription.with_previous
            and not self._batch_has_previous
        ):
            return False  # the next batch will include previous values for this stream
        self._topic(stream.subscription).streams.add(stream)
        self._woken.set()
        return True

    @asynccontextmanager
    async def poll(self, key: bytes) -> AsyncIterator[asyncio.Future[int]]:
        """Yield a future of the next revision that changes ``key``, or 0 if the node stops.

        Only changes after entering the block are detected, so read the key inside it.
        """
        if not self._is_notifying and not self._topics:
            self._position = self._driver.status().revision
        subscription = Subscription(key, is_prefix=False)
        changed: asyncio.Future[int] = self._loop.create_future()
        self._topic(subscription).polls.add(changed)
        self._poll_count += 1
        if self._is_closing:
            changed.set_result(0)
        self._ensure_feed()
        try:
            yield changed
        finally:
            self._poll_count -= 1
            if (topic := self._topics.get(subscription)) is not None:
                topic.polls.discard(changed)
                self._drop_if_empty(topic)

    def close(self) -> None:
        """End all current and future watches, because the node is shutting down."""
        self._is_closing = True
        self._woken.set()

    def _leave(self, stream: Stream) -> None:
        if stream in self._streams:
            self._streams.remove(stream)
            self._previous_count -= stream.subscription.with_previous
        if (topic := self._topics.get(stream.subscription)) is not None:
            topic.streams.discard(stream)
            self._drop_if_empty(topic)
        if not self._streams:
            self._woken.set()

    def _topic(self, subscription: Subscription) -> _Topic:
        topic = self._topics.get(subscription)
        if topic is None:
            topic = self._topics[subscription] = _Topic(subscription)
            index = self._topics_by_prefix if subscription.is_prefix else self._topics_by_key
            index.setdefault(subscription.key, []).append(topic)
            self._prefix_lengths = sorted({len(prefix) for prefix in self._topics_by_prefix})
        return topic

    def _drop_if_empty(self, topic: _Topic) -> None:
        subscription = topic.subscription
        if topic.streams or topic.polls or self._topics.get(subscription) is not topic:
            return
        del self._topics[subscription]
        index = self._topics_by_prefix if subscription.is_prefix else self._topics_by_key
        index[subscription.key].remove(topic)
        if not index[subscription.key]:
            del index[subscription.key]
            self._prefix_lengths = sorted({len(prefix) for prefix in self._topics_by_prefix})

    # ---- lagging streams --------------------------------------------------------------------

    async def serve(self, stream: Stream, first: Changes | Failure) -> None:
        """Send ``first``, catch up, and then send live changes until the stream ends."""
        connection, encoder, subscription = stream.connection, stream.encoder, stream.subscription
        result = first
        async with self.stream(stream):
            await connection.write(encoder.progress(stream.position))
            sent_at = self._loop.time()
            while True:
                if isinstance(result, Failure):
                    await self._on_read_failure(stream, result)
                else:
                    stream.position = result.revision
                    events = [
                        encoder.encode(change, with_previous=subscription.with_previous)
                        for change in result.changes
                    ]
                    is_silent = self._loop.time() - sent_at >= self._progress_seconds
                    if events or is_silent:
                        raw = encoder.events(events) or encoder.progress(stream.position)
                        await connection.write(raw)
                        sent_at = self._loop.time()
                if stream.ended.done() or self.join(stream):
                    break
                result = await self.read(subscription, stream.position)
            final_event = await stream.ended
            if final_event:
                await connection.write(final_event)

    async def read(self, subscription: Subscription, after: int) -> Changes | Failure:
        """Read the next changes for one stream from the local store."""
        query = ChangesAfter(
            after,
            *subscription.bounds,
            FEED_RECORDS_MAX,
            FEED_BYTES_MAX,
            subscription.with_previous,
        )
        async with self._catching_up:
            result = await self._driver.ask(self._local_read(query))
        found = result.found if isinstance(result, Stale) else result
        assert isinstance(found, Changes | Failure)
        return found

    def _local_read(self, query: ChangesAfter) -> ReadRequest:
        driver = self._driver
        deadline = driver.deadline(_READ_SECONDS_MAX)
        return ReadRequest(driver.next_id(), query, Consistency.LOCAL, 0, deadline)

    @staticmethod
    async def _on_read_failure(stream: Stream, failure: Failure) -> None:
        """End ``stream``, or wait before it retries."""
        match failure.code:
            case FailureCode.COMPACTED:
                stream.end(stream.encoder.compacted(failure.revision))
            case FailureCode.STOPPED:
                stream.end(stream.encoder.bye(stream.position))
            case _:
                await asyncio.sleep(_RETRY_SECONDS)

    # ---- the feed ---------------------------------------------------------------------------

    def on_revision(self, revision: int) -> None:
        """Wake the feed, because the store has reached ``revision``."""
        for notify in self.revision_listeners:
            notify(revision)
        self._target = revision
        if self._topics:
            if self._behind_since is None:
                self._behind_since = self._loop.time()
            self._woken.set()

    def _ensure_feed(self) -> None:
        """Start the feed if it is not running. It exits when no subscribers remain."""
        if self._feed is None or self._feed.done():
            self._was_draining = self._driver.status().state is State.DRAINING
            self._feed = self._loop.create_task(self._run_feed())
            self._feed.add_done_callback(self._feed_ended)

    def _feed_ended(self, feed: asyncio.Task[None]) -> None:
        if feed.cancelled() or (error := feed.exception()) is None:
            return
        # End all watches: clients could not distinguish a dead feed from an idle store.
        _LOG.critical("internal error in the change feed", exc_info=error)
        for stream in list(self._streams):
            stream.abort()
        self._end_all()

    async def _run_feed(self) -> None:
        progress_at = self._loop.time() + self._progress_seconds
        check_at = self._loop.time() + CHECK_SECONDS
        while self.count:
            try:
                async with asyncio.timeout_at(min(progress_at, check_at)):
                    await self._woken.wait()
            except TimeoutError:
                pass
            self._woken.clear()
            if self._is_closing:
                self._end_all()
                return
            now = self._loop.time()
            if now >= check_at:
                check_at = now + CHECK_SECONDS
                self._target = max(self._target, self._driver.status().revision)
                await self._check()
            if self._topics and self._target > self._position:
                await self._advance()
            if now >= progress_at:
                progress_at = now + self._progress_seconds
                await self._send_progress()

    async def _advance(self) -> None:
        """Read the next batch of changes and send it."""
        after = self._position
        self._is_notifying, self._batch_has_previous = True, self._previous_count > 0
        try:
            query = ChangesAfter(
                after,
                records_max=FEED_RECORDS_MAX,
                bytes_max=FEED_BYTES_MAX,
                with_previous=self._batch_has_previous,
            )
            result = await self._driver.ask(self._local_read(query))
            if isinstance(result, Failure):
                await self._on_feed_failure(result)
                return
            found = result.found if isinstance(result, Stale) else result
            assert isinstance(found, Changes)
            if found.revision < found.store_revision:
                self._woken.set()
            started_at, worked_seconds = self._loop.time(), thread_time()
            # From now on, streams at the new position may join, and do not get this batch.
            self._position = found.revision
            await self._notify(found.changes, after)
            worked_seconds = thread_time() - worked_seconds
            if self._behind_since is not None:
                self._metrics.watch_lag_seconds.observe(self._loop.time() - self._behind_since)
                is_behind = self._target > self._position
                self._behind_since = started_at if is_behind else None
        finally:
            self._is_notifying = False
        if worked_seconds >= _REST_SECONDS_MIN:
            await asyncio.sleep(worked_seconds)

    async def _on_feed_failure(self, failure: Failure) -> None:
        match failure.code:
            case FailureCode.COMPACTED:
                # The node installed a snapshot, and does not have the changes before it.
                _LOG.info("ending all watches: %s", failure.detail)
                # Skip the gap, or the next long poll would run into it again.
                self._position = self._driver.status().revision
                for topic in list(self._topics.values()):
                    for stream in topic.streams:
                        stream.end(stream.encoder.compacted(failure.revision))
                    topic.streams.clear()
                    self._wake_polls(topic, failure.revision)
                    self._drop_if_empty(topic)
            case FailureCode.STOPPED:
                self._end_all()
            case _:
                self._woken.set()
                await asyncio.sleep(_RETRY_SECONDS)

    async def _notify(self, changes: Iterable[KeyChange], after: int) -> None:
        matched = self._match(changes)
        encoded: dict[tuple[int, bool, Encoder], EncodedEvent] = {}

        def encode(change: KeyChange, encoder: Encoder, *, with_previous: bool) -> EncodedEvent:
            event = encoded.get((id(change), with_previous, encoder))
            if event is None:
                event = encoder.encode(change, with_previous=with_previous)
                encoded[id(change), with_previous, encoder] = event
            return event

        sends: list[tuple[Stream, Part]] = []
        for topic, matches in matched.items():
            self._wake_polls(topic, matches[-1].revision)
            encoder = topic.subscription.encoder
            if not topic.streams or encoder is None:
                continue
            with_previous = topic.subscription.with_previous
            events = [encode(change, encoder, with_previous=with_previous) for change in matches]
            part = _part(encoder, encoder.events(events))
            for stream in topic.streams:
                if stream.position <= after:
                    sends.append((stream, part))
                    continue
                # The stream joined during the read, and already has part of this batch.
                rest = [each for each in events if each.revision > stream.position]
                if rest:
                    sends.append((stream, _part(encoder, encoder.events(rest))))
        await self._send(sends)

    def _match(self, changes: Iterable[KeyChange]) -> dict[_Topic, list[KeyChange]]:
        """Group the changes by the topics that they match."""
        matched: dict[_Topic, list[KeyChange]] = {}
        by_key, by_prefix = self._topics_by_key, self._topics_by_prefix
        for change in changes:
            key = change.key
            for topic in by_key.get(key, ()):
                matched.setdefault(topic, []).append(change)
            for length in self._prefix_lengths:
                if length > len(key):
                    break
                for topic in by_prefix.get(key[:length], ()):
                    matched.setdefault(topic, []).append(change)
        return matched

    async def _send(self, sends: list[tuple[Stream, Part]]) -> None:
        """Write to all streams, yielding to the event loop between slices."""
        for number, (stream, part) in enumerate(sends, start=1):
            if not stream.ended.done() and not stream.connection.push(part):
                stream.abort()
                self._metrics.watches_cut.inc()
                self._leave(stream)
            if number % SLICE_STREAMS == 0:
                await asyncio.sleep(0)

    async def _send_progress(self) -> None:
        live = [stream for topic in self._topics.values() for stream in topic.streams]
        parts: dict[tuple[int, Encoder], Part] = {}
        sends: list[tuple[Stream, Part]] = []
        for stream in live:
            at, encoder = max(stream.position, self._position), stream.encoder
            if (at, encoder) not in parts:
                parts[at, encoder] = _part(encoder, encoder.progress(at))
            sends.append((stream, parts[at, encoder]))
        await self._send(sends)

    # ---- ending streams ---------------------------------------------------------------------

    async def _check(self) -> None:
        """End streams that lost permission. End all when a drain starts or the node is isolated."""
        status = self._driver.status()
        is_draining = status.state is State.DRAINING
        if (is_draining and not self._was_draining) or is_isolated(status):
            self._end_all()
        self._was_draining = is_draining
        streams = list(self._streams)
        for start in range(0, len(streams), SLICE_STREAMS):
            self._end_revoked(streams[start : start + SLICE_STREAMS])
            await asyncio.sleep(0)

    def _end_revoked(self, streams: list[Stream]) -> None:
        for stream in streams:
            try:
                stream.check()
            except Refused:
                self._leave(stream)
                stream.end()

    def _end_all(self) -> None:
        """End all streams with the revision at which they can resume on another node."""
        live = {stream for topic in self._topics.values() for stream in topic.streams}
        for stream in self._streams:
            at = max(stream.position, self._position) if stream in live else stream.position
            stream.end(stream.encoder.bye(at))
        for topic in list(self._topics.values()):
            topic.streams.clear()
            self._wake_polls(topic, 0)
            self._drop_if_empty(topic)

    @staticmethod
    def _wake_polls(topic: _Topic, revision: int) -> None:
        for changed in topic.polls:
            if not changed.done():
                changed.set_result(revision)


def _part(encoder: Encoder, raw: bytes) -> Part:
    return Part(raw, encoder.framed(raw))
