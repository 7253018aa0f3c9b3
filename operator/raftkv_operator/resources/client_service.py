"""The client Service, which routes the client port to ready nodes."""

from raftkv_operator.model import names
from raftkv_operator.model.api import Cluster, TlsMode
from raftkv_operator.model.objects import JsonObject


def build(cluster: Cluster) -> JsonObject:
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
    # A hint for service meshes. They must detect the protocol if the port accepts both.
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
