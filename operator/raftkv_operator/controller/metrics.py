"""The operator's Prometheus metrics and liveness endpoint."""

from importlib.metadata import version

from aiohttp import web
from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    disable_created_metrics,
    generate_latest,
)
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4
from prometheus_client.process_collector import ProcessCollector

from raftkv_operator.kube.clusters import ClusterKey
from raftkv_operator.model.objects import seconds_of
from raftkv_operator.model.status import ClusterStatus, ConditionStatus, ConditionType
from raftkv_operator.planner.backups import Freshness

_LABELS = ("namespace", "name")
_DELETED_MAX = 100
_EXPLAINED = (ConditionType.READY, ConditionType.AVAILABLE, ConditionType.DEGRADED)


class Metrics:
    def __init__(self) -> None:
        disable_created_metrics()  # type: ignore[no-untyped-call]
        self.registry = CollectorRegistry()
        ProcessCollector(registry=self.registry)
        build_info = Gauge(
            "raftkv_operator_build_info",
            "Always 1, labeled with the operator's version.",
            ["version"],
            registry=self.registry,
        )
        build_info.labels(version("raftkv")).set(1)
        self.reconcile_total = Counter(
            "raftkv_operator_reconcile_total", "Reconcile passes.", registry=self.registry
        )
        self.reconcile_errors_total = Counter(
            "raftkv_operator_reconcile_errors_total",
            "Reconcile passes that failed.",
            registry=self.registry,
        )
        self.reconcile_seconds = Histogram(
            "raftkv_operator_reconcile_seconds",
            "Duration of a reconcile pass.",
            registry=self.registry,
        )
        self.view_current = Gauge(
            "raftkv_operator_view_current",
            "1 while this operator is active, and watches and reports all of its clusters.",
            registry=self.registry,
        )
        self.standby = Gauge(
            "raftkv_operator_standby",
            "1 while another operator holds the Lease.",
            registry=self.registry,
        )
        self.reported: set[ClusterKey] = set()
        self._deleted = Gauge(
            "raftkv_operator_cluster_deleted",
            "Always 1, for the latest clusters whose deletion this operator has seen.",
            _LABELS,
            registry=self.registry,
        )
        self._deletions: list[ClusterKey] = []  # oldest first
        self._api_requests = Counter(
            "raftkv_operator_api_requests_total",
            "Requests to the API server, excluding kopf's watch.",
            ["verb"],
            registry=self.registry,
        )
        self._ready = Gauge(
            "raftkv_operator_cluster_ready",
            "1 while the cluster is Available.",
            _LABELS,
            registry=self.registry,
        )
        self._members = Gauge(
            "raftkv_operator_cluster_members",
            "Members of the cluster.",
            _LABELS,
            registry=self.registry,
        )
        self._fault_tolerance = Gauge(
            "raftkv_operator_cluster_fault_tolerance",
            "How many more voters can fail.",
            _LABELS,
            registry=self.registry,
        )
        self._replicas = Gauge(
            "raftkv_operator_cluster_replicas",
            "Desired number of voters; 0 while hibernated.",
            _LABELS,
            registry=self.registry,
        )
        self._condition = Gauge(
            "raftkv_operator_cluster_condition",
            "1 while the condition is True.",
            (*_LABELS, "type"),
            registry=self.registry,
        )
        self._reason = Gauge(
            "raftkv_operator_cluster_condition_reason",
            "Always 1, labeled with the reason of Ready, Available or Degraded.",
            (*_LABELS, "type", "reason"),
            registry=self.registry,
        )
        self._member_healthy = Gauge(
            "raftkv_operator_member_healthy",
            "1 while the member is healthy.",
            (*_LABELS, "member"),
            registry=self.registry,
        )
        self._backup_verified = Gauge(
            "raftkv_operator_backup_verified_timestamp_seconds",
            "When the latest backup was verified, or when backups were enabled if there is none.",
            _LABELS,
            registry=self.registry,
        )
        self._backup_interval = Gauge(
            "raftkv_operator_backup_interval_seconds",
            "The longer of the intervals before the next two scheduled backups.",
            _LABELS,
            registry=self.registry,
        )
        self._archive_gap = Gauge(
            "raftkv_operator_archive_gap_timestamp_seconds",
            "When continuous archiving stopped. Absent while it is running.",
            _LABELS,
            registry=self.registry,
        )
        self._failed_passes = Gauge(
            "raftkv_operator_cluster_failed_passes",
            "Consecutive failed reconcile passes.",
            _LABELS,
            registry=self.registry,
        )

    def count_api_request(self, verb: str) -> None:
        self._api_requests.labels(verb).inc()

    def count_failed_pass(self, key: ClusterKey) -> None:
        self._failed_passes.labels(*key).inc()

    def report_good_pass(self, key: ClusterKey) -> None:
        self._failed_passes.labels(*key).set(0)

    def report_replicas(self, key: ClusterKey, replicas: int) -> None:
        """Show that the cluster exists. Alerts take one without this gauge for deleted."""
        self._replicas.labels(*key).set(replicas)
        self.reported.add(key)
        _remove(key, self._deleted)

    def report_deletion(self, key: ClusterKey) -> None:
        """Let the alerts believe this deletion, even if another namespace cannot be watched."""
        if key in self.reported:
            self.discard(key)
            self._deleted.labels(*key).set(1)
            self._deletions = [*(other for other in self._deletions if other != key), key]
            if len(self._deletions) > _DELETED_MAX:
                _remove(self._deletions.pop(0), self._deleted)

    def report(self, labels: ClusterKey, status: ClusterStatus, backups: Freshness | None) -> None:
        """Update a cluster's gauges from its status."""
        available = status.condition(ConditionType.AVAILABLE)
        is_ready = available is not None and available.status is ConditionStatus.TRUE
        self._ready.labels(*labels).set(is_ready)
        self._members.labels(*labels).set(len(status.members))
        self._fault_tolerance.labels(*labels).set(status.fault_tolerance or 0)
        _remove(labels, self._reason, self._member_healthy)
        for member in status.members:
            self._member_healthy.labels(*labels, member.name).set(member.healthy)
        for kind in ConditionType:
            condition = status.condition(kind)
            holds = condition is not None and condition.status is ConditionStatus.TRUE
            self._condition.labels(*labels, str(kind)).set(holds)
            if condition is not None and kind in _EXPLAINED:
                self._reason.labels(*labels, str(kind), condition.reason).set(1)

        if backups is None:
            _remove(labels, self._backup_verified, self._backup_interval)
        else:
            self._backup_verified.labels(*labels).set(backups.verified_seconds)
            self._backup_interval.labels(*labels).set(backups.interval_seconds)
        gap = None if status.backup is None else status.backup.archive_gap
        if gap is None:
            _remove(labels, self._archive_gap)
        else:
            self._archive_gap.labels(*labels).set(seconds_of(gap.since))

    def discard(self, key: ClusterKey) -> None:
        """Drop the series of a cluster that is deleted, or that another operator reports."""
        self.reported.discard(key)
        _remove(
            key,
            self._deleted,
            self._ready,
            self._members,
            self._fault_tolerance,
            self._replicas,
            self._condition,
            self._reason,
            self._member_healthy,
            self._failed_passes,
            self._backup_verified,
            self._backup_interval,
            self._archive_gap,
        )


def _remove(cluster: tuple[str, str], *gauges: Gauge) -> None:
    for gauge in gauges:
        gauge.remove_by_labels(dict(zip(_LABELS, cluster, strict=True)))


def build_app(metrics: Metrics) -> web.Application:
    """Serve ``/metrics`` and ``/livez``. Liveness only means that the event loop responds."""

    async def serve_metrics(_request: web.Request) -> web.Response:
        return web.Response(
            body=generate_latest(metrics.registry),
            headers={"Content-Type": CONTENT_TYPE_PLAIN_0_0_4},
        )

    async def serve_livez(_request: web.Request) -> web.Response:
        return web.Response(text="ok\n")

    app = web.Application()
    app.router.add_get("/metrics", serve_metrics)
    app.router.add_get("/livez", serve_livez)
    return app
