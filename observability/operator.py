"""The Operator dashboard."""

from typing import Final

from observability.alerts import IF_CURRENT
from observability.health import NAME, Nodes, as_scraped, labeled
from observability.panels import RATE, Layout, Query, findings, graph, number, quantile, timeline

_OPERATOR: Final = '{job="$job"}'
_SELECTED: Final = 'job="$job", namespace=~"$namespace", name=~"$name"'
_CLUSTERS: Final = f"{{{_SELECTED}}}"
_SAME: Final = "on (namespace, name)"
# A shared job also scrapes other applications.
_IS_OPERATOR: Final = f"and on (instance) raftkv_operator_reconcile_total{_OPERATOR}"
_AWAKE: Final = f"raftkv_operator_cluster_replicas{_CLUSTERS} > 0"
_UNAVAILABLE: Final = f"(raftkv_operator_cluster_ready{_CLUSTERS} == 0 and {_AWAKE})"
_WARNINGS: Final = "QuorumAtRisk|CertificateExpiring|NodeWarning|SharedMachine|EvenVoters"
_GRAY: Final = "#808080"


def _condition(types: str, value: int) -> str:
    return f'raftkv_operator_cluster_condition{{{_SELECTED}, type=~"{types}"}} == {value}'


def _reasons(kind: str, clusters: str) -> str:
    """Return ``clusters`` with the label `reason`."""
    reason = f'raftkv_operator_cluster_condition_reason{{{_SELECTED}, type="{kind}"}}'
    return f"({reason} and {_SAME} {clusters})"


def _first(*states: tuple[int, str], by: str) -> str:
    """Return the number of the first state that applies."""
    return " or ".join(f"0 * count by ({by}) ({expr}) + {state}" for state, expr in states)


def _named(series: str) -> str:
    """Give each series a label `cluster` such as "shop/config"."""
    return f'label_join({series}, "cluster", "/", "namespace", "name")'


def _listed(series: str, label: str) -> str:
    """Give each series a text such as "shop/config: QuorumLost"."""
    unknown = labeled(f"absent(raftkv_operator_reconcile_total{_OPERATOR})", "text", "Unknown")
    return f'label_join({_named(series)}, "text", ": ", "cluster", "{label}") or {unknown}'


def _overview(page: Layout) -> None:
    degraded = _condition("Degraded", 1)
    failing = f"raftkv_operator_cluster_failed_passes{_CLUSTERS} > 0"
    causes = (
        f"{_reasons('Available', _UNAVAILABLE)} or {_SAME} {_reasons('Degraded', degraded)}"
        f" or {_SAME} {labeled(failing, 'reason', 'ReconcileFailed')}"
    )
    running = f"raftkv_operator_reconcile_total{_OPERATOR}"
    members = f"raftkv_operator_member_healthy{_CLUSTERS} == 0 and {_SAME} {_AWAKE}"
    page.row(
        number(
            "Clients",
            "Whether all selected clusters are Available, and none is Degraded",
            "none",
            Query(_first((0, _UNAVAILABLE), (1, causes), (2, running), (3, "vector(1)"), by="")),
            thresholds={None: "red"},
            names={
                "0": ("NOT SERVED", "red"),
                "1": ("degraded", "orange"),
                "2": ("served", "green"),
                "3": ("unknown", _GRAY),
            },
        ),
        findings(
            "Cluster and cause",
            "The reason of the condition; `kubectl describe rkv` shows its message",
            _listed(causes, "reason"),
            "All clusters are healthy",
        ),
        findings(
            "Unhealthy members",
            "The Cluster dashboard shows the cause for each member",
            _listed(members, "member"),
            "None",
        ),
        number(
            "Operator",
            "Whether Prometheus can reach an operator that has a current view",
            "none",
            Query(f"max(up{_OPERATOR} {_IS_OPERATOR} {IF_CURRENT}) or vector(0)"),
            thresholds={None: "red", 1.0: "green"},
            names={"0": ("down", "red"), "1": ("up", "green")},
        ),
        height=4,
        widths=(5, 9, 7, 3),
    )


def _history(page: Layout) -> None:
    reported = f"raftkv_operator_cluster_replicas{_CLUSTERS}"
    states = _first(
        (0, _UNAVAILABLE),
        (1, _condition("Degraded", 1)),
        (2, _condition("Ready", 0)),
        (3, _AWAKE),
        (4, reported),
        by="namespace, name",
    )
    conditions = _first(
        (0, _reasons("Available", _UNAVAILABLE)),
        (1, _reasons("Degraded", _condition("Degraded", 1))),
        (2, f'label_join({_condition(_WARNINGS, 1)}, "reason", "", "type")'),
        (3, f'label_join({_condition("Paused|RollbackPossible", 1)}, "reason", "", "type")'),
        by="namespace, name, reason",
    )
    rows = f'label_join({_named(conditions)}, "row", " ", "cluster", "reason")'
    all_well = labeled(_first((4, reported), by=""), "row", "all")
    page.row(
        timeline(
            "State",
            "Each cluster, by its conditions Available, Degraded and Ready",
            _named(states),
            "cluster",
            {
                "0": ("not available", "red"),
                "1": ("degraded", "orange"),
                "2": ("changing", "blue"),
                "3": ("ready", "green"),
                "4": ("hibernated", _GRAY),
            },
        ),
        timeline(
            "Conditions",
            "Only those that need attention; a healthy cluster has no row of its own",
            f"{rows} or on () {all_well}",
            "row",
            {
                "0": ("not available", "red"),
                "1": ("degraded", "orange"),
                "2": ("warning", "yellow"),
                "3": ("notice", "blue"),
                "4": ("nothing needs attention", "green"),
            },
        ),
    )


def operator() -> Layout:
    """Show the state of each cluster, and the operator's own health."""
    page = Layout("raftkv-operator", "RaftKV / Operator", "Clusters as the operator sees them")
    page.select("job", "Operator", "raftkv_operator_reconcile_total", "job")
    clusters = 'raftkv_operator_cluster_ready{job="$job", namespace=~"$namespace"}'
    everywhere = f"raftkv_operator_cluster_ready{_OPERATOR}"
    page.select("namespace", "Namespace", everywhere, "namespace", allows_all=True)
    page.select("name", "Cluster", clusters, "name", allows_all=True)
    selected = as_scraped(f"raftkv_operator_cluster_ready{_CLUSTERS}")
    nodes = " or ".join(f"({Nodes().known} and {on} {series})" for on, series in selected.items())
    page.select_counterpart(nodes, NAME)
    _overview(page)
    _history(page)
    name = "{{namespace}}/{{name}}"
    page.row(
        graph(
            "Members",
            "Current members and desired replicas of each cluster",
            "none",
            Query(f"raftkv_operator_cluster_members{_CLUSTERS}", f"{name} members"),
            Query(f"raftkv_operator_cluster_replicas{_CLUSTERS}", f"{name} desired"),
        ),
        graph(
            "Fault tolerance",
            "Additional voters that can fail; 0 without a leader",
            "none",
            Query(f"raftkv_operator_cluster_fault_tolerance{_CLUSTERS}", name),
        ),
        graph(
            "Failed passes",
            "Consecutive failed reconciliations",
            "none",
            Query(f"raftkv_operator_cluster_failed_passes{_CLUSTERS}", name),
        ),
        graph(
            "Newest backup",
            "Time since it was verified",
            "s",
            Query(f"time() - raftkv_operator_backup_verified_timestamp_seconds{_CLUSTERS}", name),
        ),
    )
    page.heading("The operator itself")
    page.row(
        graph(
            "Passes",
            "Reconciliations of all clusters",
            "ops",
            Query(f"rate(raftkv_operator_reconcile_total{_OPERATOR}[{RATE}])", "passes"),
            Query(f"rate(raftkv_operator_reconcile_errors_total{_OPERATOR}[{RATE}])", "failed"),
        ),
        graph(
            "Requests to the API server",
            "By verb",
            "reqps",
            Query(
                f"sum by (verb) (rate(raftkv_operator_api_requests_total{_OPERATOR}[{RATE}]))",
                "{{verb}}",
            ),
        ),
        graph(
            "Duration of a pass",
            "Reconciliations of all clusters",
            "s",
            Query(quantile(0.5, "raftkv_operator_reconcile_seconds", "", _OPERATOR), "median"),
            Query(
                quantile(0.99, "raftkv_operator_reconcile_seconds", "", _OPERATOR),
                "99th percentile",
            ),
        ),
        graph(
            "Memory",
            "Resident",
            "bytes",
            Query(f"process_resident_memory_bytes{_OPERATOR} {_IS_OPERATOR}", "{{instance}}"),
        ),
        graph(
            "CPU",
            "Cores used",
            "none",
            Query(
                f"rate(process_cpu_seconds_total{_OPERATOR}[{RATE}]) {_IS_OPERATOR}", "{{instance}}"
            ),
        ),
    )
    return page
