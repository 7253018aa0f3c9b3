"""Single keys: `/v1/kv/{key}` and `/v1/k/{base64url}`.

These routes get nearly all requests, so optional features are parsed only if present. The fast path
also uses `prepare_read`, `prepare_write`, `read_response` and `end_write`.
"""

import asyncio
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

import msgspec
from multidict import istr

from raftkv.kv import counters
from raftkv.kv.changes import LastChange, LastChanged
from raftkv.kv.commands import (
    Append,
    Command,
    Delete,
    Fenceable,
    Increment,
    KeyCommand,
    Put,
    ReturnPrevious,
    encode_command,
)
from raftkv.kv.outcomes import Deleted, Incremented, Item, Outcome, Written
from raftkv.node.events import Consistency, Get, ReadResult
from raftkv.node.messages import Failure
from raftkv.server import problems as p
from raftkv.server.api.replies import Reading
from raftkv.server.api.service import Done, Service
from raftkv.server.api.settings import CLIENT
from raftkv.server.auth.access import ReadKey, WriteLease, accesses_of_write
from raftkv.server.driver.driver import LINEARIZABLE, HowToRead
from raftkv.server.http import parameters as take
from raftkv.server.http.accept import prefers
from raftkv.server.http.bodies import ItemBody, item_body, lease_text, text_of
from raftkv.server.http.conditions import (
    WEAK_TAG,
    EntityTags,
    etag,
    parse_tags,
    write_condition,
)
from raftkv.server.http.guards import GUARDS, Guards, parse_guards
from raftkv.server.http.responses import done_response, encode, failed_read, read_headers, redirect
from raftkv.server.problems import BAD_PARAMETER, CONDITION_FAILED, KEY_NOT_FOUND, Refused
from raftkv.server.web.calls import BYTES, JSON, Headers, Request, Response, Route

# How long a long poll waits.
WAIT_SECONDS_DEFAULT: Final = 30.0
WAIT_SECONDS_MAX: Final = 600.0

_READ_PARAMETERS: Final = ("revision", "after", "wait")
_WRITE_PARAMETERS: Final = {
    "PUT": ("lease", "prev", "redirect", "timeout", "ttl"),
    "DELETE": ("prev", "redirect", "timeout"),
    "POST": ("by", "op", "prev", "redirect", "timeout", "ttl"),
}

# An istr is already case-folded, which makes header lookups cheaper.
_ACCEPT: Final = istr("Accept")
_IF_MATCH: Final = istr("If-Match")
_IF_NONE_MATCH: Final = istr("If-None-Match")

_INTEGER: Final = re.compile(r"-?[0-9]{1,19}")


class WrittenBody(msgspec.Struct, omit_defaults=True):
    """The result of storing a key."""

    key: str
    key_encoding: str
    revision: int
    version: int
    prev: ItemBody | msgspec.UnsetType | None = msgspec.UNSET  # unset unless requested
    value: str | msgspec.UnsetType = msgspec.UNSET  # the new value of a counter
    value_encoding: str | msgspec.UnsetType = msgspec.UNSET
    values_unavailable: bool = False  # set if a replay has to omit `prev`


class DeletedBody(msgspec.Struct, omit_defaults=True):
    """The number of deleted keys."""

    deleted: int
    revision: int
    prev: ItemBody | msgspec.UnsetType | None = msgspec.UNSET
    values_unavailable: bool = False  # set if a replay has to omit `prev`


def _key_of(request: Request) -> bytes:
    if request.target.startswith("/v1/kv/"):
        return take.key_of_path(request.name)
    return take.key_of_base64url(request.name)


def name_in_path(request: Request) -> bytes | None:
    """Return the key or other name in the path, or None, for the audit log."""
    if not request.name:
        return None
    with suppress(Refused):
        if request.target.startswith("/v1/k/"):
            return take.key_of_base64url(request.name)
    return unquote_to_bytes(request.name)


# ---- reading --------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Read:
    """A parsed read of one key."""

    key: bytes
    how: HowToRead = LINEARIZABLE
    revision: int = 0  # 0 means the current revision
    as_json: bool = False
    if_match: EntityTags | None = None
    if_none_match: EntityTags | None = None
    # How long a long poll waits for a change; None for an ordinary read.
    wait_seconds: float | None = None
    after: int | None = None  # wait for a change after this revision; if None, for a new ETag


async def read_key(service: Service, request: Request) -> Response:
    """Handle `GET` and `HEAD` for a key."""
    parsed = prepare_read(request)
    if parsed.wait_seconds is not None:
        async with service.authorizer.until_revoked(request):
            return await _wait_for_change(service, request, parsed, parsed.wait_seconds)
    query = Get(parsed.key, parsed.revision)
    found = await service.read_at_revision(query, parsed.how, ReadResult, request)
    return read_response(parsed, found)


def prepare_read(request: Request) -> Read:
    """Parse and authorize a read. Raises Refused."""
    parsed = parse_read(_key_of(request), request.query, request.headers)
    if request.identify is not None:
        request.must_be_allowed(ReadKey(parsed.key))
    return parsed


def parse_read(key: bytes, query: str, headers: Headers) -> Read:
    how = LINEARIZABLE
    given: dict[str, str] = {}
    if query:
        how, given = take.parse_read_query(query, _READ_PARAMETERS)
    parsed = Read(
        key,
        how,
        take.revision(given.get("revision")) if given else 0,
        prefers(JSON, BYTES, headers.getall(_ACCEPT, [])),
        parse_tags("If-Match", headers.getall(_IF_MATCH, [])),
        parse_tags("If-None-Match", headers.getall(_IF_NONE_MATCH, [])),
    )
    return _long_poll(parsed, given) if "after" in given or "wait" in given else parsed


def read_response(parsed: Read, reading: Reading[ReadResult]) -> Response:
    """Return the value or JSON item, or a 304, 404 or 412 response."""
    item = reading.found.item
    headers = read_headers(reading, JSON if parsed.as_json else BYTES)
    if item is None:
        kind = KEY_NOT_FOUND if parsed.if_match is None else CONDITION_FAILED
        return failed_read(headers, kind, "the key does not exist")
    tag = headers["ETag"] = etag(item.mod_revision, as_json=parsed.as_json)
    headers["X-RaftKV-Create-Revision"] = str(item.create_revision)
    headers["X-RaftKV-Mod-Revision"] = str(item.mod_revision)
    headers["X-RaftKV-Version"] = str(item.version)
    headers["X-RaftKV-Lease"] = lease_text(item.lease)
    if parsed.if_match is not None and not parsed.if_match.matches(tag):
        detail = f"the key is at revision {item.mod_revision}"
        if parsed.if_match.weak:
            detail += f"; {WEAK_TAG}"
        return failed_read(headers, CONDITION_FAILED, detail)
    if parsed.if_none_match is not None and parsed.if_none_match.matches_weakly(tag):
        del headers["Content-Type"]
        return Response(304, headers)
    return Response(200, headers, encode(item_body(item)) if parsed.as_json else item.value)


# ---- waiting for a change -------------------------------------------------------------------


def _long_poll(parsed: Read, given: Mapping[str, str]) -> Read:
    """Turn the read into a long poll."""
    after = None
    if "after" in given:
        after = take.number("after", given["after"], 0, 2**63 - 1, "2^63 - 1")
    if (after is None) == (parsed.if_none_match is None):
        detail = "a long poll needs either after=REVISION or the header If-None-Match"
        raise Refused(BAD_PARAMETER, detail)
    if parsed.revision:
        raise Refused(BAD_PARAMETER, "revision cannot be used in a long poll")
    wait_seconds = WAIT_SECONDS_DEFAULT
    if "wait" in given:
        maximum = WAIT_SECONDS_MAX
        wait_ms = take.duration_ms(
            "wait", given["wait"], most_seconds=maximum, most_text="10 minutes"
        )
        wait_seconds = wait_ms / 1000
    return replace(parsed, wait_seconds=wait_seconds, after=after)


async def _wait_for_change(
    service: Service, request: Request, parsed: Read, wait_seconds: float
) -> Response:
    """Return the key once it has changed, or 204 or 304 on timeout.

    The first read has the requested consistency. Later reads are local: any change that they find
    was committed after the first read, so they give the same guarantee.
    """
    hub = service.watches
    hub.check_capacity()
    loop = asyncio.get_running_loop()
    deadline = loop.time() + wait_seconds
    how = parsed.how
    while True:
        # Subscribe before reading, so that no change is lost in between.
        with hub.poll(parsed.key, parsed.key + b"\0", hub.store_revision) as change:
            reading = await service.read(LastChange(parsed.key), how, LastChanged, request)
            if how is not parsed.how and parsed.how.consistency is Consistency.LINEARIZABLE:
                reading = Reading(reading.found, Consistency.LINEARIZABLE)
            request.recheck()
            if _has_changed(parsed, reading):
                return _change_response(parsed, reading)
            unchanged = _unchanged_response(parsed, reading)
            del reading  # thousands of polls may wait, and each has read its own copy of the value
            await asyncio.wait((change,), timeout=max(0.0, deadline - loop.time()))
            if not change.done() or change.result() is None:  # None: the node cannot serve
                return unchanged
        how = parsed.how._replace(consistency=Consistency.LOCAL, min_revision=0)


def _unchanged_response(parsed: Read, reading: Reading[LastChanged]) -> Response:
    if parsed.if_none_match is not None:
        return _change_response(parsed, reading)  # 304
    headers = read_headers(reading)
    del headers["Content-Type"]
    return Response(204, headers)


def _has_changed(parsed: Read, reading: Reading[LastChanged]) -> bool:
    found = reading.found
    if parsed.after is None:
        tags = parsed.if_none_match
        assert tags is not None, "a long poll has a revision or a tag"
        if found.item is None:
            return True
        return not tags.matches_weakly(etag(found.item.mod_revision, as_json=parsed.as_json))
    if parsed.after > found.revision and reading.consistency is Consistency.LINEARIZABLE:
        detail = f"revision {parsed.after} is in the future: the store is at {found.revision}"
        raise Refused(p.FUTURE_REVISION, detail)
    if found.changed_at > parsed.after:
        return True
    # The key may have been deleted after that revision, and the deletion compacted.
    return found.item is None and not found.changed_at and parsed.after < found.compacted_revision


def _change_response(parsed: Read, reading: Reading[LastChanged]) -> Response:
    """Build the read response. A 404 reports the deletion's revision in X-RaftKV-Mod-Revision."""
    found = reading.found
    item = ReadResult(found.item, found.revision)
    response = read_response(
        parsed, Reading(item, reading.consistency, reading.is_stale, reading.age_seconds)
    )
    if found.item is None and found.changed_at:
        response.headers["X-RaftKV-Mod-Revision"] = str(found.changed_at)
    return response


# ---- writing --------------------------------------------------------------------------------


class Write(NamedTuple):
    """A parsed and authorized write that is waiting for its body."""

    request: Request
    command: KeyCommand  # without the body
    how: take.HowToWrite
    returns_previous: bool
    guards: Guards
    counter_ttl_ms: int  # of an increment, or 0

    @property
    def has_body(self) -> bool:
        """Whether the request body is the data to write."""
        return isinstance(self.command, Put | Append)

    @property
    def lease(self) -> int:
        """The existing lease to attach the key to, or 0."""
        return self.command.lease if isinstance(self.command, Put) else 0

    def complete(self, body: bytes) -> Command:
        """Return the command to propose. ``body`` is empty if the call has none."""
        command = self.command
        if isinstance(command, Put):
            command = msgspec.structs.replace(command, value=body)
        elif isinstance(command, Append):
            command = msgspec.structs.replace(command, suffix=body)
        wrapped: Fenceable = ReturnPrevious(command) if self.returns_previous else command
        if isinstance(command, Increment) and (ttl_ms := self.counter_ttl_ms):
            wrapped = counters.expiring(command, ttl_ms, returns_previous=self.returns_previous)
        return self.guards.wrap(wrapped, self.request, body)


async def write_key(service: Service, request: Request) -> Response:
    """Handle `PUT`, `DELETE` and `POST` for a key."""
    write = prepare_write(service, request)
    if write.lease:
        await service.authorizer.must_be_allowed_lease(request, write.lease, WriteLease)
    redirect(service, request, write.how)
    body = b""
    if write.has_body:
        request.timeout_seconds = write.how.timeout_seconds
        bytes_max = service.settings.value_bytes_max
        try:
            body = await request.read_body(bytes_max)
        except Refused as refused:
            if refused.problem.kind is p.TOO_LARGE:
                raise p.value_too_large("the value", write.command.key, bytes_max) from None
            raise
    elif request.method == "POST":
        await request.refuse_body()
    command = encode_command(write.complete(body))
    proposal = service.driver.write_request(
        command, write.how.timeout_seconds, request.authorize, request.left_seconds
    )
    return end_write(service, write, await service.driver.ask(proposal))


def prepare_write(service: Service, request: Request) -> Write:
    """Parse and authorize a write, except for its lease. Raises Refused."""
    key = _key_of(request)
    write = parse_write(request, key, service.settings.value_bytes_max)
    if request.identify is not None:
        also_read = [ReadKey(key)] * write.returns_previous
        request.must_be_allowed(
            *accesses_of_write(write.command), *also_read, *write.guards.accesses
        )
    return write


def parse_write(request: Request, key: bytes, value_bytes_max: int) -> Write:
    method, headers = request.method, request.headers
    condition = write_condition(headers.getall(_IF_MATCH, []), headers.getall(_IF_NONE_MATCH, []))
    given: dict[str, str] = {}
    if request.query or method == "POST":
        given = take.parse_query(request.query, _WRITE_PARAMETERS[method])
    command: KeyCommand
    counter_ttl_ms = 0
    if method == "DELETE":
        command = Delete(key, condition)
    elif method == "PUT":
        command = Put(key, b"", condition, *_lease_of(given))
    elif given.get("op") == "append":
        for name in ("by", "ttl"):
            if name in given:
                raise Refused(BAD_PARAMETER, f"{name} requires op=increment")
        command = Append(key, b"", value_bytes_max, condition)
    elif given.get("op") == "increment":
        command = Increment(key, _by(given.get("by", "1")), condition)
        _, counter_ttl_ms = _lease_of(given)
    else:
        raise Refused(BAD_PARAMETER, "POST to a key needs op=append or op=increment")
    return Write(
        request,
        command,
        take.how_to_write(given) if given else take.WRITE_DEFAULTS,
        take.flag("prev", given.get("prev")),
        parse_guards(headers),
        counter_ttl_ms,
    )


def _lease_of(given: Mapping[str, str]) -> tuple[int, int]:
    """Return the ``lease`` and ``ttl`` parameters, with 0 for a missing one."""
    if "lease" in given and "ttl" in given:
        raise Refused(BAD_PARAMETER, "lease and ttl cannot be combined")
    lease = take.lease("lease", given["lease"]) if "lease" in given else 0
    ttl_ms = take.duration_ms("ttl", given["ttl"]) if "ttl" in given else 0
    return lease, ttl_ms


def _by(text: str) -> int:
    number = int(text) if _INTEGER.fullmatch(text) else 2**63
    if not -(2**63) <= number < 2**63:
        raise Refused(BAD_PARAMETER, "by must be a 64-bit integer, such as 5 or -1")
    return number


def end_write(service: Service, write: Write, result: Outcome | Failure) -> Response:
    """Build the response from the node's result."""
    command = write.command
    if write.counter_ttl_ms and isinstance(command, Increment) and not isinstance(result, Failure):
        result = counters.outcome_of_expiring(command, result)
    try:
        done = service.done(result)
    except Refused as refused:
        problem = refused.problem
        if problem.mod_revision and _has_weak_tag(write.request.headers.getall(_IF_MATCH, [])):
            problem = replace(problem, detail=f"{problem.detail}; {WEAK_TAG}")
        elif problem.kind is p.TOO_LARGE and isinstance(command, Append):
            problem = p.append_too_large(problem, command.key)
        raise Refused.because(problem) from None
    return written_response(command.key, done, returns_previous=write.returns_previous)


def _has_weak_tag(if_match: Sequence[str]) -> bool:
    tags = parse_tags("If-Match", if_match)
    return tags is not None and bool(tags.weak)


def written_response(key: bytes, done: Done, *, returns_previous: bool = False) -> Response:
    """Return the response for a stored or deleted key."""
    outcome, prev = done.outcome, done.previous
    before = item_body(prev) if isinstance(prev, Item) else prev
    is_unavailable = returns_previous and done.lacks_values
    if isinstance(outcome, Deleted):
        deleted = DeletedBody(outcome.count, outcome.revision, before, is_unavailable)
        return done_response(done, deleted)
    assert isinstance(outcome, Written | Incremented)
    body = WrittenBody(*text_of(key), outcome.revision, outcome.version, before)
    body.values_unavailable = is_unavailable
    if isinstance(outcome, Incremented):
        body.value, body.value_encoding = str(outcome.value), "utf-8"
    status = 201 if outcome.version == 1 else 200
    return done_response(done, body, status, etag=etag(outcome.revision))


# ---- routes ---------------------------------------------------------------------------------

_CONDITIONS: Final = ("If-Match", "If-None-Match")
_ITEM_HEADERS: Final = (
    "ETag", "X-RaftKV-Create-Revision", "X-RaftKV-Mod-Revision", "X-RaftKV-Version",
    "X-RaftKV-Lease",
)  # fmt: skip


def _routes(path: str, summaries: Sequence[str]) -> tuple[Route, ...]:
    get, put, delete, post = summaries
    written = {200: {JSON: WrittenBody}, 201: {JSON: WrittenBody}}
    return (
        Route(
            "GET", path, CLIENT, read_key, get,
            # If JSON were listed, a generated client would ask for it, and return it as the value.
            {200: {BYTES: "binary"}, 204: {}, 304: {}},
            query=(*_READ_PARAMETERS, *take.READ_PARAMETERS),
            headers=_CONDITIONS,
            problems=(p.BAD_KEY, KEY_NOT_FOUND, CONDITION_FAILED, p.FUTURE_REVISION, p.COMPACTED),
            is_read=True,
            response_headers=_ITEM_HEADERS,
        ),
        Route(
            "PUT", path, CLIENT, write_key, put, written,
            query=_WRITE_PARAMETERS["PUT"],
            headers=(*_CONDITIONS, *GUARDS),
            body="binary",
            is_body_needed=False,
            problems=(p.BAD_KEY, CONDITION_FAILED, p.LEASE_NOT_FOUND, p.LEASE_FULL, p.QUOTA),
            is_write=True,
            response_headers=("ETag",),
        ),
        Route(
            "DELETE", path, CLIENT, write_key, delete, {200: {JSON: DeletedBody}},
            query=_WRITE_PARAMETERS["DELETE"],
            headers=(*_CONDITIONS, *GUARDS),
            problems=(p.BAD_KEY, CONDITION_FAILED),
            is_write=True,
        ),
        Route(
            "POST", path, CLIENT, write_key, post, written,
            query=_WRITE_PARAMETERS["POST"],
            headers=(*_CONDITIONS, *GUARDS),
            body="binary",
            is_body_needed=False,
            problems=(
                p.BAD_KEY, CONDITION_FAILED, p.NOT_A_COUNTER, p.COUNTER_OVERFLOW, p.TOO_LARGE,
                p.QUOTA,
            ),
            is_write=True,
            response_headers=("ETag",),
        ),
    )  # fmt: skip


ROUTES: Final = (
    *_routes(
        "/v1/kv/{key}",
        (
            "get the value of a key, or with `Accept: application/json` its `ItemBody`",
            "store the body as the value of a key",
            "delete a key",
            "append to a value, or increment a number",
        ),
    ),
    *_routes("/v1/k/{base64url}", ["the same as /v1/kv/{key}, with the key in base64url"] * 4),
)
