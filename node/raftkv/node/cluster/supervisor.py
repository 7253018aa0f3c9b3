"""Renews this member's verdicts on space and health, announces them, and acts on them.

    the member                                     does this
    is not healthy (`health`)                      declines leadership, and hands it over
    is full, and a majority has space (`verdict`)  takes no entries
    is far behind in applying its log              takes no entries, which bounds its memory
    has no free space for the store to grow        applies no entries

To the leader, a member that takes no entries is like one whose messages are lost. It keeps sending
heartbeats, and replication resumes by itself once the member responds to an Append again.
"""

from math import inf

from raftkv.node.cluster.health import Health
from raftkv.node.cluster.reports import Reports
from raftkv.node.messages import ALL_IS_WELL, Condition
from raftkv.node.replica.opening import Core
from raftkv.node.settings import NodeSettings
from raftkv.node.snapshots.lifecycle import Snapshots
from raftkv.node.space.budget import COMMIT_BYTES
from raftkv.node.space.housekeeping import Space
from raftkv.node.space.quota import Quota
from raftkv.node.space.verdict import Level, Pressure, Volume, capacity_of
from raftkv.node.tuning import REPORT_SECONDS
from raftkv.raft import NodeId, RawNode, Role


class Supervisor:
    def __init__(
        self,
        settings: NodeSettings,
        space: Space,
        quota: Quota,
        snapshots: Snapshots,
        reports: Reports,
    ) -> None:
        self.health = Health(reports)
        self.takes_entries = True
        self.applies_entries = True
        self.announced_verdict = quota.verdict
        self._settings = settings
        self._space = space
        self._quota = quota
        self._snapshots = snapshots
        self._reports = reports
        self._is_needed = False  # no majority has space without this member

    def slow_tick(self, core: Core, now: float) -> None:
        raft, lack_of_space = core.raft, ""
        if self._has_failed:
            lack_of_space = (
                f"the volume of {self._settings.name} is full, so that member takes no entries: "
                "enlarge the volume, or remove other files from it"
            )
        self.health.slow_tick(raft, now, lack_of_space)
        if raft.role.kind is Role.LEADER:
            is_near = 2 * core.store.logical_bytes > self._space.quota_bytes
            is_quota_needed = is_near and self._settings.quota_follows_volume
            for member in raft.contacts:
                if is_quota_needed or member.id in raft.conf_state.learners:
                    self._reports.ask(member.id, now, REPORT_SECONDS)
        self.check(core, now)

    def check(self, core: Core, now: float) -> None:
        """Renew the verdict on space, and what follows from it."""
        raft, space, quota, settings = core.raft, self._space, self._quota, self._settings
        others = self._reports.conditions(now)
        space.check(core, others, now)
        if raft.role.kind is Role.LEADER:
            volumes = self._volumes(raft, others)
            quota.quota_bytes = self._quota_bytes(raft, now)
            quota.update(core.store, raft.conf_state, raft.id, volumes, now)
            self._is_needed = not raft.quorum.is_reached(
                lambda voter: voter in volumes and volumes[voter].pressure < Pressure.SHORT
            )
        else:
            quota.quota_bytes = space.quota_bytes
            quota.follow(core.store, others.get(raft.leader_id or 0, ALL_IS_WELL).verdict)
            self._is_needed = not quota.verdict.limit_bytes and raft.id in quota.verdict.members
        is_behind = raft.applied_index < raft.commit_index and (
            raft.log.memory_bytes > settings.log_bytes_max + settings.uncommitted_bytes_max
        )
        is_exhausted = (
            space.volume.pressure is Pressure.FULL and space.free_bytes < settings.segment_bytes
        )
        self.takes_entries = not (self._has_failed or is_exhausted or is_behind)
        # The store's file grows with every write while a snapshot reads it.
        is_outgrowing = self._snapshots.is_copying and space.volume.pressure >= Pressure.SHORT
        large_bytes = space.large_command_bytes
        needed_bytes = max(COMMIT_BYTES * self._has_failed, large_bytes * core.store.is_paused)
        if self._has_failed and raft.role.kind is not Role.LEADER:
            # Its backlog can write as much as a large command, and no other member waits for it.
            needed_bytes = COMMIT_BYTES + large_bytes
        self.applies_entries = not is_outgrowing and space.free_bytes >= needed_bytes
        self.announce(core, now)

    def announce(self, core: Core, now: float) -> None:
        verdict = self.announced_verdict = self._quota.verdict
        is_news = verdict.level is not Level.OPEN and core.raft.role.kind is Role.LEADER
        problem = self.health.problem_of(core.raft, core.raft.id, now)
        condition = Condition(self._space.volume, problem, verdict if is_news else None)
        self._reports.announce(condition, core.raft, core.store, now)

    def quota_in_force(self, raft: RawNode, now: float) -> int:
        """Return the quota, or less if no majority can hold that much. Alerts divide by it."""
        volumes = {member: each.volume for member, each in self._reports.conditions(now).items()}
        volumes[raft.id] = self._space.volume
        limit_bytes, _ = capacity_of(self._quota.quota_bytes, raft.quorum, volumes)
        return max(1, limit_bytes)

    @property
    def _has_failed(self) -> bool:
        return self._space.volume.pressure is Pressure.FULL and not self._is_needed

    def _volumes(self, raft: RawNode, others: dict[NodeId, Condition]) -> dict[NodeId, Volume]:
        """Return the volumes of the voters that respond to this leader."""
        return {
            voter: self._space.volume if voter == raft.id else others.get(voter, ALL_IS_WELL).volume
            for voter in raft.quorum.voters
            if voter == raft.id or raft.progress[voter].silent_ticks <= raft.config.election_ticks
        }

    def _quota_bytes(self, raft: RawNode, now: float) -> int:
        """Return the configured quota, or else the default for the largest volume of a voter."""
        own_bytes = self._space.quota_bytes
        if not self._settings.quota_follows_volume:
            return own_bytes
        reports = (self._reports.latest(voter, now, inf) for voter in raft.quorum.voters)
        return max([own_bytes, *(report.quota_bytes for report in reports if report)])
