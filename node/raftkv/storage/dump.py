"""Read-only inspection of a data directory, damaged or not, for `raftkv wal dump`.

It takes no lock, so it also works on a running node, whose files may come and go and whose last
write may be incomplete. Unlike recovery, it continues past damage and reports everything it finds.
Only recovery decides whether a node may start.

Files are read in chunks, because the command may run within a pod's memory limit. The formats are
in docs/internals/file-formats.md.
"""

import errno
from collections.abc import Iterator

import msgspec

from raftkv.storage.disk import Disk, DiskError, DiskTask, Listdir, run_task
from raftkv.storage.errors import CorruptionError, SnapshotMissingError
from raftkv.storage.frame_reader import FrameReader, open_frames
from raftkv.storage.identity import Identity, read_identity
from raftkv.storage.layout import (
    IDENTITY,
    ROOT,
    SNAPSHOTS,
    WAL,
    SegmentFile,
    SegmentState,
    parse_segment_name,
    parse_snapshot_name,
)
from raftkv.storage.snapshots import SnapshotInfo, verify_snapshot
from raftkv.storage.upgrade_files import PROGRESS, is_marker
from raftkv.storage.wal import (
    Frame,
    SegmentStart,
    SnapshotRecord,
    SnapshotRef,
    WalRecord,
    decode_record,
)


class Damage(msgspec.Struct, frozen=True):
    """The location and description of corrupt or missing data."""

    path: str
    reason: str
    offset: int | None = None
    sequence: int | None = None  # the expected frame's number


class Tail(msgspec.Struct, frozen=True):
    """Bytes after the last valid frame, left by a torn write or a write in progress."""

    path: str
    offset: int
    size_bytes: int


class Record(msgspec.Struct, frozen=True):
    """A frame with a valid checksum, and its decoded record."""

    path: str
    frame: Frame
    record: WalRecord


Finding = Record | Damage | Tail


class Listing(msgspec.Struct, frozen=True):
    """The files of a data directory, in reading order."""

    identity: Identity | Damage | None
    segments: tuple[SegmentFile, ...]
    snapshots: tuple[str, ...]  # names
    others: tuple[str, ...]  # paths of temporary and unknown files


def read_listing() -> DiskTask[Listing]:
    """List the data directory. Raise `DiskError` if it is unreadable."""
    names = [name for name, _ in (yield from _list(ROOT))]
    identity: Identity | Damage | None = None
    if IDENTITY in names:
        try:
            identity = yield from read_identity()
        except CorruptionError as error:
            identity = Damage(IDENTITY, error.reason)
    segments: list[SegmentFile] = []
    snapshots: list[str] = []
    others: list[str] = []
    for name, size_bytes in (yield from _list(WAL)) if WAL in names else []:
        if name == PROGRESS or is_marker(name):
            continue
        parsed = parse_segment_name(name)
        if parsed is None or size_bytes < 0:
            others.append(f"{WAL}/{name}")
        else:
            segments.append(SegmentFile(*parsed, size_bytes))
    for name, size_bytes in (yield from _list(SNAPSHOTS)) if SNAPSHOTS in names else []:
        if parse_snapshot_name(name) is None or size_bytes < 0:
            others.append(f"{SNAPSHOTS}/{name}")
        else:
            snapshots.append(name)
    segments.sort(key=lambda segment: (segment.number, segment.state is SegmentState.ACTIVE))
    return Listing(identity, tuple(segments), tuple(snapshots), tuple(others))


def _list(path: str) -> DiskTask[list[tuple[str, int]]]:
    (names,) = yield (Listdir(path),)
    assert isinstance(names, list)
    return names


def open_segment(segment: SegmentFile) -> DiskTask[FrameReader | None]:
    """Open a segment, even if it was sealed after the listing. Return None if it was removed."""
    sealed = msgspec.structs.replace(segment, state=SegmentState.SEALED)
    for path in (segment.path, sealed.path):
        try:
            return (yield from open_frames(path, segment.size_bytes))
        except DiskError as error:
            if error.errno != errno.ENOENT:
                raise
    return None


def read_snapshot(name: str) -> DiskTask[SnapshotInfo | Damage | None]:
    """Verify a whole snapshot file. Return None if it was removed."""
    try:
        return (yield from verify_snapshot(name))
    except SnapshotMissingError:
        return None
    except CorruptionError as error:
        return Damage(error.path, error.reason)


def find_missing(listing: Listing, newest: SnapshotRef | None) -> DiskTask[list[Damage]]:
    """Report missing files. ``newest`` is the latest snapshot that the log refers to."""
    missing: list[Damage] = []
    if listing.segments and listing.segments[-1].state is SegmentState.SEALED:
        missing.append(Damage(WAL, f"the segment after {listing.segments[-1].path} is missing"))
    if newest is not None and newest.name not in listing.snapshots:
        # A running node may have created it after the directory was listed.
        found = yield from read_snapshot(newest.name)
        if found is None:
            missing.append(
                Damage(f"{SNAPSHOTS}/{newest.name}", "the log refers to a missing snapshot")
            )
    return missing


class SegmentReader:
    """Reads segments in order and checks that each frame continues the previous one."""

    def __init__(self, disk: Disk) -> None:
        self.newest: SnapshotRef | None = None  # the latest snapshot that the log refers to
        self._disk = disk
        self._previous: Frame | None = None  # the last valid frame
        self._number: int | None = None  # the last segment read

    def read(self, segment: SegmentFile, *, is_last: bool) -> Iterator[Finding] | None:
        """Return the findings in a segment, in order, or None if the file was removed."""
        frames = run_task(self._disk, open_segment(segment))
        return None if frames is None else self._read(segment, frames, is_last=is_last)

    def _read(
        self, segment: SegmentFile, frames: FrameReader, *, is_last: bool
    ) -> Iterator[Finding]:
        disk, path = self._disk, segment.path
        if self._number is not None and segment.number != self._number + 1:
            yield Damage(path, f"it follows segment {self._number}")
            self._previous = None
        self._number = segment.number
        frame, end, trailing_bytes = run_task(disk, frames.frame(0)), 0, 0
        if frame is None:
            yield Damage(path, "the first frame is damaged", 0)
            # The salt is unknown without the first frame, so take it from the next valid one.
            frame, trailing_bytes = run_task(disk, frames.skip(0))
        salt = 0 if frame is None else frame.salt
        while frame is not None:
            yield from self._check_frame(segment, frame)
            end = frame.end
            frame = run_task(disk, frames.frame(end))
            if frame is None or frame.salt != salt:
                sequence = self._previous.sequence + 1 if self._previous else 1
                frame, trailing_bytes = run_task(
                    disk, frames.skip(end, sequence=sequence, salt=salt)
                )
                if frame is not None:
                    yield Damage(path, f"the next valid frame is {frame.sequence}", end, sequence)
                    self._previous = None
        run_task(disk, frames.close())
        if trailing_bytes and is_last:
            yield Tail(path, end, trailing_bytes)

    def _check_frame(self, segment: SegmentFile, frame: Frame) -> Iterator[Finding]:
        previous, self._previous = self._previous, frame
        path, offset, sequence = segment.path, frame.offset, frame.sequence
        if previous is not None and (
            (sequence, frame.previous_crc) != (previous.sequence + 1, previous.crc)
        ):
            reason = f"the frame does not continue frame {previous.sequence}"
            yield Damage(path, reason, offset, sequence)
        try:
            record = decode_record(frame.payload)
        except ValueError as error:
            reason = f"the record is unknown to this version of raftkv: {error}"
            yield Damage(path, reason, offset, sequence)
            return
        if isinstance(record, SegmentStart) and record.number != segment.number:
            yield Damage(path, f"the file contains segment {record.number}", offset, sequence)
        if isinstance(record, SnapshotRecord) or (
            isinstance(record, SegmentStart) and record.snapshot
        ):
            self.newest = record.snapshot
        yield Record(path, frame, record)
