"""Scripted scenarios for situations that random schedules reach too rarely.

Each is a short script on the same simulated cluster, checked by the same invariants as a seed.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path

from raftkv.backup.restore import restore
from raftkv.kv.commands import (
    Command,
    Condition,
    DeleteRange,
    GrantLease,
    Put,
    Txn,
    encode_command,
)
from raftkv.kv.listing import GetLease
from raftkv.kv.outcomes import TxnFailed
from raftkv.kv.ranges import Page, Range
from raftkv.kv.store import Store
from raftkv.levels import LATEST_LEVEL
from raftkv.node.events import (
    Bootstrapped,
    ConfigChangeRequest,
    Consistency,
    Event,
    Get,
    ReadRequest,
    ReadResult,
    Result,
    SnapshotRequest,
    SnapshotTaken,
    Stale,
    TransferRequest,
    WriteRequest,
)
from raftkv.node.messages import ConfigChanged, RequestId
from raftkv.node.settings import NodeSettings
from raftkv.raft.configuration import AddLearner, ConfigChange, ReplaceMember
from raftkv.raft.messages import NodeId
from raftkv.raft.rawnode import RawNode
from raftkv.raft.roles import Role
from tests.kv.memory_engine import Tables
from tests.simulation.checkers import InvariantError, Invariants
from tests.simulation.cluster import Climate, Cluster, Machine, member_of
from tests.simulation.network import Weather
from tests.simulation.next_release import NEXT_LEVEL
from tests.simulation.slot_users import SlotUsers
from tests.simulation.world import World

STEP_SECONDS_MAX = 10.0


class Script:
    """A bootstrapped, fault-free cluster, and the steps that scripts are made of."""

    def __init__(
        self,
        seed: int,
        size: int,
        climate: Climate | None = None,
        *,
        spare: int = 0,
        lmdb_directory: Path | None = None,
    ) -> None:
        """Also start ``spare`` machines that belong to no cluster."""
        self.world = World(seed)
        # Send every entry separately, so that a script can stop between two entries.
        climate = climate or Climate(Weather(), append_bytes_max=1)
        self.cluster = Cluster(self.world, size + spare, climate, lmdb_directory)
        self.voters, self.spares = self.cluster.machines[:size], self.cluster.machines[size:]
        self.invariants = Invariants(self.cluster)
        for machine in self.cluster.machines:
            self.cluster.start(machine)
        self.until(lambda: all(m.is_started for m in self.cluster.machines), "all to start")
        results: list[Result] = []
        self.cluster.found("c0ffee", results.append, self.voters)
        self.until(lambda: bool(results), "the response to bootstrap")
        assert isinstance(results[0], Bootstrapped)
        # 1@1 is the configuration, 2@2 the first entry of the first elected leader, and 3@2 raises
        # the command level.
        self.until(lambda: all(self.raft(m).applied_index == 3 for m in self.voters), "calm")

    def until(self, condition: Callable[[], bool], what: str) -> None:
        """Advance time until ``condition`` holds."""
        deadline = self.world.now + STEP_SECONDS_MAX
        while not condition():
            if self.world.now > deadline or not self.world.step():
                raise InvariantError(f"seed {self.world.seed}: timed out waiting for {what}")

    def raft(self, machine: Machine) -> RawNode:
        """Return the machine's consensus core. Its process must have recovered."""
        assert machine.process is not None
        assert machine.process.node.core is not None
        return machine.process.node.core.raft

    def inspect(self, machine: Machine) -> None:
        """Check the invariants of a recovered node, even if nothing has happened to it."""
        process = machine.process
        assert process is not None
        assert process.node.core is not None
        self.invariants.inspect(process, process.node.core)

    def leader(self, among: list[Machine] | None = None) -> Machine | None:
        """Return a leader among the given machines (default: all) that have recovered."""
        for machine in among or self.cluster.machines:
            if machine.is_started and self.raft(machine).role.kind is Role.LEADER:
                return machine
        return None

    def elected(self, among: list[Machine]) -> Machine:
        """Wait for a leader among these machines."""
        self.until(lambda: self.leader(among) is not None, "a leader")
        leader = self.leader(among)
        assert leader is not None
        return leader

    def only_links(self, *groups: list[Machine]) -> None:
        """Partition the machines into these groups."""
        ids = [member_id(machine) for machine in self.cluster.machines]
        inside = {(member_id(a), member_id(b)) for group in groups for a in group for b in group}
        self.cluster.network.cut({(a, b) for a in ids for b in ids if a != b} - inside)

    def mute(self, machine: Machine, towards: list[Machine]) -> None:
        """Block the machine's messages to these others. It still receives from everyone."""
        self.cluster.network.cut({(member_id(machine), member_id(other)) for other in towards})

    def ask(self, machine: Machine, make: Callable[[RequestId, float], Event]) -> list[Result]:
        """Submit a request built from an id and a deadline. The returned list gets the result."""
        results: list[Result] = []
        deadline = self.world.now + STEP_SECONDS_MAX / 2
        self.cluster.request(machine, lambda rid: make(rid, deadline), results.append)
        return results

    def call(self, machine: Machine, make: Callable[[RequestId, float], Event]) -> Result:
        """Submit a request and wait for its result."""
        results = self.ask(machine, make)
        self.until(lambda: bool(results), "a response")
        return results[0]

    def change(
        self, machine: Machine, change: ConfigChange, config_index: int | None = None
    ) -> Result:
        """Request a membership change from the machine, and return the result."""
        return self.call(
            machine, lambda rid, until: ConfigChangeRequest(rid, change, config_index, until)
        )

    def transfer(self, machine: Machine, target: NodeId | None) -> Result:
        """Request a leadership transfer from the machine, and return the result."""
        return self.call(machine, lambda rid, until: TransferRequest(rid, target, until))

    def write(self, machine: Machine) -> None:
        """Submit a write and ignore its result."""
        command = encode_command(Put(b"k", b"v"))
        deadline = self.world.now + STEP_SECONDS_MAX
        self.cluster.request(
            machine, lambda rid: WriteRequest(rid, command, deadline), lambda _answer: None
        )


def member_id(machine: Machine) -> NodeId:
    """Return the machine's member id. Its process must have recovered."""
    assert machine.member_id is not None
    return machine.member_id


def _any_ends_at(script: Script, machines: list[Machine], index: int) -> bool:
    return any(script.raft(machine).last_index == index for machine in machines)


def figure_8(seed: int) -> None:
    """An entry of an old term, held by a majority, may still be overwritten (paper fig. 8)."""
    script = Script(seed, size=5)
    cluster = script.cluster
    first = script.elected(cluster.machines)

    # The leader replicates an entry to only one other node, and crashes.
    second, third, fourth, fifth = (m for m in cluster.machines if m is not first)
    script.only_links([first, second], [third, fourth, fifth])
    index = script.raft(first).last_index + 1
    script.write(first)
    script.until(
        lambda: all(script.raft(m).durable_index == index for m in (first, second)),
        "the entry on two nodes",
    )
    cluster.kill(first)

    # The next leader writes an entry of its later term only to its own disk, and crashes.
    other = script.elected([third, fourth, fifth])
    rest = [m for m in (third, fourth, fifth) if m is not other]
    script.only_links([first, second], rest)
    script.until(lambda: script.raft(other).durable_index == index, "an entry of the later term")
    cluster.kill(other)

    # A third leader replicates the first entry to a majority, but none from its own term.
    cluster.start(first)
    script.until(lambda: first.is_started, "the first to start")
    script.only_links([first, second, *rest])
    third_leader = script.elected([first, second, *rest])
    assert third_leader in (first, second), "only these two hold the entry"
    holders = [m for m in (first, second) if m is not third_leader]
    while len(holders) < 1 + len(rest):
        # A node that has the entry hears no more from this leader, but can still acknowledge.
        missing = [m for m in rest if m not in holders]
        script.until(partial(_any_ends_at, script, missing, index), "the entry on a majority")
        holders += [m for m in missing if script.raft(m).last_index == index]
        script.mute(third_leader, holders)
    script.until(
        lambda: all(script.raft(m).durable_index == index for m in rest), "it to be durable there"
    )
    later = script.world.now + 0.02
    script.until(lambda: script.world.now > later, "the last acknowledgements")
    cluster.kill(first)
    cluster.kill(second)

    # The leader with the later term comes back, wins, and overwrites it.
    script.only_links(cluster.machines)
    cluster.start(other)
    script.until(lambda: other.is_started, "the other to start")
    script.elected([other])
    for machine in (first, second):
        cluster.start(machine)
    script.until(
        lambda: (
            all(m.is_started for m in cluster.machines)
            and len({script.raft(m).applied_index for m in cluster.machines}) == 1
            and script.raft(first).applied_index > index
        ),
        "all to agree",
    )


def paused_leader(seed: int) -> None:
    """A leader that was deposed while paused must not serve a read (thesis 6.4)."""
    script = Script(seed, size=3)
    old = script.elected(script.voters)
    _read_after_a_sleep(script, [old], old)


def paused_minority(seed: int) -> None:
    """A follower paused with its leader forms no quorum with it, and must not serve a read."""
    script = Script(seed, size=5)
    old = script.elected(script.voters)
    follower = next(machine for machine in script.voters if machine is not old)
    _read_after_a_sleep(script, [old, follower], follower)


def _read_after_a_sleep(script: Script, sleepers: list[Machine], asked: Machine) -> None:
    """Read from ``asked`` the value that a new leader wrote while ``sleepers`` were paused."""
    cluster = script.cluster
    others = [m for m in cluster.machines if m not in sleepers]
    for machine in sleepers:
        assert machine.process is not None
        machine.process.is_paused = True
    script.only_links(sleepers, others)
    new = script.elected(others)
    script.write(new)
    script.until(lambda: _store(new).revision == 1, "the write")

    results: list[Result] = []
    deadline = script.world.now + 1.0
    cluster.request(
        asked,
        lambda rid: ReadRequest(rid, Get(b"k"), Consistency.LINEARIZABLE, 0, deadline),
        results.append,
    )
    for machine in sleepers:
        cluster.resume(machine)
    script.until(lambda: bool(results), "a response")
    if isinstance(results[0], ReadResult):
        raise InvariantError(
            f"seed {script.world.seed}: linearizability: a deposed leader answered {results[0]}"
        )


def _store(machine: Machine) -> Store:
    assert machine.process is not None
    assert machine.process.node.core is not None
    return machine.process.node.core.store


def learner_that_was_away(seed: int) -> None:
    """A new member that was unreachable until the log was compacted must still join."""
    climate = Climate(Weather(), append_bytes_max=1, log_bytes_max=1 << 8)
    script = Script(seed, size=3, climate=climate, spare=1)
    leader = script.elected(script.voters)
    (spare,) = script.spares
    script.only_links(script.voters, [spare])
    result = script.change(leader, AddLearner(member_of(spare)))
    assert isinstance(result, ConfigChanged), result
    raft, added = script.raft(leader), result.config_index
    while raft.first_index <= added + 1:
        written = raft.last_index + 1
        script.write(leader)
        script.until(partial(_has_applied, raft, written), "a write")

    script.only_links(script.cluster.machines)
    newcomer = script.raft(spare)
    script.until(lambda: newcomer.applied_index == raft.applied_index, "the learner to catch up")


def _amid_a_replacement(script: Script) -> tuple[Machine, Machine, Machine, Machine]:
    """Append a joint configuration. Return the leader and the leaving, staying and new nodes."""
    leader = script.elected(script.voters)
    old, other = (machine for machine in script.voters if machine is not leader)
    (new,) = script.spares
    assert isinstance(script.change(leader, AddLearner(member_of(new))), ConfigChanged)
    newcomer, raft = script.raft(new), script.raft(leader)
    script.until(lambda: newcomer.applied_index == raft.last_index, "the learner to catch up")
    change = ReplaceMember(member_id(old), member_id(new))
    script.ask(leader, lambda rid, until: ConfigChangeRequest(rid, change, None, until))
    script.until(lambda: raft.conf_state.is_joint, "the joint configuration")
    return leader, old, other, new


def two_majorities(seed: int) -> None:
    """A leader with a majority of only the new voters cannot commit (paper 6)."""
    script = Script(seed, size=3, spare=1)
    first, old, other, new = _amid_a_replacement(script)
    index = script.raft(first).config_index
    script.only_links([first, new], [old, other])
    second = script.elected([old, other])
    script.until(lambda: script.raft(second).commit_index >= index, "its first entry")
    assert script.raft(first).commit_index < index
    script.until(lambda: script.raft(first).role.kind is not Role.LEADER, "the first to give up")

    script.only_links(script.cluster.machines)
    voters = script.voters
    script.until(lambda: all(script.raft(m).applied_index >= index for m in voters), "all to agree")
    assert not any(script.raft(machine).conf_state.is_joint for machine in voters)


def leader_with_only_learners(seed: int) -> None:
    """Learners do not make up for missing voters."""
    script = Script(seed, size=3, spare=2)
    leader = script.elected(script.voters)
    for spare in script.spares:
        assert isinstance(script.change(leader, AddLearner(member_of(spare))), ConfigChanged)
    raft = script.raft(leader)
    script.only_links([leader, *script.spares], [m for m in script.voters if m is not leader])
    index = raft.last_index + 1
    script.write(leader)
    script.world.run_until(script.world.now + 1.0)
    if raft.commit_index >= index:
        raise InvariantError(f"seed {seed}: a leader committed with learners alone")


def change_that_is_lost(seed: int) -> None:
    """A membership change that only its leader has is never confirmed."""
    script = Script(seed, size=3, spare=1)
    first = script.elected(script.voters)
    others = [machine for machine in script.voters if machine is not first]
    (spare,) = script.spares
    change = AddLearner(member_of(spare))
    script.only_links([first], others)
    results = script.ask(first, lambda rid, until: ConfigChangeRequest(rid, change, None, until))
    script.until(lambda: member_id(spare) in script.raft(first).conf_state.ids, "the change")
    second = script.raft(script.elected(others))

    script.only_links(script.cluster.machines)
    script.until(lambda: script.raft(first).applied_index == second.last_index, "it to be lost")
    assert member_id(spare) not in script.raft(first).conf_state.ids
    script.until(lambda: bool(results), "a response")
    if isinstance(results[0], ConfigChanged):
        raise InvariantError(f"seed {seed}: a lost change was confirmed: {results[0]}")


def voter_that_leaves_leads(seed: int) -> None:
    """A voter that is being replaced may be the only one that can win an election (thesis 4.2.2).

    It leads until the configuration without it is committed, then transfers leadership.
    """
    script = Script(seed, size=3, spare=1)
    leader, old, other, new = _amid_a_replacement(script)
    script.only_links([old, leader], [old, other], [old, new])
    script.elected([old])
    leaver = script.raft(old)
    script.until(lambda: leaver.id not in leaver.conf_state.ids, "it to leave the joint one")
    assert leaver.role.kind is Role.LEADER, "no other node knows of that yet"
    script.until(lambda: leaver.role.kind is not Role.LEADER, "it to hand over")
    assert leaver.commit_index == leaver.config_index == leaver.last_index

    script.only_links(script.cluster.machines)
    stay = [leader, other, new]
    script.elected(stay)
    script.until(
        lambda: all(script.raft(m).applied_index > leaver.config_index for m in stay),
        "the others to continue",
    )


def _has_applied(raft: RawNode, index: int) -> bool:
    return raft.applied_index >= index


def older_member_holds_the_level(seed: int) -> None:
    """The command level is raised only after the last member has been upgraded."""
    script = Script(seed, size=3)
    leader = script.elected(script.voters)
    late = next(machine for machine in script.voters if machine is not leader)
    for machine in script.voters:
        machine.is_newer = machine is not late
    script.world.run_until(script.world.now + 1.5)
    if _store(leader).command_level != LATEST_LEVEL:
        raise InvariantError(f"seed {seed}: {late.name} does not support the raised level")
    late.is_newer = True
    script.until(lambda: all(_store(m).command_level == NEXT_LEVEL for m in script.voters), "it")


_LEASE = 1  # the revision that grants it
_PUTS = tuple(Put(b"k%02d" % number, b"v", None, _LEASE) for number in range(20))
_DELETE = DeleteRange(b"k", b"l", 100)


def _amid(seed: int, *ops: Put | DeleteRange) -> tuple[Script, Machine, list[Result]]:
    """Fill a store, and start a transaction. Return once the leader has paused it."""
    script = Script(seed, size=3, climate=Climate(Weather(), chunk_keys=1))
    leader = script.elected(script.voters)

    def on_stopped(machine: Machine, reason: str) -> None:
        raise InvariantError(f"seed {seed}: {machine.name} stopped: {reason}")

    def writing(command: Command) -> Callable[[RequestId, float], Event]:
        return lambda rid, until: WriteRequest(rid, encode_command(command), until)

    script.cluster.on_stopped = on_stopped
    script.call(leader, writing(GrantLease(60_000, 100)))
    script.call(leader, writing(Txn((), _PUTS, (), 100, 100)))
    results = script.ask(leader, writing(Txn((), ops, (), 100, 100)))
    script.until(lambda: _store(leader).is_paused, "the transaction to pause")
    return script, leader, results


def _check_all_stores(script: Script) -> None:
    """Wait until every voter has applied all committed entries, and compare it with the model."""
    oracle = script.invariants.oracle
    script.until(
        lambda: all(
            m.is_started and _store(m).applied_index == oracle.applied_index for m in script.voters
        ),
        "all to agree",
    )
    for machine in script.voters:
        try:
            oracle.check_store(_store(machine))
        except AssertionError as error:
            raise InvariantError(f"seed {script.world.seed}: {error}") from error


def read_amid_an_entry(seed: int) -> None:
    """Between the steps of a large delete, a range sees none of it, and a lease's reader waits."""
    script, leader, _ = _amid(seed, _DELETE)
    leases = script.ask(
        leader, lambda rid, until: ReadRequest(rid, GetLease(_LEASE), Consistency.LOCAL, 0, until)
    )
    result = script.call(
        leader, lambda rid, until: ReadRequest(rid, Range(), Consistency.LOCAL, 0, until)
    )
    assert _store(leader).is_paused
    assert isinstance(result, Stale)
    assert isinstance(result.found, Page)
    if (result.found.revision, len(result.found.items)) != (2, len(_PUTS)):
        raise InvariantError(f"seed {seed}: a read saw part of a revision: {result}")
    script.until(lambda: bool(leases), "the lease")
    if (leases[0].found.revision, leases[0].found.lease.keys) != (3, ()):
        raise InvariantError(f"seed {seed}: a read saw part of a revision: {leases[0]}")


def crash_amid_an_entry(seed: int) -> None:
    """A store that a killed process left with part of an entry is rebuilt."""
    script, leader, _ = _amid(seed, _DELETE)
    _store(leader).engine.commit()
    script.cluster.kill(leader)
    script.cluster.start(leader)
    _check_all_stores(script)


def snapshot_amid_an_entry(seed: int) -> None:
    """A snapshot that is requested during an entry waits for it, and so can be restored."""
    script, leader, _ = _amid(seed, _DELETE)
    assert isinstance(script.call(leader, lambda rid, _: SnapshotRequest(rid)), SnapshotTaken)
    script.cluster.lose_power(leader)
    script.cluster.start(leader)
    _check_all_stores(script)


def rollback_after_a_pause(seed: int) -> None:
    """A transaction that fails after its changes have reached the tables leaves none behind."""
    script, _, results = _amid(seed, _DELETE, Put(b"k00", b"", Condition(exists=True)))
    script.until(lambda: bool(results), "a response")
    assert isinstance(results[0], TxnFailed)
    _check_all_stores(script)


def lease_across_an_election(seed: int) -> None:
    """A new leader does not count the time before its election against a lease."""
    script = Script(seed, 3)
    script.world.run_until(script.world.now + 2.5)
    leader = script.elected(script.voters)
    grant = encode_command(GrantLease(2000, 1))
    script.call(leader, lambda rid, until: WriteRequest(rid, grant, until))
    successor = next(machine for machine in script.voters if machine is not leader)
    script.transfer(leader, member_id(successor))
    script.world.run_until(script.world.now + 1.0)
    assert script.leader() is successor
    if not _store(successor).lease_count:
        raise InvariantError(f"seed {seed}: a lease of 2 s ended after one second")


def slots_across_failovers_and_a_restore(seed: int) -> None:
    """Writes in slots are applied once while leaders die and data returns."""
    script = Script(seed, size=3, climate=Climate(Weather()))
    world, cluster = script.world, script.cluster
    users = SlotUsers(cluster)
    users.start()
    for _ in range(3):
        world.run_until(world.now + 2.5)
        leader = script.elected(script.voters)
        cluster.kill(leader)
        cluster.start(leader)
    script.until(lambda: all(m.is_started for m in script.voters), "the restart")
    world.run_until(world.now + 2.0)
    leader = script.elected(script.voters)
    script.until(lambda: not _store(leader).is_paused, "a complete entry")

    # The data of this moment becomes a new cluster, which gets all attempts and duplicates.
    tables = Tables.decode(_store(leader).engine.tables.encode())
    for machine in script.voters:
        cluster.kill(machine)
    users.cluster = Cluster(world, 1, Climate(Weather()))
    (restored,) = users.cluster.machines
    settings = NodeSettings("n1", "n1:1", "http://n1", "simulated", segment_bytes=1 << 16)

    def load(_disk, engines):
        return engines.install(tables), "c0ffee"

    restore(restored.disk, restored.engines, world.rng, settings, load, cluster_id="new", now_ms=0)
    users.cluster.start(restored)
    acknowledged = len(users.acknowledged)
    world.run_until(world.now + 9.0)
    users.is_stopping = True
    script.until(lambda: users.are_done, "the last writes")
    try:
        users.check(_store(restored))
    except AssertionError as error:
        raise InvariantError(f"seed {seed}: {error}") from error
    assert len(users.acknowledged) > acknowledged > 0


SCENARIOS: dict[str, Callable[[int], None]] = {
    "change_that_is_lost": change_that_is_lost,
    "crash_amid_an_entry": crash_amid_an_entry,
    "figure_8": figure_8,
    "leader_with_only_learners": leader_with_only_learners,
    "learner_that_was_away": learner_that_was_away,
    "lease_across_an_election": lease_across_an_election,
    "older_member_holds_the_level": older_member_holds_the_level,
    "paused_leader": paused_leader,
    "paused_minority": paused_minority,
    "read_amid_an_entry": read_amid_an_entry,
    "rollback_after_a_pause": rollback_after_a_pause,
    "slots_across_failovers_and_a_restore": slots_across_failovers_and_a_restore,
    "snapshot_amid_an_entry": snapshot_amid_an_entry,
    "two_majorities": two_majorities,
    "voter_that_leaves_leads": voter_that_leaves_leads,
}
