"""The clients of this node that are waiting for a lock (`POST /v1/locks/{name}`).

The queue is replicated, and a waiter learns of its grant from the local state machine
(`AppliedEntry.grants`), so leader changes do not affect it. An installed snapshot carries no
grants, so the locks are then inspected directly. A request goes through these states:

    acquiring  its `AcquireLock` is in flight; the outcome is the lock or a ticket
    waiting    it has a ticket and is waiting for the lock to be granted
    leaving    its wait has timed out; a `LeaveLock` decides whether it got the lock in time

A grant may be applied here before the leader's response with the ticket arrives, so grants for
locks that are being acquired are kept until then. A client that disconnects leaves the queue and
releases a late grant, unless another local request (of the same owner) waits under the same ticket.
If even leaving fails, the waiter expires by log time.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from raftkv.kv.commands import LeaveLock, encode_command, is_once
from raftkv.kv.outcomes import LockGrant, LockHeld, LockQueued, LockReleased
from raftkv.kv.records import Lock
from raftkv.node.events import LockRequest, Result
from raftkv.node.messages import Failure, FailureCode, RequestId

#: This limit is stored in the commands, so that every replica applies the same one.
WAITERS_MAX: Final = 1000
#: A place in a queue outlasts its wait by this. Log time can lag by some ticks, and a place that
#: expired early would be lost.
QUEUE_GRACE_MS: Final = 1000

_NOT_LEFT = Failure(
    FailureCode.UNKNOWN,
    "the wait timed out, but leaving the queue failed: the lock may still be granted",
)

Ticket = tuple[bytes, int]  # a lock's name and a ticket in its queue


class _Wait(msgspec.Struct, eq=False):
    id: RequestId
    name: bytes
    wait_deadline: float
    is_once: bool  # a retry with the same idempotency key replays this outcome
    is_leaving: bool = False
    is_cancelled: bool = False
    is_finished: bool = False
    queued: LockQueued = LockQueued(revision=0, ticket=0)  # no real ticket is 0

    @property
    def ticket(self) -> Ticket:
        return self.name, self.queued.ticket


class LockWaits:
    """The pending lock requests of this node."""

    def __init__(
        self,
        respond: Callable[[RequestId, Result], None],
        write: Callable[[bytes, Callable[[Result], None]], None],
    ) -> None:
        """``write`` proposes an encoded command and passes its result to a callback."""
        self._respond = respond
        self._write = write
        self._requests: dict[RequestId, _Wait] = {}
        self._by_ticket: dict[Ticket, list[_Wait]] = {}
        # In-flight acquires per lock, and grants of those locks to tickets not yet known here.
        self._acquiring: dict[bytes, set[RequestId]] = {}
        self._early: dict[Ticket, LockGrant] = {}

    def __len__(self) -> int:
        return len(self._requests)

    def ask(self, request: LockRequest) -> Callable[[Result], None]:
        """Register a request, and return the callback for the outcome of its command."""
        wait = _Wait(request.id, request.name, request.wait_deadline, is_once(request.command))
        self._requests[request.id] = wait
        self._acquiring.setdefault(request.name, set()).add(request.id)
        return lambda result: self._on_acquired(wait, result)

    def cancel(self, request: RequestId, *, is_dropped: bool) -> None:
        """Handle a disconnected client. ``is_dropped`` means that its command was never sent."""
        wait = self._requests.pop(request, None)
        if wait is None:
            return
        wait.is_cancelled = True
        if is_dropped:
            self._stop_acquiring(wait)
        elif wait.queued.ticket:
            self._abandon(wait)

    def granted(self, grants: tuple[LockGrant, ...]) -> None:
        """Complete the local requests that these grants belong to."""
        for grant in grants:
            ticket = (grant.name, grant.ticket)
            waits = self._by_ticket.get(ticket)
            if waits is not None:
                for wait in waits.copy():
                    self._finish(wait, LockHeld(grant.token, grant.token, grant.ttl_ms))
            elif grant.name in self._acquiring:
                self._early[ticket] = grant

    def reconcile(self, revision: int, find: Callable[[bytes], Lock | None]) -> None:
        """Reconcile the waiters with a snapshot at ``revision`` that was just installed.

        ``find`` returns a lock from the new state, or None if it is not held.
        """
        queued: set[Ticket] = set()
        for name in dict.fromkeys((*self._acquiring, *(name for name, _ in self._by_ticket))):
            lock = find(name)
            if lock is None:
                continue
            queued.update((name, waiter.ticket) for waiter in lock.waiters)
            if lock.ticket:
                self.granted((LockGrant(name, lock.ticket, lock.token, lock.ttl_ms),))
        for ticket, waits in list(self._by_ticket.items()):
            # A ticket is the revision at which it was issued; one after the snapshot stays valid.
            if ticket[1] <= revision and ticket not in queued:
                # The waiter got the lock and lost it again, or its owner has a newer ticket.
                for wait in waits.copy():
                    if not wait.is_leaving:
                        self._leave(wait)

    def expire(self, now: float) -> None:
        """Remove the waiters that have timed out from their lock queues."""
        for waits in list(self._by_ticket.values()):
            for wait in waits.copy():
                if wait.wait_deadline <= now and not wait.is_leaving:
                    self._leave(wait)

    # ---- steps ------------------------------------------------------------------------------

    def _on_acquired(self, wait: _Wait, result: Result) -> None:
        """Handle the outcome of an acquire. This runs again if it was first reported unknown."""
        grant = None
        if isinstance(result, LockQueued):
            grant = self._early.get((wait.name, result.ticket))
        self._stop_acquiring(wait)
        if wait.is_cancelled or wait.is_finished:
            self._undo_acquire(wait, result)
        elif not isinstance(result, LockQueued):
            self._finish(wait, result)
        elif grant is not None:
            self._finish(wait, LockHeld(grant.token, grant.token, grant.ttl_ms))
        else:
            wait.queued = result
            self._by_ticket.setdefault(wait.ticket, []).append(wait)

    def _undo_acquire(self, wait: _Wait, result: Result) -> None:
        """Undo an acquire whose client is no longer waiting."""
        if isinstance(result, LockQueued):
            wait.queued = result
            self._abandon(wait)
        elif (
            isinstance(result, LockHeld)
            and wait.is_cancelled
            and not wait.is_once
            # A retry by the same owner may already have been given this lock.
            and not any(other.name == wait.name for other in self._requests.values())
        ):
            # Release by ticket, which has no effect if the owner has retried on another node.
            leave = LeaveLock(wait.name, result.token, releases=True)
            self._write(encode_command(leave), _ignore)

    def _abandon(self, wait: _Wait) -> None:
        self._remove(wait)
        if wait.ticket not in self._by_ticket:
            self._write(encode_command(LeaveLock(*wait.ticket, releases=True)), _ignore)

    def _leave(self, wait: _Wait) -> None:
        wait.is_leaving = True
        if any(other.wait_deadline > wait.wait_deadline for other in self._by_ticket[wait.ticket]):
            # Another request of the same owner is still waiting, and keeps the place.
            self._finish(wait, wait.queued)
            return
        leave = LeaveLock(*wait.ticket, releases=False)
        self._write(encode_command(leave), lambda result: self._on_left(wait, result))

    def _on_left(self, wait: _Wait, result: Result) -> None:
        if wait.is_cancelled or wait.is_finished:
            return
        match result:
            case LockReleased(revision=revision):
                self._finish(wait, LockQueued(revision, wait.queued.ticket))
            case LockHeld():
                self._finish(wait, result)
            case _:
                self._finish(wait, _NOT_LEFT)

    def _finish(self, wait: _Wait, result: Result) -> None:
        self._remove(wait)
        wait.is_finished = True
        del self._requests[wait.id]
        self._respond(wait.id, result)

    # ---- helpers ----------------------------------------------------------------------------

    def _remove(self, wait: _Wait) -> None:
        if wait in (waits := self._by_ticket.get(wait.ticket, [])):
            waits.remove(wait)
            if not waits:
                del self._by_ticket[wait.ticket]

    def _stop_acquiring(self, wait: _Wait) -> None:
        acquiring = self._acquiring.get(wait.name, set())
        acquiring.discard(wait.id)
        if not acquiring:
            self._acquiring.pop(wait.name, None)
            for ticket in [ticket for ticket in self._early if ticket[0] == wait.name]:
                del self._early[ticket]


def _ignore(_: Result) -> None:
    """Discard the result: no client is waiting for it."""
