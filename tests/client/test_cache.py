"""The prefix cache."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from raftkv.client import Cache, Client, ClientError, StaleCacheError, op
from tests.client.contract_server import ContractServer, Fault, contract_server
from tests.server.waiting import until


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


async def test_cache_refuses_use_while_it_is_not_open(client: Client) -> None:
    cache = client.cache("a/")
    for _ in range(2):
        assert cache.state == "closed"
        for read in (lambda: cache.get("a/x"), cache.items):
            with pytest.raises(RuntimeError, match="not open"):
                read()
        with pytest.raises(RuntimeError, match="not open"):
            await cache.wait_for(0)
        async with cache:
            assert (cache.state, cache.get("a/x")) == ("live", None)


async def test_wait_for_a_write_outside_the_prefix_returns(client: Client) -> None:
    async with client.cache("a/") as cache, asyncio.timeout(20):
        written = await client.put("b", "")
        await cache.wait_for(written.revision)
        assert cache.revision == written.revision
        await cache.wait_for((await client.put("a/x", "1")).revision)
        assert contents(cache) == {b"a/x": b"1"}


@pytest.mark.parametrize(
    "fault",
    [Fault(before=True), Fault(status=401, code="unauthorized", retryable=False)],
    ids=["outage", "revoked"],
)
async def test_disconnected_cache_reports_it_and_recovers(
    server: ContractServer, fault: Fault, caplog: pytest.LogCaptureFixture, monkeypatch
) -> None:
    monkeypatch.setattr("raftkv.client.cache._RETRY_SECONDS", 0.01)
    monkeypatch.setattr("raftkv.client.cache._CATCH_UP_SECONDS", 0.01)
    async with Client(server.url, prefer_leader=False, timeout_seconds=0.2) as client:
        await client.put("a", "1")
        async with client.cache("") as cache, client.cache("", max_stale_seconds=0) as strict:
            await until("both watches", lambda: len(server.watch_ids) == 2)
            assert strict.get("a").text == "1"
            server.faults = lambda _: fault
            for request in server.requests:
                if request.path == "/v1/watch":
                    request.transport.abort()
            await until("both are stale", lambda: cache.state == strict.state == "stale")
            assert cache.error.status == fault.status
            assert 0 < cache.age_seconds < 60
            assert cache.get("a").text == "1"
            with pytest.raises(StaleCacheError):
                strict.get("a")
            with pytest.raises(ClientError):
                await cache.wait_for(server.revision + 1)
            assert [record.levelname for record in caplog.records] == ["WARNING"] * 2

            server._apply([(b"a", b"2")])
            server.faults = lambda _: None
            await until("recovery", lambda: strict.state == "live" and strict.get("a").text == "2")
            assert strict.error is None


async def test_cache_of_a_closed_client_raises(server: ContractServer) -> None:
    async with Client(server.url) as client:
        cache = await client.cache("").__aenter__()
    await until("the cache notices", lambda: cache.state == "closed")
    with pytest.raises(RuntimeError, match="not open"):
        cache.get("a")
