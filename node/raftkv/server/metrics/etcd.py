"""The `etcd_*` and `grpc_server_*` metrics that etcd's standard dashboard and alerts use.

Most are aliases of the node's own metrics, and the rest are computed at scrape time from plain
counters. docs/monitoring.md lists where their meaning differs from etcd's.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from prometheus_client import CollectorRegistry, Histogram
from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily, Metric

from raftkv.node.status import MemberStatus
from raftkv.raft.messages import NodeId

#: Maps our metric family names to etcd's. Counters are listed without `_total`.
ALIASES: Final = {
    "raftkv_has_leader": "etcd_server_has_leader",
    "raftkv_is_leader": "etcd_server_is_leader",
    "raftkv_is_learner": "etcd_server_is_learner",
    "raftkv_commit_index": "etcd_server_proposals_committed_total",  # a gauge in etcd, too
    "raftkv_applied_index": "etcd_server_proposals_applied_total",
    "raftkv_proposals_pending": "etcd_server_proposals_pending",
    "raftkv_quota_bytes": "etcd_server_quota_backend_bytes",
    "raftkv_logical_bytes": "etcd_mvcc_db_total_size_in_use_in_bytes",
    "raftkv_keys": "etcd_debugging_mvcc_keys_total",
    "raftkv_revision": "etcd_debugging_mvcc_current_revision",
    "raftkv_compacted_revision": "etcd_debugging_mvcc_compact_revision",
    "raftkv_watchers": "etcd_debugging_mvcc_watcher_total",
    "raftkv_wal_fsync_seconds": "etcd_disk_wal_fsync_duration_seconds",
    "raftkv_apply_seconds": "etcd_disk_backend_commit_duration_seconds",
}
# The names of the gRPC status codes, indexed by code and spelled as in Go.
_CODES: Final = (
    "OK", "Canceled", "Unknown", "InvalidArgument", "DeadlineExceeded", "NotFound",
    "AlreadyExists", "PermissionDenied", "ResourceExhausted", "FailedPrecondition", "Aborted",
    "OutOfRange", "Unimplemented", "Internal", "Unavailable", "DataLoss", "Unauthenticated",
)  # fmt: skip
_RPC_LABELS: Final = ("grpc_type", "grpc_service", "grpc_method")
# These calls last as long as another client holds the lock, so their duration is not a latency.
_UNTIMED: Final = ("/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign")
_RTT_SECONDS: Final = tuple(0.0001 * 2**power for power in range(16))  # etcd's buckets
# Otherwise the last round trip of a member that is down would count again at every scrape.
_RTT_AGE_SECONDS_MAX: Final = 5.0
_WHOLE_SAMPLE: Final = re.compile(rb"^((?:etcd|grpc)_.* [0-9]+)\.0$", re.MULTILINE)

#: Returns the path and the client's API version of each open call.
OpenCalls = Callable[[], Iterable[tuple[str, str]]]


@dataclass(slots=True)
class Traffic:
    """Traffic counters for one peer, or for all gRPC clients."""

    sent_bytes: int = 0
    received_bytes: int = 0
    send_failures: int = 0


class EtcdMetrics:
    """Collects etcd's metrics from data that the gRPC servers and the peer transport provide."""

    def __init__(self) -> None:
        #: Finished gRPC calls, by path, status code and the client's API version.
        self.handled: Counter[tuple[str, int, str]] = Counter()
        #: Writes that timed out, were interrupted or were abandoned. etcd counts no refusals.
        self.proposals_failed = 0
        self._leader: NodeId | None = None
        self._leader_changes = 0
        self.client_traffic = Traffic()
        self.peer_traffic: Callable[[], Mapping[NodeId, Traffic]] = dict
        self._types: dict[str, str] = {}
        self._open_calls: list[OpenCalls] = []
        self._rtt = Histogram(
            "etcd_network_peer_round_trip_time_seconds",
            "Round-trip time to a peer, sampled at each scrape (leader only)",
            ["To"],
            buckets=_RTT_SECONDS,
            registry=CollectorRegistry(),
        )

    def add_server(self, types: Mapping[str, str], open_calls: OpenCalls) -> None:
        """Register a gRPC server: the `grpc_type` of each path, and its open calls."""
        self._types |= types
        self._open_calls.append(open_calls)
        for path, kind in types.items():
            # Dashboards subtract handled from started calls, which needs both series.
            # Streams usually end with one of the other two codes.
            for code in ("OK",) if kind == "unary" else ("OK", "Canceled", "Unavailable"):
                self.handled.setdefault((path, _CODES.index(code), "unknown"), 0)

    def observe_leader(self, leader: NodeId | None) -> None:
        """Count a leader change. As in etcd, finding the same leader again after a gap is one."""
        if leader is not None and leader != self._leader:
            self._leader_changes += 1
        self._leader = leader

    def sample(self, members: Iterable[MemberStatus]) -> None:
        """Record the latest round-trip time to each of ``members`` that still responds."""
        for member in members:
            is_silent = (member.last_contact_seconds or 0) > _RTT_AGE_SECONDS_MAX
            if member.rtt_seconds is not None and not is_silent:
                self._rtt.labels(f"{member.id:x}").observe(member.rtt_seconds)

    def collect(self, own: Iterable[Metric]) -> Iterator[Metric]:
        """Yield etcd's metrics, some of which are derived from the node's metrics in ``own``."""
        for family in own:
            if family.name in ALIASES:
                yield _renamed(family, ALIASES[family.name])
                if family.name == "raftkv_logical_bytes":
                    # etcd's alerts compare this one with the quota, which ignores the file's size.
                    yield _renamed(family, "etcd_mvcc_db_total_size_in_bytes")
            elif family.name == "raftkv_http_request_seconds":
                yield self._handling_seconds(family)
        yield CounterMetricFamily(
            "etcd_server_leader_changes_seen",
            "Times this node found a leader",
            self._leader_changes,
        )
        yield CounterMetricFamily(
            "etcd_server_proposals_failed", "Writes that did not complete", self.proposals_failed
        )
        yield from self._calls()
        yield from self._traffic()
        yield from self._rtt.collect()

    def _labels(self, path: str) -> list[str]:
        return [self._types[path], *path.removeprefix("/").split("/")]

    def _handling_seconds(self, requests: Metric) -> Metric:
        family = HistogramMetricFamily("grpc_server_handling_seconds", "Duration of gRPC calls")
        for sample in requests.samples:
            labels = dict(sample.labels)
            path, method = labels.pop("route"), labels.pop("method")
            if method == "gRPC" and path in self._types and path not in _UNTIMED:
                name = sample.name.replace(requests.name, family.name)
                labels |= dict(zip(_RPC_LABELS, self._labels(path), strict=True))
                family.add_sample(name, labels, sample.value)
        return family

    def _calls(self) -> Iterator[Metric]:
        # Started calls are computed as finished plus open, so starting a call needs no counter.
        calls = Counter(call for open_calls in self._open_calls for call in open_calls())
        handled: Counter[tuple[str, int]] = Counter()
        for (path, code, version), count in self.handled.items():
            handled[path, code] += count
            calls[path, version] += count
        started: Counter[str] = Counter()
        requests: Counter[tuple[str, str]] = Counter()
        for (path, version), count in calls.items():
            started[path] += count
            requests[version, "unary" if self._types[path] == "unary" else "stream"] += count
        family = CounterMetricFamily(
            "etcd_server_client_requests",
            "Started gRPC calls, by client version",
            labels=("client_api_version", "type"),
        )
        for labels, count in requests.items():
            family.add_metric(labels, count)
        yield family
        family = CounterMetricFamily(
            "grpc_server_handled", "Finished gRPC calls", labels=(*_RPC_LABELS, "grpc_code")
        )
        for (path, code), count in handled.items():
            family.add_metric([*self._labels(path), _CODES[code]], count)
        yield family
        family = CounterMetricFamily(
            "grpc_server_started", "Started gRPC calls", labels=_RPC_LABELS
        )
        for path, count in started.items():
            family.add_metric(self._labels(path), count)
        yield family

    def _traffic(self) -> Iterator[Metric]:
        clients, peers = self.client_traffic, self.peer_traffic()
        for field, text in (("sent_bytes", "sent to"), ("received_bytes", "received from")):
            name = f"etcd_network_client_grpc_{field}"
            yield CounterMetricFamily(name, f"Bytes {text} gRPC clients", getattr(clients, field))
        for name, field, label, text in (
            ("sent_bytes", "sent_bytes", "To", "Bytes sent to a peer"),
            ("received_bytes", "received_bytes", "From", "Bytes received from a peer"),
            ("sent_failures", "send_failures", "To", "Frames that could not be sent to a peer"),
        ):
            family = CounterMetricFamily(f"etcd_network_peer_{name}", text, labels=[label])
            for peer, traffic in peers.items():
                family.add_metric([f"{peer:x}"], getattr(traffic, field))
            yield family


def with_integers(text: bytes) -> bytes:
    """Write the whole values of etcd's metrics as "1" instead of "1.0", as etcd does."""
    return _WHOLE_SAMPLE.sub(rb"\1", text)


def _renamed(family: Metric, name: str) -> Metric:
    alias = Metric(name, family.documentation, family.type)
    for sample in family.samples:
        alias.add_sample(sample.name.replace(family.name, name), sample.labels, sample.value)
    return alias
