"""Turns the node's reply to a request into a result, or raises `Refused`."""

from typing import Final

import msgspec

from raftkv.kv.ranges import Range
from raftkv.node.events import Consistency, Found, Stale
from raftkv.node.messages import Failure
from raftkv.server.problems import Refused, problem_of

#: A query for reads that only need the store's revision.
EMPTY_RANGE: Final = Range(b"", b"")


class Reading[FoundT: Found](msgspec.Struct, frozen=True):
    """The result of a read. A bounded read that needed a read index counts as linearizable."""

    found: FoundT
    consistency: Consistency
    is_stale: bool = False
    age_seconds: float | None = None  # set for a stale result; None if unknown


def unless_failed[T](reply: T | Failure) -> T:
    """Return ``reply``, or raise Refused if it is a failure."""
    if isinstance(reply, Failure):
        raise Refused.because(problem_of(reply))
    return reply


def reading[FoundT: Found](
    reply: Found | Stale | Failure, requested: Consistency, kind: type[FoundT]
) -> Reading[FoundT]:
    """Interpret the node's reply to a read. Raise Refused if it failed."""
    if isinstance(reply, Failure):
        raise Refused.because(problem_of(reply))
    if isinstance(reply, Stale):
        assert isinstance(reply.found, kind)
        return Reading(reply.found, requested, is_stale=True, age_seconds=reply.age_seconds)
    assert isinstance(reply, kind)
    return Reading(
        reply, Consistency.LINEARIZABLE if requested is Consistency.BOUNDED else requested
    )
