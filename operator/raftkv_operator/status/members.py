"""The members and their health, as reported by the leader.

Without a leader that a majority follows, the last known members are kept with the role Unknown. The
majority check matters because a bootstrapped node leads even before any peer can reach it.
"""

from collections.abc import Mapping

from msgspec import Struct

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.observed import NodeCluster, NodeMember, Observed
from raftkv_operator.model.status import BootstrapRecord, MemberRole, MemberStatus
from raftkv_operator.planner.bootstrap import is_quorum, newest_view, recorded_members

_ROLES = {
    "leader": MemberRole.LEADER,
    "follower": MemberRole.FOLLOWER,
    "learner": MemberRole.LEARNER,
}
# Longer than an election, and than a restarted node needs to connect.
_CUT_OFF_SECONDS = 10.0


class CutOff(Struct, frozen=True):
    """Members that the operator can reach but their peers cannot."""

    pods: tuple[str, ...]
    message: str


class Membership(Struct, frozen=True, kw_only=True):
    """The membership observed in one pass."""

    members: tuple[MemberStatus, ...] = ()
    leader: str | None = None  # pod name
    term: int | None = None
    voters: int = 0
    fault_tolerance: int | None = None  # how many more voters can fail; None without a leader
    cut_off: CutOff | None = None
    impaired: Mapping[str, str] = {}  # why members that respond to the leader are unhealthy
    short_of_space: tuple[str, ...] = ()  # voters that count for reads, but not for writes
    unreached: tuple[str, ...] = ()  # serving pods that only the operator cannot reach


def assess_membership(cluster: Cluster, observed: Observed) -> Membership:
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
    writing = {member.id for member in view.members if view.takes_writes(member)}
    return Membership(
        members=members,
        leader=leader,
        term=view.term,
        voters=len(view.voters),
        fault_tolerance=_fault_tolerance(view, writing),
        cut_off=_cut_off(observed, f"{leader} has no contact with", _out_of_contact(view)),
        short_of_space=tuple(
            member.name for member in _by_name(view) if member.voter and not member.has_space
        ),
        impaired={
            member.name: member.problem
            for member in view.members
            if view.is_in_contact(member) and not view.is_healthy(member)
        },
    )


def _by_name(view: NodeCluster) -> list[NodeMember]:
    return sorted(view.members, key=lambda item: (len(item.name), item.name))


def _is_followed(observed: Observed, view: NodeCluster) -> bool:
    """Return whether a majority follows the leader, according to the members or the leader.

    A member that only the operator cannot reach still counts.
    """
    following = {
        pod.node.member_id
        for pod in observed.pods
        if pod.node is not None and (pod.node.leader, pod.node.term) == (view.leader, view.term)
    }
    in_contact = {
        item.id for item in view.members if view.is_in_contact(item) and item.match_index != 0
    }
    halves = (view.voters, view.voters_outgoing)
    return all(is_quorum(following | in_contact, half) for half in halves if half)


def _out_of_contact(view: NodeCluster) -> set[str]:
    """Return the members that have been out of contact with the leader for a while."""
    return {
        member.id
        for member in view.members
        if not view.is_healthy(member) and (member.last_contact_seconds or 0) > _CUT_OFF_SECONDS
    }


def _cut_off(observed: Observed, what: str, silent: set[str]) -> CutOff | None:
    """Report the ``silent`` members that the operator can reach, if any.

    The usual cause is a default-deny network policy.
    """
    reached = tuple(
        pod.name
        for pod in observed.pods
        if pod.node is not None
        and pod.node.member_id in silent
        and not pod.node.is_quarantined
        and pod.node.leaderless_seconds > _CUT_OFF_SECONDS
    )
    if not reached:
        return None
    message = (
        f"{what} {', '.join(reached)}, which the operator can reach. Members need DNS and each "
        f"other's port {names.PEER_PORT}: check whether a NetworkPolicy blocks them"
    )
    return CutOff(reached, message)


def _long_leaderless(observed: Observed) -> set[str]:
    """Return the members that have been without a leader for longer than an election takes."""
    return {
        pod.node.member_id
        for pod in observed.pods
        if pod.node is not None
        and pod.node.cluster_id is not None  # a node that awaits a restore holds no election
        and pod.node.leaderless_seconds > _CUT_OFF_SECONDS
    }


def lag_bucket(lag_entries: int | None) -> int | None:
    """Round the lag up, so that traffic alone does not change the status."""
    if lag_entries is None:
        return None
    return next((limit for limit in (0, 100, 10_000) if lag_entries <= limit), 1_000_000)


def _fault_tolerance(view: NodeCluster, writing: set[str]) -> int:
    """Return how many more voters can fail. In a joint configuration, use the lower count."""
    spare = []
    for voters in (view.voters, view.voters_outgoing):
        if voters:
            alive = sum(voter in writing for voter in voters)
            spare.append(max(0, alive - (len(voters) // 2 + 1)))
    return min(spare, default=0)


def _last_known(
    cluster: Cluster, observed: Observed, record: BootstrapRecord, view: NodeCluster | None
) -> Membership:
    """Return the last known members while there is no confirmed leader.

    They come from the nodes' latest configuration, the status or the bootstrap record.
    """
    newest = view or newest_view(observed, record.cluster_id)
    versions = {member.id: member.version for member in cluster.status.members}
    known = _by_name(newest) if newest and newest.members else recorded_members(cluster)
    nodes = (pod.node for pod in observed.pods if pod.node is not None)
    responding = {node.member_id for node in nodes if not node.is_quarantined}
    members = tuple(
        MemberStatus(
            name=member.name,
            id=member.id,
            role=MemberRole.UNKNOWN,
            voter=member.voter,
            healthy=member.id in responding,
            version=versions.get(member.id),
        )
        for member in known
    )
    voters = tuple(member.id for member in members if member.voter)
    cut_off = None
    if view is not None:
        leader = next(member.name for member in members if member.id == view.leader)
        cut_off = _cut_off(
            observed,
            f"{leader} leads without a quorum: it has no contact with",
            _out_of_contact(view),
        )
    elif is_quorum(responding & _long_leaderless(observed), voters):
        cut_off = _cut_off(observed, "no leader was elected by", set(voters))
    unreached = () if view is not None else _unreached(observed, members)
    return Membership(members=members, voters=len(voters), cut_off=cut_off, unreached=unreached)


def _unreached(observed: Observed, members: tuple[MemberStatus, ...]) -> tuple[str, ...]:
    """Return the voters that the operator cannot reach although the cluster has a leader.

    A ready pod implies a leader, because the readiness probe requires recent leader contact.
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
