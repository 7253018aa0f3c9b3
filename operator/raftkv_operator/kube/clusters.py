"""A cache of RaftKVCluster objects, updated by kopf's watch and by the operator's own writes.

Objects are kept unparsed, because a status update needs the whole object and its resourceVersion.
"""

from typing import NamedTuple

from raftkv_operator.model.objects import JsonObject


class ClusterKey(NamedTuple):
    namespace: str
    name: str


def cluster_key(body: JsonObject) -> ClusterKey:
    return ClusterKey(body["metadata"]["namespace"], body["metadata"]["name"])


class Clusters:
    """The latest body of every cluster."""

    def __init__(self) -> None:
        self._bodies: dict[ClusterKey, JsonObject] = {}

    def __contains__(self, key: ClusterKey) -> bool:
        return key in self._bodies

    def __len__(self) -> int:
        return len(self._bodies)

    def keys(self) -> list[ClusterKey]:
        return list(self._bodies)

    def get(self, key: ClusterKey) -> JsonObject | None:
        return self._bodies.get(key)

    def put(self, body: JsonObject) -> bool:
        """Store ``body``. Return whether its UID, generation or deletion timestamp changed.

        The operator's own status writes come back through the watch and must not trigger a pass.
        """
        key = cluster_key(body)
        before = self._bodies.get(key)
        self._bodies[key] = body
        return before is None or _spec_version(before) != _spec_version(body)

    def remove(self, key: ClusterKey) -> None:
        self._bodies.pop(key, None)


def _spec_version(body: JsonObject) -> tuple[object, ...]:
    metadata = body["metadata"]
    return metadata["uid"], metadata.get("generation"), metadata.get("deletionTimestamp")
