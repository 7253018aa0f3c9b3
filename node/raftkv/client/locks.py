"""Locks with fencing tokens.

A lock alone protects nothing: its holder can be paused, lose the lock and continue writing. Only
writes that pass ``fence=lock.fence`` are rejected once the lock is lost.
"""

import asyncio
import logging
import secrets
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Final

import msgspec
from typing_extensions import override

from raftkv.client.arguments import (
    checked_bytes,
    checked_number,
    checked_seconds,
    checked_text,
    checked_wait,
)
from raftkv.client.calls import Caller
from raftkv.client.errors import (
    ClientError,
    ConditionFailedError,
    LockHeldError,
    LockLostError,
    NotFoundError,
)
from raftkv.client.home import Home
from raftkv.client.keepalive import KeptAlive
from raftkv.client.model import Fence, LockInfo
from raftkv.client.transport import Request
from raftkv.client.wire import bytes_fields, decode, duration, segment, to_name
from raftkv.quantities import parse_seconds

# The maximum wait per request. Longer waits repeat the request with the same owner.
_WAIT_SECONDS_MAX: Final = 30.0
_RETRY_SECONDS: Final = 0.5
_WARN_EVERY_SECONDS: Final = 60.0

_log: Final = logging.getLogger("raftkv.client")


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
    ) -> None:
        super().__init__(f"the lock {name!r}", find_home)
        self._calls = calls
        self._requested_ttl = ttl_seconds
        self._wait_seconds = wait_seconds
        self._cancel_on_loss = cancel_on_loss
        self._fail_fast = fail_fast
        self.name = name
        self.owner = owner or secrets.token_hex(8)
        self.token = 0

    @property
    def fence(self) -> Fence:
        """The fence to pass to writes that this lock protects."""
        return Fence(self.name, self.token)

    @override
    async def _acquire(self) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + (inf if self._wait_seconds is None else self._wait_seconds)
        # With fail_fast, the first attempt does not queue, so that a wrong address fails promptly.
        is_probe = self._fail_fast
        warned_at = -inf
        while True:
            wait_seconds = 0.0 if is_probe else min(_WAIT_SECONDS_MAX, deadline - loop.time())
            try:
                return await self._attempt(wait_seconds)
            except LockHeldError:
                if loop.time() >= deadline - 0.001:
                    raise
            except ClientError as error:
                is_unconnected = is_probe and not error.status
                if is_unconnected or not error.is_transient or loop.time() >= deadline:
                    raise
                if loop.time() - warned_at >= _WARN_EVERY_SECONDS:
                    warned_at = loop.time()
                    _log.warning("still waiting for the lock %r: %s", self.name, error)
                await asyncio.sleep(min(_RETRY_SECONDS, deadline - loop.time()))
            is_probe = False

    async def _attempt(self, wait_seconds: float) -> None:
        """Request the lock once. Repeating this is safe, because the owner keeps its token."""
        loop = asyncio.get_running_loop()
        sent_at = loop.time()
        held = await self._calls.acquire_lock(
            self.name, self._requested_ttl, owner=self.owner, wait_seconds=wait_seconds
        )
        token = self.token = held.token
        if loop.time() - sent_at > held.ttl_seconds / 4:
            # The TTL started at an unknown time during the wait, so renew to get a known start.
            sent_at = loop.time()
            try:
                await self._calls.keep_lock_alive(self.name, token)
            except (ConditionFailedError, NotFoundError) as error:
                raise LockLostError(
                    f"the lock {self.name!r} expired right after it was granted: {error}"
                ) from None
        self._start_renewing(
            lambda: self._calls.keep_lock_alive(self.name, token),
            ttl_seconds=held.ttl_seconds,
            granted_at=sent_at,
            cancels=self._cancel_on_loss,
            error=LockLostError,
        )

    @override
    async def _release(self) -> None:
        with suppress(ClientError):  # it will expire anyway
            await self._calls.release_lock(self.name, self.token)


class LockCalls(Caller):
    """Acquire, renew and release locks."""

    def lock(
        self,
        name: str,
        ttl_seconds: float = 10.0,
        *,
        wait_seconds: float | None = None,
        owner: str | None = None,
        cancel_on_loss: bool = True,
    ) -> Lock:
        """Return a lock that is held for the duration of a ``with`` block.

        Args:
            name: 1 to 8,192 bytes. Locks and keys have separate namespaces.
            ttl_seconds: how long the lock outlives this process after a crash.
            wait_seconds: raise `LockHeldError` after this time. By default, wait indefinitely.
                Waiting continues through an outage.
            owner: the name shown by `list_locks`, random by default. An owner that already
                holds the lock acquires it again immediately.
            cancel_on_loss: cancel the block if the lock is lost. If False, check ``lost``.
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
            fail_fast=self._fail_fast,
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
            to_leader=True,
        )
        return decode(await self._transport.call(request), _LockBody, is_write=True).info()

    async def keep_lock_alive(self, name: str, token: int) -> LockInfo:
        """Renew a lock; raise `ConditionFailedError` or `NotFoundError` if it is lost."""
        path = f"{_path(name)}/keepalive"
        query = {"token": str(checked_number("token", token))}
        request = Request("POST", path, query, has_deadline=True, to_leader=True)
        return decode(await self._transport.call(request), _LockBody, is_write=True).info()

    async def release_lock(self, name: str, token: int) -> None:
        """Release a lock; raise `ConditionFailedError` if it is not held under ``token``."""
        query = {"token": str(checked_number("token", token))}
        request = Request("DELETE", _path(name), query, has_deadline=True)
        decode(await self._write(request), dict[str, object], is_write=True)

    async def get_lock(self, name: str) -> LockInfo | None:
        """Return the lock's holder and waiters, or None if it is free."""
        response = await self._read(Request("GET", _path(name), has_deadline=True))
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
