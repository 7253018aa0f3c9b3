"""Generates `docs/benchmarks.md` and the README's table from the saved results."""

import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from math import floor, log10, sqrt
from typing import Final

from benchmarks import growth, plot, scaling
from benchmarks.failover import CAVEAT, FIRST_WRITE
from benchmarks.results import ROOT, Origin, Result
from benchmarks.samples import ETCD, MARGIN, OURS, REFERENCES, TENTH, Row, standing

PAGE: Final = ROOT / "docs" / "benchmarks.md"
PLOT: Final = ROOT / "docs" / "benchmarks" / "growth.svg"
README: Final = ROOT / "README.md"
# From the heading to the end of the paragraph that links to the page.
_IN_README: Final = re.compile(r"\*\*Performance\.\*\*.*?\(docs/benchmarks\.md\).*?\n\n", re.DOTALL)
# The rows of the README, which omits those that a run has not decided.
_HEADLINES: Final = (
    "puts",
    "puts, one client",
    "a mutex passed among 40 sessions",
    "disk writes per put, 20,000 keys of 3,000 bytes, 15 s of history",
    "own memory after the writes, 1,000,000 keys",
    FIRST_WRITE.what,
)
_VERDICTS: Final = {"even": "level", "ahead": "ahead", "behind": "**behind**", "unclear": "unclear"}
_BUSY: Final = " **The machine was busy, so the figures are unreliable.**"
_REPEATING: Final = """\
## Repeat it

`make bench` takes 55 minutes, and writes this page from `docs/benchmarks/results.json`, which also
has the ranges. It needs `go`, root for the limits on CPU and memory, and `etcd`, `etcdctl` and
`etcdutl` 3.7, which `make tools` builds. To use others, set `ETCD` to the path of `etcd`. Unless
noted, a row counts only if no request failed and no unplanned election took place.
`BENCH_ARGS=--help` lists its options, and `benchmarks/__init__.py` the other benchmarks.

To judge a change, compare it with its parent. `--against .` tests the method itself.

    make bench BENCH_ARGS="--commit HEAD --against HEAD~1 --only small --workload one-put"

To replace only some sections of this page, add `--publish`. Each then names its own commit.

    make bench BENCH_ARGS="--only locks --only commands --rounds 5 --publish"\
"""


def write(result: Result) -> None:
    PAGE.write_text(page(result))
    if drawn := plot.svg(compared(result)):
        PLOT.write_text(drawn)
    README.write_text(with_headlines(README.read_text(), result))


def page(result: Result) -> str:
    machine, rows = result.machine, compared(result)
    conditions = (
        f"RaftKV at commit {result.commit} on Python {machine.python} was compared with "
        f"{result.etcd} on {result.date}. Both ran as three members with default settings, "
        f"unless noted, on one machine: {machine.hardware}, with a median fdatasync of "
        f"{machine.fdatasync_ms_median:.2f} ms. A member of RaftKV uses one core and etcd uses "
        "all, so etcd gains on a larger machine."
    )
    if result.later:
        conditions += " A section that was measured in a later run says so."
    rounds = max((row.systems[OURS].count for row in rows), default=0)
    reading = (
        f"{result.method} Each figure is the median of up to {rounds} rounds. "
        "The ratio is their geometric mean, with its 95 % confidence interval. "
        "**Above 1, RaftKV is better**, in every row. If "
        f'the interval includes 1, the row is "level" within {100 * MARGIN:.0f} %, and otherwise '
        '"unclear".'
    )
    if not machine.is_quiet:
        reading += _BUSY
    blocks = ["# Benchmarks", _wrapped(conditions), _wrapped(reading)]
    if losses := [row for row in rows if standing(row) == "behind"]:
        blocks += "RaftKV is behind etcd in these rows:", _names(losses)
    if doubts := [row for row in rows if standing(row) == "unclear" and _seems_worse(row)]:
        blocks += (
            "RaftKV may be behind in these, which were noisy or ran only once:",
            _names(doubts),
        )
    grown = _beside(result.rows, TENTH)
    if steep := [row for row in grown if _factor(row, TENTH) > scaling.FACTOR]:
        blocks += "These grow faster than their input:", _names(steep)
    if result.faults:
        blocks.append("These measurements failed, and are omitted:")
        blocks.append(_bullets(f"{fault.system}: {fault.what}" for fault in result.faults))
    for part in dict.fromkeys(row.metric.part for row in result.rows):
        of_part = [row for row in result.rows if row.metric.part == part]
        is_growth = part == growth.PART
        if shown := [
            *filter(None, _growth(_with_rival(of_part)) if is_growth else tables(of_part))
        ]:
            blocks += f"## {part}", *map(_wrapped, result.notes.get(part, "").split("\n\n"))
            if part in result.later:
                blocks.append(_wrapped(_measured_later(result.later[part], result)))
            blocks += shown
    return "\n\n".join(filter(None, (*blocks, _REPEATING))) + "\n"


def _measured_later(origin: Origin, result: Result) -> str:
    machine = origin.machine
    is_same = machine.hardware == result.machine.hardware
    return (
        f"This section is from {origin.date}, at commit {origin.commit} on Python "
        f"{machine.python}, with {origin.etcd}{'' if is_same else f', on {machine.hardware}'}."
        f"{'' if machine.is_quiet else _BUSY}"
    )


def _growth(rows: Sequence[Row]) -> Iterator[str]:
    """Yield the plot, the table, and a sentence for each system that a limit has killed."""
    if plot.svg(rows):
        yield f"![{plot.DESCRIPTION}]({PLOT.relative_to(PAGE.parent)})"
    kills = [row for row in rows if row.metric.what.startswith(growth.KILLED)]
    yield table([row for row in rows if row not in kills])
    yield _bullets(
        f"**{system} was {row.metric.what}**, in {'every round' if each.low else 'some rounds'}."
        for row in kills
        for system, each in row.systems.items()
        if each.high
    )


def with_headlines(readme: str, result: Result) -> str:
    """Return ``readme`` with its section on performance replaced."""
    rows = [row for row in compared(result) if standing(row) != "unclear"]
    shown = [row for what in _HEADLINES for row in rows if row.metric.what == what]
    origins = [result.origin(row.metric.part) for row in shown] or [result.origin()]
    cores = " or ".join(dict.fromkeys(str(origin.machine.cores) for origin in origins))
    commits = " or ".join(dict.fromkeys(origin.commit for origin in origins))
    before = (
        f"**Performance.** Three members share {cores} cores with their clients, "
        f"at commit {commits}. A member uses one core, so etcd gains on a larger machine. "
        "Unless noted, the store is new, and 64 clients use gRPC. Memory is that of a single "
        "member, without the page cache. Above a ratio of 1, RaftKV is better; the 95 % "
        "confidence interval is in parentheses."
    )
    if not all(origin.machine.is_quiet for origin in origins):
        before += _BUSY
    after = f"{CAVEAT} The [benchmarks](docs/benchmarks.md) first list where etcd is faster."
    text = f"{_wrapped(before)}\n\n{table(shown)}\n\n{_wrapped(after)}\n\n"
    replaced, count = _IN_README.subn(lambda _: text, readme)
    assert count == 1, "the README has no section on performance"
    return replaced


def compared(result: Result) -> list[Row]:
    return _with_rival(result.rows)


def _with_rival(rows: Iterable[Row]) -> list[Row]:
    return [row for row in rows if OURS in row.systems and row.rival]


def _beside(rows: Iterable[Row], reference: str) -> list[Row]:
    return [row for row in rows if reference in row.systems]


def _factor(row: Row, reference: str) -> float:
    return row.systems[OURS].median / row.systems[reference].median


def _seems_worse(row: Row) -> bool:
    ours, theirs = (row.systems[system].median for system in (OURS, ETCD))
    if row.metric.better == "higher":
        return ours < (1 - MARGIN) * theirs
    return ours > (1 + MARGIN) * theirs


def _names(rows: Iterable[Row]) -> str:
    return _bullets(row.metric.what for row in rows)


def tables(rows: Sequence[Row]) -> Iterator[str]:
    """Yield a table of the rows that have a rival, and one for each kind of reference."""
    if with_rival := _with_rival(rows):
        yield table(with_rival)
    for reference in REFERENCES:
        if lines := [
            f"| {row.metric.what} | {' | '.join(_figures(row, reference))} "
            f"| {_factor(row, reference):.2f} |"
            for row in _beside(rows, reference)
        ]:
            yield "\n".join(
                [f"| | RaftKV | {reference} | factor |", "|---|---:|---:|---:|", *lines]
            )


def table(rows: Sequence[Row]) -> str:
    rival = rows[0].rival if rows else ETCD
    lines = [f"| | RaftKV | {rival} | ratio | RaftKV is |", "|---|---:|---:|---:|---|"]
    for row in rows:
        cells = row.metric.what, *_figures(row, rival), _ratio(row), _VERDICTS[standing(row)]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def _figures(row: Row, other: str) -> Iterator[str]:
    unit = row.metric.unit if row.metric.unit == "/s" else f" {row.metric.unit}".rstrip()
    return (_number(row.systems[system].median) + unit for system in (OURS, other))


def _ratio(row: Row) -> str:
    if row.advantage is None:
        ours, theirs = (row.systems[system].median for system in (OURS, row.rival))
        if row.systems[OURS].count > 1 or not (ours and theirs):
            return ""
        return f"{ours / theirs if row.metric.better == 'higher' else theirs / ours:.2f} (one run)"
    low, high = row.advantage
    return f"{sqrt(low * high):.2f} ({low:.2f} to {high:.2f})"


def _number(value: float) -> str:
    """Round to three significant digits."""
    digits = 2 - floor(log10(value)) if value > 0 else 0
    return f"{round(value, digits):,.{max(digits, 0)}f}"


def _bullets(texts: Iterable[str]) -> str:
    return "\n".join(f"- {text}" for text in texts)


def _wrapped(text: str) -> str:
    return textwrap.fill(text, 120, break_on_hyphens=False, break_long_words=False)
