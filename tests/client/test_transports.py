"""What both transports promise about connections. Most tests run on both clients."""

import asyncio
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from functools import partial

import pytest

from raftkv.client import Client, RequestFailedError, SyncClient, UnreachableError, ssl_context
from raftkv.client.runtime.threads import ClosedError
from raftkv.client.transport.asynchronous import AsyncTransport
from raftkv.client.transport.blocking import BlockingTransport
from raftkv.server.http.fast.exchange import Exchanges
from tests.client.support import tls_flags
from tests.support.certificates import Authority
from tests.support.dead_addresses import REFUSED, blackhole
from tests.support.embedded import embedded_node
from tests.support.platforms import HAS_LAZY_IMPORTS
from tests.support.proxy import CLIENT, Proxy
from tests.support.waiting import until

CONNECTIONS = 5


class InThreads:
    """Makes the methods of a `SyncClient` awaitable."""

    def __init__(self, client, threads):
        self._client, self._threads = client, threads

    def __getattr__(self, name):
        def call(*args, **kwargs):
            function = partial(getattr(self._client, name), *args, **kwargs)
            return asyncio.wrap_future(self._threads.submit(function))

        return call


@pytest.fixture(params=["asyncio", "blocking"])
async def connect(request, monkeypatch):
    for module in ("base", "pool"):
        monkeypatch.setattr(f"raftkv.client.transport.{module}.CONNECTIONS_MAX", CONNECTIONS)
    async with AsyncExitStack() as stack:

        async def create(endpoints, **options):
            options = {"timeout_seconds": 60, "prefer_leader": False} | options
            if request.param == "asyncio":
                return await stack.enter_async_context(Client(endpoints, **options))
            threads = stack.enter_context(ThreadPoolExecutor(40))
            return InThreads(stack.enter_context(SyncClient(endpoints, **options)), threads)

        yield create


# ---- permits ------------------------------------------------------------------------------------


async def test_calls_that_start_together_share_a_few_connections(node, connect, monkeypatch):
    # If the machine stalls, each call would otherwise try a second connection.
    monkeypatch.setattr("raftkv.client.protocol.retries._HEDGE_SECONDS", 3600)
    async with Proxy(node.direct_url) as front:
        client = await connect(front.url)
        sums = await asyncio.gather(*(client.increment("n") for _ in range(300)))
        assert sorted(sums) == list(range(1, 301))
        assert front.accepted_count <= CONNECTIONS


@pytest.mark.long
@pytest.mark.process
async def test_ten_thousand_gathered_puts_succeed_with_default_settings(raftkv_server):
    async with Client(raftkv_server.url) as client:
        await asyncio.gather(*(client.put(f"k/{number}", "v") for number in range(10_000)))
        assert await client.count("k/") == 10_000


class Gate:
    """A server that responds to reads of keys when the test says so, and to all else at once."""

    def __init__(self):
        self.waiting = asyncio.Queue()
        self._handlers = set()

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_):
        self._server.close()
        for handler in self._handlers:
            handler.cancel()
        await asyncio.gather(*self._handlers, return_exceptions=True)

    async def _serve(self, reader, writer):
        self._handlers.add(asyncio.current_task())
        with suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            while True:
                target = (await reader.readuntil(b"\r\n\r\n")).split()[1]
                if b"/keepalive" in target:
                    writer.write(response(b'{"id": "1", "ttl": "1s"}'))
                elif b"after=" in target:
                    writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
                else:
                    self.waiting.put_nowait(writer)
        writer.close()


def response(body, *, head=b"HTTP/1.1 200 OK\r\n", has_length=True):
    names = (b"Revision", b"Create-Revision", b"Mod-Revision", b"Version")
    head += b"".join(b"X-RaftKV-%b: 1\r\n" % name for name in names)
    return head + (b"Content-Length: %d\r\n" % len(body) if has_length else b"") + b"\r\n" + body


@pytest.fixture
async def gate(monkeypatch):
    monkeypatch.setattr("raftkv.client.protocol.retries._HEDGE_SECONDS", 3600)
    async with Gate() as opened:
        yield opened


async def test_renewals_and_waits_do_not_queue_behind_other_calls(gate, connect):
    client = await connect(gate.url)
    reads = asyncio.gather(*(client.get("k") for _ in range(3 * CONNECTIONS)))
    await until(lambda: gate.waiting.qsize() == CONNECTIONS, 60, what="all permits to be taken")
    assert (await client.keep_lease_alive("1")).id == "1"
    assert await client.wait_for_change("k", after=1) is None
    assert gate.waiting.qsize() == CONNECTIONS
    for _ in range(3 * CONNECTIONS):
        (await gate.waiting.get()).write(response(b"v"))
    assert len(await reads) == 3 * CONNECTIONS


@pytest.fixture
def skip(monkeypatch):
    """Return a function that advances the clock of both transports."""
    skipped = []
    for transport in (AsyncTransport, BlockingTransport):
        monkeypatch.setattr(
            transport, "now", lambda self, now=transport.now: now(self) + sum(skipped)
        )
    return skipped.append


async def test_waiting_for_a_permit_does_not_count_while_other_calls_succeed(gate, connect, skip):
    client = await connect(gate.url, timeout_seconds=600)
    reads = asyncio.gather(*(client.get("k") for _ in range(4 * CONNECTIONS)))
    for _ in range(4):
        writers = [await gate.waiting.get() for _ in range(CONNECTIONS)]
        skip(400)
        for writer in writers:
            writer.write(response(b"v"))
    assert len(await reads) == 4 * CONNECTIONS


async def test_waiting_calls_fail_together_during_an_outage(gate, connect):
    client = await connect(gate.url, timeout_seconds=0.5)
    calls = (client.get("k") for _ in range(8 * CONNECTIONS))
    errors = await asyncio.gather(*calls, return_exceptions=True)
    assert {type(error) for error in errors} == {UnreachableError}
    assert "waiting for one of the client's 5 connections" in str(errors[-1])
    assert gate.waiting.qsize() < 4 * CONNECTIONS


# ---- the node's fast path -----------------------------------------------------------------------


async def test_gets_and_puts_stay_on_the_fast_path_whatever_else_is_sent(
    node, connect, monkeypatch
):
    kinds, render = [], Exchanges.render

    def note(self, exchange, result):
        kinds.append(type(exchange).__name__)
        return render(self, exchange, result)

    monkeypatch.setattr(Exchanges, "render", note)
    client = await connect([node.direct_url, node.direct_url])
    lease = await client.grant_lease(600)
    others = [
        lambda: client.list(""),
        lambda: client.put("leased", "", lease=lease.id),
        lambda: client.get("user:1", revision=revision),
        lambda: client.wait_for_change("user:1", after=0),
        lambda: client.put("large", bytes(2 << 20)),
        lambda: client.get("x" * 9000),
        client.status,
    ]
    revision = (await client.put("user:1", "v")).revision
    for other in others:
        with suppress(RequestFailedError):
            await other()
        kinds.clear()
        await client.put("user:1", "v")
        await client.get("user:1")
        assert kinds[-2:] == ["PlainPut", "PlainRead"]


# ---- silence, proxies and TLS -------------------------------------------------------------------


async def test_call_leaves_a_silent_node_behind_one_address(node, connect, monkeypatch):
    monkeypatch.setattr("raftkv.client.protocol.retries._HEDGE_SECONDS", 0.05)
    async with Proxy(node.url) as doomed, Proxy(doomed.url) as front:
        client = await connect(front.url, timeout_seconds=600)
        await asyncio.gather(*(client.increment("n") for _ in range(CONNECTIONS)))
        front.links.cut(CLIENT, *front.targets)
        front.targets = [node.url]
        assert await client.increment("n") == CONNECTIONS + 1


async def test_each_address_of_a_name_is_tried(node, connect, monkeypatch):
    def resolve(*_args, **_kwargs):
        ports = [int(url.rpartition(":")[2]) for url in (REFUSED, dropping, node.url)]
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", each)) for each in ports]

    with blackhole() as dropping:
        monkeypatch.setattr("socket.getaddrinfo", resolve)
        client = await connect("http://localhost:1", timeout_seconds=600, retry_writes=False)
        assert await client.increment("n") == 1


async def test_slow_name_server_neither_blocks_a_call_nor_is_asked_twice(
    node, connect, monkeypatch
):
    lookups, may_respond = [], threading.Event()

    def resolve(host, *_args, **_kwargs):
        lookups.append(host)
        assert may_respond.wait(60)
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", node.port))]

    monkeypatch.setattr("socket.getaddrinfo", resolve)
    client = await connect("http://localhost:1", timeout_seconds=0.1)
    with pytest.raises(UnreachableError):
        await client.get("k")
    may_respond.set()
    while True:  # the timeout is too short for a busy machine
        with suppress(UnreachableError, RequestFailedError):
            assert await client.get("k") is None
            break
    assert lookups == ["localhost"]


CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n"
RESPONSES = {
    "lower case": (response(b"value").lower().replace(b"http", b"HTTP"), True),
    "chunked": (
        response(b"2\r\nva\r\n3\r\nlue\r\n0\r\n\r\n", head=CHUNKED, has_length=False),
        True,
    ),
    "interim": (b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + response(b"value"), False),
    "closing": (response(b"value", head=b"HTTP/1.1 200 OK\r\nConnection: Close\r\n"), False),
    "HTTP/1.0": (response(b"value", head=b"HTTP/1.0 200 OK\r\n"), False),
    "no length": (response(b"value", has_length=False), None),
}


@pytest.mark.parametrize("name", RESPONSES)
async def test_responses_as_proxies_send_them(gate, connect, name):
    data, is_reused = RESPONSES[name]
    client = await connect(gate.url)
    writers = []
    for _ in range(2):
        reading = asyncio.ensure_future(client.get("k"))
        writers.append(await gate.waiting.get())
        for at in range(0, len(data), 7):
            writers[-1].write(data[at : at + 7])
            await asyncio.sleep(0)
        if is_reused is None:
            writers[-1].close()
        assert (await reading).value == b"value"
    assert (writers[0] is writers[1]) is bool(is_reused)


async def test_proxy_variables_are_ignored(node, connect, monkeypatch):
    for name in ("http_proxy", "HTTP_PROXY", "ALL_PROXY"):
        monkeypatch.setenv(name, REFUSED)
    assert await (await connect(node.url)).increment("n") == 1


async def test_large_values_and_wrong_schemes_with_tls(node, connect, tmp_path):
    ca, value = Authority(tmp_path / "ca"), bytes(range(256)) * 4096
    with embedded_node(**tls_flags(ca)) as secure:
        client = await connect(secure.url, ssl=ssl_context(cacert=ca.cert))
        await client.put("k", value)
        assert (await client.get("k")).value == value
        with pytest.raises(RequestFailedError) as caught:
            await client.put("k", value * 8)
        assert caught.value.code == "too_large"
        for url, message in (
            (secure.url, "certificate is not trusted"),
            (secure.url.replace("https", "http"), "https"),
            (node.direct_url.replace("http", "https"), "serves http, not https"),
        ):
            with pytest.raises((UnreachableError, RequestFailedError), match=message):
                await (await connect(url, fail_fast=True)).get("k")


# ---- interrupted calls --------------------------------------------------------------------------


async def test_canceled_call_leaves_its_response_to_no_other(gate):
    async with Client(gate.url, timeout_seconds=60) as client:
        first = asyncio.create_task(client.get("first"))
        late = await gate.waiting.get()
        first.cancel()
        second = asyncio.create_task(client.get("second"))
        prompt = await gate.waiting.get()
        late.write(response(b"first"))
        prompt.write(response(b"second"))
        assert (await second).value == b"second"


@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError])
def test_call_that_a_signal_ends_leaves_its_response_to_no_other(node, error):
    def interrupt(*_):
        raise error

    def signal_caller(_request):
        node.relay.faults = lambda _: None
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        assert has_raised.wait(60)  # only then does the request reach the node

    node.put("first", "1")
    node.put("second", "2")
    has_raised, previous = threading.Event(), signal.signal(signal.SIGUSR1, interrupt)
    try:
        with SyncClient(node.url, timeout_seconds=60) as client:
            client.get("second")
            node.relay.faults = signal_caller
            with pytest.raises(error):
                client.get("first")
            has_raised.set()
            assert client.get("second").text == "2"
    finally:
        has_raised.set()
        signal.signal(signal.SIGUSR1, previous)


async def test_close_ends_the_calls_of_other_threads(gate, monkeypatch):
    monkeypatch.setattr("raftkv.client.transport.base.CONNECTIONS_MAX", 1)
    client = SyncClient(gate.url, timeout_seconds=600)
    transport = client._direct._transport
    calls = [asyncio.create_task(asyncio.to_thread(client.get, "k")) for _ in range(2)]
    await gate.waiting.get()
    await until(lambda: bool(transport._permits[0]._waiting), 60, what="one call to queue")
    client.close()
    errors = await asyncio.gather(*calls, return_exceptions=True)
    assert [type(error) for error in errors] == [ClosedError] * 2


SCRIPT = """
import sys, threading
from raftkv.client import SyncClient

client = SyncClient(sys.argv[1], timeout_seconds=60, prefer_leader=False)
client.put("k", "v")
with client.batch() as batch:
    batch.put("l", "v")
assert len([*client.range(), *client.stream()]) == 4
print(threading.active_count(), *{"aiohttp", "yarl", "json", "hashlib"} & set(sys.modules))
"""


def test_a_script_needs_no_thread_and_none_of_the_slow_imports(node):
    command = [sys.executable, "-W", "error", "-c", SCRIPT, node.url]
    threads, *modules = subprocess.check_output(command, text=True, timeout=100).split()
    assert threads == "1"
    assert set(modules) <= (set() if HAS_LAZY_IMPORTS else {"yarl", "json", "hashlib"})
