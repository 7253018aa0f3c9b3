"""The Cluster dashboard: leadership, fault tolerance and replication progress."""

from typing import Final

from observability.overview import NODES, cluster_page
from observability.panels import (
    CLIENTS,
    JOB,
    RATE,
    SELECTED,
    Layout,
    Query,
    graph,
    number,
    timeline,
)

_BAD_AT_ZERO: Final = {None: "red", 1.0: "green"}
_BAD_ABOVE_ZERO: Final = {None: "green", 1.0: "red"}
_ROLES: Final = {
    "0": ("follower", "blue"),
    "1": ("learner", "purple"),
    "2": ("pre-candidate", "yellow"),
    "3": ("candidate", "orange"),
    "4": ("leader", "green"),
}
_UP: Final = {"0": ("down", "red"), "1": ("serving", "green"), "2": ("not serving", "orange")}


def cluster() -> Layout:
    page = cluster_page(
        "raftkv-cluster", "RaftKV / Cluster", "Roles, fault tolerance, log positions"
    )
    page.row(
        number(
            "Nodes up",
            "Members that Prometheus can reach",
            "none",
            Query(f"count({NODES.members_up}) or vector(0)"),
        ),
        number(
            "Leader known",
            "Whether every reachable node knows a leader",
            "none",
            Query(f"min(raftkv_has_leader{JOB})"),
            thresholds=_BAD_AT_ZERO,
            names={"0": ("no", "red"), "1": ("yes", "green")},
        ),
        number("Voters", "In the configuration", "none", Query(f"max(raftkv_voters{JOB})")),
        number("Learners", "In the configuration", "none", Query(f"max(raftkv_learners{JOB})")),
        number("Term", "Highest term of any node", "none", Query(f"max(raftkv_term{JOB})")),
        number(
            "Leader changes, 1 h",
            "Highest count of any node",
            "none",
            Query(f"max(increase(raftkv_leader_changes_total{JOB}[1h]))"),
            thresholds={None: "green", 3.0: "orange", 6.0: "red"},
        ),
        number(
            "State hash",
            "Mismatches between replicas; investigate anything but 0",
            "none",
            Query(f"max(raftkv_hash_mismatch{JOB})"),
            thresholds=_BAD_ABOVE_ZERO,
        ),
        height=4,
    )
    _roles(page)
    page.heading("Log")
    _log(page)
    page.heading("Clients")
    _clients(page)
    return page


def _roles(page: Layout) -> None:
    codes = [("learner", 1), ("pre_candidate", 2), ("candidate", 3), ("leader", 4)]
    roles = " + ".join(
        f'{code} * max by (instance) (raftkv_role{{{SELECTED}, role="{role}"}})'
        for role, code in codes
    )
    up = f"(up{JOB} == 1 and on (instance) raftkv_term{JOB})"
    states = f"{NODES.serving} or 2 * {up} or {NODES.down}"
    page.row(
        timeline("Roles", "Role of each node", roles, "instance", _ROLES),
        timeline(
            "Targets",
            "Whether Prometheus can reach each node, and whether it serves clients",
            f"max by (instance) ({states})",
            "instance",
            _UP,
        ),
    )
    page.row(
        graph(
            "Leader changes",
            "Leader changes seen by each node in 10 minutes",
            "none",
            Query(f"increase(raftkv_leader_changes_total{JOB}[10m])", "{{instance}}"),
            limit=3,
        ),
        graph(
            "Term",
            "A rising term without a leader means that elections are failing",
            "none",
            Query(f"raftkv_term{JOB}", "{{instance}}"),
            minimum=None,
        ),
        graph(
            "Fault tolerance",
            "Additional voters that can fail",
            "none",
            Query(f"max(raftkv_fault_tolerance{JOB})", "fault tolerance"),
            Query(f"max(raftkv_voters{JOB})", "voters"),
            Query(f"max(raftkv_learners{JOB})", "learners"),
            Query(f"max(raftkv_is_joint{JOB})", "joint configuration"),
            minimum=None,
        ),
    )


def _log(page: Layout) -> None:
    page.row(
        graph(
            "Entries committed",
            "By proposing leader; one entry batches many commands",
            "ops",
            Query(f"rate(raftkv_commit_seconds_count{JOB}[{RATE}])", "{{instance}}"),
        ),
        graph(
            "Committed, not applied",
            "Entries waiting to be applied",
            "none",
            Query(f"raftkv_commit_index{JOB} - raftkv_applied_index", "{{instance}}"),
        ),
        graph(
            "Apply lag",
            "How long ago the oldest entry was committed that a member has not applied",
            "s",
            Query(f"raftkv_apply_lag_seconds{JOB}", "{{instance}}"),
        ),
        graph(
            "Peers behind the leader",
            "Replication lag in entries",
            "none",
            Query(f"max by (peer) (raftkv_peer_lag_entries{JOB})", "{{peer}}"),
        ),
    )
    page.row(
        graph(
            "Round trip to peers",
            "Measured with the last heartbeat",
            "s",
            Query(f"max by (peer) (raftkv_peer_rtt_seconds{JOB})", "{{peer}}"),
            limit=0.15,
        ),
        graph(
            "Time since last contact",
            "Time since each peer last responded to the leader",
            "s",
            Query(f"max by (peer) (raftkv_peer_last_contact_seconds{JOB})", "{{peer}}"),
        ),
        graph(
            "Dropped peer frames",
            "By reason",
            "ops",
            Query(
                f"sum by (instance, reason) (rate(raftkv_peer_frames_dropped_total{JOB}[{RATE}]))",
                "{{instance}} {{reason}}",
            ),
        ),
    )


def _clients(page: Layout) -> None:
    page.row(
        graph(
            "Requests by method",
            "Completed HTTP and gRPC requests, without probes and status polls",
            "reqps",
            Query(
                f"sum by (method) (rate(raftkv_http_requests_total{CLIENTS}[{RATE}]))", "{{method}}"
            ),
            is_stacked=True,
        ),
        graph(
            "Responses by status code",
            "Completed HTTP and gRPC requests, without probes and status polls",
            "reqps",
            Query(f"sum by (code) (rate(raftkv_http_requests_total{CLIENTS}[{RATE}]))", "{{code}}"),
            is_stacked=True,
        ),
        graph(
            "Writes",
            "Committed writes, and those that failed or have an unknown outcome",
            "ops",
            Query(f"sum(rate(raftkv_proposals_committed_total{JOB}[{RATE}]))", "committed"),
            Query(f"sum(rate(raftkv_proposals_failed_total{JOB}[{RATE}]))", "failed"),
            Query(f"sum(raftkv_proposals_pending{JOB})", "pending (count)"),
        ),
    )
