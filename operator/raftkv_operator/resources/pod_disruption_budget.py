"""The PodDisruptionBudget, which allows as many evictions as the quorum tolerates.

At least one is always allowed. Otherwise `kubectl drain` would hang with two voters, whereas an
eviction only delays requests until the pod is back.
"""

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject


def build(cluster: Cluster, *, voters: int) -> JsonObject:
    """Build the budget for two or more voters."""
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": {"name": names.pod_disruption_budget(cluster.name)},
        "spec": {
            "maxUnavailable": max(1, (voters - 1) // 2),
            "selector": {"matchLabels": names.selector(cluster.name)},
            "unhealthyPodEvictionPolicy": "IfHealthyBudget",
        },
    }
