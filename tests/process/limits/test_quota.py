"""The quota limits live data: history is compacted before a write is rejected."""

import asyncio
from collections import Counter
from pathlib import Path

import aiohttp
import pytest

from tests.support.cluster import Cluster

pytestmark = pytest.mark.process

QUOTA_BYTES = 20_000_000
VALUE = bytes(1_000_000)


@pytest.mark.long
async def test_overwrites_fit_the_quota_but_excess_live_data_is_rejected(
    tmp_path: Path,
) -> None:
    flags = ("--quota-bytes", str(QUOTA_BYTES), "--history-keep", "1h")
    async with Cluster(tmp_path, 1, flags) as cluster, aiohttp.ClientSession() as session:
        (node,) = cluster.nodes

        async def put(key: str) -> int:
            async with session.put(f"{node.url}/v1/kv/{key}", data=VALUE) as response:
                body = await response.json()
                assert response.status < 300 or (body["code"], body["retryable"]) == (
                    "quota",
                    False,
                )
                return response.status

        for _ in range(15):
            assert set(await asyncio.gather(*(put("one") for _ in range(4)))) <= {200, 201}
        # With distinct keys there is no history to compact, so the rejection is immediate.
        responses = [await put(f"other/{number}") for number in range(25)]
        assert responses[:15] == [201] * 15
        assert responses[-1] == 507
        async with session.delete(f"{node.url}/v1/kv/other/0") as response:
            assert response.status == 200
        assert await put("instead") == 201


@pytest.mark.long
async def test_renewals_pass_the_writes_that_wait_for_space_on_every_member(tmp_path):
    """Each member has more waiting writes than fit a batch, or its connection to the leader."""
    flags = ("--quota-bytes", "4MB", "--election-ms", "1500")
    async with Cluster(tmp_path, 3, flags) as cluster, aiohttp.ClientSession() as session:
        statuses = Counter()

        async def overwrite(node):
            while True:
                async with session.put(f"{node.url}/v1/kv/one", data=VALUE) as response:
                    statuses[response.status] += 1

        async def renew(node, lease):
            while statuses[507] < 20:
                async with session.post(f"{node.url}/v1/leases/{lease}/keepalive") as response:
                    assert response.status == 200, await response.text()
                await asyncio.sleep(0.3)

        async with session.post(f"{cluster.nodes[0].url}/v1/leases", json={"ttl": "3s"}) as granted:
            lease = (await granted.json())["id"]
        writers = [asyncio.create_task(overwrite(node)) for node in cluster.nodes * 12]
        try:
            await asyncio.gather(*(renew(node, lease) for node in cluster.nodes))
        finally:
            for writer in writers:
                writer.cancel()
            await asyncio.wait(writers)
        assert statuses[200] > 3, "compaction keeps freeing space"
        assert set(statuses) <= {200, 201, 504, 507}, statuses  # 504: in flight at the deadline
