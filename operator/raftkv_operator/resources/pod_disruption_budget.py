"""The PodDisruptionBudget: evictions may take what the quorum can spare, and always one pod.

Two voters can spare none. Without one eviction `kubectl drain` would hang for ever, while it costs
what a restart costs: requests wait until the pod is back.
"""

from raftkv_operator.model import names
from raftkv_operator.model.api import Cluster
from raftkv_operator.model.objects import JsonObject


def build(cluster: Cluster, *, voters: int) -> JsonObject:
    """The budget for ``voters`` voters; more than one, else there is nothing to protect."""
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
