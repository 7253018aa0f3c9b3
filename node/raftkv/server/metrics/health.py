"""The metrics that say whether a node serves its clients and, if not, why."""

from collections.abc import Callable, Iterable, Iterator
from math import nan
from typing import Protocol

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from raftkv.node.cluster.versions import UpgradeState, UpgradeStatus
from raftkv.node.problems import NodeProblem
from raftkv.node.status import Vitals
from raftkv.node.waits import HandlerWait


class LaneFigures(Protocol):
    """See `raftkv.server.admission.state.Lane`."""

    waiting_count: int
    waited_seconds: float
    refused_count: int

    @property
    def held_bytes(self) -> int: ...


class HealthMetrics:
    """Each scrape calls `sample` first."""

    def __init__(self) -> None:
        self.lanes: dict[str, LaneFigures] = {}
        self.handler_wait_seconds = dict.fromkeys(HandlerWait, 0.0)
        self.sample(Vitals(), (), None, is_ready=False)

    def sample(
        self,
        vitals: Vitals,
        problems: Iterable[NodeProblem],
        upgrade: UpgradeStatus | None,
        *,
        is_ready: bool,
    ) -> None:
        self._vitals, self._upgrade, self._is_ready = vitals, upgrade, is_ready
        self._problems = sorted({(each.code, each.severity) for each in problems})

    def collect(self) -> Iterator[Metric]:
        vitals, upgrade = self._vitals, self._upgrade
        for name, text, value in (
            ("ready", "Whether this node passes its readiness probe", self._is_ready),
            (
                "apply_lag_seconds",
                "How long ago the leader applied the oldest entry that this node has not applied",
                vitals.lag_seconds,
            ),
            ("volume_size_bytes", "Size of the data volume", vitals.volume_bytes),
            ("volume_free_bytes", "Free space on the data volume", vitals.free_bytes),
            (
                "upgrade_pending",
                "Whether an upgrade is not finalized yet, and can still be rolled back",
                upgrade is not None and upgrade.state is not UpgradeState.FINALIZED,
            ),
            (
                "upgrade_finalize_in_seconds",
                "Time until the upgrade is finalized automatically, or NaN",
                None if upgrade is None else upgrade.finalizes_in_seconds,
            ),
        ):
            yield GaugeMetricFamily(f"raftkv_{name}", text, nan if value is None else value)
        problems = GaugeMetricFamily(
            "raftkv_problem", "1 for each problem in the status", labels=["code", "severity"]
        )
        for labels in self._problems:
            problems.add_metric(labels, 1)
        yield problems
        waits = CounterMetricFamily(
            "raftkv_write_wait_seconds",
            "Time during which writes waited to be proposed or applied, by reason",
            labels=["stage", "reason"],
        )
        for gate, seconds in vitals.waited_seconds.items():
            waits.add_metric(gate, seconds)
        yield waits
        handlers = CounterMetricFamily(
            "raftkv_handler_wait_seconds",
            "Time that requests have waited for a state of this node, by reason",
            labels=["reason"],
        )
        for reason, seconds in self.handler_wait_seconds.items():
            handlers.add_metric([reason], seconds)
        yield handlers
        yield from self._admission()

    def _admission(self) -> Iterator[Metric]:
        def family(
            kind: type[GaugeMetricFamily | CounterMetricFamily],
            name: str,
            text: str,
            figure: Callable[[LaneFigures], float],
        ) -> Metric:
            metric = kind(f"raftkv_admission_{name}", text, labels=["lane"])
            for label, lane in self.lanes.items():
                metric.add_metric([label], figure(lane))
            return metric

        gauge, counter = GaugeMetricFamily, CounterMetricFamily
        yield family(
            gauge,
            "waiting",
            "Large requests that wait for a permit or for memory",
            lambda lane: lane.waiting_count,
        )
        yield family(
            gauge,
            "held_bytes",
            "Memory that large requests hold or have been granted",
            lambda lane: lane.held_bytes,
        )
        yield family(
            counter,
            "wait_seconds",
            "Time that large requests have waited for a permit or for memory",
            lambda lane: lane.waited_seconds,
        )
        yield family(
            counter,
            "refused",
            "Large requests that admission has refused",
            lambda lane: lane.refused_count,
        )
