"""Renews this member's verdicts on space and health, announces them, and acts on them.

    the member                                     does this
    is not healthy (`health`)                      declines leadership, and hands it over
    is full, and a majority has space (`verdict`)  takes no entries
    is far behind in applying its log              takes no entries, which bounds its memory and log
    is full, but the majority needs it             takes only the entries that it can also apply
    has no free space for the store to grow        applies no entries

To the leader, a member that takes no entries is like one whose messages are lost. It keeps sending
heartbeats, and replication resumes by itself once the member responds to an Append again.
"""

from math import inf
from typing import Final, override

from msgspec.structs import replace

from raftkv.node.applying import Applying
from raftkv.node.cluster.health import Health
from raftkv.node.cluster.reports import Reports
from raftkv.node.core import Core
from raftkv.node.events import Tick, VolumeMeasured
from raftkv.node.messages import ALL_IS_WELL, Condition, Level, Pressure, Volume
from raftkv.node.part import Part
from raftkv.node.settings import NodeSettings
from raftkv.node.snapshots.lifecycle import Snapshots
from raftkv.node.space.budget import COMMIT_BYTES
from raftkv.node.space.housekeeping import Space
from raftkv.node.space.quota import Quota
from raftkv.node.space.verdict import capacity_of, describe_shortage
from raftkv.node.tuning import REPORT_SECONDS
from raftkv.raft import Append, NodeId, RawNode, Role

# An entry takes its size in the log, and up to about four times that in the store's pages.
_SPACE_PER_ENTRY_BYTE: Final = 5
# With less free space, a leader does not even log renewals and the time.
_LAST_BYTES: Final = 256 << 10


class Supervisor(Part):
    def __init__(
        self,
        settings: NodeSettings,
        space: Space,
        quota: Quota,
        snapshots: Snapshots,
        reports: Reports,
        *,
        applying: Applying,
    ) -> None:
        self.health = Health(reports)
        self.takes_entries = True
        #: Whether the volume is so full that each entry counts, and `check` must run in every turn.
        self.is_full = False
        self.announced_verdict = quota.verdict
        self._settings = settings
        self._space = space
        self._quota = quota
        self._snapshots = snapshots
        self._reports = reports
        self._applying = applying
        self._is_needed = False  # no majority has space without this member
        # While it is full: the entries that it has taken and not applied, and the last refused one.
        self._taken_bytes = self._refused_bytes = 0

    def on_measured(self, core: Core, volume: VolumeMeasured, now: float) -> None:
        self._space.on_measured(core, volume)
        if self._space.is_notable(volume.free_bytes - self._space.free_bytes):
            self.check(core, now)

    @override
    def on_tick(self, core: Core, tick: Tick, now: float) -> None:
        if self._space.needs_check(core):
            self.check(core, now)

    @override
    def on_slow_tick(self, core: Core, now: float) -> None:
        if core.identity.cluster_id is None and core.raft.quarantine is None:
            return
        raft, lack_of_space = core.raft, ""
        if self._has_failed:
            shortage = describe_shortage({self._settings.name: self._space.volume})
            lack_of_space = f"this member takes no entries, because {shortage}"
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
        raft, space, quota = core.raft, self._space, self._quota
        others = self._reports.conditions(now)
        space.is_lagging = self.health.is_lagging
        space.check(core, others, now)
        self._measure_headroom(raft)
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
        self.takes_entries = not (self._has_failed or self._is_log_full(core))
        self._applying.is_held = self._must_hold_store(core)
        self.announce(core, now)

    def takes(self, append: Append) -> bool:
        """Return whether this member has the space to log these entries, and to apply them."""
        if not (self.takes_entries and self.is_full):
            return self.takes_entries
        size_bytes = sum(len(entry.data) for entry in append.entries)
        if _SPACE_PER_ENTRY_BYTE * (self._taken_bytes + size_bytes) > self._spare_bytes:
            self._refused_bytes = size_bytes
            return False
        self._taken_bytes += size_bytes
        self._refused_bytes = 0 if size_bytes else self._refused_bytes
        return True

    @property
    def _spare_bytes(self) -> float:
        """The free space beyond what the log and the store's next commit need to continue."""
        return self._space.free_bytes - self._settings.segment_bytes // 2 - self._space.commit_bytes

    def _measure_headroom(self, raft: RawNode) -> None:
        space = self._space
        self.is_full = space.volume.pressure is Pressure.FULL
        if not self.is_full or raft.applied_index >= raft.last_index:
            self._taken_bytes = 0
        if not self.is_full or raft.role.kind is Role.LEADER:
            self._refused_bytes = 0
        reserve_bytes = 0 if space.measured is None else space.measured.reserve_bytes
        self._quota.can_log = space.free_bytes + reserve_bytes >= _LAST_BYTES
        if self.is_full:
            # Later entries cannot pass one that it has refused.
            blocked_bytes = _SPACE_PER_ENTRY_BYTE * self._refused_bytes
            headroom_bytes = int(self._spare_bytes) + reserve_bytes - blocked_bytes
            # Deletes leave some of it to the compaction that must follow them.
            kept_bytes = min(max(headroom_bytes, 0), self._settings.segment_bytes // 2)
            space.volume = replace(space.volume, headroom_bytes=headroom_bytes - kept_bytes)

    def _is_log_full(self, core: Core) -> bool:
        raft, wal, space, settings = core.raft, core.wal, self._space, self._settings
        if raft.applied_index < raft.commit_index:
            if raft.log.memory_bytes > settings.log_bytes_max + settings.uncommitted_bytes_max:
                return True
            # No snapshot frees these entries, so they could take the space that the next one needs.
            backlog_bytes = wal.bytes_from(raft.applied_index) - wal.bytes_from(raft.commit_index)
            if space.measured and backlog_bytes > max(space.margin_bytes, settings.segment_bytes):
                return True
        return self.is_full and self._spare_bytes < 0

    def _must_hold_store(self, core: Core) -> bool:
        volume, large_bytes = self._space.volume, self._space.large_command_bytes
        # The store's file grows with every write while a snapshot reads it. A member that is
        # catching up would double it each time, and then spend its time on freeing that space.
        would_outgrow = self.health.is_lagging and volume.capacity_bytes is not None
        if self._snapshots.is_copying and (would_outgrow or volume.pressure >= Pressure.SHORT):
            return True
        needed_bytes = COMMIT_BYTES if self._has_failed else 0
        if core.store.is_paused:
            # The leader has checked that the command fits, so other files have taken its space.
            step_bytes = min(self._settings.segment_bytes // 2, large_bytes)
            needed_bytes = max(needed_bytes, self._space.commit_bytes, step_bytes)
        # A follower's backlog can write as much as a large command, and no other member waits for
        # it. The last space is kept for the deletes that follow when the cluster refuses writes.
        awaits_deletes = self._is_needed and self._quota.verdict.level is Level.REFUSED
        is_leader = core.raft.role.kind is Role.LEADER
        if volume.pressure is Pressure.FULL and not (is_leader or awaits_deletes):
            needed_bytes = COMMIT_BYTES + large_bytes
        return self._space.free_bytes < needed_bytes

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
        return max(1, capacity_of(self._quota.quota_bytes, raft.quorum, volumes)[0])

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
