"""Blocking leases, locks and registrations."""

import asyncio
from contextlib import AbstractAsyncContextManager, suppress
from math import inf
from threading import current_thread, main_thread
from typing import Any, Self, override

from raftkv.client.blocking.blocks import BlockWrapper, OpenableBlock, ThreadOwner, blocking
from raftkv.client.blocking.held_blocks import AcquiredHold, Hold
from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.client.errors import LockHeldError
from raftkv.client.keepalive import KeptAlive
from raftkv.client.leases import Lease
from raftkv.client.locks.deadlocks import find_call_site
from raftkv.client.locks.lock import Lock, check_releasable, held_locally_error
from raftkv.client.locks.managed import ManagedLock
from raftkv.client.model import Fence, always_true
from raftkv.client.registrations import Registration
from raftkv.client.runtime.clock import monotonic
from raftkv.client.runtime.threads import ClosedError


class Lost:
    """A read-only `threading.Event` lookalike that is set when a lease or lock is lost."""

    def __init__(self, thread: LoopThread, inner: asyncio.Event, held: Hold[Any]) -> None:
        self._thread = thread
        self._inner = inner
        self._held = held

    def is_set(self) -> bool:
        self._thread.check_process()
        return self._inner.is_set() or self._held.was_interrupted

    def wait(self, timeout: float | None = None) -> bool:
        """Wait up to ``timeout`` seconds for the loss, and return whether it happened."""
        try:
            return self._thread.run(self._wait, timeout)
        except ClosedError:
            # If the client is closed because the program ends, a watchdog must not report a loss.
            is_exiting = current_thread().daemon and not main_thread().is_alive()
            if self._held.was_interrupted and not is_exiting:
                return True
            raise

    def __bool__(self) -> bool:
        return always_true(self, "is_set()")

    async def _wait(self, seconds: float | None) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._inner.wait()
        return self._inner.is_set()


class _RenewedBlock[Kept: KeptAlive](BlockWrapper[Kept]):
    """A lease or lock that is renewed for the duration of the block.

    A thread cannot be canceled, so after a loss the block keeps running and raises when it exits.
    Check ``lost`` between steps, and protect writes with the lock's fence.
    """

    _held: Hold[Any]  # type: ignore[mutable-override]  # only `_hold` enters a block

    def __init__(self, client: ThreadOwner, inner: Kept) -> None:
        super().__init__(client, inner)
        self._held = Hold(self._thread, inner, inner._what)  # noqa: SLF001

    @override
    def __enter__(self) -> Self:
        self._hold(Hold, self._thread, self._inner)
        return self

    def _hold(
        self, kind: type[Hold[Any]], thread: LoopThread, block: AbstractAsyncContextManager[Any]
    ) -> None:
        held = kind(thread, block, self._inner._what, self)  # noqa: SLF001
        try:
            held.enter()
        except BaseException:
            held.abandon()
            raise
        # An open block keeps its client from being collected. After a loss, it no longer needs to.
        self._inner._on_loss = held.let_go  # noqa: SLF001

    @property
    def lost(self) -> Lost:
        """An event that is set on loss."""
        return Lost(self._thread, self._inner.lost, self._held)

    @property
    def is_lost(self) -> bool:
        """Whether it is lost, its TTL has passed without a renewal, or the client was closed."""
        return self.lost.is_set()


class SyncLease(_RenewedBlock[Lease]):
    """A blocking `Lease`: ``with client.lease(10) as lease``."""

    def __init__(self, client: ThreadOwner, inner: Lease) -> None:
        super().__init__(client, inner)
        inner._is_for_thread = True  # noqa: SLF001

    @property
    def id(self) -> str:
        """The ID to pass as ``lease=`` to writes."""
        return self._inner.id


class SyncLock(_RenewedBlock[ManagedLock]):
    """A blocking `Lock`: ``with client.lock("jobs") as lock``.

    Threads can share one object, like a `threading.Lock`, also after a fork. It is not reentrant.
    """

    def __init__(self, client: ThreadOwner, inner: Lock) -> None:
        assert isinstance(inner, ManagedLock), "the client of a thread creates no others"
        super().__init__(client, inner)
        self._copies: dict[LoopThread, ManagedLock] = {}
        # `with` finds `__enter__` on the class. Only explicit calls reach this attribute, and they
        # may never call `__exit__`.
        vars(self)["__enter__"] = self._enter_without_statement

    def acquire(self, blocking: bool = True, timeout: float | None = -1) -> bool:
        """Acquire the lock without a block, and return whether that succeeded in time.

        The arguments are those of `threading.Lock.acquire`. Without a ``timeout``, the lock's
        ``wait_seconds`` apply.
        """
        try:
            self._acquire(
                self._inner.wait_of_call(blocking=blocking, timeout=timeout), AcquiredHold
            )
        except LockHeldError:
            return False
        return True

    def release(self) -> None:
        """Release the lock. Any thread may do that, also after closing has kept the lock.

        Raises:
            RuntimeError: this object does not hold the lock.
            LockLostError: the lock was lost while it was held, and ``cancel_on_loss`` is set.
        """
        check_releasable(self._inner)
        self.__exit__(None, None, None)

    def locked(self) -> bool:
        """Return whether this object is acquired and not yet released, even if it is lost."""
        return self._inner.locked()

    @override
    def __enter__(self) -> Self:
        site = find_call_site()
        self._acquire(self._inner.wait_of_block(), Hold)
        self._inner.note_block(site)
        return self

    def _enter_without_statement(self) -> Self:
        self._acquire(self._inner.wait_of_block(), AcquiredHold)
        return self

    def _acquire(self, wait_seconds: float | None, kind: type[Hold[None]]) -> None:
        thread = self._current_thread
        if self._thread is not thread:
            wait_seconds = self._await_earlier_hold(wait_seconds)
            # Several threads may get here together, and must agree on one copy.
            copy = self._copies.setdefault(thread, self._inner.copy_for(thread.client))
            self._copies, self._inner = {thread: copy}, copy
            self._thread = thread  # last, because other threads check it first
        self._hold(kind, thread, self._inner.held(wait_seconds))

    def _await_earlier_hold(self, wait_seconds: float | None) -> float | None:
        """Wait for a hold that has outlived the closing of the client. Return the time left.

        Its thread is still using this object. If we replaced the inner lock now, that thread would
        see our token, and could not release its own.
        """
        deadline = monotonic() + (inf if wait_seconds is None else wait_seconds)
        if not self._held.wait_for_end(deadline):
            raise held_locally_error(self.name)
        return None if wait_seconds is None else max(deadline - monotonic(), 0.0)

    @property
    def name(self) -> str:
        return self._inner.name

    @property
    def owner(self) -> str:
        return self._inner.owner

    @property
    def token(self) -> int:
        """The fencing token, which increases with each holder."""
        return self._inner.token

    @property
    def fence(self) -> Fence:
        """The fence to pass to writes that this lock protects."""
        return self._inner.fence


class SyncRegistration(OpenableBlock[Registration]):
    """A blocking `Registration`: ``with client.register("services/web/a", address)``."""

    _works_unattended = True

    update = blocking(Registration.update)

    @property
    def is_registered(self) -> bool:
        """Whether the key is present with this value, as far as the client knows."""
        return self._inner.is_registered
