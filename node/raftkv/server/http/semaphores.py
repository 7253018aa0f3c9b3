"""Semaphores: `/v1/semaphores`. A permit is a lock, which `/v1/locks` renews and releases."""

import secrets
from typing import Annotated, Final

import msgspec

from raftkv.kv.engine import KEY_BYTES_MAX, end_of_prefix
from raftkv.kv.semaphores import LIMIT_MAX, prefix_of, queue_of
from raftkv.node.events import PermitRequest, TurnHasCome
from raftkv.server import problems as p
from raftkv.server.api.service import Service
from raftkv.server.api.settings import CLIENT
from raftkv.server.auth.access import WriteRange
from raftkv.server.http import parameters as take
from raftkv.server.http.bodies import JSON_BODY_BYTES_MAX, decode_body
from raftkv.server.http.guards import refuse_guards
from raftkv.server.http.locks import AcquireBody, HeldLock, held_response, parse_acquire
from raftkv.server.http.responses import json_response, redirect
from raftkv.server.problems import Refused
from raftkv.server.web.calls import JSON, Request, Response, Route

_NAME_BYTES_MAX: Final = KEY_BYTES_MAX - len(queue_of(prefix_of(b"")))


class PermitBody(AcquireBody, kw_only=True):
    """The body of `POST /v1/semaphores/{name}`.

    With ``confirm``, which needs an ``owner``, a request that has had to wait ends with 202 when
    its turn comes. Repeat it within 2 s to get the permit.
    """

    limit: Annotated[int, msgspec.Meta(ge=1, le=LIMIT_MAX)]
    confirm: bool = False


class AskAgain(msgspec.Struct):
    """No permit is held yet. Repeat the request."""

    revision: int


async def take_permit(service: Service, request: Request) -> Response:
    """Take one of a semaphore's permits, optionally waiting in its queue."""
    name = take.key_of_path(request.name)
    if len(name) > _NAME_BYTES_MAX:
        raise Refused(p.BAD_KEY, f"the name of a semaphore has at most {_NAME_BYTES_MAX} bytes")
    prefix = prefix_of(name)
    how, _ = take.parse_write_query(request.query)
    refuse_guards(request.headers)
    request.must_be_allowed(WriteRange(prefix, end_of_prefix(prefix)))
    redirect(service, request, how)
    body = decode_body(await request.read_body(JSON_BODY_BYTES_MAX), PermitBody)
    if body.confirm and body.owner is None:
        raise Refused(p.BAD_BODY, "confirm requires an owner, which identifies the next request")
    owner, ttl_ms, wait_ms = parse_acquire(body, secrets.token_hex(16).encode("ascii"))
    driver = service.driver
    asked = PermitRequest(
        driver.next_id(),
        prefix,
        body.limit,
        owner,
        ttl_ms,
        wait_deadline=driver.deadline(wait_ms / 1000) if wait_ms else 0.0,
        timeout_seconds=how.timeout_seconds,
        confirms=body.confirm,
        authorize=request.authorize,
    )
    result = await service.take_permit(asked, request)
    if isinstance(result, TurnHasCome):
        return json_response(AskAgain(result.revision), result.revision)._replace(status=202)
    return held_response(*result, owner)


ROUTES: Final = (
    Route(
        "POST",
        "/v1/semaphores/{name}",
        CLIENT,
        take_permit,
        "take a permit of a semaphore, optionally waiting for it",
        {200: {JSON: HeldLock}, 202: {JSON: AskAgain}},
        query=take.WRITE_PARAMETERS,
        body=PermitBody,
        example={"limit": 3, "ttl": "30s", "wait": "10s"},
        problems=(p.BAD_KEY, p.LOCK_HELD, p.QUOTA),
        is_write=True,
    ),
)
