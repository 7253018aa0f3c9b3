"""Write the dashboards and alert rules into the chart, or list the outdated files."""

import argparse
import sys
from pathlib import Path
from typing import Final

import yaml

from observability.alerts import rules
from observability.dashboards import dashboards

FILES: Final = Path(__file__).parents[1] / "charts" / "raftkv-operator" / "files"
RULES: Final = FILES / "alerts.yaml"
DASHBOARDS: Final = FILES / "dashboards"

_HEADER: Final = "# Generated from observability/alerts.py by `make dashboards`. Do not edit.\n"


def generated() -> dict[Path, str]:
    """Return the content of every generated file."""
    texts = {DASHBOARDS / name: text for name, text in dashboards().items()}
    return {**texts, RULES: _HEADER + yaml.safe_dump(rules(), sort_keys=False, width=100)}


def outdated() -> list[Path]:
    """Return the files that are missing, differ, or are no longer generated."""
    files = generated()
    differing = [
        path for path, text in files.items() if not path.exists() or path.read_text() != text
    ]
    return differing + [path for path in DASHBOARDS.glob("*") if path not in files]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true", help="write instead of comparing")
    is_writing = parser.parse_args().write
    stale = outdated()
    if is_writing:
        DASHBOARDS.mkdir(exist_ok=True)
        for path in stale:
            path.unlink(missing_ok=True)
        for path, text in generated().items():
            path.write_text(text)
    for path in stale:
        sys.stdout.write(f"{path.name} {'written' if is_writing else 'differs'}\n")
    return int(bool(stale) and not is_writing)


if __name__ == "__main__":
    sys.exit(main())
