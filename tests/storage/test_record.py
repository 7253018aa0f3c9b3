"""Frames and records: bytes <-> values."""

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.raft.messages import (
    ConfState,
    Entry,
    EntryId,
    EntryType,
    HardState,
    encode_conf_state,
)
from raftkv.storage.wal import (
    HEADER_BYTES,
    SECTOR_BYTES,
    AppendRecord,
    SegmentStart,
    SnapshotRecord,
    SnapshotRef,
    decode_frame,
    decode_record,
    encode_frame,
    encode_record,
    frame_bytes,
)

U32 = st.integers(0, (1 << 32) - 1)
U63 = st.integers(0, (1 << 63) - 1)
U64 = st.integers(0, (1 << 64) - 1)
HARD_STATES = st.builds(HardState, term=U63, vote=st.none() | U64, commit=U63)
ENTRIES = st.builds(
    Entry, term=U63, index=U63, type=st.sampled_from(EntryType), data=st.binary(max_size=2000)
)
RECORDS = st.one_of(
    st.builds(
        SegmentStart,
        number=U63,
        size_bytes=U63,
        member_id=U64,
        last=st.builds(EntryId, term=U63, index=U63),
        hard_state=HARD_STATES,
    ),
    st.builds(
        AppendRecord, hard_state=st.none() | HARD_STATES, entries=st.lists(ENTRIES, max_size=5)
    ),
)


def frame_of(payload: bytes, *, sequence: int = 5, salt: int = 77) -> bytes:
    chunks, _ = encode_frame(
        payload, salt=salt, sequence=sequence, durable_sequence=sequence - 1, previous_crc=123
    )
    return b"".join(chunks)


@given(RECORDS)
def test_a_record_survives_encoding(record: AppendRecord | SegmentStart) -> None:
    assert decode_record(encode_record(record)) == record


@given(st.binary(max_size=200))
def test_malformed_record_raises_value_error(data: bytes) -> None:
    try:
        record = decode_record(data)
    except msgspec.MsgspecError:
        return
    assert isinstance(record, AppendRecord | SegmentStart)


@given(st.binary(max_size=3000), U64, U64, U64, U32)
def test_a_frame_survives_encoding(
    payload: bytes, salt: int, sequence: int, durable_sequence: int, previous_crc: int
) -> None:
    chunks, crc = encode_frame(
        payload,
        salt=salt,
        sequence=sequence,
        durable_sequence=durable_sequence,
        previous_crc=previous_crc,
    )
    data = bytes(SECTOR_BYTES) + b"".join(chunks) + b"what follows"
    frame = decode_frame(data, SECTOR_BYTES)
    assert frame is not None
    assert frame.offset == SECTOR_BYTES
    assert frame[1:] == (sequence, salt, durable_sequence, previous_crc, crc, payload)
    assert frame.end == SECTOR_BYTES + sum(map(len, chunks))
    assert frame.end % SECTOR_BYTES == 0


@pytest.mark.parametrize("size", [0, 1, 471, 472, 473, 4096, 1 << 20])
def test_a_payload_of_zeros_is_a_payload(size: int) -> None:
    data = frame_of(bytes(size))
    assert len(data) == frame_bytes(size)
    frame = decode_frame(data, 0)
    assert frame is not None
    assert frame.payload == bytes(size)


def test_an_entry_of_zeros_over_whole_sectors_survives() -> None:
    record = AppendRecord(None, [Entry(1, 1, EntryType.NORMAL, bytes(4096))])
    frame = decode_frame(frame_of(encode_record(record)), 0)
    assert frame is not None
    assert decode_record(frame.payload) == record


@settings(max_examples=30)
@given(st.binary(max_size=40))
def test_every_flipped_bit_makes_a_frame_invalid(payload: bytes) -> None:
    data = frame_of(payload)
    for offset in range(HEADER_BYTES + len(payload)):
        for bit in range(8):
            damaged = bytearray(data)
            damaged[offset] ^= 1 << bit
            assert decode_frame(bytes(damaged), 0) is None, (offset, bit)


@given(st.binary(min_size=1, max_size=1500), st.data())
def test_no_prefix_of_a_frame_is_valid(payload: bytes, data: st.DataObject) -> None:
    used = frame_of(payload)[: HEADER_BYTES + len(payload)]
    length = data.draw(st.integers(0, len(used) - 1))
    assert decode_frame(used[:length], 0) is None
    # Whatever follows the prefix, unless it happens to be the original remainder.
    if any(used[length:]):
        assert decode_frame(used[:length].ljust(len(used), b"\0"), 0) is None


def test_the_format_is_what_the_documentation_says() -> None:
    # Spelled out from docs/internals/file-formats.md: changing this changes the format.
    payload = encode_record(
        AppendRecord(HardState(3, 7, 1), [Entry(3, 2, EntryType.NORMAL, b"hi")])
    )
    assert payload == b"\x93\x02" + b"\x93\x03\x07\x01" + b"\x91\x94\x03\x02\x00\xc4\x02hi"
    start = SegmentStart(2, 4096, 5, EntryId(3, 1), HardState(3, None, 1))
    body = b"\x01\x02\xcd\x10\x00\x05" + b"\x92\x03\x01" + b"\x93\x03\xc0\x01"
    assert encode_record(start) == b"\x97" + body + b"\xc0"
    # The format from before snapshots existed.
    assert decode_record(b"\x96" + body) == start
    ref = SnapshotRef(EntryId(3, 1), 1, ConfState((5,)), b"hash", "name")
    assert encode_record(SnapshotRecord(ref, True, HardState(3, None, 1), [])) == (
        b"\x95\x03"
        + (b"\x95\x92\x03\x01\x01" + encode_conf_state(ConfState((5,))))
        + b"\xc4\x04hash\xa4name\xc3\x93\x03\xc0\x01\x90"
    )
    chunks, crc = encode_frame(
        payload,
        salt=0x1122334455667788,
        sequence=9,
        durable_sequence=8,
        previous_crc=0xAABBCCDD,
    )
    fields = (
        b"RKW\x01"
        + len(payload).to_bytes(4, "little")
        + bytes.fromhex("8877665544332211")
        + (9).to_bytes(8, "little")
        + (8).to_bytes(8, "little")
        + bytes.fromhex("ddccbbaa")
    )
    assert crc == 0x918E7980
    frame = fields + crc.to_bytes(4, "little") + payload
    assert b"".join(chunks) == frame.ljust(SECTOR_BYTES, b"\0")
