"""A pytest plugin that applies the TOML file of the same name to a release's tests."""

import tomllib
from pathlib import Path

import pytest

from tests.support.timing import IS_TIMED


def matches(entry, item):
    """An entry names a file, a test function, or one case of a parametrized test."""
    return item.nodeid == entry or item.nodeid.startswith((f"{entry}::", f"{entry}["))


@pytest.hookimpl(tryfirst=True)  # before tests are deselected
def pytest_collection_modifyitems(items):
    differences = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
    marks = {
        "internal": lambda reason: pytest.mark.skip(reason=reason),
        "timed": lambda reason: pytest.mark.skipif(not IS_TIMED, reason=reason),
        "changed": lambda reason: pytest.mark.xfail(reason=reason, strict=True),
    }
    for table, entries in differences.items():
        for entry, reason in entries.items():
            matching = [item for item in items if matches(entry, item)]
            if not matching:
                raise pytest.UsageError(f"differences.toml names no test of the release: {entry}")
            for item in matching:
                item.add_marker(marks[table](reason))
