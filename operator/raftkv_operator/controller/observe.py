"""Read everything that one pass needs, once, into an `Observed`.

Called by `controller.reconcile`. Objects and pods come from the watch caches; an object that
should exist but is not cached is asked for, since a foreign one carries no label of ours.
Nodes are asked in parallel and by IP; an answer under another name is no answer.
"""

import asyncio
import logging
from contextlib import suppress
from datetime import datetime

from raftkv_operator.kube.clusters import ClusterKey
from raftkv_operator.kube.endpoints import Endpoints, Routing
from raftkv_operator.kube.pod_failures import Refusals
from raftkv_operator.kube.rest import Kube
from raftkv_operator.kube.watch import Caches
from raftkv_operator.model import names, pod_status
from raftkv_operator.model.api import Cluster, TlsMode
from raftkv_operator.model.errors import NodeError, NodeWithoutTlsError, NotFoundError
from raftkv_operator.model.objects import (
    JsonObject,
    Kind,
    ObjectKey,
    annotations_of,
    controller_of,
    is_controlled_by,
    is_deleting,
    key_of,
    labels_of,
)
from raftkv_operator.model.observed import (
    UNKNOWN_ID,
    Applied,
    NodeCluster,
    NodeStatus,
    Observed,
    PodView,
    TokenKeys,
)
from raftkv_operator.model.pod_status import is_ready, is_stuck, lost_seconds
from raftkv_operator.nodes.ca import Secrets
from raftkv_operator.nodes.client import Nodes
from raftkv_operator.nodes.credentials import Identity
from raftkv_operator.resources import (
    CLAIM,
    ENDPOINT_SLICE,
    OWNED_KINDS,
    POD,
    POD_DISRUPTION_BUDGET,
    POD_MONITOR,
    STATEFUL_SET,
    claimed_keys,
)

logger = logging.getLogger(__name__)


async def observe(
    cluster: Cluster,
    *,
    kube: Kube,
    caches: Caches,
    nodes: Nodes,
    endpoints: Endpoints,
    refusals: Refusals,
    identity: Identity,
    secrets: Secrets,
    now: datetime,
    assigns_users: bool = False,
    cluster_domain: str = "cluster.local",
) -> Observed:
    """Look at the objects, pods, claims and nodes of ``cluster``.

    Raises:
        KubeError: an object could not be read; then nothing is known for sure.
    """
    pod_monitors = caches.of(POD_MONITOR.name, cluster.namespace)
    assert pod_monitors is not None
    if cluster.spec.monitoring.pod_monitor and not pod_monitors.is_served:
        pod_monitors.look_for_kind()
    objects = await _objects(cluster, kube, caches)
    stateful_set = objects.get(ObjectKey(STATEFUL_SET.name, names.stateful_set(cluster.name)))
    pods = _pods(cluster, caches, stateful_set)
    routing = endpoints.look(
        ClusterKey(cluster.namespace, cluster.name), pods, _slices(cluster, caches)
    )
    answers = await asyncio.gather(*(_ask_status(nodes, pod) for pod in pods))
    statuses = [answer if isinstance(answer, NodeStatus) else None for answer in answers]
    configs = await asyncio.gather(
        *(
            _ask_cluster(nodes, pod, status)
            for pod, status in zip(pods, _whom_to_ask(statuses), strict=True)
        )
    )
    claims = await _claims(cluster, kube, caches)
    troubles = [await _trouble(pod, claims, refusals, now) for pod in pods]
    is_encrypted = cluster.tls_mode is not TlsMode.DISABLED
    keys = await identity.keys(cluster, now) if is_encrypted else None
    return Observed(
        objects=objects,
        pods=tuple(
            _pod_view(
                cluster,
                pod,
                status=status,
                config=config,
                routing=routing[pod["metadata"]["uid"]],
                trouble=trouble,
                is_plain=isinstance(answer, NodeWithoutTlsError),
                now=now,
            )
            for pod, answer, status, config, trouble in zip(
                pods, answers, statuses, configs, troubles, strict=True
            )
        ),
        refused=await _refused(cluster, stateful_set, pods, refusals, now),
        applied=_applied(cluster, caches, objects),
        has_pod_monitors=pod_monitors.is_served,
        assigns_users=assigns_users,
        backup_pods=_component(cluster, caches, names.BACKUP_COMPONENT),
        restore_pods=_component(cluster, caches, names.RESTORE_COMPONENT),
        archive_pods=_component(cluster, caches, names.ARCHIVE_COMPONENT),
        claims=claims,
        now_seconds=now.timestamp(),
        cluster_domain=cluster_domain,
        tokens=keys if isinstance(keys, TokenKeys) else None,
        tokens_refused=keys if isinstance(keys, str) else None,
        is_authority_lost=await secrets.is_gone(cluster, now, is_awaited=any(troubles)),
    )


def _is_never_made(cluster: Cluster, kind: Kind) -> bool:
    """Whether no pass over this spec makes such an object: then nobody's need be looked for.

    A single voter has no disruption budget, whether it runs or sleeps. Asking for one
    in each pass would be all that an idle cluster costs the API server.
    """
    if kind != POD_DISRUPTION_BUDGET:
        return False
    if cluster.spec.replicas > 0:
        return cluster.spec.replicas == 1
    record = cluster.status.bootstrap
    voters = [member.name for member in cluster.status.members if member.voter]
    return record is not None and len(voters or record.members) <= 1


async def _claims(cluster: Cluster, kube: Kube, caches: Caches) -> dict[str, JsonObject]:
    """The volume claims of the cluster's pods, by name."""
    cache = caches.of(CLAIM.name, cluster.namespace)
    assert cache is not None
    claims = {
        item["metadata"]["name"]: item
        for item in cache.of_cluster(cluster.namespace, cluster.name)
        if names.claimant(cluster.name, item["metadata"]["name"]) is not None
    }
    for member in cluster.status.hibernated:
        name = names.claim(member.pod)
        if name not in claims:  # it may be there without our labels: restored by hand
            with suppress(NotFoundError):
                claims[name] = await kube.get(CLAIM, cluster.namespace, name)
    return claims


def _slices(cluster: Cluster, caches: Caches) -> list[JsonObject]:
    cache = caches.of(ENDPOINT_SLICE.name, cluster.namespace)
    assert cache is not None
    return cache.of_cluster(cluster.namespace, cluster.name)


async def _objects(cluster: Cluster, kube: Kube, caches: Caches) -> dict[ObjectKey, JsonObject]:
    """The live objects under the names of the cluster's children, whoever owns them."""
    objects: dict[ObjectKey, JsonObject] = {}
    for kind in OWNED_KINDS:
        cache = caches.of(kind.name, cluster.namespace)
        assert cache is not None
        for item in cache.of_cluster(cluster.namespace, cluster.name):
            objects[key_of(item)] = item
    for kind, name in claimed_keys(cluster):
        key = ObjectKey(kind.name, name)
        cache = caches.of(kind.name, cluster.namespace)
        assert cache is not None
        if key in objects or not cache.is_served or _is_never_made(cluster, kind):
            continue
        try:
            objects[key] = await kube.get(kind, cluster.namespace, name)
        except NotFoundError:
            continue
    return objects


def _applied(
    cluster: Cluster, caches: Caches, objects: dict[ObjectKey, JsonObject]
) -> dict[ObjectKey, Applied]:
    applied: dict[ObjectKey, Applied] = {}
    for key in objects:
        cache = caches.of(key.kind, cluster.namespace)
        assert cache is not None
        last = cache.last_applied(cluster.namespace, key.name)
        if last is not None:
            applied[key] = last
    return applied


def _pods(cluster: Cluster, caches: Caches, stateful_set: JsonObject | None) -> list[JsonObject]:
    """The pods of the live StatefulSet, or those it is about to adopt, by ordinal.

    While a StatefulSet is made anew around its pods, they have no owner.
    """
    cache = caches.of(POD.name, cluster.namespace)
    assert cache is not None
    uid = None if stateful_set is None else stateful_set["metadata"]["uid"]
    pods = [
        pod
        for pod in cache.of_cluster(cluster.namespace, cluster.name)
        if (controller_of(pod) or {}).get("uid") in (None, uid)
        and names.ordinal_of(cluster.name, pod["metadata"]["name"]) is not None
    ]
    pods.sort(key=lambda pod: names.ordinal_of(cluster.name, pod["metadata"]["name"]) or 0)
    return pods


def _component(cluster: Cluster, caches: Caches, component: str) -> tuple[JsonObject, ...]:
    cache = caches.of(POD.name, cluster.namespace)
    assert cache is not None
    return tuple(
        pod
        for pod in cache.of_cluster(cluster.namespace, cluster.name)
        if labels_of(pod).get(names.LABEL_COMPONENT) == component
    )


async def _trouble(
    pod: JsonObject, claims: dict[str, JsonObject], refusals: Refusals, now: datetime
) -> str | None:
    """Why the pod does not run, by its own status, or by what was told of its volume."""
    found = pod_status.trouble(pod)
    if found is None and pod_status.is_starting(pod):
        return "starting"
    if found is None and pod.get("status", {}).get("phase") == "Pending":
        return "Pending"
    if found is None or is_deleting(pod) or not pod_status.is_on_its_way(pod):
        return found
    claim = claims.get(names.claim(pod["metadata"]["name"]))
    told = await refusals.of_waiting(pod, claim, now)
    return found if told is None else f"{found}: {told}"


async def _refused(
    cluster: Cluster,
    stateful_set: JsonObject | None,
    pods: list[JsonObject],
    refusals: Refusals,
    now: datetime,
) -> dict[str, str]:
    """Pods that the StatefulSet should have and has not, as far as it is told why."""
    if stateful_set is None or not is_controlled_by(stateful_set, cluster.uid):
        return {}
    present = {pod["metadata"]["name"] for pod in pods}
    wanted = (names.pod(cluster.name, i) for i in range(stateful_set["spec"].get("replicas") or 0))
    missing = [name for name in wanted if name not in present]
    return await refusals.of_missing(stateful_set, missing, now)


async def _ask_status(nodes: Nodes, pod: JsonObject) -> NodeStatus | NodeWithoutTlsError | None:
    """What the node in ``pod`` says of itself; None when it does not answer by its own name."""
    ip = pod.get("status", {}).get("podIP")
    if ip is None:
        return None
    name = pod["metadata"]["name"]
    try:
        status = await nodes.status(ip)
    except NodeWithoutTlsError as error:
        return error
    except NodeError as error:
        logger.debug("%s at %s: %s", name, ip, error)
        return None
    if status.name != name:
        logger.warning("%s was asked at %s, but %s answered", name, ip, status.name)
        return None
    if status.member_id == UNKNOWN_ID:
        # It starts. Taken for an answer, its volume would look like another one.
        logger.debug("%s has not read its volume yet", name)
        return None
    return status


def _whom_to_ask(statuses: list[NodeStatus | None]) -> list[NodeStatus | None]:
    """For each pod, its status if its configuration is worth asking for, else None.

    The leaders if there are any (two, for a moment, after an election); else every node that
    belongs to a cluster.
    """
    leaders = [
        status if status is not None and status.leader == status.member_id else None
        for status in statuses
    ]
    if any(leaders):
        return leaders
    return [
        status if status is not None and status.cluster_id is not None else None
        for status in statuses
    ]


async def _ask_cluster(
    nodes: Nodes, pod: JsonObject, status: NodeStatus | None
) -> NodeCluster | None:
    if status is None:
        return None
    try:
        return await nodes.cluster(pod["status"]["podIP"])
    except NodeError as error:
        logger.debug("%s: %s", status.name, error)
        return None


def _pod_view(
    cluster: Cluster,
    pod: JsonObject,
    *,
    status: NodeStatus | None,
    config: NodeCluster | None,
    routing: Routing,
    trouble: str | None,
    is_plain: bool,
    now: datetime,
) -> PodView:
    metadata = pod["metadata"]
    ordinal = names.ordinal_of(cluster.name, metadata["name"])
    assert ordinal is not None
    return PodView(
        name=metadata["name"],
        ordinal=ordinal,
        uid=metadata["uid"],
        ip=pod.get("status", {}).get("podIP"),
        is_ready=is_ready(pod),
        is_deleting=is_deleting(pod),
        template_hash=annotations_of(pod).get(names.ANNOTATION_TEMPLATE_HASH),
        restarted_at=annotations_of(pod).get(names.ANNOTATION_RESTARTED_AT),
        trouble=trouble,
        is_plain=is_plain,
        is_stuck=is_stuck(pod, now.timestamp()),
        node=status,
        config=config,
        lost_seconds=lost_seconds(pod, now.timestamp()),
        is_routed=routing.is_routed,
        routing_seconds=routing.seconds,
    )
