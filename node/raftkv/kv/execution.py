"""Command dispatch: the function that applies each kind of command to a slice."""

from collections.abc import Callable, Iterable
from typing import Any, Final

from raftkv.kv import compaction, etcd, idempotency, keys, leases, locks
from raftkv.kv.commands import (
    AcquireLock,
    Append,
    ChangeUsers,
    Command,
    Compact,
    Delete,
    DeleteRange,
    EnableEtcd,
    EtcdCompact,
    EtcdGrant,
    EtcdGrantNegative,
    EtcdSweep,
    EtcdTxn,
    Expire,
    Fenced,
    GrantLease,
    Increment,
    KeepLeaseAlive,
    KeepLockAlive,
    LeaveLock,
    Once,
    Put,
    RaiseLevel,
    ReleaseLock,
    ReturnPrevious,
    RevokeLease,
    SetAlarm,
    Stamp,
    Sweep,
    Txn,
)
from raftkv.kv.engine import Table
from raftkv.kv.outcomes import LockLost, LockReleased, Outcome, PlainOutcome, Swept
from raftkv.kv.records import LEVEL_KEY, encode_number
from raftkv.kv.slice import Slice
from raftkv.kv.txn import transact
from raftkv.kv.write_buffer import Steps

_LOG_TIME_KEY: Final = b"log_time"


def execute(slice_: Slice, commands: Iterable[Command]) -> Steps[tuple[Outcome, ...]]:
    """Apply the commands of one entry. The changes of each share one revision."""
    outcomes: list[Outcome] = []
    for command in commands:
        slice_.start_command()
        if (do := _IN_ONE_STEP.get(type(command))) is not None:
            outcomes.append(do(slice_, command))
        elif isinstance(command, Once):
            outcomes.append((yield from _do_once(slice_, command)))
        else:
            outcomes.append((yield from _do(slice_, command)))
    return tuple(outcomes)


def _do_once(slice_: Slice, command: Once) -> Steps[Outcome]:
    recalled = idempotency.recall(slice_, command)
    if recalled is not None:
        return recalled
    outcome = yield from _do(slice_, command.command)
    idempotency.remember(slice_, command, outcome)
    return outcome


def _do(slice_: Slice, command: Command) -> Steps[PlainOutcome]:
    """Apply a command. Those that may touch any number of keys do so in steps."""
    match command:
        case EtcdTxn():
            return (yield from etcd.transact(slice_, command))
        case Txn():
            return (yield from transact(slice_, command))
        case DeleteRange():
            return (yield from keys.delete_range(slice_, command, command.keys_max))
        case RevokeLease():
            return (yield from leases.revoke(slice_, command))
        case Expire():
            return (yield from leases.expire(slice_, command))
        case ReleaseLock() | LeaveLock():
            return (yield from _release(slice_, command))
        case Fenced():
            if not locks.is_held(slice_, command.name, command.token):
                return LockLost(slice_.revision)
            return (yield from _do(slice_, command.command))
        case _:
            return _IN_ONE_STEP[type(command)](slice_, command)


def _release(slice_: Slice, command: ReleaseLock | LeaveLock) -> Steps[PlainOutcome]:
    if isinstance(command, LeaveLock):
        token = locks.leave(slice_, command)
        if not isinstance(token, int):
            return token
    elif locks.is_held(slice_, command.name, command.token):
        token = command.token
    else:
        return LockLost(slice_.revision)
    yield from leases.end(slice_, token)
    return LockReleased(slice_.revision)


def _stamp(slice_: Slice, command: Stamp) -> Swept:
    slice_.log_time_ms = slice_.after(command.elapsed_ms)
    slice_.effects.note(Table.META, _LOG_TIME_KEY, encode_number(slice_.log_time_ms))
    return Swept(slice_.revision, 0)


def _raise_level(slice_: Slice, command: RaiseLevel) -> Swept:
    slice_.command_level = max(slice_.command_level, command.level)
    slice_.effects.note(Table.META, LEVEL_KEY, bytes((slice_.command_level,)))
    return Swept(slice_.revision, 0)


_IN_ONE_STEP: Final[dict[type, Callable[[Slice, Any], PlainOutcome]]] = {
    Put: keys.put,
    Delete: keys.do_key_command,
    Append: keys.do_key_command,
    Increment: keys.do_key_command,
    ReturnPrevious: keys.return_previous,
    GrantLease: leases.grant,
    KeepLeaseAlive: leases.keep_alive,
    AcquireLock: locks.acquire,
    KeepLockAlive: locks.keep_alive,
    Stamp: _stamp,
    Compact: compaction.compact,
    Sweep: compaction.sweep,
    EtcdSweep: compaction.sweep,
    RaiseLevel: _raise_level,
    EnableEtcd: etcd.enable_etcd_api,
    EtcdGrant: etcd.grant,
    EtcdGrantNegative: etcd.grant,
    EtcdCompact: etcd.compact,
    ChangeUsers: etcd.change_users,
    SetAlarm: etcd.set_alarm,
}
