"""Generates `docs/benchmarks.md` and its plots from the saved results."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from textwrap import fill
from typing import Final

from benchmarks import ceiling, closed_loop, failover, latency, plots, results
from benchmarks.bars import BARS
from benchmarks.conclusions import conclusions
from benchmarks.parts import NAMES
from benchmarks.results import Result
from benchmarks.samples import (
    ETCD,
    GRPC,
    JSON,
    OURS,
    Metric,
    Row,
    Statistics,
    judge,
    standing,
)
from benchmarks.workloads import KEY_BYTES, KEYS, VALUE_BYTES

PAGE: Final = results.ROOT / "docs" / "benchmarks.md"
_ASSETS: Final = PAGE.with_suffix("")
_THEIRS: Final = (GRPC, JSON, ETCD)
_WIDTH: Final = 100
#: Plots by the title of the table that they follow: the file, the caption, and which rows to draw.
_PLOTS: Final = {
    closed_loop.SMALL_PART: (
        "throughput.svg",
        "Operations per second, closed loop (higher is better)",
        lambda metric: metric.better == "higher",
    ),
    latency.Case(0).metric("PUT", "p99").part: (
        "latency.svg",
        "p99 in open loop, milliseconds (lower is better)",
        lambda metric: metric.what.endswith("p99"),
    ),
    failover.PART: (
        "failover.svg",
        "After the loss of a leader, seconds (lower is better)",
        lambda metric: metric.unit == "s",
    ),
}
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


def write() -> None:
    """Write the page and its plots."""
    for path, text in files().items():
        path.write_text(text)


def files() -> dict[Path, str]:
    """Return the contents of the page and its plots, given the saved results."""
    saved = results.load()
    others = [
        line
        for path in sorted(_ASSETS.glob("*.json"))
        for line in section(path.stem, json.loads(path.read_text()))
    ]
    texts = {PAGE: markdown(saved, others)}
    for result in saved.values():
        for title, table in _tables(result).items():
            if title in _PLOTS:
                name, caption, is_drawn = _PLOTS[title]
                texts[_ASSETS / name] = plots.bars(
                    caption, [r for r in table if is_drawn(r.metric)]
                )
    return texts


def markdown(saved: Mapping[str, Result], more: Sequence[str] = ()) -> str:
    """Return the page for the results of the named parts. ``more`` follows their sections."""
    ordered = {name: saved[name] for name in NAMES if name in saved}
    lines = [
        "# Benchmarks",
        "",
        *(_paragraph(item, "   ") for item in conclusions(ordered)),
        "",
        _paragraph(
            "Both systems run on the same machine. `make bench` generates this page. Its "
            "sections are measured separately and may differ in their commits, so compare "
            "figures only within a section. Each figure is the median of all rounds, with the "
            "range in parentheses. "
            "**Bold** means that etcd is ahead and the ranges do not overlap."
        ),
        "",
        "## Targets",
        "",
        "RaftKV is measured over HTTP. Each ratio is its median divided by etcd's in the same run.",
        "",
        *_targets(ordered),
        "",
        *(line for result in ordered.values() for line in sections(result)),
        *more,
        *_method(ordered),
    ]
    return "\n".join(lines)


def _targets(saved: Mapping[str, Result]) -> list[str]:
    lines = [
        "| | ratio | target | | measured at |",
        "|---|---:|---:|---|---|",
    ]
    sources = {row.metric: result for result in saved.values() for row in result.rows}
    for verdict in judge(BARS, _all_rows(saved)):
        bar = verdict.bar
        sign = "≥" if bar.metric.better == "higher" else "≤"
        status, ratio, source = "not measured", "-", "-"
        if verdict.ratio is not None:
            status = "reached" if verdict.is_reached else "**missed**"
            conditions = sources[bar.metric].conditions
            ratio, source = f"{verdict.ratio:.2f}", f"{conditions.commit}, {conditions.etcd}"
            source += "" if conditions.machine.is_quiet else ", **busy machine**"
        lines.append(f"| {bar.title} | {ratio} | {sign} {bar.limit:g} | {status} | {source} |")
    return lines


def _all_rows(saved: Mapping[str, Result]) -> list[Row]:
    return [row for result in saved.values() for row in result.rows]


def _tables(result: Result) -> dict[str, list[Row]]:
    tables: dict[str, list[Row]] = {}
    for row in result.rows:
        tables.setdefault(row.metric.part, []).append(row)
    return tables


def sections(result: Result) -> list[str]:
    """Return a section for each table of one part."""
    lines: list[str] = []
    for title, table in _tables(result).items():
        is_first = not lines
        lines += [f"## {title}{_common_unit(table)}", "", *_conditions(result, table)]
        if is_first and result.faults:
            lines += ["**Some runs failed or broke an invariant, and are omitted:**", ""]
            lines += [*(f"- {fault.system}: {fault.what}" for fault in result.faults), ""]
        lines += [*part_table(table), ""]
        if title == ceiling.PART:
            lines += _estimates(table)
        if title in _PLOTS:
            name = _PLOTS[title][0]
            lines += [f"![{name.removesuffix('.svg')}](benchmarks/{name})", ""]
    return lines


def _estimates(table: Sequence[Row]) -> list[str]:
    estimates = ceiling.estimates(table)
    if not estimates:
        return []
    headings = [f"etcd, {cores} core{'s' * (cores > 1)}" for cores in ceiling.CORES]
    headings = ["", "RaftKV, 1 to 8 cores", *headings, "etcd overtakes above, cores"]
    lines = [
        "### Estimated ceiling, requests/s",
        "",
        _paragraph(
            "**This is an estimate, not a measurement:** the cores of the busiest member, divided "
            "by its CPU time per request. RaftKV uses one core, however many it has. etcd is "
            "assumed to use all of them without loss, and the disk and the network to keep up."
        ),
        "",
        "| " + " | ".join(headings) + " |",
        "|---|" + "---:|" * (len(headings) - 1),
    ]
    for each in estimates:
        rates = each.ours, *(each.theirs_per_core * cores for cores in ceiling.CORES)
        cells = [each.what, *(f"{round(rate, -2):,.0f}" for rate in rates)]
        lines.append(f"| {' | '.join(cells)} | {each.cores_to_overtake:.1f} |")
    return [*lines, ""]


def _conditions(result: Result, table: Sequence[Row]) -> list[str]:
    conditions, machine = result.conditions, result.conditions.machine
    against = f" and {conditions.etcd}" if _systems(table) != [OURS] else ""
    text = (
        f"RaftKV at {conditions.commit} on Python {machine.python}{against}; {conditions.date}; "
        f"{conditions.plan}."
    )
    if not machine.is_quiet:
        text += (
            f" **These figures are unreliable: the machine was {machine.busy_share:.0%} busy with "
            "other work at the start.**"
        )
    return [_paragraph(text), ""]


def _systems(table: Sequence[Row]) -> list[str]:
    return [OURS, *(name for name in _THEIRS if any(name in row.systems for row in table))]


def part_table(of_part: Sequence[Row]) -> list[str]:
    """Return a table with a column per system, or a group of them for each `Metric.column`."""
    systems, has_unit = _systems(of_part), bool(_common_unit(of_part))
    groups: dict[str, str] = {}  # the start of their headings, by `Metric.column`
    by_line: dict[str, dict[str, Row]] = {}
    for row in of_part:
        metric = row.metric
        name = metric.what if has_unit or metric.column else f"{metric.what}, {metric.unit}"
        by_line.setdefault(name, {})[metric.column] = row
        unit = f", {metric.unit}" if metric.unit else ""
        groups[metric.column] = f"{metric.column}{unit}: " if metric.column else ""
    headings = [name for start in groups.values() for name in (start + OURS, *systems[1:])]
    lines = ["| " + " | ".join(["", *headings]) + " |", "|---|" + "---:|" * len(headings)]
    for name, of_line in by_line.items():
        cells = [_compared(of_line.get(group), system) for group in groups for system in systems]
        lines.append("| " + " | ".join([name, *cells]) + " |")
    return lines


def _compared(row: Row | None, system: str) -> str:
    """Return the cell of one system, in bold if it is ahead of RaftKV."""
    if row is None:
        return "-"
    ours, theirs = row.systems.get(OURS), row.systems.get(system)
    text = cell(row.metric, theirs)
    is_behind = ours and theirs and standing(row.metric, ours, theirs) == "behind"
    return f"**{text}**" if is_behind else text


def _common_unit(of_part: Sequence[Row]) -> str:
    """Return the unit as a suffix for the heading, or "" if the rows have different units."""
    units = {row.metric.unit for row in of_part}
    return f", {units.pop()}" if len(units) == 1 and not of_part[0].metric.column else ""


def cell(metric: Metric, found: Statistics | None) -> str:
    if found is None:
        return "-"
    middle = f"{found.median:,.{metric.digits}f}"
    low, high = (f"{each:,.{metric.digits}f}" for each in (found.low, found.high))
    return middle if low == high else f"{middle} ({low}-{high})"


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


def summary(saved: Mapping[str, Result]) -> str:
    """Return the results for the targets that were measured, as text for a terminal."""
    return "\n".join(
        f"{'reached' if verdict.is_reached else 'MISSED':<8} {verdict.bar.title}: "
        f"{verdict.ratio:.2f} (target {verdict.bar.limit:g})"
        for verdict in judge(BARS, _all_rows(saved))
        if verdict.ratio is not None
    )


def _machines(saved: Mapping[str, Result]) -> list[str]:
    """Describe each machine, and name its parts if there is more than one."""
    names_on: dict[str, list[str]] = {}
    for name, result in saved.items():
        names_on.setdefault(result.conditions.machine.hardware, []).append(name)
    points = []
    for hardware, names in names_on.items():
        sync_ms = max(saved[name].conditions.machine.fdatasync_ms_median for name in names)
        which = f" for {', '.join(f'`{name}`' for name in names)}" if len(names_on) > 1 else ""
        points.append(f"**Machine{which}:** {hardware}; median fdatasync up to {sync_ms:.2f} ms.")
    return points


def _method(saved: Mapping[str, Result]) -> list[str]:
    points = [
        *_machines(saved),
        "**Setup:** three nodes on loopback with default settings, including fsync, and without "
        "TLS unless stated. The systems run alternately on the same disk.",
        "**Closed loop:** each client sends its next request when it has a response. wrk sends "
        "HTTP, which is what RaftKV receives unless stated; etcd's benchmark tool sends gRPC, with "
        f"its best number of connections. There are {KEYS:,} keys of {KEY_BYTES} bytes with values "
        f"of {VALUE_BYTES} bytes. Clients use the leader unless stated. A stall also pauses the "
        "clients, so these latencies are only comparable with each other.",
        "**Open loop:** requests are scheduled at fixed times, and latency is measured from the "
        "scheduled time. The same generator loads both systems over HTTP.",
        "**Checks:** a closed-loop run counts only if the leader did not change, no request "
        "failed, the store holds exactly the acknowledged writes, and a concurrent client saw a "
        "linearizable history. In open-loop and failover runs, the whole history is checked. Each "
        "section lists its failed runs, if any.",
        *(note for result in saved.values() for note in result.notes),
    ]
    repeat = (
        "To repeat it, run `make bench` (about an hour), or `make bench-quick` for the targets (7 "
        "minutes). `python -m benchmarks --only PART` measures one part and replaces only its "
        f"sections. In the order of this page, the parts are {', '.join(f'`{n}`' for n in NAMES)}. "
        "`python -m benchmarks.large_requests --help` shows how to measure single large requests. "
        "The part `volumes` runs only if it is given a directory for each member: `make bench "
        'VOLUMES="/mnt/a /mnt/b /mnt/c"`.'
    )
    needs = (
        "You need these programs on the path: `wrk`, `go`, `etcd` 3.7 (or set `ETCD`), "
        "`kube-apiserver` (`KUBE_APISERVER`), and `etcd-benchmark` (`ETCD_BENCHMARK`), which is "
        "built from `go.etcd.io/etcd/v3/tools/benchmark`."
    )
    listed = [_paragraph(f"- {point}", "  ") for point in points]
    return ["## Method", "", *listed, "", _paragraph(repeat), "", _paragraph(needs), ""]


def _paragraph(text: str, indent: str = "") -> str:
    return fill(
        text, _WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )
