"""Disk operations as plain values, and the generator protocol for running them.

All code that persists anything (WAL, identity, recovery, snapshots) is written as a *disk task*: a
generator that yields operations and is resumed with their results. A task never touches a file
itself, so the same code runs on a real disk (`os_disk`) and on a simulated one that can lose power
between any two operations. import-linter forbids `os` in the other modules.

A task yields a tuple of operations, which run in order as one submission (one hand-off to a disk
thread), and receives the list of their results. If an operation fails, the remaining ones are
skipped and `DiskError` is thrown into the task.
"""

import errno
from collections.abc import Callable, Generator, Sequence
from enum import IntEnum
from typing import BinaryIO, Final, Protocol

import msgspec

Handle = int  # an open file, valid only within this process

#: The process or the system has run out of file descriptors.
NO_DESCRIPTOR: Final = frozenset({errno.EMFILE, errno.ENFILE})


class DiskQueue(IntEnum):
    """The queue for a submission. Queues run concurrently; each runs its submissions in order."""

    WAL = 0  # latency-critical: log, identity, recovery
    BULK = 1  # slow: snapshots, and removal of obsolete files


class BlobSource(Protocol):
    """An object that writes its own content to a file, such as a copy of the storage engine."""

    def write_to(self, file: BinaryIO) -> None:
        """Write the content at the current position of ``file``, leaving it after the last byte.

        This runs in a disk thread. On the real disk, ``file`` is an unbuffered pipe, ``write`` is
        never partial, and ``fileno`` works so that a library can write directly. On the simulated
        disk, ``fileno`` raises `io.UnsupportedOperation`. Any exception becomes a `DiskError`.
        """
        ...


class BlobSink(Protocol):
    """An object that reads its own content from a file, such as an engine being restored."""

    def read_from(self, file: BinaryIO, size: int) -> None:
        """Read ``size`` bytes from the current position of ``file``, which may be shorter.

        The notes on `BlobSource.write_to` apply, except that ``file`` is a regular file.
        """
        ...


class Open(msgspec.Struct, frozen=True):
    """Open a file and return its `Handle`. ``create`` and ``exclusive`` are O_CREAT and O_EXCL.

    ``read_only`` needs no write permission. If file descriptors have run out, the operation waits
    for one, or fails if ``is_optional``.
    """

    path: str
    create: bool = False
    exclusive: bool = False
    read_only: bool = False
    is_optional: bool = False


class OpenUnnamed(msgspec.Struct, frozen=True):
    """Create a file that disappears when it is closed, even without a data directory."""


class Close(msgspec.Struct, frozen=True):
    """Close a file."""

    handle: Handle
    # Whether to drop the file from the page cache, where it would displace the store's pages.
    evicts: bool = False


class Pread(msgspec.Struct, frozen=True):
    """Read ``size`` bytes. The result is shorter only at the end of the file."""

    handle: Handle
    offset: int
    size: int


class Pwrite(msgspec.Struct, frozen=True):
    """Write all of ``chunks`` at ``offset``, without syncing."""

    handle: Handle
    offset: int
    chunks: Sequence[bytes]


class WriteFrom(msgspec.Struct, frozen=True):
    """Let ``source`` write at ``offset``, without syncing, and return the number of bytes."""

    handle: Handle
    offset: int
    source: BlobSource


class ReadInto(msgspec.Struct, frozen=True):
    """Let ``sink`` read ``size`` bytes at ``offset``."""

    handle: Handle
    offset: int
    size: int
    sink: BlobSink


class Allocate(msgspec.Struct, frozen=True):
    """Extend a file with zeros to ``size`` bytes and reserve the space. Never shrink it."""

    handle: Handle
    size: int


class Truncate(msgspec.Struct, frozen=True):
    """Truncate a file to ``size`` bytes."""

    handle: Handle
    size: int


class Fdatasync(msgspec.Struct, frozen=True):
    """Make all earlier writes to a file durable."""

    handle: Handle
    # How much of the start of the file to drop from the page cache afterward (see `Close.evicts`).
    evicted_bytes: int = 0


class Rename(msgspec.Struct, frozen=True):
    """Rename a file atomically. The new name is durable after `FsyncDir`."""

    source: str
    target: str


class Unlink(msgspec.Struct, frozen=True):
    """Remove a file, which must exist."""

    path: str


class Mkdir(msgspec.Struct, frozen=True):
    """Create a directory unless it exists."""

    path: str


class Listdir(msgspec.Struct, frozen=True):
    """Return sorted (name, size in bytes) pairs. Directories have size -1."""

    path: str


class FsyncDir(msgspec.Struct, frozen=True):
    """Make creations, renames and removals in a directory durable."""

    path: str


class FreeBytes(msgspec.Struct, frozen=True):
    """Return the free space, in bytes, on the file system of ``path``."""

    path: str


class Run(msgspec.Struct, frozen=True):
    """Call a function that manages the storage engine's files. Any exception is a `DiskError`."""

    function: Callable[[], None]


DiskOp = (
    Open
    | OpenUnnamed
    | Close
    | Pread
    | Pwrite
    | WriteFrom
    | ReadInto
    | Allocate
    | Truncate
    | Fdatasync
    | Rename
    | Unlink
    | Mkdir
    | Listdir
    | FsyncDir
    | FreeBytes
    | Run
)
DiskOps = tuple[DiskOp, ...]
DiskResult = int | bytes | list[tuple[str, int]] | None
#: The operations that do not look up a name in the data directory.
NAMELESS: Final = (
    OpenUnnamed, Close, Pread, Pwrite, WriteFrom, ReadInto, Allocate, Truncate, Fdatasync,
)  # fmt: skip

type DiskTask[T] = Generator[DiskOps, list[DiskResult], T]


class DiskError(Exception):
    """A failed disk operation. ``errno`` is None if a `BlobSource` or `BlobSink` raised."""

    def __init__(self, op: DiskOp, errno: int | None, reason: str) -> None:
        super().__init__(f"{type(op).__name__.lower()} failed: {reason} ({op!r:.200})")
        self.op = op
        self.errno = errno
        self.reason = reason


class Disk(Protocol):
    """An executor of operations: `os_disk.OsDisk` or the simulated disk."""

    def perform(self, ops: DiskOps) -> list[DiskResult]:
        """Run ``ops`` in order, blocking. Raise `DiskError` at the first failure."""
        ...


def run_task[T](disk: Disk, task: DiskTask[T]) -> T:
    """Run a task to completion on ``disk``, blocking, and return its result."""
    try:
        ops = next(task)
        while True:
            try:
                results = disk.perform(ops)
            except DiskError as error:
                ops = task.throw(error)
            else:
                ops = task.send(results)
    except StopIteration as stop:
        result: T = stop.value
        return result
