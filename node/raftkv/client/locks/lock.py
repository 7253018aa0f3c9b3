"""Locks with fencing tokens.

A lock alone protects nothing: its holder can be paused, lose the lock and continue writing. Only
writes that pass ``fence=lock.fence`` are rejected once the lock is lost.
"""

import asyncio
import os
import socket
from collections.abc import Callable, Hashable
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple, Self, override

from raftkv.client.arguments import (
    ArgumentError,
    checked_bytes,
    checked_seconds,
    checked_text,
    checked_wait,
)
from raftkv.client.errors import ClientError, LockHeldError, LockLostError, UnreachableError
from raftkv.client.keepalive import KeptAlive
from raftkv.client.locks.deadlocks import (
    CallSite,
    find_call_site,
    reentry_error,
    warning_of_deadlock,
)
from raftkv.client.locks.requests import LockRequests, ManualLockCalls
from raftkv.client.locks.waiter import Waiter
from raftkv.client.model import Fence
from raftkv.client.runtime.clock import lease_time
from raftkv.client.runtime.home import Home

# An owner has up to 255 bytes, which must also hold the host, the process and a random part.
_LABEL_BYTES_MAX: Final = 128

# The locks that this process holds, by `LockRequests.identity`.
_held: Final[dict[Hashable, Lock]] = {}


class LockOptions(NamedTuple):
    ttl_seconds: float
    wait_seconds: float | None = None
    owner: str | None = None
    label: str | None = None
    cancel_on_loss: bool = True


class Lock(KeptAlive):
    """A lock that is renewed in the background: ``async with client.lock("jobs") as lock``.

    Exiting the block releases it. If the lock is lost, the block is canceled and raises
    `LockLostError`. ``token`` increases with each holder; pass ``fence`` to every write.

    Tasks can share one object, like an `asyncio.Lock`. It is not reentrant.
    """

    def __init__(
        self,
        calls: LockCalls,
        name: str,
        ttl_seconds: float,
        find_home: Callable[[], Home] = Home,
        *,
        wait_seconds: float | None,
        owner: str | None,
        cancel_on_loss: bool,
        fail_fast: bool = False,
        label: str | None = None,
    ) -> None:
        super().__init__(f"the lock {name!r}", find_home)
        self._use(name, calls._requests_for_lock(name, ttl_seconds))  # noqa: SLF001
        self._options = LockOptions(ttl_seconds, wait_seconds, owner, label, cancel_on_loss)
        self._fail_fast = fail_fast
        # Tasks that share this object also share `token`, and a former holder must not see that of
        # its successor. So a task holds this from before its request until after its release, even
        # if it has lost the lock.
        self._mutex = asyncio.Lock()
        self._has_unanswered_cleanup = False  # a release or withdrawal is holding `_mutex`
        self._lease = ""
        # Each acquisition needs a new owner. The first can use the one below, unless it runs in a
        # forked process. This is the ID of the process that may use it, or None once it is used.
        self._unused_in: int | None = os.getpid()
        self.name = name
        self.owner = owner or unique_owner(label)
        self.token = 0
        self._entered_by: CallSite | None = None  # the `with` statement that holds it
        # `async with` finds `__aenter__` on the class. Only explicit calls reach this attribute,
        # and they may never call `__aexit__`.
        vars(self)["__aenter__"] = self._enter_without_block

    def _use(self, name: str, requests: LockRequests) -> None:
        self.name, self._what = name, requests.what
        self._requests, self._key = requests, requests.identity

    @property
    def fence(self) -> Fence:
        """The fence to pass to writes that this lock protects."""
        return Fence(self.name, self.token, self._grant.epoch)

    async def acquire(self, blocking: bool = True, timeout: float | None = -1) -> bool:
        """Acquire the lock without a block, and return whether that succeeded in time.

        The arguments are those of `threading.Lock.acquire`. Without a ``timeout``, the lock's
        ``wait_seconds`` apply. No task is canceled if the lock is lost, so check ``is_lost``.
        """
        wait_seconds = self._checked_wait(blocking=blocking, timeout=timeout)
        self._refuse_reentry(wait_seconds)
        home = self._find_open_home()
        try:
            await home.acquisitions.run(partial(self._acquire_within, wait_seconds))
        except LockHeldError:
            return False
        return True

    async def release(self) -> None:
        """Release the lock. Any task may do that.

        Raises:
            RuntimeError: this object does not hold the lock, or its client has been closed.
            LockLostError: the lock was lost while it was held, and ``cancel_on_loss`` is set.
        """
        check_releasable(self)
        await self.__aexit__(None, None, None)

    def locked(self) -> bool:
        """Return whether this object is acquired and not yet released, even if it is lost."""
        return self._is_held

    @override
    async def __aenter__(self) -> Self:
        site = find_call_site()
        self._refuse_reentry(self._options.wait_seconds, is_block=True)
        await super().__aenter__()
        self._entered_by = site
        return self

    async def _enter_without_block(self) -> Self:
        await type(self).__aenter__(self)
        self._is_in_block = False
        return self

    @override
    async def _acquire(self) -> None:
        await self._acquire_within(self._options.wait_seconds)

    async def _acquire_within(self, wait_seconds: float | None) -> None:
        home = self._check_loop()
        deadline = lease_time(home.loop) + (inf if wait_seconds is None else wait_seconds)
        with warning_of_deadlock(self.name, self._find_hold):
            await self._acquire_mutex(wait_seconds)
            await self._acquire_by(deadline, home, is_blocking=wait_seconds != 0)

    async def _acquire_by(self, deadline: float, home: Home, *, is_blocking: bool) -> None:
        options = self._options
        if not options.owner and self._unused_in != os.getpid():
            self.owner = unique_owner(options.label)
        self._unused_in = None
        waiter = Waiter(self._requests, home, self.owner, is_unique=not options.owner)
        try:
            held, granted_at = await waiter.acquire(
                deadline, is_blocking=is_blocking, fail_fast=self._fail_fast
            )
        except BaseException as error:
            if isinstance(error, GeneratorExit) or not _may_have_left_a_request(error, waiter):
                self._mutex.release()
                raise
            withdrawal = home.start(waiter.withdraw())
            withdrawal.add_done_callback(lambda _: self._release_mutex())
            if isinstance(error, ClientError) and error.is_transient:
                self._has_unanswered_cleanup = True
            else:
                await self._wait_briefly(withdrawal)
            raise
        if self._requests.of_permit is not None:  # only now is it known which lock this is
            self._use(held.name, self._requests.of_permit(held.name))
        self.token, self._lease = held.token, held.lease
        self._start_renewing(
            self._requests.upkeep_of(self.name, held.token),
            ttl_seconds=held.ttl_seconds,
            granted_at=granted_at,
            raises=options.cancel_on_loss,
            error=LockLostError,
        )
        _held[self._key] = self

    @override
    async def _wait_briefly(self, cleanup: asyncio.Task[Any]) -> None:
        await super()._wait_briefly(cleanup)
        if not cleanup.done():
            self._has_unanswered_cleanup = True

    @override
    def _on_released(self) -> None:
        self._entered_by = None
        if _held.get(self._key) is self:
            _held.pop(self._key, None)
        self._release_mutex()

    @override
    def _on_new_loop(self) -> None:
        super()._on_new_loop()
        self._mutex, self._has_unanswered_cleanup = asyncio.Lock(), False

    async def _acquire_mutex(self, seconds: float | None) -> None:
        if self._has_unanswered_cleanup and seconds:
            seconds += self._requests.link_seconds()
        try:
            async with asyncio.timeout(None if seconds == inf else seconds):
                await self._mutex.acquire()
        except TimeoutError:
            if self._has_unanswered_cleanup:
                detail = f"no node has responded since the last use of the lock {self.name!r}"
                raise UnreachableError(detail) from None
            raise held_locally_error(self.name) from None

    def _release_mutex(self) -> None:
        self._has_unanswered_cleanup = False
        self._mutex.release()

    def _checked_wait(self, *, blocking: bool, timeout: float | None) -> float | None:
        """Convert the arguments of `acquire` into a wait."""
        if timeout is None or timeout == -1:
            return self._options.wait_seconds if blocking else 0.0
        if not blocking:
            raise ArgumentError("cannot specify a timeout for a non-blocking call")
        return None if timeout == inf else checked_seconds("timeout", timeout, may_be_zero=True)

    def _blocker(self) -> Lock | None:
        """Return the lock object of this process that an acquisition would wait for, if any."""
        if self._is_held:
            return self
        other = _held.get(self._key)
        if other is None or not other.locked() or other.is_lost:
            return None
        return None if other.owner == self._options.owner else other

    def _find_hold(self) -> tuple[str, int] | None:
        blocker = self._blocker()
        return None if blocker is None else (blocker.owner, blocker.token)

    def _refuse_reentry(self, wait_seconds: float | None, *, is_block: bool = False) -> None:
        """Raise if the caller would wait for the end of a ``with`` block that it is inside."""
        blocker = self._blocker()
        is_hopeless = wait_seconds in (None, inf) or (is_block and blocker is self)
        site = None if blocker is None else blocker._entered_by  # noqa: SLF001
        if is_hopeless and site is not None and site.is_waiting_for_us:
            raise reentry_error(self.name)


def check_releasable(lock: Lock) -> None:
    if not lock.locked():
        hint = ": it was lost, or its client was closed" if lock.lost.is_set() else ""
        raise RuntimeError(f"cannot release the lock {lock.name!r}, which is not acquired{hint}")


def held_locally_error(name: str) -> LockHeldError:
    detail = f"the lock {name!r} is held by another task or thread of this process"
    return LockHeldError(detail, status=409, code="lock_held")


def _may_have_left_a_request(error: BaseException, waiter: Waiter) -> bool:
    if isinstance(error, ClientError):
        return waiter.may_be_queued or error.outcome == "unknown"
    return isinstance(error, asyncio.CancelledError) and waiter.has_asked


def unique_owner(label: str | None = None) -> str:
    """Return an owner for one acquisition, such as "backup@web-0:4711/9f86d081884c7d65"."""
    process = f"{socket.gethostname()[:64]}:{os.getpid()}/{os.urandom(8).hex()}"
    return f"{label}@{process}" if label else process


def checked_label(label: str | None, owner: str | None) -> str | None:
    if label is None:
        return None
    if owner is not None:
        raise ArgumentError("pass either a label or an owner, not both")
    if len(checked_bytes("label", checked_text("label", label))) > _LABEL_BYTES_MAX:
        raise ArgumentError(f"label must have at most {_LABEL_BYTES_MAX} bytes")
    return label


def checked_lock_options(given: LockOptions) -> LockOptions:
    wait_seconds = given.wait_seconds
    if wait_seconds is not None and wait_seconds != inf:
        wait_seconds = checked_wait("wait_seconds", wait_seconds)
    return LockOptions(
        checked_seconds("ttl_seconds", given.ttl_seconds),
        wait_seconds,
        None if given.owner is None else checked_text("owner", given.owner),
        checked_label(given.label, given.owner),
        given.cancel_on_loss,
    )


class LockCalls(ManualLockCalls):
    """Acquire, renew and release locks."""

    _lock_class: type[Lock] = Lock

    def lock(
        self,
        name: str,
        ttl_seconds: float = 10.0,
        *,
        wait_seconds: float | None = None,
        label: str | None = None,
        owner: str | None = None,
        cancel_on_loss: bool = True,
    ) -> Lock:
        """Return a lock that is held for a ``with`` block, or from `acquire` until `release`.

        If many tasks or threads wait for locks through one client, only some of them queue on the
        server. The others wait in the client, where other clients can overtake them.

        Args:
            name: 1 to 8,192 bytes. Locks and keys have separate namespaces.
            ttl_seconds: how long the lock outlives this process after a crash.
            wait_seconds: raise `LockHeldError` after this time. By default, wait indefinitely.
                Waiting continues through an outage.
            label: describes the holder in `list_locks`, which also shows its host and process.
            owner: the holder's identity, unique by default. Everyone who passes the same owner
                holds the lock together, until the first of them releases it. Use ``label``,
                unless a restarted process must take over its own lock.
            cancel_on_loss: if the lock is lost, cancel an ``async with`` block, and raise
                `LockLostError` when any block exits. If False, check ``is_lost`` instead.
        """
        name = checked_text("name", name)
        options = LockOptions(ttl_seconds, wait_seconds, owner, label, cancel_on_loss)
        return self._create_lock(self._lock_class, name, checked_lock_options(options))

    def _create_lock[AnyLock: Lock](
        self, kind: type[AnyLock], name: str, options: LockOptions
    ) -> AnyLock:
        fail_fast = self._transport.context.fail_fast
        return kind(
            self, name, find_home=self._check_loop, fail_fast=fail_fast, **options._asdict()
        )
