"""Generates `docs/benchmarks.md` and the README's table from the saved results of one run."""

import re
import textwrap
from collections.abc import Iterable, Iterator
from math import floor, log10
from typing import Final

from benchmarks.failover import CAVEAT, FIRST_WRITE
from benchmarks.results import ROOT, Result
from benchmarks.samples import ETCD, MARGIN, OURS, Row, standing
from benchmarks.scenarios import STEADY_ROUNDS

PAGE: Final = ROOT / "docs" / "benchmarks.md"
README: Final = ROOT / "README.md"
# From the heading to the end of the paragraph that links to the page.
_IN_README: Final = re.compile(r"\*\*Performance\.\*\*.*?\(docs/benchmarks\.md\).*?\n\n", re.DOTALL)
_HEADLINES: Final = (
    "puts, 1,000 keys of 256 bytes",
    "puts, 100,000 keys of 256 bytes",
    "99th percentile at 500 puts a second, 20,000 keys of 3,000 bytes",
    "disk writes per put, 100,000 keys of 256 bytes",
    "gets",
    "Python: gets, one thread",
    "Python: puts, one thread",
    "list all keys without values",
    FIRST_WRITE.what,
    "CPU of an idle leader",
)
_BUSY: Final = " **The machine was busy, so the figures are unreliable.**"
_REPEATING: Final = """\
## Repeat it

`make bench` takes 50 minutes, and writes this page from `docs/benchmarks/results.json`, which also
has the ranges. It needs `go`, `etcd` 3.7 (or set `ETCD`), and root for the CPU limit. A scenario
counts only if no request failed and no unplanned election took place. `BENCH_ARGS=--help` lists its
options, and `benchmarks/__init__.py` the other benchmarks."""


def write(result: Result) -> None:
    PAGE.write_text(page(result))
    README.write_text(with_headlines(README.read_text(), result))


def page(result: Result) -> str:
    machine, rows = result.machine, _compared(result)
    conditions = (
        f"RaftKV at commit {result.commit} on Python {machine.python} was compared with "
        f"{result.etcd} on {result.date}. Both ran as three members with default settings, "
        f"unless noted, on one machine: {machine.hardware}, with a median fdatasync of "
        f"{machine.fdatasync_ms_median:.2f} ms. A member of RaftKV uses one core and etcd uses "
        "all, so etcd gains on a larger machine."
    )
    rounds = _plural(result.rounds, "round")
    if result.rounds > STEADY_ROUNDS:
        rounds += f", or of {STEADY_ROUNDS} in the long scenarios"
    reading = (
        f"Each figure is the median of {rounds}. The systems run back to back, and the ratio is "
        "the 95 % confidence interval of RaftKV's figure divided by etcd's. A row is "
        f'"level" if that interval is within {100 * MARGIN:.0f} % of 1, and otherwise "unclear" '
        "if it includes 1."
    )
    if not machine.is_quiet:
        reading += _BUSY
    blocks = ["# Benchmarks", _wrapped(conditions), _wrapped(reading)]
    if losses := [row for row in rows if standing(row) == "behind"]:
        blocks += "RaftKV is behind etcd in these rows:", _names(losses)
    if doubts := [row for row in rows if standing(row) == "unclear" and _seems_worse(row)]:
        blocks += "RaftKV may be behind in these, which varied too much to be sure:", _names(doubts)
    if result.faults:
        blocks.append("These measurements failed, and are omitted:")
        blocks.append(_bullets(f"{fault.system}: {fault.what}" for fault in result.faults))
    for part in dict.fromkeys(row.metric.part for row in rows):
        blocks += f"## {part}", _wrapped(result.notes.get(part, ""))
        blocks.append(_table(row for row in rows if row.metric.part == part))
    return "\n\n".join(filter(None, (*blocks, _REPEATING))) + "\n"


def with_headlines(readme: str, result: Result) -> str:
    """Return ``readme`` with its section on performance replaced."""
    rows = _compared(result)
    before = (
        f"**Performance.** Three members share {result.machine.cores} cores with their clients, "
        f"at commit {result.commit}. A member uses one core, so etcd gains on a larger machine. "
        "Clients use gRPC from Go, and their puts go to a store that compacts all the time. The "
        "Python rows compare each system's client on a new store. The ratio is a 95 % confidence "
        "interval."
    )
    if not result.machine.is_quiet:
        before += _BUSY
    after = f"{CAVEAT} The [benchmarks](docs/benchmarks.md) first list where etcd is faster."
    table = _table(row for what in _HEADLINES for row in rows if row.metric.what == what)
    text = f"{_wrapped(before)}\n\n{table}\n\n{_wrapped(after)}\n\n"
    replaced, count = _IN_README.subn(lambda _: text, readme)
    assert count == 1, "the README has no section on performance"
    return replaced


def _compared(result: Result) -> list[Row]:
    return [row for row in result.rows if row.systems.keys() >= {OURS, ETCD}]


def _seems_worse(row: Row) -> bool:
    ours, theirs = (row.systems[system].median for system in (OURS, ETCD))
    if row.metric.better == "higher":
        return ours < (1 - MARGIN) * theirs
    return ours > (1 + MARGIN) * theirs


def _names(rows: Iterable[Row]) -> str:
    return _bullets(row.metric.what for row in rows)


def _table(rows: Iterable[Row]) -> str:
    lines = ["| | RaftKV | etcd | ratio | RaftKV is |", "|---|---:|---:|---:|---|"]
    for row in rows:
        ratio = " to ".join(f"{bound:.2f}" for bound in row.ratio or ())
        lines.append(f"| {' | '.join((row.metric.what, *_figures(row), ratio, _verdict(row)))} |")
    return "\n".join(lines)


def _figures(row: Row) -> Iterator[str]:
    unit = row.metric.unit if row.metric.unit == "/s" else f" {row.metric.unit}".rstrip()
    return (_number(row.systems[system].median) + unit for system in (OURS, ETCD))


def _verdict(row: Row) -> str:
    low, high = sorted(row.systems[system].median for system in (OURS, ETCD))
    factor = f", {high / low:.1f} times" if low else ""
    words = {"even": "level", "ahead": f"ahead{factor}", "behind": f"**behind{factor}**"}
    return words.get(standing(row), "unclear")


def _number(value: float) -> str:
    """Round to three significant digits."""
    digits = 2 - floor(log10(value)) if value > 0 else 0
    return f"{round(value, digits):,.{max(digits, 0)}f}"


def _plural(count: int, noun: str) -> str:
    return f"{count} {noun}{'s' * (count != 1)}"


def _bullets(texts: Iterable[str]) -> str:
    return "\n".join(f"- {text}" for text in texts)


def _wrapped(text: str) -> str:
    return textwrap.fill(text, 120, break_on_hyphens=False, break_long_words=False)
