"""Read everything that one reconcile pass needs into an `Observed`.

Objects come from the watch caches. An expected object that is not cached is fetched directly,
because a foreign object with the same name lacks the operator's labels. Nodes are queried
concurrently by IP, and a response under a different name is discarded.
"""

import asyncio
import logging
from collections import Counter
from contextlib import suppress
from datetime import datetime

from msgspec import structs

from raftkv_operator.controller.loss_clock import LossClock
from raftkv_operator.kube.clusters import ClusterKey
from raftkv_operator.kube.endpoints import Endpoints, Routing
from raftkv_operator.kube.machines import Machines
from raftkv_operator.kube.pod_failures import PodFailures, classes_named
from raftkv_operator.kube.rest import Kube
from raftkv_operator.kube.watch import Caches
from raftkv_operator.model import names, pod_status
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.errors import NodeError, NodeRefusedError, NotFoundError
from raftkv_operator.model.objects import (
    JsonObject,
    ObjectKey,
    ResourceKind,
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
    MachineFacts,
    NodeCluster,
    NodeStatus,
    Observed,
    PodView,
    TokenKeys,
)
from raftkv_operator.model.pod_status import is_ready, is_stuck
from raftkv_operator.nodes.ca import Secrets
from raftkv_operator.nodes.client import Nodes
from raftkv_operator.nodes.credentials import Identity
from raftkv_operator.planner.claims import created_for
from raftkv_operator.planner.pinning import scheduling_change
from raftkv_operator.planner.spreading import awaiting_machine
from raftkv_operator.resources import (
    CLAIM,
    CRON_JOB,
    DEPLOYMENT,
    ENDPOINT_SLICE,
    JOB,
    OWNED_KINDS,
    POD,
    POD_DISRUPTION_BUDGET,
    POD_MONITOR,
    SERVICE,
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
    pod_failures: PodFailures,
    machines: Machines,
    loss_clock: LossClock,
    identity: Identity,
    secrets: Secrets,
    now: datetime,
    assigns_users: bool = False,
    cluster_domain: str = "cluster.local",
) -> Observed:
    """Read the cluster's objects, pods, claims and nodes. Raise KubeError if a read fails."""
    pod_monitors = caches.of(POD_MONITOR.name, cluster.namespace)
    assert pod_monitors is not None
    if cluster.spec.monitoring.pod_monitor and not pod_monitors.is_served:
        pod_monitors.check_kind()
    objects = await _objects(cluster, kube, caches)
    stateful_set = objects.get(ObjectKey(STATEFUL_SET.name, names.stateful_set(cluster.name)))
    pods = _pods(cluster, caches, stateful_set)
    routing = endpoints.update(
        ClusterKey(cluster.namespace, cluster.name), pods, _slices(cluster, caches)
    )
    claims = await _claims(cluster, kube, caches)
    # These reads may be slow, so they precede the nodes' reports, which must be fresh.
    facts = await asyncio.gather(
        *(_machine_facts(cluster, pod, pods, claims, machines, now=now) for pod in pods)
    )
    responses = await asyncio.gather(*(_read_status(nodes, pod) for pod in pods))
    statuses = [response if isinstance(response, NodeStatus) else None for response in responses]
    configs = await asyncio.gather(
        *(
            _read_cluster(nodes, pod, status)
            for pod, status in zip(pods, _config_sources(statuses), strict=True)
        )
    )
    down_reasons = [await _down_reason(pod, claims, pod_failures, now) for pod in pods]
    # A missing Secret can hold up only a pod that has a machine.
    is_ca_awaited = any(
        reason and not pod_status.is_unschedulable(pod)
        for pod, reason in zip(pods, down_reasons, strict=True)
    )
    keys = await identity.keys(cluster, now)
    job_cache = caches.of(JOB.name, cluster.namespace)
    assert job_cache is not None
    jobs = tuple(job_cache.of_cluster(cluster.namespace, cluster.name))
    views = []
    for pod, response, config, down_reason, known in zip(
        pods, responses, configs, down_reasons, facts, strict=True
    ):
        claim = claims.get(names.claim(pod["metadata"]["name"]))
        views.append(
            _pod_view(
                cluster,
                pod,
                status=response if isinstance(response, NodeStatus) else None,
                config=config,
                routing=routing[pod["metadata"]["uid"]],
                down_reason=down_reason,
                lost_seconds=loss_clock.lost_seconds(pod, known.is_lost, now.timestamp()),
                awaits_machine=await pod_failures.awaits_machine(pod, claim, now),
                facts=known,
                rejection=str(response) if isinstance(response, NodeRefusedError) else None,
                now=now,
            )
        )
    observed = Observed(
        objects=objects,
        pods=tuple(views),
        refused=await _refused(cluster, stateful_set, pods, pod_failures, now),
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
        is_ca_lost=await secrets.is_gone(cluster, now, is_awaited=is_ca_awaited),
        jobs=jobs,
    )
    stalled = await _stalled(observed, pod_failures, now)
    classes = filter(None, (created_for(claim)[1] for claim in claims.values()))
    refused_classes = classes_named(classes, stalled.values())
    return structs.replace(observed, stalled=stalled, refused_classes=refused_classes)


async def _machine_facts(
    cluster: Cluster,
    pod: JsonObject,
    members: list[JsonObject],
    claims: dict[str, JsonObject],
    machines: Machines,
    *,
    now: datetime,
) -> MachineFacts:
    """Ask the questions about machines that this member raises, which usually are none."""
    name, placement = pod["metadata"]["name"], cluster.status.placement
    claim = claims.get(names.claim(name))
    volume = None if claim is None else claim["spec"].get("volumeName")
    if cluster.status.bootstrap is None:
        return MachineFacts()
    if volume and pod_status.is_unschedulable(pod):
        return MachineFacts(is_lost=await machines.is_lost(pod, volume, members, now))
    if not pod["spec"].get("nodeName"):
        return MachineFacts()
    is_lost = can_spread = can_update = None
    if not is_ready(pod) or pod_status.is_stuck_terminating(pod, now.timestamp()):
        is_lost = await machines.is_down(pod, now)
    if volume and placement is not None and name in awaiting_machine(cluster):
        voters = Counter(item.machine for item in placement.members)
        can_spread = await machines.can_spread(pod, volume, voters, now)
    if volume and (change := scheduling_change(cluster, pod)) is not None:
        can_update = await machines.can_update(pod, volume, *change, now)
    return MachineFacts(is_lost=is_lost, can_spread=can_spread, can_update=can_update)


async def _stalled(observed: Observed, failures: PodFailures, now: datetime) -> dict[str, str]:
    """Return the reasons why Jobs and archiver pods cannot start, keyed by UID."""
    reasons = {
        job["metadata"]["uid"]: await failures.of_job(job, observed.pods_of(job), now)
        for job in observed.jobs
    }
    for pod in observed.archive_pods:
        reasons[pod["metadata"]["uid"]] = await failures.of_stalled(pod, now)
    return {uid: reason for uid, reason in reasons.items() if reason is not None}


def _is_never_created(cluster: Cluster, kind: ResourceKind) -> bool:
    """Return whether this spec never needs the kind, so that fetching it can be skipped.

    A single voter has no disruption budget. Without this check, an idle cluster would cost one API
    request per pass.
    """
    if kind != POD_DISRUPTION_BUDGET:
        return False
    record = cluster.status.bootstrap
    voters = [member.name for member in cluster.status.members if member.voter]
    present = 0 if record is None else len(voters or record.members)
    return max(cluster.spec.replicas, present) <= 1


def _deferred(cluster: Cluster, pods: list[JsonObject]) -> set[ObjectKey]:
    """Return the objects that wait for a bootstrap, if no pod is running to start one.

    Fetching them would cost a stalled cluster an API request each in every pass. A conflict over
    their names is still found before they are created.
    """
    if cluster.status.bootstrap is not None or not pods:
        return set()
    if not all(map(pod_status.down_reason, pods)):
        return set()
    return {
        ObjectKey(SERVICE.name, names.client_service(cluster.name)),
        ObjectKey(CRON_JOB.name, names.backup_job(cluster.name)),
        ObjectKey(DEPLOYMENT.name, names.archive(cluster.name)),
    }


async def _claims(cluster: Cluster, kube: Kube, caches: Caches) -> dict[str, JsonObject]:
    """Return the claims of the cluster's pods, by name."""
    cache = caches.of(CLAIM.name, cluster.namespace)
    assert cache is not None
    claims = {
        item["metadata"]["name"]: item
        for item in cache.of_cluster(cluster.namespace, cluster.name)
        if names.claimant(cluster.name, item["metadata"]["name"]) is not None
    }
    for member in cluster.status.hibernated:
        name = names.claim(member.pod)
        if name not in claims:  # a manually restored claim may lack our labels
            with suppress(NotFoundError):
                claims[name] = await kube.get(CLAIM, cluster.namespace, name)
    return claims


def _slices(cluster: Cluster, caches: Caches) -> list[JsonObject]:
    cache = caches.of(ENDPOINT_SLICE.name, cluster.namespace)
    assert cache is not None
    return cache.of_cluster(cluster.namespace, cluster.name)


async def _objects(cluster: Cluster, kube: Kube, caches: Caches) -> dict[ObjectKey, JsonObject]:
    """Return the live objects with the names that the cluster uses, regardless of owner."""
    objects: dict[ObjectKey, JsonObject] = {}
    for kind in OWNED_KINDS:
        cache = caches.of(kind.name, cluster.namespace)
        assert cache is not None
        for item in cache.of_cluster(cluster.namespace, cluster.name):
            objects[key_of(item)] = item
    stateful_set = objects.get(ObjectKey(STATEFUL_SET.name, names.stateful_set(cluster.name)))
    deferred = _deferred(cluster, _pods(cluster, caches, stateful_set))
    for kind, name in claimed_keys(cluster):
        key = ObjectKey(kind.name, name)
        cache = caches.of(kind.name, cluster.namespace)
        assert cache is not None
        if key in objects or key in deferred:
            continue
        if not cache.is_served or _is_never_created(cluster, kind):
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
    """Return the StatefulSet's pods by ordinal.

    This includes pods without an owner, which exist while the StatefulSet is being recreated.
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


async def _down_reason(
    pod: JsonObject, claims: dict[str, JsonObject], pod_failures: PodFailures, now: datetime
) -> str | None:
    """Explain why a pod is not running, from its status or from Events."""
    found = pod_status.down_reason(pod)
    if found is None and pod_status.is_starting(pod):
        return "starting"
    if found is None and pod.get("status", {}).get("phase") == "Pending":
        return "Pending"
    if found is None or is_deleting(pod) or not pod_status.is_pending(pod):
        return found
    claim = claims.get(names.claim(pod["metadata"]["name"]))
    explanation = await pod_failures.of_waiting(pod, claim, now)
    return found if explanation is None else f"{found}: {explanation}"


async def _refused(
    cluster: Cluster,
    stateful_set: JsonObject | None,
    pods: list[JsonObject],
    pod_failures: PodFailures,
    now: datetime,
) -> dict[str, str]:
    """Return the StatefulSet's missing pods and, where known, why they were not created."""
    if stateful_set is None or not is_controlled_by(stateful_set, cluster.uid):
        return {}
    present = {pod["metadata"]["name"] for pod in pods}
    expected = (
        names.pod(cluster.name, i) for i in range(stateful_set["spec"].get("replicas") or 0)
    )
    missing = [name for name in expected if name not in present]
    return await pod_failures.of_missing(stateful_set, missing, now)


async def _read_status(nodes: Nodes, pod: JsonObject) -> NodeStatus | NodeRefusedError | None:
    """Query a node's status. Return a rejection of our credentials, or None for other failures."""
    ip = pod.get("status", {}).get("podIP")
    if ip is None:
        return None
    name = pod["metadata"]["name"]
    try:
        status = await nodes.status(ip)
    except NodeError as error:
        logger.debug("%s at %s: %s", name, ip, error)
        return error if isinstance(error, NodeRefusedError) and error.status in (401, 403) else None
    if status.name != name:
        logger.warning("expected %s at %s, but %s responded", name, ip, status.name)
        return None
    if status.member_id == UNKNOWN_ID:
        # The node is still starting. Its placeholder ID would be mistaken for a lost volume.
        logger.debug("%s has not read its volume yet", name)
        return None
    return status


def _config_sources(statuses: list[NodeStatus | None]) -> list[NodeStatus | None]:
    """Select the nodes whose configuration to read, replacing the others with None.

    These are the leaders (briefly two after an election), or all members if there is none.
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


async def _read_cluster(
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
    down_reason: str | None,
    lost_seconds: float,
    awaits_machine: bool,
    facts: MachineFacts,
    rejection: str | None,
    now: datetime,
) -> PodView:
    metadata = pod["metadata"]
    ordinal = names.ordinal_of(cluster.name, metadata["name"])
    assert ordinal is not None
    restarts, last_exit = pod_status.crashes(pod)
    recent_exits, recent_exit = pod_status.recent_exits(pod, now.timestamp())
    return PodView(
        name=metadata["name"],
        ordinal=ordinal,
        uid=metadata["uid"],
        ip=pod.get("status", {}).get("podIP"),
        is_ready=is_ready(pod),
        is_deleting=is_deleting(pod),
        template_hash=annotations_of(pod).get(names.ANNOTATION_TEMPLATE_HASH),
        pull_hash=annotations_of(pod).get(names.ANNOTATION_PULL_HASH),
        machine=pod.get("spec", {}).get("nodeName"),
        restarted_at=annotations_of(pod).get(names.ANNOTATION_RESTARTED_AT),
        down_reason=down_reason,
        rejection=rejection,
        access_hash=annotations_of(pod).get(names.ANNOTATION_ACCESS_HASH),
        is_stuck=is_stuck(pod, now.timestamp()),
        is_stuck_terminating=pod_status.is_stuck_terminating(pod, now.timestamp()),
        unready_seconds=pod_status.unready_seconds(pod, now.timestamp()),
        ready_seconds=pod_status.ready_seconds(pod, now.timestamp()),
        is_new=pod_status.is_new(pod),
        sidecars=pod_status.sidecars(pod),
        held_by=pod_status.held_by(pod),
        recent_exits=recent_exits,
        recent_exit=recent_exit,
        restarts=restarts,
        last_exit=last_exit,
        node=status,
        config=config,
        lost_seconds=lost_seconds,
        awaits_machine=awaits_machine,
        facts=facts,
        is_routed=routing.is_routed,
        routing_seconds=routing.seconds,
    )
