"""The page `docs/benchmarks.md`, made of what was measured."""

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
#: Of results that lie beside the page: the title, and how they are measured.
_OTHERS: Final = {
    "account": (
        "Where the CPU time of a put goes",
        "Measured by `python -m benchmarks.account`. Microseconds.",
    ),
    "levers": (
        "What was tried to make it faster",
        "Medians of runs in pairs, with the change and without it. Written by hand.",
    ),
    "reconcile": ("Idle clusters on Kubernetes", "Measured by `make bench-reconcile`."),
    "service": (
        "A write through a Kubernetes Service",
        "Measured by `python -m benchmarks.service`.",
    ),
}


class Conditions(msgspec.Struct, frozen=True):
    """Under which everything was measured."""

    machine: Machine
    systems: tuple[str, ...]  # names and versions
    rounds: int
    date: str  # as year-month-day
    plan: str  # how long, how often


class Outcome(msgspec.Struct, frozen=True):
    """A run of the benchmark, as it is kept in a file beside the page."""

    conditions: Conditions
    measured: Measured


def markdown(outcome: Outcome, plots: Sequence[str], more: Sequence[str] = ()) -> str:
    """The whole page. ``plots``: file names below `benchmarks/`; ``more``: sections at the end."""
    measured = outcome.measured
    table = rows(measured.samples)
    lines = [
        "# Benchmarks",
        "",
        _paragraph(
            "RaftKV beside etcd, on the same machine in the same run. `make bench` measures it and "
            "writes this page, so do not edit it. [The method](#method) is at the end."
        ),
        "",
        *_rehearsal(outcome.conditions),
        "## Targets",
        "",
        _paragraph(
            "The targets were set before anything was measured. A ratio is RaftKV's median over "
            "etcd's; brackets hold the lowest and the highest value of all rounds."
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
    """One line a bar; what was not reached is said as loudly as what was."""
    lines = ["| | RaftKV | etcd | ratio | target | |", "|---|---:|---:|---:|---:|---|"]
    for verdict in verdicts:
        bar = verdict.bar
        sign = "≥" if bar.metric.better == "higher" else "≤"
        said = "**missed**"
        if verdict.ratio is None:
            said = "not measured"
        elif verdict.is_reached:
            said = "reached"
        lines.append(
            f"| {bar.title} | {cell(bar.metric, verdict.ours)} | {cell(bar.metric, verdict.theirs)}"
            f" | {'-' if verdict.ratio is None else f'{verdict.ratio:.2f}'}"
            f" | {sign} {bar.limit:g} | {said} |"
        )
    return lines


def part_table(of_part: Sequence[Row]) -> list[str]:
    """One line a metric, one column a system; bold where etcd is ahead."""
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
    """For a heading; empty if the rows have several."""
    units = {row.metric.unit for row in of_part}
    return f", {units.pop()}" if len(units) == 1 else ""


def cell(metric: Metric, found: Statistics | None) -> str:
    """Median and range, or a dash."""
    if found is None:
        return "-"
    middle = f"{found.median:,.{metric.digits}f}"
    if found.count == 1:
        return middle
    return f"{middle} ({found.low:,.{metric.digits}f}-{found.high:,.{metric.digits}f})"


def section(name: str, entries: Sequence[Mapping[str, object]]) -> list[str]:
    """What another command measured: one column an entry, one row a field."""
    if not entries:
        return []
    title, how = _OTHERS[name]
    fields = list(dict.fromkeys(field for entry in entries for field in entry))
    lines = [f"## {title}", "", how, ""]
    for place, field in enumerate(fields):
        cells = [_plain(entry.get(field, "-")) for entry in entries]
        lines.append(f"| {field.replace('_', ' ')} | {' | '.join(cells)} |")
        if place == 0:
            lines.append("|---" + "|---:" * len(entries) + "|")
    return [*lines, ""]


def _plain(value: object) -> str:
    if isinstance(value, Mapping):
        return ", ".join(f"{key} {_plain(each)}" for key, each in value.items())
    if isinstance(value, float):
        return f"{value:,.4g}"
    return f"{value:,}" if isinstance(value, int) else str(value)


def summary(measured: Measured) -> str:
    """The bars, for the terminal."""
    lines = []
    for verdict in judge(BARS, rows(measured.samples)):
        said = "not measured" if verdict.ratio is None else f"{verdict.ratio:.2f}"
        missed = "-" if verdict.ratio is None else "MISSED"
        mark = "reached" if verdict.is_reached else missed
        lines.append(f"{mark:<8} {verdict.bar.title}: {said} (bar {verdict.bar.limit:g})")
    return "\n".join(lines)


def _rehearsal(conditions: Conditions) -> list[str]:
    if conditions.machine.is_quiet:
        return []
    return [
        _paragraph(
            f"**A rehearsal: the machine was {conditions.machine.busy_share:.0%} busy with other "
            "things when this began. These figures do not count.**"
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
        "**Some runs failed or broke an invariant. They have no number below:**",
        "",
        *(f"- {fault.part}, {fault.system}: {fault.what}" for fault in measured.faults),
        "",
    ]


def _method(outcome: Outcome) -> list[str]:
    conditions = outcome.conditions
    points = [
        f"**When and what:** {conditions.date}; {'; '.join(conditions.systems)}. {conditions.plan}",
        f"**Machine:** {conditions.machine.describe()}.",
        "**Setup:** three nodes with default settings on loopback, so with fsync, and without TLS "
        "unless the table says so. "
        "One system runs at a time, on the same disk, in turns. The load shares the machine.",
        "**Closed loop:** each client sends its next request after an answer. wrk sends HTTP; "
        "etcd's own benchmark tool sends gRPC, with the number of connections that suits it best. "
        "Clients use the leader unless the table says otherwise. A stall also stops the clients, "
        "so compare these latencies only with each other.",
        "**Open loop:** requests start at fixed times, whatever happens to others, and their "
        "latency counts from then. The same generator loads both systems over HTTP.",
        "**Checks:** a run counts only if the leader stayed, no request failed, the store has "
        "exactly the acknowledged writes, and a client beside the load saw a linearizable history. "
        "For open loops and lost leaders, the whole history is checked.",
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
