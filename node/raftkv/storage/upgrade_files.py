"""Two files that record a member's part in an upgrade (see `raftkv.node.cluster.versions`).

Both are in the log's directory, because of what earlier releases do there when they start:

    wal/upgrade-to-4.tmp
        The `Progress` of an upgrade that is not finalized. Earlier releases remove every `*.tmp`,
        so a member that is rolled back and upgraded again restarts its waiting period.
    wal/level-4.needs-raftkv-2.0-or-later.do-not-remove
        An empty file that is created when the upgrade is finalized. Earlier releases refuse to
        start if they find a file that they do not know, change nothing, and print its name.
        Only the level in the name counts.
"""

import errno
import re
from collections.abc import Iterable
from typing import Final

import msgspec

from raftkv.levels import LATEST_LEVEL
from raftkv.storage.disk import DiskError, DiskTask, Unlink
from raftkv.storage.durable_file import read_file, replace_unless_full
from raftkv.storage.errors import DataTooNewError
from raftkv.storage.layout import TEMPORARY_SUFFIX, WAL

PROGRESS: Final = f"upgrade-to-{LATEST_LEVEL.number}{TEMPORARY_SUFFIX}"
_MARKER: Final = (
    f"level-{LATEST_LEVEL.number}.needs-raftkv-{LATEST_LEVEL.first_release}-or-later.do-not-remove"
)
_ANY_MARKER: Final = re.compile(r"level-([0-9]+)\.needs-raftkv-(.+)-or-later\.do-not-remove")
_PROGRESS_BYTES_MAX: Final = 4096


class Progress(msgspec.Struct, frozen=True):
    """What a member knows about the upgrade. Members also send this to each other."""

    # How long all members have been running this release. None on a new member that has not heard
    # from the others yet.
    waited_seconds: float | None = 0.0
    # This release created the cluster, so there is nothing to return to.
    is_new_cluster: bool = False
    # Counts holds and their ends, so it is odd during a hold. The highest count is the latest.
    hold_changes: int = 0

    @property
    def is_held(self) -> bool:
        return self.hold_changes % 2 == 1


def is_marker(name: str) -> bool:
    """Return whether a file in `WAL` marks a finalized upgrade to any level."""
    return _ANY_MARKER.fullmatch(name) is not None


def is_finalized(names: Iterable[str]) -> bool:
    """Return whether the files in `WAL` show that the upgrade to this release is finalized."""
    return any(
        is_marker(name) and name.startswith(f"level-{LATEST_LEVEL.number}.") for name in names
    )


def refuse_later_levels(names: Iterable[str]) -> None:
    """Raise `DataTooNewError` if the files in `WAL` show that only a later release can run."""
    for name in names:
        match = _ANY_MARKER.fullmatch(name)
        if match is not None and int(match[1]) > LATEST_LEVEL.number:
            raise DataTooNewError(release=match[2])


def read_progress() -> DiskTask[Progress | None]:
    """Read the file, which must exist. Return None if it is damaged."""
    content = yield from read_file(f"{WAL}/{PROGRESS}", _PROGRESS_BYTES_MAX)
    try:
        return msgspec.json.decode(content, type=Progress)
    except ValueError:
        return None


def write_progress(progress: Progress) -> DiskTask[bool]:
    """Durably replace the file. Return False if the disk is full."""
    return (yield from replace_unless_full(WAL, PROGRESS, msgspec.json.encode(progress) + b"\n"))


def mark_finalized() -> DiskTask[bool]:
    """Durably create the marker, and remove the progress. Return False if the disk is full."""
    if not (yield from replace_unless_full(WAL, _MARKER, b"")):
        return False
    try:
        yield (Unlink(f"{WAL}/{PROGRESS}"),)
    except DiskError as error:
        if error.errno != errno.ENOENT:
            raise
    return True
