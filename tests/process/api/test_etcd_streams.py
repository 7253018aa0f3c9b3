"""etcd watches on real nodes, under compaction and when a member is removed."""

import asyncio
import base64
import json
from contextlib import AsyncExitStack

import aiohttp
import pytest

from tests.support.cluster import Cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.long]

STEADY = ("--election-ms", "1500")
KEY = base64.b64encode(b"key").decode()


async def call(session, node, path, **body):
    async with session.post(f"{node.url}/v3/{path}", json=body) as response:
        return await response.json()


async def test_compactions_to_the_current_revision_cancel_no_watch(tmp_path):
    writes = 60

    async def follow(response):
        versions = []
        while len(versions) < writes:
            result = json.loads(await response.content.readline())["result"]
            assert not result.get("canceled"), result
            versions += [int(event["kv"]["version"]) for event in result.get("events", ())]
        return versions

    async def write(node):
        for _ in range(writes // 3):
            revision = (await call(session, node, "kv/put", key=KEY))["header"]["revision"]
            await call(session, node, "kv/compaction", revision=revision)

    async with (
        Cluster(tmp_path, extra=STEADY) as cluster,
        aiohttp.ClientSession() as session,
        AsyncExitStack() as stack,
    ):
        request = {"create_request": {"key": KEY}}
        streams = [
            await stack.enter_async_context(session.post(f"{url}/v3/watch", json=request))
            for url in cluster.urls
        ]
        for stream in streams:
            assert json.loads(await stream.content.readline())["result"]["created"]
        results = await asyncio.gather(*map(follow, streams), *map(write, cluster.nodes))
    assert results[:3] == [list(range(1, writes + 1))] * 3


async def test_member_that_was_removed_while_down_turns_clients_away(tmp_path):
    async with Cluster(tmp_path, extra=STEADY) as cluster, aiohttp.ClientSession() as session:
        leader = await cluster.wait_leader()
        gone = next(node for node in cluster.nodes if node is not leader)
        member_id = (await call(session, gone, "maintenance/status"))["header"]["member_id"]
        gone.kill()
        assert "header" in await call(session, leader, "cluster/member/remove", ID=member_id)
        for node in cluster.running:  # a leader would still try to tell the member
            node.kill()
            node.start()
        await cluster.wait_ready(cluster.running)
        gone.start()
        await until(lambda: cluster.status(gone), 60, what="it responds")

        async def is_turned_away():
            result = await call(session, gone, "cluster/member/list")
            return result.get("message") == "etcdserver: server stopped"

        await until(is_turned_away, 60, what="clients are turned away")
