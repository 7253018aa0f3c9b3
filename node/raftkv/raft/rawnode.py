"""The consensus core as its host sees it: inputs as method calls, outputs as one `Ready`.

Owned and called by the node class (`raftkv.node.node`), by the simulation and by the tests, from
one thread. It has no clock, disk, socket or randomness of its own. The host's loop:

    1. Call inputs in any number and order: `tick`, `step`, `propose`, `read_index`, `persisted`,
       `applied`, ...
       `InstallSnapshot` is stepped by this node's own host, once the file is durable.
    2. Take `ready()` and
       a. send ``messages``, in any order; losing, doubling or delaying some is harmless;
       b. start the ``write``, if there is one. When it is durable: `persisted(write.number)`,
          and send ``write.messages``. Never before: they promise what the write makes true. If
          the write fails, the process must end. A write with a ``snapshot`` replaces log and
          state machine; what was handed out and is not applied yet is void.
       c. apply ``committed_entries`` in order, then call `applied`;
       d. serve each read of ``read_states`` once everything up to its index is applied; ask
          again, with a new context, for those in ``reads_dropped``;
       e. send a snapshot to each of ``snapshots_wanted``, and report `snapshot_sent` or
          `snapshot_failed`;
       f. propose what `learners_to_promote` lists, on a leader, now and then;
       g. `compact` the log, when it grows too long.
    3. Repeat when there is a new input; inputs need not wait for the write or for apply.

After a crash the host makes a new RawNode of what its disk holds.

Inside, every message passes one funnel (`RawNode.step`): is it plausible, what does its term mean,
then the handler in one of

    election       pre-vote and votes
    replication    appends, heartbeats and snapshots, both ends
    reading        read indexes, both ends
    membership     changes of the configuration

They are free functions that see the whole state (`raftkv.raft.state`) and change it by its methods.
Source: the shape is that of etcd-io/raft's ``rawnode.go``.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final, NamedTuple, assert_never

from raftkv.raft import election, membership, reading, replication
from raftkv.raft.configuration import ConfigChange
from raftkv.raft.durability import Write
from raftkv.raft.errors import BootstrapRefused, DropReason, ProposalDropped
from raftkv.raft.invariants import Observation, check_basic, check_delta, observe
from raftkv.raft.log import RaftLog
from raftkv.raft.messages import (
    Append,
    AppendResp,
    ConfState,
    Entry,
    EntryId,
    EntryType,
    HardState,
    Heartbeat,
    HeartbeatResp,
    Index,
    Input,
    InstallSnapshot,
    Member,
    Message,
    NodeId,
    PreVote,
    PreVoteResp,
    ReadIndex,
    ReadIndexResp,
    SnapshotBase,
    Term,
    TimeoutNow,
    Vote,
    VoteResp,
    encode_conf_state,
    is_plausible,
)
from raftkv.raft.progress import Progress, ProgressState, SnapshotWanted
from raftkv.raft.roles import (
    Candidate,
    Follower,
    Leader,
    PreCandidate,
    ReadState,
    Role,
    SoftState,
    Transfer,
)
from raftkv.raft.state import Config, RaftState, Rng

# The first entry of every cluster: the configuration it was founded with.
FOUNDING_ENTRY: Final = EntryId(term=1, index=1)

_NO_PROGRESS: Mapping[NodeId, Progress] = MappingProxyType({})


@dataclass(slots=True)
class Ready:
    """Everything the host has to do now; taking it takes it out of the core."""

    soft_state: SoftState | None = None  # when changed since the last Ready
    messages: list[Message] = field(default_factory=list)  # may be sent now
    write: Write | None = None  # to be started now; None also while one is in flight
    # To be applied in order.
    committed_entries: list[Entry] = field(default_factory=list)
    read_states: list[ReadState] = field(default_factory=list)
    reads_dropped: list[int] = field(default_factory=list)  # contexts never to be answered
    conf_state: ConfState | None = None  # when the configuration in force changed
    # Whom to stay connected to, when that changed: the other members, and those just removed.
    contacts: tuple[Member, ...] | None = None
    snapshots_wanted: list[SnapshotWanted] = field(default_factory=list)  # each said once


class Positions(NamedTuple):
    """How far the log of this node is."""

    is_leader: bool
    last_index: Index
    handed_out_index: Index  # durable up to here, or will be by the write in flight
    commit_index: Index


class RawNode(RaftState):
    """One node's consensus core; see the module docstring for the host's duties."""

    def __init__(
        self,
        config: Config,
        *,
        hard_state: HardState,
        base: EntryId,
        base_conf: ConfState,
        entries: Sequence[Entry],
        applied: Index,
        rng: Rng,
        base_config_index: Index | None = None,
    ) -> None:
        """Start from what the disk holds.

        Args:
            config: The settings.
            hard_state: The newest that is durable; all zero for a new node.
            base: The last entry that the log dropped; EntryId(0, 0) if it is complete.
            base_conf: The configuration in force at ``base``.
            entries: The log after ``base``, without gap, all durable.
            applied: How far the state machine is; entries up to it are not handed out again.
            rng: For election timeouts.
            base_config_index: The index of the entry that held ``base_conf``; None: as ``base``.
        """
        if hard_state.term < base.term:
            # Killed between the snapshot and the hard state of one write. No vote of that term
            # was sent, as it was never durable.
            hard_state = HardState(base.term, None, hard_state.commit)
        log = RaftLog(base, base_conf, entries, hard_state.commit, applied, base_config_index)
        super().__init__(config, hard_state, log, rng)
        if self._was_founding():
            self._found()
        # What the host was told last; a new node is expected to be a follower.
        self._told_soft_state = SoftState(Role.FOLLOWER, None, hard_state.term)
        self._told_conf_state = log.conf_state
        self._told_contacts: tuple[Member, ...] = self.contacts
        self._observation: Observation | None = None
        self._check()

    # ---- time -------------------------------------------------------------------------------

    def tick(self) -> None:
        """One tick interval passed."""
        match self.role:
            case Leader():
                self._tick_leader(self.role)
            case Follower():
                reading.tick(self, self.role)
                self._tick_election()
            case PreCandidate() | Candidate():
                self._tick_election()
            case _:
                assert_never(self.role)
        self._check()

    def _tick_election(self) -> None:
        self.election_elapsed_ticks += 1
        if self.election_elapsed_ticks < self.election_timeout_ticks:
            return
        if self.may_campaign:
            election.campaign(self)
        else:
            self.become_follower(self.term, None)

    def _tick_leader(self, leader: Leader) -> None:
        for peer in leader.peers:
            progress = leader.progress[peer]
            progress.silent_ticks += 1
            if progress.tick_snapshot(self.config.election_ticks):
                leader.has_news = True
        membership.tick_leaving(self, leader)
        if not leader.is_founding and not self._hears_quorum(leader):
            # Check-quorum (thesis 6.2): a leader cut off must not keep clients waiting, nor
            # keep those who hear it from electing another.
            self.become_follower(self.term, None)
            return
        if leader.transfer is not None:
            leader.transfer.elapsed_ticks += 1
            if leader.transfer.elapsed_ticks >= self.config.election_ticks:
                leader.transfer = None
                membership.leave_joint(self, leader)
        leader.heartbeat_elapsed_ticks += 1
        if leader.heartbeat_elapsed_ticks >= self.config.heartbeat_ticks:
            leader.heartbeat_elapsed_ticks = 0
            leader.is_heartbeat_due = True
            for peer in leader.peers:
                if leader.progress[peer].heartbeat_interval_passed():
                    leader.has_news = True
        if leader.reads.under_way:
            leader.is_heartbeat_due = True  # whoever was asked may be gone: ask all

    def _hears_quorum(self, leader: Leader) -> bool:
        ticks_max = self.config.election_ticks
        return self.quorum.is_reached(
            lambda voter: voter == self.id or leader.progress[voter].silent_ticks < ticks_max
        )

    # ---- messages ---------------------------------------------------------------------------

    def step(self, message: Input) -> None:
        """Take a message from a peer. What cannot be right is dropped and counted.

        An `InstallSnapshot` must only come from this node's own host, never off the wire.
        """
        if not is_plausible(message, self.id):
            self.dropped_messages += 1
        elif self.log.is_empty and isinstance(message, PreVote | Vote):
            pass  # of no cluster yet: a vote of a node without memory could be its second one
        elif message.term == self.term or self._compare_terms(message):
            commit = self.log.commit
            self._dispatch(message)
            self._after_commit(commit)
        self._check()

    def _dispatch(self, message: Input) -> None:  # noqa: C901 - one case for each kind
        match message:
            case Append():
                replication.on_append(self, message)
            case AppendResp():
                replication.on_append_resp(self, message)
            case Heartbeat():
                replication.on_heartbeat(self, message)
            case HeartbeatResp():
                replication.on_heartbeat_resp(self, message)
            case ReadIndex():
                reading.on_read_index(self, message)
            case ReadIndexResp():
                reading.on_read_index_resp(self, message)
            case Vote():
                election.on_vote(self, message)
            case VoteResp():
                election.on_vote_resp(self, message)
            case PreVote():
                election.on_pre_vote(self, message)
            case PreVoteResp():
                election.on_pre_vote_resp(self, message)
            case TimeoutNow():
                election.on_timeout_now(self, message)
            case InstallSnapshot():
                replication.on_install_snapshot(self, message)
            case _:
                assert_never(message)

    def _compare_terms(self, message: Input) -> bool:
        """Bring both ends to one term (paper 5.1). Returns whether to handle the message."""
        if message.term < self.term:
            self._answer_outdated(message)
            return False
        match message:
            case PreVote() | PreVoteResp(granted=True):
                pass  # speaks of a term that nobody has entered yet
            case Vote(transfer=False) if self.hears_leader:
                return False  # thesis 4.2.3: do not even take over the term
            case Append() | Heartbeat() | InstallSnapshot():
                self.become_follower(message.term, message.sender)
            case _:
                self.become_follower(message.term, None)
        return True

    def _answer_outdated(self, message: Input) -> None:
        """Tell a peer that its term is over; without it a node with a higher term stays stuck.

        Such a node ignores its leader's lower term, and its pre-votes are ignored by those who
        hear that leader. The answer deposes the leader, and the next one includes the node.
        """
        peer = message.sender
        match message:
            case Append(session=session, prev_index=prev):
                self.send(AppendResp(self.id, peer, self.term, session, 0, prev))
            case InstallSnapshot(session=session, last=last):
                self.send(AppendResp(self.id, peer, self.term, session, 0, last.index))
            case Heartbeat(session=session, round=number):
                self.send(HeartbeatResp(self.id, peer, self.term, session, number))
            case PreVote():
                self.send(PreVoteResp(self.id, peer, self.term, granted=False))
            case Vote():
                self.send(VoteResp(self.id, peer, self.term, granted=False))
            case ReadIndex(context=context):
                self.send(ReadIndexResp(self.id, peer, self.term, context, None))
            case _:
                pass  # an answer to, or an order from, a term that is over

    def _after_commit(self, before: Index) -> None:
        """Do what waited for a commit, if this leader just made one."""
        leader = self.role
        if self.log.commit == before or not isinstance(leader, Leader):
            return
        if leader.is_founding:
            # Founded: from here on a cluster like any other. The campaign counts as a transfer
            # because all others have just heard from this leader.
            self.become_follower(self.term, None)
            election.campaign(self, transfer=True)
        elif self.log.conf_state.is_joint:
            membership.leave_joint(self, leader)

    # ---- what the host asks for -------------------------------------------------------------

    def propose(self, data: bytes) -> EntryId:
        """Append ``data`` to the log, and return the name of its entry.

        It is committed if and only if an entry of this name is among the committed ones; if
        another term's entry comes to be committed at its index, it never will be.

        Raises:
            ProposalDropped: Nothing was appended; ``reason`` says why.
        """
        leader = self.role
        if not isinstance(leader, Leader):
            raise ProposalDropped(DropReason.NOT_LEADER)
        if leader.is_founding:
            raise ProposalDropped(DropReason.FOUNDING)
        if leader.transfer is not None or not self.is_voter:
            raise ProposalDropped(DropReason.TRANSFERRING)
        held = leader.uncommitted_bytes
        if held and held + len(data) > self.config.uncommitted_bytes_max:
            raise ProposalDropped(DropReason.OVERLOADED)
        entry_id = self.append_own(leader, EntryType.NORMAL, data)
        self._check()
        return entry_id

    def propose_config(self, change: ConfigChange) -> EntryId:
        """Append the configuration after ``change``, and return the name of its entry.

        It is in force at once, and may still be lost with its entry, as with `propose`.

        Raises:
            ConfigChangeRefused: Nothing was changed; the reason and a sentence say why.
        """
        entry_id = membership.propose(self, change)
        self._check()
        return entry_id

    def learners_to_promote(self) -> list[NodeId]:
        """Learners added with ``promote_when_caught_up`` that `propose_config` would promote now.

        Empty but on a leader. One at a time: the next is listed when the first is committed.
        """
        return membership.learners_to_promote(self)

    def read_index(self, context: int) -> None:
        """Ask from which index on a read that arrived before this call is linearizable.

        The answer is a ReadState in some later Ready, or ``context`` in ``reads_dropped``; on a
        follower neither may come for an election timeout. ``context`` must never be used twice
        in the cluster, also not to retry: an old answer must not pass for a new one.

        Raises:
            ReadDropped: No leader is known.
        """
        reading.read_index(self, context)
        self._check()

    def bootstrap(self, conf: ConfState) -> None:
        """Found a cluster (see the package docstring). Once per cluster, on one node.

        ``conf`` is simple, lists this node as voter and gives every voter the session 1.

        Raises:
            BootstrapRefused: The node is not empty, or ``conf`` is not as it must be.
        """
        if not self.log.is_empty or self.term != 0:
            raise BootstrapRefused("the node is not empty")
        if self.id not in conf.voters or conf.voters_outgoing:
            raise BootstrapRefused("the configuration is joint or does not list this node as voter")
        if any(dict(conf.sessions).get(voter) != FOUNDING_ENTRY.index for voter in conf.voters):
            raise BootstrapRefused("a voter's session is not that of the founding entry")
        self.term = FOUNDING_ENTRY.term
        self.vote = self.id
        term, index = FOUNDING_ENTRY.term, FOUNDING_ENTRY.index
        self.log.append([Entry(term, index, EntryType.CONFIG, encode_conf_state(conf))])
        self.configuration_may_have_changed()
        self._found()
        self._check()

    def _found(self) -> None:
        """Lead term 1 until 1@1 is committed: at once, if it is durable and this voter alone."""
        leader = self.become_leader(is_founding=True)
        self.advance_commit(leader)
        self._after_commit(0)

    def _was_founding(self) -> bool:
        """Whether this node was killed while founding: nothing but 1@1 was ever sent by it."""
        log = self.log
        return (
            log.last_id == FOUNDING_ENTRY
            and log.commit == 0
            and (self.term, self.vote) == (FOUNDING_ENTRY.term, self.id)
        )

    def transfer_leader(self, target: NodeId) -> None:
        """Hand leadership to ``target``, another voter, once it holds the whole log (thesis 3.10).

        Only to be called on the leader. Proposals are dropped until the transfer is done or, after
        an election timeout, given up. Ignored while founding, as that leadership ends by itself.
        """
        leader = self.role
        assert isinstance(leader, Leader), "only a leader transfers leadership"
        assert target != self.id, "leadership is transferred to another node"
        assert any(target in half for half in self.quorum.halves), "only a voter can lead"
        if leader.is_founding or (leader.transfer and leader.transfer.target == target):
            return
        leader.transfer = Transfer(target)
        replication.continue_transfer(self, leader)
        self._check()

    def campaign(self) -> None:
        """Campaign now, as if the election timeout had passed. Ignored by who cannot or leads."""
        if self.may_campaign and not isinstance(self.role, Leader):
            election.campaign(self)
            self._check()

    # ---- what the host has done -------------------------------------------------------------

    def persisted(self, write_number: int) -> None:
        """The write of this number is durable. The caller now sends that write's messages."""
        self.durability.done(write_number, self.log)
        leader = self.role
        # Only now a leader counts itself (thesis 10.2.1).
        if isinstance(leader, Leader) and leader.progress[self.id].accepted(self.log.durable):
            commit = self.log.commit
            self.advance_commit(leader)
            self._after_commit(commit)
        self._check()

    def applied(self, index: Index) -> None:
        """The state machine is at ``index``, which was handed out."""
        self.log.applied_to(index)
        self._check()

    def compact(self, index: Index) -> None:
        """Drop the entries up to ``index`` from memory, as far as they are applied and durable.

        A peer that needs one of them gets a snapshot instead, so the host should keep some for
        those that are a little behind; and, while a snapshot is on its way to a peer, those after
        it, or the peer will need another.
        """
        log = self.log
        index = min(index, log.applied, log.durable)
        if index > log.base.index:  # never so while a snapshot is being installed
            log.compact(index)
        self._check()

    def trim(self, bytes_max: int) -> None:
        """`compact` as far as the log takes more than ``bytes_max`` of memory."""
        self.compact(self.log.trim(bytes_max))

    def snapshot_sent(self, peer: NodeId, index: Index) -> None:
        """``peer``'s host has a snapshot up to ``index``, verified and durable.

        Its core will answer; if nothing comes for an election timeout, it is asked.
        """
        replication.snapshot_sent(self, peer, index)
        self._check()

    def snapshot_failed(self, peer: NodeId) -> None:
        """The snapshot for ``peer`` did not arrive. It is wanted again, if it still is needed."""
        replication.snapshot_failed(self, peer)
        self._check()

    # ---- outputs ----------------------------------------------------------------------------

    def has_ready(self) -> bool:
        """Whether `ready` would hold anything."""
        log, role = self.log, self.role
        return bool(
            self.messages
            or self.read_states
            or self.reads_dropped
            or log.has_applicable
            or self.durability.can_begin(self.term, self.vote, log)
            or self.durability.can_release(self.term, self.vote, log.durable)
            or log.conf_state is not self._told_conf_state
            or self.contacts is not self._told_contacts
            or self._is_role_news()
            or (
                isinstance(role, Leader)
                and (
                    role.is_heartbeat_due
                    or role.has_news
                    or (role.reads.waiting and self.has_committed_in_term)
                )
            )
        )

    def ready(self) -> Ready:
        """Take out the work. Called again without a new input, it is empty."""
        log, durability = self.log, self.durability
        if isinstance(self.role, Leader):
            replication.flush(self, self.role)
        ready = Ready(
            messages=self.messages,
            read_states=self.read_states,
            reads_dropped=self.reads_dropped,
            committed_entries=list(log.take_applicable(self.config.apply_bytes_max)),
        )
        self.messages, self.read_states, self.reads_dropped = [], [], []
        ready.snapshots_wanted, self.snapshots_wanted = self.snapshots_wanted, []
        # What is true on disk already does not wait for the next write.
        ready.messages += durability.release(self.term, self.vote, log.durable)
        if durability.can_begin(self.term, self.vote, log):
            ready.write = durability.begin(self.hard_state, log)
        if self._is_role_news():
            soft_state = SoftState(self.role.kind, self.leader_id, self.term)
            ready.soft_state = self._told_soft_state = soft_state
        if log.conf_state is not self._told_conf_state:
            ready.conf_state = self._told_conf_state = log.conf_state
        if self.contacts is not self._told_contacts:
            ready.contacts = self._told_contacts = self.contacts
        self._check()
        return ready

    def _is_role_news(self) -> bool:
        """Whether the soft state is another than the one that was told last."""
        told = self._told_soft_state
        return (
            self.term != told.term
            or self.role.kind is not told.role
            or self.leader_id != told.leader_id
        )

    def _check(self) -> None:
        if not self.config.check_invariants:
            return
        now = observe(self)
        check_basic(self)
        if self._observation is not None:
            check_delta(self._observation, now)
        self._observation = now

    # ---- what it is, for the host -----------------------------------------------------------

    def positions(self) -> Positions:
        """How far the log is, for measuring; cheap, to be called every turn."""
        log = self.log
        return Positions(isinstance(self.role, Leader), log.last_index, log.handed_out, log.commit)

    @property
    def is_founding(self) -> bool:
        """Whether this node leads term 1 until the first configuration is committed."""
        return isinstance(self.role, Leader) and self.role.is_founding

    @property
    def commit_index(self) -> Index:
        """The highest index known to be committed."""
        return self.log.commit

    @property
    def applied_index(self) -> Index:
        """What the host reported last as applied."""
        return self.log.applied

    @property
    def durable_index(self) -> Index:
        """The log is on this node's disk up to here."""
        return self.log.durable

    @property
    def first_index(self) -> Index:
        """The lowest index in the log; ``last_index + 1`` if there is none."""
        return self.log.first_index

    @property
    def last_index(self) -> Index:
        """The highest index in the log, 0 if nothing was ever appended."""
        return self.log.last_index

    @property
    def last_term(self) -> Term:
        """The term of the entry at ``last_index``."""
        return self.log.last_term

    @property
    def installing(self) -> EntryId | None:
        """The last entry of the snapshot that replaces the log, until it is durable; else None."""
        return self.log.base if self.log.is_installing else None

    @property
    def conf_state(self) -> ConfState:
        """The configuration in force: the newest in the log, committed or not."""
        return self.log.conf_state

    @property
    def config_index(self) -> Index:
        """The index of the entry that holds ``conf_state``."""
        return self.log.config_index

    @property
    def is_removed(self) -> bool:
        """Whether this node was a member, and a committed configuration says that it left."""
        return membership.is_removed(self)

    @property
    def is_learner(self) -> bool:
        """Whether ``conf_state`` lists this node as learner only."""
        return self.id in self.conf_state.learners and not self.is_voter

    @property
    def transferee(self) -> NodeId | None:
        """Who leadership is being handed to."""
        role = self.role
        return role.transfer.target if isinstance(role, Leader) and role.transfer else None

    @property
    def progress(self) -> Mapping[NodeId, Progress]:
        """On a leader each member's progress, its own included; empty elsewhere. Read only."""
        role = self.role
        return MappingProxyType(role.progress) if isinstance(role, Leader) else _NO_PROGRESS

    def install_message(self, peer: NodeId, snapshot: SnapshotBase) -> InstallSnapshot | None:
        """What to tell the core of ``peer`` along with the file; None: not this node's business."""
        role = self.role
        if not isinstance(role, Leader) or peer not in role.progress:
            return None
        return InstallSnapshot(
            self.id,
            peer,
            self.term,
            role.progress[peer].session,
            snapshot.last,
            snapshot.config_index,
            snapshot.conf,
        )

    def expects_nothing_of(self, peer: NodeId, match: Index) -> bool:
        """Whether it would change nothing that is to be done if ``peer`` held the log to ``match``.

        So on a leader that has sent ``peer`` all it has, when the entries are committed already, or
        still lack a voter: the answer is to be stepped, but may come with whatever is next.
        """
        role, log = self.role, self.log
        if not isinstance(role, Leader) or role.transfer is not None:
            return False
        progress = role.progress.get(peer)
        return (
            progress is not None
            and progress.state is ProgressState.REPLICATE
            and progress.next > log.last_index
            and progress.commit_sent >= log.commit
            and progress.leaves_at is None
            and progress.is_heard(self.config.election_ticks)
            and not self._commits_with(role, peer, match)
        )

    def expects_nothing_of_disk(self) -> bool:
        """Whether the end of the write under way would change nothing that is to be done.

        So on a leader that waits for others to hold what it writes.
        """
        role, log = self.role, self.log
        return (
            isinstance(role, Leader)
            and log.handed_out == log.last_index
            and log.applying == log.commit
            and self.durability.is_silent
            and not self._commits_with(role, self.id, log.last_index)
        )

    def _commits_with(self, leader: Leader, voter: NodeId, match: Index) -> bool:
        """Whether more is committed once ``voter`` holds the log up to ``match``."""
        log, progress = self.log, leader.progress
        return log.commit < log.last_index and log.commit < self.quorum.agreed_value(
            lambda each: match if each == voter else progress[each].match
        )

    def term_of(self, index: Index) -> Term | None:
        """The term of the entry at ``index``; None if it is compacted or not there (yet)."""
        return self.log.term_of(index)
