"""The first row of a cluster's dashboards: whether clients are served, and if not, why."""

from typing import Final

from observability.health import Nodes, as_scraped, labeled
from observability.panels import SELECTED, Layout, Query, findings, number

NODES: Final = Nodes(SELECTED)
# The leader contacts each peer several times a second.
_SILENT_SECONDS: Final = 10


def cluster_page(uid: str, title: str, description: str) -> Layout:
    """Start a dashboard that shows one cluster."""
    page = Layout(uid, title, description)
    page.select_cluster()
    page.select_counterpart(_as_reported(), "name")
    page.row(
        number(
            "Clients",
            "Whether the cluster serves reads and writes",
            "none",
            Query(_service()),
            thresholds={None: "red"},
            names={
                "0": ("NOT SERVED", "red"),
                "1": ("WRITES FAIL", "red"),
                "2": ("served", "orange"),
                "3": ("served", "green"),
            },
        ),
        findings(
            "Member and cause",
            "docs/monitoring.md explains the codes; `raftkv status` prints the details",
            _causes(),
            "All members are healthy",
        ),
        number(
            "Fault tolerance",
            "Additional voters that can fail, according to the leader",
            "none",
            Query(f"max({NODES.metric('raftkv_fault_tolerance')} >= 0) or vector(-1)"),
            thresholds={None: "red", 0.0: "orange", 1.0: "green"},
            names={"-1": ("no quorum", "red")},
        ),
        number(
            "Upgrade finalizes in",
            "Until then, members can return to the previous release; see `raftkv upgrade status`",
            "s",
            Query(_upgrade()),
            thresholds={None: "blue"},
            names={
                "-1": ("none pending", "#808080"),
                "-2": ("held or rolling", "blue"),
                "-3": ("not reported", "#808080"),
            },
        ),
        height=4,
        widths=(5, 10, 4, 5),
    )
    return page


def _of_this_cluster(clusters: str) -> str:
    """Select the displayed cluster from series of the operator."""
    matches = as_scraped(clusters).items()
    return " or ".join(f"({series} and {on} {NODES.known})" for on, series in matches)


def _as_reported() -> str:
    """Return a series of the displayed cluster with the labels that the operator gives it."""
    saved = 'label_join(raftkv_operator_cluster_ready, "operator", "", "job")'
    return f'label_join({_of_this_cluster(saved)}, "job", "", "operator")'


# Only the operator knows whether the Service has an endpoint, which a failing sidecar can prevent.
_UNAVAILABLE: Final = "raftkv_operator_cluster_ready == 0"


def _service() -> str:
    """Return the first of the states that applies."""
    states = (
        (0, f"absent({NODES.serving})"),
        (1, NODES.refusing_writes()),
        (0, _of_this_cluster(_UNAVAILABLE)),
        (2, _causes()),
    )
    return " or ".join(f"0 * count({expr}) + {state}" for state, expr in states) + " or vector(3)"


def _causes() -> str:
    """Return a series for each finding, such as {text="demo-1: DiskFull"}."""
    reported = " or ".join(
        (
            NODES.impaired(),
            labeled(NODES.down, "code", "Down"),
            labeled(NODES.leaderless, "code", "NoLeader"),
        )
    )
    by_instance = f'label_join({reported}, "member", "", "instance")'
    members = f'label_replace({by_instance}, "member", "$1", "pod", "(.+)")'
    # A pod that does not exist is not a target, but the leader misses it.
    silent = f"{NODES.metric('raftkv_peer_last_contact_seconds')} > {_SILENT_SECONDS}"
    missed = labeled(f'label_join({silent}, "member", "", "peer")', "code", "Unreachable")
    reason = 'raftkv_operator_cluster_condition_reason{type="Available"}'
    why = _of_this_cluster(f"{reason} and on (namespace, name) {_UNAVAILABLE}")
    service = labeled(f'label_join({why}, "code", "", "reason")', "member", "Service")
    nobody = labeled(f"absent({NODES.members_up})", "text", "Prometheus reaches no member")
    found = f"count by (member, code) ({members} or on (member) {missed} or on (member) {service})"
    return f'label_join({found}, "text", ": ", "member", "code") or {nobody}'


def _upgrade() -> str:
    pending = NODES.metric("raftkv_upgrade_pending")
    left = f"{NODES.metric('raftkv_upgrade_finalize_in_seconds')} >= 0 and {pending} == 1"
    return f"max({left}) or -1 - max({pending}) or vector(-3)"
