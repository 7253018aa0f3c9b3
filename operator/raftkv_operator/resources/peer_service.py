"""The headless Service, which gives every pod a DNS name.

It includes unready pods: a node becomes ready only after it has found a leader.
"""

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject


def build(cluster: Cluster) -> JsonObject:
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": names.peer_service(cluster.name)},
        "spec": {
            "clusterIP": "None",
            "publishNotReadyAddresses": True,
            "selector": names.selector(cluster.name),
            "ports": [
                {
                    "name": "client",
                    "port": names.CLIENT_PORT,
                    "targetPort": "client",
                    "protocol": "TCP",
                },
                {"name": "peer", "port": names.PEER_PORT, "targetPort": "peer", "protocol": "TCP"},
            ],
        },
    }
