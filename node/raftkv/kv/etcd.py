"""The commands of etcd's API, where their semantics differ from those of the HTTP API.

Both APIs share the same keys, values, revisions, versions and leases. In etcd, however, all
comparisons of a transaction, nested ones included, are evaluated before its first operation; leases
consume no revision and may have client-chosen IDs; and compacting to a revision that is already
compacted is an error.
"""

from collections.abc import Callable, Sequence
from itertools import islice
from math import inf
from operator import attrgetter
from typing import Final

import msgspec

from raftkv.kv.commands import (
    ETCD_LEASE,
    SINGLE_KEY,
    ChangeUsers,
    Compact,
    EnableEtcd,
    EtcdBranch,
    EtcdCompact,
    EtcdCompare,
    EtcdDelete,
    EtcdGrant,
    EtcdGrantNegative,
    EtcdOp,
    EtcdPut,
    EtcdRange,
    EtcdTxn,
    SetAlarm,
    SortBy,
    Target,
)
from raftkv.kv.compaction import compact as compact_history
from raftkv.kv.engine import Table
from raftkv.kv.history import item_of
from raftkv.kv.outcomes import (
    Applied,
    Branched,
    Compacted,
    Deferred,
    EtcdOutcome,
    EtcdReason,
    EtcdRefused,
    Item,
    LeaseGranted,
    NotYetReached,
    Removed,
    Returned,
    Selected,
    Written,
)
from raftkv.kv.queues import ByCreation
from raftkv.kv.records import (
    ALARMS_KEY,
    ETCD_KEY,
    USERS_KEY,
    Current,
    Lease,
    decode_current,
    decode_number,
    encode_number,
    rev_key,
)
from raftkv.kv.slice import FIRST_CHUNK_KEYS, TIME_MS_MAX, Slice, Steps
from raftkv.kv.txn import is_met
from raftkv.kv.users import Users, encode_users

_LEASE_KEYS_MAX: Final = 0xFFFF  # below command level 2

SORT_KEYS: Final[dict[SortBy, Callable[[Item], bytes | int]]] = {
    SortBy.KEY: attrgetter("key"),
    SortBy.VERSION: attrgetter("version"),
    SortBy.CREATE_REVISION: attrgetter("create_revision"),
    SortBy.MOD_REVISION: attrgetter("mod_revision"),
    SortBy.VALUE: attrgetter("value"),
}


def enable_etcd_api(slice_: Slice, _: EnableEtcd) -> Applied:
    """Enable etcd's commands. An empty store moves to revision 1, where etcd starts."""
    if not slice_.etcd_enabled:
        slice_.etcd_enabled = True
        slice_.set_meta(ETCD_KEY, b"1")
        if slice_.revision == 0:
            slice_.take_revision()
    return Applied(slice_.revision, 0)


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
    if command.revision <= slice_.revision:
        slice_.client_compaction = command.revision
    return compact_history(slice_, Compact(command.revision))


def change_users(slice_: Slice, command: ChangeUsers) -> Applied | EtcdRefused:
    """Change users and roles, unless they were changed concurrently."""
    before = slice_.users
    if command.revision != before.revision:
        return EtcdRefused(slice_.revision, EtcdReason.USERS_CHANGED)
    users, roles = before.users | command.users, before.roles | command.roles
    slice_.users = Users(
        before.revision + 1,
        command.auth_enabled,
        {name: user for name, user in users.items() if user is not None},
        {name: role for name, role in roles.items() if role is not None},
    )
    slice_.set_meta(USERS_KEY, encode_users(slice_.users), encode_number(slice_.users.revision))
    return Applied(slice_.revision, 0)


def set_alarm(slice_: Slice, command: SetAlarm) -> Applied:
    """Raise or clear an alarm. The outcome's count is 1 if that changed anything."""
    if (command.member in slice_.alarms) == command.is_raised:
        return Applied(slice_.revision, 0)
    slice_.alarms = tuple(sorted({*slice_.alarms} ^ {command.member}))
    slice_.set_meta(ALARMS_KEY, b"".join(map(encode_number, slice_.alarms)))
    return Applied(slice_.revision, 1)


def decode_alarms(data: bytes) -> tuple[int, ...]:
    return tuple(decode_number(data[at : at + 8]) for at in range(0, len(data), 8))


# ---- transactions ---------------------------------------------------------------------------


class TxnAbortedError(Exception):
    """An operation failed, which aborts the whole transaction."""

    def __init__(self, reason: EtcdReason) -> None:
        super().__init__(reason)
        self.reason = reason


class TooLargeError(TxnAbortedError):
    """An operation exceeds the limits on scanned keys or returned bytes."""


class Transaction:
    """The state of an `EtcdTxn` during its execution."""

    def __init__(self, slice_: Slice, txn: EtcdTxn) -> None:
        self._slice = slice_
        self._revision = slice_.revision  # before the transaction
        self._branch = txn.branch
        self._store: Callable[[bytes, bytes, Current | None, int], Written] = slice_.store
        self._scans_left = txn.scans_max
        self._bytes_left = txn.result_bytes_max
        self._path: list[bool] = []  # whether the comparisons succeeded, for each selected branch
        self._op_count = 0  # of those in the selected branches that can write or fail

    def run(self) -> Steps[Branched | EtcdRefused]:
        """Evaluate the comparisons and execute the selected operations atomically."""
        slice_, has_savepoint = self._slice, False
        try:
            yield from self._choose(self._branch)
            # A single operation fails before it changes anything, so it needs no savepoint.
            has_savepoint = self._op_count > 1
            if has_savepoint:
                slice_.set_savepoint()
            outcome = yield from self._execute(self._branch)
        except TxnAbortedError as error:
            if has_savepoint:
                yield from slice_.roll_back()
            return EtcdRefused(slice_.revision, error.reason)
        if has_savepoint:
            yield from slice_.release()
        return outcome

    # ---- comparisons ------------------------------------------------------------------------

    def _choose(self, branch: EtcdBranch) -> Steps[None]:
        """Evaluate the comparisons of ``branch``, and of each nested branch that they select."""
        succeeded = True
        for compare in branch.compares:
            if compare.end == SINGLE_KEY:
                succeeded = is_met(self._slice, self._slice.look_up(compare.start), compare)
            else:
                succeeded = yield from self._holds_in_range(compare)
            if not succeeded:
                break
            if compare.target is Target.VALUE:
                yield
        self._path.append(succeeded)
        for op in branch.success if succeeded else branch.failure:
            self._op_count += not self._is_harmless(op)
            if type(op) is EtcdBranch:
                yield from self._choose(op)
                yield
            elif type(op) is EtcdRange and op.revision > 0:
                self._prepare_past(op)

    def _is_harmless(self, op: EtcdOp) -> bool:
        """Return whether ``op`` can neither write nor fail."""
        return type(op) is EtcdRange and not op.revision

    def _holds_in_range(self, compare: EtcdCompare) -> Steps[bool]:
        is_empty = True
        for _, versions in self._slice.chunks(Table.CUR, compare.start, compare.end):
            is_empty = False
            for version in versions:
                if not is_met(self._slice, decode_current(version), compare):
                    return False
                yield
        return not is_empty or is_met(self._slice, None, compare)

    # ---- operations -------------------------------------------------------------------------

    def _execute(self, branch: EtcdBranch) -> Steps[Branched]:
        """Execute the branches that `_choose` has selected."""
        succeeded = self._path.pop(0)
        results: list[EtcdOutcome] = []
        for op in branch.success if succeeded else branch.failure:
            if results:
                yield
            match op:
                case EtcdPut():
                    results.append((yield from self._put(op)))
                case EtcdRange():
                    results.append((yield from self._read(op)))
                case EtcdDelete():
                    results.append((yield from self._delete(op)))
                case EtcdBranch():
                    results.append((yield from self._execute(op)))
        return Branched(self._slice.revision, succeeded, tuple(results))

    def _put(self, op: EtcdPut) -> Steps[Written | Returned | Deferred]:
        slice_, key = self._slice, op.key
        current = slice_.look_up(key)
        if current is None and (op.value is None or op.lease is None):
            raise TxnAbortedError(EtcdReason.KEY_NOT_FOUND)
        previous = None
        if op.with_previous:
            previous = yield from self._unless_too_large(self._gather(key, SINGLE_KEY))
        lease = op.lease
        if lease is None:
            lease = 0 if current is None else current.lease
        elif lease:
            known = slice_.lease(lease)
            if known is None:
                raise TxnAbortedError(EtcdReason.LEASE_NOT_FOUND)
            is_attached = current is not None and current.lease == lease
            if slice_.is_full(known) and not is_attached:
                raise TxnAbortedError(EtcdReason.LEASE_FULL)
        value = op.value
        if value is None:
            value = b"" if current is None else slice_.value(current)
        written = self._store(key, value, current, lease)
        if not op.with_previous:
            return written
        if previous is None:
            return self._defer(self._revision, slice_.sub_revision - 1, written)
        return Returned(written, previous[0] if previous else None)

    def _delete(self, op: EtcdDelete) -> Steps[Removed | Deferred]:
        slice_, sub_revision = self._slice, self._slice.sub_revision
        previous: list[Item] | None = []
        if op.with_previous:
            previous = yield from self._unless_too_large(self._gather_previous(op))
        if op.end != SINGLE_KEY:
            count = yield from slice_.remove_range(op.start, op.end)
        elif (current := slice_.look_up(op.start)) is not None:
            slice_.remove(op.start, current)
            count = 1
        else:
            count = 0
        removed = Removed(slice_.revision, count, tuple(previous or ()))
        return self._defer(self._revision, sub_revision, removed) if previous is None else removed

    def _read(self, op: EtcdRange) -> Steps[Selected | Deferred]:
        slice_ = self._slice
        if op.revision > self._revision:
            raise TxnAbortedError(EtcdReason.FUTURE_REVISION)
        # As in etcd, a negative revision means "current" until the first compaction.
        if op.revision and op.revision < (slice_.compacted_revision or -1):
            raise TxnAbortedError(EtcdReason.COMPACTED)
        if op.revision <= 0:
            found = yield from self._unless_too_large(self._gather_selected(op))
            point = self._revision, slice_.sub_revision
        else:
            found = self._gather_past(op)
            point = op.revision, 0
        if found is None:
            return self._defer(*point, Selected(slice_.revision, (), 0, is_cut=False))
        chosen, is_truncated = select(found[0], op)
        return Selected(slice_.revision, chosen, found[1], is_truncated)

    def _defer(
        self, revision: int, sub_revision: int, outcome: Written | Removed | Selected
    ) -> Deferred:
        """Leave the items to be read later, even if the next command compacts their revision."""
        self._slice.pins.pin(revision)
        return Deferred(revision, sub_revision, outcome)

    # ---- gathering results within the limits ------------------------------------------------

    def _unless_too_large[T](self, gathering: Steps[T]) -> Steps[T | None]:
        """Return what is gathered, or None if it is too large, and so must be deferred."""
        try:
            return (yield from gathering)
        except TooLargeError:
            self._scans_left = 0  # so that each further attempt fails immediately
            return None

    def _gather_previous(self, op: EtcdDelete) -> Steps[list[Item]]:
        self._count(op.start, op.end)
        return (yield from self._gather(op.start, op.end))

    def _gather_selected(self, op: EtcdRange) -> Steps[tuple[list[Item], int]]:
        """Return the items that `select` needs, and the number of keys in the range."""
        if (found := self._gather_from_queue(op)) is not None:
            return found
        count = self._count(op.start, op.end)
        if op.count_only:
            return [], count
        return (yield from self._gather(op.start, op.end, items_needed(op))), count

    def _gather_from_queue(self, op: EtcdRange) -> tuple[list[Item], int] | None:
        """Like `_gather_selected`, without a scan. Return None if that is not possible."""
        slice_, needed = self._slice, by_creation(op)
        if needed is None:
            return None
        position = rev_key(self._revision + 1, slice_.sub_revision)
        compacted = slice_.compacted_revision
        queue = slice_.queues.find(slice_.write(), (op.start, op.end), position, compacted)
        if queue is None or len(queue) > self._scans_left or queue.size_bytes > self._bytes_left:
            return None
        # The limits decide what is deferred, so a replica that scans must be charged the same.
        self._scans_left -= len(queue)
        self._bytes_left -= queue.size_bytes
        return queue.select(needed), len(queue)

    def _count(self, start: bytes, end: bytes | None, count_max: int | None = None) -> int:
        """Return the number of keys in a range, and charge them to the limit on scans."""
        if end == SINGLE_KEY:
            return int(self._slice.look_up(start) is not None)
        limit = self._scans_left if count_max is None else min(self._scans_left, count_max)
        count = self._slice.count(start, end, limit)
        if count > limit:
            raise TooLargeError(EtcdReason.TOO_MANY_KEYS)
        self._scans_left -= count
        return count

    def _gather(
        self, start: bytes, end: bytes | None, count_max: int | None = None
    ) -> Steps[list[Item]]:
        """Return the first items of a range, and charge them to the limit on bytes."""
        if end == SINGLE_KEY:
            item = self._slice.item(start)
            return [] if item is None else [self._charge(item)]
        items = []
        for _, version in islice(self._slice.scan(Table.CUR, start, end), count_max):
            items.append(self._charge(item_of(self._slice.buffer.writer, version)))
            if not len(items) % FIRST_CHUNK_KEYS:
                yield
        return items

    def _charge(self, item: Item) -> Item:
        self._bytes_left -= len(item.key) + len(item.value)
        if self._bytes_left < 0:
            raise TooLargeError(EtcdReason.TOO_LARGE)
        return item

    def _prepare_past(self, op: EtcdRange) -> None:
        """Prepare a read of an earlier revision, before any operation has run."""

    def _gather_past(self, op: EtcdRange) -> tuple[list[Item], int] | None:
        """Like `_gather_selected`, for an earlier revision. None defers the read."""
        return None


# ---- filtering and sorting ------------------------------------------------------------------


def needs_full_scan(query: EtcdRange) -> bool:
    """Return whether the whole range must be read before the limit can be applied.

    As in etcd, a sort target without a sort order takes the first keys and only then sorts them.
    """
    return query.is_descending is not None or has_filter(query)


def has_filter(query: EtcdRange) -> bool:
    return bool(
        query.min_mod_revision
        or query.max_mod_revision
        or query.min_create_revision
        or query.max_create_revision
    )


def by_creation(query: EtcdRange) -> ByCreation | None:
    """Return which keys `select` needs, if ``query`` asks for the oldest or newest of a range."""
    if query.sort_by is not SortBy.CREATE_REVISION or query.is_descending is None:
        return None
    if query.count_only or query.min_mod_revision or query.max_mod_revision:
        return None
    if query.end == SINGLE_KEY or not query.limit:
        return None
    # One more than the limit shows whether it drops any.
    return ByCreation(
        query.limit + 1, query.is_descending, query.min_create_revision, query.max_create_revision
    )


def items_needed(query: EtcdRange) -> int | None:
    """Return how many items `select` needs, or None for all."""
    return None if needs_full_scan(query) or not query.limit else query.limit + 1


def select(items: Sequence[Item], query: EtcdRange) -> tuple[tuple[Item, ...], bool]:
    """Filter, sort and limit ``items``. Also return whether the limit dropped any.

    ``items`` must contain at least `items_needed` items of the range, or those of `by_creation`.
    """
    if query.count_only:
        return (), False
    chosen = filtered(items, query)
    if query.sort_by is not SortBy.KEY or query.is_descending:
        chosen.sort(key=SORT_KEYS[query.sort_by], reverse=bool(query.is_descending))
    is_truncated = 0 < query.limit < len(chosen)
    if is_truncated:
        del chosen[query.limit :]
    if not query.with_values:
        chosen = [msgspec.structs.replace(item, value=b"") for item in chosen]
    return tuple(chosen), is_truncated


def filtered(items: Sequence[Item], query: EtcdRange) -> list[Item]:
    if not has_filter(query):
        return [*items]
    modified_min, modified_max = query.min_mod_revision, query.max_mod_revision or inf
    created_min, created_max = query.min_create_revision, query.max_create_revision or inf
    return [
        item
        for item in items
        if modified_min <= item.mod_revision <= modified_max
        and created_min <= item.create_revision <= created_max
    ]
