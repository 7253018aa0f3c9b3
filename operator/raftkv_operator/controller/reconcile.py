"""One reconcile pass over one cluster: observe, plan, execute, then report.

Passes are level-triggered: they ignore the triggering event and earlier passes. A pass runs only
while the caches are in sync and the Lease is held. The status and Events are written only if they
changed.
"""

import logging
from collections.abc import Callable
from datetime import datetime

from raftkv_operator.controller.execute import Executor
from raftkv_operator.controller.loss_clock import LossClock
from raftkv_operator.controller.metrics import Metrics
from raftkv_operator.controller.observe import observe
from raftkv_operator.kube.clusters import ClusterKey, Clusters, cluster_key, spec_version
from raftkv_operator.kube.endpoints import Endpoints
from raftkv_operator.kube.lease import Gate
from raftkv_operator.kube.machines import Machines
from raftkv_operator.kube.pod_failures import PodFailures
from raftkv_operator.kube.rest import Kube
from raftkv_operator.kube.watch import Caches
from raftkv_operator.model import names
from raftkv_operator.model.cluster import parse_cluster, parse_status, to_json
from raftkv_operator.model.errors import InvalidSpecError, NotFoundError
from raftkv_operator.model.fields import keep_unknown
from raftkv_operator.model.objects import JsonObject, is_deleting, time_text
from raftkv_operator.model.observed import Observed
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.spec import REPLICAS_DEFAULT
from raftkv_operator.model.status import ClusterStatus
from raftkv_operator.nodes.ca import Secrets, generate_ca
from raftkv_operator.nodes.client import Nodes
from raftkv_operator.nodes.credentials import Identity
from raftkv_operator.planner.actions import Action, Record, WriteStatus
from raftkv_operator.planner.backups import freshness
from raftkv_operator.planner.encryption import needs_ca
from raftkv_operator.planner.plan import plan
from raftkv_operator.status.report import build_status, events_between, invalid_status

logger = logging.getLogger(__name__)

NOT_READY_SECONDS = 1.0  # retry interval while the caches or the Lease are not ready
STALE_SECONDS = 0.5
FAILED_SECONDS = 5.0
# A cluster that makes no progress is polled after this share of the time that it has been stalled.
_STALL_SHARE = 0.1
_STALLED_SECONDS_MAX = 30.0


class Reconciler:
    def __init__(
        self,
        *,
        kube: Kube,
        caches: Caches,
        nodes: Nodes,
        endpoints: Endpoints,
        clusters: Clusters,
        gate: Gate,
        executor: Executor,
        metrics: Metrics,
        new_cluster_id: Callable[[], str],
        now: Callable[[], datetime],
        operator_namespace: str | None,
        identity: Identity,
        assigns_users: bool = False,
        cluster_domain: str = "cluster.local",
    ) -> None:
        self._kube = kube
        self._caches = caches
        self._nodes = nodes
        self._endpoints = endpoints
        self._pod_failures = PodFailures(kube)
        self._machines = Machines(kube)
        self._loss_clock = LossClock()
        self._secrets = Secrets(kube)
        self._identity = identity
        self._clusters = clusters
        self._gate = gate
        self._executor = executor
        self._metrics = metrics
        self._new_cluster_id = new_cluster_id
        self._now = now
        self._operator_namespace = operator_namespace
        self._assigns_users = assigns_users
        self._cluster_domain = cluster_domain
        self._progress: dict[ClusterKey, tuple[object, datetime]] = {}  # the state, and since when

    async def reconcile(self, key: ClusterKey) -> float | None:
        """Run one pass. Return the delay until the next, or None for the periodic resync.

        Raises KubeError, before changing anything, if a read fails.
        """
        body = self._clusters.get(key)
        if body is None:
            return None
        if self._gate.is_standby:
            self._metrics.discard(key)
        if not self._gate.is_open or not self._caches.are_current(key.namespace):
            return NOT_READY_SECONDS
        self._metrics.report_replicas(key, _desired_replicas(body))  # even if the pass fails
        with self._metrics.reconcile_seconds.time():
            self._metrics.reconcile_total.inc()
            try:
                return await self._pass(body)
            except Exception:
                self._metrics.count_failed_pass(key)
                raise  # the work queue logs the error and retries

    def reports_all_clusters(self) -> bool:
        """Return whether the gauges of all known clusters exist, and are being updated."""
        return self._gate.is_open and all(
            key in self._metrics.reported and self._caches.are_current(key.namespace)
            for key in self._clusters.keys()  # noqa: SIM118 - not a dict
        )

    async def _pass(self, body: JsonObject) -> float | None:
        now = self._now()
        try:
            cluster = parse_cluster(body)
        except InvalidSpecError as error:
            await self._report_invalid(body, str(error), now)
            self._metrics.report_good_pass(cluster_key(body))  # only the user can correct the spec
            return None
        if cluster.is_deleting:
            return None  # garbage collection deletes the owned objects
        channel = await self._identity.channel(cluster, now)
        observed = await observe(
            cluster,
            kube=self._kube,
            caches=self._caches,
            nodes=self._nodes.through(channel),
            endpoints=self._endpoints,
            pod_failures=self._pod_failures,
            machines=self._machines,
            loss_clock=self._loss_clock,
            identity=self._identity,
            secrets=self._secrets,
            now=now,
            assigns_users=self._assigns_users,
            cluster_domain=self._cluster_domain,
        )
        ca = None
        if needs_ca(cluster, observed):
            ca = generate_ca(
                cluster.name, cluster.namespace, cluster_domain=self._cluster_domain, now=now
            )
        planned = plan(
            cluster,
            observed,
            operator_namespace=self._operator_namespace,
            new_cluster_id=self._new_cluster_id(),
            new_ca=ca,
        )
        if planned.actions and not await self._is_current(body):
            return STALE_SECONDS if cluster_key(body) in self._clusters else None
        outcome = await self._executor.execute(body, planned.actions, now=now, channel=channel)
        if outcome.is_stale:
            return STALE_SECONDS
        if any(isinstance(item, Record) for item in outcome.performed):
            return 0.0  # act on a record only after reading it back
        failures = tuple(outcome.problems)
        status = build_status(cluster, observed, planned, failures, time_text(now.timestamp()))
        self._metrics.report(cluster_key(body), status, freshness(cluster, observed))
        if not await self._report(body, cluster.status, status, now):
            return STALE_SECONDS
        is_refused = any(item.reason != Reason.STORAGE_RESIZE for item in outcome.problems)
        if not is_refused:
            self._metrics.report_good_pass(cluster_key(body))
        patience = self._patience(body, status, observed, now)
        if is_refused:
            self._metrics.reconcile_errors_total.inc()
            self._metrics.count_failed_pass(cluster_key(body))
            # A rejected object does not slow down an operation that continues without it.
            if planned.operation and outcome.performed:
                return STALE_SECONDS
            return max(FAILED_SECONDS, patience)
        # A rejected resize is retried slowly.
        if outcome.performed or (planned.actions and not outcome.problems):
            return STALE_SECONDS  # observe the results soon
        return None if planned.wait is None else max(planned.wait.seconds, patience)

    def _patience(
        self, body: JsonObject, status: ClusterStatus, observed: Observed, now: datetime
    ) -> float:
        """Return the shortest delay worth polling at. A changed object still starts a pass."""
        key = cluster_key(body)
        state = (
            spec_version(body),
            status.operation,
            [(item.status, item.reason) for item in status.conditions],
            [(pod.uid, pod.is_routed) for pod in observed.pods],
        )
        if key not in self._progress:  # a good time to forget deleted clusters
            self._progress = {k: v for k, v in self._progress.items() if k in self._clusters}
        known, since = self._progress.get(key, (None, now))
        since = since if known == state else now
        self._progress[key] = (state, since)
        return min((now - since).total_seconds() * _STALL_SHARE, _STALLED_SECONDS_MAX)

    async def _is_current(self, body: JsonObject) -> bool:
        """Check with the API server that the cluster still exists and has the same spec.

        kopf's watch misses deletions that happen while it reconnects, and acting for a deleted
        cluster would restart its pods. The watch may also lag behind a user who pauses the cluster
        or reverts a change.
        """
        key = cluster_key(body)
        try:
            live = await self._kube.get(names.CLUSTER_KIND, *key)
        except NotFoundError:
            logger.info("%s/%s was deleted while the watch was down", *key)
            self._clusters.remove(key)
            self._metrics.report_deletion(key)
            self._endpoints.discard(key)
            return False
        self._clusters.put(live)
        return spec_version(live) == spec_version(body)

    async def _report_invalid(self, body: JsonObject, message: str, now: datetime) -> None:
        """Report an invalid spec in the status, and change nothing else."""
        try:
            last = parse_status(body)
        except InvalidSpecError:
            last = ClusterStatus()
        generation = body["metadata"].get("generation", 0)
        status = invalid_status(last, generation, message, time_text(now.timestamp()))
        self._metrics.report(cluster_key(body), status, None)
        await self._report(body, last, status, now)

    async def _report(
        self, body: JsonObject, last: ClusterStatus, status: ClusterStatus, now: datetime
    ) -> bool:
        """Post Events and write the status if it changed. Return False on a conflict."""
        stored = body.get("status") or {}
        if keep_unknown(to_json(status), stored, ClusterStatus) == stored:
            return True
        uid = body["metadata"]["uid"]
        actions: list[Action] = [*events_between(uid, last, status), WriteStatus(status)]
        outcome = await self._executor.execute(body, actions, now=now)
        return len(outcome.performed) == len(actions)


def _desired_replicas(body: JsonObject) -> int:
    """Return `spec.replicas`, even if the rest of the spec is invalid."""
    if is_deleting(body):
        return 0
    replicas = (body.get("spec") or {}).get("replicas")
    return replicas if isinstance(replicas, int) else REPLICAS_DEFAULT
