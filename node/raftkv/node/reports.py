"""What members say of themselves while somebody looks: roles and log positions, for consoles.

A leader knows how far its followers are; nobody else does, and nobody knows what another node takes
itself for. So while `/v1/cluster` is being asked for, a node asks all members, and each answers
with a `Report`. Nobody looks: nothing is sent.

Reports decide one thing: whether commands of etcd's API may come. A node of an older version could
not apply them. So the first client of that API lets the leader ask, and once all members have said
that they know the commands, the leader puts `EnableEtcd` into the log. Clients' commands come only
from nodes that have applied it. From then on every leader has it in its log, and nobody is asked
again: it does not matter who leads, or who is down.

Owned by the node class; holds no clock.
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

# Members are not asked more often, however many look.
ASK_SECONDS_MIN: Final = 0.2
# Nobody has looked for so long: what was said before then says nothing about now.
_FORGET_SECONDS: Final = 3.0
# What members said so short a time apart is shown as of one moment.
_TOGETHER_SECONDS: Final = 1.0
# So many changes of this node's role, term or leader are remembered: several elections.
ROLE_CHANGES_MAX: Final = 32


class MemberReport(msgspec.Struct, frozen=True):
    """What a member last said of itself, asked because somebody looked (`raftkv.node.reports`)."""

    role: str  # as `Status.role`
    term: int
    last_log_index: int
    durable_index: int
    commit_index: int
    applied_index: int
    revision: int
    match_index: int | None  # what the leader knows it to hold; None: the leader has not said
    age_seconds: float


class RoleChange(msgspec.Struct, frozen=True):
    """From ``seconds_ago`` on, this node had another role, term or leader than before."""

    number: int  # counts from 1 in every life of the node: the same one is told with every answer
    role: str
    term: int
    leader_name: str | None
    seconds_ago: float


class Reports:
    """See the module docstring."""

    def __init__(
        self, send: Callable[[NodeId, PeerMessage], None], first_question: int = 0
    ) -> None:
        """``first_question``: random, so that answers to an earlier life count for nothing."""
        self._send = send
        self._question = first_question
        self._asked_at = float("-inf")
        self._received: dict[NodeId, tuple[float, Report]] = {}
        # Since when who was asked has not answered.
        self._unanswered: dict[NodeId, float] = {}
        # The how manieth, when, and what was so from then on; the oldest first.
        self._changes: deque[tuple[int, float, str, Term, NodeId | None]] = deque(
            maxlen=ROLE_CHANGES_MAX
        )
        self._change_count = 0
        self._etcd_wanted_at = float("-inf")
        self._etcd_question = 0  # the first one since then

    # ---- reports ----------------------------------------------------------------------------

    def look(self, raft: RawNode, now: float) -> None:
        """Somebody looks at the cluster: ask the members, unless that was done just now."""
        if now - self._asked_at < ASK_SECONDS_MIN:
            return
        if now - self._asked_at > _FORGET_SECONDS:
            self._received.clear()
            self._unanswered.clear()
        self._asked_at = now
        self._question += 1
        members = {member.id for member in raft.conf_state.members}
        self._received = {
            member: kept for member, kept in self._received.items() if member in members
        }
        self._unanswered = {
            member: self._unanswered.get(member, now) for member in members - {raft.id}
        }
        for member in list(self._unanswered):  # an answer may come at once
            self._send(member, ReportRequest(question=self._question))

    def received(
        self,
        sender: NodeId,
        message: ReportRequest | Report,
        raft: RawNode,
        store: Store,
        now: float,
    ) -> None:
        """A peer asks how this node is, or says how it is itself.

        Who is no member is not remembered.
        """
        if isinstance(message, ReportRequest):
            if not message.wants_etcd:
                report = own_report(raft, store)
                self._send(sender, msgspec.structs.replace(report, question=message.question))
            elif raft.role.kind is Role.LEADER:
                self.want_etcd(raft, now)
        elif any(member.id == sender for member in raft.conf_state.members):
            self._received[sender] = (now, message)
            self._received[raft.id] = (now, own_report(raft, store))
            self._unanswered.pop(sender, None)

    def of(self, member: NodeId, raft: RawNode, store: Store, now: float) -> MemberReport | None:
        """What ``member`` said last, with what its leader said of it; None: nothing yet."""
        if member == raft.id:
            at, report = self._own(raft, store, now)
        elif member in self._received and now - self._asked_at <= _FORGET_SECONDS:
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
        """For how long ``member`` has been asked without an answer; 0: nothing is open."""
        if now - self._asked_at > _FORGET_SECONDS:
            return 0.0  # nobody looks: what is open was forgotten, not left unanswered
        return now - self._unanswered.get(member, now)

    def _own(self, raft: RawNode, store: Store, now: float) -> tuple[float, Report]:
        """How this node was when the others said how they are.

        Beside its present log theirs would seem to be behind.
        """
        report = own_report(raft, store)
        at, kept = self._received.get(raft.id, (now, report))
        is_so = (kept.role, kept.term) == (report.role, report.term)
        return (at, kept) if is_so and now - at < _TOGETHER_SECONDS else (now, report)

    def _match(self, member: NodeId, raft: RawNode, store: Store, now: float) -> Index | None:
        """How far the leader knows the member's log to be its own."""
        leader = raft.leader_id
        if leader == raft.id:
            return dict(self._own(raft, store, now)[1].matches).get(member)
        kept = None if leader is None else self._received.get(leader)
        if kept is None or kept[1].term != raft.term:
            return None
        return dict(kept[1].matches).get(member)

    # ---- etcd's API -------------------------------------------------------------------------

    def want_etcd(self, raft: RawNode, now: float) -> None:
        """A client of etcd's API is there; to be repeated until its commands may come."""
        if raft.role.kind is Role.LEADER:
            if now - self._etcd_wanted_at > _FORGET_SECONDS:
                self._etcd_question = self._question + 1
            self._etcd_wanted_at = now
            self.look(raft, now)
        elif raft.leader_id is not None:
            self._send(raft.leader_id, ReportRequest(wants_etcd=True))

    def may_speak_etcd(self, raft: RawNode, now: float) -> bool:
        """Whether that is wanted of this leader, and all members have said since that they can."""
        if now - self._etcd_wanted_at > _FORGET_SECONDS:
            return False
        others = {member.id for member in raft.conf_state.members} - {raft.id}
        return all(
            member in self._received and self._received[member][1].question >= self._etcd_question
            for member in others
        )

    def all_know_commands(self, raft: RawNode, now: float) -> bool:
        """Return whether every other member has recently reported our `COMMAND_LEVEL`."""
        current = {
            member
            for member, (at, report) in self._received.items()
            if now - at <= _FORGET_SECONDS and report.command_level >= COMMAND_LEVEL
        }
        members = {member.id for member in raft.conf_state.members}
        return bool(members) and members <= current | {raft.id}

    # ---- changes of the role ----------------------------------------------------------------

    def role_changed(self, raft: RawNode, now: float) -> None:
        """This node's role, term or leader is another one."""
        self._change_count += 1
        self._changes.append((self._change_count, now, role_of(raft), raft.term, raft.leader_id))

    def role_changes(
        self, name_of: Callable[[NodeId], str | None], now: float
    ) -> tuple[RoleChange, ...]:
        """The last changes, the oldest first."""
        return tuple(
            RoleChange(number, role, term, None if leader is None else name_of(leader), now - at)
            for number, at, role, term, leader in self._changes
        )


def role_of(raft: RawNode) -> str:
    """As `Status.role` says it."""
    return "learner" if raft.is_learner else str(raft.role.kind)


def own_report(raft: RawNode, store: Store) -> Report:
    """How this node is."""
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


# Between two attempts to tell the leader.
_PAUSE_TICKS: Final = 50
_REMEMBERED_MAX: Final = 64


class HashCheck:
    """Compares what replicas hold: their chain hashes at equal indexes.

    A follower tells its newest hash to the leader about once a second until it is answered; the
    leader answers with its own of that index. So both notice a difference, which means that one log
    led to different states: a bug, or memory or a disk that lies. It is counted, reported and
    shown; no node ends for it, since a node cannot know which of two is right, and two differing
    replicas are still one more than none.
    """

    def __init__(
        self, send: Callable[[NodeId, PeerMessage], None], report: Callable[[Diverged], None]
    ) -> None:
        self._send = send
        self._report = report
        self._ticks = 0
        # What the leader answered: by whom, and up to which index.
        self._compared: tuple[NodeId, Index] | None = None
        #: Where this node and a peer were found to differ, each once; the oldest may be forgotten.
        self.mismatches: dict[tuple[NodeId, Index], None] = {}
        self.mismatch_count = 0

    def tick(self, store: Store, leader: NodeId | None, own_id: NodeId) -> None:
        """A tick passed: a follower may have something to tell."""
        self._ticks += 1
        if self._ticks < _PAUSE_TICKS:
            return
        self._ticks = 0
        if leader in (None, own_id) or not store.hashes:
            return
        assert leader is not None
        index, chain_hash = store.hashes[-1]
        if self._compared != (leader, index):
            self._send(leader, StateHash(index, chain_hash, is_answer=False))

    def received(self, store: Store, sender: NodeId, message: StateHash) -> None:
        """A peer tells its hash. One of an index that is not kept here (yet) is ignored."""
        own = dict(store.hashes).get(message.index)
        if own is None:
            return
        if own != message.chain_hash:
            self._differs(sender, message.index)
        if message.is_answer:
            self._compared = (sender, message.index)
        else:
            self._send(sender, StateHash(message.index, own, is_answer=True))

    def differs_from(self, peer: NodeId) -> bool:
        """Whether a difference to this peer was found since this process began."""
        return any(found == peer for found, _ in self.mismatches)

    def _differs(self, peer: NodeId, index: Index) -> None:
        if (peer, index) in self.mismatches:
            return
        if len(self.mismatches) >= _REMEMBERED_MAX:
            del self.mismatches[next(iter(self.mismatches))]
        self.mismatches[peer, index] = None
        self.mismatch_count += 1
        self._report(Diverged(peer, index))
