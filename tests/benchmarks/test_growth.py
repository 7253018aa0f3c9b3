"""The scenario `growth` on small stores, and its section of the page."""

import shutil
from xml.etree import ElementTree as ET

import pytest
from msgspec.structs import replace

from benchmarks import growth, plot, programs, report, results
from benchmarks.samples import ETCD, OURS, Measured, Metric, Recorder, Sample, rows
from benchmarks.systems import Etcd, RaftKV

LINES = (
    growth.MEMORY_AFTER_WRITES,
    growth.MEMORY_AFTER_RESTART,
    growth.WARM_RESTART,
    growth.COLD_RESTART,
)


def samples(what, ours, theirs):
    metric = Metric(growth.PART, what, "", "lower")
    return [
        Sample(metric, system, value, number)
        for system, values in ((OURS, ours), (ETCD, theirs))
        for number, value in enumerate(values)
    ]


def page(found):
    return report.page(replace(results.load(), rows=rows(found), faults=[]))


def test_the_plot_has_a_point_for_each_row_and_system():
    found = [
        each
        for what in LINES
        for size in (100_000, 1_000_000)
        for each in samples(f"{what}, {size:,} keys", [0.9], [size / 1300])
    ]
    points = ET.fromstring(plot.svg(rows(found))).findall(".//{*}circle")
    assert len(points) == len(found)
    assert all(0 < int(point.get("cy")) < 300 for point in points)
    assert "](benchmarks/growth.svg)" in page(found)


def test_a_page_without_all_lines_has_no_plot():
    assert ".svg" not in page(samples(f"{growth.WARM_RESTART}, 1,000 keys", [1], [2]))


@pytest.mark.parametrize(
    ("kills", "when"), [((1, 1, 1), "every round"), ((0, 1, 0), "some rounds")]
)
def test_a_kill_is_stated_in_words(kills, when):
    what = f"{growth.KILLED} at a limit of 256 MiB, 1,000 keys"
    text = page(samples(what, (0, 0, 0), kills))
    assert f"- **etcd was {what}**, in {when}." in text
    assert "RaftKV was killed" not in text


def test_the_plot_matches_the_saved_results():
    saved = report.PLOT.read_text() if report.PLOT.exists() else None
    assert saved == plot.svg(report.compared(results.load())), "run python -m benchmarks --again"


@pytest.mark.process
@pytest.mark.long
@pytest.mark.skipif(shutil.which("go") is None, reason="no go here")
@pytest.mark.parametrize(
    "system",
    [
        RaftKV,
        pytest.param(Etcd, marks=pytest.mark.skipif(Etcd.binary() is None, reason="no etcd here")),
    ],
)
async def test_a_small_store_is_measured_and_a_kill_is_a_result(tmp_path, system, monkeypatch):
    monkeypatch.setattr(growth, "_WARM_UP_SECONDS", {1: 0.0})  # too little to start
    measured, client = Measured(), await programs.build_client(tmp_path)
    await growth.run(system(tmp_path, members=1), client, [1000], Recorder("", measured, print))
    found = {each.metric.what.removesuffix(", 1,000 keys"): each.value for each in measured.samples}
    assert all(found[what] > 0 for what in (*LINES, "adding a member", "disk space"))
    if any("cgroup" in fault.what or "controller" in fault.what for fault in measured.faults):
        pytest.skip("no memory cgroup can be made here")
    assert measured.faults == []
    assert found[f"{growth.KILLED} at a limit of 1 MiB"] == 1
    assert found["gets and puts, limit of 1 MiB"] == 0
