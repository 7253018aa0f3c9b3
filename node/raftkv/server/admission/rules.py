"""Decides which shares wait, continue or are refused. It does no I/O and reads no clock."""

from collections import OrderedDict
from math import inf
from typing import Final, cast

from raftkv.server.admission.fair_queue import FairQueue
from raftkv.server.admission.memory_budget import MemoryBudget
from raftkv.server.admission.state import Lane, Permits, Pool, Queue, Refusal, Ticket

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
        self._for_growth = OrderedDict[Ticket, None]()
        self._waiting_since: dict[Ticket, float] = {}
        # The requests that wait for their clients, and when those last sent or read anything.
        self._heard_at: dict[Ticket, float] = {}
        self._started_writes: set[Ticket] = set()
        self._has_backlog, self._backlog_at = False, -inf  # as of the last tick

    @property
    def needs_ticks(self) -> bool:
        return bool(self._waiting_since)

    # ---- what a request calls ---------------------------------------------------------------

    def mark_stream(self, ticket: Ticket) -> None:
        """Declare that a new read sends its pages as the client takes them."""
        self.budget.transfer(ticket, self._streams)

    def expect_pages(self, ticket: Ticket, pages: float) -> None:
        """Declare the size of a read that neither has a permit nor waits."""
        by_size = self.reads.permits
        ticket.permits = next((each for each in by_size if pages <= each.pages_max), by_size[-1])
        if pages > SHORT_PAGES and ticket.pool is self._short_lists and not ticket.is_granted:
            self.budget.transfer(ticket, self._long_lists)

    def is_slow(self, ticket: Ticket) -> bool:
        return ticket.pool is self._slow_uploads

    def receive(self, ticket: Ticket, received_bytes: int, now: float) -> bool:
        """Record how much of an upload has arrived. Return whether more may without a grant."""
        if not (ticket.is_over or ticket.has_started):
            ticket.first_heard_at = min(ticket.first_heard_at, now)
            self.budget.use(ticket, received_bytes)
            if ticket.queue is None:
                self._heard_at[ticket] = now
            if self.budget.is_used_up():
                self._advance(now)
        if ticket.is_over or ticket.is_granted:
            return not ticket.is_over
        must_queue = ticket.lane.waiting_count or self.budget.is_greedy(ticket.client)
        return not must_queue and self.budget.has_spare(0)

    def ask_for_memory(self, ticket: Ticket, size_bytes: int, now: float) -> bool:
        """Return whether the request may hold ``size_bytes`` in all. If not, it waits for that."""
        is_more = size_bytes > max(ticket.reserved_bytes, SMALL_BYTES)
        if is_more and ticket.queue is None and not ticket.is_over:
            ticket.wanted_bytes = size_bytes
            if not ticket.is_granted:
                # On a node with a backlog, every upload arrives slowly.
                seconds = (now - ticket.first_heard_at) * size_bytes / max(ticket.used_bytes, 1)
                if seconds > _SLOW_SECONDS and not self._has_backlog:
                    self.budget.transfer(ticket, self._slow_uploads)
                elif ticket.pool is self._short_lists:
                    size = min(size_bytes // (4 * SMALL_BYTES), len(self._pages) - 1)
                    self.budget.transfer(ticket, self._pages[size])
                self._wait(ticket, ticket.pool.queue, now, wants_permit=False)
            elif not self.budget.try_to_grow(ticket, size_bytes):
                self._wait(ticket, self._for_growth, now, wants_permit=False)
            self._advance(now)
        return ticket.queue is None and not ticket.is_over

    def ask_for_permit(self, ticket: Ticket, now: float) -> bool:
        """Return whether a write may start, or a read may read one page. If not, it waits."""
        if ticket.wants_permit or ticket.is_over:
            return False
        if ticket.lane is self.reads and ticket.has_started:
            ticket.pages_left -= 1
            if ticket.pages_left <= 0:  # its size was unknown, or its values grow larger
                ticket.permits.running.pop(ticket, None)
                self.expect_pages(ticket, 2 * ticket.permits.pages_max)
        permits = ticket.permits
        if not ticket.has_permit or ticket.pages_left <= 0 or permits.resuming:
            queue = permits.resuming if ticket.pages_left > 0 else permits.queue
            self._wait(ticket, queue, now, wants_permit=True)
            self._advance(now)
        return ticket.has_permit

    def wait_for_client(self, ticket: Ticket, unsent_bytes: int, now: float) -> None:
        """Return the permit of a read, which now holds only ``unsent_bytes`` and its kept data."""
        if ticket.is_granted and not ticket.is_over:
            ticket.permits.running.pop(ticket, None)
            self.budget.shrink(ticket, unsent_bytes)
            if ticket.reports_progress:
                self._heard_at[ticket] = now
            self._advance(now)

    def hear(self, ticket: Ticket, now: float) -> None:
        """Note that the client has read a part of its response."""
        if ticket in self._heard_at:
            self._heard_at[ticket] = now

    def close(self, ticket: Ticket, now: float) -> None:
        """Free all that a request holds or waits for."""
        if (ticket.held_bytes or ticket.is_granted) and not ticket.is_over:
            self._remove(ticket, now)
            self._advance(now)

    # ---- the rules that depend on time ------------------------------------------------------

    def tick(self, now: float, *, has_backlog: bool) -> None:
        """Let time pass.

        A node ``has_backlog`` if it is short of CPU time, or holds writes back because of its load.
        Its writes then wait for each other rather than for a quorum, so they keep their permits.
        """
        self._backlog_at = now if has_backlog else self._backlog_at
        # A backlog has short gaps. And it must not be remembered beyond the last tick.
        self._has_backlog = now - self._backlog_at < _QUORUM_SECONDS and self.needs_ticks
        for ticket, since in list(self._waiting_since.items()):
            left_seconds = ticket.left_seconds - (now - since)
            if left_seconds < ticket.timeout_seconds / 4:
                if left_seconds < 2 * TICK_SECONDS and not ticket.has_started:
                    self._refuse(ticket, Refusal.DEADLINE, now)
                elif isinstance(ticket.queue, FairQueue):
                    ticket.queue.demote(ticket)
        if not self._has_backlog:
            self._return_permits_of_waiting_writes(now)
        self._advance(now)
        self._refuse_stalled(now)

    def _return_permits_of_waiting_writes(self, now: float) -> None:
        """The node refuses pending writes beyond half of the budget, so stay well below that."""
        if sum(each.used_bytes for each in self._started_writes) <= self.budget.size_bytes // 4:
            permits, since = self._write_permits, now - _QUORUM_SECONDS
            permits.running = {ticket: at for ticket, at in permits.running.items() if at > since}

    def _refuse_stalled(self, now: float) -> None:
        heard = self._heard_at.items()
        stalled = [ticket for ticket, at in heard if now - at > ticket.pool.stalled_seconds]
        for ticket in stalled:
            if ticket is self.budget.overdrawn and self._for_growth:
                self._refuse(ticket, Refusal.STALLED, now)
                self._advance(now)
        for pool in (*self.reads.pools, *self.writes.pools):
            holders = [each for each in stalled if each.pool is pool]
            holders.sort(key=lambda each: each.held_bytes)
            stalled_bytes = sum(each.held_bytes for each in holders)
            # If they hold only a minor part, then the others keep the queue moving.
            while holders and 2 * stalled_bytes > pool.granted_bytes and self._is_full(pool):
                ticket = holders.pop()
                stalled_bytes -= ticket.held_bytes
                if not ticket.is_over:
                    self._refuse(ticket, Refusal.STALLED, now)
                    self._advance(now)

    def _is_full(self, pool: Pool) -> bool:
        ticket = self._next_for_memory(pool)
        return ticket is not None and not self.budget.account_may_have(ticket, ticket.wanted_bytes)

    # ---- serving the queues -----------------------------------------------------------------

    def _advance(self, now: float) -> None:
        """End every wait that can end."""
        for ticket in list(self._for_growth):
            if self.budget.try_to_grow(ticket, ticket.wanted_bytes):
                self._end_wait(ticket, now)
                ticket.wake()
        for lane in (self.reads, self.writes):
            if lane.waiting_count:
                for permits in lane.permits:
                    self._give_permits(permits, now)
                for pool in lane.pools:
                    self._give_memory(pool, now)
        while self.budget.ungranted and self.budget.is_used_up():
            newest = cast("Ticket", self.budget.ungranted.newest_of_busiest_client())
            self._refuse(newest, Refusal.MEMORY, now)

    def _give_permits(self, permits: Permits, now: float) -> None:
        while permits.resuming or permits.queue:
            ticket = next(iter(permits.resuming or permits.queue.candidates()))
            if not self._has_permit_for(ticket):
                return
            is_read = ticket.lane is self.reads
            if not ticket.is_granted:
                ticket.wanted_bytes = READ_BYTES if is_read else ticket.started_bytes
                if is_read and not self._may_have_memory_now(ticket):
                    self._wait(ticket, ticket.pool.queue, now, wants_permit=True)
                    continue
                self.budget.grant(ticket, ticket.wanted_bytes)
            self._end_wait(ticket, now, is_served=True)
            permits.running[ticket] = now
            ticket.has_started = True
            if ticket.pages_left <= 0:
                ticket.pages_left = 2 * permits.pages_max  # it may have to read each page twice
            if not is_read:
                self.budget.use(ticket, ticket.started_bytes)
                self._started_writes.add(ticket)
            ticket.wake()

    def _has_permit_for(self, ticket: Ticket) -> bool:
        running = ticket.permits.running
        if ticket.lane is self.reads:
            return len(running) < _READ_PERMITS
        running_bytes = sum(each.used_bytes for each in running)
        return not running or running_bytes + ticket.started_bytes <= _WRITE_PERMITS_BYTES

    def _may_have_memory_now(self, ticket: Ticket) -> bool:
        return (
            self._next_for_memory(ticket.pool) is None
            and self.budget.connection_may_have_more(ticket)
            and self.budget.account_may_have(ticket, ticket.wanted_bytes)
        )

    def _next_for_memory(self, pool: Pool) -> Ticket | None:
        return next(filter(self.budget.connection_may_have_more, pool.queue.candidates()), None)

    def _give_memory(self, pool: Pool, now: float) -> None:
        while pool.queue and (ticket := self._next_for_memory(pool)):
            if pool is self._uploads and self._has_enough_uploads(ticket):
                return
            if not self.budget.account_may_have(ticket, ticket.wanted_bytes):
                return
            self.budget.grant(ticket, ticket.wanted_bytes)
            if ticket.wants_permit:
                self._wait(ticket, ticket.permits.queue, now, wants_permit=True)
                self._give_permits(ticket.permits, now)
                continue
            self._end_wait(ticket, now, is_served=True)
            if ticket.lane is self.writes:
                self._heard_at[ticket] = now
            ticket.wake()

    def _has_enough_uploads(self, ticket: Ticket) -> bool:
        """While the node is the bottleneck, more uploads would only hold memory and grow old.

        But this one must not be overtaken for ever by those that arrived later, without a grant.
        """
        permits = self._write_permits
        is_busy = bool(permits.running) and self._has_backlog
        if following := next(permits.queue.candidates(), None):
            is_busy = following.is_granted or following.first_heard_at < ticket.first_heard_at
        return is_busy and ticket.pool.granted_bytes + ticket.wanted_bytes > _WRITE_PERMITS_BYTES

    # ---- entering and leaving the queues ----------------------------------------------------

    def _wait(self, ticket: Ticket, queue: Queue, now: float, *, wants_permit: bool) -> None:
        self._end_wait(ticket, now, is_served=True)
        ticket.permits.running.pop(ticket, None)
        self._heard_at.pop(ticket, None)
        if isinstance(queue, FairQueue):
            queue.add(ticket)
        else:
            queue[ticket] = None
        ticket.queue, ticket.wants_permit, self._waiting_since[ticket] = queue, wants_permit, now
        ticket.lane.waiting_count += 1
        self.budget.use(ticket, ticket.used_bytes)  # even a read without data holds some memory

    def _end_wait(self, ticket: Ticket, now: float, *, is_served: bool = False) -> None:
        queue, ticket.queue, ticket.wants_permit = ticket.queue, None, False
        if queue is None:
            return
        if not isinstance(queue, FairQueue):
            del queue[ticket]
        elif is_served:
            queue.serve(ticket)
        else:
            queue.remove(ticket)
        seconds = now - self._waiting_since.pop(ticket)
        ticket.waited_seconds += seconds
        ticket.lane.waited_seconds += seconds
        ticket.lane.waiting_count -= 1

    def _refuse(self, ticket: Ticket, refusal: Refusal, now: float) -> None:
        self._remove(ticket, now)
        ticket.refusal = refusal
        ticket.lane.refused_count += 1
        ticket.wake()

    def _remove(self, ticket: Ticket, now: float) -> None:
        self._end_wait(ticket, now)
        self.budget.release(ticket)
        ticket.permits.running.pop(ticket, None)
        self._heard_at.pop(ticket, None)
        self._started_writes.discard(ticket)
