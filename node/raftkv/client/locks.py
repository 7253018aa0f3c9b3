"""Locks with fencing tokens.

A lock alone protects nothing: its holder can be paused, lose the lock and continue writing. Only
writes that pass ``fence=lock.fence`` are rejected once the lock is lost.
"""

import asyncio
import os
import socket
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final, Self

import msgspec
from typing_extensions import override

from raftkv.client.arguments import (
    ArgumentError,
    checked_bytes,
    checked_number,
    checked_seconds,
    checked_text,
    checked_wait,
)
from raftkv.client.calls import Caller
from raftkv.client.deadlocks import CallSite, find_call_site, warning_of_deadlock
from raftkv.client.errors import ClientError, LockHeldError, LockLostError, NotFoundError
from raftkv.client.keepalive import RETRY_SECONDS, KeptAlive
from raftkv.client.lock_queue import Waiter
from raftkv.client.model import Fence, LockInfo
from raftkv.client.protocol.grants import Grant
from raftkv.client.protocol.requests import Lane, Request
from raftkv.client.protocol.wire import bytes_fields, decode, duration, segment, to_name
from raftkv.client.runtime.clock import lease_time
from raftkv.client.runtime.home import Home
from raftkv.quantities import parse_seconds

# An owner has up to 255 bytes, which must also hold the host, the process and a random part.
_LABEL_BYTES_MAX: Final = 128

# The locks that this process holds, by their client's endpoints and their name.
_held: Final[dict[tuple[object, str], "Lock"]] = {}


class _OwnerBody(msgspec.Struct, frozen=True):
    owner: str = ""
    owner_encoding: str = "utf-8"

    def text(self) -> str:
        return to_name(self.owner, self.owner_encoding)


class _LockBody(_OwnerBody, frozen=True, kw_only=True):
    name: str
    name_encoding: str = "utf-8"
    token: int
    lease: str
    ttl: str
    remaining: str | None = None
    waiters: tuple[_OwnerBody, ...] = ()

    def info(self) -> LockInfo:
        return LockInfo(
            to_name(self.name, self.name_encoding),
            self.token,
            self.lease,
            parse_seconds(self.ttl),
            self.text(),
            None if self.remaining is None else parse_seconds(self.remaining),
            tuple(waiter.text() for waiter in self.waiters),
        )


class _LocksBody(msgspec.Struct, frozen=True):
    locks: tuple[_LockBody, ...]
    next_cursor: str | None = None


class Lock(KeptAlive):
    """A lock that is renewed in the background: ``async with client.lock("jobs") as lock``.

    Exiting the block releases it. If the lock is lost, the block is canceled and raises
    `LockLostError`. ``token`` increases with each holder; pass ``fence`` to every write.

    Tasks can share one object, like an `asyncio.Lock`. It is not reentrant.
    """

    def __init__(
        self,
        calls: "LockCalls",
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
        self._calls = calls
        self._requested_ttl = ttl_seconds
        self._wait_seconds = wait_seconds
        self._cancel_on_loss = cancel_on_loss
        self._fail_fast = fail_fast
        self._fixed_owner = owner
        self._label = label
        # Held from before the request until after the release. Even a block that has lost the lock
        # keeps it, so `token` never shows a former holder the token of its successor.
        self._turn = asyncio.Lock()
        self._lease = ""
        self._unused_in: int | None = os.getpid()  # the process in which `owner` is still fresh
        self.name = name
        self.owner = owner or unique_owner(label)
        self.token = 0
        self._key: tuple[object, str] = (calls._transport.context.origins, name)  # noqa: SLF001
        self._entered_by: CallSite | None = None  # the `with` statement that holds it
        # A `with` statement bypasses this attribute. A caller that does not may exit anywhere.
        vars(self)["__aenter__"] = self._enter_without_block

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
        try:
            await self._acquire_within(wait_seconds)
        except LockHeldError:
            return False
        return True

    async def release(self) -> None:
        """Release the lock. Any task may do that.

        Raises:
            RuntimeError: this object does not hold the lock.
            LockLostError: the lock was lost while it was held, and ``cancel_on_loss`` is set.
        """
        self._check_releasable()
        await self.__aexit__(None, None, None)

    def locked(self) -> bool:
        """Return whether this object is acquired and not yet released, even if it is lost."""
        return self._is_held

    @override
    async def __aenter__(self) -> Self:
        site = find_call_site()
        self._refuse_reentry(self._wait_seconds, is_block=True)
        await super().__aenter__()
        self._entered_by = site
        return self

    async def _enter_without_block(self) -> Self:
        return await type(self).__aenter__(self)

    @override
    async def _acquire(self) -> None:
        await self._acquire_within(self._wait_seconds)

    async def _acquire_within(self, wait_seconds: float | None) -> None:
        home = self._check_loop()
        with warning_of_deadlock(self.name, self._find_hold):
            await self._acquire_by(
                lease_time(home.loop) + (inf if wait_seconds is None else wait_seconds), home
            )

    async def _acquire_by(self, deadline: float, home: Home) -> None:
        await self._take_turn(deadline - lease_time(home.loop))
        if not self._fixed_owner and self._unused_in != os.getpid():
            self.owner = unique_owner(self._label)
        self._unused_in = None
        waiter = Waiter(self._calls, home, self.name, self._requested_ttl, self.owner)
        try:
            held, granted_at = await waiter.acquire(deadline, fail_fast=self._fail_fast)
        except BaseException as error:
            if isinstance(error, GeneratorExit) or not _may_have_left_a_request(error, waiter):
                self._turn.release()
                raise
            withdrawal = home.start(waiter.withdraw())
            withdrawal.add_done_callback(lambda _: self._turn.release())
            await self._wait_briefly(withdrawal)
            raise
        self.token, self._lease = held.token, held.lease
        calls = self._calls
        grant = calls._grants.find((self.name, held.token))  # noqa: SLF001
        self._start_renewing(
            grant,
            partial(calls._renew_lock, self.name, held.token, grant=grant),  # noqa: SLF001
            partial(calls._release_lock, self.name, held.token, grant),  # noqa: SLF001
            ttl_seconds=held.ttl_seconds,
            granted_at=granted_at,
            raises=self._cancel_on_loss,
            error=LockLostError,
        )
        _held[self._key] = self

    @override
    def _on_released(self) -> None:
        self._entered_by = None
        if _held.get(self._key) is self:
            _held.pop(self._key, None)
        self._turn.release()

    async def _take_turn(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(None if seconds == inf else seconds):
                await self._turn.acquire()
        except TimeoutError:
            detail = f"the lock {self.name!r} is held by another task or thread of this process"
            raise LockHeldError(detail, status=409, code="lock_held") from None

    def _checked_wait(self, *, blocking: bool, timeout: float | None) -> float | None:
        """Convert the arguments of `acquire` into a wait."""
        if timeout is None or timeout == -1:
            return self._wait_seconds if blocking else 0.0
        if not blocking:
            raise ArgumentError("cannot specify a timeout for a non-blocking call")
        return None if timeout == inf else checked_seconds("timeout", timeout, may_be_zero=True)

    def _check_releasable(self) -> None:
        if not self.locked():
            raise RuntimeError(f"cannot release the lock {self.name!r}, which is not acquired")

    def _blocker(self) -> "Lock | None":
        """Return the lock object of this process that an acquisition would wait for, if any."""
        if self._is_held:
            return self
        other = _held.get(self._key)
        if other is None or not other._is_held or other.is_lost:  # noqa: SLF001
            return None
        return None if other.owner == self._fixed_owner else other

    def _find_hold(self) -> tuple[str, int] | None:
        blocker = self._blocker()
        return None if blocker is None else (blocker.owner, blocker.token)

    def _refuse_reentry(self, wait_seconds: float | None, *, is_block: bool = False) -> None:
        """Raise if the caller would wait for the end of a ``with`` block that it is inside."""
        blocker = self._blocker()
        is_hopeless = wait_seconds in (None, inf) or (is_block and blocker is self)
        site = None if blocker is None else blocker._entered_by  # noqa: SLF001
        if is_hopeless and site is not None and site.is_waiting_for_us:
            raise RuntimeError(
                f"the lock {self.name!r} is not reentrant, and this task or thread already holds it"
            )

    def _copy_for(self, calls: "LockCalls") -> "Lock":
        """Return an unused lock with the same arguments, for the client of a forked process."""
        return calls.lock(
            self.name,
            self._requested_ttl,
            wait_seconds=self._wait_seconds,
            owner=self._fixed_owner,
            label=self._label,
            cancel_on_loss=self._cancel_on_loss,
        )


def _may_have_left_a_request(error: BaseException, waiter: Waiter) -> bool:
    if isinstance(error, ClientError):
        return waiter.may_be_queued or error.outcome == "unknown"
    return isinstance(error, asyncio.CancelledError)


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


class LockCalls(Caller):
    """Acquire, renew and release locks."""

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
        if wait_seconds is not None and wait_seconds != inf:
            wait_seconds = checked_wait("wait_seconds", wait_seconds)
        return Lock(
            self,
            checked_text("name", name),
            checked_seconds("ttl_seconds", ttl_seconds),
            self._check_loop,
            wait_seconds=wait_seconds,
            owner=None if owner is None else checked_text("owner", owner),
            cancel_on_loss=cancel_on_loss,
            fail_fast=self._transport.context.fail_fast,
            label=checked_label(label, owner),
        )

    async def acquire_lock(
        self, name: str, ttl_seconds: float, *, owner: str, wait_seconds: float = 0.0
    ) -> LockInfo:
        """Acquire a lock without renewing it. The current owner gets its existing token.

        Raises:
            LockHeldError: another owner still holds the lock after ``wait_seconds``.
        """
        fields = {"ttl": duration(checked_seconds("ttl_seconds", ttl_seconds))}
        fields |= bytes_fields("owner", checked_bytes("owner", checked_text("owner", owner)))
        wait_seconds = checked_wait("wait_seconds", wait_seconds)
        if wait_seconds > 0:
            fields["wait"] = duration(wait_seconds)
        request = Request(
            "POST",
            _path(name),
            body=msgspec.json.encode(fields),
            # The owner makes this idempotent, so it needs no Idempotency-Key.
            wait_seconds=wait_seconds,
            has_deadline=True,
            # A wait gains nothing from the leader's address, and is not hedged if that is dead.
            to_leader=not wait_seconds,
            retry_seconds=None if wait_seconds else RETRY_SECONDS,
            lane=Lane.WAIT if wait_seconds else Lane.CONTROL,
        )
        response = await self._transport.call(request)
        held = decode(response, _LockBody, is_write=True).info()
        self._grants.add((name, held.token), response.epoch)
        return held

    async def keep_lock_alive(self, name: str, token: int) -> LockInfo:
        """Renew a lock; raise `ConditionFailedError` or `NotFoundError` if it is lost."""
        return await self._renew_lock(name, token, RETRY_SECONDS)

    async def _renew_lock(
        self, name: str, token: int, retry_seconds: float, grant: Grant | None = None
    ) -> LockInfo:
        path = f"{_path(name)}/keepalive"
        query = {"token": str(checked_number("token", token))}
        request = Request(
            "POST",
            path,
            query,
            has_deadline=True,
            to_leader=True,
            retry_seconds=retry_seconds,
            lane=Lane.RENEWAL,
        )
        response = await self._call_with([grant or self._grants.find((name, token))], request)
        return decode(response, _LockBody, is_write=True).info()

    async def release_lock(self, name: str, token: int) -> None:
        """Release a lock; raise `ConditionFailedError` if it is not held under ``token``."""
        key = (checked_text("name", name), checked_number("token", token))
        await self._release_lock(name, token, self._grants.find(key))

    async def _release_lock(self, name: str, token: int, grant: Grant) -> None:
        query = {"token": str(token)}
        request = Request("DELETE", _path(name), query, has_deadline=True, lane=Lane.CONTROL)
        with self._grants.giving_back(grant):
            decode(await self._write(request, grants=[grant]), dict[str, object], is_write=True)

    async def get_lock(self, name: str) -> LockInfo | None:
        """Return the lock's holder and waiters, or None if it is free."""
        return await self._get_lock(name, None)

    async def _get_lock(self, name: str, retry_seconds: float | None) -> LockInfo | None:
        request = Request(
            "GET", _path(name), has_deadline=True, retry_seconds=retry_seconds, lane=Lane.CONTROL
        )
        response = await self._read(request)
        try:
            return decode(response, _LockBody).info()
        except NotFoundError:
            return None

    async def list_locks(self) -> list[LockInfo]:
        """Return all held locks, sorted by name."""
        found: list[LockInfo] = []
        query: dict[str, str] = {}
        while True:
            response = await self._read(Request("GET", "/v1/locks", query, has_deadline=True))
            page = decode(response, _LocksBody)
            found += (each.info() for each in page.locks)
            if page.next_cursor is None:
                return found
            query = {"cursor": segment(page.next_cursor)}


def _path(name: str) -> str:
    return f"/v1/locks/{segment(checked_text('name', name))}"
