"""Reads a range one page at a time, for the lists of both APIs.

The first page has the consistency that the client asked for. The later ones are local reads at its
revision. A list of one page starts immediately. A longer one needs a permit for each page, and
waits for it with the lists of a similar size (`raftkv.server.admission`).
"""

from collections.abc import AsyncIterator
from math import inf
from typing import Final

import msgspec

from raftkv.kv.ranges import COUNTED_KEYS, Page, Range
from raftkv.node.events import Consistency
from raftkv.server.admission.shares import Share
from raftkv.server.api.counts import Counts
from raftkv.server.api.replies import Reading, reading
from raftkv.server.auth.access import NODE, Caller
from raftkv.server.driver.driver import TIMEOUT_SECONDS_DEFAULT, Driver, HowToRead
from raftkv.server.problems import DEADLINE, Refused

_EXTRA_PAGE_KEYS: Final = 16
_SAMPLE_KEYS: Final = 16


class Pager:
    """Reads the pages of all lists. A node has one."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self.counts = Counts(driver, self.next_page)
        self._lists_being_counted = 0  # those of several pages, which will soon ask for a permit

    async def first_page(
        self, query: Range, limit: int, how: HowToRead, caller: Caller, share: Share
    ) -> Reading[Page]:
        """Read the first of up to ``limit`` items. ``share`` gets a permit if more pages follow."""
        is_one_page = query.count_only or 0 < limit <= query.scan_max
        is_crowded = share.lane.waiting_count > 0 or self._lists_being_counted > 0
        # If other lists wait, this one probably will too. A sample then wastes less than a page.
        is_sample = is_crowded and not (is_one_page or share.has_permit)
        probe = msgspec.structs.replace(query, limit=_SAMPLE_KEYS) if is_sample else query
        first: Reading[Page] | None
        first = await self._read(probe, how, caller)
        is_whole = first.found.resume is None or query.count_only or 0 < limit <= first.found.count
        if is_whole or share.has_permit:
            return first

        # A list must not wait for a quorum while it has a permit. After one linearizable read, a
        # local read includes all that it must, so the following reads are local.
        is_linearizable = first.consistency is Consistency.LINEARIZABLE
        if how.consistency is Consistency.LINEARIZABLE:
            how = how._replace(consistency=Consistency.LOCAL)
        pages = inf
        if share.lane.is_busy:  # each size of list has its own queue, so find out the size
            page_bytes = first.found.size_bytes
            page_keys = _keys_per_page(query, first.found.count, page_bytes)
            # A crowd of lists arrives here together, so each may keep its page only if it fits.
            if is_sample or not share.try_cache(page_bytes):
                first, page_bytes = None, 0
            pages = await self._estimate_pages(
                query, limit, page_keys, how, caller, is_large=not is_sample
            )
            share.release_cached(page_bytes)
            share.expect_pages(pages)

        if is_sample and pages <= 1:  # the list is one page after all, and needs no permit
            limit = min(limit or query.scan_max, query.scan_max)
            again = await self.first_page(query, limit, how, caller, share)
        elif share.try_permit() and first is not None and not is_sample:
            return first
        else:
            first = None  # drop the page, so that a waiting request holds no memory
            again = await self._read_with_permit(query, how, caller, share)
        return Reading(again.found, Consistency.LINEARIZABLE) if is_linearizable else again

    async def _estimate_pages(
        self,
        query: Range,
        limit: int,
        page_keys: int,
        how: HowToRead,
        caller: Caller,
        *,
        is_large: bool,
    ) -> float:
        """Return about how many pages of ``page_keys`` a list has.

        While a list that is known to have several (``is_large``) is being counted, new lists
        expect to wait.
        """
        self._lists_being_counted += is_large
        try:
            return await self._keys_in(query, limit, how, caller) / page_keys
        finally:
            self._lists_being_counted -= is_large

    async def _keys_in(self, query: Range, limit: int, how: HowToRead, caller: Caller) -> int:
        """Return about how many keys a list has. Counting takes a sixteenth of reading them."""
        keys_max = min(limit or COUNTED_KEYS, COUNTED_KEYS)
        query = msgspec.structs.replace(
            query, count_only=True, is_descending=False, scan_max=keys_max
        )
        first = (await self._read(query, how, caller)).found
        if first.resume is None:
            return first.count
        # The range may be huge, and a list with a small limit reads only one part of it.
        if 0 < limit <= 2 * COUNTED_KEYS:
            return limit
        total = await self.counts.estimate(query, first)
        return min(total, limit or total)

    async def _read_with_permit(
        self, query: Range, how: HowToRead, caller: Caller, share: Share
    ) -> Reading[Page]:
        """Wait for the permit that ``share`` has asked for, and read the first page again."""
        await share.wait()
        return await self._read(query, how, caller)

    async def next_page(self, first: Range, page: Page, limit: int, seconds: float) -> Page:
        """Return up to ``limit`` items that follow ``page`` of the range ``first``.

        A local read is enough, because it is pinned to the page's revision.
        """
        if seconds <= 0:
            raise Refused(DEADLINE, "the deadline passed while reading the range")
        assert page.resume is not None, "the range has no further page"
        chunk = resumed(first, page.revision, page.resume, limit)
        local = HowToRead(Consistency.LOCAL, page.revision, seconds)
        return (await self._read(chunk, local, NODE)).found

    async def pages(
        self, first: Range, page: Page, limit: int = 0, share: Share | None = None
    ) -> AsyncIterator[Page]:
        """Yield ``page`` and those after it, with up to ``limit`` items in all unless that is 0."""
        count = 0
        while True:
            yield page
            count += page.count
            if page.resume is None or 0 < limit <= count:
                return
            page = await self.page_after(first, page, limit and limit - count, share)

    async def page_after(self, first: Range, page: Page, limit: int, share: Share | None) -> Page:
        """Like `next_page`, with a permit of ``share``, for a reader of all further pages."""
        if share is not None:
            await share.take_permit()
        # Large values end a page early, and the keys that were read beyond it are wasted. So ask
        # for only a few more keys than the previous page had.
        page_keys = min(page.count * 9 // 8 + _EXTRA_PAGE_KEYS, first.scan_max)
        page_keys = min(page_keys, limit or page_keys)
        return await self.next_page(first, page, page_keys, TIMEOUT_SECONDS_DEFAULT)

    async def _read(self, query: Range, how: HowToRead, caller: Caller) -> Reading[Page]:
        reply = await self._driver.ask(self._driver.read_request(query, how, caller.authorize))
        return reading(reply, how.consistency, Page)


def _keys_per_page(query: Range, count: int, size_bytes: int) -> int:
    """Return how many items fit into a page of ``query``, if ``count`` have ``size_bytes``."""
    fitting = query.bytes_max * max(count, 1) // max(size_bytes, 1)
    return max(1, min(query.scan_max, fitting))


def resumed(first: Range, revision: int, position: bytes, limit: int) -> Range:
    """Return the rest of the range ``first``, starting at ``position``."""
    start, end = (first.start, position) if first.is_descending else (position, first.end)
    return msgspec.structs.replace(
        first, start=start, end=end, revision=revision, limit=limit, is_continued=True
    )
