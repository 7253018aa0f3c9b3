"""A slice: the changes of a run of commands, written to the engine at the end.

This module maintains the invariants between tables: CUR, REV, REPLACED and DELETED agree, ATTACHED
and the lease key counts follow CUR, and `logical_bytes` matches the tables' content. The modules
that `raftkv.kv.store` calls define what each command means.

Each command sees the effects of all earlier ones, whether they are in the engine or still buffered.
A command on many keys works a chunk at a time, and may be paused after each. The result depends
only on the tables and the commands, not on the size of the chunks.
"""

import struct
from collections import defaultdict
from collections.abc import Generator, Iterator
from hashlib import blake2b
from itertools import chain
from operator import attrgetter
from typing import Final, cast

import msgspec
from google_crc32c import extend as crc32c

from raftkv.kv.commands import NEGATIVE_LEASE_MIN
from raftkv.kv.engine import EngineWriter, Pair, Table
from raftkv.kv.history import item_of
from raftkv.kv.outcomes import Item, LockGrant, Written
from raftkv.kv.pins import Pins
from raftkv.kv.queues import Queues
from raftkv.kv.records import (
    CHAIN_HASH_BYTES,
    Current,
    Lease,
    Meta,
    current_leases,
    current_rev_key,
    deadline_key,
    decode_current,
    decode_lease,
    encode_current,
    encode_lease,
    encode_number,
    encode_stored,
    encode_tombstone,
    history_key,
    rev_key,
    rev_keys,
)
from raftkv.kv.users import NO_USERS, Users
from raftkv.levels import FIRST_LEVEL, CommandLevel
from raftkv.raft.messages import Entry

#: A computation that can be suspended at each yield. Between yields, it does bounded work.
type Steps[T] = Generator[None, None, T]

_SECOND_LEASE_SHIFT: Final = 46
TIME_MS_MAX: Final = 2**63 - 1
#: The keys that take about two milliseconds if their pages are in memory ...
CHUNK_KEYS: Final = 256
#: ... and the keys to risk in one step if each may have to wait for the disk.
FIRST_CHUNK_KEYS: Final = 16

# The attributes that `Slice.roll_back` restores.
_SAVED: Final = (
    "revision",
    "_has_revision",
    "sub_revision",
    "key_count",
    "logical_bytes",
    "lease_count",
    "_leases_created",
)
_get_saved: Final = attrgetter(*_SAVED)


class Slice:
    """The changes of one slice, overlaid on the engine's tables."""

    def __init__(
        self,
        writer: EngineWriter,
        meta: Meta,
        *,
        etcd_enabled: bool = False,
        users: Users = NO_USERS,
        alarms: tuple[int, ...] = (),
        command_level: CommandLevel = FIRST_LEVEL,
        chunk_keys: int = CHUNK_KEYS,
        pins: Pins | None = None,
        queues: Queues | None = None,
    ) -> None:
        self.pins = pins or Pins()
        self.queues = queues or Queues()
        self.buffer = WriteBuffer(writer)
        self.effects = Effects()
        self.chunk_keys = chunk_keys
        # The fields of `Meta` after the commands so far.
        self.revision = meta.revision
        self.key_count = meta.key_count
        self.logical_bytes = meta.logical_bytes
        self.log_time_ms = meta.log_time_ms
        self.compacted_revision = meta.compacted_revision
        self.swept = meta.swept
        self.lease_count = meta.lease_count
        self.lock_count = meta.lock_count
        self.once_count = meta.once_count
        self.once_bytes = meta.once_bytes
        self.etcd_enabled = etcd_enabled
        self.users = users
        self.alarms = alarms
        self.command_level = command_level
        # A cache of CUR for the keys that this slice has accessed. None marks a missing key.
        self._current: dict[bytes, Current | None] = {}
        #: Locks that were passed to waiters.
        self.grants: list[LockGrant] = []
        #: Locks that were taken, released, joined or left.
        self.changed_locks: list[bytes] = []
        self.has_deleted_leased_key = False
        #: The last revision that a client of etcd's API has compacted, or 0.
        self.client_compaction = 0
        self.command_count = 0
        self.pause_count = 0
        # State of the current command:
        self._has_revision = False  # whether it has been assigned a revision
        self.sub_revision = 0  # of its next change, which is also the number of its changes
        self._leases_created = 0
        self._savepoint: tuple[tuple[object, ...], Mark] | None = None

    @property
    def complete_revision(self) -> int:
        """The last revision that the current command does not contribute to."""
        return self.revision - self._has_revision

    # ---- commands ---------------------------------------------------------------------------

    def start_command(self) -> None:
        """Start a command, whose changes will share a new revision."""
        self.command_count += 1
        self._has_revision = False
        self.sub_revision = 0
        self._leases_created = 0

    def take_revision(self) -> int:
        """Return the current command's revision, allocating it on the first change."""
        if not self._has_revision:
            self.revision += 1
            self._has_revision = True
        return self.revision

    def after(self, duration_ms: int) -> int:
        """Return the log time ``duration_ms`` from now, capped to fit in 63 bits."""
        return min(self.log_time_ms + max(duration_ms, 0), TIME_MS_MAX)

    def set_savepoint(self) -> None:
        """Make the following changes to keys and leases revocable, until `release`."""
        self.buffer.set_savepoint()
        self._savepoint = _get_saved(self), self.effects.mark()

    def release(self) -> Steps[None]:
        """Keep the changes since the savepoint."""
        self._savepoint = None
        return self.buffer.end_savepoint(keeps_changes=True)

    def roll_back(self) -> Steps[None]:
        """Undo the changes since the savepoint."""
        assert self._savepoint is not None, "there is no savepoint"
        (saved, mark), self._savepoint = self._savepoint, None
        yield from self.buffer.end_savepoint(keeps_changes=False)
        for name, value in zip(_SAVED, saved, strict=True):
            setattr(self, name, value)
        self.effects.rewind(mark)
        self._current.clear()
        self.queues.clear()

    # ---- keys -------------------------------------------------------------------------------

    def look_up(self, key: bytes) -> Current | None:
        """Return the CUR record of ``key``, or None if it does not exist."""
        known = self._current
        if key in known:
            return known[key]
        data = self.buffer.get(Table.CUR, key)
        current = known[key] = None if data is None else decode_current(data)
        return current

    def value(self, current: Current) -> bytes:
        return item_of(self.buffer, current.encoded).value

    def item(self, key: bytes) -> Item | None:
        """Return the item under ``key``, or None if it does not exist."""
        current = self.look_up(key)
        return None if current is None else item_of(self.buffer, current.encoded)

    def store(self, key: bytes, value: bytes, current: Current | None, lease: int = 0) -> Written:
        """Store ``value`` under ``key``, whose record is ``current``.

        ``lease`` must exist, or be 0 for none.
        """
        changes = self.buffer.changes
        revision = self.take_revision()
        at = rev_key(revision, self.sub_revision)
        if current is None:
            create_revision, version = revision, 1
            self.key_count += 1
        else:
            create_revision, version = current.create_revision, current.version + 1
            changes[Table.REPLACED][history_key(key, at)] = current.encoded
        record = changes[Table.REV][at] = encode_stored(key, value, create_revision, version, lease)
        self.effects.records += at, record
        self.sub_revision += 1
        self.logical_bytes += len(at) + len(record)
        if lease or (current is not None and current.lease):
            self._move(key, current, at, lease)
        encoded = changes[Table.CUR][key] = encode_current(at, create_revision, version, lease)
        self._current[key] = Current(at, create_revision, version, lease, encoded)
        return Written(revision, version)

    def remove(self, key: bytes, current: Current) -> None:
        """Remove ``key``, whose record is ``current``."""
        self.remove_all([key], [current.encoded])

    def remove_all(self, keys: list[bytes], cur_records: list[bytes], ended_lease: int = 0) -> None:
        """Remove ``keys``, given their encoded CUR records. ``ended_lease`` no longer exists."""
        changes = self.buffer.changes
        revision, first = self.take_revision(), self.sub_revision
        positions = rev_keys(revision, range(first, first + len(keys)))
        tombstones = dict(zip(positions, map(encode_tombstone, keys), strict=True))
        changes[Table.REV].update(tombstones)
        changes[Table.DELETED].update(
            zip(map(history_key, keys, positions, strict=True), cur_records, strict=True)
        )
        changes[Table.CUR].update(dict.fromkeys(keys))
        self._current.clear()
        records = b"".join(chain.from_iterable(tombstones.items()))
        self.effects.records.append(records)
        self.sub_revision += len(keys)
        self.key_count -= len(keys)
        self.logical_bytes += len(records)
        leases = current_leases(cur_records)
        if any(leases):
            self.has_deleted_leased_key = True
            for key, cur_record, lease in zip(keys, cur_records, leases, strict=True):
                if lease:
                    self._detach(key, current_rev_key(cur_record), lease)
                    if lease != ended_lease:
                        self._count_key(lease, -1)

    # ---- ranges -----------------------------------------------------------------------------

    def chunk_sizes(self) -> Iterator[int]:
        """Yield the size of each next chunk. It doubles until the entry is paused, then shrinks.

        So chunks stay small if their keys are long or not in memory, without any estimate of that.
        """
        size = FIRST_CHUNK_KEYS
        while True:
            size, pause_count = min(size, self.chunk_keys), self.pause_count
            yield size
            size = 2 * size if self.pause_count == pause_count else max(size // 4, FIRST_CHUNK_KEYS)

    def chunks(
        self, table: Table, start: bytes, end: bytes | None
    ) -> Iterator[tuple[list[bytes], list[bytes]]]:
        """Yield the keys and values of a range in chunks. The caller may write or pause between."""
        resume: bytes | None = start
        sizes = self.chunk_sizes()
        while resume is not None:
            keys, values, resume = self.write().chunk(table, resume, end, next(sizes))
            if keys:
                yield keys, values

    def scan(self, table: Table, start: bytes, end: bytes | None) -> Iterator[Pair]:
        """Yield the pairs of a range. The caller may pause between them, but must not `write`."""
        while True:
            pause_count = self.pause_count
            for key, value in self.write().scan(table, start, end):
                yield key, value
                if self.pause_count != pause_count:  # the engine's iterator is no longer valid
                    start = key + b"\0"
                    break
            else:
                return

    def count(self, start: bytes, end: bytes | None, count_max: int) -> int:
        """Return the number of keys in a range, or a number above ``count_max`` if it has more."""
        count = 0
        resume: bytes | None = start
        while resume is not None and count <= count_max:
            # Most ranges are short, and a large step reads far beyond their end.
            size = min(CHUNK_KEYS + 4 * count, count_max + 1 - count)
            cur_records, resume = self.write().skim(Table.CUR, resume, end, size)
            count += len(cur_records)
        return count

    def remove_range(self, start: bytes, end: bytes | None) -> Steps[int]:
        """Remove the keys of a range, and return their number."""
        count = 0
        for keys, cur_records in self.chunks(Table.CUR, start, end):
            self.remove_all(keys, cur_records)
            count += len(keys)
            yield
        return count

    # ---- leases -----------------------------------------------------------------------------

    def lease(self, lease: int) -> Lease | None:
        """Return a lease that has not ended, even if it is due, or None."""
        data = self.buffer.get(Table.LEASE, encode_number(lease)) if 0 < lease < 1 << 64 else None
        return None if data is None else decode_lease(data)

    def add_lease(
        self, ttl_ms: int, keys_max: int, *, is_private: bool = False, lock: bytes = b""
    ) -> int:
        """Create a lease that starts now, and return its id.

        The id is the revision that created it. Only a transaction creates more than one lease; the
        additional ones are numbered in high bits that no revision will ever reach.
        """
        lease = self.take_revision() + (self._leases_created << _SECOND_LEASE_SHIFT)
        self._leases_created += 1
        while lease >= NEGATIVE_LEASE_MIN and self.lease(lease) is not None:
            lease += 1 << _SECOND_LEASE_SHIFT  # a client of etcd's API chose this ID
        ttl_ms = min(ttl_ms, TIME_MS_MAX)
        record = Lease(ttl_ms, self.after(ttl_ms), keys_max, is_private=is_private, lock=lock)
        self.store_lease(lease, record)
        return lease

    def store_lease(self, lease: int, record: Lease) -> None:
        """Create a lease with an unused id."""
        assert self.lease(lease) is None, "the lease id is already in use"
        self.set(Table.LEASE, encode_number(lease), encode_lease(record))
        self.set(Table.DEADLINE, deadline_key(record.ends_at_ms, lease), b"")
        self.lease_count += 1

    def renew_lease(self, lease: int, known: Lease) -> None:
        """Renew ``lease`` for its full TTL."""
        ends_at_ms = self.after(known.ttl_ms)
        if ends_at_ms != known.ends_at_ms:
            renewed = encode_lease(msgspec.structs.replace(known, ends_at_ms=ends_at_ms))
            self._replace(Table.DEADLINE, deadline_key(known.ends_at_ms, lease), b"", None)
            # Only the size of the former record matters, and that is the same.
            self._replace(Table.LEASE, encode_number(lease), renewed, renewed)
            self._replace(Table.DEADLINE, deadline_key(ends_at_ms, lease), None, b"")

    def drop_lease(self, lease: int, known: Lease) -> None:
        """Remove ``lease``. The caller handles its keys and its lock."""
        # Leases of etcd's API consume no revision. Other IDs this high belong to private leases,
        # where deleting the key consumes one.
        if lease < NEGATIVE_LEASE_MIN:
            self.take_revision()
        self.set(Table.LEASE, encode_number(lease), None)
        self.set(Table.DEADLINE, deadline_key(known.ends_at_ms, lease), None)
        self.lease_count -= 1

    def is_full(self, lease: Lease) -> bool:
        """Return whether no further key may be attached to a lease."""
        has_limit = lease.is_private or self.command_level.has_key_limits
        return has_limit and lease.key_count >= lease.keys_max

    def _move(self, key: bytes, current: Current | None, at: bytes, lease: int) -> None:
        """Update ATTACHED and the key counts now that ``key`` is at ``at``, under ``lease``."""
        before = 0 if current is None else current.lease
        if current is not None and before:
            self._detach(key, current.rev_key, before)
        if lease:
            self._replace(Table.ATTACHED, encode_number(lease) + at, None, key)
        if lease != before:
            if before:
                self._count_key(before, -1)
            if lease:
                self._count_key(lease, 1)

    def _detach(self, key: bytes, at: bytes, lease: int) -> None:
        self._replace(Table.ATTACHED, encode_number(lease) + at, key, None)

    def _count_key(self, lease: int, more: int) -> None:
        key = encode_number(lease)
        record = self.buffer.get(Table.LEASE, key)
        assert record is not None, "a key refers to a lease that does not exist"
        known = decode_lease(record)
        if known.is_private and known.key_count + more == 0:
            self.drop_lease(lease, known)
            return
        counted = msgspec.structs.replace(known, key_count=known.key_count + more)
        self._replace(Table.LEASE, key, record, encode_lease(counted))

    # ---- side tables ------------------------------------------------------------------------

    def set(self, table: Table, key: bytes, value: bytes | None) -> bytes | None:
        """Store ``value`` in a side table, and return the former one. None deletes the key."""
        before = self.buffer.get(table, key)
        self._replace(table, key, before, value)
        return before

    def set_meta(self, key: bytes, value: bytes, hashed: bytes | None = None) -> None:
        """Store a record of META, outside the quota. ``hashed`` stands for it in the chain hash."""
        self.buffer.changes[Table.META][key] = value
        self.effects.note(Table.META, key, hashed or value)

    def _replace(self, table: Table, key: bytes, before: bytes | None, value: bytes | None) -> None:
        self.buffer.changes[table][key] = value
        if before is not None:
            self.logical_bytes -= len(key) + len(before)
        if value is not None:
            self.logical_bytes += len(key) + len(value)
        self.effects.note(table, key, value)

    # ---- the history ------------------------------------------------------------------------

    def remove_record(self, at: bytes, record: bytes) -> None:
        """Remove a record from REV. This cannot be rolled back."""
        self._replace(Table.REV, at, record, None)

    def remove_history(self, table: Table, entry: bytes) -> None:
        """Remove an entry of REPLACED or DELETED. This cannot be rolled back."""
        self.buffer.changes[table][entry] = None

    # ---- the engine -------------------------------------------------------------------------

    def write(self) -> EngineWriter:
        """Flush all changes so far, and return the writer, which now sees them.

        At the end of the slice, the caller adds META in the same write of the engine.
        """
        self.effects.fold()
        return self.buffer.flush()

    def meta(self, applied_index: int, chain_hash: bytes) -> Meta:
        return Meta(
            applied_index,
            self.revision,
            self.key_count,
            self.logical_bytes,
            chain_hash,
            self.log_time_ms,
            self.compacted_revision,
            self.swept,
            self.lease_count,
            self.lock_count,
            self.once_count,
            self.once_bytes,
        )


# ---- buffered writes ------------------------------------------------------------------------

_Changes = dict[Table, dict[bytes, bytes | None]]  # None deletes the key
# A command only adds new keys to these tables. Sweeps delete from them, but never in a savepoint.
_ADDED_TO: Final = (Table.REV, Table.REPLACED, Table.DELETED)
_UNDO_DECODER: Final = msgspec.msgpack.Decoder(_Changes)


class WriteBuffer:
    """Changes that overlay the engine's tables, and reach it in one call per table.

    A savepoint starts with an empty buffer, so rolling back usually just empties it again. A
    command that is too large for memory flushes on the way, and then each flush also stores what it
    overwrites in the table UNDO.
    """

    __slots__ = ("_undo_count", "changes", "flushed_keys", "writer")

    def __init__(self, writer: EngineWriter) -> None:
        #: The owner replaces this whenever it continues in a new write of the engine.
        self.writer = writer
        self.changes: _Changes = defaultdict(dict)
        #: The keys of CUR that were written, even if that was undone. None if they are too many.
        self.flushed_keys: list[bytes] | None = []
        self._undo_count: int | None = None  # the records in UNDO, or None without a savepoint

    def get(self, table: Table, key: bytes) -> bytes | None:
        changed = self.changes[table]
        return changed[key] if key in changed else self.writer.get(table, key)

    def flush(self) -> EngineWriter:
        """Write all changes, and return the writer, which now sees them."""
        if any(self.changes.values()):
            if self._undo_count is not None:
                self.writer.put(Table.UNDO, encode_number(self._undo_count), self._undo_record())
                self._undo_count += 1
            if (keys := self.flushed_keys) is not None:
                keys += self.changes.get(Table.CUR, ())
                self.flushed_keys = keys if len(keys) <= CHUNK_KEYS else None
            self._write(self.changes)
            self.changes.clear()
        return self.writer

    def set_savepoint(self) -> None:
        assert self._undo_count is None, "savepoints do not nest"
        self.flush()
        self._undo_count = 0

    def end_savepoint(self, *, keeps_changes: bool) -> Steps[None]:
        """Keep or undo the changes since the savepoint, one flush at a time."""
        count, self._undo_count = self._undo_count, None
        assert count is not None, "there is no savepoint"
        if not keeps_changes:
            self.changes.clear()
        for number in reversed(range(count)):
            key = encode_number(number)
            if not keeps_changes:
                record = self.writer.get(Table.UNDO, key)
                assert record is not None, "every flush has an undo record"
                self._write(_UNDO_DECODER.decode(record))
            self.writer.delete(Table.UNDO, (key,))
            yield

    def _undo_record(self) -> bytes:
        get = self.writer.get
        return msgspec.msgpack.encode(
            {
                table: {key: None if table in _ADDED_TO else get(table, key) for key in changed}
                for table, changed in self.changes.items()
            }
        )

    def _write(self, changes: _Changes) -> None:
        writer = self.writer
        for table, changed in changes.items():
            pairs = cast("list[Pair]", [*changed.items()])
            if not all(changed.values()):
                pairs = [(key, value) for key, value in changed.items() if value is not None]
                writer.delete(table, [key for key, value in changed.items() if value is None])
            if pairs:
                # New records are in key order, because revisions only increase.
                (writer.append if table is Table.REV else writer.putmulti)(table, pairs)


# ---- the chain hash -------------------------------------------------------------------------

# An entry's index, term and type, and the sizes of its data and outcomes.
_LINK: Final = struct.Struct(">QQBII")
_MUTATION: Final = struct.Struct(">BHI")  # table, key length, value length (or deleted)
_DELETED: Final = 0xFFFFFFFF
_CHECKSUMS: Final = struct.Struct(">II")

Mark = tuple[int, int, int, int]


class Effects:
    """The effects of the entry that is being applied, for the chain hash.

    Replicas must compute the same hash, whatever their version, and however they split the work.
    Below command level 2 the effects are hashed in full, and so must be kept until the entry ends.
    From then on they are unbounded, and are folded into two checksums as they occur.
    """

    __slots__ = ("_checksums", "is_folded", "mutations", "records")

    def __init__(self) -> None:
        self.is_folded = False
        self.records: list[bytes] = []  # the key and value of each new record of REV
        self.mutations: list[bytes] = []  # all other changes
        self._checksums = (0, 0)

    def note(self, table: Table, key: bytes, value: bytes | None) -> None:
        """Add a change other than a new record of REV."""
        size = _DELETED if value is None else len(value)
        self.mutations.append(_MUTATION.pack(table, len(key), size) + key + (value or b""))

    def fold(self) -> None:
        """Free the effects so far, if the command level allows it."""
        if self.is_folded:
            of_records, of_mutations = self._checksums
            self._checksums = (
                crc32c(of_records, b"".join(self.records)),
                crc32c(of_mutations, b"".join(self.mutations)),
            )
            self.records.clear()
            self.mutations.clear()

    def mark(self) -> Mark:
        """Return a point to `rewind` to."""
        self.fold()
        return len(self.records), len(self.mutations), *self._checksums

    def rewind(self, mark: Mark) -> None:
        del self.records[mark[0] :], self.mutations[mark[1] :]
        self._checksums = mark[2:]

    def link(self, chain_hash: bytes, entry: Entry, outcomes: bytes) -> bytes:
        """Return the chain hash after ``entry``, and start over for the next one."""
        header = _LINK.pack(entry.index, entry.term, entry.type, len(entry.data), len(outcomes))
        if self.is_folded:
            self.fold()
            self.records.append(_CHECKSUMS.pack(*self._checksums))
            self._checksums = (0, 0)
        data = b"".join((chain_hash, header, entry.data, outcomes, *self.records, *self.mutations))
        self.records.clear()
        self.mutations.clear()
        return blake2b(data, digest_size=CHAIN_HASH_BYTES).digest()
