"""The Service for clients: ready nodes, the client port only."""

from raftkv_operator.model import names
from raftkv_operator.model.api import Cluster, TlsMode
from raftkv_operator.model.objects import JsonObject


def build(cluster: Cluster) -> JsonObject:
    """The client Service of ``cluster``."""
    service = cluster.spec.service
    metadata: JsonObject = {"name": names.client_service(cluster.name)}
    if service.annotations:
        metadata["annotations"] = dict(service.annotations)
    port: JsonObject = {
        "name": "client",
        "port": names.CLIENT_PORT,
        "targetPort": "client",
        "protocol": "TCP",
    }
    # For service meshes, which read along. Where a port takes both, they must look for themselves.
    protocol = {TlsMode.DISABLED: "http", TlsMode.REQUIRED: "https"}.get(cluster.tls_mode)
    if protocol is not None:
        port["appProtocol"] = protocol
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": metadata,
        "spec": {
            "type": service.type.value,
            "selector": names.selector(cluster.name),
            "ports": [port],
        },
    }
