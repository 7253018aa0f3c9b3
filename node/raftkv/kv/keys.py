"""Commands on single keys and key ranges, alone or inside a transaction.

A command that fails changes nothing and does not increment the revision.
"""

import re
from typing import Final

from raftkv.kv.commands import (
    Append,
    Condition,
    Delete,
    DeleteRange,
    Increment,
    KeyCommand,
    Put,
    ReturnPrevious,
)
from raftkv.kv.outcomes import (
    ConditionFailed,
    CounterOverflow,
    Deleted,
    Incremented,
    LeaseFull,
    LeaseNotFound,
    NotACounter,
    Returned,
    TooLarge,
    TooManyKeys,
    TxnReason,
    Written,
)
from raftkv.kv.records import Current
from raftkv.kv.slice import Slice, Steps

KeyOutcome = Written | Deleted | Incremented | TxnReason

_COUNTER: Final = re.compile(rb"-?[0-9]{1,19}\Z")
_COUNTER_MIN: Final = -(2**63)
_COUNTER_MAX: Final = 2**63 - 1


def do_key_command(slice_: Slice, command: KeyCommand) -> KeyOutcome:
    if isinstance(command, Put):
        return put(slice_, command)
    current = slice_.look_up(command.key)
    if not _holds(command.condition, current):
        return _condition_failed(slice_, current)
    match command:
        case Delete():
            if current is not None:
                slice_.remove(command.key, current)
            return Deleted(slice_.revision, int(current is not None))
        case Append():
            return _append(slice_, command, current)
        case Increment():
            return _increment(slice_, command, current)


def put(slice_: Slice, command: Put) -> KeyOutcome:
    """Store a value, and attach the key to the command's lease (or detach it if there is none)."""
    key = command.key
    current = slice_.look_up(key)
    condition = command.condition
    if condition is not None and not _holds(condition, current):
        return _condition_failed(slice_, current)
    lease = command.lease
    if lease:
        record = slice_.lease(lease)
        if record is None:
            return LeaseNotFound(slice_.revision)
        is_attached = current is not None and current.lease == lease
        if slice_.is_full(record) and not is_attached:
            return LeaseFull(slice_.revision)
    elif command.ttl_ms:
        lease = slice_.add_lease(command.ttl_ms, 1, is_private=True)
    return slice_.store(key, command.value, current, lease)


def return_previous(slice_: Slice, command: ReturnPrevious) -> KeyOutcome | Returned:
    """Apply the inner command and, if it succeeds, also return the previous item."""
    previous = slice_.item(command.command.key)
    outcome = do_key_command(slice_, command.command)
    if isinstance(outcome, Written | Deleted | Incremented):
        return Returned(outcome, previous)
    return outcome


def delete_range(
    slice_: Slice, command: DeleteRange, keys_max: int
) -> Steps[Deleted | TooManyKeys]:
    """Remove the keys of a range, unless there are more than ``keys_max`` and that applies."""
    is_limited = slice_.command_level.has_key_limits
    if is_limited and slice_.count(command.start, command.end, keys_max) > keys_max:
        return TooManyKeys(slice_.revision)
    count = yield from slice_.remove_range(command.start, command.end)
    return Deleted(slice_.revision, count)


def _append(slice_: Slice, command: Append, current: Current | None) -> Written | TooLarge:
    value = command.suffix if current is None else slice_.value(current) + command.suffix
    if len(value) > command.value_bytes_max:
        return TooLarge(slice_.revision, len(value))
    return slice_.store(command.key, value, current, _lease(current))


def _increment(
    slice_: Slice, command: Increment, current: Current | None
) -> Incremented | NotACounter | CounterOverflow:
    number = 0 if current is None else _counter(slice_.value(current))
    if number is None:
        return NotACounter(slice_.revision)
    total = number + command.by
    if not _COUNTER_MIN <= total <= _COUNTER_MAX:
        return CounterOverflow(slice_.revision, number)
    text = str(total).encode("ascii")
    written = slice_.store(command.key, text, current, _lease(current))
    return Incremented(written.revision, written.version, total)


def _counter(value: bytes) -> int | None:
    """Parse ``value`` as a signed 64-bit decimal number, or return None."""
    if _COUNTER.match(value) is None:
        return None
    number = int(value)
    return number if _COUNTER_MIN <= number <= _COUNTER_MAX else None


def _lease(current: Current | None) -> int:
    return 0 if current is None else current.lease


def _holds(condition: Condition | None, current: Current | None) -> bool:
    """Return whether ``condition`` is met. A missing key matches no revision."""
    if condition is None:
        return True
    if condition.exists is not None and condition.exists != (current is not None):
        return False
    if condition.revisions is None:
        return True
    return current is not None and current.mod_revision in condition.revisions


def _condition_failed(slice_: Slice, current: Current | None) -> ConditionFailed:
    return ConditionFailed(slice_.revision, 0 if current is None else current.mod_revision)
