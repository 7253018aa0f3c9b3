"""Medians, ranges and faults."""

import pytest

from benchmarks.samples import (
    ETCD,
    OURS,
    Better,
    Measured,
    Metric,
    Recorder,
    Sample,
    rows,
    standing,
)
from benchmarks.scenarios import fitting, needs_round

PUT = Metric("Closed loop", "PUT", "operations/s", "higher")


def samples(metric: Metric, system: str, *values: float) -> list[Sample]:
    return [Sample(metric, system, value, number) for number, value in enumerate(values, 1)]


def test_a_row_has_the_median_and_the_range_of_each_system() -> None:
    (row,) = rows(samples(PUT, OURS, 300, 100, 200) + samples(PUT, ETCD, 50, 100))
    ours, theirs = row.systems[OURS], row.systems[ETCD]
    assert (ours.median, ours.low, ours.high, ours.count) == (200, 100, 300, 3)
    assert (theirs.median, theirs.count) == (75, 2)


@pytest.mark.parametrize(
    ("better", "ours", "theirs", "said"),
    [
        ("higher", (10, 11, 12), (5, 6, 6), "ahead"),
        ("higher", (5, 6, 6), (10, 11, 12), "behind"),
        ("lower", (5, 6, 6), (10, 11, 12), "ahead"),
        ("lower", (10, 11, 12), (5, 6, 6), "behind"),
        # The ranges overlap because the machine's speed drifts, but each round has the same winner.
        ("lower", (830, 560, 1200, 900, 700), (516, 390, 700, 610, 400), "behind"),
        ("higher", (100, 150, 203), (101, 148, 200), "even"),
        ("lower", (7, 7), (7, 7), "even"),
        ("higher", (10, 20, 15), (15, 16, 14), "unclear"),
        ("higher", (10,), (5,), "unclear"),
        ("lower", (0, 0), (0, 0), "even"),
        ("lower", (0, 3), (500, 520), "ahead"),
        ("lower", (0, 3), (0, 0), "unclear"),
    ],
)
def test_the_standing_is_what_the_rounds_prove(
    better: Better, ours: tuple[float, ...], theirs: tuple[float, ...], said: str
) -> None:
    metric = Metric("part", "what", "unit", better)
    (row,) = rows(samples(metric, OURS, *ours) + samples(metric, ETCD, *theirs))
    assert standing(row) == said


def test_a_round_in_which_one_system_failed_is_not_compared() -> None:
    measured = Measured()
    recorder = Recorder("part", measured, print)
    for measured.round, ours, theirs in ((1, 10, None), (2, 20, 10), (3, 60, 30)):
        recorder.add(PUT, OURS, ours)
        if theirs:
            recorder.add(PUT, ETCD, theirs)
    assert rows(measured.samples)[0].ratio == pytest.approx((2, 2))


def test_failed_step_is_reported_and_later_steps_run() -> None:
    measured, told = Measured(), list[str]()
    recorder = Recorder("part", measured, told.append)
    with recorder.guard("etcd", "step"):
        int("it is gone")
    with recorder.guard("etcd", "step"):
        recorder.add(PUT, "etcd", 1.0)
    assert [fault.what for fault in measured.faults] == [
        "step failed: invalid literal for int() with base 10: 'it is gone'"
    ]
    assert len(measured.samples) == 1
    assert "INVALID" in told[0]


@pytest.mark.parametrize(
    ("ours", "is_sliced", "is_needed"),
    [
        ((100, 100), True, True),
        ((100, 101, 99, 102, 98), True, False),
        ((100, 130, 70, 120, 80), True, True),
        ((100, 130, 70, 120, 80), False, False),
    ],
)
def test_further_rounds_go_to_wide_intervals_in_slices(ours, is_sliced, is_needed):
    measured = Measured()
    recorder = Recorder("small", measured, lambda _: None)
    for value in ours:
        recorder.add(PUT, OURS, value, is_sliced=is_sliced)
        recorder.add(PUT, ETCD, 100, is_sliced=is_sliced)
        measured.round += 1
    assert needs_round("small", measured, ETCD) == is_needed
    assert not needs_round("many-keys", measured, ETCD)


def test_the_remaining_time_goes_to_the_scenarios_that_fit():
    took_seconds = {"small": 30, "growth": 200, "idle": 15, "python": 40}
    assert fitting(list(took_seconds), took_seconds, 60) == ["small", "idle"]
    assert fitting(["small"], {}, -1) == ["small"]  # the first round is always complete
