"""The requests for locks. `raftkv.client.locks.lock` adds the object that waits and renews."""

from collections.abc import Awaitable, Callable, Hashable
from functools import partial
from math import inf
from typing import Final, NamedTuple, cast

import msgspec

from raftkv.client.arguments import (
    checked_bytes,
    checked_number,
    checked_seconds,
    checked_text,
    checked_wait,
)
from raftkv.client.calls import ClientBase
from raftkv.client.errors import ClientError, LockHeldError, NotFoundError
from raftkv.client.keepalive import RETRY_SECONDS, Upkeep
from raftkv.client.locks.overrides import OwnRequest, own_request
from raftkv.client.locks.places import Place
from raftkv.client.model import LockInfo
from raftkv.client.protocol.grants import Grant, Grants
from raftkv.client.protocol.requests import CallKind, Request
from raftkv.client.protocol.responses import Response
from raftkv.client.protocol.wire import bytes_fields, decode, duration, segment, to_name
from raftkv.quantities import parse_seconds

# A wait may end while the cluster is electing a leader, so its last call may take this much longer.
_LAST_SECONDS: Final = 1.25
# A client with a longer timeout than the default expects a slower link, and gets up to this.
_LAST_SECONDS_MAX: Final = 5.0
_CHECK_RETRY_SECONDS: Final = 0.5


class LockRequests(NamedTuple):
    """What a `Lock` needs from its client, for one name and TTL."""

    what: str  # describes it in messages
    acquire: Callable[..., Awaitable[LockInfo]]
    read: Callable[[], Awaitable[LockInfo | None]]
    place_for: Callable[..., Place]
    upkeep_of: Callable[[str, int], Upkeep]  # takes the name and the token
    place_seconds: float  # how long a waiter that stops responding may keep its place
    link_seconds: Callable[[], float]  # how much longer a response may take on a slow link
    grants: Grants
    identity: Hashable  # equal for the clients of one process that have the same endpoints
    #: Set for a semaphore. It returns the requests of the permit with the given name.
    of_permit: Callable[[str], LockRequests] | None = None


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


class ManualLockCalls(ClientBase):
    """Acquire, renew and release locks, one request at a time."""

    async def acquire_lock(
        self, name: str, ttl_seconds: float, *, owner: str, wait_seconds: float = 0.0
    ) -> LockInfo:
        """Acquire a lock without renewing it. The current owner gets its existing token.

        Raises:
            LockHeldError: another owner still holds the lock after ``wait_seconds``.
        """
        checked_text("name", name)
        ttl_seconds = checked_seconds("ttl_seconds", ttl_seconds)
        checked_bytes("owner", checked_text("owner", owner))
        wait_seconds = checked_wait("wait_seconds", wait_seconds)
        # If a lock object has made this call, its waiter already has a place; see `overrides`.
        if own := own_request(name, owner):
            return cast("LockInfo", await own.send())
        request = partial(self._request_lock, name, ttl_seconds, owner=owner)
        if not wait_seconds:
            return await request(wait_seconds=0.0)
        transport = self._transport
        transport.at_home()
        deadline = transport.now() + wait_seconds
        place = self._place_for_lock(name, owner, is_owner_unique=False, wait_seconds=wait_seconds)
        try:
            if place.take_if_free():
                return await request(wait_seconds=wait_seconds)
            while True:
                has_place = await place.take(deadline - transport.now())
                left = deadline - transport.now()
                seconds = max(left, 0.001) if has_place else 0.0
                try:
                    return await request(wait_seconds=seconds)
                except ClientError as error:
                    is_last = seconds >= left or transport.now() >= deadline
                    if is_last or not (isinstance(error, LockHeldError) or error.is_transient):
                        raise
        finally:
            place.leave()

    async def _acquire_for_lock(
        self, name: str, ttl_seconds: float, *, owner: str, wait_seconds: float, seconds_left: float
    ) -> LockInfo:
        def matches(given_name: str, given_owner: str | int) -> bool:
            return isinstance(given_owner, str) and (given_name == name or owner in given_owner)

        async def call_override() -> None:
            held: object = await self.acquire_lock(
                name, ttl_seconds, owner=owner, wait_seconds=wait_seconds
            )
            if isinstance(held, LockInfo) and _path(held.name) != _path(name):
                raise RuntimeError(
                    f"an override of acquire_lock took {held.name!r} instead of {name!r}"
                )

        def send() -> Awaitable[LockInfo]:
            return self._request_lock(
                name, ttl_seconds, owner=owner, wait_seconds=wait_seconds, seconds_left=seconds_left
            )

        return await OwnRequest(send, matches).send_through(call_override)

    async def _release_for_lock(self, name: str, token: int, grant: Grant) -> None:
        send = partial(self._release_lock, name, token, grant)
        request = OwnRequest(send, lambda _, given_token: given_token == token)
        await request.send_through(partial(self.release_lock, name, token))

    async def _request_lock(
        self,
        name: str,
        ttl_seconds: float,
        *,
        owner: str,
        wait_seconds: float,
        seconds_left: float = inf,
    ) -> LockInfo:
        response = await self._send_acquire(
            _path(name),
            {},
            ttl_seconds,
            owner,
            wait_seconds=wait_seconds,
            seconds_left=seconds_left,
        )
        held = decode_grant(response, "the lock", name)
        self._grants.add((name, held.token), response.epoch)
        return held

    async def _send_acquire(
        self,
        path: str,
        extra_fields: dict[str, object],
        ttl_seconds: float,
        owner: str,
        *,
        wait_seconds: float,
        seconds_left: float,
    ) -> Response:
        """Send one request. One that does not wait fails soon after ``seconds_left``."""
        fields = extra_fields | {"ttl": duration(ttl_seconds)}
        fields |= bytes_fields("owner", checked_bytes("owner", owner))
        timeout_seconds = retry_seconds = None
        if wait_seconds > 0:
            fields["wait"] = duration(wait_seconds)
        else:
            timeout_seconds = self._timeout_with(seconds_left)
            retry_seconds = RETRY_SECONDS if seconds_left > RETRY_SECONDS else _LAST_SECONDS / 3
        request = Request(
            "POST",
            path,
            body=msgspec.json.encode(fields),
            # A node recognizes a repeated request by its owner, so this needs no Idempotency-Key.
            wait_seconds=wait_seconds,
            has_deadline=True,
            # A waiting request is not hedged, so a dead address of the leader would stall it. It
            # also gains nothing from saving a hop, so it goes to any node.
            to_leader=not wait_seconds,
            retry_seconds=retry_seconds,
            kind=CallKind.WAIT if wait_seconds else CallKind.CONTROL,
            timeout_seconds=timeout_seconds,
        )
        return await self._transport.call(request)

    def _timeout_with(self, seconds_left: float) -> float:
        """Return the timeout of a call on behalf of a wait, which ends after ``seconds_left``."""
        context = self._transport.context
        if seconds_left >= context.timeout_seconds:
            return context.timeout_seconds
        last_seconds = min(max(_LAST_SECONDS, context.timeout_seconds / 4), _LAST_SECONDS_MAX)
        seconds = max(seconds_left + self._link_seconds(), 0.0) + last_seconds
        return min(context.timeout_seconds, seconds)

    def _link_seconds(self) -> float:
        self._transport.at_home()
        return self._transport.context.endpoints.patience_seconds(self._transport.now())

    def _place_for_lock(
        self, name: str, owner: str, *, is_owner_unique: bool, wait_seconds: float
    ) -> Place:
        read = partial(self._get_lock, name, _CHECK_RETRY_SECONDS)
        return Place(
            self._transport,
            name,
            owner,
            read,
            is_owner_unique=is_owner_unique,
            wait_seconds=wait_seconds,
        )

    def _upkeep_of_lock(self, name: str, token: int) -> Upkeep:
        grant = self._grants.find((name, token))
        renew = partial(self._renew_lock, name, token, grant=grant)
        return Upkeep(grant, renew, partial(self._release_for_lock, name, token, grant))

    def _requests_for_lock(self, name: str, ttl_seconds: float) -> LockRequests:
        context = self._transport.context
        return LockRequests(
            f"the lock {name!r}",
            partial(self._acquire_for_lock, name, ttl_seconds),
            partial(self._get_lock, name, _CHECK_RETRY_SECONDS),
            partial(self._place_for_lock, name),
            self._upkeep_of_lock,
            # The first of a frozen process's waiters keeps the lock for one TTL. The others must
            # have left the queue by then.
            0.75 * ttl_seconds,
            self._link_seconds,
            context.grants,
            (context.origins, name),
        )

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
            kind=CallKind.RENEWAL,
        )
        response = await self._call_with([grant or self._grants.find((name, token))], request)
        return decode(response, _LockBody, is_write=True).info()

    async def release_lock(self, name: str, token: int) -> None:
        """Release a lock; raise `ConditionFailedError` if it is not held under ``token``."""
        key = (checked_text("name", name), checked_number("token", token))
        if own := own_request(name, token):
            await own.send()
        else:
            await self._release_lock(name, token, self._grants.find(key))

    async def _release_lock(self, name: str, token: int, grant: Grant) -> None:
        query = {"token": str(token)}
        request = Request("DELETE", _path(name), query, has_deadline=True, kind=CallKind.CONTROL)
        with self._grants.giving_back(grant):
            decode(await self._write(request, grants=[grant]), dict[str, object], is_write=True)

    async def get_lock(self, name: str) -> LockInfo | None:
        """Return the lock's holder and waiters, or None if it is free."""
        return await self._get_lock(name, None)

    async def _get_lock(
        self, name: str, retry_seconds: float | None, seconds_left: float = inf
    ) -> LockInfo | None:
        request = Request(
            "GET",
            _path(name),
            has_deadline=True,
            retry_seconds=retry_seconds,
            kind=CallKind.CONTROL,
            timeout_seconds=self._timeout_with(seconds_left),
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


def decode_grant(response: Response, kind: str, name: str) -> LockInfo:
    """``kind`` is "the lock" or "the semaphore", as in the node's messages."""
    try:
        return decode(response, _LockBody, is_write=True).info()
    except LockHeldError as error:
        # The node's message lacks the name, and may add that the queue is full.
        detail = error.detail.replace(kind, f"{kind} {name!r}", 1)
        raise LockHeldError(detail, status=error.status, code=error.code) from None


def _path(name: str) -> str:
    return f"/v1/locks/{segment(checked_text('name', name))}"
