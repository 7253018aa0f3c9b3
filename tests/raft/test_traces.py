"""Run the golden traces. Each file demonstrates one fact; see `tests.raft.trace_runner`."""

import os
from pathlib import Path

import pytest

from tests.raft.trace_runner import parse_trace, run_file

TRACES = sorted((Path(__file__).parent / "testdata").glob("*.txt"))


@pytest.mark.parametrize("path", TRACES, ids=lambda path: path.stem)
def test_trace(path: Path) -> None:
    text, actual = run_file(path)
    if os.environ.get("REWRITE_TRACES") == "1":
        path.write_text(actual)
    else:
        assert text == actual


@pytest.mark.parametrize("path", TRACES, ids=lambda path: path.stem)
def test_trace_opens_with_the_fact_it_proves(path: Path) -> None:
    trace = parse_trace(path.read_text())
    assert trace.fact[0].isupper()
    assert trace.fact.endswith(".")
    assert any(block.expected != ["ok"] for block in trace.blocks)
