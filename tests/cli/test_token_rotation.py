"""Commands keep running when the token in --token-file is replaced, and the old one withdrawn."""

import asyncio
import json
import subprocess
from contextlib import contextmanager

import click
import pytest
from click.testing import CliRunner

from raftkv.cli.cluster import top
from raftkv.cli.support.etcd_gateway import Gateway
from raftkv.cli.support.options import client_options
from tests.cli.support import RAFTKV, raftkv, restore_signals
from tests.support.rotation import node_with_rotation
from tests.support.waiting import until_sync


@pytest.fixture
def rotation(tmp_path, monkeypatch):
    with node_with_rotation(tmp_path, monkeypatch) as rotation:
        yield rotation


@contextmanager
def running(rotation, command, *arguments):
    options = ("--token-file", rotation.file, "--timeout", "60s")
    with subprocess.Popen(
        [*RAFTKV, *command.split(), *options, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        preexec_fn=restore_signals,  # noqa: PLW1509 - it takes no lock
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_for_request(rotation, process, path_end, token):
    def is_sent():
        assert process.poll() is None, process.stderr.read()
        return any(
            each.path.endswith(path_end) and each.headers["Authorization"] == f"Bearer {token}"
            for each in rotation.node.relay.requests
        )

    until_sync(is_sent, what=f"a request to {path_end} has the token {token}")


def test_watch(rotation):
    with running(rotation, "watch", "k", "--count", "2") as process:
        wait_for_request(rotation, process, "/v1/watch", "first")
        until_sync(lambda: b"raftkv_watchers 1" in rotation.node.call("GET", "/metrics")[1])
        before = rotation.node.put("k", b"1")
        assert process.stdout.readline() == f"{before} put k = 1\n"
        rotation.replace("second")
        wait_for_request(rotation, process, "/v1/watch", "second")
        after = rotation.node.put("k", b"2")
        assert process.communicate(timeout=60) == (f"{after} put k = 2\n", "")
        assert process.returncode == 0


def test_lock(rotation):
    job = ("sh", "-c", "echo started; read line")
    with running(rotation, "lock run", "job", "--ttl", "6s", "--", *job) as process:
        assert process.stdout.readline() == "started\n"
        rotation.replace("second")
        wait_for_request(rotation, process, "/keepalive", "second")
        assert process.communicate("\n", timeout=60) == ("", "")
        assert process.returncode == 0
    assert rotation.node.call("GET", "/v1/locks/job")[0] == 404


def test_backup_follow(rotation, tmp_path):
    report = tmp_path / "report"
    with running(
        rotation, "backup follow", "--to", tmp_path / "archive", "--report", report
    ) as process:
        until_sync(lambda: "following" in process.stderr.readline() or process.poll() is not None)
        rotation.replace("second")
        revision = rotation.node.put("k", b"v")
        wait_for_request(rotation, process, "/v1/watch", "second")
        process.terminate()
        errors = process.communicate(timeout=60)[1]
        assert process.returncode == 0, errors
    assert json.loads(report.read_text())["revision"] == revision


def test_every_client_of_a_session(rotation):
    sessions = []
    command = click.command()(client_options(lambda session: sessions.append(session)))  # noqa: PLW0108 - it needs attributes
    CliRunner().invoke(command, ["--token-file", str(rotation.file), "--timeout", "60s"])
    (session,) = sessions

    async def call_gateway(client):
        gateway = await Gateway.find(session, client, client.endpoints)
        await asyncio.to_thread(rotation.replace, "second")
        await gateway.call("maintenance/alarm", {}, dict)

    async def poll_like_top():
        async with top._client(session, 60) as client:
            await asyncio.to_thread(rotation.replace, "third")
            await client.status()

    session.run(call_gateway)
    asyncio.run(poll_like_top())


def test_a_pipe(rotation):
    done = subprocess.run(
        [*RAFTKV, "put", "k", "v", "--token-file", "/dev/stdin", "--timeout", "60s"],
        input=b"first\n",
        capture_output=True,
        timeout=100,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, b"")


def test_an_empty_file_fails_the_start(tmp_path):
    (tmp_path / "token").touch()
    failed = raftkv("get", "k", "--token-file", tmp_path / "token")
    assert failed.exit_code == 2
    assert "cannot read the token file: its first line is empty" in failed.stderr
