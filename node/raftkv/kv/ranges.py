"""Range reads at one revision, a bounded page at a time.

A cursor pins a revision and a key, never a transaction. Each page opens its own transaction and
scans at most ``scan_max`` keys, so it is fast whatever the range's size. The caller continues at
`Page.resume`.

A key that existed at an earlier revision either exists now or has a history, so historical reads
merge both tables. Reads of the current revision need only CUR.
"""

import heapq
from collections.abc import Iterator
from itertools import groupby
from operator import itemgetter

import msgspec

from raftkv.kv.engine import Engine, EngineReader, Table
from raftkv.kv.history import check_not_compacted
from raftkv.kv.outcomes import Item
from raftkv.kv.records import current_rev_key, decode_current, decode_item, rev_key_last


class Range(msgspec.Struct, frozen=True):
    """A query for the items in [``start``, ``end``) at one revision. None is unbounded."""

    start: bytes = b""
    end: bytes | None = None
    revision: int = 0  # 0 for the current revision
    is_descending: bool = False
    limit: int = 1000  # counts items and prefixes together
    bytes_max: int = 1 << 20  # counts keys and values; the first item is always returned
    scan_max: int = 500  # keys to scan, which bounds the time
    with_values: bool = True
    count_only: bool = False  # return no items, and ignore ``limit`` and ``delimiter``
    # Keys that contain the delimiter after their first ``prefix_bytes`` are grouped into a prefix.
    delimiter: bytes = b""
    prefix_bytes: int = 0


class Page(msgspec.Struct, frozen=True):
    """One page of a range, as of ``revision``."""

    revision: int
    items: tuple[Item, ...] = ()
    prefixes: tuple[bytes, ...] = ()
    count: int = 0  # the key count if ``count_only``, otherwise items plus prefixes
    # The next page's ``start`` (its ``end`` if descending), or None if this is the last page.
    resume: bytes | None = None


def end_of_prefix(prefix: bytes) -> bytes | None:
    """Return the first key after all keys that start with ``prefix``, or None if there is none."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes((stripped[-1] + 1,)) if stripped else None


def read_range(engine: Engine, store_revision: int, query: Range) -> Page:
    """Return the first page of ``query``. Raise `RevisionCompacted` if its revision is too old."""
    with engine.read() as reader:
        return read_page(reader, store_revision, query)


def read_page(reader: EngineReader, store_revision: int, query: Range) -> Page:
    """Like `read_range`, but within an open transaction."""
    revision = query.revision or store_revision
    if revision < store_revision:
        check_not_compacted(reader, revision)
    return _PageReader(reader, query, revision, is_past=revision < store_revision).read()


class _PageReader:
    """Collects one page of a range."""

    def __init__(self, reader: EngineReader, query: Range, revision: int, *, is_past: bool) -> None:
        self._reader = reader
        self._query = query
        self._revision = revision
        self._is_past = is_past
        self._start, self._end = query.start, query.end  # the unread part of the range
        self._items: list[Item] = []
        self._prefixes: list[bytes] = []
        self._count = 0
        self._bytes = 0

    def read(self) -> Page:
        scans_left = self._query.scan_max
        while self._end is None or self._start < self._end:
            for key, current in self._keys():
                if scans_left == 0 or not self._take(key, current):
                    return self._page(self._end if self._query.is_descending else key)
                scans_left -= 1
                if self._is_prefix_done(key):
                    break  # restart the scan after all keys with this prefix
            else:
                break
        return self._page(None)

    def _page(self, resume: bytes | None) -> Page:
        return Page(self._revision, tuple(self._items), tuple(self._prefixes), self._count, resume)

    def _keys(self) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the remaining keys, each with its CUR record, or None if it has only a history."""
        bounds = (self._start, self._end)
        is_reverse = self._query.is_descending
        present = self._reader.scan(Table.CUR, *bounds, reverse=is_reverse)
        if not self._is_past:
            yield from present
            return
        past = ((key, None) for key in self._reader.hist_keys(*bounds, reverse=is_reverse))
        merged = heapq.merge(present, past, key=itemgetter(0), reverse=is_reverse)
        # For a key in both tables, the CUR record comes first.
        for _, records in groupby(merged, key=itemgetter(0)):
            yield next(records)

    def _take(self, key: bytes, current: bytes | None) -> bool:
        """Add ``key`` if it existed at the revision. Return False if the page is full."""
        query = self._query
        if not self._is_past and query.count_only:
            self._count += 1
            self._advance(key)
            return True
        item = self._item(key, current)
        if item is not None:
            prefix = self._common_prefix(key)
            size = len(key) + len(item.value) if prefix is None else len(prefix)
            is_full = self._count == query.limit or self._bytes + size > query.bytes_max
            if is_full and self._count and not query.count_only:
                return False
            self._count += 1
            self._bytes += size
            if prefix is not None:
                self._prefixes.append(prefix)
            elif not query.count_only:
                self._items.append(item)
        self._advance(key)
        return True

    def _advance(self, key: bytes) -> None:
        if self._query.is_descending:
            self._end = key

    def _is_prefix_done(self, key: bytes) -> bool:
        """If ``key`` was grouped into a prefix, skip that prefix and return True."""
        if not self._prefixes or not key.startswith(self._prefixes[-1]):
            return False
        prefix = self._prefixes[-1]
        beyond = end_of_prefix(prefix)
        if self._query.is_descending:
            self._end = prefix
        elif beyond is None:
            self._end = self._start
        else:
            self._start = beyond
        return True

    def _common_prefix(self, key: bytes) -> bytes | None:
        delimiter = self._query.delimiter
        if not delimiter or self._query.count_only:
            return None
        at = key.find(delimiter, self._query.prefix_bytes)
        return None if at < 0 else key[: at + len(delimiter)]

    def _item(self, key: bytes, current: bytes | None) -> Item | None:
        last = rev_key_last(self._revision)
        at: bytes | None
        if current is not None and current_rev_key(current) <= last:
            at = current_rev_key(current)
            if not self._query.with_values:
                meta = decode_current(current)
                version, lease = meta.version, meta.lease
                return Item(
                    key,
                    b"",
                    meta.create_revision,
                    meta.mod_revision,
                    version,
                    lease,
                )
        else:
            at = self._reader.hist_floor(key, last)
            if at is None:
                return None
        record = self._reader.get(Table.REV, at)
        assert record is not None, "a table refers to a record missing from REV"
        item = decode_item(at, record)
        if item is None or self._query.with_values:
            return item
        return msgspec.structs.replace(item, value=b"")
