"""The Latency, Storage and Watches dashboards."""

from typing import Final

from observability.health import labeled
from observability.overview import cluster_page
from observability.panels import (
    CLIENTS,
    JOB,
    RATE,
    SELECTED,
    Layout,
    Query,
    graph,
    number,
    quantile,
)

_BAD_ABOVE_ZERO: Final = {None: "green", 1.0: "red"}
_ADMISSION: Final = (
    (
        "Waiting for admission",
        "Lists and large writes, at each scrape",
        "short",
        f"raftkv_admission_waiting{JOB}",
    ),
    (
        "Waiting, on average",
        "Also counts the requests that waited between two scrapes",
        "short",
        f"rate(raftkv_admission_wait_seconds_total{JOB}[{RATE}])",
    ),
    (
        "Refused before they started",
        "They could not have finished in time, or the queue was full",
        "reqps",
        f"rate(raftkv_admission_refused_total{JOB}[{RATE}])",
    ),
    (
        "Memory held",
        "By waiting requests and unsent responses",
        "bytes",
        f"raftkv_admission_held_bytes{JOB}",
    ),
)


def latency() -> Layout:
    """Break down the time of a write: disk queue, fsync, quorum and apply."""
    page = cluster_page("raftkv-latency", "RaftKV / Latency", "Where the time of a write goes")
    writes = (
        f'{{{SELECTED}, method=~"PUT|POST|DELETE|gRPC",'
        ' route=~"/v1/.*|/etcdserverpb.KV/(Put|DeleteRange|Txn)"}'
    )
    stages = (
        ("write request", "raftkv_http_request_seconds", writes),
        ("disk queue", "raftkv_wal_queue_seconds", JOB),
        ("write and fsync", "raftkv_wal_fsync_seconds", JOB),
        ("proposal to commit", "raftkv_commit_seconds", JOB),
        ("apply", "raftkv_apply_seconds", JOB),
    )
    panels = [
        graph(
            f"Stages of a write, {name}",
            "Stages overlap: the commit includes the queueing and fsync of a quorum",
            "s",
            *(Query(quantile(q, metric, "", where), stage) for stage, metric, where in stages),
        )
        for name, q in (("median", 0.5), ("99th percentile", 0.99))
    ]
    waits = f"sum by (stage, reason) (rate(raftkv_write_wait_seconds_total{JOB}[{RATE}]))"
    # With a single scrape in its range, a rate is empty even while writes wait.
    measured = f"count_over_time(raftkv_ready{JOB}[{RATE}]) > 1"
    no_waits = labeled(f"0 * max({measured})", "reason", "no waiting")
    page.row(
        *panels,
        graph(
            "Why writes wait",
            "Share of the time that members held writes back, before proposing or applying them",
            "percentunit",
            Query(f"{waits} > 0 or on () {no_waits}", "{{stage}} {{reason}}"),
        ),
    )
    page.heading("Requests (HTTP and gRPC)")
    http = "raftkv_http_request_seconds"
    page.row(
        graph(
            "Requests, median",
            "By method",
            "s",
            Query(quantile(0.5, http, "method", CLIENTS), "{{method}}"),
        ),
        graph(
            "Requests, 99th percentile",
            "By method",
            "s",
            Query(quantile(0.99, http, "method", CLIENTS), "{{method}}"),
        ),
        graph(
            "Requests, 99th percentile by route",
            "Long polls are slow by design",
            "s",
            Query(quantile(0.99, http, "route, method", CLIENTS), "{{method}} {{route}}"),
        ),
    )
    page.heading("Stages by node, 99th percentile")
    page.row(
        *(
            graph(
                title,
                description,
                "s",
                Query(quantile(0.99, metric, "instance", JOB), "{{instance}}"),
                limit=limit,
            )
            for title, description, metric, limit in (
                (
                    "Disk queue",
                    "Time until an entry's write starts",
                    "raftkv_wal_queue_seconds",
                    None,
                ),
                ("Write and fsync", "Per batch of log entries", "raftkv_wal_fsync_seconds", 0.5),
                ("Proposal to commit", "On the leader", "raftkv_commit_seconds", None),
                ("Apply", "Per slice of entries", "raftkv_apply_seconds", None),
            )
        ),
    )
    page.heading("Process load")
    page.row(
        graph(
            "Event loop lag, 99th percentile",
            "How late timers fire",
            "s",
            Query(quantile(0.99, "raftkv_event_loop_lag_seconds", "instance", JOB), "{{instance}}"),
            limit=0.3,
        ),
        graph(
            "Garbage collector",
            "Fraction of time spent collecting",
            "percentunit",
            Query(f"rate(raftkv_gc_pause_seconds_sum{JOB}[{RATE}])", "{{instance}}"),
        ),
        graph(
            "Fsync rate",
            "Log syncs per second",
            "ops",
            Query(f"rate(raftkv_wal_fsync_seconds_count{JOB}[{RATE}])", "{{instance}}"),
        ),
        graph(
            "CPU",
            "Cores used by the process",
            "none",
            Query(f"rate(process_cpu_seconds_total{JOB}[{RATE}])", "{{instance}}"),
        ),
    )
    page.heading("Large requests")
    page.row(
        *(
            graph(title, description, unit, Query(f"sum by (lane) ({series})", "{{lane}}"))
            for title, description, unit, series in _ADMISSION
        )
    )
    return page


def storage() -> Layout:
    """Show the store's size, quota usage and log compaction."""
    page = cluster_page("raftkv-storage", "RaftKV / Storage", "Quota, log, snapshots, memory")
    share = "raftkv_logical_bytes{0} / raftkv_quota_bytes"
    page.row(
        number(
            "Quota used",
            "At 100 %, only writes that free space are accepted",
            "percentunit",
            Query(f"max({share.format(JOB)})"),
            thresholds={None: "green", 0.75: "orange", 0.9: "red"},
        ),
        number("Keys", "In the store", "short", Query(f"max(raftkv_keys{JOB})")),
        number(
            "Revision",
            "Current revision of the store",
            "short",
            Query(f"max(raftkv_revision{JOB})"),
        ),
        number(
            "Oldest revision",
            "Oldest readable revision; 0 if nothing is compacted",
            "short",
            Query(f"max(raftkv_compacted_revision{JOB})"),
        ),
        number(
            "Early compactions",
            "How often the quota has ended history before its retention time, in the last hour",
            "none",
            Query(f"sum(increase(raftkv_history_early_compactions_total{JOB}[1h]))"),
        ),
        number(
            "Snapshots failing",
            "Nodes whose last attempt failed",
            "none",
            Query(f"sum(raftkv_snapshot_failing{JOB})"),
            thresholds=_BAD_ABOVE_ZERO,
        ),
        number(
            "Files not reloaded",
            "Certificates or tokens that changed and could not be loaded",
            "none",
            Query(f"sum(raftkv_reload_failing{JOB}) or vector(0)"),
            thresholds=_BAD_ABOVE_ZERO,
        ),
        number(
            "Certificates expiring",
            "Certificates and CAs in use that have expired or will soon",
            "none",
            Query(f"sum(raftkv_certificate_expiring{JOB}) or vector(0)"),
            thresholds=_BAD_ABOVE_ZERO,
        ),
        height=4,
    )
    page.row(
        graph(
            "Quota used",
            "Size of the data relative to the quota",
            "percentunit",
            Query(share.format(JOB), "{{instance}}"),
            limit=0.9,
        ),
        graph(
            "Free space",
            "On each member's volume",
            "bytes",
            Query(f"raftkv_volume_free_bytes{JOB}", "{{instance}}"),
        ),
        graph(
            "Volume used",
            "By the node and by anything else on the same volume",
            "percentunit",
            Query(f"1 - raftkv_volume_free_bytes{JOB} / raftkv_volume_size_bytes", "{{instance}}"),
        ),
    )
    page.row(
        graph(
            "Store",
            "Size of the store's file, and of the data in it",
            "bytes",
            Query(f"raftkv_db_bytes{JOB}", "{{instance}} file"),
            Query(f"raftkv_logical_bytes{JOB}", "{{instance}} content"),
        ),
        graph("Keys", "In the store", "short", Query(f"raftkv_keys{JOB}", "{{instance}}")),
    )
    page.heading("Log and snapshots")
    page.row(
        graph(
            "Log in memory",
            "Entries",
            "short",
            Query(f"raftkv_last_log_index{JOB} - raftkv_first_log_index + 1", "{{instance}}"),
        ),
        graph(
            "Entries not yet durable",
            "Entries",
            "none",
            Query(f"raftkv_last_log_index{JOB} - raftkv_durable_index", "{{instance}}"),
        ),
        graph(
            "Age of the newest snapshot",
            "Taken or received by this process",
            "s",
            Query(f"raftkv_snapshot_age_seconds{JOB}", "{{instance}}"),
        ),
        graph(
            "Snapshot duration",
            "Duration of the last snapshot",
            "s",
            Query(f"raftkv_snapshot_duration_seconds{JOB}", "{{instance}}"),
        ),
    )
    page.heading("Process")
    page.row(
        graph(
            "Memory",
            "Resident memory, including mapped pages of the store",
            "bytes",
            Query(f"process_resident_memory_bytes{JOB}", "{{instance}}"),
        ),
        graph(
            "Open files",
            "Includes sockets",
            "none",
            Query(f"process_open_fds{JOB}", "{{instance}}"),
        ),
        graph(
            "Idempotency records",
            "Results are kept for at least 10 minutes",
            "short",
            Query(f"raftkv_idempotency_records{JOB}", "{{instance}}"),
        ),
        graph(
            "Size of idempotency records",
            "Counts towards the quota",
            "bytes",
            Query(f"raftkv_idempotency_bytes{JOB}", "{{instance}}"),
        ),
        graph(
            "Uptime",
            "Time since the process started",
            "s",
            Query(f"time() - process_start_time_seconds{JOB}", "{{instance}}"),
        ),
    )
    return page


def watches() -> Layout:
    """Show watches and their lag, leases and locks."""
    page = cluster_page("raftkv-watches", "RaftKV / Watches and leases", "Watches, leases, locks")
    page.row(
        graph(
            "Watches", "Includes long polls", "none", Query(f"raftkv_watchers{JOB}", "{{instance}}")
        ),
        graph(
            "Watch lag, 99th percentile",
            "Time from a change until all live watches are notified",
            "s",
            Query(quantile(0.99, "raftkv_watch_lag_seconds", "instance", JOB), "{{instance}}"),
        ),
        graph(
            "Slow watches dropped",
            "Watches ended because the client read too slowly",
            "ops",
            Query(f"rate(raftkv_watches_cut_total{JOB}[{RATE}])", "{{instance}}"),
        ),
    )
    page.row(
        graph(
            "Leases",
            "Includes those of locks and key TTLs",
            "none",
            Query(f"max(raftkv_leases{JOB})", "leases"),
        ),
        graph("Locks", "Locks currently held", "none", Query(f"max(raftkv_locks{JOB})", "locks")),
        graph(
            "Idempotent replays",
            "Retried requests served from an idempotency record",
            "ops",
            Query(f"rate(raftkv_idempotency_hits_total{JOB}[{RATE}])", "{{instance}}"),
        ),
    )
    routes = (
        f'{{{SELECTED}, route=~"/(v1/(leases|locks|watch)|etcdserverpb.Lease|v3lockpb|v3elect).*"}}'
    )
    streams = f'{{{SELECTED}, grpc_type!="unary"}}'
    no_streams = labeled("vector(0)", "grpc_method", "none")
    page.row(
        graph(
            "Requests for watches, leases and locks",
            "Completed requests",
            "reqps",
            Query(
                f"sum by (route, method) (rate(raftkv_http_requests_total{routes}[{RATE}]))",
                "{{method}} {{route}}",
            ),
            is_stacked=True,
        ),
        graph(
            "Open gRPC streams",
            "Watch, keepalive and election streams of etcd clients",
            "none",
            Query(
                f"sum by (grpc_method) (grpc_server_started_total{streams})"
                f" - sum by (grpc_method) (grpc_server_handled_total{streams})"
                f" or on () {no_streams}",
                "{{grpc_method}}",
            ),
        ),
        graph(
            "Connections beyond the limit",
            "Idle connections evicted, and new ones refused",
            "ops",
            Query(
                f"rate(raftkv_http_connections_evicted_total{JOB}[{RATE}])", "{{instance}} closed"
            ),
            Query(
                f"rate(raftkv_http_connections_refused_total{JOB}[{RATE}])", "{{instance}} refused"
            ),
        ),
    )
    return page
