"""The write-ahead log (WAL): its frame format and its writer.

Each write is one *frame*: a fixed header and a payload, which is one msgpack *record*. The reader
is `raftkv.storage.recovery`, and docs/internals/file-formats.md specifies the format. A frame's CRC
covers its header and payload. Its position is verified too: it repeats the previous frame's CRC,
and sequence numbers have no gaps. Nothing is inferred from zero bytes, since a value may be all
zeros.

Frames start at multiples of 512 bytes, so no sector holds parts of two frames, and a power loss
that tears the write in flight cannot damage earlier frames. Drives with larger physical sectors
must not damage bytes outside the range being written, which SQLite calls powersafe overwrite (see
'System Assumptions' in the README of hashicorp/raft-wal).

`Wal.append` submits header, payload and fdatasync to the disk together. Whatever accumulates in the
meantime becomes the next write: group commit without timers. Sealed segments are removed, oldest
first, once a snapshot recorded in the log covers them. After a failed operation the state of the
disk is unknown, so the log must not be used again and the process exits.

Invariants:
- At most one append is in flight, so a segment is never written during its fdatasync.
- A segment that has its final name has a durable first frame.
- Exactly one segment is active, except during `_roll`, which recovery completes after a crash.
"""

import struct
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import google_crc32c
import msgspec

from raftkv.raft.messages import ConfState, Entry, EntryId, HardState, Index, NodeId
from raftkv.raft.state import Rng
from raftkv.storage.disk import (
    Close,
    DiskTask,
    Fdatasync,
    FreeBytes,
    FsyncDir,
    Handle,
    Pwrite,
    Rename,
    Unlink,
)
from raftkv.storage.durable_file import replace_file
from raftkv.storage.identity import random_nonzero
from raftkv.storage.layout import WAL, SegmentState, segment_name
from raftkv.storage.snapshots import SnapshotInfo

# ---- frames and records -----------------------------------------------------------------------

SECTOR_BYTES: Final = 512

# Three letters and the format's version.
_MAGIC: Final = b"RKW\x01"
# magic, payload length, segment salt, sequence, durable sequence, CRC of the previous frame.
_FIELDS: Final = struct.Struct("<4sIQQQI")
_CRC: Final = struct.Struct("<I")
_PAYLOAD_BYTES: Final = struct.Struct("<I")  # follows the magic
HEADER_BYTES: Final = _FIELDS.size + _CRC.size


class SnapshotRef(msgspec.Struct, frozen=True, array_like=True):
    """The log's reference to a snapshot file (`raftkv.storage.snapshots`)."""

    last: EntryId  # the log continues after this entry
    config_index: Index  # the entry that holds ``conf``
    conf: ConfState  # as of ``last``
    chain_hash: bytes  # the state machine's hash at ``last``
    name: str  # the file name


class SegmentStart(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The first record of every segment, with the state that a reader needs to start here."""

    number: int  # the same as in the file name
    size_bytes: int  # the file's size, fixed at creation
    member_id: NodeId  # the owner of the log
    last: EntryId  # the log's last entry before this segment
    hard_state: HardState  # at the start of this segment
    snapshot: SnapshotRef | None = None  # the latest at the start of this segment


class AppendRecord(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """The changes of one write.

    The first of ``entries`` replaces everything from its index on (paper 5.3).
    """

    hard_state: HardState | None  # None if unchanged
    entries: Sequence[Entry]


class SnapshotRecord(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """The record of a complete, durable snapshot file. The log continues from the latest one."""

    snapshot: SnapshotRef
    # False if the snapshot was created from this log, which continues unchanged. True if it was
    # received from a leader: all earlier records are void, and the log restarts after it.
    installs: bool
    hard_state: HardState  # its commit index covers the snapshot
    entries: Sequence[Entry]  # entries that follow ``snapshot.last``


WalRecord = SegmentStart | AppendRecord | SnapshotRecord

_ENCODER = msgspec.msgpack.Encoder()
_DECODER: msgspec.msgpack.Decoder[WalRecord] = msgspec.msgpack.Decoder(WalRecord)


def encode_record(record: WalRecord) -> bytes:
    return _ENCODER.encode(record)


def decode_record(payload: bytes) -> WalRecord:
    """Decode a frame's payload. Raise `ValueError` if it is malformed.

    Both msgspec's errors and `UnicodeDecodeError` are subclasses of `ValueError`.
    """
    return _DECODER.decode(payload)


class Frame(NamedTuple):
    """A decoded frame and its position in a segment."""

    offset: int
    sequence: int  # starts at 1 and has no gaps across segments
    salt: int  # random, the same for all frames of a segment
    durable_sequence: int  # the last frame that was known durable when this one was written
    previous_crc: int  # 0 for the first frame
    crc: int
    payload: bytes

    @property
    def end(self) -> int:
        """The offset of the next frame."""
        return self.offset + frame_bytes(len(self.payload))


def frame_bytes(payload_bytes: int) -> int:
    """Return the padded size of a frame with a payload of this size."""
    used = HEADER_BYTES + payload_bytes
    return used + -used % SECTOR_BYTES


def encode_frame(
    payload: bytes, *, salt: int, sequence: int, durable_sequence: int, previous_crc: int
) -> tuple[list[bytes], int]:
    """Return the buffers of a frame, padded to whole sectors, and its CRC."""
    fields = _FIELDS.pack(_MAGIC, len(payload), salt, sequence, durable_sequence, previous_crc)
    crc = google_crc32c.extend(google_crc32c.value(fields), payload)
    padding = bytes(frame_bytes(len(payload)) - HEADER_BYTES - len(payload))
    return [fields + _CRC.pack(crc), payload, padding], crc


def used_bytes(data: bytes, offset: int) -> int | None:
    """Return the unpadded size in the header at ``offset``, or None if there is no header."""
    if offset + HEADER_BYTES > len(data) or not data.startswith(_MAGIC, offset):
        return None
    payload_bytes: int = _PAYLOAD_BYTES.unpack_from(data, offset + len(_MAGIC))[0]
    return HEADER_BYTES + payload_bytes


def decode_frame(data: bytes, offset: int, *, chunk_at: int = 0) -> Frame | None:
    """Return the frame at ``offset``, or None if no frame with a valid CRC starts there.

    ``data`` is the part of the segment that starts at ``chunk_at``. The caller checks that the
    frame belongs at this position.
    """
    payload_at = offset + HEADER_BYTES
    if payload_at > len(data) or not data.startswith(_MAGIC, offset):
        return None
    fields = data[offset : offset + _FIELDS.size]
    _, payload_bytes, salt, sequence, durable_sequence, previous_crc = _FIELDS.unpack(fields)
    if payload_at + payload_bytes > len(data):
        return None
    payload = data[payload_at : payload_at + payload_bytes]
    crc = google_crc32c.extend(google_crc32c.value(fields), payload)
    if crc != _CRC.unpack_from(data, offset + _FIELDS.size)[0]:
        return None
    return Frame(chunk_at + offset, sequence, salt, durable_sequence, previous_crc, crc, payload)


def find_header(data: bytes, offset: int) -> int:
    """Return the first possible frame start at or after ``offset``, or -1.

    ``data`` must start on a sector boundary.
    """
    at = data.find(_MAGIC, offset)
    while at >= 0 and at % SECTOR_BYTES:
        at = data.find(_MAGIC, at + -at % SECTOR_BYTES)
    return at


# ---- the writer -------------------------------------------------------------------------------

# How far ahead of the frames to write zeros. Overwriting blocks needs no journal commit: on ext4, a
# 17 kB write and its fdatasync take 0.095 ms on average instead of 0.150 ms. Zeroing a whole
# segment in one go would stall a slow disk for half a second.
ZERO_AHEAD_BYTES: Final = 256 << 10

# Only a restart reads the log. In the page cache, a whole segment would displace the store.
CACHED_BYTES_MAX: Final = 4 << 20

# Entry data per frame, unless a single entry is larger. Writing or reading a frame takes twice its
# size in memory, and a temporarily slow disk can let a large write accumulate.
_FRAME_DATA_BYTES: Final = 4 << 20

# A new segment takes at most a quarter of the free space.
_FREE_SPACE_DIVISOR: Final = 4

# File sizes are rounded up to whole pages.
_PAGE_BYTES: Final = 4096
_SIZE_BYTES_MAX: Final = (1 << 63) - 1


@dataclass(slots=True)
class SealedSegment:
    number: int
    last_index: Index  # the log's last index at the segment's end; no live entry in it is higher


@dataclass(slots=True)
class ActiveSegment:
    number: int
    handle: Handle
    salt: int
    size_bytes: int
    end: int  # where the next frame goes
    zeroed_end: int  # blocks up to here have been written before; never below ``end``


@dataclass(slots=True)
class LogTail:
    """The durable state that the next frame continues from."""

    sequence: int  # the last frame's number, or 0
    crc: int  # the last frame's CRC, or 0
    last: EntryId  # the log's last entry
    hard_state: HardState
    snapshot: SnapshotRef | None = None  # the newest one

    @property
    def base_index(self) -> Index:
        """The last index of the latest snapshot, or 0 without one."""
        return 0 if self.snapshot is None else self.snapshot.last.index

    def with_base(self, hard_state: HardState) -> HardState:
        """Return ``hard_state`` with its commit index raised to at least `base_index`."""
        if hard_state.commit >= self.base_index:
            return hard_state
        return msgspec.structs.replace(hard_state, commit=self.base_index)


class Wal:
    """The log of one member, open for writing."""

    def __init__(
        self,
        *,
        rng: Rng,
        member_id: NodeId,
        segment_bytes: int,
        segment: ActiveSegment,
        tail: LogTail,
        sealed: Sequence[SealedSegment] = (),
        bytes_since_snapshot: int = 0,
    ) -> None:
        self.bytes_written = 0  # frame bytes since the process started
        self.bytes_since_snapshot = bytes_since_snapshot  # frame bytes since the last snapshot
        self._rng = rng
        self._member_id = member_id
        self._segment_bytes = segment_bytes
        self._segment = segment
        self._tail = tail
        self._sealed = deque(sealed)  # oldest first
        self._start_index = tail.base_index  # all entries after it are in the segments
        # Both flags stay set after a failed operation, so that any further use fails an assertion.
        self._is_writing = False
        self._is_dropping = False
        self._is_rolling = False

    @property
    def base_index(self) -> Index:
        """The last index of the latest snapshot recorded in the log, or 0 without one."""
        return self._tail.base_index

    def continues_from(self, index: Index) -> bool:
        """Return whether the segments hold all entries after ``index``."""
        return index >= self._start_index

    def segment_of(self, index: Index) -> int:
        """Return the number of the first segment that may hold the entry at ``index``."""
        numbers = (sealed.number for sealed in self._sealed if sealed.last_index >= index)
        # During a roll, the full segment is neither the active one nor listed as sealed.
        return next(numbers, self._segment.number - self._is_rolling)

    def bytes_from(self, index: Index) -> int:
        """Estimate the size of the log from the entry at ``index`` on, in whole segments."""
        sealed_count = self._segment.number - self.segment_of(index)
        return sealed_count * self._segment_bytes + self._segment.end

    def durable_end(self, number: int) -> int | None:
        """Return where the durable frames of a segment end, or None if it is complete."""
        return self._segment.end if number == self._segment.number else None

    def can_drop_before(self, index: Index) -> bool:
        """Return whether `drop_before` may start, and would remove a segment."""
        return (
            not self._is_dropping
            and self._tail.snapshot is not None
            and bool(self._sealed)
            and self._sealed[0].last_index <= min(index, self.base_index)
        )

    def append(self, hard_state: HardState | None, entries: Sequence[Entry]) -> DiskTask[None]:
        """Durably write new entries and, unless it is None, a new hard state.

        The first entry replaces everything from its index on. Do not start an append before the
        previous one has finished, or after one has raised `DiskError`.
        """
        assert not self._is_writing, "a WAL write is already in flight"
        tail = self._tail
        if hard_state is not None:
            hard_state = tail.with_base(hard_state)
        _check(tail.hard_state, tail.last.index, hard_state, entries)
        self._is_writing = True
        yield from self._append(hard_state, entries)
        self._is_writing = False

    def close(self) -> DiskTask[None]:
        """Close the active segment. The log cannot be used afterwards."""
        yield (Close(self._segment.handle),)

    def append_snapshot(
        self,
        snapshot: SnapshotInfo,
        *,
        installs: bool,
        hard_state: HardState | None = None,
        entries: Sequence[Entry] = (),
    ) -> DiskTask[None]:
        """Durably record a snapshot whose file is already durable.

        If ``installs`` is False, the snapshot was created locally from applied entries. The log
        continues unchanged, and the caller may then remove older files (`drop_before`,
        `remove_older_than`). If True, it was received and ends at an entry that this log lacks. The
        log is then replaced by ``entries``, which follow the snapshot, and ``hard_state`` (None if
        unchanged). Either way the commit index is raised to cover the snapshot. As with `append`,
        only one write may be in flight.
        """
        assert not self._is_writing, "a WAL write is already in flight"
        tail, meta = self._tail, snapshot.meta
        ref = SnapshotRef(meta.last, meta.config_index, meta.conf, meta.chain_hash, snapshot.name)
        assert meta.last.index >= tail.base_index, (
            "a snapshot must not be older than the previous one"
        )
        if installs:
            assert meta.last.index > tail.hard_state.commit, "an installed snapshot must be new"
        else:
            assert meta.last.index <= tail.last.index, "the log lacks the snapshot's last entry"
            assert not entries, "only an installed snapshot may have entries"
        after = LogTail(
            sequence=0,
            crc=0,
            last=meta.last if installs else tail.last,
            hard_state=tail.hard_state,
            snapshot=ref,
        )
        after.hard_state = after.with_base(hard_state or tail.hard_state)
        _check(after.with_base(tail.hard_state), after.last.index, after.hard_state, entries)
        self._is_writing = True
        state = after.hard_state
        if entries:  # they follow in separate frames, so this record must not commit them
            state = msgspec.structs.replace(state, commit=ref.last.index)
        yield from self._write_record(SnapshotRecord(ref, installs, state, ()))
        tail.snapshot, tail.hard_state, tail.last = ref, state, after.last
        if installs:
            mark_obsolete(self._sealed, ref.last.index)
            self._start_index = ref.last.index
        self.bytes_since_snapshot = 0
        if entries:
            yield from self._append(after.hard_state, entries)
        self._is_writing = False

    def drop_before(self, index: Index) -> DiskTask[int]:
        """Remove the sealed segments with no live entries above ``index``, and return the count.

        Only segments that the latest snapshot covers are removed. They go oldest first, each
        durably, so that a crash leaves no gap. This may run concurrently with an append, in the
        other queue.
        """
        assert not self._is_dropping, "segments are already being removed"
        if self._tail.snapshot is None:
            return 0  # even a segment with only terms and votes is still needed
        self._is_dropping = True
        count = 0
        while self._sealed and self._sealed[0].last_index <= min(index, self.base_index):
            name = segment_name(self._sealed[0].number, SegmentState.SEALED)
            self._start_index = max(self._start_index, self._sealed[0].last_index)
            yield (Unlink(f"{WAL}/{name}"), FsyncDir(WAL))
            self._sealed.popleft()
            count += 1
        self._is_dropping = False
        return count

    def _append(self, hard_state: HardState | None, entries: Sequence[Entry]) -> DiskTask[None]:
        """Write the frames in order, syncing each, so that a crash leaves a valid prefix."""
        tail = self._tail
        for part in _split_into_frames(entries):
            last = part[-1].id if part else tail.last
            state = hard_state
            if state is not None and state.commit > last.index:
                state = msgspec.structs.replace(state, commit=last.index)
            yield from self._write_record(AppendRecord(state, part))
            tail.last = last
            if state is not None:
                tail.hard_state = state

    def _write_record(self, record: AppendRecord | SnapshotRecord) -> DiskTask[None]:
        payload = encode_record(record)
        if self._segment.end + frame_bytes(len(payload)) > self._segment.size_bytes:
            yield from self._roll(frame_bytes(len(payload)))
        yield from self._write(payload)

    def _write(self, payload: bytes) -> DiskTask[None]:
        segment, tail = self._segment, self._tail
        frame, crc = encode_frame(
            payload,
            salt=segment.salt,
            sequence=tail.sequence + 1,
            durable_sequence=tail.sequence,
            previous_crc=tail.crc,
        )
        end = segment.end + frame_bytes(len(payload))
        if end > segment.zeroed_end:
            # Zeros would double the bytes of large frames, and spare few of them the journal.
            ahead_bytes = ZERO_AHEAD_BYTES if len(payload) < ZERO_AHEAD_BYTES // 4 else 0
            segment.zeroed_end = min(end + ahead_bytes, segment.size_bytes)
            frame.append(bytes(segment.zeroed_end - end))
        passed_bytes = end - end % CACHED_BYTES_MAX
        sync = Fdatasync(segment.handle, passed_bytes if passed_bytes > segment.end else 0)
        yield (Pwrite(segment.handle, segment.end, frame), sync)
        self._count(end - segment.end)
        segment.end = end
        tail.sequence += 1
        tail.crc = crc

    def _roll(self, next_frame_bytes: int) -> DiskTask[None]:
        """Switch to a new segment, and seal the old one only once the new one is durable."""
        full = self._segment
        # On a nearly full volume, the log must still take the deletes that will free it.
        (free_bytes,) = yield (FreeBytes(WAL),)
        assert isinstance(free_bytes, int)
        self._segment = yield from create_segment(
            number=full.number + 1,
            rng=self._rng,
            member_id=self._member_id,
            segment_bytes=min(self._segment_bytes, free_bytes // _FREE_SPACE_DIVISOR),
            next_frame_bytes=next_frame_bytes,
            tail=self._tail,
        )
        self._count(self._segment.end)
        self._is_rolling = True
        yield (Close(full.handle, evicts=True), *seal(full.number))
        self._is_rolling = False
        self._sealed.append(SealedSegment(full.number, self._tail.last.index))

    def _count(self, size_bytes: int) -> None:
        self.bytes_written += size_bytes
        self.bytes_since_snapshot += size_bytes


def _split_into_frames(entries: Sequence[Entry]) -> Iterator[Sequence[Entry]]:
    """Split the entries into one or more batches that each fit in a frame."""
    start = size_bytes = 0
    for position, entry in enumerate(entries):
        size_bytes += len(entry.data)
        if size_bytes > _FRAME_DATA_BYTES and position > start:
            yield entries[start:position]
            start, size_bytes = position, len(entry.data)
    yield entries[start:]


def _check(
    before: HardState, last_index: Index, hard_state: HardState | None, entries: Sequence[Entry]
) -> None:
    """Assert that recovery would accept this write. A failure is a bug in the caller."""
    if entries:
        assert entries[0].index <= last_index + 1, "a gap in the log"
        assert entries[0].index > before.commit, "a committed entry is never replaced"
        assert entries[-1].index - entries[0].index == len(entries) - 1, "a gap in the entries"
        last_index = entries[-1].index
    if hard_state is not None:
        assert hard_state.term >= before.term, "the term must not decrease"
        assert hard_state.commit <= last_index, "the commit index is beyond the log"


def mark_obsolete(sealed: Sequence[SealedSegment], base_index: Index) -> None:
    """Mark the segments as obsolete after a snapshot at ``base_index`` was installed."""
    for segment in sealed:
        segment.last_index = min(segment.last_index, base_index)


def create_segment(
    *,
    number: int,
    rng: Rng,
    member_id: NodeId,
    segment_bytes: int,
    next_frame_bytes: int,
    tail: LogTail,
) -> DiskTask[ActiveSegment]:
    """Create a segment that continues ``tail``, and advance ``tail`` past its first frame."""
    salt = random_nonzero(rng)

    def encoded_start(size_bytes: int) -> bytes:
        start = SegmentStart(
            number, size_bytes, member_id, tail.last, tail.hard_state, tail.snapshot
        )
        return encode_record(start)

    # The record contains the file's size, which in turn depends on the record's size.
    start_bytes_max = frame_bytes(len(encoded_start(_SIZE_BYTES_MAX)))
    size_bytes = max(segment_bytes, start_bytes_max + next_frame_bytes)
    size_bytes += -size_bytes % _PAGE_BYTES
    payload = encoded_start(size_bytes)
    frame, crc = encode_frame(
        payload,
        salt=salt,
        sequence=tail.sequence + 1,
        durable_sequence=tail.sequence,
        previous_crc=tail.crc,
    )
    name = segment_name(number, SegmentState.ACTIVE)
    handle = yield from replace_file(WAL, name, frame, size_bytes=size_bytes)
    tail.sequence += 1
    tail.crc = crc
    end = frame_bytes(len(payload))
    return ActiveSegment(number, handle, salt, size_bytes, end=end, zeroed_end=end)


def seal(number: int) -> tuple[Rename, FsyncDir]:
    """Return the operations that durably rename a full segment."""
    active = segment_name(number, SegmentState.ACTIVE)
    sealed = segment_name(number, SegmentState.SEALED)
    return Rename(f"{WAL}/{active}", f"{WAL}/{sealed}"), FsyncDir(WAL)
