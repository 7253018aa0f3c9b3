"""The ConfigMap with the certificates of the cluster's authorities: what clients trust."""

from raftkv_operator.model import names
from raftkv_operator.model.api import TlsStatus
from raftkv_operator.model.objects import JsonObject


def build(cluster: str, tls: TlsStatus) -> JsonObject:
    """The ConfigMap of the cluster of this name; two certificates while one replaces another."""
    certificates = "".join(item.certificate for item in tls.authorities)
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": names.authority_config_map(cluster)},
        "data": {"ca.crt": certificates},
    }
