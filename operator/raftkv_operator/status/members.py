"""Who the members are and how they do, as the leader tells it.

Called by the conditions and the status. Pure. Without a leader that a majority follows the
membership is unknown, not empty: the members last reported are kept with the role Unknown. The
founder of a cluster leads from the start, also while nobody can hear it.
"""

from msgspec import Struct

from raftkv_operator.model import names
from raftkv_operator.model.api import BootstrapRecord, Cluster, MemberRole, MemberStatus
from raftkv_operator.model.observed import NodeCluster, NodeMember, Observed
from raftkv_operator.planner.bootstrap import is_quorum, newest_view

_ROLES = {
    "leader": MemberRole.LEADER,
    "follower": MemberRole.FOLLOWER,
    "learner": MemberRole.LEARNER,
}
# Longer than any election, and than a node needs to connect after its start.
_CUT_OFF_SECONDS = 10.0


class CutOff(Struct, frozen=True):
    """Members that answer the operator, but not the others."""

    pods: tuple[str, ...]
    message: str


class Membership(Struct, frozen=True, kw_only=True):
    """The members in one pass."""

    members: tuple[MemberStatus, ...] = ()
    leader: str | None = None  # its pod
    term: int | None = None
    voters: int = 0
    fault_tolerance: int | None = None  # voters that may still be lost; None: no leader tells
    cut_off: CutOff | None = None
    unreached: tuple[str, ...] = ()  # pods that serve, and that the operator alone does not reach


def assess_membership(cluster: Cluster, observed: Observed) -> Membership:
    """The membership of the recorded cluster."""
    record = cluster.status.bootstrap
    if record is None:
        return Membership()
    view = observed.leader_view(record.cluster_id)
    if view is None or not _is_followed(observed, view):
        return _last_known(cluster, observed, record, view)
    members = tuple(
        MemberStatus(
            name=member.name,
            id=member.id,
            role=_ROLES.get(member.role, MemberRole.UNKNOWN),
            voter=member.voter,
            healthy=view.is_healthy(member),
            lag=lag_bucket(member.lag_entries),
            version=_version(observed, member.name, member.id),
        )
        for member in _by_name(view)
    )
    leader = next((member.name for member in members if member.id == view.leader), None)
    healthy = {member.id for member in members if member.healthy}
    return Membership(
        members=members,
        leader=leader,
        term=view.term,
        voters=len(view.voters),
        fault_tolerance=_fault_tolerance(view, healthy),
        cut_off=_cut_off(observed, f"{leader} does not hear from", _unheard(view)),
    )


def _by_name(view: NodeCluster) -> list[NodeMember]:
    return sorted(view.members, key=lambda item: (len(item.name), item.name))


def _is_followed(observed: Observed, view: NodeCluster) -> bool:
    """Whether a majority follows the leader: by their own word in this pass, or by the leader's.

    That the operator cannot reach a member says nothing of the cluster.
    """
    following = {
        pod.node.member_id
        for pod in observed.pods
        if pod.node is not None and (pod.node.leader, pod.node.term) == (view.leader, view.term)
    }
    heard = {item.id for item in view.members if view.is_healthy(item) and item.match_index != 0}
    halves = (view.voters, view.voters_outgoing)
    return all(is_quorum(following | heard, half) for half in halves if half)


def _unheard(view: NodeCluster) -> set[str]:
    """Members from which the leader has long not heard."""
    return {
        member.id
        for member in view.members
        if not view.is_healthy(member) and (member.last_contact_seconds or 0) > _CUT_OFF_SECONDS
    }


def _cut_off(observed: Observed, what: str, silent: set[str]) -> CutOff | None:
    """Of the ``silent`` members those that the operator reaches; None: there are none.

    What lies between members is nearly always a network policy that denies by default.
    """
    reached = tuple(
        pod.name
        for pod in observed.pods
        if pod.node is not None
        and pod.node.member_id in silent
        and pod.node.leaderless_seconds > _CUT_OFF_SECONDS
    )
    if not reached:
        return None
    message = (
        f"{what} {', '.join(reached)}, which the operator reaches: members need port "
        f"{names.PEER_PORT} of each other, and DNS; does a NetworkPolicy deny it?"
    )
    return CutOff(reached, message)


def _long_leaderless(observed: Observed) -> set[str]:
    """Members that had time to elect: one that has just started says nothing of the network."""
    return {
        pod.node.member_id
        for pod in observed.pods
        if pod.node is not None and pod.node.leaderless_seconds > _CUT_OFF_SECONDS
    }


def lag_bucket(lag_entries: int | None) -> int | None:
    """The lag rounded up, so that traffic alone does not change the status."""
    if lag_entries is None:
        return None
    return next((limit for limit in (0, 100, 10_000) if lag_entries <= limit), 1_000_000)


def _fault_tolerance(view: NodeCluster, healthy: set[str]) -> int:
    """How many more voters may be lost; in a joint configuration the worse of both halves."""
    spare = []
    for voters in (view.voters, view.voters_outgoing):
        if voters:
            alive = sum(voter in healthy for voter in voters)
            spare.append(max(0, alive - (len(voters) // 2 + 1)))
    return min(spare, default=0)


def _last_known(
    cluster: Cluster, observed: Observed, record: BootstrapRecord, view: NodeCluster | None
) -> Membership:
    """While no leader is followed: the members that were last known, and who of them answers.

    By the newest configuration that any node tells, else by the last report, else by the record.
    """
    newest = view or newest_view(observed, record.cluster_id)
    versions = {member.id: member.version for member in cluster.status.members}
    known = [(item.id, item.name, item.voter) for item in _by_name(newest)] if newest else []
    known = known or [(item.id, item.name, item.voter) for item in cluster.status.members]
    known = known or [(item.member_id, item.pod, True) for item in record.members]
    answering = {pod.node.member_id for pod in observed.pods if pod.node is not None}
    members = tuple(
        MemberStatus(
            name=name,
            id=member_id,
            role=MemberRole.UNKNOWN,
            voter=is_voter,
            healthy=member_id in answering,
            version=versions.get(member_id),
        )
        for member_id, name, is_voter in known
    )
    voters = tuple(member.id for member in members if member.voter)
    cut_off = None
    if view is not None:
        leader = next(member.name for member in members if member.id == view.leader)
        cut_off = _cut_off(observed, f"{leader} leads alone: it does not hear from", _unheard(view))
    elif is_quorum(answering & _long_leaderless(observed), voters):
        cut_off = _cut_off(observed, "no leader was elected by", set(voters))
    unreached = () if view is not None else _unreached(observed, members)
    return Membership(members=members, voters=len(voters), cut_off=cut_off, unreached=unreached)


def _unreached(observed: Observed, members: tuple[MemberStatus, ...]) -> tuple[str, ...]:
    """Voters that are silent to us, if by their probes and by all who answer there is a leader.

    A node is ready only if it has lately heard of one.
    """
    voters = {member.id: observed.pod(member.name) for member in members if member.voter}
    silent = {
        member_id: pod.name
        for member_id, pod in voters.items()
        if pod is not None and pod.node is None and pod.is_ready and not pod.is_deleting
    }
    leaders = {
        member_id: pod.node.leader
        for member_id, pod in voters.items()
        if pod is not None and pod.node is not None
    }
    is_led = None not in leaders.values() and is_quorum([*silent, *leaders], tuple(voters))
    return tuple(silent.values()) if is_led else ()


def _version(observed: Observed, pod_name: str, member_id: str) -> str | None:
    pod = observed.pod(pod_name)
    if pod is None or pod.node is None or pod.node.member_id != member_id:
        return None
    return pod.node.version or None
