"""Waiting for a lock: one response per request, and cleanup after disconnected clients."""

from collections.abc import Callable
from functools import partial

import pytest

from raftkv.kv.commands import (
    AcquireLock,
    Command,
    LeaveLock,
    Once,
    Put,
    ReleaseLock,
    decode_command,
    encode_command,
)
from raftkv.kv.listing import find_lock
from raftkv.kv.outcomes import LockBusy, LockGrant, LockHeld, LockQueued, LockReleased, Replayed
from raftkv.kv.records import Lock, Waiter
from raftkv.node.events import CancelRequest, DrainRequest, LockRequest, Result, WriteRequest
from raftkv.node.messages import Failure, FailureCode, RequestId
from raftkv.node.requests.lock_waits import LockWaits
from tests.simulation.cluster import Climate, Machine
from tests.simulation.network import Weather
from tests.simulation.scenarios import Script

NAME = b"lock"
ACQUIRE = AcquireLock(NAME, b"me", 30_000, 60_000, 100)
TICKET, TOKEN = 7, 9
QUEUED = LockQueued(TICKET, TICKET)
GRANT = LockGrant(NAME, TICKET, TOKEN, 30_000)
GRANTED = LockHeld(TOKEN, TOKEN, 30_000)
UNKNOWN = Failure(FailureCode.UNKNOWN, "")

Then = Callable[[Result], None]


class Harness:
    """A `LockWaits` that records its responses and writes."""

    def __init__(self) -> None:
        self.results: dict[RequestId, Result] = {}
        self.written: list[tuple[Command, Then]] = []
        self.waits = LockWaits(self._respond, self._write)

    def _respond(self, request: RequestId, result: Result) -> None:
        assert request not in self.results, "a second response"
        self.results[request] = result

    def _write(self, command: bytes, then: Then) -> None:
        self.written.append((decode_command(command), then))

    def ask(self, number: RequestId, *, once: bool = False) -> Then:
        """Submit a request that waits until 10.0, and return the callback for its outcome."""
        command: Command = Once(b"id", bytes(16), 1000, ACQUIRE) if once else ACQUIRE
        data = encode_command(command)
        return self.waits.ask(LockRequest(number, data, NAME, 10.0, deadline=5.0))

    def commands(self) -> list[Command]:
        """What was written."""
        return [command for command, _ in self.written]

    def is_clean(self) -> bool:
        """Return whether no state is left."""
        waits = self.waits
        return not (waits._requests or waits._by_ticket or waits._acquiring or waits._early)


@pytest.mark.parametrize(
    "result", [GRANTED, LockBusy(3, b"other"), UNKNOWN, Replayed(3, GRANTED)], ids=repr
)
def test_outcome_other_than_queued_completes_the_request(result: Result) -> None:
    node = Harness()
    node.ask(1)(result)
    assert node.results == {1: result}
    assert node.is_clean()


def test_waiter_is_completed_by_the_grant_of_its_ticket() -> None:
    node = Harness()
    node.ask(1)(QUEUED)
    node.waits.granted((LockGrant(NAME, TICKET + 1, 8, 1), LockGrant(b"another", TICKET, 8, 1)))
    assert node.results == {}
    node.waits.granted((GRANT,))
    assert node.results == {1: GRANTED}
    assert node.is_clean()


def test_grant_may_be_applied_before_the_ticket_arrives() -> None:
    node = Harness()
    then = node.ask(1)
    node.waits.granted((GRANT,))
    then(QUEUED)
    assert node.results == {1: GRANTED}
    assert node.is_clean()


def test_grants_of_others_are_not_remembered() -> None:
    node = Harness()
    node.waits.granted((GRANT,))
    assert node.is_clean()
    then = node.ask(1)
    node.waits.granted((GRANT,))
    then(LockBusy(3, b"other"))
    assert node.is_clean()


def test_timed_out_waiter_leaves_the_queue_before_it_gets_its_response() -> None:
    node = Harness()
    node.ask(1)(QUEUED)
    node.waits.expire(9.9)
    assert node.written == []
    node.waits.expire(10.0)
    node.waits.expire(11.0)
    ((command, left),) = node.written
    assert command == LeaveLock(NAME, TICKET, releases=False)
    assert node.results == {}
    left(LockReleased(20))
    assert node.results == {1: LockQueued(20, TICKET)}
    assert node.is_clean()


@pytest.mark.parametrize("is_seen_here_first", [True, False])
def test_a_lock_that_came_while_leaving_is_kept(is_seen_here_first: bool) -> None:
    node = Harness()
    node.ask(1)(QUEUED)
    node.waits.expire(10.0)
    ((_, left),) = node.written
    if is_seen_here_first:
        node.waits.granted((GRANT,))
    left(GRANTED)
    node.waits.granted((GRANT,))
    assert node.results == {1: GRANTED}
    assert node.is_clean()


def test_a_queue_that_could_not_be_left_is_unknown() -> None:
    node = Harness()
    node.ask(1)(QUEUED)
    node.waits.expire(10.0)
    ((_, left),) = node.written
    left(Failure(FailureCode.NO_LEADER, ""))
    result = node.results[1]
    assert isinstance(result, Failure)
    assert result.code is FailureCode.UNKNOWN


def test_client_that_disconnects_while_waiting_leaves_and_releases() -> None:
    node = Harness()
    node.ask(1)(QUEUED)
    node.waits.cancel(1, is_dropped=False)
    assert node.commands() == [LeaveLock(NAME, TICKET, releases=True)]
    node.waits.granted((GRANT,))
    assert node.results == {}
    assert node.is_clean()


@pytest.mark.parametrize(
    ("result", "undone"),
    [
        (QUEUED, LeaveLock(NAME, TICKET, releases=True)),
        (GRANTED, LeaveLock(NAME, TOKEN, releases=True)),
        (LockBusy(3, b"other"), None),
        (UNKNOWN, None),
    ],
    ids=repr,
)
def test_client_that_disconnects_while_acquiring_leaves_no_trace(
    result: Result, undone: Command | None
) -> None:
    node = Harness()
    then = node.ask(1)
    node.waits.cancel(1, is_dropped=False)
    then(result)
    assert node.commands() == ([] if undone is None else [undone])
    assert node.results == {}
    assert node.is_clean()


def test_client_that_disconnects_before_its_command_is_sent_is_dropped() -> None:
    node = Harness()
    node.ask(1)
    node.waits.cancel(1, is_dropped=True)
    assert node.commands() == []
    assert node.is_clean()


def test_lock_that_a_retry_would_replay_is_not_released() -> None:
    """With an idempotency key, the retry receives this same lock."""
    node = Harness()
    then = node.ask(1, once=True)
    node.waits.cancel(1, is_dropped=False)
    then(GRANTED)
    assert node.commands() == []


def test_another_request_of_the_same_owner_keeps_place_and_lock() -> None:
    node = Harness()
    node.ask(1)(QUEUED)
    then = node.ask(2)
    then(QUEUED)
    node.waits.cancel(1, is_dropped=False)
    assert node.commands() == []
    node.waits.granted((GRANT,))
    assert node.results == {2: GRANTED}

    first, _second = node.ask(3), node.ask(4)
    node.waits.cancel(3, is_dropped=False)
    first(GRANTED)
    assert node.commands() == []


def test_late_ticket_after_an_unknown_outcome_is_withdrawn() -> None:
    node = Harness()
    then = node.ask(1)
    then(UNKNOWN)
    then(QUEUED)
    assert node.results == {1: UNKNOWN}
    assert node.commands() == [LeaveLock(NAME, TICKET, releases=True)]
    assert node.is_clean()


# ---- after a snapshot, which brings no grants ------------------------------------------------


def _lock_now(ticket: int, *waiting: int) -> Callable[[bytes], Lock | None]:
    """Return a lookup for a lock that was granted to ``ticket``, with others waiting."""
    waiters = tuple(Waiter(each, b"%d" % each, 1000, 1000) for each in waiting)
    lock = Lock(TOKEN, b"me", 30_000, ticket, waiters)
    return lambda name: lock if name == NAME else None


@pytest.mark.parametrize("is_asking", [True, False])
def test_waiter_granted_the_lock_in_a_snapshot_is_notified(is_asking: bool) -> None:
    node = Harness()
    then = node.ask(1)
    if not is_asking:
        then(QUEUED)
    node.waits.reconcile(TOKEN, _lock_now(TICKET))
    if is_asking:
        then(QUEUED)
    assert node.results == {1: GRANTED}
    assert node.is_clean()


@pytest.mark.parametrize("revision", [TICKET - 1, TOKEN])
def test_waiter_queued_in_or_after_a_snapshot_keeps_waiting(revision: int) -> None:
    node = Harness()
    node.ask(1)(QUEUED)
    find = _lock_now(0, TICKET) if revision == TOKEN else _lock_now(TICKET - 2)
    node.waits.reconcile(revision, find)
    assert (node.results, node.written) == ({}, [])
    node.waits.granted((GRANT,))
    assert node.results == {1: GRANTED}


def test_waiter_that_had_and_lost_the_lock_in_a_snapshot_stops_waiting() -> None:
    node = Harness()
    node.ask(1)(QUEUED)
    node.waits.reconcile(TOKEN, lambda _: None)
    ((command, left),) = node.written
    assert command == LeaveLock(NAME, TICKET, releases=False)
    left(LockReleased(20))
    assert node.results == {1: LockQueued(20, TICKET)}
    assert node.is_clean()


# ---- in a cluster ---------------------------------------------------------------------------


def _lock(script: Script, machine: Machine, owner: bytes, wait_seconds: float) -> list[Result]:
    command = AcquireLock(NAME, owner, 600_000, round(wait_seconds * 1000), 100)
    data, until = encode_command(command), script.world.now + wait_seconds
    return script.ask(machine, lambda rid, deadline: LockRequest(rid, data, NAME, until, deadline))


def _token(script: Script, results: list[Result]) -> int:
    script.until(lambda: bool(results), "the lock")
    assert isinstance(results[0], LockHeld)
    return results[0].token


def _release(script: Script, machine: Machine, token: int) -> None:
    data = encode_command(ReleaseLock(NAME, token))
    result = script.call(machine, lambda rid, deadline: WriteRequest(rid, data, deadline))
    assert isinstance(result, LockReleased)


def test_waiters_on_any_node_get_the_lock_in_turn_also_after_a_leader_change() -> None:
    script = Script(seed=4, size=3)
    leader = script.elected(script.voters)
    first, second = (machine for machine in script.voters if machine is not leader)
    held = _token(script, _lock(script, leader, b"a", 1.0))
    waiters = []
    for machine, owner in ((first, b"b"), (second, b"c"), (first, b"d")):
        waiters.append(_lock(script, machine, owner, 60.0))
        script.until(partial(_has_places, script, [machine, second], len(waiters)), "its place")
    script.cluster.kill(leader)
    script.elected([first, second])
    for results in waiters:
        assert results == []
        _release(script, second, held)
        token = _token(script, results)
        assert token > held
        held = token


def test_draining_node_ends_its_lock_waits_and_leaves_the_queue() -> None:
    script = Script(seed=6, size=3)
    leader = script.elected(script.voters)
    leaving, other = (machine for machine in script.voters if machine is not leader)
    held = _token(script, _lock(script, leader, b"a", 1.0))
    results = _lock(script, leaving, b"b", 600.0)
    script.until(lambda: _waiting(script, other) == 1, "its place")
    script.call(leaving, lambda rid, _deadline: DrainRequest(rid, draining=True))
    script.until(lambda: bool(results), "the end of the wait")
    assert isinstance(results[0], LockQueued)
    script.until(lambda: _waiting(script, other) == 0, "the queue left")
    late = _lock(script, leaving, b"b", 600.0)
    script.until(lambda: bool(late), "the end of the wait")
    _release(script, other, held)
    assert _token(script, _lock(script, other, b"c", 1.0)) > held


def _has_places(script: Script, machines: list[Machine], count: int) -> bool:
    """Return whether ``count`` waiters are queued, and these machines know their tickets."""
    return all(
        _waiting(script, machine) == count
        and machine.process is not None
        and not machine.process.node.parts.writes.pending.has_any
        for machine in machines
    )


def _waiting(script: Script, machine: Machine) -> int:
    """Waiters for the lock, as the machine has applied it."""
    assert machine.process is not None
    assert machine.process.node.core is not None
    lock = find_lock(machine.process.node.core.store, NAME)
    return 0 if lock is None else len(lock.waiters)


def test_the_end_of_a_wait_and_the_end_of_a_client_leave_the_queue_empty() -> None:
    script = Script(seed=5, size=3)
    leader = script.elected(script.voters)
    follower = next(machine for machine in script.voters if machine is not leader)
    _token(script, _lock(script, leader, b"a", 1.0))
    short = _lock(script, follower, b"b", 0.5)
    long = _lock(script, follower, b"c", 60.0)
    script.until(lambda: _waiting(script, follower) == 2, "both to queue")
    script.until(lambda: bool(short), "the end of the short wait")
    assert isinstance(short[0], LockQueued)
    assert _waiting(script, leader) == 1
    assert follower.process is not None
    (request,) = follower.process.requests
    script.cluster.deliver(follower, follower.process, CancelRequest(request))
    script.until(lambda: _waiting(script, leader) == 0, "the other to leave")
    assert long == []


def test_a_waiter_whose_node_was_sent_a_snapshot_gets_the_lock() -> None:
    script = Script(6, 3, Climate(Weather(), log_bytes_max=20_000))
    leader = script.elected(script.voters)
    follower = next(machine for machine in script.voters if machine is not leader)
    held = _token(script, _lock(script, leader, b"a", 1.0))
    results = _lock(script, follower, b"b", 60.0)
    script.until(partial(_has_places, script, [follower], 1), "its place")
    script.only_links([m for m in script.voters if m is not follower], [follower])
    _release(script, leader, held)
    data = encode_command(Put(b"key", bytes(4000)))
    for _ in range(40):
        script.call(leader, lambda rid, deadline: WriteRequest(rid, data, deadline))
    assert script.raft(leader).first_index > script.raft(follower).last_index + 1
    script.only_links(script.voters)
    assert _token(script, results) > held
