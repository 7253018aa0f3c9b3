"""Queries for leases and locks, individually or one page at a time.

Each call opens its own transaction and reads no more than requested, as it runs on the event loop.
"""

from itertools import islice
from typing import Final

import msgspec

from raftkv.kv.engine import Engine, EngineReader, Table
from raftkv.kv.records import (
    Lease,
    Lock,
    attached_range,
    decode_lease,
    decode_lock,
    decode_number,
    encode_number,
)

LEASE_KEYS_PER_PAGE: Final = 1000
_LEASE_MAX: Final = 2**64 - 1


class HeldLock(msgspec.Struct, frozen=True):
    """A held lock and its lease."""

    name: bytes
    lock: Lock
    lease: Lease


def find_lease(
    engine: Engine, lease: int, keys_max: int = LEASE_KEYS_PER_PAGE, start: bytes = b""
) -> tuple[Lease, tuple[bytes, ...], bytes | None] | None:
    """Return a lease and a page of its keys, or None if it does not exist.

    The least recently written keys come first. The third element is the next page's ``start``.
    """
    if not 0 < lease <= _LEASE_MAX:
        return None
    with engine.read() as reader:
        data = reader.get(Table.LEASE, encode_number(lease))
        if data is None:
            return None
        if not keys_max:
            return decode_lease(data), (), None
        first, end = attached_range(lease)
        _, keys, resume = reader.chunk(Table.ATTACHED, start or first, end, keys_max)
        return decode_lease(data), tuple(keys), resume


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
    if not name:
        return None
    with engine.read() as reader:
        data = reader.get(Table.LOCK, name)
        return None if data is None else _held(reader, name, data)


def list_locks(engine: Engine, after: bytes, limit: int) -> list[HeldLock]:
    """Return the first ``limit`` locks whose names sort after ``after``."""
    with engine.read() as reader:
        found = list(islice(reader.scan(Table.LOCK, after + b"\0", None), max(limit, 0)))
        return [_held(reader, name, data) for name, data in found]


def _held(reader: EngineReader, name: bytes, data: bytes) -> HeldLock:
    lock = decode_lock(data)
    lease = reader.get(Table.LEASE, encode_number(lock.token))
    assert lease is not None, "a held lock must have a lease"
    return HeldLock(name, lock, decode_lease(lease))
