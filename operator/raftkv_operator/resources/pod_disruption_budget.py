"""The PodDisruptionBudget, which allows as many evictions as the quorum tolerates.

Kubernetes subtracts the unready pods. A member without space can be ready although it takes no
writes, so it is subtracted here.

Two voters always allow one eviction. Otherwise `kubectl drain` would hang, whereas an eviction only
delays requests until the pod is back.
"""

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject


def build(cluster: Cluster, *, voters: int, full: int) -> JsonObject:
    """Build the budget for two or more voters."""
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": {"name": names.pod_disruption_budget(cluster.name)},
        "spec": {
            "maxUnavailable": 1 if voters == 2 else max(0, (voters - 1) // 2 - full),
            "selector": {"matchLabels": names.selector(cluster.name)},
            "unhealthyPodEvictionPolicy": "IfHealthyBudget",
        },
    }
