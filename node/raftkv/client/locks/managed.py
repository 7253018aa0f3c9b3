"""The interface through which the rest of the client uses the internals of a lock."""
# ruff: noqa: SLF001

from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from functools import partial
from types import TracebackType
from typing import NamedTuple, Self, cast

from raftkv.client.errors import LockLostError
from raftkv.client.locks.deadlocks import CallSite
from raftkv.client.locks.lock import Lock, LockCalls, unique_owner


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
    """The lock behind a `SyncLock`."""

    def copy_for(self, calls: LockCalls) -> Self:
        """Return an unused lock with the same arguments, after a fork or after closing."""
        return calls._create_lock(type(self), self.name, self._options)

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


def lock_for_term(calls: LockCalls, name: str, ttl_seconds: float) -> Lock:
    """Return the lock of an election. A subclass may supply it, but not change how a term works."""
    supplied: object = None
    with suppress(TypeError):  # an override may take other arguments
        supplied = calls.lock(name, ttl_seconds=ttl_seconds)
    is_real = issubclass(type(supplied), Lock)  # a mock can pass `isinstance`
    lock = cast("Lock", supplied) if is_real else LockCalls.lock(calls, name, ttl_seconds)
    # An override may have named an owner. Candidates that shared it would all lead together.
    lock.owner = unique_owner(lock._options.label)
    lock._options = lock._options._replace(wait_seconds=None, owner=None, cancel_on_loss=True)
    # Two candidates in one process wait for each other. A unique key hides that from the check for
    # deadlocks.
    lock._key = object()
    return lock


@contextmanager
def lending_lease(lock: Lock) -> Iterator[str]:
    """Yield the ID of the lock's lease, so that keys can be attached to it.

    A store that restarts empty issues the same IDs again. The lease therefore gets the lock's
    epoch, which makes any other cluster refuse it.
    """
    grant = lock._requests.grants.add(lock._lease, lock.fence.epoch)
    try:
        yield lock._lease
    finally:
        lock._requests.grants.discard(grant)


def note_expiry(lock: Lock) -> None:
    lock._lose(LockLostError(f"the lock {lock.name!r} has expired or was revoked"))
