"""Both protocols under admission, on real sockets."""

import asyncio
import gc
import json
import weakref
from base64 import b64encode
from contextlib import AsyncExitStack, contextmanager

import aiohttp
import pytest

from raftkv.kv.commands import Put, encode_command
from raftkv.server.api import admission
from raftkv.server.api.admission import Client, Share
from raftkv.server.api.settings import ApiSettings
from raftkv.server.etcd import gateway
from raftkv.server.etcd import rpc_pb2 as rpc
from tests.server.etcd.client import RpcError, connected, etcd
from tests.server.etcd.test_gateway import post
from tests.server.http.conftest import pytest_asyncio_loop_factories  # noqa: F401
from tests.server.http.fake_driver import FakeDriver
from tests.server.http.harness import until

MIB = 1 << 20
KEYS, VALUE, LARGE = 1200, bytes(2000), bytes(MIB)
LIST = rpc.RangeRequest(key=b"k", range_end=b"l")


def filled():
    driver = FakeDriver()
    driver.apply(*(encode_command(Put(b"k%04d" % number, VALUE)) for number in range(KEYS)))
    driver.apply(encode_command(Put(b"large", LARGE)))
    return driver


def lanes(client):
    return client.served.server.api.service.admission


@contextmanager
def occupied(lane):
    """Take all turns of a lane."""
    share = Share(lane, Client("elsewhere", None), None)
    assert share.try_turn(1 << 30)
    try:
        yield share
    finally:
        share.close()


async def is_idle(lane):
    await until(lambda: not (lane.held_bytes or lane.waiting_count or lane._open or lane.sending))


async def lines(client, query=""):
    url = f"http://127.0.0.1:{client.served.port}/v1/kv?prefix=k{query}"
    async with aiohttp.request("GET", url, headers={"Accept": "application/x-ndjson"}) as response:
        return (await response.read()).count(b"\n")


async def count_by_gateway(client):
    url = f"http://127.0.0.1:{client.served.port}/v3/kv/range"
    async with aiohttp.request("POST", url, json={"key": "aw==", "range_end": "bA=="}) as response:
        return len((await response.json())["kvs"])


async def test_lists_take_turns_while_small_reads_and_writes_go_on():
    async with etcd(filled()) as client:
        served, reads = client.served, lanes(client).reads
        await client.get(b"k0000")
        with occupied(reads):
            lists = [
                asyncio.create_task(client.call("KV/Range", LIST)),
                asyncio.create_task(served.ask("GET", "/v1/kv?prefix=k&limit=10000")),
                asyncio.create_task(lines(client)),
                asyncio.create_task(count_by_gateway(client)),
            ]
            await until(lambda: reads.waiting_count == 4)
            assert reads.held_bytes < 100_000, "no page is held"
            metrics = (await served.ask("GET", "/metrics")).body
            assert b'raftkv_admission_waiting{lane="reads"} 4' in metrics
            few = await client.call("KV/Range", rpc.RangeRequest(key=b"k000", range_end=b"k001"))
            assert len(few.kvs) == 10
            assert len((await served.ask("GET", "/v1/kv?prefix=k&limit=5")).json()["items"]) == 5
            assert (await client.get(b"large")).kvs[0].value == LARGE
            await client.put(b"k0000", b"while they wait")
        by_grpc, page, line_count, by_gateway = await asyncio.gather(*lists)
        assert (len(by_grpc.kvs), len(page.json()["items"]), line_count, by_gateway) == (KEYS,) * 4
        assert page.headers["X-RaftKV-Consistency"] == "linearizable"
        await is_idle(reads)


async def test_a_storm_of_lists_is_served_two_at_a_time():
    async with etcd(filled()) as client, AsyncExitStack() as stack:
        reads, running, read = lanes(client).reads, set(), client.driver.read

        async def count_and_read(request):
            if getattr(request.query, "is_continued", False):
                running.add(len(reads._running))
                await asyncio.sleep(0)  # a real node responds in its next turn
            return await read(request)

        client.driver.read = count_and_read
        others = [await stack.enter_async_context(connected(client.served.port)) for _ in range(8)]
        responses = await asyncio.gather(*(each.call("KV/Range", LIST) for each in others))
        assert {len(each.kvs) for each in responses} == {KEYS}
        assert (max(running), reads.refused_count) == (2, 0)
        assert min(running) > 0, "no page was read without a turn"


async def test_a_request_that_cannot_start_in_time_is_refused_before_its_deadline():
    async with etcd(filled()) as client:
        served, both = client.served, lanes(client)
        body = json.dumps({"key": "aw==", "value": b64encode(bytes(100_000)).decode()}).encode()
        await client.get(b"k0000")
        client.driver.commands.clear()
        with occupied(both.reads), occupied(both.writes):
            for method, target, sent in (
                ("GET", "/v1/kv?prefix=k&timeout=400ms", None),
                ("PUT", "/v1/kv/k?timeout=400ms", bytes(100_000)),
                ("POST", "/v1/txn?timeout=400ms", bytes(100_000)),
            ):
                answer = await served.ask(method, target, body=sent)
                assert (answer.code(), answer.json()["outcome"]) == ("overloaded", "not_committed")
                assert "might not have finished in time" in answer.json()["detail"]
            answer = await served.ask(
                "POST", "/v3/kv/put", body=body, headers={"Grpc-Timeout": "2S"}
            )
            assert (answer.status, answer.json()["code"]) == (429, 8)
            for method, request in (
                ("Range", LIST),
                ("Put", rpc.PutRequest(key=b"k", value=LARGE)),
            ):
                with pytest.raises(RpcError, match="too many requests"):
                    await client.call(f"KV/{method}", request, **{"grpc-timeout": "2S"})
        assert not client.driver.commands
        await is_idle(both.reads)
        await is_idle(both.writes)


async def test_large_writes_wait_at_their_clients_while_small_ones_go_on():
    async with etcd() as client, AsyncExitStack() as stack:
        served, writes = client.served, lanes(client).writes
        await client.put(b"first")
        with occupied(writes):
            txn = {"success": [{"op": "put", "key": "c", "value": "v" * MIB}]}
            puts = [
                asyncio.create_task(served.ask("PUT", "/v1/kv/a?timeout=60s", body=LARGE)),
                asyncio.create_task(served.ask("PUT", "/v1/kv/b?timeout=60s", body=bytes(70_000))),
                asyncio.create_task(
                    served.ask("POST", "/v1/txn?timeout=60s", body=json.dumps(txn).encode())
                ),
            ]
            await until(lambda: writes.waiting_count == 3)
            other = await stack.enter_async_context(connected(served.port))
            puts += [asyncio.create_task(other.put(b"d%d" % n, LARGE)) for n in range(10)]
            await until(lambda: writes.waiting_count == 13)
            await other.put(b"small")
            assert (await served.ask("PUT", "/v1/kv/small", body=b"v")).status == 200
            assert writes.held_bytes < 2.5 * MIB
            assert sorted(client.driver.items) == [b"first", b"small"]
        await asyncio.gather(*puts)
        sizes = sorted(len(item.value) for item in client.driver.items.values())
        assert sizes == [0, 1, 70_000, *[MIB] * 12]
        await is_idle(writes)


async def test_a_client_that_leaves_frees_its_place():
    async with etcd(filled()) as client:
        both = lanes(client)
        await client.get(b"k0000")
        with occupied(both.reads), occupied(both.writes):
            async with connected(client.served.port) as other, client.served.connect() as raw:
                calls = [other.call("KV/Range", LIST), other.put(b"k", LARGE)]
                calling = asyncio.gather(*calls, return_exceptions=True)
                raw.send(
                    b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 70000\r\n\r\n"
                )
                raw.send(bytes(70_000))
                await until(lambda: (both.reads.waiting_count, both.writes.waiting_count) == (1, 2))
            await calling
            await until(lambda: not (both.reads.waiting_count or both.writes.waiting_count))
        assert b"k" not in client.driver.items


async def test_stalled_uploads_do_not_stop_the_others():
    async with etcd() as client, AsyncExitStack() as stack:
        for _ in range(12):
            raw = await stack.enter_async_context(client.served.connect())
            raw.send(
                b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % MIB
            )
            raw.send(bytes(40_000))
        await until(lambda: lanes(client).writes.waiting_count)
        await client.put(b"other", LARGE)
        assert list(client.driver.items) == [b"other"]


async def test_a_slow_reader_gives_its_share_back_and_still_gets_its_response(monkeypatch):
    monkeypatch.setattr(admission, "_SENDING_SECONDS", 0.0)
    settings = ApiSettings("n1", admission_bytes=12 * MIB)
    async with etcd(filled(), settings=settings) as client, connected(client.served.port) as slow:
        reads = lanes(client).reads
        await client.get(b"k0000")
        slow.transport.pause_reading()
        listing = asyncio.create_task(slow.call("KV/Range", LIST))
        await until(lambda: reads.sending)
        assert reads.held_bytes > 2 * MIB
        assert not reads._running
        expected = await client.call("KV/Range", LIST)
        await until(lambda: reads.held_bytes < MIB)
        await client.put(b"k1199", b"too late")
        slow.transport.resume_reading()
        assert await listing == expected
        await is_idle(reads)


async def test_without_memory_a_page_ends_early_and_a_large_value_waits():
    async with etcd(filled()) as client:
        reads = lanes(client).reads
        await client.get(b"k0000")
        reads.held_bytes += reads.memory_bytes
        page = (await client.served.ask("GET", "/v1/kv?prefix=k")).json()
        assert 0 < len(page["items"]) < 500
        assert page["next_cursor"]
        assert len((await client.call("KV/Range", LIST)).kvs) == KEYS
        with occupied(reads):
            getting = asyncio.create_task(client.get(b"large"))
            await until(lambda: reads.waiting_count)
        assert (await getting).kvs[0].value == LARGE


async def test_a_stream_that_is_not_read_gives_its_turn_back():
    async with etcd(filled()) as client, connected(client.served.port) as slow:
        reads = lanes(client).reads
        await client.get(b"k0000")
        slow.transport.pause_reading()
        for _ in range(2):
            stream = slow.open("/etcdserverpb.KV/RangeStream", rpc.RangeStreamResponse)
            stream.send(LIST)
            stream.end()
        await until(lambda: len(reads._running) == 2)
        assert len((await client.call("KV/Range", LIST)).kvs) == KEYS


async def test_a_request_to_the_gateway_is_freed_without_the_garbage_collector(monkeypatch):
    calls, create = [], gateway._JsonCall.__init__

    class Tracked(gateway._JsonCall):
        def __init__(self, *arguments):
            create(self, *arguments)
            calls.append(weakref.ref(self))

    monkeypatch.setattr(gateway, "_JsonCall", Tracked)
    async with etcd() as client:
        await client.put(b"first")
        gc.disable()
        try:
            assert (await post(client.served, "kv/put", {"key": "aw=="})).status == 200
            await until(lambda: calls[0]() is None)
        finally:
            gc.enable()
