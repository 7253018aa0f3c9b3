"""The saved results of one run, from which the page is generated."""

import subprocess
from pathlib import Path
from typing import Final

import msgspec

from benchmarks.machine import Machine
from benchmarks.samples import Fault, Row

ROOT: Final = Path(__file__).parent.parent
_FILE: Final = ROOT / "docs" / "benchmarks" / "results.json"


class Result(msgspec.Struct, frozen=True):
    date: str  # ISO 8601
    commit: str
    etcd: str  # its name and version
    rounds: int
    machine: Machine
    notes: dict[str, str]  # how each part was measured
    faults: list[Fault]
    rows: list[Row]
    method: str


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
