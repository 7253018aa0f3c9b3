"""Why a large request waits before it reaches the node: it needs a turn, or memory.

A node that starts all requests together runs out of memory, and finishes none of them in time. So
large reads and large writes each have a `Lane` of turns, and both draw on one memory budget.
Everything else starts immediately, including renewals.

1. **A turn is CPU time.** Two reads run at a time, and 6 MiB of writes. A request that waits for
   its client, for memory or for a quorum has no turn.
2. **Clients are served in rotation** (`fair_queue`). A long read queues again after each slice of
   pages, unless it is the oldest one that is running. A request that has waited for three quarters
   of its timeout goes behind the others; otherwise each would start too late to finish.
3. **Memory is granted in proportion to what is free**, so that neither a lane nor a connection can
   take it all. What has been granted is enough to finish, except for a result that keeps growing,
   such as a sort. One of those at a time may exceed the budget, and the others wait for it.
4. **Half of the budget is for convenience.** Until it is used, uploads need no grant, and lists
   keep their pages instead of reading them again. A slow reader's pages are taken back on demand.
5. **A request is refused only for its own reasons.** Its timeout is about to pass before it has
   started; or memory is used up, and its client has the most waiting requests; or its client has
   stalled while it holds memory that others wait for.

    write:  upload, with a grant if memory is scarce --> turn --> result
    read:   turn, with a grant for one page --> send <--> turn for each further page

This class does no I/O and reads no clock. `raftkv.server.api.shares` connects it to both. The
metrics `raftkv_admission_*` show each lane, and `raftkv.node.waits` explains the later waits.
"""

from abc import ABC, abstractmethod
from collections import Counter, OrderedDict
from enum import StrEnum
from itertools import count
from math import inf
from typing import Final

from raftkv.server.api.fair_queue import Client, FairQueue

#: A request or a response of this size costs no more than the connection that carries it.
SMALL_BYTES: Final = 64 << 10
#: The grant of a read that has a turn: one page, as items and encoded.
READ_BYTES: Final = 1 << 20
#: How often `Admission.tick` must be called while requests wait.
TICK_SECONDS: Final = 0.05

_READ_TURNS: Final = 2  # a third would only make the first two slower
_SLICE_PAGES: Final = 64  # about 0.13 s of CPU time
_WRITE_TURNS_BYTES: Final = 6 << 20  # enough to fill the entries on their way to the followers
_SLICE_SECONDS: Final = 0.25  # after this, a write that the node has taken up waits for others
_STALLED_SECONDS: Final = 2.0
_TICKET_BYTES: Final = 4 << 10  # the memory of a waiting request besides its data


class Refusal(StrEnum):
    DEADLINE = "its timeout passed while it waited for others"
    MEMORY = "the memory for waiting requests is used up, and this client has the most of them"
    STALLED = "its client has stalled, and others need the memory"


class Ticket(ABC):
    """What admission knows about one request. Its owner sets only `reports_progress`."""

    #: Whether `Admission.hear` is called as its client reads. Only then can it count as stalled.
    reports_progress = False
    refusal: Refusal | None = None
    is_over = False  # closed or refused
    #: Its data. What is *kept* can be read again, and what is *reserved* may not have arrived yet.
    used_bytes = kept_bytes = reserved_bytes = 0
    is_granted = False
    held_bytes = granted_bytes = 0  # as last added to the totals
    wanted_bytes = 0  # while it waits for memory
    wants_turn = False
    queue: "FairQueue[Ticket] | OrderedDict[Ticket, None] | None" = None
    waited_seconds = 0.0  # before its current wait
    start_number: float = inf  # counts the requests in the order of their first turns
    pages_left = 0  # of its slice

    def __init__(self, lane: "Lane", client: Client, timeout_seconds: float) -> None:
        self.lane = lane
        self.client = client
        self.timeout_seconds = timeout_seconds

    @abstractmethod
    def wake(self) -> None:
        """Note that a wait has ended, or that there is a `refusal`. Must not call admission."""

    @abstractmethod
    def give_back(self, size_bytes: int) -> int:
        """Drop about this much kept data, and return how much it was. Must not call admission."""


class Lane:
    """The requests of one kind. The first four attributes are metrics."""

    def __init__(self, name: str) -> None:
        self.waiting_count = self.refused_count = self.held_bytes = 0
        self.waited_seconds = 0.0
        self.name = name
        self.running: dict[Ticket, float] = {}  # and when each has got its turn
        self.started_bytes = 0  # of the writes that have had a turn
        self.granted_bytes = 0
        self.granted_by_connection = Counter[object]()
        self.for_turn = FairQueue[Ticket]()
        self.for_memory = FairQueue[Ticket]()
        self.for_rest_of_slice = OrderedDict[Ticket, None]()  # served before `for_turn`


class Admission:
    def __init__(self, budget_bytes: int) -> None:
        self.budget_bytes, self.half_bytes = budget_bytes, budget_bytes // 2
        self.reads, self.writes = Lane("large reads"), Lane("large writes")
        #: The request that may exceed the budget. Its memory does not count against the others.
        self.overdrawn: Ticket | None = None
        self._for_overdraft = OrderedDict[Ticket, None]()
        self._waiting_since: dict[Ticket, float] = {}
        self._held_bytes = 0
        # The requests that hold memory without a grant. They can still be refused at no cost.
        self._ungranted = FairQueue[Ticket]()
        self._ungranted_bytes = 0
        self._ungranted_by_connection = Counter[object]()
        # The requests that wait for their clients, and when those last sent or read anything.
        self._heard_at: dict[Ticket, float] = {}
        self._lenders: dict[Ticket, None] = {}  # those of them that may have kept data
        self._start_numbers = count()
        self._has_backlog = False  # as of the last tick

    @property
    def needs_ticks(self) -> bool:
        return bool(self._waiting_since)

    # ---- turns ------------------------------------------------------------------------------

    def ask_for_turn(self, ticket: Ticket, now: float) -> bool:
        """Return whether a write may start, or a read may read one page. If not, it waits."""
        lane = ticket.lane
        if ticket.wants_turn or ticket.is_over:
            return False
        if lane is self.reads and ticket.start_number < inf:
            ticket.pages_left -= 1
            is_oldest = all(ticket.start_number <= each.start_number for each in lane.running)
            if ticket.pages_left <= 0 and is_oldest:
                ticket.pages_left = _SLICE_PAGES
        if ticket in lane.running and ticket.pages_left > 0 and not lane.for_rest_of_slice:
            return True
        self._wait(ticket, lane.for_rest_of_slice if ticket.pages_left > 0 else lane.for_turn, now)
        ticket.wants_turn = True
        self._advance(now)
        return ticket in lane.running

    def wait_for_client(self, ticket: Ticket, unsent_bytes: int, now: float) -> None:
        """End the turn of a read, which holds ``unsent_bytes`` besides its kept data."""
        ticket.lane.running.pop(ticket, None)
        if ticket.is_granted and not ticket.is_over:
            ticket.used_bytes, ticket.reserved_bytes = unsent_bytes, 0
            self._account(ticket)
            if ticket.reports_progress:
                self._heard_at[ticket] = now
            self._lenders[ticket] = None
            self._advance(now)

    def hear(self, ticket: Ticket, now: float) -> None:
        """Note that the client has read a part of its response."""
        if ticket in self._heard_at:
            self._heard_at[ticket] = now

    def _has_turn_for(self, ticket: Ticket) -> bool:
        running = ticket.lane.running
        if ticket.lane is self.reads:
            return len(running) < _READ_TURNS
        running_bytes = sum(each.used_bytes for each in running)
        return not running or running_bytes + ticket.used_bytes <= _WRITE_TURNS_BYTES

    def _give_turns(self, lane: Lane, now: float) -> None:
        while lane.for_rest_of_slice or lane.for_turn:
            ticket = next(iter(lane.for_rest_of_slice or lane.for_turn.candidates()))
            if not self._has_turn_for(ticket):
                return
            if not ticket.is_granted:
                ticket.wanted_bytes = READ_BYTES if lane is self.reads else ticket.used_bytes
                if lane is self.reads and not self._may_have_memory_now(ticket):
                    self._wait(ticket, lane.for_memory, now)
                    ticket.wants_turn = True
                    continue
                self._grant(ticket)
            self._end_wait(ticket, now, is_served=True)
            lane.running[ticket] = now
            if ticket.pages_left <= 0:
                ticket.pages_left = _SLICE_PAGES
            if ticket.start_number == inf:
                ticket.start_number = next(self._start_numbers)
                lane.started_bytes += ticket.used_bytes if lane is self.writes else 0
            ticket.wake()

    def _end_turns_of_waiting_writes(self, now: float) -> None:
        """Let the next writes reach the node too, so that their errors name the real cause.

        The node refuses pending writes beyond half of the budget, so they must stay well below it.
        """
        lane = self.writes
        if lane.started_bytes <= self.budget_bytes // 4:
            since = now - _SLICE_SECONDS
            lane.running = {ticket: at for ticket, at in lane.running.items() if at > since}

    # ---- memory -----------------------------------------------------------------------------

    def receive(self, ticket: Ticket, received_bytes: int, now: float) -> bool:
        """Record how much of an upload has arrived. Return whether more may without a grant."""
        if ticket.is_over or ticket.start_number < inf:
            return not ticket.is_over
        ticket.used_bytes = received_bytes
        self._account(ticket)
        if ticket.queue is None:
            self._heard_at[ticket] = now
        if self._is_out_of_memory():
            self._advance(now)
        is_plentiful = self._held_bytes <= self.half_bytes and not ticket.lane.waiting_count
        return ticket.is_granted or (is_plentiful and not self.is_greedy(ticket.client))

    def is_greedy(self, client: Client) -> bool:
        """Return whether a connection has sent more without a grant than it could be granted."""
        return 3 * self._ungranted_by_connection[client.connection] > self._free_bytes

    def ask_for_memory(self, ticket: Ticket, size_bytes: int, now: float) -> bool:
        """Return whether the request may hold ``size_bytes`` in all. If not, it waits for that."""
        is_more = size_bytes > max(ticket.reserved_bytes, SMALL_BYTES)
        if is_more and ticket.queue is None and not ticket.is_over:
            ticket.wanted_bytes = size_bytes
            if not ticket.is_granted:
                self._wait(ticket, ticket.lane.for_memory, now)
                self._advance(now)
            elif not self._try_to_grow(ticket):
                self._wait(ticket, self._for_overdraft, now)
                self._advance(now)
        return ticket.queue is None and not ticket.is_over

    def keep(self, ticket: Ticket, size_bytes: int) -> bool:
        """Return whether a read may keep ``size_bytes`` more, which it could also read again."""
        if ticket is self.overdrawn or not self._is_convenient(size_bytes):
            return False
        ticket.kept_bytes += size_bytes
        self._account(ticket)
        return True

    def drop(self, ticket: Ticket, size_bytes: int) -> None:
        """Record that a read no longer keeps ``size_bytes``."""
        if size_bytes:
            ticket.kept_bytes -= size_bytes
            self._account(ticket)

    @property
    def _free_bytes(self) -> int:
        return max(0, self.budget_bytes - self._held_bytes)

    def _is_convenient(self, size_bytes: int) -> bool:
        self._reclaim(self._held_bytes + size_bytes - self.half_bytes)
        return self._held_bytes + size_bytes <= self.half_bytes

    def _connection_may_have_more(self, ticket: Ticket) -> bool:
        """A connection may hold a third of what is free, which is at most a quarter of all."""
        return 3 * ticket.lane.granted_by_connection[ticket.client.connection] <= self._free_bytes

    def _lane_may_have(self, ticket: Ticket) -> bool:
        """A lane may hold three times what is free, which is at most three quarters of all."""
        granted_bytes, size_bytes = ticket.lane.granted_bytes, ticket.wanted_bytes
        needed_bytes = size_bytes - ticket.held_bytes + (granted_bytes + size_bytes) // 3
        self._reclaim(needed_bytes - self._free_bytes)
        return not granted_bytes or needed_bytes <= self._free_bytes

    def _next_for_memory(self, lane: Lane) -> Ticket | None:
        return next(filter(self._connection_may_have_more, lane.for_memory.candidates()), None)

    def _may_have_memory_now(self, ticket: Ticket) -> bool:
        is_next = self._next_for_memory(ticket.lane) is None
        return is_next and self._connection_may_have_more(ticket) and self._lane_may_have(ticket)

    def _try_to_grow(self, ticket: Ticket) -> bool:
        if ticket is not self.overdrawn and not (
            self._connection_may_have_more(ticket)
            and self._is_convenient(ticket.wanted_bytes - ticket.granted_bytes)
        ):
            if self.overdrawn is not None:
                return False
            self.overdrawn = ticket
        self._grant(ticket)
        return True

    def _give_memory(self, lane: Lane, now: float) -> None:
        # While the node is the bottleneck, more uploads would only hold memory and grow old.
        is_busy = lane is self.writes and (lane.for_turn or (lane.running and self._has_backlog))
        while (ticket := self._next_for_memory(lane)) and self._lane_may_have(ticket):
            if is_busy and lane.granted_bytes + ticket.wanted_bytes > _WRITE_TURNS_BYTES:
                return
            self._grant(ticket)
            if ticket.wants_turn:
                self._wait(ticket, lane.for_turn, now)
                ticket.wants_turn = True
                continue
            self._end_wait(ticket, now, is_served=True)
            if lane is self.writes:
                self._heard_at[ticket] = now
            ticket.wake()

    def _grant(self, ticket: Ticket) -> None:
        if not ticket.is_granted:
            self._account(ticket, is_gone=True)
        ticket.is_granted, ticket.reserved_bytes = True, ticket.wanted_bytes
        self._account(ticket)

    def _reclaim(self, size_bytes: int) -> None:
        """Take kept data back from the reads that wait for their clients."""
        while size_bytes > 0 and self._lenders:
            lender = next(iter(self._lenders))
            given_bytes = lender.give_back(size_bytes)
            if given_bytes < size_bytes:
                del self._lenders[lender]
            size_bytes -= given_bytes
            self.drop(lender, given_bytes)

    def _account(self, ticket: Ticket, *, is_gone: bool = False) -> None:
        """Bring the totals up to date with the ticket's fields."""
        lane, connection = ticket.lane, ticket.client.connection
        needed_bytes = max(ticket.used_bytes, ticket.reserved_bytes)
        held_bytes = needed_bytes + ticket.kept_bytes + _TICKET_BYTES
        if is_gone or ticket.is_over or ticket is self.overdrawn:
            needed_bytes = held_bytes = 0
        change = held_bytes - ticket.held_bytes
        self._held_bytes += change
        lane.held_bytes += change
        if ticket.is_granted:
            lane.granted_bytes += needed_bytes - ticket.granted_bytes
            _add(lane.granted_by_connection, connection, needed_bytes - ticket.granted_bytes)
            ticket.granted_bytes = needed_bytes
        elif change:
            self._ungranted_bytes += change
            _add(self._ungranted_by_connection, connection, change)
            if not ticket.held_bytes:
                self._ungranted.add(ticket)
            elif not held_bytes:
                self._ungranted.remove(ticket)
        ticket.held_bytes = held_bytes

    # ---- waiting and refusing ---------------------------------------------------------------

    def close(self, ticket: Ticket, now: float) -> None:
        """Free all that a request holds or waits for."""
        if ticket.held_bytes or ticket is self.overdrawn:
            self._remove(ticket, now)
            self._advance(now)

    def tick(self, now: float, *, has_backlog: bool) -> None:
        """Apply the rules that depend on time.

        A node ``has_backlog`` if it is short of CPU time, or holds writes back because of its load.
        Its writes then wait for each other rather than for a quorum, so they keep their turns.
        """
        for ticket, since in list(self._waiting_since.items()):
            left_seconds = ticket.timeout_seconds - ticket.waited_seconds - (now - since)
            if ticket.start_number == inf and left_seconds < ticket.timeout_seconds / 4:
                if left_seconds < 2 * TICK_SECONDS:
                    self._refuse(ticket, Refusal.DEADLINE, now)
                elif isinstance(ticket.queue, FairQueue):
                    ticket.queue.demote(ticket)
        self._has_backlog = has_backlog
        if not has_backlog:
            self._end_turns_of_waiting_writes(now)
        self._advance(now)
        self._refuse_stalled(now)

    def _refuse_stalled(self, now: float) -> None:
        stalled = [each for each, at in self._heard_at.items() if now - at > _STALLED_SECONDS]
        if self._for_overdraft and self.overdrawn is not None and self.overdrawn in stalled:
            self._refuse(self.overdrawn, Refusal.STALLED, now)
            self._advance(now)
        for lane in (self.reads, self.writes):
            holders = [each for each in stalled if each.lane is lane and each.held_bytes]
            holders.sort(key=lambda each: each.held_bytes)
            stalled_bytes = sum(each.held_bytes for each in holders)
            # If they hold only a minor part, then the others keep the queue moving.
            while holders and 2 * stalled_bytes > lane.granted_bytes and self._is_short(lane):
                stalled_bytes -= holders[-1].held_bytes
                self._refuse(holders.pop(), Refusal.STALLED, now)
                self._advance(now)

    def _is_short(self, lane: Lane) -> bool:
        ticket = self._next_for_memory(lane)
        return ticket is not None and not self._lane_may_have(ticket)

    def _is_out_of_memory(self) -> bool:
        """An eighth of the budget remains for grants, so that the queues keep moving."""
        self._reclaim(self._held_bytes - self.budget_bytes)
        is_full = self._held_bytes > self.budget_bytes
        return is_full or self._ungranted_bytes > self.budget_bytes * 7 // 8

    def _advance(self, now: float) -> None:
        """End every wait that can end."""
        for ticket in list(self._for_overdraft):
            if self._try_to_grow(ticket):
                self._end_wait(ticket, now)
                ticket.wake()
        for lane in (self.reads, self.writes):
            if lane.waiting_count:
                self._give_turns(lane, now)
                self._give_memory(lane, now)
                self._give_turns(lane, now)
        while self._ungranted and self._is_out_of_memory():
            self._refuse(self._ungranted.newest_of_busiest_client(), Refusal.MEMORY, now)

    def _wait(
        self, ticket: Ticket, queue: FairQueue[Ticket] | OrderedDict[Ticket, None], now: float
    ) -> None:
        self._end_wait(ticket, now, is_served=True)
        ticket.lane.running.pop(ticket, None)
        self._heard_at.pop(ticket, None)
        if isinstance(queue, FairQueue):
            queue.add(ticket)
        else:
            queue[ticket] = None
        ticket.queue, self._waiting_since[ticket] = queue, now
        ticket.lane.waiting_count += 1
        self._account(ticket)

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
        ticket.is_over = True
        self._account(ticket)
        ticket.lane.running.pop(ticket, None)
        self._heard_at.pop(ticket, None)
        self._lenders.pop(ticket, None)
        if ticket.lane is self.writes and ticket.start_number < inf:
            ticket.lane.started_bytes -= ticket.used_bytes
        if ticket is self.overdrawn:
            self.overdrawn = None


def _add(counter: Counter[object], key: object, change: int) -> None:
    counter[key] += change
    if not counter[key]:
        del counter[key]
