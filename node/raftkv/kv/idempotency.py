"""Idempotency records, which let a retried request return its first outcome.

A command writes its own record in the same transaction. If the log contains duplicates, only the
first takes effect, whichever nodes they came through. A record stays at least until it expires, and
is then removed by a `Sweep`. `raftkv.kv.slots` describes keys that need far fewer records.

Callers choose their keys independently, so two may choose the same one. The first record is stored
under the key itself, and that of any other caller under the key and the caller's scope:

    ann sends order-17     order-17               -> ann's record
    bob sends order-17     order-17, <bob>        -> bob's record

So a retry finds its record even if only one of the attempts names its caller, as happens while
authentication is being enabled.

The scope of a user, a ServiceAccount or a certificate is its name. A token from a file has no name
that would survive its replacement. Its ``caller`` is the token and its ``scope`` is its grants, and
a retry is recognized if either is unchanged.
"""

from itertools import islice

from msgspec.structs import replace

from raftkv.kv.commands import Once, ScopedOnce
from raftkv.kv.engine import Lookup, Table
from raftkv.kv.outcomes import (
    Got,
    IdempotencyMismatch,
    LockQueued,
    PlainOutcome,
    Replayed,
    Returned,
    TxnDone,
    decode_outcome,
    encode_outcome,
)
from raftkv.kv.records import OnceRecord, decode_once, encode_number, encode_once
from raftkv.kv.slice import Slice, Steps


def find(reader: Lookup, once: Once) -> tuple[bytes, OnceRecord | None]:
    """Return the key of the caller's record in ONCE, and the record if it exists."""
    data = reader.get(Table.ONCE, once.key)
    first = None if data is None else decode_once(data)
    if not isinstance(once, ScopedOnce):
        return once.key, first
    scoped_key = once.key + b"\0" + once.scope
    if (data := reader.get(Table.ONCE, scoped_key)) is not None:
        return scoped_key, decode_once(data)
    if first is None or first.caller == once.caller:
        return once.key, first
    is_retry = first.fingerprint == once.fingerprint and first.scope in (b"", once.scope)
    return (once.key, first) if is_retry else (scoped_key, None)


def recall(slice_: Slice, once: Once) -> Replayed | IdempotencyMismatch | None:
    """Return the outcome for a key that was used before, or None if the key is new."""
    _, record = find(slice_.buffer, once)
    if record is None:
        return None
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
    stored = OnceRecord(ends_at_ms, once.fingerprint, encode_outcome(without_values(outcome)))
    key = once.key
    if isinstance(once, ScopedOnce):
        key, _ = find(slice_.buffer, once)
        stored = replace(stored, caller=once.caller, scope=once.scope)
    store_record(slice_, key, encode_once(stored), ends_at_ms)


def store_record(slice_: Slice, key: bytes, record: bytes, ends_at_ms: int) -> None:
    """Store a record until ``ends_at_ms``. It may replace one that has the same end."""
    before = slice_.logical_bytes
    if slice_.set(Table.ONCE, key, record) is None:
        slice_.set(Table.ONCE_END, encode_number(ends_at_ms) + key, b"")
        slice_.once_count += 1
    slice_.once_bytes += slice_.logical_bytes - before


def remove_expired(slice_: Slice, count_max: int) -> Steps[int]:
    """Remove up to ``count_max`` expired records, and return how many were removed."""
    if slice_.once_count == 0 or count_max <= 0:
        return 0
    end = encode_number(slice_.log_time_ms + 1)
    count = 0
    for expiry_key, _ in islice(slice_.scan(Table.ONCE_END, b"", end), count_max):
        before = slice_.logical_bytes
        slice_.set(Table.ONCE, expiry_key[8:], None)
        slice_.set(Table.ONCE_END, expiry_key, None)
        slice_.once_bytes += slice_.logical_bytes - before
        slice_.once_count -= 1
        count += 1
        yield
    return count


def without_values(outcome: PlainOutcome) -> PlainOutcome:
    match outcome:
        case Returned():
            return outcome.outcome
        case TxnDone():
            results = tuple(Got(None) if isinstance(r, Got) else r for r in outcome.results)
            return replace(outcome, results=results)
        case _:
            return outcome
