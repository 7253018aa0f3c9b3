"""A node's status as plain values, for `/v1/status`, `/v1/cluster`, probes and metrics."""

from collections.abc import Iterator
from enum import StrEnum
from functools import partial

import msgspec

from raftkv.node.cluster.reports import MemberReport, RoleChange, role_of
from raftkv.node.cluster.versions import is_finalized
from raftkv.node.messages import Level, Pressure
from raftkv.node.node import Node
from raftkv.node.problems import NodeProblem, ProblemCode, Severity
from raftkv.quantities import format_bytes
from raftkv.raft import ConfState, Member, NodeId, Role


class State(StrEnum):
    """The node's lifecycle state (`state` in `/v1/status`)."""

    UNINITIALISED = "uninitialised"  # an empty volume: waits for bootstrap or to be added
    JOINING = "joining"  # knows its cluster, but has not caught up since startup
    RUNNING = "running"
    DRAINING = "draining"
    FAILED = "failed"


class MemberStatus(msgspec.Struct, frozen=True):
    """One member as this node sees it. Only a leader knows match index, lag and health."""

    id: NodeId
    name: str
    peer_url: str
    client_url: str
    role: str  # "leader", "follower", "learner"
    voter: bool
    match_index: int | None  # None if unknown here
    lag_entries: int | None  # the leader's last index minus match_index
    last_contact_seconds: float | None  # since the member last responded to this leader
    rtt_seconds: float | None  # measured in the last quorum round
    healthy: bool | None  # it responds and makes progress (`raftkv.node.cluster.health`)
    # Whether its state differed from this node's at the same index, so that one of them is wrong.
    diverged: bool = False
    report: MemberReport | None = None  # None if it has not reported since polling started
    unanswered_seconds: float = 0.0  # how long its report has been outstanding
    problem: str = ""  # why it is not healthy, or why a learner cannot be promoted
    # Whether it counts toward the majority that a write needs (`raftkv.node.space.verdict`).
    has_space: bool = True


class Unstarted(msgspec.Struct, frozen=True):
    """A member that was added through etcd's API, and whose node has not joined yet."""

    id: NodeId
    peer_url: str
    auto_promote: bool  # it will vote once it has caught up


class Status(msgspec.Struct, frozen=True):
    """The status of this node."""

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
    caught_up: bool  # has applied what was committed when it first found a leader
    seconds_since_leader: float | None  # None if it has known none since startup
    is_transferring: bool  # this node is transferring its leadership
    version: str
    # Whether the node was permanently removed from its cluster, and can be shut down.
    removed: bool = False
    # The state machine's counters, equal on all nodes at the same revision.
    leases: int = 0  # including those of locks and of single keys
    locks: int = 0
    idempotency_records: int = 0
    idempotency_bytes: int = 0
    logical_bytes: int = 0  # the size that the quota applies to
    compacted_revision: int = 0  # the oldest readable revision, or 0 if never compacted
    log_time_ms: int = 0
    quota_bytes: int = 0  # the quota, or less if no majority of the volumes can hold that much
    users_revision: int = 1  # counts the changes to the users and roles of etcd's API
    # Since this process started:
    idempotency_hits: int = 0  # responses that replayed an earlier outcome
    early_compactions: int = 0  # as leader, when the quota ended history before its retention time
    hash_mismatches: int = 0  # found between this node and a peer: see `ClusterStatus`
    # The newest snapshot on this node's disk:
    snapshot_index: int = 0  # its last index, or 0 if there is none
    snapshot_age_seconds: float | None = None  # None unless this process created or installed it
    snapshot_duration_seconds: float | None = None  # None if this process has created none
    snapshot_error: str = ""  # why the last attempt failed, or ""
    last_log_term: int = 0  # compare this before ``last_log_index`` to find the newer log
    # The highest commit index that this process has seen. If it is beyond ``last_log_index``, this
    # node lacks entries that clients may have seen committed.
    known_commit_index: int = 0
    healthy: bool = True  # whether it makes progress; if not, `problems` has the reason


class Vitals(msgspec.Struct, frozen=True):
    """The figures that only the metrics show."""

    lag_seconds: float = 0.0
    volume_bytes: int | None = None
    free_bytes: int | None = None
    waited_seconds: dict[tuple[str, str], float] = {}  # see `raftkv.node.waits`


class ClusterStatus(msgspec.Struct, frozen=True):
    """The configuration and its members, as this node sees them."""

    cluster_id: str | None
    leader: NodeId | None
    leader_name: str | None
    term: int
    config_index: int
    voters: tuple[NodeId, ...]
    learners: tuple[NodeId, ...]
    voters_outgoing: tuple[NodeId, ...]  # non-empty in a joint configuration
    members: tuple[MemberStatus, ...]
    fault_tolerance: int | None  # how many more voters may fail; None except on the leader
    state_hash: str  # hex chain hash of the state machine ...
    state_hash_index: int  # ... after applying this index
    auto_promote: tuple[NodeId, ...] = ()  # learners that will vote once they have caught up
    removed: tuple[NodeId, ...] = ()  # recently removed ids, which only `rejoin` can add again
    hash_mismatches: int = 0  # found between this node and a peer since startup
    role_changes: tuple[RoleChange, ...] = ()  # this node's changes, oldest first
    unstarted: tuple[Unstarted, ...] = ()  # in none of the other fields


def status_of(node: Node, now: float) -> Status:
    """Return the node's status. Before recovery has finished, its numbers are zero."""
    core = node.core
    if core is None:
        return _starting(node)
    raft, store, snapshots = core.raft, core.store, node.parts.snapshots
    seen_at = node.parts.timings.leader_seen_at
    return Status(
        name=node.settings.name,
        member_id=core.identity.member_id,
        cluster_id=core.identity.cluster_id,
        state=_state(node),
        role=role_of(raft),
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
        pending_requests=node.parts.reads.count + len(node.parts.writes) + len(node.parts.admin),
        is_voter=raft.is_voter,
        caught_up=node.parts.reads.is_caught_up,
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
        users_revision=store.users.revision,
        quota_bytes=node.parts.supervisor.quota_in_force(raft, now),
        idempotency_hits=node.parts.writes.replayed_count,
        early_compactions=node.parts.writes.upkeep.retention.early_compaction_count,
        hash_mismatches=node.parts.hash_check.mismatch_count,
        snapshot_index=0 if snapshots.newest is None else snapshots.newest.meta.last.index,
        snapshot_age_seconds=None if snapshots.taken_at is None else now - snapshots.taken_at,
        snapshot_duration_seconds=snapshots.duration_seconds,
        snapshot_error=snapshots.last_refusal,
        last_log_term=raft.last_term,
        known_commit_index=max(raft.commit_index, raft.leader_commit),
        healthy=node.parts.health.problem is None,
    )


def vitals_of(node: Node) -> Vitals:
    volume = node.parts.space.measured
    total, free = (None, None) if volume is None else (volume.total_bytes, volume.free_bytes)
    return Vitals(node.parts.health.lag_seconds, total, free, node.parts.timings.waited_seconds)


def alarms_of(node: Node) -> tuple[NodeId, ...]:
    """Return the members with etcd's NOSPACE alarm: raised by hand, or by the verdict on space."""
    if node.core is None:
        return ()
    verdict, raised = node.parts.writes.quota.verdict, node.core.store.alarms
    if verdict.level is not Level.REFUSED or verdict.code == ProblemCode.NO_SPACE_ALARM:
        return raised
    return tuple(sorted({*raised, *(verdict.members or (node.core.raft.id,))}))


def problems_of(node: Node) -> Iterator[NodeProblem]:
    """Yield what is wrong with the node's store. The server adds the problems of its files."""
    if node.core is None:
        return
    parts = node.parts
    verdict, space, problem = parts.writes.quota.verdict, parts.space, parts.health.problem
    if problem is not None:
        yield problem
    if verdict.level is Level.REFUSED:
        message = f"writes are refused: {verdict.reason}"
        if not is_finalized(node.core):
            message += "; until then, the upgrade is not finalized automatically"
        yield NodeProblem(verdict.code, Severity.ERROR, message)
    elif problem is None and (space.is_nearly_full or space.volume.pressure >= Pressure.SHORT):
        message = (
            f"the volume of {node.settings.name} is nearly full, with "
            f"{format_bytes(space.volume.free_bytes)} free: "
            "enlarge it, remove other files from it, or delete keys"
        )
        yield NodeProblem(ProblemCode.DISK_NEARLY_FULL, Severity.WARNING, message)
    if not parts.writes.quota.has_space_for_keys(node.core.store):
        message = (
            f"{node.core.store.once_count} idempotency records have reached their limit, so writes "
            "with a new Idempotency-Key get 429: send fewer keys"
        )
        yield NodeProblem(ProblemCode.IDEMPOTENCY_FULL, Severity.WARNING, message)
    if parts.snapshots.last_refusal:
        message = f"the last snapshot failed: {parts.snapshots.last_refusal}"
        yield NodeProblem(ProblemCode.SNAPSHOT_FAILED, Severity.WARNING, message)
    members = node.core.raft.conf_state.members
    if names := [member.name for member in members if parts.hash_check.differs_from(member.id)]:
        message = f"this member's data differs from that of {', '.join(names)}"
        yield NodeProblem(ProblemCode.STATE_DIVERGED, Severity.WARNING, message)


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
    if node.parts.hand_over.is_draining:
        return State.DRAINING
    if node.core is not None and node.core.raft.quarantine is not None:
        return State.FAILED
    identity = node.identity
    if identity is None or identity.cluster_id is None:
        return State.UNINITIALISED
    return State.RUNNING if node.parts.reads.is_caught_up else State.JOINING


def _name_of(conf: ConfState, member_id: NodeId | None) -> str | None:
    return next((member.name for member in conf.members if member.id == member_id), None)


def cluster_of(node: Node, now: float) -> ClusterStatus:
    core = node.core
    if core is None:
        return ClusterStatus(None, None, None, 0, 0, (), (), (), (), None, "", 0)
    raft, conf = core.raft, core.raft.conf_state
    members = tuple(_member(node, member, now) for member in conf.members)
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
        fault_tolerance=_fault_tolerance(conf, members) if raft.role.kind is Role.LEADER else None,
        state_hash=core.store.chain_hash.hex(),
        state_hash_index=core.store.applied_index,
        auto_promote=conf.auto_promote,
        removed=conf.removed,
        unstarted=tuple(
            Unstarted(each.id, each.peer_url, each.promote_when_caught_up)
            for each in conf.reservations
        ),
        hash_mismatches=node.parts.hash_check.mismatch_count,
        role_changes=node.parts.reports.role_changes(partial(_name_of, conf), now),
    )


def _fault_tolerance(conf: ConfState, members: tuple[MemberStatus, ...]) -> int:
    """Return how many voters can fail while writes continue. Negative without a healthy quorum."""

    def spare(counted: set[NodeId]) -> int:
        halves = [half for half in (conf.voters, conf.voters_outgoing) if half]
        return min(len(counted.intersection(half)) - (len(half) // 2 + 1) for half in halves)

    healthy = {member.id for member in members if member.healthy}
    with_space = {member.id for member in members if member.healthy and member.has_space}
    return min(spare(healthy), max(0, spare(with_space)))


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
    elif progress is not None:
        match = progress.match
        contact = progress.silent_ticks * tick_seconds
    else:
        match = contact = None
    is_known = is_self or progress is not None
    problem = node.parts.health.problem_of(raft, member.id, now) if is_known else ""
    healthy = not problem if is_known else None
    if progress is not None and not is_self and member.id in raft.conf_state.learners:
        obstacle, is_final = node.parts.health.obstacle_to_voting(core, member.id, now)
        problem = obstacle if is_final else problem or obstacle
    is_voter = member.id in raft.conf_state.voters or member.id in raft.conf_state.voters_outgoing
    role = "leader" if member.id == raft.leader_id else "follower" if is_voter else "learner"
    parts = node.parts
    volume = parts.space.volume if is_self else parts.reports.condition(member.id, now).volume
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
        rtt_seconds=None if progress is None else node.turn.round_trips.seconds.get(member.id),
        healthy=healthy,
        problem=problem,
        has_space=volume.pressure < Pressure.SHORT,
        diverged=parts.hash_check.differs_from(member.id),
        unanswered_seconds=parts.reports.unanswered_seconds(member.id, now),
        report=parts.reports.of(member.id, raft, core.store, now),
    )
