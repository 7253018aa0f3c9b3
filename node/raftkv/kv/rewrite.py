"""Copying a store into an empty engine while entries are being applied, to give space back.

An engine reuses the pages that it frees, but its file never shrinks. A rewrite copies the tables in
key order, a few records per step. Between steps, a write to a key that has already been copied goes
to both engines:

    table      META   CUR                REV   ...
    records    a b    a b c | d e f      1 2 3
               ---- copied -|- not yet ------------

A put of `b` in CUR is mirrored. A put of `e` is not, because a later step will copy its new value.
After the last step both engines are equal, and stay so until the caller switches to the new one.
Nothing is pinned or queued during a rewrite, so it may take as long as it needs.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from raftkv.kv.engine import APPENDED_KEY_BYTES_MAX, Engine, EngineWriter, Pair, Table

# The most that one step copies, which sets the pace of a rewrite that nobody waits for.
_STEP_RECORDS: Final = 1024
_STEP_BYTES: Final = 512 << 10
_END: Final = max(Table) + 1


class Rewrite:
    """A copy of ``source`` into ``target``. All writes to ``source`` must go through `write`."""

    def __init__(self, source: Engine, target: Engine) -> None:
        self.target = target
        self._source = source
        self._position: tuple[int, bytes] = (min(Table), b"")  # where the next step starts
        # What writes may add to the part that is not copied yet: half of what the last step copied.
        self._allowed_bytes = 0

    @property
    def is_complete(self) -> bool:
        return self._position[0] == _END

    @property
    def is_falling_behind(self) -> bool:
        """Whether the next step is needed now, or the source would grow faster than its copy."""
        return self._allowed_bytes < 0 and not self.is_complete

    def step(self, records_max: int = _STEP_RECORDS) -> None:
        """Copy the next records. Raise `DamagedError` if one of them is damaged."""
        table, start = Table(self._position[0]), self._position[1]
        self._position = min((each for each in Table if each > table), default=_END), b""
        pairs: list[Pair] = []
        size_bytes, budget = 0, self._source.budget
        with budget, self._source.read() as reader:
            for key, value in reader.scan(table, start, None):
                is_full = len(pairs) == records_max or size_bytes >= _STEP_BYTES
                if is_full or (pairs and budget.is_spent()):
                    self._position = (table, key)
                    break
                pairs.append((key, value))
                size_bytes += len(key) + len(value)
        self._allowed_bytes = min(self._allowed_bytes, 0) + size_bytes // 2
        with self.target.write() as writer:
            can_append = all(len(key) <= APPENDED_KEY_BYTES_MAX for key, _ in pairs)
            (writer.append if can_append else writer.putmulti)(table, pairs)

    @contextmanager
    def write(self) -> Iterator[EngineWriter]:
        """Like `Engine.write` of the source."""
        with self._source.write() as source, self.target.write() as target:
            mirror = _Mirror(source, target, self._position)
            yield mirror
        self._allowed_bytes -= mirror.added_bytes


class _Mirror:
    """An `EngineWriter` that repeats in ``target`` the writes to keys before ``position``."""

    def __init__(
        self, source: EngineWriter, target: EngineWriter, position: tuple[int, bytes]
    ) -> None:
        self.get, self.scan = source.get, source.scan
        self.chunk, self.skim = source.chunk, source.skim
        self.added_bytes = 0
        self._source = source
        self._target = target
        self._position = position

    def put(self, table: Table, key: bytes, value: bytes) -> None:
        self.putmulti(table, ((key, value),))

    def putmulti(self, table: Table, pairs: Sequence[Pair]) -> None:
        self._source.putmulti(table, pairs)
        self._target.putmulti(table, self._copied(table, pairs))

    def append(self, table: Table, pairs: Sequence[Pair]) -> None:
        self._source.append(table, pairs)
        self._target.append(table, self._copied(table, pairs))

    def delete(self, table: Table, keys: Sequence[bytes]) -> None:
        self._source.delete(table, keys)
        self._target.delete(table, [key for key in keys if (table, key) < self._position])

    def _copied(self, table: Table, pairs: Sequence[Pair]) -> list[Pair]:
        """Return the pairs to mirror, and count the others as work for later steps."""
        copied = []
        for key, value in pairs:
            if (table, key) < self._position:
                copied.append((key, value))
            else:
                self.added_bytes += len(key) + len(value)
        return copied
