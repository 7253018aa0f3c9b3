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
from raftkv.kv.engine import Engine, Table
from raftkv.kv.history import previous_item, record_at, table_of_predecessor
from raftkv.kv.idempotency import remove_expired
from raftkv.kv.outcomes import Applied, Compacted, NotYetReached
from raftkv.kv.records import (
    current_rev_key,
    decode_key,
    encode_number,
    history_key,
    rev_key,
    rev_key_last,
    revision_of,
)
from raftkv.kv.slice import Slice, Steps

# Record bytes that one sweep scans. This affects the state, so all versions must agree on it.
_SWEEP_BYTES_MAX: Final = 4 << 20

#: What a change costs in the history besides the old value, for its entries in the tables.
CHANGE_BYTES_MIN: Final = 256

_COMPACTED_KEY: Final = b"compacted"
_SWEPT_KEY: Final = b"swept"


def compact(slice_: Slice, command: Compact) -> Compacted | NotYetReached:
    """Compact the history before a revision. No key changes, so the revision stays the same."""
    if command.revision > slice_.revision:
        return NotYetReached(slice_.revision)
    if command.revision > slice_.compacted_revision:
        slice_.compacted_revision = command.revision
        slice_.effects.note(Table.META, _COMPACTED_KEY, encode_number(command.revision))
    return Compacted(slice_.revision, slice_.compacted_revision)


def sweep(slice_: Slice, command: Sweep | EtcdSweep) -> Steps[Applied]:
    """Remove expired and compacted records, up to the command's limit."""
    last_revision = slice_.compacted_revision
    if isinstance(command, EtcdSweep):
        last_revision -= 1
    count = yield from remove_expired(slice_, command.records_max)
    count += yield from _sweep_history(slice_, last_revision, command.records_max - count)
    return Applied(slice_.revision, count)


def swept_revision(swept: bytes) -> int:
    """Return the last revision that a sweep at the position ``swept`` has completed, or 0."""
    revision = revision_of(swept)
    return revision if swept == rev_key_last(revision) else max(revision - 1, 0)


def _sweep_history(slice_: Slice, last_revision: int, records_max: int) -> Steps[int]:
    if swept_revision(slice_.swept) >= last_revision or records_max <= 0:
        return 0
    last = rev_key_last(last_revision)
    size_bytes = count = 0
    for number, (at, record) in enumerate(
        slice_.scan(Table.REV, slice_.swept + b"\0", last + b"\0")
    ):
        if number == records_max or size_bytes >= _SWEEP_BYTES_MAX:
            break
        size_bytes += len(record)
        reader = slice_.buffer.writer
        table, entry = table_of_predecessor(record), history_key(decode_key(record), at)
        if table is not None and (superseded := reader.get(table, entry)) is not None:
            before = current_rev_key(superseded)
            old_record = record_at(reader, before)
            slice_.pins.save(table, entry, superseded, old_record)
            slice_.remove_history(table, entry)
            slice_.remove_record(before, old_record)
            count += 1
        if table is Table.DELETED:
            slice_.remove_record(at, record)
            count += 1
        slice_.swept = at  # during a pause, this tells watches which changes are gone
        yield
    else:
        slice_.swept = last
    slice_.effects.note(Table.META, _SWEPT_KEY, slice_.swept)
    return count


class HistoryMeasurement:
    """Finds how much history fits a budget, walking from ``revision`` into the past in steps.

    The size of a change is what a sweep would free: the value that it replaced or deleted.
    """

    def __init__(self, revision: int, budget_bytes: int) -> None:
        self._before = rev_key(revision + 1, 0)  # the changes from here on have been measured
        self._bytes_left = budget_bytes

    def advance(self, engine: Engine, compacted_revision: int) -> int | None:
        """Measure some more changes, and return None if there are others.

        Otherwise return the first revision whose changes fit, or 0 if all do.
        """
        with engine.budget, engine.read() as reader:
            start = rev_key(compacted_revision, 0)
            changes = reader.scan(Table.REV, start, max(start, self._before), reverse=True)
            for at, record in changes:
                previous = previous_item(reader, at, record)
                size_bytes = 0 if previous is None else len(previous.key) + len(previous.value)
                self._before = at
                self._bytes_left -= CHANGE_BYTES_MIN + size_bytes
                if self._bytes_left < 0:
                    return revision_of(at) + 1
                if engine.budget.is_spent():
                    return None
        return 0


class OldValues:
    """Adds up, in steps, what compacting all history would free. ``size_bytes`` is the sum so far.

    The arguments record the state of the store at the start.
    """

    def __init__(self, revision: int = -1, swept_revision: int = -1) -> None:
        self.revision, self.swept_revision = revision, swept_revision
        self.size_bytes = 0
        self._left = {Table.DELETED: b"", Table.REPLACED: b""}  # where each table continues

    @property
    def is_complete(self) -> bool:
        return not self._left

    def advance(self, engine: Engine) -> None:
        with engine.budget, engine.read() as reader:
            for table, start in list(self._left.items()):
                for entry, version in reader.scan(table, start, None):
                    if entry != start and engine.budget.is_spent():
                        self._left[table] = entry
                        return
                    before = current_rev_key(version)
                    self.size_bytes += len(before) + len(record_at(reader, before))
                    # A deletion also has a tombstone, which is about as long as its entry.
                    self.size_bytes += len(version) + len(entry) * (1 + (table is Table.DELETED))
                del self._left[table]
