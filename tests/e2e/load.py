"""Combine and check the results of a load: no lost writes, and a linearizable history.

Pods that share a monotonic clock (as in `kind`) use the same keys and are checked as one history.
Otherwise each pod uses its own keys.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from tests.e2e.kubectl import E2EError
from tests.e2e.pods.client_pod import LoadResult
from tests.linearizability.checker import find_violation
from tests.linearizability.history import Certainty, Operation, OpKind
from tests.linearizability.witness import find_revision_violation

GAP_MAX_SECONDS = 1.0  # between acknowledged writes, with three voters or more
CONNECTIONS_MIN = 8
RATE_MIN = 200.0  # requests per second
RATE_OFFERED = 224.0  # across all pods; slightly above the required rate
# A baseline is the rate that a cluster at rest reaches on this machine. A load during a change must
# reach this share of it, which leaves the rest to the pods that start and catch up.
BASELINE_SHARE = 0.5
BASELINE_RATE_OFFERED = RATE_OFFERED / BASELINE_SHARE  # a higher baseline would change no bound


@dataclass(frozen=True)
class Load:
    """The combined results of a load from one or more pods."""

    results: Sequence[LoadResult]
    connections: int

    @property
    def sent(self) -> int:
        """The number of requests, including retries."""
        return sum(result.sent for result in self.results)

    @property
    def failed(self) -> int:
        """The number of 5xx responses, timeouts, and connections that broke twice."""
        return sum(result.failed for result in self.results)

    @property
    def again(self) -> int:
        """The number of retries after a broken connection or a `not_committed` response."""
        return sum(result.retried + result.reconnected for result in self.results)

    @property
    def seconds(self) -> float:
        return max(result.seconds for result in self.results)

    @property
    def rate(self) -> float:
        """The requests per second while all pods were running."""
        return sum(_sent_in_time(result) / result.seconds for result in self.results)

    @property
    def failures(self) -> Mapping[str, int]:
        """The errors of the failed requests."""
        return sum((Counter(result.failures) for result in self.results), Counter[str]())

    @property
    def refusals(self) -> Mapping[str, int]:
        """Responses that no request should receive."""
        return sum((Counter(result.refusals) for result in self.results), Counter[str]())

    @property
    def longest_gap_seconds(self) -> float:
        """The longest time without an acknowledged write."""
        return self._longest_gap(is_until_mark=False)

    @property
    def longest_gap_before_mark_seconds(self) -> float:
        """The longest gap before the first marker."""
        return self._longest_gap(is_until_mark=True)

    def histories(self) -> list[list[Operation]]:
        """Return one history per clock."""
        return [
            [operation for result in group for operation in result.history]
            for group in self._by_clock()
        ]

    def _by_clock(self) -> list[list[LoadResult]]:
        groups: dict[str, list[LoadResult]] = {}
        for result in self.results:
            groups.setdefault(result.clock, []).append(result)
        return list(groups.values())

    def _longest_gap(self, *, is_until_mark: bool) -> float:
        """Return the longest gap between writes, taking the worst of all clocks."""
        return max(_gap_seconds(group, is_until_mark) for group in self._by_clock())


def _sent_in_time(result: LoadResult) -> int:
    """Count the requests, excluding the final read-back."""
    return sum(operation.call_ns <= result.stopped_ns for operation in result.history)


def _gap_seconds(group: list[LoadResult], is_until_mark: bool) -> float:
    begin = min(result.started_ns for result in group)
    end = min(
        result.marks_ns[0] if is_until_mark and result.marks_ns else result.stopped_ns
        for result in group
    )
    times = sorted(time_ns for result in group for time_ns in result.acknowledged_ns)
    inside = [begin, *(time_ns for time_ns in times if begin < time_ns < end), end]
    return max(later - earlier for earlier, later in pairwise(inside)) / 1e9


def verify(load: Load) -> None:
    """Raise E2EError for a lost write, a non-linearizable history or an unexpected response."""
    if load.refusals:
        raise E2EError(f"requests were refused: {load.refusals}")
    for history in load.histories():
        lost = _lost_writes(history)
        if lost:
            raise E2EError(f"{len(lost)} acknowledged writes are lost, such as {lost[0]}")
        for find in (find_violation, find_revision_violation):
            violation = find(history)
            if violation is not None:
                raise E2EError(f"the history contradicts itself: {violation.explain()}")


def require_no_failures(load: Load) -> None:
    """Assert that no request failed, allowing one reconnect each."""
    if load.failed:
        raise E2EError(
            f"{load.failed} of {load.sent} requests failed: {dict(load.failures)}; "
            f"the first: {_first_failures(load)}"
        )


def require_full_load(load: Load, *, baseline_rate: float | None = None) -> None:
    """Assert that the load reached `RATE_MIN`, or else its share of a baseline from this run."""
    rate_min, basis = RATE_MIN, ""
    if baseline_rate is not None:
        rate_min = min(RATE_MIN, BASELINE_SHARE * baseline_rate)
        basis = f", given a baseline of {baseline_rate:.0f}"
    if load.connections < CONNECTIONS_MIN or load.rate < rate_min:
        raise E2EError(
            f"the load was {load.connections} connections and {load.rate:.0f} requests a second; "
            f"it must be {CONNECTIONS_MIN} and {rate_min:.0f}{basis}"
        )


def require_short_gaps(gap_seconds: float) -> None:
    """Assert that writes never paused for long."""
    if gap_seconds >= GAP_MAX_SECONDS:
        raise E2EError(f"no write was acknowledged for {gap_seconds:.2f} s")


def _first_failures(load: Load) -> str:
    """Describe when each gap occurred, in seconds since the pod's load started."""
    found = [
        f"{(operation.call_ns - result.started_ns) / 1e9:.2f} s {operation.kind} by client "
        f"{operation.client}"
        for result in load.results
        for operation in result.history
        if operation.certainty is not Certainty.KNOWN
    ]
    return "; ".join(found[:5])


def _lost_writes(history: list[Operation]) -> list[Operation]:
    """Return the acknowledged write-once keys that the final read does not show.

    The linearizability checker would also find them, but with a less readable message.
    """
    last_read = {
        operation.key: operation.value
        for operation in history
        if operation.kind is OpKind.GET and operation.certainty is Certainty.KNOWN
    }
    return [
        operation
        for operation in history
        if "/ledger/" in operation.key
        and operation.kind is OpKind.PUT
        and operation.certainty is Certainty.KNOWN
        and last_read.get(operation.key) != operation.argument
    ]
