"""The scenarios of the Python client and the commands run, and notice wrong results."""

import os
import sys
from contextlib import AsyncExitStack, nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from benchmarks import report
from benchmarks.__main__ import main
from benchmarks.client_program import VALUE, Workloads
from benchmarks.commands import Commands
from benchmarks.contenders import Contender
from benchmarks.programs import running
from benchmarks.samples import ETCD, OURS, TENTH, Measured, Recorder, rows
from benchmarks.scenarios import SCENARIOS, Comparison, Setup

WORKING_TREE = Contender(OURS, [sys.executable])


async def measure(name, contenders, directory, workloads=()):
    measured = Measured()
    setup = Setup(Path(), directory, 0.0, 200, (), workloads)
    async with AsyncExitStack() as stack:
        await SCENARIOS[name](Comparison(contenders, setup, Recorder(name, measured, print), stack))
    assert not measured.faults
    return rows(measured.samples)


@pytest.mark.process
@pytest.mark.long
@pytest.mark.parametrize(("name", "count"), [("bulk", 10), ("commands", 13)])
async def test_a_scenario_measures_each_of_its_rows(tmp_path, name, count):
    assert len(await measure(name, [WORKING_TREE], tmp_path)) == count


@pytest.mark.process
@pytest.mark.long
async def test_each_cost_at_ten_times_the_size_has_its_reference(tmp_path):
    found = await measure("scaling", [WORKING_TREE, Contender(ETCD, [])], tmp_path)
    assert [TENTH in row.systems for row in found] == [False, True] * 20


@pytest.mark.process
@pytest.mark.long
async def test_a_free_permit_is_compared_with_a_commit_and_with_a_free_lock(tmp_path):
    contenders = [WORKING_TREE._replace(name="HEAD~1"), WORKING_TREE]
    found = await measure("locks", contenders, tmp_path, ["free-permit:3"])
    assert [table.partition("\n")[0] for table in report.tables(found)] == [
        "| | RaftKV | HEAD~1 | ratio | RaftKV is |",
        "| | RaftKV | a free lock | factor |",
    ]


@pytest.mark.process
@pytest.mark.long
async def test_clients_contend_for_a_lock_and_a_semaphore(tmp_path):
    async with (
        WORKING_TREE.cluster(tmp_path, members=1) as cluster,
        running(WORKING_TREE.client_program(cluster.nodes[0])) as program,
    ):
        assert (await program.run("handover:2:4")).name == "a lock passed 4 times among 2 clients"
        assert (await program.run("semaphore:2:3:6:1")).requests == 1


def test_a_missing_value_fails_the_row():
    with pytest.raises(AssertionError, match="2 values of 3"):
        Workloads(lambda: SimpleNamespace(range=lambda _: [VALUE] * 2)).range(3)


def test_a_holder_above_the_limit_fails_the_row():
    careless = SimpleNamespace(range=lambda _: [], semaphore=nullcontext)
    with pytest.raises(AssertionError, match="more than 0 holders"):
        Workloads(lambda: careless).semaphore(0, 1, 1, 0)


async def test_wrong_output_of_a_command_fails_the_row(tmp_path):
    with pytest.raises(RuntimeError, match="lock: expected 'held"):
        await Commands(["true"], {}, tmp_path).run("lock:1")


async def test_a_failed_command_is_named(tmp_path):
    with pytest.raises(RuntimeError, match=r"`lock`: \(exit code 1\)"):
        await Commands(["false"], {}, tmp_path).run("lock:1")


async def test_the_peak_memory_is_that_of_the_command_alone(tmp_path):
    python = Commands([sys.executable, "-S", "-c"], {}, tmp_path)
    small, large = [await python.call(f"print(len(b'x' * {mib} * 2**20))") for mib in (0, 64)]
    assert large.output == f"{64 << 20}\n"
    assert small.peak_mib < 32
    assert large.peak_mib > 64


def test_each_missing_program_is_named(tmp_path):
    for name in ("go", "etcd", "etcdctl"):
        (tmp_path / name).touch(0o755)
    environment = {"PATH": os.fspath(tmp_path), "ETCD": None}
    refused = CliRunner().invoke(main, ["--only", "commands"], env=environment)
    assert "not on the path: etcdutl. `make tools`" in refused.output


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("--only zones", "publish regions, zones together"),
        ("--only bulk --workload range", "--publish excludes"),
        ("--only bulk --against HEAD", "--publish excludes"),
    ],
)
def test_only_whole_sections_against_etcd_are_published(options, reason):
    assert reason in CliRunner().invoke(main, ["--publish", *options.split()]).output
