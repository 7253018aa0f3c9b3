"""What a node says of itself: plain values for `/v1/status`, `/v1/cluster`, probes and metrics.

Rendered by the server. Reading them changes nothing.
"""

from enum import StrEnum
from functools import partial

import msgspec

from raftkv.node.node import Node
from raftkv.node.reports import MemberReport, RoleChange
from raftkv.raft import ConfState, Member, NodeId, Role


class State(StrEnum):
    """Where the node is in its life (`state` of `/v1/status`)."""

    UNINITIALISED = "uninitialised"  # an empty volume: waits for bootstrap or to be added
    JOINING = "joining"  # knows its cluster, has not yet caught up since it started
    RUNNING = "running"
    DRAINING = "draining"
    FAILED = "failed"


class MemberStatus(msgspec.Struct, frozen=True):
    """One member of the configuration, as this node sees it; only a leader knows the lag."""

    id: NodeId
    name: str
    peer_url: str
    client_url: str
    role: str  # "leader", "follower", "learner"
    voter: bool
    match_index: int | None  # None: not known here
    lag_entries: int | None  # leader's last index minus match; None: not known here
    last_contact_seconds: float | None  # since the member last answered this leader
    rtt_seconds: float | None  # of the last quorum round
    healthy: bool | None  # answered within an election timeout; None: not known here
    # Its state was found to differ from this node's at the same index: one of them is wrong.
    diverged: bool = False
    report: MemberReport | None = None  # None: it has said nothing since this node looks
    unanswered_seconds: float = 0.0  # for so long it has been asked for a report in vain


class Status(msgspec.Struct, frozen=True):
    """This node."""

    name: str
    member_id: NodeId
    cluster_id: str | None
    state: State
    role: str  # "leader", "follower", "pre_candidate", "candidate", "learner"
    term: int
    leader: NodeId | None
    leader_name: str | None
    commit_index: int
    applied_index: int
    first_log_index: int
    last_log_index: int
    durable_index: int
    revision: int
    db_bytes: int
    keys: int
    pending_requests: int
    is_voter: bool
    caught_up: bool  # applied what was committed when it last heard of a leader after starting
    seconds_since_leader: float | None  # None: has not known one since it started
    is_transferring: bool  # a leadership transfer away from this node is under way
    version: str
    # Was a member of its cluster, and left it for good: it may be shut down.
    removed: bool = False
    # What the state machine holds, the same on all nodes at the same revision.
    leases: int = 0  # with those of locks and of single keys
    locks: int = 0
    idempotency_records: int = 0
    idempotency_bytes: int = 0
    logical_bytes: int = 0  # what the quota is measured by
    compacted_revision: int = 0  # the oldest that can be read; 0: all can
    log_time_ms: int = 0
    quota_bytes: int = 0
    # Since this process began:
    idempotency_hits: int = 0  # answers of this node that told an earlier outcome again
    hash_mismatches: int = 0  # found between this node and a peer: see `ClusterStatus`
    # The newest snapshot on this node's disk:
    snapshot_index: int = 0  # its last entry; 0: there is none
    snapshot_age_seconds: float | None = None  # None: there is none, or of before the start
    snapshot_duration_seconds: float | None = None  # None: this process made none
    snapshot_error: str = ""  # why the last attempt failed; "" if it did not
    last_log_term: int = 0  # of the entry at ``last_log_index``: the higher one is the newer log
    # The highest that this process heard is committed: beyond ``last_log_index``, entries are
    # missing here that clients may know of.
    known_commit_index: int = 0


class ClusterStatus(msgspec.Struct, frozen=True):
    """The configuration and its members, as this node sees them."""

    cluster_id: str | None
    leader: NodeId | None
    leader_name: str | None
    term: int
    config_index: int
    voters: tuple[NodeId, ...]
    learners: tuple[NodeId, ...]
    voters_outgoing: tuple[NodeId, ...]  # not empty: joint
    members: tuple[MemberStatus, ...]
    fault_tolerance: int | None  # voters that may still be lost; None: no leader known here
    state_hash: str  # hex chain hash of the state machine ...
    state_hash_index: int  # ... after applying this index
    auto_promote: tuple[NodeId, ...] = ()  # learners that will vote once they have caught up
    removed: tuple[NodeId, ...] = ()  # ids that left lately and are never used again
    hash_mismatches: int = 0  # found between this node and a peer since this process began
    role_changes: tuple[RoleChange, ...] = ()  # of this node, the oldest first: elections


def status_of(node: Node, now: float) -> Status:
    """See `Status`. Valid before recovery too, with zeros."""
    core = node.core
    if core is None:
        return _starting(node)
    raft, store, snapshots = core.raft, core.store, node.snapshots
    seen_at = node.leader_seen_at
    return Status(
        name=node.settings.name,
        member_id=core.identity.member_id,
        cluster_id=core.identity.cluster_id,
        state=_state(node),
        role="learner" if raft.is_learner else str(raft.role.kind),
        term=raft.term,
        leader=raft.leader_id,
        leader_name=_name_of(raft.conf_state, raft.leader_id),
        commit_index=raft.commit_index,
        applied_index=raft.applied_index,
        first_log_index=raft.first_index,
        last_log_index=raft.last_index,
        durable_index=raft.durable_index,
        revision=store.revision,
        db_bytes=store.engine.size_bytes(),
        keys=store.key_count,
        pending_requests=node.reads.count + len(node.writes) + len(node.orders),
        is_voter=raft.is_voter,
        caught_up=node.reads.is_caught_up,
        seconds_since_leader=None if seen_at is None else now - seen_at,
        is_transferring=raft.transferee is not None,
        version=node.settings.version,
        removed=raft.is_removed,
        leases=store.lease_count,
        locks=store.lock_count,
        idempotency_records=store.once_count,
        idempotency_bytes=store.once_bytes,
        logical_bytes=store.logical_bytes,
        compacted_revision=store.compacted_revision,
        log_time_ms=store.log_time_ms,
        quota_bytes=node.settings.quota_bytes,
        idempotency_hits=node.writes.replayed_count,
        hash_mismatches=node.hash_check.mismatch_count,
        snapshot_index=0 if snapshots.newest is None else snapshots.newest.meta.last.index,
        snapshot_age_seconds=None if snapshots.taken_at is None else now - snapshots.taken_at,
        snapshot_duration_seconds=snapshots.duration_seconds,
        snapshot_error=snapshots.last_refusal,
        last_log_term=raft.last_term,
        known_commit_index=max(raft.commit_index, raft.leader_commit),
    )


def _starting(node: Node) -> Status:
    return Status(
        name=node.settings.name,
        member_id=0,
        cluster_id=None,
        state=State.JOINING,
        role=str(Role.FOLLOWER),
        term=0,
        leader=None,
        leader_name=None,
        commit_index=0,
        applied_index=0,
        first_log_index=0,
        last_log_index=0,
        durable_index=0,
        revision=0,
        db_bytes=0,
        keys=0,
        pending_requests=0,
        is_voter=False,
        caught_up=False,
        seconds_since_leader=None,
        is_transferring=False,
        version=node.settings.version,
    )


def _state(node: Node) -> State:
    if node.is_stopped:
        return State.FAILED
    if node.hand_over.is_draining:
        return State.DRAINING
    identity = node.identity
    if identity is None or identity.cluster_id is None:
        return State.UNINITIALISED
    return State.RUNNING if node.reads.is_caught_up else State.JOINING


def _name_of(conf: ConfState, member_id: NodeId | None) -> str | None:
    return next((member.name for member in conf.members if member.id == member_id), None)


def cluster_of(node: Node, now: float) -> ClusterStatus:
    """See `ClusterStatus`. Only a leader knows its followers' lag and health."""
    core = node.core
    if core is None:
        return ClusterStatus(None, None, None, 0, 0, (), (), (), (), None, "", 0)
    raft, conf = core.raft, core.raft.conf_state
    members = tuple(_member(node, member, now) for member in conf.members)
    tolerance = None
    if raft.role.kind is Role.LEADER:
        healthy = {member.id for member in members if member.healthy}
        halves = [half for half in (conf.voters, conf.voters_outgoing) if half]
        tolerance = min(len(healthy.intersection(half)) - (len(half) // 2 + 1) for half in halves)
    return ClusterStatus(
        cluster_id=core.identity.cluster_id,
        leader=raft.leader_id,
        leader_name=_name_of(conf, raft.leader_id),
        term=raft.term,
        config_index=raft.config_index,
        voters=conf.voters,
        learners=conf.learners,
        voters_outgoing=conf.voters_outgoing,
        members=members,
        fault_tolerance=tolerance,
        state_hash=core.store.chain_hash.hex(),
        state_hash_index=core.store.applied_index,
        auto_promote=conf.auto_promote,
        removed=conf.removed,
        hash_mismatches=node.hash_check.mismatch_count,
        role_changes=node.reports.role_changes(partial(_name_of, conf), now),
    )


def _member(node: Node, member: Member, now: float) -> MemberStatus:
    core = node.core
    assert core is not None
    raft = core.raft
    is_self = member.id == raft.id
    progress = raft.progress.get(member.id) if raft.role.kind is Role.LEADER else None
    tick_seconds = node.settings.tick_seconds
    if is_self:
        match: int | None = raft.durable_index
        contact: float | None = 0.0
        healthy: bool | None = True
    elif progress is not None:
        match = progress.match
        contact = progress.silent_ticks * tick_seconds
        healthy = progress.silent_ticks <= node.settings.election_ticks
    else:
        match = contact = healthy = None
    is_voter = member.id in raft.conf_state.voters or member.id in raft.conf_state.voters_outgoing
    role = "leader" if member.id == raft.leader_id else "follower" if is_voter else "learner"
    return MemberStatus(
        id=member.id,
        name=member.name,
        peer_url=member.peer_url,
        client_url=member.client_url,
        role=role,
        voter=is_voter,
        match_index=match,
        lag_entries=None if match is None else max(0, raft.last_index - match),
        last_contact_seconds=contact,
        rtt_seconds=None if progress is None else node.round_trips.seconds.get(member.id),
        healthy=healthy,
        diverged=node.hash_check.differs_from(member.id),
        unanswered_seconds=node.reports.unanswered_seconds(member.id, now),
        report=node.reports.of(member.id, raft, core.store, now),
    )
