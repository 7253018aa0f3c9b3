"""Queries for leases and locks, individually or one page at a time.

Each call opens its own transaction and reads no more than requested, as it runs on the event loop.
"""

from itertools import islice
from typing import Final

import msgspec

from raftkv.kv.engine import Pair, Table
from raftkv.kv.records import (
    Lock,
    attached_range,
    decode_lease,
    decode_lock,
    decode_number,
    encode_number,
)
from raftkv.kv.store import Store

LEASE_KEYS_PER_PAGE: Final = 1000
_LEASE_MAX: Final = 2**64 - 1


class LeaseInfo(msgspec.Struct, frozen=True):
    lease: int
    ttl_ms: int
    remaining_ms: int  # in log time, so a lower bound
    keys: tuple[bytes, ...]
    lock: bytes = b""  # the name of the lock that it holds, if any

    @property
    def names(self) -> tuple[bytes, ...]:
        """The lease's keys and lock name. Access to the lease requires permission on these."""
        return (*self.keys, self.lock) if self.lock else self.keys


class GetLease(msgspec.Struct, frozen=True):
    """A query for a lease and a page of its keys."""

    lease: int
    keys_max: int = LEASE_KEYS_PER_PAGE
    start: bytes = b""


class LeaseFound(msgspec.Struct, frozen=True):
    """The result of `GetLease`. ``lease`` is None if it does not exist."""

    lease: LeaseInfo | None
    revision: int
    resume: bytes | None = None  # the ``start`` of the next page of keys, if there is one


class ListLeases(msgspec.Struct, frozen=True):
    """A query for the leases with ids greater than ``after``."""

    after: int = 0
    limit: int = 1000


class LeasesFound(msgspec.Struct, frozen=True):
    """The result of `ListLeases`, without keys. ``next_after`` is None on the last page."""

    leases: tuple[LeaseInfo, ...]
    revision: int
    next_after: int | None


def read_lease(store: Store, query: GetLease) -> LeaseFound:
    """Return a lease and a page of its keys. The least recently written keys come first."""
    with store.engine.read() as reader:
        is_valid = 0 < query.lease <= _LEASE_MAX
        data = reader.get(Table.LEASE, encode_number(query.lease)) if is_valid else None
        if data is None:
            return LeaseFound(None, store.revision)
        if not query.keys_max:
            return LeaseFound(_lease_info(store, query.lease, data), store.revision)
        first, end = attached_range(query.lease)
        _, keys, resume = reader.chunk(Table.ATTACHED, query.start or first, end, query.keys_max)
    return LeaseFound(_lease_info(store, query.lease, data, tuple(keys)), store.revision, resume)


def list_leases(store: Store, query: ListLeases) -> LeasesFound:
    after = encode_number(min(max(query.after, 0), _LEASE_MAX))
    pairs, has_more = _page(store, Table.LEASE, after, query.limit)
    leases = tuple(_lease_info(store, decode_number(key), data) for key, data in pairs)
    return LeasesFound(leases, store.revision, leases[-1].lease if has_more else None)


def _lease_info(store: Store, lease: int, data: bytes, keys: tuple[bytes, ...] = ()) -> LeaseInfo:
    record = decode_lease(data)
    remaining_ms = max(0, record.ends_at_ms - store.log_time_ms)
    return LeaseInfo(lease, record.ttl_ms, remaining_ms, keys, record.lock)


class LockInfo(msgspec.Struct, frozen=True):
    name: bytes
    owner: bytes
    token: int  # also the id of its lease
    ttl_ms: int
    remaining_ms: int
    waiters: tuple[bytes, ...]  # their owners, in queue order


class GetLock(msgspec.Struct, frozen=True):
    name: bytes


class LockFound(msgspec.Struct, frozen=True):
    """The result of `GetLock`. ``lock`` is None if it is not held."""

    lock: LockInfo | None
    revision: int


class ListLocks(msgspec.Struct, frozen=True):
    """A query for the held locks whose names sort after ``after``."""

    after: bytes = b""
    limit: int = 1000


class LocksFound(msgspec.Struct, frozen=True):
    """The result of `ListLocks`. ``next_after`` is None on the last page."""

    locks: tuple[LockInfo, ...]
    revision: int
    next_after: bytes | None


Query = GetLease | ListLeases | GetLock | ListLocks
Found = LeaseFound | LeasesFound | LockFound | LocksFound


def find_lock(store: Store, name: bytes) -> Lock | None:
    """Return the record of the lock ``name``, or None if it is not held."""
    with store.engine.read() as reader:
        data = reader.get(Table.LOCK, name) if name else None
    return None if data is None else decode_lock(data)


def read_lock(store: Store, query: GetLock) -> LockFound:
    lock = find_lock(store, query.name)
    return LockFound(None if lock is None else _lock_info(store, query.name, lock), store.revision)


def list_locks(store: Store, query: ListLocks) -> LocksFound:
    pairs, has_more = _page(store, Table.LOCK, query.after, query.limit)
    locks = tuple(_lock_info(store, name, decode_lock(data)) for name, data in pairs)
    return LocksFound(locks, store.revision, locks[-1].name if has_more else None)


def _lock_info(store: Store, name: bytes, lock: Lock) -> LockInfo:
    lease = read_lease(store, GetLease(lock.token, keys_max=0)).lease
    assert lease is not None, "a held lock must have a lease"
    # Waiters that have timed out stay in the record until it next changes.
    waiters = tuple(w.owner for w in lock.waiters if store.log_time_ms < w.until_ms)
    return LockInfo(name, lock.owner, lock.token, lock.ttl_ms, lease.remaining_ms, waiters)


def _page(store: Store, table: Table, after: bytes, limit: int) -> tuple[list[Pair], bool]:
    """Return the first ``limit`` pairs after a key, and whether another page follows."""
    with store.engine.read() as reader:
        pairs = list(islice(reader.scan(table, after + b"\0", None), max(limit + 1, 0)))
    return pairs[:limit], 0 < limit < len(pairs)
