"""The hub that serves a node's watches and long polls, for both protocols.

The hub stores no events. A watch has a revision, up to which it has been sent everything, and what
comes next is in the store's history. Watches share the work of reading it: a *feed* is one pass
over the history for any number of watches (`feeds`). A watch is always in one of five states:

     add --------> GATHERED   if it starts far back; waits for others, to share their pass
      |               |
      v               v
     MOVING  <----------------------------------------------------------+
      |  joins the nearest feed that is not ahead of it                 |
      |                                                                 |
      +--> LAGGING  in a feed that reads old changes, page by page -----+  reaches the next feed
      |      ^   |                                                      |
      |      |   +--> HELD  in no feed, until its client has read ------+  the client has read
      | busy |   |
      +--> LIVE -+  in the feed that follows the store

**A slow client.** Suppose that a watch is at revision 100, and its client has left 1 MiB unread.
When revision 101 has an event for it, the hub drops the event and holds the watch (`backlogs`),
which costs nothing while the store moves on to 5,000. Once the client has read, the watch moves to
a lagging feed at 100, and reads 101 again. It may be held and released many more times. When the
feed reaches the live one, the watch is live again. If its next changes are swept first, it ends as
compacted. An HTTP watch that was live is disconnected instead of held; its client resumes it.
A watch is also held if its events do not fit in one batch, and then receives them page by page.

**A slow hub.** If a feed stays behind the store, the watches that cause the work move to a *busy*
lagging feed, so that the others need not wait for them. If a feed still loses ground, the hub is
*overloaded*, and has the node slow the writers. A held watch is in no feed, and slows no writer.

One task runs all feeds, in slices of a millisecond. Only that task moves watches into and out of
feeds, so that no change is missed or repeated. It also runs the periodic checks (`watch_checks`).
"""

import asyncio
import logging
from bisect import bisect_right
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from itertools import chain
from math import inf
from operator import attrgetter, itemgetter
from time import perf_counter
from typing import Final

from raftkv.kv.changes import Changes, ChangesAfter
from raftkv.kv.history import RevisionCompacted
from raftkv.kv.records import revision_of
from raftkv.node.events import Consistency, Stale
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.api.backlogs import Backlogs
from raftkv.server.api.feeds import (
    Behind,
    EncodedEvent,
    Feed,
    Matches,
    Span,
    Topic,
    Watch,
)
from raftkv.server.api.polls import Poll
from raftkv.server.api.problems import OVERLOADED, Refused
from raftkv.server.api.settings import ApiSettings
from raftkv.server.api.watch_checks import WatchChecks
from raftkv.server.driver import Driver, HowToRead
from raftkv.server.metrics import Metrics
from raftkv.server.pacing import Pacer

_LOG: Final = logging.getLogger(__name__)

# How long the hub works before it yields to the event loop.
SLICE_SECONDS: Final = 0.001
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

_revision: Final = attrgetter("revision")


class WatchHub:
    """The watches and long polls of one listener. Not thread-safe."""

    def __init__(self, driver: Driver, metrics: Metrics, settings: ApiSettings) -> None:
        self._driver = driver
        self._metrics = metrics
        self._settings = settings
        self._loop = asyncio.get_running_loop()
        self.store_revision = driver.status().revision
        self._watches: set[Watch] = set()
        self._gathered: list[Watch] = []
        self._moving: list[Watch] = []  # including removed ones, which must leave their feed
        self._lagging: list[Feed] = []
        self._live = Feed(self.store_revision)
        self._backlogs = Backlogs(self)
        self._task: asyncio.Task[None] | None = None
        self._woken = asyncio.Event()
        self._pacer = Pacer()
        self._checks = WatchChecks(self._watches, settings, self.end, self._woken.set)
        self._callbacks: list[Callable[[], None]] = []
        self._steps = 0  # of the lagging feeds
        self._scale = 1  # of pages and slices
        self._warned_at = -inf
        driver.on_revision = self._on_revision
        driver.on_users.append(lambda _: self._checks.on_users())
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
            self._checks.reporting.add(watch)
            watch.progress_at = self._loop.time()
        self._start()
        if self._checks.is_closing:
            watch.on_unavailable()
        if watch.revision > self.store_revision - GATHERED_REVISIONS_MIN:
            self.move(watch)
            return
        if not self._gathered:
            self._loop.call_later(_GATHER_SECONDS, self._gather, 1, _GATHER_ROUNDS_MAX)
        self._gathered.append(watch)

    def remove(self, watch: Watch) -> None:
        """Stop sending events to ``watch``, if it has not been removed yet."""
        if watch in self._watches:
            self._watches.remove(watch)
            self._checks.reporting.discard(watch)
            self.move(watch)

    def end(self, watch: Watch, error: Exception) -> None:
        """Remove ``watch``, and pass it the reason."""
        self.remove(watch)
        if isinstance(error, RevisionCompacted):
            watch.on_compacted(error.oldest)
        elif isinstance(error, Refused):
            watch.on_refused(error)
        else:
            if not isinstance(error, ConnectionError):
                _LOG.error("internal error in a watch", exc_info=error)
            watch.abort()

    def has(self, watch: Watch) -> bool:
        return watch in self._watches

    @asynccontextmanager
    async def poll(self, key: bytes) -> AsyncIterator[asyncio.Future[int]]:
        """Yield a future that is positive once ``key`` may have changed, or 0 if the node stops.

        Only changes after entering the block are detected, so read the key inside it.
        """
        poll = Poll(key, key + b"\0", self.store_revision)
        self.add(poll)
        try:
            yield poll.changed
        finally:
            self.remove(poll)

    async def wait_for_change(self, start: bytes, end: bytes | None, revision: int) -> int | None:
        """Wait until a key in [``start``, ``end``) may have changed after ``revision``.

        Return a revision up to which none has, or None if the node cannot serve.
        """
        poll = Poll(start, end, revision)
        self.add(poll)
        try:
            return poll.unchanged_until if await poll.changed else None
        finally:
            self.remove(poll)

    def between_batches(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` soon, at a time when `live_revision` and `is_current` are valid."""
        self._callbacks.append(callback)
        self._start()
        self._woken.set()

    @property
    def live_revision(self) -> int:
        """The revision that the live feed has reached."""
        return self._live.revision

    def is_current(self, watch: Watch) -> bool:
        """Return whether ``watch`` has been sent its events exactly up to `live_revision`."""
        return watch.feed is self._live and watch.after <= self._live.revision

    def is_overloaded(self) -> bool:
        """Return whether changes are made faster than the hub can send them to ready clients."""
        now = self._loop.time()
        return any(
            feed.seconds_behind(now) >= OVERLOAD_SECONDS
            and not feed.is_catching_up(self.store_revision)
            for feed in self._feeds()
        )

    def is_being_read(self, revision: int, is_live_only: bool = False) -> bool:
        """Return whether a watch needs changes up to ``revision``, and is ready for them."""
        if is_live_only:
            return self._live in self._feeds() and self._live.revision < revision
        readers: Iterable[Feed | Watch] = chain(self._feeds(), self._moving, self._gathered)
        return any(reader.revision < revision for reader in readers)

    def _feeds(self) -> list[Feed]:
        """Return the feeds that have watches."""
        running = (self._live, *self._lagging) if self._watches else ()
        return [feed for feed in running if feed.topics]

    def close(self) -> None:
        """Send all current and future watches elsewhere, because the node is shutting down."""
        self._checks.is_closing = True
        self._checks.request()

    def _on_revision(self, revision: int) -> None:
        self.store_revision = revision
        if self._watches:
            live = self._live
            if live.behind is None:
                live.behind = Behind(self._loop.time(), live.revision, revision)
            self._woken.set()

    def move(self, watch: Watch) -> None:
        """Have the task find a feed for ``watch``."""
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
            self._live, self._lagging = Feed(self.store_revision), []
            self._checks.start(self._driver.status())
            self._task = self._loop.create_task(self._run())

    async def _run(self) -> None:
        try:
            while self._watches or self._moving or self._callbacks:
                await self._woken.wait()
                self._woken.clear()
                self._set_scale()
                self._pacer.restart()
                await self._step()
        except Exception:  # noqa: BLE001 - a bug ends the watches, not the node
            # End all watches: clients could not distinguish a dead feed from an idle store.
            _LOG.critical("internal error in the change feed", exc_info=True)
            watches, self._moving = list(self._watches), []
            self._watches.clear()
            for watch in watches:
                watch.abort()
        finally:
            self._checks.stop()

    async def _step(self) -> None:
        callbacks, self._callbacks = self._callbacks, []
        await self._place_watches()
        await self._advance_live()
        await self._advance_lagging()
        if self._checks.is_due:
            status = self._driver.status()
            self.store_revision = max(self.store_revision, status.revision)
            await self._checks.run(status, self._pacer)
        await self._place_watches()
        for callback in callbacks:
            callback()
            await self._pacer.pace()
        if self._lagging or self._moving or self._live.revision < self.store_revision:
            self._woken.set()

    def _set_scale(self) -> None:
        self._scale = _OVERLOAD_SCALE if self.is_overloaded() else 1
        self._pacer.seconds = self._scale * SLICE_SECONDS
        if self._scale > 1 and self._loop.time() - self._warned_at >= _WARNING_SECONDS:
            self._warned_at = self._loop.time()
            _LOG.warning("slowing writes, because changes are made faster than watches are served")

    async def read(self, query: ChangesAfter) -> Changes | None:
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
        for watch in sorted(moving, key=_revision):
            if watch.feed is not None:
                watch.feed.remove(watch)
            if watch not in self._watches:
                pass
            elif watch.revision < self._live.revision:
                self._lagging_feed(watch).add(watch)
            elif self._live.cursor is not None:
                self._moving.append(watch)
            elif watch.is_ready or watch.may_fall_behind:
                watch.is_busy = False
                self._live.add(watch)
            else:
                self._backlogs.hold(watch, 0)
            await self._pacer.pace()

    def _lagging_feed(self, watch: Watch) -> Feed:
        revision = watch.revision
        near = [
            feed
            for feed in self._lagging
            if revision - SHARED_REVISIONS_MAX <= feed.revision <= revision
            and feed.cursor is None
            and feed.is_busy == watch.is_busy
        ]
        if near:
            return max(near, key=_revision)
        feed = Feed(revision, is_busy=watch.is_busy)
        feed.behind = Behind(self._loop.time(), revision, self.store_revision)
        self._lagging.append(feed)
        return feed

    async def _advance_live(self) -> None:
        live = self._live
        if not live.topics:
            live.end_batch(self.store_revision)
        if live.revision >= self.store_revision:
            live.behind = None
            return
        started_at = self._loop.time()
        seconds = await self._advance(live, revisions_min=0)
        if live.cursor is None and live.behind is not None:
            self._metrics.watch_lag_seconds.observe(live.seconds_behind(self._loop.time()))
        if live.revision >= self.store_revision:
            live.behind = None
        elif seconds:  # only the changes that were made during this step remain
            live.behind = Behind(started_at, live.revision, self.store_revision)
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
            feed = min(lagging, key=_revision) if self._steps % 2 else lagging[0]
            feed.skip_to_oldest_watch()
        before = feed.revision
        await self._advance(feed, revisions_min=BATCH_REVISIONS_MIN)
        lagging.remove(feed)
        has_reached = feed.revision >= self._live.revision or any(
            before <= other.revision <= feed.revision and other.is_busy == feed.is_busy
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
            page = await self.read(feed.next_page(self._scale))
        except RevisionCompacted as compacted:
            await self._on_compacted(feed, compacted.oldest)
            return 0.0
        if page is None:
            return 0.0
        started_at = perf_counter()
        self._pacer.restart()
        for change, at in zip(page.changes, page.positions, strict=True):
            feed.collect(change, at, is_kept=is_kept)
            await self._pacer.pace()
        is_newest = page.revision == page.store_revision
        is_late = not is_newest and feed.seconds_behind(self._loop.time()) >= SPLIT_SECONDS
        batch = feed.batch
        if page.resume or page.revision < min(feed.revision + revisions_min, page.store_revision):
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
                await self._pacer.pace()

    async def _deliver(self, feed: Feed, topic: Topic, matches: Matches, page: Changes) -> None:
        """Send the events of a batch, whose last page is ``page``, to the watches of a topic."""
        is_live, last_revision = feed is self._live, revision_of(matches.last)
        # As in etcd, past events are sent with the store's revision.
        revision = page.revision if is_live else page.store_revision
        skipped, joined = -1, b""
        events: list[EncodedEvent] = []
        for watch in list(topic.watches):
            await self._pacer.pace()
            if watch.after >= last_revision or not self._checks.is_allowed(watch):
                continue
            if matches.events is None:
                self._backlogs.hold(
                    watch, Span(matches.first, matches.last, page.revision, revision)
                )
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
                    self._backlogs.hold(watch, len(joined))
            elif watch.may_fall_behind or not is_live:
                self._backlogs.hold(watch, len(joined))
            else:
                self._metrics.watches_cut.inc()
                self.remove(watch)
                watch.abort()

    async def _on_compacted(self, feed: Feed, oldest: int) -> None:
        """End the watches that need compacted changes. Those ahead of ``feed`` try again."""
        for watch in feed.watches():
            feed.remove(watch)
            if watch.revision > feed.revision:
                self.move(watch)
            elif watch in self._watches:
                self.remove(watch)
                watch.on_compacted(oldest)
            await self._pacer.pace()
        feed.end_batch(self.store_revision)
