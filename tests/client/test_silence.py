"""A node goes silent behind a load balancer, and its connections stay open.

Each timeout here is far longer than the test may take, so only failing over can pass it.
"""

import asyncio
import socket
import sys

import pytest

from raftkv.client import Client
from tests.client.balancer import balancer
from tests.client.contract_server import contract_server
from tests.client.test_locks import eventually, queued

pytestmark = pytest.mark.process


@pytest.fixture
async def service(raftkv_server):
    """One URL, and a function that silences all connections made so far."""
    async with balancer(raftkv_server.url) as doomed, balancer(doomed.url) as front:

        def silence():
            front.silent.add(doomed.url)
            front.backends = [raftkv_server.url]

        async with Client(front.url, timeout_seconds=600, prefer_leader=False) as client:
            yield client, silence


async def fill_pool(client):
    await asyncio.gather(*(client.get("k") for _ in range(20)))


@pytest.mark.long
async def test_calls_move(service):
    client, silence = service
    await fill_pool(client)
    silence()
    async with asyncio.timeout(15):
        assert await asyncio.gather(client.increment("n"), client.get("k")) == [1, None]
        for number in range(2, 20):  # none of these may try another dead connection
            assert await client.increment("n") == number


@pytest.mark.long
async def test_short_locks_and_leases_survive(service):
    client, silence = service
    async with client.lock("jobs", 3) as lock, client.lease(3) as lease:
        await fill_pool(client)
        silence()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(lock.lost.wait(), 4)
        assert not lease.is_lost


@pytest.mark.long
async def test_waiters_and_watches_move(service, raftkv_server):
    client, silence = service

    async def wait():
        async with client.lock("jobs", 600) as lock:
            return lock.token

    async with raftkv_server.async_client() as other, client.watch(key="k") as watch:
        held = await other.acquire_lock("jobs", 600, owner="other")
        waiting = asyncio.create_task(wait())
        await queued(other, "jobs", 1)
        silence()
        await other.release_lock("jobs", held.token)
        await other.put("k", "")
        async with asyncio.timeout(15):
            token, event = await asyncio.gather(waiting, watch.get())
        assert (token > held.token, event.key) == (True, b"k")


@pytest.mark.long
async def test_heartbeats_keep_an_idle_watch_on_its_connection(raftkv_server):
    async with balancer(raftkv_server.url) as front, Client(front.url) as client:
        async with client.watch(key="k") as watch:
            with pytest.raises(TimeoutError):
                await watch.get(4)
        assert next(front._turns) == 1


async def test_slow_response_still_counts(raftkv_server, monkeypatch):
    monkeypatch.setattr("raftkv.client.transport._HEDGE_SECONDS", 0.02)
    async with (
        balancer(raftkv_server.url) as front,
        Client(front.url, timeout_seconds=600, prefer_leader=False) as client,
    ):
        front.silent.add(raftkv_server.url)
        adding = asyncio.create_task(client.increment("n"))

        async def has_hedged():
            return len(front._handlers) == 3

        await eventually(has_hedged)
        front.silent.clear()
        assert await adding == 1
        assert await client.increment("n") == 2


@pytest.mark.skipif(sys.platform != "linux", reason="the options differ between platforms")
async def test_kernel_probes_connections():
    async with contract_server() as server, Client(server.url) as client:
        await client.get("k")
        ((protocol, _),) = next(iter(client._transport._connector._conns.values()))
        option = protocol.transport.get_extra_info("socket").getsockopt
        assert option(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert option(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 1
        assert option(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 3000
