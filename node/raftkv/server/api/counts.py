"""The number of keys in a large range, which etcd reports with every page of a list.

A count reads every key, so the results are cached. The count for a list's next page follows from
that for the previous page. The count at a later revision follows from the changes since, and
reading those is faster if there are few.
"""

import time
from collections import OrderedDict
from typing import Final

from msgspec.structs import replace

from raftkv.kv.changes import Changes, ChangesAfter
from raftkv.kv.ranges import COUNTED_KEYS, Page, Range
from raftkv.kv.records import rev_key_last
from raftkv.node.events import Consistency, Stale
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.api.change_pages import change_pages
from raftkv.server.api.problems import Refused, problem_of
from raftkv.server.driver import Driver, HowToRead

_CACHED_MAX: Final = 1000
_SECONDS_MAX: Final = 60.0
# Reading one change takes as long as counting this many keys.
_KEYS_PER_CHANGE: Final = 16
_LATE: Final = Failure(FailureCode.DEADLINE, "the deadline passed while counting the range")


class Counts:
    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        # The revision and the count, by range. The least recently used comes first.
        self._known: OrderedDict[tuple[bytes, bytes | None], tuple[int, int]] = OrderedDict()

    async def total(self, scan: Range, last: Page, seen: int, seconds: float = _SECONDS_MAX) -> int:
        """Count the range ``scan``, whose pages up to ``last`` had ``seen`` keys."""
        if last.resume is None:
            return seen
        deadline = time.monotonic() + seconds
        start, end = (scan.start, last.resume) if scan.is_descending else (last.resume, scan.end)
        rest = Range(
            start, end, last.revision, count_only=True, scan_max=COUNTED_KEYS, is_continued=True
        )
        if scan.sub_revision:
            return seen + await self._count(replace(rest, sub_revision=scan.sub_revision), deadline)
        total = await self._recall(scan, last.revision, deadline)
        if total is None:
            total = seen + await self._count(rest, deadline)
        self._remember(scan.start, scan.end, last.revision, total)
        if last.packed.keys and not scan.is_descending:  # etcd's clients continue after this key
            self._remember(last.packed.keys[-1] + b"\0", scan.end, last.revision, total - seen)
        return total

    def _remember(self, start: bytes, end: bytes | None, revision: int, count: int) -> None:
        self._known[start, end] = revision, count
        self._known.move_to_end((start, end))
        if len(self._known) > _CACHED_MAX:
            self._known.popitem(last=False)

    async def _recall(self, scan: Range, revision: int, deadline: float) -> int | None:
        """Derive the count from an earlier one, or return None if counting again is faster."""
        known_at, count = self._known.get((scan.start, scan.end), (revision + 1, 0))
        if not 0 <= revision - known_at <= count // _KEYS_PER_CHANGE:
            return None
        last = rev_key_last(revision)
        query = ChangesAfter(known_at, scan.start, scan.end, may_split=True, last=last)
        # Revisions may be large, so give up after as many reads as a new count would take.
        reads_left = 1 + count // COUNTED_KEYS

        async def read(query: ChangesAfter) -> Changes:
            page = await self._read(query, revision, deadline)
            assert isinstance(page, Changes)
            return page

        try:
            async for page in change_pages(read, query, revision):
                for change in page.changes:
                    count += -1 if change.item is None else change.item.version == 1
                reads_left -= 1
                if not reads_left and page.revision < revision:
                    return None
        except Refused:  # compacted, or late
            return None
        return count

    async def _count(self, query: Range, deadline: float) -> int:
        count = 0
        while True:
            page = await self._read(query, query.revision, deadline)
            assert isinstance(page, Page)
            count += page.count
            if page.resume is None:
                return count
            query = replace(query, start=page.resume)

    async def _read(self, query: Range | ChangesAfter, revision: int, deadline: float) -> object:
        seconds = deadline - time.monotonic()
        how = HowToRead(Consistency.LOCAL, revision, seconds)
        request = self._driver.read_request(query, how)
        result = await self._driver.ask(request) if seconds > 0 else _LATE
        if isinstance(result, Failure):
            raise Refused.because(problem_of(result))
        return result.found if isinstance(result, Stale) else result
