"""Decide whether to bootstrap a new cluster or adopt an existing one.

No sequence of crashes may ever produce two clusters. Therefore:

- The initial members are recorded before the bootstrap request is sent.
- Only the first recorded member receives the request, and only while it has the same volume.
- No new cluster is recorded while a pod is unresponsive, because that pod may hold data.
- Existing data is adopted or reported, never overwritten.
"""

from collections.abc import Iterable

from msgspec import Struct

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import is_controlled_by
from raftkv_operator.model.observed import (
    UNINITIALISED,
    NodeCluster,
    NodeMember,
    NodeStatus,
    Observed,
    PodView,
)
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.status import BootstrapMember, BootstrapRecord


class Waiting(Struct, frozen=True):
    """More information is needed before the cluster can be bootstrapped or adopted."""

    reason: Reason
    message: str


class Fresh(Struct, frozen=True):
    """All desired pods report empty volumes, so a new cluster can be recorded."""

    members: tuple[BootstrapMember, ...]


class Adoptable(Struct, frozen=True):
    """The volumes hold a working cluster, left by an earlier object with the same name."""

    cluster_id: str
    members: tuple[BootstrapMember, ...]


class Foreign(Struct, frozen=True):
    """The volumes hold data that can be neither adopted nor overwritten."""

    message: str


class Unconfirmed(Struct, frozen=True):
    """The cluster is recorded, but its first member has not been bootstrapped yet."""

    record: BootstrapRecord


class TargetLost(Struct, frozen=True):
    """The first member lost its volume before confirming. Choosing another would be unsafe."""

    message: str


class Formed(Struct, frozen=True):
    """The recorded cluster exists."""

    record: BootstrapRecord


Formation = Waiting | Fresh | Adoptable | Foreign | Unconfirmed | TargetLost | Formed


def assess_formation(cluster: Cluster, observed: Observed) -> Formation:
    """Derive the bootstrap state from the status and the nodes' reports."""
    record = cluster.status.bootstrap
    if record is None:
        return _before_record(cluster, observed)
    return _after_record(cluster, observed, record)


def foreign_pods(cluster: Cluster, observed: Observed) -> list[PodView]:
    """Return the pods whose volumes belong to a different cluster."""
    record = cluster.status.bootstrap
    return [
        pod
        for pod, node in _responding(observed.pods)
        if record is not None
        and node.cluster_id not in (None, record.cluster_id, record.recovered_from)
    ]


def is_quorum(present: Iterable[str], voters: tuple[str, ...]) -> bool:
    """Return whether ``present`` includes a majority of ``voters`` (never, if there are none)."""
    return len(set(voters) & set(present)) > len(voters) // 2


# ---- before it is recorded ------------------------------------------------------------------


def _before_record(cluster: Cluster, observed: Observed) -> Formation:
    desired = [names.pod(cluster.name, ordinal) for ordinal in range(cluster.spec.replicas)]
    if any(node.cluster_id is not None for _, node in _responding(observed.pods)):
        return _existing_data(cluster, observed, desired)
    if not desired:
        return Waiting(Reason.HIBERNATED, "spec.replicas is 0: no pods are running")
    unresponsive = _unresponsive(observed, desired)
    if unresponsive:
        return Waiting(Reason.WAITING_FOR_PODS, f"waiting for {unresponsive}")
    members = []
    for name in desired:
        pod = observed.pod(name)
        assert pod is not None
        assert pod.node is not None
        if pod.node.state != UNINITIALISED:
            return Waiting(Reason.WAITING_FOR_PODS, f"{name} reports the state {pod.node.state}")
        members.append(BootstrapMember(pod=name, member_id=pod.node.member_id))
    return Fresh(tuple(members))


def _existing_data(cluster: Cluster, observed: Observed, desired: list[str]) -> Formation:
    """Adopt the cluster found on the volumes, or explain why that is not possible."""
    holders = [(pod, node) for pod, node in _responding(observed.pods) if node.cluster_id]
    held = {node.cluster_id for _, node in holders}
    claims = ", ".join(names.claim(pod.name) for pod, _ in holders)
    copied = _copied_volumes(cluster, holders)
    if copied is not None:
        return copied
    if len(held) > 1:
        return _several_clusters(cluster, observed, holders)
    cluster_id = held.pop()
    assert cluster_id is not None
    led = observed.leader_view(cluster_id)
    view = led or newest_view(observed, cluster_id)
    if view is None:
        return Waiting(Reason.ADOPTING, f"asking the nodes on {claims} for their members")
    misnamed = [
        member.name
        for member in view.members
        if member.id in view.voters and names.ordinal_of(cluster.name, member.name) is None
    ]
    if misnamed:
        return Foreign(
            f"the claims {claims} hold data of a cluster whose members are named "
            f"{', '.join(misnamed)}, not after '{cluster.name}'"
        )
    if cluster.spec.restore is not None and (before := cluster.spec.restore.before) is not None:
        # Adopting them would look like a restore, but serve the writes that it was to undo.
        return Foreign(
            f"the state before {before} is not restored, because the claims {claims} already hold "
            "data. To go on with that data, remove spec.restore.before. To replace it, follow "
            "docs/backups.md#restore-on-kubernetes"
        )
    if led is not None:
        return Adoptable(cluster_id, _voters_in_order(cluster, led))
    present = [node.member_id for _, node in holders]
    if is_quorum(present, view.voters):
        return Waiting(Reason.ADOPTING, f"waiting for the nodes on {claims} to elect a leader")
    unresponsive = _unresponsive(observed, desired)
    if unresponsive:
        return Waiting(Reason.ADOPTING, f"data was found on {claims}; waiting for {unresponsive}")
    return Foreign(
        f"the claims {claims} hold data of cluster {cluster_id}, which has {len(view.voters)} "
        f"voters, but too few are present; set spec.replicas to {_replicas_for(cluster, view)} "
        "to adopt it. If the other volumes are lost, start a new cluster from "
        f"{_new_cluster_advice(cluster, holders)}"
    )


def _several_clusters(
    cluster: Cluster, observed: Observed, holders: list[tuple[PodView, NodeStatus]]
) -> Foreign:
    """Report volumes that belong to different clusters."""
    held = sorted({node.cluster_id or "" for _, node in holders})
    led = [cluster_id for cluster_id in held if observed.leader_view(cluster_id) is not None]
    others = [pod.name for pod, node in holders if node.cluster_id not in led]
    if len(led) != 1:
        claims = ", ".join(names.claim(pod.name) for pod, _ in holders)
        return Foreign(f"the claims {claims} hold data of {len(held)} different clusters")
    claims = ", ".join(names.claim(pod) for pod in others)
    kubectl = f"kubectl -n {cluster.namespace}"
    return Foreign(
        f"cluster {led[0]} is running, but the claims {claims} hold data of another cluster, and "
        "may be its last copy. Only if the running cluster has all the data that you need, delete "
        f"them permanently: {kubectl} delete --wait=false pvc {claims.replace(',', '')} && "
        f"{kubectl} delete pod {' '.join(others)}"
    )


def _copied_volumes(cluster: Cluster, holders: list[tuple[PodView, NodeStatus]]) -> Foreign | None:
    """Detect volumes that were copied or moved from a cluster with another name or namespace.

    Members accept each other only at their configured addresses, so the copies stay inactive until
    one of them starts a new cluster.
    """
    copies = [
        (pod, node, address)
        for pod, node in holders
        if (address := _configured_address(pod, node)) is not None
        and address != names.peer_url(cluster.name, cluster.namespace, pod.name)
    ]
    if len(copies) < len(holders):
        return None
    claims = ", ".join(names.claim(pod.name) for pod, _, _ in copies)
    address = next(address for pod, _, address in copies if pod is _newest(holders))
    return Foreign(
        f"the claims {claims} hold volumes that were copied or moved from another place: their "
        f"members are expected at {address.rpartition(':')[0]} and stay inactive here. To start "
        f"a new cluster from {_new_cluster_advice(cluster, holders)}"
    )


def _newest(holders: list[tuple[PodView, NodeStatus]]) -> PodView:
    return max(holders, key=lambda each: (each[1].last_log_term, each[1].last_log_index))[0]


def _new_cluster_advice(cluster: Cluster, holders: list[tuple[PodView, NodeStatus]]) -> str:
    """Name the claim to start a new cluster from, and the commands that do it."""
    pod, kubectl = _newest(holders).name, f"kubectl -n {cluster.namespace}"
    return (
        f"{names.claim(pod)}, the most recent: {kubectl} exec {pod} -- raftkv new-cluster "
        f"--from-copy && {kubectl} delete pod {pod}"
    )


def _configured_address(pod: PodView, node: NodeStatus) -> str | None:
    """Return the member's peer address in its own configuration, if known."""
    members = () if pod.config is None else pod.config.members
    return next(
        (member.peer_url or None for member in members if member.id == node.member_id), None
    )


def newest_view(observed: Observed, cluster_id: str) -> NodeCluster | None:
    """Return the latest configuration that any node reports. It may be uncommitted."""
    views = [
        pod.config
        for pod in observed.pods
        if pod.config is not None and pod.config.cluster_id == cluster_id
    ]
    return max(views, key=lambda view: view.config_index, default=None)


def _replicas_for(cluster: Cluster, view: NodeCluster) -> int:
    """Return the number of replicas needed to include every member."""
    ordinals = [names.ordinal_of(cluster.name, member.name) for member in view.members]
    return max((ordinal + 1 for ordinal in ordinals if ordinal is not None), default=0)


def _voters_in_order(cluster: Cluster, view: NodeCluster) -> tuple[BootstrapMember, ...]:
    voters = [member for member in view.members if member.id in view.voters]
    voters.sort(key=lambda member: names.ordinal_of(cluster.name, member.name) or 0)
    return tuple(BootstrapMember(pod=member.name, member_id=member.id) for member in voters)


# ---- after it is recorded -------------------------------------------------------------------


def _after_record(cluster: Cluster, observed: Observed, record: BootstrapRecord) -> Formation:
    holders = [node for _, node in _responding(observed.pods) if node.cluster_id is not None]
    is_known = record.adopted or record.recovered_from is not None
    if is_known or any(node.cluster_id == record.cluster_id for node in holders):
        return Formed(record)
    # The client Service is created only after bootstrap, so it proves that the cluster exists even
    # if no node responds.
    service = observed.get("Service", names.client_service(cluster.name))
    if service is not None and is_controlled_by(service, cluster.uid):
        return Formed(record)
    foreign = foreign_pods(cluster, observed)
    if foreign:
        claims = ", ".join(names.claim(pod.name) for pod in foreign)
        return Foreign(f"the claims {claims} hold data of another cluster")
    return _before_bootstrap(observed, record)


def _before_bootstrap(observed: Observed, record: BootstrapRecord) -> Formation:
    """Assess a recorded cluster that no node has joined yet."""
    founder = record.members[0]
    unresponsive_founder = _unresponsive(observed, [founder.pod])
    if unresponsive_founder:
        return Waiting(
            Reason.WAITING_FOR_PODS, f"waiting for {unresponsive_founder} to bootstrap the cluster"
        )
    pod = observed.pod(founder.pod)
    assert pod is not None
    assert pod.node is not None
    if pod.node.member_id == founder.member_id:
        return Unconfirmed(record)
    # The first member may have bootstrapped before losing its volume, so another may have the data.
    unresponsive = _unresponsive(observed, [member.pod for member in record.members])
    if unresponsive:
        return Waiting(
            Reason.WAITING_FOR_PODS,
            f"{founder.pod} lost its volume during bootstrap; checking {unresponsive}",
        )
    return TargetLost(
        f"{founder.pod} was to bootstrap cluster {record.cluster_id} as {founder.member_id}, but "
        f"its volume now belongs to {pod.node.member_id}. No member has joined the cluster, so "
        "nothing was stored: delete this RaftKVCluster and apply it again"
    )


# ---- helpers --------------------------------------------------------------------------------


def _responding(pods: tuple[PodView, ...]) -> list[tuple[PodView, NodeStatus]]:
    return [(pod, pod.node) for pod in pods if pod.node is not None and not pod.is_deleting]


def _unresponsive(observed: Observed, desired: list[str]) -> str:
    """List the unresponsive pods with reasons. Return an empty string if all respond."""
    unresponsive = {name: observed.why_unresponsive(name) for name in desired}
    return ", ".join(f"{name} ({why})" for name, why in unresponsive.items() if why is not None)


def recorded_members(cluster: Cluster) -> list[NodeMember]:
    """Return the members according to the status, or else to the bootstrap record."""
    status = cluster.status
    assert status.bootstrap is not None
    known = [(item.id, item.name, item.voter) for item in status.members]
    known = known or [(item.member_id, item.pod, True) for item in status.bootstrap.members]
    return [NodeMember(id=id_, name=name, role="", voter=voter) for id_, name, voter in known]
