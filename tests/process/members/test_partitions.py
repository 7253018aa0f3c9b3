"""A leader that is cut off from its peers is replaced, serves nothing stale, and catches up."""

import pytest

from raftkv.client import Client, ClientError
from tests.support.proxied_cluster import ProxiedCluster

pytestmark = [pytest.mark.process, pytest.mark.long]


def client_of(node, timeout_seconds=60):
    return Client(node.url, prefer_leader=False, timeout_seconds=timeout_seconds)


async def test_an_isolated_leader_is_replaced_and_catches_up(tmp_path):
    async with ProxiedCluster(tmp_path) as cluster:
        old = await cluster.wait_leader(60)
        async with client_of(old) as client:
            await client.put("k", "before")

        cluster.isolate(old)
        async with client_of(await cluster.wait_leader(60, other_than=old)) as client:
            written = await client.put("k", "after")
        async with client_of(old, timeout_seconds=1) as client:
            with pytest.raises(ClientError):
                await client.get("k")
        assert cluster.links.effects()["cut"] > 0

        cluster.links.heal()
        for node in cluster.nodes:
            async with client_of(node) as client:
                item = await client.get("k", consistency="local", min_revision=written.revision)
            assert item.text == "after"
