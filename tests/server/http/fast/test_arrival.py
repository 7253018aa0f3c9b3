"""Each byte is parsed once, in order, by one parser, however it is divided among reads and turns.

A conversation arrives in pieces, several of them within one turn. The node must get the same
requests, and the client the same responses, as when everything arrives at once.
"""

import asyncio
import json
import ssl
from contextlib import AsyncExitStack
from itertools import accumulate, pairwise

import h2.connection
import h2.events
import pytest
import uvloop
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftkv.server.etcd import rpc_pb2 as rpc
from raftkv.server.grpc.frames import PREFACE
from raftkv.server.loop.turns import Turns
from raftkv.server.net.addresses import Address
from raftkv.server.net.listening import listen
from raftkv.server.tls.contexts import LiveContext
from tests.server.grpc.support import headers, message
from tests.server.http import harness
from tests.server.http.fake_driver import FakeDriver, store_at
from tests.server.http.fast.support import answer, request
from tests.server.http.harness import SECONDS_MAX, Raw, serving
from tests.support.certificates import Authority

# Enough iterations of the event loop for it to read what was sent, and to run a turn.
ITERATIONS = 4


class HeldTurns(Turns):
    """Turns that can be held back, as on a busy node, where uvloop reads a socket repeatedly."""

    def __init__(self):
        super().__init__(lambda: None)
        self._is_held = False

    def hold(self):
        self._is_held = True

    def release(self):
        self._is_held = False
        self._turn()

    def _turn(self):
        if not self._is_held:
            super()._turn()


async def let_the_loop_run():
    for _ in range(ITERATIONS):
        await asyncio.sleep(0)


class Listener:
    def __init__(self, driver, port, client_tls):
        self.driver, self._port, self._client_tls = driver, port, client_tls

    async def converse(self, turns, read_responses):
        """Send the reads of each turn, and return the responses and the node's commands."""
        driver = self.driver
        driver.store = store_at(100)
        driver.store.etcd_enabled = True
        driver.commands.clear()
        raw = Raw(*await asyncio.open_connection("127.0.0.1", self._port, ssl=self._client_tls))
        try:
            await let_the_loop_run()
            for reads in turns:
                driver.turns.hold()
                for data in reads:
                    raw.send(data)
                    await let_the_loop_run()
                driver.turns.release()
                await let_the_loop_run()
            async with asyncio.timeout(SECONDS_MAX):
                return await read_responses(raw.reader), list(driver.commands)
        finally:
            raw.writer.transport.abort()
            await raw.close()


@pytest.fixture(
    scope="module",
    params=[uvloop, pytest.param(asyncio, marks=pytest.mark.long)],
    ids=lambda module: module.__name__,
)
def runner(request):
    with asyncio.Runner(loop_factory=request.param.new_event_loop) as running:
        yield running


@pytest.fixture(scope="module", params=["plain", "tls"])
def tls(request, tmp_path_factory):
    """Return the contexts of the server and of the client."""
    if request.param == "plain":
        return None, None
    authority = Authority(tmp_path_factory.mktemp("tls"))
    issued = authority.issue("n1")
    context = LiveContext(ssl.PROTOCOL_TLS_SERVER)
    context.current = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.current.load_cert_chain(issued.cert, issued.key)
    return context, authority.client_context()


@pytest.fixture(scope="module")
def listeners(runner, tls):
    """Yield a listener as a node has it, and one in which aiohttp parses everything."""
    stack = AsyncExitStack()

    async def start(*, is_fast):
        driver = FakeDriver()
        driver.turns = HeldTurns()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(harness, "is_fast", is_fast)
            served = await stack.enter_async_context(serving(driver))
        sockets = await listen(Address("127.0.0.1", 0), served.server.admit, tls[0])
        stack.callback(sockets.close)
        return Listener(driver, sockets.port, tls[1])

    yield runner.run(start(is_fast=True)), runner.run(start(is_fast=False))
    runner.run(stack.aclose())


# Each cut is (message, offset, whether a turn ends there). Offsets of 0 separate whole messages.
cuts = st.lists(
    st.tuples(st.integers(0, 5), st.just(0) | st.integers(-200, 200), st.booleans()), max_size=6
)


def divide(messages, cuts):
    """Return a list of turns, each of which is a list of reads."""
    data, starts = b"".join(messages), [0, *accumulate(map(len, messages))]
    ends_turn = {
        (starts[index % len(messages)] + offset) % len(data): is_last
        for index, offset, is_last in cuts
    }
    turns = [[]]
    for start, end in pairwise(sorted({0, *ends_turn, len(data)})):
        turns[-1].append(data[start:end])
        if ends_turn.get(end):
            turns.append([])
    return turns


def http(method, path, body=None, *headers):
    return request(method, path, list(headers), body, has_token=False)


def transaction(value):
    body = json.dumps({"success": [{"op": "put", "key": "a", "value": value}]}).encode()
    return http("POST", "txn", body, "Content-Type: application/json")


GET, PUT, TRANSACTION = http("GET", "kv/a"), http("PUT", "kv/a", b"1"), transaction("2")
# A parser that starts within this body finds a request there.
SMUGGLED = http("PUT", "kv/smuggled", b"x")
CHUNKED = http("PUT", "kv/a", SMUGGLED, "Transfer-Encoding: chunked")
HTTP_REQUESTS = (
    *(GET, PUT, http("PUT", "kv/a", SMUGGLED), http("PUT", "kv/a", bytes(300_000))),  # fast
    *(TRANSACTION, CHUNKED, http("GET", "kv?prefix="), transaction("3" * 300_000)),
)


@settings(max_examples=25, deadline=None, derandomize=True)
@given(st.lists(st.sampled_from(range(len(HTTP_REQUESTS))), min_size=1, max_size=6), cuts)
@example([HTTP_REQUESTS.index(TRANSACTION)], [(0, -9, False)])
@example([HTTP_REQUESTS.index(CHUNKED)], [(0, CHUNKED.index(SMUGGLED), False)])
def test_handover_to_aiohttp(runner, listeners, numbers, cuts):
    requests = [HTTP_REQUESTS[number] for number in numbers]

    async def read_responses(reader):
        return [await answer(reader) for _ in requests]

    fast, usual = listeners
    expected = runner.run(usual.converse(divide(requests, []), read_responses))
    assert runner.run(fast.converse(divide(requests, cuts), read_responses)) == expected


def grpc_puts(count):
    """Return the messages that start HTTP/2 and make the calls, and a reader of the responses."""
    client = h2.connection.H2Connection()
    client.initiate_connection()
    messages = [PREFACE, client.data_to_send().removeprefix(PREFACE)]
    for number in range(count):
        put = rpc.PutRequest(key=b"%d" % number, value=SMUGGLED)
        client.send_headers(1 + 2 * number, headers("/etcdserverpb.KV/Put"))
        client.send_data(1 + 2 * number, message(put.SerializeToString()), end_stream=True)
        messages.append(client.data_to_send())

    async def read_statuses(reader):
        statuses = []
        while len(statuses) < count:
            data = await reader.read(1 << 16)
            assert data, "the connection was closed"
            statuses += [
                dict(event.headers)[b"grpc-status"]
                for event in client.receive_data(data)
                if isinstance(event, h2.events.TrailersReceived)
            ]
        return statuses

    return messages, read_statuses


@settings(max_examples=15, deadline=None, derandomize=True)
@given(st.integers(1, 4), cuts)
@example(1, [(1, 0, False)])
@example(1, [(0, 1, False), (0, 9, True), (1, 1, False)])
def test_handover_to_http2(runner, listeners, count, cuts):
    def converse(cuts):
        messages, read_statuses = grpc_puts(count)
        return runner.run(listeners[0].converse(divide(messages, cuts), read_statuses))

    statuses, commands = converse(cuts)
    assert (statuses, len(commands)) == ([b"0"] * count, count)
    assert commands == converse([])[1]


@pytest.mark.parametrize("cuts", [[], [(1, 0, False)], [(1, 0, True)]], ids=str)
def test_only_the_first_bytes_can_start_http2(runner, listeners, cuts):
    fast, _ = listeners

    async def read_response(reader):
        fast.driver.gate.set()
        return await answer(reader)

    fast.driver.gate = asyncio.Event()  # the read is still pending when the preface arrives
    try:
        response, _ = runner.run(fast.converse(divide([GET, PREFACE], cuts), read_response))
    finally:
        fast.driver.gate = None
    assert response.startswith(b"HTTP/1.1 404 ")
