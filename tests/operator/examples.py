"""Test data: the cluster `demo` in the namespace `default`, its pods and node responses."""

from typing import Any

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster, parse_cluster
from raftkv_operator.model.objects import JsonObject, ObjectKey, key_of
from raftkv_operator.model.observed import (
    Anonymous,
    NodeCluster,
    NodeMember,
    NodeStatus,
    Observed,
    PodView,
)
from raftkv_operator.model.spec import TlsMode
from raftkv_operator.model.status import (
    BootstrapMember,
    BootstrapRecord,
    CaRecord,
    ClusterStatus,
    TlsStatus,
)
from raftkv_operator.planner.budget import disruption_budget
from raftkv_operator.planner.plan import Plan, plan
from raftkv_operator.resources import Targets, desired_objects
from raftkv_operator.resources.stateful_set import template_hash

UID = "11111111-1111-1111-1111-111111111111"
STATEFUL_SET_UID = "22222222-2222-2222-2222-222222222222"
CLUSTER_ID = "c" * 32
NEW_CLUSTER_ID = "d" * 32
NOW = "2026-11-21T10:00:00Z"
LATER = "2026-11-21T11:00:00Z"


def body(*, name: str = "demo", status: JsonObject | None = None, **spec: Any) -> JsonObject:
    """A RaftKVCluster as the API server returns it."""
    return {
        "apiVersion": names.CLUSTER_KIND.api_version,
        "kind": names.CLUSTER_KIND.name,
        "metadata": {
            "name": name,
            "namespace": "default",
            "uid": UID,
            "generation": 1,
            "resourceVersion": "1",
        },
        "spec": {"image": "raftkv:dev", **spec},
        **({"status": status} if status is not None else {}),
    }


def cluster(*, status: ClusterStatus | None = None, name: str = "demo", **spec: Any) -> Cluster:
    """Return a parsed RaftKVCluster."""
    parsed = parse_cluster(body(name=name, **spec))
    return Cluster(
        name=parsed.name,
        namespace=parsed.namespace,
        uid=parsed.uid,
        generation=parsed.generation,
        is_deleting=False,
        spec=parsed.spec,
        status=status or ClusterStatus(),
    )


def member_id(ordinal: int, *, life: int = 0) -> str:
    """Return a member ID. A different ``life`` stands for a different volume."""
    return f"{life:08x}{ordinal:08x}"


def record(voters: int = 3, *, adopted: bool = False) -> BootstrapRecord:
    """A recorded bootstrap of the default cluster."""
    return BootstrapRecord(
        cluster_id=CLUSTER_ID,
        members=tuple(
            BootstrapMember(pod=f"demo-{ordinal}", member_id=member_id(ordinal))
            for ordinal in range(voters)
        ),
        adopted=adopted,
    )


def recorded(voters: int = 3, *, adopted: bool = False, **status: Any) -> ClusterStatus:
    """The status right after the record was written."""
    return ClusterStatus(cluster_id=CLUSTER_ID, bootstrap=record(voters, adopted=adopted), **status)


def encrypted(**more: Any) -> ClusterStatus:
    """Return the status of a cluster whose members accept only TLS."""
    ca = CaRecord(secret="demo-ca-0a1b2c3d", certificate="PEM\n", at=NOW)
    tls = TlsStatus(mode=TlsMode.OPTIONAL, step=3, since=NOW, secret=ca.secret, authorities=(ca,))
    return recorded(tls=tls, **more)


def node(
    ordinal: int,
    *,
    cluster_id: str | None = None,
    leader: int | None = None,
    state: str | None = None,
    life: int = 0,
) -> NodeStatus:
    """A node's status; without ``cluster_id`` its volume is empty."""
    return NodeStatus(
        name=f"demo-{ordinal}",
        member_id=member_id(ordinal, life=life),
        cluster_id=cluster_id,
        state=state or ("uninitialised" if cluster_id is None else "running"),
        role="leader" if leader == ordinal else "follower",
        term=7,
        leader=None if leader is None else member_id(leader),
        version="2.0.0",
        anonymous=Anonymous.LOCAL,
    )


def config(
    voters: int = 3,
    *,
    cluster_id: str | None = CLUSTER_ID,
    leader: int | None = 0,
    unhealthy: tuple[int, ...] = (),
    name: str = "demo",
    namespace: str = "default",
) -> NodeCluster:
    """A node's view of its cluster."""
    return NodeCluster(
        cluster_id=cluster_id,
        leader=None if leader is None else member_id(leader),
        term=7,
        config_index=1,
        voters=tuple(member_id(ordinal) for ordinal in range(voters)),
        members=tuple(
            NodeMember(
                id=member_id(ordinal),
                name=f"{name}-{ordinal}",
                role="leader" if leader == ordinal else "follower",
                voter=True,
                peer_url=names.peer_url(name, namespace, f"{name}-{ordinal}"),
                healthy=None if leader is None else ordinal not in unhealthy,
                lag_entries=None if leader is None else 0,
            )
            for ordinal in range(voters)
        ),
    )


def pod(
    ordinal: int,
    status: NodeStatus | None = None,
    view: NodeCluster | None = None,
    *,
    is_deleting: bool = False,
    down_reason: str | None = None,
    template: str | None = None,
) -> PodView:
    """Return a pod. Without ``status``, its node does not respond."""
    return PodView(
        name=f"demo-{ordinal}",
        ordinal=ordinal,
        uid=f"pod-{ordinal}",
        ip=f"10.0.0.{ordinal + 1}",
        is_ready=status is not None and status.cluster_id is not None,
        is_deleting=is_deleting,
        template_hash=template or template_hash(cluster()),
        down_reason=down_reason,
        node=status,
        config=view,
        is_routed=status is not None and status.cluster_id is not None,
        routing_seconds=60.0,
    )


def empty_pods(count: int = 3) -> tuple[PodView, ...]:
    """Return pods with empty volumes."""
    return tuple(pod(ordinal, node(ordinal)) for ordinal in range(count))


def running_pods(count: int = 3, *, leader: int = 0) -> tuple[PodView, ...]:
    """Return the pods of a formed cluster."""
    return tuple(
        pod(
            ordinal,
            node(ordinal, cluster_id=CLUSTER_ID, leader=leader),
            config(count, leader=leader) if ordinal == leader else None,
        )
        for ordinal in range(count)
    )


def live(item: JsonObject) -> JsonObject:
    """Add a UID, as the API server does."""
    uid = STATEFUL_SET_UID if item["kind"] == "StatefulSet" else f"uid-{item['kind']}"
    return {**item, "metadata": {**item["metadata"], "uid": uid}}


def live_objects(
    subject: Cluster,
    *,
    without: tuple[str, ...] = (),
    replicas: int | None = None,
    pods: tuple[PodView, ...] = (),
) -> dict[ObjectKey, JsonObject]:
    """Return all objects that the operator would create, except the kinds in ``without``."""
    bootstrap = subject.status.bootstrap
    voters = subject.spec.replicas if bootstrap is None else len(bootstrap.members)
    targets = Targets(
        replicas=voters if replicas is None else replicas,
        budget=disruption_budget(subject, Observed(objects={}, pods=pods)),
        operator_namespace="raftkv-system",
        has_pod_monitors=False,
    )
    items = map(live, desired_objects(subject, targets))
    return {key_of(item): item for item in items if item["kind"] not in without}


def observed(
    subject: Cluster,
    pods: tuple[PodView, ...],
    *,
    is_serving: bool = False,
    objects: dict[ObjectKey, JsonObject] | None = None,
) -> Observed:
    """Return an observation without drift. The client Service exists only if ``is_serving``."""
    seen = dict(live_objects(subject, pods=pods) if objects is None else objects)
    if not is_serving:
        seen.pop(ObjectKey("Service", subject.name), None)
    return Observed(objects=seen, pods=pods)


def make_plan(subject: Cluster, seen: Observed) -> Plan:
    return plan(subject, seen, operator_namespace="raftkv-system", new_cluster_id=NEW_CLUSTER_ID)
