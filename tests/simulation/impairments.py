"""A run in which one member only half works, and the others are well.

Each impairment can strike the leader, a follower, or a member that is joining. Every member has a
client all the time. These rules hold:

- writes: they never pause for long on a member that is well.
- leases: one that is renewed through the members that are well survives.
- history: none of it is compacted, and all stores match the model.
- health: what a member reports about itself, and the leader about each member, agrees with what a
  client of that member has recently experienced.
- promotion: a joining member gets no vote while it cannot serve.
- recovery: when the impairment has ended, the member serves and votes without an administrator.
"""

from collections import Counter
from functools import partial
from random import Random

from raftkv.kv import commands as c
from raftkv.kv.outcomes import LeaseGranted, Written
from raftkv.node.events import ConfigChangeRequest, Get, ReadResult
from raftkv.node.messages import ConfigChanged, Failure
from raftkv.node.status import cluster_of
from raftkv.raft.configuration import AddLearner
from tests.simulation.cluster import Climate, Machine, member_of
from tests.simulation.load import TIMEOUT_SECONDS, Client, Load, is_ready, require, store_of
from tests.simulation.network import Weather
from tests.simulation.next_release import NEXT_LEVEL
from tests.simulation.streams import SILENT, Link
from tests.simulation.volumes import Volumes

IMPAIRMENTS = (
    "slow disk",
    "full disk",
    "lost large packets",
    "slow link",
    "slow DNS",
    "frozen process",
    "silent machine",
    "old version",
)
ROLES = ("leader", "follower", "joining")

IMPAIRED_SECONDS = 25.0
VOLUME_BYTES = 64 << 20
VALUE_BYTES = 4000
TTL_SECONDS = 5.0
PROMPT_SECONDS = 1.0  # a client that waits longer may or may not call the member healthy

# The bounds.
RESUME_SECONDS = 10.0
NOTICE_SECONDS = 15.0  # for a report to follow what clients experience, in either direction
RECOVERY_SECONDS = 20.0


def check_impairment(
    seed: int, impairment: str | None = None, role: str | None = None
) -> Counter[str]:
    """Run one seed, and return what happened how often. Raise `InvariantError` on a violation."""
    random = Random(f"impairment {seed}")
    drawn = random.choice(IMPAIRMENTS), random.choice(ROLES)
    return _Run(random, seed, impairment or drawn[0], role or drawn[1]).run()


class _Run(Load):
    def __init__(self, random: Random, seed: int, impairment: str, role: str) -> None:
        climate = Climate(
            Weather(),
            snapshot_bytes_min=1 << 19,
            log_bytes_max=random.choice((1 << 16, 1 << 24)),
            has_streams=True,
        )
        super().__init__(random, seed, climate, spare=role == "joining")
        self.impairment, self.is_joining = impairment, role == "joining"
        self.volumes = Volumes(self.cluster, VOLUME_BYTES)
        leader = self.elected(self.voters)
        follower = random.choice([machine for machine in self.voters if machine is not leader])
        self.victim = {"leader": leader, "follower": follower}.get(role) or self.spares[0]
        self.well = [machine for machine in self.voters if machine is not self.victim]
        if impairment == "old version":
            for machine in self.well:
                machine.is_newer = True
        if impairment == "old version" and self.is_joining:
            self.until(
                lambda: all(store_of(m).command_level == NEXT_LEVEL for m in self.well), "the level"
            )
        # For each member, when its client last completed a write and a read, and when that last
        # failed or took long.
        self.served_at: dict[Machine, float] = {}
        self.troubled_at: dict[Machine, float] = {}
        self.asked_at: dict[Machine, float] = {}

    def run(self) -> Counter[str]:
        for machine in self.voters:
            self.start(self._client(machine))
        for number, machine in enumerate(self.well):
            self.start(self._writer(machine))
            self.start(self._holder(number))
        self.start(self._monitor())
        self.start(self._story(), is_check=True)
        self.run_checks()
        oracle = self.invariants.oracle
        for machine in self.cluster.machines:
            self.until(partial(self._is_current, machine), f"{machine.name} to be current")
            require(not store_of(machine).compacted_revision, "history: it was compacted")
            oracle.check_store(store_of(machine))
        return self.reached

    def _is_current(self, machine: Machine) -> bool:
        return store_of(machine).applied_index == self.invariants.oracle.applied_index

    # ---- the impairment -----------------------------------------------------------------------

    def _story(self) -> Client:
        yield self.random.uniform(1.0, 3.0)
        victim = self.victim
        self.world.trace(f"{victim.name}: {self.impairment}")
        self._impair()
        if self.is_joining:
            change = AddLearner(member_of(victim), True)
            self._add(change)
        yield IMPAIRED_SECONDS
        if self.is_joining and victim not in self.served_at:
            require(not self._votes(), f"promotion: {victim.name} votes, but has never served")
        self.world.trace(f"{victim.name} is repaired")
        self._repair()
        repaired_at = self.world.now
        yield from self.wait_for(
            lambda: self.served_at.get(victim, 0) > repaired_at and is_ready(victim),
            RECOVERY_SECONDS,
            f"recovery: {victim.name} does not serve",
        )
        yield from self.wait_for(self._votes, RECOVERY_SECONDS, "recovery: it has no vote")

    def _add(self, change: AddLearner) -> None:
        def added(result: object) -> None:
            assert isinstance(result, ConfigChanged), result
            self.start(self._client(self.victim))

        self.cluster.request(
            self.well[0],
            lambda rid: ConfigChangeRequest(rid, change, None, self.world.now + 5.0),
            added,
        )

    def _impair(self) -> None:
        cluster, victim, random = self.cluster, self.victim, self.random
        links = cluster.network.links
        match self.impairment:
            case "slow disk":
                victim.disk_seconds_max = random.choice((0.5, 2.5, 15.0))
            case "full disk":
                self.volumes.fill(victim)
            case "lost large packets":
                links[victim.member_id] = Link(frame_bytes_max=1400)
            case "slow link":
                rate = random.choice((1e3, 5e3, 30e3))
                links[victim.member_id] = Link(random.choice((0.002, 0.04, 0.16)), rate)
            case "slow DNS":
                links[victim.member_id] = Link(connect_seconds=random.choice((1.2, 5.0, 20.0)))
                self._restart()
            case "frozen process":
                cluster.pause(victim, IMPAIRED_SECONDS)
            case "silent machine":
                links[victim.member_id] = SILENT
            case "old version" if self.is_joining:
                cluster.on_stopped = self._restart_old_version

    def _repair(self) -> None:
        victim = self.victim
        victim.disk_seconds_max = None
        self.volumes.free(victim)
        self.cluster.network.links.clear()
        if self.impairment == "old version":
            victim.is_newer = True
            self._restart()

    def _restart(self) -> None:
        self.cluster.kill(self.victim)
        self.cluster.start(self.victim)

    def _restart_old_version(self, machine: Machine, reason: str) -> None:
        """It stops at the first entry that it cannot decode, and again after each restart."""
        process = machine.process
        require(not machine.is_newer, f"{machine.name}: {reason}")

        def restart() -> None:
            if machine.process is process:
                self._restart()

        self.world.after(2.0, restart)

    def _votes(self) -> bool:
        return any(self.victim.member_id in self.raft(m).conf_state.voters for m in self.well)

    # ---- the clients --------------------------------------------------------------------------

    def _writer(self, machine: Machine) -> Client:
        written_at = self.world.now
        # Through a leader with a slow link, a write may take a few seconds and still succeed.
        timeout_seconds = TIMEOUT_SECONDS if self.impairment == "slow link" else 2.0
        while True:
            put = c.Put(b"data/%d" % self.random.randrange(10), bytes(VALUE_BYTES))
            result = yield machine, put, timeout_seconds
            paused = self.world.now - written_at
            require(paused < RESUME_SECONDS, f"writes: none on {machine.name} for {paused:.1f} s")
            if isinstance(result, Written):
                written_at = self.world.now
            yield self.random.uniform(0.0, 0.4)

    def _holder(self, number: int) -> Client:
        """Renew a lease as etcd's clients do, and try the next member after a failure."""
        granted = yield self.well[number], c.GrantLease(int(TTL_SECONDS * 1000), 0)
        assert isinstance(granted, LeaseGranted), granted
        while True:
            result = yield self.well[number % len(self.well)], c.KeepLeaseAlive(granted.lease), 2.0
            if result is None or isinstance(result, Failure):
                number += 1
                yield 0.1
            else:
                require(isinstance(result, LeaseGranted), f"leases: a renewal ended with {result}")
                yield TTL_SECONDS / 3

    def _client(self, machine: Machine) -> Client:
        self.troubled_at[machine] = self.world.now
        while True:
            self.asked_at[machine] = self.world.now
            if isinstance((yield machine, c.Put(b"small", b"")), Written) and isinstance(
                (yield machine, Get(b"small")), ReadResult
            ):
                self.served_at[machine] = self.world.now
            else:
                self.troubled_at[machine] = self.world.now
            yield 0.5

    # ---- the reports --------------------------------------------------------------------------

    def _monitor(self) -> Client:
        began_at: dict[Machine, float] = {}
        last: dict[tuple[str, Machine], tuple[bool, float]] = {}  # each report, and since when
        while True:
            yield 0.25
            now = self.world.now
            for machine, asked_at in self.asked_at.items():
                began_at.setdefault(machine, now)
                if now - asked_at > PROMPT_SECONDS:
                    self.troubled_at[machine] = now
            reports = self._reports()
            last = {each[:2]: last[each[:2]] for each in reports if each[:2] in last}
            for source, machine, is_healthy in reports:
                if last.get((source, machine), (None,))[0] != is_healthy:
                    last[source, machine] = is_healthy, now
                if now - last[source, machine][1] < TIMEOUT_SECONDS + PROMPT_SECONDS:
                    continue  # the client may not have noticed the change yet
                if is_healthy:
                    since, other = self.served_at.get(machine, began_at[machine]), "no service"
                else:
                    since, other = self.troubled_at[machine], "good service"
                    self.reached[f"unhealthy according to {source}"] += 1
                require(
                    now - since < NOTICE_SECONDS,
                    f"health: {source} says that {machine.name} is {'' if is_healthy else 'un'}"
                    f"healthy, but its client has had {other} for {now - since:.1f} s",
                )

    def _reports(self) -> list[tuple[str, Machine, bool]]:
        responsive = [m for m in self.asked_at if not m.process.is_paused]
        reports = [("its probe", machine, is_ready(machine)) for machine in responsive]
        leader = self.leader(responsive)
        if leader is not None:
            cluster = cluster_of(leader.process.node, self.world.now)
            healthy = {member.id: bool(member.healthy) for member in cluster.members}
            listed = [machine for machine in self.asked_at if machine.member_id in healthy]
            reports += [("the leader", m, healthy[m.member_id]) for m in listed]
            short = {member.id for member in cluster.members if not member.has_space}
            filled = {self.victim.member_id} if self.impairment == "full disk" else set()
            require(short <= filled, "health: a member with space is said to have none")
            needed = len(cluster.voters) // 2 + 1
            well = {voter for voter in cluster.voters if healthy[voter]}
            spare = min(len(well) - needed, max(0, len(well - short) - needed))
            require(cluster.fault_tolerance == spare, "health: the fault tolerance is wrong")
        return reports
