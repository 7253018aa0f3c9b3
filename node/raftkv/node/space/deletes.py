"""Estimates the space that a delete takes before a compaction frees any.

The history gets a record for each deleted key. Measured with LMDB, those take about 90 bytes for a
key of 10 bytes, 940 for one of 490, and 25,000 for one of 8,000.

The engine also copies each page that it changes, and cannot reuse the original until two commits
later. For short keys, that stays within what a member sets aside for its next commit. But a long
key is stored in parts that a hash scatters, so each part changes a page of its own. For a key of
5,000 bytes, those copies take up to twenty times as much as the records.
"""

from bisect import bisect_right
from collections.abc import Iterator
from itertools import islice
from math import ceil
from typing import Final, NamedTuple

from raftkv.kv import commands
from raftkv.kv.engine import EngineReader, Table
from raftkv.kv.records import attached_range, decode_lease, encode_number
from raftkv.kv.store import Store

#: This many keys are inspected for one command. That takes about a millisecond, or up to half a
#: second if all of them have several kilobytes.
SCANNED_KEYS: Final = 4000
# Twice the usual growth, so that some headroom always remains for the compaction.
_BYTES_PER_KEY: Final = 256
_BYTES_PER_KEY_BYTE: Final = 6
_PAGE_BYTES: Final = 4096
# How `raftkv.lmdb_store.tables` splits a long key.
_FIRST_PART_BYTES: Final = 511
_PART_BYTES: Final = 495
_PARTS_PER_PAGE: Final = 5  # pages are about two thirds full


class Cost(NamedTuple):
    key_count: int = 0
    key_bytes: int = 0  # on average
    parts_per_key: float = 0.0  # besides the first
    page_count: int = 0  # that hold such parts, of any key
    leased_share: float = 0.0  # of the keys: those that are long, and end with their lease
    is_counted: bool = True  # if not, there were too many keys, and it may delete the whole store

    @property
    def size_bytes(self) -> int:
        return self._bytes_for(self.key_count)

    def keys_within(self, headroom_bytes: int) -> int:
        """Return how many such keys one command may delete."""
        counts = range(1, SCANNED_KEYS + 1) if self.key_count else ()
        return bisect_right(counts, headroom_bytes, key=self._bytes_for)

    def _bytes_for(self, key_count: int) -> int:
        size_bytes = key_count * (_BYTES_PER_KEY + _BYTES_PER_KEY_BYTE * self.key_bytes)
        # A first part is stored in key order, but the keys of a lease need not be neighbors.
        size_bytes += _PAGE_BYTES * ceil(key_count * self.leased_share)
        # Each further part is removed from the current keys, and added to the history. Each such
        # change copies a page on every level of the tree, until all pages of that level are copied.
        change_count, level_pages = ceil(2 * key_count * self.parts_per_key), self.page_count
        while level_pages:
            size_bytes += _PAGE_BYTES * min(change_count, level_pages)
            level_pages //= _PARTS_PER_PAGE
        return size_bytes


def cost_of(store: Store, command: object) -> Cost:
    """Return the most that ``command`` deletes, given the keys that exist now."""
    sample: list[bytes] = []
    key_count, leased_count, is_counted = 0, 0, True
    with store.engine.read() as reader:
        for delete in _deletes(command):
            keys, count = _keys_of(reader, delete, max(1, SCANNED_KEYS - len(sample)))
            sample += keys
            if isinstance(delete, commands.RevokeLease | commands.Expire):
                leased_count += sum(len(key) >= _FIRST_PART_BYTES for key in keys)
            key_count += store.key_count if count is None else count
            is_counted = is_counted and count is not None
    if not sample:
        return Cost()
    return Cost(
        key_count=min(key_count, max(store.key_count, 1)),
        key_bytes=sum(map(len, sample)) // len(sample),
        parts_per_key=sum(map(_further_parts, sample)) / len(sample),
        page_count=store.engine.long_key_pages(),
        leased_share=leased_count / len(sample),
        is_counted=is_counted,
    )


def _further_parts(key: bytes) -> int:
    return len(range(_FIRST_PART_BYTES, len(key) + 1, _PART_BYTES))


def _deletes(part: object) -> Iterator[object]:
    """Yield the operations of a command that may delete keys, from both branches."""
    match part:
        case commands.Txn() | commands.EtcdBranch():
            for operation in (*part.success, *part.failure):
                yield from _deletes(operation)
        case commands.EtcdTxn():
            yield from _deletes(part.branch)
        case commands.Once() | commands.Fenced() | commands.ReturnPrevious():
            yield from _deletes(part.command)
        case _:
            yield part


def _keys_of(reader: EngineReader, delete: object, limit: int) -> tuple[list[bytes], int | None]:
    """Return up to ``limit`` of the keys that are deleted, and their number if that is known."""
    match delete:
        case commands.Delete(key=key) | commands.EtcdDelete(start=key, end=commands.SINGLE_KEY):
            return [key], 1
        case commands.DeleteRange() | commands.EtcdDelete():
            if delete.end is not None and delete.start >= delete.end:
                return [], 0
            # A chunk may end early if the turn's time is up, but a scan does not.
            pairs = reader.scan(Table.CUR, delete.start, delete.end)
            keys = [key for key, _ in islice(pairs, limit + 1)]
            return keys, len(keys) if len(keys) <= limit else None
        case commands.RevokeLease(lease=lease) | commands.Expire(lease=lease) if (
            0 < lease < 1 << 64
        ):
            record = reader.get(Table.LEASE, encode_number(lease))
            if record is None:
                return [], 0
            pairs = reader.scan(Table.ATTACHED, *attached_range(lease))
            return [key for _, key in islice(pairs, limit)], decode_lease(record).key_count
        case _:
            return [], 0
