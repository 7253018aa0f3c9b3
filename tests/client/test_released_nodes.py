"""The client has no fallbacks, so the nodes of each live release must send what it expects."""

import pytest

from raftkv.client import Client
from tests.process.upgrades.released import released_cluster
from tests.releases import each_live_release

pytestmark = [pytest.mark.long, pytest.mark.process]


@each_live_release
async def test_pages_streams_and_status(tmp_path, release):
    async with released_cluster(release, tmp_path, 1) as cluster, Client(cluster.urls) as client:
        for key in ("a", "b/1"):
            await client.put(key, "v")
        page = await client.list(delimiter="/")
        assert ([item.key for item in page.items], page.prefixes) == ([b"a"], (b"b/",))
        assert [item.key async for item in client.stream()] == [b"a", b"b/1"]
        assert "problems" in await client.status()
        assert "state" in await client.resume_upgrade()
