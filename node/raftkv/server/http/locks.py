"""Locks: `/v1/locks`. Write access to a key also covers the lock with the same name."""

import base64
import secrets
from typing import Final

import msgspec

from raftkv.kv.commands import KeepLockAlive, ReleaseLock
from raftkv.kv.listing import GetLock, ListLocks, LockFound, LockInfo, LocksFound
from raftkv.kv.outcomes import LockHeld, LockReleased
from raftkv.server import problems as p
from raftkv.server.api.service import Done, Service, acquire_command
from raftkv.server.api.settings import CLIENT
from raftkv.server.auth.access import AnyRole, ReadKey, WriteKey, allows, cursor_within
from raftkv.server.http import parameters as take
from raftkv.server.http.bodies import (
    JSON_BODY_BYTES_MAX,
    Duration,
    Encoding,
    bytes_field,
    decode_body,
    duration_text,
    hex_id,
    text_of,
)
from raftkv.server.http.guards import Guards, fingerprint, parse_guards, scope_of
from raftkv.server.http.leases import LIST_PARAMETERS, page_limit
from raftkv.server.http.responses import done_response, found_response, not_found, redirect
from raftkv.server.problems import BAD_BODY, BAD_PARAMETER, Refused, quoted
from raftkv.server.web.calls import JSON, Request, Response, Route

_OWNER_BYTES_MAX: Final = 255
_WAIT_SECONDS_MAX: Final = 600.0


class AcquireBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /v1/locks/{name}`."""

    ttl: Duration
    wait: Duration | None = None
    owner: str | None = None  # random by default
    owner_encoding: Encoding = "utf-8"


class HeldLock(msgspec.Struct):
    """An acquired lock. The fencing ``token`` is the id of ``lease`` as a number."""

    name: str
    name_encoding: str
    token: int
    lease: str
    ttl: str
    revision: int
    owner: str | msgspec.UnsetType = msgspec.UNSET
    owner_encoding: str | msgspec.UnsetType = msgspec.UNSET


class ReleasedLock(msgspec.Struct):
    """A released lock, which passes to the next waiter if there is one."""

    name: str
    name_encoding: str
    released: bool
    revision: int


class Waiter(msgspec.Struct):
    """A client that is waiting for a lock."""

    owner: str
    owner_encoding: str


class ListedLock(msgspec.Struct):
    """A held lock and its queue of waiters. It will not expire for at least ``remaining``."""

    name: str
    name_encoding: str
    owner: str
    owner_encoding: str
    token: int
    lease: str
    ttl: str
    remaining: str
    waiters: list[Waiter]


class LockBody(ListedLock):
    """A held lock, and the revision at which it was read."""

    revision: int


class LocksBody(msgspec.Struct):
    """A page of held locks, sorted by name."""

    revision: int
    locks: list[ListedLock]
    next_cursor: str | None


# ---- changing -------------------------------------------------------------------------------


async def acquire_lock(service: Service, request: Request) -> Response:
    """Acquire a lock, optionally waiting in its queue."""
    name = take.key_of_path(request.name)
    how, _ = take.parse_write_query(request.query)
    guards = parse_guards(request.headers, is_lock_call=True)
    request.must_be_allowed(WriteKey(name))
    redirect(service, request, how)
    body = await request.read_body(JSON_BODY_BYTES_MAX)
    owner, ttl_ms, wait_ms = parse_acquire(
        decode_body(body, AcquireBody), _random_owner(request, guards, body)
    )
    command = guards.wrap(acquire_command(name, owner, ttl_ms, wait_ms), request, body)
    done = await service.take_lock(command, name, wait_ms / 1000, how.timeout_seconds, request)
    return held_response(name, done, owner)


def _random_owner(request: Request, guards: Guards, body: bytes) -> bytes:
    """Generate a default owner. Retries with the same Idempotency-Key get the same owner.

    Another caller gets another owner, or both would hold the lock.
    """
    if guards.idempotency_key is not None:
        key = guards.idempotency_key + scope_of(request)
        return fingerprint(request, key + b"\0" + body).hex().encode("ascii")
    return secrets.token_hex(16).encode("ascii")


def parse_acquire(parsed: AcquireBody, random_owner: bytes) -> tuple[bytes, int, int]:
    """Return the owner, TTL and wait time. ``random_owner`` is the default owner."""
    ttl_ms = take.duration_ms("ttl", parsed.ttl, kind=BAD_BODY)
    wait_ms = 0
    if parsed.wait is not None and parsed.wait not in ("0s", "0ms", "0", 0):
        most = _WAIT_SECONDS_MAX
        wait_ms = take.duration_ms(
            "wait", parsed.wait, most_seconds=most, most_text="10m", kind=BAD_BODY
        )
    owner = random_owner
    if parsed.owner is not None:
        owner = bytes_field("owner", parsed.owner, parsed.owner_encoding)
    if not 1 <= len(owner) <= _OWNER_BYTES_MAX:
        raise Refused(BAD_BODY, f"owner must have 1 to {_OWNER_BYTES_MAX} bytes")
    return owner, ttl_ms, wait_ms


async def keep_lock_alive(service: Service, request: Request) -> Response:
    """Renew a lock for its full TTL."""
    name, token, how, guards = _holder(request)
    redirect(service, request, how)
    await request.refuse_body()
    command = guards.wrap(KeepLockAlive(name, token), request, b"")
    return held_response(name, await service.write(command, how.timeout_seconds, request))


async def release_lock(service: Service, request: Request) -> Response:
    """Release a lock, given its fencing token."""
    name, token, how, guards = _holder(request)
    redirect(service, request, how)
    command = guards.wrap(ReleaseLock(name, token), request, b"")
    done = await service.write(command, how.timeout_seconds, request)
    released = done.outcome
    assert isinstance(released, LockReleased)
    return done_response(
        done, ReleasedLock(*text_of(name), released=True, revision=released.revision)
    )


def _holder(request: Request) -> tuple[bytes, int, take.HowToWrite, Guards]:
    """Parse a lock holder's request into the name, fencing token, write options and guards."""
    name = take.key_of_path(request.name)
    how, given = take.parse_write_query(request.query, ("token",))
    guards = parse_guards(request.headers, is_lock_call=True)
    if "token" not in given:
        raise Refused(BAD_PARAMETER, "token is required: the fencing token of the lock")
    token = take.number("token", given["token"], 1, 2**63 - 1, "2^63 - 1")
    request.must_be_allowed(WriteKey(name))
    return name, token, how, guards


def held_response(name: bytes, done: Done, owner: bytes | None = None) -> Response:
    held = done.outcome
    assert isinstance(held, LockHeld)
    ttl = duration_text(held.ttl_ms)
    body = HeldLock(*text_of(name), held.token, hex_id(held.token), ttl, held.revision)
    if owner is not None:
        body.owner, body.owner_encoding = text_of(owner)
    return done_response(done, body)


# ---- reading --------------------------------------------------------------------------------


async def read_lock(service: Service, request: Request) -> Response:
    """Return the holder and waiters of a lock."""
    name = take.key_of_path(request.name)
    how, _ = take.parse_read_query(request.query)
    request.must_be_allowed(ReadKey(name))
    reading = await service.read(GetLock(name), how, LockFound, request)
    lock = reading.found.lock
    if lock is None:
        return not_found(reading, p.LOCK_NOT_FOUND, "the lock is not held")
    body = LockBody(**msgspec.structs.asdict(_listed(lock)), revision=reading.found.revision)
    return found_response(reading, body)


async def list_locks(service: Service, request: Request) -> Response:
    """List held locks. A token that is limited to prefixes may get shorter pages."""
    how, given = take.parse_read_query(request.query, LIST_PARAMETERS)
    after = _name_at(given["cursor"]) if "cursor" in given else b""
    query = ListLocks(after, page_limit(given))
    request.must_be_allowed(AnyRole())
    reading = await service.read(query, how, LocksFound, request)
    page = reading.found
    shown, next_after = page.locks, page.next_after
    if request.identify is not None:
        grants = request.grants()
        shown = tuple(each for each in shown if allows(grants, ReadKey(each.name)))
        next_after = None if next_after is None else cursor_within(grants, next_after)
    cursor = None
    if next_after is not None:
        cursor = base64.urlsafe_b64encode(next_after).rstrip(b"=").decode("ascii")
    return found_response(
        reading, LocksBody(page.revision, [_listed(each) for each in shown], cursor)
    )


def _listed(lock: LockInfo) -> ListedLock:
    return ListedLock(
        *text_of(lock.name),
        *text_of(lock.owner),
        lock.token,
        hex_id(lock.token),
        duration_text(lock.ttl_ms),
        duration_text(lock.remaining_ms),
        [Waiter(*text_of(owner)) for owner in lock.waiters],
    )


def _name_at(cursor: str) -> bytes:
    """Return the name of the lock at which a cursor continues."""
    try:
        if cursor.isascii() and "%" not in cursor:
            return take.key_of_base64url(cursor)
    except Refused:
        pass
    raise Refused(BAD_PARAMETER, f"cursor {quoted(cursor)} is not valid")


# ---- routes ---------------------------------------------------------------------------------

_ONCE: Final = ("Idempotency-Key",)
_HOLDER: Final = ("token", *take.WRITE_PARAMETERS)

ROUTES: Final = (
    Route(
        "GET",
        "/v1/locks",
        CLIENT,
        list_locks,
        "list held locks, in pages",
        {200: {JSON: LocksBody}},
        query=(*LIST_PARAMETERS, *take.READ_PARAMETERS),
        is_read=True,
    ),
    Route(
        "GET",
        "/v1/locks/{name}",
        CLIENT,
        read_lock,
        "get the holder and waiters of a lock",
        {200: {JSON: LockBody}},
        query=take.READ_PARAMETERS,
        problems=(p.BAD_KEY, p.LOCK_NOT_FOUND),
        is_read=True,
    ),
    Route(
        "POST",
        "/v1/locks/{name}",
        CLIENT,
        acquire_lock,
        "acquire a lock, optionally waiting for it",
        {200: {JSON: HeldLock}},
        query=take.WRITE_PARAMETERS,
        headers=_ONCE,
        body=AcquireBody,
        example={"ttl": "30s", "wait": "10s", "owner": "worker-7"},
        problems=(p.BAD_KEY, p.LOCK_HELD, p.QUOTA),
        is_write=True,
    ),
    Route(
        "DELETE",
        "/v1/locks/{name}",
        CLIENT,
        release_lock,
        "release a lock",
        {200: {JSON: ReleasedLock}},
        query=_HOLDER,
        headers=_ONCE,
        problems=(p.BAD_KEY, p.LOCK_LOST),
        is_write=True,
    ),
    Route(
        "POST",
        "/v1/locks/{name}/keepalive",
        CLIENT,
        keep_lock_alive,
        "renew a lock for its full TTL",
        {200: {JSON: HeldLock}},
        query=_HOLDER,
        headers=_ONCE,
        problems=(p.BAD_KEY, p.LOCK_LOST),
        is_write=True,
    ),
)
