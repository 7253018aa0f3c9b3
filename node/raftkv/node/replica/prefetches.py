"""Work that waits while threads read its records from the disk (`raftkv.kv.prefetch`).

A warm store needs none of this. While it is cold, each read and each slice of entries is fetched
first, so that the event loop does not wait for the disk, and many pages are read in parallel.
"""

from collections.abc import Callable
from typing import Final, override

from google_crc32c import value as crc32c

from raftkv.kv.changes import ChangesAfter, LastChange
from raftkv.kv.prefetch import (
    FETCH_SECONDS_MAX,
    Fetch,
    Residency,
    Urgency,
    fetch_changes,
    fetch_items,
    fetch_page,
    fetches_of,
)
from raftkv.kv.ranges import GetEach, Range
from raftkv.kv.records import AFTER_ALL, rev_key_last
from raftkv.kv.replays import ReadReplayed
from raftkv.kv.store import SLICE_BYTES_MAX
from raftkv.node.core import Core
from raftkv.node.events import Get, Prefetch, Prefetched, Query, ReadTxn, Tick
from raftkv.node.part import Part

_HOT_KEYS: Final = 4096  # in each of two generations


class Prefetches(Part):
    """The prefetches in progress."""

    def __init__(self, emit: Callable[[Prefetch], None]) -> None:
        self._emit = emit
        self.residency = Residency.WARM
        self.is_cold = False
        self._now = 0.0
        self._last_number = 0
        self._running: dict[int, tuple[float, Callable[[], None]]] = {}  # with the starting time
        # Hashes of the keys that were read recently. Their pages are probably still in memory, so
        # they do not queue behind the reads of other keys.
        self._hot: set[int] = set()
        self._hot_before: set[int] = set()

    @override
    def on_tick(self, core: Core, tick: Tick, now: float) -> None:
        self.residency, self.is_cold = tick.residency, tick.residency is Residency.COLD
        self._now = now
        if self.residency is Residency.WARM and self._hot:
            self._hot, self._hot_before = set(), set()
        while self._running:
            number, (started_at, _) = next(iter(self._running.items()))
            if now - started_at < FETCH_SECONDS_MAX:
                break
            self.on_done(Prefetched(number))

    def start(self, fetch: Fetch, urgency: Urgency, done: Callable[[], None]) -> None:
        """Have ``fetch`` run, and call ``done`` in a later turn."""
        self._last_number += 1
        self._running[self._last_number] = self._now, done
        self._emit(Prefetch(self._last_number, fetch, urgency))

    def start_query(self, query: Query, done: Callable[[], None]) -> bool:
        """Like `start`, but return False if ``query`` can run without a prefetch."""
        fetch = None if self._is_hot(query) else _fetch_of(query)
        if fetch is not None:
            self.start(fetch, Urgency.READ, done)
        return fetch is not None

    def on_done(self, event: Prefetched) -> None:
        running = self._running.pop(event.number, None)
        if running is not None:
            running[1]()

    def _is_hot(self, query: Query) -> bool:
        """Return whether ``query`` reads a key that was read recently, and remember that key."""
        if type(query) is not Get or query.revision:
            return False
        key = crc32c(query.key)
        is_hot = key in self._hot or key in self._hot_before
        if len(self._hot) == _HOT_KEYS:
            self._hot, self._hot_before = set(), self._hot
        self._hot.add(key)
        return is_hot


def _fetch_of(query: Query) -> Fetch | None:
    match query:
        case Get():
            return fetch_items([query.key], _before(query.revision), 0)
        case LastChange():
            return fetch_items([query.key], AFTER_ALL, 0)
        case GetEach():
            return fetch_items(query.keys, _before(query.revision), query.bytes_max)
        case ReadReplayed():
            keys = [key for key, _ in query.reads]
            return fetch_items(keys, _before(query.revision), SLICE_BYTES_MAX)
        case Range() if query.end is None or query.start < query.end:
            return fetch_page(query, _before(query.revision))
        case ChangesAfter():
            return fetch_changes(query)
        case ReadTxn():
            return lambda _: fetches_of(query.txn)
        case _:
            return None


def _before(revision: int) -> bytes:
    """Return the position after ``revision``, where 0 means the latest."""
    return rev_key_last(revision) if revision > 0 else AFTER_ALL
