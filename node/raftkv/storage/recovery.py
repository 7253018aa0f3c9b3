"""Recovery: verify a data directory and rebuild the node's durable state from it.

This runs once, before the node votes, acknowledges entries or counts its own log. It fails rather
than guesses: only the end of the last segment may be truncated, and only if there is no evidence
that it was ever durable. What it reads may come from a page cache that never reached the disk, so
it rewrites and syncs the identity and the last segment before anything relies on them.

A node must be able to restart within the memory limit it ran with. Segments are therefore read in
chunks, and only the newest entries are kept, as in a running node. If the state machine is further
behind, `read_entries` streams the older ones to it in a second pass.

docs/internals/file-formats.md describes the algorithm. Recovery is idempotent, and the tests crash
it at every disk operation.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from raftkv.raft.messages import (
    ENTRY_MEMORY_BYTES,
    ConfState,
    Entry,
    EntryId,
    EntryType,
    HardState,
    Index,
    decode_conf_state,
)
from raftkv.raft.roles import Quarantine
from raftkv.raft.state import Rng
from raftkv.storage import quarantine_file, upgrade_files
from raftkv.storage.disk import DiskTask, FsyncDir, Listdir, Mkdir, Unlink
from raftkv.storage.durable_file import rewrite_file
from raftkv.storage.errors import (
    CommittedEntriesLostError,
    CorruptionError,
    StorageError,
    UnexpectedFileError,
)
from raftkv.storage.frame_reader import FrameReader, open_frames
from raftkv.storage.identity import (
    Identity,
    create_identity,
    read_identity,
    write_identity,
)
from raftkv.storage.layout import (
    IDENTITY,
    ROOT,
    SNAPSHOTS,
    TEMPORARY_SUFFIX,
    WAL,
    SegmentFile,
    SegmentState,
    parse_segment_name,
    parse_snapshot_name,
    refuse_foreign,
    segment_name,
    snapshot_name,
)
from raftkv.storage.snapshots import SnapshotInfo, read_info
from raftkv.storage.wal import (
    ActiveSegment,
    Frame,
    LogTail,
    SealedSegment,
    SegmentStart,
    SnapshotRecord,
    SnapshotRef,
    Wal,
    create_segment,
    decode_record,
    mark_obsolete,
    seal,
)

# A placeholder for the term of an entry whose segment was removed. No real entry has term 0.
_UNKNOWN_TERM: Final = 0
# Memory limit for the entries that `read_entries` buffers. A batch is about an eighth of this.
_STREAMED_BYTES: Final = 2 << 20


@dataclass(slots=True)
class Recovered:
    """The recovered state, and the log opened for writing."""

    identity: Identity
    hard_state: HardState
    base: EntryId  # the entry just before those in memory
    base_conf: ConfState  # the configuration as of ``base``
    base_config_index: Index  # the entry that holds that configuration
    # The snapshot that the log continues from, or None for the empty state. Its header and trailer
    # are verified; `raftkv.storage.snapshots.load` verifies the blob.
    snapshot: SnapshotInfo | None
    entries: list[Entry]  # from base.index + 1 on, without gaps
    wal: Wal
    torn_bytes_cut: int  # size of the torn write at the end of the log; 0 after a clean stop
    upgrade_progress: upgrade_files.Progress | None  # of an upgrade that is not finalized
    is_finalized: bool  # earlier releases refuse this directory
    quarantine: Quarantine | None

    @property
    def snapshot_index(self) -> Index:
        """The index of the last entry in ``snapshot``, or 0 without a snapshot."""
        return 0 if self.snapshot is None else self.snapshot.meta.last.index

    @property
    def last_index(self) -> Index:
        return self.base.index + len(self.entries)


def open_storage(rng: Rng, *, segment_bytes: int, log_bytes_max: int) -> DiskTask[Recovered]:
    """Recover the data directory, or initialize an empty one.

    Keep the newest committed entries that fit in ``log_bytes_max`` of memory, and all uncommitted
    ones. If the directory is unusable, raise a `StorageError` without changing it.
    """
    names = [name for name, _ in (yield from _list(ROOT))]
    refuse_foreign(names)
    wal_names = (yield from _list(WAL)) if WAL in names else []
    wal_files = [name for name, _ in wal_names]
    # This comes first, because the files of a later release may look damaged.
    upgrade_files.refuse_later_levels(wal_files)
    if IDENTITY in names:
        identity = yield from read_identity()
    else:
        identity = create_identity(rng)
    segments = _order_segments(wal_names)
    snapshot_names = (yield from _list(SNAPSHOTS)) if SNAPSHOTS in names else []
    _check_snapshot_names(snapshot_names)
    replay = _Replay(identity, log_bytes_max)
    try:
        for segment in segments:
            yield from replay.read(segment)
        yield from replay.finish(segments)
        snapshot = yield from _find_snapshot(replay.tail.snapshot, snapshot_names, identity)
    except StorageError:
        yield from replay.close()
        raise

    # Verification has passed. Everything above only reads, and everything below may write.
    yield from write_identity(identity)
    if SNAPSHOTS not in names:
        yield (Mkdir(SNAPSHOTS), FsyncDir(ROOT))
    temporary = [name for name in wal_files if name.endswith(TEMPORARY_SUFFIX)]
    is_finalized, progress = upgrade_files.is_finalized(wal_files), None
    if upgrade_files.PROGRESS in temporary and not is_finalized:
        temporary.remove(upgrade_files.PROGRESS)
        progress = yield from upgrade_files.read_progress()
    yield from _remove(WAL, temporary)
    if segments:
        active = yield from _make_durable(segments, replay)
    else:
        yield (Mkdir(WAL), FsyncDir(ROOT))
        active = yield from create_segment(
            number=1,
            rng=rng,
            member_id=identity.disk_id,
            segment_bytes=segment_bytes,
            next_frame_bytes=0,
            tail=replay.tail,
        )
    # Remove other snapshots only now that the record that names the current one is durable.
    current = None if snapshot is None else snapshot.name
    yield from _remove(SNAPSHOTS, [name for name, _ in snapshot_names if name != current])
    base_config_index, base_conf = replay.base_configuration()
    return Recovered(
        identity=identity,
        hard_state=replay.tail.hard_state,
        base=replay.base,
        base_conf=base_conf,
        base_config_index=base_config_index,
        snapshot=snapshot,
        entries=replay.entries,
        wal=Wal(
            rng=rng,
            member_id=identity.disk_id,
            segment_bytes=segment_bytes,
            segment=active,
            tail=replay.tail,
            sealed=replay.sealed,
            bytes_since_snapshot=replay.bytes_since_snapshot,
        ),
        torn_bytes_cut=replay.torn_bytes,
        upgrade_progress=progress,
        is_finalized=is_finalized,
        quarantine=quarantine_file.find_reason(wal_files),
    )


def read_entries(
    identity: Identity, after: Index, last: Index, take: Callable[[list[Entry]], None]
) -> DiskTask[None]:
    """Pass the entries in (``after``, ``last``] to ``take``, in batches.

    They must be committed, and the log must not have been written to since recovery.
    """

    def deliver(entries: list[Entry]) -> None:
        in_range = [entry for entry in entries if after < entry.index <= last]
        if in_range:
            take(in_range)

    replay = _Replay(identity, _STREAMED_BYTES, deliver)
    for segment in _order_segments((yield from _list(WAL))):
        if replay.base.index < last:
            yield from replay.read(segment)
    deliver(replay.entries)
    yield from replay.close()


def _list(path: str) -> DiskTask[list[tuple[str, int]]]:
    (names,) = yield (Listdir(path),)
    assert isinstance(names, list)
    return names


def _order_segments(names: list[tuple[str, int]]) -> list[SegmentFile]:
    """Sort the segments, and check that there are no gaps and only the last is active."""
    segments: dict[int, SegmentFile] = {}
    for name, size_bytes in names:
        is_marker = upgrade_files.is_marker(name) or name in quarantine_file.NAMES.values()
        if is_marker or name.endswith(TEMPORARY_SUFFIX):
            continue
        parsed = parse_segment_name(name)
        if parsed is None or size_bytes < 0:
            raise UnexpectedFileError(f"{WAL}/{name}")
        segment = SegmentFile(*parsed, size_bytes)
        if segment.number in segments:
            raise CorruptionError(segment.path, "the segment exists twice, sealed and active")
        segments[segment.number] = segment
    for number in range(min(segments, default=0), max(segments, default=0)):
        if number not in segments:
            raise CorruptionError(WAL, f"segment {number} is missing")
    ordered = [segments[number] for number in sorted(segments)]
    if ordered and ordered[-1].state is SegmentState.SEALED:
        raise CorruptionError(
            WAL, f"segment {ordered[-1].number} is sealed, and the one after it is missing"
        )
    # The second to last may be active after a crash during a roll. `finish` checks that case.
    for segment in ordered[:-2]:
        if segment.state is SegmentState.ACTIVE:
            raise CorruptionError(segment.path, "the segment is not sealed, but later ones exist")
    return ordered


def _check_snapshot_names(names: list[tuple[str, int]]) -> None:
    for name, size_bytes in names:
        is_known = name.endswith(TEMPORARY_SUFFIX) or parse_snapshot_name(name) is not None
        if not is_known or size_bytes < 0:
            raise UnexpectedFileError(f"{SNAPSHOTS}/{name}")


def _find_snapshot(
    ref: SnapshotRef | None, names: list[tuple[str, int]], identity: Identity
) -> DiskTask[SnapshotInfo | None]:
    """Check that the snapshot that the log refers to exists and matches the reference."""
    if ref is None:
        return None
    path = f"{SNAPSHOTS}/{ref.name}"
    if ref.name not in (name for name, _ in names):
        raise CorruptionError(
            path, f"the log starts after entry {ref.last.index}, and this snapshot is missing"
        )
    info = yield from read_info(ref.name)
    meta = info.meta
    found = SnapshotRef(meta.last, meta.config_index, meta.conf, meta.chain_hash, info.name)
    if found != ref:
        raise CorruptionError(path, "this is not the snapshot that the log refers to")
    if meta.cluster_id != identity.cluster_id:
        raise CorruptionError(path, f"this is a snapshot of cluster {meta.cluster_id!r:.100}")
    return info


class _Replay:
    """The state accumulated from the frames read so far. Segments must be read in order."""

    def __init__(
        self,
        identity: Identity,
        kept_bytes: int,
        on_evicted: Callable[[list[Entry]], None] = lambda _: None,
    ) -> None:
        """Keep ``kept_bytes`` of committed entries, and pass older ones to ``on_evicted``."""
        self.base = EntryId(0, 0)  # the entry before the first one that is kept
        self.entries: list[Entry] = []
        self.tail = LogTail(sequence=0, crc=0, last=EntryId(0, 0), hard_state=HardState())
        self.sealed: list[SealedSegment] = []
        self.bytes_since_snapshot = 0
        self.torn_bytes = 0
        self.salt = 0  # from the last segment read
        self.end = 0  # where its valid frames end
        self.frames: FrameReader | None = None  # reads that segment
        self._frame_count = 0  # valid frames in that segment
        self._number = 0  # the last segment read, or 0
        self._path = ""
        self._identity = identity
        self._kept_bytes = kept_bytes
        self._on_evicted = on_evicted
        self._entry_bytes = 0  # memory used by ``entries``
        # The entry before the log's start, then the first entry of each later term up to the base.
        # This is enough to look up the term of any evicted entry.
        self._terms = [self.base]
        # The configurations among the evicted entries, with their indexes.
        self._configurations: list[tuple[Index, ConfState]] = []

    def read(self, segment: SegmentFile) -> DiskTask[None]:
        """Verify and apply a segment's frames, up to the first position without a valid one."""
        yield from self.close()
        frames = self.frames = yield from open_frames(segment.path, segment.size_bytes)
        frame = yield from frames.frame(0)
        if frame is None:
            reason = "the first frame is damaged, or a newer version of raftkv wrote it"
            raise CorruptionError(segment.path, reason, offset=0)
        if not self._number and segment.number > 1:
            # Older segments were removed after a snapshot. `finish` checks that it covers them.
            self.tail.sequence, self.tail.crc = frame.sequence - 1, frame.previous_crc
        if self._number and frame.sequence != self.tail.sequence + 1:
            reason = f"damaged or missing: {segment.path} starts with frame {frame.sequence}"
            raise CorruptionError(
                self._path, reason, offset=self.end, sequence=self.tail.sequence + 1
            )
        self._path = segment.path
        self.salt = frame.salt
        self.end = 0
        self._frame_count = 0
        while frame is not None and frame.salt == self.salt:
            self._apply(segment, frame)
            self._evict()
            frame = None  # free this frame, which may be large, before reading the next
            frame = yield from frames.frame(self.end)
        self._number = segment.number

    def close(self) -> DiskTask[None]:
        """Close the most recently read segment."""
        frames, self.frames = self.frames, None
        if frames is not None:
            yield from frames.close()

    def base_configuration(self) -> tuple[Index, ConfState]:
        """Return (entry index, configuration) in effect at the base."""
        snapshot = self.tail.snapshot
        known = (0, ConfState()) if snapshot is None else (snapshot.config_index, snapshot.conf)
        return max((known, *self._configurations), key=lambda found: found[0])

    def _apply(self, segment: SegmentFile, frame: Frame) -> None:
        def damage(reason: str) -> CorruptionError:
            return CorruptionError(
                segment.path, reason, offset=frame.offset, sequence=frame.sequence
            )

        if (frame.sequence, frame.previous_crc) != (self.tail.sequence + 1, self.tail.crc):
            raise damage(f"the frame does not continue frame {self.tail.sequence}")
        try:
            record = decode_record(frame.payload)
        except ValueError as error:
            raise damage(f"the record is unknown to this version of raftkv: {error}") from None
        if isinstance(record, SegmentStart) is not (frame.offset == 0):
            raise damage("a segment must have exactly one start record, in its first frame")
        if isinstance(record, SegmentStart):
            reason = self._start(segment, record)
        elif isinstance(record, SnapshotRecord):
            reason = self._snapshot(record)
        else:
            reason = self._append(record.hard_state, record.entries)
        if reason is not None:
            raise damage(reason)
        self.tail.sequence = frame.sequence
        self.tail.crc = frame.crc
        self.end = frame.end
        self.bytes_since_snapshot += frame.end - frame.offset
        if isinstance(record, SnapshotRecord):
            self.bytes_since_snapshot = 0
        self._frame_count += 1

    def _start(self, segment: SegmentFile, start: SegmentStart) -> str | None:
        """Enter a segment. Return the reason if it does not belong here, else None."""
        if start.number != segment.number:
            return f"the file contains segment {start.number}: files were swapped or copied"
        if start.member_id != self._identity.disk_id:
            return (
                f"the log belongs to member {start.member_id:016x}, "
                f"but the directory to member {self._identity.disk_id:016x}"
            )
        if start.size_bytes != segment.size_bytes:
            return f"the file has {segment.size_bytes} bytes instead of {start.size_bytes}"
        tail = self.tail
        if self._number:
            self.sealed.append(SealedSegment(self._number, start.last.index))
        elif segment.number > 1:
            tail.last = start.last
            self._restart_after(start.last)
            tail.hard_state, tail.snapshot = start.hard_state, start.snapshot
        found = (start.last, start.hard_state, start.snapshot)
        if found != (tail.last, tail.hard_state, tail.snapshot):
            return "the segment's initial state differs from the previous segment's final state"
        return None

    def _append(self, hard_state: HardState | None, entries: Sequence[Entry]) -> str | None:
        """Apply a write. Return the reason if it is invalid, else None."""
        if entries:
            first_index = entries[0].index
            if not self.tail.base_index < first_index <= self.tail.last.index + 1:
                return f"entry {first_index} follows entry {self.tail.last.index}"
            if first_index <= self.tail.hard_state.commit:
                return f"entry {first_index} is overwritten although it was committed"
            for index, entry in enumerate(entries, first_index):
                if entry.index != index:
                    return f"entry {entry.index} follows entry {index - 1}"
            if first_index <= self.base.index:
                # The new entries overwrite entries of removed segments.
                self._restart_after(self._entry_before(first_index))
            replaced = self.entries[first_index - 1 - self.base.index :]
            self._entry_bytes += _memory_bytes(entries) - _memory_bytes(replaced)
            del self.entries[first_index - 1 - self.base.index :]
            self.entries.extend(entries)
            self.tail.last = self.entries[-1].id
        if hard_state is not None:
            if hard_state.commit < self.tail.base_index:
                return f"the snapshot of entry {self.tail.base_index} is not committed"
            self.tail.hard_state = hard_state
        return None

    def _entry_before(self, first_index: Index) -> EntryId:
        """Return the id of the entry before ``first_index``, whose segment was removed."""
        snapshot = self.tail.snapshot
        if snapshot is not None and snapshot.last.index == first_index - 1:
            return snapshot.last
        return EntryId(_UNKNOWN_TERM, first_index - 1)

    def _snapshot(self, record: SnapshotRecord) -> str | None:
        """Apply a snapshot record. Return the reason if it is invalid, else None."""
        ref, tail = record.snapshot, self.tail
        if ref.name != snapshot_name(ref.last) or ref.last.index < tail.base_index:
            return f"the snapshot {ref.name!r:.100} follows that of entry {tail.base_index}"
        if record.installs:
            tail.last = ref.last
            self._restart_after(ref.last)
            mark_obsolete(self.sealed, ref.last.index)
        elif ref.last.index >= self._terms[0].index:
            # A snapshot older than the log's start cannot be checked, because its segments were
            # removed after a later snapshot.
            if self._id_of(ref.last.index) not in (
                ref.last,
                EntryId(_UNKNOWN_TERM, ref.last.index),
            ):
                return f"the log does not hold entry {ref.last.index} of the snapshot"
            if ref.last.index >= self.base.index:
                self._restart_after(ref.last, self.entries[ref.last.index - self.base.index :])
        tail.snapshot = ref
        return self._append(record.hard_state, record.entries)

    def _id_of(self, index: Index) -> EntryId | None:
        """Return the id at ``index``, even if evicted, or None if it is beyond the log's end."""
        if index > self.tail.last.index:
            return None
        if index > self.base.index:
            return self.entries[index - self.base.index - 1].id
        run = bisect_right(self._terms, index, key=lambda first: first.index) - 1
        return EntryId(self._terms[run].term, index)

    def _restart_after(self, base: EntryId, entries: Sequence[Entry] = ()) -> None:
        """Restart the log after ``base``, with ``entries``."""
        self.base = base
        self._terms = [base]
        self.entries = list(entries)
        self._entry_bytes = _memory_bytes(entries)

    def _evict(self) -> None:
        """Evict old committed entries, which can never be overwritten, to stay within memory."""
        excess = self._entry_bytes - self._kept_bytes
        if excess <= self._kept_bytes // 8:
            return  # evict in batches, because each eviction moves the remaining entries
        count = 0
        for entry in self.entries:
            if excess <= 0 or entry.index > self.tail.hard_state.commit:
                break
            count += 1
            excess -= _memory_bytes((entry,))
            if entry.term != self._terms[-1].term:
                self._terms.append(entry.id)
            if entry.type is EntryType.CONFIG:
                self._configurations.append((entry.index, decode_conf_state(entry.data)))
        if count:
            evicted = self.entries[:count]
            del self.entries[:count]
            self.base = evicted[-1].id
            self._entry_bytes -= _memory_bytes(evicted)
            self._on_evicted(evicted)

    def finish(self, segments: Sequence[SegmentFile]) -> DiskTask[None]:
        """Distinguish a torn final write from corruption, and check that nothing is missing."""
        if self.frames is None:
            if self._identity.cluster_id is not None:
                raise CorruptionError(WAL, "the identity names a cluster, but the log is missing")
            return
        path = segments[-1].path
        sequence = self.tail.sequence + 1
        later, self.torn_bytes = yield from self.frames.skip(
            self.end, sequence=sequence, salt=self.salt
        )
        if later is not None:
            reason = (
                f"the frame is damaged, but the later frame {later.sequence} is valid and shows "
                f"that frames up to {later.durable_sequence} were durable"
            )
            raise CorruptionError(path, reason, offset=self.end, sequence=sequence)
        if segments[0].number > 1 and self.tail.snapshot is None:
            raise CorruptionError(WAL, f"segment {segments[0].number - 1} is missing")
        first_base = self._terms[0]
        if first_base.index > self.tail.base_index:
            reason = (
                f"entries {self.tail.base_index + 1} to {first_base.index} are missing: they are "
                f"in no segment, and the newest snapshot is of entry {self.tail.base_index}"
            )
            raise CorruptionError(WAL, reason)
        before = segments[-2] if len(segments) > 1 else None
        if before and before.state is SegmentState.ACTIVE and self._frame_count > 1:
            raise CorruptionError(before.path, "the segment is not sealed, but a later one is used")
        commit_index = self.tail.hard_state.commit
        if commit_index > self.tail.last.index:
            raise CommittedEntriesLostError(
                path, last_index=self.tail.last.index, commit_index=commit_index
            )
        if self._identity.cluster_id is None and self.tail.last.index:
            raise CorruptionError(IDENTITY, "the identity names no cluster, but the log is in use")


def _memory_bytes(entries: Sequence[Entry]) -> int:
    return sum(len(entry.data) + ENTRY_MEMORY_BYTES for entry in entries)


def _remove(directory: str, names: list[str]) -> DiskTask[None]:
    if names:
        yield tuple(Unlink(f"{directory}/{name}") for name in names)


def _make_durable(segments: Sequence[SegmentFile], replay: _Replay) -> DiskTask[ActiveSegment]:
    """Rewrite the last segment's valid frames, and finish an interrupted roll."""
    last = segments[-1]
    assert replay.frames is not None
    handle = yield from rewrite_file(
        WAL,
        segment_name(last.number, last.state),
        replay.frames.handle,
        replay.end,
        size_bytes=last.size_bytes,
    )
    yield from replay.close()
    if len(segments) > 1 and segments[-2].state is SegmentState.ACTIVE:
        # Seal the previous segment only now that the last segment's name is known to be durable.
        yield seal(segments[-2].number)
    return ActiveSegment(
        number=last.number,
        handle=handle,
        salt=replay.salt,
        size_bytes=last.size_bytes,
        end=replay.end,
        zeroed_end=replay.end,
    )
