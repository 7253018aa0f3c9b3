"""The sequential specification: one key as an atomic register with revisions.

`apply` defines the API's writes and reads on one key. Both checkers and the tests' brute-force
checker use it, so they can disagree only about the search.

A write whose response was lost has an unknown revision. The state after it carries
`UNKNOWN_REVISION` until a later response reveals the key's mod revision.
"""

from typing import Final, NamedTuple

from tests.linearizability.history import Certainty, Operation, OpKind

UNKNOWN_REVISION: Final = -1


class State(NamedTuple):
    """A key's value and mod revision, which are None and 0 if the key does not exist."""

    value: str | None
    mod_revision: int


ABSENT: Final = State(None, 0)


def apply(state: State, operation: Operation) -> State | None:
    """Return the state after ``operation``, or None if its result contradicts ``state``.

    An operation with an unknown outcome has no result to contradict, and is assumed to take effect.
    """
    if operation.certainty is Certainty.KNOWN:
        known = _learn(state, operation)
        return None if known is None else _effect(known, operation)
    return _effect(state, operation)


def _learn(state: State, operation: Operation) -> State | None:
    """Return ``state`` with the revision that the result reveals, or None on a contradiction."""
    exists = state.value is not None
    if operation.existed is not None and operation.existed != exists:
        return None
    if operation.kind is OpKind.GET and operation.value != state.value:
        return None
    if operation.mod_revision not in (None, state.mod_revision):
        if state.mod_revision != UNKNOWN_REVISION or operation.mod_revision == 0:
            return None
        state = State(state.value, operation.mod_revision)
    if operation.kind is OpKind.CAS:
        matches = may_match(state, operation.expected_revision)
        is_certain = state.mod_revision != UNKNOWN_REVISION or not matches
        if matches != operation.succeeded and is_certain:
            return None
    return state


def _effect(state: State, operation: Operation) -> State:
    revision = UNKNOWN_REVISION if operation.revision is None else operation.revision
    match operation.kind:
        case OpKind.PUT:
            return State(operation.argument, revision)
        case OpKind.APPEND:
            return State((state.value or "") + operation.argument, revision)
        case OpKind.DELETE:
            return ABSENT
        case OpKind.CAS:
            if not operation.succeeded or not may_match(state, operation.expected_revision):
                return state
            return State(operation.argument, revision)
        case OpKind.GET:
            return state


def may_match(state: State, expected_revision: int) -> bool:
    """Whether a precondition on the mod revision can hold in ``state``."""
    if state.mod_revision == UNKNOWN_REVISION:
        return expected_revision != 0
    return state.mod_revision == expected_revision
