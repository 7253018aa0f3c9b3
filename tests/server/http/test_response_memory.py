"""Responses that their clients do not read stay within the node's budget."""

import asyncio
import json
import socket
import ssl
import time
import tracemalloc
from contextlib import AsyncExitStack, asynccontextmanager, closing

import pytest

from raftkv.kv.commands import EtcdCompact, Put, encode_command
from raftkv.server.api.settings import ApiSettings
from raftkv.server.net.addresses import Address
from raftkv.server.net.listening import listen
from raftkv.server.tls.certificates import CERTIFICATE_FILE, read_ca, write_ca
from raftkv.server.tls.contexts import ServerTls
from tests.server.http.fake_driver import FakeDriver
from tests.server.http.harness import Raw, serving
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("both_ways")

BUDGET_BYTES = 4 << 20
COUNT, VALUE_BYTES = 30, 600_000  # more than four times the budget
KEYS = [f"k{number:02}" for number in range(COUNT)]
FILLED_REVISION = FakeDriver().revision + COUNT


def value_of(key):
    return key.ljust(VALUE_BYTES, "v")


def request(method, target, body="", accept="*/*"):
    length = f"Content-Length: {len(body)}\r\n" if body else ""
    head = f"{method} {target} HTTP/1.1\r\nHost: localhost\r\nAccept: {accept}\r\n{length}\r\n"
    return (head + body).encode()


def get(key, query="", **options):
    return request("GET", f"/v1/kv/{key}{query}", **options)


def txn(key, *ops):
    extra = {"get": {}, "delete": {}, "append": {"value": ""}}
    success = [{"op": op, "key": key, **extra[op]} for op in ops]
    return request("POST", "/v1/txn", json.dumps({"success": success}))


class Crowd:
    """A node, and clients whose sockets hold little of a response until they read it."""

    def __init__(self, served, stack):
        self.served, self._stack = served, stack
        self.port, self.tls = served.port, {}
        self.admission = served.server.api.service.shares.admission

    async def send(self, data):
        sock = socket.socket()
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 << 10)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        sock.connect(("127.0.0.1", self.port))
        raw = Raw(*await asyncio.open_connection(sock=sock, limit=4096, **self.tls))
        self._stack.push_async_callback(raw.close)
        raw.writer.transport.pause_reading()
        raw.send(data)
        return raw

    async def send_all(self, requests):
        """Return the clients once each has a response that is being sent or waits."""
        clients = []
        for data in requests:
            count = self.response_count
            clients.append(await self.send(data))
            await until(lambda count=count: self.response_count > count, what="it has a share")
        return clients

    async def fill(self):
        """Use up the memory for large values."""
        return await self.send_all(get(KEYS[-1]) for _ in range(6))

    @property
    def response_count(self):
        return self.admission.reads.waiting_count + len(self.admission._progress_at)

    def pass_time(self, seconds):
        self.admission.tick(time.monotonic() + seconds, has_backlog=False)


@asynccontextmanager
async def crowded():
    driver = FakeDriver()
    driver.apply(*(encode_command(Put(key.encode(), value_of(key).encode())) for key in KEYS))
    settings = ApiSettings("n1", admission_bytes=BUDGET_BYTES)
    async with serving(driver, settings=settings) as served, AsyncExitStack() as stack:
        yield Crowd(served, stack)


async def read(client):
    client.writer.transport.resume_reading()
    return await client.answer()


async def read_all(clients):
    return await asyncio.gather(*map(read, clients))


SHAPES = {
    "value": get,
    "pipelined values": lambda key: get(key) * 3,
    "item": lambda key: get(key, accept="application/json"),
    "history": lambda key: get(key, f"?revision={FILLED_REVISION}"),
    "long poll": lambda key: get(key, "?after=0"),
    "list of one page": lambda key: request("GET", f"/v1/kv?prefix={key}&limit=1"),
    "put": lambda key: request("PUT", f"/v1/kv/{key}?prev=true", "new"),
    "delete": lambda key: request("DELETE", f"/v1/kv/{key}?prev=true"),
    "transaction": lambda key: txn(key, "get"),
    "transaction that reads its write": lambda key: txn(key, "append", "get"),
    "transaction that deletes what it read": lambda key: txn(key, "get", "delete"),
}


@pytest.mark.parametrize("shape", SHAPES)
async def test_unread_responses_wait_without_their_values_and_all_arrive(shape):
    async with crowded() as crowd:
        tracemalloc.start()
        try:
            clients = await crowd.send_all(map(SHAPES[shape], KEYS))
            of_server = tracemalloc.Filter(inclusive=False, filename_pattern="*/raftkv/kv/*")
            traces = tracemalloc.take_snapshot().filter_traces([of_server]).traces
        finally:
            tracemalloc.stop()
        assert sum(trace.size for trace in traces) < 2 * BUDGET_BYTES
        for _ in range(3 if shape == "pipelined values" else 1):
            answers = await read_all(clients)
            assert [each.status for each in answers] == [200] * COUNT
            for key, answer in zip(KEYS, answers, strict=True):
                assert value_of(key).encode() in answer.body
        await until(lambda: not crowd.admission.budget.held_bytes)


async def test_waiting_long_polls_hold_no_values():
    async with crowded() as crowd:
        tracemalloc.start()
        try:
            clients = [await crowd.send(get(key, f"?after={FILLED_REVISION}")) for key in KEYS]
            await until(lambda: len(crowd.served.driver.reads) >= COUNT)
            assert (await crowd.served.ask("GET", "/livez")).status == 200  # they have resumed
            held_bytes, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert held_bytes < BUDGET_BYTES
        crowd.served.driver.apply(encode_command(Put(KEYS[0].encode(), b"new")))
        assert (await read(clients[0])).body == b"new"


async def test_unread_responses_over_tls_wait_too(tmp_path):
    write_ca(tmp_path, (), time.time())
    leaf, tls = read_ca(tmp_path).issue("localhost", (), time.time()), ServerTls(None)
    tls.set_certificate(leaf.pem, leaf.names)
    async with crowded() as crowd:
        listening = await listen(Address("127.0.0.1", 0), crowd.served.server.admit, tls.context)
        with closing(listening):
            # A paused TLS client still takes some of the response, and the kernel's buffer grows.
            listening._sockets[0].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32 << 10)
            context = ssl.create_default_context(cafile=tmp_path / CERTIFICATE_FILE)
            crowd.port, crowd.tls = listening.port, {"ssl": context, "server_hostname": "localhost"}
            crowd.served.driver.apply(encode_command(Put(b"large", bytes(1_000_000))))
            clients = await crowd.send_all([get("large")] * 10)
            assert crowd.admission.reads.waiting_count >= 6
            assert {each.body for each in await read_all(clients)} == {bytes(1_000_000)}


async def test_responses_beyond_the_budget_are_sent_one_at_a_time():
    async with crowded() as crowd:
        clients = await crowd.send_all([txn(KEYS[0], *["get"] * 6)] * 4)
        assert crowd.admission.reads.waiting_count == 3
        assert (await crowd.served.ask("GET", "/v1/kv/k01")).status == 200
        for answer in await read_all(clients):
            values = [each["item"]["value"] for each in answer.json()["results"]]
            assert values == [value_of(KEYS[0])] * 6


async def test_small_responses_do_not_wait():
    async with crowded() as crowd:
        await crowd.fill()
        small = [request("PUT", "/v1/kv/a?prev=true", "1"), get("a"), txn("a", "get")]
        statuses = [(await read(await crowd.send(each))).status for each in small]
        assert statuses == [201, 200, 200]
        assert (await crowd.served.ask("HEAD", "/v1/kv/k00")).status == 200
        assert (await crowd.served.ask("GET", "/openapi.json")).status == 200
        assert crowd.admission.reads.waiting_count


async def test_a_stalled_client_is_cut_off_only_if_others_wait():
    async with crowded() as crowd:
        (paused,) = await crowd.send_all([get(KEYS[0])])
        crowd.pass_time(31)
        assert (await read(paused)).status == 200
        clients = await crowd.fill()
        crowd.pass_time(10)
        assert not crowd.admission.reads.refused_count
        crowd.pass_time(31)
        answers = await asyncio.gather(*map(read, clients), return_exceptions=True)
        assert any(isinstance(each, EOFError | ConnectionError) for each in answers)
        assert answers[-1].body == value_of(KEYS[-1]).encode()


async def test_a_client_that_reads_slowly_has_not_stalled():
    async with crowded() as crowd:
        await crowd.served.ask("PUT", "/v1/kv/nul", body=bytes(1 << 20))
        (slow,) = await crowd.send_all([txn("nul", "get", "get", "get")])  # 18 MiB of JSON
        ((share, started_at),) = crowd.admission._progress_at.items()
        slow.writer.transport.resume_reading()
        await slow.reader.readexactly(6 << 20)
        await until(lambda: crowd.admission._progress_at[share] > started_at)


async def test_a_read_that_has_waited_too_long_is_refused_but_a_write_is_not():
    async with crowded() as crowd:
        holders = await crowd.fill()
        reader, writer = await crowd.send_all([get(KEYS[0]), SHAPES["put"](KEYS[1])])
        crowd.pass_time(61)
        refused = await read(reader)
        assert (refused.status, "large reads" in refused.json()["detail"]) == (429, True)
        for holder in holders:
            await holder.close()
        assert (await read(writer)).json()["prev"]["value"] == value_of(KEYS[1])


async def test_results_are_those_of_the_write_although_the_keys_change_while_it_waits():
    async with crowded() as crowd:
        holders = await crowd.fill()
        ops = ("get", "append", "get", "append", "get")
        clients = await crowd.send_all([txn(KEYS[0], *ops), txn(KEYS[1], "get")])
        for key in KEYS[:2]:
            await crowd.served.ask("PUT", f"/v1/kv/{key}", body=b"later")
        for holder in holders:
            await holder.close()
        first, second = (each.json()["results"] for each in await read_all(clients))
        items = [(each["item"]["version"], each["item"]["value"]) for each in first[::2]]
        assert items == [(version, value_of(KEYS[0])) for version in (1, 2, 3)]
        assert second[0]["item"]["value"] == value_of(KEYS[1])


async def test_a_write_whose_results_are_compacted_while_it_waits_is_reported_as_applied():
    async with crowded() as crowd:
        holders = await crowd.fill()
        lost, unchanged = await crowd.send_all([SHAPES["put"](KEYS[0]), txn(KEYS[1], "get")])
        revision = (await crowd.served.ask("PUT", "/v1/kv/a", body=b"")).json()["revision"]
        crowd.served.driver.apply(encode_command(EtcdCompact(revision)))
        for holder in holders:
            await holder.close()
        problem = (await read(lost)).json()
        assert problem["outcome"] == "unknown"
        assert f"applied at revision {revision - 1}" in problem["detail"]
        assert (await read(unchanged)).status == 200


async def test_values_that_cannot_be_read_again_count_while_they_wait():
    async with crowded() as crowd:
        await crowd.fill()
        clients = [await crowd.send(txn(key, "append", "get", "delete")) for key in KEYS[:8]]
        await until(lambda: crowd.admission.reads.refused_count)
        assert crowd.admission.budget.held_bytes <= BUDGET_BYTES
        problem = (await read(clients[-1])).json()
        assert (problem["outcome"], "applied at revision" in problem["detail"]) == ("unknown", True)


async def test_clients_that_leave_free_their_memory():
    async with crowded() as crowd:
        for client in reversed(await crowd.fill()):
            client.writer.transport.abort()
        await until(lambda: not crowd.admission.budget.held_bytes)
