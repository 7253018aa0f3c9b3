"""Members' reports of their role and log position, and the comparison of state hashes.

Only a leader knows its followers' progress, and no node knows which role another believes it has.
So while clients are polling `/v1/cluster`, a node polls all members, and each responds with a
`Report`.

Reports also gate new commands, which a node of an older version could not apply. The first client
of etcd's API makes the leader poll the members, and once all have reported support, it proposes
`EnableEtcd`. A node proposes clients' etcd commands only after applying that entry. From then on
every leader has it in its log, so no further polling is needed, whichever members are down.

A member may already be down when the first client arrives. So until the API is enabled, every node
also probes the others in the background, and a silent member counts with its last response. Probes
also show when all members have been upgraded, and the leader then proposes `RaiseLevel`.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

import msgspec

from raftkv.kv.commands import COMMAND_LEVEL
from raftkv.kv.store import Store
from raftkv.node.events import Diverged
from raftkv.node.messages import PeerMessage, Report, ReportRequest, StateHash
from raftkv.raft import NodeId, RawNode, Role
from raftkv.raft.messages import Index, Term

# The minimum interval between polls, however many clients there are.
POLL_SECONDS_MIN: Final = 0.2
# Reports are stale after this long without a poll.
_STALE_SECONDS: Final = 3.0
# Reports received within this interval are treated as simultaneous.
_TOGETHER_SECONDS: Final = 1.0
# The interval between probes of a member, before and after its first response.
_FIRST_PROBE_SECONDS: Final = 0.2
_PROBE_SECONDS: Final = 1.0
_LEVEL_SECONDS_MAX: Final = 1.5  # how long a reported command level is relied on
_PROBE_ID: Final = -1  # the `poll_id` of a probe
# How long members get to respond to a poll, before their responses to probes count instead.
_SILENT_SECONDS: Final = 0.5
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

    def __init__(self, send: Callable[[NodeId, PeerMessage], None], first_poll_id: int = 0) -> None:
        """``first_poll_id`` is random, so that responses to a previous process are ignored."""
        self._send = send
        self._poll_id = first_poll_id
        self._polled_at = float("-inf")
        self._received: dict[NodeId, tuple[float, Report]] = {}
        # The time of the oldest unanswered request to each member.
        self._outstanding: dict[NodeId, float] = {}
        # (sequence number, time, role, term, leader), oldest first.
        self._changes: deque[tuple[int, float, str, Term, NodeId | None]] = deque(
            maxlen=ROLE_CHANGES_MAX
        )
        self._change_count = 0
        self._etcd_requested_at = float("-inf")
        self._etcd_poll_id = 0  # the first poll since etcd's API was requested
        self._etcd_first_requested_at = float("-inf")
        self._probed_at: dict[NodeId, float] = {}
        self._supports_etcd: dict[NodeId, bool] = {}
        self._levels: dict[NodeId, tuple[float, int]] = {}  # the last command level, and its time

    # ---- reports ----------------------------------------------------------------------------

    def poll(self, raft: RawNode, now: float) -> None:
        """Request a report from every member, unless the last poll was too recent."""
        if now - self._polled_at < POLL_SECONDS_MIN:
            return
        if now - self._polled_at > _STALE_SECONDS:
            self._received.clear()
            self._outstanding.clear()
        self._polled_at = now
        self._poll_id += 1
        members = {member.id for member in raft.conf_state.members}
        self._received = {
            member: kept for member, kept in self._received.items() if member in members
        }
        self._outstanding = {
            member: self._outstanding.get(member, now) for member in members - {raft.id}
        }
        for member in list(self._outstanding):  # a copy: a response may arrive synchronously
            self._send(member, ReportRequest(poll_id=self._poll_id))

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
                report = own_report(raft, store)
                self._send(sender, msgspec.structs.replace(report, poll_id=message.poll_id))
            elif raft.role.kind is Role.LEADER:
                self.request_etcd(raft, now)
        elif any(member.id == sender for member in raft.conf_state.members):
            self._levels[sender] = now, message.command_level
            if message.poll_id == _PROBE_ID:
                self._supports_etcd[sender] = True
                return
            if not message.poll_id:  # an older version, possibly after a rollback
                self._supports_etcd[sender] = False
            self._received[sender] = (now, message)
            self._received[raft.id] = (now, own_report(raft, store))
            self._outstanding.pop(sender, None)

    def of(self, member: NodeId, raft: RawNode, store: Store, now: float) -> MemberReport | None:
        """Return ``member``'s latest report with the leader's match index, or None."""
        if member == raft.id:
            at, report = self._own(raft, store, now)
        elif member in self._received and now - self._polled_at <= _STALE_SECONDS:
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
        if now - self._polled_at > _STALE_SECONDS:
            return 0.0  # polling has stopped, so the old request no longer counts
        return now - self._outstanding.get(member, now)

    def _own(self, raft: RawNode, store: Store, now: float) -> tuple[float, Report]:
        """Return this node's report as of the time when the other members reported.

        Compared with this node's current log, their logs would appear to lag.
        """
        report = own_report(raft, store)
        at, kept = self._received.get(raft.id, (now, report))
        is_current = (kept.role, kept.term) == (report.role, report.term)
        return (at, kept) if is_current and now - at < _TOGETHER_SECONDS else (now, report)

    def _match(self, member: NodeId, raft: RawNode, store: Store, now: float) -> Index | None:
        """Return the member's match index according to the leader, if known."""
        leader = raft.leader_id
        if leader == raft.id:
            return dict(self._own(raft, store, now)[1].matches).get(member)
        kept = None if leader is None else self._received.get(leader)
        if kept is None or kept[1].term != raft.term:
            return None
        return dict(kept[1].matches).get(member)

    # ---- new commands -----------------------------------------------------------------------

    def probe(self, raft: RawNode, now: float) -> None:
        """Ask the members that are due which commands they support."""
        for member in raft.conf_state.members:
            pause = _PROBE_SECONDS if member.id in self._supports_etcd else _FIRST_PROBE_SECONDS
            if member.id != raft.id and now - self._probed_at.get(member.id, -pause) >= pause:
                self._probed_at[member.id] = now
                self._send(member.id, ReportRequest(poll_id=_PROBE_ID))

    def request_etcd(self, raft: RawNode, now: float) -> None:
        """Ask the leader to enable etcd's API. The caller repeats this until it is enabled."""
        if raft.role.kind is Role.LEADER:
            if now - self._etcd_requested_at > _STALE_SECONDS:
                self._etcd_poll_id = self._poll_id + 1
                self._etcd_first_requested_at = now
            self._etcd_requested_at = now
            self.poll(raft, now)
        elif raft.leader_id is not None:
            self._send(raft.leader_id, ReportRequest(wants_etcd=True))

    def can_enable_etcd(self, raft: RawNode, now: float) -> bool:
        """Return whether etcd's API was requested, and all members have reported support."""
        if now - self._etcd_requested_at > _STALE_SECONDS:
            return False
        others = {member.id for member in raft.conf_state.members} - {raft.id}
        has_waited = now - self._etcd_first_requested_at >= _SILENT_SECONDS
        return all(
            (member in self._received and self._received[member][1].poll_id >= self._etcd_poll_id)
            or (has_waited and self._supports_etcd.get(member, False))
            for member in others
        )

    def can_raise_level(self, raft: RawNode, now: float) -> bool:
        """Return whether all members have just reported our `COMMAND_LEVEL`.

        An older report does not count, because that member may have been rolled back since.
        """
        reports = (
            self._levels.get(member.id, (now, 0))
            for member in raft.conf_state.members
            if member.id != raft.id
        )
        return all(
            level >= COMMAND_LEVEL and now - at <= _LEVEL_SECONDS_MAX for at, level in reports
        )

    def all_know_commands(self, raft: RawNode, now: float) -> bool:
        """Return whether every other member has recently reported our `COMMAND_LEVEL`."""
        current = {
            member
            for member, (at, report) in self._received.items()
            if now - at <= _STALE_SECONDS and report.command_level >= COMMAND_LEVEL
        }
        members = {member.id for member in raft.conf_state.members}
        return bool(members) and members <= current | {raft.id}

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


def role_of(raft: RawNode) -> str:
    """Return the role as shown in `Status.role`."""
    return "learner" if raft.is_learner else str(raft.role.kind)


def own_report(raft: RawNode, store: Store) -> Report:
    matches: tuple[tuple[NodeId, Index], ...] = ()
    if raft.role.kind is Role.LEADER:
        followers = ((member, progress.match) for member, progress in raft.progress.items())
        matches = tuple(
            (member, raft.durable_index if member == raft.id else match)
            for member, match in followers
        )
    return Report(
        role=role_of(raft),
        term=raft.term,
        last_index=raft.last_index,
        durable_index=raft.durable_index,
        commit_index=raft.commit_index,
        applied_index=raft.applied_index,
        revision=store.revision,
        matches=matches,
        command_level=COMMAND_LEVEL,
    )


# Ticks between attempts to send the hash to the leader.
_PAUSE_TICKS: Final = 50
_MISMATCHES_MAX: Final = 64


class HashCheck:
    """Detects diverged replicas by comparing their chain hashes at equal indexes.

    A follower sends its latest hash to the leader about once a second until the leader responds
    with its own hash at that index, so both notice a mismatch. A mismatch means that one log
    produced different states, because of a bug or faulty hardware. It is counted, logged and shown,
    but no node exits: neither can know which is right, and two differing replicas are better than
    none.
    """

    def __init__(
        self, send: Callable[[NodeId, PeerMessage], None], report: Callable[[Diverged], None]
    ) -> None:
        self._send = send
        self._report = report
        self._ticks = 0
        # The leader and index of the last completed comparison.
        self._compared: tuple[NodeId, Index] | None = None
        #: The distinct (peer, index) mismatches found. The oldest may be evicted.
        self.mismatches: dict[tuple[NodeId, Index], None] = {}
        self.mismatch_count = 0

    def tick(self, store: Store, leader: NodeId | None, own_id: NodeId) -> None:
        """On a follower, periodically send the latest hash to the leader."""
        self._ticks += 1
        if self._ticks < _PAUSE_TICKS:
            return
        self._ticks = 0
        if leader in (None, own_id) or not store.hashes:
            return
        assert leader is not None
        index, chain_hash = store.hashes[-1]
        if self._compared != (leader, index):
            self._send(leader, StateHash(index, chain_hash, is_response=False))

    def received(self, store: Store, sender: NodeId, message: StateHash) -> None:
        """Compare a peer's hash with ours, unless we have none for that index."""
        own = dict(store.hashes).get(message.index)
        if own is None:
            return
        if own != message.chain_hash:
            self._record_mismatch(sender, message.index)
        if message.is_response:
            self._compared = (sender, message.index)
        else:
            self._send(sender, StateHash(message.index, own, is_response=True))

    def differs_from(self, peer: NodeId) -> bool:
        """Return whether this process has found a mismatch with ``peer``."""
        return any(found == peer for found, _ in self.mismatches)

    def _record_mismatch(self, peer: NodeId, index: Index) -> None:
        if (peer, index) in self.mismatches:
            return
        if len(self.mismatches) >= _MISMATCHES_MAX:
            del self.mismatches[next(iter(self.mismatches))]
        self.mismatches[peer, index] = None
        self.mismatch_count += 1
        self._report(Diverged(peer, index))
