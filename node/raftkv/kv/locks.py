"""Locks with one holder, a replicated queue of waiters, and fencing tokens.

The token is the revision of the grant, so each holder has a higher token than the previous one. It
is also the id of the lock's lease, and the lock is held as long as that lease exists. A command
grants at most one lock, which keeps these ids unique.

Each waiter has a ticket: the revision at which it was queued, or at which its owner last repeated
the request. An owner has one place in the queue, and only its latest ticket is valid. An abandoned
request that leaves with an old ticket therefore cannot cancel a newer request by the same owner. If
the lock was granted without waiting, the token is the ticket. When a waiter gets the lock, the
slice records a `LockGrant`, because the command that caused it came from another client.

A lock whose lease is due but has not been expired is still held, and its fenced writes succeed. Log
time may lag when a lease is created, so checking it here could end a lock before its TTL. Only the
leader knows by how much it lags, so only the leader expires leases.
"""

from typing import Final

from msgspec.structs import replace

from raftkv.kv.commands import AcquireLock, KeepLockAlive, LeaveLock
from raftkv.kv.engine import Table
from raftkv.kv.outcomes import LockBusy, LockGrant, LockHeld, LockLost, LockQueued, LockReleased
from raftkv.kv.records import Lock, Waiter, decode_lock, encode_lock
from raftkv.kv.slice import Slice

# Limit on the keys of a lock's lease. This affects the state, so all versions must agree on it.
_LEASE_KEYS_MAX: Final = 10_000


def look_up(slice_: Slice, name: bytes) -> Lock | None:
    """Return the lock ``name``, or None if it is not held."""
    data = slice_.buffer.get(Table.LOCK, name)
    return None if data is None else decode_lock(data)


def is_held(slice_: Slice, name: bytes, token: int) -> bool:
    """Return whether a write fenced by ``token`` is still allowed."""
    lock = look_up(slice_, name)
    return lock is not None and lock.token == token


def acquire(slice_: Slice, command: AcquireLock) -> LockHeld | LockQueued | LockBusy:
    """Take the lock or join its queue. A repeated request renews the owner's lock or place."""
    lock = look_up(slice_, command.name)
    if lock is None:
        slice_.lock_count += 1
        token = _grant(slice_, command.name, Waiter(0, command.owner, command.ttl_ms, 0))
        return LockHeld(slice_.revision, token, command.ttl_ms)
    if lock.owner == command.owner:
        if lock.ticket:
            lock = replace(lock, ticket=0)
            _set(slice_, command.name, lock)
        return _renew(slice_, lock)
    waiters = _alive(slice_, lock)
    until_ms = slice_.after(command.wait_ms)
    for position, waiter in enumerate(waiters):
        if waiter.owner == command.owner:
            ticket = slice_.take_revision()
            until_ms = max(waiter.until_ms, until_ms)
            waiters[position] = replace(waiter, ticket=ticket, until_ms=until_ms)
            _set(slice_, command.name, replace(lock, waiters=tuple(waiters)))
            return LockQueued(slice_.revision, ticket)
    if command.wait_ms == 0 or len(waiters) >= command.waiters_max:
        return LockBusy(slice_.revision, lock.owner)
    ticket = slice_.take_revision()
    waiters.append(Waiter(ticket, command.owner, command.ttl_ms, until_ms))
    _set(slice_, command.name, replace(lock, waiters=tuple(waiters)))
    return LockQueued(slice_.revision, ticket)


def keep_alive(slice_: Slice, command: KeepLockAlive) -> LockHeld | LockLost:
    """Renew a lock for its full TTL."""
    lock = look_up(slice_, command.name)
    if lock is None or lock.token != command.token:
        return LockLost(slice_.revision)
    return _renew(slice_, lock)


def leave(slice_: Slice, command: LeaveLock) -> int | LockHeld | LockReleased:
    """Remove a waiter from the queue. An unknown ticket means that it has already left.

    If the waiter has since been granted the lock and the caller must release it, return the token.
    """
    lock = look_up(slice_, command.name)
    if lock is None:
        return LockReleased(slice_.revision)
    if lock.ticket == command.ticket != 0:
        if command.releases:
            return lock.token
        return LockHeld(slice_.revision, lock.token, lock.ttl_ms)
    waiters = tuple(w for w in lock.waiters if w.ticket != command.ticket)
    if len(waiters) < len(lock.waiters):
        slice_.take_revision()
        _set(slice_, command.name, replace(lock, waiters=waiters))
    return LockReleased(slice_.revision)


def pass_on(slice_: Slice, name: bytes) -> None:
    """Grant a lock whose lease has ended to the first live waiter, or free it."""
    lock = look_up(slice_, name)
    assert lock is not None, "the lease refers to a lock that is not held"
    waiters = _alive(slice_, lock)
    if not waiters:
        _set(slice_, name, None)
        slice_.lock_count -= 1
        return
    next_, *others = waiters
    token = _grant(slice_, name, next_, tuple(others))
    slice_.grants.append(LockGrant(name, next_.ticket, token, next_.ttl_ms))


def _grant(slice_: Slice, name: bytes, to: Waiter, others: tuple[Waiter, ...] = ()) -> int:
    token = slice_.add_lease(to.ttl_ms, _LEASE_KEYS_MAX, lock=name)
    ticket = to.ticket or token  # an owner that did not wait uses its token as the ticket
    _set(slice_, name, Lock(token, to.owner, to.ttl_ms, ticket, others))
    return token


def _renew(slice_: Slice, lock: Lock) -> LockHeld:
    lease = slice_.lease(lock.token)
    assert lease is not None, "a held lock must have a lease"
    slice_.renew_lease(lock.token, lease)
    return LockHeld(slice_.revision, lock.token, lock.ttl_ms)


def _alive(slice_: Slice, lock: Lock) -> list[Waiter]:
    """Return the waiters that have not timed out."""
    return [waiter for waiter in lock.waiters if slice_.log_time_ms < waiter.until_ms]


def _set(slice_: Slice, name: bytes, lock: Lock | None) -> None:
    slice_.set(Table.LOCK, name, None if lock is None else encode_lock(lock))
    slice_.changed_locks.append(name)
