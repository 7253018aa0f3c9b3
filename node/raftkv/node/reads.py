"""Pending reads: they wait for a read index, and then for the store to reach it.

All waiting reads share one ReadIndex round. At most one round is in flight, and reads that arrive
during it share the next. A round therefore always starts after the requests it serves (thesis 6.4),
and under load rounds become larger rather than more frequent.

Local reads wait only for their minimum revision. So do bounded reads, as long as the node knows
that its store is fresh enough: once a round's index is applied, the store includes everything that
was committed when that round started.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from raftkv.kv.changes import Changes, ChangesAfter, LastChange, last_change, read_changes
from raftkv.kv.listing import HeldLock, find_lease, find_lock, list_leases, list_locks
from raftkv.kv.outcomes import encode_outcome
from raftkv.kv.ranges import GetEach, Page, Range, read_each, read_range
from raftkv.kv.records import Lease
from raftkv.kv.store import RevisionCompacted, Store
from raftkv.kv.users import NO_USERS
from raftkv.node.authorization import refusal_of
from raftkv.node.events import (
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
    Query,
    ReadRequest,
    ReadResult,
    ReadTxn,
    Result,
    Stale,
    TxnFound,
)
from raftkv.node.messages import Failure, FailureCode, RequestId
from raftkv.node.pending import FULL
from raftkv.node.prefetches import Prefetches
from raftkv.raft import RawNode, ReadDropped
from raftkv.raft.messages import Index

# All writes and lease renewals wait for a paused entry, so reads get only a share of its turns.
_PAUSED_TURNS_PER_READ: Final = 4

_LATE: Final = Failure(FailureCode.DEADLINE, "the deadline passed before the read could be served")
_LAGGING: Final = Failure(
    FailureCode.DEADLINE, "the deadline passed before this node had applied what the read needs"
)

# Queries that read at a revision. Leases and locks have only a current state.
_VERSIONED: Final = (Get, GetEach, Range, ChangesAfter, LastChange)

# A queue of reads in arrival order, with removal by id.
_Queue = dict[RequestId, ReadRequest]


class _Round(msgspec.Struct):
    context: int
    requests: _Queue
    started_at: float  # just before the request was sent
    ticks: int = 0  # ticks since the round started
    is_barrier: bool = False  # whether it also establishes that the node has caught up


class _Indexed(msgspec.Struct):
    """A confirmed round, whose reads wait for the store to reach ``index``."""

    index: Index
    requests: _Queue
    started_at: float


class _Backlog:
    """Reads carried over to the next turn, which are put back and taken in bulk."""

    def __init__(self) -> None:
        self._requests: list[ReadRequest] = []
        self._by_id: _Queue | None = None  # the same reads, indexed at the first cancellation

    def __len__(self) -> int:
        return len(self._requests if self._by_id is None else self._by_id)

    def put(self, requests: list[ReadRequest]) -> None:
        self._requests = requests
        self._by_id = None

    def take(self) -> list[ReadRequest]:
        if not self._requests:
            return []  # the common case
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
            # Built at most once per turn, however many clients disconnect.
            self._by_id = {request.id: request for request in self._requests}
        return self._by_id.pop(request_id, None) is not None


class Reads:
    """All pending reads of one node."""

    def __init__(
        self,
        respond: Callable[[RequestId, Result], None],
        *,
        first_context: int,
        retry_ticks: int,
        count_max: int,
        knows_users: Callable[[], bool] = lambda: True,
        prefetches: Prefetches | None = None,
    ) -> None:
        self._prefetches = prefetches or Prefetches(lambda _: None)
        self._knows_users = knows_users
        self._respond = respond
        self._next_context = first_context
        self._retry_ticks = retry_ticks
        self._count_max = count_max
        self.count = 0  # reads that are neither completed nor canceled
        self._prefetching: _Queue = {}  # reads whose records are being read from the disk
        self.waiting: _Queue = {}  # reads waiting for a round
        # A round was dropped since the last tick. The next one waits for a tick, so that this node
        # and a former leader do not keep each other busy.
        self._is_deferred = False
        self._round: _Round | None = None
        self._indexed: list[_Indexed] = []  # in the order of the rounds
        self._for_revision: _Queue = {}  # confirmed, waiting for their minimum revision
        self._unconfirmed: _Queue = {}  # local and bounded reads
        # Servable reads that did not fit in the last turn. A turn serves a few out of thousands,
        # and requeueing the others individually would cost as much as serving them.
        self._ready = _Backlog()
        self._unserved = _Backlog()  # the same for local and bounded reads
        # The queue that each read is in. Clients can disconnect by the thousand, and searching
        # every queue for each one would be too slow.
        self._queue_of: dict[RequestId, _Queue] = {}
        # The store includes everything committed before this time, if it is known.
        self._fresh_as_of: float | None = None
        self.needs_barrier = True
        self.barrier_index: Index | None = None
        # Whether the store has reached the index of this process's first read round.
        self.is_caught_up = False
        self._turns_to_skip = 0

    # ---- read lifecycle -----------------------------------------------------------------------

    def on_read(self, request: ReadRequest) -> None:
        if self.count >= self._count_max:
            self._respond(request.id, FULL)
            return
        self.count += 1
        if self._prefetches.is_cold and self._prefetches.start_query(
            request.query, partial(self._on_prefetched, request)
        ):
            self._put(request, self._prefetching)
        else:
            is_linearizable = request.consistency is Consistency.LINEARIZABLE
            self._put(request, self.waiting if is_linearizable else self._unconfirmed)

    def _on_prefetched(self, request: ReadRequest) -> None:
        if self._prefetching.pop(request.id, None) is None:
            return  # it has expired or was canceled
        is_linearizable = request.consistency is Consistency.LINEARIZABLE
        self._put(request, self.waiting if is_linearizable else self._unconfirmed)

    def offer(self, raft: RawNode, now: float) -> bool:
        """Request a read index for all waiting reads. Return whether the core was called."""
        if not self.wants_round() or raft.leader_id is None:
            return False
        context = self.start_round(now)
        try:
            raft.read_index(context)
        except ReadDropped:
            self.abandon_round(context)
        return True

    def serve(self, store: Store, now: float) -> bool:
        """Serve as many ready reads as fit in one turn. Return whether any remain."""
        if not self.is_caught_up and self.barrier_index is not None:
            self.is_caught_up = store.applied_index >= self.barrier_index
        if self._turns_to_skip and store.is_paused:
            self._turns_to_skip -= 1
            return True
        users = store.users
        ready = self.take_ready(store.applied_index, store.revision)
        if store.is_paused:
            ready = self._postpone(ready, self._for_revision)
        if ready:
            found = self._run(store, ready)
            has_users = users is not NO_USERS
            for request, result in zip(ready, found, strict=False):
                refusal = refusal_of(request.authorize, users) if has_users else None
                self._settle(request, refusal or result)
            self._ready.put(ready[len(found) :])
        ready = self.take_unconfirmed(store.revision, now)
        if store.is_paused:
            ready = self._postpone(ready, self._unconfirmed)
        has_clients = any(request.authorize is not None for request in ready) if ready else False
        if has_clients and (users.auth_enabled or not self._knows_users()):
            # Client reads wait for a read index, or until authentication is known to be disabled.
            for request in ready:
                if request.authorize is not None:
                    self._put(request, self.waiting if users.auth_enabled else self._unconfirmed)
            ready = [request for request in ready if request.authorize is None]
        if ready:
            found = self._run(store, ready)
            age = self.age_seconds(now)
            for request, result in zip(ready, found, strict=False):
                stale = result if isinstance(result, Failure) else Stale(result, age)
                self._settle(request, refusal_of(request.authorize, users) or stale)
            self._unserved.put(ready[len(found) :])
        return bool(len(self._ready) or len(self._unserved))

    def _run(self, store: Store, ready: list[ReadRequest]) -> list[Found | Failure]:
        self._turns_to_skip = _PAUSED_TURNS_PER_READ - 1 if store.is_paused else 0
        return run_queries(store, [request.query for request in ready])

    def expire(self, now: float, no_leader: Failure | None) -> None:
        """Fail the reads whose deadline has passed, with ``no_leader`` if there is no leader."""
        for request in self._expire_unconfirmed(now):
            self._settle(request, no_leader or _LATE)
        for request in self._expire(self._prefetching, now):
            self._settle(request, _LATE)
        for request in self._expire_lagging(now):
            self._settle(request, _LAGGING)

    def _postpone(self, ready: list[ReadRequest], queue: _Queue) -> list[ReadRequest]:
        """Return the reads that a paused store can serve, and put the others in ``queue``."""
        for request in ready:
            if not isinstance(request.query, _VERSIONED):
                self._put(request, queue)
        return [request for request in ready if isinstance(request.query, _VERSIONED)]

    def _settle(self, request: ReadRequest, result: Result) -> None:
        self.count -= 1
        self._respond(request.id, result)

    # ---- queues -------------------------------------------------------------------------------

    def age_seconds(self, now: float) -> float | None:
        """Return an upper bound on the store's staleness, or None if it is unknown."""
        return None if self._fresh_as_of is None else now - self._fresh_as_of

    def wants_round(self) -> bool:
        """Return whether a new round should start now."""
        is_needed = bool(self.waiting) or self.needs_barrier
        return is_needed and self._round is None and not self._is_deferred

    def start_round(self, now: float) -> int:
        """Move all waiting reads into a new round, and return its unique context."""
        context = self._next_context
        self._next_context += 1
        self._round = _Round(context, self.waiting, now, is_barrier=self.needs_barrier)
        self.waiting = {}
        return context

    def abandon_round(self, context: int | None = None) -> None:
        """Abandon the current round. Its reads wait for the next one, with a new context."""
        if self._round is None or context not in (None, self._round.context):
            return
        arrived, self.waiting = self.waiting, self._round.requests
        self._round = None
        for request in arrived.values():
            self._put(request, self.waiting)

    def drop_round(self, context: int) -> None:
        """Handle a round that the core has dropped. Its reads are retried after the next tick."""
        if self._round is not None and context == self._round.context:
            self.abandon_round()
            self._is_deferred = True

    def tick(self) -> None:
        """Retry an overdue round, since its request or response may have been lost."""
        self._is_deferred = False
        if self._round is not None:
            self._round.ticks += 1
            if self._round.ticks >= self._retry_ticks:
                self.abandon_round()

    def confirm(self, context: int, index: Index) -> None:
        """Record a round's read index. Its reads can be served once ``index`` is applied.

        A response for an abandoned round is ignored, because its reads have moved to another.
        """
        if self._round is None or self._round.context != context:
            return
        if self._round.is_barrier:
            self.needs_barrier = False
            self.barrier_index = index
        self._indexed.append(_Indexed(index, self._round.requests, self._round.started_at))
        self._round = None

    def take_ready(self, applied: Index, revision: int) -> list[ReadRequest]:
        """Remove and return the linearizable reads that the store can serve now."""
        ready = self._ready.take()
        while self._indexed and self._indexed[0].index <= applied:
            entry = self._indexed.pop(0)
            self._fresh_as_of = entry.started_at
            for request in entry.requests.values():
                if request.min_revision <= revision:
                    del self._queue_of[request.id]
                    ready.append(request)
                else:
                    self._put(request, self._for_revision)
        if self._for_revision:
            reached = [r for r in self._for_revision.values() if r.min_revision <= revision]
            self._remove(reached)
            ready += reached
        return ready

    def take_unconfirmed(self, revision: int, now: float) -> list[ReadRequest]:
        """Remove and return the local and bounded reads that the store can serve now.

        A bounded read for which the store is too stale becomes linearizable. Call this after
        `take_ready`, with the same store.
        """
        returned = self._unserved.take()
        if not (returned or self._unconfirmed):
            return []
        age = self.age_seconds(now)
        ready: list[ReadRequest] = []
        too_old_for: list[ReadRequest] = []
        for request in returned:
            (too_old_for if _is_too_stale(request, age) else ready).append(request)
        reached: list[ReadRequest] = []
        outdated: list[ReadRequest] = []
        for request in self._unconfirmed.values():
            if _is_too_stale(request, age):
                outdated.append(request)
            elif request.min_revision <= revision:
                reached.append(request)
        self._remove(reached)
        self._remove(outdated)
        for request in too_old_for + outdated:
            self._put(request, self.waiting)
        return ready + reached

    def _expire_unconfirmed(self, now: float) -> list[ReadRequest]:
        """Remove the reads whose deadline passed before a leader confirmed their round."""
        expired = self._expire(self.waiting, now)
        if self._round is not None:
            expired += self._expire(self._round.requests, now)
        return expired

    def _expire_lagging(self, now: float) -> list[ReadRequest]:
        """Remove the reads whose deadline passed before the store had caught up."""
        expired = self._expire(self._for_revision, now)
        expired += self._unserved.expire(now)
        expired += self._expire(self._unconfirmed, now)
        for entry in self._indexed:
            expired += self._expire(entry.requests, now)
        return expired

    def cancel(self, request_id: RequestId) -> None:
        if (
            self._leave(request_id)
            or self._ready.cancel(request_id)
            or self._unserved.cancel(request_id)
        ):
            self.count -= 1

    def _leave(self, request_id: RequestId) -> bool:
        """Remove a read from its queue. Return False if it is not queued."""
        queue = self._queue_of.pop(request_id, None)
        if queue is None:
            return False
        del queue[request_id]
        if not queue:
            # Shrink the dict, or every iteration would still walk its deleted slots.
            queue.clear()
        return True

    def _put(self, request: ReadRequest, queue: _Queue) -> None:
        """Add a read to ``queue``. The caller discards any queue that it was in before."""
        queue[request.id] = request
        self._queue_of[request.id] = queue

    def _remove(self, requests: list[ReadRequest]) -> None:
        for request in requests:
            self._leave(request.id)

    def _expire(self, queue: _Queue, now: float) -> list[ReadRequest]:
        """Remove and return the reads in ``queue`` whose deadline has passed."""
        expired = [request for request in queue.values() if request.deadline <= now]
        self._remove(expired)
        return expired


def _is_too_stale(request: ReadRequest, age: float | None) -> bool:
    """Return whether a store of this age is too stale for a bounded read."""
    is_bounded = request.consistency is Consistency.BOUNDED
    return is_bounded and (age is None or age > request.max_stale_seconds)


# A turn stops after the query that exceeds these limits. Results stay in memory until their clients
# have received them, and 512 keys take one or two milliseconds.
TURN_BYTES_MAX: Final = 1 << 20
TURN_QUERIES_MAX: Final = 512
# The cost of a lookup, expressed in bytes copied.
_ITEM_BYTES: Final = 1024
_COUNTED_KEY_BYTES: Final = 128


def run_queries(store: Store, queries: Sequence[Query]) -> list[Found | Failure]:
    """Run as many of ``queries`` as fit in one turn, but at least one.

    Plain reads of current values share one read of the engine.
    """
    time_limit = store.engine.time_limit
    time_limit.start()
    keys = [query.key for query in queries if type(query) is Get and not query.revision]
    if len(keys) == len(queries):
        revision = store.revision
        del keys[TURN_QUERIES_MAX:]
        return [ReadResult(item, revision) for item in store.get_each(keys, TURN_BYTES_MAX)]
    found: list[Found | Failure] = []
    cost_bytes = 0
    for query in queries:
        found.append(run_query(store, query))
        cost_bytes += _cost_bytes(found[-1])
        if cost_bytes > TURN_BYTES_MAX or time_limit.is_exceeded():
            break
    return found


def _cost_bytes(found: Found | Failure) -> int:
    match found:
        case ReadResult(item=item):
            return _ITEM_BYTES + (0 if item is None else len(item.value))
        case Page():
            return _cost_of_page(found)
        case Changes(changes=changes):
            items = tuple(item for c in changes for item in (c.item, c.previous) if item)
            return sum(len(item.value) for item in items) + _ITEM_BYTES * len(changes)
        case LeaseFound(lease=LeaseInfo(keys=keys)):
            return _ITEM_BYTES * (1 + len(keys))
        case TxnFound(outcome=outcome):
            return _ITEM_BYTES * 8 + len(encode_outcome(outcome)) * 4
        case LeasesFound(leases=listed) | LocksFound(locks=listed):
            return _ITEM_BYTES * len(listed)
        case _:
            return _ITEM_BYTES


def _cost_of_page(page: Page) -> int:
    keys, _, values = page.packed
    values = values or [item.value for item in page.items]
    keys_bytes = _COUNTED_KEY_BYTES * (page.count + 3 * len(keys))
    return keys_bytes + sum(map(len, values)) + _ITEM_BYTES * len(values)


def run_query(store: Store, query: Query) -> Found | Failure:
    """Run ``query``. Return a failure if its revision is compacted or in the future."""
    match query:
        case Get() | GetEach() | Range() | ChangesAfter():
            return _read_at_revision(store, query)
        case LastChange():
            return last_change(store.engine, store.revision, store.compacted_revision, query)
        case GetLease():
            found = find_lease(store.engine, query.lease, query.keys_max, query.start)
            if found is None:
                return LeaseFound(None, store.revision)
            record, keys, resume = found
            return LeaseFound(_lease_info(store, query.lease, record, keys), store.revision, resume)
        case ListLeases():
            leases = list_leases(store.engine, query.after, query.limit + 1)
            listed = tuple(_lease_info(store, *pair) for pair in leases[: query.limit])
            next_lease = listed[-1].lease if listed and len(leases) > query.limit else None
            return LeasesFound(listed, store.revision, next_lease)
        case ReadTxn():
            return TxnFound(store.read_txn(query.txn), store.revision)
        case GetLock():
            lock = find_lock(store.engine, query.name)
            return LockFound(None if lock is None else _lock_info(store, lock), store.revision)
        case ListLocks():
            locks = list_locks(store.engine, query.after, query.limit + 1)
            held = tuple(_lock_info(store, lock) for lock in locks[: query.limit])
            next_name = held[-1].name if held and len(locks) > query.limit else None
            return LocksFound(held, store.revision, next_name)


def _read_at_revision(store: Store, query: Get | GetEach | Range | ChangesAfter) -> Found | Failure:
    at = query.revision
    if at > store.revision:
        detail = f"revision {at} is in the future: the store is at {store.revision}"
        return Failure(FailureCode.FUTURE_REVISION, detail)
    try:
        if isinstance(query, Range):
            return read_range(store.engine, store.revision, query, store.pins)
        if isinstance(query, ChangesAfter):
            return read_changes(store.engine, store.revision, query)
        if isinstance(query, GetEach):
            return read_each(store.engine, query, store.pins)
        item = store.get_at(query.key, at) if at else store.get(query.key)
        return ReadResult(item, store.revision)
    except RevisionCompacted as gone:
        detail = f"revision {at} is compacted: the oldest that can be read is {gone.oldest}"
        return Failure(FailureCode.COMPACTED, detail, revision=gone.oldest)


def _lease_info(store: Store, lease: int, record: Lease, keys: tuple[bytes, ...] = ()) -> LeaseInfo:
    return LeaseInfo(lease, record.ttl_ms, _remaining_ms(store, record), keys, record.lock)


def _lock_info(store: Store, held: HeldLock) -> LockInfo:
    lock = held.lock
    # Waiters that have timed out stay in the record until it next changes.
    waiters = tuple(w.owner for w in lock.waiters if store.log_time_ms < w.until_ms)
    remaining_ms = _remaining_ms(store, held.lease)
    return LockInfo(held.name, lock.owner, lock.token, lock.ttl_ms, remaining_ms, waiters)


def _remaining_ms(store: Store, lease: Lease) -> int:
    return max(0, lease.ends_at_ms - store.log_time_ms)
