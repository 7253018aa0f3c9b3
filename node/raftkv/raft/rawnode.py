"""The API of the consensus core: inputs are method calls, and outputs arrive as one `Ready`.

The host (`raftkv.node.node`, the demo or a test) calls it from one thread, in this loop:

    1. Call any inputs, in any order: `tick`, `step`, `propose`, `read_index`, `persisted`,
       `applied` and so on. The host steps `InstallSnapshot` itself, once the file is durable.
    2. Take `ready()`, and
       a. send ``messages`` in any order. Loss, duplication and delay are harmless.
       b. start the ``write``, if any. Once it is durable, call `persisted(write.number)` and send
          ``write.messages``. Never send them earlier: they promise that the write is on disk. If
          the write fails, the process must exit. A write with a ``snapshot`` replaces the log and
          the state machine, and voids entries that were handed out but not yet applied.
       c. apply ``committed_entries`` in order, then call `applied`.
       d. serve each of ``read_states`` once its index is applied, and retry each of
          ``reads_dropped`` with a new context.
       e. send a snapshot for each of ``snapshots_needed``, then call `snapshot_sent` or
          `snapshot_failed`.
       f. on a leader, periodically propose the promotion of `learners_to_promote`.
       g. `compact` the log when it grows too long.
       h. record ``quarantine`` on the disk, and call `enter_quarantine` after every later start.
    3. Repeat on the next input. Inputs need not wait for the write or for entries to be applied.

After a crash, the host builds a new RawNode from its disk.

Every message passes through `RawNode.step`, which validates it, compares terms, and dispatches to:

    election       pre-votes and votes
    replication    appends, heartbeats and snapshots
    reading        read indexes
    membership     configuration changes

These modules are free functions that read the state (`raftkv.raft.state`) and call its methods.
Source: the structure follows ``rawnode.go`` in etcd-io/raft.
"""

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Final, assert_never

import msgspec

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
from raftkv.raft.progress import Progress, SnapshotNeeded
from raftkv.raft.roles import (
    Candidate,
    Follower,
    Leader,
    PreCandidate,
    Quarantine,
    ReadState,
    Role,
    SoftState,
    Transfer,
)
from raftkv.raft.state import Config, RaftState, Rng

# The first entry of every cluster, which holds its initial configuration.
BOOTSTRAP_ENTRY: Final = EntryId(term=1, index=1)

_NO_PROGRESS: Mapping[NodeId, Progress] = MappingProxyType({})


class Ready(msgspec.Struct):
    """The work that the host must do now. The core issues each item only once."""

    soft_state: SoftState | None = None  # set if it changed since the last Ready
    messages: list[Message] = []  # may be sent now
    write: Write | None = None  # to be started now; always None while a write is in flight
    # To be applied in order.
    committed_entries: list[Entry] = []
    read_states: list[ReadState] = []
    reads_dropped: list[int] = []  # contexts that will never be confirmed
    conf_state: ConfState | None = None  # set if the current configuration changed
    # The peers to stay connected to, if they changed: the other members and those just removed.
    contacts: tuple[Member, ...] | None = None
    snapshots_needed: list[SnapshotNeeded] = []
    quarantine: Quarantine | None = None  # set if the node has entered it since the last Ready


class Positions(msgspec.Struct, frozen=True):
    """The current indexes of this node's log."""

    is_leader: bool
    last_index: Index
    handed_out_index: Index  # durable up to here once the write in flight completes
    commit_index: Index


class RawNode(RaftState):
    """One node's consensus core. The module docstring lists the host's duties."""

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
        """Initialize the node from the state recovered from disk.

        Args:
            config: Fixed settings.
            hard_state: The latest durable hard state; all zero for a new node.
            base: The last compacted entry; EntryId(0, 0) if the log is complete.
            base_conf: The configuration in effect at ``base``.
            entries: The durable entries after ``base``, without gaps.
            applied: The state machine's applied index. Entries up to it are not handed out again.
            rng: The source of election timeouts.
            base_config_index: The index of the entry that held ``base_conf``; default ``base``.
        """
        if hard_state.term < base.term:
            # The node crashed between the snapshot and the hard state of one write. It sent no vote
            # in that term, because the term was never durable.
            hard_state = HardState(base.term, None, hard_state.commit)
        log = RaftLog(base, base_conf, entries, hard_state.commit, applied, base_config_index)
        super().__init__(config, hard_state, log, rng)
        if self._was_bootstrapping():
            self._lead_first_term()
        # The values last reported to the host, which assumes that a new node is a follower.
        self._prev_soft_state = SoftState(Role.FOLLOWER, None, hard_state.term)
        self._prev_conf_state = log.conf_state
        self._prev_contacts: tuple[Member, ...] = self.contacts
        self._prev_quarantine: Quarantine | None = None
        self._observation: Observation | None = None
        self._check()

    # ---- time -------------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the logical clock by one tick."""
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

    def idle_ticks(self) -> int:
        """Return how many ticks the host may deliver together, before any other input.

        None of them but the last sends a message, and none changes the role. It is 0 unless the log
        is fully applied and replicated, and there is a leader.
        """
        role, log, config = self.role, self.log, self.config
        if log.applied < log.last_index:
            return 0
        if isinstance(role, Follower) and role.leader_id is not None and not role.reads:
            # One more than a heartbeat interval, so that the next heartbeat comes first.
            ticks, silent_ticks = config.heartbeat_ticks + 1, self.election_elapsed_ticks
        elif isinstance(role, Leader) and role.transfer is None and not role.reads.in_flight:
            ticks, silent_ticks = config.heartbeat_ticks - role.heartbeat_elapsed_ticks, 0
            for peer in role.peers:
                progress = role.progress[peer]
                if progress.match < log.last_index or progress.leaves_at is not None:
                    return 0
                silent_ticks = max(silent_ticks, progress.silent_ticks)
        else:
            return 0
        return max(0, min(ticks, config.election_ticks - 1 - silent_ticks))

    def _tick_election(self) -> None:
        self.election_elapsed_ticks += 1
        if self.election_elapsed_ticks < self.election_timeout_ticks * (1 + 3 * self.is_reluctant):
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
                leader.needs_flush = True
        membership.tick_leaving(self, leader)
        if not leader.is_bootstrapping and not self._hears_quorum(leader):
            # CheckQuorum (thesis 6.2): a partitioned leader must not keep clients waiting, or keep
            # the followers that still hear it from electing another.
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
                    leader.needs_flush = True
        if leader.reads.in_flight:
            leader.is_heartbeat_due = True  # the contacted peers may be down: try all of them

    def _hears_quorum(self, leader: Leader) -> bool:
        ticks_max = self.config.election_ticks
        return self.quorum.is_reached(
            lambda voter: voter == self.id or leader.progress[voter].silent_ticks < ticks_max
        )

    # ---- messages ---------------------------------------------------------------------------

    def step(self, message: Input) -> None:
        """Process a message from a peer. Invalid messages are dropped and counted.

        An `InstallSnapshot` must come from the local host, never from the network.
        """
        if not is_plausible(message, self.id):
            self.dropped_messages += 1
        elif self.quarantine is not None:
            pass
        elif isinstance(message, PreVote | Vote) and self.log.is_empty:
            pass  # an empty node may have lost its disk, so a vote could be its second in this term
        elif message.term == self.term or self._compare_terms(message):
            commit = self.log.commit
            self._dispatch(message)
            self._after_commit(commit)
        self._check()

    def _dispatch(self, message: Input) -> None:  # noqa: C901 - one case per message type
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
        """Handle a message from another term (paper 5.1), and return whether to dispatch it."""
        if message.term < self.term:
            self._reply_to_stale(message)
            return False
        match message:
            case PreVote() | PreVoteResp(granted=True):
                pass  # refers to a term that no node has entered yet
            case Vote(transfer=False) if self.hears_leader:
                return False  # thesis 4.2.3: do not even adopt the term
            case Append() | Heartbeat() | InstallSnapshot():
                self.become_follower(message.term, message.sender)
            case _:
                self.become_follower(message.term, None)
        return True

    def _reply_to_stale(self, message: Input) -> None:
        """Send the current term to a peer whose term is stale.

        Without this, a node with a higher term would be stuck: it ignores the leader's lower term,
        and the leader's followers ignore its pre-votes. The response makes the leader step down,
        and the next election includes this node.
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
                pass  # a stale response or TimeoutNow needs no reply

    def _after_commit(self, before: Index) -> None:
        """On a leader, finish a bootstrap or joint change if the commit index has just advanced."""
        leader = self.role
        if self.log.commit == before or not isinstance(leader, Leader):
            return
        if leader.is_bootstrapping:
            # Bootstrap is complete, so hold a normal election. It is marked as a transfer because
            # the other nodes have just heard from this leader and would ignore it otherwise.
            self.become_follower(self.term, None)
            election.campaign(self, transfer=True)
        elif self.log.conf_state.is_joint:
            membership.leave_joint(self, leader)

    # ---- requests from the host -------------------------------------------------------------

    def propose(self, data: bytes) -> EntryId:
        """Append ``data`` to the log and return the id of its entry.

        The proposal succeeds if and only if an entry with this id is committed. It has failed
        permanently once an entry of another term is committed at its index.

        Raises:
            ProposalDropped: Nothing was appended; ``reason`` says why.
        """
        leader = self.role
        if not isinstance(leader, Leader):
            raise ProposalDropped(DropReason.NOT_LEADER)
        if leader.is_bootstrapping:
            raise ProposalDropped(DropReason.BOOTSTRAPPING)
        if leader.transfer is not None or not self.is_voter:
            raise ProposalDropped(DropReason.TRANSFERRING)
        held = leader.uncommitted_bytes
        if held and held + len(data) > self.config.uncommitted_bytes_max:
            raise ProposalDropped(DropReason.OVERLOADED)
        entry_id = self.append_own(leader, EntryType.NORMAL, data)
        self._check()
        return entry_id

    def propose_config(self, change: ConfigChange) -> EntryId:
        """Append the configuration that results from ``change`` and return the id of its entry.

        It takes effect immediately but, as with `propose`, the entry may still be overwritten.

        Raises:
            ConfigChangeRefused: Nothing was changed; ``reason`` and ``detail`` say why.
        """
        entry_id = membership.propose(self, change)
        self._check()
        return entry_id

    def learners_to_promote(self) -> list[NodeId]:
        """Return the ``promote_when_caught_up`` learners that `propose_config` would accept now.

        The list is empty on a non-leader, and while another change is uncommitted.
        """
        return membership.learners_to_promote(self)

    def has_caught_up(self, peer: NodeId) -> bool:
        """Return whether this node leads, and ``peer`` is near enough to its log's end to vote."""
        role = self.role
        return isinstance(role, Leader) and peer in membership.member_health(self, role).caught_up

    def read_index(self, context: int) -> None:
        """Request the index at which a read that arrived before this call is linearizable.

        A later Ready has either a ReadState or ``context`` in ``reads_dropped``. A follower repeats
        its request until the leader responds or changes. ``context`` must be unique in the cluster,
        even across retries, so that an old response cannot be mistaken for a new one.

        Raises:
            ReadDropped: No leader is known.
        """
        reading.read_index(self, context)
        self._check()

    def bootstrap(self, conf: ConfState) -> None:
        """Start a new cluster (see the package docstring). Call this once, on one node only.

        ``conf`` must not be joint, must list this node as a voter, and must give every voter
        session 1.

        Raises:
            BootstrapRefused: The node is not empty, or ``conf`` is invalid.
        """
        if not self.log.is_empty or self.term != 0:
            raise BootstrapRefused("the node is not empty")
        if self.id not in conf.voters or conf.voters_outgoing:
            raise BootstrapRefused("the configuration is joint or does not list this node as voter")
        if any(dict(conf.sessions).get(voter) != BOOTSTRAP_ENTRY.index for voter in conf.voters):
            raise BootstrapRefused("a voter's session is not the index of the first entry")
        self.term = BOOTSTRAP_ENTRY.term
        self.vote = self.id
        term, index = BOOTSTRAP_ENTRY.term, BOOTSTRAP_ENTRY.index
        self.log.append([Entry(term, index, EntryType.CONFIG, encode_conf_state(conf))])
        self.configuration_may_have_changed()
        self._lead_first_term()
        self._check()

    def _lead_first_term(self) -> None:
        """Lead term 1 until 1@1 is committed. A sole voter needs only its own disk."""
        leader = self.become_leader(is_bootstrapping=True)
        self.advance_commit(leader)
        self._after_commit(0)

    def _was_bootstrapping(self) -> bool:
        """Return whether this node crashed during bootstrap, having sent nothing but 1@1."""
        log = self.log
        return (
            log.last_id == BOOTSTRAP_ENTRY
            and log.commit == 0
            and (self.term, self.vote) == (BOOTSTRAP_ENTRY.term, self.id)
        )

    def transfer_leader(self, target: NodeId) -> None:
        """Transfer leadership to the voter ``target`` once it has the whole log (thesis 3.10).

        Call this only on the leader. Proposals are dropped until the transfer completes, or is
        aborted after an election timeout. It is ignored during bootstrap, when the leader steps
        down anyway.
        """
        leader = self.role
        assert isinstance(leader, Leader), "only a leader transfers leadership"
        assert target != self.id, "the target must be another node"
        assert any(target in half for half in self.quorum.halves), "only a voter can lead"
        if leader.is_bootstrapping or (leader.transfer and leader.transfer.target == target):
            return
        leader.transfer = Transfer(target)
        replication.continue_transfer(self, leader)
        self._check()

    def resign(self) -> None:
        """Stop leading without a transfer, so that the others elect a leader."""
        assert isinstance(self.role, Leader), "only a leader resigns"
        self.become_follower(self.term, None)
        self._check()

    def campaign(self) -> None:
        """Campaign as if the election timeout had expired, unless leading or ineligible."""
        if self.may_campaign and not isinstance(self.role, Leader):
            election.campaign(self)
            self._check()

    # ---- completions from the host ----------------------------------------------------------

    def persisted(self, write_number: int) -> None:
        """Record that this write is durable. The caller then sends the write's messages."""
        self.durability.done(write_number, self.log)
        leader = self.role
        # Only now does the leader count its own copy (thesis 10.2.1).
        if isinstance(leader, Leader) and leader.progress[self.id].accepted(self.log.durable):
            commit = self.log.commit
            self.advance_commit(leader)
            self._after_commit(commit)
        self._check()

    def applied(self, index: Index) -> None:
        """Record that the state machine has applied the entries up to ``index``."""
        self.log.applied_to(index)
        self._check()

    def compact(self, index: Index) -> None:
        """Drop the entries up to ``index`` from memory, as far as they are applied and durable.

        A peer that needs a dropped entry gets a snapshot instead. The host should therefore keep
        some entries for slightly lagging peers, and all entries after a snapshot that is being
        transferred, or its receiver will need another.
        """
        log = self.log
        index = min(index, log.applied, log.durable)
        if index > log.base.index:  # never true while a snapshot is being installed
            log.compact(index)
        self._check()

    def trim(self, bytes_max: int) -> None:
        """Compact the log until it uses about ``bytes_max`` of memory."""
        self.compact(self.log.trim(bytes_max))

    def send_compacted(self, peer: NodeId, prev: EntryId, entries: tuple[Entry, ...]) -> None:
        """Send a peer that needs a snapshot the entries after ``prev``, from the host's disk.

        Ordinary replication resumes once the peer has reached the entries in memory. If the host
        gives up before that, it must call `snapshot_failed`.
        """
        replication.send_compacted(self, peer, prev, entries)
        self._check()

    def snapshot_sent(self, peer: NodeId, index: Index) -> None:
        """Record that ``peer``'s host has a verified, durable snapshot up to ``index``.

        The peer is probed if it does not respond within an election timeout.
        """
        replication.snapshot_sent(self, peer, index)
        self._check()

    def snapshot_failed(self, peer: NodeId) -> None:
        """Record a failed transfer. The snapshot is requested again if ``peer`` still needs it."""
        replication.snapshot_failed(self, peer)
        self._check()

    # ---- outputs ----------------------------------------------------------------------------

    def has_ready(self) -> bool:
        """Return whether `ready` would return any work."""
        log, role = self.log, self.role
        return bool(
            self.messages
            or self.read_states
            or self.reads_dropped
            or (log.has_applicable and self._is_term_durable)
            or self.durability.can_start(self.term, self.vote, log)
            or self.durability.can_release(self.term, self.vote, log.durable)
            or log.conf_state is not self._prev_conf_state
            or self.contacts is not self._prev_contacts
            or self.quarantine is not self._prev_quarantine
            or self._soft_state_changed()
            or (
                isinstance(role, Leader)
                and (
                    role.is_heartbeat_due
                    or role.needs_flush
                    or (role.reads.waiting and self.has_committed_in_term)
                )
            )
        )

    def ready(self) -> Ready:
        """Take the pending work. A second call without new input returns an empty Ready."""
        log, durability = self.log, self.durability
        if isinstance(self.role, Leader):
            replication.flush(self, self.role)
        ready = Ready(
            messages=self.messages, read_states=self.read_states, reads_dropped=self.reads_dropped
        )
        if self._is_term_durable:
            ready.committed_entries = list(log.take_applicable(self.config.apply_bytes_max))
        self.messages, self.read_states, self.reads_dropped = [], [], []
        ready.snapshots_needed, self.snapshots_needed = self.snapshots_needed, []
        # Messages whose promises are already durable do not wait for the next write.
        ready.messages += durability.release(self.term, self.vote, log.durable)
        if durability.can_start(self.term, self.vote, log):
            ready.write = durability.start(self.hard_state, log)
        if self._soft_state_changed():
            soft_state = SoftState(self.role.kind, self.leader_id, self.term)
            ready.soft_state = self._prev_soft_state = soft_state
        if log.conf_state is not self._prev_conf_state:
            ready.conf_state = self._prev_conf_state = log.conf_state
        if self.contacts is not self._prev_contacts:
            ready.contacts = self._prev_contacts = self.contacts
        if self.quarantine is not self._prev_quarantine:
            ready.quarantine = self._prev_quarantine = self.quarantine
        self._check()
        return ready

    @property
    def _is_term_durable(self) -> bool:
        """Whether entries may be applied, which makes them committed after a restart too.

        A node that restarted in an earlier term could follow a deposed leader that rightly lacks
        them (paper fig. 8), and would take that for a conflict.
        """
        return self.durability.durable.term == self.term

    def _soft_state_changed(self) -> bool:
        prev = self._prev_soft_state
        return (
            self.term != prev.term
            or self.role.kind is not prev.role
            or self.leader_id != prev.leader_id
        )

    def _check(self) -> None:
        if not self.config.check_invariants:
            return
        now = observe(self)
        check_basic(self)
        if self._observation is not None:
            check_delta(self._observation, now)
        self._observation = now

    # ---- status for the host ----------------------------------------------------------------

    def positions(self) -> Positions:
        """Return the log's indexes for metrics. This is cheap enough to call on every turn."""
        log = self.log
        return Positions(isinstance(self.role, Leader), log.last_index, log.handed_out, log.commit)

    @property
    def is_bootstrapping(self) -> bool:
        """Whether this node is leading term 1 until the initial configuration is committed."""
        return isinstance(self.role, Leader) and self.role.is_bootstrapping

    @property
    def commit_index(self) -> Index:
        return self.log.commit

    @property
    def applied_index(self) -> Index:
        return self.log.applied

    @property
    def durable_index(self) -> Index:
        """The index up to which the log is on this node's disk."""
        return self.log.durable

    @property
    def first_index(self) -> Index:
        """The lowest index in the log, or ``last_index + 1`` if it has no entries."""
        return self.log.first_index

    @property
    def last_index(self) -> Index:
        """The highest index in the log, or 0 if nothing was ever appended."""
        return self.log.last_index

    @property
    def last_term(self) -> Term:
        return self.log.last_term

    @property
    def installing(self) -> EntryId | None:
        """The last entry of the snapshot being installed, until that snapshot is durable."""
        return self.log.base if self.log.is_installing else None

    @property
    def conf_state(self) -> ConfState:
        """The latest configuration in the log, committed or not."""
        return self.log.conf_state

    @property
    def config_index(self) -> Index:
        """The index of the entry that holds ``conf_state``."""
        return self.log.config_index

    @property
    def is_removed(self) -> bool:
        """Whether this node was a member and a committed configuration has removed it."""
        return membership.is_removed(self)

    @property
    def is_learner(self) -> bool:
        return self.id in self.conf_state.learners and not self.is_voter

    @property
    def transferee(self) -> NodeId | None:
        """The target of the leadership transfer in progress, if any."""
        role = self.role
        return role.transfer.target if isinstance(role, Leader) and role.transfer else None

    @property
    def progress(self) -> Mapping[NodeId, Progress]:
        """A read-only view of every member's progress on a leader, and empty elsewhere."""
        role = self.role
        return MappingProxyType(role.progress) if isinstance(role, Leader) else _NO_PROGRESS

    def install_message(self, peer: NodeId, snapshot: SnapshotBase) -> InstallSnapshot | None:
        """Return the message that accompanies a snapshot, or None unless leading ``peer``."""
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

    def term_of(self, index: Index) -> Term | None:
        """Return the term of the entry at ``index``, or None if it is compacted or missing."""
        return self.log.term_of(index)
