"""Linearizable reads on their way: waiting for a read index, then for apply to reach it.

All reads that wait share one ReadIndex round; at most one round is under way, and the reads that
arrive meanwhile share the next one. So a round always begins after the requests it serves (thesis
6.4), and under load the rounds get fuller rather than more frequent.

Reads that may be stale wait for nothing but the revision they name, a bounded one as long as the
node knows itself to be new enough. It knows from the rounds: once the index of a round is applied,
the store shows at least all that was committed when the round began.

Owned by the node class; holds no clock and sends nothing.
"""

from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from raftkv.kv.changes import Changes, ChangesAfter, LastChange, last_change, read_changes
from raftkv.kv.listing import HeldLock, find_lease, find_lock, list_leases, list_locks
from raftkv.kv.ranges import Page, Range, read_range
from raftkv.kv.records import Lease
from raftkv.kv.store import RevisionCompacted, Store
from raftkv.node.authorization import refusal_of
from raftkv.node.events import (
    Answer,
    Consistency,
    Found,
    Get,
    GetLease,
    GetLock,
    LeaseFound,
    LeaseInfo,
    LeasesFound,
    ListLeases,
    ListLocks,
    LockFound,
    LockInfo,
    LocksFound,
    LookTxn,
    Query,
    ReadRequest,
    ReadResult,
    Stale,
    TxnFound,
)
from raftkv.node.messages import Failure, FailureCode, RequestId
from raftkv.node.pending import FULL
from raftkv.raft import RawNode, ReadDropped
from raftkv.raft.messages import Index

_LATE: Final = Failure(FailureCode.DEADLINE, "the deadline passed before the read could be served")
_LAGGING: Final = Failure(
    FailureCode.DEADLINE, "the deadline passed before this node had applied what the read needs"
)

# Where reads wait together, in the order in which they came.
_Place = dict[RequestId, ReadRequest]


class _Round(msgspec.Struct):
    context: int
    requests: _Place
    began_at: float  # before the question left
    ticks: int = 0  # since then
    is_barrier: bool = False  # the node itself waits, to know that it has caught up


class _Indexed(msgspec.Struct):
    """A round that was confirmed: its reads wait for apply to reach ``index``."""

    index: Index
    requests: _Place
    began_at: float


class _Returned:
    """Reads that were put back, all at once; they are taken all at once too."""

    def __init__(self) -> None:
        self._requests: list[ReadRequest] = []
        self._by_id: _Place | None = None  # the same, once a client left since they came

    def __len__(self) -> int:
        return len(self._requests if self._by_id is None else self._by_id)

    def put(self, requests: list[ReadRequest]) -> None:
        self._requests = requests
        self._by_id = None

    def take(self) -> list[ReadRequest]:
        if not self._requests:
            return []  # as in nearly every turn
        taken = self._requests if self._by_id is None else list(self._by_id.values())
        self.put([])
        return taken

    def expire(self, now: float) -> list[ReadRequest]:
        requests = self.take()
        self.put([request for request in requests if request.deadline > now])
        return [request for request in requests if request.deadline <= now]

    def cancel(self, request_id: RequestId) -> bool:
        if self._by_id is None:
            if not self._requests:
                return False
            # Once a turn, however many leave: they are put back anew in the next.
            self._by_id = {request.id: request for request in self._requests}
        return self._by_id.pop(request_id, None) is not None


class Reads:
    """All pending reads of one node."""

    def __init__(
        self,
        answer: Callable[[RequestId, Answer], None],
        *,
        first_context: int,
        retry_ticks: int,
        count_max: int,
        knows_users: Callable[[], bool] = lambda: True,
    ) -> None:
        self._knows_users = knows_users
        self._answer = answer
        self._next_context = first_context
        self._retry_ticks = retry_ticks
        self._count_max = count_max
        self.count = 0  # of those that are neither answered nor cancelled
        self.waiting: _Place = {}  # for a round
        # A round was dropped since the last tick: the next one is not begun before the next
        # tick, lest this node and one that no longer leads keep each other busy.
        self._is_put_off = False
        self._round: _Round | None = None
        self._indexed: list[_Indexed] = []  # in the order of the rounds
        self._for_revision: _Place = {}  # confirmed, for the store to get so far
        self._unconfirmed: _Place = {}  # local and bounded ones
        # Those that were taken and not answered, for a turn that has time for them. Of thousands
        # one turn answers a few: to move each in and out by itself would take as long.
        self._ready = _Returned()
        self._unserved = _Returned()  # of the unconfirmed
        # Where each read waits: clients leave by the thousand, and to look for the read of each in
        # all places would be a walk for each.
        self._places: dict[RequestId, _Place] = {}
        # The store shows at least what was committed then; None: nothing is known.
        self._fresh_as_of: float | None = None
        self.barrier_wanted = True
        self.barrier_index: Index | None = None
        # Whether the store has reached what was committed when a leader was first asked.
        self.is_caught_up = False

    # ---- the way of a read --------------------------------------------------------------------

    def on_read(self, request: ReadRequest) -> None:
        """A client wants to read."""
        if self.count >= self._count_max:
            self._answer(request.id, FULL)
            return
        self.count += 1
        is_linearizable = request.consistency is Consistency.LINEARIZABLE
        self._put(request, self.waiting if is_linearizable else self._unconfirmed)

    def offer(self, raft: RawNode, now: float) -> bool:
        """Ask for a read index on behalf of all reads that wait; whether the core was asked."""
        if not self.wants_round() or raft.leader_id is None:
            return False
        context = self.begin_round(now)
        try:
            raft.read_index(context)
        except ReadDropped:
            self.abandon_round(context)
        return True

    def serve(self, store: Store, now: float) -> bool:
        """Answer reads for which the store is new enough, as many as a turn has time for.

        Whether there are more.
        """
        if not self.is_caught_up and self.barrier_index is not None:
            self.is_caught_up = store.applied_index >= self.barrier_index
        users = store.users
        ready = self.take_ready(store.applied_index, store.revision)
        if ready:
            found = answer_some(store, [request.query for request in ready])
            has_users = users.were_changed
            for request, answer in zip(ready, found, strict=False):
                refusal = refusal_of(request.authorize, users) if has_users else None
                self._settle(request, refusal or answer)
            self._ready.put(ready[len(found) :])
        ready = self.take_unconfirmed(store.revision, now)
        has_clients = any(request.authorize is not None for request in ready) if ready else False
        if has_clients and (users.are_needed or not self._knows_users()):
            # Clients wait for a read index, or until the node knows that there are no users.
            for request in ready:
                if request.authorize is not None:
                    self._put(request, self.waiting if users.are_needed else self._unconfirmed)
            ready = [request for request in ready if request.authorize is None]
        if ready:
            found = answer_some(store, [request.query for request in ready])
            age = self.age_seconds(now)
            for request, answer in zip(ready, found, strict=False):
                result = answer if isinstance(answer, Failure) else Stale(answer, age)
                self._settle(request, refusal_of(request.authorize, users) or result)
            self._unserved.put(ready[len(found) :])
        return bool(len(self._ready) or len(self._unserved))

    def expire(self, now: float, no_leader: Failure | None) -> None:
        """Answer what waited until its deadline; ``no_leader`` says why nobody could be asked."""
        for request in self._expire_unasked(now):
            self._settle(request, no_leader or _LATE)
        for request in self._expire_lagging(now):
            self._settle(request, _LAGGING)

    def _settle(self, request: ReadRequest, answer: Answer) -> None:
        self.count -= 1
        self._answer(request.id, answer)

    # ---- where it waits -----------------------------------------------------------------------

    def age_seconds(self, now: float) -> float | None:
        """The store shows at least all that was committed so long ago; None: nothing is known."""
        return None if self._fresh_as_of is None else now - self._fresh_as_of

    def wants_round(self) -> bool:
        """Whether a new round should be asked for now."""
        is_wanted = bool(self.waiting) or self.barrier_wanted
        return is_wanted and self._round is None and not self._is_put_off

    def begin_round(self, now: float) -> int:
        """Put all waiting reads into a new round; its context, which is never used again."""
        context = self._next_context
        self._next_context += 1
        self._round = _Round(context, self.waiting, now, is_barrier=self.barrier_wanted)
        self.waiting = {}
        return context

    def abandon_round(self, context: int | None = None) -> None:
        """The round cannot be answered: its reads wait for the next one, with a new context."""
        if self._round is None or context not in (None, self._round.context):
            return
        arrived, self.waiting = self.waiting, self._round.requests
        self._round = None
        for request in arrived.values():
            self._put(request, self.waiting)

    def drop_round(self, context: int) -> None:
        """The core gave the round up: its reads wait for one that begins after the next tick."""
        if self._round is not None and context == self._round.context:
            self.abandon_round()
            self._is_put_off = True

    def tick(self) -> None:
        """Ask again when an answer is overdue: the question or the answer may be lost."""
        self._is_put_off = False
        if self._round is not None:
            self._round.ticks += 1
            if self._round.ticks >= self._retry_ticks:
                self.abandon_round()

    def confirm(self, context: int, index: Index) -> None:
        """The round's leadership was confirmed: its reads may be served once ``index`` is applied.

        An answer to an abandoned round is ignored: its reads are in another one.
        """
        if self._round is None or self._round.context != context:
            return
        if self._round.is_barrier:
            self.barrier_wanted = False
            self.barrier_index = index
        self._indexed.append(_Indexed(index, self._round.requests, self._round.began_at))
        self._round = None

    def take_ready(self, applied: Index, revision: int) -> list[ReadRequest]:
        """Remove the linearizable reads that a store at ``applied`` and ``revision`` can answer."""
        ready = self._ready.take()
        while self._indexed and self._indexed[0].index <= applied:
            entry = self._indexed.pop(0)
            self._fresh_as_of = entry.began_at
            for request in entry.requests.values():
                if request.min_revision <= revision:
                    del self._places[request.id]
                    ready.append(request)
                else:
                    self._put(request, self._for_revision)
        if self._for_revision:
            reached = [r for r in self._for_revision.values() if r.min_revision <= revision]
            self._remove(reached)
            ready += reached
        return ready

    def take_unconfirmed(self, revision: int, now: float) -> list[ReadRequest]:
        """Remove the reads that a store at ``revision`` can answer without asking anybody.

        A bounded one for which the store is too old becomes linearizable. To be called after
        `take_ready`, with the same store.
        """
        returned = self._unserved.take()
        if not (returned or self._unconfirmed):
            return []
        age = self.age_seconds(now)
        ready: list[ReadRequest] = []
        too_old_for: list[ReadRequest] = []
        for request in returned:
            (too_old_for if _is_beyond(request, age) else ready).append(request)
        reached: list[ReadRequest] = []
        outdated: list[ReadRequest] = []
        for request in self._unconfirmed.values():
            if _is_beyond(request, age):
                outdated.append(request)
            elif request.min_revision <= revision:
                reached.append(request)
        self._remove(reached)
        self._remove(outdated)
        for request in too_old_for + outdated:
            self._put(request, self.waiting)
        return ready + reached

    def _expire_unasked(self, now: float) -> list[ReadRequest]:
        """Remove the reads whose deadline passed before a leader confirmed their round."""
        expired = self._expire(self.waiting, now)
        if self._round is not None:
            expired += self._expire(self._round.requests, now)
        return expired

    def _expire_lagging(self, now: float) -> list[ReadRequest]:
        """Remove the reads for which the store was not new enough by their deadline."""
        expired = self._expire(self._for_revision, now)
        expired += self._unserved.expire(now)
        expired += self._expire(self._unconfirmed, now)
        for entry in self._indexed:
            expired += self._expire(entry.requests, now)
        return expired

    def cancel(self, request_id: RequestId) -> None:
        """The client went away."""
        if (
            self._leave(request_id)
            or self._ready.cancel(request_id)
            or self._unserved.cancel(request_id)
        ):
            self.count -= 1

    def _leave(self, request_id: RequestId) -> bool:
        """Take a read out of where it waits; False: it waits nowhere."""
        place = self._places.pop(request_id, None)
        if place is None:
            return False
        del place[request_id]
        if not place:
            # Else every look into it walks over what it once held.
            place.clear()
        return True

    def _put(self, request: ReadRequest, place: _Place) -> None:
        """Let a read wait there: a new one, or one that leaves where it waited."""
        place[request.id] = request
        self._places[request.id] = place

    def _remove(self, requests: list[ReadRequest]) -> None:
        for request in requests:
            self._leave(request.id)

    def _expire(self, place: _Place, now: float) -> list[ReadRequest]:
        """Remove the reads there whose deadline passed."""
        expired = [request for request in place.values() if request.deadline <= now]
        self._remove(expired)
        return expired


def _is_beyond(request: ReadRequest, age: float | None) -> bool:
    """Whether a store of this age is too old for a bounded read."""
    is_bounded = request.consistency is Consistency.BOUNDED
    return is_bounded and (age is None or age > request.max_stale_seconds)


# Answers of one turn end with the one that goes beyond: what is found is in memory until
# its client takes it, and 512 keys are a millisecond or two.
TURN_BYTES_MAX: Final = 1 << 20
TURN_QUERIES_MAX: Final = 512
# What finding an item costs, in bytes that are copied.
_ITEM_BYTES: Final = 1024
_COUNTED_KEY_BYTES: Final = 128


def answer_some(store: Store, queries: Sequence[Query]) -> list[Found | Failure]:
    """What the first of ``queries`` find: one at least, and no more than a turn has time for.

    Present values share one read of the engine.
    """
    keys = [query.key for query in queries if type(query) is Get and not query.revision]
    if len(keys) == len(queries):
        revision = store.revision
        del keys[TURN_QUERIES_MAX:]
        return [ReadResult(item, revision) for item in store.get_each(keys, TURN_BYTES_MAX)]
    found: list[Found | Failure] = []
    cost_bytes = 0
    for query in queries:
        found.append(answer(store, query))
        cost_bytes += _cost_bytes(found[-1])
        if cost_bytes > TURN_BYTES_MAX:
            break
    return found


def _cost_bytes(found: Found | Failure) -> int:
    match found:
        case ReadResult(item=item):
            return _ITEM_BYTES + (0 if item is None else len(item.value))
        case Page(items=items, count=count):
            values_bytes = sum(len(item.value) for item in items)
            return values_bytes + _ITEM_BYTES * len(items) + _COUNTED_KEY_BYTES * count
        case Changes(changes=changes):
            items = tuple(item for c in changes for item in (c.item, c.previous) if item)
            return sum(len(item.value) for item in items) + _ITEM_BYTES * len(changes)
        case LeasesFound(leases=listed) | LocksFound(locks=listed):
            return _ITEM_BYTES * len(listed)
        case _:
            return _ITEM_BYTES


def answer(store: Store, query: Query) -> Found | Failure:
    """What ``query`` finds; a failure if it asks for a revision that is gone or yet to come."""
    match query:
        case Get() | Range() | ChangesAfter():
            return _answer_at_revision(store, query)
        case LastChange():
            return last_change(store.engine, store.revision, store.compacted_revision, query)
        case GetLease():
            found = find_lease(store.engine, query.lease)
            info = None if found is None else _lease_info(store, query.lease, *found)
            return LeaseFound(info, store.revision)
        case ListLeases():
            leases = list_leases(store.engine, query.after, query.limit + 1)
            listed = tuple(_lease_info(store, *pair) for pair in leases[: query.limit])
            next_lease = listed[-1].lease if listed and len(leases) > query.limit else None
            return LeasesFound(listed, store.revision, next_lease)
        case LookTxn():
            return TxnFound(store.look(query.txn), store.revision)
        case GetLock():
            lock = find_lock(store.engine, query.name)
            return LockFound(None if lock is None else _lock_info(store, lock), store.revision)
        case ListLocks():
            locks = list_locks(store.engine, query.after, query.limit + 1)
            held = tuple(_lock_info(store, lock) for lock in locks[: query.limit])
            next_name = held[-1].name if held and len(locks) > query.limit else None
            return LocksFound(held, store.revision, next_name)


def _answer_at_revision(store: Store, query: Get | Range | ChangesAfter) -> Found | Failure:
    at = query.revision
    if at > store.revision:
        detail = f"revision {at} is in the future: the store is at {store.revision}"
        return Failure(FailureCode.FUTURE_REVISION, detail)
    try:
        if isinstance(query, Range):
            return read_range(store.engine, store.revision, query)
        if isinstance(query, ChangesAfter):
            return read_changes(store.engine, store.revision, query)
        item = store.get_at(query.key, at) if at else store.get(query.key)
        return ReadResult(item, store.revision)
    except RevisionCompacted as gone:
        detail = f"revision {at} is compacted: the oldest that can be read is {gone.oldest}"
        return Failure(FailureCode.COMPACTED, detail, revision=gone.oldest)


def _lease_info(store: Store, lease: int, known: Lease, keys: tuple[bytes, ...] = ()) -> LeaseInfo:
    return LeaseInfo(lease, known.ttl_ms, _remaining_ms(store, known), keys, known.lock)


def _lock_info(store: Store, held: HeldLock) -> LockInfo:
    lock = held.lock
    # Those whose time is over have left, though the record may name them until it changes.
    waiters = tuple(w.owner for w in lock.waiters if store.log_time_ms < w.until_ms)
    remaining_ms = _remaining_ms(store, held.lease)
    return LockInfo(held.name, lock.owner, lock.token, lock.ttl_ms, remaining_ms, waiters)


def _remaining_ms(store: Store, lease: Lease) -> int:
    return max(0, lease.ends_at_ms - store.log_time_ms)
