"""Watch caches of the operator's objects, one per kind and namespace.

They use a server-side label selector, which kopf does not support. A cache that has lost its watch
clears `is_current`, and no pass runs until it has listed again. The cache of an optional kind
(PodMonitor) is empty while its CRD is not installed.
"""

import asyncio
import logging
import random
from collections.abc import Callable, Iterable

from raftkv_operator.kube.rest import Kube
from raftkv_operator.model import names
from raftkv_operator.model.errors import ForbiddenError, GoneError, KubeError, NotFoundError
from raftkv_operator.model.objects import JsonObject, ResourceKind, labels_of
from raftkv_operator.model.observed import Applied
from raftkv_operator.resources import OPTIONAL_KINDS

logger = logging.getLogger(__name__)

_BACKOFF_MIN_SECONDS = 0.2
_BACKOFF_MAX_SECONDS = 3.0
# Missing permissions must be fixed manually, and are permanent if the namespace was deleted.
_FORBIDDEN_MAX_SECONDS = 60.0
# How often to check for a missing CRD that no cluster needs.
_ABSENT_SECONDS = 300.0

# Called with the namespace of a changed object, and by default the name of its cluster.
Wake = Callable[[str, str], None]
_Version = tuple[int, str]


def _version(resource_version: str) -> _Version:
    """Order the resourceVersions of one kind, which are decimal numbers of any length."""
    return len(resource_version), resource_version


def _version_of(item: JsonObject) -> _Version:
    return _version(item["metadata"]["resourceVersion"])


def _cluster_of(item: JsonObject) -> str | None:
    return labels_of(item).get(names.LABEL_INSTANCE)


class Cache:
    """Objects of one kind, in one namespace or in all."""

    def __init__(
        self,
        kube: Kube,
        kind: ResourceKind,
        namespace: str | None,
        wake: Wake,
        *,
        on_served: Callable[[], None] | None = None,
        selector: str = names.MANAGED_BY_SELECTOR,
        name_to_wake: Callable[[JsonObject], str | None] = _cluster_of,
        trim: Callable[[JsonObject], JsonObject] = lambda item: item,
    ) -> None:
        """``on_served`` marks the kind as optional, and is called whenever its CRD appears.

        ``trim`` returns the part of an object to keep.
        """
        self.kind = kind
        self.namespace = namespace
        self.is_current = False
        self.is_served = on_served is None  # whether the API server knows the kind
        self._on_served = on_served
        self._is_requested = asyncio.Event()
        self._kube = kube
        self._selector = selector
        self._wake = wake
        self._name_to_wake = name_to_wake
        self._trim = trim
        self._items: dict[tuple[str, str], JsonObject] = {}
        self._applied: dict[tuple[str, str], Applied] = {}
        self._seen: _Version | None = None  # how far the list and its watch have come

    def get(self, namespace: str, name: str) -> JsonObject | None:
        return self._items.get((namespace, name))

    def all(self) -> Iterable[JsonObject]:
        return self._items.values()

    def of_cluster(self, namespace: str, cluster: str) -> list[JsonObject]:
        """Return the objects that have the cluster's instance label."""
        return [
            item
            for (where, _), item in sorted(self._items.items())
            if where == namespace and _cluster_of(item) == cluster
        ]

    def put(self, result: JsonObject, *, applied: JsonObject) -> None:
        """Store the result of the operator's own write, ahead of the watch event."""
        key = (result["metadata"]["namespace"], result["metadata"]["name"])
        # After a slow response, no further event would correct an outdated or deleted object.
        if self._seen is None or _version_of(result) > self._seen:
            self._items[key] = result
        self._applied[key] = Applied(applied, result)

    def last_applied(self, namespace: str, name: str) -> Applied | None:
        """Return the last apply by this process, if the object of that UID still exists."""
        key = (namespace, name)
        last, live = self._applied.get(key), self._items.get(key)
        if last and live and last.result["metadata"]["uid"] == live["metadata"]["uid"]:
            return last
        self._applied.pop(key, None)
        return None

    async def run(self) -> None:
        """List and watch until canceled, listing again whenever the watch is lost."""
        backoff_seconds = _BACKOFF_MIN_SECONDS
        while True:
            backoff_max_seconds = _BACKOFF_MAX_SECONDS
            self._is_requested.clear()
            try:
                since = await self.list()
                backoff_seconds = _BACKOFF_MIN_SECONDS
                if since is None:
                    await self._wait_until_requested()
                    continue
                await self._watch(since)
            except GoneError:
                logger.info("watch of %s expired, listing again", self.kind.plural)
            except KubeError as error:
                logger.warning("watch of %s: %s", self.kind.plural, error)
                if isinstance(error, ForbiddenError):
                    backoff_max_seconds = _FORBIDDEN_MAX_SECONDS
            self.is_current = False
            # Jitter: the watches of all kinds break together when the API server restarts.
            await asyncio.sleep(backoff_seconds * random.uniform(0.5, 1.0))  # noqa: S311
            backoff_seconds = min(backoff_seconds * 2, backoff_max_seconds)

    def check_kind(self) -> None:
        """Check for a missing CRD now, because a cluster needs it."""
        self._is_requested.set()

    async def _wait_until_requested(self) -> None:
        try:
            async with asyncio.timeout(_ABSENT_SECONDS):
                await self._is_requested.wait()
        except TimeoutError:
            return

    async def list(self) -> str | None:
        """Reload all objects. Return the resourceVersion, or None if the kind is not served."""
        try:
            items, since = await self._kube.list(
                self.kind, self.namespace, selector=self._selector, trim=self._trim
            )
        except NotFoundError:
            if self._on_served is None:
                raise
            self._items = {}
            self.is_served, self.is_current = False, True
            return None
        before, was_served = self._items, self.is_served
        self.is_served = True
        self._items = {
            (item["metadata"]["namespace"], item["metadata"]["name"]): item for item in items
        }
        for key in before.keys() - self._items.keys():  # no event will report their deletion
            self._applied.pop(key, None)
        self._seen = _version(since)
        self.is_current = True
        # Include objects that were deleted while the watch was down.
        self._wake_for([*before.values(), *items])
        if self._on_served is not None and not was_served:
            self._on_served()
        return since

    async def _watch(self, since: str) -> None:
        """Apply watch events, resuming whenever the server ends the watch normally."""
        while True:
            async for change in self._kube.watch(
                self.kind, self.namespace, since=since, selector=self._selector
            ):
                item = change["object"]
                since = item["metadata"]["resourceVersion"]
                self._seen = _version(since)
                if change["type"] == "BOOKMARK":
                    continue
                key = (item["metadata"]["namespace"], item["metadata"]["name"])
                if key in self._items and _version_of(self._items[key]) > self._seen:
                    continue  # older than our own write, and possibly about a predecessor
                if change["type"] == "DELETED":
                    self._items.pop(key, None)
                    self._applied.pop(key, None)
                else:
                    self._items[key] = self._trim(item)
                self._wake_for([item])

    def _wake_for(self, items: Iterable[JsonObject]) -> None:
        keys = {(item["metadata"]["namespace"], self._name_to_wake(item)) for item in items}
        for namespace, name in keys:
            if name is not None:
                self._wake(namespace, name)


class Caches:
    """The caches of all kinds and watched namespaces."""

    def __init__(
        self,
        kube: Kube,
        kinds: Iterable[ResourceKind],
        namespaces: Iterable[str],
        wake: Wake,
        *,
        wake_all: Callable[[], None] = lambda: None,
    ) -> None:
        """Empty ``namespaces`` means all. ``wake_all`` is called when an optional CRD appears."""
        scopes: list[str | None] = list(namespaces) or [None]
        self._caches = {
            scope: {
                kind.name: Cache(
                    kube,
                    kind,
                    scope,
                    wake,
                    on_served=wake_all if kind in OPTIONAL_KINDS else None,
                )
                for kind in kinds
            }
            for scope in scopes
        }
        self._is_clusterwide = scopes == [None]
        self._followed: set[str | None] = set()
        self._to_follow: asyncio.Queue[dict[str, Cache]] = asyncio.Queue()

    async def run(self) -> None:
        """Run the caches of the namespaces passed to `follow`, until canceled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                for cache in (await self._to_follow.get()).values():
                    tasks.create_task(cache.run(), name=cache.kind.plural)

    def follow(self, namespace: str) -> None:
        """Start watching a namespace that contains a cluster.

        Namespaces are watched lazily, because each one costs about ten connections.
        """
        scope = None if self._is_clusterwide else namespace
        if scope not in self._followed:
            self._followed.add(scope)
            self._to_follow.put_nowait(self._caches[scope])

    def all(self) -> list[Cache]:
        return [cache for kinds in self._caches.values() for cache in kinds.values()]

    def of(self, kind: str, namespace: str) -> Cache | None:
        """Return the cache for ``kind`` in ``namespace``, or None if it is not watched."""
        return self._of_namespace(namespace).get(kind)

    def are_current(self, namespace: str) -> bool:
        """Return whether all caches for ``namespace`` are in sync.

        Other namespaces are ignored: one may have been deleted, along with our permissions in it.
        """
        return all(cache.is_current for cache in self._of_namespace(namespace).values())

    def _of_namespace(self, namespace: str) -> dict[str, Cache]:
        return self._caches.get(None if self._is_clusterwide else namespace, {})
