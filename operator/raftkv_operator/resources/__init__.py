"""Pure builders for the objects that a cluster owns, one module per object.

Builders omit empty values, because the API server drops them and they would always appear as drift.
To add an object, write its builder, add its kind to `OWNED_KINDS` and its verbs to the chart's
role, and update the golden files in tests/operator/resources/testdata.
"""

import hashlib
import json
from collections.abc import Mapping

from msgspec import Struct, structs

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject, ObjectKey, ResourceKind
from raftkv_operator.model.observed import Anonymous, TokenKeys
from raftkv_operator.model.spec import StorageSpec
from raftkv_operator.resources import (
    access_config_map,
    backup_job,
    ca_config_map,
    client_service,
    network_policy,
    override,
    peer_service,
    pod_disruption_budget,
    pod_monitor,
    service_account,
    stateful_set,
)

STATEFUL_SET = ResourceKind("apps/v1", "StatefulSet", "statefulsets")
SERVICE = ResourceKind("v1", "Service", "services")
CONFIG_MAP = ResourceKind("v1", "ConfigMap", "configmaps")
SERVICE_ACCOUNT = ResourceKind("v1", "ServiceAccount", "serviceaccounts")
POD_DISRUPTION_BUDGET = ResourceKind("policy/v1", "PodDisruptionBudget", "poddisruptionbudgets")
NETWORK_POLICY = ResourceKind("networking.k8s.io/v1", "NetworkPolicy", "networkpolicies")
JOB = ResourceKind("batch/v1", "Job", "jobs")
CRON_JOB = ResourceKind("batch/v1", "CronJob", "cronjobs")
DEPLOYMENT = ResourceKind("apps/v1", "Deployment", "deployments")
POD_MONITOR = ResourceKind("monitoring.coreos.com/v1", "PodMonitor", "podmonitors")

SECRET = ResourceKind("v1", "Secret", "secrets")  # created, but never read
POD = ResourceKind("v1", "Pod", "pods")  # created by the StatefulSet
CLAIM = ResourceKind("v1", "PersistentVolumeClaim", "persistentvolumeclaims")
# EndpointSlices inherit their Service's labels, so the same selector matches them.
ENDPOINT_SLICE = ResourceKind("discovery.k8s.io/v1", "EndpointSlice", "endpointslices")
EVENT = ResourceKind("v1", "Event", "events")
WATCHED_KINDS = (POD, CLAIM, ENDPOINT_SLICE, JOB)

OWNED_KINDS = (
    SERVICE_ACCOUNT,
    CONFIG_MAP,
    SERVICE,
    NETWORK_POLICY,
    POD_DISRUPTION_BUDGET,
    STATEFUL_SET,
    POD_MONITOR,
    CRON_JOB,
    DEPLOYMENT,
)

# Kinds that a setting can disable. The others exist as long as the cluster does.
SWITCHED_KINDS = (NETWORK_POLICY, POD_DISRUPTION_BUDGET, POD_MONITOR, CRON_JOB, DEPLOYMENT)

# Kinds whose CRD may not be installed.
OPTIONAL_KINDS = (POD_MONITOR,)


class Targets(Struct, frozen=True, kw_only=True):
    """The planner's decisions, which are the builders' input."""

    replicas: int
    budget: pod_disruption_budget.Budget | None = None  # None for a single voter
    operator_namespace: str | None  # None if the operator runs outside Kubernetes
    has_pod_monitors: bool
    assigns_users: bool = False  # the platform assigns user IDs
    is_restoring: bool = False  # the restore Job may use the admin port
    live_stateful_set: JsonObject | None = None
    cluster_domain: str = "cluster.local"
    tokens: TokenKeys | None = None
    anonymous: Anonymous = Anonymous.LOCAL  # for the access file; see `planner/openness.py`
    live: Mapping[ObjectKey, JsonObject] = {}
    now: str = ""
    backup_storage: StorageSpec | None = None  # replaces `spec.storage` for scratch volumes
    # During an update, the cluster with the pod settings that last worked; see `planner/canary.py`.
    working: Cluster | None = None
    offers_update: bool = True  # the StatefulSet has the spec's pod settings, not those


def desired_objects(cluster: Cluster, targets: Targets) -> list[JsonObject]:
    """Return all objects that should exist, in the order in which they are applied.

    The access file and the network policy precede the StatefulSet, so no pod starts without them.
    The client Service and its users come last; the planner defers them until bootstrap is done.
    What only the pods of the working template need stays until the last of them is replaced.
    """
    spec, working = cluster.spec, targets.working or cluster
    desired = [service_account.build(cluster), peer_service.build(cluster)]
    if cluster.tls is not None:
        desired.append(ca_config_map.build(cluster, cluster.tls))
    if cluster.tls is not None or cluster.is_plain:
        desired.append(
            access_config_map.build(
                cluster,
                cluster.tls,
                targets.tokens,
                anonymous=targets.anonymous,
                is_restoring=targets.is_restoring,
                live=targets.live.get(ObjectKey("ConfigMap", access_config_map.name(cluster))),
                now=targets.now,
                awaits_client_ca=spec.tls.client_ca_from
                not in (None, working.spec.tls.client_ca_from),
            )
        )
    if spec.network_policy.enabled:
        policy = network_policy.build(
            cluster,
            operator_namespace=targets.operator_namespace,
            is_restoring=targets.is_restoring,
            sidecar_ports=override.sidecar_ports(cluster) | override.sidecar_ports(working),
        )
        desired.append(policy)
        if _is_isolated(cluster):
            desired.append(network_policy.build_isolation(cluster, policy))
    if spec.pod_disruption_budget.enabled and targets.budget is not None:
        desired.append(pod_disruption_budget.build(cluster, targets.budget))
    desired.append(_build_stateful_set(cluster if targets.offers_update else working, targets))
    if spec.monitoring.pod_monitor and targets.has_pod_monitors:
        desired.append(pod_monitor.build(cluster))
    desired.append(client_service.build(cluster))
    if spec.backup is not None:
        storage = targets.backup_storage or spec.storage
        source = structs.replace(working, spec=structs.replace(working.spec, storage=storage))
        desired.append(backup_job.build(source, spec.backup, assigns_users=targets.assigns_users))
        if spec.backup.continuous:
            desired.append(
                backup_job.build_archive(
                    source,
                    spec.backup,
                    # The archiver stops after the nodes, so it sees the last change.
                    replicas=min(1, targets.replicas),
                    assigns_users=targets.assigns_users,
                )
            )
    # Only the StatefulSet's own metadata waits for the update, so that it can always be applied.
    is_kept = not targets.offers_update
    return [
        _finish(working if is_kept and item["kind"] == STATEFUL_SET.name else cluster, item)
        for item in desired
    ]


def _is_isolated(cluster: Cluster) -> bool:
    return cluster.spec.is_open and cluster.spec.network_policy.enabled


def with_pods(cluster: Cluster, targets: Targets, replicas: int) -> JsonObject:
    """Build the StatefulSet with a different number of replicas."""
    source = cluster if targets.offers_update else targets.working or cluster
    return _finish(source, _build_stateful_set(source, structs.replace(targets, replicas=replicas)))


def fallback(cluster: Cluster, targets: Targets, replicas: int) -> JsonObject | None:
    """Build the StatefulSet to apply if Kubernetes rejects an update. Return None without one."""
    if targets.working in (None, cluster) or not targets.offers_update:
        return None
    return with_pods(cluster, structs.replace(targets, offers_update=False), replicas)


def _build_stateful_set(cluster: Cluster, targets: Targets) -> JsonObject:
    return stateful_set.build(
        cluster,
        replicas=targets.replicas,
        live=targets.live_stateful_set,
        assigns_users=targets.assigns_users,
        cluster_domain=targets.cluster_domain,
    )


def claimed_keys(cluster: Cluster) -> list[tuple[ResourceKind, str]]:
    """Return the kind and name of every object that the spec calls for."""
    name, spec = cluster.name, cluster.spec
    keys = [
        (SERVICE_ACCOUNT, names.service_account(name)),
        (SERVICE, names.peer_service(name)),
        (SERVICE, names.client_service(name)),
        (STATEFUL_SET, names.stateful_set(name)),
    ]
    if cluster.tls is not None:
        keys.append((CONFIG_MAP, names.ca_config_map(name)))
    if cluster.tls is not None or cluster.is_plain:
        keys.append((CONFIG_MAP, access_config_map.name(cluster)))
    if spec.network_policy.enabled:
        keys.append((NETWORK_POLICY, names.network_policy(name)))
    if _is_isolated(cluster):
        keys.append((NETWORK_POLICY, names.isolation_policy(name)))
    if spec.pod_disruption_budget.enabled:  # depends on current members, not on the spec
        keys.append((POD_DISRUPTION_BUDGET, names.pod_disruption_budget(name)))
    if spec.monitoring.pod_monitor:
        keys.append((POD_MONITOR, names.pod_monitor(name)))
    if spec.backup is not None:
        keys.append((CRON_JOB, names.backup_job(name)))
        if spec.backup.continuous:
            keys.append((DEPLOYMENT, names.archive(name)))
    return keys


def _finish(cluster: Cluster, item: JsonObject) -> JsonObject:
    """Add the namespace, labels, owner and applied hash that all owned objects share."""
    metadata = dict(item["metadata"])
    metadata["namespace"] = cluster.namespace
    labels = {**metadata.get("labels", {}), **names.labels(cluster.name)}
    metadata |= cluster.metadata(labels, metadata.get("annotations"))
    if metadata["name"] != names.isolation_policy(cluster.name):
        metadata["ownerReferences"] = [names.owner_reference(cluster.name, cluster.uid)]
    built = {**item, "metadata": metadata}
    metadata["annotations"] = {
        **(metadata.get("annotations") or {}),
        names.ANNOTATION_APPLIED_HASH: _digest(built),
    }
    return built


def _digest(built: JsonObject) -> str:
    """Hash an object without its claim templates, which are copied from the live object."""
    spec = built.get("spec") or {}
    chosen = {name: value for name, value in spec.items() if name != "volumeClaimTemplates"}
    text = json.dumps({**built, "spec": chosen}, sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:16]
