"""Health means progress: the one verdict on whether this member can serve its clients.

A member that returns heartbeats may still move no data, because its disk or its link only half
works. So a member is healthy unless it has one of these problems:

    Lagging         It has not applied what the leader applied five seconds ago.
    CommitStalled   It leads, has entries to commit, and has committed none for three seconds.
    DiskFull        Its volume is full, while a majority has space.
    Data...         It is in quarantine (`raftkv.node.replica.quarantine`).

Fault tolerance and promotion read this verdict, and the other members learn it from the `Condition`
in this one's reports. An unhealthy member avoids leadership. `raftkv.server.api.serving` combines
the verdict with the other reasons for which a node is not ready, such as a lost quorum.

Lag is measured against the leader and not against the commit index. An overloaded cluster, or one
that applies a large command, is slow as a whole, and must not lose all its endpoints for that.
"""

from collections import deque
from math import inf
from typing import Final

from raftkv.node.cluster.reports import Reports
from raftkv.node.core import Core
from raftkv.node.messages import Pressure
from raftkv.node.problems import NodeProblem, ProblemCode, Severity
from raftkv.node.replica import quarantine
from raftkv.node.tuning import (
    HAND_OVER_SECONDS,
    RETRY_SECONDS,
    SLOW_TICK_SECONDS,
    STALE_SECONDS,
    UNHEALTHY_SECONDS,
)
from raftkv.raft import NodeId, RawNode, Role
from raftkv.raft.messages import Index

# How long a member that has resigned lets others lead, and is more patient if it leads again.
_RESIGNED_SECONDS: Final = 10 * RETRY_SECONDS
# Shorter stalls are ordinary on slow disks and links.
_LONG_SECONDS: Final = HAND_OVER_SECONDS / 3

_STALLED: Final = NodeProblem(
    ProblemCode.COMMIT_STALLED,
    Severity.ERROR,
    "this leader cannot commit: check the disks of the other members, and whether large packets "
    "reach them (the MTU)",
)


class Health:
    def __init__(self, reports: Reports) -> None:
        self.problem: NodeProblem | None = None
        self.lag_seconds = 0.0
        self._reports = reports
        self.is_lagging = False
        # (time, what the leader had applied then), for what this member has not applied yet.
        self._goals: deque[tuple[float, Index]] = deque(maxlen=4096)
        # These count slow ticks, so a pause of this process is no evidence of a problem.
        self._stalled_seconds = self._full_seconds = 0.0
        self._lost_seconds = 0.0  # in recent long stalls, which brief progress does not end
        self._commit_index = 0
        self._patience_seconds = HAND_OVER_SECONDS
        self._resigned_at = -inf

    @property
    def problem_code(self) -> str:
        return "" if self.problem is None else self.problem.code

    @property
    def must_hand_over(self) -> bool:
        """Whether to transfer leadership. A stalled leader cannot, and resigns instead."""
        return self.problem is not None and self.problem is not _STALLED

    def slow_tick(self, raft: RawNode, now: float, lack_of_space: str) -> None:
        """Renew the verdict. ``lack_of_space`` is set if it is full while a majority is not."""
        self._measure_lag(raft, now)
        self._measure_stall(raft, now)
        self._full_seconds = self._full_seconds + SLOW_TICK_SECONDS if lack_of_space else 0.0
        if raft.quarantine is not None:
            self.problem = quarantine.PROBLEMS[raft.quarantine]
        # A busy member is full for a moment while its own snapshot is freeing space.
        elif self._full_seconds > HAND_OVER_SECONDS:
            self.problem = NodeProblem(ProblemCode.DISK_FULL, Severity.ERROR, lack_of_space)
        elif self.is_lagging:
            message = (
                f"this member is {self.lag_seconds:.0f} s behind the leader: check its disk, "
                "its CPU limit, and the bandwidth and MTU of its link to the leader"
            )
            self.problem = NodeProblem(ProblemCode.LAGGING, Severity.ERROR, message)
        else:
            self.problem = _STALLED if self._stalled_seconds > HAND_OVER_SECONDS else None
        has_resigned = now - self._resigned_at < _RESIGNED_SECONDS
        if not has_resigned:
            self._patience_seconds = HAND_OVER_SECONDS
        raft.is_reluctant = has_resigned or self.problem is not None

    def _measure_lag(self, raft: RawNode, now: float) -> None:
        goals = self._goals
        if raft.role.kind is Role.LEADER:
            goals.clear()
        elif not goals or goals[-1][1] < raft.leader_applied:
            goals.append((now, raft.leader_applied))
        while goals and goals[0][1] <= raft.applied_index:
            goals.popleft()
        self.lag_seconds = now - goals[0][0] if goals else 0.0
        # The way back is longer, so that a member near the limit does not flap.
        self.is_lagging = self.lag_seconds > UNHEALTHY_SECONDS / (2 if self.is_lagging else 1)

    def _measure_stall(self, raft: RawNode, now: float) -> None:
        """Resign if this leader cannot commit, but the other voters probably could.

        A transfer is impossible, because its target would need the entries that do not reach it.
        """
        is_leading = raft.role.kind is Role.LEADER and not raft.is_bootstrapping
        is_stalled = is_leading and self._commit_index == raft.commit_index < raft.last_index
        is_stalled = is_stalled and len(raft.quorum.voters) > 1
        self._commit_index = raft.commit_index
        self._stalled_seconds = self._stalled_seconds + SLOW_TICK_SECONDS if is_stalled else 0.0
        if self._stalled_seconds > _LONG_SECONDS / 2:
            self._reports.poll(raft, now)
        if self._stalled_seconds < _LONG_SECONDS:
            self._lost_seconds = max(0.0, self._lost_seconds - SLOW_TICK_SECONDS / 2)
            return
        self._lost_seconds += SLOW_TICK_SECONDS

        def is_idle(voter: NodeId) -> bool:
            # One that is still writing or applying is slow itself, under any leader.
            report = self._reports.latest(voter, now, _LONG_SECONDS / 2)
            return (
                voter != raft.id
                and report is not None
                and report.durable_index == report.last_index
                and report.applied_index == report.commit_index
            )

        is_due = _LONG_SECONDS + self._lost_seconds > self._patience_seconds
        if is_due and raft.quorum.is_reached(is_idle):
            # If all links are slow, the next leader does no better. Doubling ends that rotation.
            self._resigned_at, self._patience_seconds = now, 2 * self._patience_seconds
            self._lost_seconds = 0.0
            raft.resign()

    # ---- the other members, as the leader sees them ---------------------------------------------

    def problem_of(self, raft: RawNode, member: NodeId, now: float) -> str:
        """Return why a member is not healthy, or an empty string."""
        if member == raft.id:
            return "" if self.problem is None else self.problem.message
        # A member in quarantine ignores heartbeats, but still reports its problem.
        is_silent = raft.progress[member].silent_ticks > raft.config.election_ticks
        problem = self._reports.condition(member, now).problem
        return problem or ("it does not respond" if is_silent else "")

    def unfit_to_lead(self, now: float) -> tuple[NodeId, ...]:
        conditions = self._reports.conditions(now).items()
        return tuple(
            member
            for member, each in conditions
            if each.problem or each.volume.pressure >= Pressure.SHORT
        )

    def obstacle_to_voting(self, core: Core, learner: NodeId, now: float) -> tuple[str, bool]:
        """Return why a learner must not be promoted, if so, and whether waiting would not help."""
        raft, store = core.raft, core.store
        report = self._reports.latest(learner, now, inf)
        if report is None:
            return "it has not reported: check that it is running", False
        if report.command_level < store.command_level.number:
            return "it runs a release that cannot read this cluster's data: upgrade it", True
        condition = self._reports.condition(learner, now)
        if condition.problem:
            return condition.problem, True
        if not condition.volume.holds(store.logical_bytes):
            return "its volume is too small for the data: enlarge it, or remove other files", True
        # Only once it has the data that existed when it was added does it know that it fits.
        has_data = report.applied_index >= raft.progress[learner].session
        if not has_data or self._reports.latest(learner, now, STALE_SECONDS) is None:
            return "it has not caught up", False
        return "", False
