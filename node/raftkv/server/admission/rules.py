"""Decides which shares wait, continue or are refused. It does no I/O and reads no clock."""

from collections import OrderedDict
from math import inf
from typing import Final

from raftkv.server.admission.fair_queue import FairQueue
from raftkv.server.admission.memory_budget import MemoryBudget
from raftkv.server.admission.state import Lane, Permits, Pool, Queue, Refusal, ShareState

#: A request or a response of this size costs no more than the connection that carries it.
SMALL_BYTES: Final = 64 << 10
#: The grant of a read that has a permit: one page, as items and encoded.
READ_BYTES: Final = 1 << 20
#: A list of up to this many pages is short.
SHORT_PAGES: Final = 16
#: How often `Admission.tick` must be called while requests wait.
TICK_SECONDS: Final = 0.05

_READ_PERMITS: Final = 2  # a third would only make the first two slower
_LIST_SIZES: Final = 8  # the last is for all lists of more than 1,024 pages
_TURNS_FOR_NEWEST: Final = 4  # after a failure; the next turn of the rotation may be wasted again
_FAVOR_SECONDS: Final = 0.25  # how long a favored list may wait for its client between two pages
_WRITE_PERMITS_BYTES: Final = 6 << 20  # enough to fill the entries on their way to the followers
_QUORUM_SECONDS: Final = 0.25  # a write that takes longer without a backlog is not using the CPU
# A client that needs longer than this for its upload is slow, and one that is silent has stalled.
_SLOW_SECONDS: Final = 2.0
# But a program may pause between the pages of a stream. And on a slow link, a large value fills the
# socket's buffer, which hides its progress for a while.
_PAUSE_SECONDS: Final = 30.0


class Admission:
    def __init__(self, budget: MemoryBudget) -> None:
        self.budget = budget
        self._write_permits = Permits(inf)
        self._short_lists, self._long_lists = Pool(_SLOW_SECONDS), Pool(_SLOW_SECONDS)
        self._uploads, self._slow_uploads = Pool(_SLOW_SECONDS), Pool(_SLOW_SECONDS)
        self._streams = Pool(_PAUSE_SECONDS)
        # For results of one page, such as single values: up to 256 KiB, up to 512 KiB, and more.
        self._pages = [Pool(_SLOW_SECONDS), Pool(_SLOW_SECONDS), Pool(_PAUSE_SECONDS)]
        by_size = [Permits(SHORT_PAGES << size) for size in range(_LIST_SIZES)]
        read_pools = [self._short_lists, self._long_lists, self._streams, *self._pages]
        self.reads = Lane("large reads", by_size, read_pools)
        self.writes = Lane(
            "large writes", [self._write_permits], [self._uploads, self._slow_uploads]
        )
        # Empty unless another share exceeds the budget.
        self._for_growth = OrderedDict[ShareState, None]()
        # Exactly the shares that are in a queue, in the order in which they have entered it.
        self._waiting_since: dict[ShareState, float] = {}
        # The requests that wait for their clients, and when those last sent or read anything.
        self._progress_at: dict[ShareState, float] = {}
        self._started_writes: set[ShareState] = set()
        self._has_backlog, self._backlog_at = False, -inf  # as of the last tick

    @property
    def needs_ticks(self) -> bool:
        return bool(self._waiting_since)

    # ---- what a request calls ---------------------------------------------------------------

    def mark_stream(self, share: ShareState) -> None:
        """Declare that a new read sends its pages as the client takes them."""
        self.budget.transfer(share, self._streams)

    def expect_pages(self, share: ShareState, pages: float) -> None:
        """Declare the size of a read that neither has a permit nor waits."""
        by_size = self.reads.permits
        share.permits = next((each for each in by_size if pages <= each.pages_max), by_size[-1])
        if pages > SHORT_PAGES and share.pool is self._short_lists and not share.is_granted:
            self.budget.transfer(share, self._long_lists)

    def continue_list(self, share: ShareState, cursor: str) -> bool:
        """Declare that a new read continues a list. Return whether that list is favored."""
        share.is_continuation = True
        for permits in self.reads.permits:
            last = permits.favored
            if last and (last.client.host, last.next_cursor) == (share.client.host, cursor):
                self.expect_pages(share, permits.pages_max)
                permits.favored, share.has_overtaken = share, True
                return True
        return False

    def is_slow(self, share: ShareState) -> bool:
        return share.pool is self._slow_uploads

    def receive(self, share: ShareState, received_bytes: int, now: float) -> bool:
        """Record how much of an upload has arrived. Return whether more may without a grant."""
        if not (share.is_over or share.has_started):
            share.first_progress_at = min(share.first_progress_at, now)
            self.budget.use(share, received_bytes)
            if share.queue is None:
                self._progress_at[share] = now
            if self.budget.is_used_up():
                self._advance(now)
        if share.is_over or share.is_granted:
            return not share.is_over
        must_queue = share.lane.waiting_count or self.budget.is_greedy(share.client)
        return not must_queue and self.budget.has_spare(0)

    def ask_for_memory(self, share: ShareState, size_bytes: int, now: float) -> bool:
        """Return whether the request may hold ``size_bytes`` in all. If not, it waits for that."""
        is_more = size_bytes > max(share.reserved_bytes, SMALL_BYTES)
        if is_more and share.queue is None and not share.is_over:
            share.wanted_bytes = size_bytes
            if not share.is_granted:
                # On a node with a backlog, every upload arrives slowly.
                seconds = (now - share.first_progress_at) * size_bytes / max(share.used_bytes, 1)
                if seconds > _SLOW_SECONDS and not self._has_backlog:
                    self.budget.transfer(share, self._slow_uploads)
                elif share.pool is self._short_lists:
                    size = min(size_bytes // (4 * SMALL_BYTES), len(self._pages) - 1)
                    self.budget.transfer(share, self._pages[size])
                self._wait(share, share.pool.queue, now, wants_permit=False)
            elif not self.budget.try_to_grow(share, size_bytes):
                self._wait(share, self._for_growth, now, wants_permit=False)
            self._advance(now)
        return share.queue is None and not share.is_over

    def ask_for_permit(self, share: ShareState, now: float) -> bool:
        """Return whether a write may start, or a read may read one page. If not, it waits."""
        if share.wants_permit or share.is_over:
            return False
        if share.lane is self.reads and share.has_started:
            share.pages_left -= 1
            if share.pages_left <= 0:  # its size was unknown, or its values grow larger
                share.permits.running.pop(share, None)
                self.expect_pages(share, 2 * share.permits.pages_max)
        permits = share.permits
        must_yield = (permits.resuming or permits.favored) and share is not permits.favored
        if not share.has_permit or share.pages_left <= 0 or must_yield:
            queue = permits.resuming if share.pages_left > 0 else permits.queue
            self._wait(share, queue, now, wants_permit=True)
            self._advance(now)
        return share.has_permit

    def wait_for_client(self, share: ShareState, unsent_bytes: int, now: float) -> None:
        """Return the permit of a read, which now holds only ``unsent_bytes`` and its cache."""
        if share.is_granted and not share.is_over:
            permits = share.permits
            if share.has_overtaken and permits.favored in (None, share):
                permits.favored = share if share.next_cursor else None
                permits.favored_until = now + _FAVOR_SECONDS
            permits.running.pop(share, None)
            self.budget.shrink(share, unsent_bytes)
            if share.reports_progress:
                self._progress_at[share] = now
            self._advance(now)

    def note_progress(self, share: ShareState, now: float) -> None:
        """Note that the client has read a part of its response."""
        if share in self._progress_at:
            self._progress_at[share] = now

    def close(self, share: ShareState, now: float, *, has_failed: bool = False) -> None:
        """Free all that a request holds or waits for."""
        if (share.held_bytes or share.is_granted) and not share.is_over:
            self._remove(share, now, has_failed=has_failed)
            self._advance(now)

    # ---- the rules that depend on time ------------------------------------------------------

    def tick(self, now: float, *, has_backlog: bool) -> None:
        """Let time pass.

        A node ``has_backlog`` if it is short of CPU time, or holds writes back because of its load.
        Its writes then wait for each other rather than for a quorum, so they keep their permits.
        """
        self._backlog_at = now if has_backlog else self._backlog_at
        # A backlog has short gaps, so it is remembered for a while. But once no request waits, the
        # ticks stop, and nothing would reset it.
        self._has_backlog = now - self._backlog_at < _QUORUM_SECONDS and self.needs_ticks
        for share, since in list(self._waiting_since.items()):
            left_seconds = share.left_seconds - (now - since)
            if left_seconds < share.timeout_seconds / 4:
                if left_seconds < 2 * TICK_SECONDS and not share.has_started:
                    self._refuse(share, Refusal.DEADLINE, now)
                elif isinstance(share.queue, FairQueue):
                    share.queue.demote(share)
        if not self._has_backlog:
            self._return_permits_of_waiting_writes(now)
        self._advance(now)
        self._refuse_stalled(now)

    def _return_permits_of_waiting_writes(self, now: float) -> None:
        """Let more writes start while the running ones only wait for a quorum.

        The node refuses pending writes beyond half of the budget, so this stops at a quarter.
        """
        if sum(each.used_bytes for each in self._started_writes) <= self.budget.size_bytes // 4:
            permits, since = self._write_permits, now - _QUORUM_SECONDS
            permits.running = {share: at for share, at in permits.running.items() if at > since}

    def _refuse_stalled(self, now: float) -> None:
        progress = self._progress_at.items()
        stalled = [share for share, at in progress if now - at > share.pool.stalled_seconds]
        for share in stalled:
            if share is self.budget.overdrawn and self._for_growth:
                self._refuse(share, Refusal.STALLED, now)
                self._advance(now)
        for pool in (*self.reads.pools, *self.writes.pools):
            in_pool = [each for each in stalled if each.pool is pool]
            in_pool.sort(key=lambda each: each.held_bytes)
            stalled_bytes = sum(each.held_bytes for each in in_pool)
            # While the stalled hold at most half of the pool, the others keep its queue moving.
            while in_pool and 2 * stalled_bytes > pool.granted_bytes and self._is_full(pool):
                share = in_pool.pop()
                stalled_bytes -= share.held_bytes
                if not share.is_over:
                    self._refuse(share, Refusal.STALLED, now)
                    self._advance(now)

    def _is_full(self, pool: Pool) -> bool:
        share = self._next_for_memory(pool)
        return share is not None and not self.budget.pool_may_have(share, share.wanted_bytes)

    # ---- serving the queues -----------------------------------------------------------------

    def _advance(self, now: float) -> None:
        """End every wait that can end."""
        for share in list(self._for_growth):
            if self.budget.try_to_grow(share, share.wanted_bytes):
                self._end_wait(share, now)
                share.wake()
        for lane in (self.reads, self.writes):
            if lane.waiting_count:
                for permits in lane.permits:
                    self._give_permits(permits, now)
                for pool in lane.pools:
                    self._give_memory(pool, now)
        while self.budget.ungranted and self.budget.is_used_up():
            newest = self.budget.ungranted.newest_of_busiest_client()
            self._refuse(newest, Refusal.MEMORY, now)

    def _give_permits(self, permits: Permits, now: float) -> None:
        while permits.resuming or permits.queue:
            share = self._next_for_permit(permits, now)
            if share is None:
                return
            is_read = share.lane is self.reads
            if not share.is_granted:
                share.wanted_bytes = READ_BYTES if is_read else share.started_bytes
                if is_read and not self._may_have_memory_now(share):
                    self._wait(share, share.pool.queue, now, wants_permit=True)
                    continue
                self.budget.grant(share, share.wanted_bytes)
            self._end_wait(share, now, is_served=True)
            permits.running[share] = now
            share.has_started = True
            if share.pages_left <= 0:
                share.pages_left = 2 * permits.pages_max  # it may have to read each page twice
            if not is_read:
                self.budget.use(share, share.started_bytes)
                self._started_writes.add(share)
            share.wake()

    def _next_for_permit(self, permits: Permits, now: float) -> ShareState | None:
        """Return the share that may have a permit now. This may use up a turn for the newest."""
        favored, running = permits.favored, permits.running
        if favored is not None and favored not in running:
            if favored.queue is permits.queue:
                return favored
            if now > permits.favored_until:
                favored = permits.favored = None
        share = next(iter(permits.resuming or permits.queue.candidates()))
        if favored is not None:  # between its requests, one other list keeps the CPU busy
            return None if running else share
        if not self._has_permit_for(share):
            return None
        if permits.turns_for_newest and not permits.resuming:
            permits.turns_for_newest -= 1
            # A new request for a later page may belong to an old list.
            newest_first = (x for x in reversed(self._waiting_since) if x.queue is permits.queue)
            share = min(newest_first, key=lambda each: each.is_continuation)
            share.has_overtaken = True
        return share

    def _has_permit_for(self, share: ShareState) -> bool:
        running = share.permits.running
        if share.lane is self.reads:
            return len(running) < _READ_PERMITS
        running_bytes = sum(each.used_bytes for each in running)
        return not running or running_bytes + share.started_bytes <= _WRITE_PERMITS_BYTES

    def _may_have_memory_now(self, share: ShareState) -> bool:
        return (
            self._next_for_memory(share.pool) is None
            and self.budget.connection_may_have_more(share)
            and self.budget.pool_may_have(share, share.wanted_bytes)
        )

    def _next_for_memory(self, pool: Pool) -> ShareState | None:
        return next(filter(self.budget.connection_may_have_more, pool.queue.candidates()), None)

    def _give_memory(self, pool: Pool, now: float) -> None:
        while pool.queue and (share := self._next_for_memory(pool)):
            if pool is self._uploads and self._has_enough_uploads(share):
                return
            if not self.budget.pool_may_have(share, share.wanted_bytes):
                return
            self.budget.grant(share, share.wanted_bytes)
            if share.wants_permit:
                self._wait(share, share.permits.queue, now, wants_permit=True)
                self._give_permits(share.permits, now)
                continue
            self._end_wait(share, now, is_served=True)
            if share.lane is self.writes:
                self._progress_at[share] = now
            share.wake()

    def _has_enough_uploads(self, share: ShareState) -> bool:
        """Return whether the upload of ``share`` should wait although there may be memory for it.

        While the node is the bottleneck, more uploads would only hold memory and grow old. But
        later writes that needed no grant must not overtake this one forever.
        """
        permits = self._write_permits
        is_busy = bool(permits.running) and self._has_backlog
        if following := next(permits.queue.candidates(), None):
            is_busy = following.is_granted or following.first_progress_at < share.first_progress_at
        return is_busy and share.pool.granted_bytes + share.wanted_bytes > _WRITE_PERMITS_BYTES

    # ---- entering and leaving the queues ----------------------------------------------------

    def _wait(self, share: ShareState, queue: Queue, now: float, *, wants_permit: bool) -> None:
        self._end_wait(share, now, is_served=True)
        share.permits.running.pop(share, None)
        self._progress_at.pop(share, None)
        if isinstance(queue, FairQueue):
            queue.add(share)
        else:
            queue[share] = None
        share.queue, share.wants_permit, self._waiting_since[share] = queue, wants_permit, now
        share.lane.waiting_count += 1
        self.budget.use(share, share.used_bytes)  # even a read without data holds some memory

    def _end_wait(self, share: ShareState, now: float, *, is_served: bool = False) -> None:
        queue, share.queue, share.wants_permit = share.queue, None, False
        if queue is None:
            return
        if not isinstance(queue, FairQueue):
            del queue[share]
        elif is_served:
            queue.serve(share)
        else:
            queue.remove(share)
        seconds = now - self._waiting_since.pop(share)
        share.waited_seconds += seconds
        share.lane.waited_seconds += seconds
        share.lane.waiting_count -= 1

    def _refuse(self, share: ShareState, refusal: Refusal, now: float) -> None:
        self._remove(share, now, has_failed=True)
        share.refusal = refusal
        share.lane.refused_count += 1
        share.wake()

    def _remove(self, share: ShareState, now: float, *, has_failed: bool) -> None:
        permits, was_midway = share.permits, share.has_started or share.is_continuation
        if share is permits.favored and has_failed:
            permits.favored = None
        # If the newest could pass turns to each other, the rotation might never advance.
        if has_failed and was_midway and share.lane is self.reads and not share.has_overtaken:
            permits.turns_for_newest = _TURNS_FOR_NEWEST
        self._end_wait(share, now)
        self.budget.release(share)
        share.permits.running.pop(share, None)
        self._progress_at.pop(share, None)
        self._started_writes.discard(share)
