"""The saved results of each part, from which the page is generated.

Each part has its own file, which records what was measured and how. A part can therefore be
measured again without changing what the page says about the others.
"""

import subprocess
from pathlib import Path
from typing import Final

import msgspec

from benchmarks.machine import Machine
from benchmarks.samples import Fault, Row

ROOT: Final = Path(__file__).parent.parent
DIRECTORY: Final = ROOT / "docs" / "benchmarks" / "parts"


class Conditions(msgspec.Struct, frozen=True):
    date: str  # ISO 8601 date
    commit: str
    etcd: str  # its name and version, or empty if it was not run
    plan: str  # the durations and repetitions
    machine: Machine


class Result(msgspec.Struct, frozen=True):
    """The last run of one part."""

    conditions: Conditions
    notes: list[str]
    faults: list[Fault]
    rows: list[Row]


def load(directory: Path = DIRECTORY) -> dict[str, Result]:
    """Return the saved results by the name of their part."""
    return {
        path.stem: msgspec.json.decode(path.read_bytes(), type=Result)
        for path in sorted(directory.glob("*.json"))
    }


def save(name: str, result: Result, directory: Path = DIRECTORY) -> None:
    """Replace the results of one part. Each row gets a line, to keep diffs readable."""
    directory.mkdir(parents=True, exist_ok=True)
    encoded = msgspec.json.encode(result).replace(b'{"metric":', b'\n{"metric":')
    (directory / f"{name}.json").write_bytes(encoded + b"\n")


def current_commit(root: Path = ROOT) -> str:
    """Return the commit of the checkout, and say so if the measured code differs from it."""

    def git(*arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], cwd=root, text=True).strip()

    try:
        is_changed = git("status", "--porcelain", "--", "node", "benchmarks")
        return git("rev-parse", "--short", "HEAD") + (" with local changes" if is_changed else "")
    except (OSError, subprocess.CalledProcessError):
        return "an unknown commit"
