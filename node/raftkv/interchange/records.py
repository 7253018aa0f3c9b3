"""The format-independent record, and the interface of the writers."""

from enum import StrEnum
from typing import Final, NamedTuple, Protocol

KEY_BYTES_MAX: Final = 8192
#: The highest limit that a node can be configured with.
VALUE_BYTES_MAX: Final = 16 << 20


class Format(StrEnum):
    RAFTKV = "raftkv"
    CONSUL = "consul"
    ETCD = "etcd"
    JSON = "json"
    YAML = "yaml"
    ENV = "env"
    DIR = "dir"

    @property
    def is_dump(self) -> bool:
        """Whether the format holds whole keys, rather than names relative to a prefix."""
        return self in (Format.RAFTKV, Format.CONSUL, Format.ETCD)


class FormatError(ValueError):
    """A file is invalid, or a record cannot be represented in the chosen format."""


class Record(NamedTuple):
    key: bytes
    value: bytes
    is_leased: bool = False
    ttl_seconds: float | None = None  # the lease's TTL, if known
    flags: int = 0  # Consul only


class RecordWriter(Protocol):
    def add(self, record: Record) -> None:
        """Write a record. Records must be added in key order."""

    def finish(self) -> None:
        """Complete the output."""


def quoted(key: bytes) -> str:
    """Format a key for an error message."""
    return repr(key[:100].decode(errors="replace"))


def require_text(data: bytes, key: bytes, file_format: Format) -> str:
    """Decode the key or value of a record for a format that cannot hold binary data."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise FormatError(
            f"key {quoted(key)} has binary data, which the {file_format} format cannot hold;"
            " use the raftkv format"
        ) from None
