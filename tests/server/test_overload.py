"""Both protocols under admission, on real sockets."""

import asyncio
import gc
import gzip
import http.client
import json
import threading
import weakref
from base64 import b64encode
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager

import aiohttp
import pytest

from raftkv.kv.commands import Put, encode_command
from raftkv.server.admission import rules
from raftkv.server.admission.fair_queue import Client
from raftkv.server.admission.shares import Share
from raftkv.server.api import paging
from raftkv.server.api.settings import ApiSettings
from raftkv.server.etcd import gateway, keys
from raftkv.server.etcd import rpc_pb2 as rpc
from tests.server.etcd.client import RpcError, connected, etcd
from tests.server.etcd.support import post
from tests.server.http.fake_driver import FakeDriver
from tests.support.timing import time_limit
from tests.support.waiting import until

MIB = 1 << 20
KEYS, VALUE, LARGE = 1200, bytes(2000), bytes(MIB)
LIST = rpc.RangeRequest(key=b"k", range_end=b"l")
SORTED = rpc.RangeRequest(key=b"k", range_end=b"l", sort_target=rpc.RangeRequest.CREATE)
SMALL_BUDGET = ApiSettings("n1", admission_bytes=24 * MIB)


def filled(key_bytes=5):
    driver = FakeDriver()
    names = ((b"k%04d" % number).ljust(key_bytes) for number in range(KEYS))
    driver.apply(*(encode_command(Put(name, VALUE)) for name in names))
    driver.apply(encode_command(Put(b"large", LARGE)))
    return driver


def shares_of(client):
    return client.served.server.api.service.shares


def lanes(client):
    return shares_of(client).admission


@contextmanager
def occupied(client, *lanes):
    """Take all permits of these lanes, as a node with a backlog does."""
    shares = shares_of(client)
    shares._has_backlog = lambda: True
    with ExitStack() as stack:
        for lane in lanes:
            for number in range(2 if lane is shares.admission.reads else 1):
                share = Share(shares, lane, Client("elsewhere", number), None)
                stack.enter_context(closing(share))
                if lane is shares.admission.writes:
                    share.receive(6 * MIB)
                assert share.try_permit()
        yield


@contextmanager
def without_memory(client, lane):
    """Take all the memory that this lane can be granted, for a client that makes progress."""
    share = Share(shares_of(client), lane, Client("elsewhere", None), None)
    with closing(share):
        assert share.try_reserve(lanes(client).budget.size_bytes * 3 // 4)
        lanes(client)._progress_at.pop(share, None)
        yield


async def is_idle(lane):
    await until(lambda: not (lane.held_bytes or lane.is_busy))


def lose_patience(lane, seconds):
    for pool in lane.pools:
        pool.stalled_seconds = seconds


def upload(path, size=MIB, method="PUT"):
    return f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {size}\r\n\r\n".encode()


def open_stream(client):
    stream = client.open("/etcdserverpb.KV/RangeStream", rpc.RangeStreamResponse)
    stream.send(LIST)
    stream.end()
    return stream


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
        with occupied(client, reads):
            lists = [
                asyncio.create_task(client.call("KV/Range", LIST)),
                asyncio.create_task(served.ask("GET", "/v1/kv?prefix=k&limit=10000")),
                asyncio.create_task(lines(client)),
                asyncio.create_task(count_by_gateway(client)),
            ]
            await until(lambda: reads.waiting_count == 4)
            assert reads.held_bytes < 2 * MIB + 100_000, "no page is held"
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


async def test_a_list_wastes_no_page_while_an_earlier_one_is_being_counted():
    async with etcd(filled()) as client:
        reads, read, may_count = lanes(client).reads, client.driver.read, asyncio.Event()
        await client.get(b"k0000")
        page_counts, counting = [], []

        async def read_and_note(request):
            if request.query.count_only:
                counting.append(request)
                await may_count.wait()
            result = await read(request)
            page_counts.append(getattr(result, "found", result).count)
            return result

        client.driver.read, lists = read_and_note, []
        with occupied(client, reads):
            for _ in range(3):
                lists.append(asyncio.create_task(client.call("KV/Range", LIST)))
                await until(lambda: len(counting) == len(lists))
            assert page_counts[1:] == [16, 16]
            may_count.set()
        assert {len(each.kvs) for each in await asyncio.gather(*lists)} == {KEYS}
        await is_idle(reads)


async def test_a_storm_of_lists_is_served_two_at_a_time():
    async with etcd(filled()) as client, AsyncExitStack() as stack:
        reads, running, read = lanes(client).reads, set(), client.driver.read

        async def count_and_read(request):
            if getattr(request.query, "is_continued", False):
                running.add(sum(len(permits.running) for permits in reads.permits))
                await asyncio.sleep(0)  # a real node responds in its next turn
            return await read(request)

        client.driver.read = count_and_read
        others = [await stack.enter_async_context(connected(client.served.port)) for _ in range(8)]
        responses = await asyncio.gather(*(each.call("KV/Range", LIST) for each in others))
        assert {len(each.kvs) for each in responses} == {KEYS}
        assert (max(running), reads.refused_count) == (2, 0)
        assert min(running) > 0, "no page was read without a permit"


@pytest.mark.parametrize("read_list", [lambda x: x.call("KV/Range", LIST), lines, count_by_gateway])
async def test_a_list_counts_as_wasted_only_if_its_client_leaves_midway(read_list):
    async with etcd(filled()) as client:
        reads, read, is_midway = lanes(client).reads, client.driver.read, asyncio.Event()
        await read_list(client)
        await is_idle(reads)
        assert reads.permits[0].turns_for_newest == 0

        async def read_only_the_first_page(request):
            if getattr(request.query, "is_continued", False):
                is_midway.set()
                await asyncio.Event().wait()
            return await read(request)

        client.driver.read = read_only_the_first_page
        async with connected(client.served.port) as leaving:
            leaving.served = client.served
            listing = asyncio.create_task(read_list(leaving))
            await is_midway.wait()
            listing.cancel()
        await until(lambda: reads.permits[0].turns_for_newest)


async def test_after_a_later_page_has_failed_the_next_list_goes_first_with_all_pages(monkeypatch):
    monkeypatch.setattr(rules, "_FAVOR_SECONDS", 3600)
    async with etcd(filled()) as client:
        ask, reads, target = client.served.ask, lanes(client).reads, "/v1/kv?prefix=k&limit=501"
        cursor = (await ask("GET", target)).json()["next_cursor"]
        with occupied(client, reads):
            assert (await ask("GET", f"{target}&cursor={cursor}&timeout=100ms")).status == 429
        pages = [(await ask("GET", target)).json()]
        with shares_of(client).for_read(Client("elsewhere", 1), None) as running:
            assert running.try_permit()
            other = asyncio.create_task(ask("GET", target))
            await until(lambda: reads.waiting_count)
            while cursor := pages[-1]["next_cursor"]:
                assert not other.done()
                pages.append((await ask("GET", f"{target}&cursor={cursor}")).json())
            assert [len(page["items"]) for page in pages] == [501, 501, 198]
        assert (await other).json() == pages[0]


@pytest.mark.long
async def test_a_request_that_cannot_start_in_time_is_refused_before_its_deadline():
    async with etcd(filled()) as client:
        served, both = client.served, lanes(client)
        body = json.dumps({"key": "aw==", "value": b64encode(bytes(100_000)).decode()}).encode()
        await client.get(b"k0000")
        client.driver.commands.clear()
        with occupied(client, both.reads, both.writes):
            for method, target, sent in (
                ("GET", "/v1/kv?prefix=k&timeout=400ms", None),
                ("PUT", "/v1/kv/k?timeout=400ms", bytes(100_000)),
                ("POST", "/v1/txn?timeout=400ms", bytes(100_000)),
            ):
                answer = await served.ask(method, target, body=sent)
                assert (answer.code(), answer.json()["outcome"]) == ("overloaded", "not_committed")
                assert "its timeout passed while it waited" in answer.json()["detail"]
            answer = await served.ask(
                "POST", "/v3/kv/put", body=body, headers={"Grpc-Timeout": "1S"}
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


@pytest.mark.parametrize("kind", ["put", "put with options", "txn", "gRPC", "gateway"])
async def test_the_wait_for_a_permit_shortens_the_wait_for_space(kind):
    text, timeout = "v" * 100_000, {"grpc-timeout": "60S"}
    body = json.dumps({"success": [{"op": "put", "key": "k", "value": text}]}).encode()
    async with etcd() as client:
        await client.put(b"first")
        served, writes, ask, asked = client.served, lanes(client).writes, client.driver.ask, []
        client.driver.ask = lambda request: asked.append(request) or ask(request)
        write = {
            "put": lambda: served.ask("PUT", "/v1/kv/k?timeout=60s", body=body),
            "put with options": lambda: served.ask("PUT", "/v1/kv/k?ttl=1h&timeout=60s", body=body),
            "txn": lambda: served.ask("POST", "/v1/txn?timeout=60s", body=body),
            "gRPC": lambda: client.call("KV/Put", rpc.PutRequest(key=b"k", value=body), **timeout),
            "gateway": lambda: post(served, "kv/put", {"key": "aw==", "value": text}, **timeout),
        }[kind]
        with occupied(client, writes):
            writing = asyncio.create_task(write())
            await until(lambda: writes.waiting_count == 1)
            (ticket,) = lanes(client)._waiting_since
            ticket.waited_seconds = 20
        await writing
        (request,) = asked
        assert request.deadline >= 60
        assert 30 < request.client_deadline < 40


async def test_large_writes_wait_at_their_clients_while_small_ones_go_on():
    async with etcd() as client, AsyncExitStack() as stack:
        served, writes = client.served, lanes(client).writes
        await client.put(b"first")
        with occupied(client, writes):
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
            assert writes.held_bytes < (6 + 2.5) * MIB
            assert sorted(client.driver.items) == [b"first", b"small"]
        await asyncio.gather(*puts)
        sizes = sorted(len(item.value) for item in client.driver.items.values())
        assert sizes == [0, 1, 70_000, *[MIB] * 12]
        await is_idle(writes)


async def test_a_client_that_leaves_frees_its_place():
    async with etcd(filled()) as client:
        both = lanes(client)
        await client.get(b"k0000")
        with occupied(client, both.reads, both.writes):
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


async def test_uploads_in_progress_hold_no_permit_and_only_the_memory_that_they_use():
    async with etcd() as client, AsyncExitStack() as stack:
        writes = lanes(client).writes
        raws = [await stack.enter_async_context(client.served.connect()) for _ in range(60)]
        for number, raw in enumerate(raws):
            raw.send(upload(f"/v1/kv/k{number}?timeout=60s") + bytes(100_000))
        await until(lambda: writes.held_bytes > 60 * 100_000)
        await client.put(b"other", LARGE)
        assert (writes.held_bytes < 60 * 110_000, writes.waited_seconds) == (True, 0)
        for raw in raws:
            raw.send(bytes(MIB - 100_000))
        assert {(await raw.answer()).status for raw in raws} == {201}


@pytest.mark.parametrize("path", ["/v1/kv/k", "/v1/txn", "gRPC"])
async def test_stalled_uploads_lose_their_memory_when_others_wait_for_it(path):
    async with etcd(settings=SMALL_BUDGET) as client, AsyncExitStack() as stack:
        writes, stalled = lanes(client).writes, []

        def has_all_data():
            return writes.waiting_count or writes.held_bytes > len(stalled) * (MIB - 100_000)

        while not writes.waiting_count:
            if path == "gRPC":
                other = await stack.enter_async_context(connected(client.served.port))
                stalled.append(other.open("/etcdserverpb.KV/Put", rpc.PutResponse))
                stalled[-1].unsent = b"\0" + MIB.to_bytes(4) + bytes(MIB - 100_000)
                stalled[-1].pump()
            else:
                stalled.append(await stack.enter_async_context(client.served.connect()))
                method = "POST" if path == "/v1/txn" else "PUT"
                stalled[-1].send(upload(path + "?timeout=60s", MIB, method) + bytes(MIB - 100_000))
            await until(has_all_data)
        assert len(stalled) > 16
        lose_patience(writes, 0.3)
        await client.put(b"other", LARGE)
        await until(lambda: writes.refused_count)
        answers = [asyncio.create_task(x.next() if path == "gRPC" else x.answer()) for x in stalled]
        first = (await asyncio.wait(answers, return_when=asyncio.FIRST_COMPLETED))[0].pop()
        for answer in answers:
            answer.cancel()
        if path == "gRPC":
            assert first.exception().code == 8
        else:
            assert "its client has stalled" in first.result().json()["detail"]
        await asyncio.gather(*answers, return_exceptions=True)


@pytest.mark.parametrize("path", ["/v1/kv/k", "/v1/txn", "/v3/kv/put"])
async def test_a_refusal_reaches_a_client_that_reads_only_after_its_upload(path):
    def put(port):
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
            connection.putrequest("PUT" if path == "/v1/kv/k" else "POST", path + "?timeout=100ms")
            connection.putheader("Grpc-Timeout", "100m")
            connection.putheader("Content-Length", MIB)
            connection.endheaders(bytes(100_000))
            assert is_refused.wait(time_limit(30))
            connection.send(bytes(MIB - 100_000))
            return connection.getresponse().status

    is_refused = threading.Event()
    async with etcd(settings=ApiSettings("n1", linger_seconds=0.01)) as client:
        writes = lanes(client).writes
        await client.put(b"first")
        with without_memory(client, writes):
            putting = asyncio.create_task(asyncio.to_thread(put, client.served.port))
            await until(lambda: writes.refused_count)
            await asyncio.sleep(0.1)  # a slow link: longer than the node lingers after an error
            is_refused.set()
            assert await putting == 429


async def test_an_import_of_more_than_the_budget_waits_at_its_client():
    async with etcd(settings=SMALL_BUDGET) as client:
        writes, value = lanes(client).writes, bytes(68_000)
        await client.put(b"first")
        with occupied(client, writes):
            puts = [asyncio.create_task(client.put(b"%d" % n, value)) for n in range(500)]
            await until(lambda: writes.waiting_count == 500)
            await client.put(b"small", bytes(20_000))
        await asyncio.gather(*puts)
        assert (len(client.driver.items), writes.refused_count) == (502, 0)
        await until(lambda: client.h2.remote_settings.initial_window_size == 65535)


async def test_a_compressed_write_takes_a_permit_for_its_full_size():
    async with etcd() as client:
        writes, streams = lanes(client).writes, []
        await client.put(b"first")
        data = gzip.compress(rpc.PutRequest(key=b"k", value=LARGE).SerializeToString())
        with occupied(client, writes):
            for _ in range(20):
                options = {"grpc-encoding": "gzip"}
                streams.append(client.open("/etcdserverpb.KV/Put", rpc.PutResponse, **options))
                streams[-1].unsent = b"\1" + len(data).to_bytes(4) + data
                streams[-1].end()
            await until(lambda: writes.waiting_count == 20)
            assert writes.held_bytes < 7 * MIB
        assert writes.waiting_count == 15
        await asyncio.gather(*(each.status for each in streams))
        assert client.driver.items[b"k"].value == LARGE


async def test_short_lists_do_not_wait_for_long_ones(monkeypatch):
    monkeypatch.setattr(rules, "SHORT_PAGES", 4)
    monkeypatch.setattr(paging, "COUNTED_KEYS", 1000)
    async with etcd(filled()) as client:
        shares = shares_of(client)
        reads = shares.admission.reads
        await client.get(b"k0000")
        with ExitStack() as stack:
            for number in range(2):
                share = stack.enter_context(closing(shares.for_read(Client("a", number), None)))
                share.expect_pages(6)
                assert share.try_permit()
            long = asyncio.create_task(client.call("KV/Range", LIST))
            await until(lambda: reads.waiting_count)
            assert len((await client.get(b"k", b"k0700")).kvs) == 700
            assert len((await client.get(b"k", b"k0100")).kvs) == 100
            page = await client.get(b"k", b"l", limit=500)
            assert (len(page.kvs), page.count, page.more) == (500, KEYS, True)
            for query, count in (("limit=400&prefix=k", 400), ("prefix=k00", 100)):
                answer = await client.served.ask("GET", f"/v1/kv?{query}")
                assert len(answer.json()["items"]) == count
                assert answer.headers["X-RaftKV-Consistency"] == "linearizable"
            assert not long.done()
        assert len((await long).kvs) == KEYS


async def test_a_slow_reader_of_a_sorted_list_holds_only_its_keys():
    settings = ApiSettings("n1", admission_bytes=3 * MIB)
    async with etcd(filled(), settings=settings) as client, connected(client.served.port) as slow:
        await client.get(b"k0000")
        slow.transport.pause_reading()
        listing = asyncio.create_task(slow.call("KV/Range", SORTED))
        await until(lambda: lanes(client)._progress_at)
        expected = await client.call("KV/Range", SORTED)
        assert lanes(client).budget.overdrawn is None
        await client.put(b"k1199", b"too late")
        slow.transport.resume_reading()
        assert (await listing, len(expected.kvs)) == (expected, KEYS)


async def test_a_late_request_does_not_get_others_refused():
    async with etcd(filled()) as client:
        reads = lanes(client).reads
        await client.get(b"k0000")
        with occupied(client, reads):
            timeout = {"grpc-timeout": "60S"}
            patient = asyncio.create_task(client.call("KV/Range", LIST, **timeout))
            await until(lambda: reads.waiting_count)
            next(iter(reads.permits[0].queue.candidates())).waited_seconds = 30
            with pytest.raises(RpcError):
                await client.call("KV/Range", LIST, **{"grpc-timeout": "300m"})
        assert len((await patient).kvs) == KEYS


async def test_sorted_lists_that_exceed_the_budget_wait_for_each_other():
    settings, driver = ApiSettings("n1", admission_bytes=4 * MIB), filled(key_bytes=2000)
    async with etcd(driver, settings=settings) as client, AsyncExitStack() as stack:
        await client.get(b"k0000")
        others = [await stack.enter_async_context(connected(client.served.port)) for _ in range(3)]
        responses = await asyncio.gather(*(each.call("KV/Range", SORTED) for each in others))
        assert {len(each.kvs) for each in responses} == {KEYS}
        assert lanes(client).reads.refused_count == 0


@pytest.mark.parametrize(
    ("is_write", "reason"), [(False, "ENHANCE_YOUR_CALM"), (True, "INTERNAL_ERROR")]
)
async def test_an_unread_sorted_list_is_reset_when_another_waits(monkeypatch, is_write, reason):
    monkeypatch.setattr(keys, "_GATHERED_KEYS_MAX", 3)
    settings, driver = ApiSettings("n1", admission_bytes=4 * MIB), filled(key_bytes=2000)
    async with etcd(driver, settings=settings) as client, connected(client.served.port) as slow:
        await client.get(b"k0000")
        slow.transport.pause_reading()
        ops = [{"request_put": {"key": b"a"}}] * is_write + [{"request_range": SORTED}]
        stream = slow.open("/etcdserverpb.KV/Txn", rpc.TxnResponse)
        stream.send(rpc.TxnRequest(success=ops))
        stream.end()
        await until(lambda: lanes(client).budget.overdrawn in lanes(client)._progress_at)
        lose_patience(lanes(client).reads, 0.2)
        assert len((await client.call("KV/Range", SORTED)).kvs) == KEYS
        slow.transport.resume_reading()
        with pytest.raises(RpcError, match=reason):
            await stream.next()


async def test_a_slow_reader_gives_its_pages_back_and_still_gets_its_response():
    settings = ApiSettings("n1", admission_bytes=8 * MIB)
    async with etcd(filled(), settings=settings) as client, connected(client.served.port) as slow:
        reads = lanes(client).reads
        await client.get(b"k0000")
        slow.transport.pause_reading()
        listing = asyncio.create_task(slow.call("KV/Range", LIST))
        await until(lambda: reads.held_bytes > 2 * MIB and not reads.is_busy)
        expected = await client.call("KV/Range", LIST)
        await until(lambda: reads.held_bytes < MIB)
        await client.put(b"k1199", b"too late")
        slow.transport.resume_reading()
        assert await listing == expected
        await is_idle(reads)


@pytest.mark.parametrize("range_end", [b"", b"m"], ids=["key", "range"])
@pytest.mark.parametrize("size", [MIB, 500_000])
async def test_slow_readers_of_large_values_delay_only_each_other(range_end, size):
    """Together, they read more than the budget."""
    driver, request = filled(), rpc.RangeRequest(key=b"large", range_end=range_end)
    driver.apply(*map(encode_command, (Put(b"large", bytes(size)), Put(b"medium", bytes(200_000)))))
    async with etcd(driver, settings=SMALL_BUDGET) as client, AsyncExitStack() as stack:
        reads = lanes(client).reads
        lose_patience(reads, 3600)
        expected = await client.call("KV/Range", request)
        slow = [await stack.enter_async_context(connected(client.served.port)) for _ in range(60)]
        for each in slow:
            each.transport.pause_reading()
        getting = asyncio.gather(*(each.call("KV/Range", request) for each in slow))
        await until(lambda: len(lanes(client)._progress_at) + reads.waiting_count == len(slow))
        assert len((await client.call("KV/Range", LIST)).kvs) == KEYS
        assert len((await client.get(b"medium")).kvs[0].value) == 200_000
        assert reads.waiting_count
        assert reads.held_bytes < SMALL_BUDGET.admission_bytes
        for each in slow:
            each.transport.resume_reading()
        assert await getting == [expected] * len(slow)
        await is_idle(reads)


async def test_without_memory_a_page_ends_early_and_a_large_value_waits():
    async with etcd(filled()) as client:
        both = lanes(client)
        await client.get(b"k0000")
        with without_memory(client, both.writes):
            page = (await client.served.ask("GET", "/v1/kv?prefix=k")).json()
            assert 0 < len(page["items"]) < 1000
            assert page["next_cursor"]
            assert len((await client.call("KV/Range", LIST)).kvs) == KEYS
        with without_memory(client, both.reads):
            getting = asyncio.create_task(client.get(b"large"))
            await until(lambda: both.reads.waiting_count)
        assert (await getting).kvs[0].value == LARGE


async def test_streams_that_are_not_read_delay_no_other_request():
    async with etcd(filled()) as client, AsyncExitStack() as stack:
        both = lanes(client)
        await client.get(b"k0000")
        for _ in range(64):
            slow = await stack.enter_async_context(connected(client.served.port))
            slow.transport.pause_reading()
            open_stream(slow)
        await until(lambda: len(both._progress_at) == 64)
        waited_seconds = both.reads.waited_seconds
        assert len((await client.served.ask("GET", "/v1/kv?prefix=k")).json()["items"]) == 1000
        await asyncio.gather(*(client.put(b"%d" % n, bytes(1_000_000)) for n in range(6)))
        assert (both.reads.waited_seconds, both.writes.waited_seconds) == (waited_seconds, 0)


async def test_streams_that_are_not_read_do_not_block_their_connection():
    async with etcd(filled()) as client:
        await client.get(b"k0000")
        client.h2.increment_flow_control_window(1 << 30)
        streams = [open_stream(client) for _ in range(8)]
        unread, acknowledge = {each.number for each in streams}, client.h2.acknowledge_received_data
        client.h2.acknowledge_received_data = lambda size, n: n in unread or acknowledge(size, n)
        await until(lambda: len(lanes(client)._progress_at) == 8)
        assert len((await client.call("KV/Range", LIST)).kvs) == KEYS
        for stream in streams:
            client.h2.increment_flow_control_window(1 << 30, stream.number)
        client.flush()
        await asyncio.gather(*(stream.status for stream in streams))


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
