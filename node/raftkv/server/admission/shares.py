"""Connects `raftkv.server.admission` to the clock and the event loop.

A large request opens a `Share`, asks it for permits and memory, and closes it. Each `try_` method
except `try_cache` either succeeds or puts the share into a queue. A task then calls `Share.wait`,
and a protocol continues in `Share.on_wake`.

A result has two kinds of parts. One that cannot be read again must be *reserved*, and may have to
wait for memory. One that can is *cached* if there is spare memory, and may be evicted later.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from math import inf
from time import monotonic
from typing import Final, Self, override

from raftkv.server.admission.fair_queue import Client
from raftkv.server.admission.memory_budget import MemoryBudget
from raftkv.server.admission.rules import READ_BYTES, TICK_SECONDS, Admission
from raftkv.server.admission.state import Lane, ShareState
from raftkv.server.problems import OVERLOADED, ApiProblem, Refused

#: A client may stall after its headers, so an HTTP body asks for memory only after this much.
ASKING_BYTES: Final = 32 << 10
# Thousands of timeouts can pass together, and each costs a response, so the wakes are spread out.
_WAKES_PER_ITERATION: Final = 50
# A sort holds all its keys, so one result at a time may take this many times the budget.
_RESULT_BUDGETS: Final = 2


class ResultTooLargeError(Exception):
    """A result needs more memory than any request may reserve, so waiting would not help."""

    def __init__(self, bytes_max: int) -> None:
        super().__init__(bytes_max)
        self.bytes_max = bytes_max


class Shares:
    """Opens the shares of one node, and runs the timer while any of them waits."""

    def __init__(self, budget_bytes: int, has_backlog: Callable[[], bool]) -> None:
        self.admission = Admission(MemoryBudget(budget_bytes))
        #: Set whenever a share that has held memory is closed.
        self.has_worked = asyncio.Event()
        self._has_backlog = has_backlog
        self._is_ticking = False
        self._due: deque[Callable[[], None]] = deque()

    def for_read(self, client: Client, timeout_seconds: float | None) -> Share:
        return Share(self, self.admission.reads, client, timeout_seconds)

    def for_write(self, client: Client, timeout_seconds: float | None) -> Share:
        return Share(self, self.admission.writes, client, timeout_seconds)

    def start_ticks(self) -> None:
        if self.admission.needs_ticks and not self._is_ticking:
            self._is_ticking = True
            asyncio.get_running_loop().call_later(TICK_SECONDS, self._tick, monotonic())

    def _tick(self, started_at: float) -> None:
        self._is_ticking, now = False, monotonic()
        is_short_of_cpu = now - started_at > 1.5 * TICK_SECONDS
        self.admission.tick(now, has_backlog=is_short_of_cpu or self._has_backlog())
        self.start_ticks()

    def call_soon(self, callback: Callable[[], None]) -> None:
        if not self._due:
            asyncio.get_running_loop().call_soon(self._call_some)
        self._due.append(callback)

    def _call_some(self) -> None:
        batch = [self._due.popleft() for _ in range(min(len(self._due), _WAKES_PER_ITERATION))]
        if self._due:
            asyncio.get_running_loop().call_soon(self._call_some)
        for callback in batch:
            callback()


class Share(ShareState):
    """One request's permits and memory. Its owner must `close` it."""

    #: Called from the event loop after a wait, or with a `refusal`. It must not raise.
    on_wake: Callable[[], None] | None = None
    #: See `ShareState.evict`.
    on_evict: Callable[[int], int] | None = None
    #: Set if the response belongs to an applied write. Its failure must not look like a refusal.
    follows_write = False
    #: The sum of the reserved parts of its result.
    result_bytes = 0
    _has_queued = False
    _woken: asyncio.Future[None] | None = None

    def __init__(
        self, shares: Shares, lane: Lane, client: Client, timeout_seconds: float | None
    ) -> None:
        super().__init__(lane, client, inf if timeout_seconds is None else timeout_seconds)
        self._shares = shares
        self._admission = shares.admission

    @property
    def is_waiting(self) -> bool:
        return self.queue is not None

    @property
    def problem(self) -> ApiProblem:
        """The error for its `refusal`."""
        detail = f"this node is busy with {self.lane.name}, and refuses this one: {self.refusal}"
        return ApiProblem(OVERLOADED, detail)

    def try_permit(self) -> bool:
        return self._track_wait(self._admission.ask_for_permit(self, monotonic()))

    async def take_permit(self) -> None:
        """Wait until a write may start, or a read may read one page. Raises Refused."""
        if not self.try_permit():
            await self.wait()

    async def wait(self) -> None:
        """Wait for what a `try_` method has just failed to get. Raises Refused."""
        while self.is_waiting:
            self._woken = asyncio.get_running_loop().create_future()
            await self._woken
        if self.refusal:
            raise Refused.because(self.problem)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        self.close(has_failed=error_type is not None)

    def close(self, *, has_failed: bool = False) -> None:
        self.on_wake = self.on_evict = None
        if self.is_granted:
            self._shares.has_worked.set()
        self._admission.close(self, monotonic(), has_failed=has_failed)

    # ---- uploads ----------------------------------------------------------------------------

    def receive(self, received_bytes: int) -> bool:
        """Record how much has arrived. Return whether more may without `try_reserve`."""
        return self._admission.receive(self, received_bytes, monotonic())

    def try_reserve(self, size_bytes: int) -> bool:
        """Ask for the memory of the whole request."""
        return self._track_wait(self._admission.ask_for_memory(self, size_bytes, monotonic()))

    def may_continue_upload(
        self, received_bytes: int, size_bytes: int, body_seconds: float
    ) -> bool:
        """Like `receive` and `try_reserve`, for an HTTP body, which can be paused at any point.

        Return False if the body must pause until `on_wake`. The request's timeout starts only
        after the upload, so a slow upload may wait for ``body_seconds`` instead.
        """
        if self.receive(received_bytes) or (received_bytes < ASKING_BYTES and not self.refusal):
            return True
        is_granted = self.try_reserve(size_bytes)
        if self._admission.is_slow(self):
            self.timeout_seconds = max(self.timeout_seconds, body_seconds)
        return is_granted

    # ---- results ----------------------------------------------------------------------------

    def mark_stream(self) -> None:
        self._admission.mark_stream(self)

    def expect_pages(self, pages: float) -> None:
        self._admission.expect_pages(self, pages)

    async def continue_list(self, cursor: str) -> None:
        """Declare that this request continues a list. If that is favored, take a permit now."""
        if self._admission.continue_list(self, cursor):
            await self.take_permit()

    def try_reserve_result(self, size_bytes: int) -> bool:
        """Ask for the memory of one more part of the result, which cannot be read again.

        Raises ResultTooLargeError.
        """
        bytes_max = _RESULT_BUDGETS * self._admission.budget.size_bytes
        if self.result_bytes + size_bytes > bytes_max:
            raise ResultTooLargeError(bytes_max)
        is_granted = self.try_reserve(self.result_bytes + size_bytes)
        self.result_bytes += size_bytes if is_granted else 0
        return is_granted

    async def reserve_result(self, size_bytes: int) -> None:
        while not self.try_reserve_result(size_bytes):
            await self.wait()

    def release_result(self, size_bytes: int) -> None:
        """Undo a part of `reserve_result`, which frees that memory for `try_cache`."""
        self.result_bytes -= size_bytes
        if self.is_granted:
            self._admission.budget.grant(self, max(self.result_bytes, READ_BYTES))

    def try_cache(self, size_bytes: int) -> bool:
        """Take spare memory for a part of the result that could be read again. Never waits."""
        return self._admission.budget.try_cache(self, size_bytes)

    def release_cached(self, size_bytes: int) -> None:
        self._admission.budget.release_cached(self, size_bytes)

    def drop_result(self) -> None:
        self.result_bytes = 0
        self.release_cached(self.cached_bytes)

    def wait_for_client(self, unsent_bytes: int) -> None:
        """Return the permit, and hold only ``unsent_bytes`` and the cached data."""
        self._admission.wait_for_client(self, unsent_bytes, monotonic())

    def note_progress(self) -> None:
        """Note that the client has read a part of the response."""
        self._admission.note_progress(self, monotonic())

    # ---- `ShareState` -----------------------------------------------------------------------

    @override
    def evict(self, size_bytes: int) -> int:
        return 0 if self.on_evict is None else self.on_evict(size_bytes)

    @override
    def wake(self) -> None:
        if self._has_queued or self.refusal:
            self._has_queued = False
            self._shares.call_soon(self._continue)

    def _continue(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)
        if self.on_wake is not None:
            self.on_wake()

    def _track_wait(self, is_granted: bool) -> bool:
        """Return ``is_granted``. If it is False, the share has queued, and needs the timer."""
        if not is_granted:
            self._has_queued = True
            self._shares.start_ticks()
        return is_granted
