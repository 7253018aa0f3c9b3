"""Folders as input and output.

In the dir format, each file's path is a key, and its exact content is the value. A folder can also
hold YAML and JSON trees: `port: 80` in `prod/web.yaml` is the key `prod/web/port`.
"""

import os
import re
from collections.abc import Iterator
from functools import partial
from itertools import starmap
from pathlib import Path
from typing import Final

from raftkv.interchange.patterns import GitIgnore, Patterns, Prefixes
from raftkv.interchange.records import (
    VALUE_BYTES_MAX,
    Format,
    FormatError,
    Record,
    SkippedFile,
    Source,
    format_of_name,
    is_folder_marker,
    quoted,
)
from raftkv.interchange.tree_model import FLAT_BYTES_MAX
from raftkv.interchange.trees import read_tree

_TREE_FORMATS: Final = (Format.YAML, Format.JSON)
_INTERNAL: Final = frozenset({".git", ".gitkeep", ".hg", ".svn", ".ds_store"})
_STRAY: Final = {
    "an editor's temporary file": re.compile(r".*~|.*\.sw[po]|\..*\.sw[a-p]|#.*#|\.#.*"),
    "a placeholder": re.compile(r"\.(keep|keepme|empty|placeholder)"),
    "version control": re.compile(r"\.(gitignore|gitattributes|gitmodules|hgignore)"),
    "a file manager's data": re.compile(r"(?i)thumbs\.db|desktop\.ini|__macosx|\._.+"),
}


def _is_internal(name: str) -> bool:
    # Kubernetes keeps the real files of a mounted ConfigMap in `..data` and `..TIMESTAMP`.
    return name.lower() in _INTERNAL or name.startswith("..")


def open_folder(
    root: Path, file_format: Format, exclude: Patterns, included: tuple[str, ...] = ()
) -> Source:
    """Open the files under ``root``: as values, or as trees if the format is YAML or JSON.

    Stray files and those that git ignores are skipped, unless their path starts with one of
    ``included``.
    """
    has_trees = file_format in _TREE_FORMATS
    if not has_trees and file_format is not Format.DIR:
        raise FormatError(f"the {file_format} format requires a file")
    names, skipped = _list_files(root, exclude, Prefixes(included), has_trees=has_trees)
    including = partial(open_folder, root, file_format, exclude)
    if not has_trees:
        return Source(Format.DIR, partial(_read_files, root, names), tuple(skipped), including)
    values = _read_trees(root, names)
    return Source(file_format, lambda: starmap(Record, values.items()), tuple(skipped), including)


def _list_files(
    root: Path, exclude: Patterns, included: Prefixes[str], *, has_trees: bool
) -> tuple[list[str], list[SkippedFile]]:
    """Return the files to read and those to skip. A symbolic link must stay inside the folder."""
    root = root.resolve()
    names: list[str] = []
    skipped: list[SkippedFile] = []
    pending = [(root, GitIgnore.above(root))]
    while pending:
        folder, outer_rules = pending.pop()
        ignored = outer_rules.within(folder)
        for path in sorted(folder.iterdir()):
            if _is_internal(path.name):
                continue
            is_folder = path.is_dir() and not path.is_symlink()
            is_tree = has_trees and not is_folder and format_of_name(path) in _TREE_FORMATS
            name = path.relative_to(root).as_posix() + ("/" if is_folder else "")
            key = _tree_prefix(name) if is_tree else os.fsencode(name)
            is_readable = is_folder or is_tree or not has_trees
            if exclude.matches(name):
                skipped.append(SkippedFile(name, "--exclude", key))
            elif not included.matches(name) and (reason := _why_ignored(path, ignored)):
                skipped.append(SkippedFile(name, reason, key, is_ignored=is_readable))
            elif not is_readable:
                skipped.append(SkippedFile(name, "not YAML or JSON", key))
            elif is_folder:
                pending.append((path, ignored))
            elif not path.is_file():
                raise FormatError(f"{name} is not a regular file")
            elif not path.resolve().is_relative_to(root):
                raise FormatError(f"{name} is a link to a file outside the folder")
            else:
                names.append(name)
    return names, skipped


def _why_ignored(path: Path, rules: GitIgnore) -> str | None:
    if rules.matches(path, is_folder=path.is_dir() and not path.is_symlink()):
        return "ignored by git"
    return next((why for why, regex in _STRAY.items() if regex.fullmatch(path.name)), None)


def _read_files(root: Path, names: list[str]) -> Iterator[Record]:
    for name in names:
        with (root / name).open("rb") as file:
            yield Record(os.fsencode(name), file.read(VALUE_BYTES_MAX + 1))


def _read_trees(root: Path, names: list[str]) -> dict[bytes, bytes]:
    values: dict[bytes, bytes] = {}
    defined_in: dict[bytes, str] = {}
    total_bytes = 0
    for name in names:
        path, prefix = root / name, _tree_prefix(name)
        try:
            with path.open("rb") as file:
                is_json5 = path.suffix.lower() == ".json5"
                tree = read_tree(file, format_of_name(path) or Format.YAML, is_json5=is_json5)
        except FormatError as error:
            raise FormatError(f"{name}: {error}") from None
        for key, value in tree.items():
            if (other := defined_in.setdefault(prefix + key, name)) != name:
                raise FormatError(f"{name}: {quoted(prefix + key)} is also defined in {other}")
            values[prefix + key] = value
            total_bytes += len(prefix) + len(key) + len(value)
        if total_bytes > FLAT_BYTES_MAX:
            raise FormatError("the keys and values add up to more than 256 MiB")
    return values


def _tree_prefix(name: str) -> bytes:
    return os.fsencode(name.rpartition(".")[0]) + b"/"


class FolderWriter:
    """Writes files into a folder that must be empty, so that there are no links to follow."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def add(self, record: Record) -> None:
        if is_folder_marker(record):
            return
        names = os.fsdecode(record.key).split("/")
        for name in names:
            if name in ("", ".") or "\0" in name or _is_internal(name):
                raise FormatError(
                    f"key {quoted(record.key)} is not a safe path (segment {name!r});"
                    " choose another prefix or format"
                )
        path = self._root.joinpath(*names)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        except FileExistsError, NotADirectoryError:
            raise FormatError(
                f"the path of key {quoted(record.key)} collides with the file of another key;"
                " choose another format"
            ) from None
        with os.fdopen(descriptor, "wb") as file:
            file.write(record.value)

    def finish(self) -> None:
        pass
