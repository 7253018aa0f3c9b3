"""Checks a history's order against its revisions, across all keys, in O(n log n).

Every write returns its revision, and every read returns the store revision it was served at. The
order that the system claims can therefore be compared with what clients saw, without a search:

1. Real time: if A returned before B was called, A's revision is at most B's, and lower if B is a
   write. The same holds for the mod revisions of each key.
2. No two writes have the same revision.
3. A read's (mod revision, value) comes from the write with that revision. If no acknowledged write
   has that revision, it comes from a write with an unknown outcome, and always from the same one.
4. A read served at revision R shows the newest acknowledged write at or below R.

Unlike `checker`, this module relies on all revisions, so it also finds ordering errors across keys
and reused revisions. It checks only known outcomes; an unknown write counts once a read shows it.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence

from tests.linearizability.checker import Violation, group_by_key, window_around
from tests.linearizability.history import Certainty, Operation, OpKind

_RULE = "revisions disagree"


def find_revision_violation(history: Iterable[Operation]) -> Violation | None:
    """Return the first contradiction between revisions and what clients saw, or None."""
    by_key = group_by_key(history)
    everything = sorted(
        (operation for operations in by_key.values() for operation in operations),
        key=lambda operation: operation.call_ns,
    )
    violation = _find_repeated_revision(everything) or _find_disorder(
        everything, lambda operation: operation.revision, "the store revision went backwards"
    )
    if violation is not None:
        return violation
    for _, operations in sorted(by_key.items()):
        violation = (
            _find_disorder(operations, _shown_mod_revision, "the key's mod revision went backwards")
            or _KeyWitness(operations).find()
        )
        if violation is not None:
            return violation
    return None


def _violation(reason: str, culprits: Sequence[Operation], of: Sequence[Operation]) -> Violation:
    centre = culprits[-1]
    same_key = [operation for operation in of if operation.key == centre.key]
    return Violation(_RULE, centre.key, reason, tuple(culprits), window_around(same_key, centre))


def _shown_mod_revision(operation: Operation) -> int | None:
    """Return the key's mod revision just after the operation, according to its result."""
    if operation.kind is not OpKind.DELETE and operation.is_effective_write:
        return operation.revision
    return operation.mod_revision or None


def _find_disorder(
    operations: Sequence[Operation], revision_of: Callable[[Operation], int | None], reason: str
) -> Violation | None:
    """Check that revisions follow real time. ``operations`` must be in call order."""
    returned = sorted(
        (operation for operation in operations if operation.return_ns is not None),
        key=lambda operation: operation.return_ns or 0,
    )
    highest: Operation | None = None  # among those that returned before the current call
    highest_revision = 0
    place = 0
    for operation in operations:
        revision = revision_of(operation)
        if revision is None:
            continue
        while place < len(returned) and (returned[place].return_ns or 0) < operation.call_ns:
            earlier_revision = revision_of(returned[place])
            if earlier_revision is not None and earlier_revision > highest_revision:
                highest, highest_revision = returned[place], earlier_revision
            place += 1
        too_low = highest_revision - (0 if operation.is_effective_write else 1)
        if highest is not None and revision <= too_low:
            return _violation(reason, (highest, operation), operations)
    return None


def _find_repeated_revision(operations: Sequence[Operation]) -> Violation | None:
    """Check that no two writes have the same revision."""
    taken: dict[int, Operation] = {}
    for operation in operations:
        if operation.is_effective_write and operation.revision is not None:
            first = taken.setdefault(operation.revision, operation)
            if first is not operation:
                return _violation("two writes took one revision", (first, operation), operations)
    return None


class _KeyWitness:
    """Checks that each read of one key shows the newest write."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self._operations = operations
        writes = {
            operation.revision: operation
            for operation in operations
            if operation.is_effective_write and operation.revision is not None
        }
        self._write_at = writes
        self._revisions = sorted(writes)
        self._unknown = [
            operation for operation in operations if operation.certainty is Certainty.UNKNOWN
        ]
        # What reads returned for revisions that belong to no acknowledged write.
        self._shown: dict[int, Operation] = {}
        self._author: dict[int, int] = {}  # maps an unknown write's id to its revision

    def find(self) -> Violation | None:
        for operation in self._operations:
            if operation.kind is OpKind.GET:
                reason = self._contradiction(operation)
                if reason is not None:
                    return _violation(*reason, self._operations)
        return None

    def _contradiction(self, read: Operation) -> tuple[str, tuple[Operation, ...]] | None:
        if read.value is not None and read.mod_revision is not None:
            origin = self._origin_contradiction(read, read.value, read.mod_revision)
            if origin is not None:
                return origin
        if read.revision is None:
            return None
        place = bisect_right(self._revisions, read.revision)
        newest = self._write_at[self._revisions[place - 1]] if place else None
        if read.value is None:
            return self._absence_contradiction(read, newest)
        if newest is not None and (newest.revision or 0) > (read.mod_revision or 0):
            return "a read does not show the newest write at its revision", (newest, read)
        return None

    def _origin_contradiction(
        self, read: Operation, value: str, revision: int
    ) -> tuple[str, tuple[Operation, ...]] | None:
        """Check that exactly one write produced the value that the read returned."""
        if read.revision is not None and revision > read.revision:
            return "a read shows a revision above the one it was served at", (read,)
        write = self._write_at.get(revision)
        if write is not None:
            if not _can_leave(write, value):
                return "the write of this revision stored another value", (write, read)
            return None
        earlier = self._shown.setdefault(revision, read)
        if earlier.value != value:
            return "two reads show different values of one revision", (earlier, read)
        authors = [
            write
            for write in self._unknown
            if _can_leave(write, value) and write.call_ns < (read.return_ns or write.call_ns)
        ]
        if not authors:
            return "no write stored this value at this revision", (read,)
        if len(authors) == 1 and self._author.setdefault(id(authors[0]), revision) != revision:
            return "one write took effect at two revisions", (authors[0], read)
        return None

    def _absence_contradiction(
        self, read: Operation, newest: Operation | None
    ) -> tuple[str, tuple[Operation, ...]] | None:
        """Check that a key that was not found had no value at the read's revision."""
        if newest is None or newest.kind is OpKind.DELETE:
            return None
        may_be_deleted = any(
            write.kind is OpKind.DELETE and write.call_ns < (read.return_ns or write.call_ns)
            for write in self._unknown
        )
        return None if may_be_deleted else ("an acknowledged write is gone", (newest, read))


def _can_leave(write: Operation, value: str) -> bool:
    """Return whether the key can have ``value`` right after ``write``."""
    if write.kind is OpKind.APPEND:
        return value.endswith(write.argument)
    return write.kind is not OpKind.DELETE and value == write.argument
