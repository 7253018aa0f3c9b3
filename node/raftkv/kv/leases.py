"""Leases: keys, and possibly a lock, that are removed together unless the lease is renewed.

A lease is due when log time reaches its expiry, but only a command ends it: `RevokeLease`, or
`Expire`, which the leader proposes and this module checks again. Until then a keepalive still
renews it.
"""

from raftkv.kv.commands import NEGATIVE_LEASE_MIN, Expire, GrantLease, KeepLeaseAlive, RevokeLease
from raftkv.kv.keys import remove_all
from raftkv.kv.locks import pass_on
from raftkv.kv.outcomes import LeaseForbidden, LeaseGranted, LeaseNotFound, LeaseRevoked
from raftkv.kv.records import Lease
from raftkv.kv.slice import Slice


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


def revoke(slice_: Slice, command: RevokeLease) -> LeaseRevoked | LeaseNotFound | LeaseForbidden:
    """Revoke a lease. If a prefix is given, the lease's keys and lock name must all have it."""
    record = slice_.lease(command.lease)
    if record is None:
        return LeaseNotFound(slice_.revision)
    keys = slice_.attached(command.lease)
    if command.prefix:
        names = (*keys, record.lock) if record.lock else keys
        if not all(name.startswith(command.prefix) for name in names):
            return LeaseForbidden(slice_.revision)
    _end(slice_, command.lease, record, keys)
    return LeaseRevoked(slice_.revision, len(keys))


def expire(slice_: Slice, command: Expire) -> LeaseRevoked:
    """End a lease if it is still due. It may have been renewed or revoked since the proposal."""
    record = slice_.lease(command.lease)
    if record is None or record.ends_at_ms > slice_.log_time_ms:
        return LeaseRevoked(slice_.revision, 0)
    keys = slice_.attached(command.lease)
    _end(slice_, command.lease, record, keys)
    return LeaseRevoked(slice_.revision, len(keys))


def end_of_lock(slice_: Slice, lease: int) -> None:
    """End the lease of a released lock, and remove its keys."""
    record = slice_.lease(lease)
    assert record is not None, "a held lock must have a lease"
    _end(slice_, lease, record, slice_.attached(lease))


def _end(slice_: Slice, lease: int, record: Lease, keys: list[bytes]) -> None:
    if lease >= NEGATIVE_LEASE_MIN:
        keys.sort()  # watchers see the deletions in key order, as in etcd
    # Drop the lease first, so that removing its keys does not update its key count.
    slice_.drop_lease(lease, record)
    remove_all(slice_, keys)
    if record.lock:
        pass_on(slice_, record.lock)
