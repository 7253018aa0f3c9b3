"""The interface through which the rest of the client uses a lock. Users never get one of these."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from functools import partial
from types import TracebackType
from typing import NamedTuple, Self

from raftkv.client.deadlocks import CallSite
from raftkv.client.errors import LockLostError
from raftkv.client.locks import Lock, LockCalls, LockOptions


class _Held(NamedTuple):
    lock: Lock
    acquire: Callable[[], Awaitable[None]]

    async def __aenter__(self) -> None:
        await self.acquire()

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.lock.__aexit__(error_type, error, traceback)


class ManagedLock(Lock):
    """The lock behind a `SyncLock`, or behind a term of an election."""

    @classmethod
    def for_term(cls, calls: LockCalls, name: str, ttl_seconds: float) -> Self:
        """Return a lock whose waits are never deadlocks: one process may have two candidates."""
        lock = calls._create_lock(cls, name, LockOptions(ttl_seconds))  # noqa: SLF001
        lock._key = object()  # noqa: SLF001
        return lock

    # ---- for threads ---------------------------------------------------------------------------

    def copy_for(self, calls: LockCalls) -> Self:
        """Return an unused lock with the same arguments, after a fork or after closing."""
        return calls._create_lock(type(self), self.name, self._options)  # noqa: SLF001

    def wait_of_call(self, *, blocking: bool, timeout: float | None) -> float | None:
        """Return the wait for these arguments of `acquire`. Raise if it could never end."""
        wait_seconds = self._checked_wait(blocking=blocking, timeout=timeout)
        self._refuse_reentry(wait_seconds)
        return wait_seconds

    def wait_of_block(self) -> float | None:
        """Return the wait of a ``with`` statement. Raise if it could never end."""
        self._refuse_reentry(self._options.wait_seconds, is_block=True)
        return self._options.wait_seconds

    def held(self, wait_seconds: float | None) -> AbstractAsyncContextManager[None]:
        """Return a block that holds the lock, and is not canceled if that is lost."""
        return _Held(self, partial(self._acquire_within, wait_seconds))

    def note_block(self, site: CallSite) -> None:
        """Record the ``with`` statement that holds the lock, to detect a reentry."""
        self._entered_by = site

    # ---- for elections -------------------------------------------------------------------------

    @contextmanager
    def lending_lease(self) -> Iterator[str]:
        """Yield the ID of the lock's lease, which is just as foreign to another cluster."""
        grant = self._requests.grants.add(self._lease, self.fence.epoch)
        try:
            yield self._lease
        finally:
            self._requests.grants.discard(grant)

    def note_expiry(self) -> None:
        self._lose(LockLostError(f"the lock {self.name!r} has expired or was revoked"))
