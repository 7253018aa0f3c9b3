"""Buffered reading of a segment's frames, with memory use independent of the file's size.

A node must be able to restart within the memory limit it ran with. The buffer holds one chunk of
the file, or one frame if that is larger. All methods that read are disk tasks.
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

CHUNK_BYTES: Final = 1 << 20


class FrameReader:
    """An open segment whose size, according to the directory listing, is ``size_bytes``."""

    def __init__(self, handle: Handle, size_bytes: int) -> None:
        self.handle = handle
        self._size_bytes = size_bytes
        self._chunk = b""
        self._chunk_at = 0

    def frame(self, offset: int) -> DiskTask[Frame | None]:
        """Return the frame at ``offset``, or None if no valid frame starts there."""
        yield from self._load(offset, HEADER_BYTES)
        needed_bytes = used_bytes(self._chunk, offset - self._chunk_at)
        if needed_bytes is None or offset + needed_bytes > self._size_bytes:
            return None
        yield from self._load(offset, needed_bytes)
        frame = decode_frame(self._chunk, offset - self._chunk_at, chunk_at=self._chunk_at)
        if needed_bytes > CHUNK_BYTES:
            self._chunk = b""
        return frame

    def skip(
        self, offset: int, *, sequence: int = 0, salt: int | None = None
    ) -> DiskTask[tuple[Frame | None, int]]:
        """Scan past ``offset``, where no valid frame starts.

        Return the next valid frame with a higher ``sequence`` and this ``salt`` (None matches any),
        and the distance from ``offset`` to the last non-zero byte scanned. Every sector boundary is
        checked, because the length field of a damaged frame cannot be trusted.
        """
        at = end = offset
        first = offset + SECTOR_BYTES
        while at < self._size_bytes:
            yield from self._load(at, SECTOR_BYTES)
            chunk = self._chunk[at - self._chunk_at :]
            if not chunk:
                break  # the file has shrunk since it was listed
            # A new segment is mostly zeros, and comparing is much faster than stripping.
            if chunk != bytes(len(chunk)):
                end = at + len(chunk.rstrip(b"\0"))
            position = find_header(chunk, max(0, first - at))
            while position >= 0:
                frame = yield from self.frame(at + position)
                if frame and frame.sequence > sequence and salt in (None, frame.salt):
                    return frame, end - offset
                position = find_header(chunk, position + SECTOR_BYTES)
            at += len(chunk)
        return None, end - offset

    def close(self) -> DiskTask[None]:
        yield (Close(self.handle),)

    def _load(self, offset: int, size: int) -> DiskTask[None]:
        """Buffer ``size`` bytes from ``offset``, or as many as the file has."""
        end = min(offset + size, self._size_bytes)
        if self._chunk_at <= offset and end <= self._chunk_at + len(self._chunk):
            return
        self._chunk = b""  # free the old chunk before reading the next
        # Read whole sectors, so that the next chunk starts on a sector boundary.
        size = max(CHUNK_BYTES, size + -size % SECTOR_BYTES)
        (chunk,) = yield (Pread(self.handle, offset, min(size, self._size_bytes - offset)),)
        assert isinstance(chunk, bytes)
        self._chunk, self._chunk_at = chunk, offset


def open_frames(path: str, size_bytes: int) -> DiskTask[FrameReader]:
    (handle,) = yield (Open(path, read_only=True),)
    assert isinstance(handle, int)
    return FrameReader(handle, size_bytes)
