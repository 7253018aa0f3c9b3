"""The ConfigMap that clients mount: the CA bundle, and the cluster's endpoints."""

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.model.status import TlsStatus
from raftkv_operator.resources import client_service

KEYS = ("ca.crt", "endpoints")


def build(cluster: Cluster, tls: TlsStatus) -> JsonObject:
    """Build the ConfigMap. It holds two certificates during a CA rotation."""
    certificates = "".join(item.certificate for item in tls.authorities)
    endpoints = client_service.urls(cluster).replace("http:", "https:")
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": names.ca_config_map(cluster.name)},
        "data": {"ca.crt": certificates, "endpoints": endpoints},
    }
