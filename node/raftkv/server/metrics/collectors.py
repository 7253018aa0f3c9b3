"""Counters and histograms without locks, for the paths that every request takes."""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Final

from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily
from prometheus_client.utils import floatToGoString

REQUEST_SECONDS: Final = (
    0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.0, 2.0, 5.0,
)  # fmt: skip
_METHODS: Final = frozenset({"GET", "HEAD", "PUT", "POST", "DELETE", "gRPC"})


class Buckets:
    """The bucket counts and sum of one histogram series. Not thread-safe.

    An observation costs one binary search and two additions. prometheus_client takes three locks
    and scans the buckets linearly, which cost 3 % of a write.
    """

    __slots__ = ("_bounds", "_counts", "_sum")

    def __init__(self, bounds: Sequence[float]) -> None:
        """``bounds`` are ascending; the +Inf bucket is implied."""
        self._bounds = bounds
        self._counts = [0] * (len(bounds) + 1)  # not cumulative
        self._sum = 0.0

    def observe(self, value: float) -> None:
        self._counts[bisect_left(self._bounds, value)] += 1
        self._sum += value

    def add_to(self, family: HistogramMetricFamily, labels: Sequence[str] = ()) -> None:
        """Add this series to ``family``."""
        names = (*map(floatToGoString, self._bounds), "+Inf")
        counts = list(zip(names, accumulate(self._counts), strict=True))
        family.add_metric(list(labels), counts, self._sum)


class Tally:
    """An unlabeled counter that avoids prometheus_client's lock, for the write hot path."""

    def __init__(self, name: str, text: str) -> None:
        self._name = name
        self._text = text
        self._count = 0

    def inc(self) -> None:
        self._count += 1

    def collect(self) -> Iterator[CounterMetricFamily]:
        yield CounterMetricFamily(self._name, self._text, self._count)


class Histogram:
    """An unlabeled histogram built on `Buckets`."""

    def __init__(self, name: str, text: str, bounds: Sequence[float]) -> None:
        self._name = name
        self._text = text
        self._buckets = Buckets(bounds)
        self.observe = self._buckets.observe

    def collect(self) -> Iterator[HistogramMetricFamily]:
        family = HistogramMetricFamily(self._name, self._text)
        self._buckets.add_to(family)
        yield family


class _Series:
    """The count for a route, method and status. ``latency`` is shared across statuses."""

    __slots__ = ("count", "latency")

    def __init__(self, latency: Buckets) -> None:
        self.count = 0
        self.latency = latency


class RequestMetrics:
    """Request counts and latencies. An observation is one lookup and three additions."""

    def __init__(self) -> None:
        self._series: dict[tuple[str, str, int], _Series] = {}
        self._latencies: dict[tuple[str, str], Buckets] = {}

    def observe(self, route: str, method: str, code: int, seconds: float) -> None:
        """Count a completed request. ``route`` is a route template, never a concrete path."""
        series = self._series.get((route, method, code))
        if series is None:
            series = self._create_series(route, method if method in _METHODS else "other", code)
        series.count += 1
        series.latency.observe(seconds)

    def _create_series(self, route: str, method: str, code: int) -> _Series:
        latency = self._latencies.setdefault((route, method), Buckets(REQUEST_SECONDS))
        return self._series.setdefault((route, method, code), _Series(latency))

    def collect(self) -> Iterator[CounterMetricFamily | HistogramMetricFamily]:
        requests = CounterMetricFamily(
            "raftkv_http_requests", "Completed requests", labels=["route", "method", "code"]
        )
        for (route, method, code), series in self._series.items():
            requests.add_metric([route, method, str(code)], series.count)
        yield requests
        seconds = HistogramMetricFamily(
            "raftkv_http_request_seconds",
            "Time from a request's headers to its response",
            labels=["route", "method"],
        )
        for labels, latency in self._latencies.items():
            latency.add_to(seconds, labels)
        yield seconds
