"""Formats with one record per key, read and written in constant memory: RaftKV, Consul and etcd."""

import base64
from collections.abc import Callable, Iterator
from functools import partial
from typing import Annotated, Any, BinaryIO, Final, Literal

import ijson
import msgspec
from ijson.common import JSONError

from raftkv.client.wire import bytes_fields
from raftkv.interchange.records import (
    KEY_BYTES_MAX,
    VALUE_BYTES_MAX,
    Format,
    FormatError,
    Record,
    require_text,
)

_FORMAT_NAME: Final = "raftkv-export"
_VERSION: Final = 1
# JSON needs six bytes to escape a control character.
_LINE_BYTES_MAX: Final = 6 * (KEY_BYTES_MAX + VALUE_BYTES_MAX) + 8192


class _Line(msgspec.Struct):
    """A line of the raftkv format: the header, an item as in the HTTP API, or the trailer."""

    key: str | None = None
    key_encoding: Literal["utf-8", "base64"] = "utf-8"
    value: str | None = None
    value_encoding: Literal["utf-8", "base64"] = "utf-8"
    lease: str = "0"
    ttl_seconds: Annotated[float, msgspec.Meta(gt=0)] | None = None
    format: str | None = None
    version: int = 0
    count: int | None = None

    def record(self) -> Record:
        if self.key is None or self.value is None:
            raise ValueError('expected "key" and "value"')
        key = _decode(self.key, self.key_encoding)
        value = _decode(self.value, self.value_encoding)
        return Record(key, value, self.lease != "0", self.ttl_seconds)


class _ConsulEntry(msgspec.Struct):
    key: str
    value: bytes | None  # msgspec decodes base64
    flags: int = 0


class _EtcdEntry(msgspec.Struct):
    key: bytes
    value: bytes = b""  # etcd omits empty values
    lease: int | str = 0


def _decode(text: str, encoding: str) -> bytes:
    return base64.b64decode(text, validate=True) if encoding == "base64" else text.encode()


def _is_blank_or_comment(line: bytes) -> bool:
    return line.isspace() or line.lstrip().startswith((b"#", b"//"))


def _rewind(file: BinaryIO) -> None:
    """Seek to the first line that is not blank or a comment."""
    position = file.seek(0)
    while _is_blank_or_comment(file.readline(4096)):
        position = file.tell()
    file.seek(position)


def read_raftkv(file: BinaryIO) -> Iterator[Record]:
    """Read the raftkv format. A file that has the header must also have the trailer."""
    decoder = msgspec.json.Decoder(_Line)
    count, needs_trailer = 0, False
    for number, text in enumerate(iter(partial(file.readline, _LINE_BYTES_MAX), b""), start=1):
        if _is_blank_or_comment(text):
            continue
        try:
            line = decoder.decode(text)
            record = line.record() if line.format is None and line.count is None else None
        except ValueError as error:
            raise FormatError(f"line {number}: {error}") from None
        if record is not None:
            count += 1
            yield record
        elif line.count is not None:
            if line.count != count:
                raise FormatError(f"line {number}: expected {line.count} keys, found {count}")
            needs_trailer = False
        elif needs_trailer:
            raise FormatError(f"line {number}: the preceding export is truncated")
        elif (line.format, line.version) != (_FORMAT_NAME, _VERSION):
            raise FormatError(f"line {number}: unsupported {line.format!r} version {line.version}")
        else:
            count, needs_trailer = 0, True
    if needs_trailer:
        raise FormatError(f"the export is truncated after {count} keys")


def read_listing(file: BinaryIO) -> Iterator[Record]:
    """Read the output of `raftkv ls -o json`."""
    return _read_array(file, "items.item", lambda entry: msgspec.convert(entry, _Line).record())


def read_consul(file: BinaryIO) -> Iterator[Record]:
    """Read the output of `consul kv export`, or of Consul's `GET /v1/kv/?recurse`."""

    def convert(fields: object) -> Record:
        if isinstance(fields, dict):
            fields = {name.lower(): value for name, value in fields.items()}
        entry = msgspec.convert(fields, _ConsulEntry)
        return Record(entry.key.encode(), entry.value or b"", flags=entry.flags)

    _rewind(file)
    if not file.read(4096).lstrip().startswith(b"["):
        raise FormatError("expected the JSON array that `consul kv export` writes")
    return _read_array(file, "item", convert)


def read_etcd(file: BinaryIO) -> Iterator[Record]:
    """Read the output of `etcdctl get -w json`, rejecting a partial result."""

    def convert(fields: object) -> Record:
        entry = msgspec.convert(fields, _EtcdEntry)
        return Record(entry.key, entry.value, is_leased=entry.lease not in (0, "0"))

    if not any(_read_array(file, "header", lambda _: True)):
        raise FormatError("expected the JSON object that `etcdctl get -w json` writes")
    count = 0
    for record in _read_array(file, "kvs.item", convert):
        count += 1
        yield record
    for total in _read_array(file, "count", int):
        if total > count:
            raise FormatError(f"only {count} of {total} keys are present; export without --limit")


def _read_array(file: BinaryIO, path: str, convert: Callable[[Any], Any]) -> Iterator[Any]:
    """Convert each JSON value at the ijson ``path``, scanning from the start of the file."""
    _rewind(file)
    number = 1
    try:
        for value in ijson.items(file, path):
            yield convert(value)
            number += 1
    except (JSONError, ValueError, TypeError) as error:
        reason = str(error).partition("\n")[0]  # the other lines quote the data
        raise FormatError(f"entry {number}: {reason}") from None


class DumpWriter:
    """Writes one of the dump formats, one record per line."""

    def __init__(
        self, write: Callable[[bytes], object], file_format: Format, revision: int
    ) -> None:
        self._write = write
        self._format = file_format
        self._count = 0
        if file_format is Format.RAFTKV:
            header = {"format": _FORMAT_NAME, "version": _VERSION, "revision": revision}
            write(msgspec.json.encode(header))
        elif file_format is Format.CONSUL:
            write(b"[")
        else:
            write(b'{"header":{"revision":%d},"kvs":[' % revision)

    def add(self, record: Record) -> None:
        fields: dict[str, object]
        if self._format is Format.RAFTKV:
            fields = {**bytes_fields("key", record.key), **bytes_fields("value", record.value)}
            if record.ttl_seconds is not None:
                fields["ttl_seconds"] = record.ttl_seconds
            elif record.is_leased:
                fields["lease"] = "unknown"
        elif self._format is Format.CONSUL:
            key = require_text(record.key, record.key, self._format)
            fields = {"key": key, "flags": 0, "value": record.value}
        else:
            fields = {"key": record.key, "value": record.value}
        separator = b",\n" if self._count and self._format is not Format.RAFTKV else b"\n"
        self._write(separator + msgspec.json.encode(fields))
        self._count += 1

    def finish(self) -> None:
        if self._format is Format.RAFTKV:
            self._write(b'\n{"count":%d}\n' % self._count)
        elif self._format is Format.CONSUL:
            self._write(b"\n]\n")
        else:
            self._write(b'\n],"count":%d}\n' % self._count)
