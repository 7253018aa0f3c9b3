"""Queries for leases and locks, individually or one page at a time.

Each call opens its own transaction and reads no more than requested, as it runs on the event loop.
"""

from itertools import islice
from typing import Final

import msgspec

from raftkv.kv.engine import KEY_BYTES_MAX, Engine, EngineReader, Table
from raftkv.kv.records import (
    Lease,
    Lock,
    attached_range,
    decode_lease,
    decode_lock,
    decode_number,
    encode_number,
)

_LEASE_MAX: Final = 2**64 - 1


class HeldLock(msgspec.Struct, frozen=True):
    """A held lock and its lease."""

    name: bytes
    lock: Lock
    lease: Lease


def find_lease(engine: Engine, lease: int) -> tuple[Lease, tuple[bytes, ...]] | None:
    """Return a lease and its keys, least recently written first, or None if it does not exist."""
    if not 0 < lease <= _LEASE_MAX:
        return None
    with engine.read() as reader:
        data = reader.get(Table.LEASE, encode_number(lease))
        if data is None:
            return None
        attached = reader.scan(Table.ATTACHED, *attached_range(lease))
        return decode_lease(data), tuple(key for _, key in attached)


def list_leases(engine: Engine, after: int, limit: int) -> list[tuple[int, Lease]]:
    """Return the first ``limit`` leases with ids greater than ``after``."""
    if after >= _LEASE_MAX:
        return []
    start = encode_number(max(after + 1, 0))
    with engine.read() as reader:
        found = islice(reader.scan(Table.LEASE, start, None), max(limit, 0))
        return [(decode_number(key), decode_lease(data)) for key, data in found]


def find_lock(engine: Engine, name: bytes) -> HeldLock | None:
    """Return the lock ``name``, or None if it is not held."""
    if not 0 < len(name) <= KEY_BYTES_MAX:
        return None
    with engine.read() as reader:
        data = reader.get(Table.LOCK, name)
        return None if data is None else _held(reader, name, data)


def list_locks(engine: Engine, after: bytes, limit: int) -> list[HeldLock]:
    """Return the first ``limit`` locks whose names sort after ``after``."""
    with engine.read() as reader:
        # Appending a byte to ``after`` could exceed LMDB's key limit, so skip it with a filter.
        locks = reader.scan(Table.LOCK, after[:KEY_BYTES_MAX], None)
        found = list(islice((pair for pair in locks if pair[0] > after), max(limit, 0)))
        return [_held(reader, name, data) for name, data in found]


def _held(reader: EngineReader, name: bytes, data: bytes) -> HeldLock:
    lock = decode_lock(data)
    lease = reader.get(Table.LEASE, encode_number(lock.token))
    assert lease is not None, "a held lock must have a lease"
    return HeldLock(name, lock, decode_lease(lease))
