"""Transactions: comparisons on several keys, followed by an atomic list of operations.

The operations are those of `raftkv.kv.keys`, run in order after a savepoint. Each sees the effects
of the previous ones. Their changes share one revision and differ in their sub-revision. A key may
be changed more than once: the last change wins, and its history and version count all of them.
"""

import operator
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from raftkv.kv.commands import (
    Compare,
    Comparison,
    DeleteRange,
    EtcdCompare,
    ReadKey,
    Target,
    Txn,
    TxnOp,
)
from raftkv.kv.keys import KeyOutcome, delete_range, do_key_command
from raftkv.kv.outcomes import (
    ConditionFailed,
    Got,
    OpOutcome,
    TooLarge,
    TooManyKeys,
    TxnDone,
    TxnFailed,
    TxnReason,
)
from raftkv.kv.records import Current
from raftkv.kv.slice import Slice, Steps

_FIELDS: Final = {target: target.name.lower() for target in Target}  # of `Current`
_OPERATORS: Final[dict[Comparison, Callable[..., bool]]] = {
    Comparison.EQUAL: operator.eq,
    Comparison.NOT_EQUAL: operator.ne,
    Comparison.LESS: operator.lt,
    Comparison.GREATER: operator.gt,
}


def transact(slice_: Slice, txn: Txn) -> Steps[TxnDone | TxnFailed]:
    """Run the branch of ``txn`` that its comparisons select.

    If any operation fails, including on its own condition, the whole transaction is rolled back.
    """
    succeeded = all(is_met(slice_, slice_.look_up(each.key), each) for each in txn.compares)
    results: list[OpOutcome] = []
    gathered_bytes = 0
    slice_.set_savepoint()
    for number, op in enumerate(txn.success if succeeded else txn.failure):
        outcome = yield from _do(slice_, op, txn.keys_max)
        if isinstance(outcome, Got):
            if outcome.item is not None:
                gathered_bytes += len(outcome.item.key) + len(outcome.item.value)
            if gathered_bytes > txn.result_bytes_max:
                outcome = TooLarge(slice_.revision, gathered_bytes)
        elif slice_.command_level.has_key_limits and slice_.sub_revision > txn.keys_max:
            outcome = TooManyKeys(slice_.revision)
        if not isinstance(outcome, OpOutcome):
            yield from slice_.roll_back()
            reason = _after_rollback(slice_, op, outcome)
            return TxnFailed(slice_.revision, succeeded, number, reason)
        results.append(outcome)
        yield
    yield from slice_.release()
    return TxnDone(slice_.revision, succeeded, tuple(results))


def _do(slice_: Slice, op: TxnOp, keys_max: int) -> Steps[KeyOutcome | Got]:
    match op:
        case ReadKey():
            return Got(slice_.item(op.key))
        case DeleteRange():
            keys_left = min(op.keys_max, keys_max - slice_.sub_revision)
            return (yield from delete_range(slice_, op, keys_left))
        case _:
            return do_key_command(slice_, op)


def _after_rollback(slice_: Slice, op: TxnOp, reason: TxnReason) -> TxnReason:
    """Replace the revisions in ``reason``, which were rolled back, with the current ones."""
    reason = replace(reason, revision=slice_.revision)
    if isinstance(reason, ConditionFailed):
        assert not isinstance(op, DeleteRange), "a range has no condition"
        current = slice_.look_up(op.key)
        return replace(reason, mod_revision=0 if current is None else current.mod_revision)
    return reason


def is_met(slice_: Slice, current: Current | None, compare: Compare | EtcdCompare) -> bool:
    """Return whether a comparison holds. Comparing bytes with a number is always false."""
    found: bytes | int
    if compare.target is not Target.VALUE:
        found = 0 if current is None else getattr(current, _FIELDS[compare.target])
    elif current is None:
        # A missing value differs from every other one, but not in etcd's API.
        return isinstance(compare, Compare) and compare.comparison is Comparison.NOT_EQUAL
    else:
        found = slice_.value(current)
    expected = compare.value
    return isinstance(expected, type(found)) and _OPERATORS[compare.comparison](found, expected)
