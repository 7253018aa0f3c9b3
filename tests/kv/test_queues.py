"""Queues save the scan of a range, and never change a result."""

from random import Random

import pytest

from raftkv.kv import queues
from raftkv.kv.commands import (
    Compact,
    EtcdBranch,
    EtcdDelete,
    EtcdPut,
    EtcdRange,
    EtcdTxn,
    Put,
    RaiseLevel,
    SortBy,
    Sweep,
)
from raftkv.kv.etcd import by_creation, select
from raftkv.kv.outcomes import Deferred, EtcdReason
from raftkv.kv.queues import ByCreation, Queues
from raftkv.kv.ranges import Range, read_range
from raftkv.kv.slice import Slice
from raftkv.kv.store import Store
from raftkv.levels import LATEST_LEVEL
from tests.kv.memory_engine import MemoryEngine
from tests.kv.support import dump, entry, one, open_engine, pausing_store, run, store_at_floor

OLDEST = EtcdRange(b"q/", b"q0", limit=1, sort_by=SortBy.CREATE_REVISION, is_descending=False)
SECOND_NEWEST = ByCreation(2, is_newest=True)


class NoQueues(Queues):
    def find(self, *_):
        return None


def txn(*ops, scans_max=1000, bytes_max=1 << 20):
    return EtcdTxn(EtcdBranch(success=ops), 1000, scans_max, bytes_max)


def queue_of(count, value=b""):
    store = store_at_floor()
    run(store, *(Put(b"q/%d" % number, value) for number in range(count)))
    return store


def read(store, query):
    return read_range(store.engine, store.revision, query, store.pins, store.queues)


def random_range(random, revision):
    def bound():
        return random.choice((0, 0, -1, revision - random.randrange(20)))

    return EtcdRange(
        *random.choice(((b"q/", b"q0"), (b"q/", b"q0"), (b"q/3", None), (b"r", b"q"))),
        limit=random.choice((1, 1, 2, 1 << 62)),
        sort_by=SortBy.CREATE_REVISION,
        is_descending=random.random() < 0.5,
        min_create_revision=bound(),
        max_create_revision=bound(),
        with_values=random.random() < 0.8,
    )


def random_command(random, revision):
    def key():
        return random.choice((b"p", b"q0", *(b"q/%d" % number for number in range(12))))

    def put():
        # An unknown lease rolls the transaction back.
        return EtcdPut(key(), bytes(random.randrange(9)), int(random.random() < 0.05))

    def delete():
        return EtcdDelete(key(), key() if random.random() < 0.1 else b"", random.random() < 0.3)

    def select_range():
        return random_range(random, revision)

    if random.random() < 0.1:
        return random.choice((Compact(revision), Sweep(100)))
    kinds = random.choices((put, delete, select_range), (3, 1, 2), k=random.randint(1, 4))
    return txn(
        *(kind() for kind in kinds),
        scans_max=random.choice((1000, random.randrange(30))),
        bytes_max=random.choice((1 << 20, random.randrange(200))),
    )


@pytest.mark.parametrize("level", [0, LATEST_LEVEL.number])
@pytest.mark.parametrize("kind", ["memory", "lmdb"])
@pytest.mark.parametrize("seed", range(3))
def test_transactions_and_reads_find_the_same_as_a_scan(seed, kind, level):
    random = Random(seed)
    with open_engine(kind) as engine:
        store, scanning = Store(engine), Store(MemoryEngine())
        scanning.queues = NoQueues()
        pausing = pausing_store(MemoryEngine(), chunk_keys=1)
        pausing.queues = Queues()  # one that is never late
        commands = [RaiseLevel(level)] if level else []
        for _ in range(300):
            commands += [
                random_command(random, store.revision) for _ in range(random.randint(1, 2))
            ]
            outcomes = run(scanning, *commands)
            assert run(store, *commands) == run(pausing, *commands) == outcomes
            assert store.chain_hash == pausing.chain_hash == scanning.chain_hash
            commands.clear()
            op = random_range(random, store.revision)
            query = Range(op.start, op.end, with_values=op.with_values, needed=by_creation(op))
            page, whole = read(store, query), read(scanning, query)
            assert (select(page.items, op), page.count) == (select(whole.items, op), whole.count)
        assert dump(store.engine) == dump(scanning.engine)


def test_whole_range_is_charged_to_the_limits():
    store = queue_of(10, b"v")

    def deferrals(**limits):
        return [
            type(each) is Deferred for each in one(store, txn(OLDEST, OLDEST, **limits)).results
        ]

    assert deferrals(scans_max=20, bytes_max=80) == [False, False]
    assert deferrals(scans_max=19) == deferrals(bytes_max=79) == [False, True]
    assert deferrals(scans_max=9) == deferrals(bytes_max=39) == [True, True]


def test_joining_a_queue_needs_no_savepoint(monkeypatch):
    store = queue_of(10)
    monkeypatch.delattr(Slice, "set_savepoint")
    assert one(store, txn(EtcdPut(b"q/new", b"", 0), OLDEST)).results[1].count == 11
    assert one(store, txn(OLDEST, EtcdPut(b"q/0", b"", 99))).reason is EtcdReason.LEASE_NOT_FOUND


def test_queue_notices_a_deletion_that_was_swept():
    store = queue_of(10)
    one(store, txn(OLDEST))
    run(store, txn(EtcdDelete(b"q/0")), Compact(11), Sweep(100))
    assert one(store, txn(OLDEST)).results[0].items[0].key == b"q/1"


def test_read_does_not_see_the_queue_of_a_paused_transaction():
    store = pausing_store(queue_of(10).engine, chunk_keys=1)
    store.queues = Queues()
    entries = [entry(store.applied_index + 1, txn(*(EtcdPut(b"q/new", b"", 0), OLDEST) * 4))]
    while not store.apply(entries):
        assert read(store, Range(b"q/", b"q0", needed=SECOND_NEWEST)).count == 10
    assert read(store, Range(b"q/", b"q0", needed=SECOND_NEWEST)).count == 11


def test_hand_over_decodes_the_same_records_however_long_the_queue_is(monkeypatch):
    decoded = []
    for name in ("kv.history.decode_item", "kv.queues.decode_item"):
        decode = queues.decode_item
        monkeypatch.setattr(f"raftkv.{name}", lambda *a, f=decode: decoded.append(a) or f(*a))
    for count in (8, 40, 400):
        store = queue_of(count)
        one(store, txn(OLDEST))
        decoded.clear()
        one(store, txn(EtcdDelete(b"q/0")))
        joined = one(store, txn(EtcdPut(b"q/0", b"", 0), OLDEST))
        page = read(store, Range(b"q/", b"q0", needed=SECOND_NEWEST))
        assert joined.results[1].items[0].key == b"q/1"
        assert [item.key for item in page.items] == [b"q/%d" % (count - 1), b"q/0"]
        assert (page.count, len(decoded)) == (count, 2)


@pytest.mark.parametrize(
    ("count", "value"),
    [(queues.KEYS_MAX, b""), (8, bytes(queues.BYTES_MAX // 8 - 3))],
    ids=["keys", "bytes"],
)
def test_range_that_outgrows_its_queue_is_scanned(count, value):
    store = queue_of(count, value)
    query = Range(b"q/", b"q0", limit=2000, scan_max=2000, needed=SECOND_NEWEST)
    assert len(read(store, query).items) == 2
    one(store, Put(b"q/new", b""))
    assert len(read(store, query).items) == len(read(store, query).items) == count + 1


def test_only_the_long_ranges_that_were_read_last_are_kept():
    store = queue_of(10)

    def find(end):
        with store.engine.read() as reader:
            return store.queues.find(reader, (b"q/", end), b"\xff", 0)

    first, second = find(b"r"), find(b"s")
    for number in range(queues.QUEUES_MAX - 1):
        find(b"q/1/%d" % number)
        find(b"t%d" % number)
        assert find(b"r") is first
    assert find(b"s") is not second
