"""Atomic, durable file replacement: write a temporary file, sync, rename, sync the directory."""

import errno
from collections.abc import Sequence
from typing import Final

from raftkv.storage.disk import (
    Allocate,
    Close,
    DiskError,
    DiskOps,
    DiskTask,
    Fdatasync,
    FsyncDir,
    Handle,
    Open,
    Pread,
    Pwrite,
    Rename,
    Truncate,
)
from raftkv.storage.layout import TEMPORARY_SUFFIX

# Bytes per copy and between syncs. Dirty pages count against the node's memory limit.
_COPIED_BYTES: Final = 1 << 20
_SYNC_BYTES: Final = 8 << 20


def replace_file(
    directory: str, name: str, chunks: Sequence[bytes], *, size_bytes: int = 0
) -> DiskTask[Handle]:
    """Atomically replace ``directory/name`` with ``chunks``, zero-padded to ``size_bytes``.

    A crash leaves either the old file or the new one, and at worst a temporary file. Return the new
    file, open and durable.
    """
    handle = yield from _open_temporary(directory, name)
    yield (
        Truncate(handle, 0),  # may be left over from a crash
        Allocate(handle, size_bytes),
        Pwrite(handle, 0, chunks),
        *_finish(handle, directory, name),
    )
    return handle


def replace_unless_full(directory: str, name: str, content: bytes) -> DiskTask[bool]:
    """Replace a small file and close it. Return False, instead of failing, if the disk is full."""
    handle, is_written = None, True
    try:
        handle = yield from _open_temporary(directory, name)
        yield (Truncate(handle, 0), Pwrite(handle, 0, [content]), *_finish(handle, directory, name))
    except DiskError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        is_written = False
    if handle is not None:
        yield (Close(handle),)
    return is_written


def rewrite_file(
    directory: str, name: str, old: Handle, kept_bytes: int, *, size_bytes: int
) -> DiskTask[Handle]:
    """Atomically replace the open file ``old`` with a copy of its first ``kept_bytes``."""
    handle = yield from _open_temporary(directory, name)
    yield (Truncate(handle, 0), Allocate(handle, size_bytes))
    for offset in range(0, kept_bytes, _COPIED_BYTES):
        (data,) = yield (Pread(old, offset, min(_COPIED_BYTES, kept_bytes - offset)),)
        assert isinstance(data, bytes)
        yield (Pwrite(handle, offset, [data]),)
        if (offset + _COPIED_BYTES) % _SYNC_BYTES == 0:
            yield (Fdatasync(handle),)
    yield _finish(handle, directory, name)
    return handle


def _open_temporary(directory: str, name: str) -> DiskTask[Handle]:
    (handle,) = yield (Open(f"{directory}/{name}{TEMPORARY_SUFFIX}", create=True),)
    assert isinstance(handle, int)
    return handle


def _finish(handle: Handle, directory: str, name: str) -> DiskOps:
    path = f"{directory}/{name}"
    return (Fdatasync(handle), Rename(path + TEMPORARY_SUFFIX, path), FsyncDir(directory))


def read_file(path: str, size_bytes: int) -> DiskTask[bytes]:
    """Return up to the first ``size_bytes`` of a file."""
    (handle,) = yield (Open(path, read_only=True),)
    assert isinstance(handle, int)
    content, _ = yield (Pread(handle, 0, size_bytes), Close(handle))
    assert isinstance(content, bytes)
    return content
