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

from raftkv.kv.engine import (
    APPENDED_KEY_BYTES_MAX,
    Engine,
    EngineWriter,
    Pair,
    Table,
    cost_of_key,
)

# The limits of one step, which takes about two milliseconds.
_STEP_RECORDS: Final = 1024
_STEP_BYTES: Final = 512 << 10
_END: Final = max(Table) + 1


class Rewrite:
    """A copy of ``source`` into ``target``. All writes to ``source`` must go through `write`."""

    def __init__(self, source: Engine, target: Engine) -> None:
        self.target = target
        self._source = source
        self._position: tuple[int, bytes] = (min(Table), b"")  # where the next step starts
        self._added_steps = 0.0  # how much work the writes have added since the last step

    @property
    def is_complete(self) -> bool:
        return self._position[0] == _END

    @property
    def is_falling_behind(self) -> bool:
        """Whether the next step is needed now, or the source would grow faster than its copy."""
        return self._added_steps > 1 / 2

    def step(self, records_max: int = _STEP_RECORDS) -> None:
        """Copy the next records. Raise `DamagedError` if one of them is damaged."""
        table, start = Table(self._position[0]), self._position[1]
        self._position = min((each for each in Table if each > table), default=_END), b""
        added_steps, self._added_steps = self._added_steps, 0.0
        time_limit = self._source.time_limit
        time_limit.start()
        pairs: list[Pair] = []
        records_left, bytes_left = records_max, _STEP_BYTES
        with self._source.read() as reader:
            for key, value in reader.scan(table, start, None):
                if records_left <= 0 or bytes_left <= 0:
                    self._position = (table, key)
                    break
                if pairs and time_limit.is_exceeded():
                    # Too little was copied to make up for the writes.
                    self._position, self._added_steps = (table, key), added_steps
                    break
                pairs.append((key, value))
                records_left -= cost_of_key(key)
                bytes_left -= len(value)
        with self.target.write() as writer:
            can_append = all(len(key) <= APPENDED_KEY_BYTES_MAX for key, _ in pairs)
            (writer.append if can_append else writer.putmulti)(table, pairs)

    @contextmanager
    def write(self) -> Iterator[EngineWriter]:
        """Like `Engine.write` of the source."""
        with self._source.write() as source, self.target.write() as target:
            mirror = _Mirror(source, target, self._position)
            yield mirror
        self._added_steps += mirror.added_steps


class _Mirror:
    """An `EngineWriter` that repeats in ``target`` the writes to keys before ``position``."""

    def __init__(
        self, source: EngineWriter, target: EngineWriter, position: tuple[int, bytes]
    ) -> None:
        self.get, self.scan = source.get, source.scan
        self.chunk, self.skim = source.chunk, source.skim
        self.added_steps = 0.0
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
                self.added_steps += max(cost_of_key(key) / _STEP_RECORDS, len(value) / _STEP_BYTES)
        return copied
