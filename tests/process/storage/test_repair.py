"""A node with a damaged store serves nothing from it, and rebuilds it without a supervisor."""

import signal
from pathlib import Path

import aiohttp
import pytest

from raftkv.client import Client
from tests.support.cluster import Cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.process]


@pytest.mark.parametrize("finder", ["scrub", "/v1/kv/account", "/v1/backup"])
async def test_damaged_value_is_repaired(tmp_path: Path, finder: str) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        async with Client(cluster.urls) as client:
            await client.put(b"account", b"balance=1000")
        node.send_signal(signal.SIGINT)
        assert await node.wait_exit(60) == 0
        store = tmp_path / node.name / "store" / "env" / "data.mdb"
        content = store.read_bytes()
        assert b"balance=1000" in content
        store.write_bytes(content.replace(b"balance=1000", b"balance=9000"))
        node.is_forked = False  # it restarts with its own command line
        node.start()

        async def repaired() -> bool:
            if finder != "scrub":
                try:
                    async with aiohttp.request("GET", node.url + finder) as response:
                        assert b"balance=9000" not in await response.read()
                except aiohttp.ClientError:
                    pass
            return "was rebuilt" in node.log_tail()

        await until(repaired, 60, what="the store is rebuilt")
        await cluster.wait_ready()
        async with Client(cluster.urls) as client:
            assert (await client.get(b"account")).value == b"balance=1000"
