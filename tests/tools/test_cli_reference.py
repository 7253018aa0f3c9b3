"""docs/cli.md matches `--help`."""

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "cli.md"


def test_the_page_is_current() -> None:
    # Use a separate process, because other tests change click's state.
    command = [sys.executable, "-m", "tools.cli_reference"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=True)
    assert PAGE.read_text() == done.stdout, "run: make reference"


def test_each_shared_option_that_a_command_names_is_described_once() -> None:
    shared, _, commands = PAGE.read_text().partition("## Shared options")[2].partition("\n## ")
    names = re.findall(r"^  (--\S+(?: --\S+)*)", shared, re.MULTILINE)
    described = re.findall(r"--[a-z-]+", " ".join(names))
    notes = re.findall(r"^\[Shared options].*", commands, re.MULTILINE)
    assert "--fence" in described
    assert sorted(described) == sorted(set(re.findall(r"`([^`]+)`", " ".join(notes))))
