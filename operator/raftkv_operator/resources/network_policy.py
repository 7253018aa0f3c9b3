"""The NetworkPolicy, which limits the peer port to members and the admin port to the operator.

Probes need no rule, because network policies never block the kubelet.

When a cluster is deleted, Kubernetes deletes this policy first, while the members still drain.
A pod that no policy selects accepts everyone, so members that allow anonymous callers have a copy
of it, the *isolation* policy. It has no owner, because a foreground deletion would collect it early
even if the pods owned it. `controller/policy_sweeper.py` deletes it.
"""

from collections.abc import Collection

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject, labels_of


def build(
    cluster: Cluster,
    *,
    operator_namespace: str | None,
    is_restoring: bool = False,
    sidecar_ports: Collection[tuple[int, str]] = (),
) -> JsonObject:
    """Build the policy.

    If ``operator_namespace`` is None, the operator runs outside Kubernetes at an unknown address,
    and the admin port stays open. ``sidecar_ports`` are open to the same sources as the metrics.
    """
    members = {"podSelector": {"matchLabels": names.selector(cluster.name)}}
    policy = cluster.spec.network_policy
    admin_from: list[JsonObject] = []
    if operator_namespace is not None:
        admin_from = [
            {
                "namespaceSelector": {
                    "matchLabels": {"kubernetes.io/metadata.name": operator_namespace}
                },
                "podSelector": {"matchLabels": {names.LABEL_NAME: "raftkv-operator"}},
            }
        ]
        if is_restoring:
            labels = names.restore_labels(cluster.name)
            admin_from.append({"podSelector": {"matchLabels": labels}})
    # Members may forward a request to the leader's client port.
    client_from = [*policy.client_from, members] if policy.client_from else []
    if client_from and cluster.spec.backup is not None:
        client_from.append({"podSelector": {"matchLabels": names.backup_labels(cluster.name)}})
        if cluster.spec.backup.continuous:
            labels = names.archive_labels(cluster.name)
            client_from.append({"podSelector": {"matchLabels": labels}})
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": names.network_policy(cluster.name)},
        "spec": {
            "podSelector": {"matchLabels": names.selector(cluster.name)},
            "policyTypes": ["Ingress"],
            "ingress": [
                _rule(names.CLIENT_PORT, client_from),
                _rule(names.PEER_PORT, [members]),
                _rule(names.METRICS_PORT, policy.metrics_from),
                _rule(names.ADMIN_PORT, admin_from),
                *(_rule(port, policy.metrics_from, kind) for port, kind in sorted(sidecar_ports)),
            ],
        },
    }


def build_isolation(cluster: Cluster, policy: JsonObject) -> JsonObject:
    """Copy ``policy``. Stricter rules would cut clients off whenever the original is missing."""
    name = names.isolation_policy(cluster.name)
    return {**policy, "metadata": {"name": name, "annotations": names.ARGO_ANNOTATIONS}}


def is_isolation_of(cluster: str, item: JsonObject) -> bool:
    has_name = item["metadata"]["name"] == names.isolation_policy(cluster)
    return has_name and names.labels(cluster).items() <= labels_of(item).items()


def admits_all_clients(live: JsonObject) -> bool:
    return _rule(names.CLIENT_PORT, []) in live["spec"].get("ingress", ())


def _rule(port: int, sources: list[JsonObject], protocol: str = "TCP") -> JsonObject:
    """Build an ingress rule. An empty ``sources`` list allows all sources."""
    rule: JsonObject = {"ports": [{"port": port, "protocol": protocol}]}
    if sources:
        rule["from"] = sources
    return rule
