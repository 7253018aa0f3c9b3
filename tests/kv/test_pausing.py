"""Large commands are applied in steps, which neither readers nor other replicas can observe."""

from collections import Counter
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from raftkv.kv import commands as c
from raftkv.kv import outcomes as o
from raftkv.kv.changes import LastChange, last_change
from raftkv.kv.engine import Table
from raftkv.kv.etcd import items_needed, select
from raftkv.kv.ranges import Range
from raftkv.kv.store import Store, StoreError
from tests.kv.large_commands import DELETE_ALL, changes_after, do, etcd_txn, filled, read_all
from tests.kv.memory_engine import MemoryEngine
from tests.kv.random_logs import LONG_KEYS, Generator, apply_entry, random_log
from tests.kv.support import counted_bytes, dump, entry, open_engine, pausing_store

ENGINES = ("memory", "lmdb")
FAILING = c.Put(b"missing", b"", c.Condition(exists=True))


def rows(engine, table):
    with engine.read() as reader:
        return list(reader.scan(table, b"", None))


@pytest.mark.parametrize("level", [0, 2])
@pytest.mark.parametrize("seed", range(3))
def test_results_do_not_depend_on_chunks_slices_or_the_engine(seed, level):
    log = random_log(seed, 120, level=level)
    reference = Store(MemoryEngine())
    outcomes = [apply_entry(reference, next_entry) for next_entry in log]
    assert reference.logical_bytes == counted_bytes(reference.engine)
    for kind, chunk_keys in (("memory", 1), ("lmdb", 1), ("lmdb", 3), ("lmdb", 512)):
        with open_engine(kind) as engine:
            store, found = pausing_store(engine, chunk_keys), []
            while store.applied_index < len(log):
                found += [applied.outcomes for applied in store.apply(log[store.applied_index :])]
            assert found == outcomes
            assert store.chain_hash == reference.chain_hash
            assert dump(engine) == dump(reference.engine)


def check_reads(store, reference):
    """Check every kind of read against a store that is at the same revision, and not paused."""
    assert store.revision == reference.revision
    compacted = reference.compacted_revision
    assert store.compacted_revision == compacted
    current = [reference.get(key) for key in LONG_KEYS]
    assert [store.get(key) for key in LONG_KEYS] == current
    assert store.get_each(LONG_KEYS, 1 << 20) == current
    for query in map(LastChange, LONG_KEYS):
        assert last_change(store.engine, store.revision, compacted, query) == last_change(
            reference.engine, store.revision, compacted, query
        )
    items = sorted(filter(None, current), key=lambda item: item.key)
    for query in (Range(), Range(b"a\0", b"e" * 511, limit=2), Range(scan_max=1)):
        inside = [item for item in items if query.start <= item.key < (query.end or b"\xff" * 512)]
        for is_descending in (False, True):
            ordered = replace(query, is_descending=is_descending)
            expected = inside[::-1] if is_descending else inside
            assert read_all(store, ordered)[0] == expected
            assert read_all(store, replace(ordered, count_only=True)) == ([], len(expected))
            keys_only = [replace(item, value=b"") for item in expected]
            assert read_all(store, replace(ordered, with_values=False))[0] == keys_only
    since = max(compacted, store.revision - 2)
    assert changes_after(store, since) == changes_after(reference, since)


@pytest.mark.long
@pytest.mark.parametrize("level", [0, 2])
@pytest.mark.parametrize("kind", ENGINES)
def test_readers_see_the_last_complete_revision_at_every_pause(kind, level):
    log = random_log(10 + level, 80, level=level)
    reference, pauses = Store(MemoryEngine()), []

    def at_pause():
        check_reads(store, reference)
        pauses.append(store.revision)

    with open_engine(kind) as engine:
        store = pausing_store(engine, chunk_keys=1)
        for command in [command for batch in log for command in c.decode_batch(batch.data)]:
            assert do(store, command, at_pause) == do(reference, command)
    assert len(pauses) > 20


@pytest.mark.parametrize("kind", ENGINES)
def test_a_pause_shows_the_earlier_commands_of_its_entry(kind):
    with open_engine(kind) as engine:
        store = filled(engine, 20, chunk_keys=2)
        revision, index = store.revision, store.applied_index
        assert store.apply([entry(index + 1, c.Put(b"a", b"1"), DELETE_ALL)]) == []
        assert (store.revision, store.applied_index) == (revision + 1, index)
        assert store.get(b"a").value == b"1"
        assert read_all(store, Range(count_only=True)) == ([], 21)


@pytest.mark.parametrize("kind", ENGINES)
@pytest.mark.parametrize(
    ("txn", "failure"),
    [
        (c.Txn((), (c.Put(b"a", b"", ttl_ms=5), DELETE_ALL, FAILING), (), 0, 0), o.TxnFailed),
        (etcd_txn(c.EtcdDelete(b"k", None), c.EtcdPut(b"missing", None)), o.EtcdRefused),
    ],
)
def test_a_failure_after_a_large_delete_undoes_everything(kind, txn, failure):
    with open_engine(kind) as engine:
        store = filled(engine, 100, chunk_keys=8)
        tables, items = dump(engine), read_all(store, Range())
        counts = store.revision, store.key_count, store.lease_count, store.logical_bytes
        undo_sizes = []

        def at_pause():
            assert read_all(store, Range()) == items
            undo_sizes.append(len(rows(engine, Table.UNDO)))

        assert isinstance(do(store, txn, at_pause), failure)
        assert max(undo_sizes) > 5
        assert rows(engine, Table.UNDO) == []
        assert dump(engine)[Table.CUR :] == tables[Table.CUR :]
        assert (store.revision, store.key_count, store.lease_count, store.logical_bytes) == counts


@pytest.mark.parametrize("kind", ENGINES)
def test_a_paused_store_cannot_be_opened(kind):
    with open_engine(kind) as engine:
        store = filled(engine, 20, chunk_keys=2)

        def at_pause():
            with pytest.raises(StoreError, match="in the middle of an entry"):
                Store(engine)

        assert store.apply([entry(store.applied_index + 1, DELETE_ALL)]) == []
        at_pause()
        do(store, DELETE_ALL, at_pause)
        reopened = Store(engine)
        assert (reopened.chain_hash, reopened.command_level.number) == (store.chain_hash, 2)


@pytest.mark.parametrize(
    ("command", "refusal", "key_count"),
    [
        (c.DeleteRange(b"", None, 1), o.TooManyKeys, 0),
        (c.Txn((), (c.Put(b"c", b""), c.Put(b"d", b"")), (), 1, 0), o.TxnFailed, 4),
        (c.Put(b"c", b"", lease=1), o.LeaseFull, 3),
        (etcd_txn(c.EtcdPut(b"c", b"")), o.EtcdRefused, 3),
        (etcd_txn(c.EtcdPut(b"c", b"", 1), limit=9), o.EtcdRefused, 3),
        (etcd_txn(c.EtcdDelete(b"a", None), limit=1), o.EtcdRefused, 0),
    ],
)
def test_limits_on_keys_apply_only_below_level_2(command, refusal, key_count):
    store = Store(MemoryEngine())
    for setup in (c.GrantLease(9, 2), c.Put(b"a", b"", lease=1), c.Put(b"b", b"", lease=1)):
        do(store, setup)
    assert isinstance(do(store, command), refusal)
    assert store.key_count == 2
    do(store, c.RaiseLevel(2))
    assert not isinstance(do(store, command), refusal)
    assert store.key_count == key_count


def resolved(store, op, result, seen):
    """Return ``result``, with each `Deferred` in it replaced by what the history holds."""
    if isinstance(result, o.Branched):
        pairs = zip(op.success if result.succeeded else op.failure, result.results, strict=True)
        return replace(result, results=tuple(resolved(store, *pair, seen) for pair in pairs))
    if not isinstance(result, o.Deferred):
        return result
    seen[type(op)] += 1
    start, end = (op.key, b"") if isinstance(op, c.EtcdPut) else (op.start, op.end)
    end = start + b"\0" if end == b"" else end
    query = Range(start, end, result.revision, sub_revision=result.sub_revision, scan_max=3)
    items, _ = read_all(store, query)
    assert read_all(store, replace(query, is_descending=True))[0] == items[::-1]
    assert read_all(store, replace(query, count_only=True))[1] == len(items)
    if isinstance(op, c.EtcdPut):
        return o.Returned(result.outcome, items[0] if items else None)
    if isinstance(op, c.EtcdDelete):
        return replace(result.outcome, previous=tuple(items))
    chosen, is_cut = select(items[: items_needed(op)], op)
    return replace(result.outcome, items=chosen, count=len(items), is_cut=is_cut)


@pytest.mark.parametrize("kind", ENGINES)
def test_deferred_results_equal_inline_ones(kind):
    generator, seen = Generator(1, LONG_KEYS), Counter()
    inline = generator.store  # below level 2, where even reads of the past are inline
    with open_engine(kind) as engine:
        store = pausing_store(engine, chunk_keys=2)
        do(store, c.RaiseLevel(2))
        for command in [c.EnableEtcd(), *[generator.fill, *[generator.branch] * 4] * 40]:
            made = command() if callable(command) else command
            if isinstance(made, c.EtcdBranch):
                result = do(store, c.EtcdTxn(made, 0, 0, 0))
                expected = do(inline, c.EtcdTxn(made, 1000, 1000, 1 << 30))
                assert resolved(store, made, result, seen) == expected
            else:
                assert do(store, made) == do(inline, made)
    assert min(seen[op] for op in (c.EtcdPut, c.EtcdDelete, c.EtcdRange)) > 3


@pytest.mark.long
@pytest.mark.parametrize("is_revoked", [False, True])
def test_a_revision_may_have_more_than_65535_changes(is_revoked):
    count = 70_000
    with open_engine("lmdb") as engine:
        store = filled(engine, count)
        written = store.revision
        assert store.get(b"k000000").value == b"v"
        if is_revoked:
            assert do(store, c.RevokeLease(c.ETCD_LEASE)) == o.LeaseRevoked(written + 1, count)
            do(store, c.Put(b"k000000", b"last"))
        else:
            do(store, etcd_txn(c.EtcdDelete(b"k", None), c.EtcdPut(b"k000000", b"last")))
            do(store, c.RevokeLease(c.ETCD_LEASE))
            assert store.revision == written + 1
            assert read_all(store, Range(revision=written, sub_revision=count - 1))[1] == 1
            assert read_all(store, Range(revision=written, sub_revision=count))[1] == 0
        *deletions, put = changes_after(store, written)
        assert sorted(change.previous.key for change in deletions if change.item is None) == [
            b"k%06d" % number for number in range(count)
        ]
        assert put.item == o.Item(b"k000000", b"last", store.revision, store.revision, 1, 0)
        assert read_all(store, Range(revision=written, count_only=True)) == ([], count)

        do(store, c.Compact(store.revision))
        # `is_swept` alone would stop before the compacted revision, which `EtcdSweep` keeps.
        while do(store, c.Sweep(999)).count or not store.is_swept:
            store = Store(engine)  # the position of the sweep is stored too
        assert read_all(store, Range()) == ([put.item], 1)
        left = {table: len(pairs) for table in Table if (pairs := rows(engine, table))}
        assert left.keys() == {Table.META, Table.CUR, Table.REV}
        assert left[Table.REV] == store.key_count == 1
        assert store.logical_bytes == counted_bytes(engine, [Table.REV])


class CountingEngine(MemoryEngine):
    """Records the number of calls in each write."""

    def __init__(self):
        super().__init__()
        self.calls = []

    @contextmanager
    def write(self):
        calls = self.calls
        calls.append(0)

        class Counting:
            def __getattr__(self, name):
                calls[-1] += 1
                return getattr(writer, name)

        with super().write() as writer:
            yield Counting()


@pytest.mark.parametrize(
    "command",
    [
        DELETE_ALL,
        c.RevokeLease(c.ETCD_LEASE, b"k"),
        c.Txn((), (DELETE_ALL, c.Put(b"a", b"")), (), 0, 0),
        c.Txn((), (DELETE_ALL, FAILING), (), 0, 0),
        etcd_txn(c.EtcdDelete(b"k", None, with_previous=True), c.EtcdPut(b"a", b"")),
        c.EtcdTxn(
            c.EtcdBranch((c.EtcdCompare(b"k", None, c.Target.VALUE, c.Comparison.EQUAL, b"v"),)),
            *(0, 0, 0),
        ),
    ],
)
def test_the_engine_calls_of_one_apply_do_not_grow_with_the_keys(command):
    def most_calls(count):
        engine = CountingEngine()
        store = filled(engine, count, chunk_keys=4)
        engine.calls.clear()
        do(store, command)
        return max(engine.calls)

    assert most_calls(800) == most_calls(200)
