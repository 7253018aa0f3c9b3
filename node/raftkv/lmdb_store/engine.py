"""The production engine: LMDB, without any syncing.

One write transaction is always open. Readers use it too, so they see everything written. A commit
costs more than a put, so a few hundred puts share one; a killed process loses the uncommitted ones
and replays them from the log. LMDB must not be used across a fork, nor the transaction from another
thread.

Growing the map or closing the environment would unmap memory that a copy is reading in another
thread, so both are deferred until the copy is closed.
"""

import io
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import BinaryIO, Final

import lmdb

from raftkv.kv.budget import Budget
from raftkv.kv.copies import encode_preamble
from raftkv.kv.engine import (
    CopyReads,
    DamagedError,
    EngineCopy,
    EngineError,
    EngineReader,
    EngineWriter,
)
from raftkv.lmdb_store.pages import LIB_VERSION, verify_copy
from raftkv.lmdb_store.tables import DATABASES, LmdbTables

# This reserves address space, not memory or disk space: the file grows on demand.
MAP_BYTES_DEFAULT: Final = 64 << 30

# Limit on uncommitted data, as `LmdbTables` estimates it. It bounds both the open transaction's
# memory and the time for which a commit blocks the event loop.
_UNCOMMITTED_BYTES: Final = 4 << 20
NAME: Final = "lmdb"  # the engine's name in its copies
_PAGES_WITHOUT_RECORDS: Final = 3  # two meta pages and the list of tables
_COPIED_BYTES: Final = 1 << 20  # per read
# A failed write is attributed to a full disk below this much free space (more than a slice uses).
_LOW_SPACE_BYTES: Final = 16 << 20

#: Returns the context in which a commit runs, given an estimate of its size.
CommitGuard = Callable[[int], AbstractContextManager[object]]


class _LmdbCopy:
    """An `EngineCopy`: a separate read transaction, copied page by page without free pages."""

    def __init__(self, engine: LmdbEngine) -> None:
        self._engine = engine
        self._env = engine.env
        self._txn: lmdb.Transaction | None = engine.env.begin()
        self._record_count = sum(self._txn.stat(each)["entries"] for each in engine.databases)
        self._is_writing = False

    def write_to(self, file: BinaryIO) -> None:
        assert self._txn is not None, "the copy is closed"
        self._is_writing = True
        try:
            file.write(encode_preamble(NAME))
            _copy(self._env, self._txn, file)
        except lmdb.Error as error:
            # LMDB's own error codes are negative, and errno values are positive.
            code = getattr(error, "code", 0)
            if code > 0:
                raise OSError(code, f"LMDB: {error}") from error
            raise EngineError(f"LMDB: {error}") from error
        finally:
            self._is_writing = False

    def verify(self, size_bytes: int) -> CopyReads:
        return verify_copy(size_bytes, self._engine.page_bytes, self._record_count)

    def close(self) -> None:
        assert not self._is_writing, "closed during write_to"
        if self._txn is None:
            return
        self._txn.abort()
        self._txn = None
        self._engine.end_copy(self)


def _copy(env: lmdb.Environment, txn: lmdb.Transaction, file: BinaryIO) -> None:
    try:
        descriptor = file.fileno()
    except io.UnsupportedOperation:
        # A simulated disk has no descriptor, and LMDB can only write to one.
        with tempfile.TemporaryFile(buffering=0) as pages:
            env.copyfd(pages.fileno(), True, txn)
            pages.seek(0)
            shutil.copyfileobj(pages, file, _COPIED_BYTES)
    else:
        env.copyfd(descriptor, True, txn)


class _Reading:
    """A context that converts LMDB's errors. Every read enters one, so it avoids a generator."""

    __slots__ = ("_tables",)

    def __init__(self, tables: LmdbTables) -> None:
        self._tables = tables

    def __enter__(self) -> EngineReader:
        return self._tables

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, lmdb.Error):
            raise _converted(error, f"LMDB: {error}") from error


class _OtherThreads:
    """Counts the threads in `LmdbEngine.read_committed`, whose memory must stay mapped."""

    def __init__(self) -> None:
        self._entrance = threading.Lock()
        self._changed = threading.Condition()
        self._count = 0

    @contextmanager
    def reading(self) -> Iterator[None]:
        with self._entrance, self._changed:
            self._count += 1
        try:
            yield
        finally:
            with self._changed:
                self._count -= 1
                self._changed.notify()

    @contextmanager
    def excluded(self) -> Iterator[None]:
        """Wait for the readers, and keep new ones out."""
        with self._entrance, self._changed:
            self._changed.wait_for(lambda: self._count == 0)
            yield


def _converted(error: lmdb.Error, message: str) -> EngineError:
    is_damage = isinstance(error, lmdb.CorruptedError | lmdb.PageNotFoundError)
    return DamagedError(message) if is_damage else EngineError(message)


def _unmapped(path: str, map_bytes: int) -> EngineError:
    return EngineError(
        f"LMDB in {path}: cannot reserve {map_bytes / (1 << 30):g} GiB of address space for the"
        " store's map, which takes no memory. Remove the limit on the address space"
        " (`ulimit -v`, or LimitAS in systemd)"
    )


class LmdbEngine:
    """An `Engine` in the LMDB environment at ``path``, which is created if necessary.

    ``map_bytes`` is the initial address space. It doubles when half is used and no copy is open, so
    one write may use at most a quarter of it. Raise `EngineError` if the environment cannot be
    opened.
    """

    def __init__(
        self,
        path: str,
        *,
        map_bytes: int = MAP_BYTES_DEFAULT,
        guard: CommitGuard = nullcontext,
    ) -> None:
        self.path = path  # updated by the code that renames the directory
        self.budget = Budget()
        self._other_threads = _OtherThreads()
        self._commit_count = 0
        self._guard = guard
        try:
            # `lmdb.open` would give the directory the files' mode, and only root could enter it.
            Path(path).mkdir(mode=0o700, exist_ok=True)
            self.env = lmdb.open(
                path,
                map_size=map_bytes,
                max_dbs=len(DATABASES),
                mode=0o600,
                sync=False,
                metasync=False,
                writemap=False,
                readahead=False,
                lib_version=LIB_VERSION,
            )
        except lmdb.MemoryError as error:
            raise _unmapped(path, map_bytes) from error
        except (OSError, lmdb.Error) as error:
            raise EngineError(f"LMDB in {path}: {error}") from error
        try:
            self.databases = tuple(self.env.open_db(name.encode()) for name in DATABASES)
        except lmdb.Error as error:
            self.env.close()
            raise EngineError(f"LMDB in {path}: {error}") from error
        self.map_bytes: int = self.env.info()["map_size"]
        self.page_bytes: int = self.env.stat()["psize"]
        self._copies: set[_LmdbCopy] = set()  # open copies keep the environment open
        self._is_open = True
        self._open_transaction()

    def set_budget(self, budget: Budget) -> None:
        self.budget = budget
        self.commit()  # the next transaction uses it

    def read(self) -> AbstractContextManager[EngineReader]:
        self._check_open()
        return _Reading(self._transaction)

    @contextmanager
    def read_committed(self) -> Iterator[EngineReader]:
        """Open a brief view of the last commit, in any thread. It may raise LMDB's errors.

        No page is reused while the view is open, so the file grows with each commit. Beside a busy
        event loop, a thread may need seconds for a chunk, which therefore ends after two commits.
        """
        late_count = self._commit_count + 2
        with self._other_threads.reading():
            self._check_open()
            with self.env.begin() as txn:
                yield LmdbTables(txn, self.databases, lambda: self._commit_count >= late_count)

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
        if self._transaction.written_bytes > min(_UNCOMMITTED_BYTES, self.map_bytes // 8):
            self.commit()

    def commit(self) -> None:
        """Commit, so that the writes survive this process (but not a power loss)."""
        self._commit_count += 1
        try:
            with self._guard(self._transaction.written_bytes):
                self._txn.commit()
        except lmdb.Error as error:
            raise self._failed(error) from error
        finally:
            self._open_transaction()

    def _open_transaction(self) -> None:
        try:
            if self.size_bytes() > self.map_bytes // 2 and not self._copies:
                self.map_bytes *= 2
                with self._other_threads.excluded():
                    self.env.set_mapsize(self.map_bytes)
            self._txn = self.env.begin(write=True)
            self._transaction = LmdbTables(self._txn, self.databases, self.budget.is_overdrawn)
        except lmdb.MemoryError as error:
            raise _unmapped(self.path, self.map_bytes) from error
        except lmdb.Error as error:
            raise EngineError(f"LMDB: {error}") from error

    def _failed(self, error: lmdb.Error) -> EngineError:
        """Convert an LMDB error, adding a hint if the disk is full: LMDB only reports EIO."""
        message = f"LMDB: {error}"
        path = self.path
        free_bytes = shutil.disk_usage(path).free
        if free_bytes < _LOW_SPACE_BYTES:
            message += f" (No space left on device: {free_bytes} bytes are free for {path})"
        return _converted(error, message)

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
                self._close_environment()

    def size_bytes(self) -> int:
        """Return the committed size of the data file, including pages that are free for reuse."""
        pages: int = self.env.info()["last_pgno"] + 1
        return pages * self.page_bytes

    def used_bytes(self) -> int:
        self._check_open()
        pages: int = _PAGES_WITHOUT_RECORDS + sum(
            each["branch_pages"] + each["leaf_pages"] + each["overflow_pages"]
            for each in map(self._txn.stat, self.databases)
        )
        return pages * self.page_bytes

    def long_key_pages(self) -> int:
        self._check_open()
        pages: int = self._txn.stat(self.databases[DATABASES.index("long")])["leaf_pages"]
        return pages

    def sync(self) -> None:
        """Make all writes durable. This is only needed before a clean close."""
        self.commit()
        try:
            self.env.sync(True)
        except lmdb.Error as error:
            raise EngineError(f"LMDB: {error}") from error

    def retire(self) -> None:
        """End all use of the engine. Then any thread may call `close`, which can be slow."""
        if self._is_open:
            self._txn.abort()
        self._is_open = False

    def close(self) -> None:
        self.retire()
        if not self._copies:
            self._close_environment()

    def _close_environment(self) -> None:
        with self._other_threads.excluded():
            self.env.close()

    def _check_open(self) -> None:
        if not self._is_open:
            raise EngineError("the engine is closed")


def check_copied(path: str, size_bytes: int) -> None:
    """Raise `EngineError` unless the data file at ``path`` has all the pages that it refers to.

    LMDB opens a truncated file without complaint, and crashes the process on reading a missing
    page.
    """
    try:
        with lmdb.open(
            path, subdir=False, readonly=True, lock=False, create=False, lib_version=LIB_VERSION
        ) as env:
            expected_bytes: int = (env.info()["last_pgno"] + 1) * env.stat()["psize"]
    except lmdb.Error as error:
        raise EngineError(f"LMDB in {path}: {error}") from error
    if expected_bytes != size_bytes:
        raise EngineError(f"LMDB in {path}: {size_bytes} bytes, not {expected_bytes}: truncated")
