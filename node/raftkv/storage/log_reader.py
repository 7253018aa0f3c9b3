"""Reads committed entries back from the write-ahead log while it is being written.

The log on disk is a history of writes, so it also holds entries that a later leader replaced:

    frame 7    entries 20@3 21@3 22@3    commit 20
    frame 8    entries 22@4              commit 21
    frame 9    entries 23@5              commit 21

An entry is therefore held back until it is known to be final. That is so once a frame has committed
it, or an entry of the reading leader's own term follows it, because a leader never replaces its own
log. A leader of term 5 gets 20@3 after frame 7, 21@3 after frame 8, and the rest after frame 9.
"""

import errno
from collections import deque
from collections.abc import Sequence

from raftkv.raft.messages import ENTRY_MEMORY_BYTES, Entry, Index, Term
from raftkv.storage.disk import Close, DiskError, DiskTask, Handle, Open
from raftkv.storage.errors import StorageError
from raftkv.storage.frame_reader import FrameReader
from raftkv.storage.layout import WAL, SegmentState, segment_name
from raftkv.storage.wal import Frame, SegmentStart, SnapshotRecord, Wal, decode_record

# The size of a sealed segment is unknown here. This only limits what a damaged header can claim.
_SEGMENT_BYTES_MAX = 1 << 30


class LogUnreadableError(StorageError):
    """The entries have been removed or damaged. This is not fatal: a snapshot replaces them."""


class LogReader:
    """Reads the entries from index ``first`` on, for the leader of ``term``. Call `close` last."""

    def __init__(self, wal: Wal, first: Index, term: Term) -> None:
        self._wal = wal
        self._term = term
        self._final: deque[Entry] = deque()  # not returned yet
        self._next = first  # the first index that is not known to be final
        self._held: list[Entry] = []  # from ``_next`` on
        self._number = wal.segment_of(first)
        self._handle: Handle | None = None
        self._frames: FrameReader | None = None
        self._is_sealed = False  # ``_frames`` reads the whole segment, not only a durable prefix
        self._offset = 0
        self._sequence: int | None = None  # of the last frame

    def read(self, bytes_max: int) -> DiskTask[list[Entry]]:
        """Return the next entries that fit, but at least one unless the log ends here."""
        entries: list[Entry] = []
        while True:
            while not self._final:
                frame = yield from self._next_frame()
                if frame is None:
                    return entries
                self._take(frame)
            bytes_max -= len(self._final[0].data) + ENTRY_MEMORY_BYTES
            if bytes_max < 0 and entries:
                return entries
            entries.append(self._final.popleft())

    def close(self) -> DiskTask[None]:
        handle, self._handle, self._frames = self._handle, None, None
        if handle is not None:
            yield (Close(handle),)

    def _take(self, frame: Frame) -> None:
        record = decode_record(frame.payload)
        if isinstance(record, SegmentStart):
            return
        if isinstance(record, SnapshotRecord) and record.installs:
            self._held.clear()
        self._hold(record.entries)
        held = self._held
        count = 0 if record.hard_state is None else record.hard_state.commit + 1 - self._next
        if held and held[-1].term == self._term:
            count = len(held)
        final = held[: max(0, count)]
        del held[: len(final)]
        self._next += len(final)
        self._final += final

    def _hold(self, entries: Sequence[Entry]) -> None:
        if not entries:
            return
        position = entries[0].index - self._next
        if position > len(self._held):
            raise LogUnreadableError(f"the log lacks entry {self._next + len(self._held)}")
        self._held[max(0, position) :] = entries[max(0, -position) :]

    def _next_frame(self) -> DiskTask[Frame | None]:
        """Return the next frame, or None if all durable ones have been read."""
        while True:
            is_new = self._frames is None
            if self._frames is None:
                if self._handle is None:
                    self._handle = yield from _open(self._number)
                end = self._wal.durable_end(self._number)
                if end == self._offset:
                    return None
                self._is_sealed = end is None
                self._frames = FrameReader(self._handle, end or _SEGMENT_BYTES_MAX)
            frame = yield from self._frames.frame(self._offset)
            if frame is not None and self._sequence in (None, frame.sequence - 1):
                self._offset, self._sequence = frame.end, frame.sequence
                return frame
            if frame is not None or not self._offset or (is_new and not self._is_sealed):
                raise LogUnreadableError(f"segment {self._number} or the one before is damaged")
            self._frames = None
            if self._is_sealed:
                yield from self.close()
                self._number, self._offset = self._number + 1, 0


def _open(number: int) -> DiskTask[Handle]:
    """Open a segment, which may be renamed at any moment."""
    for state in (SegmentState.ACTIVE, SegmentState.SEALED):
        try:
            (handle,) = yield (Open(f"{WAL}/{segment_name(number, state)}", read_only=True),)
        except DiskError as error:
            if error.errno != errno.ENOENT:
                raise
        else:
            assert isinstance(handle, int)
            return handle
    raise LogUnreadableError(f"segment {number} has been removed")
