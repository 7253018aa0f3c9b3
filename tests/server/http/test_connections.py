"""Admission control at a listener's connection limit."""

import asyncio
import math
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from raftkv.server.api.settings import ApiSettings
from raftkv.server.web import connection
from tests.server.http.fake_driver import FakeDriver
from tests.server.http.harness import Raw, Served, serving
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("both_ways")
BOTH_LOOPS = True

HOST = b" HTTP/1.1\r\nHost: localhost\r\n"
GET = b"GET /v1/kv/a" + HOST + b"\r\n"
STATUS = b"GET /v1/status" + HOST + b"\r\n"


@pytest.fixture(autouse=True)
def _idle_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "IDLE_SECONDS_MIN", 0.05)
    monkeypatch.setattr(connection, "SILENT_SECONDS_MIN", 0.05)
    monkeypatch.setattr(connection, "_RESCAN_SECONDS", 0.0)


@asynccontextmanager
async def full(driver: FakeDriver | None = None) -> AsyncIterator[tuple[Served, Raw, Raw]]:
    """A listener with a limit of two, and two clients. The second was served first."""
    async with (
        serving(driver, settings=ApiSettings("n1", connections_max=2)) as served,
        served.connect() as second,
    ):
        assert await ask(second) == 404
        async with served.connect() as first:
            assert await ask(first) == 404
            yield served, first, second


async def ask(raw: Raw, request: bytes = GET) -> int:
    raw.send(request)
    return (await raw.answer()).status


def counted(served: Served, name: str) -> float:
    text = served.metrics.render(served.driver.state, served.driver.members).decode()
    (line,) = (line for line in text.splitlines() if line.startswith(f"raftkv_{name}_total "))
    return float(line.split()[1])


@pytest.mark.parametrize("request_of_first", [GET, STATUS])
async def test_new_client_evicts_the_longest_idle_one(
    request_of_first: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    def after_a_pause(each, is_evictable=connection._is_evictable):
        # A process that is preempted during the scan must find the same order.
        time.sleep(0.01)  # noqa: TID251
        return is_evictable(each)

    monkeypatch.setattr(connection, "_is_evictable", after_a_pause)
    async with full() as (served, first, second):
        assert await ask(first, request_of_first) in (200, 404)
        await asyncio.sleep(0.08)
        async with served.connect() as third:
            assert await ask(third) == 404
            assert await second.until_closed() == b""
            assert await ask(first) == 404
        assert counted(served, "http_connections_evicted") == 1
        assert counted(served, "http_connections_refused") == 0


@pytest.mark.long
async def test_silent_client_does_not_block_others() -> None:
    async with full() as (served, _, _):
        for _ in range(5):
            await asyncio.sleep(0.08)
            async with served.connect(), served.connect():
                await asyncio.sleep(0.08)
                assert (await served.ask("GET", "/v1/kv/a")).status == 404


async def test_clients_without_a_request_are_evicted_first() -> None:
    settings = ApiSettings("n1", connections_max=3)
    async with serving(settings=settings) as served, served.connect() as heard:
        assert await ask(heard) == 404
        async with served.connect() as silent:
            await until(lambda: served.server.connection_count == 2)
            assert await ask(heard) == 404
            async with served.connect() as status:
                assert await ask(status, STATUS) == 200
                await asyncio.sleep(0.08)
                assert (await served.ask("GET", "/v1/kv/a")).status == 404
                assert await silent.until_closed() == b""
                assert await ask(heard) == 404
                assert await ask(status, STATUS) == 200


async def test_at_the_limit_clients_get_429_and_probes_and_admins_are_served(
    caplog: pytest.LogCaptureFixture,
) -> None:
    driver = FakeDriver()
    async with full(driver) as (served, first, second):
        driver.gate = asyncio.Event()
        first.send(GET)
        second.send(GET)
        await until(lambda: driver.waiting == 2)
        await asyncio.sleep(0.08)
        for _ in range(3):
            answer = await served.ask("PUT", "/v1/kv/a", body=b"x" * 100_000)
            assert (answer.status, answer.code()) == (429, "overloaded")
            assert answer.headers["Retry-After"] == "1"
            assert answer.headers["Connection"] == "close"
            assert "connection limit" in answer.json()["detail"]
        assert (await served.ask("GET", "/no/such/path")).status == 429
        for path in ("/livez", "/readyz", "/metrics", "/v1/status", "/v1/cluster"):
            assert (await served.ask("GET", path)).status == 200
        driver.gate.set()
        assert (await served.ask("POST", "/v1/maintenance/snapshot")).status == 200
        assert not driver.commands
        assert (await first.answer()).status == (await second.answer()).status == 404
        assert counted(served, "http_connections_refused") >= 9
    told = [each for each in caplog.records if "rejecting clients" in each.message]
    assert len(told) == 1


async def test_guest_connections_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "GUESTS_MAX", 1)
    driver = FakeDriver()
    async with full(driver) as (served, first, second):
        driver.gate = asyncio.Event()
        first.send(GET)
        second.send(GET)
        await until(lambda: driver.waiting == 2)
        async with served.connect() as silent:
            # The only guest slot is freed once its client has been silent briefly.
            assert (await served.ask("GET", "/livez")).status == 200
            assert await silent.until_closed() == b""


async def test_closing_connection_is_not_idle() -> None:
    """A client that is slow to close frees one slot, not many."""
    async with full() as (served, _, _):
        await asyncio.sleep(0.08)
        for each in served.server.each_connection():
            assert time.perf_counter() - each.idle_since > 0.05
            each.force_close()
            assert each.idle_since == math.inf
