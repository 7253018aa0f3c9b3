"""The formats, the format-independent record, and the interfaces of sources and writers."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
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
    TOML = "toml"
    ENV = "env"
    PROPERTIES = "properties"
    DIR = "dir"

    @property
    def is_dump(self) -> bool:
        """Whether the format holds whole keys, rather than names relative to a prefix."""
        return self in (Format.RAFTKV, Format.CONSUL, Format.ETCD)

    @property
    def is_flat(self) -> bool:
        """Whether the format is a list of names and values, without nesting."""
        return self in (Format.ENV, Format.PROPERTIES)

    @property
    def holds_folder_markers(self) -> bool:
        """Whether the format can represent the keys that `is_folder_marker` describes."""
        return self is not Format.DIR and not self.is_flat


_SUFFIXES: Final = {
    ".jsonl": Format.RAFTKV,
    ".ndjson": Format.RAFTKV,
    ".json": Format.JSON,
    ".jsonc": Format.JSON,
    ".json5": Format.JSON,
    ".yaml": Format.YAML,
    ".yml": Format.YAML,
    ".toml": Format.TOML,
    ".env": Format.ENV,
    ".properties": Format.PROPERTIES,
}


def format_of_name(path: Path) -> Format | None:
    """Return the format that a file name implies, if any."""
    name = path.name.lower()
    is_env = name == ".env" or name.startswith(".env.")
    return _SUFFIXES.get(path.suffix.lower(), Format.ENV if is_env else None)


class FormatError(ValueError):
    """A file is invalid, or a record cannot be represented in the chosen format."""


class Record(NamedTuple):
    key: bytes
    value: bytes
    is_leased: bool = False
    ttl_seconds: float | None = None  # the lease's TTL, if known
    flags: int = 0  # Consul only


def is_folder_marker(record: Record) -> bool:
    """Return whether this is an empty key such as `db/`, which Consul's UI creates for a folder."""
    return not record.value and record.key[-1:] in (b"/", b"")


class SkippedFile(NamedTuple):
    """A file or subfolder that is left out of a folder import."""

    path: str  # relative to the folder; that of a subfolder ends in a slash
    reason: str
    key: bytes  # the key that it would have set, or if it ends in a slash, the prefix of its keys
    is_ignored: bool = False  # `--no-ignore` would include it


@dataclass(frozen=True, slots=True)
class Source:
    """An open file or folder."""

    format: Format
    read: Callable[[], Iterable[Record]]  # starts over on each call
    skipped_files: tuple[SkippedFile, ...] = ()
    #: Opens a folder again, including the ignored files and subfolders with the given paths.
    including: Callable[[tuple[str, ...]], Source] | None = None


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
