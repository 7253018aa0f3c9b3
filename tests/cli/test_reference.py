"""docs/cli.md matches `--help`."""

import subprocess
import sys
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs" / "cli.md"


def test_the_page_is_current() -> None:
    # Use a separate process, because other tests change click's state.
    command = [sys.executable, "-m", "raftkv.cli.reference"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    hint = "run: .venv/bin/python -m raftkv.cli.reference > docs/cli.md"
    assert PAGE.read_text() == done.stdout, hint
