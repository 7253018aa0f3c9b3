"""Load statistics: rate, gaps and combined histories."""

import pytest

from tests.e2e.kubectl import E2EError
from tests.e2e.load import (
    Load,
    require_full_load,
    require_no_failures,
    require_short_gaps,
    verify,
)
from tests.e2e.pods.client_pod import LoadResult
from tests.linearizability.history import Certainty, Operation, OpKind

SECOND = 10**9


def result(
    *acknowledged: float,
    clock: str = "one",
    marks: tuple[float, ...] = (),
    history: tuple[Operation, ...] = (),
    failed: int = 0,
) -> LoadResult:
    """Build a load that runs from 0 to 10 s. All times are in seconds."""
    return LoadResult(
        is_read_back=True,
        seconds=10.0,
        sent=len(history),
        failed=failed,
        retried=0,
        reconnected=0,
        clock=clock,
        started_ns=0,
        stopped_ns=10 * SECOND,
        acknowledged_ns=[round(time * SECOND) for time in acknowledged],
        marks_ns=[round(time * SECOND) for time in marks],
        failures={"put: 503 no_leader": failed} if failed else {},
        refusals={},
        history=list(history),
    )


def test_pods_with_one_clock_fill_each_others_gaps() -> None:
    load = Load([result(1, 3, 5, 7, 9), result(2, 4, 6, 8)], connections=16)
    assert load.longest_gap_seconds == 1.0


def test_pods_with_separate_clocks_do_not_fill_each_others_gaps() -> None:
    load = Load([result(1, 3, 5, 7, 9), result(2, 4, 6, 8, clock="two")], connections=16)
    assert load.longest_gap_seconds == 2.0
    assert len(load.histories()) == 2


def test_silence_at_the_start_and_end_is_a_gap() -> None:
    assert Load([result(4, 5)], connections=8).longest_gap_seconds == 5.0
    assert Load([result()], connections=8).longest_gap_seconds == 10.0


def test_gaps_after_a_mark_are_counted_separately() -> None:
    load = Load([result(1, 2, 3, 9, marks=(3.5,))], connections=8)
    assert load.longest_gap_seconds == 6.0
    assert load.longest_gap_before_mark_seconds == 1.0


def test_a_long_pause_a_failure_and_a_light_load_fail_the_run() -> None:
    with pytest.raises(E2EError, match=r"no write was acknowledged for 1\.00 s"):
        require_short_gaps(1.0)
    require_short_gaps(0.99)
    with pytest.raises(E2EError, match=r"1 of 0 requests failed.*no_leader"):
        require_no_failures(Load([result(failed=1)], connections=8))
    reads = tuple(Operation(0, "k", OpKind.GET, 5 * SECOND, 6 * SECOND) for _ in range(2000))
    require_full_load(Load([result(history=reads)], connections=8))
    with pytest.raises(E2EError, match="7 connections"):
        require_full_load(Load([result(history=reads)], connections=7))
    with pytest.raises(E2EError, match="199"):
        require_full_load(Load([result(history=reads[:1990])], connections=8))


@pytest.mark.parametrize(("baseline_rate", "rate_min"), [(300, 150), (400, 200), (448, 200)])
def test_required_rate_is_half_of_a_low_baseline(baseline_rate: float, rate_min: int) -> None:
    reads = (Operation(0, "k", OpKind.GET, 5 * SECOND, 6 * SECOND),) * (10 * rate_min)
    require_full_load(Load([result(history=reads)], connections=8), baseline_rate=baseline_rate)
    lighter = Load([result(history=reads[1:])], connections=8)
    with pytest.raises(E2EError, match=f"and {rate_min}, given a baseline of {baseline_rate}"):
        require_full_load(lighter, baseline_rate=baseline_rate)


def test_final_reads_do_not_count_toward_the_rate() -> None:
    late = tuple(Operation(0, "k", OpKind.GET, 11 * SECOND, 12 * SECOND) for _ in range(2000))
    assert Load([result(history=late)], connections=8).rate == 0


def test_stale_read_on_another_pod_is_detected() -> None:
    writes = (
        Operation(0, "k", OpKind.PUT, 1, 2, argument="a", existed=False, revision=1),
        Operation(0, "k", OpKind.PUT, 3, 4, argument="b", existed=True, revision=2),
    )
    stale = Operation(
        100, "k", OpKind.GET, 5, 6, existed=True, value="a", mod_revision=1, revision=2
    )
    with pytest.raises(E2EError, match="contradicts itself"):
        verify(Load([result(history=writes), result(history=(stale,))], connections=16))
    unanswered = Operation(100, "k", OpKind.GET, 5, certainty=Certainty.UNKNOWN)
    verify(Load([result(history=writes), result(history=(unanswered,))], connections=16))
