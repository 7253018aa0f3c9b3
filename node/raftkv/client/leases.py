"""Leases: groups of keys that expire together unless they are renewed."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NoReturn, override

import msgspec

from raftkv.client.arguments import checked_seconds, checked_text
from raftkv.client.calls import ClientBase
from raftkv.client.errors import ClientError, LeaseLostError, NotFoundError
from raftkv.client.keepalive import RETRY_SECONDS, KeptAlive, Upkeep, renew_forever
from raftkv.client.model import LeaseInfo
from raftkv.client.protocol.grants import Grant
from raftkv.client.protocol.requests import CallKind, Request
from raftkv.client.protocol.wire import decode, duration, segment, to_bytes
from raftkv.client.runtime.clock import lease_time
from raftkv.client.runtime.home import Home
from raftkv.quantities import parse_seconds


class _KeyBody(msgspec.Struct, frozen=True):
    key: str
    key_encoding: str = "utf-8"


class _LeaseBody(msgspec.Struct, frozen=True):
    id: str
    ttl: str
    remaining: str | None = None
    keys: tuple[_KeyBody, ...] = ()

    def info(self) -> LeaseInfo:
        remaining = None if self.remaining is None else parse_seconds(self.remaining)
        keys = tuple(to_bytes(each.key, each.key_encoding) for each in self.keys)
        return LeaseInfo(self.id, parse_seconds(self.ttl), remaining, keys)


class _LeasesBody(msgspec.Struct, frozen=True):
    leases: tuple[_LeaseBody, ...]
    next_cursor: str | None = None


class Lease(KeptAlive):
    """A lease that is renewed in the background: ``async with client.lease(10) as lease``.

    Exiting the block revokes it and deletes its keys. If the lease is lost, the block is canceled
    and raises `LeaseLostError`. Revoking it early through the same client is not a loss.
    """

    def __init__(
        self,
        calls: LeaseCalls,
        ttl_seconds: float,
        find_home: Callable[[], Home] = Home,
        *,
        cancel_on_loss: bool,
    ) -> None:
        super().__init__("the lease", find_home)
        self._calls = calls
        self._requested_ttl = ttl_seconds
        self._cancel_on_loss = cancel_on_loss
        self._is_granting = False
        self.id = ""

    @override
    async def _acquire(self) -> None:
        if self._is_granting or self._is_held:
            raise RuntimeError("the lease is already in use: call lease() once for each block")
        home = self._check_loop()
        granted_at = lease_time(home.loop)
        granting = home.start(self._calls.grant_lease(self._requested_ttl))
        self._is_granting = True
        try:
            # Only the response tells which lease to revoke, so the request must not be canceled.
            await asyncio.wait([granting])
            granted = granting.result()
        except asyncio.CancelledError:
            await self._wait_briefly(home.start(self._undo(granting)))
            raise
        finally:
            self._is_granting = False
        self.id = granted.id
        self._start_renewing(
            self._calls._upkeep_of_lease(granted.id),  # noqa: SLF001
            ttl_seconds=granted.ttl_seconds,
            granted_at=granted_at,
            raises=self._cancel_on_loss,
            error=LeaseLostError,
        )

    async def _undo(self, granting: asyncio.Task[LeaseInfo]) -> None:
        with suppress(ClientError):  # it will expire anyway
            await self._calls.revoke_lease((await granting).id)


class LeaseCalls(ClientBase):
    """Grant, renew and revoke leases."""

    def lease(self, ttl_seconds: float, *, cancel_on_loss: bool = True) -> Lease:
        """Return a lease for a ``with`` block. After a crash, it expires in ``ttl_seconds``."""
        ttl_seconds = checked_seconds("ttl_seconds", ttl_seconds)
        return Lease(self, ttl_seconds, self._check_loop, cancel_on_loss=cancel_on_loss)

    async def grant_lease(
        self, ttl_seconds: float, *, idempotency_key: str | None = None
    ) -> LeaseInfo:
        """Create a lease that expires after ``ttl_seconds`` unless it is renewed."""
        ttl = duration(checked_seconds("ttl_seconds", ttl_seconds))
        body = msgspec.json.encode({"ttl": ttl})
        request = Request("POST", "/v1/leases", body=body, has_deadline=True, kind=CallKind.CONTROL)
        response = await self._write(request, idempotency_key=idempotency_key)
        granted = decode(response, _LeaseBody, is_write=True).info()
        self._grants.add(granted.id, response.epoch)
        return granted

    async def keep_lease_alive(self, lease: str) -> LeaseInfo:
        """Renew a lease for another TTL; raise `NotFoundError` if it has expired."""
        grant = self._grants.find(checked_text("lease", lease))
        return await self._renew_lease(lease, grant, RETRY_SECONDS)

    def _upkeep_of_lease(self, lease: str) -> Upkeep:
        grant = self._grants.find(lease)
        renew = partial(self._renew_lease, lease, grant)
        return Upkeep(grant, renew, partial(self._revoke_lease, lease, grant))

    async def _renew_lease(self, lease: str, grant: Grant, retry_seconds: float) -> LeaseInfo:
        path = f"{_path(lease)}/keepalive"
        # Renewal is idempotent and needs no Idempotency-Key.
        request = Request(
            "POST",
            path,
            has_deadline=True,
            to_leader=True,
            retry_seconds=retry_seconds,
            kind=CallKind.RENEWAL,
        )
        response = await self._call_with([grant], request)
        renewed = decode(response, _LeaseBody, is_write=True).info()
        grant.epoch = grant.epoch or response.epoch  # unknown if another client got the grant
        return renewed

    async def revoke_lease(self, lease: str) -> None:
        """Revoke a lease and delete its keys atomically; raise `NotFoundError` if it is gone."""
        await self._revoke_lease(lease, self._grants.find(checked_text("lease", lease)))

    async def _revoke_lease(self, lease: str, grant: Grant) -> None:
        request = Request("DELETE", _path(lease), has_deadline=True, kind=CallKind.CONTROL)
        # Marked first, because a renewal may find the lease gone before this response arrives.
        was_given_up, grant.is_given_up = grant.is_given_up, True
        try:
            with self._grants.giving_back(grant):
                decode(await self._write(request, grants=[grant]), dict[str, object], is_write=True)
        except ClientError as error:
            grant.is_given_up = was_given_up or error.outcome == "unknown"
            raise

    async def get_lease(self, lease: str) -> LeaseInfo | None:
        """Return a lease with its keys, or None."""
        response = await self._read(Request("GET", _path(lease), has_deadline=True))
        try:
            return decode(response, _LeaseBody).info()
        except NotFoundError:
            return None

    async def list_leases(self) -> list[LeaseInfo]:
        """Return all leases in the order they were granted."""
        found: list[LeaseInfo] = []
        query: dict[str, str] = {}
        while True:
            response = await self._read(Request("GET", "/v1/leases", query, has_deadline=True))
            page = decode(response, _LeasesBody)
            found += (each.info() for each in page.leases)
            if page.next_cursor is None:
                return found
            query = {"cursor": segment(page.next_cursor)}


async def keep_lease_alive_forever(
    calls: LeaseCalls, lease: str, on_attempt: Callable[[ClientError | None], None]
) -> NoReturn:
    """Renew a lease that another process has granted; see `renew_forever`."""
    renew = calls._upkeep_of_lease(checked_text("lease", lease)).renew  # noqa: SLF001
    await renew_forever(Home(), renew, on_attempt)


def _path(lease: str) -> str:
    return f"/v1/leases/{segment(checked_text('lease', lease))}"
