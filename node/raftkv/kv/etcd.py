"""The commands of etcd's API, where their semantics differ from those of the HTTP API.

Both APIs share the same keys, values, revisions, versions and leases. In etcd, however, all
comparisons of a transaction, nested ones included, are evaluated before its first operation; leases
consume no revision and may have client-chosen IDs; and compacting to a revision that is already
compacted is an error.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from raftkv.kv.commands import (
    ETCD_LEASE,
    ChangeUsers,
    Compact,
    EtcdBranch,
    EtcdCompact,
    EtcdCompare,
    EtcdDelete,
    EtcdGrant,
    EtcdGrantNegative,
    EtcdPut,
    EtcdRange,
    EtcdTxn,
    SetAlarm,
    SortBy,
    Target,
)
from raftkv.kv.engine import EngineReader, Table
from raftkv.kv.history import compact as compact_history
from raftkv.kv.outcomes import (
    Branched,
    Compacted,
    EtcdOutcome,
    EtcdReason,
    EtcdRefused,
    Item,
    LeaseGranted,
    NotYetReached,
    Removed,
    Returned,
    Selected,
    Swept,
    Written,
)
from raftkv.kv.ranges import Range, read_page
from raftkv.kv.records import ALARMS_KEY, ETCD_KEY, USERS_KEY, Lease, decode_number, encode_number
from raftkv.kv.slice import TIME_MS_MAX, Slice
from raftkv.kv.txn import compares, number_of
from raftkv.kv.users import Users

# The key count of a lease record has 16 bits.
_LEASE_KEYS_MAX: Final = 0xFFFF

_SORT_KEYS: Final[dict[SortBy, Callable[[Item], bytes | int]]] = {
    SortBy.KEY: lambda item: item.key,
    SortBy.VERSION: lambda item: item.version,
    SortBy.CREATE_REVISION: lambda item: item.create_revision,
    SortBy.MOD_REVISION: lambda item: item.mod_revision,
    SortBy.VALUE: lambda item: item.value,
}


def enable_etcd_api(slice_: Slice) -> Swept:
    """Enable etcd's commands. An empty store moves to revision 1, where etcd starts."""
    if not slice_.etcd_enabled:
        slice_.etcd_enabled = True
        slice_.note(Table.META, ETCD_KEY, b"1")
        if slice_.revision == 0:
            slice_.take_revision()
    return Swept(slice_.revision, 0)


def grant(slice_: Slice, command: EtcdGrant | EtcdGrantNegative) -> LeaseGranted | EtcdRefused:
    """Create an empty lease without incrementing the revision."""
    lease = command.lease
    if isinstance(command, EtcdGrant):
        lease |= ETCD_LEASE  # keeps it apart from IDs that are revisions
    if slice_.lease(lease) is not None:
        return EtcdRefused(slice_.revision, EtcdReason.LEASE_EXISTS)
    ttl_ms = min(command.ttl_ms, TIME_MS_MAX)
    slice_.store_lease(lease, Lease(ttl_ms, slice_.after(ttl_ms), _LEASE_KEYS_MAX))
    return LeaseGranted(slice_.revision, lease, ttl_ms)


def compact(slice_: Slice, command: EtcdCompact) -> Compacted | NotYetReached | EtcdRefused:
    """Compact the history before a revision, unless it is already compacted."""
    if command.revision <= slice_.compacted_revision:
        return EtcdRefused(slice_.revision, EtcdReason.COMPACTED)
    return compact_history(slice_, Compact(command.revision))


def change_users(slice_: Slice, command: ChangeUsers) -> Swept | EtcdRefused:
    """Change users and roles, unless they were changed concurrently."""
    before = slice_.users
    if command.revision != before.revision:
        return EtcdRefused(slice_.revision, EtcdReason.USERS_CHANGED)
    users, roles = before.users | command.users, before.roles | command.roles
    slice_.users = Users(
        before.revision + 1,
        command.are_needed,
        {name: user for name, user in users.items() if user is not None},
        {name: role for name, role in roles.items() if role is not None},
    )
    slice_.note(Table.META, USERS_KEY, encode_number(slice_.users.revision))
    return Swept(slice_.revision, 0)


def set_alarm(slice_: Slice, command: SetAlarm) -> Swept:
    """Raise or clear an alarm. The outcome's count is 1 if that changed anything."""
    if (command.member in slice_.alarms) == command.is_raised:
        return Swept(slice_.revision, 0)
    slice_.alarms = tuple(sorted({*slice_.alarms} ^ {command.member}))
    slice_.note(Table.META, ALARMS_KEY, encode_alarms(slice_.alarms))
    return Swept(slice_.revision, 1)


def encode_alarms(alarms: tuple[int, ...]) -> bytes:
    return b"".join(map(encode_number, alarms))


def decode_alarms(data: bytes) -> tuple[int, ...]:
    return tuple(decode_number(data[at : at + 8]) for at in range(0, len(data), 8))


# ---- transactions ---------------------------------------------------------------------------


class _TxnAbortedError(Exception):
    """An operation failed, which aborts the whole transaction."""

    def __init__(self, reason: EtcdReason) -> None:
        super().__init__(reason)
        self.reason = reason


def transact(slice_: Slice, txn: EtcdTxn) -> Branched | EtcdRefused:
    """Evaluate the comparisons and execute the selected operations atomically."""
    transaction = _Transaction(slice_, txn)
    has_savepoint = False
    try:
        path = list(transaction.choose(txn.branch))
        if transaction.reads_past:
            transaction.past = slice_.write()
        if transaction.op_count > 1:
            has_savepoint = True
            slice_.set_savepoint()
        outcome = transaction.execute(txn.branch, iter(path))
    except _TxnAbortedError as error:
        # A single operation fails before it changes anything, so it needs no savepoint.
        if has_savepoint:
            slice_.roll_back()
        return EtcdRefused(slice_.revision, error.reason)
    if has_savepoint:
        slice_.release()
    return outcome


class _Transaction:
    """The state of an `EtcdTxn` during its execution."""

    def __init__(self, slice_: Slice, txn: EtcdTxn) -> None:
        self._slice = slice_
        self._revision = slice_.revision  # before the transaction
        self._keys_max = txn.keys_max
        self._scans_left = txn.scans_max
        self._bytes_left = txn.result_bytes_max
        self.op_count = 0  # in the selected branches
        self.reads_past = False
        # The tables before the transaction. Set only if it reads an earlier revision.
        self.past: EngineReader | None = None

    # ---- comparisons ------------------------------------------------------------------------

    def choose(self, branch: EtcdBranch) -> Iterator[bool]:
        """Yield whether the comparisons succeed, for ``branch`` and each selected nested branch."""
        succeeded = all(self._holds(compare) for compare in branch.compares)
        yield succeeded
        for op in branch.success if succeeded else branch.failure:
            self.op_count += 1
            if isinstance(op, EtcdBranch):
                yield from self.choose(op)
            elif isinstance(op, EtcdRange) and op.revision > 0:
                self.reads_past = True

    def _holds(self, compare: EtcdCompare) -> bool:
        keys: Sequence[bytes | None] = self._keys(compare.start, compare.end) or (None,)
        return all(self._holds_for(key, compare) for key in keys)

    def _holds_for(self, key: bytes | None, compare: EtcdCompare) -> bool:
        slice_, target, operand = self._slice, compare.target, compare.value
        current = None if key is None else slice_.look_up(key)
        if target is Target.VALUE:
            if current is None or not isinstance(operand, bytes):
                return False
            return compares(slice_.value(current), compare.comparison, operand)
        if not isinstance(operand, int):
            return False
        return compares(number_of(current, target), compare.comparison, operand)

    # ---- operations -------------------------------------------------------------------------

    def execute(self, branch: EtcdBranch, path: Iterator[bool]) -> Branched:
        """Execute the branches that ``path``, the output of `choose`, selects."""
        succeeded = next(path)
        results: list[EtcdOutcome] = []
        for op in branch.success if succeeded else branch.failure:
            match op:
                case EtcdPut():
                    results.append(self._put(op))
                case EtcdRange():
                    results.append(self._read(op))
                case EtcdDelete():
                    results.append(self._delete(op))
                case EtcdBranch():
                    results.append(self.execute(op, path))
        return Branched(self._slice.revision, succeeded, tuple(results))

    def _put(self, op: EtcdPut) -> Written | Returned:
        slice_, key = self._slice, op.key
        current = slice_.look_up(key)
        if current is None and (op.value is None or op.lease is None):
            raise _TxnAbortedError(EtcdReason.KEY_NOT_FOUND)
        previous = self._gather([key])[0] if op.with_previous and current is not None else None
        lease = op.lease
        if lease is None:
            lease = 0 if current is None else current.lease
        elif lease:
            known = slice_.lease(lease)
            if known is None:
                raise _TxnAbortedError(EtcdReason.LEASE_NOT_FOUND)
            is_attached = current is not None and current.lease == lease
            if known.key_count >= known.keys_max and not is_attached:
                raise _TxnAbortedError(EtcdReason.LEASE_FULL)
        value = op.value
        if value is None:
            value = b"" if current is None else slice_.value(current)
        if slice_.changes >= self._keys_max:
            raise _TxnAbortedError(EtcdReason.TOO_MANY_KEYS)
        written = slice_.store(key, value, current, lease)
        return Returned(written, previous) if op.with_previous else written

    def _delete(self, op: EtcdDelete) -> Removed:
        slice_ = self._slice
        keys = self._keys(op.start, op.end, self._keys_max - slice_.changes)
        previous = self._gather(keys) if op.with_previous else []
        for key in keys:
            current = slice_.look_up(key)
            assert current is not None, "a listed key must exist"
            slice_.remove(key, current)
        return Removed(slice_.revision, len(keys), tuple(previous))

    def _read(self, op: EtcdRange) -> Selected:
        if op.revision > self._revision:
            raise _TxnAbortedError(EtcdReason.FUTURE_REVISION)
        # As in etcd, a negative revision means "current" until the first compaction.
        if op.revision and op.revision < (self._slice.compacted_revision or -1):
            raise _TxnAbortedError(EtcdReason.COMPACTED)
        if op.revision > 0:
            items = self._gather_past(op)
            count = len(items)
            items = items[: items_needed(op)]
        else:
            keys = self._keys(op.start, op.end)
            count = len(keys)
            items = [] if op.count_only else self._gather(keys[: items_needed(op)])
        chosen, is_truncated = select(items, op)
        return Selected(self._slice.revision, chosen, count, is_truncated)

    # ---- ranges -----------------------------------------------------------------------------

    def _keys(self, start: bytes, end: bytes | None, count_max: int = 1 << 62) -> list[bytes]:
        """Return the current keys of a range. Abort if there are too many."""
        if end == b"":
            return [] if self._slice.look_up(start) is None else [start]
        limit = min(self._scans_left, count_max)
        keys = self._slice.existing(start, end, limit + 1)
        if len(keys) > limit:
            raise _TxnAbortedError(EtcdReason.TOO_MANY_KEYS)
        self._scans_left -= len(keys)
        return keys

    def _gather(self, keys: list[bytes]) -> list[Item]:
        """Return the items of ``keys``, which must exist."""
        items: list[Item] = []
        for key in keys:
            item = self._slice.item(key)
            assert item is not None, "a listed key must exist"
            self._count_bytes(item)
            items.append(item)
        return items

    def _gather_past(self, op: EtcdRange) -> list[Item]:
        """Return the items of a range at an earlier revision."""
        assert self.past is not None, "`choose` must have noticed the historical read"
        scan_max = self._scans_left + 1
        query = Range(
            op.start,
            op.start + b"\0" if op.end == b"" else op.end,
            op.revision,
            limit=scan_max,
            scan_max=scan_max,
            bytes_max=max(self._bytes_left, 0) + 1,
        )
        page = read_page(self.past, self._revision, query)
        for item in page.items:
            self._count_bytes(item)
        if page.resume is not None or len(page.items) == scan_max:
            raise _TxnAbortedError(EtcdReason.TOO_MANY_KEYS)
        self._scans_left -= len(page.items)
        return list(page.items)

    def _count_bytes(self, item: Item) -> None:
        self._bytes_left -= len(item.key) + len(item.value)
        if self._bytes_left < 0:
            raise _TxnAbortedError(EtcdReason.TOO_LARGE)


# ---- filtering and sorting ------------------------------------------------------------------


def needs_full_scan(query: EtcdRange) -> bool:
    """Return whether the whole range must be read before the limit can be applied.

    As in etcd, a sort target without a sort order takes the first keys and only then sorts them.
    """
    return query.is_descending is not None or bool(
        query.min_mod_revision
        or query.max_mod_revision
        or query.min_create_revision
        or query.max_create_revision
    )


def items_needed(query: EtcdRange) -> int | None:
    """Return how many items `select` needs, or None for all."""
    return None if needs_full_scan(query) or not query.limit else query.limit + 1


def select(items: Sequence[Item], query: EtcdRange) -> tuple[tuple[Item, ...], bool]:
    """Filter, sort and limit ``items``. Also return whether the limit dropped any.

    ``items`` must contain at least `items_needed` items of the range.
    """
    if query.count_only:
        return (), False
    chosen = (
        [item for item in items if _passes(item, query)] if needs_full_scan(query) else [*items]
    )
    if query.sort_by is not SortBy.KEY or query.is_descending:
        chosen.sort(key=_SORT_KEYS[query.sort_by], reverse=bool(query.is_descending))
    is_truncated = 0 < query.limit < len(chosen)
    if is_truncated:
        del chosen[query.limit :]
    if not query.with_values:
        chosen = [msgspec.structs.replace(item, value=b"") for item in chosen]
    return tuple(chosen), is_truncated


def _passes(item: Item, query: EtcdRange) -> bool:
    return (
        query.min_mod_revision <= item.mod_revision
        and (not query.max_mod_revision or item.mod_revision <= query.max_mod_revision)
        and query.min_create_revision <= item.create_revision
        and (not query.max_create_revision or item.create_revision <= query.max_create_revision)
    )
