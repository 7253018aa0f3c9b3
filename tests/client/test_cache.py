"""The prefix cache."""

import asyncio

import pytest

from raftkv.client import Cache, Client, ClientError, StaleCacheError, op
from tests.client.support import write_token_file
from tests.support.embedded import embedded_node
from tests.support.http_relay import Fault
from tests.support.waiting import until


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


async def test_cache_reloads_after_compaction(node, client):
    async with client.cache(b"") as cache:
        node.put("a", b"1")
        await until(lambda: cache.get("a"), 60, what="the cache follows")
        # Compact the changes that happen while the cache is disconnected.
        node.relay.faults = lambda _: Fault(before=True)
        node.relay.disconnect()
        node.put("a", b"2")
        revision = node.put("b", b"3")
        node.json("POST", "/v1/maintenance/compact", {"revision": revision})
        node.relay.requests.clear()
        node.relay.faults = lambda _: None
        await until(lambda: cache.revision >= revision, 60, what="the cache catches up")
        assert contents(cache) == {b"a": b"2", b"b": b"3"}
        assert "/v1/kv" in [request.path for request in node.relay.requests]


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
    async with client.cache("a/") as cache, asyncio.timeout(60):
        written = await client.put("b", "")
        await cache.wait_for(written.revision)
        assert cache.revision == written.revision
        await cache.wait_for((await client.put("a/x", "1")).revision)
        assert contents(cache) == {b"a/x": b"1"}


def restart_with_token(node, token_file, token):
    node.stop()
    write_token_file(token_file, **{token: "admin"})
    node.start()
    node.wait_ready()


@pytest.mark.long
@pytest.mark.parametrize("status", [0, 401], ids=["outage", "revoked"])
async def test_disconnected_cache_reports_it_and_recovers(status, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("raftkv.client.cache._RETRY_SECONDS", 0.01)
    monkeypatch.setattr("raftkv.client.cache._CATCH_UP_SECONDS", 0.01)
    token_file = write_token_file(tmp_path / "tokens", ours="admin")
    with embedded_node(auth_token_file=token_file) as node:
        node.headers = {"Authorization": "Bearer ours"}
        async with (
            # Without the relay, a stopped node refuses connections, and calls fail at once.
            Client(node.direct_url, token="ours", timeout_seconds=60, fail_fast=True) as client,
            client.cache("") as cache,
            client.cache("", max_stale_seconds=0) as strict,
        ):
            revision = node.put("a", b"1")
            await until(
                lambda: cache.revision == strict.revision == revision, 60, what="both follow"
            )
            assert strict.get("a").text == "1"
            if status == 401:
                restart_with_token(node, token_file, "another")
            else:
                node.stop()
            await until(lambda: cache.state == strict.state == "stale", 60, what="both are stale")
            await until(lambda: cache.error.status == status, 60, what="the reason")
            assert 0 < cache.age_seconds < 600
            assert cache.get("a").text == "1"
            with pytest.raises(StaleCacheError):
                strict.get("a")
            with pytest.raises(ClientError):
                await cache.wait_for(revision + 1)
            logged = [each.levelname for each in caplog.records if each.name == "raftkv.client"]
            assert logged == ["WARNING"] * 2

            restart_with_token(node, token_file, "ours")
            node.put("a", b"2")
            await until(
                lambda: strict.state == "live" and strict.get("a").text == "2", 60, what="recovery"
            )
            assert strict.error is None


async def test_cache_of_a_closed_client_raises(node):
    async with Client(node.url, timeout_seconds=60) as client:
        cache = await client.cache("").__aenter__()
    await until(lambda: cache.state == "closed", 60, what="the cache notices")
    with pytest.raises(RuntimeError, match="not open"):
        cache.get("a")
