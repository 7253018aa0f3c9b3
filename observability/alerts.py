"""The alerts, from which the rules file and the chart's PrometheusRule are generated.

Thresholds and ranges are meant for production. The chart value `prometheusRule.for` overrides an
alert's `hold`. Each alert has a section in docs/alerts.md, a unit test in
tests/observability/test_rules.py and a live test in tests/observability/provocations.py.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal

from observability.health import CLUSTER, NAME, Nodes, as_scraped

_NODES: Final = Nodes()
_OPERATOR: Final = "raftkv_operator_reconcile_total"
# Templates for the names of a cluster and a member. In a shared job, `instance` is an address.
_CLUSTER: Final = (
    "{{ with $labels." + NAME + " }}{{ $labels.namespace }}/{{ . }}"
    "{{ else }}{{ $labels.job }}{{ end }}"
)
_MEMBER: Final = "{{ or $labels.pod $labels.instance }}"
_RESOURCE: Final = "{{ $labels.namespace }}/{{ $labels.name }}"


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
                "runbook": f"docs/alerts.md#{self.name.lower()}",
            },
        }


def _p99(metric: str) -> str:
    rate = f"sum by ({CLUSTER}, instance, pod, le) (rate({metric}_bucket[2m]))"
    return f"histogram_quantile(0.99, {rate})"


def _most(expr: str) -> str:
    return f"max by ({CLUSTER}) ({expr})"


def _reason(condition: str) -> str:
    """Return a template for a condition's reason. As a label, each change would restart `for`."""
    labels = f"namespace='%s',name='%s',type='{condition}'"
    query = f'printf "raftkv_operator_cluster_condition_reason{{{labels}}}"'
    return (
        "{{ with " + query + " $labels.namespace $labels.name | query }}"
        ': {{ . | first | label "reason" }}{{ end }}'
    )


def _unless(clusters: str) -> str:
    """Exclude the nodes of the clusters that a query about the operator returns."""
    return " ".join(f"unless {on} {series}" for on, series in as_scraped(clusters).items())


def _last_time(expr: str, labels: str) -> str:
    """Return a query for the last minute of the past day in which ``expr`` had a result."""
    return f"max by ({labels}) (max_over_time(timestamp({expr})[1d:1m]))"


def _condition(kind: str) -> str:
    return f'raftkv_operator_cluster_condition{{type="{kind}"}}'


_FAILED: Final = f"sum by ({CLUSTER}) (rate(raftkv_proposals_failed_total[2m]))"
_COMMITTED: Final = f"sum by ({CLUSTER}) (rate(raftkv_proposals_committed_total[2m]))"
_ELECTIONS: Final = _most("increase(raftkv_leader_changes_total[10m])")
# A leader that cannot commit hands over, so its problem comes and goes.
_RECENTLY: Final = "1m"

_REPLICAS: Final = "raftkv_operator_cluster_replicas"
IF_CURRENT: Final = "unless on (job, instance) raftkv_operator_view_current == 0"
_ACTIVE: Final = f"({_OPERATOR} {IF_CURRENT})"
# When each cluster last wanted members, and which operator's job said so.
_WANTED_AT: Final = (
    f"topk by (namespace, name) (1, {_last_time(f'{_REPLICAS} > 0', 'job, namespace, name')})"
)
_DELETED_AT: Final = _last_time("raftkv_operator_cluster_deleted", "job, namespace, name")
# A cluster that no operator reports counts as stopped only if its operator has a current view, has
# had one since the cluster last wanted members, or has seen its deletion.
_KNOWN_STOPPED: Final = (
    f"(last_over_time({_REPLICAS}[1d]) and on (job) {_ACTIVE}"
    f" or {_WANTED_AT} < on (job) group_left () {_last_time(_ACTIVE, 'job')}"
    f" or {_WANTED_AT} < {_DELETED_AT})"
    f" unless on (namespace, name) {_REPLICAS}"
)
_UNLESS_STOPPED: Final = _unless(f"max by (namespace, name) ({_REPLICAS} == 0 or {_KNOWN_STOPPED})")
# A roll takes one member after another, so slow starts can use up the tolerance for a long time.
_UNLESS_CHANGING: Final = _unless(
    f"{_condition('Progressing')} == 1 unless on (namespace, name) {_condition('Degraded')} == 1"
    f" {IF_CURRENT}"
)
_UNAVAILABLE: Final = f"raftkv_operator_cluster_ready == 0 and {_REPLICAS} > 0"

CLUSTER_ALERTS: Final = (
    Alert(
        "RaftKVNoLeader",
        "critical",
        "1m",
        _NODES.leaderless,
        f"{_MEMBER} of {_CLUSTER} has no leader",
        "It cannot serve writes or linearizable reads. If all nodes report this, the cluster has"
        " no quorum.",
    ),
    Alert(
        "RaftKVInsufficientMembers",
        "critical",
        "3m",
        f"{_NODES.below_quorum(_NODES.voters_up)} {_UNLESS_STOPPED}",
        f"{_CLUSTER} has no quorum: {{{{ $value }}}} voters are up",
        "Prometheus can reach fewer voters than a quorum. The cluster cannot accept writes.",
    ),
    Alert(
        "RaftKVNotServing",
        "critical",
        "2m",
        f"count by ({CLUSTER}, code) ({_NODES.impaired(within=_RECENTLY)}) and on ({CLUSTER})"
        f" ({_NODES.refusing_writes(within=_RECENTLY)}"
        f" or ({_NODES.voters} unless on ({CLUSTER}) {_NODES.serving}))",
        f"{_CLUSTER} refuses requests: {{{{ $labels.code }}}} on {{{{ $value }}}} of its members",
        "Writes fail, or no member is ready. `raftkv status` names the members and the remedy.",
    ),
    Alert(
        "RaftKVMemberUnhealthy",
        "warning",
        "5m",
        _NODES.impaired(within=_RECENTLY),
        f"{_MEMBER} of {_CLUSTER} is unhealthy: {{{{ $labels.code }}}}",
        "It is running, but cannot serve its clients. `raftkv status` gives the details.",
    ),
    Alert(
        "RaftKVNodeDown",
        "warning",
        "5m",
        _NODES.down,
        f"{_MEMBER} of {_CLUSTER} is down",
        "Prometheus cannot scrape this node.",
    ),
    Alert(
        "RaftKVQuorumFragile",
        "warning",
        "10m",
        f"{_most('raftkv_fault_tolerance')} < 1 and {_most('raftkv_voters')} > 2"
        f" {_UNLESS_CHANGING}",
        f"{_CLUSTER} cannot tolerate another failure",
        "Losing one more voter would stop a cluster that is sized to tolerate a failure.",
    ),
    Alert(
        "RaftKVLeaderFlapping",
        "warning",
        "2m",
        # Each restart accounts for one change. It begins before the change can be seen.
        f"{_ELECTIONS} - ({_NODES.restarts(720)} or 0 * {_ELECTIONS}) >= 3",
        f"{_CLUSTER} changed its leader {{{{ $value | humanize }}}} times in 10 minutes",
        "That does not count restarts. Each change stops writes for about a second. The leaders'"
        " network, disk or CPU is too slow for the election timeout.",
    ),
    Alert(
        "RaftKVFsyncSlow",
        "warning",
        "10m",
        f"{_p99('raftkv_wal_fsync_seconds')} > 0.5",
        f"The disk of {_MEMBER} takes {{{{ $value | humanizeDuration }}}} for a write",
        "This is the 99th percentile of the log's fsync time. Every write waits"
        " for the disks of a quorum.",
    ),
    Alert(
        "RaftKVPeerSlow",
        "warning",
        "10m",
        "avg_over_time(raftkv_peer_rtt_seconds[2m]) > 0.15",
        f"{_MEMBER} waits {{{{ $value | humanizeDuration }}}} for responses from"
        " {{ $labels.peer }}",
        "This is the mean heartbeat round trip over 2 minutes. It delays every write that needs"
        " this peer for its quorum, and is close to the election timeout.",
    ),
    Alert(
        "RaftKVProposalsFailing",
        "warning",
        "5m",
        f"{_FAILED} / ({_FAILED} + {_COMMITTED}) > 0.05",
        f"{{{{ $value | humanizePercentage }}}} of the writes of {_CLUSTER} fail",
        "This share of client writes was rejected or has an unknown outcome.",
    ),
    Alert(
        "RaftKVQuotaNearlyFull",
        "warning",
        "5m",
        f"{_most('raftkv_logical_bytes / raftkv_quota_bytes')} > 0.9",
        f"{_CLUSTER} uses {{{{ $value | humanizePercentage }}}} of its quota",
        "At the quota, every write that needs more space fails with 507.",
    ),
    Alert(
        "RaftKVDiskNearlyFull",
        "warning",
        "5m",
        'raftkv_problem{code="DiskNearlyFull"} == 1',
        f"The volume of {_MEMBER} of {_CLUSTER} is nearly full",
        "A member without space stops taking writes, and counts as failed.",
    ),
    Alert(
        "RaftKVIdempotencyFull",
        "warning",
        "1m",
        f"""{_most('raftkv_problem{code="IdempotencyFull"}')} == 1""",
        f"{_CLUSTER} has reached its limit on idempotency records",
        "Writes with a new Idempotency-Key fail with 429 until older records expire.",
    ),
    Alert(
        "RaftKVLearnerStuck",
        "warning",
        "15m",
        f"{_most('raftkv_learners')} > 0",
        f"{_CLUSTER} has {{{{ $value }}}} learners that were not promoted",
        "A learner holds data but does not vote. `raftkv status` says why it is not promoted.",
    ),
    Alert(
        "RaftKVHashMismatch",
        "critical",
        "0m",
        "raftkv_hash_mismatch > 0",
        f"{_MEMBER} and a peer hold different data",
        "Two replicas that applied the same entries differ: one of them serves wrong data.",
    ),
    Alert(
        "RaftKVEventLoopLag",
        "warning",
        "5m",
        f"{_p99('raftkv_event_loop_lag_seconds')} > 0.3",
        f"{_MEMBER} has an event loop lag of {{{{ $value | humanizeDuration }}}}",
        "This is the 99th percentile of timer delay. At about one election timeout, the node"
        " loses its leadership.",
    ),
    Alert(
        "RaftKVSnapshotFailing",
        "warning",
        "10m",
        "raftkv_snapshot_failing == 1",
        f"{_MEMBER} cannot take a snapshot",
        "Its Raft log grows until the volume is full. The node logs the reason.",
    ),
    Alert(
        "RaftKVReloadFailing",
        "warning",
        "5m",
        "raftkv_reload_failing == 1",
        f"{_MEMBER} cannot reload its files ({{{{ $labels.files }}}})",
        "Changed certificates or tokens could not be loaded. The node keeps using the old ones.",
    ),
    Alert(
        "RaftKVCertificateExpiring",
        "warning",
        "10m",
        "raftkv_certificate_expiring == 1",
        f"A certificate of {_MEMBER} ({{{{ $labels.use }}}}) expires soon or has expired",
        "New connections fail once it has expired. `raftkv status` shows its subject and date.",
    ),
)

OPERATOR_ALERTS: Final = (
    Alert(
        "RaftKVReconcileStuck",
        "warning",
        "10m",
        "raftkv_operator_cluster_failed_passes > 0",
        f"The operator cannot reconcile {_RESOURCE}",
        "The last {{ $value }} attempts failed. The cluster's conditions give the reason.",
    ),
    Alert(
        "RaftKVClusterUnavailable",
        "critical",
        "5m",
        _UNAVAILABLE,
        f"{_RESOURCE} is not Available{_reason('Available')}",
        "Clients are not served. The cluster's Available condition gives the details.",
    ),
    Alert(
        "RaftKVClusterDegraded",
        "warning",
        "10m",
        f"{_condition('Degraded')} == 1 unless on (namespace, name) ({_UNAVAILABLE})",
        f"{_RESOURCE} is Degraded{_reason('Degraded')}",
        "The operator cannot repair this by itself. The Degraded condition gives the details.",
    ),
    Alert(
        "RaftKVClusterNotReady",
        "warning",
        "60m",
        f"{_condition('Ready')} == 0 unless on (namespace, name) ({_UNAVAILABLE}"
        f" or {_condition('Degraded')} == 1 or {_condition('Paused')} == 1)",
        f"{_RESOURCE} does not match its spec{_reason('Ready')}",
        "A change has not finished. `status.blockedBy` says what it waits for.",
    ),
    Alert(
        "RaftKVBackupOverdue",
        "warning",
        "10m",
        "time() - raftkv_operator_backup_verified_timestamp_seconds"
        " > 2 * raftkv_operator_backup_interval_seconds",
        f"{_RESOURCE} has no recent backup",
        "Two consecutive backups were missed or failed their test restore. The cluster's"
        " BackedUp condition gives the reason.",
    ),
    Alert(
        "RaftKVArchiveGap",
        "warning",
        "10m",
        "raftkv_operator_archive_gap_timestamp_seconds > 0",
        f"Continuous archiving of {_RESOURCE} has stalled",
        "Point-in-time recovery is not possible for this period. The cluster's BackedUp condition"
        " gives the start and the reason.",
    ),
    Alert(
        "RaftKVOperatorDown",
        "warning",
        "10m",
        # A missing pod is not a target, so it has no `up` series that could be 0.
        f"max by (job) (last_over_time({_OPERATOR}[1d]))"
        f" unless on (job) (up == 1 and on (job, instance) {_ACTIVE})"
        " unless on (job) min by (job) (raftkv_operator_standby) == 1",
        "The RaftKV operator is down, or cannot watch its clusters",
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
