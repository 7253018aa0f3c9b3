"""Who owns the files that root creates in another user's directory.

The files are private, so a service that runs as the directory's owner could not open those of root.
"""

import logging
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

_LOG: Final = logging.getLogger(__name__)


def _foreign_owner(path: Path) -> tuple[int, int] | None:
    """If this process is root, return the other user and group that ``path`` is meant for.

    They are those of ``path``, or of its nearest parent if it is missing.
    """
    if os.geteuid() != 0:
        return None
    existing = _nearest_existing(path)
    try:
        status = existing.stat()
        directory = status if stat.S_ISDIR(status.st_mode) else existing.parent.stat()
    except OSError:  # the caller reports it when it uses the path
        return None
    is_shared = directory.st_mode & stat.S_ISVTX  # like /tmp, where anyone can claim a name
    return None if is_shared or status.st_uid == 0 else (status.st_uid, status.st_gid)


@contextmanager
def keeping_owner(path: Path) -> Iterator[None]:
    """Give what the block creates to the `_foreign_owner` of ``path``, even if the block fails.

    That is ``path`` with its missing parents, or if it is a directory already, its new entries.
    """
    path = Path(os.path.realpath(path))
    if (owner := _foreign_owner(path)) is None:
        yield
        return
    directory = _nearest_existing(path if path.is_dir() else path.parent)
    # The owner can replace any name with a link meanwhile, so only descriptors are trusted.
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        named = path.relative_to(directory).parts[:1]
        before = set() if named else _names_in(descriptor)
        try:
            yield
        finally:
            try:
                for name in named or _names_in(descriptor) - before:
                    _give(descriptor, name, owner)
            except OSError as error:
                _LOG.warning(
                    "Warning: cannot give %s to user %d: %s", path, owner[0], error.strerror
                )
    finally:
        os.close(descriptor)


def note_foreign_data(data: Path) -> None:
    """Warn if root is about to run a node there. A node creates files for as long as it runs."""
    if owner := _foreign_owner(data):
        _LOG.warning(
            "Warning: the directory for %s belongs to user %d, who cannot open the files that root"
            " creates there. Run this command as that user.",
            data,
            owner[0],
        )


def _names_in(directory: int) -> set[str]:
    return set(os.listdir(directory))


def _nearest_existing(path: Path) -> Path:
    return next((each for each in (path, *path.parents) if os.path.exists(each)), path)  # noqa: PTH110 - never raises


def _give(parent: int, name: str, owner: tuple[int, int]) -> None:
    """Change the owner of a file or tree of root's. Links are left alone."""
    with suppress(FileNotFoundError):
        if stat.S_ISLNK(os.stat(name, dir_fd=parent, follow_symlinks=False).st_mode):
            return
        descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
        try:
            status = os.fstat(descriptor)
            is_directory = stat.S_ISDIR(status.st_mode)
            for child in _names_in(descriptor) if is_directory else ():
                _give(descriptor, child, owner)
            is_plain_file = stat.S_ISREG(status.st_mode) and status.st_nlink == 1
            if status.st_uid == 0 and (is_directory or is_plain_file):
                os.fchown(descriptor, *owner)
        finally:
            os.close(descriptor)
