"""The pods' ServiceAccount. It has no permissions, and its token is not mounted."""

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject


def build(cluster: Cluster) -> JsonObject:
    return {
        "apiVersion": "v1",
        "kind": "ServiceAccount",
        "metadata": {"name": names.service_account(cluster.name)},
        "automountServiceAccountToken": False,
    }
