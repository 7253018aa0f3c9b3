"""The dir format: each file's path is a key, and its exact content is the value."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftkv.interchange.records import VALUE_BYTES_MAX, FormatError, Record, quoted

_IGNORED: Final = frozenset({".git", ".gitkeep", ".hg", ".svn", ".ds_store"})


def _is_ignored(name: str) -> bool:
    # Kubernetes keeps the real files of a mounted ConfigMap in `..data` and `..TIMESTAMP`.
    return name.lower() in _IGNORED or name.startswith("..")


def read_folder(root: Path) -> Iterator[Record]:
    """Read all files under ``root``. A symbolic link must lead to a file inside it."""
    real_root = root.resolve()
    pending = [root]
    while pending:
        for path in sorted(pending.pop().iterdir()):
            if _is_ignored(path.name):
                continue
            name = path.relative_to(root).as_posix()
            if path.is_dir() and not path.is_symlink():
                pending.append(path)
            elif not path.is_file():
                raise FormatError(f"{name} is not a regular file")
            elif not path.resolve().is_relative_to(real_root):
                raise FormatError(f"{name} is a link to a file outside the folder")
            else:
                with path.open("rb") as file:
                    yield Record(os.fsencode(name), file.read(VALUE_BYTES_MAX + 1))


class FolderWriter:
    """Writes files into a folder that must be empty, so that there are no links to follow."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def add(self, record: Record) -> None:
        names = os.fsdecode(record.key).split("/")
        for name in names:
            if name in ("", ".") or "\0" in name or _is_ignored(name):
                raise FormatError(
                    f"key {quoted(record.key)} is not a safe path (segment {name!r});"
                    " choose another prefix or format"
                )
        path = self._root.joinpath(*names)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        except (FileExistsError, NotADirectoryError):
            raise FormatError(
                f"the path of key {quoted(record.key)} collides with the file of another key;"
                " choose another format"
            ) from None
        with os.fdopen(descriptor, "wb") as file:
            file.write(record.value)

    def finish(self) -> None:
        pass
