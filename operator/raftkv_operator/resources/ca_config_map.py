"""The ConfigMap with the CA bundle for clients."""

from raftkv_operator.model import names
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.model.status import TlsStatus


def build(cluster: str, tls: TlsStatus) -> JsonObject:
    """Build the ConfigMap. It holds two certificates during a CA rotation."""
    certificates = "".join(item.certificate for item in tls.authorities)
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": names.ca_config_map(cluster)},
        "data": {"ca.crt": certificates},
    }
