"""Range reads for etcd's API: page by page, all at one revision, and encoded as they are read.

Concatenated protobuf messages parse as one, with their repeated fields merged, so a response is a
list of parts. gRPC needs a message's size first. A very large range is therefore read twice, to
measure it and to send it, which keeps memory flat.
"""

import asyncio
import heapq
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftkv.kv.commands import EtcdRange, SortBy
from raftkv.kv.etcd import SORT_KEYS, filtered, has_filter, items_needed, select
from raftkv.kv.outcomes import Deferred, Item
from raftkv.kv.ranges import COUNTED_KEYS, GetEach, Packed, Page, Range
from raftkv.node.events import Consistency
from raftkv.server.api.service import Service
from raftkv.server.auth.access import NODE, Caller
from raftkv.server.driver.driver import HowToRead
from raftkv.server.etcd import errors
from raftkv.server.etcd.errors import EtcdError
from raftkv.server.etcd.wire import MESSAGE_BYTES_MAX, encode_items, encode_packed, field_header
from raftkv.server.grpc.call import Call

# The keys in a page, which takes about two milliseconds.
_PAGE_KEYS: Final = 500
_PAGE_KEYS_WITHOUT_VALUES: Final = 3000
_PAGE_KEYS_SORTED: Final = 1500
_PAGE_BYTES: Final = 400 << 10  # about 15 ms if none of it is in the page cache

_BUFFERED_BYTES_MAX: Final = 64 << 20  # per response
_SORTED_BYTES_MAX: Final = 256 << 20
_SORTED_ITEM_BYTES: Final = 200  # the memory of an item besides its key and value

#: The field number of a RangeResponse's items.
KVS: Final = 2


class _Unbuffered(NamedTuple):
    """Items that have been measured, and are read again when they are sent."""

    size: int
    pages: Callable[[], AsyncIterator[Page]]
    number: int
    counts: list[int]  # the items of each page that was measured

    async def chunks(self) -> AsyncIterator[bytes]:
        """Encode the items in the same groups as before, because those determine the size.

        The pages themselves may end elsewhere now, if keys were created in the range.
        """
        counts, size = deque(self.counts), 0
        columns: tuple[list[bytes], ...] = ([], [], [])
        async for page in self.pages():
            for column, more in zip(columns, page.packed, strict=True):
                column.extend(more)
            while counts and counts[0] <= len(columns[0]):
                count = counts.popleft()
                chunk = encode_packed(self.number, Packed(*(each[:count] for each in columns)))
                columns, size = tuple(each[count:] for each in columns), size + len(chunk)
                yield chunk
        assert size == self.size, "the range has changed at a fixed revision"


#: A message, as the concatenation of its parts.
Parts = list[bytes | _Unbuffered]


class Selection(NamedTuple):
    """The result of a range."""

    revision: int
    items: Parts
    total: int  # the keys in the whole range, ignoring limit and filters
    has_more: bool


class Ranges:
    def __init__(self, service: Service) -> None:
        self._service = service

    async def select(
        self,
        query: EtcdRange,
        how: HowToRead,
        caller: Caller,
        *,
        deferred: Deferred | None = None,
        number: int = KVS,
        preceding_bytes: int = 0,
    ) -> Selection:
        """Read a range, and encode its items as the field ``number``.

        ``deferred`` is the point in a transaction at which to read it. ``preceding_bytes`` of the
        same response are buffered already.
        """
        scan, limit = scan_of(query), query.limit
        if deferred is not None:
            revision, sub_revision = deferred.revision, deferred.sub_revision
            scan = replace(scan, revision=revision, sub_revision=sub_revision, is_continued=True)
        first = (await self._service.read(scan, how, Page, caller)).found
        if query.count_only:
            total = await self._service.counts.total(scan, first, first.count)
            return Selection(first.revision, [], total, has_more=False)
        if _needs_sorting(query):
            return await self._sort(query, scan, first, number)
        pages = partial(self._service.pages, scan, first, limit)
        items: Parts = []
        size = count = 0
        counts: list[int] = []
        async for page in pages():
            chunk = encode_packed(number, page.packed)
            size, count = size + len(chunk), count + page.count
            items.append(chunk)
            counts.append(page.count)
            if preceding_bytes + size > _BUFFERED_BYTES_MAX:
                items = [_Unbuffered(size, pages, number, counts)]
            if size > MESSAGE_BYTES_MAX:
                raise EtcdError(errors.RESPONSE_TOO_LARGE)
        total = await self._service.counts.total(scan, page, count)
        return Selection(first.revision, items, total, total > count)

    async def _sort(self, query: EtcdRange, scan: Range, first: Page, number: int) -> Selection:
        """Filter and sort each page, then merge the pages.

        Most values may not be in the result, so beyond the first page they are read afterward.
        """
        if first.resume is None:
            found, has_more = select(first.items, query)
            return Selection(first.revision, [encode_items(number, found)], first.count, has_more)
        if query.sort_by is not SortBy.VALUE:
            scan = replace(scan, with_values=False, scan_max=_PAGE_KEYS_SORTED)
        order, is_reverse = SORT_KEYS[query.sort_by], bool(query.is_descending)
        kept = query.limit + 1 if query.limit else None
        runs: list[list[Item]] = []
        size = count = matches = 0
        async for page in self._service.pages(scan, first, items_needed(query) or 0):
            run = sorted(filtered(page.items, query), key=order, reverse=is_reverse)[:kept]
            runs.append(run)
            count, matches = count + len(page.items), matches + len(run)
            size += sum(len(item.key) + len(item.value) + _SORTED_ITEM_BYTES for item in run)
            if size > _SORTED_BYTES_MAX:
                raise EtcdError(errors.SORT_TOO_LARGE)
        # Each item is freed as soon as it has been encoded.
        merged = heapq.merge(*map(_drained, runs), key=order, reverse=is_reverse)
        chosen: Iterator[Item] = islice(merged, query.limit or None)
        if scan.with_values and not query.with_values:
            chosen = (replace(item, value=b"") for item in chosen)
        items: Parts = []
        size = 0
        async for batch in self._batches(chosen, replace(scan, revision=first.revision), query):
            items.append(chunk := encode_items(number, batch))
            if (size := size + len(chunk)) > _SORTED_BYTES_MAX:
                raise EtcdError(errors.SORT_TOO_LARGE)
        total = await self._service.counts.total(scan, page, count)
        return Selection(first.revision, items, total, 0 < query.limit < matches)

    async def _batches(
        self, items: Iterator[Item], scan: Range, query: EtcdRange
    ) -> AsyncIterator[Sequence[Item]]:
        """Yield ``items`` in one batch per turn, adding the values that ``scan`` has omitted."""
        local = HowToRead(Consistency.LOCAL, scan.revision)
        while batch := _next_batch(items):
            if scan.with_values or not query.with_values:
                yield batch
                await asyncio.sleep(0)
                continue
            keys = [item.key for item in batch]
            while keys:
                each = GetEach(keys, scan.revision, scan.sub_revision, _PAGE_BYTES)
                page = (await self._service.read(each, local, Page, NODE)).found
                keys = keys[page.count :]
                yield page.items


def scan_of(query: EtcdRange) -> Range:
    """Return the query for the first page of a range."""
    is_sorted = _needs_sorting(query)
    with_values = query.with_values or (is_sorted and query.sort_by is SortBy.VALUE)
    page_keys = _PAGE_KEYS if with_values or is_sorted else _PAGE_KEYS_WITHOUT_VALUES
    limit = items_needed(query) if is_sorted else query.limit
    return Range(
        query.start,
        query.start + b"\0" if query.end == b"" else query.end,
        query.revision,
        is_descending=bool(query.is_descending) and not (is_sorted or query.count_only),
        limit=min(limit or page_keys, page_keys),
        bytes_max=_PAGE_BYTES,
        scan_max=COUNTED_KEYS if query.count_only else page_keys,
        with_values=with_values,
        is_packed=not is_sorted,
        count_only=query.count_only,
    )


def simplified(query: EtcdRange) -> EtcdRange:
    """Drop options that have no effect: a negative revision, and ascending key order."""
    if query.is_descending is False and not query.sort_by:
        query = replace(query, is_descending=None)
    return replace(query, revision=max(query.revision, 0))


def _needs_sorting(query: EtcdRange) -> bool:
    """Return whether the items must be filtered, or sorted by something other than their keys."""
    return bool(query.sort_by) or has_filter(query)


def _drained(items: list[Item]) -> Iterator[Item]:
    items.reverse()
    while items:
        yield items.pop()


def _next_batch(items: Iterator[Item]) -> list[Item]:
    batch: list[Item] = []
    bytes_left = 1 << 20
    for item in islice(items, _PAGE_KEYS):
        batch.append(item)
        bytes_left -= len(item.value)
        if bytes_left <= 0:
            break
    return batch


# ---- messages in parts ----------------------------------------------------------------------


def size_of(parts: Parts) -> int:
    return sum(len(part) if isinstance(part, bytes) else part.size for part in parts)


def nested(number: int, parts: Parts) -> Parts:
    """Embed a message as the field ``number`` of another."""
    return [field_header(number, size_of(parts)), *parts]


async def send_parts(call: Call, parts: Parts) -> None:
    """Send the only response of a call, and end it. This empties ``parts``."""
    size = size_of(parts)
    if size > MESSAGE_BYTES_MAX:
        raise EtcdError(errors.RESPONSE_TOO_LARGE)
    chunks = [part for part in parts if isinstance(part, bytes)]
    if len(chunks) == len(parts):
        parts.clear()
        call.respond_chunks([b"".join(chunks)] if size < 1 << 16 else chunks)
        return
    call.start_message(size)
    for part in parts:
        if isinstance(part, bytes):
            call.send_part(part)
            continue
        async for chunk in part.chunks():
            call.send_part(chunk)
            await call.drain()
    call.end()
