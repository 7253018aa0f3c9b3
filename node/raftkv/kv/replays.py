"""The values of a replayed write, which its idempotency record omits and the history still has.

The record has the write's revision, and the number of changes that each operation made. That gives
the position in the history at which each value was read:

    operation   recorded outcome   position
    get a       Got(None)          before change 0 of revision 9: the state at revision 8
    delete a    Deleted(9, 1)
    put b       Written(9, 1)
    get b       Got(None)          before change 2 of revision 9

The node that received the retry reads them, outside the log, so no other member is involved.
"""

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from raftkv.kv import commands
from raftkv.kv.engine import Engine, EngineReader
from raftkv.kv.history import RevisionCompacted, check_not_compacted, item_before
from raftkv.kv.outcomes import (
    Deleted,
    Got,
    Incremented,
    Item,
    OpOutcome,
    Replayed,
    Returned,
    TxnDone,
    Written,
)
from raftkv.kv.records import rev_key

_KeyDone = Written | Deleted | Incremented


class ReadReplayed(msgspec.Struct, frozen=True):
    """A query for the values of ``replayed``."""

    replayed: Replayed
    revision: int  # the store's, before the write
    reads: tuple[tuple[bytes, int], ...]  # each key, and how many changes of the write preceded it
    min_revision: int  # the store's, after the write


class ReplayedWithValues(Replayed, frozen=True):
    """A replay whose outcome is the first one in full. It is never stored or sent to a member."""


def query_for(data: bytes, replayed: Replayed) -> ReadReplayed | None:
    """Return the query for what the encoded command has read, or None if it has read nothing."""
    command, outcome = commands.decode_command(data), replayed.outcome
    while isinstance(command, commands.Once | commands.Fenced):
        command = command.command
    ops: Sequence[commands.TxnOp]
    results: Sequence[OpOutcome]
    if isinstance(command, commands.Txn) and isinstance(outcome, TxnDone):
        ops, results = command.success if outcome.succeeded else command.failure, outcome.results
    elif isinstance(command, commands.ReturnPrevious) and isinstance(outcome, _KeyDone):
        ops, results = (
            (commands.ReadKey(command.command.key), command.command),
            (Got(None), outcome),
        )
    else:
        return None
    reads, change_count = [], 0
    for op, op_outcome in zip(ops, results, strict=True):
        if isinstance(op, commands.ReadKey):
            reads.append((op.key, change_count))
        change_count += _change_count(op_outcome)
    # A write that changes nothing takes no revision.
    revision = outcome.revision - bool(change_count)
    return ReadReplayed(replayed, revision, tuple(reads), outcome.revision) if reads else None


def _change_count(outcome: OpOutcome) -> int:
    return outcome.count if isinstance(outcome, Deleted) else int(not isinstance(outcome, Got))


def read_replayed(engine: Engine, query: ReadReplayed) -> Replayed:
    """Return the replay with all of its values, or as it is if any of them is uncertain."""
    replayed, outcome = query.replayed, query.replayed.outcome
    try:
        with engine.read() as reader:
            items = iter([_item(reader, query.revision, *read) for read in query.reads])
    except RevisionCompacted:
        return replayed
    if isinstance(outcome, TxnDone):
        results = (Got(next(items)) if isinstance(each, Got) else each for each in outcome.results)
        return ReplayedWithValues(replayed.revision, replace(outcome, results=tuple(results)))
    assert isinstance(outcome, _KeyDone)
    return ReplayedWithValues(replayed.revision, Returned(outcome, next(items)))


def _item(reader: EngineReader, revision: int, key: bytes, change_count: int) -> Item | None:
    # A version that is found is certain, because it records from when until when it was valid.
    item = item_before(reader, key, rev_key(revision + 1, change_count))
    if item is None:
        check_not_compacted(reader, revision)  # otherwise a sweep may have removed it
    return item
