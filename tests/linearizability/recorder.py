"""Sends one HTTP request and records it as an operation, with its times and result.

It never sends a request twice, and claims no more than it knows. A failed connection or a
``not_committed`` response means no effect. Any other failure is unknown.
"""

from collections.abc import Mapping
from time import monotonic_ns
from urllib.parse import quote

import aiohttp
import msgspec

from tests.linearizability.history import Certainty, Operation, OpKind

_METHODS = {
    OpKind.PUT: "PUT",
    OpKind.GET: "GET",
    OpKind.DELETE: "DELETE",
    OpKind.APPEND: "POST",
    OpKind.CAS: "PUT",
}


class UnexpectedResponseError(AssertionError):
    """A response that the API does not allow for this request."""


class _Problem(msgspec.Struct):
    code: str
    outcome: str


class _Deleted(msgspec.Struct):
    deleted: int


def recording_session(timeout_seconds: float) -> aiohttp.ClientSession:
    """Return a session for `attempt` that times out after ``timeout_seconds``.

    aiohttp silently resends a PUT or DELETE if a pooled connection turns out to be broken, which
    would be an effect missing from the history. There is no public option to disable that, so this
    uses the one that aiohttp's own test client does.
    """
    session = aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0),
        timeout=aiohttp.ClientTimeout(total=timeout_seconds),
    )
    session._retry_connection = False
    return session


async def attempt(
    session: aiohttp.ClientSession, url: str, asked: Operation, *, consistency: str | None = None
) -> Operation:
    """Send ``asked`` to the node at ``url`` once, and return it with its times and result.

    ``consistency`` applies to reads, and defaults to linearizable. Raise UnexpectedResponseError
    for a response that no correct node gives.
    """
    target = f"{url}/v1/kv/{quote(asked.key)}"
    if asked.kind is OpKind.APPEND:
        target += "?op=append"
    if asked.kind is OpKind.GET and consistency is not None:
        target += f"?consistency={consistency}"
    headers = {}
    if asked.kind is OpKind.CAS and asked.expected_revision:
        headers["If-Match"] = f'"{asked.expected_revision}"'
    elif asked.kind is OpKind.CAS:
        headers["If-None-Match"] = "*"
    asked = msgspec.structs.replace(asked, call_ns=monotonic_ns())
    try:
        async with session.request(
            _METHODS[asked.kind], target, data=asked.argument.encode("latin-1"), headers=headers
        ) as response:
            body = await response.read()
    except aiohttp.ClientConnectorError:
        return msgspec.structs.replace(asked, certainty=Certainty.NOT_COMMITTED)
    except aiohttp.ClientError, TimeoutError, OSError:
        return msgspec.structs.replace(asked, certainty=Certainty.UNKNOWN)
    return_ns = monotonic_ns()
    if response.status in (408, 429, 503, 504):
        problem = msgspec.json.decode(body, type=_Problem)
        certainty = Certainty(problem.outcome)
        return msgspec.structs.replace(asked, certainty=certainty)
    answer = _read_answer(asked, response.status, response.headers, body)
    return msgspec.structs.replace(asked, return_ns=return_ns, **answer)


def _read_answer(
    asked: Operation, status: int, headers: Mapping[str, str], body: bytes
) -> dict[str, object]:
    """Convert a response to fields of the operation."""
    said: dict[str, object] = {"revision": int(headers.get("X-RaftKV-Revision", "0"))}
    match asked.kind, status:
        case OpKind.GET, 200:
            mod_revision = int(headers["X-RaftKV-Mod-Revision"])
            value = body.decode("latin-1")
            return {**said, "existed": True, "value": value, "mod_revision": mod_revision}
        case OpKind.GET, 404:
            return {**said, "existed": False, "mod_revision": 0}
        case OpKind.DELETE, 200:
            return {**said, "existed": msgspec.json.decode(body, type=_Deleted).deleted == 1}
        case ((OpKind.PUT | OpKind.APPEND | OpKind.CAS), 200 | 201):
            return {**said, "existed": status == 200}
        case OpKind.CAS, 412:
            current = headers.get("ETag", '"0"')
            return {**said, "succeeded": False, "mod_revision": int(current.strip('"'))}
        case _:
            raise UnexpectedResponseError(f"{asked.kind} was answered {status}: {body[:200]!r}")
