"""The prefix cache."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from raftkv.client import Cache, Client, op
from tests.client.contract_server import ContractServer, Fault, contract_server


@pytest.fixture
async def server() -> AsyncIterator[ContractServer]:
    async with contract_server() as served:
        yield served


@pytest.fixture
async def client(server: ContractServer) -> AsyncIterator[Client]:
    async with Client([server.url], prefer_leader=False, timeout_seconds=1) as opened:
        yield opened


def contents(cache: Cache) -> dict[bytes, bytes]:
    return {item.key: item.value for item in cache.items()}


async def test_cache_follows_changes_under_its_prefix(client: Client) -> None:
    async with client.batch() as batch:
        for number in range(1500):  # more than a page
            await batch.put(f"a/{number:04}", "")
    async with client.cache("a/") as cache:
        assert len(cache.items()) == 1500
        await client.put("b", "")
        done = await client.txn().then(op.put("a/x", "1"), op.put("a/y", "2")).commit()
        await cache.wait_for(done.revision)
        assert contents(cache)[b"a/x"] == b"1"
        await cache.wait_for((await client.delete("a/x")).revision)
        assert cache.get("a/x") is None
        assert cache.get("a/y").value == b"2"
        assert cache.get("b") is None


async def test_cache_reloads_after_compaction(server: ContractServer, client: Client) -> None:
    await client.put("a", "1")
    async with client.cache(b"") as cache:
        # Compact the changes that happen while the cache is disconnected.
        server.faults = lambda _: Fault(before=True)
        server.cut_after = lambda _: 0
        await asyncio.sleep(0)
        server.items[b"a"].value = b"2"
        server._apply([(b"b", b"3")])
        server.oldest_revision = server.revision
        server.history.clear()
        server.faults = lambda _: None
        server.cut_after = lambda _: None
        await asyncio.wait_for(cache.wait_for(server.revision), 20)
        assert contents(cache) == {b"a": b"2", b"b": b"3"}
