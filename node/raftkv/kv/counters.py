"""Counters that expire: the TTL starts when an increment creates the key, and is never extended.

Such an increment is a transaction, which members of every release can apply:

    if the key is absent:   put the amount, with the TTL
    otherwise:              increment, which keeps the key's lease
"""

from msgspec.structs import replace

from raftkv.kv.commands import KEYS_MAX, Compare, Comparison, Increment, Put, ReadKey, Target, Txn
from raftkv.kv.outcomes import (
    Got,
    Incremented,
    Outcome,
    PlainOutcome,
    Replayed,
    Returned,
    TxnDone,
    TxnFailed,
    Written,
)

_UNLIMITED = 2**63 - 1  # one item, which the limit on values bounds already


def expiring(increment: Increment, ttl_ms: int, *, returns_previous: bool) -> Txn:
    key = increment.key
    reads = (ReadKey(key),) * returns_previous
    create = Put(key, b"%d" % increment.by, increment.condition, ttl_ms=ttl_ms)
    is_absent = Compare(key, Target.VERSION, Comparison.EQUAL, 0)
    return Txn((is_absent,), (*reads, create), (*reads, increment), KEYS_MAX, _UNLIMITED)


def outcome_of_expiring(increment: Increment, outcome: Outcome) -> Outcome:
    """Turn the outcome of the transaction from `expiring` into that of a plain increment."""
    if isinstance(outcome, Replayed):
        return replace(outcome, outcome=_plain(increment, outcome.outcome))
    return _plain(increment, outcome)


def _plain(increment: Increment, outcome: PlainOutcome) -> PlainOutcome:
    if isinstance(outcome, TxnFailed):
        return outcome.reason
    if not isinstance(outcome, TxnDone):
        return outcome
    first, last = outcome.results[0], outcome.results[-1]
    if isinstance(last, Written):
        last = Incremented(last.revision, last.version, increment.by)
    assert isinstance(last, Incremented)
    return Returned(last, first.item) if isinstance(first, Got) else last
