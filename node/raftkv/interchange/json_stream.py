"""Reads the entries of a JSON list of any length, in constant memory.

`ijson.items` is not used, because it builds the path of every value: for deeply nested input, that
takes quadratic time and memory.
"""

from collections.abc import Iterator
from typing import Any, BinaryIO, Final

import ijson
from ijson.common import JSONError

from raftkv.interchange.records import VALUE_BYTES_MAX, FormatError

Fields = dict[str, object]
_Events = Iterator[tuple[str, Any]]

# JSON needs six bytes to escape a control character.
_ENTRY_BYTES_MAX: Final = 6 * VALUE_BYTES_MAX + (1 << 20)
_FIELDS_MAX: Final = 1000
_CHUNK_BYTES: Final = 256 << 10
_NESTING: Final = {"start_map": 1, "start_array": 1, "end_map": -1, "end_array": -1}


def is_blank_or_comment(line: bytes) -> bool:
    return line.isspace() or line.lstrip().startswith((b"#", b"//"))


def rewind(file: BinaryIO) -> None:
    """Seek to the first line that is not blank or a comment."""
    position = file.seek(0)
    while is_blank_or_comment(file.readline(4096)):
        position = file.tell()
    file.seek(position)


class _LimitedReader:
    """Stops the parser before a single entry can fill the memory."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.entry_bytes = 0

    def read(self, size: int) -> bytes:
        self.entry_bytes += size
        if self.entry_bytes > _ENTRY_BYTES_MAX:
            raise FormatError("the entry is too large; a value can have 16 MiB")
        return self._file.read(size)


def read_entries(file: BinaryIO, list_name: str | None, top: Fields) -> Iterator[Fields]:
    """Yield the objects in a list: the field ``list_name`` of the file's object, or the whole file.

    The object's fields are added to ``top`` as they are passed. Lists appear as empty, and so do
    objects inside an entry.
    """
    rewind(file)
    reader = _LimitedReader(file)
    events: _Events = ijson.basic_parse(reader, buf_size=_CHUNK_BYTES)
    number = 1
    try:
        kind, _ = next(events)
        if list_name is None:
            entries = _entries(events)
        else:
            entries = _named_entries(events, list_name, top) if kind == "start_map" else iter(())
        for entry in entries:
            yield entry
            number, reader.entry_bytes = number + 1, 0
        for _ in events:  # raises if anything follows the document
            pass
    except (JSONError, ValueError, ArithmeticError) as error:
        reason = str(error).partition("\n")[0]  # the other lines quote the data
        raise FormatError(f"entry {number}: {reason}") from None


def _named_entries(events: _Events, list_name: str, top: Fields) -> Iterator[Fields]:
    for name in _names(events):
        kind, value = next(events)
        if kind == "start_array" and name == list_name:
            top[name] = []
            yield from _entries(events)
        else:
            top[name] = _fields(events) if kind == "start_map" else _value(events, kind, value)


def _entries(events: _Events) -> Iterator[Fields]:
    while (kind := next(events)[0]) != "end_array":
        if kind != "start_map":
            raise FormatError("expected an object")
        yield _fields(events)


def _fields(events: _Events) -> Fields:
    return {name: _value(events, *next(events)) for name in _names(events)}


def _names(events: _Events) -> Iterator[str]:
    for _ in range(_FIELDS_MAX):
        kind, name = next(events)
        if kind == "end_map":
            return
        yield name
    raise FormatError("the object has too many fields")


def _value(events: _Events, kind: str, value: object) -> object:
    """Return a scalar, or skip the contents of a list or an object."""
    depth = _NESTING.get(kind, 0)
    if not depth:
        return value
    while depth:
        depth += _NESTING.get(next(events)[0], 0)
    return {} if kind == "start_map" else []
