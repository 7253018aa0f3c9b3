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


def urls(cluster: Cluster) -> str:
    """Return the Service URL, or pod URLs if the Service's certificate is from another CA."""
    if not cluster.spec.tls.secret_for_services:
        url = names.service_url(cluster.name, cluster.namespace)
        port = build(cluster)["spec"]["ports"][0]["port"]  # a patch may have changed it
        return f"{url.rpartition(':')[0]}:{port}"
    pods = (names.pod(cluster.name, i) for i in range(min(max(cluster.spec.replicas, 1), 3)))
    return ",".join(names.client_url(cluster.name, cluster.namespace, pod) for pod in pods)
