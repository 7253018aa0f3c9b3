"""Linearizable reads share rounds, and a round starts after its reads have arrived."""

import itertools
from types import SimpleNamespace
from typing import override

import pytest

from raftkv.kv.budget import Budget
from raftkv.kv.records import Meta
from raftkv.kv.slice import CHUNK_KEYS
from raftkv.node.events import Consistency, Get, ReadRequest, ReadResult, Stale, Tick
from raftkv.node.messages import Failure, FailureCode
from raftkv.node.requests.pending import NO_LEADER
from raftkv.node.requests.reads import Reads
from tests.kv.support import store_at_floor


class Served(Reads):
    """Serves its reads from an empty store at any index and revision."""

    def __init__(self):
        self.results = {}
        super().__init__(self.results.__setitem__, first_context=100, count_max=1 << 20)

    def served(self, applied=0, revision=0, now=0.0, steps=512):
        store = store_at_floor()
        store._publish(Meta(applied_index=applied, revision=revision))
        store.engine.budget = Budget(steps)
        self.results.clear()
        self.has_more = self.serve(store, now)
        return list(self.results)

    def tick(self, *, makes_progress=True):
        self._is_healthy = lambda: makes_progress
        self.on_tick(SimpleNamespace(raft=SimpleNamespace(leader_id=1)), Tick(), 0.0)

    def expired(self, now):
        self.results.clear()
        self.expire(now, NO_LEADER)
        return {number: failure.code for number, failure in self.results.items()}


def _is_empty(reads):
    return not (reads.count or reads.waiting or reads._round or reads._confirmed or reads._at_store)


def _reads() -> Served:
    reads = Served()
    reads.needs_barrier = False  # the startup barrier is tested separately
    return reads


def _read(
    number: int,
    consistency: Consistency = Consistency.LINEARIZABLE,
    min_revision: int = 0,
    deadline: float = 5.0,
    max_stale_seconds: float = 0.0,
) -> ReadRequest:
    query = Get(b"k")
    return ReadRequest(number, query, consistency, min_revision, deadline, max_stale_seconds)


def _ids(requests: list[ReadRequest]) -> list[int]:
    return [request.id for request in requests]


def test_a_read_that_arrives_during_a_round_waits_for_the_next() -> None:
    reads = _reads()
    reads.on_read(_read(1))
    context = reads.start_round(0.0)
    reads.on_read(_read(2))
    assert not reads.wants_round()
    reads.confirm(context, index=10)
    assert reads.served(applied=10, revision=1) == [1]
    assert reads.wants_round()


def test_a_confirmed_read_waits_until_its_index_is_applied() -> None:
    reads = _reads()
    reads.on_read(_read(1))
    reads.confirm(reads.start_round(0.0), index=10)
    assert reads.served(applied=9, revision=1) == []
    assert reads.served(applied=10, revision=1) == [1]


def test_a_late_response_still_confirms_its_round() -> None:
    reads = _reads()
    reads.on_read(_read(1))
    context = reads.start_round(0.0)
    for _ in range(100):
        reads.tick()
    reads.confirm(context, index=10)
    assert reads.served(applied=10, revision=1) == [1]


def test_retry_has_a_new_context_and_the_old_response_is_ignored() -> None:
    reads = _reads()
    reads.on_read(_read(1))
    first = reads.start_round(0.0)
    reads.drop_round(first)
    reads.tick()
    assert reads.wants_round()
    second = reads.start_round(0.0)
    assert second != first
    reads.confirm(first, index=10)
    assert reads.served(applied=10, revision=1) == []
    reads.confirm(second, index=10)
    assert reads.served(applied=10, revision=1) == [1]


def test_a_round_that_is_abandoned_gives_its_reads_back_in_order() -> None:
    reads = _reads()
    reads.on_read(_read(1))
    context = reads.start_round(0.0)
    reads.on_read(_read(2))
    reads.abandon_round(context + 50)  # another one: no effect
    assert not reads.wants_round()
    reads.abandon_round(context)
    assert _ids(reads.waiting) == [1, 2]


def test_min_revision_holds_a_local_and_a_linearizable_read() -> None:
    reads = _reads()
    reads.on_read(_read(1, Consistency.LOCAL, min_revision=5))
    reads.on_read(_read(2, min_revision=5))
    reads.confirm(reads.start_round(0.0), index=1)
    assert reads.served(applied=1, revision=4) == []
    assert reads.served(applied=2, revision=5) == [1, 2]


def test_expired_and_cancelled_reads_leave_wherever_they_wait() -> None:
    reads = _reads()
    for number, deadline in ((1, 1.0), (2, 9.0), (3, 9.0)):
        reads.on_read(_read(number, deadline=deadline))
    context = reads.start_round(0.0)
    reads.on_read(_read(4, deadline=1.0))
    assert sorted(reads.expired(2.0)) == [1, 4]
    reads.on_cancel(3)
    reads.confirm(context, index=1)
    assert reads.served(applied=1, revision=1) == [2]
    assert reads.count == 0


@pytest.mark.long
def test_thousands_of_clients_that_leave_cost_a_few_steps_each() -> None:
    """Wherever their reads wait: for a round, in one, for apply, or for a revision."""
    count = 16384
    looks = itertools.count(1)

    class Watched(int):
        @override
        def __eq__(self, other: object) -> bool:
            assert next(looks) <= 60 * count
            return int(self) == other

        @override
        def __hash__(self) -> int:
            assert next(looks) <= 60 * count
            return hash(int(self))

    reads = _reads()
    for number in range(count):
        place = number * 8 // count
        consistency = Consistency.LOCAL if place < 2 else Consistency.LINEARIZABLE
        reads.on_read(_read(Watched(number), consistency, min_revision=9))
        if place == 4 and reads.wants_round():
            reads.confirm(reads.start_round(0.0), index=1)
            reads.served(applied=1, revision=1)
        elif place == 5 and reads.wants_round():
            # One round each, as when apply is far behind.
            reads.confirm(reads.start_round(0.0), index=10)
        elif place == 6 and reads.wants_round():
            reads.start_round(0.0)
    for number in range(count, 2 * count):
        reads.on_read(_read(Watched(number)))
    reads.abandon_round()
    reads.confirm(reads.start_round(0.0), index=1)
    for number in reversed(range(1, 2 * count)):
        reads.on_cancel(Watched(number))
        assert reads.count == number
    assert reads.served(revision=9, now=0.0) == [0]
    assert reads.count == 0


def test_cancelled_read_is_found_in_any_queue() -> None:
    reads = _reads()
    for number in range(1, 9):
        reads.on_read(_read(number, min_revision=9 if number > 4 else 0))
    reads.abandon_round(reads.start_round(0.0))
    reads.on_cancel(1)
    context = reads.start_round(0.0)
    reads.on_read(_read(9))
    reads.on_cancel(2)
    reads.abandon_round(context)  # reads that arrived during the round join the others
    reads.on_cancel(9)
    reads.confirm(reads.start_round(0.0), index=1)
    reads.on_cancel(5)
    assert reads.served(applied=1, revision=1) == [3, 4]
    reads.on_cancel(6)
    assert reads.count == 2
    assert reads.served(applied=1, revision=9) == [7, 8]
    assert _is_empty(reads)


def test_reads_left_over_from_one_turn_come_first_in_the_next() -> None:
    reads = _reads()
    for number in range(1, 6):
        reads.on_read(_read(number))
        reads.on_read(_read(10 + number, Consistency.LOCAL, deadline=number))
    reads.confirm(reads.start_round(0.0), index=1)
    assert (reads.served(applied=1, steps=0), reads.has_more) == ([11], True)
    for gone in (3, 14, 99):
        reads.on_cancel(gone)
    assert list(reads.expired(2.0)) == [12]
    reads.on_read(_read(6))
    reads.on_read(_read(16, Consistency.LOCAL))
    reads.confirm(reads.start_round(0.0), index=1)
    assert reads.count == 8
    assert (reads.served(applied=1), reads.has_more) == ([13, 15, 1, 2, 4, 5, 16, 6], False)
    assert _is_empty(reads)


def test_one_turn_serves_at_most_a_chunk_of_reads() -> None:
    reads = _reads()
    for number in range(CHUNK_KEYS + 1):
        reads.on_read(_read(number, Consistency.LOCAL))
    assert (len(reads.served()), reads.has_more) == (CHUNK_KEYS, True)
    assert (reads.served(), reads.has_more) == ([CHUNK_KEYS], False)


def test_round_is_not_started_if_all_its_clients_left() -> None:
    reads = _reads()
    reads.on_read(_read(1))
    reads.on_cancel(1)
    assert not reads.wants_round()
    assert _is_empty(reads)
    reads.on_read(_read(2, Consistency.BOUNDED, max_stale_seconds=5.0))
    assert reads.served(revision=1, now=0.0) == []  # it waits for a round now
    reads.on_cancel(2)
    assert not reads.wants_round()


def test_the_barrier_asks_for_a_round_of_its_own_until_it_is_confirmed() -> None:
    reads = Served()
    assert reads.wants_round()
    reads.abandon_round(reads.start_round(0.0))
    assert reads.wants_round()
    reads.confirm(reads.start_round(0.0), index=33)
    assert reads.barrier_index == 33
    assert not reads.wants_round()


def test_a_round_that_the_core_drops_is_asked_again_after_a_tick() -> None:
    """An immediate retry would keep this node and a former leader busy."""
    reads = _reads()
    reads.on_read(_read(1))
    context = reads.start_round(0.0)
    reads.drop_round(context + 50)  # another one: no effect
    reads.drop_round(context)
    assert _ids(reads.waiting) == [1]
    assert not reads.wants_round()
    reads.tick()
    assert reads.wants_round()


def test_age_counts_from_the_start_of_an_applied_round() -> None:
    reads = _reads()
    assert reads.age_seconds(1.0) is None
    reads.on_read(_read(1))
    context = reads.start_round(2.0)
    reads.confirm(context, index=10)
    reads.served(applied=9, revision=1)
    assert reads.age_seconds(3.0) is None
    reads.served(applied=10, revision=1)
    assert reads.age_seconds(3.5) == 1.5


def test_a_bounded_read_beyond_its_bound_becomes_linearizable() -> None:
    reads = _reads()
    reads.on_read(_read(1, Consistency.BOUNDED, max_stale_seconds=5.0))
    assert reads.served(revision=1, now=0.0) == []  # nothing is known yet
    reads.confirm(reads.start_round(1.0), index=10)
    assert reads.served(applied=10, revision=1) == [1]

    reads.on_read(_read(2, Consistency.BOUNDED, max_stale_seconds=5.0))
    assert reads.served(revision=1, now=6.0) == [2]
    reads.on_read(_read(3, Consistency.BOUNDED, max_stale_seconds=5.0))
    assert reads.served(revision=1, now=6.1) == []
    assert _ids(reads.waiting) == [3]


def test_a_bounded_read_waits_for_its_revision_as_long_as_its_bound_holds() -> None:
    reads = _reads()
    reads.confirm(reads.start_round(0.0), index=1)
    reads.served(applied=1, revision=1)
    reads.on_read(_read(1, Consistency.BOUNDED, min_revision=7, max_stale_seconds=5.0))
    assert reads.served(revision=6, now=4.0) == []
    assert not reads.wants_round()
    assert reads.served(revision=6, now=5.1) == []
    assert reads.wants_round()


def test_expiry_distinguishes_a_lagging_store_from_a_missing_leader() -> None:
    reads = _reads()
    reads.on_read(_read(1, deadline=1.0))
    reads.confirm(reads.start_round(0.0), index=10)
    reads.on_read(_read(2, Consistency.LOCAL, min_revision=9, deadline=1.0))
    reads.on_read(_read(3, deadline=1.0))
    late = FailureCode.DEADLINE
    assert reads.expired(2.0) == {1: late, 2: late, 3: FailureCode.NO_LEADER}
    assert reads.count == 0


class Reading:
    """Reads as clients see them."""

    def __init__(self, count_max=10):
        self.results = {}
        self.store = store_at_floor()
        self.reads = Reads(self.results.__setitem__, first_context=1, count_max=count_max)

    def code(self, number):
        result = self.results[number]
        assert isinstance(result, Failure)
        return result.code


def test_reads_are_bounded_wherever_they_wait():
    client = Reading(count_max=2)
    for number in (1, 2, 3):
        client.reads.on_read(_read(number, Consistency.LOCAL, min_revision=9))
    client.reads.serve(client.store, now=0.0)
    assert list(client.results) == [3]
    assert client.code(3) is FailureCode.OVERLOADED
    client.reads.on_cancel(1)
    client.reads.on_cancel(1)
    client.reads.on_read(_read(4, Consistency.LOCAL))
    client.reads.serve(client.store, now=0.0)
    assert client.results[4] == Stale(ReadResult(None, 0), None)
    assert client.reads.count == 1


def test_local_read_reports_its_maximum_age():
    client = Reading()
    client.reads.on_read(_read(1, Consistency.LOCAL))
    client.reads.serve(client.store, now=1.0)
    assert client.results == {1: Stale(ReadResult(None, 0), None)}
    client.reads.confirm(client.reads.start_round(2.0), index=0)
    client.reads.on_read(_read(2, Consistency.LOCAL))
    client.reads.serve(client.store, now=2.25)
    assert client.results[2] == Stale(ReadResult(None, 0), 0.25)


def test_a_revision_that_is_not_reached_by_the_deadline_is_no_missing_leader():
    """The API returns 504, not 503: either this node lags or the revision never existed."""
    client = Reading()
    client.reads.on_read(_read(1, Consistency.LOCAL, min_revision=9))
    client.reads.on_read(_read(2))
    client.reads.expire(6.0, NO_LEADER)
    assert client.code(1) is FailureCode.DEADLINE
    assert client.code(2) is FailureCode.NO_LEADER
    assert client.reads.count == 0


def test_a_serializable_read_waits_for_the_revision_that_was_acknowledged():
    reads = _reads()
    reads.on_read(_read(1, Consistency.ACKNOWLEDGED, min_revision=5))
    assert reads.served(revision=4) == []
    assert reads.served(revision=5, now=0.9) == [1]


@pytest.mark.parametrize(
    ("deadline", "makes_progress", "served_at"),
    [(5.0, True, 1.0), (0.4, True, 0.2), (5.0, False, 0)],
)
def test_it_waits_only_briefly_and_while_the_member_makes_progress(
    deadline, makes_progress, served_at
):
    reads = _reads()
    reads.tick(makes_progress=makes_progress)
    reads.on_read(_read(1, Consistency.ACKNOWLEDGED, min_revision=5, deadline=deadline))
    times = (tenths / 10 for tenths in range(50))
    assert next(now for now in times if reads.served(revision=4, now=now)) == served_at
    assert reads.results[1].found.revision == 4
    reads.tick()
    assert not reads._patient_until
