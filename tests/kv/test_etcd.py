"""The state machine's commands for etcd's API, where their semantics are easy to get wrong."""

import pytest

from raftkv.kv.commands import (
    ETCD_LEASE,
    ChangeUsers,
    Comparison,
    EnableEtcd,
    EtcdBranch,
    EtcdCompare,
    EtcdGrantNegative,
    EtcdOp,
    EtcdTxn,
    Put,
    RevokeLease,
    SetAlarm,
    Target,
    Txn,
)
from raftkv.kv.outcomes import (
    Applied,
    EtcdReason,
    EtcdRefused,
    LeaseRevoked,
    Written,
)
from raftkv.kv.store import Store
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
