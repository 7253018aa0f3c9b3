"""Which writes a leader admits when the store is nearly full."""

import pytest

from raftkv.kv.commands import (
    AcquireLock,
    Append,
    ClientCommand,
    Compact,
    Delete,
    DeleteRange,
    Fenced,
    GrantLease,
    Increment,
    KeepLeaseAlive,
    KeepLockAlive,
    LeaveLock,
    Once,
    Put,
    RaiseLevel,
    ReadKey,
    ReleaseLock,
    ReturnPrevious,
    RevokeLease,
    SetAlarm,
    Txn,
    encode_command,
    join_batch,
)
from raftkv.kv.store import Store
from raftkv.node.messages import FailureCode
from raftkv.node.settings import NodeSettings
from raftkv.node.space.quota import Quota
from raftkv.raft import Entry, EntryType
from tests.kv.memory_engine import MemoryEngine

PUT, DELETE = Put(b"k", b"v"), Delete(b"k")
FINGERPRINT = bytes(16)

NEED_ROOM: list[ClientCommand] = [
    PUT,
    Append(b"k", b"v", 100),
    Increment(b"k", 1),
    ReturnPrevious(PUT),
    Txn((), (ReadKey(b"k"),), (PUT,), 10, 10),
    GrantLease(1000, 10),
    AcquireLock(b"l", b"me", 1000, 0, 10),
    Fenced(b"l", 1, PUT),
    Once(b"id", FINGERPRINT, 1000, PUT),
    Once(b"id", FINGERPRINT, 1000, Fenced(b"l", 1, Increment(b"k", 1))),
]
MAKE_ROOM: list[ClientCommand] = [
    DELETE,
    ReturnPrevious(DELETE),
    DeleteRange(b"", None, 100),
    Txn((), (DELETE, DeleteRange(b"a", b"b", 9)), (ReadKey(b"k"),), 10, 10),
    KeepLeaseAlive(1),
    RevokeLease(1),
    KeepLockAlive(b"l", 1),
    ReleaseLock(b"l", 1),
    LeaveLock(b"l", 1, releases=True),
    Compact(1),
    Fenced(b"l", 1, DELETE),
    Once(b"id", FINGERPRINT, 1000, DELETE),
]


def _admission(**changes: int) -> Quota:
    return Quota(NodeSettings("n1", "n1:1", "http://n1", "test", **changes))  # type: ignore[arg-type]


def _apply(store: Store, command: ClientCommand) -> None:
    data = join_batch([encode_command(command)])
    store.apply([Entry(1, store.applied_index + 1, EntryType.NORMAL, data)])


def _name(command: ClientCommand) -> str:
    return type(command).__name__


@pytest.mark.parametrize("command", NEED_ROOM, ids=_name)
def test_writes_that_need_space_are_refused_above_the_quota(command: ClientCommand) -> None:
    store = Store(MemoryEngine())
    data = encode_command(command)
    admission = _admission(quota_bytes=100)
    assert admission.is_open(store, 100)
    assert not admission.is_open(store, 101)
    assert admission.refuse(store, 100, data) is None
    assert admission.refuse(store, 101, data) is FailureCode.QUOTA


@pytest.mark.parametrize("command", MAKE_ROOM, ids=_name)
def test_commands_that_free_space_or_renew_are_always_admitted(command: ClientCommand) -> None:
    store = Store(MemoryEngine())
    assert _admission(quota_bytes=100).refuse(store, 101, encode_command(command)) is None


def test_an_alarm_acts_like_an_exhausted_quota() -> None:
    store, admission = Store(MemoryEngine()), _admission()
    _apply(store, SetAlarm(7, is_raised=True))
    assert not admission.is_open(store, 0)
    assert admission.refuse(store, 0, encode_command(PUT)) is FailureCode.QUOTA
    for command in (DELETE, SetAlarm(7, is_raised=False)):
        assert admission.refuse(store, 0, encode_command(command)) is None
        _apply(store, command)
    assert admission.refuse(store, 0, encode_command(PUT)) is None
    assert admission.is_open(store, 0)


def test_the_quota_counts_what_is_stored_and_what_is_proposed() -> None:
    store = Store(MemoryEngine())
    _apply(store, Put(b"k", bytes(1000)))
    used = store.logical_bytes
    assert _admission(quota_bytes=used + 10).is_open(store, 10)
    assert not _admission(quota_bytes=used + 10).is_open(store, 11)


@pytest.mark.parametrize("limits", [{"once_count_max": 1}, {"once_bytes_max": 10}])
def test_when_records_are_full_only_new_keys_are_refused(limits: dict[str, int]) -> None:
    store = Store(MemoryEngine())
    admission = _admission(**limits)
    known = Once(b"known", FINGERPRINT, 1000, PUT)
    assert admission.is_open(store, 0)
    _apply(store, known)
    assert not admission.is_open(store, 0)
    # A retry of a request that has a record is admitted, and replays its outcome.
    assert admission.refuse(store, 0, encode_command(known)) is None
    new = Once(b"new", FINGERPRINT, 1000, DELETE)
    assert admission.refuse(store, 0, encode_command(new)) is FailureCode.IDEMPOTENCY_FULL
    assert admission.refuse(store, 0, encode_command(PUT)) is None


def _in_slot(slot: int, sequence: int = 1) -> Once:
    key = b"raftkv:c0ffee00%012x:%016x:%08x:%024x" % (1000, slot, sequence, 0)
    return Once(key, FINGERPRINT, 1000, PUT)


def test_slots_go_on_to_twice_the_limit_on_records_and_then_keep_their_own() -> None:
    store = Store(MemoryEngine())
    admission = _admission(once_count_max=1)
    _apply(store, RaiseLevel(4))
    _apply(store, Once(b"known", FINGERPRINT, 1000, PUT))
    assert admission.refuse(store, 0, encode_command(_in_slot(1))) is None
    _apply(store, _in_slot(1))
    assert admission.refuse(store, 0, encode_command(_in_slot(2))) is FailureCode.IDEMPOTENCY_FULL
    assert admission.refuse(store, 0, encode_command(_in_slot(1, sequence=2))) is None
