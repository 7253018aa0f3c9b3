"""Measures the log and the store from outside, because they read no clock themselves."""

import time
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from types import TracebackType
from typing import BinaryIO, Final

from raftkv.kv.engine import Engine, EngineCopy, EngineReader, EngineWriter
from raftkv.kv.environment import EngineFactory, EngineInstall
from raftkv.raft import Positions

# The maximum number of entries being timed. Reached only when the disk or the quorum is stalled.
_TIMED_MAX: Final = 1024


class LogTimes:
    """Measures how long log entries wait for their write to start, and for their commit.

    The driver passes in the log positions after every turn. This class uses its own clock, because
    uvloop's has only millisecond resolution, which is too coarse for a fast disk. Times are
    measured per entry, and one entry holds all commands of a turn.
    """

    def __init__(
        self,
        queued: Callable[[float], None],
        committed: Callable[[float], None],
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        """Report queue times to ``queued``, and commit times (leader only) to ``committed``."""
        self._queued = queued
        self._committed = committed
        self._clock = clock
        self._last_index: int | None = None  # None before the first turn
        # Last index of a turn's entries, and when that turn ended.
        self._unwritten: deque[tuple[int, float]] = deque()
        self._uncommitted: deque[tuple[int, float]] = deque()

    def turn(self, positions: Positions | None) -> None:
        """Record the positions after a turn. They are None during recovery."""
        if positions is None:
            return
        is_leader, last_index = positions.is_leader, positions.last_index
        unwritten, uncommitted = self._unwritten, self._uncommitted
        if not is_leader:
            uncommitted.clear()  # a new leader decides whether and when they commit
        if last_index == self._last_index and not unwritten and not uncommitted:
            return
        now = self._clock()
        if self._last_index is None:
            self._last_index = last_index  # recovered entries were proposed long ago
        elif last_index > self._last_index:
            if len(unwritten) < _TIMED_MAX:
                unwritten.append((last_index, now))
            if is_leader and len(uncommitted) < _TIMED_MAX:
                uncommitted.append((last_index, now))
        elif last_index < self._last_index:
            # The log was truncated, so these indexes now refer to other entries.
            unwritten.clear()
            uncommitted.clear()
        self._last_index = last_index
        while unwritten and unwritten[0][0] <= positions.handed_out_index:
            self._queued(now - unwritten.popleft()[1])
        while uncommitted and uncommitted[0][0] <= positions.commit_index:
            self._committed(now - uncommitted.popleft()[1])


class TimedEngine:
    """An `Engine` that times each write transaction. Each one applies a slice of entries."""

    def __init__(self, engine: Engine, observe: Callable[[float], None]) -> None:
        self.engine = engine
        self._observe = observe
        self.read: Callable[[], AbstractContextManager[EngineReader]] = engine.read
        self.start_copy: Callable[..., EngineCopy] = engine.start_copy
        self.size_bytes: Callable[[], int] = engine.size_bytes
        self.used_bytes: Callable[[], int] = engine.used_bytes
        self.long_key_pages: Callable[[], int] = engine.long_key_pages
        self.close: Callable[[], None] = engine.close
        self.budget = engine.budget

    def write(self) -> AbstractContextManager[EngineWriter]:
        return _TimedWrite(self.engine.write(), self._observe)


class _TimedWrite:
    """A write transaction that reports its duration if it commits."""

    __slots__ = ("_observe", "_started_at", "_write")

    def __init__(
        self, write: AbstractContextManager[EngineWriter], observe: Callable[[float], None]
    ) -> None:
        self._write = write
        self._observe = observe

    def __enter__(self) -> EngineWriter:
        self._started_at = time.perf_counter()
        return self._write.__enter__()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._write.__exit__(kind, error, traceback)
        if kind is None:
            self._observe(time.perf_counter() - self._started_at)


class TimedEngineFactory:
    """An `EngineFactory` whose engines are timed."""

    def __init__(self, factory: EngineFactory, observe: Callable[[float], None]) -> None:
        self._factory = factory
        self._observe = observe
        self.check_written: Callable[[], None] = factory.check_written
        self.distrust: Callable[[], None] = factory.distrust
        self.prepare_rewrite: Callable[[], None] = factory.prepare_rewrite
        self.open_rewrite: Callable[[], Engine] = factory.open_rewrite
        self.abort_rewrite: Callable[[], None] = factory.abort_rewrite
        self.clean_up_rewrite: Callable[[], None] = factory.clean_up_rewrite

    def open(self) -> Engine:
        return TimedEngine(self._factory.open(), self._observe)

    def rebuild(self, reason: str) -> Engine:
        return TimedEngine(self._factory.rebuild(reason), self._observe)

    def start_install(self) -> EngineInstall:
        return _TimedInstall(self._factory.start_install(), self._observe)

    def finish_rewrite(self) -> Engine:
        return TimedEngine(self._factory.finish_rewrite(), self._observe)

    def close_clean(self, engine: Engine) -> None:
        assert isinstance(engine, TimedEngine), "not an engine of this factory"
        self._factory.close_clean(engine.engine)


class _TimedInstall:
    """An `EngineInstall` whose engine is timed."""

    def __init__(self, install: EngineInstall, observe: Callable[[float], None]) -> None:
        self._install = install
        self._observe = observe
        self.read_from: Callable[[BinaryIO, int], None] = install.read_from
        self.abort: Callable[[], None] = install.abort

    def finish(self) -> Engine:
        return TimedEngine(self._install.finish(), self._observe)

    def switch(self) -> Engine:
        return TimedEngine(self._install.switch(), self._observe)
