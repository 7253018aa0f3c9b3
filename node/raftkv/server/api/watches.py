"""All watches and long polls of a node: one feed of changes, handed to whoever wants them.

Owns who watches what. A new revision is read once, each change is encoded once and looked up (keys
in a dictionary, prefixes by their lengths), and the same bytes are written to all connections that
want the same: what a watch costs is one write to a socket, and no lookup of its own.

    Driver.on_revision --> feed: read, encode, match --> Topic --> Stream.push, waiting polls

A stream that is behind the feed (it asked for the past) reads for itself, with flow control, until
it has caught up; then it joins, and is *live*. How changes are spelled is the business of the
protocol that the client speaks: an `Encoder` comes with each stream.

Invariants: a live stream was sent everything it wants up to the feed's position, or up to its own
if that is beyond; the feed moves on only when all were told; so nobody misses or repeats anything.
Nothing is buffered without bound: a stream that has left too much unread is cut, and its client
goes on behind the last id that it read.

Telling many streams takes long, and the node has other work: it is done in slices, and then the
feed rests for as much time as the loop worked meanwhile. So it never takes more than half of the
loop, what comes meanwhile is told together, and while few watch nothing is delayed.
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

# What the feed, or a stream that is behind, reads at once: about 2 ms with the encoding.
FEED_RECORDS_MAX: Final = 500
FEED_BYTES_MAX: Final = 256 << 10
# Streams that are written to before the loop gets its turn.
SLICE_STREAMS: Final = 64
# Streams whose own reads the node answers in one turn.
CATCHING_UP_MAX: Final = 4
# How often tokens are checked again, and whether the node drains or is cut off.
LOOK_SECONDS: Final = 1.0
# A node that has not heard of a leader for so long has nothing to tell.
LEADER_SEEN_SECONDS_MAX: Final = 10.0
#: Bytes that a client may leave unread before it is cut off, beyond what one write holds.
UNREAD_BYTES_MAX: Final = 1 << 20
_READ_SECONDS_MAX: Final = 5.0
_RETRY_SECONDS: Final = 0.05
# A rest that would be shorter is none.
_REST_SECONDS_MIN: Final = 0.001


def is_cut_off(status: Status) -> bool:
    """Whether what the node knows may be long out of date, and its watchers would not notice."""
    seen = status.seconds_since_leader
    return seen is None or seen > LEADER_SEEN_SECONDS_MAX


class Told(NamedTuple):
    """An encoded change, without its end: that may depend on what follows."""

    revision: int
    body: bytes


class Part(NamedTuple):
    """Bytes of a stream, as they are and as the protocol frames them: made once, sent to many."""

    raw: bytes
    framed: bytes


class Encoder(Protocol):
    """How a protocol says what happens. One object for all streams of a cluster that speak it."""

    def encode(self, change: KeyChange, *, with_previous: bool) -> Told:
        """One change."""
        ...

    def events(self, told: Iterable[Told]) -> bytes:
        """Changes in ascending order, whole revisions."""
        ...

    def progress(self, revision: int) -> bytes:
        """Everything up to ``revision`` was sent."""
        ...

    def bye(self, revision: int) -> bytes:
        """The last words: go on after ``revision``, at another node."""
        ...

    def compacted(self, oldest_revision: int) -> bytes:
        """The last words: what should come next is forgotten."""
        ...

    def framed(self, raw: bytes) -> bytes:
        """``raw``, which is not empty, as it is sent to many."""
        ...


class Wanted(NamedTuple):
    """What a watch is about, and how it is told."""

    key: bytes  # or the prefix of all keys meant
    is_prefix: bool
    with_previous: bool = False
    encoder: Encoder | None = None  # None: a long poll, which is told nothing but the revision

    @property
    def bounds(self) -> tuple[bytes, bytes | None]:
        """The range of keys meant, as `ChangesAfter` takes it."""
        return self.key, end_of_prefix(self.key) if self.is_prefix else self.key + b"\0"


class LiveConnection(Protocol):
    """Where a stream goes. Its client may go away: then whoever writes is cancelled."""

    async def write(self, raw: bytes) -> None:
        """Send when the client has room for it. Raises ConnectionError: it is gone."""
        ...

    def push(self, part: Part) -> bool:
        """Send ``part`` at once.

        False, and nothing is sent, if the client has left more than `UNREAD_BYTES_MAX` unread.
        """
        ...

    def abort(self) -> None:
        """Cut the connection."""
        ...


class Stream:
    """One watch: made by `Watches.stream`."""

    def __init__(
        self, wanted: Wanted, position: int, connection: LiveConnection, check: Callable[[], None]
    ) -> None:
        """``check`` raises Refused when the client may no longer see what it wants."""
        assert wanted.encoder is not None
        self.wanted = wanted
        self.encoder = wanted.encoder
        #: Everything up to here was sent; of a live stream: or up to the feed's position.
        self.position = position
        self.connection = connection
        self.check = check
        #: The last bytes to be sent, when the stream is over.
        self.ended: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def end(self, last_words: bytes = b"") -> None:
        """No more is to come but ``last_words``."""
        if not self.ended.done():
            self.ended.set_result(last_words)

    def cut(self) -> None:
        """The client reads too slowly."""
        self.connection.abort()
        self.end()


class _Topic:
    """All who want the same."""

    __slots__ = ("polls", "streams", "wanted")

    def __init__(self, wanted: Wanted) -> None:
        self.wanted = wanted
        self.streams: set[Stream] = set()  # live ones
        self.polls: set[asyncio.Future[int]] = set()


class Watches:
    """The watches and long polls that one listener serves. Used on the event loop's thread only."""

    def __init__(
        self, driver: Driver, metrics: Metrics, *, count_max: int, progress_seconds: float
    ) -> None:
        self._progress_seconds = progress_seconds
        self._driver = driver
        self._metrics = metrics
        self._count_max = count_max
        self._loop = asyncio.get_running_loop()
        self._streams: set[Stream] = set()  # all, also those that are catching up
        self._topics: dict[Wanted, _Topic] = {}
        self._topics_of_key: dict[bytes, list[_Topic]] = {}
        self._topics_of_prefix: dict[bytes, list[_Topic]] = {}
        self._prefix_lengths: list[int] = []  # ascending
        self._poll_count = 0
        # Everything up to here was told to all live streams.
        self._position = 0
        self._is_telling = False  # between reading changes and having told them
        # Streams that want previous items, and whether what is being told has them.
        self._previous_count = 0
        self._tells_previous = False
        self._target = 0  # the store's revision
        # Loop time at which the store went ahead of the feed; None: it is not.
        self._behind_since: float | None = None
        self._woken = asyncio.Event()
        # For streams that read for themselves: the node answers all reads of a turn together.
        self._catching_up = asyncio.Semaphore(CATCHING_UP_MAX)
        self._feed: asyncio.Task[None] | None = None
        self._was_draining = False
        self._is_closing = False
        #: Others who want to know of each new revision.
        self.also_told: list[Callable[[int], None]] = []
        #: How many watches others serve, which count towards the same limit.
        self.also_counted: list[Callable[[], int]] = []
        driver.on_revision = self.on_revision
        driver.on_users.append(lambda _: self._end_revoked(list(self._streams)))
        driver.is_watched = lambda: self.count > 0
        metrics.show_watchers(lambda: self.count)

    # ---- who watches ------------------------------------------------------------------------

    @property
    def count(self) -> int:
        """Watches and long polls."""
        others = sum(count() for count in self.also_counted)
        return len(self._streams) + self._poll_count + others

    @property
    def is_full(self) -> bool:
        """Whether as many are served as may be."""
        return self.count >= self._count_max

    def check_room(self) -> None:
        """Refuse with 429 when as many are served as may be."""
        if self.is_full:
            detail = f"this node serves {self._count_max} watches already"
            raise Refused(OVERLOADED, detail)

    @asynccontextmanager
    async def stream(self, stream: Stream) -> AsyncIterator[None]:
        """Know ``stream``, so that it can be ended, until the block is left."""
        self._streams.add(stream)
        self._previous_count += stream.wanted.with_previous
        if self._is_closing:
            stream.end(stream.encoder.bye(stream.position))
        self._run()
        try:
            yield
        finally:
            self._leave(stream)

    def join(self, stream: Stream) -> bool:
        """Make ``stream`` live; False if it is behind the feed and must catch up first."""
        if not self._is_telling and not self._topics:
            self._position = stream.position  # nobody else to be told
        if stream.position < self._position:
            return False
        if self._is_telling and stream.wanted.with_previous and not self._tells_previous:
            return False  # what is told next will have them, since this stream is known
        self._topic(stream.wanted).streams.add(stream)
        self._woken.set()
        return True

    @asynccontextmanager
    async def poll(self, key: bytes) -> AsyncIterator[asyncio.Future[int]]:
        """A future of the next revision that changes ``key``; 0: stop waiting, the node leaves.

        What changes after the block was entered is noticed; so look at the key inside it.
        """
        if not self._is_telling and not self._topics:
            self._position = self._driver.status().revision
        wanted = Wanted(key, is_prefix=False)
        changed: asyncio.Future[int] = self._loop.create_future()
        self._topic(wanted).polls.add(changed)
        self._poll_count += 1
        if self._is_closing:
            changed.set_result(0)
        self._run()
        try:
            yield changed
        finally:
            self._poll_count -= 1
            if (topic := self._topics.get(wanted)) is not None:
                topic.polls.discard(changed)
                self._drop_if_empty(topic)

    def close(self) -> None:
        """End all that there are and that are to come: the node serves nobody any more."""
        self._is_closing = True
        self._woken.set()

    def _leave(self, stream: Stream) -> None:
        if stream in self._streams:
            self._streams.remove(stream)
            self._previous_count -= stream.wanted.with_previous
        if (topic := self._topics.get(stream.wanted)) is not None:
            topic.streams.discard(stream)
            self._drop_if_empty(topic)
        if not self._streams:
            self._woken.set()

    def _topic(self, wanted: Wanted) -> _Topic:
        topic = self._topics.get(wanted)
        if topic is None:
            topic = self._topics[wanted] = _Topic(wanted)
            index = self._topics_of_prefix if wanted.is_prefix else self._topics_of_key
            index.setdefault(wanted.key, []).append(topic)
            self._prefix_lengths = sorted({len(prefix) for prefix in self._topics_of_prefix})
        return topic

    def _drop_if_empty(self, topic: _Topic) -> None:
        wanted = topic.wanted
        if topic.streams or topic.polls or self._topics.get(wanted) is not topic:
            return
        del self._topics[wanted]
        index = self._topics_of_prefix if wanted.is_prefix else self._topics_of_key
        index[wanted.key].remove(topic)
        if not index[wanted.key]:
            del index[wanted.key]
            self._prefix_lengths = sorted({len(prefix) for prefix in self._topics_of_prefix})

    # ---- streams that are behind ------------------------------------------------------------

    async def serve(self, stream: Stream, first: Changes | Failure) -> None:
        """Tell ``first``, everything after it, and then what happens, until the stream ends."""
        connection, encoder, wanted = stream.connection, stream.encoder, stream.wanted
        answer = first
        async with self.stream(stream):
            await connection.write(encoder.progress(stream.position))
            told_at = self._loop.time()
            while True:
                if isinstance(answer, Failure):
                    await self._could_not_read(stream, answer)
                else:
                    stream.position = answer.revision
                    told = [
                        encoder.encode(change, with_previous=wanted.with_previous)
                        for change in answer.changes
                    ]
                    is_silent = self._loop.time() - told_at >= self._progress_seconds
                    if told or is_silent:
                        raw = encoder.events(told) or encoder.progress(stream.position)
                        await connection.write(raw)
                        told_at = self._loop.time()
                if stream.ended.done() or self.join(stream):
                    break
                answer = await self.read(wanted, stream.position)
            last_words = await stream.ended
            if last_words:
                await connection.write(last_words)

    async def read(self, wanted: Wanted, after: int) -> Changes | Failure:
        """The next changes for one stream, from this node's store."""
        query = ChangesAfter(
            after, *wanted.bounds, FEED_RECORDS_MAX, FEED_BYTES_MAX, wanted.with_previous
        )
        async with self._catching_up:
            answer = await self._driver.ask(self._read_here(query))
        found = answer.found if isinstance(answer, Stale) else answer
        assert isinstance(found, Changes | Failure)
        return found

    def _read_here(self, query: ChangesAfter) -> ReadRequest:
        driver = self._driver
        deadline = driver.deadline(_READ_SECONDS_MAX)
        return ReadRequest(driver.next_id(), query, Consistency.LOCAL, 0, deadline)

    @staticmethod
    async def _could_not_read(stream: Stream, failure: Failure) -> None:
        """``stream`` ends, or tries again."""
        match failure.code:
            case FailureCode.COMPACTED:
                stream.end(stream.encoder.compacted(failure.revision))
            case FailureCode.STOPPED:
                stream.end(stream.encoder.bye(stream.position))
            case _:
                await asyncio.sleep(_RETRY_SECONDS)

    # ---- the feed ---------------------------------------------------------------------------

    def on_revision(self, revision: int) -> None:
        """The store has reached ``revision``."""
        for tell in self.also_told:
            tell(revision)
        self._target = revision
        if self._topics:
            if self._behind_since is None:
                self._behind_since = self._loop.time()
            self._woken.set()

    def _run(self) -> None:
        """See that the feed runs as long as there is anybody to be told."""
        if self._feed is None or self._feed.done():
            self._was_draining = self._driver.status().state is State.DRAINING
            self._feed = self._loop.create_task(self._tell_everybody())
            self._feed.add_done_callback(self._feed_ended)

    def _feed_ended(self, feed: asyncio.Task[None]) -> None:
        if feed.cancelled() or (error := feed.exception()) is None:
            return
        # Silence would look like a store in which nothing happens.
        _LOG.critical("the feed of changes failed in a way that is a bug", exc_info=error)
        for stream in list(self._streams):
            stream.cut()
        self._end_all()

    async def _tell_everybody(self) -> None:
        progress_at = self._loop.time() + self._progress_seconds
        look_at = self._loop.time() + LOOK_SECONDS
        while self.count:
            try:
                async with asyncio.timeout_at(min(progress_at, look_at)):
                    await self._woken.wait()
            except TimeoutError:
                pass
            self._woken.clear()
            if self._is_closing:
                self._end_all()
                return
            now = self._loop.time()
            if now >= look_at:
                look_at = now + LOOK_SECONDS
                self._target = max(self._target, self._driver.status().revision)
                await self._look()
            if self._topics and self._target > self._position:
                await self._go_on()
            if now >= progress_at:
                progress_at = now + self._progress_seconds
                await self._tell_progress()

    async def _go_on(self) -> None:
        """Read what follows the feed's position, and tell it."""
        after = self._position
        self._is_telling, self._tells_previous = True, self._previous_count > 0
        try:
            query = ChangesAfter(
                after,
                records_max=FEED_RECORDS_MAX,
                bytes_max=FEED_BYTES_MAX,
                with_previous=self._tells_previous,
            )
            answer = await self._driver.ask(self._read_here(query))
            if isinstance(answer, Failure):
                await self._failed(answer)
                return
            found = answer.found if isinstance(answer, Stale) else answer
            assert isinstance(found, Changes)
            if found.revision < found.store_revision:
                self._woken.set()
            began_at, worked_seconds = self._loop.time(), thread_time()
            # From here on who is at the new position may join, and is not told this.
            self._position = found.revision
            await self._tell(found.changes, after)
            worked_seconds = thread_time() - worked_seconds
            if self._behind_since is not None:
                self._metrics.watch_lag_seconds.observe(self._loop.time() - self._behind_since)
                is_behind = self._target > self._position
                self._behind_since = began_at if is_behind else None
        finally:
            self._is_telling = False
        if worked_seconds >= _REST_SECONDS_MIN:
            await asyncio.sleep(worked_seconds)

    async def _failed(self, failure: Failure) -> None:
        match failure.code:
            case FailureCode.COMPACTED:
                # This node took over a snapshot: what was between is not known to it.
                _LOG.info("watches end: %s", failure.detail)
                # The next poll keeps its topic; the feed must not look for the gap again.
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

    async def _tell(self, changes: Iterable[KeyChange], after: int) -> None:
        matched = self._match(changes)
        encoded: dict[tuple[int, bool, Encoder], Told] = {}

        def encode(change: KeyChange, encoder: Encoder, *, with_previous: bool) -> Told:
            known = encoded.get((id(change), with_previous, encoder))
            if known is None:
                known = encoder.encode(change, with_previous=with_previous)
                encoded[id(change), with_previous, encoder] = known
            return known

        sends: list[tuple[Stream, Part]] = []
        for topic, wanted in matched.items():
            self._wake_polls(topic, wanted[-1].revision)
            encoder = topic.wanted.encoder
            if not topic.streams or encoder is None:
                continue
            with_previous = topic.wanted.with_previous
            told = [encode(change, encoder, with_previous=with_previous) for change in wanted]
            part = _part(encoder, encoder.events(told))
            for stream in topic.streams:
                if stream.position <= after:
                    sends.append((stream, part))
                    continue
                # It joined while this was being read, and knows some of it already.
                rest = [each for each in told if each.revision > stream.position]
                if rest:
                    sends.append((stream, _part(encoder, encoder.events(rest))))
        await self._send(sends)

    def _match(self, changes: Iterable[KeyChange]) -> dict[_Topic, list[KeyChange]]:
        """What is to be told to whom."""
        matched: dict[_Topic, list[KeyChange]] = {}
        of_key, of_prefix = self._topics_of_key, self._topics_of_prefix
        for change in changes:
            key = change.key
            for topic in of_key.get(key, ()):
                matched.setdefault(topic, []).append(change)
            for length in self._prefix_lengths:
                if length > len(key):
                    break
                for topic in of_prefix.get(key[:length], ()):
                    matched.setdefault(topic, []).append(change)
        return matched

    async def _send(self, sends: list[tuple[Stream, Part]]) -> None:
        """Write to all, and let the loop have its turn now and then."""
        for number, (stream, part) in enumerate(sends, start=1):
            if not stream.ended.done() and not stream.connection.push(part):
                stream.cut()
                self._metrics.watches_cut.inc()
                self._leave(stream)
            if number % SLICE_STREAMS == 0:
                await asyncio.sleep(0)

    async def _tell_progress(self) -> None:
        live = [stream for topic in self._topics.values() for stream in topic.streams]
        parts: dict[tuple[int, Encoder], Part] = {}
        sends: list[tuple[Stream, Part]] = []
        for stream in live:
            at, encoder = max(stream.position, self._position), stream.encoder
            if (at, encoder) not in parts:
                parts[at, encoder] = _part(encoder, encoder.progress(at))
            sends.append((stream, parts[at, encoder]))
        await self._send(sends)

    # ---- the end ----------------------------------------------------------------------------

    async def _look(self) -> None:
        """End the streams of revoked tokens; all, when the node begins to drain or is cut off."""
        status = self._driver.status()
        is_draining = status.state is State.DRAINING
        if (is_draining and not self._was_draining) or is_cut_off(status):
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
        """Say good-bye to all there are; they find all that is missing at another node."""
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
