"""Reads and writes bbolt files, the B+ trees in which etcd stores its data.

Pages 0 and 1 are meta pages, of which the newer points to the root tree. That tree maps the name of
each bucket to the bucket's own tree. Pages are read one at a time, so memory use is independent of
file size. Malformed input raises `ValueError`.
"""

import gzip
import os
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import IO, BinaryIO, Final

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
_META_PAGE: Final = 4
_FREE_LIST: Final = 16
_IS_BUCKET: Final = 1  # a flag of a leaf element
_CHECKSUM_BYTES: Final = 8
_DEPTH_MAX: Final = 64
# Of the files that we write. A hundred keys of etcd's history fit into one branch page.
_PAGE_BYTES: Final = 4096
_CHILDREN_MAX: Final = 100

_Pair = tuple[bytes, bytes]


def has_magic(file: IO[bytes] | gzip.GzipFile) -> bool:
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
        # A crash can tear the meta page that was being written. The other one is then valid.
        intact = [self._meta(at) for at in (0, self._page_bytes) if self._is_intact(at)]
        if not intact:
            raise ValueError("both meta pages of the database are damaged")
        newest = max(intact, key=lambda meta: meta[8])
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

    def _is_intact(self, offset: int) -> bool:
        meta = self._read(offset + _PAGE_HEADER.size, _META.size + _CHECKSUM_BYTES)
        return _checksum(meta[: _META.size]) == meta[_META.size :]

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


def write(file: BinaryIO, buckets: Mapping[bytes, Iterable[_Pair]]) -> None:
    """Write a database to an empty file. The pairs of each bucket must be sorted."""
    file.write(bytes(2 * _PAGE_BYTES))
    free_list = _append_page(file, _FREE_LIST, 0, b"")
    roots = [
        (name, _BUCKET_HEADER.pack(_append_tree(file, pairs, 0), 0))
        for name, pairs in sorted(buckets.items())
    ]
    root = _append_tree(file, roots, _IS_BUCKET)
    page_count = file.tell() // _PAGE_BYTES
    file.seek(0)
    for number in (0, 1):
        meta = _META.pack(_MAGIC, _VERSION, _PAGE_BYTES, 0, root, 0, free_list, page_count, number)
        _append_page(file, _META_PAGE, 0, meta + _checksum(meta))


def _append_tree(file: BinaryIO, pairs: Iterable[_Pair], flags: int) -> int:
    """Write the leaves and then each level of branches. Return the number of the root page."""
    level = [
        (leaf[0][0] if leaf else b"", _append_leaf(file, leaf, flags)) for leaf in _leaves(pairs)
    ]
    while len(level) > 1:
        # The children are shared out evenly, because bbolt needs at least two in each branch.
        count = -(-len(level) // _CHILDREN_MAX)
        groups = [
            level[len(level) * index // count : len(level) * (index + 1) // count]
            for index in range(count)
        ]
        level = [(children[0][0], _append_branch(file, children)) for children in groups]
    return level[0][1]


def _leaves(pairs: Iterable[_Pair]) -> Iterator[list[_Pair]]:
    """Group pairs into pages. An empty tree has one empty leaf."""
    leaf: list[_Pair] = []
    used_bytes = _PAGE_HEADER.size
    for key, value in pairs:
        size_bytes = _LEAF_ELEMENT.size + len(key) + len(value)
        if leaf and used_bytes + size_bytes > _PAGE_BYTES:
            yield leaf
            leaf, used_bytes = [], _PAGE_HEADER.size
        leaf.append((key, value))
        used_bytes += size_bytes
    yield leaf


def _append_leaf(file: BinaryIO, pairs: Sequence[_Pair], flags: int) -> int:
    elements, data = bytearray(), bytearray()
    for index, (key, value) in enumerate(pairs):
        offset = (len(pairs) - index) * _LEAF_ELEMENT.size + len(data)
        elements += _LEAF_ELEMENT.pack(flags, offset, len(key), len(value))
        data += key + value
    return _append_page(file, _LEAF, len(pairs), bytes(elements + data))


def _append_branch(file: BinaryIO, children: Sequence[tuple[bytes, int]]) -> int:
    elements, data = bytearray(), bytearray()
    for index, (key, page) in enumerate(children):
        offset = (len(children) - index) * _BRANCH_ELEMENT.size + len(data)
        elements += _BRANCH_ELEMENT.pack(offset, len(key), page)
        data += key
    return _append_page(file, _BRANCH, len(children), bytes(elements + data))


def _append_page(file: BinaryIO, flags: int, count: int, body: bytes) -> int:
    """Write a page, with overflow pages if it needs them, and return its number."""
    number = file.tell() // _PAGE_BYTES
    overflow = (_PAGE_HEADER.size + len(body) - 1) // _PAGE_BYTES
    page = _PAGE_HEADER.pack(number, flags, count, overflow) + body
    file.write(page.ljust((1 + overflow) * _PAGE_BYTES, b"\0"))
    return number


def _checksum(data: bytes) -> bytes:
    """Return the 64-bit FNV-1a hash."""
    checksum = 0xCBF29CE484222325
    for byte in data:
        checksum = (checksum ^ byte) * 0x100000001B3 % 2**64
    return checksum.to_bytes(_CHECKSUM_BYTES, "little")


def _unpack(layout: struct.Struct, data: bytes, offset: int) -> tuple[int, ...]:
    try:
        return layout.unpack_from(data, offset)
    except struct.error:
        raise ValueError("a page of the database is damaged") from None
