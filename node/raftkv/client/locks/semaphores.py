"""Semaphores, which the nodes know only as locks.

    exports/semaphore/0        one lock for each permit, here with a limit of 3
    exports/semaphore/1
    exports/semaphore/2
    exports/semaphore/queue    the waiters queue for this lock, and its holder polls the permits

These names are a released format. Only the permits enforce the limit. The queue keeps the waiters
in order, and all but one of them quiet, so losing its lock does no harm.

The nodes thus need no command or record for a semaphore, and fences, loss and closing need no rules
of their own. In return, taking a permit needs two commits and a read, one waiter at a time.
"""
# ruff: noqa: SLF001

import asyncio
import logging
from contextlib import suppress
from math import inf
from random import SystemRandom
from types import TracebackType
from typing import Final

from raftkv.client.arguments import ArgumentError, checked_number, checked_text
from raftkv.client.errors import ClientError, LockHeldError, LockLostError
from raftkv.client.locks.deadlocks import find_call_site
from raftkv.client.locks.lock import Lock, LockCalls, LockOptions, checked_lock_options
from raftkv.client.locks.managed import as_queue
from raftkv.client.locks.open_permits import OpenPermits, with_ticket

LIMIT_MAX: Final = 1000
# The first waiter polls again after a pause, which doubles between these bounds.
_PAUSE_SECONDS_MIN: Final = 0.01
_PAUSE_SECONDS_MAX: Final = 0.2
# A first waiter that crashes delays the others by the TTL of the queue's lock.
_QUEUE_TTL_SECONDS_MAX: Final = 5.0

_log: Final = logging.getLogger("raftkv.client")
_open: Final = OpenPermits[Lock](is_blocking=False)


class Semaphore:
    """Admits ``limit`` holders: ``async with client.semaphore("jobs", limit=3) as permit``.

    The permit is a `Lock`, and the block is that lock's block. Tasks can share one object, and
    each gets its own permit.
    """

    def __init__(self, calls: LockCalls, name: str, limit: int, options: LockOptions) -> None:
        self._calls = calls
        self._options = options
        self._prefix = f"{name}/semaphore/"
        self._queue_name = f"{self._prefix}queue"
        self._is_for_thread = False  # see `KeptAlive`
        self.name = name
        self.limit = limit

    async def __aenter__(self) -> Lock:
        block = _open.start(self, find_call_site(), self._options.wait_seconds)
        permit: Lock

        async def acquire() -> None:
            nonlocal permit
            permit = await self._acquire()

        # Closing the client ends this wait as it ends the wait for a lock.
        await self._calls._check_loop().acquisitions.run(acquire)
        _open.add(block, permit)
        return permit

    @with_ticket
    async def __aexit__(  # noqa: PLE0302
        self,
        ticket: object,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await _open.pop(self, ticket, find_call_site()).__aexit__(error_type, error, traceback)

    def _copy_for_thread(self, calls: LockCalls) -> Semaphore:
        copy = Semaphore(calls, self.name, self.limit, self._options)
        copy._is_for_thread = True
        return copy

    async def _acquire(self) -> Lock:
        wait_seconds = self._options.wait_seconds
        if wait_seconds == 0:
            permit = await self._take_permit()
        else:
            permit = await self._wait(inf if wait_seconds is None else wait_seconds)
        if permit is None:
            detail = f"no permit of the semaphore {self.name!r} is available (limit {self.limit})"
            raise LockHeldError(detail, status=409, code="lock_held")
        return permit

    async def _wait(self, seconds: float) -> Lock | None:
        deadline = asyncio.get_running_loop().time() + seconds
        ttl_seconds = min(self._options.ttl_seconds, _QUEUE_TTL_SECONDS_MAX)
        with as_queue(self._lock(self._queue_name, ttl_seconds)) as queue:
            # The queue's lock may expire right after its grant. It is still this waiter's turn.
            with suppress(LockLostError):
                if not await queue.acquire(timeout=seconds):
                    # In a burst, the queue can be slow although there are permits for everyone.
                    return await self._take_permit(is_late=True)
            permit = await self._wait_as_first(deadline)
            # After a timeout, the process may exit before a release in the background is sent.
            if permit is None and queue.locked():
                with suppress(LockLostError):
                    await queue.release()
            return permit

    async def _wait_as_first(self, deadline: float) -> Lock | None:
        """Poll for a permit, also through an outage, or raise the last error at ``deadline``."""
        now = asyncio.get_running_loop().time
        pause_seconds, has_warned = _PAUSE_SECONDS_MIN, False
        while True:
            try:
                if (permit := await self._take_permit(deadline - now())) or now() >= deadline:
                    return permit
            except ClientError as error:
                if not error.is_transient or now() >= deadline:
                    raise
                if not has_warned:
                    _log.warning("still waiting for the semaphore %r: %s", self.name, error)
                    has_warned = True
            await asyncio.sleep(min(pause_seconds, deadline - now()))
            pause_seconds = min(2 * pause_seconds, _PAUSE_SECONDS_MAX)

    async def _take_permit(self, seconds: float = inf, *, is_late: bool = False) -> Lock | None:
        """Enter the block of a free permit. If ``is_late``, the queued waiters come first."""
        # One page has the permits, the queue, and another name that shows where they end.
        listed = await self._calls._list_locks_under(self._prefix, self.limit + 2, seconds)
        held = {lock.name: lock for lock in listed}
        names = (f"{self._prefix}{number}" for number in range(self.limit))
        free = [name for name in names if name not in held]
        queue = held.get(self._queue_name)
        if is_late and queue is not None and len(free) <= 1 + len(queue.waiters):
            return None
        # Simultaneous callers see the same free permits, and would collide in a fixed order.
        SystemRandom().shuffle(free)
        for name in free:
            with suppress(LockHeldError):
                # Through the class, as `async with` calls it; see `Lock.__init__`.
                return await Lock.__aenter__(self._lock(name, self._options.ttl_seconds))
        return None

    def _lock(self, name: str, ttl_seconds: float) -> Lock:
        options = self._options._replace(ttl_seconds=ttl_seconds, wait_seconds=0.0)
        lock = self._calls._create_lock(self._calls._lock_class, name, options)
        lock._is_for_thread = self._is_for_thread
        return lock


class SemaphoreCalls(LockCalls):
    """Semaphores."""

    def semaphore(
        self,
        name: str,
        limit: int,
        *,
        ttl_seconds: float = 10.0,
        wait_seconds: float | None = None,
        label: str | None = None,
        cancel_on_loss: bool = True,
    ) -> Semaphore:
        """Return a semaphore, whose ``with`` block holds one of ``limit`` permits.

        Args:
            name: the semaphore uses the locks whose names start with ``NAME/semaphore/``.
            limit: how many may hold a permit at a time, from 1 to 1,000.
            ttl_seconds: how long a permit outlives this process after a crash.
            wait_seconds: raise `LockHeldError` after this time. By default, wait indefinitely.
                With 0, take any free permit without queuing.
            label: describes the holder in `list_locks`.
            cancel_on_loss: as for `lock`.
        """
        if not checked_text("name", name):
            raise ArgumentError("name must not be empty")
        if (limit := checked_number("limit", limit, least=1)) > LIMIT_MAX:
            raise ArgumentError(f"limit must be at most {LIMIT_MAX:,}, not {limit}")
        options = LockOptions(ttl_seconds, wait_seconds, None, label, cancel_on_loss)
        return Semaphore(self, name, limit, checked_lock_options(options))
