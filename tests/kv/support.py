"""Helpers for the state machine tests: entries, engines, dumps and Hypothesis strategies."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory

from hypothesis import settings
from hypothesis import strategies as st

from raftkv.kv.archive import Revision, Segment
from raftkv.kv.budget import Budget
from raftkv.kv.changes import ChangesAfter, read_changes
from raftkv.kv.commands import (
    AcquireLock,
    Append,
    ChangeUsers,
    Command,
    Compact,
    Compare,
    Comparison,
    Condition,
    Delete,
    DeleteRange,
    EnableEtcd,
    EtcdBranch,
    EtcdCompact,
    EtcdCompare,
    EtcdDelete,
    EtcdGrant,
    EtcdPut,
    EtcdRange,
    EtcdSweep,
    EtcdTxn,
    Expire,
    Fenced,
    GrantLease,
    Increment,
    KeepLeaseAlive,
    KeepLockAlive,
    LeaveLock,
    Once,
    Put,
    ReadKey,
    ReleaseLock,
    ReturnPrevious,
    RevokeLease,
    SortBy,
    Stamp,
    Sweep,
    Target,
    Txn,
    encode_command,
    join_batch,
)
from raftkv.kv.engine import Engine, Pair, Table
from raftkv.kv.outcomes import Outcome
from raftkv.kv.records import LEVEL_KEY
from raftkv.kv.store import Store
from raftkv.kv.users import Permission, User
from raftkv.levels import FLOOR_LEVEL
from raftkv.lmdb_store.engine import LmdbEngine
from raftkv.raft.messages import Entry, EntryType
from tests.kv.memory_engine import MemoryEngine

DETERMINISTIC = settings(derandomize=True, deadline=None, database=None)


def entry(index: int, *commands: Command, term: int = 1) -> Entry:
    """Return a log entry that holds ``commands``."""
    return Entry(term, index, EntryType.NORMAL, join_batch([encode_command(c) for c in commands]))


def run(store: Store, *requested: Command) -> list[Outcome]:
    """Apply the commands as one entry."""
    entries = [entry(store.applied_index + 1, *requested)]
    while not (done := store.apply(entries)):
        assert store.is_paused
    (applied,) = done
    assert applied.outcomes is not None
    return list(applied.outcomes)


def pausing_store(engine: Engine, chunk_keys: int) -> Store:
    """Return a store that pauses an entry after every second step."""
    engine.set_budget(Budget(1, overdraft=1))
    return Store(engine, chunk_keys)


def one(store: Store, requested: Command) -> Outcome:
    """Apply one command as its own entry."""
    (outcome,) = run(store, requested)
    return outcome


INDEX_TABLES = (Table.CUR, Table.REPLACED, Table.DELETED)
COUNTED_TABLES = tuple(table for table in Table if table not in (Table.META, *INDEX_TABLES))


def archived(store: Store, after: int) -> Segment:
    """Return the segment that an archiver would write for the changes after a revision."""
    found = read_changes(store.engine, store.revision, ChangesAfter(after, records_max=10**9))
    revisions = []
    for number, group in groupby(found.changes, lambda change: change.revision):
        items = [(each.key, each.item) for each in group]
        changes = tuple((key, item and item.value) for key, item in items)
        leases = tuple(item.lease if item else 0 for _, item in items)
        revisions.append(Revision(number, number * 1000, changes, leases))
    return Segment("c", after, store.revision, tuple(revisions))


def counted_bytes(engine: Engine, tables: Sequence[Table] = COUNTED_TABLES) -> int:
    """Recompute `Store.logical_bytes` from the tables."""
    with engine.read() as reader:
        scans = (reader.scan(table, b"", None) for table in tables)
        return sum(len(key) + len(value) for scan in scans for key, value in scan)


@contextmanager
def open_engine(kind: str) -> Iterator[Engine]:
    """Open an empty engine: "memory", or "lmdb" in its own directory."""
    if kind == "memory":
        yield MemoryEngine()
        return
    with TemporaryDirectory() as directory:
        engine = LmdbEngine(str(Path(directory) / "env"))
        yield engine
        engine.close()


def dump(engine: Engine) -> list[list[Pair]]:
    """Return an engine's tables."""
    with engine.read() as reader:
        return [list(reader.scan(table, b"", None)) for table in Table]


KEYS = (b"a", b"b", b"\x00", b"a\x00", b"\xff" * 511)

conditions = st.none() | st.builds(
    Condition,
    revisions=st.none() | st.lists(st.integers(0, 12), max_size=4).map(tuple),
    exists=st.none() | st.booleans(),
)

# Values that are valid counters, almost valid counters, or about to overflow.
values = st.binary(max_size=6) | st.sampled_from(
    (b"0", b"-7", b"+7", b" 7", b"7\n", b"-", b"007", b"%d" % (2**63 - 1), b"%d" % 2**63)
)
steps = st.sampled_from((1, -1, 5, 2**63 - 1, -(2**63)))
bounds = st.sampled_from((b"", *KEYS))

key_commands = st.one_of(
    st.builds(Put, st.sampled_from(KEYS), values, conditions),
    st.builds(Increment, st.sampled_from(KEYS), steps, conditions),
    st.builds(Delete, st.sampled_from(KEYS), conditions),
    st.builds(Append, st.sampled_from(KEYS), st.binary(max_size=6), st.integers(0, 14), conditions),
)

# The revisions of short logs, which also serve as lease ids, tokens and tickets.
numbers = st.integers(0, 14)
times = st.integers(0, 60)
lifetimes = st.integers(1, 60)
some_keys = st.sampled_from(KEYS)
puts_with_lease = st.one_of(
    st.builds(Put, some_keys, values, conditions, numbers),
    st.builds(Put, some_keys, values, conditions, st.just(0), lifetimes),
)
range_deletes = st.builds(DeleteRange, bounds, st.none() | bounds, st.integers(0, 4))

compares = st.one_of(
    st.builds(Compare, some_keys, st.just(Target.VALUE), st.sampled_from(Comparison), values),
    st.builds(Compare, some_keys, st.sampled_from(Target), st.sampled_from(Comparison), numbers),
)
ops = st.one_of(key_commands, puts_with_lease, range_deletes, st.builds(ReadKey, some_keys))
txns = st.builds(
    Txn,
    st.lists(compares, max_size=2).map(tuple),
    st.lists(ops, max_size=4).map(tuple),
    st.lists(ops, max_size=4).map(tuple),
    st.integers(0, 6),
    st.integers(0, 1000),
)

write_commands = st.one_of(
    key_commands,
    puts_with_lease,
    st.builds(ReturnPrevious, key_commands | puts_with_lease),
    range_deletes,
    txns,
)
lease_commands = st.one_of(
    st.builds(GrantLease, lifetimes, st.integers(0, 4)),
    st.builds(KeepLeaseAlive, numbers),
    st.builds(RevokeLease, numbers, st.sampled_from((b"", b"a", b"\xff"))),
)
lock_names = st.sampled_from((b"l", b"a"))
queue_commands = st.one_of(
    st.builds(
        AcquireLock,
        lock_names,
        st.sampled_from((b"x", b"y", b"z")),
        lifetimes,
        times,
        st.integers(0, 2),
    ),
    st.builds(KeepLockAlive, lock_names, numbers),
    st.builds(ReleaseLock, lock_names, numbers),
)
fenced = st.builds(Fenced, lock_names, numbers, write_commands | lease_commands)
once = st.builds(
    Once,
    st.sampled_from((b"1", b"2", b"3")),
    st.sampled_from((b"f" * 16, b"f" * 16, b"g" * 16)),
    times,
    st.one_of(write_commands, lease_commands, queue_commands, fenced),
)
stamps = st.builds(Stamp, times)

# Commands of etcd's API. The last id is the greatest possible one.
etcd_leases = st.sampled_from((1 << 63, (1 << 63) + 1, (1 << 64) - 1))
any_leases = numbers | etcd_leases
range_ends = st.sampled_from((b"", b"", None, b"b", b"\xff"))
etcd_compares = st.builds(
    EtcdCompare, some_keys, range_ends, st.sampled_from(Target), st.sampled_from(Comparison), values
) | st.builds(
    EtcdCompare,
    some_keys,
    range_ends,
    st.sampled_from(Target),
    st.sampled_from(Comparison),
    any_leases,
)
etcd_ranges = st.builds(
    EtcdRange,
    some_keys,
    range_ends,
    revision=st.just(0) | numbers,
    limit=st.integers(0, 3),
    sort_by=st.sampled_from(SortBy),
    is_descending=st.sampled_from((None, True, False)),
    min_mod_revision=st.just(0) | numbers,
    max_mod_revision=st.just(0) | numbers,
    min_create_revision=st.just(0) | numbers,
    max_create_revision=st.just(0) | numbers,
    with_values=st.booleans(),
    count_only=st.booleans(),
)
etcd_ops = st.one_of(
    etcd_ranges,
    st.builds(
        EtcdPut, some_keys, st.none() | values, st.none() | st.just(0) | any_leases, st.booleans()
    ),
    st.builds(EtcdDelete, some_keys, range_ends, st.booleans()),
)


def branches(ops: st.SearchStrategy[object]) -> st.SearchStrategy[EtcdBranch]:
    some_ops = st.lists(ops, max_size=3).map(tuple)
    return st.builds(EtcdBranch, st.lists(etcd_compares, max_size=2).map(tuple), some_ops, some_ops)


etcd_txns = st.builds(
    EtcdTxn,
    branches(etcd_ops | branches(etcd_ops)),
    st.just(1000),
    st.just(10_000),
    st.just(1 << 20),
)
names = st.sampled_from(("root", "a", "ü"))
permissions = st.builds(Permission, some_keys, range_ends, st.booleans(), st.booleans())
changes_of_users = st.builds(
    ChangeUsers,
    st.integers(1, 4),
    st.booleans(),
    st.dictionaries(names, st.none() | st.builds(User, st.lists(names, max_size=2).map(tuple))),
    st.dictionaries(names, st.none() | st.lists(permissions, max_size=2).map(tuple)),
)
etcd_commands = st.one_of(
    changes_of_users,
    etcd_txns,
    etcd_txns,
    st.builds(EtcdGrant, etcd_leases, lifetimes),
    st.builds(Expire, etcd_leases),
    st.builds(RevokeLease, etcd_leases),
    st.builds(KeepLeaseAlive, etcd_leases),
    st.builds(EnableEtcd),
)

#: All but those that forget the past.
commands = st.one_of(
    write_commands,
    lease_commands,
    queue_commands,
    st.builds(LeaveLock, lock_names, numbers, st.booleans()),
    fenced,
    once,
    st.builds(Expire, numbers),
    stamps,
    etcd_commands,
)
all_commands = st.one_of(
    commands,
    st.builds(Compact, numbers),
    st.builds(Sweep, st.integers(-1, 4)),
    st.builds(EtcdCompact, numbers),
    st.builds(EtcdSweep, st.integers(-1, 4)),
)


def store_at_floor() -> Store:
    """Return an empty store that takes the writes of clients, without the entry that raises it."""
    engine = MemoryEngine()
    with engine.write() as writer:
        writer.put(Table.META, LEVEL_KEY, bytes((FLOOR_LEVEL.number,)))
    return Store(engine)
