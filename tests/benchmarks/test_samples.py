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
    statistics,
)

PUT = Metric("Closed loop", "PUT", "operations/s", "higher")


def samples(metric: Metric, system: str, *values: float) -> list[Sample]:
    return [Sample(metric, system, value) for value in values]


def test_a_row_has_the_median_and_the_range_of_each_system() -> None:
    (row,) = rows(samples(PUT, OURS, 300, 100, 200) + samples(PUT, ETCD, 50, 100))
    ours, theirs = row.systems[OURS], row.systems[ETCD]
    assert (ours.median, ours.low, ours.high, ours.count) == (200, 100, 300, 3)
    assert (theirs.median, theirs.count) == (75, 2)


@pytest.mark.parametrize(
    ("better", "ours", "theirs", "said"),
    [
        ("higher", (10, 11), (5, 6), "ahead"),
        ("higher", (5, 6), (10, 11), "behind"),
        ("lower", (5, 6), (10, 11), "ahead"),
        ("lower", (10, 11), (5, 6), "behind"),
        ("higher", (10, 20), (15, 16), "even"),
        ("higher", (10,), (9,), "ahead"),
        ("higher", (10,), (9.9,), "even"),
        ("lower", (7,), (7,), "even"),
    ],
)
def test_overlapping_ranges_are_even(
    better: Better, ours: tuple[float, ...], theirs: tuple[float, ...], said: str
) -> None:
    metric = Metric("part", "what", "unit", better)
    assert standing(metric, statistics(ours), statistics(theirs)) == said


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
