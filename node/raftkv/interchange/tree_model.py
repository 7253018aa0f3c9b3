"""The parsed form of a configuration file, and its conversion to keys and values.

Nested names are joined with slashes. Scalars are never converted to numbers or booleans, so `no`,
`1.10` and `007` are stored as written. A list becomes one value, in JSON.

    db: {port: 5432, hosts: [a, "7", 8]}    the file
    {"db": {"port": b"5432", "hosts": [b"a", "7", b"8"]}}    its tree
    db/port = 5432    db/hosts = ["a", "7", 8]    its keys
"""

import json
import re
from bisect import bisect_right
from collections.abc import Sequence
from typing import Final, NamedTuple

from raftkv.interchange.records import KEY_BYTES_MAX, FormatError, quoted

#: A `str` was written in quotes, and `bytes` were not. This only matters inside a list.
type Tree = str | bytes | list[Tree] | dict[str, Tree]

#: The limit of a file, which is held in memory.
FILE_BYTES_MAX: Final = 64 << 20
#: The limit of its keys and values, in which the names of the upper levels are repeated.
FLAT_BYTES_MAX: Final = 256 << 20
DEPTH_MAX: Final = 200
TOO_DEEP: Final = f"the data is nested more than {DEPTH_MAX} levels deep"

_JSON_LITERAL: Final = re.compile(
    rb"true|false|null|-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?"
)
_json_string: Final = json.JSONEncoder(ensure_ascii=False).encode


class Binary(bytes):
    """A value that YAML marks as `!!binary`."""

    __slots__ = ()


class Document(NamedTuple):
    """A file, or a part of one that follows a separator such as YAML's `---`."""

    tree: Tree
    line: int = 1  # where it starts


class ProfilesError(FormatError):
    """Two documents define a key, as the profiles of a Spring application do."""

    def __init__(self, key: bytes, first_line: int, second_line: int) -> None:
        super().__init__(
            f"{quoted(key)} is defined twice, in the documents that start at lines {first_line} and"
            f" {second_line}. If they are profiles, put each in its own file, and give each file"
            " its own --prefix. Otherwise, remove one of the definitions"
        )
        self.key = key


def flatten(documents: Sequence[Document]) -> dict[bytes, bytes]:
    """Return the keys and values that the documents define."""
    values: dict[bytes, bytes] = {}
    total_bytes = 0
    lines = [document.line for document in documents]  # the closures must not keep the trees alive
    starts: list[int] = []  # for each document so far, the position of its first key in `values`

    def duplicate(key: bytes) -> FormatError:
        first, second = bisect_right(starts, list(values).index(key)) - 1, len(starts) - 1
        if first != second:
            return ProfilesError(key, lines[first], lines[second])
        return FormatError(
            f"{quoted(key)} is defined twice, because a slash in a name means the same as nesting;"
            " remove or rename one of the two"
        )

    def add(mapping: dict[str, Tree], prefix: bytes, depth: int) -> None:
        nonlocal total_bytes
        if depth > DEPTH_MAX:
            raise FormatError(TOO_DEEP)
        for name, child in mapping.items():
            key = prefix + name.encode()
            if len(key) > KEY_BYTES_MAX:
                raise FormatError(f"key {quoted(key)} must have 1 to {KEY_BYTES_MAX} bytes")
            if isinstance(child, dict) and child:
                add(child, key + b"/", depth + 1)
                continue
            if key in values:
                raise duplicate(key)
            value = values[key] = _value_of(child, depth)
            total_bytes += len(key) + len(value)
            if total_bytes > FLAT_BYTES_MAX:
                raise FormatError("the keys and values add up to more than 256 MiB")

    for tree, line in documents:
        if not isinstance(tree, dict):
            where = f"line {line}: " if len(documents) > 1 else ""
            raise FormatError(f"{where}the top level must map names to values")
        starts.append(len(values))
        add(tree, b"", 1)
    return values


def _value_of(tree: Tree, depth: int) -> bytes:
    if isinstance(tree, bytes):
        return bytes(tree)
    return (tree if isinstance(tree, str) else _to_json(tree, depth + 1)).encode()


def _to_json(tree: Tree, depth: int) -> str:
    match tree:
        case Binary():
            raise FormatError("a list cannot contain !!binary values")
        case bytes():
            return tree.decode() if _JSON_LITERAL.fullmatch(tree) else _json_string(tree.decode())
        case list() | dict() if depth > DEPTH_MAX:
            raise FormatError(TOO_DEEP)
        case list():
            return f"[{', '.join([_to_json(each, depth + 1) for each in tree])}]"
        case dict():
            members = [f"{_json_string(n)}: {_to_json(v, depth + 1)}" for n, v in tree.items()]
            return f"{{{', '.join(members)}}}"
        case _:  # a string; also true, false and null, for which the JSON parser has no hook
            return _json_string(tree)
