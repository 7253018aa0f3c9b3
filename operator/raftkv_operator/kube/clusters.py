"""A cache of RaftKVCluster objects, updated by kopf's watch and by the operator's own writes.

Objects are kept unparsed, because a status update needs the whole object and its resourceVersion.
"""

from collections.abc import Callable
from typing import NamedTuple

from raftkv_operator.model.objects import JsonObject


class ClusterKey(NamedTuple):
    namespace: str
    name: str


def cluster_key(body: JsonObject) -> ClusterKey:
    return ClusterKey(body["metadata"]["namespace"], body["metadata"]["name"])


class Clusters:
    """The latest body of every cluster."""

    def __init__(self, *, on_gone: Callable[[ClusterKey], None] = lambda _key: None) -> None:
        """``on_gone`` is called after a cluster was removed, or replaced by one of another UID."""
        self._on_gone = on_gone
        self._bodies: dict[ClusterKey, JsonObject] = {}

    def __contains__(self, key: ClusterKey) -> bool:
        return key in self._bodies

    def __len__(self) -> int:
        return len(self._bodies)

    def keys(self) -> list[ClusterKey]:
        return list(self._bodies)

    def get(self, key: ClusterKey) -> JsonObject | None:
        return self._bodies.get(key)

    def follow(self, change: str | None, body: JsonObject) -> bool:
        """Apply a watch event, or a listed object (None). Return whether a pass is needed.

        kopf keeps the order of events only within one UID, so the last events of a deleted cluster
        may follow the first of its successor.
        """
        key = cluster_key(body)
        known = self._bodies.get(key)
        if change in ("MODIFIED", "DELETED") and known and _uid(known) != _uid(body):
            return False
        if change == "DELETED":
            self.remove(key)
            return False
        return self._store(body)

    def put(self, body: JsonObject) -> bool:
        """Store a response, unless the watch has overtaken it. Return whether its spec differs."""
        known = self._bodies.get(cluster_key(body))
        if known and _uid(known) == _uid(body) and _generation(known) > _generation(body):
            return True
        return self._store(body)

    def remove(self, key: ClusterKey) -> None:
        if self._bodies.pop(key, None) is not None:
            self._on_gone(key)

    def _store(self, body: JsonObject) -> bool:
        """Store ``body``. Return whether its UID, generation or deletion timestamp changed.

        The operator's own status writes come back through the watch and must not trigger a pass.
        """
        key = cluster_key(body)
        before = self._bodies.get(key)
        self._bodies[key] = body
        if before is not None and _uid(before) != _uid(body):
            self._on_gone(key)
        return before is None or spec_version(before) != spec_version(body)


def spec_version(body: JsonObject) -> tuple[object, ...]:
    """Return a value that changes whenever a plan for ``body`` becomes outdated."""
    return _uid(body), _generation(body), body["metadata"].get("deletionTimestamp")


def _uid(body: JsonObject) -> str:
    return str(body["metadata"]["uid"])


def _generation(body: JsonObject) -> int:
    return int(body["metadata"].get("generation", 0))
