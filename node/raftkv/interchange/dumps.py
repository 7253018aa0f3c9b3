"""Formats with one record per key, read and written in constant memory: RaftKV, Consul and etcd."""

import base64
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Annotated, BinaryIO, Final, Literal

import msgspec

from raftkv.client.protocol.wire import bytes_fields
from raftkv.interchange.json_stream import Fields, is_blank_or_comment, read_entries, rewind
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

_CONSUL_FIELDS: Final = frozenset(
    {"key", "value", "flags", "lockindex", "createindex", "modifyindex", "session"}
    | {"namespace", "partition"}
)
_ETCD_FIELDS: Final = frozenset({"header", "kvs", "count", "more"})
_ETCD_HEADER_FIELDS: Final = frozenset({"cluster_id", "member_id", "revision", "raft_term"})
_ETCD_ENTRY_FIELDS: Final = frozenset(
    {"key", "value", "create_revision", "mod_revision", "version", "lease"}
)
_LISTING_FIELDS: Final = frozenset({"revision", "items", "prefixes", "next_cursor", "count"})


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


def read_raftkv(file: BinaryIO) -> Iterator[Record]:
    """Read the raftkv format. A file that has the header must also have the trailer."""
    file.seek(0)
    decoder = msgspec.json.Decoder(_Line)
    count, needs_trailer = 0, False
    for number, text in enumerate(iter(partial(file.readline, _LINE_BYTES_MAX), b""), start=1):
        if is_blank_or_comment(text):
            continue
        try:
            line = decoder.decode(text)
            record = line.record() if line.format is None and line.count is None else None
        except ValueError as error:
            raise FormatError(f"line {number}: {error}") from None
        except RecursionError:
            raise FormatError(f"line {number}: the data is nested too deeply") from None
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
    entries = read_entries(file, "items", {})
    return _converted(entries, lambda entry: msgspec.convert(entry, _Line).record())


def read_consul(file: BinaryIO) -> Iterator[Record]:
    """Read the output of `consul kv export`, or of Consul's `GET /v1/kv/?recurse`."""

    def convert(fields: Fields) -> Record:
        entry = msgspec.convert({name.lower(): fields[name] for name in fields}, _ConsulEntry)
        return Record(entry.key.encode(), entry.value or b"", flags=entry.flags)

    rewind(file)
    if not file.read(4096).lstrip().startswith(b"["):
        raise FormatError("expected the JSON array that `consul kv export` writes")
    return _converted(read_entries(file, None, {}), convert)


def read_etcd(file: BinaryIO) -> Iterator[Record]:
    """Read the output of `etcdctl get -w json`, rejecting a partial result."""

    def convert(fields: Fields) -> Record:
        entry = msgspec.convert(fields, _EtcdEntry)
        return Record(entry.key, entry.value, is_leased=entry.lease not in (0, "0"))

    top: Fields = {}
    count = 0
    for record in _converted(read_entries(file, "kvs", top), convert):
        count += 1
        yield record
    total = str(top.get("count", 0))  # etcd's gateway writes numbers as strings
    if "header" not in top or not total.isdecimal():
        raise FormatError("expected the JSON object that `etcdctl get -w json` writes")
    if int(total) > count:
        raise FormatError(f"only {count} of {total} keys are present; export without --limit")


def _converted(entries: Iterator[Fields], convert: Callable[[Fields], Record]) -> Iterator[Record]:
    for number, entry in enumerate(entries, start=1):
        try:
            yield convert(entry)
        except ValueError as error:
            raise FormatError(f"entry {number}: {error}") from None


def is_certainly_consul(file: BinaryIO) -> bool:
    """Return whether the first entry has Consul's fields. Any list may have a key and a value."""
    first = next(read_entries(file, None, {}), None)
    return first is None or {"key", "flags"} <= set(map(str.lower, first)) <= _CONSUL_FIELDS


def is_certainly_listing(file: BinaryIO) -> bool:
    top: Fields = {}
    count = sum(1 for _ in read_entries(file, "items", top))
    return top.keys() <= _LISTING_FIELDS and (count > 0 or "prefixes" in top)


def is_etcd(file: BinaryIO) -> bool | None:
    """Distinguish etcd's output from a tree with a `header` or `kvs`. Return None if unsure."""
    top: Fields = {}
    entry_fields: set[str] = set()
    is_complete = False
    with suppress(FormatError):  # a tree may have comments, and a dump may be truncated
        for entry in read_entries(file, "kvs", top):
            entry_fields.update(entry)
            if not entry_fields <= _ETCD_ENTRY_FIELDS:
                break
        else:
            is_complete = True
    if not (is_complete or top):  # the error is in the first field, which may be etcd's header
        return None
    header = top.get("header")
    header_fields = set(header) if isinstance(header, dict) else set()
    has_other_fields = not (
        top.keys() <= _ETCD_FIELDS
        and header_fields <= _ETCD_HEADER_FIELDS
        and entry_fields <= _ETCD_ENTRY_FIELDS
    )
    if "mod_revision" not in entry_fields:
        if not header_fields & {"revision", "cluster_id"}:
            return False
        if "kvs" not in top and (has_other_fields or not is_complete):
            return False
    is_typical = (
        "cluster_id" in header_fields
        or "mod_revision" in entry_fields
        or top.keys() >= {"kvs", "count"}
    )
    return True if is_typical and not has_other_fields else None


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
