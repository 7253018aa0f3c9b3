"""The PodDisruptionBudget, which allows as many evictions as the quorum tolerates.

Kubernetes subtracts the unready pods. A member without space, or the learner that replaces a lost
voter, can be ready although no write can count on it. Those are subtracted here.

Two voters always allow one eviction. Otherwise `kubectl drain` would hang, whereas an eviction only
delays requests until the pod is back.
"""

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject


def build(cluster: Cluster, *, voters: int, unfit: int) -> JsonObject:
    """Build the budget for two or more voters."""
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": {"name": names.pod_disruption_budget(cluster.name)},
        "spec": {
            "maxUnavailable": 1 if voters == 2 else max(0, (voters - 1) // 2 - unfit),
            "selector": {"matchLabels": names.selector(cluster.name)},
            "unhealthyPodEvictionPolicy": "IfHealthyBudget",
        },
    }
