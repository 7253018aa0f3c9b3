"""One node's Raft state, and the only code that changes its term, vote and role.

The rules are free functions in the sibling modules, called by `raftkv.raft.rawnode`. They read the
whole state but change it through these methods. Their output collects in ``messages``,
``durability``, ``read_states``, ``reads_dropped`` and ``snapshots_needed`` until the host takes
it.

Invariants: `raftkv.raft.invariants`. Source: paper fig. 2. The structure follows etcd's
``raft.go``.
"""

from dataclasses import dataclass
from itertools import chain
from typing import Protocol, assert_never

from raftkv.raft.configuration import Quorum
from raftkv.raft.durability import DurabilityQueue
from raftkv.raft.log import RaftLog
from raftkv.raft.messages import (
    Append,
    AppendResp,
    ConfState,
    Entry,
    EntryId,
    EntryType,
    HardState,
    Index,
    InstallSnapshot,
    Member,
    Message,
    NodeId,
    Term,
)
from raftkv.raft.progress import Inflights, Progress, SnapshotNeeded
from raftkv.raft.roles import (
    Candidate,
    Follower,
    Leader,
    PreCandidate,
    Quarantine,
    ReadState,
    RoleState,
)


class Rng(Protocol):
    """The host's source of randomness, such as ``random.Random``."""

    def getrandbits(self, k: int, /) -> int: ...

    def randrange(self, start: int, stop: int, /) -> int: ...


@dataclass(frozen=True, slots=True)
class Config:
    """Fixed settings. Times are in ticks, and sizes in bytes of entry data."""

    id: NodeId
    # A follower campaigns after election_ticks plus up to election_jitter_ticks without a leader.
    # The jitter is redrawn for each term and campaign. election_ticks alone is the CheckQuorum
    # timeout, and how long a follower ignores candidates after hearing from its leader.
    election_ticks: int
    election_jitter_ticks: int
    heartbeat_ticks: int
    append_bytes_max: int = 1 << 20  # per Append; a larger entry is sent alone
    # Unacknowledged Appends per peer (thesis 10.2.2). Deliberately small: entries that queue behind
    # a full window travel in one larger Append.
    inflight_appends_max: int = 4
    uncommitted_bytes_max: int = 64 << 20  # proposals beyond this are dropped
    apply_bytes_max: int = 4 << 20  # limits each Ready.committed_entries
    # A learner that lags by more entries is not promoted, because a quorum that depends on it could
    # not commit until it has caught up (thesis 4.2.1).
    promote_lag_entries_max: int = 1000
    check_invariants: bool = False  # after every call (raftkv.raft.invariants)

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_ticks < self.election_ticks:
            raise ValueError("heartbeats must be more frequent than elections")
        if self.election_jitter_ticks < 0 or self.inflight_appends_max < 1:
            raise ValueError("the jitter must not be negative, nor the Append window empty")


class RaftState:
    """The state of one node. Other modules read its attributes but do not change term or role."""

    def __init__(self, config: Config, hard_state: HardState, log: RaftLog, rng: Rng) -> None:
        self.config = config
        self.id: NodeId = config.id
        self.log = log
        self.term: Term = hard_state.term
        self.vote: NodeId | None = hard_state.vote  # cast in ``term``, if any
        self.role: RoleState = Follower()
        # Cached from the current configuration, because every decision needs it.
        self.quorum = Quorum.of(log.conf_state)
        # Ticks since this node heard from a leader, granted a vote or started a campaign.
        self.election_elapsed_ticks = 0
        # Whether a candidate with an older log has requested a vote since the last leader contact.
        self.may_be_needed = False
        # Redrawn at every role change.
        self.election_timeout_ticks = 0
        # The highest commit index seen in an Append since startup. It may be beyond the local log,
        # unlike the commit index in a heartbeat.
        self.leader_commit: Index = 0
        self.leader_applied: Index = 0  # according to the last heartbeat
        # Set by a host that would be a poor leader: it campaigns only if no other node has won.
        self.is_reluctant = False
        self.quarantine: Quarantine | None = None  # once set, it never changes
        self.durability = DurabilityQueue(hard_state)
        self.messages: list[Message] = []  # ready to send
        self.read_states: list[ReadState] = []  # confirmed reads of this host
        self.reads_dropped: list[int] = []  # contexts that will never be confirmed
        self.snapshots_needed: list[SnapshotNeeded] = []
        # The peers to stay connected to: the other members and, on a leader, departing ones. The
        # tuple is replaced only when its contents change.
        self.contacts: tuple[Member, ...] = ()
        self.dropped_messages = 0  # implausible, misdirected or from a past session
        self._rng = rng
        self._conf_state = log.conf_state  # the configuration that ``quorum`` was built from
        self._restart_election_timer()
        self.contacts_may_have_changed()
        assert log.last_term <= self.term, "the recovered term is older than the log"

    # ---- queries ----------------------------------------------------------------------------

    @property
    def hard_state(self) -> HardState:
        return HardState(self.term, self.vote, self.log.commit)

    @property
    def leader_id(self) -> NodeId | None:
        """The leader of the current term, if known."""
        match self.role:
            case Leader():
                return self.id
            case Follower():
                return self.role.leader_id
            case PreCandidate() | Candidate():
                return None
            case _:
                assert_never(self.role)

    @property
    def is_voter(self) -> bool:
        """Whether the current configuration lists this node as a voter."""
        for half in self.quorum.halves:  # noqa: SIM110 - a generator costs more than this
            if self.id in half:
                return True
        return False

    @property
    def may_campaign(self) -> bool:
        """Whether this node is a voter, or a non-voter that may be the only possible leader.

        There are two such cases. First, this node may be the only live one that holds an
        uncommitted configuration that removes it. No other node can win against its log, and only
        it can replicate that entry (thesis 4.2.2, figure 4.6). Second, a learner may be a voter in
        the configuration of a candidate that cannot win against its log. If elected, such a node
        leads without counting itself, and steps down as soon as it has committed an entry.
        """
        if self.quarantine is not None:
            return False
        log = self.log
        if self.is_voter or (self.may_be_needed and self.id in log.conf_state.learners):
            return True
        return log.config_index > log.commit and any(
            conf.has_voter(self.id) for conf in log.configurations_from(log.commit)
        )

    @property
    def hears_leader(self) -> bool:
        """Whether a leader was active within the minimum election timeout.

        If so, candidates are ignored as disruptive (thesis 4.2.3, 9.6). A leader always counts as
        active, because CheckQuorum makes it step down once it has lost its quorum.
        """
        match self.role:
            case Leader():
                return not self.role.is_bootstrapping
            case Follower(leader_id=leader_id):
                is_recent = self.election_elapsed_ticks < self.config.election_ticks
                return leader_id is not None and is_recent
            case PreCandidate() | Candidate():
                return False
            case _:
                assert_never(self.role)

    @property
    def has_committed_in_term(self) -> bool:
        """Whether an entry of the current term is committed.

        Only then does a leader's commit index cover all that earlier leaders committed (thesis
        6.4).
        """
        return self.log.term_of(self.log.commit) == self.term

    # ---- transitions ------------------------------------------------------------------------

    def _restart_election_timer(self) -> None:
        shortest = self.config.election_ticks
        longest = shortest + self.config.election_jitter_ticks
        self.election_elapsed_ticks = 0
        self.election_timeout_ticks = self._rng.randrange(shortest, longest + 1)

    def become_follower(self, term: Term, leader_id: NodeId | None) -> None:
        """Become a follower in ``term``. ``leader_id`` is None if no leader is known yet."""
        self._leave_role()
        if term != self.term:
            self._enter_term(term, vote=None)
        self.role = Follower(leader_id)
        if leader_id is not None:
            self.may_be_needed = False
        self._restart_election_timer()
        self.contacts_may_have_changed()

    def become_pre_candidate(self) -> None:
        """Become a pre-candidate, leaving the term and vote unchanged."""
        assert self.may_campaign
        self._leave_role()
        self.role = PreCandidate({self.id: True})
        self._restart_election_timer()

    def become_candidate(self) -> None:
        """Increment the term and vote for this node."""
        assert self.may_campaign
        self._leave_role()
        self._enter_term(self.term + 1, vote=self.id)
        self.role = Candidate({self.id: True})
        self._restart_election_timer()

    def become_leader(self, *, is_bootstrapping: bool = False) -> Leader:
        """Become the leader of the current term, after winning it or at bootstrap."""
        assert is_bootstrapping or isinstance(self.role, Candidate)
        assert self.vote == self.id
        self._leave_role()
        log, conf = self.log, self.log.conf_state
        members = sorted({*conf.ids, self.id})  # this node may be departing
        progress = {member: self._new_progress(conf, member) for member in members}
        peers = tuple(member for member in progress if member != self.id)
        if is_bootstrapping:
            for member in peers:  # their logs are empty: send 1@1 immediately
                progress[member].become_probe(log.first_index)
        leader = Leader(progress, peers, is_bootstrapping, needs_flush=True)
        uncommitted = log.entries(log.commit + 1, log.last_index + 1)
        leader.uncommitted_bytes = sum(len(entry.data) for entry in uncommitted)
        self.role = leader
        progress[self.id].accepted(log.durable)
        if not is_bootstrapping:
            # Committing this no-op also commits the entries of earlier terms (paper 5.4.2 and 8).
            self.append_own(leader, EntryType.NOOP, b"")
        return leader

    def enter_quarantine(self, reason: Quarantine) -> None:
        """Permanently stop leading, following and voting, and drop what was about to be sent."""
        if self.quarantine is None:
            self.quarantine = reason
            self.become_follower(self.term, None)
            self.messages.clear()
            self.snapshots_needed.clear()
            self.durability.discard_waiting()

    def note_outdated_candidate(self) -> None:
        """Record that a candidate with an older log has requested this node's vote.

        Candidates ask only the voters of their own configuration, which may differ from this
        node's. They may therefore be unable to win without it (see `may_campaign`).
        """
        self.may_be_needed = True

    def cast_vote(self, candidate: NodeId) -> None:
        """Vote for ``candidate`` in the current term. The response must wait for the disk."""
        assert self.vote in (None, candidate), "a second vote in one term"
        self.vote = candidate
        self.election_elapsed_ticks = 0

    def follow(self, leader_id: NodeId) -> bool:
        """Accept ``leader_id`` as leader after an Append or Heartbeat of the current term.

        Return False if a different node is known to lead this term. That should be impossible, and
        ignoring the message is safe.
        """
        if self.leader_id == leader_id:
            self.election_elapsed_ticks = 0
            self.may_be_needed = False
            return True
        if self.leader_id is not None:
            self.dropped_messages += 1
            return False
        self.become_follower(self.term, leader_id)
        return True

    def commit_to(self, index: Index) -> None:
        """Advance a follower's commit index to what the leader reports."""
        self.log.commit_to(index)

    def advance_commit(self, leader: Leader) -> None:
        """Advance a leader's commit index to what a quorum has on disk, if of the current term.

        An entry from an earlier term is committed only together with one of the current term. Being
        stored on a majority is not enough for it (paper 5.4.2, fig. 8).
        """
        log, progress = self.log, leader.progress
        index = self.quorum.agreed_value(lambda voter: progress[voter].match)
        if index <= log.commit or log.term_of(index) != self.term:
            return
        committed = log.entries(log.commit + 1, index + 1)
        leader.uncommitted_bytes -= sum(len(entry.data) for entry in committed)
        leader.needs_flush = True
        log.commit_to(index)

    def configuration_may_have_changed(self) -> None:
        """Adopt the log's latest configuration after an append or truncation."""
        if self.log.conf_state is self._conf_state:
            return
        self._conf_state = self.log.conf_state
        self.quorum = Quorum.of(self._conf_state)
        if isinstance(self.role, Leader):
            self._track_members(self.role)
        self.contacts_may_have_changed()

    def contacts_may_have_changed(self) -> None:
        """Recompute ``contacts`` after the configuration or the departing members have changed."""
        conf = self._conf_state
        known = {member.id: member for member in (*self.contacts, *conf.members)}
        ids = {member.id for member in conf.members}
        if isinstance(self.role, Leader):
            ids.update(self.role.peers)
        contacts = tuple(known[i] for i in sorted(ids) if i in known and i != self.id)
        if contacts != self.contacts:
            self.contacts = contacts

    def append_own(self, leader: Leader, kind: EntryType, data: bytes) -> EntryId:
        """Append an entry of the current term to the leader's log."""
        entry = Entry(self.term, self.log.last_index + 1, kind, data)
        self.log.append((entry,))
        leader.uncommitted_bytes += len(data)
        leader.needs_flush = True
        self.configuration_may_have_changed()
        return entry.id

    def _enter_term(self, term: Term, vote: NodeId | None) -> None:
        assert term > self.term, "the term must increase"
        self.term = term
        self.vote = vote
        self.durability.discard_waiting()

    def _leave_role(self) -> None:
        """Drop the reads that only the current role could have confirmed."""
        match self.role:
            case Follower():
                self.reads_dropped += self.role.reads
            case Leader():
                # Followers drop their own reads when they learn of the next term.
                reads = self.role.reads
                for request in chain(*(each.requests for each in reads.in_flight), reads.waiting):
                    if request.requester is None:
                        self.reads_dropped.append(request.context)
            case PreCandidate() | Candidate():
                pass
            case _:
                assert_never(self.role)

    # ---- the leader's progress tracking -----------------------------------------------------

    def _new_progress(self, conf: ConfState, member: NodeId) -> Progress:
        return Progress(
            next=self.log.last_index + 1,
            inflights=Inflights(self.config.inflight_appends_max),
            session=dict(conf.sessions).get(member, 0),
            is_learner=not conf.has_voter(member),
        )

    def _track_members(self, leader: Leader) -> None:
        """Track the members of a new configuration, and mark the others as departing."""
        conf = self.log.conf_state
        sessions = dict(conf.sessions)
        for member in conf.ids:
            known = leader.progress.get(member)
            # A new session means that the member was removed and re-added, voiding its progress.
            is_rejoining = known is not None and known.session != sessions.get(member, 0)
            if known is None or (is_rejoining and member != self.id):
                leader.progress[member] = self._new_progress(conf, member)
                leader.needs_flush = True
            else:
                known.is_learner = not conf.has_voter(member)
                known.leaves_at = None
        for member, progress in leader.progress.items():
            if member not in conf.ids and progress.leaves_at is None:
                progress.leaves_at = self.log.config_index
        self.list_peers(leader)

    def list_peers(self, leader: Leader) -> None:
        """Rebuild the leader's peer list after ``progress`` gained or lost members."""
        leader.progress = dict(sorted(leader.progress.items()))
        leader.peers = tuple(member for member in leader.progress if member != self.id)
        leader.reads.quick = ()
        self.contacts_may_have_changed()

    # ---- outputs ----------------------------------------------------------------------------

    def send(self, message: Message) -> None:
        """Send ``message`` once the current term and vote are on disk, which is usually now."""
        if self.durability.has(self.term, self.vote):
            self.messages.append(message)
        else:
            self.durability.wait(message)

    def send_when_durable(self, message: Message, index: Index) -> None:
        """Send ``message`` once the term, the vote and the log up to ``index`` are on disk."""
        self.durability.wait(message, index)

    def accept(self, message: Append | InstallSnapshot, match: Index) -> None:
        """Acknowledge the leader's log up to ``match``, once it is on disk."""
        response = AppendResp(self.id, message.sender, self.term, message.session, match)
        self.send_when_durable(response, match)
