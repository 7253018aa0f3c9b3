"""Allow as many evictions as the quorum tolerates.

Kubernetes counts ready pods, and a pod can become ready at any moment. So the budget names its
pods: those of the voters, and any other once it is ready. Each other pod raises the minimum by one.

    3 voters, and a pod that is not ready       2 of 3 pods must stay
    3 voters, and a learner that is ready       3 of 4, which also suits 4 voters
    2 of 3 voters, and a ready replacement      3 of 3

Two voters always allow one eviction. Otherwise `kubectl drain` would hang, whereas an eviction only
delays requests until the pod is back.

A hibernated cluster asks for no pod, because Kubernetes' standard alerts fire for a budget that is
not met. When it wakes, the budget is applied before the StatefulSet.
"""

from collections.abc import Sequence

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.observed import NodeMember, Observed, PodView
from raftkv_operator.planner.bootstrap import recorded_members
from raftkv_operator.resources.pod_disruption_budget import Budget


def disruption_budget(cluster: Cluster, observed: Observed) -> Budget | None:
    """Return the budget, or None for a single voter, whose budget could only block every drain."""
    if cluster.status.bootstrap is None:
        return _before_bootstrap(cluster, observed)
    view = observed.leader_view(cluster.status.bootstrap.cluster_id)
    members = recorded_members(cluster) if view is None else view.members
    voters = {member.name for member in members if member.voter}
    if len(voters) < 2:
        return None
    if cluster.spec.replicas == 0 and cluster.status.hibernated and not observed.pods:
        return Budget(pods=tuple(sorted(voters)), min_available=0)
    counted = voters - _unfit(observed, members)
    # Without a leader no pod is ready, and any that runs may hold the latest data.
    others = {
        pod.name
        for pod in observed.pods
        if pod.is_ready or (view is None and not pod.is_unschedulable)
    } - counted
    # During a scale-down, the budget also has to suit the cluster after the next removal.
    is_shrinking = 0 < cluster.spec.replicas < len(voters)
    needed = len(voters) - _evictions(len(voters) - is_shrinking)
    pods = (counted | others) or voters  # Kubernetes rejects an empty list
    return Budget(pods=tuple(sorted(pods)), min_available=needed + len(others))


def _evictions(voters: int) -> int:
    return max(1, (voters - 1) // 2)


def _unfit(observed: Observed, members: Sequence[NodeMember]) -> set[str]:
    """Return the pods that can be ready although they do not help to commit a write."""
    voters = [member for member in members if member.voter]
    full = {member.name for member in voters if not member.has_space}
    if 2 * len(full) >= len(voters):
        full = set()  # writes are refused anyway
    ids = {member.id for member in voters}
    return {member.name for member in members if not member.voter} | {
        pod.name
        for pod in observed.pods
        if (pod.name in full and pod.is_ready)
        # A replacement counts before it joins, because it may be ready before the next pass.
        or (pod.node is not None and pod.node.member_id not in ids)
    }


def _before_bootstrap(cluster: Cluster, observed: Observed) -> Budget | None:
    """Let the pods go, unless they may be about to resume a cluster from retained claims."""
    size = cluster.spec.replicas
    if size < 2:
        return None
    return Budget(
        pods=tuple(names.pod(cluster.name, ordinal) for ordinal in range(size)),
        min_available=size - _evictions(size),
        protects_unready=any(_may_hold_data(cluster, observed, pod) for pod in observed.pods),
    )


def _may_hold_data(cluster: Cluster, observed: Observed, pod: PodView) -> bool:
    if pod.node is not None:
        return pod.node.cluster_id is not None
    claim = observed.claim_of(pod.name)
    # A claim that was restored manually may lack our labels.
    return claim is None or bool(
        claim["metadata"].get("creationTimestamp", "") < cluster.created_at
    )
