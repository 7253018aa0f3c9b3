"""Opening, rebuilding, replacing and cleanly closing a node's LMDB environment.

The store's directory contains:

    env/          the environment in use: data.mdb, lock.mdb
    env.new/      an environment being built by a rebuild, an install or a rewrite
    env.state     whether env/ can be trusted (`raftkv.kv.environment`)

Not syncing is safe for two reasons. A killed process leaves its writes in the page cache, in LMDB's
order (data pages, then the meta page). And after a power loss the environment is never read.
"""

import contextlib
import faulthandler
import os
import shutil
import tempfile
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from raftkv.files.disk_pacer import DiskPacer
from raftkv.files.fsync import sync_directory, sync_file
from raftkv.kv.copies import read_preamble
from raftkv.kv.engine import Engine, EngineError
from raftkv.kv.environment import (
    Circumstances,
    EnvironmentState,
    decode_state,
    encode_state,
    why_rebuild,
)
from raftkv.kv.records import FORMAT
from raftkv.lmdb_store.compat.format3 import upgrade
from raftkv.lmdb_store.engine import MAP_BYTES_DEFAULT, NAME, CommitGuard, LmdbEngine, check_copied
from raftkv.lmdb_store.page_cache import PageCache
from raftkv.lmdb_store.write_back import WriteBack

_DATA_FILE: Final = "data.mdb"
_OLD_DATA_FILE: Final = "format3.mdb"
_COPIED_BYTES: Final = 1 << 20  # per read
_NONCE_BYTES: Final = 32  # hexadecimal digits
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
# Timeout for removing two small files from a disk that may be hung.
_DISTRUST_SECONDS_MAX: Final = 2.0


class Files:
    """All file system access of `LmdbEngineFactory`, so that tests can crash between calls."""

    def __init__(self, wait_for_space: Callable[[int], None] = lambda _: None) -> None:
        self._wait_for_space = wait_for_space  # for so many more bytes of a copy

    def read(self, path: Path) -> bytes | None:
        """Return a file's content, or None if it cannot be read for any reason."""
        try:
            return path.read_bytes()
        except OSError:
            return None

    def make_directory(self, path: Path) -> None:
        path.mkdir(parents=True, exist_ok=True)

    def write(self, path: Path, data: bytes) -> None:
        """Write and sync a file. Its name is durable after `sync_directory`."""
        with path.open("wb") as file:
            file.write(data)
            file.flush()
            sync_file(file.fileno())

    def rename(self, source: Path, target: Path) -> None:
        """Rename atomically. The new name is durable after `sync_directory`."""
        source.rename(target)

    def remove(self, path: Path) -> None:
        path.unlink(missing_ok=True)

    def remove_tree(self, path: Path) -> None:
        if path.exists():
            shutil.rmtree(path)

    sync_directory = staticmethod(sync_directory)

    def copy_from(self, file: BinaryIO, size: int, target: Path) -> int:
        """Copy up to ``size`` bytes from ``file`` to a new file, and return the count."""
        left = size
        # Owner-only, like the files that LMDB creates.
        descriptor = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "wb", buffering=0) as copy:
            while left:
                self._wait_for_space(left)
                data = memoryview(file.read(min(left, _COPIED_BYTES)))
                if not data:
                    break
                left -= len(data)
                while data:
                    data = data[copy.write(data) :]
        return size - left

    def watch(self, path: Path, pacer: DiskPacer | None) -> WriteBack:
        return WriteBack(path, pacer)

    def boot_id(self) -> str:
        """Return the kernel's boot id or, if there is none, a random value that matches nothing."""
        try:
            return _BOOT_ID.read_text().strip()
        except OSError:
            return os.urandom(_NONCE_BYTES // 2).hex()

    def mount_nonce(self, path: Path) -> str:
        """Return the nonce in the file ``path``, creating it if necessary.

        The file's owner is checked, because other users may share the directory. If it can be
        neither trusted nor created, return a random nonce that matches nothing.
        """
        fresh = os.urandom(_NONCE_BYTES // 2).hex()
        try:
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        except OSError:
            return fresh
        with os.fdopen(descriptor, "r+b") as file:
            if os.fstat(descriptor).st_uid != os.geteuid():
                return fresh
            found = file.read(_NONCE_BYTES + 1)
            if len(found) == _NONCE_BYTES:
                return found.decode("ascii", "replace")
            # The file is new, was left incomplete by a crash, or holds a fault report.
            file.seek(0)
            file.truncate()
            file.write(fresh.encode())
        return fresh

    def invalidate_on_fault(self, path: Path) -> None:
        """Make a fatal signal overwrite the nonce in the file ``path``.

        LMDB maps its file into memory, so an unreadable page kills the process with SIGBUS, and a
        corrupt one may cause SIGSEGV or SIGABRT. The next process then finds a traceback instead of
        the nonce, and rebuilds the environment.
        """
        with contextlib.suppress(OSError):
            self._spoiled = path.open("r+b", buffering=0)
            faulthandler.enable(self._spoiled)


class LmdbEngineFactory:
    """The production `EngineFactory`, with one environment under ``path``.

    Args:
        path: A directory on the data volume, created if necessary.
        runtime_dir: A directory that does not outlive the data volume's mount, such as an emptyDir
            in a pod. Defaults to the system's temporary directory.
        force_rebuild: Discard the existing environment at the first `open`.
        map_bytes: See `LmdbEngine`.
        guard: See `CommitGuard`.
        catches_faults: Make the next process rebuild after a SIGSEGV or SIGBUS in this one. Only
            one factory per process may set this.
        page_cache: Warms and prefetches each engine, and limits the time of its work.
        files: The file system access, replaceable in tests.
    """

    def __init__(
        self,
        path: str,
        runtime_dir: str | None = None,
        *,
        force_rebuild: bool = False,
        map_bytes: int = MAP_BYTES_DEFAULT,
        guard: CommitGuard = contextlib.nullcontext,
        catches_faults: bool = False,
        page_cache: PageCache | None = None,
        files: Files | None = None,
    ) -> None:
        self._path = Path(path)
        self._environment = self._path / "env"
        self._new_environment = self._path / "env.new"
        self._state_file = self._path / "env.state"
        self._runtime_dir = Path(runtime_dir or tempfile.gettempdir())
        self._force_rebuild = force_rebuild
        self._open_engine = partial(LmdbEngine, map_bytes=map_bytes, guard=guard)
        self._catches_faults = catches_faults
        self._page_cache = page_cache
        self._pacer = None if page_cache is None else page_cache.pacer
        self._files = files or Files()
        self._engine: LmdbEngine | None = None
        self._write_back: WriteBack | None = None  # monitors the data file of ``_engine``
        self._install: LmdbEngineInstall | None = None
        self._rewrite: tuple[LmdbEngine, WriteBack] | None = None  # in env.new
        self._retired: LmdbEngine | None = None  # replaced by env.new, and still in env
        # Why the last `open` or `rebuild` returned an empty engine, or None if it reused one.
        self.rebuild_reason: str | None = None

    def open(self) -> LmdbEngine:
        if self._force_rebuild:
            self._force_rebuild = False
            return self._rebuild("a rebuild was requested")
        self._close()
        try:
            self._files.make_directory(self._path)
            fault = self._last_fault()
            if fault is not None:
                return self._rebuild(f"the previous process crashed while using it: {fault}")
            if reason := why_rebuild(self._recorded_state(), self._circumstances()):
                return self._rebuild(reason)
            # Left over from an interrupted install.
            self._files.remove_tree(self._new_environment)
            # Clear the clean flag before the first write. Reuse now depends on `Circumstances`.
            self._record(is_clean=False)
        except OSError as error:
            raise EngineError(f"the state machine in {self._path}: {error}") from error
        try:
            return self._open_environment(None)
        except EngineError as error:
            return self._rebuild(str(error))

    def rebuild(self, reason: str) -> LmdbEngine:
        return self._rebuild(reason)

    def start_install(self) -> LmdbEngineInstall:
        assert self._install is None, "an install is already in progress"
        self._install = LmdbEngineInstall(self)
        return self._install

    def fill_new_environment(self, file: BinaryIO, size: int) -> None:
        """Implement `EngineInstall.read_from`. It uses only env.new and may run in any thread."""
        record_format, left = read_preamble(file, size, NAME)
        self._files.remove_tree(self._new_environment)
        self._files.make_directory(self._new_environment)
        target = self._new_environment / (_DATA_FILE if record_format == FORMAT else _OLD_DATA_FILE)
        copied = self._files.copy_from(file, left, target)
        if copied < left:
            raise EngineError(f"the copy ends {left - copied} bytes early")
        check_copied(str(target), copied)
        # Validate the tables by opening them here, where that cannot block the event loop.
        engine = self._open_engine(str(self._new_environment))
        with contextlib.closing(engine):
            if record_format != FORMAT:
                upgrade(str(target), engine)
                engine.commit()
                self._files.remove(target)

    def end_install(self, *, is_finished: bool) -> LmdbEngine | None:
        """Implement `EngineInstall.finish`, or `EngineInstall.abort`, which returns None."""
        self._install = None
        try:
            if not is_finished:
                self._files.remove_tree(self._new_environment)
                return None
            self._close()
            self._remove_state()
            self._replace_environment()
        except OSError as error:
            raise EngineError(f"the state machine in {self._path}: {error}") from error
        return self._open_environment(self.rebuild_reason)

    def switch_to_install(self) -> LmdbEngine:
        """Implement `EngineInstall.switch`. The filled env.new is like a completed rewrite."""
        self._install = None
        self.open_rewrite()
        return self.finish_rewrite()

    def prepare_rewrite(self) -> None:
        self._files.remove_tree(self._new_environment)
        self._files.make_directory(self._new_environment)
        self._open_engine(str(self._new_environment)).close()

    def open_rewrite(self) -> LmdbEngine:
        engine = self._open_engine(str(self._new_environment))
        self._rewrite = engine, self._watch(self._new_environment)
        return engine

    def finish_rewrite(self) -> LmdbEngine:
        """Switch without touching a file. Until the clean-up, env/ holds an earlier commit."""
        assert self._rewrite is not None
        assert self._engine is not None
        assert self._write_back is not None
        self.check_written()
        self._write_back.close()
        self._retired = self._engine
        self._retired.retire()
        (self._engine, self._write_back), self._rewrite = self._rewrite, None
        self._engine.commit()
        if self._page_cache is not None:
            self._page_cache.replace(self._engine)
        return self._engine

    def abort_rewrite(self) -> None:
        if self._rewrite is not None:
            (engine, write_back), self._rewrite = self._rewrite, None
            write_back.close()
            engine.close()

    def clean_up_rewrite(self) -> None:
        if self._retired is None:
            self._files.remove_tree(self._new_environment)
            return
        assert self._engine is not None
        self._retired.close()
        self._retired = None
        state = self._recorded_state()
        self._remove_state()
        self._files.remove_tree(self._environment)
        self._files.rename(self._new_environment, self._environment)
        self._engine.path = str(self._environment)
        # Keep the recorded nonce. A new one would undo a `distrust` in another thread.
        if state is not None:
            inode = (self._environment / _DATA_FILE).stat().st_ino
            circumstances = msgspec.structs.replace(state.circumstances, inode=inode)
            self._write_state(msgspec.structs.replace(state, circumstances=circumstances))

    def check_written(self) -> None:
        error = None if self._write_back is None else self._write_back.error()
        if error is not None:
            raise EngineError(f"the disk failed to store writes to {self._path}: {error}")

    def distrust(self) -> None:
        """Remove the nonce and ``env.state``. Either removal is enough to force a rebuild.

        Neither is synced: only a power loss or an unmount could undo them, and both force a rebuild
        anyway. A file system that has become read-only must be unmounted before a node can start.
        """

        def remove() -> None:
            with contextlib.suppress(OSError):
                self._files.remove(self._nonce_file())
            with contextlib.suppress(OSError):
                self._files.remove(self._state_file)

        # A hung disk must not keep the process from exiting.
        thread = threading.Thread(target=remove, name="distrust", daemon=True)
        thread.start()
        thread.join(_DISTRUST_SECONDS_MAX)

    def close_clean(self, engine: Engine) -> None:
        assert engine is self._engine, "the engine belongs to another factory"
        self._engine.sync()
        try:
            if self._retired is not None:
                self.clean_up_rewrite()
            self._close()
            self._files.sync_directory(self._environment)
            self._record(is_clean=True)
        except OSError as error:
            raise EngineError(f"the state machine in {self._path}: {error}") from error

    def _rebuild(self, reason: str) -> LmdbEngine:
        """Build an empty environment. A crash leaves no env.state, so the rebuild restarts."""
        files = self._files
        self._close()
        try:
            files.make_directory(self._path)
            self._remove_state()
            files.remove_tree(self._new_environment)
            files.make_directory(self._new_environment)
            self._open_engine(str(self._new_environment)).close()
            self._replace_environment()
        except OSError as error:
            raise EngineError(f"the state machine in {self._path}: {error}") from error
        return self._open_environment(reason)

    def _remove_state(self) -> None:
        """Durably remove env.state first, so that a half-removed environment is never trusted."""
        self._files.remove(self._state_file)
        self._files.sync_directory(self._path)

    def _replace_environment(self) -> None:
        """Move the new environment into place and record its state."""
        self._files.remove_tree(self._environment)
        self._files.rename(self._new_environment, self._environment)
        # This also syncs the directory, which makes both renames durable.
        self._record(is_clean=False)

    def _open_environment(self, rebuild_reason: str | None) -> LmdbEngine:
        try:
            if self._catches_faults:
                self._files.invalidate_on_fault(self._nonce_file())
        except OSError as error:
            raise EngineError(f"the state machine in {self._path}: {error}") from error
        self._write_back = self._watch(self._environment)
        # Catch write-back errors that the previous process never saw.
        self.check_written()
        self._engine = self._open_engine(str(self._environment))
        if self._page_cache is not None:
            self._page_cache.attach(self._environment / _DATA_FILE, self._engine)
        self.rebuild_reason = rebuild_reason
        return self._engine

    def _watch(self, environment: Path) -> WriteBack:
        try:
            write_back = self._files.watch(environment / _DATA_FILE, self._pacer)
            write_back.start(on_error=self.distrust)
        except OSError as error:
            raise EngineError(f"the state machine in {self._path}: {error}") from error
        return write_back

    def _close(self) -> None:
        self.abort_rewrite()
        if self._retired is not None:
            self._retired.close()
            self._retired = None
        if self._write_back is not None:
            self._write_back.close()
            self._write_back = None
        if self._engine is not None:
            self._engine.close()
            self._engine = None

    def _recorded_state(self) -> EnvironmentState | None:
        data = self._files.read(self._state_file)
        return None if data is None else decode_state(data)

    def _circumstances(self) -> Circumstances | None:
        try:
            data_file = (self._environment / _DATA_FILE).stat()
        except FileNotFoundError:
            return None
        return Circumstances(
            boot_id=self._files.boot_id(),
            device=data_file.st_dev,
            inode=data_file.st_ino,
            mount_nonce=self._files.mount_nonce(self._nonce_file()),
        )

    def _nonce_file(self) -> Path:
        directory = self._path.stat()
        return self._runtime_dir / f"raftkv-mount-{directory.st_dev:x}-{directory.st_ino:x}"

    def _last_fault(self) -> str | None:
        """Return the first line of a report left by `Files.invalidate_on_fault`, if any."""
        found = self._files.read(self._nonce_file()) or b""
        return found.decode(errors="replace").split("\n")[0] if found.startswith(b"Fatal") else None

    def _record(self, *, is_clean: bool) -> None:
        circumstances = self._circumstances()
        assert circumstances is not None, "the environment must exist"
        self._write_state(EnvironmentState(FORMAT, is_clean, circumstances))

    def _write_state(self, state: EnvironmentState) -> None:
        """Replace env.state durably."""
        written = self._state_file.with_suffix(".state.new")
        self._files.write(written, encode_state(state))
        self._files.rename(written, self._state_file)
        self._files.sync_directory(self._path)


class LmdbEngineInstall:
    """An `EngineInstall` that builds the environment in env.new."""

    def __init__(self, factory: LmdbEngineFactory) -> None:
        self._factory = factory
        self._is_filled = False
        self._is_over = False

    def read_from(self, file: BinaryIO, size: int) -> None:
        assert not self._is_filled, "read_from may be called only once"
        assert not self._is_over, "the install has already ended"
        self._factory.fill_new_environment(file, size)
        self._is_filled = True

    def finish(self) -> LmdbEngine:
        self._end()
        engine = self._factory.end_install(is_finished=True)
        assert engine is not None
        return engine

    def switch(self) -> LmdbEngine:
        self._end()
        return self._factory.switch_to_install()

    def _end(self) -> None:
        assert self._is_filled, "nothing was installed"
        assert not self._is_over, "the install has already ended"
        self._is_over = True

    def abort(self) -> None:
        if not self._is_over:
            self._is_over = True
            self._factory.end_install(is_finished=False)
