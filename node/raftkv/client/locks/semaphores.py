"""Semaphores. A node chooses a permit, which is a lock such as ``exports/semaphore/2``.

Waiting for one works as for a lock (`waiter`), and the queue is ``exports/semaphore/queue``.
`raftkv.kv.semaphores` explains these names.
"""
# ruff: noqa: SLF001

from functools import partial
from types import TracebackType
from typing import Final

from msgspec.structs import replace

from raftkv.client.arguments import ArgumentError, checked_number, checked_text
from raftkv.client.locks.deadlocks import find_call_site
from raftkv.client.locks.lock import Lock, LockCalls, LockOptions, checked_lock_options
from raftkv.client.locks.open_permits import OpenPermits, with_ticket
from raftkv.client.locks.requests import LockRequests, decode_grant
from raftkv.client.locks.waiter import AskAgainError
from raftkv.client.model import LockInfo
from raftkv.client.protocol.wire import segment

LIMIT_MAX: Final = 1000
# A node keeps a place for up to 3 s longer. Together, that bounds the delay from a frozen process.
_PLACE_SECONDS: Final = 6.0

_open: Final = OpenPermits[Lock](is_blocking=False)


class Semaphore:
    """Admits ``limit`` holders: ``async with client.semaphore("jobs", limit=3) as permit``.

    The permit is a `Lock`, and the block is that lock's block. Tasks can share one object, and
    each gets its own permit.
    """

    def __init__(self, calls: LockCalls, name: str, limit: int, options: LockOptions) -> None:
        self._calls = calls
        self._options = options
        self._is_for_thread = False  # see `KeptAlive`
        self.name = name
        self.limit = limit

    async def __aenter__(self) -> Lock:
        block = _open.start(self, find_call_site(), self._options.wait_seconds)
        permit = self._calls._create_lock(self._calls._lock_class, self.name, self._options)
        permit._use(self.name, self._requests())
        permit._is_for_thread = self._is_for_thread
        await Lock.__aenter__(permit)  # through the class, as `async with` calls it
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

    def _requests(self) -> LockRequests:
        of_lock = partial(self._calls._requests_for_lock, ttl_seconds=self._options.ttl_seconds)
        of_queue = of_lock(f"{self.name}/semaphore/queue")

        async def read() -> LockInfo | None:
            queue = await of_queue.read()  # its holder is the first waiter
            return queue and replace(queue, owner="", waiters=(queue.owner, *queue.waiters))

        return of_queue._replace(
            what=f"the semaphore {self.name!r}",
            acquire=self._request,
            read=read,
            place_seconds=_PLACE_SECONDS,
            of_permit=of_lock,
        )

    async def _request(self, *, owner: str, wait_seconds: float, seconds_left: float) -> LockInfo:
        response = await self._calls._send_acquire(
            f"/v1/semaphores/{segment(self.name)}",
            {"limit": self.limit, "confirm": True},
            self._options.ttl_seconds,
            owner,
            wait_seconds=wait_seconds,
            seconds_left=seconds_left,
        )
        if response.status == 202:
            raise AskAgainError
        held = decode_grant(response, "the semaphore", self.name)
        self._calls._grants.add((held.name, held.token), response.epoch)
        return held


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
                With 0, take only a free permit for which no other caller waits.
            label: describes the holder in `list_locks`.
            cancel_on_loss: as for `lock`.
        """
        if not checked_text("name", name):
            raise ArgumentError("name must not be empty")
        if (limit := checked_number("limit", limit, least=1)) > LIMIT_MAX:
            raise ArgumentError(f"limit must be at most {LIMIT_MAX:,}, not {limit}")
        options = LockOptions(ttl_seconds, wait_seconds, None, label, cancel_on_loss)
        return Semaphore(self, name, limit, checked_lock_options(options))
