"""Locks with fencing tokens.

A lock alone protects nothing: its holder can be paused, lose the lock and continue writing. Only
writes that pass ``fence=lock.fence`` are rejected once the lock is lost.
"""

import asyncio
import os
import socket
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from math import inf
from typing import Final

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
from raftkv.client.errors import ClientError, LockHeldError, LockLostError, NotFoundError
from raftkv.client.keepalive import RETRY_SECONDS, KeptAlive
from raftkv.client.lock_queue import Waiter
from raftkv.client.model import Fence, LockInfo
from raftkv.client.protocol.requests import Lane, Request
from raftkv.client.protocol.wire import bytes_fields, decode, duration, segment, to_name
from raftkv.client.runtime.home import Home
from raftkv.quantities import parse_seconds

# An owner has up to 255 bytes, which must also hold the host, the process and a random part.
_LABEL_BYTES_MAX: Final = 128

# The locks that were entered in this context, each with its task or thread and its token.
_entered: Final[ContextVar[tuple[tuple["Lock", object, int], ...]]] = ContextVar(
    "raftkv_locks", default=()
)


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

    @property
    def fence(self) -> Fence:
        """The fence to pass to writes that this lock protects."""
        return Fence(self.name, self.token)

    @override
    async def _acquire(self) -> None:
        home, task = self._check_loop(), asyncio.current_task()
        self._refuse_reentry(task)
        deadline = home.loop.time() + (inf if self._wait_seconds is None else self._wait_seconds)
        await self._take_turn(deadline)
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
        self._start_renewing(
            partial(self._calls._renew_lock, self.name, held.token),  # noqa: SLF001
            partial(self._calls.release_lock, self.name, held.token),
            ttl_seconds=held.ttl_seconds,
            granted_at=granted_at,
            cancels=self._cancel_on_loss,
            error=LockLostError,
        )
        self._record_entry(task)

    @override
    def _on_released(self) -> None:
        self._turn.release()

    async def _take_turn(self, deadline: float) -> None:
        try:
            async with asyncio.timeout_at(None if deadline == inf else deadline):
                await self._turn.acquire()
        except TimeoutError:
            detail = f"the lock {self.name!r} is held by another task or thread of this process"
            raise LockHeldError(detail, status=409, code="lock_held") from None

    def _record_entry(self, holder: object) -> None:
        _entered.set((*_still_entered(), (self, holder, self.token)))

    def _refuse_reentry(self, holder: object) -> None:
        """Raise if the task or thread ``holder`` would wait for itself."""
        for other, other_holder, _ in _still_entered():
            is_endless = (
                (other._calls, other.name) == (self._calls, self.name)  # noqa: SLF001
                and other.owner != self._fixed_owner
                and self._wait_seconds in (None, inf)
                and not other.is_lost
            )
            if other_holder == holder and (other is self or is_endless):
                raise RuntimeError(
                    f"the lock {self.name!r} is not reentrant, and this task or thread already"
                    " holds it"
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


def _still_entered() -> list[tuple[Lock, object, int]]:
    return [
        (lock, holder, token)
        for lock, holder, token in _entered.get()
        if lock._is_held and lock.token == token  # noqa: SLF001
    ]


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
        """Return a lock that is held for the duration of a ``with`` block.

        Args:
            name: 1 to 8,192 bytes. Locks and keys have separate namespaces.
            ttl_seconds: how long the lock outlives this process after a crash.
            wait_seconds: raise `LockHeldError` after this time. By default, wait indefinitely.
                Waiting continues through an outage.
            label: describes the holder in `list_locks`, which also shows its host and process.
            owner: the holder's identity, unique by default. Everyone who passes the same owner
                holds the lock together, until the first of them releases it. Use ``label``,
                unless a restarted process must take over its own lock.
            cancel_on_loss: cancel the block if the lock is lost. If False, nothing is raised
                either, so check ``lost``.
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
        return decode(await self._transport.call(request), _LockBody, is_write=True).info()

    async def keep_lock_alive(self, name: str, token: int) -> LockInfo:
        """Renew a lock; raise `ConditionFailedError` or `NotFoundError` if it is lost."""
        return await self._renew_lock(name, token, RETRY_SECONDS)

    async def _renew_lock(self, name: str, token: int, retry_seconds: float) -> LockInfo:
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
        return decode(await self._transport.call(request), _LockBody, is_write=True).info()

    async def release_lock(self, name: str, token: int) -> None:
        """Release a lock; raise `ConditionFailedError` if it is not held under ``token``."""
        query = {"token": str(checked_number("token", token))}
        request = Request("DELETE", _path(name), query, has_deadline=True, lane=Lane.CONTROL)
        decode(await self._write(request), dict[str, object], is_write=True)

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
