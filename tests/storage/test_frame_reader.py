"""Frames read through a buffer: the same as if the segment were in memory."""

import pytest

from raftkv.storage import frame_reader
from raftkv.storage.disk import run_task
from raftkv.storage.frame_reader import FrameReader, open_frames
from raftkv.storage.wal import SECTOR_BYTES, Frame, encode_frame
from tests.simulation.disk import SimDisk


def frame_of(payload: bytes, *, sequence: int = 1, salt: int = 77) -> bytes:
    chunks, _ = encode_frame(
        payload, salt=salt, sequence=sequence, durable_sequence=0, previous_crc=0
    )
    return b"".join(chunks)


class Segment:
    """A file, and its reader."""

    def __init__(self, content: bytes, size_bytes: int | None = None) -> None:
        self.disk = SimDisk()
        self.disk.write("segment", content)
        size_bytes = len(content) if size_bytes is None else size_bytes
        self.reader: FrameReader = run_task(self.disk, open_frames("segment", size_bytes))

    def frame(self, offset: int) -> Frame | None:
        return run_task(self.disk, self.reader.frame(offset))

    def skip(self, offset: int, sequence: int = 5, salt: int = 77) -> tuple[Frame | None, int]:
        return run_task(self.disk, self.reader.skip(offset, sequence=sequence, salt=salt))


@pytest.fixture(params=[SECTOR_BYTES, 8 * SECTOR_BYTES, 1 << 20], autouse=True)
def piece_bytes(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> int:
    monkeypatch.setattr(frame_reader, "CHUNK_BYTES", request.param)
    return int(request.param)


def test_frames_of_any_length_are_read_one_after_the_other() -> None:
    payloads = [bytes([number]) * size for number, size in enumerate((3, 472, 473, 9000, 0, 5000))]
    segment = Segment(b"".join(map(frame_of, payloads)) + bytes(20_000))
    offset = 0
    for payload in payloads:
        frame = segment.frame(offset)
        assert frame is not None
        assert (frame.offset, frame.payload) == (offset, payload)
        offset = frame.end
    assert segment.frame(offset) is None
    assert segment.skip(offset) == (None, 0)


def test_frame_longer_than_the_file_is_invalid() -> None:
    content = frame_of(bytes(5000))
    assert Segment(content[:-SECTOR_BYTES]).frame(0) is None
    # The file was cut after it was listed.
    assert Segment(content[:-SECTOR_BYTES], len(content)).frame(0) is None


@pytest.mark.parametrize(
    ("sequence", "salt", "is_found"),
    [(6, 77, True), (5, 77, False), (4, 77, False), (6, 78, False)],
)
def test_a_later_frame_counts_by_sequence_and_salt(
    sequence: int, salt: int, *, is_found: bool
) -> None:
    at = 13 * SECTOR_BYTES
    segment = Segment(bytes(at) + frame_of(b"later", sequence=sequence, salt=salt) + bytes(9000))
    later, written_bytes = segment.skip(0)
    assert (later is not None) is is_found
    assert at < written_bytes <= at + SECTOR_BYTES
    if later is not None:
        assert (later.offset, later.sequence) == (at, sequence)


def test_later_frame_is_found_despite_a_damaged_length() -> None:
    for length in (b"\xff\xff\xff\xff", b"\x00\x20\x00\x00"):
        damaged = bytearray(frame_of(bytes(5000)))
        damaged[4:8] = length
        later, _ = Segment(bytes(damaged) + frame_of(b"later", sequence=6) + bytes(9000)).skip(0)
        assert later is not None
        assert later.payload == b"later"


def test_frame_that_is_not_sector_aligned_is_skipped() -> None:
    noise = b"x" + frame_of(b"?", sequence=9)[:40] + b"RKW\x01" * 2000
    noise += bytes(-len(noise) % SECTOR_BYTES)
    later, _ = Segment(noise + frame_of(b"later", sequence=6)).skip(0)
    assert later is not None
    assert later.offset == len(noise)


def test_trailing_bytes_are_counted_up_to_the_last_non_zero_one() -> None:
    frame = frame_of(b"first")
    segment = Segment(frame + bytes(3000) + b"torn" + bytes(9000))
    assert segment.skip(len(frame)) == (None, 3004)
