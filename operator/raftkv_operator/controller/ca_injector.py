"""Keep `ca.crt` and `endpoints` current in the ConfigMaps that ask for a cluster's CA.

The application's owner creates and labels the ConfigMap, so the operator creates nothing in that
namespace and needs no new right. Only a ConfigMap that the cluster controls is a source, so an
annotation cannot reveal another one. A rotation waits for no copy, or any tenant could block it.

These ConfigMaps have their own watch and their own work queue, with one task each. So one that
cannot be written holds up neither another one nor a cluster's pass. Anyone may create them, in any
number and size, so only a small summary of each is kept.
"""

import asyncio
import hashlib
import logging
import random
import re
from collections.abc import Iterable
from datetime import UTC, datetime

from raftkv_operator.controller.reconcile import NOT_READY_SECONDS
from raftkv_operator.controller.work_queue import WorkQueue
from raftkv_operator.kube.clusters import ClusterKey, Clusters
from raftkv_operator.kube.events import post_event
from raftkv_operator.kube.lease import Gate
from raftkv_operator.kube.rest import Kube
from raftkv_operator.kube.watch import Cache, Caches
from raftkv_operator.model import names
from raftkv_operator.model.errors import ConflictError, KubeError, NotFoundError
from raftkv_operator.model.objects import (
    JsonObject,
    annotations_of,
    controller_of,
    is_controlled_by,
)
from raftkv_operator.planner.actions import PostEvent
from raftkv_operator.resources import CONFIG_MAP, ca_config_map

logger = logging.getLogger(__name__)

Bundle = dict[str, str]  # the entries that are copied

_KEY = "ca.crt"
_DNS_LABEL = r"[a-z0-9](?:[-a-z0-9]{0,61}[a-z0-9])?"
_SOURCE = re.compile(rf"({_DNS_LABEL})/({_DNS_LABEL})")
# Longer than any valid source or name, so that a text that is cut to it stays invalid.
_TEXT_LENGTH_MAX = 256
# The watches report every change. A resync only replaces the Events that have expired.
_RESYNC_SECONDS = 300.0
# If another controller writes the key too, the two must not flood the API server.
_WRITE_INTERVAL_SECONDS = 1.0

# The types and reasons of Events.
_WAITING = ("Normal", "WaitingForCa")
_INVALID_SOURCE = ("Warning", "InvalidCaSource")
_NOT_UPDATED = ("Warning", "CaNotUpdated")


class CaInjector:
    def __init__(
        self,
        *,
        kube: Kube,
        caches: Caches,
        clusters: Clusters,
        gate: Gate,
        namespaces: Iterable[str],
    ) -> None:
        """Empty ``namespaces`` means all."""
        self._kube = kube
        self._caches = caches
        self._clusters = clusters
        self._gate = gate
        scopes: list[str | None] = list(namespaces) or [None]
        self._copies = {
            scope: Cache(
                kube,
                CONFIG_MAP,
                scope,
                self._follow_copy,
                selector=f"{names.LABEL_INJECT_CA}=true",
                name_to_wake=lambda item: item["metadata"]["name"],
                trim=_summary_of,
            )
            for scope in scopes
        }
        self._bundles: dict[ClusterKey, Bundle] = {}  # as `follow_cluster` last saw them
        self.queue: WorkQueue[tuple[str, str]] = WorkQueue(
            self._reconcile,
            resync_seconds=_RESYNC_SECONDS,
            on_error=lambda: None,  # an application's mistake must not raise the operator's alerts
            rng=random.Random(),  # noqa: S311 - jitter
        )

    async def run(self) -> None:
        """Watch the ConfigMaps until canceled. The caller then closes `queue`."""
        async with asyncio.TaskGroup() as tasks:
            for cache in self._copies.values():
                tasks.create_task(cache.run(), name="CA copies")

    def follow_cluster(self, cluster: ClusterKey) -> None:
        """Wake the cluster's copies if its CA has changed. Other changes keep their backoff."""
        bundle, before = self._bundle_of(cluster), self._bundles.pop(cluster, {})
        if bundle:
            self._bundles[cluster] = bundle
        if bundle == before:
            return
        for cache in self._copies.values():
            for copy in cache.all():
                if _source_of(copy) == cluster:
                    self.queue.wake((copy["metadata"]["namespace"], copy["metadata"]["name"]))

    def _follow_copy(self, namespace: str, name: str) -> None:
        if self._copies_in(namespace).get(namespace, name) is None:
            self.queue.remove((namespace, name))
        else:
            self.queue.wake((namespace, name))

    def _copies_in(self, namespace: str) -> Cache:
        return self._copies.get(namespace) or self._copies[None]

    def _bundle_of(self, cluster: ClusterKey) -> Bundle:
        """Return the cluster's CA and endpoints, or nothing if it has no CA.

        Only the cluster's own ConfigMap counts. Otherwise, an annotation could make the operator
        reveal a ConfigMap that the annotation's author may not read.
        """
        body = self._clusters.get(cluster)
        cache = self._caches.of(CONFIG_MAP.name, cluster.namespace)
        if body is None or cache is None:
            return {}
        item = cache.get(cluster.namespace, names.ca_config_map(cluster.name))
        return _bundle_in(item) if item and is_controlled_by(item, body["metadata"]["uid"]) else {}

    async def _reconcile(self, key: tuple[str, str]) -> float | None:
        """Update one ConfigMap, or report why not. Return the delay until the next attempt."""
        copies = self._copies_in(key[0])
        copy = copies.get(*key)
        if copy is None or not copies.is_current or not self._gate.is_open:
            return NOT_READY_SECONDS
        source, owner = _source_of(copy), controller_of(copy)
        if owner is not None and owner["kind"] == names.CLUSTER_KIND.name:
            # The two writers would take turns, and clients would read another cluster's CA.
            text = f"this ConfigMap belongs to the cluster {owner['name']}; create another one"
            await self._report(copy, _NOT_UPDATED, text)
        elif source is None:
            value = annotations_of(copy).get(names.ANNOTATION_CA_FROM, "")
            text = f"the annotation {names.ANNOTATION_CA_FROM} must be NAMESPACE/NAME of a cluster"
            await self._report(copy, _INVALID_SOURCE, f"{text}, not {value!r}")
        elif (sources := self._caches.of(CONFIG_MAP.name, source.namespace)) is None:
            text = f"the operator does not watch the namespace {source.namespace}"
            await self._report(copy, _INVALID_SOURCE, text)
        elif not await self._is_view_current(source, sources):
            return NOT_READY_SECONDS
        elif not (bundle := self._bundle_of(source)):
            text = f"the cluster {'/'.join(source)} does not exist, or has no CA"
            await self._report(copy, _WAITING, f"{text}; {_KEY} stays as it is until it has one")
        elif not _digests_of(bundle).items() <= copy["digests"].items():
            await self._write(copy, bundle)
        return None

    async def _is_view_current(self, cluster: ClusterKey, config_maps: Cache) -> bool:
        if cluster in self._clusters:
            return config_maps.is_current
        try:  # after a start, the operator may not have listed the clusters yet
            await self._kube.get(names.CLUSTER_KIND, *cluster)
        except NotFoundError:
            return True
        return False

    async def _write(self, copy: JsonObject, bundle: Bundle) -> None:
        """Raise KubeError if the write fails, so that the queue retries it with backoff."""
        metadata = copy["metadata"]
        key = (metadata["namespace"], metadata["name"])
        # The version keeps the write from a ConfigMap that has just stopped asking for this CA.
        version = {"resourceVersion": metadata["resourceVersion"]}
        change = {"metadata": version, "data": bundle}
        try:
            await self._kube.merge(CONFIG_MAP, *key, change, uid=metadata["uid"])
        except ConflictError, NotFoundError:
            return  # the watch will report what has changed
        except KubeError as error:
            text = f"could not write {_KEY}: {error}"
            await self._report(copy, _NOT_UPDATED, text)
            raise KubeError(f"ConfigMap: {text}") from error
        logger.info("%s/%s: ConfigMap: wrote %s", *key, _KEY)
        await asyncio.sleep(_WRITE_INTERVAL_SECONDS)

    async def _report(self, copy: JsonObject, kind: tuple[str, str], message: str) -> None:
        # The name makes retries post one Event. It omits the message, which a webhook may vary.
        annotation = annotations_of(copy).get(names.ANNOTATION_CA_FROM)
        state = (copy["metadata"]["uid"], kind, annotation, copy["digests"])
        name = hashlib.sha256(repr(state).encode()).hexdigest()[:16]
        await post_event(self._kube, copy, PostEvent(name, *kind, message), datetime.now(UTC))


def _summary_of(config_map: JsonObject) -> JsonObject:
    """Return the metadata that the injector reads, and `digests` in place of the data."""
    metadata = config_map["metadata"]
    kept = {key: metadata[key] for key in ("namespace", "name", "uid", "resourceVersion")}
    source = annotations_of(config_map).get(names.ANNOTATION_CA_FROM, "")
    kept["annotations"] = {names.ANNOTATION_CA_FROM: source[:_TEXT_LENGTH_MAX]}
    if owner := controller_of(config_map):
        reference = {key: owner[key][:_TEXT_LENGTH_MAX] for key in ("kind", "name")}
        kept["ownerReferences"] = [{**reference, "controller": True}]
    return {
        "apiVersion": CONFIG_MAP.api_version,
        "kind": CONFIG_MAP.name,
        "metadata": kept,
        "digests": _digests_of(_bundle_in(config_map)),
    }


def _digests_of(bundle: Bundle) -> dict[str, bytes]:
    return {key: hashlib.sha256(text.encode()).digest() for key, text in bundle.items()}


def _source_of(copy: JsonObject) -> ClusterKey | None:
    """Return the cluster that the annotation names, or None if it is missing or malformed."""
    matched = _SOURCE.fullmatch(annotations_of(copy).get(names.ANNOTATION_CA_FROM, ""))
    return None if matched is None else ClusterKey(matched[1], matched[2])


def _bundle_in(config_map: JsonObject) -> Bundle:
    data = config_map.get("data") or {}
    return {key: data[key] for key in ca_config_map.KEYS if data.get(key)}
