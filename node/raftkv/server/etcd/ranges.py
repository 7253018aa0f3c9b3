"""Range reads for etcd's API: page by page, all at one revision, and encoded as they are read.

Concatenated protobuf messages parse as one, with their repeated fields merged, so a response is a
list of parts. gRPC needs a message's size first, so the whole range is read before any is sent.
The pages for which the request's share has no memory (`raftkv.server.api.admission`) are only
measured, and are read again when they are sent.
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
from raftkv.kv.etcd import SORT_KEYS, filtered, has_filter, items_needed, select
from raftkv.kv.outcomes import Deferred, Item
from raftkv.kv.ranges import COUNTED_KEYS, GetEach, Packed, Page, Range
from raftkv.node.events import Consistency
from raftkv.server.api.admission import SMALL_BYTES, Share
from raftkv.server.api.service import Service, resumed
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

# A sorted result cannot be read again, so one at a time may take this many times the budget.
_SORTED_BUDGETS: Final = 2
_SORTED_ITEM_BYTES: Final = 200  # the memory of an item besides its key and value

#: The field number of a RangeResponse's items.
KVS: Final = 2


@dataclass(slots=True)
class _Measured:
    position: bytes | None  # where the page starts; None for the first
    count: int
    size: int
    chunk: bytes | None  # None if it is not kept in memory


class _Items:
    """The encoded items of a range that continues after its first page, which has pinned it."""

    def __init__(self, service: Service, scan: Range, number: int, share: Share) -> None:
        self.size = 0
        self._service = service
        self._scan = scan  # at a fixed revision
        self._number = number
        self._share = share
        self.pages: deque[_Measured] = deque()

    def give_back(self) -> None:
        for page in self.pages:
            if page.chunk is not None:
                page.chunk = None
                self._share.free(page.size)

    async def send(self, call: Call) -> None:
        sent_bytes = 0  # of kept pages
        while self.pages:
            page = self.pages.popleft()
            sent_bytes += 0 if page.chunk is None else page.size
            call.send_part(await self._read_again(page) if page.chunk is None else page.chunk)
            if call.unsent_bytes > call.unsent_bytes_max:
                await call.drain()
                self._share.free(sent_bytes)
                sent_bytes = 0

    async def _read_again(self, measured: _Measured) -> bytes:
        """Encode the same items as before, together, because that determines their size.

        They may take several reads now, if keys were created in the range.
        """
        service, query = self._service, replace(self._scan, limit=measured.count)
        if measured.position is not None:
            query = resumed(query, query.revision, measured.position, measured.count)
        columns: tuple[list[bytes], ...] = ([], [], [])
        if measured.count:
            local = HowToRead(Consistency.LOCAL, query.revision)
            first = (await service.read(query, local, Page, NODE)).found
            async for page in service.pages(query, first, measured.count):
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
        while True:
            first = (await service.first_page(scan, limit, how, caller, share)).found
            if query.count_only:
                total = await service.counts.total(scan, first, first.count, share=share)
                return Selection(first.revision, [], total, has_more=False)
            if is_sorted and first.resume is not None:
                return await self._sort(query, scan, first, number, share)
            if is_sorted:
                found, has_more = select(first.items, query)
                chunk = encode_items(number, found)
            else:
                chunk, has_more = encode_packed(number, first.packed), False
            if share.keep(len(chunk)) or share.try_turn():
                break
            chunk, found, first = b"", (), Page(0)  # it must hold nothing while it waits
            await share.turn()
        if first.resume is None:
            return Selection(first.revision, [chunk], first.count, has_more)
        fixed = replace(scan, revision=first.revision, is_continued=True)
        items, count, position = _Items(service, fixed, number, share), 0, None
        async for page in service.pages(scan, first, limit):
            if page is not first:
                chunk = encode_packed(number, page.packed)
            is_kept = page is first or share.keep(len(chunk))
            items.pages.append(
                _Measured(position, page.count, len(chunk), chunk if is_kept else None)
            )
            items.size += len(chunk)
            count, position = count + page.count, page.resume
            if items.size > MESSAGE_BYTES_MAX:
                raise EtcdError(errors.RESPONSE_TOO_LARGE)
        total = await service.counts.total(scan, page, count, share=share)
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
        runs_bytes = count = matches = 0
        async for page in self._service.pages(scan, first, items_needed(query) or 0):
            run = sorted(filtered(page.items, query), key=order, reverse=is_reverse)[:kept]
            runs.append(run)
            count, matches = count + len(page.items), matches + len(run)
            run_bytes = sum(len(item.key) + len(item.value) + _SORTED_ITEM_BYTES for item in run)
            if (runs_bytes := runs_bytes + run_bytes) > bytes_max:
                raise EtcdError(errors.SORT_TOO_LARGE)
            share.insist(run_bytes)
        # Each item is freed as soon as it has been encoded.
        merged = heapq.merge(*map(_drained, runs), key=order, reverse=is_reverse)
        chosen: Iterator[Item] = islice(merged, query.limit or None)
        if scan.with_values and not query.with_values:
            chosen = (replace(item, value=b"") for item in chosen)
        items: Parts = []
        size = 0
        async for batch in self._batches(chosen, replace(scan, revision=first.revision), query):
            items.append(chunk := encode_items(number, batch))
            if (size := size + len(chunk)) > bytes_max:
                raise EtcdError(errors.SORT_TOO_LARGE)
            if size > runs_bytes:
                share.insist(min(len(chunk), size - runs_bytes))
        total = await self._service.counts.total(scan, page, count, share=share)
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

    def give_back() -> None:
        for items in ranges:
            items.give_back()

    share.start_sending(give_back)
    call.unsent_bytes_max = SMALL_BYTES
    call.start_message(size)
    parts.reverse()
    while parts:
        if isinstance(part := parts.pop(), bytes):
            call.send_part(part)
            await call.drain()
        else:
            await part.send(call)
    call.end()
