"""Reads the frames of a segment through a buffer, so that the file's size costs no memory.

A node must come back within the memory that it served with. What is in memory at once is a piece of
the file, or one frame where that is longer. Called by `raftkv.storage.recovery` and by
`raftkv.storage.dump`; all methods that read are disk tasks.
"""

from typing import Final

from raftkv.storage.disk import Close, DiskTask, Handle, Open, Pread
from raftkv.storage.wal import (
    HEADER_BYTES,
    SECTOR_BYTES,
    Frame,
    decode_frame,
    find_header,
    used_bytes,
)

PIECE_BYTES: Final = 1 << 20


class FrameReader:
    """One open segment of ``size_bytes``, as the directory lists it."""

    def __init__(self, handle: Handle, size_bytes: int) -> None:
        self.handle = handle
        self._size_bytes = size_bytes
        self._piece = b""
        self._piece_at = 0

    def frame(self, offset: int) -> DiskTask[Frame | None]:
        """The frame at ``offset``, or None if no valid one starts there."""
        yield from self._load(offset, HEADER_BYTES)
        needed_bytes = used_bytes(self._piece, offset - self._piece_at)
        if needed_bytes is None or offset + needed_bytes > self._size_bytes:
            return None
        yield from self._load(offset, needed_bytes)
        frame = decode_frame(self._piece, offset - self._piece_at, piece_at=self._piece_at)
        if needed_bytes > PIECE_BYTES:
            self._piece = b""
        return frame

    def skip(
        self, offset: int, *, sequence: int = 0, salt: int | None = None
    ) -> DiskTask[tuple[Frame | None, int]]:
        """Look behind ``offset``, where no valid frame starts.

        Returns the next valid frame with a higher ``sequence`` and this ``salt`` (None: any), and
        how many bytes from ``offset`` on are not the zeros that nothing was written over. Looks at
        every place where a frame may start: the length of what lies before is not believed.
        """
        at = end = offset
        first = offset + SECTOR_BYTES
        while at < self._size_bytes:
            yield from self._load(at, SECTOR_BYTES)
            piece = self._piece[at - self._piece_at :]
            if not piece:
                break  # the file is shorter than it was when it was listed
            # Most of a new segment is zeros, and comparing them is far quicker than stripping.
            if piece != bytes(len(piece)):
                end = at + len(piece.rstrip(b"\0"))
            position = find_header(piece, max(0, first - at))
            while position >= 0:
                frame = yield from self.frame(at + position)
                if frame and frame.sequence > sequence and salt in (None, frame.salt):
                    return frame, end - offset
                position = find_header(piece, position + SECTOR_BYTES)
            at += len(piece)
        return None, end - offset

    def close(self) -> DiskTask[None]:
        """Close the file."""
        yield (Close(self.handle),)

    def _load(self, offset: int, size: int) -> DiskTask[None]:
        """Have ``size`` bytes from ``offset`` on in the piece, or all that the file has there."""
        end = min(offset + size, self._size_bytes)
        if self._piece_at <= offset and end <= self._piece_at + len(self._piece):
            return
        self._piece = b""  # never two of them
        # Whole sectors, so that the next piece begins with one.
        size = max(PIECE_BYTES, size + -size % SECTOR_BYTES)
        (piece,) = yield (Pread(self.handle, offset, min(size, self._size_bytes - offset)),)
        assert isinstance(piece, bytes)
        self._piece, self._piece_at = piece, offset


def open_frames(path: str, size_bytes: int) -> DiskTask[FrameReader]:
    """Open the segment at ``path``."""
    (handle,) = yield (Open(path, read_only=True),)
    assert isinstance(handle, int)
    return FrameReader(handle, size_bytes)
