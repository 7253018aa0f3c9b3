"""Range reads for etcd's API: page by page, all at one revision, and encoded as they are read.

Concatenated protobuf messages parse as one, with their repeated fields merged, so a response is a
list of parts. gRPC needs a message's size first, so the whole range is read before any is sent.
The pages for which the request's share has no memory (`raftkv.server.admission`) are only
measured, and are read again when they are sent. The ranges of a transaction count as one list:
once they have filled a page, even a single value is a further page.
"""

import asyncio
import heapq
from collections import deque
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple, cast

from msgspec.structs import replace

from raftkv.kv.commands import EtcdRange, SortBy
from raftkv.kv.etcd import SORT_KEYS, by_creation, filtered, has_filter, items_needed, select
from raftkv.kv.outcomes import Deferred, Item
from raftkv.kv.ranges import COUNTED_KEYS, GetEach, Packed, Page, Range
from raftkv.node.events import Consistency
from raftkv.server.admission.rules import SMALL_BYTES
from raftkv.server.admission.shares import Share
from raftkv.server.api.paging import resumed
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

# A sorted result may be this many times the budget.
_SORTED_BUDGETS: Final = 2
_SORTED_ITEM_BYTES: Final = 200  # the memory of an item besides its key and value
_KEY_BYTES: Final = 48  # the memory of a key in a list besides its length
_MEASURED_BYTES: Final = 128  # the memory of a `_Measured` besides its position
_ITEMS_BYTES: Final = 2 << 10  # the memory of an `_Items` besides its pages

#: The field number of a RangeResponse's items.
KVS: Final = 2


@dataclass(slots=True)
class _Measured:
    # Where the page starts, or None for the first. For a page of a sorted list, its keys.
    position: bytes | list[bytes] | None
    count: int
    size: int
    chunk: bytes | None = None  # None if it is not cached

    @property
    def held_bytes(self) -> int:
        keys = self.position if isinstance(self.position, list) else [self.position or b""]
        return _MEASURED_BYTES + sum(map(len, keys)) + _KEY_BYTES * len(keys)


class _Items:
    """The encoded items of a range whose revision is pinned, by its first page or transaction."""

    def __init__(self, service: Service, scan: Range, number: int, share: Share) -> None:
        self.size = 0
        self.held_bytes = _ITEMS_BYTES  # what it cannot drop
        self._service = service
        self._scan = scan  # at a fixed revision
        self._number = number
        self._share = share
        self._pages: deque[_Measured] = deque()
        self._cached: deque[_Measured] = deque()

    def evict(self, size_bytes: int) -> int:
        """Drop cached pages of about this size, starting with the last. Return their size."""
        evicted_bytes = 0
        while self._cached and evicted_bytes < size_bytes:
            page = self._cached.pop()
            page.chunk, evicted_bytes = None, evicted_bytes + page.size
        return evicted_bytes

    def add(self, position: bytes | list[bytes] | None, count: int, chunk: bytes) -> None:
        self._pages.append(page := _Measured(position, count, len(chunk)))
        self.size += page.size
        self.held_bytes += page.held_bytes
        if self._share.try_cache(page.size):
            page.chunk = chunk
            self._cached.append(page)

    async def next_part(self) -> bytes | None:
        """Remove the first page that has not been sent, and return it."""
        if not self._pages:
            return None
        page = self._pages.popleft()
        self.held_bytes -= page.held_bytes
        if page.chunk is None:
            return await self._read_again(page)
        self._share.release_cached(self._cached.popleft().size)
        return page.chunk

    async def _read_again(self, measured: _Measured) -> bytes:
        """Encode the same items as before, together, because that determines their size.

        They may take several reads now, if keys were created in the range.
        """
        if isinstance(measured.position, list):
            batches = _read_each(self._service, measured.position, self._scan, self._share)
            return b"".join([encode_items(self._number, batch) async for batch in batches])
        service, query = self._service, replace(self._scan, limit=measured.count)
        if measured.position is not None:
            query = resumed(query, query.revision, measured.position, measured.count)
        columns: tuple[list[bytes], ...] = ([], [], [])
        if measured.count:
            local = HowToRead(Consistency.LOCAL, query.revision)
            await self._share.take_permit()
            first = (await service.read(query, local, Page, NODE)).found
            async for page in service.pager.pages(query, first, measured.count, self._share):
                for column, more in zip(columns, page.packed, strict=True):
                    column.extend(more)
        chunk = encode_packed(self._number, Packed(*columns))
        assert len(chunk) == measured.size, "the range has changed at a fixed revision"
        return chunk


#: A message, as the concatenation of its parts.
Parts = list[bytes | _Items]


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
        share: Share,
        *,
        deferred: Deferred | None = None,
        number: int = KVS,
    ) -> Selection:
        """Read a range, and encode its items as the field ``number``.

        ``deferred`` is the point in a transaction at which to read it.
        """
        service, scan, is_sorted = self._service, scan_of(query), _needs_sorting(query)
        if deferred is not None:
            revision, sub_revision = deferred.revision, deferred.sub_revision
            scan = replace(scan, revision=revision, sub_revision=sub_revision, is_continued=True)
        limit = items_needed(query) or 0 if is_sorted else query.limit
        follows_page = share.result_bytes >= _PAGE_BYTES  # of its transaction's earlier results
        if follows_page:
            await share.take_permit()
        while True:
            first = (await service.pager.first_page(scan, limit, how, caller, share)).found
            if query.count_only:
                total = await service.pager.counts.total(scan, first, first.count, share=share)
                return Selection(first.revision, [], total, has_more=False)
            # To measure a small result would take more memory than to hold it.
            is_further_page = follows_page and first.size_bytes > _ITEMS_BYTES
            if is_sorted and (is_further_page or first.resume is not None):
                return await self._sort(query, scan, first, number, share)
            if is_further_page or (first.resume is not None and not 0 < limit <= first.count):
                return await self._measure(scan, first, limit, number, share)
            if is_sorted:
                found, has_more = select(first.items, query)
                chunk = encode_items(number, found)
            else:
                chunk, has_more = encode_packed(number, first.packed), False
            if share.try_reserve_result(len(chunk)):
                total = await service.pager.counts.total(scan, first, first.count, share=share)
                return Selection(first.revision, [chunk], total, has_more or total > first.count)
            chunk, found, first = b"", (), Page(0)  # it must hold nothing while it waits
            await share.wait()

    async def _measure(
        self, scan: Range, first: Page, limit: int, number: int, share: Share
    ) -> Selection:
        """Read and encode all pages, and cache those for which there is memory."""
        service, fixed = self._service, replace(scan, revision=first.revision, is_continued=True)
        items, count, position = _Items(service, fixed, number, share), 0, None
        async for page in service.pager.pages(scan, first, limit, share):
            items.add(position, page.count, encode_packed(number, page.packed))
            count, position = count + page.count, page.resume
            if items.size > MESSAGE_BYTES_MAX:
                raise EtcdError(errors.RESPONSE_TOO_LARGE)
        total = await service.pager.counts.total(scan, page, count, share=share)
        await share.reserve_result(items.held_bytes)
        return Selection(first.revision, [items], total, total > count)

    async def _sort(
        self, query: EtcdRange, scan: Range, first: Page, number: int, share: Share
    ) -> Selection:
        """Filter and sort each page, then merge the pages.

        Most values may not be in the result, so beyond the first page they are read afterward.
        """
        if query.sort_by is not SortBy.VALUE:
            scan = replace(scan, with_values=False, scan_max=_PAGE_KEYS_SORTED)
        order, is_reverse = SORT_KEYS[query.sort_by], bool(query.is_descending)
        kept = query.limit + 1 if query.limit else None
        bytes_max = _SORTED_BUDGETS * self._service.settings.admission_bytes
        runs: list[list[Item]] = []
        earlier_bytes, count, matches = share.result_bytes, 0, 0
        async for page in self._service.pager.pages(scan, first, items_needed(query) or 0, share):
            run = sorted(filtered(page.items, query), key=order, reverse=is_reverse)[:kept]
            runs.append(run)
            count, matches = count + page.count, matches + len(run)
            run_bytes = sum(len(item.key) + len(item.value) + _SORTED_ITEM_BYTES for item in run)
            await share.reserve_result(run_bytes)
        # Each item is freed as soon as it has been encoded.
        merged = heapq.merge(*map(_drained, runs), key=order, reverse=is_reverse)
        chosen: Iterator[Item] = islice(merged, query.limit or None)
        if scan.with_values and not query.with_values:
            chosen = (replace(item, value=b"") for item in chosen)
        fixed = replace(scan, revision=first.revision, with_values=query.with_values)
        items = _Items(self._service, fixed, number, share)
        needs_values = query.with_values and not scan.with_values
        async for batch in self._batches(chosen, fixed, share, needs_values=needs_values):
            values_bytes = 0 if needs_values else sum(len(item.value) for item in batch)
            share.release_result(values_bytes + len(batch) * (_SORTED_ITEM_BYTES - _KEY_BYTES))
            items.add([item.key for item in batch], len(batch), encode_items(number, batch))
            if items.size > bytes_max:
                raise EtcdError(errors.sort_too_large(bytes_max))
        total = await self._service.pager.counts.total(scan, page, count, share=share)
        # The items beyond the limit are freed now, and must not count against later operations.
        missing_bytes = earlier_bytes + items.held_bytes - share.result_bytes
        if missing_bytes > 0:
            await share.reserve_result(missing_bytes)
        else:
            share.release_result(-missing_bytes)
        return Selection(first.revision, [items], total, 0 < query.limit < matches)

    async def _batches(
        self, items: Iterator[Item], scan: Range, share: Share, *, needs_values: bool
    ) -> AsyncIterator[Sequence[Item]]:
        """Yield ``items`` in one batch per turn, adding their values if it ``needs_values``."""
        while batch := _next_batch(items):
            if needs_values:
                async for read in _read_each(self._service, [x.key for x in batch], scan, share):
                    yield read
            else:
                yield batch
                await share.take_permit()
                await asyncio.sleep(0)


async def _read_each(
    service: Service, keys: list[bytes], scan: Range, share: Share
) -> AsyncIterator[Sequence[Item]]:
    """Yield the items of ``keys`` at the revision of ``scan``, in one batch per turn."""
    local = HowToRead(Consistency.LOCAL, scan.revision)
    while keys:
        await share.take_permit()
        each = GetEach(keys, scan.revision, scan.sub_revision, _PAGE_BYTES)
        page = (await service.read(each, local, Page, NODE)).found
        keys = keys[page.count :]
        yield page.items if scan.with_values else [replace(x, value=b"") for x in page.items]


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
        needed=by_creation(query),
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


async def send_parts(call: Call, parts: Parts, share: Share) -> None:
    """Send the only response of a call, and end it. This empties ``parts``."""
    size, ranges = 0, []
    for part in parts:
        if isinstance(part, bytes):
            size += len(part)
        else:
            size += part.size
            ranges.append(part)
    if size > MESSAGE_BYTES_MAX:
        raise EtcdError(errors.RESPONSE_TOO_LARGE)
    if size <= SMALL_BYTES and not ranges:
        call.respond(b"".join(cast("list[bytes]", parts)))
        return

    def evict(size_bytes: int) -> int:
        evicted_bytes = 0
        for items in reversed(ranges):
            evicted_bytes += items.evict(size_bytes - evicted_bytes)
        return evicted_bytes

    share.on_evict = evict
    held_bytes = size - sum(items.size - items.held_bytes for items in ranges)
    call.start_message(size)
    parts.reverse()
    while parts:
        if isinstance(part := parts.pop(), bytes):
            call.send_part(part)
            held_bytes -= len(part)
            await call.drain_without_permit(share, held_bytes)
            continue
        held_bytes -= part.held_bytes
        while (chunk := await part.next_part()) is not None:
            call.send_part(chunk)
            await call.drain_without_permit(share, held_bytes + part.held_bytes)
    call.end()
