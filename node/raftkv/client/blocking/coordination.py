"""Blocking leases, locks and registrations."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any, Self, TypeVar

from typing_extensions import override

from raftkv.client.blocking.blocks import BlockWrapper, OpenableBlock, ThreadOwner
from raftkv.client.deadlocks import find_call_site
from raftkv.client.errors import LockHeldError
from raftkv.client.keepalive import KeptAlive
from raftkv.client.leases import Lease
from raftkv.client.locks import Lock
from raftkv.client.model import Fence, always_true
from raftkv.client.registrations import Registration
from raftkv.client.runtime.loop_thread import HeldBlock, LoopThread

Kept = TypeVar("Kept", bound=KeptAlive)


class Lost:
    """A read-only `threading.Event` lookalike that is set when a lease or lock is lost."""

    def __init__(
        self, thread: LoopThread, inner: asyncio.Event, held: HeldBlock[Any] | None = None
    ) -> None:
        self._thread = thread
        self._inner = inner
        self._held = held

    def is_set(self) -> bool:
        self._thread.check_process()
        # Closing the client releases a lock while the thread that holds it continues.
        return self._inner.is_set() or (self._held is not None and self._held.was_interrupted)

    def wait(self, timeout: float | None = None) -> bool:
        """Wait up to ``timeout`` seconds for the loss, and return whether it happened."""
        return self._thread.run(self._wait, timeout)

    def __bool__(self) -> bool:
        return always_true(self, "is_set()")

    async def _wait(self, seconds: float | None) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._inner.wait()
        return self._inner.is_set()


class _RenewedBlock(BlockWrapper[Kept]):
    """A lease or lock that is renewed for the duration of the block.

    A thread cannot be canceled, so after a loss the block keeps running and raises when it exits.
    Check ``lost`` between steps, and protect writes with the lock's fence.
    """

    def __init__(self, client: ThreadOwner, inner: Kept) -> None:
        super().__init__(client, inner)
        inner._is_for_thread = True  # noqa: SLF001

    @property
    def lost(self) -> Lost:
        """An event that is set on loss."""
        return Lost(self._thread, self._inner.lost, self._held)

    @property
    def is_lost(self) -> bool:
        """Whether the lease or lock is lost, or its TTL has passed without a renewal."""
        return self.lost.is_set()


class SyncLease(_RenewedBlock[Lease]):
    """A blocking `Lease`: ``with client.lease(10) as lease``."""

    @property
    def id(self) -> str:
        """The ID to pass as ``lease=`` to writes."""
        return self._inner.id


class SyncLock(_RenewedBlock[Lock]):
    """A blocking `Lock`: ``with client.lock("jobs") as lock``.

    Threads can share one object, like a `threading.Lock`, also after a fork. It is not reentrant.
    """

    def __init__(self, client: ThreadOwner, inner: Lock) -> None:
        super().__init__(client, inner)
        self._copies: dict[int, Lock] = {}  # by PID
        # See `Lock.__init__`.
        vars(self)["__enter__"] = lambda: type(self).__enter__(self)

    def acquire(self, blocking: bool = True, timeout: float | None = -1) -> bool:
        """Acquire the lock without a block, and return whether that succeeded in time.

        The arguments are those of `threading.Lock.acquire`. Without a ``timeout``, the lock's
        ``wait_seconds`` apply.
        """
        inner = self._own_inner()
        wait_seconds = inner._checked_wait(blocking=blocking, timeout=timeout)  # noqa: SLF001
        inner._refuse_reentry(wait_seconds)  # noqa: SLF001
        held = HeldBlock(self._thread, _acquired(inner, wait_seconds))
        try:
            held.enter()
        except LockHeldError:
            return False
        self._held = held
        return True

    def release(self) -> None:
        """Release the lock. Any thread may do that.

        Raises:
            RuntimeError: this object does not hold the lock.
            LockLostError: the lock was lost while it was held, and ``cancel_on_loss`` is set.
        """
        self._inner._check_releasable()  # noqa: SLF001
        self.__exit__(None, None, None)

    def locked(self) -> bool:
        """Return whether this object is acquired and not yet released, even if it is lost."""
        return self._inner.locked()

    @override
    def __enter__(self) -> Self:
        inner = self._own_inner()
        inner._refuse_reentry(inner._wait_seconds, is_block=True)  # noqa: SLF001
        super().__enter__()
        inner._entered_by = find_call_site()  # noqa: SLF001
        return self

    def _own_inner(self) -> Lock:
        """Return the async lock, replacing that of a parent process first."""
        if self._thread.is_inherited:
            thread = self._client._thread  # noqa: SLF001
            copy = self._inner._copy_for(thread.client)  # noqa: SLF001
            copy._is_for_thread = True  # noqa: SLF001
            self._inner = self._copies.setdefault(os.getpid(), copy)
            self._thread = thread  # last, because other threads check it first
        return self._inner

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


@asynccontextmanager
async def _acquired(lock: Lock, wait_seconds: float | None) -> AsyncIterator[None]:
    await lock._acquire_within(wait_seconds)  # noqa: SLF001
    async with AsyncExitStack() as stack:
        stack.push_async_exit(lock)
        yield


class SyncRegistration(OpenableBlock[Registration]):
    """A blocking `Registration`: ``with client.register("services/web/a", address)``."""

    @property
    def is_registered(self) -> bool:
        """Whether the key is present with this value, as far as the client knows."""
        return self._inner.is_registered
