"""Members' reports of their role and log position, and the comparison of state hashes.

Only a leader knows its followers' progress, and no node knows which role another believes it has.
So while clients are polling `/v1/cluster`, a node polls all members, and each responds with a
`Report`.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

import msgspec

from raftkv.kv.commands import COMMAND_LEVEL
from raftkv.kv.store import Store
from raftkv.node.events import Diverged
from raftkv.node.messages import PeerMessage, Report, ReportRequest, StateHash, UpgradeReport
from raftkv.raft import NodeId, RawNode, Role
from raftkv.raft.messages import Index, Term

# The minimum interval between polls, however many clients there are.
POLL_SECONDS_MIN: Final = 0.2
# Reports are stale after this long without a poll.
_STALE_SECONDS: Final = 3.0
# Reports received within this interval are treated as simultaneous.
_TOGETHER_SECONDS: Final = 1.0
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
        self, send: Callable[[NodeId, PeerMessage], None], upgrade: Callable[[], UpgradeReport]
    ) -> None:
        """``upgrade`` returns the part of this node's report that concerns upgrades."""
        self._send = send
        self._upgrade = upgrade
        self._polled_at = float("-inf")
        self._received: dict[NodeId, tuple[float, Report]] = {}
        # The time of the oldest unanswered request to each member.
        self._outstanding: dict[NodeId, float] = {}
        # (sequence number, time, role, term, leader), oldest first.
        self._changes: deque[tuple[int, float, str, Term, NodeId | None]] = deque(
            maxlen=ROLE_CHANGES_MAX
        )
        self._change_count = 0

    # ---- reports ----------------------------------------------------------------------------

    def poll(self, raft: RawNode, now: float) -> None:
        """Request a report from every member, unless the last poll was too recent."""
        if now - self._polled_at < POLL_SECONDS_MIN:
            return
        if now - self._polled_at > _STALE_SECONDS:
            self._received.clear()
            self._outstanding.clear()
        self._polled_at = now
        members = {member.id for member in raft.conf_state.members}
        self._received = {
            member: kept for member, kept in self._received.items() if member in members
        }
        self._outstanding = {
            member: self._outstanding.get(member, now) for member in members - {raft.id}
        }
        for member in list(self._outstanding):  # a copy: a response may arrive synchronously
            self._send(member, ReportRequest())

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
                report = msgspec.structs.replace(
                    own_report(raft, store), poll_id=message.poll_id, upgrade=self._upgrade()
                )
                self._send(sender, report)
        elif any(member.id == sender for member in raft.conf_state.members):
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
