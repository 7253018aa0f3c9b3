"""Keeps the event loop from waiting for pages of the store that are not in memory.

LMDB reads its file through a memory map, so a missing page blocks the thread that touches it, for a
millisecond or more on a cloud volume. There are three defenses:

1. *Warming.* A thread reads the whole file sequentially at startup, and again if pages were
   evicted, unless the file is larger than the memory.
2. *Prefetching.* While page faults show that the store is cold, the node has threads read the
   records of each request before the loop does (`raftkv.node.replica.prefetches`).
3. *The budget.* Pages can be evicted at any moment, so work on the loop that does run into page
   faults is cut short, and continues in the next turn (`raftkv.kv.budget`).
"""

import itertools
import logging
import os
import resource
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from pathlib import Path
from queue import PriorityQueue
from time import monotonic, thread_time
from typing import Final, override

from raftkv.files.disk_pacer import STEP_BYTES, DiskPacer
from raftkv.kv.budget import OVERDRAFT, Budget
from raftkv.kv.prefetch import FETCH_SECONDS_MAX, Fetch, Residency, Urgency
from raftkv.lmdb_store.engine import LmdbEngine

_LOG: Final = logging.getLogger(__name__)

_BUDGET_SECONDS: Final = 0.003
# A sweep checks its overdraft after every record, and the system calls cost as much as a record.
_RECHECK_SECONDS: Final = 0.0005

# Each tick keeps this share of the page faults so far, and the store is cold above a threshold. So
# it becomes cold after a burst of five faults or ten per second, and warm a second or two later.
# A late tick counts for all that it stands for, or a busy node would stay cold, and so stay busy.
_FAULTS_KEPT: Final = 0.95
_TICK_SECONDS: Final = 0.02
_COLD_FAULTS: Final = 4
_PARTIAL_SECONDS: Final = 10.0  # after any fault
# Warming is repeated after this many faults, including those of a snapshot but not of the scrub.
_REWARM_FAULTS: Final = 64
_REWARM_CHECK_SECONDS: Final = 0.2  # the count of the whole process is too slow for every tick
# The pause between two passes grows with their cost. A pass that finds few pages missing is cheap.
_REWARM_SECONDS_MIN: Final = 1.0
_REWARM_SECONDS_MAX: Final = 10.0
_REWARM_PAUSE_FACTOR: Final = 10

# Enough reads in flight to saturate a volume, and few enough that the log waits only briefly.
_THREADS: Final = 8
_READ_AHEAD_BYTES: Final = 8 * STEP_BYTES
# Fetches run in the order of their arrival plus this delay. Each further fetch of the same parent
# is delayed a little more, so that a long read does not hold up the short ones.
_DELAY_SECONDS: Final = {Urgency.APPLY: 0.0, Urgency.READ: 0.5, Urgency.SCRUB: 1.0}
_SIBLING_DELAY_SECONDS: Final = 0.002

_OF_THREAD: Final = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)  # Linux only


def _page_faults(who: int = _OF_THREAD) -> int:
    """Return how often the calling thread, or the process, has waited for a page from the disk."""
    return resource.getrusage(who).ru_majflt


class ClockBudget(Budget):
    """Measures the time in which the event loop works or waits for the disk.

    Waiting for a CPU does not count, so a busy machine does not pause ordinary entries. Waiting for
    the disk allows no overdraft, because threads can do that instead.
    """

    def __init__(self) -> None:
        self._started_at = self._cpu_started_at = inf
        self._recheck_at = -inf
        self._faults_before = _page_faults()

    def take_faults(self) -> int:
        """Return the page faults of the event loop since the last call."""
        before, self._faults_before = self._faults_before, _page_faults()
        return self._faults_before - before

    @override
    def __enter__(self) -> None:
        self._started_at, self._cpu_started_at = monotonic(), thread_time()

    @override
    def __exit__(self, *_: object) -> None:
        self._started_at = inf

    @override
    def is_spent(self) -> bool:
        return monotonic() - self._started_at > _BUDGET_SECONDS and self._has_used(1)

    @override
    def is_overdrawn(self) -> bool:
        now = monotonic()
        if now - self._started_at <= _BUDGET_SECONDS or now < self._recheck_at:
            return False
        if self._has_used(OVERDRAFT):
            return True
        self._recheck_at = now + _RECHECK_SECONDS
        return False

    @override
    def has_waited_for_disk(self) -> bool:
        return _page_faults() > self._faults_before  # since the last tick

    def _has_used(self, budgets: int) -> bool:
        """Make the system calls that are too slow for every check."""
        if self.has_waited_for_disk():
            return True
        seconds = thread_time() - self._cpu_started_at
        self._started_at = monotonic() - seconds
        return seconds > budgets * _BUDGET_SECONDS


@dataclass(slots=True)
class _Job:
    """A fetch and those that it yields."""

    urgency: Urgency
    done: Callable[[], None]
    ends_at: float
    unfinished: int = 1


class PageCache:
    """Warms and prefetches the pages of the open store. Call its methods from the event loop.

    ``memory_bytes`` is the size of the largest store that is worth warming.
    """

    def __init__(self, memory_bytes: int, pacer: DiskPacer) -> None:
        self.budget = ClockBudget()
        self.pacer = pacer
        self._memory_bytes = memory_bytes
        self._store: tuple[Path, LmdbEngine] | None = None
        self._warming: threading.Thread | None = None
        self._next_pass_at: float | None = None  # the earliest time; None until one has ended
        self._excused_faults = 0  # of the process: before the latest pass ended, or by the scrub
        self._faults = 0.0  # on behalf of requests, decaying
        self._faulted_at = float("-inf")
        self._ticked_at = inf
        self._queue: PriorityQueue[tuple[float, int, _Job, Fetch]] = PriorityQueue()
        self._next_number = itertools.count().__next__
        self._lock = threading.Lock()  # for the counts of faults and fetches
        self._has_threads = False

    def attach(self, path: Path, engine: LmdbEngine) -> None:
        """Start to serve the store whose data file is ``path``, instead of any previous one."""
        engine.set_budget(self.budget)
        self._store = path, engine
        self._start_warming()

    def replace(self, engine: LmdbEngine) -> None:
        """Serve a store that was just written, and so is warm. It will move to the same path."""
        assert self._store is not None, "there is no store to replace"
        engine.set_budget(self.budget)
        self._store = self._store[0], engine

    @property
    def is_warming(self) -> bool:
        """Whether the pass at startup is still running."""
        return self._next_pass_at is None and self._warming is not None

    def residency(self) -> Residency:
        """Classify the store by the recent page faults. Call this once per tick."""
        now, faults = monotonic(), self.budget.take_faults()
        ticks, self._ticked_at = max(1.0, (now - self._ticked_at) / _TICK_SECONDS), now
        with self._lock:
            self._faults = self._faults * _FAULTS_KEPT**ticks + faults
        if faults:
            self._faulted_at = now
        if self._next_pass_at is None:
            return Residency.COLD if self.is_warming else Residency.WARM
        if now > self._next_pass_at:
            self._next_pass_at = now + _REWARM_CHECK_SECONDS
            if _page_faults(resource.RUSAGE_SELF) - self._excused_faults > _REWARM_FAULTS:
                self._start_warming()
        if self._faults > _COLD_FAULTS:
            return Residency.COLD
        return Residency.PARTIAL if now - self._faulted_at < _PARTIAL_SECONDS else Residency.WARM

    # ---- warming ----------------------------------------------------------------------------

    def _start_warming(self) -> None:
        if self._warming is None or not self._warming.is_alive():
            self._warming = threading.Thread(target=self._warm, name="warming", daemon=True)
            self._warming.start()

    def _warm(self) -> None:
        assert self._store is not None, "there is no store to warm"
        is_first, started_at = self._next_pass_at is None, monotonic()
        # A page that cannot be read is reported when the store needs it.
        with suppress(OSError), self._store[0].open("rb", buffering=0) as file:
            size_bytes = os.fstat(file.fileno()).st_size
            if size_bytes <= self._memory_bytes:
                # At startup no client is waiting for this node's log, so it takes the whole disk.
                _read_file(file.fileno(), size_bytes, None if is_first else self.pacer)
                seconds = monotonic() - started_at
                level = logging.INFO if is_first and seconds > 1 else logging.DEBUG
                _LOG.log(level, "read the store's %d MiB in %.1f s", size_bytes >> 20, seconds)
            elif is_first:
                _LOG.warning(
                    "the store's %d MiB exceed the %d MiB of memory that can cache them, so some "
                    "requests will wait for the disk",
                    size_bytes >> 20,
                    self._memory_bytes >> 20,
                )
        # The first pass reads the whole file, so it says nothing about the cost of the next one.
        pause = 0.0 if is_first else _REWARM_PAUSE_FACTOR * (monotonic() - started_at)
        self._excused_faults = _page_faults(resource.RUSAGE_SELF)
        self._next_pass_at = monotonic() + min(max(pause, _REWARM_SECONDS_MIN), _REWARM_SECONDS_MAX)

    # ---- prefetching ------------------------------------------------------------------------

    def prefetch(self, fetch: Fetch, urgency: Urgency, done: Callable[[], None]) -> None:
        """Run ``fetch`` and all that it yields, and then call ``done`` from another thread."""
        if not self._has_threads:
            self._has_threads = True
            for _ in range(_THREADS):
                threading.Thread(target=self._run, name="prefetch", daemon=True).start()
        now = monotonic()
        job = _Job(urgency, done, ends_at=now + FETCH_SECONDS_MAX)
        self._queue.put((now + _DELAY_SECONDS[urgency], self._next_number(), job, fetch))

    def _run(self) -> None:
        while True:
            self._run_next()  # in its own frame, so that an idle thread keeps no job alive

    def _run_next(self) -> None:
        rank, _, job, fetch = self._queue.get()
        faults_before = _page_faults()
        children = self._fetch(fetch) if monotonic() < job.ends_at else []
        faults = _page_faults() - faults_before
        with self._lock:
            if job.urgency is Urgency.SCRUB:
                self._excused_faults += faults
            else:
                self._faults += faults
            job.unfinished += len(children) - 1
            is_done = job.unfinished == 0
        if faults:
            self._faulted_at = monotonic()
        for position, child in enumerate(children):
            delay = position * _SIBLING_DELAY_SECONDS
            self._queue.put((rank + delay, self._next_number(), job, child))
        if is_done:
            job.done()

    def _fetch(self, fetch: Fetch) -> list[Fetch]:
        # The store may have been closed, or have changed since the prediction. If it is damaged,
        # the event loop finds that when it reads the same records.
        with suppress(Exception):
            if self._store is not None:
                with self._store[1].read_committed() as reader:
                    return list(fetch(reader))
        return []


def _read_file(descriptor: int, size_bytes: int, pacer: DiskPacer | None) -> None:
    """Read a file into the page cache: one step at a time with a ``pacer``, else at full speed."""
    buffer, requested = bytearray(STEP_BYTES), 0
    ahead_bytes = STEP_BYTES if pacer else _READ_AHEAD_BYTES
    # The kernel's own read-ahead depends on the device's settings, and is often too short.
    if sys.platform == "linux":
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)
    for offset in range(0, size_bytes, STEP_BYTES):
        with (pacer or DiskPacer()).step():
            while requested < min(offset + ahead_bytes, size_bytes):
                if sys.platform == "linux":
                    os.posix_fadvise(descriptor, requested, STEP_BYTES, os.POSIX_FADV_WILLNEED)
                requested += STEP_BYTES
            os.preadv(descriptor, [buffer], offset)
