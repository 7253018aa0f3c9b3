"""File names in the data directory.

    identity              member and cluster id (`raftkv.storage.identity`)
    lock                  held with flock by the running process (`raftkv.storage.os_disk`)
    wal/NNNNNNNN.sealed   a full segment of the write-ahead log
    wal/NNNNNNNN.active   the segment being written; there is always exactly one
    wal/level-*, wal/upgrade-to-*       the state of upgrades (`.upgrade_files`)
    wal/quarantine-*      this member must not vote with this log (`.quarantine_file`)
    snapshots/<index>-<term>.snapshot   the state machine as of that entry (`.snapshots`)
    *.tmp                 an incomplete file, removed after a crash

Once the identity file marks the directory as RaftKV's, this package ignores anything else in it,
such as the state machine's LMDB environment or `lost+found`.
"""

import re
from collections.abc import Iterable
from enum import StrEnum

import msgspec

from raftkv.raft.messages import EntryId
from raftkv.storage.errors import ForeignDirectoryError

ROOT = "."
IDENTITY = "identity"
LOCK = "lock"
WAL = "wal"
SNAPSHOTS = "snapshots"
TEMPORARY_SUFFIX = ".tmp"

# Files allowed in an otherwise empty directory: leftovers of an interrupted first start, and what
# file systems and storage drivers put on a fresh volume.
_HARMLESS = frozenset({LOCK, IDENTITY + TEMPORARY_SUFFIX, "lost+found", ".snapshot"})


class SegmentState(StrEnum):
    """The suffix of a segment's file name."""

    SEALED = "sealed"
    ACTIVE = "active"


_SEGMENT_NAME = re.compile(r"([0-9]{8,})\.(sealed|active)")


def segment_name(number: int, state: SegmentState) -> str:
    """Return the file name of a segment within `WAL`. Numbers start at 1."""
    return f"{number:08d}.{state}"


def parse_segment_name(name: str) -> tuple[int, SegmentState] | None:
    """Return a segment's number and state, or None if ``name`` is not a segment name."""
    match = _SEGMENT_NAME.fullmatch(name)
    if match is None:
        return None
    number, state = int(match[1]), SegmentState(match[2])
    return (number, state) if segment_name(number, state) == name else None


class SegmentFile(msgspec.Struct, frozen=True):
    """A segment in a directory listing."""

    number: int
    state: SegmentState
    size_bytes: int

    @property
    def path(self) -> str:
        """The path relative to the data directory."""
        return f"{WAL}/{segment_name(self.number, self.state)}"


_SNAPSHOT_NAME = re.compile(r"([0-9]{20,})-([0-9]+)\.snapshot")


def snapshot_name(last: EntryId) -> str:
    """Return the file name, within `SNAPSHOTS`, of the snapshot that ends at ``last``."""
    return f"{last.index:020d}-{last.term}.snapshot"


def parse_snapshot_name(name: str) -> EntryId | None:
    """Return a snapshot's last entry, or None if ``name`` is not a snapshot name."""
    match = _SNAPSHOT_NAME.fullmatch(name)
    if match is None:
        return None
    last = EntryId(term=int(match[2]), index=int(match[1]))
    return last if snapshot_name(last) == name else None


def refuse_foreign(names: Iterable[str]) -> None:
    """Raise `ForeignDirectoryError` unless the directory is empty or has an identity file.

    Call this before changing anything in the directory.
    """
    found = set(names)
    if IDENTITY in found:
        return
    foreign = sorted(found - _HARMLESS)
    if foreign:
        raise ForeignDirectoryError(foreign)
