"""Nodes grant the permits of a semaphore: in order, at most `limit`, and not to a frozen client."""

from random import Random

import pytest

from raftkv.kv.commands import AcquireLock, ReleaseLock, encode_command
from raftkv.kv.listing import ListLocks, list_locks
from raftkv.kv.outcomes import LockBusy, LockQueued
from raftkv.kv.semaphores import Semaphore
from raftkv.node.events import (
    CancelRequest,
    DrainRequest,
    PermitHeld,
    PermitRequest,
    TurnHasCome,
    WriteRequest,
)
from raftkv.node.messages import Failure
from raftkv.node.requests import permit_waits
from tests.simulation.cluster import Climate
from tests.simulation.network import Weather
from tests.simulation.permit_users import LIMIT, PREFIX, PermitUsers
from tests.simulation.scenarios import Script


def store_of(machine):
    return machine.process.node.core.store


class Cluster(Script):
    def __init__(self, limit):
        super().__init__(seed=4, size=3)
        self.limit = limit
        self.lead = self.elected(self.voters)
        self.first, self.second = (each for each in self.voters if each is not self.lead)
        self.ids = {}  # of each owner's latest request

    def start(self, machine, owner, wait_seconds=60.0, *, confirms=False):
        def request(request_id, _deadline):
            self.ids[owner] = request_id
            until = self.cluster.clock(machine) + wait_seconds
            return PermitRequest(request_id, PREFIX, self.limit, owner, 600_000, until, 5, confirms)

        return self.ask(machine, request)

    def result(self, results):
        self.until(lambda: bool(results), "a response")
        (result,) = results
        return result

    def take(self, machine, owner, **options):
        return self.result(self.start(machine, owner, 0.0, **options))

    def join(self, machine, owner, *arguments, **options):
        results = self.start(machine, owner, *arguments, **options)
        self.run(0.1)
        assert (results, owner in self.waiters()) == ([], True)
        return results

    def send(self, machine, command):
        return self.call(machine, lambda rid, at: WriteRequest(rid, encode_command(command), at))

    def release(self, permit, machine=None):
        self.send(machine or self.first, ReleaseLock(permit.name, permit.held.token))

    def run(self, seconds):
        self.world.run_until(self.world.now + seconds)

    def waiters(self):
        return list(Semaphore(store_of(self.leader()), PREFIX).tickets)

    def holders(self):
        self.run(0.1)
        return [each.owner for each in list_locks(store_of(self.leader()), ListLocks()).locks]

    def pending_count(self):
        return sum(len(each.process.node.parts.writes) for each in self.voters if each.process)


def test_free_permits_go_to_the_first_waiters_together_also_after_a_leader_change():
    script = Cluster(limit=3)
    held = [script.take(script.lead, b"%d" % number) for number in range(3)]
    machines = (script.first, script.second) * 3
    waits = [script.join(machine, b"w%d" % number) for number, machine in enumerate(machines)]
    script.cluster.kill(script.lead)
    script.elected([script.first, script.second])
    script.run(10)  # the queue's lock is renewed
    for start in (0, 3):
        for permit in held:
            script.release(permit)
        held = [script.result(results) for results in waits[start : start + 3]]
        assert len({permit.name for permit in held}) == 3
        assert not any(waits[start + 3 :])
    assert (sorted(script.holders()), script.pending_count()) == ([b"w3", b"w4", b"w5"], 0)


def test_a_caller_without_a_wait_sees_a_release_that_its_node_has_not_applied():
    script = Cluster(limit=1)
    for number in range(5):
        permit = script.take(script.lead, b"a%d" % number)
        assert isinstance(script.take(script.second, b"b"), LockQueued)
        script.release(permit, script.lead)
        script.release(script.take(script.second, b"c%d" % number))


def test_simultaneous_attempts_of_one_owner_end_with_one_permit():
    script = Cluster(limit=50)
    machines = script.lead, script.first
    for number in range(10):
        # The nodes choose different permits if one of them has not seen this one taken.
        script.take(script.lead, b"other%d" % number)
        attempts = [script.start(machine, b"o%d" % number) for machine in machines]
        permits = {(each.name, each.held.token) for each in map(script.result, attempts)}
        assert (len(permits), script.holders().count(b"o%d" % number)) == (1, 1)


def test_a_repeated_request_on_another_node_keeps_the_place():
    script = Cluster(limit=1)
    held = script.take(script.lead, b"holder")
    early = [script.join(script.first, owner, 1.0) for owner in (b"a", b"b")]
    last = script.join(script.lead, b"c")
    repeated = [script.join(script.second, owner) for owner in (b"b", b"a")]
    script.run(5)
    assert [type(script.result(each)) for each in early] == [LockQueued] * 2
    for results in (repeated[1], repeated[0], last):
        script.release(held)
        held = script.result(results)
        assert isinstance(held, PermitHeld)


@pytest.mark.parametrize("end", ["timeout", "disconnect", "drain"])
@pytest.mark.parametrize("is_first", [False, True])
def test_a_wait_that_ends_leaves_the_queue(end, is_first):
    script = Cluster(limit=1)
    script.take(script.lead, b"holder")
    if not is_first:
        script.join(script.second, b"stays")
    results = script.join(script.first, b"leaves", 0.5 if end == "timeout" else 60)
    if end == "disconnect":
        script.cluster.deliver(
            script.first, script.first.process, CancelRequest(script.ids[b"leaves"])
        )
    elif end == "drain":
        script.call(script.first, lambda rid, _: DrainRequest(rid, draining=True))
    script.run(0.6)
    assert list(map(type, results)) == [LockQueued] * (end != "disconnect")
    assert (script.waiters(), script.pending_count()) == ([b"stays"] * (not is_first), not is_first)


@pytest.mark.parametrize("steps", range(0, 40, 3))
def test_a_client_that_disconnects_keeps_no_permit(steps):
    script = Cluster(limit=1)
    results = script.start(script.first, b"a")
    for _ in range(steps):
        script.world.step()
    script.cluster.deliver(script.first, script.first.process, CancelRequest(script.ids[b"a"]))
    assert script.holders() == [b"a"] * len(results)


def test_a_client_that_confirms_finds_its_permit_on_any_node():
    script = Cluster(limit=1)
    held = script.take(script.lead, b"holder", confirms=True)
    first, second = script.join(script.first, b"a", confirms=True), script.join(script.lead, b"b")
    script.release(held)
    assert isinstance(script.result(first), TurnHasCome)
    script.run(1.5)
    assert isinstance(script.take(script.lead, b"intruder"), LockQueued)
    assert isinstance(script.result(script.start(script.second, b"a", confirms=True)), PermitHeld)
    script.run(5)
    assert (second, script.waiters()) == ([], [b"b"])


@pytest.mark.parametrize("is_node_frozen", [False, True])
def test_frozen_waiters_delay_the_others_by_ten_seconds_at_most(is_node_frozen):
    script = Cluster(limit=2)
    held = [script.take(script.lead, owner) for owner in (b"a", b"b")]
    for number in range(40):
        script.start(script.first, b"frozen%d" % number, 6.0, confirms=True)
    script.run(0.1)
    frozen_at, results = script.world.now, script.join(script.second, b"alive")
    if is_node_frozen:
        script.cluster.pause(script.first, 60)
    for permit in held:
        script.release(permit, script.lead)
    script.run(frozen_at + 10 - script.world.now)
    assert list(map(type, results)) == [PermitHeld]
    assert script.holders() == [b"alive"]


def test_a_waiter_of_release_1_keeps_its_turn():
    script = Cluster(limit=2)
    held = [script.take(script.lead, owner) for owner in (b"a", b"b")]
    script.send(script.lead, AcquireLock(PREFIX + b"queue", b"polls", 600_000, 0, 1000))
    waits = [script.join(script.first, owner) for owner in (b"c", b"d")]
    script.release(held[0])
    assert script.holders().count(b"c") == 0
    script.release(held[1])
    assert (script.result(waits[0]).name, waits[1]) == (PREFIX + b"1", [])


def test_a_full_queue_refuses_a_waiter(monkeypatch):
    monkeypatch.setattr(permit_waits, "WAITERS_MAX", 1)
    script = Cluster(limit=1)
    script.take(script.lead, b"holder")
    for owner in (b"a", b"b"):
        script.join(script.first, owner)
    assert isinstance(script.result(script.start(script.first, b"c")), LockBusy)


def test_a_node_without_a_leader_reports_no_timeout_as_a_full_semaphore():
    script = Cluster(limit=1)
    script.take(script.lead, b"holder")
    results = script.join(script.first, b"a", 1.0)
    script.only_links([script.lead, script.second])
    script.run(10)
    assert list(map(type, results)) == [Failure]


# ---- under faults ---------------------------------------------------------------------------


def contend(seed):
    """Return the clients and the store after half a minute of faults, and a calm period."""
    random = Random(seed)
    weather = Weather(loss=random.choice((0.0, 0.05)), duplicate=0.1, delay_max_seconds=0.01)
    script = Script(seed, size=3, climate=Climate(weather))
    world, cluster, users = script.world, script.cluster, PermitUsers(script.cluster)
    users.start()
    for fault in random.choices(("kill", "power", "pause", "cut"), k=8):
        world.run_until(world.now + random.uniform(0.5, 3))
        victim = random.choice([script.leader() or script.voters[0], *script.voters])
        seconds = random.uniform(0.2, 4)
        if fault == "pause":
            cluster.pause(victim, seconds)
        elif fault == "cut":
            script.only_links([each for each in script.voters if each is not victim])
        else:
            (cluster.kill if fault == "kill" else cluster.lose_power)(victim)
        world.run_until(world.now + seconds + 0.01)
        script.only_links(script.voters)
        if victim.process is None:
            cluster.start(victim)
    users.holds.clear()
    world.run_until(world.now + 25)
    users.is_stopping = True
    world.run_until(world.now + 20)
    assert users.are_done
    assert [len(each.process.node.parts.writes) for each in script.voters] == [0] * 3
    return users, store_of(script.elected(script.voters))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_the_limit_holds_and_no_kind_of_client_starves(seed):
    users, store = contend(seed)
    assert users.peak(store) == LIMIT
    assert [client for client in users.clients if not users.holds[client]] == []
    assert (store.lock_count, users.reached["asked again"] > 0) == (0, True)


@pytest.mark.long
def test_an_extra_permit_is_noticed(monkeypatch):
    permit_for = Semaphore.permit_for
    monkeypatch.setattr(
        Semaphore, "permit_for", lambda self, owner, limit: permit_for(self, owner, limit + 1)
    )
    assert any(users.peak(store) > LIMIT for users, store in map(contend, range(12)))
