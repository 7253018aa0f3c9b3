"""Runs the code of released versions, which is taken from the git history."""

from pathlib import Path

from tests.process.cluster import COMMAND
from tests.releases import Release, extract


def check_out(release: Release, directory: Path) -> tuple[str, ...]:
    """Return the command that runs a released version."""
    extract(release, directory, "node/raftkv")
    return ("env", f"PYTHONPATH={directory / 'node'}", *COMMAND)
