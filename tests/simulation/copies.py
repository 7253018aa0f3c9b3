"""Duplicated disks: a cloned volume, or one restored while the original member still exists.

The copy starts at another address with the member's ids, log and votes, whether the member is up or
down. Whatever it tries, no peer may accept its messages or send to it. The production code decides
which callers to accept (`raftkv.server.peers.address_book`).
"""

from collections import Counter
from functools import partial
from random import Random

from raftkv.raft.roles import Role
from tests.simulation.cluster import Cluster, Machine
from tests.simulation.engines import make_engines

COPIES_MAX = 3
SECONDS = (1.0, 15.0)  # between copies
CHECK_SECONDS = 0.1


class Copies:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._random = Random(cluster.world.seed + 19)
        self._machines: list[Machine] = []
        self.is_over = False
        self.reached: Counter[str] = Counter()

    def start(self) -> None:
        if len(self._cluster.machines) > 1:
            self._cluster.world.after(self._random.uniform(*SECONDS), self._copy)
            self._keep_checking()

    def _keep_checking(self) -> None:
        self.check()
        self._cluster.world.after(CHECK_SECONDS, self._keep_checking)

    def _copy(self) -> None:
        if self.is_over:
            return
        members = [machine for machine in self._cluster.machines if machine.member_id is not None]
        if members:
            original = self._random.choice(members)
            copy = Machine(original.name, original.tick_seconds, make_engines(None, ""))
            copy.disk = original.disk.clone()
            copy.disk.kill()
            copy.disk.settle_names()
            copy.is_copy = True
            self._machines.append(copy)
            is_up = original.process is not None
            self.reached["copy of a member " + ("that is up" if is_up else "that is down")] += 1
            self._cluster.start(copy)
        if len(self._machines) < COPIES_MAX:
            self._cluster.world.after(self._random.uniform(*SECONDS), partial(self._copy))

    def check(self) -> None:
        """Check that no copy became leader or received anything."""
        for machine in self._machines:
            assert machine.process is not None
            core = machine.process.node.core
            # A sole voter needs no votes, and neither does its copy. A bootstrap node leads term 1
            # without an election, but commits nothing until others respond.
            if core is None or core.raft.conf_state.voters == (core.raft.id,):
                continue
            if not core.raft.is_bootstrapping:
                assert core.raft.role.kind is not Role.LEADER, f"a copy of {machine.name} leads"
                assert core.raft.leader_id is None, f"a copy of {machine.name} follows a leader"
