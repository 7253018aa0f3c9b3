"""The engine of the simulation: sorted dictionaries with LMDB's semantics.

A write collects its changes separately and merges them when it ends. An undo log keeps the replaced
values until the next commit, which comes a few writes later, as in `LmdbEngine`.
"""

import heapq
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import islice, pairwise
from types import TracebackType
from typing import BinaryIO, Final, Self

import msgspec
from sortedcontainers import SortedDict

from raftkv.kv.budget import Budget
from raftkv.kv.copies import encode_preamble, read_preamble
from raftkv.kv.engine import (
    Chunk,
    CopyReads,
    Engine,
    EngineCopy,
    EngineError,
    EngineReader,
    EngineWriter,
    Pair,
    Table,
    chunk_of,
)

_NAME: Final = "memory"  # the engine's name in its copies
_UNCOMMITTED_CHANGES: Final = 100  # a write that exceeds this commits when it ends

_NUMBERS = range(max(Table) + 1)  # of the tables, with any gaps between them


def _set(table: SortedDict[bytes, bytes], key: bytes, value: bytes | None) -> None:
    if value is None:
        table.pop(key, None)
    else:
        table[key] = value


class Tables:
    """The stored data. Committed data outlives the engine, like data in the page cache."""

    def __init__(self) -> None:
        self.tables: tuple[SortedDict[bytes, bytes], ...] = tuple(SortedDict() for _ in _NUMBERS)
        self._replaced: list[Callable[[], None]] = []  # undo log since the last commit

    def change(
        self, table: SortedDict[bytes, bytes], changes: Mapping[bytes, bytes | None]
    ) -> None:
        """Apply ``changes`` to one table. A value of None deletes the key."""
        for key, value in changes.items():
            self._replaced.append(partial(_set, table, key, table.get(key)))
            _set(table, key, value)

    def commit(self) -> None:
        self._replaced.clear()

    def commit_if_large(self) -> None:
        if len(self._replaced) > _UNCOMMITTED_CHANGES:
            self.commit()

    def roll_back(self) -> None:
        """Undo everything since the last commit."""
        while self._replaced:
            self._replaced.pop()()

    def encode(self) -> bytes:
        """Serialize the committed data. Equal content gives equal bytes."""
        named = {table.name: list(self.tables[table].items()) for table in Table}
        return msgspec.msgpack.encode(named)

    @staticmethod
    def decode(data: bytes) -> Tables:
        """Deserialize a copy. Raise `EngineError` if it is malformed."""
        try:
            named = _COPY_DECODER.decode(data)
        except ValueError as error:
            raise EngineError(f"not a copy of this engine: {error}") from error
        tables = Tables()
        for table in Table:
            tables.tables[table].update(named.get(table.name, ()))
        return tables


_COPY_DECODER: Final = msgspec.msgpack.Decoder(dict[str, list[Pair]])


def _check_key(key: bytes) -> None:
    if not key:
        raise EngineError("a key is empty")


def _scan(
    table: SortedDict[bytes, bytes],
    overlay: Mapping[bytes, bytes | None],
    start: bytes,
    end: bytes | None,
    *,
    reverse: bool,
) -> Iterator[tuple[bytes, bytes]]:
    """Scan ``table`` with the uncommitted changes in ``overlay`` applied."""
    committed = table.irange(start, end, inclusive=(True, False), reverse=reverse)
    added = sorted(
        (
            key
            for key in overlay
            if key not in table and start <= key and (end is None or key < end)
        ),
        reverse=reverse,
    )
    for key in heapq.merge(committed, added, reverse=reverse):
        value = overlay[key] if key in overlay else table[key]
        if value is not None:
            yield key, value


class _View:
    """The tables with an overlay of changes, which is empty for a reader."""

    def __init__(self, engine: MemoryEngine) -> None:
        self._engine = engine
        self._tables = engine.tables.tables
        # The changed keys of each table. None marks a deletion.
        self._changes: tuple[dict[bytes, bytes | None], ...] = tuple({} for _ in _NUMBERS)

    def get(self, table: Table, key: bytes) -> bytes | None:
        _check_key(key)
        changes = self._changes[table]
        return changes[key] if key in changes else self._tables[table].get(key)

    def scan(
        self, table: Table, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[Pair]:
        return _scan(self._tables[table], self._changes[table], start, end, reverse=reverse)

    def chunk(
        self, table: Table, start: bytes, end: bytes | None, limit: int, *, reverse: bool = False
    ) -> Chunk:
        return chunk_of(self.scan(table, start, end, reverse=reverse), limit, reverse=reverse)

    def skim(
        self, table: Table, start: bytes, end: bytes | None, limit: int
    ) -> tuple[list[bytes], bytes | None]:
        _, values, resume = self.chunk(table, start, end, limit)
        return values, resume


class _MemoryReader(_View):
    """A read view. No write may end while it is open, which keeps it consistent."""

    def __enter__(self) -> Self:
        self._engine.check_open()
        self._engine.reader_count += 1
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._engine.reader_count -= 1


class _MemoryWriter(_View):
    """A write that merges its changes on success, and rolls back to the last commit on error."""

    def __enter__(self) -> Self:
        self._engine.check_open()
        assert not self._engine.is_writing, "one write transaction at a time"
        self._engine.is_writing = True
        # The greatest key of each table after an `append`. Finding it takes a scan of all changes.
        self._appended: dict[Table, bytes] = {}
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._engine.is_writing = False
        if exc_type is not None:
            self._engine.tables.roll_back()
            return
        self._engine.check_open()
        assert self._engine.reader_count == 0, "a reader outlived its slice"
        tables = self._engine.tables
        for table, changes in zip(self._tables, self._changes, strict=True):
            tables.change(table, changes)
        tables.commit_if_large()

    def put(self, table: Table, key: bytes, value: bytes) -> None:
        _check_key(key)
        self._changes[table][key] = value
        self._appended.pop(table, None)

    def putmulti(self, table: Table, pairs: Sequence[Pair]) -> None:
        for key, value in pairs:
            self.put(table, key, value)

    def append(self, table: Table, pairs: Sequence[Pair]) -> None:
        if table in self._appended:
            keys = [self._appended[table]]
        else:
            keys = [key for key, _ in islice(self.scan(table, b"", None, reverse=True), 1)]
        keys += (key for key, _ in pairs)
        if any(before >= after for before, after in pairwise(keys)):
            raise EngineError("the keys are not in ascending order")
        self.putmulti(table, pairs)
        if keys:
            self._appended[table] = keys[-1]

    def delete(self, table: Table, keys: Sequence[bytes]) -> None:
        if keys:
            self._appended.pop(table, None)
        for key in keys:
            if self.get(table, key) is not None:
                self._changes[table][key] = None


class _MemoryCopy:
    """An `EngineCopy` that is serialized up front."""

    def __init__(self, data: bytes) -> None:
        self._data: bytes | None = data

    def write_to(self, file: BinaryIO) -> None:
        assert self._data is not None, "the copy is closed"
        file.write(encode_preamble(_NAME) + self._data)

    def verify(self, size_bytes: int) -> CopyReads:
        """Do nothing: these records have no checksums."""
        yield from ()

    def close(self) -> None:
        self._data = None


class MemoryEngine:
    """An in-memory `Engine`. Its data outlives it only if a factory keeps the tables."""

    def __init__(self, tables: Tables | None = None) -> None:
        self.tables = tables if tables is not None else Tables()
        self.budget = Budget()
        self.is_writing = False  # a write transaction is open
        self.reader_count = 0  # the number of open readers
        self._is_open = True

    def set_budget(self, budget: Budget) -> None:
        self.budget = budget

    def check_open(self) -> None:
        if not self._is_open:
            raise EngineError("the engine is closed")

    def write(self) -> AbstractContextManager[EngineWriter]:
        return _MemoryWriter(self)

    def read(self) -> AbstractContextManager[EngineReader]:
        return _MemoryReader(self)

    def commit(self) -> None:
        self.check_open()
        self.tables.commit()

    def start_copy(self) -> EngineCopy:
        self.commit()
        return _MemoryCopy(self.tables.encode())

    def size_bytes(self) -> int:
        """Count the bytes of all keys and values. This is slow."""
        return sum(len(k) + len(v) for table in self.tables.tables for k, v in table.items())

    used_bytes = size_bytes

    def long_key_pages(self) -> int:
        return 0

    def close(self) -> None:
        self._is_open = False


class MemoryEngineFactory:
    """An `EngineFactory` that outlives the simulated process, as a disk does.

    Committed data survives a killed process, as it would in the page cache. `power_loss` discards
    it unless the engine was closed cleanly.
    """

    def __init__(self) -> None:
        self._tables = Tables()
        self._engine: MemoryEngine | None = None
        self._is_clean = False  # closed cleanly, and not opened since

    def open(self) -> MemoryEngine:
        if self._engine is not None:
            self._engine.close()
        self._tables.roll_back()
        self._is_clean = False
        self._engine = MemoryEngine(self._tables)
        return self._engine

    def rebuild(self, reason: str) -> MemoryEngine:
        self._tables = Tables()
        return self.open()

    def start_install(self) -> MemoryEngineInstall:
        return MemoryEngineInstall(self)

    def install(self, tables: Tables) -> MemoryEngine:
        """Implement `EngineInstall.finish`."""
        self._tables = tables
        return self.open()

    def prepare_rewrite(self) -> None:
        self._rewrite = MemoryEngine()

    def open_rewrite(self) -> MemoryEngine:
        return self._rewrite

    def finish_rewrite(self) -> MemoryEngine:
        self._rewrite.commit()
        self._engine.close()
        self._engine, self._tables = self._rewrite, self._rewrite.tables
        return self._engine

    def abort_rewrite(self) -> None:
        self._rewrite.close()

    def clean_up_rewrite(self) -> None:
        """Do nothing: there are no files."""

    def close_clean(self, engine: Engine) -> None:
        assert engine is self._engine, "the engine belongs to another factory"
        self._engine.commit()
        engine.close()
        self._is_clean = True

    def check_written(self) -> None:
        """Do nothing: writes to memory cannot fail."""

    def distrust(self) -> None:
        self._tables = Tables()

    def power_loss(self) -> None:
        """Simulate a power loss, which loses the engine unless it was closed cleanly."""
        if self._engine is not None:
            self._engine.close()
        if not self._is_clean:
            self._tables = Tables()


class MemoryEngineInstall:
    def __init__(self, factory: MemoryEngineFactory) -> None:
        self._factory = factory
        self._tables: Tables | None = None

    def read_from(self, file: BinaryIO, size: int) -> None:
        assert self._tables is None, "read_from may be called only once"
        _, left = read_preamble(file, size, _NAME)
        data = file.read(left)
        if len(data) < left:
            raise EngineError(f"the copy ends {left - len(data)} bytes early")
        self._tables = Tables.decode(data)

    def finish(self) -> MemoryEngine:
        assert self._tables is not None, "nothing was installed"
        return self._factory.install(self._tables)

    switch = finish

    def abort(self) -> None:
        self._tables = None
