"""The production engine: LMDB, without any syncing.

This is the only module that uses LMDB. `raftkv.kv.lmdb_environment` manages the surrounding files.

One write transaction is always open. Readers use it too, so they see everything written. A commit
costs more than a put, so a few hundred puts share one; a killed process loses the uncommitted ones
and replays them from the log. LMDB must not be used across a fork, nor the transaction from another
thread. py-lmdb releases the GIL on every call, so writes are batched into one `putmulti` per slice.

Growing the map or closing the environment would unmap memory that a copy is reading in another
thread, so both are deferred until the copy is closed.
"""

import io
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import BinaryIO, Final, cast

import lmdb

from raftkv.kv.copies import encode_preamble
from raftkv.kv.engine import (
    EngineCopy,
    EngineError,
    EngineReader,
    EngineWriter,
    Pair,
    Table,
)

# This reserves address space, not memory or disk space: the file grows on demand.
MAP_BYTES_DEFAULT: Final = 64 << 30

# Limit on uncommitted data, counting a page per record. It bounds both the open transaction's
# memory and the time for which a commit blocks the event loop.
_UNCOMMITTED_BYTES: Final = 4 << 20
_PAGE_BYTES: Final = 4096
NAME: Final = "lmdb"  # the engine's name in its copies
_COPIED_BYTES: Final = 1 << 20  # per read
_HISTORY: Final = b"hist"
# A failed write is attributed to a full disk below this much free space (more than a slice uses).
_LOW_SPACE_BYTES: Final = 16 << 20


class _LmdbTransaction:
    """The open transaction: the committed state plus everything written since."""

    __slots__ = ("_databases", "_history", "_txn", "written_bytes")

    def __init__(self, engine: "LmdbEngine", txn: lmdb.Transaction) -> None:
        self._databases = engine.databases
        self._history = engine.history
        self._txn = txn
        self.written_bytes = 0  # an upper bound, see `_UNCOMMITTED_BYTES`

    # Without ``buffers``, LMDB returns bytes, but its type hints do not say so; hence the casts.
    # `get` is on the hot path, so it avoids the cost of calling `cast`.

    def get(self, table: Table, key: bytes) -> bytes | None:
        return self._txn.get(key, None, self._databases[table])  # type: ignore[return-value]

    def scan(
        self, table: Table, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[Pair]:
        with self._txn.cursor(self._databases[table]) as cursor:
            if reverse:
                is_beyond = end is not None and cursor.set_range(end)
                if not (cursor.prev() if is_beyond else cursor.last()):
                    return
                for key, value in cast("Iterator[Pair]", cursor.iterprev()):
                    if key < start:
                        return
                    yield key, value
            else:
                if not (cursor.set_range(start) if start else cursor.first()):
                    return
                for key, value in cast("Iterator[Pair]", cursor.iternext()):
                    if end is not None and key >= end:
                        return
                    yield key, value

    def hist_floor(self, key: bytes, value: bytes) -> bytes | None:
        with self._txn.cursor(self._history) as cursor:
            if cursor.set_range_dup(key, value):
                # The cursor is at the first value >= ``value``: use it if equal, else step back.
                is_found = cursor.value() == value or cursor.prev_dup()
            else:
                is_found = cursor.set_key(key) and cursor.last_dup()
            return cast("bytes", cursor.value()) if is_found else None

    def hist_keys(
        self, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[bytes]:
        with self._txn.cursor(self._history) as cursor:
            if reverse:
                is_beyond = end is not None and cursor.set_range(end)
                if not (cursor.prev_nodup() if is_beyond else cursor.last()):
                    return
                for key in cast("Iterator[bytes]", cursor.iterprev_nodup(keys=True, values=False)):
                    if key < start:
                        return
                    yield key
            else:
                if not (cursor.set_range(start) if start else cursor.first()):
                    return
                for key in cast("Iterator[bytes]", cursor.iternext_nodup(keys=True, values=False)):
                    if end is not None and key >= end:
                        return
                    yield key

    def put(self, table: Table, key: bytes, value: bytes) -> None:
        self.written_bytes += _PAGE_BYTES + len(value)
        self._txn.put(key, value, db=self._databases[table])

    def putmulti(self, table: Table, pairs: Sequence[Pair]) -> None:
        self._count(pairs)
        with self._txn.cursor(self._databases[table]) as cursor:
            cursor.putmulti(pairs)

    def append(self, table: Table, pairs: Sequence[Pair]) -> None:
        self._count(pairs)
        # LMDB splits a full page in half, so with ascending keys every page stays half full.
        # Appending keeps pages full: 341 instead of 372 bytes per record for 256-byte values.
        with self._txn.cursor(self._databases[table]) as cursor:
            _, added = cursor.putmulti(pairs, append=True)
        if added != len(pairs):
            raise EngineError("LMDB: the keys are not in ascending order")

    def delete(self, table: Table, key: bytes) -> bool:
        self.written_bytes += _PAGE_BYTES
        return self._txn.delete(key, db=self._databases[table])

    def hist_add(self, pairs: Sequence[Pair]) -> None:
        self._count(pairs)
        with self._txn.cursor(self._history) as cursor:
            cursor.putmulti(pairs)

    def hist_delete(self, key: bytes, value: bytes) -> bool:
        self.written_bytes += _PAGE_BYTES
        return self._txn.delete(key, value, self._history)

    def _count(self, pairs: Sequence[Pair]) -> None:
        self.written_bytes += sum([_PAGE_BYTES + len(value) for _, value in pairs])


class _LmdbCopy:
    """An `EngineCopy`: a separate read transaction, copied page by page without free pages."""

    def __init__(self, engine: "LmdbEngine") -> None:
        self._engine = engine
        self._env = engine.env
        self._txn: lmdb.Transaction | None = engine.env.begin()
        self._is_writing = False

    def write_to(self, file: BinaryIO) -> None:
        assert self._txn is not None, "the copy is closed"
        self._is_writing = True
        try:
            file.write(encode_preamble(NAME))
            try:
                descriptor = file.fileno()
            except io.UnsupportedOperation:
                # A simulated disk has no descriptor, and LMDB can only write to one.
                with tempfile.TemporaryFile(buffering=0) as pages:
                    self._env.copyfd(pages.fileno(), True, self._txn)
                    pages.seek(0)
                    shutil.copyfileobj(pages, file, _COPIED_BYTES)
            else:
                self._env.copyfd(descriptor, True, self._txn)
        except lmdb.Error as error:
            # LMDB's own error codes are negative, and errno values are positive.
            code = getattr(error, "code", 0)
            if code > 0:
                raise OSError(code, f"LMDB: {error}") from error
            raise EngineError(f"LMDB: {error}") from error
        finally:
            self._is_writing = False

    def close(self) -> None:
        assert not self._is_writing, "closed during write_to"
        if self._txn is None:
            return
        self._txn.abort()
        self._txn = None
        self._engine.end_copy(self)


class LmdbEngine:
    """An `Engine` in the LMDB environment at ``path``, which is created if necessary.

    ``map_bytes`` is the initial address space. It doubles when half is used and no copy is open, so
    one write may use at most a quarter of it. Raise `EngineError` if the environment cannot be
    opened.
    """

    def __init__(self, path: str, *, map_bytes: int = MAP_BYTES_DEFAULT) -> None:
        try:
            self.env = lmdb.open(
                path,
                map_size=map_bytes,
                max_dbs=len(Table) + 1,
                mode=0o600,
                sync=False,
                metasync=False,
                writemap=False,
                readahead=False,
            )
        except lmdb.Error as error:
            raise EngineError(f"LMDB in {path}: {error}") from error
        try:
            # Indexed by Table.
            self.databases = tuple(self.env.open_db(table.name.lower().encode()) for table in Table)
            # Not dupfixed, although all values have the same size: copying an environment in LMDB
            # 0.9.36 reads invalid memory once a key's fixed-size values exceed a page (about 200).
            self.history = self.env.open_db(_HISTORY, dupsort=True)
        except lmdb.Error as error:
            self.env.close()
            raise EngineError(f"LMDB in {path}: {error}") from error
        self._map_bytes: int = self.env.info()["map_size"]
        self._page_bytes: int = self.env.stat()["psize"]
        self._copies: set[_LmdbCopy] = set()  # open copies keep the environment open
        self._is_open = True
        self._open_transaction()

    @contextmanager
    def read(self) -> Iterator[EngineReader]:
        self._check_open()
        try:
            yield self._transaction
        except lmdb.Error as error:
            raise EngineError(f"LMDB: {error}") from error

    @contextmanager
    def write(self) -> Iterator[EngineWriter]:
        self._check_open()
        try:
            yield self._transaction
        except BaseException as error:
            self._txn.abort()
            self._open_transaction()
            if isinstance(error, lmdb.Error):
                raise self._failed(error) from error
            raise
        if self._transaction.written_bytes > min(_UNCOMMITTED_BYTES, self._map_bytes // 8):
            self.commit()

    def commit(self) -> None:
        """Commit, so that the writes survive this process (but not a power loss)."""
        try:
            self._txn.commit()
        except lmdb.Error as error:
            raise self._failed(error) from error
        finally:
            self._open_transaction()

    def _open_transaction(self) -> None:
        try:
            if self.size_bytes() > self._map_bytes // 2 and not self._copies:
                self._map_bytes *= 2
                self.env.set_mapsize(self._map_bytes)
            self._txn = self.env.begin(write=True)
            self._transaction = _LmdbTransaction(self, self._txn)
        except lmdb.Error as error:
            raise EngineError(f"LMDB: {error}") from error

    def _failed(self, error: lmdb.Error) -> EngineError:
        """Convert an LMDB error, adding a hint if the disk is full: LMDB only reports EIO."""
        message = f"LMDB: {error}"
        path = self.env.path()
        free_bytes = shutil.disk_usage(path).free
        if free_bytes < _LOW_SPACE_BYTES:
            message += f" (No space left on device: {free_bytes} bytes are free for {path})"
        return EngineError(message)

    def start_copy(self) -> EngineCopy:
        self._check_open()
        self.commit()
        try:
            copy = _LmdbCopy(self)
        except lmdb.Error as error:
            raise EngineError(f"LMDB: {error}") from error
        self._copies.add(copy)
        return copy

    def end_copy(self, copy: EngineCopy) -> None:
        """Unregister a closed copy, and close the environment if the engine is closed too."""
        self._copies = {other for other in self._copies if other is not copy}
        if not self._copies:
            if self._is_open:
                self.commit()  # the map may grow again
            else:
                self.env.close()

    def size_bytes(self) -> int:
        """Return the committed size of the data file, including pages that are free for reuse."""
        pages: int = self.env.info()["last_pgno"] + 1
        return pages * self._page_bytes

    def sync(self) -> None:
        """Make all writes durable. This is only needed before a clean close."""
        self.commit()
        try:
            self.env.sync(True)
        except lmdb.Error as error:
            raise EngineError(f"LMDB: {error}") from error

    def close(self) -> None:
        if self._is_open:
            self._txn.abort()
        self._is_open = False
        if not self._copies:
            self.env.close()

    def _check_open(self) -> None:
        if not self._is_open:
            raise EngineError("the engine is closed")


def check_copied(path: str, size_bytes: int) -> None:
    """Raise `EngineError` unless ``path`` is an environment with all the pages it refers to.

    LMDB opens a truncated file without complaint, and crashes the process on reading a missing
    page.
    """
    try:
        with lmdb.open(path, readonly=True, lock=False, create=False) as env:
            expected_bytes: int = (env.info()["last_pgno"] + 1) * env.stat()["psize"]
    except lmdb.Error as error:
        raise EngineError(f"LMDB in {path}: {error}") from error
    if expected_bytes != size_bytes:
        raise EngineError(f"LMDB in {path}: {size_bytes} bytes, not {expected_bytes}: truncated")
