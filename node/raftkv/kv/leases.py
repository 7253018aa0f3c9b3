"""Leases: keys, and possibly a lock, that are removed together unless the lease is renewed.

A lease is due when log time reaches its expiry, but only a command ends it: `RevokeLease`, or
`Expire`, which the leader proposes and this module checks again. Until then a keepalive still
renews it.
"""

import heapq
from collections.abc import Iterator
from itertools import islice
from typing import Final

from raftkv.kv.commands import NEGATIVE_LEASE_MIN, Expire, GrantLease, KeepLeaseAlive, RevokeLease
from raftkv.kv.engine import Table
from raftkv.kv.locks import pass_on
from raftkv.kv.outcomes import LeaseForbidden, LeaseGranted, LeaseNotFound, LeaseRevoked
from raftkv.kv.records import attached_range
from raftkv.kv.slice import Slice, Steps

# This affects the state, so all versions must agree on it.
_SORTED_KEYS: Final = 0xFFFF


def grant(slice_: Slice, command: GrantLease) -> LeaseGranted:
    lease = slice_.add_lease(command.ttl_ms, command.keys_max)
    return LeaseGranted(slice_.revision, lease, command.ttl_ms)


def keep_alive(slice_: Slice, command: KeepLeaseAlive) -> LeaseGranted | LeaseNotFound:
    """Renew a lease for its full TTL."""
    record = slice_.lease(command.lease)
    if record is None:
        return LeaseNotFound(slice_.revision)
    slice_.renew_lease(command.lease, record)
    return LeaseGranted(slice_.revision, command.lease, record.ttl_ms)


def revoke(
    slice_: Slice, command: RevokeLease
) -> Steps[LeaseRevoked | LeaseNotFound | LeaseForbidden]:
    """Revoke a lease. If a prefix is given, the lease's keys and lock name must all have it."""
    record, prefix = slice_.lease(command.lease), command.prefix
    if record is None:
        return LeaseNotFound(slice_.revision)
    if prefix:
        if record.lock and not record.lock.startswith(prefix):
            return LeaseForbidden(slice_.revision)
        for key in _attached(slice_, command.lease):
            if not key.startswith(prefix):
                return LeaseForbidden(slice_.revision)
            yield
    return (yield from end(slice_, command.lease))


def expire(slice_: Slice, command: Expire) -> Steps[LeaseRevoked]:
    """End a lease if it is still due. It may have been renewed or revoked since the proposal."""
    record = slice_.lease(command.lease)
    if record is None or record.ends_at_ms > slice_.log_time_ms:
        return LeaseRevoked(slice_.revision, 0)
    return (yield from end(slice_, command.lease))


def end(slice_: Slice, lease: int) -> Steps[LeaseRevoked]:
    """End a lease that exists: remove its keys, and pass on its lock."""
    record = slice_.lease(lease)
    assert record is not None, "the lease to end must exist"
    slice_.drop_lease(lease, record)
    keys = _attached(slice_, lease) if record.key_count else iter(())
    if lease < NEGATIVE_LEASE_MIN:
        yield from _remove(slice_, keys, lease)
    else:
        # Watchers see the deletions in key order, as in etcd. To bound memory, a larger lease is
        # sorted in parts.
        for _ in range(0, record.key_count, _SORTED_KEYS):
            part, runs, sizes = islice(keys, _SORTED_KEYS), [], slice_.chunk_sizes()
            while run := sorted(islice(part, next(sizes))):
                runs.append(run)
                yield
            yield from _remove(slice_, heapq.merge(*runs), lease)
    if record.lock:
        pass_on(slice_, record.lock)
    return LeaseRevoked(slice_.revision, record.key_count)


def _attached(slice_: Slice, lease: int) -> Iterator[bytes]:
    """Yield the keys of a lease, least recently written first."""
    for _, keys in slice_.chunks(Table.ATTACHED, *attached_range(lease)):
        yield from keys


def _remove(slice_: Slice, keys: Iterator[bytes], lease: int) -> Steps[None]:
    sizes = slice_.chunk_sizes()
    while chunk := list(islice(keys, next(sizes))):
        get = slice_.write().get
        cur_records = [
            cur_record for key in chunk if (cur_record := get(Table.CUR, key)) is not None
        ]
        assert len(cur_records) == len(chunk), "ATTACHED refers to a key that does not exist"
        slice_.remove_all(chunk, cur_records, ended_lease=lease)
        yield
