"""Why a large request waits before it reaches the node: it needs a turn, or memory.

A node that starts all requests together runs out of memory, and finishes none of them in time. So
large reads and large writes each have a `Lane` of turns, and both draw on one memory budget.
Everything else starts immediately, including renewals.

    write:  upload, with a grant of memory if that is scarce --> turn --> result
    read:   turn, with a grant for one page --> send <--> turn for each further page

1. **A turn is CPU time.** Two reads run at a time, and 6 MiB of writes. A request that waits for
   its client, for memory or for a quorum gives up its turn.
2. **Clients are served in rotation** (`fair_queue`). A long read queues again after each slice of
   pages, unless it is the oldest one that is running. A request that has waited for three quarters
   of its timeout goes behind the others; otherwise each would start too late to finish.
3. **A grant is enough to finish** (`memory_budget`), except for a result that keeps growing, such
   as a sort. One of those at a time may exceed the budget, and the others wait for it.
4. **A request is refused only for its own reasons**, which `Refusal` lists.

This class does no I/O and reads no clock. `raftkv.server.api.shares` connects it to both. The
metrics `raftkv_admission_*` show each lane, and `raftkv.node.waits` explains the later waits.
"""

from abc import abstractmethod
from collections import OrderedDict
from enum import StrEnum
from itertools import count
from math import inf
from typing import Final, cast

from raftkv.server.api.fair_queue import Client, FairQueue
from raftkv.server.api.memory_budget import Account, Holder, MemoryBudget

#: A request or a response of this size costs no more than the connection that carries it.
SMALL_BYTES: Final = 64 << 10
#: The grant of a read that has a turn: one page, as items and encoded.
READ_BYTES: Final = 1 << 20
#: How often `Admission.tick` must be called while requests wait.
TICK_SECONDS: Final = 0.05

_READ_TURNS: Final = 2  # a third would only make the first two slower
_SLICE_PAGES: Final = 64  # about 0.13 s of CPU time
_WRITE_TURNS_BYTES: Final = 6 << 20  # enough to fill the entries on their way to the followers
_QUORUM_SECONDS: Final = 0.25  # a write that takes longer without a backlog is not using the CPU
_STALLED_SECONDS: Final = 2.0


class Refusal(StrEnum):
    DEADLINE = "its timeout passed while it waited for others"
    MEMORY = "the memory for waiting requests is used up, and its client has the most of them"
    STALLED = "its client has stalled, and others need the memory"


class Ticket(Holder):
    """What admission knows about one request. Its owner sets only `reports_progress`."""

    #: Whether `Admission.hear` is called as its client reads. Only then can it count as stalled.
    reports_progress = False
    refusal: Refusal | None = None
    queue: "_Queue | None" = None
    wants_turn = False
    wanted_bytes = 0  # while it waits for memory
    waited_seconds = 0.0  # before its current wait
    start_number: float = inf  # counts the requests in the order of their first turns
    pages_left = 0  # of its slice

    def __init__(self, lane: "Lane", client: Client, timeout_seconds: float) -> None:
        super().__init__(lane, client)
        self.lane = lane
        self.timeout_seconds = timeout_seconds

    @property
    def has_started(self) -> bool:
        return self.start_number < inf

    @abstractmethod
    def wake(self) -> None:
        """Note that a wait has ended, or that there is a `refusal`. Must not call admission."""


_Queue = FairQueue[Ticket] | OrderedDict[Ticket, None]


class Lane(Account):
    """The requests of one kind."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name
        self.running: dict[Ticket, float] = {}  # and when each has got its turn
        self.for_memory = FairQueue[Ticket]()
        self.for_turn = FairQueue[Ticket]()
        self.for_rest_of_slice = OrderedDict[Ticket, None]()  # served before `for_turn`
        self.waiting_count = self.refused_count = 0
        self.waited_seconds = 0.0


class Admission:
    def __init__(self, budget: MemoryBudget) -> None:
        self.budget = budget
        self.reads, self.writes = Lane("large reads"), Lane("large writes")
        self._for_growth = OrderedDict[Ticket, None]()
        self._waiting_since: dict[Ticket, float] = {}
        # The requests that wait for their clients, and when those last sent or read anything.
        self._heard_at: dict[Ticket, float] = {}
        self._start_numbers = count()
        self._started_writes: set[Ticket] = set()
        self._has_backlog = False  # as of the last tick

    @property
    def needs_ticks(self) -> bool:
        return bool(self._waiting_since)

    # ---- what a request calls ---------------------------------------------------------------

    def receive(self, ticket: Ticket, received_bytes: int, now: float) -> bool:
        """Record how much of an upload has arrived. Return whether more may without a grant."""
        if not (ticket.is_over or ticket.has_started):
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
            if not (ticket.is_granted and self.budget.try_to_grow(ticket, size_bytes)):
                queue = self._for_growth if ticket.is_granted else ticket.lane.for_memory
                self._wait(ticket, queue, now, wants_turn=False)
                self._advance(now)
        return ticket.queue is None and not ticket.is_over

    def ask_for_turn(self, ticket: Ticket, now: float) -> bool:
        """Return whether a write may start, or a read may read one page. If not, it waits."""
        lane = ticket.lane
        if ticket.wants_turn or ticket.is_over:
            return False
        if lane is self.reads and ticket.has_started:
            ticket.pages_left -= 1
            is_oldest = all(ticket.start_number <= each.start_number for each in lane.running)
            if ticket.pages_left <= 0 and is_oldest:
                ticket.pages_left = _SLICE_PAGES
        if ticket not in lane.running or ticket.pages_left <= 0 or lane.for_rest_of_slice:
            queue = lane.for_rest_of_slice if ticket.pages_left > 0 else lane.for_turn
            self._wait(ticket, queue, now, wants_turn=True)
            self._advance(now)
        return ticket in lane.running

    def wait_for_client(self, ticket: Ticket, unsent_bytes: int, now: float) -> None:
        """End the turn of a read, which now holds only ``unsent_bytes`` and its kept data."""
        if ticket.is_granted and not ticket.is_over:
            ticket.lane.running.pop(ticket, None)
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
        Its writes then wait for each other rather than for a quorum, so they keep their turns.
        """
        self._has_backlog = has_backlog
        for ticket, since in list(self._waiting_since.items()):
            left_seconds = ticket.timeout_seconds - ticket.waited_seconds - (now - since)
            if not ticket.has_started and left_seconds < ticket.timeout_seconds / 4:
                if left_seconds < 2 * TICK_SECONDS:
                    self._refuse(ticket, Refusal.DEADLINE, now)
                elif isinstance(ticket.queue, FairQueue):
                    ticket.queue.demote(ticket)
        if not has_backlog:
            self._end_turns_of_waiting_writes(now)
        self._advance(now)
        self._refuse_stalled(now)

    def _end_turns_of_waiting_writes(self, now: float) -> None:
        """The node refuses pending writes beyond half of the budget, so stay well below that."""
        if sum(each.used_bytes for each in self._started_writes) <= self.budget.size_bytes // 4:
            running, since = self.writes.running, now - _QUORUM_SECONDS
            self.writes.running = {ticket: at for ticket, at in running.items() if at > since}

    def _refuse_stalled(self, now: float) -> None:
        stalled = [each for each, at in self._heard_at.items() if now - at > _STALLED_SECONDS]
        for ticket in stalled:
            if ticket is self.budget.overdrawn and self._for_growth:
                self._refuse(ticket, Refusal.STALLED, now)
                self._advance(now)
        for lane in (self.reads, self.writes):
            holders = [each for each in stalled if each.lane is lane and each.held_bytes]
            holders.sort(key=lambda each: each.held_bytes)
            stalled_bytes = sum(each.held_bytes for each in holders)
            # If they hold only a minor part, then the others keep the queue moving.
            while holders and 2 * stalled_bytes > lane.granted_bytes and self._is_short(lane):
                ticket = holders.pop()
                stalled_bytes -= ticket.held_bytes
                if not ticket.is_over:
                    self._refuse(ticket, Refusal.STALLED, now)
                    self._advance(now)

    def _is_short(self, lane: Lane) -> bool:
        ticket = self._next_for_memory(lane)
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
                self._give_turns(lane, now)
                self._give_memory(lane, now)
                self._give_turns(lane, now)
        while self.budget.ungranted and self.budget.is_used_up():
            newest = cast("Ticket", self.budget.ungranted.newest_of_busiest_client())
            self._refuse(newest, Refusal.MEMORY, now)

    def _give_turns(self, lane: Lane, now: float) -> None:
        while lane.for_rest_of_slice or lane.for_turn:
            ticket = next(iter(lane.for_rest_of_slice or lane.for_turn.candidates()))
            if not self._has_turn_for(ticket):
                return
            if not ticket.is_granted:
                ticket.wanted_bytes = READ_BYTES if lane is self.reads else ticket.used_bytes
                if lane is self.reads and not self._may_have_memory_now(ticket):
                    self._wait(ticket, lane.for_memory, now, wants_turn=True)
                    continue
                self.budget.grant(ticket, ticket.wanted_bytes)
            self._end_wait(ticket, now, is_served=True)
            lane.running[ticket] = now
            ticket.start_number = min(ticket.start_number, next(self._start_numbers))
            if ticket.pages_left <= 0:
                ticket.pages_left = _SLICE_PAGES
            if lane is self.writes:
                self._started_writes.add(ticket)
            ticket.wake()

    def _has_turn_for(self, ticket: Ticket) -> bool:
        running = ticket.lane.running
        if ticket.lane is self.reads:
            return len(running) < _READ_TURNS
        running_bytes = sum(each.used_bytes for each in running)
        return not running or running_bytes + ticket.used_bytes <= _WRITE_TURNS_BYTES

    def _may_have_memory_now(self, ticket: Ticket) -> bool:
        return (
            self._next_for_memory(ticket.lane) is None
            and self.budget.connection_may_have_more(ticket)
            and self.budget.account_may_have(ticket, ticket.wanted_bytes)
        )

    def _next_for_memory(self, lane: Lane) -> Ticket | None:
        candidates = lane.for_memory.candidates()
        return next(filter(self.budget.connection_may_have_more, candidates), None)

    def _give_memory(self, lane: Lane, now: float) -> None:
        # While the node is the bottleneck, more uploads would only hold memory and grow old.
        is_busy = lane is self.writes and (lane.for_turn or (lane.running and self._has_backlog))
        while ticket := self._next_for_memory(lane):
            if is_busy and lane.granted_bytes + ticket.wanted_bytes > _WRITE_TURNS_BYTES:
                return
            if not self.budget.account_may_have(ticket, ticket.wanted_bytes):
                return
            self.budget.grant(ticket, ticket.wanted_bytes)
            if ticket.wants_turn:
                self._wait(ticket, lane.for_turn, now, wants_turn=True)
                continue
            self._end_wait(ticket, now, is_served=True)
            if lane is self.writes:
                self._heard_at[ticket] = now
            ticket.wake()

    # ---- entering and leaving the queues ----------------------------------------------------

    def _wait(self, ticket: Ticket, queue: _Queue, now: float, *, wants_turn: bool) -> None:
        self._end_wait(ticket, now, is_served=True)
        ticket.lane.running.pop(ticket, None)
        self._heard_at.pop(ticket, None)
        if isinstance(queue, FairQueue):
            queue.add(ticket)
        else:
            queue[ticket] = None
        ticket.queue, ticket.wants_turn, self._waiting_since[ticket] = queue, wants_turn, now
        ticket.lane.waiting_count += 1
        self.budget.use(ticket, ticket.used_bytes)  # even a read without data holds some memory

    def _end_wait(self, ticket: Ticket, now: float, *, is_served: bool = False) -> None:
        queue, ticket.queue, ticket.wants_turn = ticket.queue, None, False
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
        ticket.lane.running.pop(ticket, None)
        self._heard_at.pop(ticket, None)
        self._started_writes.discard(ticket)
