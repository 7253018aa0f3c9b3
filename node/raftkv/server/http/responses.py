"""Builds the responses of the HTTP API.

Response headers hold only numbers, tags and constants. Client input is never echoed in a header.
"""

from typing import Any, Final

import msgspec

from raftkv.node.events import Consistency
from raftkv.server.api.replies import Reading
from raftkv.server.api.service import Done, Service
from raftkv.server.http.parameters import HowToWrite
from raftkv.server.problems import (
    UNAUTHENTICATED,
    ApiProblem,
    Kind,
)
from raftkv.server.web.calls import JSON, PROBLEM, Request, Response

EPOCH: Final = "X-RaftKV-Epoch"
REVISION: Final = "X-RaftKV-Revision"
REPLAYED: Final = "Idempotency-Replayed"

encode: Final = msgspec.json.Encoder().encode


class Redirected(Exception):  # noqa: N818 a response, not a server fault
    """Aborts a request with ``response``, a redirect to another node."""

    def __init__(self, location: str, revision: int) -> None:
        super().__init__(location)
        headers = {"Content-Type": JSON, "Location": location, REVISION: str(revision)}
        self.response = Response(307, headers)


def redirect(service: Service, request: Request, how: HowToWrite) -> None:
    """Redirect to the leader, if the client asked for that and this node is not the leader."""
    if not how.may_redirect:
        return
    status = service.driver.view.status()
    if status.leader is not None and status.leader != status.member_id:
        for member in service.cluster_for(request).members:
            if member.id == status.leader:
                raise Redirected(member.client_url + request.target, status.revision)


def json_response(body: object, revision: int | None = None) -> Response:
    """Return a 200 response with ``body`` encoded as JSON."""
    headers = {"Content-Type": JSON}
    if revision is not None:
        headers[REVISION] = str(revision)
    return Response(200, headers, encode(body))


def done_response(
    done: Done, body: object, status: int = 200, *, etag: str | None = None
) -> Response:
    """Return the response to an applied command."""
    headers = {"Content-Type": JSON}
    if etag is not None:
        headers["ETag"] = etag
    headers[REVISION] = str(done.revision)
    if done.is_replay:
        headers[REPLAYED] = "true"
    return Response(status, headers, encode(body))


def found_response(reading: Reading[Any], body: object) -> Response:
    """Return a 200 response with the result of a read."""
    return Response(200, read_headers(reading), encode(body))


def not_found(reading: Reading[Any], kind: Kind, detail: str) -> Response:
    """Return the error response for a read that found nothing."""
    return failed_read(read_headers(reading), kind, detail)


def failed_read(headers: dict[str, str], kind: Kind, detail: str) -> Response:
    """Return an error response that keeps the ``headers`` of the read."""
    headers["Content-Type"] = PROBLEM
    return Response(kind.status, headers, _problem_body(ApiProblem(kind, detail)))


def read_headers(reading: Reading[Any], media_type: str = JSON) -> dict[str, str]:
    """Return the headers that describe a read."""
    headers = {
        "Content-Type": media_type,
        # A value opened in a browser must not run as a page of this origin.
        "Content-Security-Policy": "sandbox",
        "Vary": "Accept",
        "X-RaftKV-Consistency": _CONSISTENCIES[reading.consistency],
        REVISION: str(reading.found.revision),
    }
    if reading.is_stale:
        age = reading.age_seconds
        headers["X-RaftKV-Age-Seconds"] = "unknown" if age is None else f"{age:.3f}"
    return headers


_CONSISTENCIES: Final = {each: each.name.lower() for each in Consistency}


class ProblemBody(msgspec.Struct):
    """The fields of every error. Some errors add more (`ApiProblem.fields`)."""

    type: str
    title: str
    status: int
    detail: str
    code: str
    retryable: bool
    outcome: str


def problem_response(problem: ApiProblem, revision: int | None) -> Response:
    """Return an error response. ``revision`` is used if the problem has none of its own."""
    headers = {"Content-Type": PROBLEM}
    kind = problem.kind
    if problem.mod_revision:
        headers["ETag"] = f'"{problem.mod_revision}"'
    if problem.allowed_methods:
        headers["Allow"] = problem.allowed_methods
    if kind is UNAUTHENTICATED:
        headers["WWW-Authenticate"] = "Bearer"
    revision = revision if problem.revision is None else problem.revision
    if revision is not None:
        headers[REVISION] = str(revision)
    if kind.retry_after_seconds is not None:
        headers["Retry-After"] = str(kind.retry_after_seconds)
    if problem.is_replay:
        headers[REPLAYED] = "true"
    return Response(kind.status, headers, _problem_body(problem))


def _problem_body(problem: ApiProblem) -> bytes:
    kind = problem.kind
    body = ProblemBody(
        f"urn:raftkv:problem:{kind.code}",
        kind.title,
        kind.status,
        problem.detail,
        kind.code,
        kind.retryable,
        kind.outcome,
    )
    return encode(msgspec.structs.asdict(body) | dict(problem.fields) if problem.fields else body)
