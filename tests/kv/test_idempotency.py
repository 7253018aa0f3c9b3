"""Idempotency records: a repeated request is replayed, never executed again."""

import pytest

from raftkv.kv.commands import (
    AcquireLock,
    Append,
    ClientCommand,
    Condition,
    Delete,
    EtcdSweep,
    Fenced,
    GrantLease,
    Increment,
    Once,
    Put,
    ReadKey,
    ReleaseLock,
    ReturnPrevious,
    Stamp,
    Sweep,
    Txn,
)
from raftkv.kv.engine import Table
from raftkv.kv.outcomes import (
    Applied,
    ConditionFailed,
    Deleted,
    Got,
    IdempotencyMismatch,
    Incremented,
    Item,
    LeaseGranted,
    LeaseNotFound,
    LockBusy,
    LockHeld,
    LockLost,
    LockQueued,
    LockReleased,
    NotACounter,
    Outcome,
    Replayed,
    Returned,
    TooLarge,
    TxnDone,
    TxnFailed,
    Written,
)
from raftkv.kv.store import SWEEP_RECORDS, Store
from tests.kv.memory_engine import MemoryEngine
from tests.kv.support import counted_bytes, one, run

PRINT, OTHER = b"f" * 16, b"g" * 16


def once(command: ClientCommand, key: bytes = b"key", fingerprint: bytes = PRINT) -> Once:
    return Once(key, fingerprint, 1000, command)  # type: ignore[arg-type]


def test_duplicates_share_one_effect_and_outcome_even_after_a_restart() -> None:
    store = Store(MemoryEngine())
    requested = once(Append(b"k", b"x", 9))
    # Concurrent duplicates may be in one entry; a retry comes later.
    assert run(store, requested, requested) == [Written(1, 1), Replayed(1, Written(1, 1))]
    run(store, Put(b"other", b""))
    assert one(Store(store.engine), requested) == Replayed(2, Written(1, 1))
    assert store.get(b"k") == Item(b"k", b"x", 1, 1, 1)


def test_another_request_under_the_same_key_is_refused() -> None:
    store = Store(MemoryEngine())
    assert run(store, once(Put(b"k", b"1")), once(Put(b"k", b"2"), fingerprint=OTHER)) == [
        Written(1, 1),
        IdempotencyMismatch(1),
    ]
    item = store.get(b"k")
    assert item is not None
    assert item.value == b"1"


TXN = Txn((), (ReadKey(b"k"), Delete(b"k")), (), 9, 1000)
BIG = b"a value that must not be kept" * 10


@pytest.mark.parametrize(
    ("command", "first", "replayed"),
    [
        (Delete(b"k"), Deleted(2, 1), Deleted(2, 1)),
        (Delete(b"none"), Deleted(1, 0), Deleted(1, 0)),
        (Put(b"k", b"", Condition(exists=False)), ConditionFailed(1, 1), ConditionFailed(1, 1)),
        (Put(b"k", b"", None, 7), LeaseNotFound(1), LeaseNotFound(1)),
        (Append(b"k", b"x", 1), TooLarge(1, len(BIG) + 1), TooLarge(1, len(BIG) + 1)),
        (Increment(b"k", 1), NotACounter(1), NotACounter(1)),
        (Increment(b"n", 3), Incremented(2, 1, 3), Incremented(2, 1, 3)),
        (
            ReturnPrevious(Put(b"k", b"")),
            Returned(Written(2, 2), Item(b"k", BIG, 1, 1, 1)),
            Written(2, 2),
        ),
        (
            TXN,
            TxnDone(2, True, (Got(Item(b"k", BIG, 1, 1, 1)), Deleted(2, 1))),
            TxnDone(2, True, (Got(None), Deleted(2, 1))),
        ),
        (
            Txn((), (Increment(b"k", 1),), (), 9, 9),
            TxnFailed(1, True, 0, NotACounter(1)),
            TxnFailed(1, True, 0, NotACounter(1)),
        ),
        (GrantLease(50, 9), LeaseGranted(2, 2, 50), LeaseGranted(2, 2, 50)),
        (AcquireLock(b"l", b"me", 50, 0, 9), LockHeld(2, 2, 50), LockHeld(2, 2, 50)),
        (ReleaseLock(b"l", 7), LockLost(1), LockLost(1)),
        (Fenced(b"l", 7, Put(b"k", b"")), LockLost(1), LockLost(1)),
    ],
)
def test_every_applied_outcome_is_stored_without_values(
    command: ClientCommand, first: Outcome, replayed: Outcome
) -> None:
    store = Store(MemoryEngine())
    run(store, Put(b"k", BIG))
    assert one(store, once(command)) == first
    revision, before = store.revision, store.logical_bytes
    run(store, Put(b"k", b"in between"))
    assert one(store, once(command)) == Replayed(revision + 1, replayed)  # type: ignore[arg-type]
    assert store.logical_bytes - before < 100
    assert store.once_bytes < 150


def test_queued_lock_outcome_is_not_stored() -> None:
    store = Store(MemoryEngine())
    requested = once(AcquireLock(b"l", b"b", 50, 500, 9))
    run(store, AcquireLock(b"l", b"a", 50, 0, 9))
    assert run(store, requested, requested) == [LockQueued(2, 2), LockQueued(3, 3)]
    assert run(store, ReleaseLock(b"l", 1), requested) == [LockReleased(4), LockHeld(4, 4, 50)]
    assert one(store, requested) == Replayed(4, LockHeld(4, 4, 50))
    busy = once(AcquireLock(b"l", b"c", 50, 0, 9), b"second")
    assert run(store, busy, busy) == [LockBusy(4, b"b"), Replayed(4, LockBusy(4, b"b"))]


def test_record_is_removed_only_by_a_sweep_after_it_expires() -> None:
    store = Store(MemoryEngine())
    requested = once(Put(b"k", b""))
    run(store, requested)
    assert store.is_time_needed
    assert store.due(999, 9) == []
    assert store.due(1000, 9) == [EtcdSweep(SWEEP_RECORDS)]
    assert run(store, Stamp(999), Sweep(9), requested) == [
        Applied(1, 0),
        Applied(1, 0),
        Replayed(1, Written(1, 1)),
    ]
    # Expired but not swept yet, so it is still replayed.
    assert run(store, Stamp(1), requested) == [Applied(1, 0), Replayed(1, Written(1, 1))]
    assert run(store, Sweep(9), requested) == [Applied(1, 1), Written(2, 2)]


def test_records_are_counted_and_swept_in_bounded_batches() -> None:
    store = Store(MemoryEngine())
    run(store, *(once(Put(b"k", b""), b"%d" % n) for n in range(10)))
    tables = (Table.ONCE, Table.ONCE_END)
    assert store.once_count == 10
    assert store.once_bytes == counted_bytes(store.engine, tables) > 0
    run(store, Stamp(1000))
    assert one(store, Sweep(4)) == Applied(10, 4)
    assert store.once_count == 6
    assert store.once_bytes == counted_bytes(store.engine, tables) > 0
    assert one(store, Sweep(99)) == Applied(10, 6)
    assert (store.once_count, store.once_bytes) == (0, 0)
    assert store.logical_bytes == counted_bytes(store.engine)
    assert not store.is_time_needed
