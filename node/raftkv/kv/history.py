"""Compaction of the key history, and the incremental sweep that frees its space.

A compaction only sets one number, so it takes effect immediately. Reads at that revision or later
are unaffected. The obsolete records are then removed in small steps. A record is obsolete once its
successor is visible at every remaining revision, and a tombstone is obsolete together with the
record it deleted. A sweep therefore walks REV upwards, visiting each record only once, and removes
each record's predecessor. Its cost is proportional to the number of changes, not to the number of
keys, however often the store is compacted.
"""

from typing import Final

from raftkv.kv.commands import Compact, EtcdSweep, Sweep
from raftkv.kv.engine import EngineReader, StoreError, Table
from raftkv.kv.idempotency import remove_expired
from raftkv.kv.outcomes import Compacted, NotYetReached, Swept
from raftkv.kv.records import (
    META_KEY,
    Meta,
    decode_key,
    decode_meta,
    encode_number,
    is_tombstone,
    rev_key_before,
    rev_key_last,
)
from raftkv.kv.slice import Slice

# Record bytes that one sweep scans. This affects the state, so all versions must agree on it.
_SWEEP_BYTES_MAX: Final = 4 << 20

LOG_TIME_KEY: Final = b"log_time"
_COMPACTED_KEY: Final = b"compacted"
_SWEPT_KEY: Final = b"swept"


class RevisionCompacted(StoreError):  # noqa: N818 - the result of a read, not a fault
    """A read at a compacted revision. ``oldest`` is the first revision that can be read."""

    def __init__(self, oldest: int) -> None:
        super().__init__(f"revisions before {oldest} are compacted")
        self.oldest = oldest


def check_not_compacted(reader: EngineReader, revision: int) -> None:
    """Raise `RevisionCompacted` unless the store can be read at ``revision``."""
    data = reader.get(Table.META, META_KEY)
    oldest = 0 if data is None else decode_meta(data).compacted_revision
    if revision < oldest:
        raise RevisionCompacted(oldest)


def check_changes_available(reader: EngineReader, revision: int) -> None:
    """Raise `RevisionCompacted` unless all changes after ``revision`` are available.

    The changes at the compacted revision itself may be available, because `EtcdSweep` keeps them.
    """
    data = reader.get(Table.META, META_KEY)
    meta = Meta() if data is None else decode_meta(data)
    oldest = meta.compacted_revision
    if revision < oldest and (revision < oldest - 1 or meta.swept > rev_key_last(revision)):
        raise RevisionCompacted(oldest)


def compact(slice_: Slice, command: Compact) -> Compacted | NotYetReached:
    """Compact the history before a revision. No key changes, so the revision stays the same."""
    if command.revision > slice_.revision:
        return NotYetReached(slice_.revision)
    if command.revision > slice_.compacted_revision:
        slice_.compacted_revision = command.revision
        slice_.note(Table.META, _COMPACTED_KEY, encode_number(command.revision))
    return Compacted(slice_.revision, slice_.compacted_revision)


def sweep(slice_: Slice, command: Sweep | EtcdSweep) -> Swept:
    """Remove expired and compacted records, up to the command's limit."""
    last_revision = slice_.compacted_revision
    if isinstance(command, EtcdSweep):
        last_revision -= 1
    count = remove_expired(slice_, command.records_max)
    count += _sweep_history(slice_, last_revision, command.records_max - count)
    return Swept(slice_.revision, count)


def is_swept(swept: bytes, last_revision: int) -> bool:
    """Return whether the sweep has passed ``last_revision``."""
    return last_revision <= 0 or swept >= rev_key_last(last_revision)


def _sweep_history(slice_: Slice, last_revision: int, records_max: int) -> int:
    if is_swept(slice_.swept, last_revision) or records_max <= 0:
        return 0
    last = rev_key_last(last_revision)
    writer = slice_.write()
    # Collect the records before removing any, because a write invalidates the scan.
    seen: list[tuple[bytes, bytes, bytes | None]] = []
    size_bytes = 0
    swept = last
    for at, record in writer.scan(Table.REV, slice_.swept + b"\0", last + b"\0"):
        if len(seen) == records_max or size_bytes >= _SWEEP_BYTES_MAX:
            swept = seen[-1][0]
            break
        size_bytes += len(record)
        seen.append((at, decode_key(record), record if is_tombstone(record) else None))
    count = 0
    for at, key, tombstone in seen:
        before = writer.hist_floor(key, rev_key_before(at))
        if before is not None:
            superseded = writer.get(Table.REV, before)
            assert superseded is not None, "the history refers to a record missing from REV"
            slice_.remove_record(before, key, superseded)
            count += 1
        if tombstone is not None:
            slice_.remove_record(at, key, tombstone)
            count += 1
    slice_.swept = swept
    slice_.note(Table.META, _SWEPT_KEY, swept)
    return count
