"""The result of evaluating a condition."""

from msgspec import Struct

from raftkv_operator.model.status import ConditionStatus, ConditionType


class Verdict(Struct, frozen=True):
    """A condition without its transition time and generation."""

    type: ConditionType
    status: ConditionStatus
    reason: str  # a `Reason`, or a node's problem code
    message: str


def true(kind: ConditionType, reason: str, message: str) -> Verdict:
    return Verdict(kind, ConditionStatus.TRUE, reason, message)


def false(kind: ConditionType, reason: str, message: str) -> Verdict:
    return Verdict(kind, ConditionStatus.FALSE, reason, message)
