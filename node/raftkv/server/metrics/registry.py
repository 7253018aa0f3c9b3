"""The name and help text of each metric, and the rendering of a scrape."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    disable_created_metrics,
    generate_latest,
)
from prometheus_client.core import CounterMetricFamily, Metric
from prometheus_client.process_collector import ProcessCollector

from raftkv.node.events import RoleChanged
from raftkv.node.status import ClusterStatus, State, Status
from raftkv.raft.messages import NodeId
from raftkv.server.metrics.collectors import REQUEST_SECONDS, Histogram, RequestMetrics, Tally
from raftkv.server.metrics.etcd import EtcdMetrics, with_integers
from raftkv.server.metrics.health import HealthMetrics

# The buckets range from a cached write to a disk so slow that the leader steps down.
_DISK_SECONDS: Final = (
    0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 3.0, 20.0,
)  # fmt: skip
_LOOP_SECONDS: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.3, 1.0, 10.0)

_ROLES: Final = ("leader", "follower", "learner", "pre_candidate", "candidate")


class Metrics:
    """All metrics of one node. Not thread-safe."""

    __slots__ = (
        "_certificate_expiring", "_certificate_expiry", "_compactions_counted",
        "_early_compactions", "_gauges", "_hits_counted", "_idempotency_hits", "_last_election",
        "_peer_lag_entries", "_peer_last_contact_seconds", "_peer_rtt_seconds", "_peers_refused",
        "_reload_failing", "_reloads", "_roles", "_states", "_tls_handshakes_failed", "_watchers",
        "apply_seconds", "audit_lines_lost", "commit_seconds", "connections_evicted",
        "connections_refused", "etcd", "event_loop_lag_seconds", "gc_pause_seconds",
        "health", "leader_changes", "log_lines_lost", "observe_request", "proposals_committed",
        "proposals_failed", "registry", "wal_fsync_seconds", "wal_queue_seconds",
        "watch_lag_seconds", "watches_cut",
    )  # fmt: skip

    def __init__(self, version: str = "") -> None:
        # The `_created` series are unused, and would double the number of series.
        disable_created_metrics()  # type: ignore[no-untyped-call]
        self.registry = registry = CollectorRegistry()
        self.etcd = EtcdMetrics()
        self.health = HealthMetrics()
        registry.register(self.health)

        def counter(name: str, text: str, *labels: str) -> Counter:
            return Counter(name, text, labels, registry=registry)

        def gauge(name: str, text: str, *labels: str) -> Gauge:
            return Gauge(name, text, labels, registry=registry)

        def histogram(name: str, text: str, buckets: tuple[float, ...]) -> Histogram:
            collector = Histogram(name, text, buckets)
            registry.register(collector)
            return collector

        ProcessCollector(registry=registry)
        gauge("raftkv_build_info", "Always 1, labeled with the version", "version").labels(
            version
        ).set(1)

        #: Updated by the driver and the process.
        self.leader_changes = counter(
            "raftkv_leader_changes_total", "Leader changes seen by this node"
        )
        self.wal_fsync_seconds = histogram(
            "raftkv_wal_fsync_seconds",
            "Time to write a batch to the log and make it durable",
            _DISK_SECONDS,
        )
        self.wal_queue_seconds = histogram(
            "raftkv_wal_queue_seconds",
            "Time a log entry waited for its write to start",
            _DISK_SECONDS,
        )
        self.commit_seconds = histogram(
            "raftkv_commit_seconds",
            "Time from the proposal of an entry to its commit (leader only)",
            _DISK_SECONDS,
        )
        self.apply_seconds = histogram(
            "raftkv_apply_seconds", "Time to apply one slice of committed entries", _DISK_SECONDS
        )
        self.event_loop_lag_seconds = histogram(
            "raftkv_event_loop_lag_seconds", "How late the event loop ran a timer", _LOOP_SECONDS
        )
        self.gc_pause_seconds = histogram(
            "raftkv_gc_pause_seconds", "Duration of garbage collections", _LOOP_SECONDS
        )
        self._peers_refused = counter(
            "raftkv_peer_connections_refused_total",
            "Rejected peer connections, by reason",
            "reason",
        )
        self._tls_handshakes_failed = counter(
            "raftkv_tls_handshakes_failed_total",
            "Failed TLS handshakes on the client and admin listeners",
        )
        self.connections_evicted = counter(
            "raftkv_http_connections_evicted_total",
            "Idle connections closed to admit new ones",
        )
        self.connections_refused = counter(
            "raftkv_http_connections_refused_total",
            "Connections that exceeded the limit when no idle one could be closed",
        )
        self.audit_lines_lost = counter(
            "raftkv_audit_lines_lost_total", "Audit lines dropped because the output was blocked"
        )
        self.log_lines_lost = counter(
            "raftkv_log_lines_lost_total", "Log lines dropped because the output was blocked"
        )
        self._reloads = counter(
            "raftkv_reloads_total", "Successful reloads of changed files", "files"
        )
        self._reload_failing = gauge(
            "raftkv_reload_failing", "1 if changed files could not be loaded", "files"
        )
        self._certificate_expiry = gauge(
            "raftkv_certificate_expiry_timestamp_seconds", "When a certificate expires", "use"
        )
        self._certificate_expiring = gauge(
            "raftkv_certificate_expiring", "1 if a certificate has expired or will soon", "use"
        )
        self._last_election: tuple[int, NodeId] | None = None  # its term and winner

        #: Updated by the API handlers.
        self.proposals_committed = Tally(
            "raftkv_proposals_committed_total", "Writes received here and applied"
        )
        registry.register(self.proposals_committed)
        self.proposals_failed = counter(
            "raftkv_proposals_failed_total",
            "Writes received here that failed or have an unknown outcome",
        )
        self.watch_lag_seconds = histogram(
            "raftkv_watch_lag_seconds",
            "Time from a change in the store until all live watches were notified",
            REQUEST_SECONDS,
        )
        self.watches_cut = counter(
            "raftkv_watches_cut_total", "Watches ended because their client read too slowly"
        )
        self._watchers = gauge("raftkv_watchers", "Open watches and long polls")
        requests = RequestMetrics()
        registry.register(requests)
        #: Count a completed request, given its route, method, status and duration.
        self.observe_request = requests.observe

        self._idempotency_hits = counter(
            "raftkv_idempotency_hits_total",
            "Retried requests served from an idempotency record",
        )
        self._early_compactions = counter(
            "raftkv_history_early_compactions_total",
            "Compactions by this leader of history within its retention time, to free space",
        )
        self._hits_counted = self._compactions_counted = 0  # the node's counts at the last scrape

        #: Set at scrape time.
        self._gauges = [
            (gauge(f"raftkv_{name}", text), value) for name, (text, value) in _GAUGES.items()
        ]
        self._roles = _children(gauge("raftkv_role", "1 for the current role", "role"), _ROLES)
        self._states = _children(
            gauge("raftkv_state", "1 for the current state", "state"),
            tuple(str(state) for state in State),
        )
        self._peer_rtt_seconds = gauge(
            "raftkv_peer_rtt_seconds", "Round-trip time to a peer (leader only)", "peer"
        )
        self._peer_lag_entries = gauge(
            "raftkv_peer_lag_entries", "Lag of a peer in log entries (leader only)", "peer"
        )
        self._peer_last_contact_seconds = gauge(
            "raftkv_peer_last_contact_seconds",
            "Time since a peer last responded (leader only)",
            "peer",
        )

    def show_frames_dropped(self, sources: Mapping[str, Callable[[], int]]) -> None:
        """Export the dropped frame counts of ``sources``, labeled by reason. Call once."""
        self.registry.register(_FramesDropped(sources))

    def show_watchers(self, count: Callable[[], int]) -> None:
        """Export ``count()`` as the number of watches and long polls."""
        self._watchers.set_function(count)

    def count_peer_refused(self, reason: str) -> None:
        self._peers_refused.labels(reason).inc()

    def count_handshake_failed(self) -> None:
        self._tls_handshakes_failed.inc()

    def observe_reload(self, files: str, *, loaded: bool, is_failing: bool) -> None:
        """Record the result of polling the group of watched files named ``files``."""
        self._reloads.labels(files).inc(int(loaded))
        self._reload_failing.labels(files).set(is_failing)

    def set_certificates(self, certificates: Iterable[tuple[str, float, bool]]) -> None:
        """Replace the certificate series. Each item is (use, expiry time, is expiring)."""
        self._certificate_expiry.clear()
        self._certificate_expiring.clear()
        for use, not_after, is_expiring in certificates:
            self._certificate_expiry.labels(use).set(not_after)
            self._certificate_expiring.labels(use).set(is_expiring)

    def observe_role(self, change: RoleChanged) -> None:
        """Count each election that has a winner, even if that was the leader before."""
        self.etcd.observe_leader(change.leader)
        if change.leader is not None and (change.term, change.leader) != self._last_election:
            self._last_election = change.term, change.leader
            self.leader_changes.inc()

    def count_failed_write(self, *, is_refusal: bool) -> None:
        """Count a write that was refused, or that timed out, was interrupted or was abandoned."""
        self.proposals_failed.inc()
        if not is_refusal:
            self.etcd.proposals_failed += 1

    def render(self, status: Status, cluster: ClusterStatus) -> bytes:
        """Set the gauges from ``status`` and ``cluster``, and return the text of a scrape."""
        for each, value in self._gauges:
            each.set(value(status, cluster))
        for role, gauge in self._roles.items():
            gauge.set(role == status.role)
        for state, gauge in self._states.items():
            gauge.set(state == status.state)
        self._idempotency_hits.inc(max(0, status.idempotency_hits - self._hits_counted))
        self._hits_counted = status.idempotency_hits
        self._early_compactions.inc(max(0, status.early_compactions - self._compactions_counted))
        self._compactions_counted = status.early_compactions
        self._peer_rtt_seconds.clear()
        self._peer_lag_entries.clear()
        self._peer_last_contact_seconds.clear()
        for member in cluster.members:
            if member.id == status.member_id:
                continue
            if member.rtt_seconds is not None:
                self._peer_rtt_seconds.labels(member.name).set(member.rtt_seconds)
            if member.lag_entries is not None:
                self._peer_lag_entries.labels(member.name).set(member.lag_entries)
            if member.last_contact_seconds is not None:
                contact = self._peer_last_contact_seconds.labels(member.name)
                contact.set(member.last_contact_seconds)
        self.etcd.sample(member for member in cluster.members if member.id != status.member_id)
        return with_integers(generate_latest(self))

    def collect(self) -> list[Metric]:
        """Return the node's own metrics, followed by etcd's."""
        own = list(self.registry.collect())
        return [*own, *self.etcd.collect(own)]


class _FramesDropped:
    """Exports dropped frame counts from plain integers, which are cheap to update per frame."""

    def __init__(self, sources: Mapping[str, Callable[[], int]]) -> None:
        self._sources = sources

    def collect(self) -> Iterator[CounterMetricFamily]:
        family = CounterMetricFamily(
            "raftkv_peer_frames_dropped", "Dropped peer frames", labels=["reason"]
        )
        for reason, count in self._sources.items():
            family.add_metric([reason], count())
        yield family


def _children(gauge: Gauge, values: Iterable[str]) -> dict[str, Gauge]:
    """Create all series of a gauge with one label, so that they exist from the start."""
    return {value: gauge.labels(value) for value in values}


def _or_nan(value: float | None) -> float:
    return math.nan if value is None else value


# Maps each metric name to its help text and a function of the status (s) and cluster (c).
_GAUGES: Final[Mapping[str, tuple[str, Callable[[Status, ClusterStatus], float]]]] = {
    "has_leader": ("Whether this node knows a leader", lambda s, _: s.leader is not None),
    "is_leader": (
        "Whether this node is the leader",
        lambda s, _: s.leader is not None and s.leader == s.member_id,
    ),
    "is_learner": ("Whether this node is a learner", lambda s, _: s.role == "learner"),
    "term": ("Current term", lambda s, _: s.term),
    "commit_index": ("Highest index known to be committed", lambda s, _: s.commit_index),
    "applied_index": ("Highest index applied to the store", lambda s, _: s.applied_index),
    "last_log_index": ("Last index of the log", lambda s, _: s.last_log_index),
    "first_log_index": ("First index of the log in memory", lambda s, _: s.first_log_index),
    "durable_index": ("Highest index on this node's disk", lambda s, _: s.durable_index),
    "voters": ("Voters in this node's configuration", lambda _, c: len(c.voters)),
    "learners": ("Learners in this node's configuration", lambda _, c: len(c.learners)),
    "is_joint": (
        "Whether a membership change is in its joint phase",
        lambda _, c: bool(c.voters_outgoing),
    ),
    "fault_tolerance": (
        "How many more voters can fail without losing quorum (leader only, otherwise NaN)",
        lambda _, c: _or_nan(c.fault_tolerance),
    ),
    "proposals_pending": (
        "Requests waiting for a result",
        lambda s, _: s.pending_requests,
    ),
    "db_bytes": ("Size of the store's file, including free pages", lambda s, _: s.db_bytes),
    "keys": ("Keys in the store", lambda s, _: s.keys),
    "revision": ("Revision of the store", lambda s, _: s.revision),
    "compacted_revision": (
        "Oldest readable revision; 0 if nothing is compacted",
        lambda s, _: s.compacted_revision,
    ),
    "leases": ("Leases, including those of locks and key TTLs", lambda s, _: s.leases),
    "locks": ("Locks that are held", lambda s, _: s.locks),
    "idempotency_records": (
        "Stored results of requests with an idempotency key",
        lambda s, _: s.idempotency_records,
    ),
    "idempotency_bytes": ("Size of the idempotency records", lambda s, _: s.idempotency_bytes),
    "logical_bytes": (
        "Size of the data that counts toward the quota",
        lambda s, _: s.logical_bytes,
    ),
    "quota_bytes": (
        "Size above which only writes that free space are accepted",
        lambda s, _: s.quota_bytes,
    ),
    "hash_mismatch": (
        "Differences found between this node's state and a peer's",
        lambda s, _: s.hash_mismatches,
    ),
    "snapshot_failing": (
        "Whether the last attempt to take a snapshot failed",
        lambda s, _: bool(s.snapshot_error),
    ),
    "snapshot_age_seconds": (
        "Age of the newest snapshot that this process took or received, or NaN",
        lambda s, _: _or_nan(s.snapshot_age_seconds),
    ),
    "snapshot_duration_seconds": (
        "Duration of the last snapshot; NaN before the first",
        lambda s, _: _or_nan(s.snapshot_duration_seconds),
    ),
}
