"""A reader for bbolt files, the B+ trees in which etcd stores its data.

Pages are read one at a time, so memory use is independent of file size. Malformed input raises
`ValueError`.
"""

import os
import struct
from collections.abc import Iterator
from typing import BinaryIO, Final

_PAGE_HEADER: Final = struct.Struct("<QHHI")  # id, flags, element count, overflow pages
# Magic, version, page size, flags, root page, sequence, free list, page count, transaction id.
_META: Final = struct.Struct("<IIIIQQQQQ")
_BRANCH_ELEMENT: Final = struct.Struct("<IIQ")  # offset, key size, child page
_LEAF_ELEMENT: Final = struct.Struct("<IIII")  # flags, offset, key size, value size
_BUCKET_HEADER: Final = struct.Struct("<QQ")  # root page (0: a page follows inline), sequence
_MAGIC: Final = 0xED0CDAED
_VERSION: Final = 2
_BRANCH: Final = 1
_LEAF: Final = 2
_DEPTH_MAX: Final = 64


def has_magic(file: BinaryIO) -> bool:
    """Return whether a file starts like a bbolt database."""
    file.seek(_PAGE_HEADER.size)
    return file.read(4) == _MAGIC.to_bytes(4, "little")


class Database:
    """The top-level buckets of a file, as of its last transaction."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._size_bytes = file.seek(0, os.SEEK_END)
        first = self._meta(0)
        self._page_bytes: int = first[2]
        newest = max(first, self._meta(self._page_bytes), key=lambda meta: meta[8])
        self._buckets = dict(self._walk(self._page(newest[4]), 0))

    def __contains__(self, name: bytes) -> bool:
        return name in self._buckets

    def items(self, name: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values of a bucket in order, or nothing if it does not exist."""
        if (bucket := self._buckets.get(name)) is not None:
            root, _ = _unpack(_BUCKET_HEADER, bucket, 0)
            yield from self._walk(self._page(root) if root else bucket[_BUCKET_HEADER.size :], 0)

    def _meta(self, offset: int) -> tuple[int, ...]:
        meta = _unpack(_META, self._read(offset + _PAGE_HEADER.size, _META.size), 0)
        if meta[:2] != (_MAGIC, _VERSION) or meta[2] < 512:
            raise ValueError("unsupported version of the bbolt format")
        return meta

    def _page(self, number: int) -> bytes:
        page = self._read(number * self._page_bytes, self._page_bytes)
        found, _, _, overflow = _unpack(_PAGE_HEADER, page, 0)
        if found != number:
            raise ValueError(f"page {number} of the database is damaged")
        return page + self._read((number + 1) * self._page_bytes, overflow * self._page_bytes)

    def _walk(self, page: bytes, depth: int) -> Iterator[tuple[bytes, bytes]]:
        number, flags, count, _ = _unpack(_PAGE_HEADER, page, 0)
        if flags not in (_BRANCH, _LEAF) or depth > _DEPTH_MAX:
            raise ValueError(f"page {number} of the database is damaged")
        # Branch and leaf elements have the same size; offsets are relative to the element.
        for index in range(count):
            at = _PAGE_HEADER.size + index * _LEAF_ELEMENT.size
            if flags == _BRANCH:
                yield from self._walk(self._page(_unpack(_BRANCH_ELEMENT, page, at)[2]), depth + 1)
                continue
            _, offset, key_bytes, value_bytes = _unpack(_LEAF_ELEMENT, page, at)
            value_at = at + offset + key_bytes
            if value_at + value_bytes > len(page):
                raise ValueError(f"page {number} of the database is damaged")
            yield page[at + offset : value_at], page[value_at : value_at + value_bytes]

    def _read(self, offset: int, size_bytes: int) -> bytes:
        if offset + size_bytes > self._size_bytes:
            raise ValueError("the database is truncated")
        self._file.seek(offset)
        return self._file.read(size_bytes)


def _unpack(layout: struct.Struct, data: bytes, offset: int) -> tuple[int, ...]:
    try:
        return layout.unpack_from(data, offset)
    except struct.error:
        raise ValueError("a page of the database is damaged") from None
