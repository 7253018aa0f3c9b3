"""Following changes: `/v1/watch`, as Server-Sent Events.

A watch that cannot begin is refused with a status, but for browsers: see `refused`.
"""

import asyncio
import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from multidict import istr

from raftkv.kv.changes import LastChange, LastChanged
from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.node.events import Consistency
from raftkv.server.api import problems as p
from raftkv.server.api.problems import BAD_HEADER, BAD_KEY, BAD_PARAMETER, ApiProblem, Refused
from raftkv.server.api.service import HowToRead, Service
from raftkv.server.api.watches import LiveConnection, Stream, Wanted
from raftkv.server.auth.access import NODE, ReadKey, ReadRange
from raftkv.server.http import parameters as take
from raftkv.server.http.accept import weight_of
from raftkv.server.http.calls import (
    CLIENT,
    EVENTS,
    JSON,
    PROBLEM,
    REVISION,
    Headers,
    Request,
    Response,
    Route,
)
from raftkv.server.http.events import encoder_of

# Before a stream without a watch ends: some clients come back at once, whatever they are told.
_PAUSE_SECONDS: Final = 1.0

_LAST_EVENT_ID: Final = istr("Last-Event-ID")
_PATH: Final = "/v1/watch"
_PARAMETERS: Final = ("prefix", "key", "from", "prev", "timeout")
_BYTES: Final = frozenset({"prefix", "key"})  # of any value
_EVENT_ID: Final = re.compile(r"([0-9a-f]{16}):([0-9]{1,19})")
_REVISION_MAX: Final = 2**63 - 1


# ---- what is asked --------------------------------------------------------------------------


class Place(NamedTuple):
    """Where a watch begins: after this revision."""

    revision: int
    epoch: str | None  # of the cluster that the revision belongs to; None: not said


@dataclass(frozen=True, slots=True)
class Watch:
    """Tell what changes."""

    wanted: Wanted
    after: Place | None  # None: begin now
    timeout_seconds: float  # for finding out what now is

    @property
    def access(self) -> ReadKey | ReadRange:
        """What the client must be allowed to see."""
        return ReadRange(*self.wanted.bounds) if self.wanted.is_prefix else ReadKey(self.wanted.key)


def parse_watch(query: str, headers: Headers) -> Watch:
    """What is asked. What Last-Event-ID says is newer than what ``from`` said once."""
    given = take.parse_query_bytes(query, _PARAMETERS)
    text = {
        name: take.query_text(name, value) for name, value in given.items() if name not in _BYTES
    }
    with_previous = take.flag("prev", text.get("prev"))
    wanted = Wanted(*_keys(given), with_previous)
    after = None
    if (last := headers.get(_LAST_EVENT_ID)) is not None and last:
        after = _place(last)
        if after is None or after.epoch is None:
            raise Refused(BAD_HEADER, "Last-Event-ID is the id of an event: EPOCH:REVISION")
    elif (begin := text.get("from")) is not None:
        after = _place(begin)
        if after is None:
            raise Refused(BAD_PARAMETER, "from is a revision, or the id of an event")
    return Watch(wanted, after, take.timeout(text.get("timeout")))


def _keys(given: Mapping[str, bytes]) -> tuple[bytes, bool]:
    """The key or prefix, and whether it is a prefix."""
    if ("key" in given) == ("prefix" in given):
        raise Refused(BAD_PARAMETER, "a watch has a key or a prefix; an empty prefix means all")
    if "prefix" in given:
        return given["prefix"], True
    key = given["key"]
    if not 1 <= len(key) <= KEY_BYTES_MAX:
        raise Refused(BAD_KEY, f"a key has 1 to {KEY_BYTES_MAX} bytes, not {len(key)}")
    return key, False


def _place(text: str) -> Place | None:
    if (match := _EVENT_ID.fullmatch(text)) is not None:
        epoch, number = match[1], match[2]
    elif text.isascii() and text.isdigit() and len(text) <= 19:
        epoch, number = None, text
    else:
        return None
    revision = int(number)
    return Place(revision, epoch) if revision <= _REVISION_MAX else None


# ---- beginning ------------------------------------------------------------------------------


async def watch(service: Service, request: Request) -> Response:
    """`GET` and `HEAD` of a watch."""
    asked = parse_watch(request.query, request.headers)
    request.must_be_allowed(asked.access)
    service.watches.check_room()
    cluster_id = service.driver.status().cluster_id
    if cluster_id is None:
        raise Refused(p.UNINITIALISED, "this node is in no cluster yet")
    encoder, after = encoder_of(cluster_id), asked.after
    if after is not None and after.epoch not in (None, encoder.epoch):
        detail = "the store was restored, or this is another cluster: read afresh, then watch"
        raise Refused(p.EPOCH_CHANGED, detail)
    wanted = asked.wanted._replace(encoder=encoder)
    first = await service.start_watch(
        wanted, None if after is None else after.revision, asked.timeout_seconds, request
    )
    request.recheck()
    start = first.revision if after is None else after.revision
    if request.method == "HEAD":
        return Response(200, _headers(start))

    async def tell(connection: LiveConnection) -> None:
        await service.watches.serve(Stream(wanted, start, connection, request.recheck), first)

    return Response(200, _headers(start), live=tell)


def _headers(revision: int) -> dict[str, str]:
    return {
        "Content-Type": EVENTS,
        "Cache-Control": "no-store, no-transform",
        "X-Accel-Buffering": "no",  # nginx would hold events back
        REVISION: str(revision),
    }


# ---- for browsers ---------------------------------------------------------------------------


async def refused(service: Service, request: Request, problem: ApiProblem) -> Response | None:
    """The answer to a browser's EventSource whose request failed; None: it is none, or must end.

    It comes back by itself after the end of a stream, and never again after another status than
    200. It takes events and nothing else; a client that also accepts problems gets them.
    """
    if request.target.partition("?")[0] != _PATH:
        return None
    accept = request.headers.getall("Accept", [])
    if not weight_of(EVENTS, accept) or weight_of(PROBLEM, accept) or weight_of(JSON, accept):
        return None
    try:
        words = await _as_events(service, problem)
    except Refused as other:  # it had to ask the node, which cannot answer now
        words = await _as_events(service, other.problem)
    if words is None:
        return None
    live = None if request.method == "HEAD" else partial(_say, words)
    return Response(200, _headers(service.revision), live=live)


async def _as_events(service: Service, problem: ApiProblem) -> bytes | None:
    """What a stream says in place of ``problem``; None: coming back would not help."""
    kind = problem.kind
    if kind.retryable:
        # Not all at the same time, and rarely while there are too many.
        retry_ms = (1000 + secrets.randbelow(1000)) * (5 if kind is p.OVERLOADED else 1)
        return f": {' '.join(problem.detail.split())}\nretry: {retry_ms}\n\n".encode()
    cluster_id, position = service.driver.status().cluster_id, service.revision
    if kind not in (p.COMPACTED, p.EPOCH_CHANGED) or cluster_id is None:
        return None
    encoder = encoder_of(cluster_id)
    here = HowToRead(Consistency.LOCAL)
    oldest = (
        await service.read(LastChange(b"\0"), here, LastChanged, NODE)
    ).found.compacted_revision
    # The id of another epoch comes first: by that the client library knows what has happened.
    first = encoder.progress(position) if kind is p.EPOCH_CHANGED else b""
    return first + encoder.compacted(oldest, position)


async def _say(words: bytes, connection: LiveConnection) -> None:
    """A stream of nothing but ``words``."""
    await connection.write(words)
    await asyncio.sleep(_PAUSE_SECONDS)


# ---- routes ---------------------------------------------------------------------------------

ROUTES: Final = (
    Route(
        "GET",
        _PATH,
        CLIENT,
        watch,
        "changes as they happen, as Server-Sent Events",
        {200: {EVENTS: "text"}},
        query=_PARAMETERS,
        headers=("Last-Event-ID",),
        problems=(
            BAD_KEY,
            p.FUTURE_REVISION,
            p.COMPACTED,
            p.EPOCH_CHANGED,
            p.DEADLINE,
            p.NO_LEADER,
            p.UNINITIALISED,
            p.STOPPING,
        ),
    ),
)
