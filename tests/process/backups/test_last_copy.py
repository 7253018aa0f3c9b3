"""The advice for a damaged directory keeps it, and brings the data of the only member back."""

import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli.main import main
from raftkv.client import Client, SyncClient
from raftkv_operator.model.pod_status import recent_exits
from tests.process.backups.archives import NEW_NODE, restore
from tests.support.cluster import Cluster, NodeProcess
from tests.support.embedded import embedded_node
from tests.support.ports import free_port

pytestmark = pytest.mark.process


async def write(cluster: Cluster, *, takes_snapshot: bool = True) -> NodeProcess:
    """Return the stopped member. Its snapshot has the key "early", but not "late"."""
    (node,) = cluster.nodes
    async with Client(node.url, timeout_seconds=60) as client:
        await client.put("early", "early-value")
        if takes_snapshot:
            await client.snapshot(node.url)
        for key in ("damaged", "late", "last"):
            await client.put(key, f"{key}-value")
    node.kill()
    return node


def flip(file: Path, needle: bytes) -> None:
    content = bytearray(file.read_bytes())
    content[content.index(needle)] ^= 1
    file.write_bytes(content)


async def advice_of(node: NodeProcess) -> str:
    """Start the node, and return its advice as the operator shows it."""
    node.start()
    assert await node.wait_exit(60) == 1
    message = node.log.read_text().splitlines()[-1].partition("] ")[2].partition(" node=")[0]
    ended = {"exitCode": 1, "message": f"NodeFailed: {message}"}
    pod = {"status": {"containerStatuses": [{"name": "raftkv", "state": {"terminated": ended}}]}}
    shown = recent_exits(pod, 0.0)[1]
    assert shown is not None
    advice = re.search(r"Keep the data directory.*See docs/backups.md#[\w-]+-damaged$", shown)
    assert advice, shown
    return advice[0]


@pytest.mark.parametrize(
    ("pattern", "needle"), [("wal/*.active", b"damaged-value"), ("identity", b"member_id")]
)
async def test_the_snapshot_of_a_damaged_directory_becomes_a_new_cluster(
    tmp_path: Path, pattern: str, needle: bytes
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = await write(cluster)
        flip(*node.data.glob(pattern), needle)
        advice = await advice_of(node)
        assert "`raftkv restore`" in advice
        assert "snapshots/" in advice
        assert advice in restore(node.data, tmp_path / "new").stderr

        (snapshot,) = node.data.glob("snapshots/*")
        port, peer_port = free_port(), free_port()
        addresses = (
            "--peer-url",
            f"127.0.0.1:{peer_port}",
            "--client-url",
            f"http://127.0.0.1:{port}",
        )
        assert restore(snapshot, tmp_path / "new", *addresses).exit_code == 0
        new = cluster.new_node("r1", (port, peer_port), (), tmp_path / "new")
        cluster.nodes[:] = [new]
        new.start()
        await cluster.wait_ready()
        async with Client(new.url, timeout_seconds=60) as client:
            assert (await client.get("early")).value == b"early-value"
            assert await client.get("late") is None
            await client.put("next", "")


async def test_without_a_snapshot_the_log_shows_the_writes_around_the_damage(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = await write(cluster, takes_snapshot=False)
        flip(*node.data.glob("wal/*.active"), b"damaged-value")
        await advice_of(node)
    assert not list(node.data.glob("snapshots/*"))
    dump = CliRunner().invoke(main, ["wal", "dump", "--values", str(node.data)]).stdout
    assert "early-value" in dump
    assert "late-value" in dump


async def test_a_damaged_snapshot_is_refused_and_kept(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = await write(cluster)
    (snapshot,) = node.data.glob("snapshots/*")
    flip(snapshot, b"early-value")
    before = snapshot.read_bytes()
    assert "Keep the data directory" in restore(node.data, tmp_path / "new").stderr
    refused = restore(snapshot, tmp_path / "new")
    assert refused.exit_code == 1
    assert "data directory" not in refused.stderr
    assert snapshot.read_bytes() == before
    assert not (tmp_path / "new").exists()


def test_a_damaged_backup_gets_no_advice_about_a_member(tmp_path: Path) -> None:
    """A nameless file, as after decryption, is verified like a member's snapshot."""
    with embedded_node() as node, SyncClient(node.url) as client:
        client.put("key", "a-value")
        backup = tmp_path / "store.backup"
        CliRunner().invoke(main, ["backup", str(backup), "--endpoint", node.url])
    flip(backup, b"a-value")
    command = ["restore", "-", "--data", str(tmp_path / "new"), *NEW_NODE]
    refused = CliRunner().invoke(main, command, input=backup.read_bytes())
    assert "cannot restore -: " in refused.stderr
    assert "member" not in refused.stderr
