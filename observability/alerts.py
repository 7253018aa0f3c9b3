"""The alerts, from which the rules file and the chart's PrometheusRule are generated.

Thresholds and ranges are meant for production. The chart value `prometheusRule.for` overrides an
alert's `hold`. The `job` label identifies clusters, as in the dashboards. Each alert has a section
in docs/monitoring.md, a unit test in tests/observability/test_rules.py and a live test in
tests/observability/provocations.py.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal

#: Jobs seen within the last day, even if they are down now. An outage must not appear resolved just
#: because all its targets have been gone for an hour.
_NODES: Final = "max by (job) (last_over_time(raftkv_term[1d]))"
_OPERATORS: Final = "max by (job) (last_over_time(raftkv_operator_reconcile_total[1d]))"


@dataclass(frozen=True)
class Alert:
    """One alerting rule."""

    name: str
    severity: Literal["warning", "critical"]
    hold: str  # Prometheus' `for`
    expr: str
    summary: str
    description: str

    def rule(self, hold: str | None = None) -> dict[str, Any]:
        """Return the rule in Prometheus' format. ``hold`` overrides `for`."""
        return {
            "alert": self.name,
            "expr": self.expr,
            "for": self.hold if hold is None else hold,
            "labels": {"severity": self.severity},
            "annotations": {
                "summary": self.summary,
                "description": self.description,
                "runbook": f"docs/monitoring.md#{self.name.lower()}",
            },
        }


def _p99(metric: str) -> str:
    rate = f"sum by (job, instance, le) (rate({metric}_bucket[2m]))"
    return f"histogram_quantile(0.99, {rate})"


_FAILED: Final = "sum by (job) (rate(raftkv_proposals_failed_total[2m]))"
_COMMITTED: Final = "sum by (job) (rate(raftkv_proposals_committed_total[2m]))"
# From a reachable node if there is one, otherwise the last known value.
_VOTERS: Final = (
    "(max by (job) (raftkv_voters) or max by (job) (last_over_time(raftkv_voters[1d])))"
)
# A missing or unscheduled pod is not a target, so it has no `up` series that could be 0.
_NODES_UP: Final = f"(sum by (job) (up) or 0 * {_VOTERS})"


def _jobs(clusters: str) -> str:
    """Add the `job` label that a PodMonitor gives these clusters."""
    return f'label_join({clusters}, "job", "/", "namespace", "name")'


_REPLICAS: Final = "raftkv_operator_cluster_replicas"
_SCALED_TO_ZERO: Final = _jobs(f"{_REPLICAS} == 0")
# The operator is up and no longer reports the cluster.
_DELETED: Final = _jobs(
    f"(last_over_time({_REPLICAS}[1d]) unless on (namespace, name) {_REPLICAS}"
    " and on (job) raftkv_operator_reconcile_total)"
)

CLUSTER_ALERTS: Final = (
    Alert(
        "RaftKVNoLeader",
        "critical",
        "1m",
        "raftkv_has_leader == 0 and raftkv_voters > 0",
        "{{ $labels.instance }} of {{ $labels.job }} has no leader",
        "It cannot serve writes or linearizable reads. If all nodes report this, the cluster has"
        " no quorum.",
    ),
    Alert(
        "RaftKVInsufficientMembers",
        "critical",
        "3m",
        f"{_NODES_UP} < floor({_VOTERS} / 2) + 1"
        f" unless on (job) {_SCALED_TO_ZERO} unless on (job) {_DELETED}",
        "{{ $labels.job }} has no quorum: {{ $value }} nodes are up",
        "Prometheus can reach fewer nodes than a quorum. The cluster cannot accept writes.",
    ),
    Alert(
        "RaftKVNodeDown",
        "warning",
        "5m",
        f"up == 0 and on (job) {_NODES}",
        "{{ $labels.instance }} of {{ $labels.job }} is down",
        "Prometheus cannot scrape this node.",
    ),
    Alert(
        "RaftKVQuorumFragile",
        "warning",
        "10m",
        "max by (job) (raftkv_fault_tolerance) < 1 and max by (job) (raftkv_voters) > 2",
        "{{ $labels.job }} cannot tolerate another failure",
        "Losing one more voter would stop a cluster that is sized to tolerate a failure.",
    ),
    Alert(
        "RaftKVLeaderFlapping",
        "warning",
        "2m",
        "max by (job) (increase(raftkv_leader_changes_total[10m])) >= 3",
        "{{ $labels.job }} changed its leader {{ $value | humanize }} times in 10 minutes",
        "Each change stops writes for about a second. The leaders' network, disk or CPU is too"
        " slow for the election timeout.",
    ),
    Alert(
        "RaftKVFsyncSlow",
        "warning",
        "10m",
        f"{_p99('raftkv_wal_fsync_seconds')} > 0.5",
        "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} for a write",
        "This is the 99th percentile of the log's fsync time. Every write waits"
        " for the disks of a quorum.",
    ),
    Alert(
        "RaftKVPeerSlow",
        "warning",
        "10m",
        "avg_over_time(raftkv_peer_rtt_seconds[2m]) > 0.15",
        "{{ $labels.instance }} waits {{ $value | humanizeDuration }} for responses from"
        " {{ $labels.peer }}",
        "This is the mean heartbeat round trip over 2 minutes. It delays every write that needs"
        " this peer for its quorum, and is close to the election timeout.",
    ),
    Alert(
        "RaftKVProposalsFailing",
        "warning",
        "5m",
        f"{_FAILED} / ({_FAILED} + {_COMMITTED}) > 0.05",
        "{{ $value | humanizePercentage }} of the writes of {{ $labels.job }} fail",
        "This share of client writes was rejected or has an unknown outcome.",
    ),
    Alert(
        "RaftKVQuotaNearlyFull",
        "warning",
        "5m",
        "max by (job) (raftkv_logical_bytes / raftkv_quota_bytes) > 0.9",
        "{{ $labels.job }} uses {{ $value | humanizePercentage }} of its quota",
        "At the quota, every write that needs more space fails with 507.",
    ),
    Alert(
        "RaftKVLearnerStuck",
        "warning",
        "15m",
        "max by (job) (raftkv_learners) > 0",
        "{{ $labels.job }} has {{ $value }} learners that were not promoted",
        "A learner holds data but does not vote. Usually it is promoted within seconds.",
    ),
    Alert(
        "RaftKVHashMismatch",
        "critical",
        "0m",
        "raftkv_hash_mismatch > 0",
        "{{ $labels.instance }} and a peer hold different data",
        "Two replicas that applied the same entries differ: one of them serves wrong data.",
    ),
    Alert(
        "RaftKVEventLoopLag",
        "warning",
        "5m",
        f"{_p99('raftkv_event_loop_lag_seconds')} > 0.3",
        "{{ $labels.instance }} has an event loop lag of {{ $value | humanizeDuration }}",
        "This is the 99th percentile of timer delay. At about one election timeout, the node"
        " loses its leadership.",
    ),
    Alert(
        "RaftKVSnapshotFailing",
        "warning",
        "10m",
        "raftkv_snapshot_failing == 1",
        "{{ $labels.instance }} cannot take a snapshot",
        "Its Raft log grows until the volume is full. The node logs the reason.",
    ),
    Alert(
        "RaftKVReloadFailing",
        "warning",
        "5m",
        "raftkv_reload_failing == 1",
        "{{ $labels.instance }} cannot reload its files ({{ $labels.files }})",
        "Changed certificates or tokens could not be loaded. The node keeps using the old ones.",
    ),
    Alert(
        "RaftKVCertificateExpiring",
        "warning",
        "10m",
        "raftkv_certificate_expiring == 1",
        "A certificate of {{ $labels.instance }} ({{ $labels.use }}) expires soon or has expired",
        "New connections fail once it has expired. `raftkv status` shows its subject and date.",
    ),
)

OPERATOR_ALERTS: Final = (
    Alert(
        "RaftKVReconcileStuck",
        "warning",
        "10m",
        "raftkv_operator_cluster_failed_passes > 0",
        "The operator cannot reconcile {{ $labels.namespace }}/{{ $labels.name }}",
        "The last {{ $value }} attempts failed. The cluster's conditions give the reason.",
    ),
    Alert(
        "RaftKVClusterUnavailable",
        "critical",
        "5m",
        "raftkv_operator_cluster_ready == 0 and raftkv_operator_cluster_replicas > 0",
        "{{ $labels.namespace }}/{{ $labels.name }} is not Available",
        "The operator finds no leader. The cluster's Available condition gives the reason.",
    ),
    Alert(
        "RaftKVBackupOverdue",
        "warning",
        "10m",
        "time() - raftkv_operator_backup_verified_timestamp_seconds"
        " > 2 * raftkv_operator_backup_interval_seconds",
        "{{ $labels.namespace }}/{{ $labels.name }} has no recent backup",
        "Two consecutive backups were missed or failed their test restore. The cluster's"
        " BackedUp condition gives the reason.",
    ),
    Alert(
        "RaftKVArchiveGap",
        "warning",
        "10m",
        "raftkv_operator_archive_gap_timestamp_seconds > 0",
        "Continuous archiving of {{ $labels.namespace }}/{{ $labels.name }} has stalled",
        "Point-in-time recovery is not possible for this period. The cluster's BackedUp condition"
        " gives the start and the reason.",
    ),
    Alert(
        "RaftKVOperatorDown",
        "warning",
        "10m",
        # A missing pod is not a target, so it has no `up` series that could be 0.
        f"{_OPERATORS} unless on (job) up == 1",
        "The RaftKV operator is down",
        "Clusters keep serving, but are not repaired or reconfigured.",
    ),
)

ALERTS: Final = (*CLUSTER_ALERTS, *OPERATOR_ALERTS)


def rules(holds: Mapping[str, str] | None = None) -> dict[str, Any]:
    """Return the content of a rules file. ``holds`` overrides `for`, by alert name."""
    replaced = holds or {}
    groups = (("raftkv", CLUSTER_ALERTS), ("raftkv-operator", OPERATOR_ALERTS))
    return {
        "groups": [
            {"name": name, "rules": [alert.rule(replaced.get(alert.name)) for alert in alerts]}
            for name, alerts in groups
        ]
    }
