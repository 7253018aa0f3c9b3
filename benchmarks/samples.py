"""Measurements and their statistics: medians and ranges.

The page is derived from `Row`s, which summarize the `Sample`s of a run.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from math import isclose
from statistics import median
from typing import Final, Literal

import msgspec

OURS: Final = "RaftKV"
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


def standing(metric: Metric, ours: Statistics, theirs: Statistics) -> Standing:
    """Return "ahead" or "behind", or "even" if the ranges overlap or the medians nearly agree."""
    if ours.count > 1 and ours.low <= theirs.high and theirs.low <= ours.high:
        return "even"
    if isclose(ours.median, theirs.median, rel_tol=0.05):
        return "even"
    is_more = ours.median > theirs.median
    return "ahead" if is_more == (metric.better == "higher") else "behind"


class Measured(msgspec.Struct):
    """Everything that a run has recorded."""

    samples: list[Sample] = []
    faults: list[Fault] = []
    notes: dict[str, str] = {}


class Recorder:
    """Collects the results of one part, and prints progress through `log`."""

    def __init__(self, part: str, measured: Measured, log: Callable[[str], None]) -> None:
        self.part = part
        self.log = log
        self._measured = measured

    def add(self, metric: Metric, system: str, value: float) -> None:
        """Record a valid measurement."""
        self.log(f"{system:<8}{metric.what:<56}{value:10,.1f} {metric.unit}")
        self._measured.samples.append(Sample(metric, system, value))

    def note(self, text: str, part: str) -> None:
        """Record how the table ``part`` is measured."""
        self._measured.notes[part] = text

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
