"""The first client of etcd's API reads a compacted store, and watches from that revision."""

import asyncio
from contextlib import asynccontextmanager

from raftkv.server.etcd.rpc_pb2 import Event
from tests.server.etcd.client import connected
from tests.server.etcd.support import Watching
from tests.support.embedded import embedded_node
from tests.support.waiting import until


@asynccontextmanager
async def watch_after_the_sweep(node):
    view = node._process._driver.view
    await until(lambda: view.compacted_revision == view.revision and view.is_swept)
    async with connected(node.port) as client:
        revision = (await client.get(b"k")).header.revision
        watching = Watching(client)
        await watching.create(key=b"k", start_revision=revision)
        yield watching


async def test_watch_from_the_first_revision_of_a_restored_cluster(tmp_path):
    with embedded_node() as node:
        node.put("k", b"old")
        (tmp_path / "backup").write_bytes(node.call("GET", "/v1/backup")[1])
        await asyncio.to_thread(node.restart_empty, restoring=tmp_path / "backup")
        async with watch_after_the_sweep(node) as watching:
            revision = node.put("k", b"new")
            assert await watching.events(1) == [(0, Event.PUT, b"k", revision)]


async def test_watch_from_the_current_revision_of_a_quiet_store():
    with embedded_node(history_retention=1.0) as node:
        node.put("k", b"v")
        revision = node.json("DELETE", "/v1/kv/k")["revision"]
        async with watch_after_the_sweep(node) as watching:
            assert await watching.events(1) == [(0, Event.DELETE, b"k", revision)]
