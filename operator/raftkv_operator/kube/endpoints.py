"""Track how long each pod has been in, or out of, the client Service's EndpointSlices.

Readiness reaches the EndpointSlices after an unknown delay, and slices have no timestamps, so the
time of the first observation is kept in memory. A restarted operator starts counting again, which
can only make it wait longer.
"""

from collections.abc import Callable, Iterable, Mapping

from msgspec import Struct

from raftkv_operator.kube.clusters import ClusterKey
from raftkv_operator.model import names
from raftkv_operator.model.objects import JsonObject, labels_of


class Routing(Struct, frozen=True):
    """Whether a pod receives traffic, and how long that has been observed."""

    is_routed: bool = False
    seconds: float = 0.0


class _Seen(Struct, frozen=True):
    is_routed: bool
    since: float  # monotonic seconds


class Endpoints:
    """The last observed routing, by cluster and pod UID."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._seen: dict[ClusterKey, dict[str, _Seen]] = {}

    def update(
        self, key: ClusterKey, pods: Iterable[JsonObject], slices: Iterable[JsonObject]
    ) -> Mapping[str, Routing]:
        """Record the cluster's current ``slices``, and return each pod's routing by UID."""
        now = self._monotonic()
        known = self._seen.get(key, {})
        routed = routed_to(key.name, slices)
        current: dict[str, _Seen] = {}
        for pod in pods:
            uid = pod["metadata"]["uid"]
            is_routed = not routed.isdisjoint((uid, *_addresses(pod)))
            last = known.get(uid)
            is_same = last is not None and last.is_routed is is_routed
            current[uid] = last if last is not None and is_same else _Seen(is_routed, now)
        self._seen[key] = current
        return {uid: Routing(seen.is_routed, now - seen.since) for uid, seen in current.items()}

    def discard(self, key: ClusterKey) -> None:
        self._seen.pop(key, None)


def routed_to(cluster: str, slices: Iterable[JsonObject]) -> set[str]:
    """Return the pod UIDs and addresses that the client Service routes to.

    The headless Service is ignored, because it lists unready pods too.
    """
    service = names.client_service(cluster)
    routed: set[str] = set()
    for item in slices:
        if labels_of(item).get(names.LABEL_SERVICE) != service:
            continue
        for endpoint in item.get("endpoints") or ():
            # The API defines an absent value as ready.
            if (endpoint.get("conditions") or {}).get("ready") is False:
                continue
            routed.update(endpoint.get("addresses") or ())
            uid = (endpoint.get("targetRef") or {}).get("uid")
            if uid is not None:
                routed.add(uid)
    return routed


def _addresses(pod: JsonObject) -> list[str]:
    status = pod.get("status", {})
    several = [item["ip"] for item in status.get("podIPs") or () if "ip" in item]
    return several or [ip for ip in (status.get("podIP"),) if ip]
