"""The budget changes how work is split among turns, and never its result."""

from contextlib import contextmanager

import pytest

from raftkv.kv import commands as c
from raftkv.kv.budget import Budget
from raftkv.kv.changes import ChangesAfter, read_changes
from raftkv.kv.compaction import HistoryMeasurement
from raftkv.kv.engine import Table
from raftkv.kv.outcomes import EtcdReason, EtcdRefused
from raftkv.kv.ranges import GetEach, Range, read_each, read_range
from raftkv.kv.rewrite import Rewrite
from raftkv.kv.scrub import Scrub
from raftkv.kv.slice import FIRST_CHUNK_KEYS
from raftkv.kv.store import RevisionCompacted, Store
from tests.kv.large_commands import DELETE_ALL, changes_after, do, etcd_txn, filled, read_all
from tests.kv.memory_engine import MemoryEngine
from tests.kv.random_logs import apply_entry, random_log
from tests.kv.support import dump, open_engine, run

KEYS = [b"k%06d" % number for number in range(1000)]


class Spent(Budget):
    def is_spent(self):
        return True

    is_overdrawn = is_spent


@pytest.fixture(scope="module")
def late():
    """A store in which every read has waited too long."""
    with open_engine("lmdb") as engine:
        store = filled(engine, len(KEYS))
        engine.set_budget(Spent())
        yield store


@pytest.mark.parametrize(("seed", "level"), [(0, 0), (1, 2), (2, 3)])
def test_results_do_not_depend_on_the_budget(seed, level):
    log = random_log(seed, 120, level=level)
    reference = Store(MemoryEngine())
    outcomes = [apply_entry(reference, next_entry) for next_entry in log]
    with open_engine("lmdb") as engine:
        engine.set_budget(Budget(seed, overdraft=2))
        store, found = Store(engine), []
        while rest := log[store.applied_index :]:
            found += [applied.outcomes for applied in store.apply(rest)]
        assert (found, store.chain_hash) == (outcomes, reference.chain_hash)
        assert dump(engine) == dump(reference.engine)
        assert read_all(store, Range()) == read_all(reference, Range())
        since = store.compacted_revision
        assert changes_after(store, since) == changes_after(reference, since)


def test_every_kind_of_read_ends_early_but_makes_progress(late):
    engine, revision = late.engine, late.revision
    for query in (Range(), Range(with_values=False), Range(is_descending=True)):
        assert 0 < read_range(engine, revision, query).count <= 8
    assert 0 < read_range(engine, revision, Range(count_only=True, scan_max=8000)).count <= 256
    assert read_each(engine, GetEach(KEYS, revision, 0, 1 << 20), late.pins).count == 1
    assert len(late.get_each(KEYS, 1 << 20)) == 1
    changes = read_changes(engine, revision, ChangesAfter(revision - 1, may_split=True))
    assert len(changes.changes) == 1


def test_short_pages_add_up_to_the_whole_result(late):
    assert [item.key for item in read_all(late, Range())[0]] == KEYS
    assert [item.key for item in read_all(late, Range(is_descending=True))[0]] == KEYS[::-1]
    assert read_all(late, Range(count_only=True, scan_max=8000))[1] == len(KEYS)
    assert len(changes_after(late, late.revision - 1)) == len(KEYS)


def test_the_scrub_verifies_one_value_per_step(late):
    scrub, steps = Scrub(), 1
    with late.engine.read() as reader:
        while not scrub.step(reader, 256, late.engine.budget):
            steps += 1
        assert steps > sum(1 for _ in reader.scan(Table.REV, b"", None))


def test_a_rewrite_copies_one_record_per_step(late):
    rewrite, steps = Rewrite(late.engine, MemoryEngine()), 0
    while not rewrite.is_complete:
        rewrite.step()
        steps += 1
    assert dump(rewrite.target) == dump(late.engine)
    assert steps >= sum(map(len, dump(late.engine)))


def test_the_history_is_measured_one_change_per_step(late):
    measurement, steps = HistoryMeasurement(late.revision, 1 << 30), 1
    while measurement.advance(late.engine, 0) is None:
        steps += 1
    assert steps >= len(KEYS)


def test_a_read_only_transaction_gives_up(late):
    txn = etcd_txn(c.EtcdRange(b"k", KEYS[50]), limit=1000)
    assert late.read_txn(txn) == EtcdRefused(late.revision, EtcdReason.TOO_MANY_KEYS)


class SlowEngine(MemoryEngine):
    """Waits for the disk at every lookup and change, and records the number in each write."""

    def __init__(self):
        super().__init__()
        self.waits = []

    @contextmanager
    def write(self):
        def counted(method, count):
            def call(table, argument):
                self.waits[-1] += count(argument)
                return method(table, argument)

            return call

        self.waits.append(0)
        with super().write() as writer:
            writer.get = counted(writer.get, lambda _: 1)
            writer.putmulti = counted(writer.putmulti, len)
            yield writer


REWRITTEN = [c.Put(key, b"new") for key in KEYS[:400]]
REMEMBERED = [c.Once(key, bytes(16), 0, c.Put(b"a", b"")) for key in KEYS[:400]]


@pytest.mark.parametrize(
    ("before", "commands"),
    [
        ([], [DELETE_ALL]),
        ([], REWRITTEN),
        ([c.Stamp(5)], [c.Expire(c.ETCD_LEASE)]),
        ([], [etcd_txn(c.EtcdRange(b"k", b"l"), limit=10_000)]),
        ([], [etcd_txn(c.EtcdDelete(b"k", b"l", with_previous=True), limit=10_000)]),
        ([*REWRITTEN, c.Compact(400)], [c.Sweep(1000)]),
        (REMEMBERED, [c.Sweep(1000)]),
    ],
    ids=["delete", "puts", "expiry", "range", "previous", "history", "idempotency"],
)
def test_a_turn_waits_for_the_disk_only_for_a_few_keys(before, commands):
    engine = SlowEngine()
    store = filled(engine, 400)
    run(store, c.Stamp(0), *before)
    engine.budget, engine.waits = Spent(), []
    run(store, *commands)
    assert sum(engine.waits) >= 400
    assert max(engine.waits) <= 8 * FIRST_CHUNK_KEYS


def test_a_watch_never_misses_what_a_paused_sweep_has_removed():
    store = filled(MemoryEngine(), 10, chunk_keys=1)
    revision, found = store.revision, set()
    run(store, *(c.Delete(key) for key in KEYS[:10]), c.Compact(revision + 10))
    query = ChangesAfter(revision, may_start_compacted=True)

    def at_pause():
        try:
            found.add(len(read_changes(store.engine, store.revision, query).changes))
        except RevisionCompacted:
            found.add("compacted")

    do(store, c.Sweep(100), at_pause)
    assert found == {10, "compacted"}
