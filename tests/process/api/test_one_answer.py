"""What a real follower says about the writes that it has acknowledged, on each of its ports."""

from base64 import b64encode

import aiohttp
import pytest

from tests.support.cluster import Cluster
from tests.support.ports import free_port

pytestmark = [pytest.mark.process, pytest.mark.long]

KEY = b64encode(b"key").decode()


async def test_reads_watches_and_the_admin_port_see_what_a_follower_has_acknowledged(tmp_path):
    cluster, admin_urls = Cluster(tmp_path, 3), {}
    for node in cluster.nodes:
        address = f"127.0.0.1:{free_port()}"
        node.arguments = [*node.arguments, "--admin-addr", address]
        admin_urls[node.name] = f"http://{address}"
    async with cluster, aiohttp.ClientSession() as session:
        leader = await cluster.wait_leader()
        follower = next(node for node in cluster.nodes if node is not leader)
        admin_url = admin_urls[follower.name]

        async def call(path, url=follower.url, **fields):
            async with session.post(f"{url}/v3/{path}", json=fields) as response:
                assert response.ok, await response.text()
                return await response.json()

        async def put():
            return int((await call("kv/put", key=KEY))["header"]["revision"])

        for _ in range(20):
            revision = await put()
            found = await call("kv/range", key=KEY, serializable=True, revision=revision)
            assert int(found["kvs"][0]["mod_revision"]) == revision
            revision = await put()
            assert (
                int((await call("maintenance/status", admin_url))["header"]["revision"]) == revision
            )
            await call("kv/compaction", admin_url, revision=revision)
            create = {"create_request": {"key": KEY, "start_revision": revision - 1}}
            async with session.post(f"{follower.url}/v3/watch", json=create) as response:
                assert b'"created":true' in await response.content.readline()
                assert b'"compact_revision"' in await response.content.readline()
