"""The replicated state machine: it applies committed entries and serves reads.

The node passes it entries that are committed and locally durable, and reads whose index has been
applied. It must not do any I/O other than through the engine: applying an entry may depend only on
the state and the entry, or replicas would diverge.

Invariants: the tables hold the effects of exactly the entries up to ``applied_index``, because that
index is written together with the effects. Two replicas at the same index have the same tables and
chain hash, however their entries were split into slices.
Source: Raft paper 5.3 (apply in log order), thesis 5.1 (memory or disk state machines).
"""

import struct
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from itertools import chain, islice
from typing import Final, cast

import msgspec

from raftkv.kv import etcd, history, idempotency, keys, leases, locks
from raftkv.kv.commands import (
    AcquireLock,
    Append,
    ChangeUsers,
    Command,
    Compact,
    Delete,
    DeleteRange,
    EnableEtcd,
    EtcdCommand,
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
    LeaderCommand,
    LeaveLock,
    Once,
    Put,
    ReleaseLock,
    ReturnPrevious,
    RevokeLease,
    SetAlarm,
    Stamp,
    Sweep,
    Txn,
    decode_batch,
)
from raftkv.kv.engine import Engine, EngineReader, EngineWriter, StoreError, Table
from raftkv.kv.history import RevisionCompacted, check_not_compacted, is_swept
from raftkv.kv.outcomes import (
    Branched,
    EtcdRefused,
    Item,
    LockGrant,
    LockLost,
    LockReleased,
    Outcome,
    PlainOutcome,
    Swept,
)
from raftkv.kv.records import (
    ALARMS_KEY,
    CHAIN_HASH_BYTES,
    ETCD_KEY,
    HASHES_KEY,
    META_KEY,
    USERS_KEY,
    Meta,
    current_rev_key,
    decode_hashes,
    decode_item,
    decode_lease,
    decode_meta,
    decode_number,
    encode_hashes,
    encode_meta,
    encode_number,
    rev_key_last,
)
from raftkv.kv.slice import Slice
from raftkv.kv.txn import transact
from raftkv.kv.users import NO_USERS, Users, decode_users, encode_users
from raftkv.raft.messages import Entry, EntryType

__all__ = ["AppliedEntry", "ApplyError", "RevisionCompacted", "Store", "StoreError"]

#: The chain hash is saved at multiples of this index, for comparison with peers.
HASH_INTERVAL: Final = 1024
_HASHES_KEPT: Final = 8
# A slice ends after the entry that exceeds these limits, which allow about 2 ms of work.
SLICE_BYTES_MAX: Final = 4 << 20
SLICE_RECORDS_MAX: Final = 1024
#: Stop adding leases to one expiry batch at this many keys. A single lease may have more.
KEYS_EXPIRED_TOGETHER: Final = 1000
#: Records that one `Sweep` may scan: few enough for one turn of the event loop.
SWEEP_RECORDS: Final = 200

# An entry's header in the chain hash: index, term, type, and the sizes of data and outcomes.
_LINK: Final = struct.Struct(">QQBII")
_ENCODER: Final = msgspec.msgpack.Encoder()


class ApplyError(StoreError):
    """An entry cannot be applied, on any replica. The cause is a bug or a corrupt log."""


class AppliedEntry(msgspec.Struct, frozen=True, gc=False):
    index: int
    term: int
    outcomes: tuple[Outcome, ...] | None  # one per command, or None if the entry has no batch
    grants: tuple[LockGrant, ...] = ()  # locks that its commands passed to waiters


class Store:
    """The state machine. It needs exclusive use of ``engine``, which may be empty.

    Every method raises `StoreError` if the engine fails. After any exception the caller must stop,
    and the tables are as of the engine's last commit.
    """

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        with engine.read() as reader:
            data = reader.get(Table.META, META_KEY)
            hashes = reader.get(Table.META, HASHES_KEY)
            self._etcd_enabled = reader.get(Table.META, ETCD_KEY) is not None
            users = reader.get(Table.META, USERS_KEY)
            #: The members with a raised NOSPACE alarm.
            self.alarms = etcd.decode_alarms(reader.get(Table.META, ALARMS_KEY) or b"")
        self._meta = Meta() if data is None else decode_meta(data)
        self._hashes = () if hashes is None else decode_hashes(hashes)
        #: Users, roles and permissions of etcd's API.
        self.users: Users = NO_USERS if users is None else decode_users(users)

    @property
    def applied_index(self) -> int:
        """The last entry whose effects are in the store, or 0."""
        return self._meta.applied_index

    @property
    def revision(self) -> int:
        """The revision of the last command that changed something, or 0."""
        return self._meta.revision

    @property
    def chain_hash(self) -> bytes:
        """A 32-byte hash of everything applied, equal on all replicas at the same index."""
        return self._meta.chain_hash

    @property
    def key_count(self) -> int:
        return self._meta.key_count

    @property
    def logical_bytes(self) -> int:
        """The size that the quota applies to, which is the same on all replicas.

        It covers keys with their history, leases, locks and idempotency records.
        """
        return self._meta.logical_bytes

    @property
    def log_time_ms(self) -> int:
        """The log time: milliseconds that have passed according to the entries."""
        return self._meta.log_time_ms

    @property
    def compacted_revision(self) -> int:
        """The oldest readable revision, or 0 if the store was never compacted."""
        return self._meta.compacted_revision

    @property
    def is_swept(self) -> bool:
        """Whether all compacted history has been removed."""
        kept = 1 if self._etcd_enabled else 0  # see `EtcdSweep`
        return is_swept(self._meta.swept, self._meta.compacted_revision - kept)

    @property
    def has_history(self) -> bool:
        """Whether compacting and sweeping could free any space."""
        return self._meta.compacted_revision < self._meta.revision or not self.is_swept

    @property
    def lease_count(self) -> int:
        """The number of leases, including those of locks and of single keys."""
        return self._meta.lease_count

    @property
    def lock_count(self) -> int:
        return self._meta.lock_count

    @property
    def once_count(self) -> int:
        """The number of idempotency records."""
        return self._meta.once_count

    @property
    def once_bytes(self) -> int:
        """Bytes of the idempotency records, which are part of `logical_bytes`."""
        return self._meta.once_bytes

    @property
    def hashes(self) -> tuple[tuple[int, bytes], ...]:
        """Index and chain hash at the last multiples of `HASH_INTERVAL`, ascending."""
        return self._hashes

    @property
    def etcd_enabled(self) -> bool:
        """Whether etcd's API is enabled, which requires that all members support it."""
        return self._etcd_enabled

    @property
    def is_time_needed(self) -> bool:
        """Whether anything can expire, so that the leader must advance log time."""
        # A lock with waiters is held, so it has a lease.
        return self._meta.lease_count > 0 or self._meta.once_count > 0

    def due(self, now_ms: int, limit: int) -> list[LeaderCommand]:
        """Return up to ``limit`` expiry and sweep commands that are due at log time ``now_ms``.

        ``now_ms`` is what `log_time_ms` will be when they are applied. They are returned again
        until then, so the caller must track which are in flight.
        """
        needs_sweep = not self.is_swept
        if limit <= 0 or not (needs_sweep or self.is_time_needed):
            return []
        end = encode_number(now_ms + 1)
        commands: list[LeaderCommand] = []
        with self.engine.read() as reader:
            if needs_sweep or next(reader.scan(Table.ONCE_END, b"", end), None) is not None:
                sweep = EtcdSweep if self._etcd_enabled else Sweep
                commands.append(sweep(SWEEP_RECORDS))
            ended = islice(reader.scan(Table.DEADLINE, b"", end), limit - len(commands))
            key_count = 0
            for deadline, _ in ended:
                if key_count >= KEYS_EXPIRED_TOGETHER:
                    break
                commands.append(Expire(decode_number(deadline[8:])))
                record = reader.get(Table.LEASE, deadline[8:])
                assert record is not None, "DEADLINE refers to a lease that does not exist"
                key_count += decode_lease(record).key_count
        return commands

    def apply(self, entries: Sequence[Entry]) -> list[AppliedEntry]:
        """Apply a slice of consecutive entries, starting right after `applied_index`.

        All effects become visible together with the applied index, revision, hash and counts, in
        one write of the engine. Because this runs on the event loop, it stops after the entry that
        exceeds the slice limits. The result has one element per applied entry.

        Raises:
            ApplyError: An entry cannot be decoded.
        """
        if not entries:
            return []
        applied = []
        with self.engine.write() as writer:
            slice_ = Slice(
                writer,
                self._meta,
                etcd_enabled=self._etcd_enabled,
                users=self.users,
                alarms=self.alarms,
            )
            index, chain_hash = self._meta.applied_index, self._meta.chain_hash
            hashes, touched_bytes = self._hashes, 0
            for entry in entries:
                index += 1
                assert entry.index == index, f"entry {entry.index} is applied as entry {index}"
                grant_count = len(slice_.grants)
                outcomes, chain_hash, size_bytes = _apply_entry(slice_, entry, chain_hash)
                grants = tuple(slice_.grants[grant_count:])
                applied.append(AppliedEntry(index, entry.term, outcomes, grants))
                if index % HASH_INTERVAL == 0:
                    hashes = (*hashes, (index, chain_hash))[-_HASHES_KEPT:]
                touched_bytes += size_bytes
                if touched_bytes > SLICE_BYTES_MAX or len(slice_.records) > SLICE_RECORDS_MAX:
                    break
            slice_.write()
            meta = slice_.meta(index, chain_hash)
            writer.put(Table.META, META_KEY, encode_meta(meta))
            if hashes is not self._hashes:
                writer.put(Table.META, HASHES_KEY, encode_hashes(hashes))
            if slice_.etcd_enabled and not self._etcd_enabled:
                writer.put(Table.META, ETCD_KEY, b"1")
            if slice_.users is not self.users:
                writer.put(Table.META, USERS_KEY, encode_users(slice_.users))
            if slice_.alarms is not self.alarms:
                writer.put(Table.META, ALARMS_KEY, etcd.encode_alarms(slice_.alarms))
        # Update the cached state only now, because ending the write can fail too.
        self._meta, self._hashes, self.alarms = meta, hashes, slice_.alarms
        self._etcd_enabled, self.users = slice_.etcd_enabled, slice_.users
        return applied

    def read_txn(self, txn: EtcdTxn) -> Branched | EtcdRefused:
        """Evaluate a transaction that is read-only in every branch."""
        with self.engine.read() as reader:
            # The cast is safe because a read-only transaction never writes.
            slice_ = Slice(
                cast("EngineWriter", reader), self._meta, etcd_enabled=self._etcd_enabled
            )
            return etcd.transact(slice_, txn)

    def get(self, key: bytes) -> Item | None:
        with self.engine.read() as reader:
            return _get(reader, key)

    def get_each(self, keys: Iterable[bytes], bytes_max: int) -> list[Item | None]:
        """Return the current items under ``keys``, in one read of the engine.

        The result stops after the item whose value takes the total beyond ``bytes_max``.
        """
        items: list[Item | None] = []
        known: dict[bytes, Item | None] = {}  # many requests may be for the same key
        with self.engine.read() as reader:
            for key in keys:
                item = known[key] = known.get(key) or _get(reader, key)
                items.append(item)
                if item is not None:
                    bytes_max -= len(item.value)
                    if bytes_max < 0:
                        break
        return items

    def get_at(self, key: bytes, revision: int) -> Item | None:
        """Return the item under ``key`` at ``revision``, or raise `RevisionCompacted`."""
        last = rev_key_last(revision)
        with self.engine.read() as reader:
            check_not_compacted(reader, revision)
            current = reader.get(Table.CUR, key)
            if current is not None and current_rev_key(current) <= last:
                at: bytes | None = current_rev_key(current)
            else:
                at = reader.hist_floor(key, last)
            if at is None:
                return None
            record = reader.get(Table.REV, at)
        assert record is not None, "the history refers to a record missing from REV"
        return decode_item(at, record)


def _get(reader: EngineReader, key: bytes) -> Item | None:
    current = reader.get(Table.CUR, key)
    if current is None:
        return None
    at = current_rev_key(current)
    record = reader.get(Table.REV, at)
    assert record is not None, "CUR refers to a record missing from REV"
    return decode_item(at, record)


def _apply_entry(
    slice_: Slice, entry: Entry, chain_hash: bytes
) -> tuple[tuple[Outcome, ...] | None, bytes, int]:
    """Apply an entry. Return its outcomes, the new chain hash, and the number of bytes hashed."""
    outcomes: tuple[Outcome, ...] | None = None
    encoded_outcomes = b""
    record_count, mutation_count = len(slice_.records), len(slice_.mutations)
    if entry.type == EntryType.NORMAL:
        try:
            commands = decode_batch(entry.data)
        except ValueError as error:
            raise ApplyError(f"entry {entry.index} cannot be decoded: {error}") from error
        outcomes = tuple([execute(slice_, command) for command in commands])
        encoded_outcomes = _ENCODER.encode(outcomes)
    link = _LINK.pack(entry.index, entry.term, entry.type, len(entry.data), len(encoded_outcomes))
    mutations = chain.from_iterable(slice_.records[record_count:])
    others = slice_.mutations[mutation_count:]
    touched = b"".join((chain_hash, link, entry.data, encoded_outcomes, *mutations, *others))
    chain_hash = blake2b(touched, digest_size=CHAIN_HASH_BYTES).digest()
    return outcomes, chain_hash, len(touched)


# ---- command dispatch -------------------------------------------------------------------------


def execute(slice_: Slice, command: Command) -> Outcome:
    """Apply one command. All its changes share one revision."""
    slice_.start_command()
    if isinstance(command, Put):  # fast path for the most frequent command
        return keys.put(slice_, command)
    if isinstance(command, Once):
        recalled = idempotency.recall(slice_, command)
        if recalled is not None:
            return recalled
        outcome = _do(slice_, command.command)
        idempotency.remember(slice_, command, outcome)
        return outcome
    return _do(slice_, command)


def _do(slice_: Slice, command: Command) -> PlainOutcome:
    match command:
        case Put() | Delete() | Append() | Increment():
            return keys.do_key_command(slice_, command)
        case ReturnPrevious():
            return keys.return_previous(slice_, command)
        case DeleteRange():
            return keys.delete_range(slice_, command, command.keys_max)
        case Txn():
            return transact(slice_, command)
        case Fenced():
            if not locks.is_held(slice_, command.name, command.token):
                return LockLost(slice_.revision)
            return _do(slice_, command.command)
        case (
            EtcdTxn()
            | EtcdGrant()
            | EtcdCompact()
            | ChangeUsers()
            | EnableEtcd()
            | EtcdGrantNegative()
            | SetAlarm()
        ):
            return _do_etcd_command(slice_, command)
        case Stamp() | Sweep() | EtcdSweep() | Compact():
            return _do_maintenance(slice_, command)
        case GrantLease() | KeepLeaseAlive() | RevokeLease() | Expire():
            return _do_lease_command(slice_, command)
        case AcquireLock() | KeepLockAlive() | ReleaseLock() | LeaveLock():
            return _do_lock_command(slice_, command)
        case Once():
            raise AssertionError("Once cannot be nested in another command")


def _do_lease_command(
    slice_: Slice, command: GrantLease | KeepLeaseAlive | RevokeLease | Expire
) -> PlainOutcome:
    match command:
        case GrantLease():
            return leases.grant(slice_, command)
        case KeepLeaseAlive():
            return leases.keep_alive(slice_, command)
        case RevokeLease():
            return leases.revoke(slice_, command)
        case Expire():
            return leases.expire(slice_, command)


def _do_lock_command(
    slice_: Slice, command: AcquireLock | KeepLockAlive | ReleaseLock | LeaveLock
) -> PlainOutcome:
    match command:
        case AcquireLock():
            return locks.acquire(slice_, command)
        case KeepLockAlive():
            return locks.keep_alive(slice_, command)
        case LeaveLock():
            left = locks.leave(slice_, command)
            return _release(slice_, left) if isinstance(left, int) else left
        case ReleaseLock():
            lock = locks.look_up(slice_, command.name)
            if lock is None or lock.token != command.token:
                return LockLost(slice_.revision)
            return _release(slice_, command.token)


def _release(slice_: Slice, token: int) -> LockReleased:
    leases.end_of_lock(slice_, token)
    return LockReleased(slice_.revision)


def _do_etcd_command(slice_: Slice, command: EtcdCommand | EnableEtcd) -> PlainOutcome:
    match command:
        case EtcdTxn():
            return etcd.transact(slice_, command)
        case EtcdGrant() | EtcdGrantNegative():
            return etcd.grant(slice_, command)
        case SetAlarm():
            return etcd.set_alarm(slice_, command)
        case EtcdCompact():
            return etcd.compact(slice_, command)
        case ChangeUsers():
            return etcd.change_users(slice_, command)
        case EnableEtcd():
            return etcd.enable_etcd_api(slice_)


def _do_maintenance(slice_: Slice, command: Stamp | Sweep | EtcdSweep | Compact) -> PlainOutcome:
    match command:
        case Stamp():
            slice_.log_time_ms = slice_.after(command.elapsed_ms)
            slice_.note(Table.META, history.LOG_TIME_KEY, encode_number(slice_.log_time_ms))
            return Swept(slice_.revision, 0)
        case Sweep() | EtcdSweep():
            return history.sweep(slice_, command)
        case Compact():
            return history.compact(slice_, command)
