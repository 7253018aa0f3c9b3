"""Delete the isolation policy of a deleted cluster, once its last member has stopped.

That policy has no owner (`resources/network_policy.py`), so Kubernetes does not collect it. If the
operator is not running, it stays, and selects no pod.
"""

import asyncio
import logging

from raftkv_operator.kube.clusters import ClusterKey, Clusters
from raftkv_operator.kube.lease import Gate
from raftkv_operator.kube.rest import Kube
from raftkv_operator.kube.watch import Caches
from raftkv_operator.model import names
from raftkv_operator.model.errors import KubeError, NotFoundError
from raftkv_operator.model.objects import JsonObject, labels_of
from raftkv_operator.resources import NETWORK_POLICY, POD, network_policy

logger = logging.getLogger(__name__)

_INTERVAL_SECONDS = 5.0


class PolicySweeper:
    def __init__(self, *, kube: Kube, caches: Caches, clusters: Clusters, gate: Gate) -> None:
        self._kube = kube
        self._caches = caches
        self._clusters = clusters
        self._gate = gate

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_INTERVAL_SECONDS)
            await self.sweep()

    async def sweep(self) -> None:
        """Make no request unless a policy is left over."""
        caches = (cache for cache in self._caches.all() if cache.kind == NETWORK_POLICY)
        for policy in [each for cache in caches for each in cache.all()]:
            metadata = policy["metadata"]
            key = ClusterKey(metadata["namespace"], labels_of(policy).get(names.LABEL_INSTANCE, ""))
            if network_policy.is_isolation_of(key.name, policy) and self._is_gone(key):
                try:
                    await self._delete(key, policy)
                except KubeError as error:
                    logger.warning("%s/%s: cannot delete %s: %s", *key, metadata["name"], error)

    def _is_gone(self, key: ClusterKey) -> bool:
        if key in self._clusters or not self._caches.are_current(key.namespace):
            return False
        pods = self._caches.of(POD.name, key.namespace)
        return pods is not None and not pods.of_cluster(*key) and self._gate.is_open

    async def _delete(self, key: ClusterKey, policy: JsonObject) -> None:
        try:  # after a start, the operator may not have listed the clusters yet
            await self._kube.get(names.CLUSTER_KIND, *key)
        except NotFoundError:
            name, uid = policy["metadata"]["name"], policy["metadata"]["uid"]
            await self._kube.delete(NETWORK_POLICY, key.namespace, name, uid=uid)
            logger.info("%s/%s: deleted NetworkPolicy %s", *key, name)
