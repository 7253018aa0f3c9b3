"""The number of keys in a large range, which etcd reports with every page of a list.

A count reads every key, so the results are cached. The count for a list's next page follows from
that for the previous page. The count at a later revision follows from the changes since, and
reading those is faster if there are few.
"""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from math import inf
from typing import Final

from raftkv.kv.changes import ChangesAfter
from raftkv.kv.ranges import COUNTED_KEYS, Page, Range
from raftkv.kv.records import rev_key_last
from raftkv.server.admission.shares import Share
from raftkv.server.api.change_pages import change_pages
from raftkv.server.driver.driver import Driver
from raftkv.server.problems import Refused

_CACHED_MAX: Final = 1000
_SECONDS_MAX: Final = 60.0
# Reading one change takes as long as counting this many keys.
_KEYS_PER_CHANGE: Final = 16
# An estimate only chooses the queue of a list, and all that are larger than this share one.
_ESTIMATED_KEYS_MAX: Final = 520_000
_ESTIMATE_SECONDS: Final = 10.0

#: See `Pager.next_page`.
NextPage = Callable[[Range, Page, int, float], Awaitable[Page]]


@dataclass(slots=True)
class _Estimate:
    count: int = 0
    valid_until: float = -inf
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class Counts:
    def __init__(self, driver: Driver, next_page: NextPage) -> None:
        self._driver = driver
        self._next_page = next_page
        # The revision and the count, by range. The least recently used comes first.
        self._known: OrderedDict[tuple[bytes, bytes | None], tuple[int, int]] = OrderedDict()
        self._estimates: OrderedDict[tuple[bytes, bytes | None], _Estimate] = OrderedDict()

    async def estimate(self, scan: Range, first: Page) -> int:
        """Return a recent count of the range ``scan``, whose count begins with ``first``.

        If many ask together, only one of them counts.
        """
        estimate = self._estimates.setdefault((scan.start, scan.end), _Estimate())
        if len(self._estimates) > _CACHED_MAX:
            self._estimates.popitem(last=False)
        async with estimate.lock:
            if time.monotonic() > estimate.valid_until:
                count, page = first.count, first
                while page.resume is not None and count < _ESTIMATED_KEYS_MAX:
                    page = await self._next_page(scan, page, 0, _SECONDS_MAX)
                    count += page.count
                estimate.count, estimate.valid_until = count, time.monotonic() + _ESTIMATE_SECONDS
        return estimate.count

    async def total(
        self,
        scan: Range,
        last: Page,
        seen: int,
        seconds: float = _SECONDS_MAX,
        share: Share | None = None,
    ) -> int:
        """Count the range ``scan``, whose pages up to ``last`` had ``seen`` keys.

        Each page of the count after its first takes a permit of ``share``.
        """
        if last.resume is None:
            return seen
        deadline = time.monotonic() + seconds
        total = None if scan.sub_revision else await self._recall(scan, last.revision)
        if total is None:
            # Counting is fastest in ascending order.
            start = scan.start if scan.is_descending else last.resume
            end = last.resume if scan.is_descending else scan.end
            rest = Range(
                start, end, count_only=True, scan_max=COUNTED_KEYS, sub_revision=scan.sub_revision
            )
            total, page = seen, Page(last.revision, resume=start)
            while page.resume is not None:
                if share is not None and page.count:
                    await share.take_permit()
                page = await self._next_page(rest, page, 0, deadline - time.monotonic())
                total += page.count
        if scan.sub_revision:  # a count from inside a transaction holds at no revision
            return total
        self._remember(scan.start, scan.end, last.revision, total)
        if last.packed.keys and not scan.is_descending:  # etcd's clients continue after this key
            self._remember(last.packed.keys[-1] + b"\0", scan.end, last.revision, total - seen)
        return total

    def _remember(self, start: bytes, end: bytes | None, revision: int, count: int) -> None:
        self._known[start, end] = revision, count
        self._known.move_to_end((start, end))
        if len(self._known) > _CACHED_MAX:
            self._known.popitem(last=False)

    async def _recall(self, scan: Range, revision: int) -> int | None:
        """Derive the count from an earlier one, or return None if counting again is faster."""
        known_at, count = self._known.get((scan.start, scan.end), (revision + 1, 0))
        if not 0 <= revision - known_at <= count // _KEYS_PER_CHANGE:
            return None
        last = rev_key_last(revision)
        query = ChangesAfter(known_at, scan.start, scan.end, may_split=True, last=last)
        # Revisions may be large, so give up after as many reads as a new count would take.
        reads_left = 1 + count // COUNTED_KEYS
        try:
            async for page in change_pages(self._driver, query, revision):
                for change in page.changes:
                    count += -1 if change.item is None else change.item.version == 1
                reads_left -= 1
                if not reads_left and page.revision < revision:
                    return None
        except Refused:  # compacted, or late
            return None
        return count
