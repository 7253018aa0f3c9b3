"""Upgrades: which release each member runs, and when the cluster starts to use what is new.

The store has a *command level* (`raftkv.levels`), which says what may be logged, stored and sent. A
node behaves like the release of its store's level, so it can serve alongside that release and be
replaced by it. *Finalizing* an upgrade raises the level, and ends the way back:

    upgrading    some member is silent, or runs an earlier release
    pending      all members run this release, and the waiting period is counting down
    held         the same, but an administrator has suspended automatic finalizing
    finalized    the leader has committed `RaiseLevel`

Before that entry, the log cannot hold anything about the upgrade, because earlier releases could
not apply it. So each member keeps its own `Progress` in a file, and the members probe each other
for it once a second. A member counts the time in which it runs and knows a leader, and starts from
zero whenever it hears from an earlier release. The leader finalizes once *every* member has just
reported that its own period is over. A restart, an election or a wrong wall clock therefore cannot
shorten the period, and a hold that only one member knows of is enough.

A new release may need more space than the last one. So the period does not count, and does not end,
while writes wait or are refused for lack of space.

All this concerns the levels above the floor (`raftkv.node.cluster.floor`).

etcd's API has its own switch, because it changes the revision of an empty store. The first client
of that API makes the leader propose `EnableEtcd`.
"""

from collections.abc import Callable
from enum import StrEnum
from math import inf
from typing import Final, override

import msgspec
from msgspec.structs import replace

from raftkv.kv.commands import EnableEtcd, RaiseLevel
from raftkv.levels import LATEST_LEVEL
from raftkv.node.cluster.reports import Reports
from raftkv.node.core import Core
from raftkv.node.events import FinalizeUpgrade, HoldUpgrade, RequestEtcd
from raftkv.node.messages import PeerMessage, Report, ReportRequest, UpgradeReport
from raftkv.node.part import Part
from raftkv.node.replica.disk_tasks import DiskTasks
from raftkv.node.tuning import (
    REPORT_SECONDS,
    REQUEST_SECONDS,
    RETRY_SECONDS,
    SLOW_TICK_SECONDS,
    STALE_SECONDS,
)
from raftkv.raft import Member, NodeId, RawNode, Role
from raftkv.storage.disk import DiskQueue
from raftkv.storage.recovery import Recovered
from raftkv.storage.upgrade_files import Progress, mark_finalized, write_progress

# An older report cannot justify finalizing, because that member may have been rolled back since.
_FRESH_SECONDS: Final = 1.5 * REPORT_SECONDS
# A restart loses the time since the last save: at most 30 s, and a twentieth of the period.
_SAVES_PER_PERIOD: Final = 20


class UpgradeState(StrEnum):
    UPGRADING = "upgrading"
    PENDING = "pending"
    HELD = "held"
    FINALIZED = "finalized"


class UpgradeStatus(msgspec.Struct, frozen=True):
    """The state of the cluster's upgrade to this node's release."""

    state: UpgradeState
    level: int  # the cluster's command level
    supported_level: int  # the highest level of this node's release
    rollback_possible: bool
    rollback_to: str | None = None  # the oldest release that can read the data
    held: bool = False  # by a command; a hold by flag shows only in ``state``
    finalizes_in_seconds: float | None = None  # None unless pending
    finalizes_at: str | None = None  # RFC 3339; set by the server, which has a wall clock
    waiting_for: tuple[str, ...] = ()  # the members that are silent or run an earlier release


class Versions(Part):
    """Follows the members' releases, and decides when the leader enables new commands."""

    def __init__(
        self,
        period_seconds: float | None,
        disk: DiskTasks,
        reports: Reports,
        send: Callable[[NodeId, PeerMessage], None],
        has_space: Callable[[], bool],
    ) -> None:
        """``period_seconds`` is the waiting period, or None to finalize only on request.

        ``has_space`` returns whether the verdict on space accepts all writes.
        """
        self._has_space = has_space
        self._period_seconds = period_seconds
        self._disk = disk
        self._send = send
        self._progress = Progress()
        self._saved: Progress | None = None
        self._is_marked = False  # the data directory records that the upgrade is finalized
        self._is_writing = False
        self._write_not_before = -inf
        self._ticked_at: float | None = None
        self._reports = reports
        self._finalize_requested_at = -inf
        self._etcd_requested_at = -inf

    @override
    def on_recovered(self, core: Core, recovered: Recovered) -> None:
        self._saved, self._is_marked = recovered.upgrade_progress, recovered.is_finalized
        is_empty = recovered.identity.cluster_id is None
        self._progress = self._saved or Progress(waited_seconds=None if is_empty else 0.0)

    @override
    def on_slow_tick(self, core: Core, now: float) -> None:
        """Count the waiting period, save it, and probe the members that are due."""
        # A long gap between two ticks means that the process was suspended, and does not count.
        elapsed = 0.0 if self._ticked_at is None else now - self._ticked_at
        self._ticked_at = now
        if not is_finalized(core):
            waited = self._progress.waited_seconds
            counts = core.raft.leader_id and self._has_space() and elapsed <= REQUEST_SECONDS
            if waited is None and core.identity.founding is not None:
                self._progress = replace(self._progress, waited_seconds=0.0, is_new_cluster=True)
            elif waited is not None and counts:
                self._progress = replace(self._progress, waited_seconds=waited + elapsed)
            self._probe(core.raft, now)
        if not (self._is_writing or self._is_marked) and now >= self._write_not_before:
            self._write_files(core, now)

    # ---- the other members ------------------------------------------------------------------

    def _probe(self, raft: RawNode, now: float) -> None:
        for member in _others(raft):
            is_known = self._reports.latest(member.id, now, inf) is not None
            self._reports.ask(member.id, now, REPORT_SECONDS if is_known else SLOW_TICK_SECONDS / 2)

    def own_report(self) -> UpgradeReport:
        return UpgradeReport(self._progress, self._remaining_seconds())

    def received(
        self, sender: NodeId, message: ReportRequest | Report, raft: RawNode, now: float
    ) -> None:
        """Take a member's report, or a request that it forwarded."""
        if all(member.id != sender for member in raft.conf_state.members):
            return
        if isinstance(message, Report):
            self._merge(message)
        elif raft.role.kind is Role.LEADER:
            if message.wants_etcd:
                self._etcd_requested_at = now
            if message.wants_finalize:
                self._finalize_requested_at = now

    def _merge(self, report: Report) -> None:
        own = self._progress
        if report.command_level < LATEST_LEVEL.number:
            self._progress = Progress(0.0, False, own.hold_changes)
        elif report.command_level == LATEST_LEVEL.number and report.upgrade is not None:
            other = report.upgrade.progress
            # A new member takes over the count, or replacing members could postpone it forever.
            self._progress = replace(
                other if own.waited_seconds is None else own,
                hold_changes=max(own.hold_changes, other.hold_changes),
            )

    def _upgraded(self, member: NodeId, now: float, age_max: float) -> UpgradeReport | None:
        """Return the member's report if it is recent, and from this release or a later one."""
        report = self._reports.latest(member, now, age_max)
        if report is None or report.command_level < LATEST_LEVEL.number:
            return None
        return report.upgrade

    # ---- requests ---------------------------------------------------------------------------

    def on_hold(self, event: HoldUpgrade) -> None:
        if self._progress.is_held != event.is_held:
            self._progress = replace(self._progress, hold_changes=self._progress.hold_changes + 1)

    def is_hold_saved(self) -> bool:
        """Return whether the last `HoldUpgrade` would survive a restart of this node."""
        return self._saved is not None and self._saved.hold_changes == self._progress.hold_changes

    def is_hold_shared(self, raft: RawNode, now: float) -> bool:
        """Return whether all other members have just reported the same hold as this one."""
        reports = (self._upgraded(member.id, now, _FRESH_SECONDS) for member in _others(raft))
        count = self._progress.hold_changes
        return all(each is not None and each.progress.hold_changes == count for each in reports)

    def on_finalize(self, core: Core, _event: FinalizeUpgrade, now: float) -> None:
        """Ask the leader to finalize, despite the period and holds. The caller repeats this."""
        self._ask_leader(core.raft, ReportRequest(wants_finalize=True), now)

    def on_request_etcd(self, core: Core, _event: RequestEtcd, now: float) -> None:
        """Ask the leader to enable etcd's API. The caller repeats this."""
        self._ask_leader(core.raft, ReportRequest(wants_etcd=True), now)

    def _ask_leader(self, raft: RawNode, request: ReportRequest, now: float) -> None:
        if raft.role.kind is Role.LEADER:
            self.received(raft.id, request, raft, now)
        elif raft.leader_id is not None:
            self._send(raft.leader_id, request)

    # ---- decisions --------------------------------------------------------------------------

    def due(self, core: Core, now: float) -> tuple[RaiseLevel | EnableEtcd, ...]:
        """Return the commands that this node should propose if it is the leader."""
        due: tuple[RaiseLevel | EnableEtcd, ...] = ()
        if not is_finalized(core) and self._can_finalize(core.raft, now):
            due += (RaiseLevel(LATEST_LEVEL.number),)
        if not core.store.etcd_enabled and now - self._etcd_requested_at <= REPORT_SECONDS:
            due += (EnableEtcd(),)
        return due

    def _can_finalize(self, raft: RawNode, now: float) -> bool:
        if self._ticked_at is None:
            return False
        reports = [self._upgraded(member.id, now, _FRESH_SECONDS) for member in _others(raft)]
        upgraded = [report for report in reports if report is not None]
        if len(upgraded) < len(reports):
            return False
        if now - self._finalize_requested_at <= REPORT_SECONDS:
            return True
        is_due = self._seconds_until_finalized(upgraded) == 0
        return is_due and (self._has_space() or self._progress.is_new_cluster)

    def _remaining_seconds(self) -> float | None:
        """Return how much longer this member wants to wait, or None if it holds the upgrade."""
        progress = self._progress
        if progress.is_new_cluster:
            return 0.0
        if progress.is_held or self._period_seconds is None:
            return None
        return max(0.0, self._period_seconds - (progress.waited_seconds or 0.0))

    def _seconds_until_finalized(self, others: list[UpgradeReport]) -> float | None:
        remaining = [self._remaining_seconds(), *(each.remaining_seconds for each in others)]
        return None if None in remaining else max(each or 0.0 for each in remaining)

    def status(self, core: Core, now: float) -> UpgradeStatus:
        level = core.store.command_level
        if is_finalized(core):
            return UpgradeStatus(UpgradeState.FINALIZED, level.number, LATEST_LEVEL.number, False)
        reports = {
            member.name: self._upgraded(member.id, now, STALE_SECONDS)
            for member in _others(core.raft)
        }
        waiting_for = tuple(sorted(name for name, report in reports.items() if report is None))
        seconds = None
        if waiting_for:
            state = UpgradeState.UPGRADING
        else:
            seconds = self._seconds_until_finalized([each for each in reports.values() if each])
            state = UpgradeState.HELD if seconds is None else UpgradeState.PENDING
        return UpgradeStatus(
            state,
            level.number,
            LATEST_LEVEL.number,
            rollback_possible=True,
            rollback_to=level.first_release,
            held=self._progress.is_held,
            finalizes_in_seconds=None if seconds is None else round(seconds, 1),
            waiting_for=waiting_for,
        )

    # ---- files ------------------------------------------------------------------------------

    def _write_files(self, core: Core, now: float) -> None:
        progress, is_final = self._progress, is_finalized(core)
        if not (is_final or self._is_save_due()):
            return

        def written(has_space: bool) -> None:
            self._is_writing = False
            if not has_space:
                self._write_not_before = now + REQUEST_SECONDS
            elif is_final:
                self._is_marked = True
            else:
                self._saved = progress

        self._is_writing = True
        task = mark_finalized() if is_final else write_progress(progress)
        self._disk.start(task, written, queue=DiskQueue.WAL)

    def _is_save_due(self) -> bool:
        progress, saved = self._progress, self._saved
        if saved is None or saved.waited_seconds is None or progress.waited_seconds is None:
            return progress != saved
        if replace(progress, waited_seconds=saved.waited_seconds) != saved:
            return True
        step = min(RETRY_SECONDS, (self._period_seconds or inf) / _SAVES_PER_PERIOD)
        return not 0 <= progress.waited_seconds - saved.waited_seconds < step


def is_finalized(core: Core) -> bool:
    """Return whether the store has the command level of this release."""
    return core.store.command_level >= LATEST_LEVEL


def _others(raft: RawNode) -> list[Member]:
    return [member for member in raft.conf_state.members if member.id != raft.id]
