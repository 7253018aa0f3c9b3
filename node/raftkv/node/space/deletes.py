"""Estimates the space that a delete takes before a compaction frees any.

The history gets a record for each deleted key. Measured with LMDB, the store's file grows by about
90 bytes for a key of 10 bytes, by 940 for one of 490, and by 25,000 for one of 8,000.
"""

from collections.abc import Iterator
from itertools import islice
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


class Cost(NamedTuple):
    key_count: int = 0
    size_bytes: int = 0
    is_counted: bool = True  # if not, there were too many keys, and it may delete the whole store

    def keys_within(self, headroom_bytes: int) -> int:
        """Return how many such keys one command may delete."""
        return min(SCANNED_KEYS, headroom_bytes * self.key_count // max(1, self.size_bytes))


def cost_of(store: Store, command: object) -> Cost:
    """Return the most that ``command`` deletes, given the keys that exist now."""
    sample: list[bytes] = []
    key_count, is_counted = 0, True
    with store.engine.read() as reader:
        for delete in _deletes(command):
            keys, count = _keys_of(reader, delete, max(1, SCANNED_KEYS - len(sample)))
            sample += keys
            key_count += store.key_count if count is None else count
            is_counted = is_counted and count is not None
    if not sample:
        return Cost()
    key_count = min(key_count, max(store.key_count, 1))
    bytes_per_key = _BYTES_PER_KEY + _BYTES_PER_KEY_BYTE * sum(map(len, sample)) // len(sample)
    return Cost(key_count, key_count * bytes_per_key, is_counted)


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
