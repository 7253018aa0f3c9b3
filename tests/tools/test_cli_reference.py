"""docs/cli.md matches `--help`."""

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
