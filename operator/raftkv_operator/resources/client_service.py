"""The client Service, which routes the client port to ready nodes."""

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.model.spec import TlsMode
from raftkv_operator.resources import override


def build(cluster: Cluster) -> JsonObject:
    service = cluster.spec.service
    metadata: JsonObject = {"name": names.client_service(cluster.name)}
    if service.annotations:
        metadata["annotations"] = dict(service.annotations)
    client: JsonObject = {
        "name": "client",
        "port": names.CLIENT_PORT,
        "targetPort": "client",
        "protocol": "TCP",
    }
    # Otherwise a mesh must detect the protocol: "http" would make it treat gRPC as HTTP/1.1.
    if cluster.tls_mode is TlsMode.REQUIRED:
        client["appProtocol"] = "https"
    item: JsonObject = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": metadata,
        "spec": {
            "type": service.type.value,
            "selector": names.selector(cluster.name),
            "ports": [client],
        },
    }
    item = override.patched(cluster, "Service", item)
    # Ports that the patch adds, such as 443, lead to the client port too.
    ports = [{"targetPort": "client", "protocol": "TCP", **each} for each in item["spec"]["ports"]]
    return {**item, "spec": {**item["spec"], "ports": ports}}


def port(cluster: Cluster) -> int:
    """Return the number of the Service's port `client`, which a patch may have changed."""
    return int(build(cluster)["spec"]["ports"][0]["port"])
