"""The state machine's commands for etcd's API, where their semantics are easy to get wrong."""

import msgspec
import pytest
from msgspec.structs import replace

from raftkv.kv.changes import ChangesAfter, read_changes
from raftkv.kv.commands import (
    ETCD_LEASE,
    ChangeUsers,
    Compact,
    Comparison,
    Delete,
    EnableEtcd,
    EtcdBranch,
    EtcdCompact,
    EtcdCompare,
    EtcdDelete,
    EtcdGrant,
    EtcdGrantNegative,
    EtcdOp,
    EtcdPut,
    EtcdRange,
    EtcdSweep,
    EtcdTxn,
    Expire,
    GrantLease,
    KeepLeaseAlive,
    Put,
    RevokeLease,
    SetAlarm,
    SortBy,
    Stamp,
    Sweep,
    Target,
    Txn,
)
from raftkv.kv.history import last_deletion
from raftkv.kv.listing import GetLease, read_lease
from raftkv.kv.outcomes import (
    Applied,
    Branched,
    Compacted,
    EtcdReason,
    EtcdRefused,
    Item,
    LeaseGranted,
    LeaseRevoked,
    NotYetReached,
    Removed,
    Returned,
    Selected,
    Written,
)
from raftkv.kv.store import SWEEP_RECORDS, Store
from raftkv.kv.users import Permission, User, Users
from tests.kv.memory_engine import MemoryEngine
from tests.kv.support import one, run

LEASE = ETCD_LEASE | 0x1234


@pytest.fixture
def store() -> Store:
    store = Store(MemoryEngine())
    run(store, EnableEtcd())
    return store


def txn(
    *ops: EtcdOp,
    compares: tuple[EtcdCompare, ...] = (),
    orelse: tuple[EtcdOp, ...] = (),
    keys_max: int = 100,
    scans_max: int = 100,
    result_bytes_max: int = 1 << 20,
) -> EtcdTxn:
    return EtcdTxn(EtcdBranch(compares, ops, orelse), keys_max, scans_max, result_bytes_max)


def mod_is(key: bytes, revision: int, end: bytes | None = b"") -> EtcdCompare:
    return EtcdCompare(key, end, Target.MOD_REVISION, Comparison.EQUAL, revision)


def value(key: bytes, comparison: Comparison, wanted: bytes) -> EtcdCompare:
    return EtcdCompare(key, b"", Target.VALUE, comparison, wanted)


def test_an_empty_store_takes_its_first_revision_once() -> None:
    store = Store(MemoryEngine())
    assert not store.etcd_enabled
    assert run(store, EnableEtcd(), EnableEtcd()) == [Applied(1, 0), Applied(1, 0)]
    assert store.etcd_enabled
    assert Store(store.engine).etcd_enabled
    assert one(store, Put(b"k", b"")) == Written(2, 1)
    older = Store(MemoryEngine())
    run(older, Put(b"k", b""), Put(b"k", b""))
    assert one(older, EnableEtcd()) == Applied(2, 0)


def test_conditional_write_returns_the_current_item_on_failure(store: Store) -> None:
    create = txn(EtcdPut(b"k", b"1"), compares=(mod_is(b"k", 0),), orelse=(EtcdRange(b"k"),))
    assert one(store, create) == Branched(2, True, (Written(2, 1),))
    item = Item(b"k", b"1", 2, 2, 1)
    found = Selected(2, (item,), 1, is_cut=False)
    assert one(store, create) == Branched(2, False, (found,))
    delete = txn(EtcdDelete(b"k", with_previous=True), compares=(mod_is(b"k", 2),))
    assert one(store, delete) == Branched(3, True, (Removed(3, 1, (item,)),))
    assert one(store, delete) == Branched(3, False, ())


def test_comparisons_are_evaluated_before_the_first_operation(store: Store) -> None:
    inner = EtcdBranch((mod_is(b"k", 0),), (EtcdPut(b"new", b""),), (EtcdPut(b"old", b""),))
    assert one(store, txn(EtcdPut(b"k", b"1"), inner, EtcdRange(b"a", None))) == Branched(
        2,
        True,
        (
            Written(2, 1),
            Branched(2, True, (Written(2, 1),)),
            Selected(2, (Item(b"k", b"1", 2, 2, 1), Item(b"new", b"", 2, 2, 1)), 2, is_cut=False),
        ),
    )


@pytest.mark.parametrize("comparison", Comparison)
def test_value_comparison_fails_for_a_missing_key(store: Store, comparison: Comparison) -> None:
    for end in (b"", b"l"):
        compare = replace(value(b"k", comparison, b"x"), end=end)
        assert one(store, txn(compares=(compare,))) == Branched(1, False, ())


def test_range_comparison_must_hold_for_every_key(store: Store) -> None:
    run(store, Put(b"a", b""), Put(b"b", b""))
    older = EtcdCompare(b"a", None, Target.CREATE_REVISION, Comparison.LESS, 3)
    assert one(store, txn(compares=(older,))) == Branched(3, False, ())
    assert one(store, txn(compares=(replace(older, value=4),))) == Branched(3, True, ())
    none = EtcdCompare(b"x", None, Target.CREATE_REVISION, Comparison.EQUAL, 0)
    assert one(store, txn(compares=(none,))) == Branched(3, True, ())


def test_oldest_key_of_a_prefix(store: Store) -> None:
    """Locks and elections read the oldest key of a prefix in the transaction that adds theirs."""
    run(store, Put(b"q/z", b""), Put(b"q/a", b""))
    first = EtcdRange(b"q/", b"q0", limit=1, sort_by=SortBy.CREATE_REVISION, is_descending=False)
    done = one(store, txn(EtcdPut(b"q/0", b""), first))
    assert isinstance(done, Branched)
    assert done.results[1] == Selected(4, (Item(b"q/z", b"", 2, 2, 1),), 3, is_cut=True)


def test_historical_reads_do_not_see_the_transaction(store: Store) -> None:
    # A single entry, so the earlier commands have not reached the engine yet.
    outcomes = run(
        store,
        Put(b"k", b"1"),
        Put(b"k", b"2"),
        txn(EtcdPut(b"k", b"3"), EtcdRange(b"k", revision=2), EtcdRange(b"k", revision=3)),
        txn(EtcdPut(b"other", b""), EtcdRange(b"k", revision=5)),
    )
    past = [Selected(4, (Item(b"k", v, 2, r, r - 1),), 1, is_cut=False) for v, r in
            ((b"1", 2), (b"2", 3))]  # fmt: skip
    assert outcomes[2] == Branched(4, True, (Written(4, 3), *past))
    assert outcomes[3] == EtcdRefused(4, EtcdReason.FUTURE_REVISION)
    run(store, Compact(3))
    wanted = txn(EtcdRange(b"k", revision=3), EtcdRange(b"k", revision=2))
    assert one(store, wanted) == EtcdRefused(4, EtcdReason.COMPACTED)
    assert store.revision == 4
    assert store.get(b"other") is None


def test_without_an_order_the_first_keys_are_taken_and_then_sorted(store: Store) -> None:
    run(store, *(Put(key, b"") for key in (b"d", b"a", b"b", b"c", b"a")))
    newest = EtcdRange(b"a", None, limit=2, sort_by=SortBy.MOD_REVISION, with_values=False)
    for revision in (0, 6):
        done = one(store, txn(msgspec.structs.replace(newest, revision=revision)))
        assert isinstance(done, Branched)
        assert [item.key for item in done.results[0].items] == [b"b", b"c"], "one more than wanted"
        assert (done.results[0].count, done.results[0].is_cut) == (4, True)


def test_negative_revision_is_current_until_compaction(store: Store) -> None:
    run(store, Put(b"a", b""))
    now = txn(EtcdRange(b"a", revision=-1))
    found = one(store, now)
    assert isinstance(found, Branched)
    assert found.results[0].count == 1
    run(store, Compact(2))
    assert one(store, now) == EtcdRefused(2, EtcdReason.COMPACTED)


@pytest.mark.parametrize(
    ("op", "reason"),
    [
        (EtcdPut(b"x", None), EtcdReason.KEY_NOT_FOUND),
        (EtcdPut(b"x", b"", None), EtcdReason.KEY_NOT_FOUND),
        (EtcdPut(b"x", b"", LEASE), EtcdReason.LEASE_NOT_FOUND),
        (EtcdRange(b"a", None, revision=9), EtcdReason.FUTURE_REVISION),
    ],
)
def test_failed_transaction_changes_nothing(store: Store, op: EtcdOp, reason: EtcdReason) -> None:
    before = store.key_count, store.logical_bytes, store.revision
    assert one(store, txn(EtcdPut(b"a", b""), op)) == EtcdRefused(1, reason)
    assert one(store, txn(op)) == EtcdRefused(1, reason)
    assert (store.key_count, store.logical_bytes, store.revision) == before


def test_transaction_limits(store: Store) -> None:
    run(store, *(Put(b"%d" % n, bytes(100)) for n in range(5)))
    everything = EtcdRange(b"0", None)
    too_many = EtcdRefused(6, EtcdReason.TOO_MANY_KEYS)
    assert isinstance(one(store, txn(everything, scans_max=5)), Branched)
    assert one(store, txn(everything, scans_max=4)) == too_many
    assert one(store, txn(everything, everything, scans_max=9)) == too_many
    assert one(store, txn(replace(everything, revision=5), scans_max=3)) == too_many
    compare = mod_is(b"0", 9, end=None)
    assert one(store, txn(compares=(compare,), scans_max=4)) == too_many
    too_large = EtcdRefused(6, EtcdReason.TOO_LARGE)
    assert one(store, txn(everything, result_bytes_max=504)) == too_large
    assert one(store, txn(EtcdDelete(b"0", None, True), result_bytes_max=504)) == too_large
    assert isinstance(one(store, txn(everything, result_bytes_max=505)), Branched)
    assert one(store, txn(EtcdDelete(b"0", None), keys_max=4)) == too_many
    assert one(store, txn(EtcdPut(b"0", b""), EtcdPut(b"1", b""), keys_max=1)) == too_many
    assert isinstance(one(store, txn(EtcdDelete(b"0", None), keys_max=5)), Branched)


def test_a_put_may_keep_the_value_or_the_lease(store: Store) -> None:
    run(store, EtcdGrant(LEASE, 1000), Put(b"k", b"1", None, LEASE))
    kept = one(store, txn(EtcdPut(b"k", b"2", None, with_previous=True)))
    assert kept == Branched(3, True, (Returned(Written(3, 2), Item(b"k", b"1", 2, 2, 1, LEASE)),))
    assert store.get(b"k") == Item(b"k", b"2", 2, 3, 2, LEASE)
    one(store, txn(EtcdPut(b"k", None, 0)))
    assert store.get(b"k") == Item(b"k", b"2", 2, 4, 3, 0)


def test_leases_take_no_revision_unless_keys_end_with_them(store: Store) -> None:
    other = ETCD_LEASE | (ETCD_LEASE - 1)
    assert run(
        store,
        EtcdGrant(LEASE, 1000),
        EtcdGrant(LEASE, 5),
        EtcdGrant(other, 1000),
        KeepLeaseAlive(LEASE),
        RevokeLease(LEASE),
    ) == [
        LeaseGranted(1, LEASE, 1000),
        EtcdRefused(1, EtcdReason.LEASE_EXISTS),
        LeaseGranted(1, other, 1000),
        LeaseGranted(1, LEASE, 1000),
        LeaseRevoked(1, 0),
    ]
    run(store, *(Put(key, b"", None, other) for key in (b"z", b"b", b"a")))
    found = read_lease(store, GetLease(other)).lease
    assert found is not None
    assert found.keys == (b"z", b"b", b"a")
    assert run(store, Stamp(1000), Expire(other)) == [Applied(4, 0), LeaseRevoked(5, 3)]
    changes = read_changes(store.engine, 5, ChangesAfter(4)).changes
    assert [(change.key, change.revision) for change in changes] == [
        (b"a", 5), (b"b", 5), (b"z", 5),
    ]  # fmt: skip


def test_http_lease_never_collides_with_a_chosen_id(store: Store) -> None:
    run(store, *(EtcdGrant(ETCD_LEASE | n, 1000) for n in range(9)))
    assert one(store, GrantLease(1000, 9)) == LeaseGranted(2, 2, 1000)


def test_repeated_compaction_fails(store: Store) -> None:
    run(store, Put(b"k", b"1"), Put(b"k", b"2"))
    assert run(store, EtcdCompact(2), EtcdCompact(2), EtcdCompact(1), EtcdCompact(4)) == [
        Compacted(3, 2),
        EtcdRefused(3, EtcdReason.COMPACTED),
        EtcdRefused(3, EtcdReason.COMPACTED),
        NotYetReached(3),
    ]


def test_changes_at_the_compacted_revision_are_kept(store: Store) -> None:
    run(store, Put(b"k", b"1"), Put(b"k", b"2"), Delete(b"k"), Put(b"other", b""))
    run(store, Compact(4))
    assert store.due(0, 9) == [EtcdSweep(SWEEP_RECORDS)]
    assert one(store, EtcdSweep(SWEEP_RECORDS)) == Applied(5, 1)
    assert store.due(0, 9) == []
    with store.engine.read() as reader:
        assert last_deletion(reader, b"k", b"\xff") == 4
    run(store, Compact(5), EtcdSweep(SWEEP_RECORDS))
    assert store.due(0, 9) == []
    with store.engine.read() as reader:
        assert last_deletion(reader, b"k", b"\xff") == 0


def test_the_first_compactions_leave_nothing_to_sweep(store: Store) -> None:
    run(store, Put(b"k", b""), Compact(1))
    assert store.due(0, 9) == []
    assert one(store, EtcdSweep(9)) == Applied(2, 0)
    older = Store(MemoryEngine())
    run(older, Put(b"k", b""), Put(b"k", b""), Compact(1))
    assert older.due(0, 9) == [Sweep(SWEEP_RECORDS)]


def test_change_of_users_requires_their_current_revision(store: Store) -> None:
    reads = (Permission(b"a", b"b", reads=True, writes=False),)
    add = ChangeUsers(1, False, {"ann": User(("reader",), b"s", b"p")}, {"reader": reads})
    assert run(store, add, add) == [Applied(1, 0), EtcdRefused(1, EtcdReason.USERS_CHANGED)]
    known = Users(2, False, {"ann": User(("reader",), b"s", b"p")}, {"reader": reads})
    assert store.users == known
    assert Store(store.engine).users == known
    assert one(store, ChangeUsers(2, True, {"ann": None})) == Applied(1, 0)
    assert Store(store.engine).users == Users(3, True, {}, {"reader": reads})


def test_alarms_survive_a_restart_and_take_no_revision(store: Store) -> None:
    changes = ((9, True), (9, True), ((1 << 64) - 1, True), (0, True), (9, False), (5, False))
    outcomes = run(store, *(SetAlarm(*change) for change in changes))
    assert outcomes == [Applied(1, count) for count in (1, 0, 1, 1, 1, 0)]
    assert store.alarms == Store(store.engine).alarms == (0, (1 << 64) - 1)


def test_lease_of_a_transaction_skips_an_id_that_a_client_chose(store: Store) -> None:
    chosen = (1 << 46) + 2  # the ID of the second lease of revision 2
    run(store, EtcdGrantNegative(chosen, 1000))
    puts = tuple(Put(key, b"", ttl_ms=5) for key in (b"a", b"b", b"c"))
    run(store, Txn((), puts, (), 10, 100))
    assert len({chosen, *(store.get(put.key).lease for put in puts)}) == store.lease_count == 4


def test_ending_an_empty_lease_with_a_negative_id_takes_no_revision(store: Store) -> None:
    lease, revision = ETCD_LEASE - 5, store.revision
    run(store, EtcdGrantNegative(lease, 1000))
    assert one(store, RevokeLease(lease)) == LeaseRevoked(revision, 0)
