"""Leases: `/v1/leases`."""

from typing import Final

import msgspec

from raftkv.kv.commands import GrantLease, KeepLeaseAlive, RevokeLease
from raftkv.kv.listing import LeaseInfo, LeasesFound, ListLeases
from raftkv.kv.outcomes import LeaseGranted, LeaseRevoked
from raftkv.node.events import Consistency
from raftkv.server import problems as p
from raftkv.server.api.replies import Reading
from raftkv.server.api.service import Done, Service
from raftkv.server.api.settings import CLIENT
from raftkv.server.auth.access import (
    NODE,
    AnyRole,
    CreateLease,
    ReadLease,
    WriteLease,
    allows,
    has_every_prefix,
    prefix_to_revoke,
)
from raftkv.server.driver.driver import HowToRead
from raftkv.server.http import parameters as take
from raftkv.server.http.bodies import (
    JSON_BODY_BYTES_MAX,
    Duration,
    decode_body,
    duration_text,
    elements,
    hex_id,
    text_of,
)
from raftkv.server.http.guards import GUARDS, parse_guards
from raftkv.server.http.responses import done_response, found_response, not_found, redirect
from raftkv.server.web.calls import JSON, Request, Response, Route

_PAGE_MAX: Final = 1000
#: The query parameters of list requests, in addition to the common read parameters.
LIST_PARAMETERS: Final = ("cursor", "limit")


class GrantBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /v1/leases`."""

    ttl: Duration


class KeyName(msgspec.Struct):
    """A key that is attached to a lease."""

    key: str
    key_encoding: str


class GrantedLease(msgspec.Struct):
    """A lease that was granted or renewed."""

    id: str
    ttl: str
    revision: int


class RevokedLease(msgspec.Struct):
    """A revoked lease, and the number of keys deleted with it."""

    id: str
    deleted: int
    revision: int


class LeaseBody(msgspec.Struct):
    """A lease and its keys. It will not expire for at least ``remaining``."""

    id: str
    ttl: str
    remaining: str
    keys: list[KeyName]
    revision: int


class ListedLease(msgspec.Struct):
    """A lease in a list."""

    id: str
    ttl: str
    remaining: str


class LeasesBody(msgspec.Struct):
    """A page of leases, in the order in which they were granted."""

    revision: int
    leases: list[ListedLease]
    next_cursor: str | None


# ---- changing -------------------------------------------------------------------------------


async def grant_lease(service: Service, request: Request) -> Response:
    """Grant a new lease with the requested TTL."""
    how, _ = take.parse_write_query(request.query)
    guards = parse_guards(request.headers)
    request.must_be_allowed(CreateLease(), *guards.accesses)
    redirect(service, request, how)
    body = await request.read_body(JSON_BODY_BYTES_MAX)
    ttl_ms = take.duration_ms("ttl", decode_body(body, GrantBody).ttl, kind=p.BAD_BODY)
    command = guards.wrap(GrantLease(ttl_ms), request, body)
    return _granted(await service.write(command, how.timeout_seconds, request), status=201)


async def keep_lease_alive(service: Service, request: Request) -> Response:
    """Renew a lease for its full TTL."""
    lease = _lease_of(request)
    how, _ = take.parse_write_query(request.query)
    guards = parse_guards(request.headers)
    await service.authorizer.must_be_allowed_lease(request, lease, WriteLease)
    request.must_be_allowed(*guards.accesses)
    redirect(service, request, how)
    await request.refuse_body()
    command = guards.wrap(KeepLeaseAlive(lease), request, b"")
    return _granted(await service.write(command, how.timeout_seconds, request), status=200)


async def revoke_lease(service: Service, request: Request) -> Response:
    """Revoke a lease and delete its keys."""
    lease = _lease_of(request)
    how, _ = take.parse_write_query(request.query)
    guards = parse_guards(request.headers)
    keys = await service.authorizer.must_be_allowed_lease(request, lease, WriteLease)
    request.must_be_allowed(*guards.accesses)
    redirect(service, request, how)
    command = guards.wrap(RevokeLease(lease, prefix_to_revoke(request, keys)), request, b"")
    done = await service.write(command, how.timeout_seconds, request)
    revoked = done.outcome
    assert isinstance(revoked, LeaseRevoked)
    return done_response(done, RevokedLease(hex_id(lease), revoked.count, revoked.revision))


def _lease_of(request: Request) -> int:
    return take.hex_id("the lease id", request.name, p.BAD_ID)


def _granted(done: Done, status: int) -> Response:
    granted = done.outcome
    assert isinstance(granted, LeaseGranted)
    ttl = duration_text(granted.ttl_ms)
    return done_response(done, GrantedLease(hex_id(granted.lease), ttl, granted.revision), status)


# ---- reading --------------------------------------------------------------------------------


async def read_lease(service: Service, request: Request) -> Response:
    """Return a lease and the keys attached to it."""
    lease_id = _lease_of(request)
    how, _ = take.parse_read_query(request.query)
    request.must_be_allowed(ReadLease(()))
    reading = await service.lease(lease_id, how, request)
    lease = reading.found.lease
    if lease is None:
        return not_found(reading, p.LEASE_NOT_FOUND, "the lease does not exist")
    request.must_be_allowed(ReadLease(lease.names))
    listed = _listed(lease)
    body = LeaseBody(listed.id, listed.ttl, listed.remaining, [], reading.found.revision)
    names = elements(lease.keys, lambda key: KeyName(*text_of(key)))
    keys = [msgspec.Raw(text) async for text in names]
    return found_response(reading, msgspec.structs.asdict(body) | {"keys": keys})


async def list_leases(service: Service, request: Request) -> Response:
    """List leases. A token that is limited to prefixes may get shorter pages."""
    how, given = take.parse_read_query(request.query, LIST_PARAMETERS)
    after = take.hex_id("cursor", given["cursor"]) if "cursor" in given else 0
    request.must_be_allowed(AnyRole())
    limit = page_limit(given)
    if has_every_prefix(request.grants(), ReadLease):
        reading = await service.read(ListLeases(after, limit), how, LeasesFound, request)
    else:
        reading = await _readable_leases(service, request, how, after, limit)
    found = reading.found
    cursor = None if found.next_after is None else hex_id(found.next_after)
    shown = [_listed(each) for each in found.leases]
    return found_response(reading, LeasesBody(found.revision, shown, cursor))


async def _readable_leases(
    service: Service, request: Request, how: HowToRead, after: int, limit: int
) -> Reading[LeasesFound]:
    """Return a page of the leases for which the caller may read every key.

    The cursor is a lease ID, and the ID of a lock's lease is its fencing token. So a page must end
    at a readable lease, however many others come first.
    """
    while True:
        reading = await service.read(ListLeases(after, limit), how, LeasesFound, request)
        page, shown = reading.found, []
        here = HowToRead(Consistency.LOCAL, page.revision, how.timeout_seconds)
        for listed in page.leases:
            lease = (await service.lease(listed.lease, here, NODE)).found.lease
            if lease is not None and allows(request.grants(), ReadLease(lease.names)):
                shown.append(listed)
        if shown or page.next_after is None:
            last = None if page.next_after is None else shown[-1].lease
            page = msgspec.structs.replace(page, leases=tuple(shown), next_after=last)
            return msgspec.structs.replace(reading, found=page)
        after = page.next_after


def page_limit(given: dict[str, str]) -> int:
    """Parse the page size of a list."""
    if "limit" not in given:
        return _PAGE_MAX
    return take.number("limit", given["limit"], 1, _PAGE_MAX, str(_PAGE_MAX))


def _listed(lease: LeaseInfo) -> ListedLease:
    remaining = duration_text(lease.remaining_ms)
    return ListedLease(hex_id(lease.lease), duration_text(lease.ttl_ms), remaining)


# ---- routes ---------------------------------------------------------------------------------

ROUTES: Final = (
    Route(
        "POST",
        "/v1/leases",
        CLIENT,
        grant_lease,
        "grant a lease",
        {201: {JSON: GrantedLease}},
        query=take.WRITE_PARAMETERS,
        headers=GUARDS,
        body=GrantBody,
        example={"ttl": "30s"},
        problems=(p.QUOTA,),
        is_write=True,
    ),
    Route(
        "GET",
        "/v1/leases",
        CLIENT,
        list_leases,
        "list leases, in pages",
        {200: {JSON: LeasesBody}},
        query=(*LIST_PARAMETERS, *take.READ_PARAMETERS),
        is_read=True,
    ),
    Route(
        "GET",
        "/v1/leases/{id}",
        CLIENT,
        read_lease,
        "get a lease and its keys",
        {200: {JSON: LeaseBody}},
        query=take.READ_PARAMETERS,
        problems=(p.BAD_ID, p.LEASE_NOT_FOUND),
        is_read=True,
    ),
    Route(
        "DELETE",
        "/v1/leases/{id}",
        CLIENT,
        revoke_lease,
        "revoke a lease and delete its keys",
        {200: {JSON: RevokedLease}},
        query=take.WRITE_PARAMETERS,
        headers=GUARDS,
        problems=(p.BAD_ID, p.LEASE_NOT_FOUND),
        is_write=True,
    ),
    Route(
        "POST",
        "/v1/leases/{id}/keepalive",
        CLIENT,
        keep_lease_alive,
        "renew a lease for its full TTL",
        {200: {JSON: GrantedLease}},
        query=take.WRITE_PARAMETERS,
        headers=GUARDS,
        problems=(p.BAD_ID, p.LEASE_NOT_FOUND),
        is_write=True,
    ),
)
