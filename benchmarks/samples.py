"""Measurements and their statistics: medians, ranges, ratios and targets.

The page is derived from `Row`s, which summarize the `Sample`s of a run.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from statistics import median
from typing import Final, Literal

import msgspec

OURS: Final = "RaftKV"
GRPC: Final = "etcd gRPC"
JSON: Final = "etcd JSON"
ETCD: Final = "etcd"  # for metrics that do not depend on the interface

Better = Literal["higher", "lower"]
Standing = Literal["ahead", "even", "behind"]


class Metric(msgspec.Struct, frozen=True, omit_defaults=True):
    """One row of a table."""

    part: str  # the table's title
    what: str
    unit: str
    better: Better
    digits: int = 0
    #: Metrics with the same ``what`` and different columns share a line of the table.
    column: str = ""


class Sample(msgspec.Struct, frozen=True):
    """One measurement of a metric on one system."""

    metric: Metric
    system: str
    value: float


class Fault(msgspec.Struct, frozen=True):
    """A violated invariant, or a part that could not be run."""

    part: str
    system: str
    what: str


class Statistics(msgspec.Struct, frozen=True):
    """The median and the range of some samples."""

    median: float
    low: float
    high: float
    count: int


class Row(msgspec.Struct, frozen=True):
    """A metric, with the statistics of each system that has it."""

    metric: Metric
    systems: dict[str, Statistics]


class Bar(msgspec.Struct, frozen=True):
    """A target for the ratio of RaftKV's result to etcd's."""

    title: str
    metric: Metric
    theirs: str
    limit: float  # a minimum if higher is better, otherwise a maximum
    aim: float


class Verdict(msgspec.Struct, frozen=True):
    """The result for one target; the ratio is None if it was not measured."""

    bar: Bar
    ours: Statistics | None
    theirs: Statistics | None
    ratio: float | None

    @property
    def is_reached(self) -> bool:
        if self.ratio is None:
            return False
        if self.bar.metric.better == "higher":
            return self.ratio >= self.bar.limit
        return self.ratio <= self.bar.limit


def statistics(values: Iterable[float]) -> Statistics:
    """Summarize a non-empty sequence of values."""
    ordered = sorted(values)
    return Statistics(median(ordered), ordered[0], ordered[-1], len(ordered))


def rows(samples: Sequence[Sample]) -> list[Row]:
    """Return one row per metric, in order of first measurement."""
    values: dict[Metric, dict[str, list[float]]] = {}
    for sample in samples:
        values.setdefault(sample.metric, {}).setdefault(sample.system, []).append(sample.value)
    return [
        Row(metric, {system: statistics(each) for system, each in of_systems.items()})
        for metric, of_systems in values.items()
    ]


def ratio(ours: Statistics, theirs: Statistics) -> float | None:
    """Return our median divided by theirs, or None if theirs is zero."""
    return ours.median / theirs.median if theirs.median > 0 else None


def standing(metric: Metric, ours: Statistics, theirs: Statistics) -> Standing:
    """Return "ahead" or "behind", or "even" if the ranges overlap."""
    if ours.count > 1 and ours.low <= theirs.high and theirs.low <= ours.high:
        return "even"
    if ours.median == theirs.median:
        return "even"
    is_more = ours.median > theirs.median
    return "ahead" if is_more == (metric.better == "higher") else "behind"


def judge(bars: Sequence[Bar], measured: Sequence[Row]) -> list[Verdict]:
    """Compare each target with its measurement."""
    by_metric = {row.metric: row.systems for row in measured}
    verdicts = []
    for bar in bars:
        systems = by_metric.get(bar.metric, {})
        ours, theirs = systems.get(OURS), systems.get(bar.theirs)
        share = None if ours is None or theirs is None else ratio(ours, theirs)
        verdicts.append(Verdict(bar, ours, theirs, share))
    return verdicts


def percentile(ordered: Sequence[float], share: float) -> float:
    """Return the nearest-rank percentile of ascending values."""
    place = max(0, -int(-share * len(ordered) // 1) - 1)
    return ordered[min(place, len(ordered) - 1)]


class Measured(msgspec.Struct):
    """Everything that a run of one part has recorded."""

    samples: list[Sample] = []
    faults: list[Fault] = []
    notes: list[str] = []


class Recorder:
    """Collects the results of one part, and prints progress through `log`."""

    def __init__(self, part: str, measured: Measured, log: Callable[[str], None]) -> None:
        self.part = part
        self.log = log
        self._measured = measured

    def add(self, metric: Metric, system: str, value: float) -> None:
        """Record a valid measurement."""
        self._measured.samples.append(Sample(metric, system, value))

    def note(self, text: str) -> None:
        self.log(text)
        self._measured.notes.append(text)

    def fault(self, system: str, what: str) -> None:
        """Record a fault. The caller must not add the affected measurement."""
        self.log(f"  INVALID  {system}: {what}")
        self._measured.faults.append(Fault(self.part, system, what))

    def faults(self, system: str, what: str, found: Sequence[str]) -> bool:
        """Record the faults in ``found``, and return whether there were any."""
        for each in found:
            self.fault(system, f"{what}: {each}")
        return bool(found)

    @contextmanager
    def guard(self, system: str, what: str) -> Iterator[None]:
        """Record an exception from the block as a fault, so that later steps still run."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - reported on the page
            said = str(error).strip().splitlines()
            unexplained = "it timed out" if isinstance(error, TimeoutError) else repr(error)
            self.fault(system, f"{what} failed: {said[0] if said else unexplained}")
