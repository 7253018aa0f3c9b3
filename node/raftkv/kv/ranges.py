"""Range reads at one revision, a bounded page at a time.

A cursor pins a revision and a key, never a transaction. Each page is a separate read, and scans at
most ``scan_max`` keys, or fewer if it overdraws the budget, so it is fast whatever the range's
size. The caller continues at `Page.resume`, even if the revision has been compacted in the meantime
(`raftkv.kv.pins`).
"""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import Final, NamedTuple

import msgspec

from raftkv.kv.budget import Budget
from raftkv.kv.engine import Chunk, Engine, EngineReader, Table, end_of_prefix
from raftkv.kv.history import (
    check_not_compacted,
    compacted_revision,
    count_at,
    item_before,
    versions_before,
)
from raftkv.kv.outcomes import Item
from raftkv.kv.pins import Pins
from raftkv.kv.queues import ByCreation, Queues
from raftkv.kv.records import PAUSED_KEY, REV_HEADER_BYTES, current_rev_keys, decode_items, rev_key

__all__ = ["COUNTED_KEYS", "GetEach", "Page", "Range", "end_of_prefix", "read_each", "read_range"]

#: The ``scan_max`` for a count, which handles this many keys in about two milliseconds.
COUNTED_KEYS: Final = 8000
# The keys to read at a time if most of them may be skipped, as part of a common prefix.
_GROUPED_KEYS: Final = 4
# The keys to read at a time if some of them may not have existed at the revision.
_PAST_KEYS_MIN: Final = 16
_VALUES_PER_CHECK: Final = 8  # of the budget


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
    is_packed: bool = False  # return `Page.packed` instead of `Page.items`
    count_only: bool = False  # return no items, and ignore ``limit`` and ``delimiter``
    # Keys that contain the delimiter after their first ``prefix_bytes`` are grouped into a prefix.
    delimiter: bytes = b""
    prefix_bytes: int = 0
    # Include this many changes of the next revision, to see what an operation within it saw.
    sub_revision: int = 0
    # Whether this continues an earlier read at ``revision``, which a compaction must not end.
    is_continued: bool = False
    # The caller sorts the items, and needs only these. If the range has a queue, one page has them
    # all, whatever the limits, and counts the others too. Otherwise this has no effect.
    needed: ByCreation | None = None


class GetEach(msgspec.Struct, frozen=True):
    """A query for the items under ``keys``, which a `Range` at the same point has found."""

    keys: Sequence[bytes]
    revision: int
    sub_revision: int
    bytes_max: int  # the page ends after the value that exceeds this


class Packed(NamedTuple):
    """Items as they are stored, for a caller that encodes them in bulk."""

    keys: Sequence[bytes] = ()
    records: Sequence[bytes] = ()  # of CUR
    values: Sequence[bytes] = ()  # empty if they were not requested


class Page(msgspec.Struct, frozen=True):
    """One page of a range, as of ``revision``."""

    revision: int
    items: tuple[Item, ...] = ()
    prefixes: tuple[bytes, ...] = ()
    count: int = 0  # the key count if ``count_only``, otherwise items plus prefixes
    # The next page's ``start`` (its ``end`` if descending), or None if this is the last page.
    resume: bytes | None = None
    packed: Packed = Packed()

    @property
    def size_bytes(self) -> int:
        """The size of its keys, values and prefixes."""
        parts = self.packed.keys, self.packed.values, self.prefixes
        sizes = [len(item.key) + len(item.value) for item in self.items]
        return sum(sizes) + sum(sum(map(len, each)) for each in parts)


def read_range(
    engine: Engine,
    store_revision: int,
    query: Range,
    pins: Pins | None = None,
    queues: Queues | None = None,
) -> Page:
    """Return the first page of ``query``. Raise `RevisionCompacted` if its revision is too old."""
    revision = query.revision or store_revision
    if query.end is not None and query.start >= query.end and revision == store_revision:
        return Page(revision)
    pins = pins or Pins()
    with engine.read() as reader:
        if revision < store_revision and not query.is_continued:
            check_not_compacted(reader, revision)
        source = pins.reader_at(reader, revision) if query.is_continued else reader
        is_past = revision < store_revision or reader.get(Table.META, PAUSED_KEY) is not None
        is_whole = not (is_past or query.is_continued or query.count_only)
        if query.needed is not None and queues is not None and is_whole:
            bounds, position = (query.start, query.end), rev_key(revision + 1, 0)
            queue = queues.find(reader, bounds, position, compacted_revision(reader))
            if queue is not None:
                items = queue.select(query.needed)
                if not query.with_values:
                    items = [msgspec.structs.replace(item, value=b"") for item in items]
                return Page(revision, tuple(items), count=len(queue))
        page = _PageReader(source, query, revision, engine.budget, is_past=is_past).read()
    if page.resume is not None:
        pins.pin(revision)
    return page


def read_each(engine: Engine, query: GetEach, pins: Pins) -> Page:
    """Return the first items of ``query``. Raise `RevisionCompacted` if its revision is too old."""
    items: list[Item] = []
    before, bytes_left = rev_key(query.revision + 1, query.sub_revision), query.bytes_max
    with engine.read() as reader:
        source = pins.reader_at(reader, query.revision)
        for key in query.keys:
            item = item_before(source, key, before)
            assert item is not None, "the range has changed at a fixed revision"
            items.append(item)
            bytes_left -= len(item.value)
            if bytes_left < 0 or engine.budget.is_overdrawn():
                break
    return Page(query.revision, tuple(items), count=len(items))


class _PageReader:
    """Collects one page of a range."""

    def __init__(
        self, reader: EngineReader, query: Range, revision: int, budget: Budget, *, is_past: bool
    ) -> None:
        self._reader = reader
        self._is_late = budget.is_overdrawn
        self._query = query
        self._revision = revision
        self._is_past = is_past
        self._start, self._end = query.start, query.end  # the unread part of the range
        self._is_complete = False
        self._prefixes: list[bytes] = []
        self._keys: list[bytes] = []
        self._records: list[bytes] = []
        self._values: list[bytes] = []
        self._count = 0
        self._limit = query.limit if query.limit > 0 else 2 * query.scan_max
        self._bytes_left = query.bytes_max

    def read(self) -> Page:
        query = self._query
        if query.count_only:
            self._count_keys()
        else:
            self._collect()
        resume = None if self._is_complete else self._end if query.is_descending else self._start
        packed, prefixes = Packed(self._keys, self._records, self._values), tuple(self._prefixes)
        if query.is_packed:
            return Page(self._revision, (), prefixes, self._count, resume, packed)
        return Page(self._revision, tuple(decode_items(*packed)), prefixes, self._count, resume)

    def _count_keys(self) -> None:
        query, bounds = self._query, (self._start, self._end)
        if query.is_descending or query.sub_revision:
            keys, _, resume = self._next_chunk(query.scan_max)
            self._count = len(keys)
        elif self._is_past:
            self._count, resume = count_at(self._reader, *bounds, query.scan_max, self._revision)
        else:
            cur_records, resume = self._reader.skim(Table.CUR, *bounds, query.scan_max)
            self._count = len(cur_records)
        self._advance(resume)

    def _collect(self) -> None:
        query = self._query
        scans_left = query.scan_max
        while scans_left > 0 and not self._is_complete:
            # One more key than fits shows whether this is the last page.
            size = self._limit - self._count + 1
            size = _GROUPED_KEYS if query.delimiter else size
            size = min(max(size, _PAST_KEYS_MIN) if self._is_past else size, scans_left)
            keys, cur_records, resume = self._next_chunk(size)
            grouped, prefix = self._first_prefix(keys)
            taken = self._take_items(keys[:grouped], cur_records[:grouped])
            if taken == grouped and prefix is not None and self._take_prefix(prefix):
                scans_left -= taken + 1
                self._advance(prefix if query.is_descending else end_of_prefix(prefix))
            elif taken < len(keys):
                if taken or not query.is_descending:
                    self._advance(keys[taken - 1] if query.is_descending else keys[taken])
                return
            else:
                scans_left -= size
                self._advance(resume)
            if self._is_late():
                return

    def _next_chunk(self, size: int) -> Chunk:
        reader, is_reverse = self._reader, self._query.is_descending
        if not self._is_past:
            return reader.chunk(Table.CUR, self._start, self._end, size, reverse=is_reverse)
        before = rev_key(self._revision + 1, self._query.sub_revision)
        return versions_before(reader, self._start, self._end, size, before, reverse=is_reverse)

    def _advance(self, resume: bytes | None) -> None:
        if resume is None:
            self._is_complete = True
            return
        if self._query.is_descending:
            self._end = resume
        else:
            self._start = resume
        self._is_complete = self._end is not None and self._start >= self._end

    def _first_prefix(self, keys: list[bytes]) -> tuple[int, bytes | None]:
        """Return the position and the prefix of the first key that is grouped, if there is one."""
        delimiter = self._query.delimiter
        for position, key in enumerate(keys if delimiter else ()):
            at = key.find(delimiter, self._query.prefix_bytes)
            if at >= 0:
                return position, key[: at + len(delimiter)]
        return len(keys), None

    def _take_prefix(self, prefix: bytes) -> bool:
        if self._count == self._limit or (self._count and len(prefix) > self._bytes_left):
            return False
        self._prefixes.append(prefix)
        self._count += 1
        self._bytes_left -= len(prefix)
        return True

    def _take_items(self, keys: list[bytes], cur_records: list[bytes]) -> int:
        """Add as many items as fit, and return their number."""
        count = min(len(keys), self._limit - self._count)
        if self._query.with_values:
            count = self._take_values(keys[:count], cur_records)
        elif (size := sum(map(len, keys[:count]))) <= self._bytes_left:
            self._bytes_left -= size
        elif count:
            sizes = list(accumulate(map(len, keys[:count]), initial=0))
            count = max(bisect_right(sizes, self._bytes_left) - 1, 0 if self._count else 1)
            self._bytes_left -= sizes[count]
        self._keys += keys[:count]
        self._records += cur_records[:count]
        self._count += count
        return count

    def _take_values(self, keys: list[bytes], cur_records: list[bytes]) -> int:
        get, table, values = self._reader.get, Table.REV, self._values
        bytes_left, count_before = self._bytes_left, len(values)
        for key, at in zip(keys, current_rev_keys(cur_records), strict=False):
            record = get(table, at)
            assert record is not None, "a version refers to a record missing from REV"
            size = len(record) - REV_HEADER_BYTES
            if size > bytes_left and (values or self._count):
                break
            bytes_left -= size
            values.append(record[REV_HEADER_BYTES + len(key) :])
            if not len(values) % _VALUES_PER_CHECK and self._is_late():
                break
        self._bytes_left = bytes_left
        return len(values) - count_before
