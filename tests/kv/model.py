"""The reference model: the state machine written for clarity, with no regard for speed."""

import re
from copy import deepcopy
from dataclasses import dataclass, field

import msgspec

from raftkv.kv.changes import KeyChange
from raftkv.kv.commands import (
    AcquireLock,
    Append,
    ChangeUsers,
    Command,
    Compact,
    Compare,
    Comparison,
    Condition,
    Delete,
    DeleteRange,
    EnableEtcd,
    EtcdBranch,
    EtcdCompact,
    EtcdCompare,
    EtcdDelete,
    EtcdGrant,
    EtcdPut,
    EtcdRange,
    EtcdSweep,
    EtcdTxn,
    Expire,
    Fenced,
    GrantLease,
    Increment,
    KeepLeaseAlive,
    KeepLockAlive,
    KeyCommand,
    LeaveLock,
    Once,
    Put,
    RaiseLevel,
    ReadKey,
    ReleaseLock,
    ReturnPrevious,
    RevokeLease,
    SortBy,
    Stamp,
    Sweep,
    Target,
    Txn,
    TxnOp,
)
from raftkv.kv.outcomes import (
    Applied,
    Branched,
    Compacted,
    ConditionFailed,
    CounterOverflow,
    Deleted,
    EtcdReason,
    EtcdRefused,
    Got,
    IdempotencyMismatch,
    Incremented,
    Item,
    LeaseForbidden,
    LeaseFull,
    LeaseGranted,
    LeaseNotFound,
    LeaseRevoked,
    LockBusy,
    LockGrant,
    LockHeld,
    LockLost,
    LockQueued,
    LockReleased,
    NotACounter,
    NotYetReached,
    Outcome,
    PlainOutcome,
    Removed,
    Replayed,
    Returned,
    Selected,
    SessionRequired,
    StaleWrite,
    TooLarge,
    TooManyKeys,
    TxnDone,
    TxnFailed,
    Written,
)

SLOT_KEY = re.compile(
    rb"raftkv:(?P<session>\w{20}):(?P<slot>\w{16}):(?P<sequence>\w{8}):(?P<nonce>\w{24})"
)


@dataclass
class ModelLease:
    ttl_ms: int
    ends_at_ms: int
    keys_max: int
    is_private: bool = False
    lock: bytes = b""


@dataclass
class ModelWaiter:
    ticket: int
    owner: bytes
    ttl_ms: int
    until_ms: int


@dataclass
class ModelLock:
    token: int
    owner: bytes
    ttl_ms: int
    ticket: int = 0
    waiters: list[ModelWaiter] = field(default_factory=list)


@dataclass
class ModelOnce:
    fingerprint: bytes
    ends_at_ms: int
    outcome: PlainOutcome
    write: tuple[int, bytes] = (0, b"")  # in a slot: the sequence number and the nonce


class Model:
    """One dictionary per revision, plus the current leases, locks and idempotency records."""

    def __init__(self) -> None:
        # The full contents after each revision. Revision 0 is the empty store.
        self.states: list[dict[bytes, Item]] = [{}]
        # Each write in order. A transaction may write a key twice, which the states do not show.
        self.changes: list[KeyChange] = []
        self.compacted_revision = 0
        self.log_time_ms = 0
        self.leases: dict[int, ModelLease] = {}
        self.locks: dict[bytes, ModelLock] = {}
        self.once: dict[bytes, ModelOnce] = {}
        self.grants: list[LockGrant] = []
        self.etcd_enabled = False
        self.command_level = 0
        self.users = (1, False, {}, {})
        self._has_changed = False
        self._leases_created = 0

    @property
    def revision(self) -> int:
        return len(self.states) - 1

    @property
    def items(self) -> dict[bytes, Item]:
        return self.states[-1]

    def _exceeds(self, count: int, keys_max: int) -> bool:
        """Return whether a limit on keys is exceeded. Command level 2 ignores them."""
        return self.command_level < 2 and count > keys_max

    def execute(self, command: Command) -> Outcome:
        self._has_changed = False
        self._leases_created = 0
        if not isinstance(command, Once):
            return self._do(command)
        slot_key = SLOT_KEY.fullmatch(command.key) if self.command_level >= 4 else None
        if slot_key is not None and int(slot_key["session"], 16):
            return self._write_in_slot(command, slot_key)
        known = self.once.get(command.key)
        if known is None and slot_key is not None:
            return SessionRequired(self.revision, self.log_time_ms + command.keep_ms)
        if known is not None:
            if known.fingerprint != command.fingerprint:
                return IdempotencyMismatch(self.revision)
            return Replayed(self.revision, known.outcome)
        outcome = self._do(command.command)
        if not isinstance(outcome, LockQueued):
            ends_at_ms = self.log_time_ms + command.keep_ms
            self.once[command.key] = ModelOnce(
                command.fingerprint, ends_at_ms, self._without_values(outcome)
            )
        return outcome

    def _write_in_slot(self, command: Once, key: re.Match[bytes]) -> Outcome:
        name = b"\0%b:%b" % (key["session"], key["slot"])
        ends_at_ms, write = int(key["session"][8:], 16), (int(key["sequence"], 16), key["nonce"])
        stale = StaleWrite(self.revision, self.log_time_ms + command.keep_ms)
        if not self.log_time_ms < ends_at_ms <= stale.ends_at_ms:
            return stale
        known = self.once.get(name)
        if known is not None and write[0] <= known.write[0]:
            is_same = (known.write, known.fingerprint) == (write, command.fingerprint)
            return Replayed(self.revision, known.outcome) if is_same else stale
        outcome = self._do(command.command)
        if not isinstance(outcome, LockQueued):
            kept = self._without_values(outcome)
            self.once[name] = ModelOnce(command.fingerprint, ends_at_ms, kept, write)
        return outcome

    @staticmethod
    def _without_values(outcome: PlainOutcome) -> PlainOutcome:
        if isinstance(outcome, Returned):
            return outcome.outcome
        if isinstance(outcome, TxnDone):
            results = (Got(None) if isinstance(r, Got) else r for r in outcome.results)
            return TxnDone(outcome.revision, outcome.succeeded, tuple(results))
        return outcome

    def _change(self) -> int:
        """Allocate the current command's revision, unless it has one."""
        if not self._has_changed:
            self.states.append(dict(self.items))
            self._has_changed = True
        return self.revision

    def _roll_back(self, states: list[dict[bytes, Item]], leases: dict[int, ModelLease]) -> None:
        self.states, self.leases = states, leases
        while self.changes and self.changes[-1].revision > self.revision:
            self.changes.pop()

    def _do(self, command: Command) -> PlainOutcome:
        match command:
            case Txn():
                return self._transact(command)
            case Fenced():
                is_held = self._is_held(command.name, command.token)
                return self._do(command.command) if is_held else LockLost(self.revision)
            case ReturnPrevious():
                return self._return_previous(command)
            case DeleteRange():
                return self._delete_range(command, command.keys_max)
            case EtcdTxn() | EtcdGrant() | EtcdCompact() | ChangeUsers() | EnableEtcd():
                return self._etcd_command(command)
            case Compact() | Stamp() | Sweep() | EtcdSweep() | RaiseLevel():
                return self._keep_house(command)
            case GrantLease() | KeepLeaseAlive() | RevokeLease() | Expire():
                return self._lease_command(command)
            case AcquireLock() | KeepLockAlive() | ReleaseLock() | LeaveLock():
                return self._lock_command(command)
            case Put() | Delete() | Append() | Increment():
                return self._write(command)
            case Once():
                raise AssertionError

    def _keep_house(
        self, command: Compact | Stamp | Sweep | EtcdSweep | RaiseLevel
    ) -> PlainOutcome:
        """Count only idempotency records: the model has no history to sweep."""
        if isinstance(command, Compact):
            if command.revision > self.revision:
                return NotYetReached(self.revision)
            self.compacted_revision = max(self.compacted_revision, command.revision)
            return Compacted(self.revision, self.compacted_revision)
        if isinstance(command, RaiseLevel):
            self.command_level = max(self.command_level, command.level)
            return Applied(self.revision, 0)
        if isinstance(command, Stamp):
            self.log_time_ms += command.elapsed_ms
            return Applied(self.revision, 0)
        over = [(o.ends_at_ms, key) for key, o in self.once.items()]
        over = sorted(pair for pair in over if pair[0] <= self.log_time_ms)
        over = over[: max(command.records_max, 0)]
        for _, key in over:
            del self.once[key]
        return Applied(self.revision, len(over))

    # ---- keys -------------------------------------------------------------------------------

    def _return_previous(self, wanted: ReturnPrevious) -> PlainOutcome:
        previous = self.items.get(wanted.command.key)
        outcome = self._write(wanted.command)
        if isinstance(outcome, Written | Deleted | Incremented):
            return Returned(outcome, previous)
        return outcome

    def _write(
        self, command: KeyCommand
    ) -> (
        Written
        | Deleted
        | Incremented
        | ConditionFailed
        | TooLarge
        | NotACounter
        | CounterOverflow
        | LeaseNotFound
        | LeaseFull
    ):
        old = self.items.get(command.key)
        mod_revision = old.mod_revision if old else 0
        if not self._is_met(command.condition, mod_revision):
            return ConditionFailed(self.revision, mod_revision)
        match command:
            case Delete():
                if old is None:
                    return Deleted(self.revision, 0)
                self._remove([command.key])
                return Deleted(self.revision, 1)
            case Increment():
                return self._increment(command, old)
            case Append():
                value = (old.value if old else b"") + command.suffix
                if len(value) > command.value_bytes_max:
                    return TooLarge(self.revision, len(value))
                return self._store(command.key, value, old, old.lease if old else 0)
            case Put():
                return self._put(command, old)

    def _put(self, command: Put, old: Item | None) -> Written | LeaseNotFound | LeaseFull:
        lease = command.lease
        if lease:
            if lease not in self.leases:
                return LeaseNotFound(self.revision)
            if command.key not in self._attached(lease) and self._is_full(lease):
                return LeaseFull(self.revision)
        elif command.ttl_ms:
            lease = self._add_lease(command.ttl_ms, 1, is_private=True)
        return self._store(command.key, command.value, old, lease)

    def _delete_range(self, command: DeleteRange, keys_max: int) -> Deleted | TooManyKeys:
        start, end = command.start, command.end
        keys = [k for k in self.items if start <= k and (end is None or k < end)]
        if self._exceeds(len(keys), keys_max):
            return TooManyKeys(self.revision)
        self._remove(keys)
        return Deleted(self.revision, len(keys))

    def _remove(self, keys: list[bytes]) -> None:
        if keys:
            self._change()
        for key in sorted(keys):
            self.changes.append(KeyChange(key, self.revision, None, self.items.pop(key)))
        self._end_private_leases()

    def _increment(
        self, command: Increment, old: Item | None
    ) -> Incremented | NotACounter | CounterOverflow:
        text = old.value.decode("latin-1") if old else "0"
        digits = text.removeprefix("-")
        if not (digits.isascii() and digits.isdigit() and len(digits) <= 19):
            return NotACounter(self.revision)
        if not -(2**63) <= int(text) < 2**63:
            return NotACounter(self.revision)
        total = int(text) + command.by
        if not -(2**63) <= total < 2**63:
            return CounterOverflow(self.revision, int(text))
        written = self._store(command.key, b"%d" % total, old, old.lease if old else 0)
        return Incremented(written.revision, written.version, total)

    def _store(self, key: bytes, value: bytes, old: Item | None, lease: int) -> Written:
        revision = self._change()
        new = Item(
            key=key,
            value=value,
            create_revision=old.create_revision if old else revision,
            mod_revision=revision,
            version=old.version + 1 if old else 1,
            lease=lease,
        )
        self.items[key] = new
        self.changes.append(KeyChange(key, revision, new, old))
        self._end_private_leases()
        return Written(revision, new.version)

    @staticmethod
    def _is_met(condition: Condition | None, mod_revision: int) -> bool:
        if condition is None:
            return True
        is_as_wished = condition.exists in (None, mod_revision > 0)
        is_listed = condition.revisions is None or (
            mod_revision > 0 and mod_revision in condition.revisions
        )
        return is_as_wished and is_listed

    # ---- transactions -----------------------------------------------------------------------

    def _transact(self, txn: Txn) -> TxnDone | TxnFailed:
        succeeded = all(self._compares(compare) for compare in txn.compares)
        states, leases = list(self.states), deepcopy(self.leases)
        results: list[Written | Deleted | Incremented | Got] = []
        changes = size = 0
        for number, op in enumerate(txn.success if succeeded else txn.failure):
            before = self.items.get(op.key) if not isinstance(op, DeleteRange) else None
            outcome: object = self._op(op, txn.keys_max - changes)
            if isinstance(outcome, Got) and outcome.item:
                size += len(outcome.item.key) + len(outcome.item.value)
            if isinstance(outcome, Got) and size > txn.result_bytes_max:
                outcome = TooLarge(0, size)
            if isinstance(outcome, Deleted):
                changes += outcome.count
            elif isinstance(outcome, Written | Incremented):
                assert before is None or before.version < outcome.version
                changes += 1
            if self._exceeds(changes, txn.keys_max) and not isinstance(outcome, Got | TooLarge):
                outcome = TooManyKeys(0)
            if not isinstance(outcome, Written | Deleted | Incremented | Got):
                assert isinstance(outcome, msgspec.Struct)
                self._roll_back(states, leases)
                reason = msgspec.structs.replace(outcome, revision=self.revision)
                if isinstance(reason, ConditionFailed) and not isinstance(op, DeleteRange):
                    item = self.items.get(op.key)
                    mod_revision = item.mod_revision if item else 0
                    reason = ConditionFailed(self.revision, mod_revision)
                return TxnFailed(self.revision, succeeded, number, reason)  # type: ignore[arg-type]
            results.append(outcome)
        return TxnDone(self.revision, succeeded, tuple(results))

    def _op(self, op: TxnOp, keys_left: int) -> object:
        if isinstance(op, ReadKey):
            return Got(self.items.get(op.key))
        if isinstance(op, DeleteRange):
            return self._delete_range(op, min(op.keys_max, keys_left))
        return self._write(op)

    def _compares(self, compare: Compare, items: dict[bytes, Item] | None = None) -> bool:
        item = (self.items if items is None else items).get(compare.key)
        found: bytes | int
        if compare.target is Target.VALUE:
            if item is None:
                return compare.comparison is Comparison.NOT_EQUAL
            found = item.value
        else:
            found = getattr(item, compare.target.name.lower()) if item else 0
        if isinstance(found, int) != isinstance(compare.value, int):
            return False
        sign = (found > compare.value) - (found < compare.value)  # type: ignore[operator]
        return {
            Comparison.EQUAL: sign == 0,
            Comparison.NOT_EQUAL: sign != 0,
            Comparison.LESS: sign < 0,
            Comparison.GREATER: sign > 0,
        }[compare.comparison]

    # ---- etcd's API -------------------------------------------------------------------------

    def _etcd_command(
        self, command: EtcdTxn | EtcdGrant | EtcdCompact | ChangeUsers | EnableEtcd
    ) -> PlainOutcome:
        match command:
            case ChangeUsers():
                return self._change_users(command)
            case EnableEtcd():
                self.etcd_enabled = True
                if self.revision == 0:
                    self._change()
                return Applied(self.revision, 0)
            case EtcdCompact():
                if command.revision <= self.compacted_revision:
                    return EtcdRefused(self.revision, EtcdReason.COMPACTED)
                return self._keep_house(Compact(command.revision))
            case EtcdGrant():
                if command.lease in self.leases:
                    return EtcdRefused(self.revision, EtcdReason.LEASE_EXISTS)
                ends_at_ms = self.log_time_ms + command.ttl_ms
                self.leases[command.lease] = ModelLease(command.ttl_ms, ends_at_ms, 65_535)
                return LeaseGranted(self.revision, command.lease, command.ttl_ms)
            case EtcdTxn():
                states, leases = list(self.states), deepcopy(self.leases)
                done = self._branch(command.branch, states)
                if isinstance(done, EtcdReason):
                    self._roll_back(states, leases)
                    return EtcdRefused(self.revision, done)
                return done

    def _change_users(self, command: ChangeUsers) -> PlainOutcome:
        revision, _, *tables = self.users
        if command.revision != revision:
            return EtcdRefused(self.revision, EtcdReason.USERS_CHANGED)
        for table, wanted in zip(tables, (command.users, command.roles), strict=True):
            for name, each in wanted.items():
                table.pop(name, None)
                if each is not None:
                    table[name] = each
        self.users = (revision + 1, command.auth_enabled, *tables)
        return Applied(self.revision, 0)

    def _branch(self, branch: EtcdBranch, before: list[dict[bytes, Item]]) -> Branched | EtcdReason:
        succeeded = all(self._etcd_compares(compare, before[-1]) for compare in branch.compares)
        results = []
        for op in branch.success if succeeded else branch.failure:
            match op:
                case EtcdBranch():
                    result: object = self._branch(op, before)
                case EtcdRange():
                    result = self._select(op, before)
                case EtcdDelete():
                    items = _within(self.items, op.start, op.end)
                    self._remove([item.key for item in items])
                    previous = tuple(items) if op.with_previous else ()
                    result = Removed(self.revision, len(items), previous)
                case EtcdPut():
                    result = self._etcd_put(op)
            if isinstance(result, EtcdReason):
                return result
            results.append(result)
        return Branched(self.revision, succeeded, tuple(results))  # type: ignore[arg-type]

    def _etcd_put(self, op: EtcdPut) -> Written | Returned | EtcdReason:
        old = self.items.get(op.key)
        if old is None and None in (op.value, op.lease):
            return EtcdReason.KEY_NOT_FOUND
        if op.lease and op.lease not in self.leases:
            return EtcdReason.LEASE_NOT_FOUND
        is_new = op.lease and (old is None or old.lease != op.lease)
        if is_new and self._is_full(op.lease or 0):
            return EtcdReason.LEASE_FULL
        value = old.value if op.value is None and old else op.value
        lease = old.lease if op.lease is None and old else op.lease
        written = self._store(op.key, value or b"", old, lease or 0)
        return Returned(written, old) if op.with_previous else written

    def _select(self, op: EtcdRange, before: list[dict[bytes, Item]]) -> Selected | EtcdReason:
        if op.revision >= len(before):
            return EtcdReason.FUTURE_REVISION
        if 0 < op.revision < self.compacted_revision:
            return EtcdReason.COMPACTED
        items = _within(before[op.revision] if op.revision else self.items, op.start, op.end)
        count = len(items)
        filters = (op.min_mod_revision, op.max_mod_revision)
        filters += (op.min_create_revision, op.max_create_revision)
        if op.limit and op.is_descending is None and filters == (0, 0, 0, 0):
            items = items[: op.limit + 1]
        items = [
            item
            for item in items
            if item.mod_revision >= op.min_mod_revision
            and item.mod_revision <= (op.max_mod_revision or 1 << 62)
            and item.create_revision >= op.min_create_revision
            and item.create_revision <= (op.max_create_revision or 1 << 62)
        ]
        name = {SortBy.KEY: "key", SortBy.VALUE: "value"}.get(op.sort_by, op.sort_by.name.lower())
        items.sort(key=lambda item: getattr(item, name), reverse=op.is_descending is True)
        if op.count_only:
            return Selected(self.revision, (), count, is_cut=False)
        is_cut = op.limit > 0 and len(items) > op.limit
        items = items[: op.limit] if op.limit else items
        if not op.with_values:
            items = [msgspec.structs.replace(item, value=b"") for item in items]
        return Selected(self.revision, tuple(items), count, is_cut)

    def _etcd_compares(self, compare: EtcdCompare, items: dict[bytes, Item]) -> bool:
        found = _within(items, compare.start, compare.end)
        if compare.target is Target.VALUE and not found:
            return False
        keys = [item.key for item in found] or [b"missing"]
        each = (compare.target, compare.comparison, compare.value)
        return all(self._compares(Compare(key, *each), items) for key in keys)

    # ---- leases -----------------------------------------------------------------------------

    def _attached(self, lease: int) -> list[bytes]:
        return [key for key, item in self.items.items() if item.lease == lease]

    def _is_full(self, lease: int) -> bool:
        known = self.leases[lease]
        return known.is_private or self._exceeds(len(self._attached(lease)) + 1, known.keys_max)

    def _add_lease(
        self, ttl_ms: int, keys_max: int, *, is_private: bool = False, lock: bytes = b""
    ) -> int:
        lease = self._change() + (self._leases_created << 46)
        self._leases_created += 1
        ends_at_ms = self.log_time_ms + ttl_ms
        self.leases[lease] = ModelLease(ttl_ms, ends_at_ms, keys_max, is_private, lock)
        return lease

    def _end_private_leases(self) -> None:
        for lease, known in list(self.leases.items()):
            if known.is_private and not self._attached(lease):
                del self.leases[lease]

    def _end_lease(self, lease: int) -> LeaseRevoked:
        keys = self._attached(lease)
        if lease < 1 << 63:
            self._change()
        ended = self.leases.pop(lease)
        self._remove(keys)
        if ended.lock:
            self._pass_on(ended.lock)
        return LeaseRevoked(self.revision, len(keys))

    def _renew(self, lease: int) -> int:
        known = self.leases[lease]
        known.ends_at_ms = self.log_time_ms + known.ttl_ms
        return known.ttl_ms

    def _lease_command(
        self, command: GrantLease | KeepLeaseAlive | RevokeLease | Expire
    ) -> PlainOutcome:
        if isinstance(command, GrantLease):
            lease = self._add_lease(command.ttl_ms, command.keys_max)
            return LeaseGranted(self.revision, lease, command.ttl_ms)
        lease = command.lease
        known = self.leases.get(lease)
        if isinstance(command, Expire):
            if known is None or known.ends_at_ms > self.log_time_ms:
                return LeaseRevoked(self.revision, 0)
            return self._end_lease(lease)
        if known is None:
            return LeaseNotFound(self.revision)
        if isinstance(command, KeepLeaseAlive):
            return LeaseGranted(self.revision, lease, self._renew(lease))
        names = self._attached(lease) + ([known.lock] if known.lock else [])
        if not all(name.startswith(command.prefix) for name in names):
            return LeaseForbidden(self.revision)
        return self._end_lease(lease)

    # ---- locks ------------------------------------------------------------------------------

    def _lock_command(
        self, command: AcquireLock | KeepLockAlive | ReleaseLock | LeaveLock
    ) -> PlainOutcome:
        lock = self.locks.get(command.name)
        if isinstance(command, AcquireLock):
            return self._acquire(command, lock)
        if isinstance(command, LeaveLock):
            if lock is not None and lock.ticket == command.ticket != 0:
                if not command.releases:
                    return LockHeld(self.revision, lock.token, lock.ttl_ms)
                self._end_lease(lock.token)
            elif lock is not None and command.ticket in [w.ticket for w in lock.waiters]:
                self._change()
                lock.waiters = [w for w in lock.waiters if w.ticket != command.ticket]
            return LockReleased(self.revision)
        if lock is None or lock.token != command.token:
            return LockLost(self.revision)
        if isinstance(command, KeepLockAlive):
            return LockHeld(self.revision, lock.token, self._renew(lock.token))
        self._end_lease(lock.token)
        return LockReleased(self.revision)

    def _is_held(self, name: bytes, token: int) -> bool:
        lock = self.locks.get(name)
        return lock is not None and lock.token == token

    def _acquire(self, command: AcquireLock, lock: ModelLock | None) -> PlainOutcome:
        if lock is None:
            token = self._add_lease(command.ttl_ms, 10_000, lock=command.name)
            self.locks[command.name] = ModelLock(token, command.owner, command.ttl_ms, token)
            return LockHeld(self.revision, token, command.ttl_ms)
        if lock.owner == command.owner:
            lock.ticket = 0
            return LockHeld(self.revision, lock.token, self._renew(lock.token))
        until_ms = self.log_time_ms + command.wait_ms
        waiting = [w for w in lock.waiters if w.until_ms > self.log_time_ms]
        for waiter in waiting:
            if waiter.owner == command.owner:
                waiter.ticket = self._change()
                waiter.until_ms = max(waiter.until_ms, until_ms)
                lock.waiters = waiting
                return LockQueued(self.revision, waiter.ticket)
        if command.wait_ms == 0 or len(waiting) >= command.waiters_max:
            return LockBusy(self.revision, lock.owner)
        ticket = self._change()
        lock.waiters = [*waiting, ModelWaiter(ticket, command.owner, command.ttl_ms, until_ms)]
        return LockQueued(self.revision, ticket)

    def _pass_on(self, name: bytes) -> None:
        lock = self.locks.pop(name)
        waiting = [w for w in lock.waiters if w.until_ms > self.log_time_ms]
        if waiting:
            first = waiting.pop(0)
            token = self._add_lease(first.ttl_ms, 10_000, lock=name)
            ticket = first.ticket
            self.locks[name] = ModelLock(token, first.owner, first.ttl_ms, ticket, waiting)
            self.grants.append(LockGrant(name, ticket, token, first.ttl_ms))


def _within(items: dict[bytes, Item], start: bytes, end: bytes | None) -> list[Item]:
    """Return the items of an etcd-style range, in key order."""
    if end == b"":
        return [items[start]] if start in items else []
    return [items[k] for k in sorted(items) if start <= k and (end is None or k < end)]
