"""`raftkv.testing` and the pytest fixtures."""

import os
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from raftkv.client import RequestFailedError, SyncClient
from raftkv.testing import LocalCluster, NodeStartError
from tests.support.users import enable_users
from tests.support.waiting import until_sync

pytestmark = pytest.mark.process

ROOT = Path(__file__).parents[2]


def is_alive(pid):
    try:
        return ") Z " not in Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False


@pytest.mark.parametrize("_repeat", range(2))
def test_each_test_gets_a_clean_store(raftkv_client, _repeat):
    client = raftkv_client
    assert (client.count(), client.list_locks(), client.list_leases()) == (0, [], [])
    assert client.increment("n", idempotency_key="same") == 1
    client.acquire_lock("jobs", 600, owner="me")
    with SyncClient() as from_environment:
        assert from_environment.get("n").text == "1"


async def test_async_fixture_and_context_manager(raftkv_async_client):
    await raftkv_async_client.put("a", "1")
    async with LocalCluster() as other, other.async_client() as client:
        assert await client.get("a") is None


@pytest.mark.long
def test_members_can_be_stopped_and_restarted(raftkv_cluster, raftkv_client):
    raftkv_client.put("a", "1")
    first = raftkv_cluster.leader()
    first.stop()
    second = raftkv_cluster.leader()
    assert second is not first
    second.stop()
    with pytest.raises(RuntimeError, match="1 of 3"):
        raftkv_cluster.leader()
    first.start()
    assert [node.is_running for node in (first, second)] == [True, False]
    with SyncClient(first.url) as client:
        assert client.get("a").text == "1"


@pytest.mark.long
def test_a_stopped_cluster_starts_again(raftkv_cluster):
    client = raftkv_cluster.client(timeout_seconds=60)
    client.put("a", "1")
    for node in raftkv_cluster.nodes:
        node.stop()
    for node in raftkv_cluster.nodes:
        node.start()
    assert client.get("a").text == "1"


@pytest.mark.long
@pytest.mark.parametrize("log_format", ["text", "json"])
def test_the_leader_is_found_although_users_are_enabled(log_format):
    with LocalCluster(3, flags=["--log-format", log_format]) as cluster:
        enable_users(cluster.url)
        first = cluster.leader()
        first.stop()
        second = cluster.leader()
        assert second is not first
        for node in (first, second):
            assert f"led by {node.name}" in node.log


def test_flags_apply_and_everything_is_removed():
    with LocalCluster(flags=["--max-value-bytes", "1KiB"]) as cluster:
        (node,) = cluster.nodes
        with pytest.raises(RequestFailedError) as caught:
            cluster.client().put("a", "x" * 2000)
        assert caught.value.status == 413
    assert not node.is_running
    assert not cluster.directory.exists()
    with pytest.raises(NodeStartError, match="--no-such-flag"):
        LocalCluster(flags=["--no-such-flag"]).__enter__()


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("victim", ["tests", "launcher"])
def test_no_node_outlives_a_kill(victim, tmp_path):
    program = """
from raftkv.testing import LocalCluster, launcher
cluster = LocalCluster().__enter__()
node, helper = cluster.nodes[0]._process, launcher.launcher()._process
print(node.pid, helper.pid, cluster.directory, flush=True)
input()
"""
    with subprocess.Popen(
        [sys.executable, "-c", program],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "TMPDIR": str(tmp_path), "RAFTKV_HEARTBEAT_MS": "not for test nodes"},
    ) as process:
        node, helper, directory = process.stdout.readline().split()
        assert is_alive(node)
        os.kill(process.pid if victim == "tests" else int(helper), signal.SIGKILL)
        until_sync(lambda: not is_alive(node) and not is_alive(helper))
        assert victim == "launcher" or not Path(directory).exists()
        process.kill()


def test_plugin_is_registered_and_imports_nothing_heavy():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    (module,) = project["entry-points"]["pytest11"].values()
    program = f"import sys, pytest; old = set(sys.modules); import {module}; "
    program += "print(*sorted(set(sys.modules) - old))"
    imported = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert imported.split() == ["raftkv", module]


USER_TESTS = """
import pytest

@pytest.fixture
def anyio_backend():
    return "asyncio"

@pytest.mark.parametrize("repeat", range(2))
def test_blocking(raftkv_client, repeat):
    assert raftkv_client.increment("n") == 1

@pytest.mark.asyncio
async def test_asyncio(raftkv_async_client):
    assert await raftkv_async_client.increment("n") == 1

@pytest.mark.asyncio(loop_scope="session")
async def test_session_loop(raftkv_async_client):
    assert await raftkv_async_client.increment("n") == 1

@pytest.mark.anyio
async def test_anyio(raftkv_async_client):
    assert await raftkv_async_client.increment("n") == 1
"""


@pytest.mark.long
def test_fixtures_in_another_project_under_xdist(tmp_path):
    (tmp_path / "test_user.py").write_text(USER_TESTS)
    (tmp_path / "pytest.ini").write_text("[pytest]\nasyncio_default_fixture_loop_scope=function\n")
    plugins = (
        "raftkv.pytest_plugin",
        "pytest_asyncio.plugin",
        "anyio.pytest_plugin",
        "xdist.plugin",
    )
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-Werror", "-n2", *(f"-p{name}" for name in plugins)],
        cwd=tmp_path,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "5 passed" in done.stdout, done.stdout + done.stderr
    assert done.returncode == 0


def test_client_from_before_the_fixture_cannot_write(request, monkeypatch):
    with LocalCluster() as developers:
        monkeypatch.setenv("RAFTKV_ENDPOINTS", developers.url)
        with SyncClient() as early, SyncClient(developers.url) as explicit:
            request.getfixturevalue("raftkv_server")
            with pytest.raises(RuntimeError, match="raftkv_session_store"):
                early.put("a", "1")
            for client in (early, explicit):
                with pytest.raises(RuntimeWarning, match="before the test's store"):
                    client.get("a")  # warnings are errors here
        assert developers.client().count() == 0


SESSION_TESTS = """
import pytest
from raftkv.client import SyncClient

{setup}

@pytest.mark.parametrize("repeat", range(2))
def test_store_is_empty(client, raftkv_client, repeat):
    assert (client.count(), client.list_locks(), client.list_leases()) == (0, [], [])
    client.put("a", "1", ttl_seconds=600)
    client.put("b", "1")
    client.acquire_lock("jobs", 600, owner="me")
    assert raftkv_client.count() == 2
"""
AT_IMPORT = "early = SyncClient()\nclient = pytest.fixture(lambda: early, name='client')"
IN_A_FIXTURE = """
@pytest.fixture(scope="session")
def client(raftkv_session_server):
    return SyncClient()
"""


@pytest.mark.long
@pytest.mark.parametrize("setup", [AT_IMPORT, IN_A_FIXTURE], ids=["at import", "in a fixture"])
def test_session_store_is_emptied_between_tests(tmp_path, setup, unused_tcp_port):
    (tmp_path / "test_user.py").write_text(SESSION_TESTS.format(setup=setup))
    (tmp_path / "pytest.ini").write_text(f"[pytest]\nraftkv_session_store={setup is AT_IMPORT}\n")
    developers = {"RAFTKV_ENDPOINTS": f"127.0.0.1:{unused_tcp_port}"}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-Werror", "-praftkv.pytest_plugin"],
        cwd=tmp_path,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **developers},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "2 passed" in done.stdout, done.stdout + done.stderr
