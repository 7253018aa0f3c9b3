"""Backing up and restoring a real cluster with the command line."""

import json
import subprocess
from pathlib import Path

import aiohttp
import pytest

from raftkv.kv.restoring import REVISION_JUMP
from tests.support.cluster import COMMAND, Cluster
from tests.support.ports import free_port

pytestmark = pytest.mark.process


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*COMMAND, *arguments], check=False, capture_output=True, text=True, timeout=60
    )


def restore_from_a_pipe(file: Path, data: Path, *addresses: str) -> None:
    done = subprocess.run(
        [*COMMAND, "restore", "-", "--data", str(data), "--id", "r2", *addresses],
        input=file.read_bytes(),
        capture_output=True,
        check=False,
        timeout=60,
    )
    assert done.returncode == 0, done.stderr
    assert b"50 keys" in done.stdout
    assert list(data.parent.iterdir()) == [data], "the copy of the backup is gone"


@pytest.mark.long
async def test_a_backup_becomes_a_new_cluster(tmp_path: Path) -> None:
    file, data = tmp_path / "store.backup", tmp_path / "restored"
    async with Cluster(tmp_path) as cluster, aiohttp.ClientSession() as session:
        for number in range(50):
            url = f"{cluster.urls[number % 3]}/v1/kv/key-{number}"
            async with session.put(url, data=b"value %d" % number) as response:
                assert response.status == 201
        status = await cluster.status(cluster.nodes[0])
        assert status is not None
        done = run("backup", str(file), "--endpoint", cluster.urls[1])
        assert done.returncode == 0, done.stderr

    peer_port, port = free_port(), free_port()
    addresses = ("--peer-url", f"127.0.0.1:{peer_port}", "--client-url", f"http://127.0.0.1:{port}")
    restored = run("restore", str(file), "--data", str(data), "--id", "r1", *addresses)
    assert restored.returncode == 0, restored.stderr
    assert "50 keys" in restored.stdout
    restore_from_a_pipe(file, tmp_path / "piped" / "r2", *addresses)
    again = run("restore", str(file), "--data", str(data), "--id", "r1", *addresses)
    assert again.returncode == 1
    assert "not empty" in again.stderr

    empty = Cluster(tmp_path, 0)
    node = empty.new_node("r1", (port, peer_port), (), data)
    node.start()
    try:
        async with empty, aiohttp.ClientSession() as session:
            await empty.wait_ready([node])
            async with session.get(f"{node.url}/v1/kv/key-7") as response:
                assert await response.read() == b"value 7"
                assert int(response.headers["X-RaftKV-Revision"]) >= REVISION_JUMP + 50
            async with session.put(f"{node.url}/v1/kv/key-7", data=b"new") as response:
                assert response.status == 200
                assert json.loads(await response.read())["revision"] > REVISION_JUMP + 50
            new = await empty.status(node)
            assert new is not None
            assert new["cluster_id"] != status["cluster_id"]
    finally:
        node.kill()


@pytest.mark.long
async def test_a_damaged_backup_is_not_restored(tmp_path: Path) -> None:
    file, data = tmp_path / "store.backup", tmp_path / "restored"
    async with Cluster(tmp_path, 1) as cluster:
        done = run("backup", str(file), "--endpoint", cluster.urls[0])
        assert done.returncode == 0, done.stderr
    content = bytearray(file.read_bytes())
    content[-1000] ^= 1  # between header and trailer
    file.write_bytes(content)
    addresses = ("--peer-url", "127.0.0.1:1", "--client-url", "http://127.0.0.1:2")
    refused = run("restore", str(file), "--data", str(data), "--id", "r1", *addresses)
    assert refused.returncode == 1
    assert "hash does not match" in refused.stderr
    assert "Traceback" not in refused.stderr
