"""The one table of what the other members have reported about themselves.

Only a leader knows its followers' progress, and no node knows another's role, release or volume. A
member sends a `Report`:

- when it is asked: while clients poll `/v1/cluster`, during an upgrade, while it is a learner, and
  while the store is near the default quota of the leader's volume;
- when its `Condition` changes, and once a second for as long as that is not the default.

An idle, healthy cluster therefore exchanges no reports.
"""

from collections import deque
from collections.abc import Callable
from math import inf, log
from typing import Final

import msgspec

from raftkv.kv.store import Store
from raftkv.levels import LATEST_LEVEL
from raftkv.node.core import Core
from raftkv.node.events import PollMembers
from raftkv.node.messages import (
    ALL_IS_WELL,
    Condition,
    PeerMessage,
    Report,
    ReportRequest,
    UpgradeReport,
)
from raftkv.node.tuning import REPORT_SECONDS, SLOW_TICK_SECONDS, STALE_SECONDS
from raftkv.raft import NodeId, RawNode, Role
from raftkv.raft.messages import Index, Term

# How many changes of role, term or leader are kept: enough for several elections.
ROLE_CHANGES_MAX: Final = 32


class MemberReport(msgspec.Struct, frozen=True):
    """A member's latest report."""

    role: str  # same values as `Status.role`
    term: int
    last_log_index: int
    durable_index: int
    commit_index: int
    applied_index: int
    revision: int
    match_index: int | None  # according to the leader, or None if it has not reported
    age_seconds: float


class RoleChange(msgspec.Struct, frozen=True):
    """A change of this node's role, term or leader."""

    number: int  # a sequence number, from 1 in each process, so that clients can deduplicate
    role: str
    term: int
    leader_name: str | None
    seconds_ago: float


class Reports:
    """Polls the members and keeps their reports, along with this node's role changes."""

    def __init__(
        self,
        send: Callable[[NodeId, PeerMessage], None],
        upgrade: Callable[[], UpgradeReport],
        quota_bytes: Callable[[], int],
    ) -> None:
        """``upgrade`` and ``quota_bytes`` return those parts of this node's report."""
        self._send = send
        self._upgrade = upgrade
        self._quota_bytes = quota_bytes
        # Each with its time of arrival.
        self._received: dict[NodeId, tuple[float, Report]] = {}
        self._conditions: dict[NodeId, tuple[float, Condition]] = {}
        self._asked_at: dict[NodeId, float] = {}
        self._own_condition, self._announced_at = ALL_IS_WELL, -inf
        self._polled_at = self._polling_since = -inf
        # The time of the oldest unanswered poll of each member.
        self._outstanding: dict[NodeId, float] = {}
        # (sequence number, time, role, term, leader), oldest first.
        self._changes: deque[tuple[int, float, str, Term, NodeId | None]] = deque(
            maxlen=ROLE_CHANGES_MAX
        )
        self._change_count = 0

    # ---- the table --------------------------------------------------------------------------

    def latest(self, member: NodeId, now: float, age_seconds_max: float) -> Report | None:
        at, report = self._received.get(member, (-inf, None))
        return report if now - at <= age_seconds_max else None

    def condition(self, member: NodeId | None, now: float) -> Condition:
        return self.conditions(now).get(member or 0, ALL_IS_WELL)

    def conditions(self, now: float) -> dict[NodeId, Condition]:
        """Return the conditions of the other members that have something to report."""
        kept = self._conditions.items()
        return {member: each for member, (at, each) in kept if now - at < STALE_SECONDS}

    def received(
        self,
        sender: NodeId,
        message: ReportRequest | Report,
        raft: RawNode,
        store: Store,
        now: float,
    ) -> None:
        """Respond to a request, or store a report if it comes from a member."""
        if isinstance(message, ReportRequest):
            if not message.wants_etcd:
                self._send(sender, self._full_report(raft, store))
        elif sender in raft.conf_state.ids:
            self._received[sender] = now, message
            self._received[raft.id] = now, own_report(raft, store)
            self._outstanding.pop(sender, None)
            self._conditions[sender] = now, message.condition

    def ask(self, member: NodeId, now: float, pause_seconds: float = 0.0) -> None:
        """Request a report, unless that was done within the last ``pause_seconds``."""
        if now - self._asked_at.get(member, -inf) >= pause_seconds:
            self._asked_at[member] = now
            self._send(member, ReportRequest())

    def announce(self, condition: Condition, raft: RawNode, store: Store, now: float) -> None:
        """Tell the other members this one's condition, if it is news or due to be repeated."""
        before, self._own_condition = self._own_condition, condition
        is_due = condition != ALL_IS_WELL and now - self._announced_at >= REPORT_SECONDS
        if is_due or (condition != before and _gist(condition) != _gist(before)):
            self._announced_at = now
            for member in raft.contacts:
                self._send(member.id, self._full_report(raft, store))

    def _full_report(self, raft: RawNode, store: Store) -> Report:
        return msgspec.structs.replace(
            own_report(raft, store),
            upgrade=self._upgrade(),
            condition=self._own_condition,
            quota_bytes=self._quota_bytes(),
        )

    # ---- the view of `/v1/cluster` ----------------------------------------------------------

    def on_poll(self, core: Core, _event: PollMembers, now: float) -> None:
        self.poll(core.raft, now)

    def poll(self, raft: RawNode, now: float) -> None:
        """Request a report from every member, at most once per slow tick."""
        if now - self._polled_at < SLOW_TICK_SECONDS:
            return
        if now - self._polled_at > STALE_SECONDS:
            self._polling_since = now
            self._outstanding.clear()
        self._polled_at = now
        others = (member for member in raft.conf_state.ids if member != raft.id)
        self._outstanding = {member: self._outstanding.get(member, now) for member in others}
        for removed in self._received.keys() - raft.conf_state.ids:
            del self._received[removed]
        for member in list(self._outstanding):  # a copy: a response may arrive synchronously
            self.ask(member, now)

    def of(self, member: NodeId, raft: RawNode, store: Store, now: float) -> MemberReport | None:
        """Return ``member``'s latest report with the leader's match index, or None."""
        if member == raft.id:
            at, report = self._own(raft, store, now)
        elif now - self._polled_at <= STALE_SECONDS and self.latest(
            member, now, now - self._polling_since
        ):
            at, report = self._received[member]
        else:
            return None
        return MemberReport(
            role=report.role,
            term=report.term,
            last_log_index=report.last_index,
            durable_index=report.durable_index,
            commit_index=report.commit_index,
            applied_index=report.applied_index,
            revision=report.revision,
            match_index=self._match(member, raft, store, now),
            age_seconds=now - at,
        )

    def unanswered_seconds(self, member: NodeId, now: float) -> float:
        """Return how long ``member`` has failed to respond, or 0 if nothing is outstanding."""
        if now - self._polled_at > STALE_SECONDS:
            return 0.0  # polling has stopped, so the old request no longer counts
        return now - self._outstanding.get(member, now)

    def _own(self, raft: RawNode, store: Store, now: float) -> tuple[float, Report]:
        """Return this node's report as of the time when the other members reported.

        Compared with this node's current log, their logs would appear to lag.
        """
        report = own_report(raft, store)
        at, kept = self._received.get(raft.id, (now, report))
        is_current = (kept.role, kept.term) == (report.role, report.term)
        return (at, kept) if is_current and now - at < REPORT_SECONDS else (now, report)

    def _match(self, member: NodeId, raft: RawNode, store: Store, now: float) -> Index | None:
        """Return the member's match index according to the leader, if known."""
        leader = raft.leader_id
        if leader == raft.id:
            return dict(self._own(raft, store, now)[1].matches).get(member)
        report = None if leader is None else self.latest(leader, now, now - self._polling_since)
        if report is None or report.term != raft.term:
            return None
        return dict(report.matches).get(member)

    # ---- role changes -----------------------------------------------------------------------

    def role_changed(self, raft: RawNode, now: float) -> None:
        """Record a change of this node's role, term or leader."""
        self._change_count += 1
        self._changes.append((self._change_count, now, role_of(raft), raft.term, raft.leader_id))

    def role_changes(
        self, name_of: Callable[[NodeId], str | None], now: float
    ) -> tuple[RoleChange, ...]:
        """Return the recent changes, oldest first."""
        return tuple(
            RoleChange(number, role, term, None if leader is None else name_of(leader), now - at)
            for number, at, role, term, leader in self._changes
        )


def _gist(condition: Condition) -> tuple[object, ...]:
    """Return a condition without its figures, whose every change is not worth a message."""
    volume, verdict = condition.volume, condition.verdict
    sizes = _rounded(volume.capacity_bytes), _rounded(volume.headroom_bytes)
    decision = verdict and (verdict.level, verdict.code, verdict.members)
    return volume.pressure, volume.chore, sizes, bool(condition.problem), decision


def _rounded(size_bytes: int | None) -> int | None:
    """Return a number that changes when the size has moved by about a sixteenth."""
    if size_bytes is None:
        return None
    return round(16 * log(size_bytes)) if size_bytes > 0 else 0


def role_of(raft: RawNode) -> str:
    """Return the role as shown in `Status.role`."""
    return "learner" if raft.is_learner else str(raft.role.kind)


def own_report(raft: RawNode, store: Store) -> Report:
    progress = raft.progress.items() if raft.role.kind is Role.LEADER else ()
    matches = ((peer, raft.durable_index if peer == raft.id else at.match) for peer, at in progress)
    return Report(
        role=role_of(raft),
        term=raft.term,
        last_index=raft.last_index,
        durable_index=raft.durable_index,
        commit_index=raft.commit_index,
        applied_index=raft.applied_index,
        revision=store.revision,
        matches=tuple(matches),
        command_level=LATEST_LEVEL.number,
    )
