"""Verifying the records of a copy from its bytes."""

import io
from contextlib import closing, suppress

import pytest

from raftkv.kv.engine import DamagedError, Table
from tests.kv.support import open_engine

# Within a leaf, around the size that needs an overflow page, and larger than one read.
SIZES = (10, 1900, 2000, 2100, 4076, 4077, 9000, 600_000)
LONG_KEY = b"k" * 2000 + b"<long key>"


def marker(size):
    return b"<%d>" % size


@pytest.fixture(scope="module")
def copied():
    with open_engine("lmdb") as engine:
        with engine.write() as writer:
            writer.putmulti(Table.CUR, [(b"%05d" % number, bytes(40)) for number in range(9000)])
            writer.put(Table.CUR, LONG_KEY, b"")
            for size in SIZES:
                writer.put(Table.REV, b"key of %d;" % size, marker(size).rjust(size))
        file = io.BytesIO()
        with closing(engine.start_copy()) as copy:
            copy.write_to(file)
        assert abs(engine.used_bytes() - file.tell()) < 4096
    return copy, file.getvalue()


def verify(copy, data):
    reads = copy.verify(len(data))
    with suppress(StopIteration):
        offset, size = next(reads)
        while True:
            offset, size = reads.send(data[offset : offset + size])


@pytest.mark.parametrize(
    "part", [*map(marker, SIZES), b"key of 10;", b"key of 9000;", b"<long key>", b"08999"]
)
def test_a_changed_byte_is_found_after_the_engine_is_closed(copied, part):
    copy, data = copied
    verify(copy, data)
    assert part in data
    with pytest.raises(DamagedError):
        verify(copy, data.replace(part, part[:-1] + b"!"))


def test_a_page_of_zeros_and_a_truncated_copy_are_found(copied):
    copy, data = copied
    start = data.index(b"04321") // 4096 * 4096 + 24
    for damaged in (data[:start] + bytes(4096) + data[start + 4096 :], data[: start + 100]):
        with pytest.raises(DamagedError):
            verify(copy, damaged)
