"""A cluster of released nodes is upgraded one node at a time and keeps serving."""

from base64 import b64encode
from pathlib import Path

import aiohttp
import pytest

from raftkv.client import Client
from raftkv.server.etcd import rpc_pb2 as rpc
from tests.process.upgrades.released import assert_same_state, bearer, released_cluster, view
from tests.releases import Release, each_live_release
from tests.server.etcd.client import RpcError, connected
from tests.support.cluster import COMMAND, Cluster, NodeProcess, metric
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.process]

# Megabytes of writes that exceed even the longer log that a leader keeps for a lagging follower:
# 96 MiB, and an eighth more before it is trimmed.
_BEYOND_THE_LOG = 112


async def post(node: NodeProcess, path: str, token: str = "", **fields: object) -> dict:
    url = node.url + path
    async with aiohttp.request("POST", url, json=fields, headers=bearer(token)) as response:
        assert response.ok, await response.text()
        return await response.json()


async def log_in(node: NodeProcess, name: str) -> str:
    return (await post(node, "/v3/auth/authenticate", name=name, password=f"{name}-pw"))["token"]


async def add_user(node: NodeProcess, name: str, role: str, token: str = "") -> None:
    await post(node, "/v3/auth/user/add", token, name=name, password=f"{name}-pw")
    await post(node, "/v3/auth/user/grant", token, user=name, role=role)


async def upgrade(cluster: Cluster, node: NodeProcess) -> None:
    node.kill()
    node.command = COMMAND
    node.start()
    await cluster.wait_ready()


async def roll(cluster: Cluster, use_node, token: str = "") -> None:
    """Upgrade all nodes, and use each of them under a released leader and under a new one."""

    async def use_all() -> None:
        for node in cluster.nodes:
            await use_node(node)
        await assert_same_state(cluster, token)

    async def lead(node: NodeProcess) -> None:
        members = (await view(node, token))["members"]
        target = next(each["id"] for each in members if each["name"] == node.name)
        async with Client(cluster.urls, token=token or None) as client:
            await client.transfer_leader(target)

    first, second, third = cluster.nodes
    await lead(third)
    await upgrade(cluster, first)
    await use_all()
    await lead(first)
    await use_all()
    for node in (second, third):
        await upgrade(cluster, node)
        await use_all()


@each_live_release
async def test_users_and_both_protocols(tmp_path: Path, release: Release) -> None:
    async with released_cluster(release, tmp_path) as cluster:
        old = cluster.nodes[0]
        prefix = {"key": b64encode(b"app/").decode(), "range_end": b64encode(b"app0").decode()}
        for role in ("root", "app"):
            await post(old, "/v3/auth/role/add", name=role)
            await add_user(old, role, role)
        await post(old, "/v3/auth/role/grant", name="app", perm={"permType": "READWRITE", **prefix})
        await post(old, "/v3/auth/enable")
        root, app = await log_in(old, "root"), await log_in(old, "app")
        etcd_lease = int((await post(old, "/v3/lease/grant", app, TTL=600))["ID"])
        async with Client(cluster.urls, token=app) as client:
            lease = await client.grant_lease(600)
            lock = await client.acquire_lock("app/job", 600, owner="a")
        count = 0

        async def use(node: NodeProcess) -> None:
            nonlocal count
            count += 1
            async with Client([node.url], token=app) as client, connected(node.port) as etcd:
                await client.put(b"app/http/%d" % count, b"h", lease=lease.id)
                await etcd.put(b"app/etcd/%d" % count, b"e", app, lease=etcd_lease)
                assert (await etcd.get(b"app/", b"app0", app)).count == 2 * count
                assert (await client.get(b"app/etcd/1")).value == b"e"
                await client.keep_lock_alive("app/job", lock.token)
                assert (await client.get_lock("app/job")).owner == "a"
                request = rpc.LeaseTimeToLiveRequest(ID=etcd_lease, keys=True)
                attached = await etcd.call("Lease/LeaseTimeToLive", request, token=app)
                assert len(attached.keys) == count
                with pytest.raises(RpcError, match="permission denied"):
                    await etcd.put(b"other", token=app)
                with pytest.raises(RpcError, match="user name is empty"):
                    await etcd.put(b"app/anonymous")
            await post(node, "/v3/auth/role/add", root, name=f"role-{count}")
            if count == 1:  # the first upgraded node: released nodes must accept what it issues
                await add_user(node, "new", "app", root)
                token = await log_in(node, "new")
                await assert_same_state(cluster, root)
                assert await log_in(cluster.nodes[1], "new")
                async with connected(cluster.nodes[1].port) as etcd:
                    assert (await etcd.get(b"app/etcd/1", token=token)).count == 1

        await roll(cluster, use, root)
        async with connected(old.port) as etcd:
            assert (await etcd.get(b"app/etcd/1", token=await log_in(old, "app"))).count == 1


@each_live_release
async def test_snapshots_cross_versions(tmp_path: Path, release: Release) -> None:
    long_key, value = b"k" * 8192, bytes(1 << 20)
    async with released_cluster(release, tmp_path) as cluster:
        first, second, third = cluster.nodes

        async def catch_up_by_snapshot(node: NodeProcess, command: tuple[str, ...]) -> None:
            node.kill()
            others = [each.url for each in cluster.nodes if each is not node]
            async with Client(others, timeout_seconds=60) as client:
                await client.put(b"deleted", b"1")
                await client.delete(b"deleted")
                missed = await metric(await cluster.wait_leader(), "raftkv_last_log_index")
                for _ in range(_BEYOND_THE_LOG):
                    await client.put(b"large", value)
            leader = await cluster.wait_leader()
            # This deletes the log on the leader's disk.
            async with aiohttp.request("POST", f"{leader.url}/v1/maintenance/snapshot") as response:
                assert response.ok, await response.text()

            async def is_trimmed() -> bool:
                return await metric(leader, "raftkv_first_log_index") > missed

            await until(is_trimmed, 30, what="the leader's memory lacks what the node has missed")
            node.command = command
            node.start()
            await cluster.wait_ready()
            await assert_same_state(cluster)
            assert list((tmp_path / node.name).rglob("snapshots/*"))

        await catch_up_by_snapshot(first, COMMAND)
        await upgrade(cluster, second)
        await catch_up_by_snapshot(third, third.command)
        await upgrade(cluster, third)
        async with Client(cluster.urls, timeout_seconds=60) as client:
            await client.put(long_key, b"v")
            assert (await client.get(long_key)).value == b"v"
            assert (await client.get(b"large")).version == 2 * _BEYOND_THE_LOG
        await assert_same_state(cluster)
