"""Targeted faults, which strike exactly when one of Raft's rules matters.

Randomly timed faults rarely fall between the two messages that it takes to break a rule. These
faults inspect the nodes after each turn, and strike in such a state with a probability drawn from
the seed, like FoundationDB's BUGGIFY. They use their own random generator, so a seed in which none
strikes runs exactly as it would without them.
"""

from collections import Counter
from dataclasses import dataclass
from random import Random

from raftkv.kv.ranges import Range
from raftkv.node.events import Consistency, ReadRequest, Result
from raftkv.raft.configuration import majority
from raftkv.raft.messages import ConfState, Index, NodeId, Term
from raftkv.raft.rawnode import RawNode
from raftkv.raft.roles import Leader
from tests.simulation.checkers import Invariants
from tests.simulation.cluster import Cluster, Machine, Process
from tests.simulation.network_faults import NetworkFaults

SLEEP_SECONDS_MAX = 3.0
POLL_SECONDS = 0.05
# Several election timeouts on the slowest clock.
CUT_SECONDS = (1.0, 2.5)
# Long enough to elect a new leader and replicate two entries to a majority.
JOINT_CUT_SECONDS = (2.0, 4.0)


@dataclass(slots=True)
class _Reign:
    """One leader in one term."""

    term: Term
    commit: Index  # at the start of its term
    awaits_majority: bool  # for an entry of an older term


class AimedFaults:
    def __init__(self, cluster: Cluster, invariants: Invariants, network: NetworkFaults) -> None:
        self._cluster, self._world = cluster, cluster.world
        self._oracle = invariants.oracle
        self._network = network
        self.reached: Counter[str] = Counter()
        self.is_over = False
        random = self._random = Random(cluster.world.seed + 3)
        # A partition during a membership change, and one that leaves each of two configurations
        # with its own majority.
        self._change_cut = random.choice((0.0, 0.4, 0.8))
        self._majority_cut = random.choice((0.0, 0.7, 1.0))
        # A partition in which only the departing voter can win an election.
        self._leaver_random = Random(cluster.world.seed + 7)
        self._leaver_cut = self._leaver_random.choice((0.5, 1.0))
        self._change_seen: Index = 0
        # Successive new leaders that are isolated with their first entry, and one that replicates
        # an older leader's entry (paper fig. 8).
        self._alone = random.choice((0.0, 0.0, 0.15, 0.4))
        self._alone_count = 0
        self._old_entry_cut = random.choice((0.0, 0.5, 0.9))
        self._reigns: dict[NodeId, _Reign] = {}
        # Crashes a few disk operations into creating or installing a snapshot.
        self._snapshot_random = Random(cluster.world.seed + 5)
        self._snapshot_crash = self._snapshot_random.choice((0.0, 0.1, 0.4))
        self._amid_a_snapshot: set[Machine] = set()

    def after_turn(self, machine: Machine, process: Process) -> None:
        """Call this after every turn of a node."""
        snapshots = process.node.parts.snapshots
        if not snapshots.is_installing and not snapshots.is_creating:
            self._amid_a_snapshot.discard(machine)
        elif machine not in self._amid_a_snapshot:
            self._amid_a_snapshot.add(machine)
            if self._snapshot_random.random() < self._snapshot_crash and not self.is_over:
                disk = machine.disk
                disk.crash_at(disk.op_count + self._snapshot_random.randint(1, 8))

    def after_turn_of_leader(self, machine: Machine, raft: RawNode) -> None:
        """Call this after every turn of a leader."""
        if self.is_over or raft.is_bootstrapping:
            return
        reign = self._reigns.get(raft.id)
        if reign is None or reign.term != raft.term:
            reign = self._reigns[raft.id] = self._begin_reign(machine, raft)
        if reign.awaits_majority:
            self._cut_over_an_old_entry(machine, raft, reign)
        if self._change_seen < raft.config_index > raft.commit_index:
            self._change_seen = raft.config_index
            self._cut_amid_a_change(raft)

    # ---- membership changes -----------------------------------------------------------------

    def _cut_amid_a_change(self, raft: RawNode) -> None:
        """Strike when a configuration has just been appended and no other node has it."""
        conf = raft.conf_state
        leaver = next((v for v in conf.voters_outgoing if v not in conf.voters), None)
        side = side_of_new_majority(conf, raft.id, self._random)
        drawn = self._random.random()
        if side is not None and drawn < self._majority_cut:
            self.reached["cut between two majorities"] += 1
            self._network.split(side, self._random.uniform(*JOINT_CUT_SECONDS))
        elif leaver is not None and self._leaver_random.random() < self._leaver_cut:
            self.reached["voter that leaves reaches all others alone"] += 1
            self._network.star(leaver, self._leaver_random.uniform(*JOINT_CUT_SECONDS))
        elif side is None and drawn < self._change_cut:
            self.reached["cut amid a change of members"] += 1
            self._network.split_near(raft.id, self._random)

    # ---- entries of old terms ---------------------------------------------------------------

    def _begin_reign(self, machine: Machine, raft: RawNode) -> _Reign:
        """Possibly isolate a new leader whose first entry has not been replicated.

        The next leader is isolated too, so two logs end with different entries at one index. A
        third leader may then replicate its own, now old, entry to a majority.
        """
        is_alone = self._random.random() < (0.8 if self._alone_count == 1 else self._alone)
        if self._alone and self._alone_count < 2 and is_alone:
            self._alone_count += 1
            self.reached["leader cut off with its first entry"] += 1
            self._network.isolate(machine, self._random.uniform(*CUT_SECONDS))
        else:
            self._alone_count = 0
        has_old = raft.last_index - 1 > raft.commit_index
        awaits = has_old and self._random.random() < self._old_entry_cut
        return _Reign(raft.term, raft.commit_index, awaits)

    def _cut_over_an_old_entry(self, machine: Machine, raft: RawNode, reign: _Reign) -> None:
        """Isolate a leader when a majority has an entry of an older term but none of its own.

        A node with a later-term entry at that index may now win, and overwrite it.
        """
        leader = raft.role
        assert isinstance(leader, Leader)
        index = raft.quorum.agreed_value(lambda voter: leader.progress[voter].match)
        if index <= reign.commit:
            return
        reign.awaits_majority = False
        if raft.term_of(index) != raft.term:
            self.reached["leader cut off with an old entry on a majority"] += 1
            self._network.isolate(machine, self._random.uniform(*CUT_SECONDS))

    # ---- paused leaders ---------------------------------------------------------------------

    def sleep_alone(self, leader: Machine) -> None:
        """Pause a leader, and resume it where it cannot learn what it missed.

        It resumes once a client has seen a write that it lacks, or after a timeout. If the others
        can elect a leader without two nodes, a follower may be paused with it, so that the two
        still agree.
        """
        process = leader.process
        if process is None or process.is_paused:
            return
        self.reached["leader that slept alone"] += 1
        sleepers = {leader: process}
        voters = process.node.core.raft.conf_state.voters
        followers = [
            machine
            for machine in self._cluster.machines
            if machine is not leader and machine.is_started and machine.member_id in voters
        ]
        if followers and len(voters) - 2 >= majority(len(voters)) and self._random.random() < 0.7:
            self.reached["follower that slept with its leader"] += 1
            follower = self._random.choice(followers)
            sleepers[follower] = follower.process
        for machine in sleepers:
            self._cluster.pause(machine, SLEEP_SECONDS_MAX + 1.0)
        side = {machine.member_id for machine in sleepers}
        self._network.split(side, SLEEP_SECONDS_MAX + self._random.uniform(0.1, 1.0))
        self._poll(sleepers, self._world.now + SLEEP_SECONDS_MAX)

    def _poll(self, sleepers: dict[Machine, Process], until: float) -> None:
        if any(m.process is not each or not each.is_paused for m, each in sleepers.items()):
            return
        known = max(each.node.core.store.revision for each in sleepers.values())
        has_missed = self._oracle.acknowledged > known
        if not has_missed and self._world.now < until:
            self._world.after(POLL_SECONDS, lambda: self._poll(sleepers, until))
            return
        self.reached["leader that slept through a write"] += has_missed
        for machine, process in sleepers.items():
            self._cluster.resume(machine)
            self._read_there(machine, process)

    def _read_there(self, machine: Machine, process: Process) -> None:
        """Send a read to the node just as it resumes."""
        oracle, query = self._oracle, Range()
        least = oracle.acknowledged

        def responded(result: Result) -> None:
            if machine.process is process:
                oracle.read_answered(query, least, result)

        until = self._cluster.clock(machine) + 1.0
        self._cluster.request(
            machine,
            lambda rid: ReadRequest(rid, query, Consistency.LINEARIZABLE, 0, until),
            responded,
        )


def side_of_new_majority(conf: ConfState, leader: NodeId, random: Random) -> set[NodeId] | None:
    """Return the leader's side of a partition that splits a joint configuration, or None.

    That side has a majority of the new voters, and the other side a majority of the old. There
    would be two leaders if one majority were enough.
    """
    new, old = set(conf.voters), set(conf.voters_outgoing)
    side = {leader, *(new - old)}
    both = sorted((new & old) - side)
    random.shuffle(both)
    while both and len(side & new) < majority(len(new)):
        side.add(both.pop())
    has_both = len(side & new) >= majority(len(new)) and len(old - side) >= majority(len(old))
    return side if old and has_both else None
