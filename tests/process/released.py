"""Runs the code of released versions, which is taken from the git history."""

import subprocess
from pathlib import Path

import pytest

from tests.process.cluster import COMMAND


def check_out(commit: str, directory: Path) -> tuple[str, ...]:
    """Return the command that runs a released version."""
    root = Path(__file__).parents[2]
    done = subprocess.run(
        ["git", "archive", commit, "node/raftkv"], cwd=root, capture_output=True, check=False
    )
    if done.returncode:
        pytest.skip(f"commit {commit} is not in this checkout")
    directory.mkdir()
    subprocess.run(["tar", "x"], input=done.stdout, cwd=directory, check=True)
    return ("env", f"PYTHONPATH={directory / 'node'}", *COMMAND)
