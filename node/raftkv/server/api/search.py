"""Search of a key range by glob, with bounded work per request and per event loop iteration."""

import asyncio
import fnmatch
import re
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NamedTuple

from raftkv.kv.outcomes import Item
from raftkv.kv.ranges import Page, Range
from raftkv.server.admission.shares import Share
from raftkv.server.api.paging import Pager
from raftkv.server.loop.time_limit import TimeLimit
from raftkv.server.problems import DEADLINE, Refused

# A request scans at most this many chunks, or about this many value bytes, then returns a cursor.
_CHUNKS_MAX: Final = 20
_SCAN_BYTES_MAX: Final = 4 << 20
_TURN_SECONDS: Final = 0.002
# One regex call tries this many start positions, so its time does not depend on the value's size.
_WINDOW: Final = 512
_COMPARISONS_MAX: Final = 1 << 18  # characters per regex call, which narrows a long glob's window
# Longer globs are compiled in a thread. So are those that may have a wide character range.
_INLINE_CHARACTERS_MAX: Final = 100
# Compiling competes with the event loop for the GIL, and continues if the client disconnects.
_COMPILER: Final = ThreadPoolExecutor(1, thread_name_prefix="glob")

# A character class, or any other single character.
_TOKEN: Final = re.compile(r"\[!?+\]?+[^\]]*+\]|.", re.DOTALL)


class _Segment(NamedTuple):
    """The part of a glob between two stars, which matches a fixed number of characters."""

    regex: re.Pattern[str]
    length: int


class Search:
    """A glob search. The glob must match a whole key or value; `*` also matches `/`."""

    def __init__(self, glob: str, *, in_values: bool, ignore_case: bool) -> None:
        self.in_values = in_values
        #: Every matching key starts with this, which narrows the range to scan and to authorize.
        self.prefix = b"" if in_values or ignore_case else re.split(r"[*?\[]", glob)[0].encode()
        self._glob = glob
        self._flags = re.IGNORECASE if ignore_case else 0
        is_simple = len(glob) <= _INLINE_CHARACTERS_MAX and (glob.isascii() or "[" not in glob)
        self._segments = self._compile() if is_simple else []
        self._time_limit = TimeLimit(_TURN_SECONDS)
        #: If set, each iteration of the event loop that the search uses takes one of its permits.
        self.share: Share | None = None

    def _compile(self) -> list[_Segment]:
        groups: list[list[str]] = [[]]
        for token in _TOKEN.finditer(self._glob):
            if token[0] == "*":
                groups.append([])
            else:
                # translate() ends with a two-character anchor.
                groups[-1].append(fnmatch.translate(token[0])[:-2])
        return [_Segment(re.compile("".join(each), self._flags), len(each)) for each in groups]

    async def find(
        self, pager: Pager, first: Range, chunk: Page, limit: int, deadline: float
    ) -> Page:
        """Return up to ``limit`` matches in the range ``first``, whose first page is ``chunk``.

        The page may be empty even though it has a position to resume from.
        """
        matches: list[Item] = []
        scanned_bytes = 0
        for chunks_left in reversed(range(_CHUNKS_MAX)):
            for item in chunk.items:
                if len(matches) == limit:
                    resume = matches[-1].key if first.is_descending else item.key
                    return Page(chunk.revision, tuple(matches), resume=resume)
                if await self.matches(item.key, deadline) or (
                    self.in_values and await self.matches(item.value, deadline)
                ):
                    matches.append(item)
            scanned_bytes += sum(len(item.value) for item in chunk.items)
            is_spent = not chunks_left or scanned_bytes >= _SCAN_BYTES_MAX
            if chunk.resume is None or len(matches) == limit or is_spent:
                break
            chunk = await pager.next_page(first, chunk, first.limit, deadline - time.monotonic())
        return Page(chunk.revision, tuple(matches), resume=chunk.resume)

    async def matches(self, data: bytes, deadline: float) -> bool:
        """Match without backtracking: each inner segment takes its leftmost occurrence."""
        if not self._segments:
            loop = asyncio.get_running_loop()
            self._segments = await loop.run_in_executor(_COMPILER, self._compile)
        if self._time_limit.is_due:
            await self._yield(deadline)
        text = data.decode(errors="surrogateescape")
        first, last = self._segments[0], self._segments[-1]
        if len(self._segments) == 1:
            return first.regex.fullmatch(text) is not None
        position, end = first.length, len(text) - last.length
        if position > end or not (first.regex.match(text) and last.regex.match(text, end)):
            return False
        for regex, length in self._segments[1:-1]:
            window = min(_WINDOW, _COMPARISONS_MAX // (length + 1))
            while not (hit := regex.search(text, position, min(end, position + window + length))):
                position += window
                if position + length >= end:
                    return False
                if self._time_limit.is_due:
                    await self._yield(deadline)
            position = hit.end()
        return True

    async def _yield(self, deadline: float) -> None:
        if time.monotonic() > deadline:
            raise Refused(DEADLINE, "the deadline passed during the search")
        if self.share is not None:
            await self.share.take_permit()
        await self._time_limit.yield_if_due()
