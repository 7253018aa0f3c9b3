"""While the store is cold, the event loop reads only records that a thread has read before it."""

from contextlib import contextmanager

import pytest

from raftkv.kv import commands as c
from raftkv.kv.budget import Budget
from raftkv.kv.changes import ChangesAfter, LastChange
from raftkv.kv.engine import Table
from raftkv.kv.prefetch import FETCH_SECONDS_MAX, Residency, Urgency, fetch_entries
from raftkv.kv.ranges import GetEach, Range
from raftkv.node.events import (
    CancelRequest,
    Consistency,
    Continue,
    Get,
    Prefetch,
    Prefetched,
    ReadRequest,
    ReadTxn,
    Tick,
)
from raftkv.node.messages import Failure, FailureCode
from tests.kv.large_commands import etcd_txn
from tests.kv.memory_engine import _View
from tests.kv.support import entry, run
from tests.node.single_nodes import Stepped
from tests.simulation.page_cache import run_fetch

KEYS = [b"k%02d" % number for number in range(30)]
REQUEST = 1000


class Cold(Stepped):
    """A leader with two versions of each key, whose prefetches run only on demand."""

    def __init__(self):
        super().__init__()
        self.store.chunk_keys, self.store.engine.budget = 512, Budget()
        for number, key in enumerate(KEYS * 2):
            self.write(number, c.Put(key, b"1"))
        self.handle(Tick(residency=Residency.COLD))
        self.effects.clear()

    def read(self, query, number=REQUEST):
        self.handle(ReadRequest(number, query, Consistency.LINEARIZABLE, 0, self.now + 1))

    def prefetches(self, urgency):
        return [e for e in self.effects if isinstance(e, Prefetch) and e.urgency is urgency]


@pytest.fixture
def cold():
    return Cold()


@contextmanager
def looked_up():
    """Collect the keys of CUR and REV that are looked up or listed."""
    found, get, chunk = set(), _View.get, _View.chunk

    def noted_get(self, table, key):
        if table in (Table.CUR, Table.REV):
            found.add((table, key))
        return get(self, table, key)

    def noted_chunk(self, table, *arguments, **options):
        result = chunk(self, table, *arguments, **options)
        found.update((table, key) for key in result.keys if table is Table.CUR)
        return result

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_View, "get", noted_get)
        patch.setattr(_View, "chunk", noted_chunk)
        yield found


def check_prefetched(cold, urgency):
    assert REQUEST not in cold.replies
    (prefetch,) = cold.prefetches(urgency)
    with looked_up() as fetched, cold.store.engine.read() as reader:
        run_fetch(prefetch.fetch, reader)
    with looked_up() as needed:
        cold.handle(Prefetched(prefetch.number))
        cold.handle()
    assert not isinstance(cold.replies[REQUEST], Failure)
    assert needed
    assert needed <= fetched


@pytest.mark.parametrize(
    "query",
    [
        Get(b"k01"),
        Get(b"k01", 20),
        LastChange(b"k01"),
        GetEach(KEYS[:10], 20, 0, 1 << 20),
        Range(),
        Range(b"k1", b"k2", revision=45, is_descending=True),
        ChangesAfter(35, with_previous=True),
        ReadTxn(etcd_txn(c.EtcdRange(b"k", b"l"), limit=10_000)),
    ],
    ids=repr,
)
def test_a_read_is_served_after_its_records_were_fetched(cold, query):
    cold.read(query)
    check_prefetched(cold, Urgency.READ)


@pytest.mark.parametrize(
    "command",
    [
        c.Put(b"k01", b"2"),
        c.Increment(b"k01", 1),
        c.ReturnPrevious(c.Delete(b"k01")),
        c.DeleteRange(b"k", b"l", 100),
        c.Txn((), (c.ReadKey(b"k01"), c.Put(b"k02", b"2")), (), 100, 1000),
        c.Once(b"id", bytes(16), 1000, c.Append(b"k01", b"2", 100)),
    ],
    ids=lambda command: type(command).__name__,
)
def test_an_entry_is_applied_after_its_records_were_fetched(cold, command):
    cold.write(REQUEST, command)
    cold.effects = [each for each in cold.effects if not isinstance(each, Continue)]
    cold.handle()
    assert Continue() not in cold.effects, "waiting must not keep the loop busy"
    check_prefetched(cold, Urgency.APPLY)


def test_a_sweep_is_fetched_if_a_revision_has_many_changes(cold):
    cold.handle(Tick())
    cold.write(REQUEST + 1, c.Compact(cold.store.revision))
    cold.write(REQUEST + 2, c.Sweep(100))
    cold.write(REQUEST + 3, c.DeleteRange(b"k", b"l", 100))
    cold.write(REQUEST + 4, c.Compact(cold.store.revision))
    cold.write(REQUEST + 5, c.Sweep(10))
    with looked_up() as fetched, cold.store.engine.read() as reader:
        run_fetch(fetch_entries([entry(1, c.Sweep(10))], cold.store.swept_position), reader)
    with looked_up() as needed:
        run(cold.store, c.Sweep(10))
    assert len(needed) >= 10
    assert needed <= fetched


def test_the_fetch_for_a_range_of_long_keys_is_bounded_by_their_size(cold):
    run(cold.store, *(c.Put(b"long/%04d" % each + bytes(8000), b"") for each in range(1000)))
    delete = entry(1, c.DeleteRange(b"long/", b"long0", 0))
    with looked_up() as fetched, cold.store.engine.read() as reader:
        run_fetch(fetch_entries([delete], b""), reader)
    assert 2 << 20 < sum(len(key) for _, key in fetched) <= 4 << 20


def test_the_rest_of_an_entry_is_fetched_once_it_has_waited_for_the_disk(cold):
    cold.handle(Tick())
    cold.write(REQUEST + 1, c.Compact(cold.store.revision))
    cold.store.engine.budget = Budget(5)
    cold.store.engine.budget.has_waited_for_disk = lambda: True
    cold.write(REQUEST, c.Sweep(100))
    cold.handle()
    assert cold.store.is_paused
    cold.store.engine.budget = Budget()
    check_prefetched(cold, Urgency.APPLY)


def test_a_hot_key_does_not_wait_behind_cold_ones(cold):
    cold.read(Get(b"k01"))
    check_prefetched(cold, Urgency.READ)
    cold.read(Get(b"k02"), REQUEST + 1)
    cold.read(Get(b"k01"), REQUEST + 2)
    cold.handle()
    assert list(cold.replies) == [REQUEST, REQUEST + 2]


def test_a_read_can_expire_or_be_canceled_during_its_prefetch(cold):
    cold.read(Get(b"k01"))
    cold.read(Get(b"k02"), REQUEST + 1)
    cold.handle(CancelRequest(REQUEST + 1))
    cold.now += 2
    cold.handle(Tick())
    cold.handle(*(Prefetched(each.number) for each in cold.prefetches(Urgency.READ)))
    assert {id_: reply.code for id_, reply in cold.replies.items()} == {
        REQUEST: FailureCode.DEADLINE
    }
    assert cold.node.parts.reads.count == 0


def test_a_prefetch_that_never_ends_only_delays_a_write(cold):
    cold.write(REQUEST, c.Put(b"k01", b"2"))
    cold.now += FETCH_SECONDS_MAX + 0.01
    cold.handle(Tick(residency=Residency.COLD))
    assert cold.replies[REQUEST].version == 3


def test_only_the_scrub_prefetches_if_requests_find_their_pages(cold):
    for _ in range(2000):
        cold.handle(Tick(residency=Residency.PARTIAL))
    cold.read(Get(b"k01"))
    cold.write(REQUEST + 1, c.Put(b"k01", b"2"))
    assert list(cold.replies) == [REQUEST, REQUEST + 1]
    assert {each.urgency for each in cold.effects if isinstance(each, Prefetch)} == {Urgency.SCRUB}
