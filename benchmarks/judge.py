"""Fast linearizability checks for benchmark histories. A run that fails them is discarded.

A history comes from one load generator, so it contains every write, each value identifies its
write, and all times use one clock. The checks are necessary conditions only, made in one pass;
`tests.linearizability` has the complete and slower checker.
"""

from collections.abc import Iterable, Sequence
from typing import Literal

import msgspec

_FAULTS_MAX = 5


class Operation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One request with its timing and outcome.

    ``number`` identifies the write that a put made or a get saw (-1 if none). ``revision`` is the
    key's revision after the operation, or 0. ``outcome`` is "unknown" if there was no definite
    response.
    """

    kind: Literal["put", "get"]
    key: int
    number: int
    start: float
    end: float
    revision: int
    outcome: Literal["done", "refused", "unknown"]


def violations(history: Sequence[Operation]) -> list[str]:
    """Return all violations of linearizability or revision order."""
    done = [each for each in history if each.outcome == "done"]
    writes = [each for each in done if each.kind == "put"]
    faults = [*_doubled(writes), *_out_of_order(writes)]
    by_key: dict[int, list[Operation]] = {}
    for each in done:
        by_key.setdefault(each.key, []).append(each)
    started = {each.number: each for each in history if each.kind == "put"}
    for of_key in by_key.values():
        faults += _stale(of_key)
        faults += _phantom_reads(of_key, started)
    return faults[:_FAULTS_MAX]


def _doubled(writes: Sequence[Operation]) -> Iterable[str]:
    seen: dict[int, int] = {}
    for write in writes:
        if write.revision <= 0:
            yield f"write {write.number} was acknowledged without a revision"
        elif write.revision in seen:
            yield f"writes {seen[write.revision]} and {write.number} both got {write.revision}"
        seen[write.revision] = write.number


def _with_floor(operations: Sequence[Operation]) -> Iterable[tuple[Operation, int]]:
    """Pair each operation, by start time, with the highest revision completed before it."""
    ended = sorted(operations, key=lambda each: each.end)
    newest, place = 0, 0
    for each in sorted(operations, key=lambda each: each.start):
        while place < len(ended) and ended[place].end < each.start:
            newest = max(newest, ended[place].revision)
            place += 1
        yield each, newest


def _out_of_order(writes: Sequence[Operation]) -> Iterable[str]:
    """Check that revisions increase in real time, across all keys."""
    for write, newest in _with_floor(writes):
        if 0 < write.revision <= newest:
            yield f"write {write.number} started after revision {newest} and got {write.revision}"


def _stale(of_key: Sequence[Operation]) -> Iterable[str]:
    """Check that each read is at least as new as anything completed before it started."""
    for each, newest in _with_floor(of_key):
        if each.kind == "get" and each.revision < newest:
            yield f"a read of key {each.key} saw {each.revision} after {newest}"


def _phantom_reads(of_key: Sequence[Operation], started: dict[int, Operation]) -> Iterable[str]:
    """Check that each read saw an already started write of its key, at that write's revision."""
    for read in of_key:
        if read.kind != "get" or read.number < 0:
            continue
        write = started.get(read.number)
        if write is None or write.key != read.key or write.start > read.end:
            yield f"a read of key {read.key} saw {read.number}, which was never written"
        elif write.outcome == "refused":
            yield f"a read of key {read.key} saw {read.number}, which was refused"
        elif write.outcome == "done" and write.revision != read.revision:
            yield (
                f"a read of key {read.key} saw write {read.number} at {read.revision}, "
                f"which was acknowledged at {write.revision}"
            )
