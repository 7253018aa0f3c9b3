"""Pending reads: they wait for a read index, and then for the store to reach it.

All waiting reads share one ReadIndex round. At most one round is in flight, and reads that arrive
during it share the next. A round therefore always starts after the requests it serves (thesis 6.4),
and under load rounds become larger rather than more frequent.

Local reads wait only for their minimum revision. So do bounded reads, as long as the node knows
that its store is fresh enough: once a round's index is applied, the store includes everything that
was committed when that round started.

    linearizable   -> waiting -> in the round -> in a confirmed round -> at the store -> response
    local, bounded ---------------------------------------------------> at the store -> response

A follower responds to a write before it has applied it, which etcd never does. etcd's serializable
reads therefore wait for the last acknowledged revision. They are meant to work without a quorum, so
they wait only briefly, and only while the member makes progress.

The response to a replayed write is a local read too, of the values that it returned at first.
If that read fails, the write has still succeeded, and is reported without them.

A read at the store that turns out to need a round becomes linearizable, and waits for one.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, override

import msgspec
from msgspec.structs import replace

from raftkv.kv import listing
from raftkv.kv.changes import ChangesAfter, LastChange, LastChanged, last_change, read_changes
from raftkv.kv.outcomes import Replayed
from raftkv.kv.ranges import GetEach, Range, read_each, read_range
from raftkv.kv.replays import ReadReplayed, read_replayed
from raftkv.kv.slice import CHUNK_KEYS
from raftkv.kv.store import SLICE_BYTES_MAX, RevisionCompacted, Store
from raftkv.kv.users import NO_USERS
from raftkv.node.core import Core
from raftkv.node.events import (
    Consistency,
    Found,
    Get,
    Query,
    ReadRequest,
    ReadResult,
    ReadTxn,
    Result,
    Stale,
    Tick,
    TxnFound,
    VersionedQuery,
)
from raftkv.node.messages import Failure, FailureCode, RequestId
from raftkv.node.part import Part
from raftkv.node.replica.prefetches import Prefetches
from raftkv.node.requests.authorization import refusal_of
from raftkv.node.requests.pending import FULL
from raftkv.node.tuning import ACKNOWLEDGED_SECONDS
from raftkv.raft import NodeId, RawNode, ReadDropped
from raftkv.raft.messages import Index

_LATE: Final = Failure(FailureCode.DEADLINE, "the deadline passed before the read could be served")
_LAGGING: Final = Failure(
    FailureCode.DEADLINE, "the deadline passed before this node had applied what the read needs"
)


_UNDATED: Final = (Failure, Replayed)  # the results that cannot be stale


class _Round(msgspec.Struct):
    context: int
    requests: list[ReadRequest]
    started_at: float  # just before the request was sent
    index: Index = 0  # known once the round is confirmed


class Reads(Part):
    """All pending reads of one node."""

    def __init__(
        self,
        respond: Callable[[RequestId, Result], None],
        *,
        first_context: int,
        count_max: int,
        knows_users: Callable[[], bool] = lambda: True,
        is_healthy: Callable[[], bool] = lambda: True,
        prefetches: Prefetches | None = None,
    ) -> None:
        self._is_healthy = is_healthy
        self._prefetches = prefetches or Prefetches(lambda _: None)
        self._knows_users = knows_users
        self._respond = respond
        self._next_context = first_context
        self._count_max = count_max
        # The reads that are neither completed nor canceled. Clients can disconnect by the thousand,
        # so a canceled read is only removed here, and its queue drops it later.
        self._pending: set[RequestId] = set()
        self.count = 0
        self._prefetching: dict[RequestId, ReadRequest] = {}  # their records are being fetched
        self.waiting: list[ReadRequest] = []  # for a round
        # A round was dropped since the last tick. The next one waits for a tick, so that this node
        # and a former leader do not keep each other busy.
        self._is_deferred = False
        self._round: _Round | None = None
        self._confirmed: list[_Round] = []  # until the store has reached their index
        self._at_store: list[ReadRequest] = []  # waiting for a revision, or just for their turn
        # The store includes everything committed before this time, if it is known.
        self._fresh_as_of: float | None = None
        self.needs_barrier = True
        self.barrier_index: Index | None = None
        # Whether the store has reached the index of this process's first read round, and the floor.
        self.is_caught_up = False
        self._has_delayed_entry = False  # since the last tick
        self._knows_leader = False
        self._makes_progress = True
        # Until when each ACKNOWLEDGED read waits for its revision, once it has had to wait.
        self._patient_until: dict[RequestId, float] = {}

    # ---- read lifecycle -----------------------------------------------------------------------

    def on_read(self, request: ReadRequest) -> None:
        if self.count >= self._count_max:
            self._respond(request.id, _result_of(request, FULL))
            return
        self._pending.add(request.id)
        self.count += 1
        if self._prefetches.is_cold and self._prefetches.start_query(
            request.query, partial(self._on_prefetched, request)
        ):
            self._prefetching[request.id] = request
        elif request.consistency is Consistency.LINEARIZABLE:
            self.waiting.append(request)
        else:
            self._at_store.append(request)

    def _on_prefetched(self, request: ReadRequest) -> None:
        if self._prefetching.pop(request.id, None) is not None:  # unless it has expired
            is_linearizable = request.consistency is Consistency.LINEARIZABLE
            (self.waiting if is_linearizable else self._at_store).append(request)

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
            has_reached = store.applied_index >= self.barrier_index
            self.is_caught_up = has_reached and not store.command_level.is_below_floor
        self._release_rounds(store.applied_index)
        is_paused = store.is_paused
        if is_paused and self._has_delayed_entry:
            return False  # all writes and lease renewals wait for the entry, so it gets most turns
        age, users = self.age_seconds(now), store.users
        ready = self._take_ready(store, age, now)
        if not ready:
            return False
        self._has_delayed_entry = is_paused
        found = run_queries(store, [request.query for request in ready])
        result: Result
        for request, result in zip(ready, found, strict=False):
            if not (
                request.consistency is Consistency.LINEARIZABLE or isinstance(result, _UNDATED)
            ):
                result = Stale(result, age)  # noqa: PLW2901
            refusal = None if users is NO_USERS else refusal_of(request.authorize, users)
            self._settle(request, refusal or result)
        self._at_store[:0] = ready[len(found) :]
        return len(found) < len(ready) or len(ready) == CHUNK_KEYS

    def _take_ready(self, store: Store, age: float | None, now: float) -> list[ReadRequest]:
        """Remove and return the first reads that the store can serve now, at most one chunk."""
        ready: list[ReadRequest] = []
        kept: list[ReadRequest] = []
        revision, is_paused, queue = store.revision, store.is_paused, iter(self._at_store)
        for request in queue:
            is_confirmed = request.consistency is Consistency.LINEARIZABLE
            # Client reads wait for a read index, or until authentication is known to be disabled.
            needs_users = not is_confirmed and request.authorize is not None
            if not is_confirmed and (
                _is_too_stale(request, age) or (needs_users and store.users.auth_enabled)
            ):
                self.waiting.append(replace(request, consistency=Consistency.LINEARIZABLE))
            elif (
                (request.min_revision > revision and self._awaits_revision(request, now))
                or (is_paused and not isinstance(request.query, VersionedQuery))
                or (needs_users and not self._knows_users())
            ):
                kept.append(request)
            elif request.id in self._pending:
                ready.append(request)
                if len(ready) == CHUNK_KEYS:
                    break
        self._at_store = [*kept, *queue]
        return ready

    def _awaits_revision(self, request: ReadRequest, now: float) -> bool:
        if request.consistency is not Consistency.ACKNOWLEDGED:
            return True
        seconds = min(ACKNOWLEDGED_SECONDS, (request.deadline - now) / 2)
        until = self._patient_until.setdefault(request.id, now + seconds)
        return self._makes_progress and now < until

    @override
    def on_cancel(self, request_id: RequestId) -> None:
        self._pending.discard(request_id)
        self._prefetching.pop(request_id, None)
        self.count = len(self._pending)
        if not self.count:  # `expire` does nothing in this case
            self.waiting, self._at_store = [], []

    @override
    def expire(self, now: float, no_leader: Failure) -> None:
        if not self.count:
            return
        unconfirmed = _LATE if self._knows_leader else no_leader
        self._expire(self.waiting, now, unconfirmed)
        if self._round is not None:
            self._expire(self._round.requests, now, unconfirmed)
        for request in [each for each in self._prefetching.values() if each.deadline <= now]:
            self._settle(self._prefetching.pop(request.id), _LATE)
        for queue in (self._at_store, *(each.requests for each in self._confirmed)):
            self._expire(queue, now, _LAGGING)

    def _expire(self, queue: list[ReadRequest], now: float, failure: Failure) -> None:
        for request in queue:
            if request.deadline <= now and request.id in self._pending:
                self._settle(request, failure)
        queue[:] = [request for request in queue if request.id in self._pending]

    def _settle(self, request: ReadRequest, result: Result) -> None:
        self._pending.remove(request.id)
        self.count -= 1
        self._respond(
            request.id, _result_of(request, result) if type(result) is Failure else result
        )

    # ---- rounds -------------------------------------------------------------------------------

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
        self._round = _Round(context, self.waiting, now)
        self.waiting = []
        return context

    def abandon_round(self, context: int | None = None) -> None:
        """Abandon the current round. Its reads wait for the next one, with a new context."""
        if self._round is None or context not in (None, self._round.context):
            return
        self.waiting[:0] = self._round.requests
        self._round = None

    def drop_round(self, context: int) -> None:
        """Handle a round that the core has dropped. Its reads are retried after the next tick."""
        if self._round is not None and context == self._round.context:
            self.abandon_round()
            self._is_deferred = True

    @override
    def on_peer_up(self, core: Core, peer: NodeId) -> None:
        if peer == core.raft.leader_id:
            self.abandon_round()  # its request may be lost, so start another one now

    @override
    def is_idle(self, core: Core) -> bool:
        return not (self.count or self.needs_barrier)

    @override
    def on_tick(self, core: Core, tick: Tick, now: float) -> None:
        """Allow a dropped round to be retried. The core itself repeats a request that was lost."""
        self._is_deferred = self._has_delayed_entry = False
        self._knows_leader = core.raft.leader_id is not None
        self._makes_progress = self._knows_leader and self._is_healthy()
        if self._patient_until:
            waiting = self._patient_until.items()
            self._patient_until = {each: until for each, until in waiting if each in self._pending}

    def confirm(self, context: int, index: Index) -> None:
        """Record a round's read index. Its reads can be served once ``index`` is applied.

        A response for an abandoned round is ignored, because its reads have moved to another.
        """
        if self._round is None or self._round.context != context:
            return
        if self.needs_barrier:  # the first round also establishes that the node has caught up
            self.needs_barrier = False
            self.barrier_index = index
        self._round.index = index
        self._confirmed.append(self._round)
        self._round = None

    def _release_rounds(self, applied: Index) -> None:
        """Pass the reads of the rounds whose index has been applied to the store."""
        while self._confirmed and self._confirmed[0].index <= applied:
            released = self._confirmed.pop(0)
            self._fresh_as_of = released.started_at
            self._at_store += released.requests


def _result_of(request: ReadRequest, failure: Failure) -> Result:
    return request.query.replayed if isinstance(request.query, ReadReplayed) else failure


def _is_too_stale(request: ReadRequest, age: float | None) -> bool:
    """Return whether a store of this age is too stale for a bounded read."""
    is_bounded = request.consistency is Consistency.BOUNDED
    return is_bounded and (age is None or age > request.max_stale_seconds)


def run_queries(store: Store, queries: Sequence[Query]) -> list[Found | Replayed | Failure]:
    """Run as many of ``queries`` as fit in one turn, but at least one.

    Plain reads of current values share one read of the engine.
    """
    keys = [query.key for query in queries if type(query) is Get and not query.revision]
    with store.engine.budget:
        if len(keys) == len(queries):
            revision = store.revision
            return [ReadResult(item, revision) for item in store.get_each(keys, SLICE_BYTES_MAX)]
        found: list[Found | Replayed | Failure] = []
        value_bytes = 0  # a change can wake thousands of long polls, which each get a copy
        for query in queries:
            found.append(result := run_query(store, query))
            if isinstance(result, ReadResult | LastChanged) and result.item is not None:
                value_bytes += len(result.item.value)
            if value_bytes > SLICE_BYTES_MAX or store.engine.budget.is_spent():
                break
        return found


def run_query(store: Store, query: Query) -> Found | Replayed | Failure:
    """Run ``query``. Return a failure if its revision is compacted or in the future."""
    match query:
        case Get() | GetEach() | Range() | ChangesAfter():
            return _read_at_revision(store, query)
        case LastChange():
            return last_change(store.engine, store.revision, store.compacted_revision, query)
        case ReadReplayed():
            return read_replayed(store.engine, query)
        case ReadTxn():
            return TxnFound(store.read_txn(query.txn), store.revision)
        case listing.GetLease():
            return listing.read_lease(store, query)
        case listing.ListLeases():
            return listing.list_leases(store, query)
        case listing.GetLock():
            return listing.read_lock(store, query)
        case listing.ListLocks():
            return listing.list_locks(store, query)


def _read_at_revision(store: Store, query: Get | GetEach | Range | ChangesAfter) -> Found | Failure:
    at = query.revision
    if at > store.revision:
        detail = f"revision {at} is in the future: the store is at {store.revision}"
        return Failure(FailureCode.FUTURE_REVISION, detail)
    try:
        if isinstance(query, Range):
            return read_range(store.engine, store.revision, query, store.pins, store.queues)
        if isinstance(query, ChangesAfter):
            return read_changes(store.engine, store.revision, query)
        if isinstance(query, GetEach):
            return read_each(store.engine, query, store.pins)
        item = store.get_at(query.key, at) if at else store.get(query.key)
        return ReadResult(item, store.revision)
    except RevisionCompacted as gone:
        detail = f"revision {at} is compacted: the oldest that can be read is {gone.oldest}"
        return Failure(FailureCode.COMPACTED, detail, revision=gone.oldest)
