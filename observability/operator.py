"""The Operator dashboard."""

from typing import Final

from observability.panels import JOB, RATE, Layout, Query, graph, number, quantile, timeline

_BAD_AT_ZERO: Final = {None: "red", 1.0: "green"}
_BAD_ABOVE_ZERO: Final = {None: "green", 1.0: "red"}
_UP: Final = {"0": ("down", "red"), "1": ("up", "green")}
_YES_NO: Final = {"0": ("no", "#808080"), "1": ("yes", "blue")}


def operator() -> Layout:
    """Show the state of each cluster, and the operator's own health."""
    page = Layout(
        "raftkv-operator",
        "RaftKV / Operator",
        "Clusters as the operator sees them",
        ["raftkv_operator_reconcile_total"],
    )
    name = "{{namespace}}/{{name}}"
    page.row(
        number(
            "Clusters",
            "Clusters that the operator manages",
            "none",
            Query(f"count(raftkv_operator_cluster_ready{JOB})"),
        ),
        number(
            "Not available",
            "Clusters with replicas that are not available",
            "none",
            Query(
                f"sum((1 - raftkv_operator_cluster_ready{JOB})"
                " * (raftkv_operator_cluster_replicas > bool 0))"
            ),
            thresholds=_BAD_ABOVE_ZERO,
        ),
        number(
            "Failing",
            "Clusters whose last reconciliation failed",
            "none",
            Query(f"sum(raftkv_operator_cluster_failed_passes{JOB} > bool 0)"),
            thresholds=_BAD_ABOVE_ZERO,
        ),
        number(
            "Operator",
            "Whether Prometheus can reach the operator",
            "none",
            Query(f"max(up{JOB})"),
            thresholds=_BAD_AT_ZERO,
            names=_UP,
        ),
        height=4,
    )
    page.row(
        timeline(
            "Available",
            "The condition of each cluster",
            Query(f"raftkv_operator_cluster_ready{JOB}", name),
            {"0": ("not available", "red"), "1": ("available", "green")},
        ),
        timeline(
            "Conditions",
            "The status conditions of each cluster",
            Query(f"raftkv_operator_cluster_condition{JOB}", f"{name} {{{{type}}}}"),
            _YES_NO,
        ),
    )
    page.row(
        graph(
            "Members",
            "Current members and desired replicas of each cluster",
            "none",
            Query(f"raftkv_operator_cluster_members{JOB}", f"{name} members"),
            Query(f"raftkv_operator_cluster_replicas{JOB}", f"{name} desired"),
        ),
        graph(
            "Fault tolerance",
            "Additional voters that can fail; 0 without a leader",
            "none",
            Query(f"raftkv_operator_cluster_fault_tolerance{JOB}", name),
        ),
        graph(
            "Failed passes",
            "Consecutive failed reconciliations",
            "none",
            Query(f"raftkv_operator_cluster_failed_passes{JOB}", name),
        ),
        graph(
            "Newest backup",
            "Time since it was verified",
            "s",
            Query(f"time() - raftkv_operator_backup_verified_timestamp_seconds{JOB}", name),
        ),
    )
    page.heading("The operator itself")
    page.row(
        graph(
            "Passes",
            "Reconciliations of all clusters",
            "ops",
            Query(f"rate(raftkv_operator_reconcile_total{JOB}[{RATE}])", "passes"),
            Query(f"rate(raftkv_operator_reconcile_errors_total{JOB}[{RATE}])", "failed"),
        ),
        graph(
            "Requests to the API server",
            "By verb",
            "reqps",
            Query(
                f"sum by (verb) (rate(raftkv_operator_api_requests_total{JOB}[{RATE}]))",
                "{{verb}}",
            ),
        ),
        graph(
            "Duration of a pass",
            "Reconciliations of all clusters",
            "s",
            Query(quantile(0.5, "raftkv_operator_reconcile_seconds", "", JOB), "median"),
            Query(quantile(0.99, "raftkv_operator_reconcile_seconds", "", JOB), "99th percentile"),
        ),
        graph(
            "Memory",
            "Resident",
            "bytes",
            Query(f"process_resident_memory_bytes{JOB}", "{{instance}}"),
        ),
        graph(
            "CPU",
            "Cores used",
            "none",
            Query(f"rate(process_cpu_seconds_total{JOB}[{RATE}])", "{{instance}}"),
        ),
    )
    return page
