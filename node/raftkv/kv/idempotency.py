"""Idempotency records, which let a retried request return its first outcome.

A command writes its own record in the same transaction. If the log contains duplicates, only the
first takes effect, whichever nodes they came through. A record stays at least until it expires, and
is then removed by a `Sweep`.
"""

from msgspec.structs import replace

from raftkv.kv.commands import Once
from raftkv.kv.engine import Table
from raftkv.kv.outcomes import (
    Got,
    IdempotencyMismatch,
    LockQueued,
    Outcome,
    PlainOutcome,
    Replayed,
    Returned,
    TxnDone,
    decode_outcome,
    encode_outcome,
)
from raftkv.kv.records import OnceRecord, decode_once, encode_number, encode_once
from raftkv.kv.slice import Slice


def recall(slice_: Slice, once: Once) -> Replayed | IdempotencyMismatch | None:
    """Return the outcome for a key that was used before, or None if the key is new."""
    data = slice_.buffer.get(Table.ONCE, once.key)
    if data is None:
        return None
    record = decode_once(data)
    if record.fingerprint != once.fingerprint:
        return IdempotencyMismatch(slice_.revision)
    outcome = decode_outcome(record.outcome)
    assert not isinstance(outcome, Replayed), "a replayed outcome is never stored"
    return Replayed(slice_.revision, outcome)


def remember(slice_: Slice, once: Once, outcome: PlainOutcome) -> None:
    """Store the outcome of ``once``, without any values.

    `LockQueued` is not final, so it is not stored. A retry runs again, and finds either the owner's
    place in the queue or the lock itself.
    """
    if isinstance(outcome, LockQueued):
        return
    ends_at_ms = slice_.after(once.keep_ms)
    stored = OnceRecord(ends_at_ms, once.fingerprint, encode_outcome(_without_values(outcome)))
    before = slice_.logical_bytes
    slice_.set(Table.ONCE, once.key, encode_once(stored))
    slice_.set(Table.ONCE_END, encode_number(ends_at_ms) + once.key, b"")
    slice_.once_bytes += slice_.logical_bytes - before
    slice_.once_count += 1


def remove_expired(slice_: Slice, count_max: int) -> int:
    """Remove up to ``count_max`` expired records, and return how many were removed."""
    if slice_.once_count == 0 or count_max <= 0:
        return 0
    end = encode_number(slice_.log_time_ms + 1)
    expired = slice_.scan(Table.ONCE_END, b"", end, count_max)
    before = slice_.logical_bytes
    for expiry_key, _ in expired:
        slice_.set(Table.ONCE, expiry_key[8:], None)
        slice_.set(Table.ONCE_END, expiry_key, None)
    slice_.once_bytes += slice_.logical_bytes - before
    slice_.once_count -= len(expired)
    return len(expired)


def _without_values(outcome: PlainOutcome) -> Outcome:
    match outcome:
        case Returned():
            return outcome.outcome
        case TxnDone():
            results = tuple(Got(None) if isinstance(r, Got) else r for r in outcome.results)
            return replace(outcome, results=results)
        case _:
            return outcome
