"""Conversion of profiler samples into a CPU breakdown."""

from pathlib import Path

import pytest

import raftkv
from benchmarks.account import area, split
from benchmarks.sampling import Sampled


def test_column_has_every_area_and_adds_up() -> None:
    ticks = {"kv/store.py": 30, "kv/engine.py": 10, "node/outbox.py": 10, "node/node.py": 50, "": 0}
    column = split(Sampled(2.0, ticks), puts=10_000)
    assert column["store"] == pytest.approx(80)
    assert column["peers: messages in and out"] == pytest.approx(20)
    assert column["node: requests that wait, turns"] == pytest.approx(100)
    assert column["log"] == 0
    assert column.pop("sum") == pytest.approx(200) == pytest.approx(sum(column.values()))


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("server/http/fast/connection.py", "clients: HTTP in and out"),
        ("storage/wal.py", "log"),
        ("raft/rawnode.py", "consensus"),
        ("server/disk_lanes.py", "log"),
        ("server/process.py", "event loop and the rest"),
    ],
)
def test_module_maps_to_its_area(module: str, name: str) -> None:
    assert (Path(raftkv.__file__).parent / module).exists()
    assert area(module) == name
