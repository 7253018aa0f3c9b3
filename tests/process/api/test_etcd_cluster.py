"""The parts of etcd's API that depend on several real members."""

import asyncio
import json
from pathlib import Path

import aiohttp
import pytest

from tests.support.cluster import Cluster, NodeProcess
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.long]


async def post(node: NodeProcess, path: str, **fields: object) -> dict:
    async with aiohttp.request("POST", f"{node.url}/v3/{path}", json=fields) as response:
        return await response.json()


async def test_alarm_blocks_writes_on_every_member(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        first, second, third = cluster.nodes
        assert (await post(first, "lease/grant", ID=-5, TTL=60))["ID"] == "-5"
        assert "header" in await post(second, "kv/put", key="YQ==", lease=-5)
        alarm = {"memberID": "7", "alarm": "NOSPACE"}
        await post(first, "maintenance/alarm", action="ACTIVATE", **alarm)
        for node in cluster.nodes:
            assert (await post(node, "maintenance/alarm"))["alarms"] == [alarm]
            assert "space exceeded" in (await post(node, "kv/put", key="Yg=="))["message"]
        assert (await post(second, "kv/deleterange", key="YQ=="))["deleted"] == "1"
        await post(third, "maintenance/alarm", action="DEACTIVATE", **alarm)
        assert "header" in await post(first, "kv/put", key="Yg==")


async def test_member_moves_to_another_peer_address(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.wait_leader()
        old, other = (node for node in cluster.nodes if node is not leader)
        await post(old, "kv/put", key="YQ==")  # enables the API, which needs all members
        member = (await post(old, "maintenance/status"))["header"]["member_id"]
        moved = cluster.new_node(old.name, (old.port, free_port()), ())
        urls = [f"http://127.0.0.1:{moved.peer_port}"]
        updated = await post(other, "cluster/member/update", ID=member, peerURLs=urls)
        assert urls in [each["peerURLs"] for each in updated.get("members", ())], updated
        old.kill()
        cluster.nodes[cluster.nodes.index(old)] = moved
        moved.start()
        await cluster.wait_ready([moved])
        other.kill()  # from here on, a majority needs the moved member

        async def write() -> object:
            return (await post(moved, "kv/put", key="YQ==")).get("header")

        await until(write, 30, what="the moved member writes")


async def test_leader_hands_over_before_it_is_removed(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.wait_leader()
        other = next(node for node in cluster.nodes if node is not leader)
        member = (await post(leader, "maintenance/status"))["header"]["member_id"]
        remaining = (await post(other, "cluster/member/remove", ID=member))["members"]
        assert {each["name"] for each in remaining} == {"n1", "n2", "n3"} - {leader.name}


async def test_one_stream_renews_twenty_thousand_times(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.wait_leader()
        follower = next(node for node in cluster.nodes if node is not leader)
        granted = range(1, 20_001, 200)
        await asyncio.gather(*(post(follower, "lease/grant", ID=n, TTL=600) for n in granted))
        body = "".join(f'{{"ID":{number}}}' for number in range(1, 20_001))
        url = f"{follower.url}/v3/lease/keepalive"
        async with aiohttp.request("POST", url, data=body) as response:
            results = [json.loads(line)["result"] for line in (await response.read()).splitlines()]
        assert [int(result["ID"]) for result in results] == list(range(1, 20_001))
        assert [int(result["ID"]) for result in results if "TTL" in result] == list(granted)


async def snapshot_revision(node: NodeProcess) -> int:
    async with aiohttp.request("POST", f"{node.url}/v3/maintenance/snapshot") as response:
        last = json.loads((await response.read()).splitlines()[-1])
    return int(last["result"]["header"]["revision"])


async def test_a_followers_snapshot_has_every_acknowledged_write(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.wait_leader()
        follower = next(node for node in cluster.nodes if node is not leader)
        for writer in (follower, leader) * 15:
            revision = int((await post(writer, "kv/put", key="YQ=="))["header"]["revision"])
            assert await snapshot_revision(follower) == revision
        for node in cluster.nodes:
            if node is not follower:
                node.kill()
        assert await snapshot_revision(follower) == revision
