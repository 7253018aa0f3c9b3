"""Creating a new cluster from a member's data directory, in a copy or in place."""

import asyncio
import shutil
import subprocess
from pathlib import Path

import aiohttp
import pytest

from raftkv.client import Client
from raftkv.kv.restoring import REVISION_JUMP
from tests.process.backups.archives import restore
from tests.support.cluster import COMMAND, Cluster, NodeProcess
from tests.support.ports import free_port

pytestmark = pytest.mark.process


async def write_and_kill(cluster: Cluster) -> NodeProcess:
    """Write twenty keys, and kill every node before all have learned the commit index."""
    async with aiohttp.ClientSession() as session:
        for number in range(20):
            async with session.put(f"{cluster.urls[0]}/v1/kv/k{number}", data=b"%d" % number) as ok:
                assert ok.status == 201
        async with session.put(f"{cluster.urls[0]}/v1/kv/k0?ttl=1h", data=b"0") as ok:
            assert ok.status == 200
    leader = await cluster.wait_leader()
    for node in cluster.nodes:
        node.kill()
    return leader


async def check(cluster: Cluster, node: NodeProcess, old_id: str) -> None:
    """Check that the node serves every acknowledged write as the only member of a new cluster."""
    async with aiohttp.ClientSession() as session:
        await cluster.wait_ready([node])
        for number in range(20):
            async with session.get(f"{node.url}/v1/kv/k{number}") as response:
                assert await response.read() == b"%d" % number
        async with session.get(f"{node.url}/v1/leases") as response:
            assert len((await response.json())["leases"]) == 1
        async with session.put(f"{node.url}/v1/kv/new", data=b"1") as response:
            assert (await response.json())["revision"] > REVISION_JUMP
        async with session.get(f"{node.url}/v1/cluster") as response:
            body = await response.json()
        assert len(body["members"]) == 1
        assert body["cluster_id"] != old_id


async def cluster_id(cluster: Cluster) -> str:
    status = await cluster.status(cluster.nodes[0])
    assert status is not None
    return str(status["cluster_id"])


@pytest.mark.long
async def test_a_copy_of_a_members_directory_becomes_a_new_cluster(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        old_id = await cluster_id(cluster)
        leader = await write_and_kill(cluster)
        shutil.copytree(leader.data, tmp_path / "copy")
        port, peer_port = free_port(), free_port()
        done = await asyncio.to_thread(
            subprocess.run,
            [
                *(*COMMAND, "restore", str(tmp_path / "copy"), "--data", str(tmp_path / "new")),
                *("--id", "r1", "--peer-url", f"127.0.0.1:{peer_port}"),
                *("--client-url", f"http://127.0.0.1:{port}"),
            ],
            check=True,
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert "20 keys" in done.stdout
        node = cluster.new_node("r1", (port, peer_port), (), tmp_path / "new")
        node.start()
        try:
            await check(cluster, node, old_id)
        finally:
            node.kill()


def new_cluster(node: NodeProcess) -> subprocess.CompletedProcess[str]:
    arguments = ("new-cluster", "--data", str(node.data), "--endpoint", node.url)
    return subprocess.run(
        [*COMMAND, *arguments], check=False, capture_output=True, text=True, timeout=60
    )


@pytest.mark.long
async def test_new_cluster_refuses_a_member_of_a_live_cluster(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        refused = await asyncio.to_thread(new_cluster, cluster.nodes[0])
        assert refused.returncode == 1
        assert "its cluster is alive" in refused.stderr


@pytest.mark.long
async def test_new_cluster_takes_effect_at_the_next_start(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        old_id = await cluster_id(cluster)
        leader = await write_and_kill(cluster)
        scheduled = await asyncio.to_thread(new_cluster, leader)
        assert scheduled.returncode == 0, scheduled.stderr
        leader.start()
        await check(cluster, leader, old_id)
        # The others return, and form a majority of the old cluster.
        for node in cluster.nodes:
            if node is not leader:
                node.start()
        await cluster.wait_ready()
        await check(cluster, leader, old_id)
        assert "wrong_receiver" in leader.log.read_text()


def files(directory: Path) -> dict[Path, tuple[int, bytes]]:
    return {
        path: (path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else b"")
        for path in (directory, *directory.rglob("*"))
    }


@pytest.mark.long
async def test_restoring_a_data_directory_does_not_change_it(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster, Client(cluster.urls) as client:
        source = cluster.nodes[0].data
        await client.put("in the snapshot", "")
        await client.snapshot(client.endpoints[0])
        assert "in use" in restore(source, tmp_path / "new").stderr
        await write_and_kill(cluster)
    before = files(source)
    assert restore(source, source / "new").exit_code == 2
    assert "21 keys" in restore(source, tmp_path / "new").stdout
    assert files(source) == before
