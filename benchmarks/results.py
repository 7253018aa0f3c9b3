"""The saved results, from which the page is generated: one run, and later ones of some sections."""

import subprocess
from collections.abc import Collection
from pathlib import Path
from typing import Final

import msgspec

from benchmarks.machine import Machine
from benchmarks.samples import Fault, Row

ROOT: Final = Path(__file__).parent.parent
_FILE: Final = ROOT / "docs" / "benchmarks" / "results.json"


class Origin(msgspec.Struct, frozen=True):
    """The run that has measured a section."""

    date: str
    commit: str
    etcd: str
    machine: Machine


class Result(msgspec.Struct, frozen=True, omit_defaults=True):
    date: str  # ISO 8601
    commit: str
    etcd: str  # its name and version
    rounds: int
    machine: Machine
    notes: dict[str, str]  # how each part was measured
    faults: list[Fault]
    rows: list[Row]
    method: str
    later: dict[str, Origin] = {}  # by part, if another run has replaced or added it

    def origin(self, part: str = "") -> Origin:
        return self.later.get(part) or Origin(self.date, self.commit, self.etcd, self.machine)


def updated(saved: Result, new: Result, scenarios: Collection[str]) -> Result:
    """Return ``saved`` with the sections and faults of ``new``, which has run ``scenarios``."""
    later = dict.fromkeys((row.metric.part for row in new.rows), new.origin())
    parts = [row.metric.part for row in (*saved.rows, *new.rows)]
    rows = [row for row in saved.rows if row.metric.part not in later] + new.rows
    return msgspec.structs.replace(
        saved,
        notes=saved.notes | {part: new.notes[part] for part in later if part in new.notes},
        faults=[fault for fault in saved.faults if fault.part not in scenarios] + new.faults,
        rows=sorted(rows, key=lambda row: parts.index(row.metric.part)),
        later=saved.later | later,
    )


def load() -> Result:
    return msgspec.json.decode(_FILE.read_bytes(), type=Result)


def save(result: Result) -> None:
    """Replace the saved results. Each row gets a line, to keep diffs readable."""
    _FILE.write_bytes(msgspec.json.encode(result).replace(b'{"metric":', b'\n{"metric":') + b"\n")


def current_commit(root: Path = ROOT) -> str:
    """Return the commit of the checkout, and say so if the measured code differs from it."""

    def git(*arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], cwd=root, text=True).strip()

    try:
        is_changed = git("status", "--porcelain", "--", "node", "benchmarks")
        return git("rev-parse", "--short", "HEAD") + (" with local changes" if is_changed else "")
    except OSError, subprocess.CalledProcessError:
        return "an unknown commit"
