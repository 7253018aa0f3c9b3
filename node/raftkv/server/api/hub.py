"""The hub, which decides what a node's watches are sent. It does no I/O: see `watches` for that.

The hub stores no events. A watch has a revision, up to which it has been sent everything, and what
comes next is in the store's history. Watches share the work of reading it: a *feed* is one pass
over the history for any number of watches (`feeds`). `TRANSITIONS` lists the states of a watch.

**A slow client.** Suppose that a watch is at revision 100, and its client has left 1 MiB unread.
When revision 101 has an event for it, the hub drops the event and holds the watch (see `Backlog`),
which costs nothing while the store moves on to 5,000. Once the client has read, the watch moves to
a lagging feed at 100, and reads 101 again. It may be held and released many more times. When the
feed reaches the live one, the watch is live again. If its next changes are swept first, it ends as
compacted. An HTTP watch that was live is disconnected instead of held; its client resumes it.
A watch is also held if its events do not fit in one batch, and then receives them page by page.

**A slow hub.** If a feed stays behind the store, the watches that cause the work move to a *busy*
lagging feed, so that the others need not wait for them. If a feed still loses ground, the hub is
*overloaded*, and has the node slow the writers. A held watch is in no feed, and slows no writer.

One generator, `Hub._work`, runs all feeds in slices of a millisecond. It yields what it waits for:
a page of changes, or a pause. Only it moves watches into and out of feeds, so that no change is
missed or repeated. About once a second, it also checks permissions and reports progress.
"""

from bisect import bisect_right
from collections.abc import Callable, Generator, Iterable
from enum import Enum, auto
from functools import partial
from itertools import chain
from operator import attrgetter, itemgetter
from typing import Any, Final, NamedTuple

from raftkv.kv.changes import Changes, ChangesAfter
from raftkv.kv.records import revision_of
from raftkv.kv.store import SliceSummary
from raftkv.node.events import AwaitWatches, Stale
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.api.feeds import Behind, EncodedEvent, Feed, Span, Watch
from raftkv.server.problems import Refused

# How long the hub works before it pauses.
SLICE_SECONDS: Final = 0.001
# A lagging feed batches at least this many revisions, whatever their size. etcd batches 1,000.
BATCH_REVISIONS_MIN: Final = 16
# A watch shares a feed that is at most this many revisions behind it.
SHARED_REVISIONS_MAX: Final = 10_000
_PAUSE_SECONDS_MAX: Final = 0.02
# A feed that has been behind the store for this long passes its busy watches to another feed.
SPLIT_SECONDS: Final = 0.1
# A feed that has been behind for this long, and is not catching up, overloads the hub. Writers are
# then slowed, and the hub takes more of the event loop: its pages and slices grow by this factor.
OVERLOAD_SECONDS: Final = 0.5
_OVERLOAD_SCALE: Final = 8
# After a compaction, the node's next entry may be a sweep, which would cancel the watches that have
# not read the compacted changes. So it waits, and longer for live watches: they have missed
# nothing, but a large revision takes a while to pass, even for a watch that matches none of it.
_AWAIT_LAGGING: Final = AwaitWatches(seconds=1.0)
_AWAIT_LIVE: Final = AwaitWatches(seconds=5.0)
_AWAIT_NONE: Final = AwaitWatches(seconds=0.0)
# Each periodic check covers the permissions of this many watches, so that idle ones cost little.
CHECKED_WATCHES_MAX: Final = 2000
RETRY_SECONDS: Final = 0.05  # after a failed read


class State(Enum):
    MOVING = auto()  # is new, or about to join the nearest feed that is not ahead of it
    LIVE = auto()  # in the feed that follows the store
    LAGGING = auto()  # in a feed that reads old changes, page by page
    HELD = auto()  # in no feed, until its client has read


#: The states that a watch can enter next. It can also end in any state, and the hub forgets it.
TRANSITIONS: Final = {
    State.MOVING: (State.LIVE, State.LAGGING, State.HELD),
    # To LAGGING if it is busy. To MOVING if its feed has reached the next one, or was swept away.
    State.LIVE: (State.HELD, State.LAGGING, State.MOVING),
    State.LAGGING: (State.HELD, State.LAGGING, State.MOVING),
    State.HELD: (State.MOVING,),
}

#: Yields a query and receives its result, or yields the seconds to pause, or None until `_wake`.
_Work = Generator[ChangesAfter | float | None, Any]

_revision: Final = attrgetter("revision")


class Host(NamedTuple):
    """What the hub needs from the server or the simulation. Events go to each `Watch` itself."""

    clock: Callable[[], float]
    call_later: Callable[[float, Callable[[], None]], object]
    read: Callable[[ChangesAfter], None]  # has the node run a query, and calls `Hub.resume`
    post: Callable[[AwaitWatches], None]  # passes an event to the node's next turn
    must_send_elsewhere: Callable[[], bool]  # whether clients should continue on another node
    record_lag: Callable[[float], None]  # how long a change took to reach the live watches
    check_seconds: float  # the interval of the periodic check


class Hub:
    """The watches of one node."""

    def __init__(self, host: Host, revision: int) -> None:
        self._host, self.clock = host, host.clock
        self.store_revision = revision
        self._last_slice = SliceSummary()  # it ended at `store_revision`
        self._last_compaction = 0
        self.states: dict[Watch, State] = {}
        self._has_check_timer = self._is_check_due = False
        self._permission_changes = 0  # incremented whenever permissions may have changed
        self._callbacks: list[Callable[[], None]] = []
        self._compacted = 0  # the revision of a compaction, while the node may wait for watches
        self._awaited = _AWAIT_NONE
        self._steps = 0  # of the lagging feeds
        self._scale = 1  # of pages and slices
        self._slice_ends_at = 0.0
        self.reset()

    def reset(self) -> None:
        """Abort all watches, and start again without any."""
        watches, self.states = self.states, {}
        self._moving: list[Watch] = []  # including ended ones, which must leave their feed
        self._unchecked: list[Watch] = []  # the rest of a round of permission checks
        self._reporting: dict[Watch, None] = {}  # the watches that want progress reports
        self._live = Feed(self.store_revision)
        self._lagging: list[Feed] = []
        self._worker, self._is_idle = self._work(), True
        for watch in watches:
            watch.abort()

    # ---- inputs -------------------------------------------------------------------------------

    def add(self, watch: Watch) -> None:
        """Start sending events to ``watch``."""
        if self._has_missed_nothing(watch):
            watch.after = self.store_revision
        self.states[watch] = State.MOVING
        self._moving.append(watch)
        self._wake()
        if watch.progress_seconds is not None:
            self._reporting[watch] = None
            watch.progress_at = self.clock()
        if not self._has_check_timer:
            self._has_check_timer = True
            self._host.call_later(self._host.check_seconds, self._on_check_timer)

    def _has_missed_nothing(self, watch: Watch) -> bool:
        """Return whether a new watch is behind only by changes to other keys, in the last slice.

        etcd's locks watch from the revision that they have just read, and so need no lagging feed.
        """
        last, start, end = self._last_slice, watch.subscription.start, watch.subscription.end
        oldest = max(last.after_revision, self._last_compaction)
        if last.keys is None or not oldest <= watch.after < self.store_revision:
            return False
        return not any(start <= key and (end is None or key < end) for key in last.keys)

    def remove(self, watch: Watch) -> None:
        """Stop sending events to ``watch``, if it has not been removed yet."""
        if self.states.pop(watch, None) is not None:
            self._reporting.pop(watch, None)
            self._moving.append(watch)
            self._wake()

    def release(self, watch: Watch) -> None:
        """Find a new feed for ``watch``. Outside of the hub, call this only for a held one."""
        self._enter(State.MOVING, watch)
        self._wake()

    def on_revision(self, revision: int, last_slice: SliceSummary) -> None:
        self.store_revision, self._last_slice, live = revision, last_slice, self._live
        if not self.states:
            if self._is_idle:
                live.revision = revision
        elif self._is_idle and not self._compacted and live.can_skip(last_slice):
            live.revision = revision
            self._host.record_lag(0.0)
        else:
            if live.behind is None:
                live.behind = Behind(self.clock(), live.revision, revision)
            self._wake()

    def on_compaction(self, revision: int) -> None:
        self._compacted = self._last_compaction = revision
        self._report_compacted_reads()

    def on_tick(self) -> bool:
        """Return whether changes are made faster than the hub can send them to ready clients."""
        is_overloaded = False
        for feed in (self._live, *self._lagging) if self.states else ():
            if feed.topics and feed.seconds_behind(self.clock()) >= OVERLOAD_SECONDS:
                is_overloaded |= not feed.is_catching_up(self.store_revision)
        self._scale = _OVERLOAD_SCALE if is_overloaded else 1
        return is_overloaded

    def check_soon(self) -> None:
        """Check the watches, because their permissions or the node's state may have changed."""
        self._permission_changes += 1
        self._is_check_due = True
        self._wake()

    def between_batches(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` soon, at a time when `live_revision` and `is_current` are valid."""
        self._callbacks.append(callback)
        self._wake()

    @property
    def live_revision(self) -> int:
        """The revision that the live feed has reached."""
        return self._live.revision

    def is_current(self, watch: Watch) -> bool:
        """Return whether ``watch`` has been sent its events exactly up to `live_revision`."""
        return watch.feed is self._live and watch.after <= self._live.revision

    def resume(self, result: object = None) -> None:
        """Work for one slice. ``result`` is that of the last read, if the hub waits for one."""
        self._slice_ends_at = self.clock() + self._scale * SLICE_SECONDS
        wanted = self._worker.send(result)
        if wanted is None:
            self._is_idle = True
        elif isinstance(wanted, ChangesAfter):
            self._host.read(wanted)
        else:
            self._host.call_later(wanted, self.resume)

    def _wake(self) -> None:
        if self._is_idle:
            self._is_idle = False
            self._host.call_later(0.0, self.resume)

    def _on_check_timer(self) -> None:
        self._has_check_timer = bool(self.states)
        if self.states:
            self._host.call_later(self._host.check_seconds, self._on_check_timer)
        self.check_soon()  # token files change without notice

    # ---- the work -----------------------------------------------------------------------------

    def _work(self) -> _Work:
        live = self._live
        while True:
            callbacks, self._callbacks = self._callbacks, []
            if self._moving:
                yield from self._place_watches()
            yield from self._advance_live()
            if self._lagging:
                yield from self._advance_lagging()
            if self._is_check_due:
                yield from self._check()
            if self._compacted:
                self._report_compacted_reads()
            if callbacks:
                yield from self._place_watches()
                yield from self._each(lambda callback: callback(), callbacks)
            has_work = self._moving or self._lagging or self._callbacks or self._is_check_due
            if not has_work and live.revision >= self.store_revision:
                yield None
            elif self.clock() >= self._slice_ends_at:
                yield 0.0

    def _each(self, action: Callable[..., object], *columns: Iterable[Any]) -> _Work:
        """Call ``action`` as `map` does, and pause whenever the slice is used up."""
        for _ in map(action, *columns, strict=False):
            if self.clock() >= self._slice_ends_at:
                yield 0.0

    def _enter(self, state: State, watch: Watch, feed: Feed | None = None) -> None:
        """Take ``watch`` out of its feed. Unless it has ended, put it in ``state`` and ``feed``."""
        if watch.feed is not None:
            watch.feed.remove(watch)
        if (before := self.states.get(watch)) is not None:
            assert state in TRANSITIONS[before], f"a watch went from {before} to {state}"
            self.states[watch] = state
            if feed is not None:
                feed.add(watch)
            elif state is State.MOVING:
                self._moving.append(watch)

    def _place_watches(self) -> _Work:
        moving = sorted(self._moving, key=_revision)
        yield from self._each(self._place, moving)
        del self._moving[: len(moving)]

    def _place(self, watch: Watch) -> None:
        """Add a moving watch to the nearest feed behind it. An ended one only leaves its feed."""
        if watch not in self.states:
            self._enter(State.MOVING, watch)
        elif watch.revision < self._live.revision:
            self._join_lagging(watch)
        elif self._live.cursor is not None:
            self._moving.append(watch)
        elif watch.may_fall_behind or watch.is_ready:
            watch.is_busy = False
            self._enter(State.LIVE, watch, self._live)
        else:
            self._hold(watch, 0)

    def _join_lagging(self, watch: Watch) -> None:
        revision = watch.revision
        near = [
            feed
            for feed in self._lagging
            if revision - SHARED_REVISIONS_MAX <= feed.revision <= revision
            and feed.cursor is None
            and feed.is_busy == watch.is_busy
        ]
        if not near:
            near = [Feed(revision, is_busy=watch.is_busy)]
            near[0].behind = Behind(self.clock(), revision, self.store_revision)
            self._lagging += near
        self._enter(State.LAGGING, watch, max(near, key=_revision))

    def _hold(self, watch: Watch, pending: Span | int) -> None:
        self._enter(State.HELD, watch)
        watch.on_held(pending)

    def _advance_live(self) -> _Work:
        live, seconds, started_at = self._live, 0.0, self.clock()
        if not live.topics:
            live.end_batch(self.store_revision)
        if live.revision < self.store_revision:
            seconds = yield from self._advance(live, revisions_min=0)
            if live.cursor is None and live.behind is not None:
                self._host.record_lag(live.seconds_behind(self.clock()))
        if live.revision >= self.store_revision:
            live.behind = None
        elif seconds:  # only the changes that were made during this step remain
            live.behind = Behind(started_at, live.revision, self.store_revision)
        if seconds > 2 * SLICE_SECONDS:
            # After a large fan-out, leave the loop to the writers. Their changes share a batch.
            yield min(seconds, _PAUSE_SECONDS_MAX)

    def _advance_lagging(self) -> _Work:
        """Advance one lagging feed by a page, and merge it into any feed that it reaches."""
        lagging = self._lagging = [feed for feed in self._lagging if feed.topics]
        if not lagging:
            return
        # One batch is collected at a time. Every other batch goes to the feed that is furthest
        # behind, so that it reaches the others.
        self._steps += 1
        feed = next((feed for feed in lagging if feed.cursor is not None), None)
        if feed is None:
            feed = min(lagging, key=_revision) if self._steps % 2 else lagging[0]
        before = feed.revision
        yield from self._advance(feed, revisions_min=BATCH_REVISIONS_MIN)
        lagging.remove(feed)
        has_reached = feed.revision >= self._live.revision or any(
            before <= other.revision <= feed.revision and other.is_busy == feed.is_busy
            for other in lagging
        )
        if has_reached and feed.cursor is None:
            yield from self._each(self.release, feed.watches())
        else:
            lagging.append(feed)

    def _advance(self, feed: Feed, *, revisions_min: int) -> Generator[Any, Any, float]:
        """Add a page to the feed's batch, and deliver that if it is complete.

        Return how long it took to deliver the store's newest changes, or 0 if there are more.
        """
        collect = partial(feed.collect, is_kept=not feed.is_full)
        result = yield feed.next_page(self._scale)
        if isinstance(result, Failure):
            if result.code is FailureCode.COMPACTED:
                yield from self._each(partial(self._on_swept, feed, result), feed.watches())
                feed.end_batch(self.store_revision)
            else:
                yield RETRY_SECONDS
            return 0.0
        page = result.found if isinstance(result, Stale) else result
        assert isinstance(page, Changes)
        started_at = self.clock()
        yield from self._each(collect, page.changes, page.positions)
        is_newest = page.revision == page.store_revision
        is_late = not is_newest and feed.seconds_behind(self.clock()) >= SPLIT_SECONDS
        batch = feed.batch
        if page.resume or page.revision < min(feed.revision + revisions_min, page.store_revision):
            feed.cursor = page.revision, page.resume
        else:
            yield from self._deliver(feed, page)
            feed.end_batch(page.revision)
        if is_late and not feed.is_busy:
            busy = [w for topic, found in batch.items() if found.are_many for w in topic.watches]
            yield from self._each(self._move_busy, busy)
        return self.clock() - started_at if is_newest else 0.0

    def _move_busy(self, watch: Watch) -> None:
        watch.is_busy = True
        self._join_lagging(watch)

    def _on_swept(self, feed: Feed, failure: Failure, watch: Watch) -> None:
        """End a watch that needs changes that are gone. One that is ahead of ``feed`` moves on."""
        if watch.revision > feed.revision:
            self.release(watch)
        else:
            feed.remove(watch)
            if watch in self.states:
                self.remove(watch)
                watch.on_compacted(failure.revision)

    def _deliver(self, feed: Feed, page: Changes) -> _Work:
        """Send the events of the feed's batch, whose last page is ``page``."""
        is_live = feed is self._live
        events: list[EncodedEvent] = []
        for topic, matches in feed.batch.items():
            last_revision, skipped, joined = revision_of(matches.last), -1, b""
            for watch in list(topic.watches):
                if self.clock() >= self._slice_ends_at:
                    yield 0.0
                if watch.after >= last_revision or not self._is_allowed(watch):
                    continue
                if matches.events is None:
                    self._hold(watch, Span(matches.first, matches.last, page.revision))
                    continue
                # A watch that joined ahead of the feed does not want the first events.
                count = bisect_right(matches.events, watch.after, key=itemgetter(0))
                if count != skipped:
                    skipped, events = count, matches.events[count:]
                    joined = topic.subscription.encoder.join(events)
                is_ready = watch.is_ready
                if is_ready:
                    watch.send(events, joined, page.revision)
                    watch.after = max(watch.after, page.revision)
                    if watch.is_busy and not watch.is_ready:  # do not read more than it can take
                        self._hold(watch, len(joined))
                elif watch.may_fall_behind or not is_live:
                    self._hold(watch, len(joined))
                else:
                    self.remove(watch)
                    watch.on_too_slow()

    def _report_compacted_reads(self) -> None:
        """Tell the node how long it should wait for the watches that read compacted changes."""
        feeds = [feed for feed in (self._live, *self._lagging) if feed.topics]
        readers: Iterable[Feed | Watch] = chain(feeds, self._moving)
        first = next((reader for reader in readers if reader.revision < self._compacted), None)
        if first is None:
            awaited, self._compacted = _AWAIT_NONE, 0
        else:
            awaited = _AWAIT_LIVE if first is self._live else _AWAIT_LAGGING
        if awaited is not self._awaited:
            self._awaited = awaited
            self._host.post(awaited)

    # ---- permissions and progress -------------------------------------------------------------

    def _check(self) -> _Work:
        self._is_check_due = False
        unchecked = (self.states and self._unchecked) or list(self.states)
        self._unchecked = unchecked[CHECKED_WATCHES_MAX:]
        yield from self._each(self._is_allowed, unchecked[:CHECKED_WATCHES_MAX])
        if self._host.must_send_elsewhere():
            yield from self._each(lambda watch: watch.on_unavailable(), list(self.states))
        now = self.clock()
        due = [w for w in self._reporting if now - w.progress_at >= (w.progress_seconds or 0)]
        yield from self._each(partial(self._send_progress, now), due)

    def _send_progress(self, now: float, watch: Watch) -> None:
        if self._is_allowed(watch) and watch.feed is not None and watch.is_ready:
            watch.progress_at = now
            watch.send_progress()

    def _is_allowed(self, watch: Watch) -> bool:
        """Return whether ``watch`` may be sent events, and end it if it has lost permission.

        This precedes every event, but repeats the watch's own check only after `check_soon`.
        """
        if watch.checked != self._permission_changes and watch in self.states:
            watch.checked = self._permission_changes
            try:
                watch.check()
            except Refused as refused:
                self.remove(watch)
                watch.on_refused(refused)
        return watch in self.states
