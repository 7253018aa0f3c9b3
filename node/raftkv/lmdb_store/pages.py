"""Verifying the records in a copy of the store, by reading LMDB's pages from the snapshot file.

Reading them through LMDB would need the copy's transaction. While that is open, no page that a
writer frees can be reused, and the store's file grows by up to 100 MB a second.

A copy has two meta pages, followed by the pages in use. Records are *nodes* in leaf pages. A large
value is on overflow pages, which precede its leaf:

    page        number (8), unused (2), flags (2), then:
      leaf        end of the offsets (2), unused (2), the offset of each node (2)
      overflow    number of pages (4), the value
    node        size of the value (4), flags (2), size of the key (2), the key,
                the value or the number of its overflow page (8)

This is the layout of LMDB 0.9 on a little-endian 64-bit machine, as in every snapshot.
"""

import struct
from collections.abc import Iterator
from typing import Final

from google_crc32c import extend as extend_crc32c
from google_crc32c import value as crc32c

from raftkv.kv.copies import PREAMBLE_BYTES
from raftkv.kv.engine import CopyReads, DamagedError

#: py-lmdb bundles LMDB 0.9 and 1.0, whose files differ. Every environment is opened with this one.
LIB_VERSION: Final = 0

_META_PAGES: Final = 2
_PAGE: Final = struct.Struct("<8x2xHI")
_NODE: Final = struct.Struct("<IHH")
_IS_LEAF: Final = 0x02
_IS_OVERFLOW: Final = 0x04
_HAS_OVERFLOW: Final = 0x01
_IS_TABLE: Final = 0x02  # a node of LMDB's own list of tables, which has no checksum
_READ_BYTES: Final = 256 << 10  # about two milliseconds of work if the records are small

_LargeValue = tuple[int, int, int]  # its offset in the copy, its size, and the CRC of its key


def verify_copy(size_bytes: int, page_bytes: int, record_count: int) -> CopyReads:
    """Raise `DamagedError` unless the copy holds ``record_count`` records with valid checksums."""
    offset, found_count = PREAMBLE_BYTES + _META_PAGES * page_bytes, 0
    while offset < size_bytes:
        data = yield offset, _READ_BYTES
        large_values: list[_LargeValue] = []
        at = 0
        try:
            while at < max(1, len(data)):
                flags, count = _PAGE.unpack_from(data, at)
                if flags & _IS_LEAF:
                    for large in _verify_leaf(data[at : at + page_bytes]):
                        found_count += 1
                        if large is not None:
                            large_values.append(large)
                at += page_bytes * (max(1, count) if flags & _IS_OVERFLOW else 1)
        except struct.error:
            raise DamagedError("a page in the copy of the store is damaged") from None
        offset += at
        yield from _verify_large(large_values)
    if found_count != record_count:
        raise DamagedError(f"the copy of the store has {found_count} of {record_count} records")


def _verify_leaf(page: bytes) -> Iterator[_LargeValue | None]:
    """Yield None for each record that is verified, and the values that are on other pages."""
    offsets_end = int.from_bytes(page[12:14], "little")
    for (at,) in struct.iter_unpack("<H", page[_PAGE.size : offsets_end]):
        value_bytes, flags, key_bytes = _NODE.unpack_from(page, at)
        key_at = at + _NODE.size
        value_at = key_at + key_bytes
        if flags & _HAS_OVERFLOW:
            (number,) = struct.unpack_from("<Q", page, value_at)
            offset = PREAMBLE_BYTES + number * len(page) + _PAGE.size
            yield offset, value_bytes, crc32c(page[key_at:value_at])
        elif not flags & _IS_TABLE:
            if crc32c(page[key_at : value_at + value_bytes]):
                raise _damaged()
            yield None


def _verify_large(values: list[_LargeValue]) -> CopyReads:
    start, data = 0, b""
    for offset, size_bytes, key_crc in values:
        crc, end = key_crc, offset + size_bytes
        at = offset
        while at < end:
            if not start <= at < start + len(data):
                start, data = at, (yield at, _READ_BYTES)
                if not data:
                    raise _damaged()
            part = data[at - start : end - start]
            crc = extend_crc32c(crc, part)
            at += len(part)
        if crc:
            raise _damaged()


def _damaged() -> DamagedError:
    return DamagedError("a record in the copy of the store is damaged")
