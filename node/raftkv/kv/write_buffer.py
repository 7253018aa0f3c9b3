"""Buffered changes to the tables, with savepoints.

Changes reach the engine in one call per table. A savepoint starts with an empty buffer, so rolling
back usually just empties it again. A command that is too large for memory flushes on the way, and
then each flush also stores what it overwrites in the table UNDO.
"""

from collections import defaultdict
from collections.abc import Generator, Iterator
from typing import Final, TypeVar

import msgspec

from raftkv.kv.engine import EngineWriter, Table
from raftkv.kv.records import encode_number

T = TypeVar("T")
#: A computation that can be suspended at each yield. Between yields, it does bounded work.
Steps = Generator[None, None, T]

_Changes = dict[Table, dict[bytes, bytes | None]]  # None deletes the key
# A command only adds new keys to these tables. Sweeps delete from them, but never in a savepoint.
_ADDED_TO: Final = (Table.REV, Table.REPLACED, Table.DELETED)
_UNDO_DECODER: Final = msgspec.msgpack.Decoder(_Changes)


class WriteBuffer:
    """Changes that overlay the engine's tables."""

    __slots__ = ("_undo_count", "changes", "writer")

    def __init__(self, writer: EngineWriter) -> None:
        #: The owner replaces this whenever it continues in a new write of the engine.
        self.writer = writer
        self.changes: _Changes = defaultdict(dict)
        self._undo_count: int | None = None  # the records in UNDO, or None without a savepoint

    def get(self, table: Table, key: bytes) -> bytes | None:
        changed = self.changes[table]
        return changed[key] if key in changed else self.writer.get(table, key)

    def flush(self) -> EngineWriter:
        """Write all changes, and return the writer, which now sees them."""
        if any(self.changes.values()):
            if self._undo_count is not None:
                self.writer.put(Table.UNDO, encode_number(self._undo_count), self._undo_record())
                self._undo_count += 1
            self._write(self.changes)
            self.changes.clear()
        return self.writer

    def set_savepoint(self) -> None:
        assert self._undo_count is None, "savepoints do not nest"
        self.flush()
        self._undo_count = 0

    def end_savepoint(self, *, keeps_changes: bool) -> Iterator[int]:
        """Keep or undo the changes since the savepoint, one flush at a time.

        Each step leaves the tables consistent, and yields the bytes of undo data that it handled.
        """
        count, self._undo_count = self._undo_count, None
        assert count is not None, "there is no savepoint"
        if not keeps_changes:
            self.changes.clear()
        for number in reversed(range(count)):
            key = encode_number(number)
            record = self.writer.get(Table.UNDO, key)
            assert record is not None, "every flush has an undo record"
            if not keeps_changes:
                self._write(_UNDO_DECODER.decode(record))
            self.writer.delete(Table.UNDO, (key,))
            yield len(record)

    def _undo_record(self) -> bytes:
        get = self.writer.get
        return msgspec.msgpack.encode(
            {
                table: {key: None if table in _ADDED_TO else get(table, key) for key in changed}
                for table, changed in self.changes.items()
            }
        )

    def _write(self, changes: _Changes) -> None:
        writer = self.writer
        for table, changed in changes.items():
            pairs = [(key, value) for key, value in changed.items() if value is not None]
            if len(pairs) < len(changed):
                writer.delete(table, [key for key, value in changed.items() if value is None])
            if pairs:
                # New records are in key order, because revisions only increase.
                (writer.append if table is Table.REV else writer.putmulti)(table, pairs)
