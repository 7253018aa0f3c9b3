"""Making files durable on Linux and macOS, for the log, the store and backups.

On macOS, `fsync` leaves the data in the drive's cache, where a power loss destroys it. Only
`F_FULLFSYNC` flushes that cache.
"""

import errno
import fcntl
import os
from pathlib import Path
from typing import Final

# What a file system without `F_FULLFSYNC` returns, such as a network share.
_UNSUPPORTED: Final = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY})


def sync_file(descriptor: int) -> None:
    """Make a file's content and metadata durable."""
    if (full_sync := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        try:
            fcntl.fcntl(descriptor, full_sync)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise  # another attempt might succeed although the data is lost
        else:
            return
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Make a file's content and size durable. Where possible, this skips its timestamps."""
    if hasattr(os, "fdatasync") and not hasattr(fcntl, "F_FULLFSYNC"):
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


def sync_directory(path: Path) -> None:
    """Flush the directory ``path`` so that file creations, renames and removals are durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)
