"""The hub that serves a node's watches and long polls, for both protocols.

    Driver.on_revision --> live feed:      read, match, encode --> watches
    watches in the past --> lagging feeds: the same, until they reach the next feed and merge

One task runs all feeds, in slices of a millisecond. Between its steps, every watch has been sent
all of its events up to `Watch.position`, so that watches can move between feeds and report progress
without a change being missed or repeated.

The hub keeps no events for a client that is slow. The watch leaves its feed and waits in the
`Backlog` of its connection, and catches up from the history once the client has read. Events that
are too large for a batch, such as a million deletions, are streamed from the history there too.
"""

import asyncio
import logging
from bisect import bisect_right
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import chain
from math import inf
from operator import attrgetter, itemgetter
from time import perf_counter
from typing import Final

from msgspec.structs import replace
from typing_extensions import override

from raftkv.kv.changes import Changes, ChangesAfter, KeyChange
from raftkv.kv.history import RevisionCompacted
from raftkv.kv.records import revision_of
from raftkv.node.events import Consistency, Stale
from raftkv.node.messages import Failure, FailureCode
from raftkv.node.status import State, Status
from raftkv.server.api import feeds
from raftkv.server.api.feeds import (
    Backlog,
    Behind,
    EncodedEvent,
    Feed,
    Matches,
    Pages,
    Span,
    Subscription,
    Topic,
    Watch,
)
from raftkv.server.api.problems import OVERLOADED, Refused
from raftkv.server.api.settings import ApiSettings
from raftkv.server.driver import Driver, HowToRead
from raftkv.server.metrics import Metrics

_LOG: Final = logging.getLogger(__name__)

# How long the hub works before it yields to the event loop.
SLICE_SECONDS: Final = 0.001
# How often to recheck permissions, and whether the node is draining or isolated.
CHECK_SECONDS: Final = 1.0
# Each check covers the permissions of this many watches. All are checked before they get an event.
CHECKED_WATCHES_MAX: Final = 2000
# After this long without a leader, the node's data is too stale for watches.
LEADER_SEEN_SECONDS_MAX: Final = 10.0
#: A watch is not ready while its client leaves more than this unread.
UNREAD_BYTES_MAX: Final = 1 << 20
# A lagging feed batches at least this many revisions, whatever their size. etcd batches 1,000.
BATCH_REVISIONS_MIN: Final = 16
# A watch shares a feed that is at most this many revisions behind it.
SHARED_REVISIONS_MAX: Final = 10_000
# Clients resume their watches one after another. Those that are this many revisions behind wait
# for a pause between arrivals, so that one pass serves them all.
GATHERED_REVISIONS_MIN: Final = 1000
_GATHER_SECONDS: Final = 0.003
_GATHER_ROUNDS_MAX: Final = 20
_PAUSE_SECONDS_MAX: Final = 0.02
# A feed that has been behind the store for this long passes its busy watches to another feed.
SPLIT_SECONDS: Final = 0.1
# A feed that has been behind for this long, and is not catching up, overloads the hub. Writers are
# then slowed, and the hub takes more of the event loop: its pages and slices grow by this factor.
OVERLOAD_SECONDS: Final = 0.5
_OVERLOAD_SCALE: Final = 8
_WARNING_SECONDS: Final = 300.0
_LOCAL: Final = HowToRead(Consistency.LOCAL)
_RETRY_SECONDS: Final = 0.05

_position: Final = attrgetter("position")


def is_isolated(status: Status) -> bool:
    """Return whether the node may be far out of date without its watchers noticing."""
    seen = status.seconds_since_leader
    return seen is None or seen > LEADER_SEEN_SECONDS_MAX


class Watches:
    """The watches and long polls of one listener. Not thread-safe."""

    def __init__(self, driver: Driver, metrics: Metrics, settings: ApiSettings) -> None:
        self._driver = driver
        self._metrics = metrics
        self._settings = settings
        self._loop = asyncio.get_running_loop()
        #: The store's revision.
        self.revision = driver.status().revision
        self._watches: set[Watch] = set()
        self._reporting: set[Watch] = set()  # those that want progress reports
        self._unchecked: list[Watch] = []  # the rest of a round of permission checks
        self._live = Feed(self.revision)
        self._lagging: list[Feed] = []
        self._steps = 0  # of the lagging feeds
        self._moving: list[Watch] = []  # watches that must join a feed, or leave theirs
        self._gathered: list[Watch] = []
        self._callbacks: list[Callable[[], None]] = []
        self._task: asyncio.Task[None] | None = None
        self._woken = asyncio.Event()
        self._slice_ends_at = 0.0
        self._reading_span = asyncio.Lock()  # the node runs all queued reads in one turn
        self._scale = 1  # of pages and slices
        self._warned_at = -inf
        self._timer: asyncio.TimerHandle | None = None
        self._is_check_due = False
        self._checked_at = 0.0
        self._permission_changes = 0  # incremented whenever permissions may have changed
        self._was_draining = False
        self._is_closing = False
        driver.on_revision = self._on_revision
        driver.on_users.append(lambda _: self._on_users())
        driver.is_watched = lambda: self.count > 0
        driver.slows_writes = self.is_overloaded
        driver.is_being_read = self.is_being_read
        metrics.show_watchers(lambda: self.count)

    # ---- subscribers ------------------------------------------------------------------------

    @property
    def count(self) -> int:
        """The number of watches and long polls."""
        return len(self._watches)

    @property
    def is_full(self) -> bool:
        return self.count >= self._settings.watchers_max

    def check_capacity(self) -> None:
        """Raise Refused (429) if the watch limit is reached."""
        if self.is_full:
            detail = f"this node has reached its limit of {self._settings.watchers_max} watches"
            raise Refused(OVERLOADED, detail)

    def add(self, watch: Watch) -> None:
        """Start sending events to ``watch``."""
        self._watches.add(watch)
        if watch.progress_seconds is not None:
            self._reporting.add(watch)
            watch.progress_at = self._loop.time()
        self._start()
        if self._is_closing:
            watch.on_unavailable()
        if watch.position > self.revision - GATHERED_REVISIONS_MIN:
            self._move(watch)
            return
        if not self._gathered:
            self._loop.call_later(_GATHER_SECONDS, self._gather, 1, _GATHER_ROUNDS_MAX)
        self._gathered.append(watch)

    def remove(self, watch: Watch) -> None:
        """Stop sending events to ``watch``, if it has not been removed yet."""
        if watch in self._watches:
            self._watches.remove(watch)
            self._reporting.discard(watch)
            self._move(watch)

    @asynccontextmanager
    async def poll(self, key: bytes) -> AsyncIterator[asyncio.Future[int]]:
        """Yield a future that is positive once ``key`` may have changed, or 0 if the node stops.

        Only changes after entering the block are detected, so read the key inside it.
        """
        poll = _Poll(key, self.revision)
        self.add(poll)
        try:
            yield poll.changed
        finally:
            self.remove(poll)

    def between_batches(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` soon, at a time when `position` and `is_current` are valid."""
        self._callbacks.append(callback)
        self._start()
        self._woken.set()

    @property
    def position(self) -> int:
        """The revision that the live feed has reached."""
        return self._live.position

    def is_current(self, watch: Watch) -> bool:
        """Return whether ``watch`` has been sent its events exactly up to `position`."""
        return watch.feed is self._live and watch.after <= self._live.position

    def is_overloaded(self) -> bool:
        """Return whether changes are made faster than the hub can send them to ready clients."""
        now = self._loop.time()
        return any(
            feed.seconds_behind(now) >= OVERLOAD_SECONDS and not feed.is_catching_up(self.revision)
            for feed in self._feeds()
        )

    def is_being_read(self, revision: int) -> bool:
        """Return whether a watch needs changes up to ``revision``, and is ready for them."""
        readers: Iterable[Feed | Watch] = chain(self._feeds(), self._moving, self._gathered)
        return any(reader.position < revision for reader in readers)

    def _feeds(self) -> list[Feed]:
        """Return the feeds that have watches."""
        running = (self._live, *self._lagging) if self._watches else ()
        return [feed for feed in running if feed.topics]

    def close(self) -> None:
        """Send all current and future watches elsewhere, because the node is shutting down."""
        self._is_closing = True
        self._request_check()

    def _on_revision(self, revision: int) -> None:
        self.revision = revision
        if self._watches:
            live = self._live
            if live.behind is None:
                live.behind = Behind(self._loop.time(), live.position, revision)
            self._woken.set()

    def _on_users(self) -> None:
        self._permission_changes += 1
        self._request_check()

    def _request_check(self) -> None:
        self._is_check_due = True
        self._woken.set()

    def _move(self, watch: Watch) -> None:
        self._moving.append(watch)
        self._woken.set()

    def _gather(self, count_before: int, rounds_left: int) -> None:
        if len(self._gathered) > count_before and rounds_left:
            count = len(self._gathered)
            self._loop.call_later(_GATHER_SECONDS, self._gather, count, rounds_left - 1)
        else:
            self._moving += self._gathered
            self._gathered = []
            self._woken.set()

    # ---- the task ---------------------------------------------------------------------------

    def _start(self) -> None:
        """Start the task if it is not running. It exits when no watches remain."""
        if self._task is None or self._task.done():
            self._live, self._lagging = Feed(self.revision), []
            self._was_draining = self._driver.status().state is State.DRAINING
            self._task = self._loop.create_task(self._run())

    async def _run(self) -> None:
        try:
            self._set_timer()
            while self._watches or self._moving or self._callbacks:
                await self._woken.wait()
                self._woken.clear()
                self._set_scale()
                self._start_slice()
                await self._step()
        except Exception:  # noqa: BLE001 - a bug ends the watches, not the node
            # End all watches: clients could not distinguish a dead feed from an idle store.
            _LOG.critical("internal error in the change feed", exc_info=True)
            watches, self._watches, self._moving = self._watches, set(), []
            for watch in watches:
                watch.abort()
        finally:
            self._reporting, self._unchecked = set(), []
            if self._timer is not None:
                self._timer.cancel()

    async def _step(self) -> None:
        callbacks, self._callbacks = self._callbacks, []
        await self._place_watches()
        await self._advance_live()
        await self._advance_lagging()
        if self._is_check_due:
            await self._check()
        await self._place_watches()
        for callback in callbacks:
            callback()
            await self._pace()
        if self._lagging or self._moving or self._live.position < self.revision:
            self._woken.set()

    async def _pace(self) -> None:
        """Yield to the event loop if the current slice is used up."""
        if perf_counter() >= self._slice_ends_at:
            await asyncio.sleep(0)
            self._start_slice()

    def _start_slice(self) -> None:
        self._slice_ends_at = perf_counter() + self._scale * SLICE_SECONDS

    def _set_scale(self) -> None:
        self._scale = _OVERLOAD_SCALE if self.is_overloaded() else 1
        if self._scale > 1 and self._loop.time() - self._warned_at >= _WARNING_SECONDS:
            self._warned_at = self._loop.time()
            _LOG.warning("slowing writes, because changes are made faster than watches are served")

    async def _read(self, query: ChangesAfter) -> Changes | None:
        """Read a page, or return None if that must be retried. Raise `RevisionCompacted`."""
        result = await self._driver.ask(self._driver.read_request(query, _LOCAL))
        found = result.found if isinstance(result, Stale) else result
        if isinstance(found, Changes):
            return found
        assert isinstance(found, Failure)
        if found.code is FailureCode.COMPACTED:
            raise RevisionCompacted(found.revision)
        if found.code is FailureCode.STOPPED:
            for watch in list(self._watches):
                watch.on_unavailable()
        await asyncio.sleep(_RETRY_SECONDS)
        return None

    # ---- feeds ------------------------------------------------------------------------------

    async def _place_watches(self) -> None:
        """Take the moving watches out of their feeds, and add them to the nearest one behind."""
        moving, self._moving = self._moving, []
        for watch in sorted(moving, key=_position):
            if watch.feed is not None:
                watch.feed.remove(watch)
            if watch not in self._watches:
                pass
            elif watch.position < self._live.position:
                self._lagging_feed(watch).add(watch)
            elif self._live.cursor is not None:
                self._moving.append(watch)
            elif watch.is_ready or watch.may_fall_behind:
                watch.is_busy = False
                self._live.add(watch)
            else:
                self._hold(watch, 0)
            await self._pace()

    def _lagging_feed(self, watch: Watch) -> Feed:
        position = watch.position
        near = [
            feed
            for feed in self._lagging
            if position - SHARED_REVISIONS_MAX <= feed.position <= position
            and feed.cursor is None
            and feed.is_busy == watch.is_busy
        ]
        if near:
            return max(near, key=_position)
        feed = Feed(position, is_busy=watch.is_busy)
        feed.behind = Behind(self._loop.time(), position, self.revision)
        self._lagging.append(feed)
        return feed

    async def _advance_live(self) -> None:
        live = self._live
        if not live.topics:
            live.end_batch(self.revision)
        if live.position >= self.revision:
            live.behind = None
            return
        started_at = self._loop.time()
        seconds = await self._advance(live, revisions_min=0)
        if live.cursor is None and live.behind is not None:
            self._metrics.watch_lag_seconds.observe(live.seconds_behind(self._loop.time()))
        if live.position >= self.revision:
            live.behind = None
        elif seconds:  # only the changes that were made during this step remain
            live.behind = Behind(started_at, live.position, self.revision)
        if seconds > 2 * SLICE_SECONDS:
            # After a large fan-out, leave the loop to the writers. Their changes share a batch.
            await asyncio.sleep(min(seconds, _PAUSE_SECONDS_MAX))

    async def _advance_lagging(self) -> None:
        """Advance one lagging feed by a page, and merge it into any feed that it reaches."""
        lagging = self._lagging = [feed for feed in self._lagging if feed.topics]
        if not lagging:
            return
        # One batch is collected at a time. Every other turn goes to the feed that is furthest
        # behind, so that it reaches the others.
        self._steps += 1
        feed = next((feed for feed in lagging if feed.cursor is not None), None)
        if feed is None:
            feed = min(lagging, key=_position) if self._steps % 2 else lagging[0]
            feed.skip_to_oldest_watch()
        before = feed.position
        await self._advance(feed, revisions_min=BATCH_REVISIONS_MIN)
        lagging.remove(feed)
        has_reached = feed.position >= self._live.position or any(
            before <= other.position <= feed.position and other.is_busy == feed.is_busy
            for other in lagging
        )
        if has_reached and feed.cursor is None:
            self._moving += feed.watches()
        else:
            lagging.append(feed)

    async def _advance(self, feed: Feed, *, revisions_min: int) -> float:
        """Add a page to the feed's batch, and deliver that if it is complete.

        Return how long it took to deliver the store's newest changes, or 0 if there are more.
        """
        is_kept = not feed.is_full
        try:
            page = await self._read(feed.next_page(self._scale))
        except RevisionCompacted as compacted:
            await self._on_compacted(feed, compacted.oldest)
            return 0.0
        if page is None:
            return 0.0
        started_at = perf_counter()
        self._start_slice()
        for change, at in zip(page.changes, page.positions, strict=True):
            feed.collect(change, at, is_kept=is_kept)
            await self._pace()
        is_newest = page.revision == page.store_revision
        is_late = not is_newest and feed.seconds_behind(self._loop.time()) >= SPLIT_SECONDS
        batch = feed.batch
        if page.resume or page.revision < min(feed.position + revisions_min, page.store_revision):
            feed.cursor = page.revision, page.resume
        else:
            for topic, matches in batch.items():
                await self._deliver(feed, topic, matches, page)
            feed.end_batch(page.revision)
        if is_late and not feed.is_busy:
            await self._move_busy_watches(feed, batch)
        return perf_counter() - started_at if is_newest else 0.0

    async def _move_busy_watches(self, feed: Feed, batch: dict[Topic, Matches]) -> None:
        """Move the watches with many events in ``batch`` to a busy feed, to speed ``feed`` up."""
        for topic, matches in batch.items():
            for watch in list(topic.watches) if matches.are_many else ():
                feed.remove(watch)
                watch.is_busy = True
                self._lagging_feed(watch).add(watch)
                await self._pace()

    async def _deliver(self, feed: Feed, topic: Topic, matches: Matches, page: Changes) -> None:
        """Send the events of a batch, whose last page is ``page``, to the watches of a topic."""
        is_live, last_revision = feed is self._live, revision_of(matches.last)
        # As in etcd, past events are sent with the store's revision.
        revision = page.revision if is_live else page.store_revision
        skipped, joined = -1, b""
        events: list[EncodedEvent] = []
        for watch in list(topic.watches):
            await self._pace()
            if watch.after >= last_revision or not self._is_allowed(watch):
                continue
            if matches.events is None:
                self._hold(watch, Span(matches.first, matches.last, page.revision, revision))
                continue
            # A watch that joined ahead of the feed does not want the first events.
            count = bisect_right(matches.events, watch.after, key=itemgetter(0))
            if count != skipped:
                skipped, events = count, matches.events[count:]
                joined = topic.subscription.encoder.join(events)
            is_ready = watch.is_ready
            if is_ready:
                watch.send(events, joined, revision)
                watch.after = max(watch.after, page.revision)
                if watch.is_busy and not watch.is_ready:  # do not read more than it can take
                    self._hold(watch, len(joined))
            elif watch.may_fall_behind or not is_live:
                self._hold(watch, len(joined))
            else:
                self._metrics.watches_cut.inc()
                self.remove(watch)
                watch.abort()

    async def _on_compacted(self, feed: Feed, oldest: int) -> None:
        """End the watches that need compacted changes. Those ahead of ``feed`` try again."""
        for watch in feed.watches():
            feed.remove(watch)
            if watch.position > feed.position:
                self._move(watch)
            elif watch in self._watches:
                self.remove(watch)
                watch.on_compacted(oldest)
            await self._pace()
        feed.end_batch(self.revision)

    # ---- backlogs ---------------------------------------------------------------------------

    def _hold(self, watch: Watch, pending: Span | int) -> None:
        """Move ``watch`` from its feed to its connection's backlog."""
        if watch.feed is not None:
            watch.feed.remove(watch)
        backlog = watch.backlog
        backlog.waiting.append((watch, pending))
        if backlog.task is None or backlog.task.done():
            backlog.task = self._loop.create_task(self._serve_backlog(backlog))

    async def _serve_backlog(self, backlog: Backlog) -> None:
        """Return watches to the feeds, only as many at a time as their client can take."""
        released_bytes = 0
        while backlog.waiting:
            watch, pending = backlog.waiting.popleft()
            if watch not in self._watches:
                continue
            try:
                await watch.drain()
                if isinstance(pending, Span):
                    pages = partial(self._read_span, watch, pending)
                    await watch.send_pages(pages, pending.store_revision)
                    watch.after = pending.until
                else:
                    released_bytes += pending + feeds.EVENT_OVERHEAD_BYTES
            except Exception as error:  # noqa: BLE001 - it ends this watch, not the others
                self._end(watch, error)
            self._move(watch)
            if released_bytes >= UNREAD_BYTES_MAX:
                released_bytes, served = 0, asyncio.Event()
                self.between_batches(served.set)
                await served.wait()

    async def _read_span(self, watch: Watch, span: Span) -> AsyncIterator[list[EncodedEvent]]:
        subscription = watch.subscription
        encode = partial(subscription.encoder.encode, with_previous=subscription.with_previous)
        starts_inside = watch.after < revision_of(span.first)
        query = ChangesAfter(
            revision_of(span.first) - 1 if starts_inside else watch.after,
            subscription.start,
            subscription.end,
            feeds.PAGE_RECORDS_MAX,
            feeds.PAGE_BYTES_MAX,
            subscription.with_previous,
            may_start_compacted=True,
            may_split=True,
            resume=span.first if starts_inside else None,
            last=span.last,
        )
        while query.revision < revision_of(span.last):
            async with self._reading_span:
                page = await self._read(query)
            if page is not None:
                watch.check()
                if events := [
                    encode(change) for change in page.changes if subscription.wants(change)
                ]:
                    yield events
                query = replace(query, revision=page.revision, resume=page.resume)

    def _end(self, watch: Watch, error: Exception) -> None:
        self.remove(watch)
        if isinstance(error, RevisionCompacted):
            watch.on_compacted(error.oldest)
        elif isinstance(error, Refused):
            watch.on_refused(error)
        else:
            if not isinstance(error, ConnectionError):
                _LOG.error("internal error in a watch", exc_info=error)
            watch.abort()

    # ---- periodic checks --------------------------------------------------------------------

    def _is_allowed(self, watch: Watch) -> bool:
        """Return whether ``watch`` may be sent events, and end it if it has lost permission."""
        if watch.checked != self._permission_changes and watch in self._watches:
            watch.checked = self._permission_changes
            try:
                watch.check()
            except Refused as refused:
                self._end(watch, refused)
        return watch in self._watches

    def _set_timer(self) -> None:
        settings = self._settings
        progress_seconds = min(settings.watch_progress_seconds, settings.etcd_progress_seconds)
        if self._timer is not None:
            self._timer.cancel()
        seconds = min(CHECK_SECONDS, progress_seconds / 2)
        self._timer = self._loop.call_later(seconds, self._request_check)

    async def _check(self) -> None:
        """Recheck permissions and the state of the node, and report progress."""
        self._is_check_due = False
        now, status = self._loop.time(), self._driver.status()
        self.revision = max(self.revision, status.revision)
        if now - self._checked_at >= CHECK_SECONDS / 2:  # token files change without notice
            self._checked_at = now
            self._permission_changes += 1
        was_draining, self._was_draining = self._was_draining, status.state is State.DRAINING
        starts_draining = self._was_draining and not was_draining
        is_removed = status.removed or self._settings.is_unlisted()
        self._set_timer()
        unchecked = self._unchecked or list(self._watches)
        self._unchecked = unchecked[CHECKED_WATCHES_MAX:]
        for watch in unchecked[:CHECKED_WATCHES_MAX]:
            await self._pace()
            self._is_allowed(watch)
        if self._is_closing or starts_draining or is_removed or is_isolated(status):
            for watch in list(self._watches):
                await self._pace()
                watch.on_unavailable()
        await self._report_progress(now)

    async def _report_progress(self, now: float) -> None:
        due = [w for w in self._reporting if now - w.progress_at >= (w.progress_seconds or 0)]
        for watch in due:
            await self._pace()
            if self._is_allowed(watch) and watch.feed is not None and watch.is_ready:
                watch.progress_at = now
                watch.send_progress()


class _NoEncoder:
    def encode(self, change: KeyChange, *, with_previous: bool) -> EncodedEvent:
        return EncodedEvent(change.revision, b"")

    def join(self, events: Sequence[EncodedEvent]) -> bytes:
        return b""


_NO_ENCODER: Final = _NoEncoder()


class _Poll(Watch):
    """A long poll, which needs to know only that its key has changed."""

    def __init__(self, key: bytes, position: int) -> None:
        super().__init__(Subscription(key, key + b"\0", _NO_ENCODER), position, Backlog())
        self.changed: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    def _wake(self, revision: int) -> None:
        if not self.changed.done():
            self.changed.set_result(revision)

    @override
    def send(self, events: Sequence[EncodedEvent], joined: bytes, revision: int) -> None:
        self._wake(revision)

    @override
    async def send_pages(self, pages: Pages, revision: int) -> None:
        self._wake(revision)

    @override
    def on_compacted(self, oldest_revision: int) -> None:
        self._wake(oldest_revision)

    @override
    def on_unavailable(self) -> None:
        self._wake(0)

    @override
    def abort(self) -> None:
        self._wake(0)
