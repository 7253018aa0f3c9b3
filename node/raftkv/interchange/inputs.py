"""The input of `import` and `apply`: the records of a source, placed under a prefix."""

import os
from collections.abc import Callable, Iterator
from typing import Literal

from raftkv.interchange.patterns import Patterns, Prefixes
from raftkv.interchange.records import (
    KEY_BYTES_MAX,
    VALUE_BYTES_MAX,
    Format,
    FormatError,
    Record,
    Source,
    is_folder_marker,
    quoted,
)

#: Whether the keys of a source already include the prefix, or are relative to it.
KeyForm = Literal["full", "relative"]


def as_folder(prefix: bytes) -> bytes:
    """Append a slash unless the prefix ends in a separator, so that `app` excludes `apple`."""
    return prefix + b"/" if prefix.decode(errors="replace")[-1:].isalnum() else prefix


def detect_key_form(source: Source, prefix: bytes, exists: Callable[[bytes], bool]) -> KeyForm:
    """Decide whether a dump was exported with or without `--strip-prefix`, or raise.

    Keys that start with the prefix are usually full keys. But `app/a` is also what remains of
    `app/app/a`, so ``exists`` is asked whether the store has that key. Only the longest key is
    tried: in a fresh export of full keys, it cannot exist with the prefix added again.
    """
    if not prefix or not source.format.is_dump:
        return "relative"
    folder = as_folder(prefix)
    longest = b""
    has_inside = has_outside = has_unrelated = False
    for key in (record.key for record in source.read()):
        has_inside |= key.startswith(folder)
        has_outside |= not key.startswith(folder)
        if key.startswith(prefix):  # an export of `config/prod` includes `config/prod-eu/a`
            longest = max(longest, key, key=len)
        else:
            has_unrelated = True
    if not longest or (has_unrelated and not has_inside):
        return "relative"
    if len(folder + longest) <= KEY_BYTES_MAX and exists(folder + longest):
        if has_unrelated or not has_inside:
            return "relative"
    elif not has_unrelated:
        return "full" if has_inside or exists(longest) else "relative"
    raise FormatError(
        f"{'some' if has_outside else 'the'} keys already start with {quoted(folder)}; use"
        " --keys full to take those as they are, or --keys relative to prepend it to every key"
    )


class Input:
    """The records of a source under a prefix, validated in full before anything is written."""

    def __init__(
        self,
        source: Source,
        prefix: bytes,
        key_form: KeyForm,
        exclude: Patterns,
        *,
        keep_leased: bool = False,
        allow_empty: bool = False,
    ) -> None:
        self.source = source
        self.prefix = prefix
        self._added_prefix = prefix if key_form == "relative" else b""
        self._exclude = exclude
        self._keep_leased = keep_leased
        self._skipped_names = {file.key for file in source.skipped_files}
        self._skipped_folders = Prefixes(key for key in self._skipped_names if key.endswith(b"/"))
        self.keys = self.size_bytes = self.flagged_keys = 0
        self.outside_keys = 0  # full keys that lack the prefix
        self.leased_keys: set[bytes] = set()  # skipped, because their TTL is unknown
        self.largest = Record(b"", b"")
        for record in self._placed():
            if not record.key.startswith(prefix):
                self.outside_keys += 1
            elif self._has_unknown_ttl(record):
                self.leased_keys.add(record.key)
            elif not self.is_excluded(record.key):
                self._count(record)
        # etcd omits empty values, so nothing distinguishes them from those that --keys-only omits.
        self.may_lack_values = (
            source.format is Format.ETCD
            and self.keys > 0
            and not allow_empty
            and not any(record.value for record in source.read())
        )

    def __iter__(self) -> Iterator[Record]:
        for record in self._placed():
            is_skipped = self._has_unknown_ttl(record) or self.is_excluded(record.key)
            if record.key.startswith(self.prefix) and not is_skipped:
                yield record

    def protects(self, stored: Record) -> bool:
        """Return whether a stored key that the input lacks was left out, rather than removed."""
        name = stored.key.removeprefix(self.prefix)
        return (
            stored.key in self.leased_keys
            or name in self._skipped_names
            or self._skipped_folders.matches(name)
            or self.is_excluded(stored.key)
            or (
                is_folder_marker(Record(name, stored.value))
                and not self.source.format.holds_folder_markers
            )
        )

    def _placed(self) -> Iterator[Record]:
        for record in self.source.read():
            yield Record(self._added_prefix + record.key, *record[1:])

    def _count(self, record: Record) -> None:
        if not 1 <= len(record.key) <= KEY_BYTES_MAX:
            raise FormatError(f"key {quoted(record.key)} must have 1 to {KEY_BYTES_MAX} bytes")
        if len(record.value) > VALUE_BYTES_MAX:
            raise FormatError(f"the value of {quoted(record.key)} is larger than 16 MiB")
        if len(record.value) > len(self.largest.value):
            self.largest = record
        self.keys += 1
        self.size_bytes += len(record.key) + len(record.value)
        self.flagged_keys += record.flags != 0

    def _has_unknown_ttl(self, record: Record) -> bool:
        # Without its TTL, the key of a lock or a registration would never expire.
        return record.is_leased and record.ttl_seconds is None and not self._keep_leased

    def is_excluded(self, key: bytes) -> bool:
        if not self._exclude:
            return False
        return self._exclude.matches(os.fsdecode(key.removeprefix(self.prefix)))
