"""etcd's procedure for a full store, with aetcd against a real node."""

from pathlib import Path

import aetcd
import pytest

from tests.process.cluster import Cluster

pytestmark = [pytest.mark.process, pytest.mark.long]


async def test_history_fills_the_quota_until_a_client_compacts_it(tmp_path: Path) -> None:
    flags = ("--quota-bytes", "52KiB", "--history-retention", "forever")
    async with (
        Cluster(tmp_path, 1, flags) as cluster,
        aetcd.Client("127.0.0.1", cluster.nodes[0].port, timeout=30) as client,
    ):
        revisions = []

        async def fill() -> None:
            for _ in range(14):
                response = await client.put(b"a", bytes(4096))
                revisions.append(response.header.revision)

        with pytest.raises(aetcd.ClientError, match="database space exceeded"):
            await fill()
        assert len(revisions) >= 10
        assert len([alarm async for alarm in client.list_alarms()]) == 1
        await client.compact(revisions[-1], physical=True)
        await client.put(b"a", bytes(4096))
        assert [alarm async for alarm in client.list_alarms()] == []
