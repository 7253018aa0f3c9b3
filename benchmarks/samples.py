"""Measurements and their statistics: medians, ranges, and how the two systems compare.

The page is derived from `Row`s, which summarize the `Sample`s of a run.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from math import exp, log, sqrt
from statistics import fmean, median, stdev
from typing import Final, Literal

import msgspec

OURS: Final = "RaftKV"
JSON: Final = "etcd JSON"
ETCD: Final = "etcd"  # for metrics that do not depend on the interface
# A row that etcd lacks is shown beside one of these, which are recorded like systems.
IDEAL: Final = "ideal"
FREE_LOCK: Final = "a free lock"
TENTH: Final = "at a tenth"
REFERENCES: Final = IDEAL, FREE_LOCK, TENTH

Better = Literal["higher", "lower"]
Standing = Literal["ahead", "even", "behind", "unclear"]

#: Systems are even if no difference is proven, and any would be less than this share.
MARGIN: Final = 0.1
# Student's t for a two-sided confidence of 95 %, for 2 to 10 rounds. More rounds use the last.
_T_FACTORS: Final = (12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26)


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
    round: int = 1
    sliced_in: str = ""  # the scenario, if it has measured this in slices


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
    ratio: tuple[float, float] | None = None  # see `ratio_interval`

    @property
    def rival(self) -> str:
        """The name of the other system: etcd, a commit, or "" if there is none."""
        return next((name for name in self.systems if name not in (OURS, *REFERENCES)), "")

    @property
    def advantage(self) -> tuple[float, float] | None:
        """The interval of the ratio, in the direction in which more than 1 is better for us."""
        if self.ratio is None or self.metric.better == "higher":
            return self.ratio
        return 1 / self.ratio[1], 1 / self.ratio[0]


def statistics(values: Iterable[float]) -> Statistics:
    """Summarize a non-empty sequence of values."""
    ordered = sorted(values)
    return Statistics(median(ordered), ordered[0], ordered[-1], len(ordered))


def rows(samples: Sequence[Sample], rival: str = ETCD) -> list[Row]:
    """Return one row per metric, in order of first measurement."""
    values: dict[Metric, dict[str, dict[int, float]]] = {}
    for sample in samples:
        of_system = values.setdefault(sample.metric, {}).setdefault(sample.system, {})
        of_system[sample.round] = sample.value
    return [
        Row(
            metric,
            {system: statistics(each.values()) for system, each in of_systems.items()},
            ratio_interval(of_systems.get(OURS, {}), of_systems.get(rival, {})),
        )
        for metric, of_systems in values.items()
    ]


def ratio_interval(ours: dict[int, float], theirs: dict[int, float]) -> tuple[float, float] | None:
    """Return the 95 % confidence interval of ours divided by theirs, given the values by round.

    The ratio within a round cancels the drift of the machine's speed. A round counts as one sample,
    however many slices it has, because a process can be lucky for its whole life. There is no
    interval for a single round, or if a value is zero.
    """
    pairs = [(ours[number], theirs[number]) for number in ours.keys() & theirs.keys()]
    if len(pairs) < 2 or not all(map(all, pairs)):
        return None
    logs = [log(one / other) for one, other in pairs]
    error = _T_FACTORS[: len(logs) - 1][-1] * stdev(logs) / sqrt(len(logs))
    return exp(fmean(logs) - error), exp(fmean(logs) + error)


def standing(row: Row) -> Standing:
    """Return what the rounds prove. Noise makes a row "unclear", never "even"."""
    ours, theirs = row.systems[OURS], row.systems[row.rival]
    if row.ratio is not None:
        low, high = row.ratio
        if 1 - MARGIN <= low <= 1 <= high <= 1 + MARGIN:
            return "even"
        is_more, is_less = low > 1, high < 1
    elif min(ours.count, theirs.count) < 2:
        return "unclear"
    elif ours.high == theirs.high == 0:
        return "even"
    else:
        is_more, is_less = ours.low > theirs.high, ours.high < theirs.low
    if not (is_more or is_less):
        return "unclear"
    return "ahead" if is_more == (row.metric.better == "higher") else "behind"


class Measured(msgspec.Struct):
    """Everything that a run has recorded."""

    samples: list[Sample] = []
    faults: list[Fault] = []
    notes: dict[str, str] = {}
    round: int = 1  # the one in progress


class Recorder:
    """Collects the results of one part, and prints progress through `log`."""

    def __init__(self, part: str, measured: Measured, log: Callable[[str], None]) -> None:
        self.part = part
        self.log = log
        self._measured = measured

    def add(self, metric: Metric, system: str, value: float, *, is_sliced: bool = False) -> None:
        """Record a valid measurement."""
        self.log(f"{system:<12}{metric.what:<64}{value:10,.1f} {metric.unit}")
        sample = Sample(metric, system, value, self._measured.round, self.part if is_sliced else "")
        self._measured.samples.append(sample)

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
