"""A simulated administrator that transfers leadership and adds, promotes and removes members.

It sends requests to any node at any time, and relies only on the responses. A machine whose removal
was confirmed is either wiped and added as a new member, or rejoins with its disk. At the end the
responses are checked against the final configuration: every confirmed change has happened, and no
refused one has.
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from random import Random

from raftkv.node.events import ConfigChangeRequest, Result, TransferRequest
from raftkv.node.messages import ConfigChanged, Failure, FailureCode, Transferred
from raftkv.raft.configuration import (
    AddLearner,
    ConfigChange,
    PromoteLearner,
    RemoveMember,
    ReplaceMember,
)
from raftkv.raft.messages import ConfState, NodeId
from tests.simulation.cluster import Cluster, Machine, Process, member_of

TIMEOUT_SECONDS = 2.0
PAUSE_SECONDS_MAX = 6.0


class Administrator:
    """Sends one admin request at a time."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._random = Random(cluster.world.seed + 1)  # does not affect the faults
        self.is_stopping = False
        self.is_done = False
        self.repairs_only = False  # only replace lost members
        self.reached: Counter[str] = Counter()
        # For each id that was to be added or removed: whether it is a member according to the last
        # definite response, and what requests with an unknown outcome may have made it since.
        self._is_member: dict[NodeId, bool] = {}
        self._may_be: defaultdict[NodeId, set[bool]] = defaultdict(set)

    def start(self) -> None:
        self._pause()

    def _pause(self) -> None:
        pause_max = 1.0 if self._random.random() < 0.7 else PAUSE_SECONDS_MAX
        self._world.after(self._random.uniform(0.05, pause_max), self._next)

    def _next(self) -> None:
        alive = [machine for machine in self._cluster.machines if machine.is_started]
        conf = self._conf(alive)
        if self.is_stopping and conf is not None and not self._lost(conf):
            self.is_done = True
            return
        if conf is None:
            self._pause()
            return
        asked = self._whom_to_ask(alive, conf)
        if self._lost(conf) and (self.is_stopping or self._random.random() < 0.7):
            self._change(asked, self._repair(conf))
        elif self.repairs_only or self.is_stopping:
            self._pause()
        elif self._random.random() < 0.3:
            self._transfer(asked, conf)
        else:
            self._change(asked, self._random.choice(self._changes(conf)))

    def _whom_to_ask(self, alive: list[Machine], conf: ConfState) -> Machine:
        """Pick a member, or occasionally a machine that belongs to no cluster."""
        members = [machine for machine in alive if machine.member_id in conf.ids]
        is_choosy = self._random.random() < 0.9
        return self._random.choice(members if members and is_choosy else alive)

    def _lost(self, conf: ConfState) -> list[NodeId]:
        """Return the members whose disk is gone, so that they can never return."""
        present = {machine.member_id for machine in self._cluster.machines}
        starting = any(machine.member_id is None for machine in self._cluster.machines)
        return [] if starting else [m for m in conf.ids if m not in present]

    def _repair(self, conf: ConfState) -> ConfigChange:
        """Take the next step towards replacing a lost member."""
        lost = self._random.choice(self._lost(conf))
        learners = [learner for learner in conf.learners if learner not in self._lost(conf)]
        if lost not in conf.voters:
            return RemoveMember(lost)
        if learners:
            return ReplaceMember(lost, self._random.choice(learners))
        new = [m for m in self._cluster.machines if self._may_join(m) and self._is_new(m, conf)]
        if not new:
            return RemoveMember(lost)
        return AddLearner(member_of(self._random.choice(new)))

    def _may_join(self, machine: Machine) -> bool:
        """Return whether the machine can be added. During an upgrade, it must be upgraded."""
        process = machine.process
        if process is None or not machine.is_started:
            return False
        has_begun = any(each.is_newer for each in self._cluster.machines)
        return machine.is_newer or not (self._cluster.is_upgrading or has_begun)

    def _is_new(self, machine: Machine, conf: ConfState) -> bool:
        return machine.member_id not in (*conf.ids, *conf.removed)

    def _conf(self, alive: list[Machine]) -> ConfState | None:
        """Return the configuration of the node with the newest log, usually the leader.

        This is not the newest configuration anywhere: a learner may hold one that no other node
        has.
        """
        known = []
        for machine in alive:
            assert machine.process is not None
            assert machine.process.node.core is not None
            raft = machine.process.node.core.raft
            if raft.conf_state.members:
                known.append(((raft.last_term, raft.last_index), raft.conf_state))
        return max(known, key=lambda found: found[0])[1] if known else None

    # ---- transfers --------------------------------------------------------------------------

    def _transfer(self, asked: Machine, conf: ConfState) -> None:
        target = self._random.choice((None, *conf.voters))
        self._ask(
            asked,
            lambda rid, until: TransferRequest(rid, target, until),
            lambda result: self._transferred(target, result),
        )

    def _transferred(self, target: NodeId | None, result: Result | None) -> None:
        if isinstance(result, Transferred):
            assert target in (None, result.leader), "leadership went to the wrong member"
            self.reached["leadership transferred"] += 1

    # ---- members ----------------------------------------------------------------------------

    def _change(self, asked: Machine, change: ConfigChange) -> None:
        for member_id, joins in _concerned(change):
            self._is_member.setdefault(member_id, not joins)
        self._ask(
            asked,
            lambda rid, until: ConfigChangeRequest(rid, change, None, until),
            lambda result: self._changed(change, result),
        )

    def _changes(self, conf: ConfState) -> list[ConfigChange]:
        changes: list[ConfigChange] = [RemoveMember(self._random.choice(conf.ids))]
        for machine in self._cluster.machines:
            is_auto = self._random.random() < 0.5
            if not self._may_join(machine):
                continue
            if self._is_new(machine, conf):
                changes += [AddLearner(member_of(machine), is_auto)] * 3
            elif machine.member_id in conf.removed:
                changes.append(AddLearner(member_of(machine), is_auto, rejoins=True))
        for learner in conf.learners:
            changes += [PromoteLearner(learner)] * 6
            changes += [ReplaceMember(self._random.choice(conf.voters), learner)] * 8
        return changes

    def _changed(self, change: ConfigChange, result: Result | None) -> None:
        if isinstance(result, ConfigChanged):
            is_back = isinstance(change, AddLearner) and change.rejoins
            name = "return of a removed member" if is_back else type(change).__name__
            self.reached[f"confirmed {name}"] += 1
            for member_id, joins in _concerned(change):
                self._is_member[member_id] = joins
                # Otherwise it is left alone, and may rejoin with its disk.
                if not joins and self._random.random() < 0.6:
                    self._wipe(member_id)
        elif not isinstance(result, Failure) or result.code is FailureCode.UNKNOWN:
            # It may still take effect later: a paused node may be holding the request.
            for member_id, joins in _concerned(change):
                self._may_be[member_id].add(joins)

    def _wipe(self, member_id: NodeId) -> None:
        """Give a removed member's machine an empty disk, and therefore a new id."""
        for machine in self._cluster.machines:
            if machine.member_id == member_id:
                if machine.process is not None:
                    self._cluster.kill(machine)
                self._cluster.wipe(machine)
                self._cluster.start(machine)
                self.reached["machine wiped"] += 1

    # ---- requests ---------------------------------------------------------------------------

    def _ask(
        self,
        machine: Machine,
        make: Callable[[int, float], ConfigChangeRequest | TransferRequest],
        responded: Callable[[Result | None], None],
    ) -> None:
        process = machine.process
        assert process is not None
        until = self._world.now + TIMEOUT_SECONDS
        deadline = self._cluster.clock(machine) + TIMEOUT_SECONDS
        over = False

        def finish(result: Result | None) -> None:
            nonlocal over
            if not over and (result is None or machine.process is process):
                over = True
                responded(result)
                self._pause()

        self._cluster.request(machine, lambda rid: make(rid, deadline), finish)
        self._watch(machine, process, until + 0.3, finish)

    def _watch(
        self,
        machine: Machine,
        process: Process,
        until: float,
        finish: Callable[[Result | None], None],
    ) -> None:
        """Time out a request to a process that has died or is paused."""

        def inspect() -> None:
            if machine.process is not process or self._world.now > until:
                finish(None)
            else:
                self._world.after(0.1, inspect)

        self._world.after(0.1, inspect)

    # ---- final check ------------------------------------------------------------------------

    def check(self, conf: ConfState) -> None:
        """Compare the responses with the final configuration."""
        for member_id, is_member in self._is_member.items():
            known = "a member" if is_member else "no member"
            is_one = member_id in conf.ids
            is_possible = is_one == is_member or is_one in self._may_be[member_id]
            assert is_possible, (
                f"membership: the responses imply that {member_id:x} is {known}, but it is not"
            )


def _concerned(change: ConfigChange) -> list[tuple[NodeId, bool]]:
    """Return the ids that a change adds (True) or removes (False)."""
    match change:
        case AddLearner(member=member):
            return [(member.id, True)]
        case RemoveMember(id=member_id):
            return [(member_id, False)]
        case ReplaceMember(old=member_id):
            return [(member_id, False)]
        case _:
            return []
