"""`raftkv local` as a person uses it: paste the curl, kill the leader, press Ctrl-C."""

import asyncio
import os
import re
import shlex
import signal
import socket
import subprocess
from asyncio.subprocess import DEVNULL
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from time import monotonic

import pytest

from tests.support.cluster import COMMAND
from tests.support.ports import free_ports
from tests.support.timing import time_limit
from tests.support.users import enable_users
from tests.support.waiting import until

pytestmark = pytest.mark.process

_PIDS = re.compile(r"^n\d .*?(\d+) *$", re.MULTILINE)


class Local:
    """A running `raftkv local` whose output goes to a file."""

    def __init__(self, directory: Path) -> None:
        self.output = directory / "output"
        self.directory = directory

    def start(self, *arguments: str) -> None:
        with self.output.open("wb") as output:
            self.process = subprocess.Popen(
                [*COMMAND, "local", *arguments],
                stdout=output,
                stderr=subprocess.STDOUT,
                env={**os.environ, "TMPDIR": str(self.directory), "PYTHONUNBUFFERED": "1"},
            )

    def text(self) -> str:
        return self.output.read_text()

    async def wait_for(self, pattern: str, seconds: float = 30) -> re.Match[str]:
        async def poll() -> re.Match[str] | None:
            return re.search(pattern, self.text())

        return await until(poll, seconds, what=f"{pattern!r} in the output")

    def pids(self) -> list[int]:
        return [int(pid) for pid in _PIDS.findall(self.text())]

    def end(self) -> None:
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
            try:
                self.process.wait(time_limit(15))
            except subprocess.TimeoutExpired:
                self.process.kill()


@pytest.fixture
def local(tmp_path: Path) -> Iterator[Local]:
    made = Local(tmp_path)
    yield made
    made.end()


def ports_of(nodes: int) -> int:
    """Reserve ports for ``nodes`` nodes and return the first."""
    return free_ports([offset + each for offset in range(0, 10 * nodes, 10) for each in (0, 1)])


def is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def pasted(line: str) -> bytes:
    """The output of a curl line."""
    arguments = [*shlex.split(line), "-sS", "--fail", "--max-time", "10"]
    return subprocess.run(arguments, capture_output=True, check=True).stdout


@pytest.mark.long
async def test_printed_commands_work_when_pasted(local: Local) -> None:
    local.start("--port", str(ports_of(3)))
    await local.wait_for("Ctrl-C stops everything")
    put, get = re.findall(r"^  (curl .*)$", local.text(), re.MULTILINE)
    assert b'"revision":1' in pasted(put)
    assert pasted(get) == b"hello"
    killing = await local.wait_for(r"  kill -9 (\d+)")
    assert int(killing[1]) in local.pids()
    os.kill(int(killing[1]), signal.SIGKILL)
    await local.wait_for(r"n\d \(leader\) exited \(killed by SIGKILL\)")
    await local.wait_for(r"n\d leads in term [3-9]")
    local.process.send_signal(signal.SIGINT)
    assert local.process.wait(time_limit(15)) == 0
    assert not any(is_running(pid) for pid in local.pids())
    assert not list(local.directory.glob("raftkv-*")), "the temporary data is still there"


@pytest.mark.long
async def test_data_directory_is_reused(local: Local) -> None:
    port = str(ports_of(1))
    arguments = ("--nodes", "1", "--port", port, "--data", str(local.directory / "kept"))
    local.start(*arguments)
    await local.wait_for("Ctrl-C stops everything")
    url = f"http://127.0.0.1:{port}/v1/kv/k"
    pasted(f"curl -X PUT -d v {url}")
    local.end()
    assert not any(is_running(pid) for pid in local.pids())
    local.start(*arguments)
    await local.wait_for("Ctrl-C stops everything")
    assert pasted(f"curl {url}") == b"v"
    local.end()
    for changed in (("--nodes", "3"), ("--port", str(ports_of(1)))):
        local.start(*arguments, *changed)
        assert local.process.wait(time_limit(15)) == 1
        [line] = local.text().splitlines()
        assert f"holds a cluster started with --nodes 1 --port {port};" in line


@pytest.mark.long
@pytest.mark.parametrize("offset", [0, 11, 20])
def test_occupied_port_gives_a_short_error(local: Local, offset: int) -> None:
    first = ports_of(3)
    with socket.create_server(("127.0.0.1", first + offset)):
        local.start("--port", str(first), "--data", str(local.directory / "data"))
        assert local.process.wait(time_limit(15)) == 1
    [line] = local.text().splitlines()
    assert line.startswith(f"Error: port {first + offset} of 127.0.0.1 is in use")
    assert not (local.directory / "data").exists()


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
@pytest.mark.long
async def test_killed_node_is_restarted_and_rejoins(local: Local, number: signal.Signals) -> None:
    local.start("--port", str(ports_of(3)), "--restart-after", "2.5")
    await local.wait_for(r"elect a new one; it restarts after 2\.5 s:")
    killing = await local.wait_for(r"  kill -9 (\d+)")
    pid = int(killing[1])
    await local.wait_for("Ctrl-C stops everything")
    os.kill(pid, number)
    how = "killed by SIGKILL" if number == signal.SIGKILL else "stopped cleanly"
    ended = await local.wait_for(rf"(n\d)( \(leader\))? exited \({how}\)\n.*restarting in 2\.5 s")
    name = ended[1]
    started = await local.wait_for(rf"{name} restarted as process (\d+)")
    assert int(started[1]) != pid
    await local.wait_for(rf"as process(.|\n)*{name} (is up and )?follows n\d in term [3-9]")
    assert "start it again with" not in local.text()
    local.end()
    assert not is_running(int(started[1]))


@pytest.mark.long
async def test_lost_majority_is_reported_and_recovers(local: Local) -> None:
    local.start("--port", str(ports_of(3)), "--restart-after", "3")
    await local.wait_for("Ctrl-C stops everything")
    first, second, _third = local.pids()
    os.kill(first, signal.SIGKILL)
    os.kill(second, signal.SIGKILL)
    await local.wait_for("1 of 3 nodes is left: without a majority")
    await local.wait_for(r"n2 restarted(.|\n)*n\d (is up and )?leads in term")


@pytest.mark.long
async def test_printed_command_restarts_a_node(local: Local) -> None:
    local.start("--port", str(ports_of(3)), "--no-restart")
    await local.wait_for("Ctrl-C stops everything")
    os.kill(local.pids()[2], signal.SIGKILL)
    line = await local.wait_for(r"start it again with: (.*)\n")
    by_hand = await asyncio.create_subprocess_exec(*shlex.split(line[1]), stderr=DEVNULL)
    try:
        await local.wait_for(r"again with(.|\n)*n3 (is up and )?follows n\d in term")
        local.process.send_signal(signal.SIGINT)
        assert local.process.wait(time_limit(15)) == 0
        assert "n3 was started manually" in local.text()
    finally:
        by_hand.kill()
        await by_hand.wait()


@pytest.mark.long
async def test_exits_cleanly_while_another_process_writes_to_its_directory(local: Local) -> None:
    local.start("--nodes", "1", "--port", str(ports_of(1)))
    await local.wait_for("Ctrl-C stops everything")
    [directory] = local.directory.glob("raftkv-*")
    # Many files make the deletion slow enough that new ones arrive during it.
    for number in range(2000):
        (directory / f"earlier-{number}").touch()
    local.process.send_signal(signal.SIGINT)
    deadline = monotonic() + 15
    with suppress(FileNotFoundError):
        while local.process.poll() is None and monotonic() < deadline:
            (directory / f"later-{monotonic()}").touch()
            await asyncio.sleep(0.001)
    assert local.process.wait(time_limit(15)) == 0, local.text()
    assert not (directory / "n1").exists()


@pytest.mark.long
async def test_node_that_exits_by_itself_is_not_restarted(local: Local) -> None:
    data = local.directory / "data"
    arguments = ("--nodes", "1", "--port", str(ports_of(1)), "--data", str(data))
    local.start(*arguments, "--restart-after", "0.5")
    await local.wait_for("Ctrl-C stops everything")
    [pid] = local.pids()
    (data / "n1" / "identity").write_bytes(b"garbage")
    os.kill(pid, signal.SIGKILL)
    assert local.process.wait(time_limit(30)) == 1
    assert re.search(r"exited \(killed by SIGKILL\)(.|\n)*restarted", local.text())
    assert re.search(r"exited \(exit code \d+; last log line: .*identity", local.text())
    assert "start it again with: " in local.text()
    assert "all nodes have exited" in local.text()


@pytest.mark.long
async def test_exits_when_all_nodes_have_exited(local: Local) -> None:
    local.start("--nodes", "1", "--port", str(ports_of(1)), "--no-restart")
    await local.wait_for("killed nodes stay down")
    await local.wait_for("Ctrl-C stops everything")
    [pid] = local.pids()
    os.kill(pid, signal.SIGKILL)
    assert local.process.wait(time_limit(15)) == 1
    assert "all nodes have exited" in local.text()


@pytest.mark.long
async def test_no_node_is_left_behind_when_it_is_killed(local: Local) -> None:
    data = local.directory / "data"
    local.start("--port", str(ports_of(3)), "--data", str(data))
    await local.wait_for("Ctrl-C stops everything")
    local.process.kill()

    async def have_stopped() -> bool:
        logs = [(data / f"n{number}.log").read_text().rstrip() for number in (1, 2, 3)]
        return all("stopped" in log.splitlines()[-1] for log in logs)

    await until(have_stopped, 10, what="all nodes ended, in order")


@pytest.mark.long
async def test_nodes_that_require_a_user_are_not_taken_for_dead(local: Local) -> None:
    port = ports_of(3)
    arguments = ("--port", str(port), "--data", str(local.directory / "data"))
    local.start(*arguments)
    await local.wait_for("Ctrl-C stops everything")
    await asyncio.to_thread(enable_users, f"http://127.0.0.1:{port}")
    for name in ("n1", "n2", "n3"):
        await local.wait_for(
            f"{name} .*is ready; its role is hidden, because it requires credentials"
        )
    local.end()

    local.start(*arguments, "--restart-after", "0")
    await local.wait_for(r"require credentials(.|\n)*Ctrl-C stops everything")
    os.kill(local.pids()[0], signal.SIGKILL)
    await local.wait_for(r"n1 restarted(.|\n)*n1 (is up and )?is ready")
