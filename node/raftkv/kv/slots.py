"""Exactly-once writes at constant space: each write replaces the record of an earlier one.

An ordinary idempotency key leaves a record for ten minutes (`raftkv.kv.idempotency`), so those
records grow with the rate of writes. A client can instead send each write through a *slot*, which
carries one write at a time. A slot has a single record, that of its latest write, so these records
grow only with the writes in flight. The key names the slot and the write:

    raftkv:5c1f09a200000009c8a8:3e0c7d1b99f24a60:0000002a:8d41c0b7e2a95f3306d1c47b
           |cluster|end in ms   slot             sequence nonce
           |------ session ----|

    the key, compared with its slot's record       result
    no record, or a higher sequence number         the write is applied, and replaces the record
    the same sequence number and nonce             the recorded outcome is replayed
    anything else                                  `StaleWrite`

The nonce is needed because a cloned virtual machine continues with the slots and counters of its
original. The clone's new write must not be acknowledged as the other's duplicate.

"No record" must prove that the write was never applied, although records are removed. That is the
purpose of the *session*. It names a cluster, and a log time ten minutes ahead. A slot's record
stays until then, and later writes of that session are stale. A restore drops the records, but
creates a new cluster, which refuses the sessions of the former one (`refuse_early`).

A session is not stored, so it costs no commit. A client that has none sends zeros, and gets one
with the refusal `SessionRequired`. A log below command level 4 is replayed with these keys as
ordinary ones.

Source: Raft thesis 6.3. The slots are those of NFS 4.1 (RFC 8881, section 2.10.6).
"""

import re
from functools import lru_cache
from hashlib import blake2b
from typing import Final

import msgspec

from raftkv.kv import idempotency
from raftkv.kv.commands import Once, ScopedOnce
from raftkv.kv.engine import Lookup, Table
from raftkv.kv.outcomes import (
    IdempotencyMismatch,
    LockQueued,
    PlainOutcome,
    Replayed,
    SessionRequired,
    StaleWrite,
)
from raftkv.kv.slice import Slice
from raftkv.levels import CommandLevel

_PREFIX: Final = b"raftkv:"
_NO_SESSION: Final = _PREFIX + b"0" * 20
_KEY: Final = re.compile(_PREFIX + rb"[0-9a-f]{20}:[0-9a-f]{16}:[0-9a-f]{8}:[0-9a-f]{24}")
# The parts of a key. Their widths are fixed, so sequence numbers can be compared as bytes.
_END: Final = slice(15, 27)
_SESSION_AND_SLOT: Final = slice(7, 44)
_SEQUENCE: Final = slice(45, 53)
_NONCE: Final = slice(54, 78)
# In an encoded `Once`, the key follows the array's header, the tag and the key's own header.
_KEY_AT: Final = 4


class _Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The latest write of a slot, in ONCE."""

    sequence: bytes
    nonce: bytes
    fingerprint: bytes
    # Those of a `ScopedOnce`, or else empty.
    caller: bytes
    scope: bytes
    outcome: PlainOutcome


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(_Record).decode


def uses_slot(once: Once, command_level: CommandLevel) -> bool:
    return command_level.has_slots and _KEY.fullmatch(once.key) is not None


def record_key(once: Once) -> bytes:
    """Return the key of the slot's record in ONCE. No ordinary key starts with a zero byte."""
    return b"\0" + once.key[_SESSION_AND_SLOT]


def session_name(cluster_id: str, ends_at_ms: int) -> str:
    """Return a session as clients put it into their keys."""
    return f"{_cluster_tag(cluster_id)}{ends_at_ms:012x}"


@lru_cache
def _cluster_tag(cluster_id: str) -> str:
    return blake2b(cluster_id.encode(), digest_size=4).hexdigest()


def recall(
    slice_: Slice, once: Once
) -> Replayed | IdempotencyMismatch | SessionRequired | StaleWrite | None:
    """Return the outcome of a write that must not be applied, or None if it is new."""
    key, latest_end_ms = once.key, slice_.after(once.keep_ms)
    if key.startswith(_NO_SESSION):
        # An earlier attempt may have been applied before the level was raised.
        return idempotency.recall(slice_, once) or SessionRequired(slice_.revision, latest_end_ms)
    if slice_.log_time_ms < int(key[_END], 16) <= latest_end_ms:
        data = slice_.buffer.get(Table.ONCE, record_key(once))
        if data is None:
            return None
        record = _decode(data)
        if _belongs_to_caller(record, once):
            if key[_SEQUENCE] > record.sequence:
                return None
            write = key[_SEQUENCE], key[_NONCE], once.fingerprint
            if write == (record.sequence, record.nonce, record.fingerprint):
                return Replayed(slice_.revision, record.outcome)
    return StaleWrite(slice_.revision, latest_end_ms)


def _belongs_to_caller(record: _Record, once: Once) -> bool:
    """Apply the rule of `raftkv.kv.idempotency`, so that a slot survives a new token."""
    if not isinstance(once, ScopedOnce):
        return True
    return record.caller == once.caller or record.scope in (b"", once.scope)


def remember(slice_: Slice, once: Once, outcome: PlainOutcome) -> None:
    """Make ``once`` the latest write of its slot. As with other keys, `LockQueued` is not final."""
    if isinstance(outcome, LockQueued):
        return
    key = once.key
    caller, scope = (once.caller, once.scope) if isinstance(once, ScopedOnce) else (b"", b"")
    kept = idempotency.without_values(outcome)
    record = _Record(key[_SEQUENCE], key[_NONCE], once.fingerprint, caller, scope, kept)
    idempotency.store_record(slice_, record_key(once), _encode(record), int(key[_END], 16))


def is_of_another_session(command: bytes, cluster_id: str) -> bool:
    """Return whether an encoded command may need `refuse_early`. Most need no decoding."""
    return command.startswith(_PREFIX, _KEY_AT) and not command.startswith(
        _cluster_tag(cluster_id).encode(), _KEY_AT + len(_PREFIX)
    )


def refuse_early(
    reader: Lookup, once: Once, revision: int, log_time_ms: int
) -> SessionRequired | StaleWrite | None:
    """Return the outcome of a write in a slot that has no session of this cluster, without the log.

    Any member can tell, however far it lags: once its store is at level 4, no write without a
    session is applied any more, and so it has the records of all that were.
    """
    latest_end_ms = log_time_ms + once.keep_ms
    if not once.key.startswith(_NO_SESSION):
        return StaleWrite(revision, latest_end_ms)
    _, record = idempotency.find(reader, once)
    return SessionRequired(revision, latest_end_ms) if record is None else None
