"""Converts the state of one cluster into the initial state of a new one. This module does no I/O.

Keys keep their values, revisions, versions and leases; archived changes may be replayed first.
Nothing else that clients hold from the old cluster may remain valid by accident:

- The revision jumps beyond that of every earlier cluster, and all history is compacted. So no ETag,
  watch position or fencing token is issued twice. A migration from etcd keeps the history, because
  etcd's clients often stop watching permanently when it is compacted.
- Leases get their full TTL, which gives live holders time to renew and lets dead ones expire.
- A lock stays held for one TTL, because its holder may still be working. It gets a new token,
  because the old one may have been superseded after the backup. Its queue is dropped.
- Idempotency records and alarms are dropped.
"""

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from raftkv.kv import records
from raftkv.kv.archive import Revision, Segment
from raftkv.kv.commands import ETCD_LEASE
from raftkv.kv.engine import Engine, Pair, StoreError, Table
from raftkv.kv.records import Lease, Lock, Meta
from raftkv.kv.slice import Slice
from raftkv.kv.store import SLICE_BYTES_MAX
from raftkv.kv.users import NO_USERS, decode_users
from raftkv.levels import LATEST_LEVEL

#: The minimum increase over a backup's revision when the clock cannot be used. Earlier releases
#: always added exactly this.
REVISION_JUMP: Final = 10**9
# This rate exceeds any cluster's write rate, yet until 2046 it keeps revisions below 2**46, where
# the ids of a transaction's additional leases start.
_REVISIONS_PER_MS: Final = 100
_REVISION_EPOCH_MS: Final = 1_704_067_200_000  # 2024-01-01
_FALLBACK_RANGE: Final = 10**11

_ORIGIN_KEY: Final = b"origin"
_ANCESTORS_MAX: Final = 64

# The TTL for leases of archived keys if the archiver could not read it, because the lease had
# already ended or the cluster had failed.
_ENDED_LEASE_TTL_MS: Final = 60_000
_UNKNOWN_LEASE_TTL_MS: Final = 3_600_000
_LEASE_KEYS_MAX: Final = 0xFFFF
_LEASE_REVISION_RANGE: Final = 1 << 46

# The limit of one engine transaction.
_BATCH_RECORDS: Final = 1000


class Origin(msgspec.Struct, frozen=True, array_like=True):
    """The ancestry of a restored cluster. This META record is used only by restores."""

    ancestors: tuple[str, ...]  # cluster ids, the parent last
    restored_ms: int


def read_origin(engine: Engine) -> Origin | None:
    """Return the origin of a cluster, or None if it has none recorded."""
    with engine.read() as reader:
        data = reader.get(Table.META, _ORIGIN_KEY)
    return None if data is None else msgspec.msgpack.decode(data, type=Origin)


def first_revision(old_revision: int, now_ms: int) -> int:
    """Return the revision at which a cluster that is restored now starts.

    Two restores of one backup are independent, so only the clock can order them. The clock
    counts revisions faster than a cluster uses them, and so is ahead of every earlier cluster.
    """
    by_clock = (now_ms - _REVISION_EPOCH_MS) * _REVISIONS_PER_MS
    if by_clock > old_revision:
        return by_clock
    # This clock or an earlier one was wrong. The offset keeps restores of one backup distinct.
    return old_revision + REVISION_JUMP + by_clock % _FALLBACK_RANGE


def restore(
    engine: Engine,
    applied_index: int,
    segments: Iterable[Segment] = (),
    *,
    parent_id: str,
    now_ms: int,
    keeps_history: bool = False,
) -> None:
    """Convert the state in ``engine``.

    Args:
        engine: holds the old cluster's state. After an error it must be discarded.
        applied_index: the index after which the new cluster's log starts.
        segments: changes to replay, in order. They may overlap each other and the backup.
        parent_id: the id of the old cluster.
        now_ms: the wall clock.
        keeps_history: whether only the revisions that are jumped over count as compacted.

    Raises:
        StoreError: the engine fails or is empty, or the segments do not continue its state.
    """
    with engine.read() as reader:
        data = reader.get(Table.META, records.META_KEY)
    if data is None:
        raise StoreError("there is no state to restore")
    meta = records.decode_meta(data)
    freed_bytes = _clear(engine, Table.ONCE) + _clear(engine, Table.ONCE_END)
    meta = replace(
        meta,
        applied_index=applied_index,
        logical_bytes=meta.logical_bytes - freed_bytes,
        chain_hash=bytes(records.CHAIN_HASH_BYTES),
        once_count=0,
        once_bytes=0,
    )
    meta = _replay(engine, meta, check_continuity(segments, parent_id, meta.revision))
    first_skipped = meta.revision + 1
    meta = _restart_leases(engine, replace(meta, revision=first_revision(meta.revision, now_ms)))
    previous = read_origin(engine)
    ancestors = (*(previous.ancestors if previous else ()), parent_id)[-_ANCESTORS_MAX:]
    with engine.write() as writer:
        # Alarms name members of the old cluster. The first etcd client enables its API again.
        writer.delete(
            Table.META,
            (records.HASHES_KEY, records.ETCD_KEY, records.ALARMS_KEY, records.SKIPPED_KEY),
        )
        if keeps_history:
            # Without this, the first sweep would remove the changes at the compacted revision.
            writer.put(Table.META, records.ETCD_KEY, b"1")
            skipped = records.encode_number(first_skipped) + records.encode_number(meta.revision)
            writer.put(Table.META, records.SKIPPED_KEY, skipped)
        else:
            meta = replace(meta, compacted_revision=meta.revision)
        writer.put(Table.META, records.META_KEY, records.encode_meta(meta))
        writer.put(Table.META, _ORIGIN_KEY, msgspec.msgpack.encode(Origin(ancestors, now_ms)))
        # The keys may need this level, and only this version can read the new cluster's snapshot.
        writer.put(Table.META, records.LEVEL_KEY, bytes((LATEST_LEVEL.number,)))


def check_continuity(
    segments: Iterable[Segment], cluster_id: str, revision: int
) -> Iterator[Segment]:
    """Yield the segments. Raise `StoreError` unless they continue the cluster's ``revision``."""
    for segment in segments:
        if segment.cluster_id != cluster_id:
            raise StoreError(f"a segment is from cluster {segment.cluster_id}, not {cluster_id}")
        if segment.after > revision:
            raise StoreError(f"the archive lacks revisions {revision + 1} to {segment.after}")
        revision = max(revision, segment.last)
        yield segment


def _replay(engine: Engine, meta: Meta, segments: Iterable[Segment]) -> Meta:
    """Apply each change once, whichever segment holds it.

    A segment of release 0.4 or 0.5 may claim a last revision that only a later one holds. So the
    changes that were applied decide what is new, and not the ranges of their segments.
    """
    last = meta.revision
    awaited: set[int] = set()  # claimed but not applied; an error if one arrives too late
    for segment in segments:
        new = [r for r in segment.revisions if r.number > meta.revision or r.number in awaited]
        meta = _replay_revisions(engine, meta, new, dict(segment.ttls))
        for _, users in segment.users:
            _replay_users(engine, users)
        awaited.difference_update(each.number for each in new)
        if segment.last > meta.revision:
            awaited.add(segment.last)
        last = max(last, meta.revision, segment.last)
    return replace(meta, revision=last)


def _replay_users(engine: Engine, record: bytes) -> None:
    """Store a record of the users and roles, unless the store has a later one."""
    with engine.read() as reader:
        stored = reader.get(Table.META, records.USERS_KEY)
    if decode_users(record).revision > (decode_users(stored) if stored else NO_USERS).revision:
        with engine.write() as writer:
            writer.put(Table.META, records.USERS_KEY, record)


def _replay_revisions(
    engine: Engine, meta: Meta, revisions: list[Revision], ttls: dict[int, int]
) -> Meta:
    pending = revisions[::-1]
    while pending:
        with engine.write() as writer:
            slice_ = Slice(writer, meta)
            while pending and slice_.logical_bytes - meta.logical_bytes < SLICE_BYTES_MAX:
                _replay_revision(slice_, pending.pop(), ttls)
            slice_.write()
            meta = slice_.meta(meta.applied_index, meta.chain_hash)
    return meta


def _replay_revision(slice_: Slice, revision: Revision, ttls: dict[int, int]) -> None:
    if revision.number <= slice_.revision:
        raise StoreError(
            f"revision {revision.number} is out of order in the archive. If the segments are "
            "appended to a backup file, restore their folder instead"
        )
    slice_.revision = revision.number - 1  # revisions in between changed only leases and locks
    slice_.start_command()
    leases = revision.leases or (0,) * len(revision.changes)
    for (key, value), lease in zip(revision.changes, leases, strict=True):
        current = slice_.look_up(key)
        if value is not None:
            if lease:
                _ensure_lease(slice_, lease, ttls.get(lease), revision.number)
            slice_.store(key, value, current, lease)
        elif current is not None:
            slice_.remove(key, current)
        else:
            raise StoreError(f"revision {revision.number} deleted a key that the backup lacks")
        if slice_.sub_revision % _BATCH_RECORDS == 0:
            slice_.write()


def _ensure_lease(slice_: Slice, lease: int, ttl_ms: int | None, revision: int) -> None:
    existing = slice_.lease(lease)
    if existing is None:
        ttl_ms = _UNKNOWN_LEASE_TTL_MS if ttl_ms is None else ttl_ms or _ENDED_LEASE_TTL_MS
        # A lease that was created by the put that uses it implements that key's `ttl`.
        is_private = lease < ETCD_LEASE and (lease - revision) % _LEASE_REVISION_RANGE == 0
        keys_max = 1 if is_private else _LEASE_KEYS_MAX
        slice_.store_lease(lease, Lease(ttl_ms, slice_.after(ttl_ms), keys_max, 0, is_private))
    elif ttl_ms and ttl_ms != existing.ttl_ms:  # an etcd client has granted the same id again
        slice_.set(
            Table.LEASE,
            records.encode_number(lease),
            records.encode_lease(replace(existing, ttl_ms=ttl_ms)),
        )


def _restart_leases(engine: Engine, meta: Meta) -> Meta:
    """Give every lease its full TTL, and every lock a new lease and token."""
    for table in (Table.LEASE, Table.LOCK):
        for batch in _batches(engine, table):
            with engine.write() as writer:
                slice_ = Slice(writer, meta)
                for key, value in batch:
                    if table is Table.LEASE:
                        slice_.renew_lease(records.decode_number(key), records.decode_lease(value))
                    else:
                        _reissue_lock(slice_, key, records.decode_lock(value))
                slice_.write()
                meta = slice_.meta(meta.applied_index, meta.chain_hash)
    return meta


def _reissue_lock(slice_: Slice, name: bytes, lock: Lock) -> None:
    # The old lease keeps its keys, but no longer holds the lock.
    old = slice_.lease(lock.token)
    assert old is not None, "a held lock must have a lease"
    slice_.set(
        Table.LEASE, records.encode_number(lock.token), records.encode_lease(replace(old, lock=b""))
    )
    slice_.start_command()
    token = slice_.add_lease(lock.ttl_ms, old.keys_max, lock=name)
    slice_.set(Table.LOCK, name, records.encode_lock(Lock(token, lock.owner, lock.ttl_ms)))


def _batches(engine: Engine, table: Table) -> Iterator[list[Pair]]:
    """Scan a table in batches, between which the engine may be written."""
    start: bytes | None = b""
    while start is not None:
        with engine.read() as reader:
            keys, values, start = reader.chunk(table, start, None, _BATCH_RECORDS)
        yield list(zip(keys, values, strict=True))


def _clear(engine: Engine, table: Table) -> int:
    """Empty a table, and return the size of its keys and values."""
    freed_bytes = 0
    for batch in _batches(engine, table):
        with engine.write() as writer:
            writer.delete(table, [key for key, _ in batch])
        freed_bytes += sum(len(key) + len(value) for key, value in batch)
    return freed_bytes
