"""Why a request waits before it reaches the node: expensive work takes turns within one budget.

A node that starts all requests together runs out of memory, and finishes none of them in time. So
the two kinds of expensive work each get a `Lane` with half of the budget:

    lane    what takes a turn                     at a time  what is held in memory
    reads   a range or count of several pages     two        responses that have not been sent
    writes  a request of more than `SMALL_BYTES`  6 MiB      the first part of each waiting request

Everything else starts immediately, including renewals. The lanes are separate, so writes that wait
for a quorum hold up no reads. While reads wait or are slow, writes get only 1 MiB at a time.

The metrics `raftkv_admission_*` show the queue and the refusals of each lane. For a request that
has its turn, or needs none, `raftkv.node.waits` says why it waits.

A request holds a `Share` of its lane, which passes through these states:

    new --> waiting --> has the turn --> has given the turn back --> closed
               `--> refused

- **Clients take turns.** The next turn goes to the next host, and there to the next connection.
- **What was started is finished.** The next page of a list comes before the first page of another,
  unless no new list has started for a while.
- **Waiting costs little.** A read has no result yet, and most of a write stays in its socket.
- **Late work is dropped.** A request is refused once its remaining time is less than recent ones
  have needed. Otherwise each would start just before its deadline, and none would finish.
- **No client keeps its turn by being slow.** A read gives it back before it sends its response, and
  the turn of a stream or an upload *lapses*, if there is memory for it to continue without one.
- **Turns also lapse while writes wait for a leader or for space.** The next ones then reach the
  node too, so their errors name that cause instead of an overload.
- **Memory is optional for reads.** A range that cannot `Share.keep` a page reads it again when it
  is sent, or ends its response early with a cursor. So it can also give that memory back.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from math import inf
from statistics import median_low
from time import monotonic
from typing import Final, NamedTuple

from raftkv.node.tuning import REQUEST_SECONDS
from raftkv.server.problems import OVERLOADED, ApiProblem, Refused

#: A request or a response of this size costs no more than the connection that carries it.
SMALL_BYTES: Final = 64 << 10

# Reads only use the CPU, so a third would make the first two slower. Each has a page in flight.
_READ_TURN_BYTES: Final = 1 << 20
_READ_TURNS: Final = 2
# Enough to fill the entries that are on their way to the followers.
_WRITE_TURNS_BYTES: Final = 6 << 20
# A read advances by one page per iteration of the event loop, and writes lengthen the iterations.
_YIELDING_BYTES: Final = 1 << 20
_SLOW_SECONDS: Final = 0.5  # for one turn
# A connection with this many unsent responses gets no turn until its client has read one.
_OPEN_READS_MAX: Final = 4
_WAITER_BYTES: Final = 4 << 10  # the memory of a waiting request besides its data
# A share that holds more than this leaves the last quarter of the memory to the others.
_MODEST_BYTES: Final = 2 << 20

_CHECK_SECONDS: Final = 0.1
_DROPS_PER_CHECK: Final = 50  # each costs a response, and the event loop must not stall
# A request starts only with this many times the usual duration left, and at least half a second.
# But it may always wait for a quarter of its timeout, because it may be cheaper than the others.
_DURATIONS_NEEDED: Final = 3
_NEEDED_SECONDS_MIN: Final = 0.5
_NEEDED_SHARE_MAX: Final = 0.75
# For this long after a drop, none waits beyond that quarter: a longer queue would serve no more.
_OVERLOAD_SECONDS: Final = 1.0
#: A turn lapses after a client has taken this long to send its request.
UPLOAD_SECONDS: Final = 0.5
#: And after this long in the node, where a request for a lock may wait for its holder.
WRITE_SECONDS: Final = 2 * REQUEST_SECONDS
# A response that has been unsent for this long gives its memory to any share that needs some.
_SENDING_SECONDS: Final = 1.0
# For this long, or for several usual durations, the later pages of lists may take all turns.
_CONTINUING_SECONDS: Final = 1.0
_CONTINUING: Final = "(continuing)"  # their queue, in place of a host


class Client(NamedTuple):
    host: str | None
    connection: object


#: Called in a later iteration of the event loop: with None for a turn, or else with the refusal.
Decided = Callable[[ApiProblem | None], None]


class Admission:
    def __init__(self, budget_bytes: int, are_writes_blocked: Callable[[], bool]) -> None:
        half = budget_bytes // 2
        self.reads = Lane("large reads", half, _READ_TURNS * _READ_TURN_BYTES, _OPEN_READS_MAX)
        self.writes = Lane("large writes", half, _WRITE_TURNS_BYTES)
        self.writes.yields_to, self.writes.is_blocked = self.reads, are_writes_blocked
        #: Set whenever a request gets a turn.
        self.has_worked = self.reads.has_worked = self.writes.has_worked


class Share:
    """One request's part of a lane. Its owner must `close` it."""

    # Most requests need no turn, and leave these defaults unchanged.
    has_turn = False
    is_waiting = False
    held_bytes = 0
    queued_bytes = 0  # the part of that which it holds only while it waits
    turn_bytes = 0
    lapses_at = inf
    started_at: float | None = None
    asked_at = 0.0
    decided: Decided | None = None

    def __init__(self, lane: "Lane", client: Client, timeout_seconds: float | None) -> None:
        self.lane = lane
        self.client = client
        self.timeout_seconds = inf if timeout_seconds is None else timeout_seconds
        self.deadline = monotonic() + self.timeout_seconds

    def continue_list(self) -> None:
        """Declare that the request asks for a later page. Call this before it waits."""
        self.client = Client(_CONTINUING, self.client.connection)

    def try_turn(self, size_bytes: int = _READ_TURN_BYTES) -> bool:
        """Take a turn unless that would mean waiting. Return whether this share has one."""
        return self.has_turn or self.lane.try_start(self, size_bytes)

    def wait(self, size_bytes: int, decided: Decided) -> None:
        """Join the queue, after `try_turn` has failed."""
        self.turn_bytes, self.decided = size_bytes, decided
        self.lane.enqueue(self)

    async def turn(self, size_bytes: int = _READ_TURN_BYTES, held_bytes: int = 0) -> None:
        """Wait for a turn while holding ``held_bytes``. Raises Refused."""
        if self.try_turn(size_bytes):
            return
        decision: asyncio.Queue[ApiProblem | None] = asyncio.Queue()
        self.wait(size_bytes, decision.put_nowait)
        self.hold(held_bytes)
        if (problem := await decision.get()) is not None:
            raise Refused.because(problem)

    def hold(self, size_bytes: int) -> None:
        """Record data that has arrived while waiting. This may get a waiting request refused."""
        if self.is_waiting:
            self.lane.hold(self, size_bytes)

    def keep(self, size_bytes: int) -> bool:
        """Return whether ``size_bytes`` more may be kept in memory, and record them if so."""
        lane, held_bytes = self.lane, self.held_bytes + size_bytes
        limit_bytes = lane.memory_bytes if held_bytes <= _MODEST_BYTES else lane.immodest_bytes
        if lane.held_bytes + size_bytes > limit_bytes and held_bytes > SMALL_BYTES:
            lane.reclaim()
            if lane.held_bytes + size_bytes > limit_bytes:
                return False
        self.held_bytes = held_bytes
        lane.held_bytes += size_bytes
        return True

    def insist(self, size_bytes: int) -> None:
        """Like `keep`, for data that cannot be read again. One share may exceed the budget."""
        if not self.keep(size_bytes):
            if self.lane.overdrawn not in (None, self):
                raise Refused.because(self.lane.refusal("another one has taken the memory"))
            self.lane.overdrawn = self

    def free(self, size_bytes: int) -> None:
        size_bytes = min(size_bytes, self.held_bytes)
        self.held_bytes -= size_bytes
        self.lane.held_bytes -= size_bytes

    def lapse_after(self, seconds: float) -> None:
        """Give the turn to a waiting request after ``seconds``. This replaces an earlier time."""
        self.lapses_at = monotonic() + seconds

    def start_sending(self, give_back: Callable[[], None] = lambda: None) -> None:
        """End the turn. ``give_back`` frees memory if the client turns out to be slow."""
        self.lane.sending[self] = monotonic(), give_back
        self.lane.end_turn(self)

    def close(self) -> None:
        lane = self.lane
        lane.held_bytes -= self.held_bytes
        self.held_bytes, self.decided = 0, None
        is_known = self.started_at is not None or self in lane.sending or self is lane.overdrawn
        if self.is_waiting or is_known:
            lane.remove(self)


class Lane:
    """The turns and the memory for one kind of work."""

    def __init__(
        self, name: str, budget_bytes: int, turns_bytes: int, open_max: float = inf
    ) -> None:
        self.name = name
        self.memory_bytes = budget_bytes - turns_bytes  # for what is held outside of turns
        self.immodest_bytes = self.memory_bytes * 3 // 4
        self.held_bytes = 0
        #: A lane that gets more of the CPU while it `is_behind`.
        self.yields_to: Lane | None = None
        #: Whether the requests that have a turn cannot use it.
        self.is_blocked: Callable[[], bool] = lambda: False
        self.has_worked = asyncio.Event()
        self.overdrawn: Share | None = None
        #: The responses that are being sent: since when, and how to free their memory.
        self.sending: dict[Share, tuple[float, Callable[[], None]]] = {}
        self.waiting_count = 0
        self.waited_seconds = 0.0
        self.refused_count = 0
        self._turns_bytes = turns_bytes
        self._open_max = open_max
        self._running: set[Share] = set()
        self._running_bytes = self._queued_bytes = 0
        # By host and by connection. On both levels, the one whose turn is next comes first.
        self._queues: dict[str | None, dict[object, deque[Share]]] = {}
        self._open = Counter[object]()  # by connection: the shares that have had a turn
        self._durations: deque[float] = deque([0.0], maxlen=9)
        self._dropped_at = -inf  # when a request was last refused for being late
        self._new_at = -inf  # when a request last started that continues no list
        self._timer: asyncio.TimerHandle | None = None

    # ---- turns ------------------------------------------------------------------------------

    @property
    def is_behind(self) -> bool:
        """Whether a request waits for its turn, or has had it for long."""
        slow_since = monotonic() - _SLOW_SECONDS
        starts = (each.started_at for each in self._running)
        return self.waiting_count > 0 or any(at is not None and at < slow_since for at in starts)

    def try_start(self, share: Share, size_bytes: int) -> bool:
        share.turn_bytes = size_bytes
        is_next = not self._queues or self._next() is None
        if is_next and self._is_eligible(share) and self._fits(share):
            self._start(share)
        return share.has_turn

    def end_turn(self, share: Share) -> None:
        if share.has_turn:
            share.has_turn = False
            self._running.remove(share)
            self._running_bytes -= share.turn_bytes
        if self._queues:
            self._advance()

    def remove(self, share: Share) -> None:
        if share.is_waiting:
            self._dequeue(share)
        if share.started_at is not None:
            self._durations.append(monotonic() - share.started_at)
            share.started_at = None
            self._open[share.client.connection] -= 1
            if not self._open[share.client.connection]:
                del self._open[share.client.connection]
        if self.overdrawn is share:
            self.overdrawn = None
        self.sending.pop(share, None)
        self.end_turn(share)

    def _is_eligible(self, share: Share) -> bool:
        return share.started_at is not None or self._open[share.client.connection] < self._open_max

    def _fits(self, share: Share) -> bool:
        limit_bytes = self._turns_bytes
        if self.yields_to is not None and self.yields_to.is_behind:
            limit_bytes = _YIELDING_BYTES
        return not self._running or self._running_bytes + share.turn_bytes <= limit_bytes

    def _start(self, share: Share) -> None:
        share.has_turn, share.lapses_at = True, inf
        if share.started_at is None:
            share.started_at = monotonic()
            self._open[share.client.connection] += 1
        if share.client.host != _CONTINUING:
            self._new_at = monotonic()
        self.has_worked.set()
        self._running.add(share)
        self._running_bytes += share.turn_bytes

    def _next(self) -> Share | None:
        hosts: Iterable[dict[object, deque[Share]]] = self._queues.values()
        if _CONTINUING in self._queues:
            seconds = max(_CONTINUING_SECONDS, _DURATIONS_NEEDED * median_low(self._durations))
            if monotonic() - self._new_at < seconds:
                hosts = chain([self._queues[_CONTINUING]], hosts)
        firsts = (queue[0] for queues in hosts for queue in queues.values())
        return next(filter(self._is_eligible, firsts), None)

    def _advance(self) -> None:
        """Give turns to the waiting requests, as long as they fit."""
        drops_left = _DROPS_PER_CHECK
        while drops_left and (share := self._next()) is not None and self._fits(share):
            if self._is_late(share, median_low(self._durations)):
                self._drop(share)
                drops_left -= 1
                continue
            host, connection = share.client
            queues = self._queues[host] = self._queues.pop(host)
            queues[connection] = queues.pop(connection)
            self._dequeue(share)
            self._start(share)
            _notify(share, None)

    # ---- the queue --------------------------------------------------------------------------

    def enqueue(self, share: Share) -> None:
        host, connection = share.client
        self._queues.setdefault(host, {}).setdefault(connection, deque()).append(share)
        share.is_waiting, share.asked_at = True, monotonic()
        self.waiting_count += 1
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_CHECK_SECONDS, self._check)
        self.hold(share, _WAITER_BYTES)

    def hold(self, share: Share, size_bytes: int) -> None:
        share.held_bytes += size_bytes
        share.queued_bytes += size_bytes
        self._queued_bytes += size_bytes
        self.held_bytes += size_bytes
        if self.held_bytes > self.memory_bytes:
            self.reclaim()
        # Under overload most of a long queue would be dropped anyway.
        is_overloaded = monotonic() - self._dropped_at < _OVERLOAD_SECONDS
        queue_bytes_max = self.memory_bytes // 4 if is_overloaded else self.memory_bytes
        while self.waiting_count > 1 and (
            self.held_bytes > self.memory_bytes or self._queued_bytes > queue_bytes_max
        ):
            # The client with the most requests pays: by host, and then by connection.
            queues = max(self._queues.values(), key=lambda each: sum(map(len, each.values())))
            newest = max(reversed(queues.values()), key=len)[-1]
            self._refuse(newest, "too many are waiting")
            if is_overloaded:
                self._dropped_at = monotonic()

    def reclaim(self) -> None:
        """Take the memory back from the clients that read slowly."""
        slow_since = monotonic() - _SENDING_SECONDS
        for share, (since, give_back) in list(self.sending.items()):
            if since > slow_since:
                break
            del self.sending[share]
            give_back()

    def refusal(self, why: str) -> ApiProblem:
        self.refused_count += 1
        detail = f"this node is busy with {self.name}, and has not started this one because {why}"
        return ApiProblem(OVERLOADED, detail)

    def _refuse(self, share: Share, why: str) -> None:
        self._dequeue(share)
        _notify(share, self.refusal(why))

    def _dequeue(self, share: Share) -> None:
        host, connection = share.client
        queues = self._queues[host]
        queues[connection].remove(share)
        if not queues[connection]:
            del queues[connection]
        if not queues:
            del self._queues[host]
        share.is_waiting = False
        share.free(share.queued_bytes)
        self._queued_bytes -= share.queued_bytes
        share.queued_bytes = 0
        self.waiting_count -= 1
        self.waited_seconds += monotonic() - share.asked_at

    def _waiting(self) -> Iterator[Share]:
        for queues in self._queues.values():
            for queue in queues.values():
                yield from queue

    def _is_late(self, share: Share, usual_seconds: float) -> bool:
        now, needed_seconds = monotonic(), _NEEDED_SHARE_MAX * share.timeout_seconds
        if share.client.host == _CONTINUING:
            needed_seconds = min(needed_seconds, usual_seconds)
        elif now - self._dropped_at > _OVERLOAD_SECONDS or needed_seconds == inf:
            usually_needed = max(_DURATIONS_NEEDED * usual_seconds, _NEEDED_SECONDS_MIN)
            needed_seconds = min(needed_seconds, usually_needed)
        return now + needed_seconds > share.deadline

    def _drop(self, share: Share) -> None:
        self._dropped_at = monotonic()
        self._refuse(share, "it might not have finished in time")

    def _check(self) -> None:
        """While requests wait, refuse those that are late, and end the turns that have lapsed."""
        usual_seconds, now = median_low(self._durations), monotonic()
        late = (each for each in self._waiting() if self._is_late(each, usual_seconds))
        for share in list(islice(late, _DROPS_PER_CHECK)):
            self._drop(share)
        is_blocked = self.is_blocked()
        for share in [each for each in self._running if is_blocked or each.lapses_at <= now]:
            if share.keep(share.turn_bytes):
                self.end_turn(share)
        self._advance()
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(_CHECK_SECONDS, self._check) if self._queues else None


def _notify(share: Share, problem: ApiProblem | None) -> None:
    def unless_closed() -> None:
        if share.decided is not None:
            share.decided(problem)

    asyncio.get_running_loop().call_soon(unless_closed)
