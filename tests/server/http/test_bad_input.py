"""Bad input from the socket: each gives a 4xx or a closed connection in bounded time."""

import asyncio
import sys

import pytest

from raftkv.server.api.settings import ApiSettings
from raftkv.server.config.flags import Flags
from raftkv.server.http import keys
from raftkv.server.http.fast import exchange
from raftkv.server.http.fast.connection import PIPELINED_MAX
from raftkv.server.web.connection import READ_BUFFER_BYTES
from tests.server.http.fake_driver import FakeDriver
from tests.server.http.harness import Raw, Served, serving
from tests.support.timing import IS_TIMED, time_limit
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("both_ways")]
BOTH_LOOPS = True

HOST = b"Host: localhost\r\n"
PUT = b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST
GET = b"GET /v1/kv/a HTTP/1.1\r\n" + HOST + b"\r\n"

# The most that an event loop delivers in one read.
RECEIVED_BYTES_MAX = 256 << 10

# Short deadlines, so that the tests need not wait for the real ones.
IMPATIENT = ApiSettings(
    "n1", header_seconds_max=time_limit(0.2), body_seconds_max=0.2, linger_seconds=0.05
)
# Even shorter, for tests that only wait for the connection to close.
CURT = ApiSettings("n1", body_seconds_max=0.05, linger_seconds=0.05)


async def drip(raw: Raw, data: bytes) -> None:
    """Send one byte at a time, each well within any deadline, until the server closes."""
    for byte in data:
        if raw.reader.at_eof() or raw.writer.is_closing():
            return
        raw.send(bytes((byte,)))
        await asyncio.sleep(0.02)


async def test_slow_headers_time_out_while_others_are_served() -> None:
    async with serving(settings=IMPATIENT) as served:
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        async with asyncio.TaskGroup() as tasks:
            for _ in range(50):
                tasks.create_task(drip_head(served))
            assert (await served.ask("GET", "/livez")).status == 200
        if IS_TIMED:
            assert loop.time() - started_at < 5.0
        await until(lambda: not served.server.connection_count)


async def drip_head(served: Served) -> None:
    async with served.connect() as raw:
        await asyncio.gather(drip(raw, GET[:-1] * 2), raw.until_closed())


async def test_silent_connection_times_out() -> None:
    async with serving(settings=IMPATIENT) as served, served.connect() as raw:
        assert await raw.until_closed() == b""


async def test_second_request_has_a_header_timeout_too() -> None:
    async with serving(settings=IMPATIENT) as served, served.connect() as raw:
        raw.send(GET)
        assert (await raw.answer()).status == 404
        await asyncio.gather(drip(raw, GET[:-1] * 2), raw.until_closed())


async def test_idle_connection_outlives_the_header_timeout() -> None:
    async with serving(settings=IMPATIENT) as served, served.connect() as raw:
        raw.send(GET)
        await raw.answer()
        await asyncio.sleep(2 * IMPATIENT.header_seconds_max)
        raw.send(GET)
        assert (await raw.answer()).status == 404


@pytest.mark.parametrize("sent", [b"", b"x" * 10])
async def test_missing_body_is_408(sent: bytes) -> None:
    async with serving(settings=IMPATIENT) as served, served.connect() as raw:
        raw.send(PUT + b"Content-Length: 1000000\r\n\r\n" + sent)
        answer = await raw.answer()
        assert (answer.status, answer.code()) == (408, "body_timeout")
        assert answer.headers["Connection"] == "close"
        assert not served.driver.commands
        assert await raw.until_closed() == b""


async def test_slow_body_is_408() -> None:
    async with serving(settings=IMPATIENT) as served, served.connect() as raw:
        raw.send(PUT + b"Content-Length: 1000000\r\n\r\n")
        dripping = asyncio.create_task(drip(raw, b"x" * 1000))
        assert (await raw.answer()).status == 408
        assert await raw.until_closed() == b""
        dripping.cancel()


LIMIT = 100_000
SMALL_VALUES = ApiSettings("n1", Flags(max_value_bytes=LIMIT), linger_seconds=0.05)


async def test_a_declared_length_over_the_limit_is_413_before_the_body() -> None:
    async with serving(settings=SMALL_VALUES) as served, served.connect() as raw:
        raw.send(PUT + b"Content-Length: %d\r\n\r\n" % (LIMIT + 1))
        answer = await raw.answer()
        assert (answer.status, answer.code()) == (413, "too_large")
        assert answer.headers["Connection"] == "close"


@pytest.mark.parametrize("over", [0, 1])
async def test_the_limit_is_exact(over: int) -> None:
    async with serving(settings=SMALL_VALUES) as served:
        answer = await served.ask("PUT", "/v1/kv/a", body=b"x" * (LIMIT + over))
        assert answer.status == (413 if over else 201)


async def test_a_chunked_body_over_the_limit_is_413_without_being_kept() -> None:
    async with serving(settings=SMALL_VALUES) as served, served.connect() as raw:
        raw.send(PUT + b"Transfer-Encoding: chunked\r\n\r\n")
        chunk = b"4000\r\n" + b"x" * 0x4000 + b"\r\n"

        async def send_without_end() -> None:
            while not raw.writer.is_closing():
                raw.send(chunk)
                await raw.writer.drain()

        sending = asyncio.create_task(send_without_end())
        answer = await raw.answer()
        assert (answer.status, answer.code()) == (413, "too_large")
        await raw.until_closed()
        sending.cancel()
        await asyncio.gather(sending, return_exceptions=True)
        assert not served.driver.commands


MALFORMED_HEADS = {
    "two content lengths": PUT + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nx",
    "length and chunked": PUT + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\nx",
    "signed length": PUT + b"Content-Length: +10\r\n\r\n",
    "negative length": PUT + b"Content-Length: -1\r\n\r\n",
    "huge length": PUT + b"Content-Length: 99999999999999999999999\r\n\r\n",
    "unknown transfer coding": PUT + b"Transfer-Encoding: gzip\r\n\r\n",
    "two hosts": b"GET /v1/kv/a HTTP/1.1\r\n" + HOST + HOST + b"\r\n",
    "no host": b"GET /v1/kv/a HTTP/1.1\r\n\r\n",
    "bare line feeds": b"GET /v1/kv/a HTTP/1.1\nHost: localhost\n\n",
    "folded header": b"GET /v1/kv/a HTTP/1.1\r\n" + HOST + b"X: a\r\n b\r\n\r\n",
    "NUL in a value": b"GET /v1/kv/a HTTP/1.1\r\n" + HOST + b"X: a\x00b\r\n\r\n",
    "space before a colon": b"GET /v1/kv/a HTTP/1.1\r\n" + HOST + b"X : a\r\n\r\n",
    "lower case method": b"get /v1/kv/a HTTP/1.1\r\n" + HOST + b"\r\n",
    "unknown method": b"BREW /v1/kv/a HTTP/1.1\r\n" + HOST + b"\r\n",
    "CONNECT": b"CONNECT localhost:80 HTTP/1.1\r\n" + HOST + b"\r\n",
    "TRACE": b"TRACE /v1/kv/a HTTP/1.1\r\n" + HOST + b"\r\n",
    "OPTIONS *": b"OPTIONS * HTTP/1.1\r\n" + HOST + b"\r\n",
    "HTTP/0.9": b"GET /v1/kv/a\r\n\r\n",
    "HTTP/2.0": b"GET /v1/kv/a HTTP/2.0\r\n" + HOST + b"\r\n",
    "absolute form": b"GET http://localhost/v1/kv/a HTTP/1.1\r\n" + HOST + b"\r\n",
    "no slash": b"GET v1/kv/a HTTP/1.1\r\n" + HOST + b"\r\n",
    "raw non-ASCII": b"GET /v1/kv/\xff HTTP/1.1\r\n" + HOST + b"\r\n",
    "raw UTF-8": b"GET /v1/kv/\xc3\xa9 HTTP/1.1\r\n" + HOST + b"\r\n",
    "fragment": b"GET /v1/kv/a#b HTTP/1.1\r\n" + HOST + b"\r\n",
    "long target": b"GET /v1/kv/" + b"a" * 140_000 + b" HTTP/1.1\r\n" + HOST + b"\r\n",
    "long header": b"GET /v1/kv/a HTTP/1.1\r\n" + HOST + b"X: " + b"a" * 140_000 + b"\r\n\r\n",
    "many headers": b"GET /v1/kv/a HTTP/1.1\r\n" + HOST + b"X: a\r\n" * 1000 + b"\r\n",
    "TLS hello": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + b"\x00" * 100,
    "random": bytes(range(256)),
    "bad port": b"GET //[::1/v1/kv/a HTTP/1.1\r\n" + HOST + b"\r\n",
    "upgrade": PUT + b"Connection: upgrade\r\nUpgrade: h2c\r\nContent-Encoding: x\r\n\r\n",
}  # fmt: skip


@pytest.mark.parametrize("head", MALFORMED_HEADS.values(), ids=MALFORMED_HEADS.keys())
async def test_malformed_headers_are_4xx_or_closed(
    served: Served, head: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    async with served.connect() as raw:
        raw.send(head)
        try:
            answer = await raw.answer()
        except asyncio.IncompleteReadError, ConnectionResetError:
            pass  # closed without a response
        else:
            assert 400 <= answer.status < 500
            assert answer.code()
    assert not served.driver.commands
    assert not served.driver.reads
    assert not caplog.records  # otherwise any client could flood the log
    assert (await served.ask("GET", "/livez")).status == 200


@pytest.mark.parametrize(
    ("head", "status", "cause"),
    [
        ("long target", 414, "target is longer than the limit of 131072 bytes"),
        ("long header", 431, "header is longer than the limit of 32768 bytes"),
        ("many headers", 431, "more than 128 headers"),
    ],
)
@pytest.mark.parametrize("size", [1, 15])
async def test_oversized_header_error_names_the_limit(
    served: Served, head: str, status: int, cause: str, size: int
) -> None:
    """Also while the client is still sending."""
    sent = MALFORMED_HEADS[head]
    filler = b"a" * 140_000 if b"a" * 140_000 in sent else b"X: a\r\n" * 1000
    async with served.connect() as raw:
        raw.send(sent.replace(filler, filler * size))
        answer = await raw.answer()
        code = "target_too_long" if status == 414 else "head_too_large"
        assert (answer.status, answer.code()) == (status, code)
        assert cause in answer.json()["detail"]


@pytest.mark.parametrize("header", ["/v1/kv/a", "Bearer x"])
async def test_long_header_is_not_mistaken_for_the_target(served: Served, header: str) -> None:
    answer = await served.ask("GET", "/v1/kv/a", headers={"X": header + "a" * 33_000})
    assert (answer.status, answer.code()) == (431, "head_too_large")


async def test_headers_at_the_limits_are_served(served: Served) -> None:
    target = "/v1/kv/a?" + "&" * (131072 - len("/v1/kv/a?"))
    assert (await served.ask("GET", target)).code() == "bad_parameter"
    assert (await served.ask("GET", target + "&")).status == 414
    for size, status in ((32_700, 404), (32_769, 431)):
        assert (await served.ask("GET", "/v1/kv/a", headers={"X": "a" * size})).status == status


MALFORMED_CHUNKS = {
    "huge chunk size": b"FFFFFFFFFFFFFFFF\r\nx",
    "overflowing chunk size": b"FFFFFFFFFFFFFFFFFFFFF\r\nx",
    "not hex": b"zz\r\nx",
    "signed chunk size": b"-1\r\nx",
    "wrong chunk end": b"1\r\nxy\r\n0\r\n\r\n",
    "bare line feed": b"1\nx\n0\n\n",
    "endless extension": b"1;" + b"a" * 50_000,
    "huge trailers": b"1\r\nx\r\n0\r\n" + b"X: " + b"a" * 50_000 + b"\r\n\r\n",
    "many trailers": b"1\r\nx\r\n0\r\n" + b"X: a\r\n" * 10_000 + b"\r\n",
}


@pytest.mark.parametrize("chunks", MALFORMED_CHUNKS.values(), ids=MALFORMED_CHUNKS.keys())
@pytest.mark.parametrize("is_split", [False, True])
async def test_malformed_chunks_are_4xx_or_closed(
    chunks: bytes, is_split: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(settings=CURT) as served, served.connect() as raw:
        head = PUT + b"Transfer-Encoding: chunked\r\n\r\n"
        if is_split:
            raw.send(head)
            await until(lambda: served.server.in_flight)
            raw.send(chunks)
        else:
            raw.send(head + chunks)
        try:
            answer = await raw.answer()
        except asyncio.IncompleteReadError, ConnectionResetError:
            pass
        else:
            assert 400 <= answer.status < 500
            assert answer.code()
        await raw.until_closed()
        assert not served.driver.commands
        assert not caplog.records


async def test_endless_tiny_chunks_end_at_the_body_deadline() -> None:
    async with serving(settings=IMPATIENT) as served, served.connect() as raw:
        raw.send(PUT + b"Transfer-Encoding: chunked\r\n\r\n")
        dripping = asyncio.create_task(drip(raw, b"1\r\nx\r\n" * 500))
        assert (await raw.answer()).status == 408
        dripping.cancel()


async def test_body_on_a_slow_link_may_take_longer_than_the_deadline() -> None:
    settings = ApiSettings("n1", body_seconds_max=2)
    async with serving(settings=settings) as served, served.connect() as raw:
        raw.send(PUT + b"Content-Length: %d\r\n\r\n" % (1 << 20))
        for _ in range(32):
            raw.send(bytes(32 << 10))
            await asyncio.sleep(0.08)
        assert (await raw.answer()).status == 201


async def test_pipelined_requests_are_bounded_and_served_in_order(both_ways: str) -> None:
    driver = FakeDriver(gate=asyncio.Event())
    async with serving(driver) as served, served.connect() as raw:
        raw.send(GET * 10_000)
        await until(lambda: driver.waiting)
        if both_ways == "fast":
            # Both the running requests and the unread input are bounded.
            await until(lambda: buffered_bytes(served) > READ_BUFFER_BYTES)
            assert len(driver.reads) == PIPELINED_MAX
            assert buffered_bytes(served) <= READ_BUFFER_BYTES + RECEIVED_BYTES_MAX
        else:
            # One request is running, and the queue behind it is bounded.
            assert len(driver.reads) == 1
            assert max(len(each._messages) for each in served.server.connections) <= 32
        assert driver.gate is not None
        driver.gate.set()
        for _ in range(10_000):
            assert (await raw.answer()).status == 404


def buffered_bytes(served: Served) -> int:
    """Return the unprocessed input of the only fast-path connection."""
    assert served.server._fast is not None
    (connection,) = served.server._fast.connections
    return len(connection._buffer)


async def test_client_that_never_reads_is_paused_and_then_disconnected() -> None:
    settings = ApiSettings("n1", unread_seconds_max=0.2)
    async with serving(settings=settings) as served:
        await served.ask("PUT", "/v1/kv/a", body=b"x" * (1 << 20))
        async with served.connect() as raw:
            raw.writer.transport.pause_reading()  # type: ignore[attr-defined]
            raw.send(GET * 100)
            await until(lambda: served.server.in_flight)
            # 100 MiB were requested, but only what fits in the sockets was read from the store.
            await until(lambda: served.server.in_flight == 0)
            assert len(served.driver.reads) < 50


@pytest.mark.skipif(sys.platform != "linux", reason="the limit needs Linux")
async def test_limit_on_unread_responses_spares_a_client_that_reads_again(monkeypatch) -> None:
    monkeypatch.setattr("raftkv.server.net.unread._CHECKS_PER_LIMIT", 3000)
    async with serving() as served:
        limit = served.server.unread_limit
        await served.ask("PUT", "/v1/kv/a", body=b"x" * (1 << 20))
        async with served.connect() as raw:
            raw.writer.transport.pause_reading()
            raw.send(GET * 20)
            await until(lambda: any(limit._is_limited.values()))
            raw.writer.transport.resume_reading()
            assert [(await raw.answer()).status for _ in range(20)] == [200] * 20
            await until(lambda: not any(limit._is_limited.values()))
        await until(lambda: not limit._is_limited)


async def test_an_encoded_body_is_415(served: Served) -> None:
    answer = await served.ask("PUT", "/v1/kv/a", body=b"x", headers={"Content-Encoding": "gzip"})
    assert (answer.status, answer.code()) == (415, "content_encoding")
    assert not served.driver.commands


async def test_deep_json_is_400(served: Served) -> None:
    for body in (b"[" * 60_000, b'{"cluster_id":' * 4_000, b"1e999", b"NaN"):
        answer = await served.ask("POST", "/v1/cluster/bootstrap", body=body)
        assert (answer.status, answer.code()) == (400, "bad_body")


async def test_json_body_has_its_own_limit(served: Served) -> None:
    answer = await served.ask("POST", "/v1/cluster/bootstrap", body=b" " * 100_000)
    assert answer.status == 413


async def test_hostile_name_is_escaped(served: Served) -> None:
    answer = await served.ask("GET", "/v1/kv/a?%0D%0AX-Evil:%20y=1")
    assert (answer.status, answer.code()) == (400, "bad_parameter")
    assert "X-Evil" not in answer.headers
    assert "\r" not in answer.json()["detail"]


async def test_an_unknown_expectation_is_417(served: Served) -> None:
    answer = await served.ask("PUT", "/v1/kv/a", body=b"", headers={"Expect": "a-miracle"})
    assert (answer.status, answer.code()) == (417, "expectation_failed")


async def test_a_bug_is_a_500_whose_outcome_is_unknown(
    served: Served, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise TypeError

    monkeypatch.setattr(keys, "end_write", fail)
    monkeypatch.setattr(exchange, "end_write", fail)
    monkeypatch.setattr(exchange.PlainPut, "respond", fail)
    monkeypatch.setattr(exchange, "Written", type(None))  # also breaks the templated path
    answer = await served.ask("PUT", "/v1/kv/a", body=b"v")
    assert (answer.status, answer.code()) == (500, "internal")
    assert answer.json()["outcome"] == "unknown"
    assert answer.headers["Connection"] == "close"
    assert "internal error" in caplog.text
    assert "/v1/kv/a" not in caplog.text
