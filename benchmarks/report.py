"""Generates `docs/benchmarks.md` from the measurements."""

from collections.abc import Mapping, Sequence
from textwrap import fill
from typing import Final

import msgspec

from benchmarks.bars import BARS
from benchmarks.machine import Machine
from benchmarks.samples import (
    ETCD,
    GRPC,
    JSON,
    OURS,
    Measured,
    Metric,
    Row,
    Statistics,
    Verdict,
    judge,
    rows,
    standing,
)

_THEIRS: Final = (GRPC, JSON, ETCD)
_WIDTH: Final = 100
#: Title and method of the results that other commands write to docs/benchmarks/NAME.json.
_OTHERS: Final = {
    "account": ("CPU time of a put, by component", "Measured by `python -m benchmarks.account`."),
    "reconcile": ("Idle clusters on Kubernetes", "Measured by `make bench-reconcile`."),
    "service": (
        "A write through a Kubernetes Service",
        "Measured by `python -m benchmarks.service`.",
    ),
}
#: Row labels of fields whose names are not readable. None omits the row.
_LABELS: Final = {
    "variant": "state of the clusters",
    "replicas": "members per cluster",
    "seconds": "duration, s",
    "operator_cpu_percent_of_core": "operator CPU, % of one core",
    "requests_beyond_watches_per_cluster_minute": "API requests per cluster and minute",
    "objects_changed": "objects modified",
    **dict.fromkeys(("operator_cpu_seconds", "passes", "requests_by_verb", "objects", "at")),
}


class Conditions(msgspec.Struct, frozen=True):
    machine: Machine
    systems: tuple[str, ...]  # names and versions
    rounds: int
    date: str  # ISO 8601 date
    plan: str  # the durations and repetitions


class Outcome(msgspec.Struct, frozen=True):
    """One benchmark run, as saved for `--again`."""

    conditions: Conditions
    measured: Measured


def markdown(outcome: Outcome, plots: Sequence[str], more: Sequence[str] = ()) -> str:
    """Return the page. ``plots`` are file names in docs/benchmarks; ``more`` is appended."""
    measured = outcome.measured
    table = rows(measured.samples)
    lines = [
        "# Benchmarks",
        "",
        _paragraph(
            "RaftKV compared with etcd on the same machine, in the same run. `make bench` "
            "generates this page. RaftKV is measured over HTTP unless a table says otherwise; "
            "see the [method](#method)."
        ),
        "",
        *_busy_warning(outcome.conditions),
        "## Targets",
        "",
        _paragraph(
            "Each figure is the median of all rounds, with the range in parentheses. The ratio is "
            "RaftKV's median divided by etcd's."
        ),
        "",
        *bars_table(judge(BARS, table)),
        "",
        *_faults(measured),
    ]
    for plot in plots:
        title = plot.removesuffix(".svg").replace("_", " ")
        lines += [f"![{title}](benchmarks/{plot})", ""]
    lines += ["All results follow. **Bold:** etcd is ahead, and the ranges do not overlap.", ""]
    for part in dict.fromkeys(row.metric.part for row in table):
        of_part = [row for row in table if row.metric.part == part]
        lines += [f"## {part}{_common_unit(of_part)}", "", *part_table(of_part), ""]
    lines += [*more, *_method(outcome)]
    return "\n".join(lines)


def bars_table(verdicts: Sequence[Verdict]) -> list[str]:
    lines = [
        "| | unit | RaftKV | etcd | ratio | target | |",
        "|---|---|---:|---:|---:|---:|---|",
    ]
    for verdict in verdicts:
        bar = verdict.bar
        sign = "≥" if bar.metric.better == "higher" else "≤"
        status = "**missed**"
        if verdict.ratio is None:
            status = "not measured"
        elif verdict.is_reached:
            status = "reached"
        lines.append(
            f"| {bar.title} | {bar.metric.unit} | {cell(bar.metric, verdict.ours)}"
            f" | {cell(bar.metric, verdict.theirs)}"
            f" | {'-' if verdict.ratio is None else f'{verdict.ratio:.2f}'}"
            f" | {sign} {bar.limit:g} | {status} |"
        )
    return lines


def part_table(of_part: Sequence[Row]) -> list[str]:
    """Return a table with a row per metric and a column per system, bold where etcd is ahead."""
    present = [name for name in _THEIRS if any(name in row.systems for row in of_part)]
    has_unit = bool(_common_unit(of_part))
    lines = [
        "| " + " | ".join(["", OURS, *present]) + " |",
        "|---|" + "---:|" * (1 + len(present)),
    ]
    for row in of_part:
        ours = row.systems.get(OURS)
        name = row.metric.what if has_unit else f"{row.metric.what}, {row.metric.unit}"
        cells = [name, cell(row.metric, ours)]
        for system in present:
            theirs = row.systems.get(system)
            text = cell(row.metric, theirs)
            is_behind = ours and theirs and standing(row.metric, ours, theirs) == "behind"
            cells.append(f"**{text}**" if is_behind else text)
        lines.append("| " + " | ".join(cells) + " |")
    return lines


def _common_unit(of_part: Sequence[Row]) -> str:
    """Return the unit as a suffix for the heading, or "" if the rows have different units."""
    units = {row.metric.unit for row in of_part}
    return f", {units.pop()}" if len(units) == 1 else ""


def cell(metric: Metric, found: Statistics | None) -> str:
    if found is None:
        return "-"
    middle = f"{found.median:,.{metric.digits}f}"
    if found.count == 1:
        return middle
    return f"{middle} ({found.low:,.{metric.digits}f}-{found.high:,.{metric.digits}f})"


def section(name: str, entries: Sequence[Mapping[str, object]]) -> list[str]:
    """Return another command's results as a table, with a column per entry."""
    if not entries:
        return []
    title, how = _OTHERS[name]
    fields = list(dict.fromkeys(field for entry in entries for field in entry))
    lines = [f"## {title}", "", how, ""]
    labels = {field: _LABELS.get(field, field.replace("_", " ")) for field in fields}
    for position, field in enumerate(field for field in fields if labels[field]):
        cells = [_plain(entry.get(field, "-")) for entry in entries]
        lines.append(f"| {labels[field]} | {' | '.join(cells)} |")
        if position == 0:
            lines.append("|---" + "|---:" * len(entries) + "|")
    return [*lines, ""]


def _plain(value: object) -> str:
    if isinstance(value, Mapping):
        return ", ".join(f"{key} {_plain(each)}" for key, each in value.items())
    if isinstance(value, float):
        return f"{value:,.4g}"
    return f"{value:,}" if isinstance(value, int) else str(value)


def summary(measured: Measured) -> str:
    """Return the results for the targets, as text for a terminal."""
    lines = []
    for verdict in judge(BARS, rows(measured.samples)):
        status = "not measured" if verdict.ratio is None else f"{verdict.ratio:.2f}"
        missed = "-" if verdict.ratio is None else "MISSED"
        mark = "reached" if verdict.is_reached else missed
        lines.append(f"{mark:<8} {verdict.bar.title}: {status} (target {verdict.bar.limit:g})")
    return "\n".join(lines)


def _busy_warning(conditions: Conditions) -> list[str]:
    if conditions.machine.is_quiet:
        return []
    return [
        _paragraph(
            f"**These figures are unreliable: the machine was {conditions.machine.busy_share:.0%} "
            "busy with other work at the start.**"
        ),
        "",
    ]


def _faults(measured: Measured) -> list[str]:
    if not measured.faults:
        return [
            _paragraph(
                "Every run kept its leader, failed no request except where nodes were killed, and "
                "showed a linearizable history."
            ),
            "",
        ]
    return [
        "**Some runs failed or broke an invariant, and are omitted below:**",
        "",
        *(f"- {fault.part}, {fault.system}: {fault.what}" for fault in measured.faults),
        "",
    ]


def _method(outcome: Outcome) -> list[str]:
    conditions = outcome.conditions
    points = [
        f"**Run:** {conditions.date}; {'; '.join(conditions.systems)}. {conditions.plan}",
        f"**Machine:** {conditions.machine.describe()}.",
        "**Setup:** three nodes on loopback with default settings, including fsync, and without "
        "TLS unless stated. The systems run alternately on the same disk.",
        "**Closed loop:** each client sends its next request when it has a response. wrk sends "
        "HTTP; etcd's benchmark tool sends gRPC, with its best number of connections. Clients use "
        "the leader unless stated. A stall also pauses the clients, so these latencies are only "
        "comparable with each other.",
        "**Open loop:** requests are scheduled at fixed times, and latency is measured from the "
        "scheduled time. The same generator loads both systems over HTTP.",
        "**Checks:** a run counts only if the leader did not change, no request failed, the store "
        "holds exactly the acknowledged writes, and a concurrent client saw a linearizable "
        "history. In open-loop and failover runs, the whole history is checked.",
        *outcome.measured.notes,
    ]
    repeat = (
        "To repeat it, run `make bench` (45 minutes), or `make bench-quick` for the targets (5 "
        "minutes). You need `wrk` and `etcd` on the path, or `ETCD=/path/to/etcd`, and etcd's tool "
        "as `etcd-benchmark` or `ETCD_BENCHMARK=/path/to/it` (`go build "
        "go.etcd.io/etcd/v3/tools/benchmark`). `python -m benchmarks --only PART` measures one "
        "part. `python -m benchmarks --again` writes this page from the last results."
    )
    listed = [_paragraph(f"- {point}", "  ") for point in points]
    return ["## Method", "", *listed, "", _paragraph(repeat), ""]


def _paragraph(text: str, indent: str = "") -> str:
    return fill(
        text, _WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )
