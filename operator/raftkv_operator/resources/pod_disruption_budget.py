"""The PodDisruptionBudget. `planner/budget.py` decides which pods it covers."""

from msgspec import Struct

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject


class Budget(Struct, frozen=True, kw_only=True):
    pods: tuple[str, ...]
    min_available: int
    protects_unready: bool = True


def build(cluster: Cluster, budget: Budget) -> JsonObject:
    named = {"key": names.LABEL_POD_NAME, "operator": "In", "values": list(budget.pods)}
    policy = "IfHealthyBudget" if budget.protects_unready else "AlwaysAllow"
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": {"name": names.pod_disruption_budget(cluster.name)},
        "spec": {
            # maxUnavailable would be subtracted from the StatefulSet's size, whatever is selected.
            "minAvailable": budget.min_available,
            "selector": {"matchLabels": names.selector(cluster.name), "matchExpressions": [named]},
            "unhealthyPodEvictionPolicy": policy,
        },
    }
