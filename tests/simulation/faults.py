"""Process and disk faults. See also `network_faults` and `aimed_faults`.

Each seed picks a pace and a subset of the fault types (swarm testing, which lets the remaining ones
reach deeper). All faults are survivable by design: the *atlas* allows a disk to be lost or damaged
only while every configuration that can still decide anything keeps an intact majority.
"""

import errno
import os
from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random

from raftkv.node.events import Effect
from raftkv.raft.messages import NodeId
from raftkv.raft.roles import Role
from raftkv.storage.errors import DAMAGE_ADVICE
from tests.simulation.aimed_faults import AimedFaults
from tests.simulation.checkers import InvariantError, Invariants
from tests.simulation.cluster import Cluster, Machine, Process
from tests.simulation.damage import Harm, harm, rot
from tests.simulation.network_faults import NetworkFaults
from tests.simulation.reverts import Reverts

HANG_SECONDS = (1.0, 4.0, 10.0, 25.0)  # a leader hands over after 3 s; a node stops after 20 s
# How often a fault is followed by a quiet period, so that faults also hit a working cluster.
LULL = 0.3
LULL_SECONDS = (1.0, 4.0)
QUARANTINE_SECONDS = (2.0, 10.0)  # until a reverted member is repaired
PLACES = ("wal", "snapshots", "identity", "no identity file")


class Faults:
    """All faults of a run."""

    def __init__(
        self,
        cluster: Cluster,
        invariants: Invariants,
        *,
        can_replace: bool,
        only: tuple[str, ...] | None = None,
    ) -> None:
        """``can_replace`` says whether an administrator replaces members that lose their disks.

        ``only`` chooses the kinds of faults by the names of their methods, such as "lose_power".
        """
        self.cluster, self.world = cluster, cluster.world
        self.invariants = invariants
        self.reached: Counter[str] = Counter()
        self.crash_count = 0  # processes that were killed, as opposed to stopping themselves
        self.is_over = False
        self._can_replace = can_replace
        self.network = NetworkFaults(cluster, self.leads)
        self.aimed = AimedFaults(cluster, invariants, self.network)
        self.reverts = Reverts(cluster)
        rng = cluster.world.rng
        crashes = [self._kill, self._lose_power, self._crash_in_an_operation]
        others = [
            self._pause,
            self._sleep_alone,
            self._damage,
            self._rot,
            self._revert,
            self._kill_all,
            self._fail_a_sync,
            self._hang,
            self._slow_disk,
            *self.network.kinds,
            *([self._lose_disk] if can_replace else []),
        ]
        self._kinds: list[Callable[[], None]] = [
            rng.choice(crashes),
            *(kind for kind in (*crashes, *others) if cluster.world.chance(0.5)),
        ]
        self._pause_seconds_max = rng.choice((0.5, 1.5, 5.0))
        # Crashes while votes are in flight, where a lost vote or log tail does harm.
        self._election_crash = rng.choice((0.0, 0.2, 0.8))
        # Crashes in any turn of a leader that has not committed in its term yet.
        self._fragile_leaders = rng.choice((0.0, 0.15, 0.3))
        # Crashes during a restart, possibly several in a row.
        self._recovery_crash = rng.choice((0.0, 0.1, 0.5))
        # Crashes within a turn, after sending and writing but before applying.
        self._turn_random = Random(cluster.world.seed + 11)
        self._turn_crash = self._turn_random.choice((0.0, 0.0, 0.001))
        if only is not None:
            named = {kind.__name__.removeprefix("_"): kind for kind in (*crashes, *others)}
            self._kinds = [named[name] for name in only]
            self._pause_seconds_max = 1.0
            self._election_crash = self._fragile_leaders = self._recovery_crash = 0.0
        cluster.on_effect = self._crash_amid_a_turn
        cluster.on_role_changed = self._crash_around_election
        cluster.on_stopped = self._on_stopped
        cluster.on_crash = self._end

    def start(self) -> None:
        self.world.after(1.0, self._next)

    def _next(self) -> None:
        if self.is_over:
            return
        self.world.rng.choice(self._kinds)()
        pause = self.world.rng.uniform(0.1, 1.0) * self._pause_seconds_max
        if self.world.chance(LULL):
            pause += self.world.rng.uniform(*LULL_SECONDS)
        self.world.after(pause, self._next)

    def end(self) -> None:
        """Stop injecting faults, restart all machines, and repair all links and disks."""
        self.is_over = True
        self.aimed.is_over = True
        self.network.end()
        for machine in self.cluster.machines:
            machine.disk.cancel_faults()
            machine.disk_seconds_max = None
            self.cluster.free_disk(machine)
            self.cluster.resume(machine)
            self._end_revert(machine, machine.harm)
            self._restart(machine)

    # ---- targets ----------------------------------------------------------------------------

    def leads(self, machine: Machine) -> bool:
        """Whether the machine runs a leader."""
        core = None if machine.process is None else machine.process.node.core
        return core is not None and core.raft.role.kind is Role.LEADER

    def _alive(self) -> list[Machine]:
        return [machine for machine in self.cluster.machines if machine.process is not None]

    def _victim(self) -> Machine | None:
        alive = self._alive()
        leaders = [machine for machine in alive if self.leads(machine)]
        if leaders and self.world.chance(0.5):
            return leaders[0]
        return self.world.rng.choice(alive) if alive else None

    # ---- processes --------------------------------------------------------------------------

    def _end(self, machine: Machine) -> None:
        """Kill the process, possibly with a power loss, and schedule its restart."""
        self.crash_count += 1
        if self.world.chance(0.5):
            self.cluster.kill(machine)
        else:
            self.reached["power loss"] += 1
            self.cluster.lose_power(machine)
        self.world.after(self.world.rng.uniform(0.01, 2.0), partial(self._restart, machine))

    def _restart(self, machine: Machine) -> None:
        if machine.process is not None:
            return
        self.cluster.start(machine)
        if not self.is_over and self.world.chance(self._recovery_crash):
            disk = machine.disk
            disk.crash_at(disk.op_count + self.world.rng.randint(1, 30))

    def _restart_later(self, machine: Machine) -> None:
        self.world.after(self.world.rng.uniform(0.01, 3.0), partial(self._restart, machine))

    def _kill(self) -> None:
        victim = self._victim()
        if victim is not None:
            self.crash_count += 1
            self.reached["kill leader" if self.leads(victim) else "kill"] += 1
            self.cluster.kill(victim)
            self._restart_later(victim)

    def _lose_power(self) -> None:
        victim = self._victim()
        if victim is not None:
            self.crash_count += 1
            self.reached["power loss"] += 1
            self.cluster.lose_power(victim)
            self._restart_later(victim)

    def _kill_all(self) -> None:
        if not self.world.chance(0.3):
            return
        self.reached["all down"] += 1
        for machine in self._alive():
            self.crash_count += 1
            if self.world.chance(0.5):
                self.cluster.lose_power(machine)
            else:
                self.cluster.kill(machine)
            self._restart_later(machine)

    def _pause(self) -> None:
        victim = self._victim()
        if victim is not None:
            self.reached["pause"] += 1
            self.cluster.pause(victim, self.world.rng.uniform(0.3, 2.0))

    def _sleep_alone(self) -> None:
        """Pause and isolate a leader."""
        leaders = [machine for machine in self._alive() if self.leads(machine)]
        if leaders:
            self.aimed.sleep_alone(leaders[0])

    def _crash_in_an_operation(self) -> None:
        victim = self._victim()
        if victim is not None:
            # Crash within its next disk operations, whether they write the log, create or install a
            # snapshot, or remove old files.
            victim.disk.crash_at(victim.disk.op_count + self.world.rng.randint(1, 40))

    def _crash_around_election(self, machine: Machine) -> None:
        """Crash a node, preferably a leader, while the messages of a role change are in flight."""
        probability = self._election_crash if self.leads(machine) else self._election_crash / 8
        if self.is_over or not self.world.chance(probability):
            return
        rng = self.world.rng
        victim = machine if self.world.chance(0.8) else rng.choice(self.cluster.machines)
        # A few message delays: some of the new leader's messages arrive, some are never sent.
        delays = 4 * self.cluster.climate.weather.delay_max_seconds
        self.world.after(rng.uniform(0.0, 0.01 + delays), partial(self._crash_briefly, victim))

    def _crash_amid_a_turn(self, machine: Machine) -> bool:
        """Crash a node between two effects of a turn, if it has committed entries to apply."""
        process, random = machine.process, self._turn_random
        if (
            not self._turn_crash
            or self.is_over
            or process is None
            or not process.node.parts.applying.waiting
            or random.random() >= self._turn_crash
        ):
            return False
        self.crash_count += 1
        self.reached["crash before it applied"] += 1
        if not machine.is_reverted:
            self.invariants.note_truncation(process.node.core.raft)  # this turn never ends
        if random.random() < 0.5:
            self.cluster.kill(machine)
        else:
            self.cluster.lose_power(machine)
        self.world.after(random.uniform(0.001, 1.5), partial(self._restart, machine))
        return True

    def after_turn(self, machine: Machine, effects: list[Effect]) -> None:
        """Kill leaders before their first entry is everywhere. Call this after every turn.

        A sequence of such leaders is the reason for the rule on committing old terms (paper fig.
        8).
        """
        assert machine.process is not None
        self.reverts.after_turn(machine, effects)
        self.aimed.after_turn(machine, machine.process)
        if self.is_over or not self.leads(machine):
            return
        core = machine.process.node.core
        assert core is not None
        self.aimed.after_turn_of_leader(machine, core.raft)
        has_committed = core.raft.term_of(core.raft.commit_index) == core.raft.term
        if not has_committed and self.world.chance(self._fragile_leaders):
            self.world.after(0.0, partial(self._crash_briefly, machine))

    def _crash_briefly(self, victim: Machine) -> None:
        if victim.process is None or self.is_over:
            return
        self.crash_count += 1
        self.reached["crash around an election"] += 1
        if self.world.chance(0.5):
            self.cluster.kill(victim)
        else:
            self.cluster.lose_power(victim)
        down_seconds = self.world.rng.uniform(0.001, self.world.rng.choice((0.1, 1.5)))
        self.world.after(down_seconds, partial(self._restart, victim))

    # ---- disks ------------------------------------------------------------------------------

    def _fail_a_sync(self) -> None:
        victim = self._victim()
        if victim is not None:
            victim.disk.fail_next_sync(errno.EIO)

    def _hang(self) -> None:
        victim = self._victim()
        if victim is None or victim.hung is not None:
            return
        seconds = self.world.rng.choice(HANG_SECONDS)
        self.reached[f"disk hangs for {seconds:.0f} s"] += 1
        self.cluster.hang_disk(victim)
        self.world.after(seconds, partial(self.cluster.free_disk, victim))

    def _slow_disk(self) -> None:
        for machine in self.cluster.machines:
            machine.disk_seconds_max = None
        self.reached["slow disk"] += 1
        victim = self.world.rng.choice(self.cluster.machines)
        victim.disk_seconds_max = self.world.rng.choice((0.05, 0.2))

    def _may_lose(self, machine: Machine) -> bool:
        """Return whether a stopped machine is not needed, now or later.

        A leader that still counts on it could append a configuration that needs it.
        """
        member = machine.member_id
        return member is not None and not self._is_counted_on(member) and self._is_spare(machine)

    def _is_spare(self, machine: Machine) -> bool:
        """The atlas: return whether every configuration would keep an intact majority."""
        others = [other for other in self.cluster.machines if other is not machine]
        present = {other.member_id for other in others if other.harm is None}
        known = self.invariants.configurations
        # An initial member that has not received the first entry does not vote yet.
        present = {m for m in present if m is not None and known.get(m, ((0, None),))[0][0] > 0}
        committed_index = self.invariants.committed_config_index
        # Include configurations on stopped or lost machines, which may have the only copy.
        for held in known.values():
            for index, conf in held:
                halves = [half for half in (conf.voters, conf.voters_outgoing) if half]
                if index < committed_index:
                    continue
                if machine.member_id in conf.learners:
                    # It may be promoted before its loss is noticed.
                    halves = [(*half, machine.member_id) for half in halves]
                for half in halves:
                    missing = [voter for voter in half if voter not in present]
                    if len(missing) > (len(half) - 1) // 2:
                        return False
        return True

    def _is_counted_on(self, member: NodeId) -> bool:
        """Return whether any leader, even a paused one, has recently heard from it."""
        for machine in self._alive():
            process = machine.process
            core = None if process is None else process.node.core
            if core is not None and core.raft.id != member and member in core.raft.progress:
                ticks_max = core.raft.config.election_ticks
                if core.raft.progress[member].silent_ticks < ticks_max:
                    return True
        return False

    def _damage(self) -> None:
        """Damage a file while the machine is down."""
        victim = self._victim()
        if victim is None or victim.harm is not None:
            return
        self.crash_count += 1
        if self.world.chance(0.5):
            self.cluster.lose_power(victim)
        else:
            self.cluster.kill(victim)
        self._note_harm(victim, harm(victim.disk, self.world.rng))
        self._restart_later(victim)

    def _note_harm(self, machine: Machine, done: Harm | None) -> None:
        machine.harm = done
        if done is not None:
            self.reached[f"damage: {done.kind}"] += 1
            self.world.trace(f"{machine.name} harm: {done.what}")

    def _rot(self) -> None:
        """Flip a bit in acknowledged data while the machine is down, until it is repaired."""
        victim = self._victim()
        if victim is not None and victim.harm is None:
            self.crash_count += 1
            self.cluster.lose_power(victim)
            self._note_harm(victim, rot(victim.disk, self.world.rng))
            self._restart_later(victim)

    def _revert(self) -> None:
        """Restart a machine from an older copy of its disk, or else take copies."""
        intact = [machine for machine in self._alive() if machine.harm is None]
        victims = [
            each for each in intact if self.reverts.can_revert(each) and self._is_spare(each)
        ]
        if not victims:
            for machine in intact:
                self.reverts.take_copy(machine)
            return
        victim = self.world.rng.choice(victims)
        self.crash_count += 1
        self.cluster.kill(victim)
        self._note_harm(victim, self.reverts.revert(victim))
        self._restart_later(victim)
        seconds = self.world.rng.uniform(*QUARANTINE_SECONDS)
        self.world.after(seconds, partial(self._end_revert, victim, victim.harm))

    def _end_revert(self, machine: Machine, harm: Harm | None) -> None:
        if machine.is_reverted and machine.harm is harm:
            if machine.process is not None:
                self.cluster.kill(machine)
            self._replace_or_mend(machine)

    def _lose_disk(self) -> None:
        """Restart the machine with an empty disk, if the others can do without it."""
        victim = self._victim()
        if victim is None or victim.harm is not None:
            return
        self.crash_count += 1
        self.cluster.kill(victim)
        self.world.after(self.world.rng.uniform(0.5, 2.0), partial(self._lose_disk_of, victim))

    def _lose_disk_of(self, victim: Machine) -> None:
        if victim.process is None:
            is_member = any(
                victim.member_id in held[0][1].ids
                for held in self.invariants.configurations.values()
            )
            if not self.is_over and is_member and self._may_lose(victim):
                self.reached["disk lost"] += 1
                self._wipe(victim)
            self._restart(victim)

    def _wipe(self, machine: Machine) -> None:
        if machine.member_id is not None:
            self.cluster.network.forget(machine.member_id)
        self.cluster.wipe(machine)

    # ---- nodes that stop themselves ---------------------------------------------------------

    def _on_stopped(self, machine: Machine, reason: str) -> None:
        """Check that a node stopped only because of an injected fault, and named it."""
        if os.strerror(errno.EIO) in reason:
            self.reached["stop after a failed sync"] += 1
        elif "the disk has not finished a write for" in reason:
            self.reached["stop after a long stall"] += 1
        elif machine.harm is not None and any(place in reason for place in PLACES):
            assert DAMAGE_ADVICE in reason or PLACES[-1] in reason, reason
            is_named = machine.harm.what in reason
            assert is_named or not machine.harm.is_fatal, f"damage: {machine.harm.what}: {reason}"
            self.reached["damage refused"] += 1
            self.world.after(0.2, partial(self._repair, machine, machine.process))
            return
        else:
            raise InvariantError(f"{machine.name} stopped: {reason}")
        self.world.after(0.0, partial(self._exit, machine, machine.process))

    def _exit(self, machine: Machine, process: Process | None) -> None:
        if machine.process is process and process is not None:
            self.cluster.kill(machine)
            self._restart_later(machine)

    def _repair(self, machine: Machine, process: Process | None) -> None:
        """Replace a volume that its node refuses, as an operator would.

        If the others cannot do without it, or members are no longer being replaced, its data is
        restored instead, as if from a mirror.
        """
        if machine.process is process and process is not None:
            self.cluster.kill(machine)
            self._replace_or_mend(machine)

    def _replace_or_mend(self, machine: Machine) -> None:
        assert machine.harm is not None
        if self._can_replace and not self.is_over and self._may_lose(machine):
            self.reached["damaged disk replaced"] += 1
            self._wipe(machine)
        else:
            self.reached["damage mended"] += 1
            machine.harm.repair()
            machine.harm = None
        self._restart(machine)

    def settle_harm(self) -> None:
        """Periodically drop the records of damage to files that no longer exist."""
        for machine in self.cluster.machines:
            if machine.harm is None or machine.is_reverted or not machine.is_started:
                continue
            path = next((word for word in machine.harm.what.split() if "/" in word), "identity")
            is_snapshot = path.startswith("snapshots/")
            if not is_snapshot or path not in machine.disk.paths():
                self.reached["damage without consequence"] += 1
                machine.harm = None


def ids_of(machines: list[Machine]) -> list[NodeId]:
    """Return the member ids of these machines, where known."""
    return [machine.member_id for machine in machines if machine.member_id is not None]
