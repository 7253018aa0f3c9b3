"""A member publishes its client URL at each start."""

import pytest

from raftkv.client import Client
from tests.support.cluster import Cluster
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.process]


async def test_a_follower_that_has_moved_is_listed_at_its_new_url(tmp_path):
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.wait_leader()
        moved = next(node for node in cluster.nodes if node is not leader)
        moved.kill()
        moved.port = free_port()
        moved.arguments = [*moved.arguments, "--addr", f"127.0.0.1:{moved.port}"]
        moved.start()
        async with Client([leader.url], timeout_seconds=30) as client:

            async def is_listed():
                return [each.client_url for each in await client.members()].count(moved.url)

            await until(is_listed, 60, what="the new URL is listed")
            assert {each.client_url for each in await client.members()} == set(cluster.urls)
