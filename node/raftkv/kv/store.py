"""The replicated state machine: it applies committed entries and serves reads.

The node passes it entries that are committed and locally durable, and reads whose index has been
applied. It must not do any I/O other than through the engine: applying an entry may depend only on
the state and the entry, or replicas would diverge.

Invariants: the tables hold the effects of exactly the entries up to ``applied_index``, because that
index is written together with the effects. Two replicas at the same index have the same tables and
chain hash, however their entries were split into slices.

The exception is an entry that is too large for one slice. It is *paused* between slices, with part
of a revision in the tables. Readers ignore that part, because they read at `Store.revision`. A
store that a crash left paused cannot be opened, and is rebuilt from the snapshot and the log.

Source: Raft paper 5.3 (apply in log order), thesis 5.1 (memory or disk state machines).
"""

from collections.abc import Callable, Container, Iterable, Sequence
from itertools import islice
from typing import Any, Final, cast

import msgspec

from raftkv.kv import commands, compaction, etcd, idempotency, keys, leases, locks, records, slots
from raftkv.kv.commands import Command, EtcdSweep, LeaderCommand, Sweep, decode_batch
from raftkv.kv.compat.etcd_level0 import LimitedTransaction
from raftkv.kv.engine import Engine, EngineReader, EngineWriter, StoreError, Table
from raftkv.kv.history import RevisionCompacted, check_not_compacted, item_before, item_of
from raftkv.kv.outcomes import (
    Applied,
    Branched,
    EtcdReason,
    EtcdRefused,
    Item,
    LockGrant,
    LockLost,
    LockReleased,
    Outcome,
    PlainOutcome,
)
from raftkv.kv.pins import Pins
from raftkv.kv.queues import Queues
from raftkv.kv.rewrite import Rewrite
from raftkv.kv.slice import CHUNK_KEYS, FIRST_CHUNK_KEYS, Slice, Steps
from raftkv.kv.txn import transact
from raftkv.kv.users import NO_USERS, Users, decode_users
from raftkv.levels import LATEST_LEVEL, LEVELS, CommandLevel
from raftkv.raft.messages import Entry, EntryType

__all__ = ["AppliedEntry", "ApplyError", "RevisionCompacted", "Store", "StoreError"]

# The result is one outcome per command, or None for an entry without a batch.
_EntrySteps = Steps[tuple[Outcome, ...] | None]

#: The chain hash is saved at multiples of this index, for comparison with peers.
HASH_INTERVAL: Final = 1024
_HASHES_KEPT: Final = 8
#: A slice ends after the entry that exceeds this, which bounds its memory.
SLICE_BYTES_MAX: Final = 2 << 20
#: Stop adding leases to one expiry batch at this many keys. A single lease may have more.
KEYS_EXPIRED_TOGETHER: Final = 1000
#: Records that one `Sweep` may scan: few enough that it is rarely paused.
SWEEP_RECORDS: Final = 200
# The steps after which a read-only transaction gives up, because it cannot be paused.
_READ_STEPS_MAX: Final = 2048

_ENCODER: Final = msgspec.msgpack.Encoder()
_LOG_TIME_KEY: Final = b"log_time"


class ApplyError(StoreError):
    """An entry cannot be applied, on any replica. The cause is a bug or a corrupt log."""


class AppliedEntry(msgspec.Struct, frozen=True, gc=False):
    index: int
    term: int
    outcomes: tuple[Outcome, ...] | None  # one per command, or None if the entry has no batch
    grants: tuple[LockGrant, ...] = ()  # locks that its commands passed to waiters
    changed_locks: tuple[bytes, ...] = ()


class SliceSummary(msgspec.Struct, frozen=True, gc=False):
    """What a slice has changed, for those who wait for changes."""

    after_revision: int = 0
    keys: Sequence[bytes] | None = None  # at least those that it changed, or None if unknown
    has_deleted_leased_key: bool = False


class Store:
    """The state machine. It needs exclusive use of ``engine``, which may be empty.

    Every method raises `StoreError` if the engine fails. After any exception the caller must stop,
    and the tables are as of the engine's last commit.
    """

    def __init__(self, engine: Engine, chunk_keys: int = CHUNK_KEYS) -> None:
        self.engine = engine
        #: While the store is being copied to a new engine, writes go through this.
        self.rewrite: Rewrite | None = None
        #: The most keys that a large command handles between two chances to pause.
        self.chunk_keys = chunk_keys
        self.pins = Pins()
        self.queues = Queues(lambda: self.engine.budget.is_overdrawn())  # noqa: PLW0108 - replaced
        self.last_slice = SliceSummary()
        self._paused: tuple[Slice, _EntrySteps] | None = None
        with engine.read() as reader:
            if reader.get(Table.META, records.PAUSED_KEY) is not None:
                raise StoreError("the previous process stopped in the middle of an entry")
            level = reader.get(Table.META, records.LEVEL_KEY)
            #: The level that all members support (`raftkv.kv.commands.RaiseLevel`).
            self.command_level = _level_of(int.from_bytes(level or b""))
            data = reader.get(Table.META, records.META_KEY)
            hashes = reader.get(Table.META, records.HASHES_KEY)
            #: Whether etcd's API has had a client (`raftkv.kv.commands.EnableEtcd`).
            self.etcd_enabled = reader.get(Table.META, records.ETCD_KEY) is not None
            users = reader.get(Table.META, records.USERS_KEY)
            #: The members with a raised NOSPACE alarm.
            self.alarms = etcd.decode_alarms(reader.get(Table.META, records.ALARMS_KEY) or b"")
        self._publish(records.Meta() if data is None else records.decode_meta(data))
        #: The last revision that a client of etcd's API may have compacted, as opposed to the
        #: leader. The tables do not record that, so all earlier compactions count.
        self.client_compaction = self.compacted_revision
        #: Index and chain hash at the last multiples of `HASH_INTERVAL`, ascending.
        self.hashes = () if hashes is None else records.decode_hashes(hashes)
        #: Users, roles and permissions of etcd's API.
        self.users: Users = NO_USERS if users is None else decode_users(users)

    def _publish(self, meta: records.Meta) -> None:
        """Make a state visible. `Meta` explains these attributes, which others only read."""
        self._meta = meta
        self.applied_index, self.chain_hash = meta.applied_index, meta.chain_hash
        self.revision, self.log_time_ms = meta.revision, meta.log_time_ms
        self.compacted_revision, self.swept_position = meta.compacted_revision, meta.swept
        self.key_count, self.logical_bytes = meta.key_count, meta.logical_bytes
        self.lease_count, self.lock_count = meta.lease_count, meta.lock_count
        self.once_count, self.once_bytes = meta.once_count, meta.once_bytes

    @property
    def is_paused(self) -> bool:
        """Whether the entry after `applied_index` is partly applied.

        Until it is complete, only keys and their changes may be read, and no copy may be started.
        """
        return self._paused is not None

    @property
    def paused_deletions(self) -> int:
        """By how many keys the paused entry has shrunk the store so far."""
        return 0 if self._paused is None else self.key_count - self._paused[0].key_count

    @property
    def swept_revision(self) -> int:
        """The last revision whose changes no longer keep any old value in the store."""
        return compaction.swept_revision(self.swept_position)

    @property
    def is_swept(self) -> bool:
        """Whether all compacted history has been removed."""
        kept = 1 if self._sweep_command() is EtcdSweep else 0
        return self.swept_revision >= self.compacted_revision - kept

    def _sweep_command(self) -> type[Sweep | EtcdSweep]:
        """`EtcdSweep` keeps the compacted revision, unless a `Sweep` has started to remove it."""
        reached = records.revision_of(self.swept_position)
        is_started = self.swept_revision < reached == self.compacted_revision
        return Sweep if is_started else EtcdSweep

    @property
    def has_old_values(self) -> bool:
        """Whether compacting and sweeping could free any space."""
        with self.engine.read() as reader:
            tables = Table.REPLACED, Table.DELETED
            return any(reader.chunk(table, b"", None, 1).keys for table in tables)

    @property
    def is_time_needed(self) -> bool:
        """Whether anything can expire, so that the leader must advance log time."""
        # A lock with waiters is held, so it has a lease.
        return self.lease_count > 0 or self.once_count > 0

    def next_expiry_ms(self) -> int:
        """Return the log time at which something ends next. Requires `is_time_needed`."""
        with self.engine.read() as reader:
            firsts = (
                islice(reader.scan(t, b"", None), 1) for t in (Table.DEADLINE, Table.ONCE_END)
            )
            return min(records.decode_number(key) for first in firsts for key, _ in first)

    def due(
        self,
        now_ms: int,
        limit: int,
        spares: Callable[[int, int], bool] = lambda *_: False,
        skipped: Container[Command] = (),
    ) -> list[LeaderCommand]:
        """Return up to ``limit`` expiry and sweep commands that are due at log time ``now_ms``.

        They are returned again until they are applied, except for the ``skipped`` expiries. A
        lease is left out if ``spares`` holds for its milliseconds overdue and its TTL.
        """
        needs_sweep = not self.is_swept
        if limit <= 0 or not (needs_sweep or self.is_time_needed):
            return []
        end = records.encode_number(now_ms + 1)
        due: list[LeaderCommand] = []
        with self.engine.read() as reader:
            if needs_sweep or next(reader.scan(Table.ONCE_END, b"", end), None) is not None:
                due.append(self._sweep_command()(SWEEP_RECORDS))
            ended = (
                commands.Expire(records.decode_number(deadline[8:]))
                for deadline, _ in reader.scan(Table.DEADLINE, b"", end)
            )
            key_count = 0
            for expire in islice((each for each in ended if each not in skipped), limit - len(due)):
                if key_count >= KEYS_EXPIRED_TOGETHER:
                    break
                record = reader.get(Table.LEASE, records.encode_number(expire.lease))
                assert record is not None, "DEADLINE refers to a lease that does not exist"
                lease = records.decode_lease(record)
                if not spares(now_ms - lease.ends_at_ms, lease.ttl_ms):
                    due.append(expire)
                    key_count += lease.key_count
        return due

    def apply(
        self, entries: Sequence[Entry], *, stops_at_compaction: bool = False
    ) -> list[AppliedEntry]:
        """Apply a slice of consecutive entries, starting right after `applied_index`.

        All effects become visible together with the applied index, revision, hash and counts, in
        one write of the engine. Because this runs on the event loop, it stops after the entry that
        spends the engine's budget, or within one that overdraws it. The result has one element per
        completed entry. Call it again with the remaining entries. With ``stops_at_compaction``, it
        also stops after an entry that compacts, so that watches can read the history before it is
        swept.

        Raises:
            ApplyError: An entry cannot be decoded.
        """
        if not entries:
            return []
        applied: list[AppliedEntry] = []
        index, chain_hash = self.applied_index, self.chain_hash
        hashes, size_bytes, was_paused = self.hashes, 0, self._paused is not None
        compacted_revision, budget = self.compacted_revision, self.engine.budget
        must_pause = budget.is_spent if was_paused else budget.is_overdrawn
        with budget, (self.rewrite or self.engine).write() as writer:
            slice_, steps = self._paused or (self._start_slice(writer, self.command_level), None)
            slice_.buffer.writer = writer
            for entry in entries:
                assert entry.index == index + 1, f"{entry.index} is applied as entry {index + 1}"
                steps = steps or _execute(slice_, entry)
                try:
                    next(steps)
                    while not must_pause():
                        next(steps)
                except StopIteration as done:
                    steps, outcomes = None, done.value
                else:
                    slice_.pause_count += 1
                    break
                encoded = b"" if outcomes is None else _ENCODER.encode(outcomes)
                index, chain_hash = index + 1, slice_.effects.link(chain_hash, entry, encoded)
                grants, changed_locks = tuple(slice_.grants), tuple(slice_.changed_locks)
                applied.append(AppliedEntry(index, entry.term, outcomes, grants, changed_locks))
                if changed_locks:
                    slice_.grants, slice_.changed_locks = [], []
                if index % HASH_INTERVAL == 0:
                    hashes = (*hashes, (index, chain_hash))[-_HASHES_KEPT:]
                    writer.put(Table.META, records.HASHES_KEY, records.encode_hashes(hashes))
                size_bytes += len(entry.data) + len(encoded)
                # Some reads and all snapshots wait for a store that is not paused. They would
                # starve if the next large entry started in the slice that ends a paused one.
                if was_paused or size_bytes > SLICE_BYTES_MAX or budget.is_spent():
                    break
                if stops_at_compaction and slice_.compacted_revision != compacted_revision:
                    break
            slice_.write()
            meta = slice_.meta(index, chain_hash)
            if steps is not None:
                meta = msgspec.structs.replace(
                    meta,
                    revision=slice_.complete_revision,
                    key_count=self.key_count,
                    logical_bytes=self.logical_bytes,
                )
                writer.put(Table.META, records.PAUSED_KEY, b"1")
            elif was_paused:
                writer.delete(Table.META, (records.PAUSED_KEY,))
            writer.put(Table.META, records.META_KEY, records.encode_meta(meta))
        # Update the cached state only now, because ending the write can fail too.
        self._paused = None if steps is None else (slice_, steps)
        self.last_slice = SliceSummary(
            self.revision, slice_.buffer.flushed_keys, slice_.has_deleted_leased_key
        )
        self._publish(meta)
        self.hashes, self.alarms = hashes, slice_.alarms
        self.etcd_enabled, self.users = slice_.etcd_enabled, slice_.users
        self.command_level = slice_.command_level
        self.client_compaction = slice_.client_compaction or self.client_compaction
        return applied

    def _start_slice(self, writer: EngineWriter, command_level: CommandLevel) -> Slice:
        return Slice(
            writer,
            self._meta,
            etcd_enabled=self.etcd_enabled,
            users=self.users,
            alarms=self.alarms,
            command_level=command_level,
            chunk_keys=self.chunk_keys,
            pins=self.pins,
            queues=self.queues,
        )

    def read_txn(self, txn: commands.EtcdTxn) -> Branched | EtcdRefused:
        """Evaluate a transaction that is read-only in every branch, in one step.

        One that takes too long for that is refused, and must go through the log.
        """
        assert self._paused is None, "a paused store has no consistent current state"
        with self.engine.read() as reader:
            # The cast is safe because a read-only transaction never writes. Nor does it reach other
            # members, so their command level does not matter.
            slice_ = self._start_slice(cast("EngineWriter", reader), LATEST_LEVEL)
            steps = etcd.Transaction(slice_, txn).run()
            try:
                for _ in range(_READ_STEPS_MAX):
                    next(steps)
                    if self.engine.budget.is_overdrawn():
                        break
            except StopIteration as done:
                return cast("Branched | EtcdRefused", done.value)
        return EtcdRefused(self.revision, EtcdReason.TOO_MANY_KEYS)

    def get(self, key: bytes) -> Item | None:
        with self.engine.read() as reader:
            return self._get(reader, key)

    def get_each(self, keys: Iterable[bytes], bytes_max: int) -> list[Item | None]:
        """Return the current items under ``keys``, in one read of the engine.

        The result stops after the item whose value takes the total beyond ``bytes_max``, or
        that spends the budget.
        """
        items: list[Item | None] = []
        is_spent = self.engine.budget.is_spent
        known: dict[bytes, Item | None] = {}  # many requests may be for the same key
        with self.engine.read() as reader:
            for key in keys:
                item = known[key] = known.get(key) or self._get(reader, key)
                items.append(item)
                if item is not None:
                    bytes_max -= len(item.value)
                if bytes_max < 0 or is_spent():
                    break
        return items

    def get_at(self, key: bytes, revision: int) -> Item | None:
        """Return the item under ``key`` at ``revision``, or raise `RevisionCompacted`."""
        with self.engine.read() as reader:
            check_not_compacted(reader, revision)
            return item_before(reader, key, records.rev_key(revision + 1, 0))

    def _get(self, reader: EngineReader, key: bytes) -> Item | None:
        if self._paused is not None:
            return item_before(reader, key, records.rev_key(self.revision + 1, 0))
        version = reader.get(Table.CUR, key)
        return None if version is None else item_of(reader, version)


# ---- running an entry's commands ------------------------------------------------------------


def _execute(slice_: Slice, entry: Entry) -> _EntrySteps:
    """Apply the commands of one entry. The changes of each share one revision."""
    slice_.effects.is_folded = not slice_.command_level.has_key_limits
    if entry.type != EntryType.NORMAL:
        return None
    try:
        batch = decode_batch(entry.data)
    except ValueError as error:
        raise ApplyError(f"entry {entry.index} cannot be decoded: {error}") from error
    outcomes: list[Outcome] = []
    for command in batch:
        slice_.start_command()
        ends_chunk = not slice_.command_count % FIRST_CHUNK_KEYS
        if ends_chunk:
            slice_.write()  # modifying a page may wait for the disk, which the budget must see
        if outcomes and (ends_chunk or type(command) is not commands.Put):  # a put reads no value
            yield
        if (do := _IN_ONE_STEP.get(type(command))) is not None:
            outcomes.append(do(slice_, command))
        elif isinstance(command, commands.Once):
            outcomes.append((yield from _do_once(slice_, command)))
        else:
            outcomes.append((yield from _do(slice_, command)))
    return tuple(outcomes)


def _do_once(slice_: Slice, command: commands.Once) -> Steps[Outcome]:
    memory = slots if slots.uses_slot(command, slice_.command_level) else idempotency
    recalled: Outcome | None = memory.recall(slice_, command)
    if recalled is not None:
        return recalled
    outcome = yield from _do(slice_, command.command)
    memory.remember(slice_, command, outcome)
    return outcome


def _do(slice_: Slice, command: Command) -> Steps[PlainOutcome]:
    """Apply a command. Those that may touch any number of keys do so in steps."""
    match command:
        case commands.EtcdTxn():
            kind = LimitedTransaction if slice_.command_level.has_key_limits else etcd.Transaction
            return (yield from kind(slice_, command).run())
        case commands.Txn():
            return (yield from transact(slice_, command))
        case commands.DeleteRange():
            return (yield from keys.delete_range(slice_, command, command.keys_max))
        case commands.RevokeLease():
            return (yield from leases.revoke(slice_, command))
        case commands.Expire():
            return (yield from leases.expire(slice_, command))
        case commands.ReleaseLock() | commands.LeaveLock():
            return (yield from _release(slice_, command))
        case Sweep() | EtcdSweep():
            return (yield from compaction.sweep(slice_, command))
        case commands.Fenced():
            if not locks.is_held(slice_, command.name, command.token):
                return LockLost(slice_.revision)
            return (yield from _do(slice_, command.command))
        case _:
            return _IN_ONE_STEP[type(command)](slice_, command)


def _release(
    slice_: Slice, command: commands.ReleaseLock | commands.LeaveLock
) -> Steps[PlainOutcome]:
    if isinstance(command, commands.LeaveLock):
        token = locks.leave(slice_, command)
        if not isinstance(token, int):
            return token
    elif locks.is_held(slice_, command.name, command.token):
        token = command.token
    else:
        return LockLost(slice_.revision)
    yield from leases.end(slice_, token)
    return LockReleased(slice_.revision)


def _stamp(slice_: Slice, command: commands.Stamp) -> Applied:
    slice_.log_time_ms = slice_.after(command.elapsed_ms)
    slice_.effects.note(Table.META, _LOG_TIME_KEY, records.encode_number(slice_.log_time_ms))
    return Applied(slice_.revision, 0)


def _level_of(number: int) -> CommandLevel:
    if number not in LEVELS:
        raise StoreError(f"the store has command level {number}, which needs a later release")
    return LEVELS[number]


def _raise_level(slice_: Slice, command: commands.RaiseLevel) -> Applied:
    slice_.command_level = max(slice_.command_level, _level_of(command.level))
    slice_.set_meta(records.LEVEL_KEY, bytes((slice_.command_level.number,)))
    return Applied(slice_.revision, 0)


_IN_ONE_STEP: Final[dict[type, Callable[[Slice, Any], PlainOutcome]]] = {
    commands.Put: keys.put,
    commands.Delete: keys.do_key_command,
    commands.Append: keys.do_key_command,
    commands.Increment: keys.do_key_command,
    commands.ReturnPrevious: keys.return_previous,
    commands.GrantLease: leases.grant,
    commands.KeepLeaseAlive: leases.keep_alive,
    commands.AcquireLock: locks.acquire,
    commands.KeepLockAlive: locks.keep_alive,
    commands.Stamp: _stamp,
    commands.Compact: compaction.compact,
    commands.RaiseLevel: _raise_level,
    commands.EnableEtcd: etcd.enable_etcd_api,
    commands.EtcdGrant: etcd.grant,
    commands.EtcdGrantNegative: etcd.grant,
    commands.EtcdCompact: etcd.compact,
    commands.ChangeUsers: etcd.change_users,
    commands.SetAlarm: etcd.set_alarm,
}
