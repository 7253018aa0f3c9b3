"""Backup storage in a directory. Avoids hard links, which Azure Files and blobfuse lack."""

import errno
import fcntl
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from shutil import copyfileobj
from typing import BinaryIO, Final

from raftkv.backup.errors import BackupError, OutageError
from raftkv.files.fsync import sync_directory, sync_file
from raftkv.files.ownership import keeping_owner

# The second pattern matches files left by earlier releases.
_TEMPORARY: Final = re.compile(r"\d{8}T[\d.]+Z-r.*\.(backup|json|changes)(\.part|#\d+)")
_GENERATED_CLUSTER_ID: Final = re.compile(r"[0-9a-f-]{32,36}")
# Directories in which file systems keep snapshots and recovered file fragments.
_IGNORED: Final = frozenset({"lost+found", ".snapshot", ".snapshots", ".zfs"})
_COPY_BYTES: Final = 1 << 20
# How a network file system reports that its server is away.
_OUTAGES: Final = (errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.EHOSTDOWN, errno.ENOTCONN)


class Folder:
    """The files under a directory, addressed by relative path."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def list(self) -> dict[str, int]:
        """Return the size of every file."""
        sizes = {}
        with self._errors():
            for file in self._walk():
                with suppress(FileNotFoundError, PermissionError):
                    sizes[str(file.relative_to(self._root))] = file.stat().st_size
        return sizes

    def open(self, path: str) -> BinaryIO:
        """Open a file for reading."""
        with self._errors():
            return (self._root / path).open("rb")

    def put(self, path: str, content: BinaryIO) -> None:
        """Create a file, atomically and durably."""
        file = self._root / path
        with self._errors():
            if not file.parent.is_dir():
                make_folder(file.parent)
                sync_directory(file.parent.parent)
            with temporary_file(file) as (temporary, target):
                copyfileobj(content, target, _COPY_BYTES)
                publish(target, temporary, file)

    def delete(self, paths: Sequence[str]) -> None:
        """Delete files, in order."""
        with self._errors():
            for path in paths:
                (self._root / path).unlink(missing_ok=True)

    def remove_leftovers(self) -> None:
        """Delete the temporary files of writers that were killed."""
        with self._errors():
            for file in self._walk():
                if _TEMPORARY.fullmatch(file.name):
                    with suppress(OSError), file.open("r+b") as handle:
                        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
                        file.unlink()

    def _walk(self) -> Iterator[Path]:
        def on_error(error: OSError) -> None:
            # Skipping a cluster's folder could make a restore pick older data.
            path = Path(error.filename)
            if path == self._root or _GENERATED_CLUSTER_ID.fullmatch(path.name):
                raise error

        for parent, directories, files in os.walk(self._root, onerror=on_error):
            directories[:] = [name for name in directories if name not in _IGNORED]
            yield from (Path(parent, name) for name in files)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            kind = OutageError if error.errno in _OUTAGES else BackupError
            raise kind(f"{error.filename or self._root}: {error.strerror}") from None


def make_folder(path: Path) -> None:
    """Create a directory and its parents, unless it exists."""
    with keeping_owner(path):
        path.mkdir(parents=True, exist_ok=True)


def private(path: str, flags: int) -> int:
    """Open a file that is not a link, creating it with mode 0600. An ``opener`` for `open`."""
    return os.open(path, flags | os.O_NOFOLLOW, 0o600)


@contextmanager
def temporary_file(file: Path) -> Iterator[tuple[Path, BinaryIO]]:
    """Open an empty private file next to ``file``, and delete it afterward unless it is published.

    Raises `BackupError` if another process is writing it, as when scheduled runs overlap.
    """
    path = file.with_name(f"{file.name}.part")
    while True:
        with open(path, "ab", opener=private) as target:
            try:
                fcntl.flock(target, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise BackupError(f"another backup to {file} is in progress") from None
            except OSError as error:
                if error.errno not in (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP):
                    raise
            try:
                is_ours = os.fstat(target.fileno()).st_ino == path.stat().st_ino
            except FileNotFoundError:
                is_ours = False
            if not is_ours:  # another process published it before we got the lock
                continue
            target.truncate(0)
            with suppress(OSError):  # it may be a leftover; SMB mounts have no modes
                os.fchmod(target.fileno(), 0o600)
            try:
                yield path, target
            finally:
                path.unlink(missing_ok=True)
            return


def publish(content: BinaryIO, temporary: Path, file: Path) -> None:
    """Give a temporary file its final name, durably."""
    content.flush()
    sync_file(content.fileno())
    with keeping_owner(file):
        temporary.replace(file)
    sync_directory(file.parent)
