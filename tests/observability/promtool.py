"""Evaluates the alert rules with `promtool test rules`."""

import json
import subprocess
from pathlib import Path
from typing import Any

from observability.__main__ import RULES

INTERVAL_SECONDS = 15


def run(
    directory: Path, cases: list[dict[str, Any]], *, interval_seconds: int = INTERVAL_SECONDS
) -> None:
    document = {
        "rule_files": [str(RULES)],
        "evaluation_interval": f"{interval_seconds}s",
        "tests": cases,
    }
    path = directory / "rules_test.yaml"
    path.write_text(json.dumps(document))  # JSON is valid YAML, and much faster to write
    done = subprocess.run(
        ["promtool", "test", "rules", str(path)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
