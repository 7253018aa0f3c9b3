"""Responses that their clients do not read stay within the node's limit."""

import asyncio
import json
import socket
import ssl
import time
import tracemalloc
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial

import pytest

from raftkv.kv.commands import Put, encode_command
from raftkv.server.api.settings import ApiSettings
from raftkv.server.net.addresses import Address
from raftkv.server.net.listening import listen
from raftkv.server.tls.certificates import CERTIFICATE_FILE, read_ca, write_ca
from raftkv.server.tls.contexts import ServerTls
from tests.server.http.fake_driver import FakeDriver
from tests.server.http.harness import Raw, serving
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("both_ways")

LIMIT_BYTES = 4 << 20
COUNT, VALUE_BYTES = 30, 600_000  # more than four times the limit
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
        self.limit, self.closed_count = served.server.unsent_limit, 0
        self.limit._close = partial(self._count, self.limit._close)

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
        """Return the clients once the node has counted a response for each."""
        clients = []
        for data in requests:
            count = len(self.limit._sizes) + self.closed_count
            clients.append(await self.send(data))
            await until(lambda count=count: len(self.limit._sizes) + self.closed_count > count)
        return clients

    def _count(self, close, transport):
        self.closed_count += 1
        close(transport)


@asynccontextmanager
async def crowded():
    driver = FakeDriver()
    driver.apply(*(encode_command(Put(key.encode(), value_of(key).encode())) for key in KEYS))
    settings = ApiSettings("n1", unsent_bytes_max=LIMIT_BYTES)
    async with serving(driver, settings=settings) as served, AsyncExitStack() as stack:
        yield Crowd(served, stack)


async def read(client):
    client.writer.transport.resume_reading()
    return await client.answer()


async def read_all(clients):
    return await asyncio.gather(*map(read, clients))


SHAPES = {
    "value": get,
    "item": lambda key: get(key, accept="application/json"),
    "history": lambda key: get(key, f"?revision={FILLED_REVISION}"),
    "long poll": lambda key: get(key, "?after=0"),
    "put": lambda key: request("PUT", f"/v1/kv/{key}?prev=true", "new"),
    "transaction": lambda key: txn(key, "get", "delete"),
}
FITTING = LIMIT_BYTES // VALUE_BYTES


@pytest.mark.parametrize("shape", SHAPES)
async def test_responses_within_the_limit_can_be_read_at_any_time(shape):
    async with crowded() as crowd:
        for keys in (KEYS[:FITTING], KEYS[-FITTING:]):  # those that were read no longer count
            answers = await read_all([await crowd.send(SHAPES[shape](key)) for key in keys])
            for key, answer in zip(keys, answers, strict=True):
                assert value_of(key).encode() in answer.body
        assert not crowd.closed_count


def watch(key):
    return request("GET", f"/v1/watch?key={key}&from={FILLED_REVISION - COUNT}")


@pytest.mark.parametrize("make", [*SHAPES.values(), watch], ids=[*SHAPES, "watch"])
async def test_clients_that_do_not_read_make_way_for_one_that_does(make, caplog):
    async with crowded() as crowd:
        await crowd.send_all(map(make, KEYS[1:]))
        assert crowd.closed_count == COUNT - 1 - FITTING
        assert (await read(await crowd.send(get(KEYS[0])))).body == value_of(KEYS[0]).encode()
        await until(lambda: "unread responses exceeded 4" in caplog.text)


async def test_a_burst_holds_no_more_than_the_limit():
    async with crowded() as crowd:
        clients = [await crowd.send(b"") for _ in KEYS]
        for client, key in zip(clients, KEYS, strict=True):
            client.send(get(key))
        await until(lambda: crowd.closed_count == COUNT - FITTING)
        assert (await crowd.served.ask("GET", "/livez")).status == 200


async def test_a_response_beyond_the_limit_is_sent_alone():
    async with crowded() as crowd:
        crowd.limit._bytes_max = VALUE_BYTES
        answer = await read(await crowd.send(txn(KEYS[0], *["get"] * 6)))
        assert len(answer.json()["results"]) == 6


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
        assert held_bytes < LIMIT_BYTES
        crowd.served.driver.apply(encode_command(Put(KEYS[0].encode(), b"new")))
        assert (await read(clients[0])).body == b"new"


async def test_unread_responses_over_tls_count_too(tmp_path):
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
            *_, last = await crowd.send_all([get("large")] * 10)
            assert crowd.closed_count == 8
            assert (await read(last)).body == bytes(1_000_000)
