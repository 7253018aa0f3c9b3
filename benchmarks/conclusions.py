"""The five conclusions that open the page. Each is derived from the saved results of one part."""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from benchmarks import applications, ceiling, closed_loop, failover, volumes
from benchmarks.results import Result
from benchmarks.samples import ETCD, GRPC, OURS, Metric, Row, standing


def _medians(result: Result, metric: Metric, theirs: str = ETCD) -> tuple[float, float]:
    """Raise `KeyError` unless both systems were measured."""
    systems = {row.metric: row.systems for row in result.rows}[metric]
    return systems[OURS].median, systems[theirs].median


def _score(rows: Sequence[Row], part: str) -> str:
    """Summarize the workloads of one table, and name the losses."""
    standings = {
        row.metric.what.rpartition(",")[0]: standing(
            row.metric, row.systems[OURS], row.systems[ETCD]
        )
        for row in rows
        if (row.metric.part, row.metric.column) == (part, "result")
        and row.metric.what != applications.ELECTIONS
    }
    if not standings:
        raise KeyError(part)
    found = list(standings.values())
    losses = "; ".join(what for what, each in standings.items() if each == "behind")
    return (
        f"RaftKV is ahead in {found.count('ahead')} of {len(found)} figures, level in "
        f"{found.count('even')}, and behind in {found.count('behind')}"
        + (f" ({losses})" if losses else "")
    )


def _small(result: Result) -> str:
    puts, their_puts = _medians(result, closed_loop.PUT_64.metric("throughput"), GRPC)
    gets, their_gets = _medians(result, closed_loop.GET_64.metric("throughput"), GRPC)
    return (
        f"With 64 HTTP clients, and {result.conditions.machine.cores} cores for all members "
        f"together, RaftKV serves {puts:,.0f} puts or {gets:,.0f} linearizable gets a second. That "
        f"is {puts / their_puts:.1f} and {gets / their_gets:.1f} times what etcd serves over gRPC."
    )


def _applications(result: Result) -> str:
    return f"With etcd's Go client on a local disk, {_score(result.rows, applications.PART)}."


def _volumes(result: Result) -> str:
    return (
        f"Warm, {_score(result.rows, volumes.WARM)}. After a restart with an empty page cache, "
        f"{_score(result.rows, volumes.COLD)}."
    )


def _ceiling(result: Result) -> str:
    by_line = {each.what: each for each in ceiling.estimates(result.rows)}
    puts, gets = by_line["put, 3 members"], by_line["linearizable get, 3 members"]
    return (
        f"A member uses one core. By its CPU time, three members can serve an estimated "
        f"{puts.ours:,.0f} puts or {gets.ours:,.0f} gets a second over gRPC. etcd can overtake "
        f"that above {puts.cores_to_overtake:.1f} cores per member for puts, and "
        f"{gets.cores_to_overtake:.1f} for gets."
    )


def _failover(result: Result) -> str:
    ours, theirs = _medians(result, failover.FIRST_WRITE)
    return f"After the leader is killed, writes resume in {ours:.2f} s, and {theirs:.2f} s on etcd."


_CONCLUSIONS: Final[tuple[tuple[str, str, Callable[[Result], str]], ...]] = (
    ("Small requests", "small", _small),
    ("Applications", "applications", _applications),
    ("Cloud volumes", "volumes", _volumes),
    ("The ceiling", "ceiling", _ceiling),
    ("Failover", "failover", _failover),
)


def conclusions(saved: Mapping[str, Result]) -> list[str]:
    """Return the items of a numbered list."""
    items = []
    for number, (title, name, conclude) in enumerate(_CONCLUSIONS, start=1):
        try:
            text = conclude(saved[name])
            if not saved[name].conditions.machine.is_quiet:
                text += " **This was measured on a busy machine.**"
        except KeyError:
            text = f"Not measured against etcd; the part `{name}` does that."
        items.append(f"{number}. **{title}.** {text}")
    return items
