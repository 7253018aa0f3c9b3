"""A member's disk that is duplicated or moved to another address."""

import asyncio
import re
import shlex
import shutil
from pathlib import Path

import aiohttp
import pytest

from raftkv.client import Client
from tests.compatibility.programs import require, run
from tests.process.members.joining import join
from tests.support.cluster import Cluster, NodeProcess
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.process


def copy_of(cluster: Cluster, node: NodeProcess) -> NodeProcess:
    """Create a node at a new address with a copy of this node's disk."""
    data = cluster.directory / "copy"
    shutil.copytree(node.data, data, ignore=shutil.ignore_patterns("lock"))
    peers = node.arguments[node.arguments.index("--peers") + 1]
    copy = cluster.new_node(node.name, (free_port(), free_port()), (), data)
    own = f"{node.name}=127.0.0.1:{node.peer_port}"
    listed = peers.replace(own, f"{node.name}=127.0.0.1:{copy.peer_port}")
    copy.arguments = [*copy.arguments, "--peers", listed]
    copy.log = cluster.directory / "copy.log"
    return copy


@pytest.mark.parametrize(
    "is_first", [False, True], ids=["alongside the member", "before the member"]
)
@pytest.mark.long
async def test_a_copy_of_a_member_neither_leads_nor_follows_nor_writes(
    tmp_path: Path, is_first: bool
) -> None:
    async with Cluster(tmp_path) as cluster, aiohttp.ClientSession() as session:
        member = await cluster.wait_leader()
        if is_first:
            member.kill()
            await cluster.wait_leader()
        copy = copy_of(cluster, member)
        copy.start()
        try:
            await cluster.wait_recovered(copy)
            # Write to the copy while the original is down, and again after it returns.
            for number in range(2):
                async with session.put(
                    f"{copy.url}/v1/kv/lost/{number}?timeout=2s", data=b"1"
                ) as response:
                    assert response.status == 503
                    assert (await response.json())["outcome"] == "not_committed"
                status = await cluster.status(copy)
                assert status is not None
                assert (status["role"] != "leader", status["leader"]) == (True, None)
                if not member.is_running:
                    member.start()
                await cluster.wait_ready()
            for node in cluster.nodes:
                async with session.get(f"{node.url}/v1/kv?prefix=lost") as response:
                    assert (await response.json())["items"] == []
            assert "expected at" in copy.log.read_text()
            if not is_first:  # an update would put the copy in the place of the running member
                assert "member update" not in copy.log.read_text()
        finally:
            copy.kill()


@pytest.mark.parametrize("has_admin_port", [False, True])
@pytest.mark.long
async def test_a_moved_member_logs_the_command_that_updates_its_address(
    tmp_path: Path, has_admin_port: bool
) -> None:
    require("etcdctl")
    cluster = Cluster(tmp_path)
    admin = {node.name: f"127.0.0.1:{free_port()}" for node in cluster.nodes}
    flags = {name: ("--admin-addr", admin[name]) if has_admin_port else () for name in admin}
    for node in cluster.nodes:
        node.arguments = [*node.arguments, *flags[node.name]]
    async with cluster:
        before = await cluster.wait_leader()
        before.kill()
        other = await cluster.wait_leader()
        moved = cluster.new_node(before.name, (free_port(), free_port()), flags[before.name])
        cluster.nodes[cluster.nodes.index(before)] = moved
        moved.start()
        logged = await until(lambda: re.search("`(etcdctl .*?)`", moved.log.read_text()), 60)
        command = logged[1].replace("ADMIN_ADDR_OF_ANOTHER_MEMBER", admin[other.name])
        code, output = await run(*shlex.split(command))
        assert code == 0, output
        await cluster.wait_ready()
        other.kill()  # a write now needs the moved member
        async with Client(moved.url, timeout_seconds=60, prefer_leader=False) as client:
            await client.put("after", "1")


@pytest.mark.long
async def test_single_member_can_move_with_its_disk_and_add_a_member(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster, aiohttp.ClientSession() as session:
        (before,) = cluster.nodes
        async with session.put(f"{before.url}/v1/kv/a", data=b"1") as response:
            assert response.status == 201
        before.kill()
        moved = cluster.new_node("n1", (free_port(), free_port()), (), before.data)
        second = cluster.new_node("n2", (free_port(), free_port()), ())
        moved.start()
        second.start()
        try:
            await cluster.wait_ready([moved])
            member_id = (await cluster.wait_recovered(second))["member_id"]
            await join(session, f"{moved.url}/v1/cluster/members", second, member_id)
            await cluster.wait_ready([second])
            async with session.get(f"{second.url}/v1/kv/a") as response:
                assert await response.read() == b"1"
            async with session.get(f"{second.url}/v1/cluster") as response:
                members = {m["name"]: m["peer_url"] for m in (await response.json())["members"]}
            assert members["n1"] == f"127.0.0.1:{moved.peer_port}"
        finally:
            await asyncio.gather(*(asyncio.to_thread(node.kill) for node in (moved, second)))
