"""The tables within one LMDB transaction, with what LMDB lacks: checksums and long keys.

**Checksums.** Every value ends with four bytes that make the CRC32C of key and value zero. The CRC
of any concatenation of such pairs is zero too, so one call verifies a whole chunk. A damaged key
could also hide a record, by ending a scan early or by misleading the binary search. Such a search
ends next to the damaged key, so the pairs on both sides of a gap are verified as well.

**Long keys.** LMDB's keys have at most 511 bytes, so longer ones are stored as a trie. A stored key
of exactly that size is a *link*. It has no value, and stands for all keys that start with it. Their
remainders are in the database ``long``, each prefixed with a digest of the link, and may be links
themselves. A scan that descends into each link yields the keys in order.

py-lmdb releases the GIL on every call, so the bulk methods make as few calls as they can.
"""

import struct
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from hashlib import blake2b
from itertools import chain, islice
from operator import itemgetter
from typing import Any, Final

import lmdb
from google_crc32c import value as crc32c

from raftkv.kv.engine import Chunk, DamagedError, EngineError, Pair, Table, chunk_of, end_of_prefix

# The number of the database for the remainders of long keys. Stored keys contain a hash of it.
_LONG: Final = 12
_NAMES: Final = {table.value: table.name.lower() for table in Table} | {_LONG: "long"}
#: The names of LMDB's databases, indexed by number.
DATABASES: Final = tuple(_NAMES[number] for number in range(len(Table) + 1))

type _Cursor = Any

_LINK_BYTES: Final = 511
_DIGEST_BYTES: Final = 16
_CRC_ZERO: Final = 0x9BE09BAB  # the four bytes, little-endian, whose CRC32C is zero
_pack_crc: Final = struct.Struct("<I").pack
_value: Final = itemgetter(1)
_without_crc: Final = itemgetter(slice(-4))
# A chunk is read in growing batches, because each may extend beyond the end of the range.
_FIRST_BATCH: Final = 8
_BATCH_MAX: Final = 256
_PAGE_BYTES: Final = 4096


class LmdbTables:
    """An `EngineWriter`, or an `EngineReader` if the transaction is read-only."""

    __slots__ = ("_databases", "_has_long_keys", "_is_late", "_txn", "written_bytes")

    def __init__(
        self, txn: lmdb.Transaction, databases: Sequence[Any], is_late: Callable[[], bool] = bool
    ) -> None:
        self._is_late = is_late  # whether to end a chunk early
        self._txn: Any = txn  # its type hints allow for buffers, which are not used here
        self._databases = databases
        self._has_long_keys: bool = txn.cursor(databases[_LONG]).first()
        #: An estimate of the memory that the writes have dirtied.
        self.written_bytes = 0

    # ---- reading ----------------------------------------------------------------------------

    def get(self, table: Table, key: bytes) -> bytes | None:
        database: int = table
        if len(key) >= _LINK_BYTES:
            database, key = _path(table, key)[-1]
        data: bytes | None = self._txn.get(key, None, self._databases[database])
        if data is None:
            self._verify_absent(database, key)
            return None
        if crc32c(key + data):
            raise _damaged(database)
        return data[:-4]

    def scan(
        self, table: Table, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[Pair]:
        if self._has_long_keys:
            return self._descend(table, b"", b"", start, end, reverse)
        return self._scan(table, start, end, reverse)

    def chunk(
        self, table: Table, start: bytes, end: bytes | None, limit: int, *, reverse: bool = False
    ) -> Chunk:
        if len(start) < _LINK_BYTES and not (reverse and len(end or b"") >= _LINK_BYTES):
            chunk = self._chunk(table, start, end, limit, is_reverse=reverse)
            if not (self._has_long_keys and _has_link(chunk.keys)):
                return chunk
        pairs = self.scan(table, start, end, reverse=reverse)
        return chunk_of(pairs, limit, reverse=reverse, is_late=self._is_late)

    def skim(
        self, table: Table, start: bytes, end: bytes | None, limit: int
    ) -> tuple[list[bytes], bytes | None]:
        found: list[bytes] = []
        cursor = self._seek(table, start) if len(start) < _LINK_BYTES else None
        while cursor is not None and limit - len(found) > _BATCH_MAX:
            # Reading the keys would double the cost. One more value positions the cursor on the
            # next key, which shows whether the batch is within the range.
            values = list(islice(cursor.iternext(keys=False), _BATCH_MAX + 1))
            if len(values) <= _BATCH_MAX or (self._has_long_keys and min(map(len, values)) == 4):
                break  # the end of the table, or a link
            key = _verified_key(table, cursor)
            if end is not None and key >= end:
                break
            found += values[:-1]
            start = key
            if self._is_late():
                return found, start
        _, values, resume = self.chunk(table, start, end, min(limit - len(found), _BATCH_MAX))
        return found + values, resume

    def _seek(self, database: int, key: bytes) -> _Cursor | None:
        """Return a cursor on the first pair at or after ``key``, or None if there is none."""
        cursor = self._txn.cursor(self._databases[database])
        if not cursor.set_range(key):
            if cursor.last() and _verified_key(database, cursor) >= key:
                raise _damaged(database)
            return None
        if _verified_key(database, cursor) < key:
            raise _damaged(database)
        if not cursor.prev():
            cursor.first()
        elif _verified_key(database, cursor) >= key:
            raise _damaged(database)
        else:
            cursor.next()
        return cursor

    def _seek_before(self, database: int, key: bytes | None) -> _Cursor | None:
        """Return a cursor on the last pair before ``key``, or None if there is none."""
        if key is not None and (cursor := self._seek(database, key)) is not None:
            return cursor if cursor.prev() else None
        cursor = self._txn.cursor(self._databases[database])
        return cursor if cursor.last() else None

    def _verify_absent(self, database: int, key: bytes) -> None:
        """Verify a failed lookup. A damaged branch page can lead it to the page before the key."""
        cursor = self._seek(database, key)
        if cursor is not None and cursor.key() == key:
            raise _damaged(database)

    def _chunk(
        self, table: Table, start: bytes, end: bytes | None, limit: int, *, is_reverse: bool
    ) -> Chunk:
        """Read stored pairs, without descending into links."""

        def is_beyond(key: bytes) -> bool:
            return key < start if is_reverse else end is not None and key >= end

        cursor = self._seek_before(table, end) if is_reverse else self._seek(table, start)
        if cursor is None:
            return Chunk([], [], None)
        pairs = cursor.iterprev() if is_reverse else cursor.iternext()
        parts: list[bytes] = []  # key, value, key, value, ...
        while (count := len(parts) // 2) <= limit and not (parts and is_beyond(parts[-2])):
            if count > 1 and self._is_late():
                limit = count - 1
                break
            size = min(_FIRST_BATCH + count // 2, _BATCH_MAX, limit + 1 - count)
            parts += chain.from_iterable(islice(pairs, size))
            if len(parts) == 2 * count:
                break
        if crc32c(b"".join(parts)):
            raise _damaged(table)
        keys = parts[::2]
        del keys[bisect_left(keys, True, key=is_beyond) :]
        resume = keys[limit - is_reverse] if len(keys) > limit else None
        del keys[limit:]
        return Chunk(keys, list(map(_without_crc, parts[1 : 2 * len(keys) : 2])), resume)

    def _scan(
        self, database: int, start: bytes, end: bytes | None, is_reverse: bool
    ) -> Iterator[Pair]:
        """Yield stored pairs, without descending into links."""
        cursor = self._seek_before(database, end) if is_reverse else self._seek(database, start)
        if cursor is None:
            return
        for key, data in cursor.iterprev() if is_reverse else cursor.iternext():
            if crc32c(key + data):
                raise _damaged(database)
            if key < start or (end is not None and key >= end):
                return
            yield key, data[:-4]

    def _descend(  # noqa: PLR0917
        self,
        database: int,
        digest: bytes,
        prefix: bytes,
        start: bytes,
        end: bytes | None,
        is_reverse: bool,
    ) -> Iterator[Pair]:
        """Yield the pairs whose keys start with ``prefix``. The bounds exclude that prefix."""
        width = _LINK_BYTES - len(digest)
        # A bound that is longer than a link includes the link, because it may be inside.
        high = end_of_prefix(digest) if end is None else digest + end[: width + 1]
        for stored, value in self._scan(database, digest + start[:width], high, is_reverse):
            segment = stored[len(digest) :]
            if len(stored) < _LINK_BYTES:
                yield prefix + segment, value
                continue
            yield from self._descend(
                _LONG,
                _digest(database, stored),
                prefix + segment,
                start[width:] if start.startswith(segment) else b"",
                end[width:] if end is not None and end.startswith(segment) else None,
                is_reverse,
            )

    # ---- writing ----------------------------------------------------------------------------

    def put(self, table: Table, key: bytes, value: bytes) -> None:
        if len(key) >= _LINK_BYTES:
            self._put_long(table, key, value)
        else:
            self._put(table, key, value)

    def putmulti(self, table: Table, pairs: Sequence[Pair]) -> None:
        short = _sealed(pairs)
        self._txn.cursor(self._databases[table]).putmulti(short)
        self.written_bytes += _dirtied(len(short)) + sum(map(len, map(_value, short)))
        if len(short) < len(pairs):
            for key, value in pairs:
                if len(key) >= _LINK_BYTES:
                    self._put_long(table, key, value)

    def append(self, table: Table, pairs: Sequence[Pair]) -> None:
        # LMDB splits a full page in half, so with ascending keys every page would stay half full.
        sealed = _sealed(pairs)
        _, added = self._txn.cursor(self._databases[table]).putmulti(sealed, append=True)
        if added != len(pairs):
            raise EngineError("LMDB: the keys are not in ascending order")
        size_bytes = sum(map(len, chain.from_iterable(sealed)))
        # A record of just over half a page takes a whole one.
        unused_bytes = min(size_bytes, added * _PAGE_BYTES)
        self.written_bytes += _PAGE_BYTES + size_bytes + unused_bytes

    def delete(self, table: Table, keys: Sequence[bytes]) -> None:
        delete, database = self._txn.delete, self._databases[table]
        for key in keys:
            if len(key) >= _LINK_BYTES:
                self._delete_long(table, key)
            elif not delete(key, b"", database):
                self._verify_absent(table, key)
        self.written_bytes += _dirtied(len(keys))

    def _put(self, database: int, key: bytes, value: bytes, *, overwrite: bool = True) -> bool:
        self.written_bytes += _PAGE_BYTES + len(value)
        data = value + _pack_crc(crc32c(key + value) ^ _CRC_ZERO)
        is_written: bool = self._txn.put(
            key, data, overwrite=overwrite, db=self._databases[database]
        )
        return is_written

    def _put_long(self, table: Table, key: bytes, value: bytes) -> None:
        self._has_long_keys = True
        *links, leaf = _path(table, key)
        self._put(*leaf, value)
        for link in reversed(links):
            if not self._put(*link, b"", overwrite=False):
                break

    def _delete_long(self, table: Table, key: bytes) -> None:
        for database, stored in reversed(_path(table, key)):
            self.written_bytes += _PAGE_BYTES
            if not self._txn.delete(stored, b"", self._databases[database]):
                self._verify_absent(database, stored)
                break
            if database != _LONG:
                break
            digest = stored[:_DIGEST_BYTES]
            sibling = self._seek(_LONG, digest)
            if sibling is not None and sibling.key().startswith(digest):
                break  # the link is still needed


def _path(table: Table, key: bytes) -> list[tuple[int, bytes]]:
    """Return the database and stored key of each link of a long key, and of its value."""
    path: list[tuple[int, bytes]] = [(table, key[:_LINK_BYTES])]
    width = _LINK_BYTES - _DIGEST_BYTES
    for at in range(_LINK_BYTES, len(key) + 1, width):
        path.append((_LONG, _digest(*path[-1]) + key[at : at + width]))
    return path


def _digest(database: int, link: bytes) -> bytes:
    return blake2b(b"%c%b" % (database, link), digest_size=_DIGEST_BYTES).digest()


def _has_link(keys: list[bytes]) -> bool:
    return max(map(len, keys), default=0) == _LINK_BYTES


def _sealed(pairs: Sequence[Pair]) -> list[Pair]:
    """Return the pairs that have short keys, with their checksums."""
    return [
        (key, value + _pack_crc(crc32c(key + value) ^ _CRC_ZERO))
        for key, value in pairs
        if len(key) < _LINK_BYTES
    ]


def _verified_key(database: int, cursor: _Cursor) -> bytes:
    key, data = cursor.item()
    if crc32c(key + data):
        raise _damaged(database)
    return key  # type: ignore[no-any-return]


def _dirtied(count: int) -> int:
    """Estimate the bytes that ``count`` changes dirty. Large batches are mostly adjacent keys."""
    return _PAGE_BYTES * min(count, _BATCH_MAX)


def _damaged(database: int) -> DamagedError:
    return DamagedError(f"a record in the store's table {DATABASES[database]} is damaged")
