"""The PodMonitor, for clusters that run the Prometheus operator."""

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.resources import override


def build(cluster: Cluster) -> JsonObject:
    item = {
        "apiVersion": "monitoring.coreos.com/v1",
        "kind": "PodMonitor",
        "metadata": {"name": names.pod_monitor(cluster.name)},
        "spec": {
            "selector": {"matchLabels": names.selector(cluster.name)},
            "podMetricsEndpoints": [
                {
                    "port": "metrics",
                    "path": "/metrics",
                    # Dashboards and alerts show the instance label, so use the pod name.
                    "relabelings": [
                        {
                            "sourceLabels": ["__meta_kubernetes_pod_name"],
                            "targetLabel": "instance",
                        }
                    ],
                }
            ],
        },
    }
    return override.patched(cluster, "PodMonitor", item)
