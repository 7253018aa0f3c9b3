"""A slice: the buffered changes of a run of commands, written to the engine at the end.

This module maintains the invariants between tables: CUR, REV and the history agree, ATTACHED and
the lease key counts follow CUR, and `logical_bytes` matches the tables' content. The modules that
`raftkv.kv.store` calls define what each command means.

A slice lives inside one write of the engine. Each command sees the effects of all earlier ones,
whether they are in the engine or still buffered, and the changes are flushed with one `putmulti`
per table. Rolling back to a savepoint is cheap, because nothing has reached the engine yet.

A slice is deterministic: the result depends only on the tables and the commands.
"""

import struct
from itertools import islice
from typing import Final

import msgspec

from raftkv.kv.commands import NEGATIVE_LEASE_MIN
from raftkv.kv.engine import EngineReader, EngineWriter, Pair, Table
from raftkv.kv.outcomes import Item, LockGrant, Written
from raftkv.kv.records import (
    REV_KEY_BYTES,
    Current,
    Lease,
    Meta,
    attached_range,
    deadline_key,
    decode_current,
    decode_item,
    decode_lease,
    decode_value,
    encode_current,
    encode_lease,
    encode_number,
    encode_stored,
    encode_tombstone,
    rev_key,
)
from raftkv.kv.users import NO_USERS, Users

_DELETED: Final = 0xFFFFFFFF
_MUTATION: Final = struct.Struct(">BHI")  # table, key length, value length (or deleted)
_SIDE_TABLES: Final = tuple(table for table in Table if table > Table.REV)
_SECOND_LEASE_SHIFT: Final = 46
TIME_MS_MAX: Final = 2**63 - 1


class _Savepoint(msgspec.Struct):
    """The state that `Slice.roll_back` restores."""

    revision: int
    has_revision: bool
    key_count: int
    logical_bytes: int
    lease_count: int
    leases_created: int
    changes: int
    record_count: int
    superseded_count: int
    mutation_count: int
    # Undo logs: the values replaced since the savepoint, in order.
    replaced_keys: list[tuple[bytes, Current | None]]
    replaced: list[tuple[Table, bytes, bytes | None]]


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
    ) -> None:
        self._writer = writer
        self._reader: EngineReader = writer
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
        # A cache of CUR for the keys that this slice has accessed. None marks a missing key.
        self._current: dict[bytes, Current | None] = {}
        self._changed: set[bytes] = set()  # the keys that must be written back to CUR
        # New REV records. They are in key order, because revisions only increase.
        self.records: list[Pair] = []
        self._written_count = 0  # how many of them are already in the engine
        self._record_at: dict[bytes, bytes] = {}  # the same records, by key
        self._superseded: list[Pair] = []  # for the history: records that are no longer current
        # A cache of the side tables (those after REV), and the keys to write back to them.
        self._known: dict[Table, dict[bytes, bytes | None]] = {t: {} for t in _SIDE_TABLES}
        self._unwritten: dict[Table, set[bytes]] = {t: set() for t in _SIDE_TABLES}
        # Changes other than those in ``records``, encoded for the chain hash.
        self.mutations: list[bytes] = []
        # Locks that were passed to waiters.
        self.grants: list[LockGrant] = []
        # State of the current command:
        self._has_revision = False  # whether it has been assigned a revision
        self.changes = 0  # the number of records at its revision
        self._leases_created = 0
        self._savepoint: _Savepoint | None = None

    # ---- commands ---------------------------------------------------------------------------

    def start_command(self) -> None:
        """Start a command, whose changes will share a new revision."""
        self._has_revision = False
        self.changes = 0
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
        """Start recording undo information, until `release` or `roll_back`."""
        assert self._savepoint is None, "savepoints do not nest"
        self._savepoint = _Savepoint(
            self.revision,
            self._has_revision,
            self.key_count,
            self.logical_bytes,
            self.lease_count,
            self._leases_created,
            self.changes,
            len(self.records),
            len(self._superseded),
            len(self.mutations),
            [],
            [],
        )

    def release(self) -> None:
        """Keep the changes since the savepoint."""
        self._savepoint = None

    def roll_back(self) -> None:
        """Undo all changes to keys and their leases since the savepoint."""
        point = self._savepoint
        assert point is not None, "there is no savepoint"
        self._savepoint = None
        self.revision, self._has_revision = point.revision, point.has_revision
        self.key_count, self.logical_bytes = point.key_count, point.logical_bytes
        self.lease_count, self._leases_created = point.lease_count, point.leases_created
        self.changes = point.changes
        for at, _ in self.records[point.record_count :]:
            del self._record_at[at]
        del self.records[point.record_count :]
        del self._superseded[point.superseded_count :]
        del self.mutations[point.mutation_count :]
        for key, current in reversed(point.replaced_keys):
            self._current[key] = current
        for table, key, value in reversed(point.replaced):
            self._known[table][key] = value

    # ---- keys -------------------------------------------------------------------------------

    def look_up(self, key: bytes) -> Current | None:
        """Return the CUR record of ``key``, or None if it does not exist."""
        known = self._current
        if key in known:
            return known[key]
        data = self._reader.get(Table.CUR, key)
        current = None if data is None else decode_current(data)
        known[key] = current
        return current

    def value(self, current: Current) -> bytes:
        return decode_value(self._record_of(current))

    def item(self, key: bytes) -> Item | None:
        """Return the item under ``key``, or None if it does not exist."""
        current = self.look_up(key)
        return None if current is None else decode_item(current.rev_key, self._record_of(current))

    def existing(self, start: bytes, end: bytes | None, count_max: int) -> list[bytes]:
        """Return at least the first ``count_max`` keys of a range, or all if it has fewer."""
        here = {key for key in self._changed if start <= key and (end is None or key < end)}
        stored = (key for key, _ in self._reader.scan(Table.CUR, start, end) if key not in here)
        found = [key for key in here if self._current[key] is not None]
        return sorted([*found, *islice(stored, max(0, count_max - len(found)))])

    def store(self, key: bytes, value: bytes, current: Current | None, lease: int = 0) -> Written:
        """Store ``value`` under ``key``, whose record is ``current``.

        ``lease`` must exist, or be 0 for none.
        """
        if current is None:
            revision, version = self.take_revision(), 1
            create_revision = revision
            self.key_count += 1
        else:
            revision, version = self.take_revision(), current.version + 1
            create_revision = current.create_revision
            self._superseded.append((key, current.rev_key))
        at = self._record(encode_stored(key, value, create_revision, version, lease))
        if lease or (current is not None and current.lease):
            self._move(key, current, at, lease)
        self._set_current(key, Current(at, create_revision, version, lease))
        return Written(revision, version)

    def remove(self, key: bytes, current: Current) -> None:
        """Remove ``key``, whose record is ``current``."""
        self.take_revision()
        at = self._record(encode_tombstone(key))
        self._superseded.append((key, current.rev_key))
        # The key leaves CUR, so only the history can record when it was deleted.
        self._superseded.append((key, at))
        if current.lease:
            self._move(key, current, at, 0)
        self._set_current(key, None)
        self.key_count -= 1

    def _record_of(self, current: Current) -> bytes:
        record = self._record_at.get(current.rev_key)
        if record is None:
            record = self._reader.get(Table.REV, current.rev_key)
            assert record is not None, "CUR refers to a record missing from REV"
        return record

    def _record(self, record: bytes) -> bytes:
        """Add a record to REV, under the current command's revision."""
        at = rev_key(self.revision, self.changes)
        self.changes += 1
        self.records.append((at, record))
        self._record_at[at] = record
        self.logical_bytes += REV_KEY_BYTES + len(record)
        return at

    def _set_current(self, key: bytes, current: Current | None) -> None:
        if self._savepoint is not None:
            self._savepoint.replaced_keys.append((key, self._current.get(key)))
        self._current[key] = current
        self._changed.add(key)

    # ---- leases -----------------------------------------------------------------------------

    def lease(self, lease: int) -> Lease | None:
        """Return a lease that has not ended, even if it is due, or None."""
        data = self.get(Table.LEASE, encode_number(lease)) if 0 < lease < 1 << 64 else None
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
            renewed = msgspec.structs.replace(known, ends_at_ms=ends_at_ms)
            self.set(Table.DEADLINE, deadline_key(known.ends_at_ms, lease), None)
            self.set(Table.LEASE, encode_number(lease), encode_lease(renewed))
            self.set(Table.DEADLINE, deadline_key(ends_at_ms, lease), b"")

    def drop_lease(self, lease: int, known: Lease) -> None:
        """Remove ``lease``. The caller handles its keys and its lock."""
        # Leases of etcd's API consume no revision. Other IDs this high belong to private leases,
        # where deleting the key consumes one.
        if lease < NEGATIVE_LEASE_MIN:
            self.take_revision()
        self.set(Table.LEASE, encode_number(lease), None)
        self.set(Table.DEADLINE, deadline_key(known.ends_at_ms, lease), None)
        self.lease_count -= 1

    def attached(self, lease: int) -> list[bytes]:
        """Return the keys of ``lease``, least recently written first."""
        return [key for _, key in self.scan(Table.ATTACHED, *attached_range(lease))]

    def _move(self, key: bytes, current: Current | None, at: bytes, lease: int) -> None:
        """Update ATTACHED and the key counts now that ``key`` is at ``at``, under ``lease``."""
        before = 0 if current is None else current.lease
        if current is not None and before:
            self.set(Table.ATTACHED, encode_number(before) + current.rev_key, None)
        if lease:
            self.set(Table.ATTACHED, encode_number(lease) + at, key)
        if lease != before:
            if before:
                self._count_key(before, -1)
            if lease:
                self._count_key(lease, 1)

    def _count_key(self, lease: int, more: int) -> None:
        known = self.lease(lease)
        if known is None:
            return  # the lease is ending, and its keys are being removed
        if known.is_private and known.key_count + more == 0:
            self.drop_lease(lease, known)
            return
        counted = msgspec.structs.replace(known, key_count=known.key_count + more)
        self.set(Table.LEASE, encode_number(lease), encode_lease(counted))

    # ---- side tables ------------------------------------------------------------------------

    def get(self, table: Table, key: bytes) -> bytes | None:
        """Return the value under ``key`` in a side table, or None."""
        known = self._known[table]
        if key in known:
            return known[key]
        value = known[key] = self._reader.get(table, key)
        return value

    def set(self, table: Table, key: bytes, value: bytes | None) -> None:
        """Store ``value`` under ``key`` in a side table. None deletes the key."""
        before = self.get(table, key)
        if self._savepoint is not None:
            self._savepoint.replaced.append((table, key, before))
        self._known[table][key] = value
        self._unwritten[table].add(key)
        if before is not None:
            self.logical_bytes -= len(key) + len(before)
        if value is not None:
            self.logical_bytes += len(key) + len(value)
        self.note(table, key, value)

    def scan(
        self, table: Table, start: bytes, end: bytes | None, count_max: int | None = None
    ) -> list[Pair]:
        """Return the pairs in a range of a side table, up to ``count_max`` if given."""
        self._write_table(table)
        return list(islice(self._reader.scan(table, start, end), count_max))

    def note(self, table: Table, key: bytes, value: bytes | None) -> None:
        """Add a change that is not in ``records`` to the chain hash."""
        size = _DELETED if value is None else len(value)
        self.mutations.append(_MUTATION.pack(table, len(key), size) + key + (value or b""))

    # ---- the engine -------------------------------------------------------------------------

    def remove_record(self, at: bytes, key: bytes, record: bytes) -> None:
        """Remove a record from REV and the history. Call it after `write`; it cannot be undone."""
        self._writer.delete(Table.REV, at)
        self._writer.hist_delete(key, at)
        self._record_at.pop(at, None)
        self.logical_bytes -= REV_KEY_BYTES + len(record)
        self.note(Table.REV, at, None)

    def write(self) -> EngineWriter:
        """Flush all changes so far, and return the writer, which now sees them.

        At the end of the slice, the caller adds META in the same write of the engine.
        """
        assert self._savepoint is None, "flushed changes cannot be rolled back"
        writer = self._writer
        stored: list[Pair] = []
        for key in sorted(self._changed):
            current = self._current[key]
            if current is None:
                writer.delete(Table.CUR, key)
            else:
                stored.append((key, encode_current(current)))
        self._changed.clear()
        if stored:
            writer.putmulti(Table.CUR, stored)
        if self._written_count < len(self.records):
            records = self.records[self._written_count :] if self._written_count else self.records
            writer.append(Table.REV, records)
            self._written_count = len(self.records)
        if self._superseded:
            writer.hist_add(self._superseded)
            self._superseded = []
        if self.mutations:
            for table in _SIDE_TABLES:
                self._write_table(table)
        return writer

    def _write_table(self, table: Table) -> None:
        unwritten = self._unwritten[table]
        if not unwritten:
            return
        assert self._savepoint is None, "flushed changes cannot be rolled back"
        known = self._known[table]
        pairs: list[Pair] = []
        for key in sorted(unwritten):
            value = known[key]
            if value is None:
                self._writer.delete(table, key)
            else:
                pairs.append((key, value))
        unwritten.clear()
        if pairs:
            self._writer.putmulti(table, pairs)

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
