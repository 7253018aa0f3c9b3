"""The real disk: runs operations on the files of one data directory.

Only this storage module and `kernel_sync` make system calls. `raftkv.server.driver` calls it from
threads, one submission at a time. Blocking system calls release the GIL, so the event loop keeps
running.

A failed operation is reported and never retried. After a failed fsync the kernel may have dropped
the dirty pages, so a second fsync would succeed without writing them (Rebello et al., 'Can
Applications Recover from fsync Failures?', ATC 2020).
"""

__lazy_modules__ = ["raftkv.storage.kernel_sync"]

import errno
import fcntl
import io
import os
import sys
import tempfile
from collections.abc import Callable, Sequence
from itertools import islice
from pathlib import Path
from typing import BinaryIO

from raftkv.files.disk_pacer import DiskPacer, WholeFile
from raftkv.files.fsync import sync_data, sync_directory
from raftkv.storage.disk import (
    NO_DESCRIPTOR,
    Allocate,
    Close,
    DiskError,
    DiskOp,
    DiskOps,
    DiskResult,
    Fdatasync,
    FreeBytes,
    FsyncDir,
    Handle,
    Listdir,
    Mkdir,
    Open,
    OpenUnnamed,
    Pread,
    Pwrite,
    ReadInto,
    Rename,
    Run,
    Truncate,
    Unlink,
    WriteFrom,
)
from raftkv.storage.errors import DirectoryLockedError, DirectoryUnusableError
from raftkv.storage.kernel_sync import KernelSync, open_kernel_sync
from raftkv.storage.layout import LOCK, refuse_foreign

# Only the node's own user may access the data.
_FILE_MODE = 0o600
_DIRECTORY_MODE = 0o700
# IOV_MAX on Linux: the number of buffers per system call.
_BUFFERS_MAX = 1024


class OsDisk:
    """The files below ``root``. Handles are file descriptors."""

    def __init__(
        self,
        root: str,
        pause: Callable[[DiskError], None] | None = None,
        pacer: DiskPacer | None = None,
    ) -> None:
        """Use ``pause`` to wait between attempts when file descriptors have run out.

        It receives the last error. Without it, the operation fails immediately. ``pacer`` makes
        reads and blobs yield to the log.
        """
        self._root = Path(root)
        self._pause = pause
        self._pacer = pacer or DiskPacer()
        self._copy = _copy_unpaced if pacer is None else pacer.copy
        self._lock_fd: int | None = None

    def lock(self) -> None:
        """Create the directory if necessary, and lock it until `close`.

        Raise a `StorageError` if it is foreign, locked or unusable. A foreign directory is not
        modified.
        """
        root = str(self._root)
        try:
            self._root.mkdir(mode=_DIRECTORY_MODE, parents=True, exist_ok=True)
            refuse_foreign(os.listdir(root))  # noqa: PTH208 - names, not paths
            fd = os.open(self._root / LOCK, os.O_RDWR | os.O_CREAT, _FILE_MODE)
        except FileExistsError:
            raise DirectoryUnusableError(root, "it is not a directory") from None
        except OSError as error:
            raise DirectoryUnusableError(root, os.strerror(error.errno or 0)) from None
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(fd)
            if error.errno in (errno.EWOULDBLOCK, errno.EACCES):
                raise DirectoryLockedError(root) from None
            raise DirectoryUnusableError(root, os.strerror(error.errno or 0)) from None
        self._lock_fd = fd

    def close(self) -> None:
        """Release the lock. Open handles stay open until the process exits."""
        if self._lock_fd is not None:
            os.close(self._lock_fd)
            self._lock_fd = None

    def kernel_sync(self) -> KernelSync | None:
        """Return an asynchronous fdatasync for the locked directory, or None if unsupported."""
        return None if self._lock_fd is None else open_kernel_sync(self._lock_fd)

    def perform(self, ops: DiskOps) -> list[DiskResult]:
        """Run ``ops`` in order, blocking. Raise `DiskError` at the first failure."""
        results: list[DiskResult] = []
        for op in ops:
            while True:
                try:
                    results.append(self._perform_one(op))
                except OSError as error:
                    failure = DiskError(op, error.errno, error.strerror or str(error))
                    if self._pause is None or not _waits_for_descriptor(failure):
                        raise failure from error
                    self._pause(failure)  # the operation had no effect, so a retry is safe
                except Exception as error:
                    # Report failures of the engine's code. Any other exception is a bug.
                    if not isinstance(op, WriteFrom | ReadInto | Run):
                        raise
                    raise DiskError(op, None, f"{type(error).__name__}: {error}") from error
                else:
                    break
        return results

    def _perform_one(self, op: DiskOp) -> DiskResult:  # noqa: C901, PLR0912 - one arm per operation
        match op:
            case Pwrite():
                _write_all(op.handle, op.offset, op.chunks)
            case Fdatasync(handle, evicted_bytes):
                sync_data(handle)
                if sys.platform == "linux" and evicted_bytes:
                    os.posix_fadvise(handle, 0, evicted_bytes, os.POSIX_FADV_DONTNEED)
            case Pread(handle, offset, size):
                with self._pacer.step():
                    return _read_all(handle, offset, size)
            case WriteFrom(handle, offset, source):
                return self._copy(source.write_to, handle, offset)
            case ReadInto(handle, offset, size, sink):
                with self._pacer.step(), io.FileIO(handle, "rb", closefd=False) as file:
                    file.seek(offset)
                    sink.read_from(file, size)
            case Open(path, create, exclusive, read_only):
                flags = os.O_RDONLY if read_only else os.O_RDWR
                flags |= os.O_CREAT * create | os.O_EXCL * exclusive
                return os.open(self._root / path, flags, _FILE_MODE)
            case OpenUnnamed():
                try:  # the volume is sized for a snapshot, and a container may have nothing else
                    return _open_unnamed(self._root)
                except OSError:
                    return _open_unnamed(None)
            case Close(handle, evicts):
                if sys.platform == "linux" and evicts:
                    os.posix_fadvise(handle, 0, 0, os.POSIX_FADV_DONTNEED)
                os.close(handle)
            case Allocate(handle, size):
                # Reserve the blocks, so that a full disk fails here and not in a later write. They
                # remain marked as unwritten; see `wal.ZERO_AHEAD_BYTES`.
                if size > os.fstat(handle).st_size:
                    _allocate(handle, size)
            case Truncate(handle, size):
                os.ftruncate(handle, size)
            case Rename(source, target):
                (self._root / source).rename(self._root / target)
            case Unlink(path):
                (self._root / path).unlink()
            case Mkdir(path):
                (self._root / path).mkdir(mode=_DIRECTORY_MODE, exist_ok=True)
            case Listdir(path):
                return _list(self._root / path)
            case FsyncDir(path):
                sync_directory(self._root / path)
            case Run(function):
                function()
            case FreeBytes(path):
                usage = os.statvfs(self._root / path)
                return usage.f_bavail * usage.f_frsize
        return None


def _waits_for_descriptor(failure: DiskError) -> bool:
    if failure.errno not in NO_DESCRIPTOR:
        return False
    op = failure.op
    return isinstance(op, Listdir | FsyncDir) or (isinstance(op, Open) and not op.is_optional)


def _copy_unpaced(write_to: Callable[[BinaryIO], None], handle: Handle, offset: int) -> int:
    """Like `DiskPacer.copy`, but without waiting for the disk after each step."""
    with WholeFile(handle, "r+b", closefd=False) as file:
        file.seek(offset)
        write_to(file)
        return file.tell() - offset


def _open_unnamed(directory: Path | None) -> Handle:
    with tempfile.TemporaryFile(dir=directory) as file:
        return os.dup(file.fileno())


def _allocate(handle: Handle, size_bytes: int) -> None:
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(handle, 0, size_bytes)
    else:  # macOS, whose file system copies on write, and so cannot reserve blocks
        os.ftruncate(handle, size_bytes)


def _write_all(handle: Handle, offset: int, chunks: Sequence[bytes]) -> None:
    """Write all chunks, continuing after partial writes (caused by a signal or a full disk)."""
    if len(chunks) <= _BUFFERS_MAX and os.pwritev(handle, chunks, offset) == sum(map(len, chunks)):
        return
    # Slow path: start over, because writing the same bytes twice is harmless.
    remaining = [memoryview(chunk) for chunk in chunks if chunk]
    while remaining:
        written = os.pwritev(handle, list(islice(remaining, _BUFFERS_MAX)), offset)
        offset += written
        while written:
            part = min(written, len(remaining[0]))
            written -= part
            remaining[0] = remaining[0][part:]
            if not remaining[0]:
                del remaining[0]


def _read_all(handle: Handle, offset: int, size: int) -> bytes:
    parts: list[bytes] = []
    while size > 0:
        part = os.pread(handle, size, offset)
        if not part:
            break
        parts.append(part)
        offset += len(part)
        size -= len(part)
    return parts[0] if len(parts) == 1 else b"".join(parts)


def _list(path: Path) -> list[tuple[str, int]]:
    with os.scandir(path) as entries:
        return sorted(
            (entry.name, -1 if entry.is_dir(follow_symlinks=False) else entry.stat().st_size)
            for entry in entries
        )
