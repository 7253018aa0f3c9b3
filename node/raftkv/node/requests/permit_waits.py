"""The clients of this node that ask for a permit (`POST /v1/semaphores/{name}`).

The node acts for them with the commands of locks (`raftkv.kv.semaphores`). Whenever a semaphore
changes in the local store, each request takes one step:

    the store shows that                 the step
    the owner holds the permit we took   respond, and leave the queue
    the owner holds another permit       take that one again: this request is a retry
    it is the owner's turn               take the free permit
    the time is up                       leave the queue; if that frees nothing for it, respond
    the owner lacks our place            join the queue, or take over the owner's place

A step has at most one command, and the next step waits until the store has applied it. The store
may be behind the leader's. That only makes a command fail, and the next step then sees why.

A client that is frozen must not get a permit, or it would keep it for its whole TTL. So a request
that ``confirms`` ends when its turn comes after a wait, and its client asks again:

    request 1   join the queue ...... wait ...... `TurnHasCome`
    request 2                                       take the permit

The place in the queue, and with it the permit, is kept for `_RETURN_SECONDS` in between.
"""

from collections.abc import Callable
from functools import partial
from math import ceil, inf
from typing import Final, Protocol

import msgspec

from raftkv.kv.commands import (
    AcquireLock,
    KeepLockAlive,
    LeaveLock,
    ReleaseLock,
    encode_command,
)
from raftkv.kv.outcomes import LockBusy, LockHeld, LockLost, LockQueued, LockReleased
from raftkv.kv.semaphores import Semaphore, queue_of
from raftkv.kv.store import Store
from raftkv.node.events import Authorize, PermitHeld, PermitRequest, Result, TurnHasCome
from raftkv.node.messages import Failure, FailureCode, RequestId
from raftkv.node.requests.lock_waits import QUEUE_GRACE_MS, WAITERS_MAX

# The first waiter holds the queue's lock, which its node renews. If that node dies, the waiter
# delays the others by this TTL.
_QUEUE_TTL_MS: Final = 3000
# How often it is renewed. A place also ends by log time, which changes no lock.
_CHECK_SECONDS: Final = 1.0
_RETURN_SECONDS: Final = 2.0

_LAGGING: Final = Failure(
    FailureCode.UNKNOWN, "the deadline passed before this node had applied its own write"
)

_Command = AcquireLock | KeepLockAlive | LeaveLock | ReleaseLock


class Write(Protocol):
    """Proposes an encoded command, and passes its result to ``then``."""

    def __call__(
        self,
        command: bytes,
        then: Callable[[Result], None],
        deadline: float | None = None,
        authorize: Authorize | None = None,
    ) -> None: ...


class _Wait(msgspec.Struct, eq=False):
    request: PermitRequest
    ticket: int = 0  # of its place in the queue
    permit: PermitHeld | None = None  # taken, but not yet reported
    has_waited: bool = False
    has_left: bool = False
    is_writing: bool = False
    # The revision of its last command, and until when the store may take to reach that.
    revision: int = 0
    catch_up_deadline: float = inf
    check_at: float = inf
    #: Set once it has ended. It then only keeps its place until this time.
    kept_until: float | None = None


class PermitWaits:
    """The pending permit requests of this node."""

    def __init__(self, respond: Callable[[RequestId, Result], None], write: Write) -> None:
        self._respond = respond
        self._write = write
        self._waits: dict[RequestId, _Wait] = {}
        self._by_prefix: dict[bytes, dict[_Wait, None]] = {}  # in the order of arrival
        #: The prefixes of the semaphores for which `advance` has work.
        self.due: dict[bytes, None] = {}
        self._now = 0.0
        self._is_draining = False

    def __len__(self) -> int:
        return len(self._waits)

    def ask(self, request: PermitRequest) -> None:
        wait = self._waits[request.id] = _Wait(request)
        self._by_prefix.setdefault(request.prefix, {})[wait] = None
        self.due[request.prefix] = None

    def cancel(self, request_id: RequestId) -> None:
        wait = self._waits.get(request_id)
        if wait is not None and wait.kept_until is None:
            self._give_up(wait)

    def on_changed(self, locks: tuple[bytes, ...]) -> None:
        for name in locks:
            if (prefix := name[: name.rfind(b"/") + 1]) in self._by_prefix:
                self.due[prefix] = None

    def tick(self, now: float, *, is_draining: bool) -> None:
        """A draining node ends all waits, because no other member would act for them."""
        self._now, self._is_draining = now, is_draining
        for wait in list(self._waits.values()):
            if wait.kept_until is not None:
                if wait.kept_until <= now:
                    self._give_up(wait)
            elif wait.catch_up_deadline <= now:
                self._end(wait, _LAGGING)
            elif wait.check_at <= now or self._is_time_up(wait):
                self.due[wait.request.prefix] = None

    def advance(self, store: Store, now: float) -> None:
        """Let the requests of the due semaphores take their next step."""
        if store.is_paused:
            return
        self._now = now
        due, self.due = self.due, {}
        for prefix in due:
            semaphore = None
            for wait in list(self._by_prefix.get(prefix, ())):
                if wait.is_writing:
                    continue
                if wait.revision > store.revision:
                    self.due[prefix] = None
                    continue
                semaphore = semaphore or Semaphore(store, prefix)
                wait.catch_up_deadline = inf
                if wait.kept_until is None:
                    self._step(wait, semaphore)
                elif semaphore.tickets.get(wait.request.owner) != wait.ticket:
                    self._discard(wait)  # there is no place left to give up

    # ---- steps ------------------------------------------------------------------------------

    def _step(self, wait: _Wait, semaphore: Semaphore) -> None:
        request, owner = wait.request, wait.request.owner
        own, is_queued = semaphore.permit_of(owner), owner in semaphore.tickets
        if wait.permit is not None and wait.permit.name == own:
            if is_queued:
                self._send(semaphore.leaving(owner))
            self._discard(wait)
            self._respond(request.id, wait.permit)
            return
        # The permit has expired already, or another attempt of this request has taken one first.
        self._give_back(wait)
        name = own or semaphore.permit_for(owner, request.limit)
        is_time_up = self._is_time_up(wait)
        if wait.has_waited and request.confirms and (name or not (is_queued or is_time_up)):
            self._end(wait, TurnHasCome(semaphore.revision))
        elif name is not None:
            self._ask(wait, AcquireLock(name, owner, request.ttl_ms, 0, 0))
        elif wait.has_left:
            self._discard(wait)
            self._respond(request.id, LockQueued(semaphore.revision, wait.ticket))
        elif is_time_up:
            # Even if this changes nothing, the store then has every release that came before it.
            wait.has_left = True
            self._ask(wait, _leaving(wait) if wait.ticket else semaphore.leaving(owner))
        elif not (wait.ticket and is_queued):
            wait_ms = ceil(1000 * (request.wait_deadline - self._now)) + QUEUE_GRACE_MS
            queue = queue_of(request.prefix)
            self._ask(wait, AcquireLock(queue, owner, _QUEUE_TTL_MS, wait_ms, WAITERS_MAX))
        else:
            self._keep_waiting(wait, semaphore)

    def _keep_waiting(self, wait: _Wait, semaphore: Semaphore) -> None:
        queue = semaphore.queue
        if wait.check_at <= self._now and queue is not None and queue.owner == wait.request.owner:
            self._send(KeepLockAlive(queue_of(wait.request.prefix), queue.token))
        # All waiters check together, so that the semaphore is read only once for them.
        wait.check_at = (self._now // _CHECK_SECONDS + 1) * _CHECK_SECONDS
        wait.has_waited = True

    def _is_time_up(self, wait: _Wait) -> bool:
        return self._is_draining or wait.request.wait_deadline <= self._now

    def _ask(self, wait: _Wait, command: _Command) -> None:
        request, wait.is_writing = wait.request, True
        deadline = self._now + request.timeout_seconds
        then = partial(self._on_result, wait, command, deadline)
        self._write(encode_command(command), then, deadline, request.authorize)

    def _on_result(self, wait: _Wait, command: _Command, deadline: float, result: Result) -> None:
        """This runs a second time if the result was first reported as unknown."""
        request, wait.is_writing = wait.request, False
        is_joining = isinstance(command, AcquireLock) and command.wait_ms > 0
        if isinstance(result, LockQueued):
            wait.ticket = result.ticket
        elif isinstance(result, LockHeld) and is_joining:
            wait.ticket = result.token
        elif isinstance(result, LockHeld):
            wait.permit = PermitHeld(command.name, result)
        if wait.kept_until is not None:
            if isinstance(result, LockQueued | LockHeld):
                self._give_up(wait)
        elif isinstance(result, Failure) or (isinstance(result, LockBusy) and is_joining):
            self._end(wait, result)
        else:
            assert isinstance(result, LockHeld | LockQueued | LockBusy | LockReleased | LockLost)
            wait.revision, wait.catch_up_deadline = result.revision, deadline
            self.due[request.prefix] = None

    # ---- ends -------------------------------------------------------------------------------

    def _end(self, wait: _Wait, result: Result) -> None:
        """Respond without a permit, but keep the place for the client's next request."""
        self._give_back(wait)
        wait.kept_until = self._now + _RETURN_SECONDS
        if not wait.ticket:
            self._discard(wait)
        self._respond(wait.request.id, result)

    def _give_up(self, wait: _Wait) -> None:
        """Undo what a request has done. Tickets spare whatever a later request has taken over."""
        self._give_back(wait)
        if wait.ticket:
            self._send(_leaving(wait))
        wait.ticket, wait.kept_until = 0, self._now
        self._discard(wait)

    def _give_back(self, wait: _Wait) -> None:
        if wait.permit is not None:
            self._send(LeaveLock(wait.permit.name, wait.permit.held.token, releases=True))
            wait.permit = None

    def _discard(self, wait: _Wait) -> None:
        if self._waits.pop(wait.request.id, None) is not None:
            others = self._by_prefix[wait.request.prefix]
            del others[wait]
            if not others:
                del self._by_prefix[wait.request.prefix]

    def _send(self, command: _Command) -> None:
        """If this command fails, the place or the permit expires instead."""
        self._write(encode_command(command), lambda _: None)


def _leaving(wait: _Wait) -> LeaveLock:
    return LeaveLock(queue_of(wait.request.prefix), wait.ticket, releases=True)
