"""A node goes silent behind a load balancer, and its connections stay open.

Each timeout here is far longer than the test may take, so only failing over can pass it.
"""

import asyncio
import socket
import sys

import psutil
import pytest

from raftkv.client import Client
from tests.client.locking import queued
from tests.client.support import skippable_clock
from tests.support.proxy import CLIENT, Proxy
from tests.support.waiting import until


@pytest.fixture
async def front(node):
    """A balancer whose first backend will go silent."""
    async with Proxy(node.url) as doomed, Proxy(doomed.url) as made:
        yield made


@pytest.fixture
async def service(node, front):
    """A client, and a function that silences all connections that it has made so far."""

    def silence():
        front.links.cut(CLIENT, *front.targets)
        front.targets = [node.url]

    async with Client(front.url, timeout_seconds=600, prefer_leader=False) as client:
        yield client, silence


async def fill_pool(client):
    await asyncio.gather(*(client.get("k") for _ in range(20)))


@pytest.mark.long
async def test_calls_move(service, front):
    client, silence = service
    await fill_pool(client)
    silence()
    assert await asyncio.gather(client.increment("n"), client.get("k")) == [1, None]
    for number in range(2, 20):
        assert await client.increment("n") == number
    assert front.links.effects()["cut"] == 2  # no later call has tried another dead connection


async def test_short_locks_and_leases_survive(service, front, node, monkeypatch):
    """The TTL is short in comparison with the fixed intervals between attempts."""
    for name in ("protocol.retries._HEDGE_SECONDS", "keepalive.RETRY_SECONDS"):
        monkeypatch.setattr(f"raftkv.client.{name}", 3600)
    client, silence = service
    skip = skippable_clock()
    async with client.lock("jobs", 600) as lock, client.lease(600) as lease:
        await fill_pool(client)
        silence()
        for _ in range(80):  # the client's time passes only as fast as the node works
            skip(10)
            await asyncio.to_thread(node.put, "tick", "")
        assert (lock.is_lost, lease.is_lost) == (False, False)
    assert front.links.effects()["cut"]


@pytest.mark.long
async def test_waiters_and_watches_move(service, node, monkeypatch):
    monkeypatch.setattr("raftkv.client.locks.waiter._WAIT_SECONDS_MAX", 600)
    monkeypatch.setattr("raftkv.client.watch._READ_TIMEOUT_SECONDS", 600)
    client, silence = service

    async def wait():
        async with client.lock("jobs", 600) as lock:
            return lock.token

    async with Client(node.url, timeout_seconds=60) as other, client.watch(key="k") as watch:
        held = await other.acquire_lock("jobs", 600, owner="other")
        waiting = asyncio.create_task(wait())
        await queued(other, "jobs", 1)
        silence()
        await other.release_lock("jobs", held.token)
        await other.put("k", "")
        token, event = await asyncio.gather(waiting, watch.get())
        assert (token > held.token, event.key) == (True, b"k")


@pytest.mark.long
async def test_heartbeats_keep_an_idle_watch_on_its_connection(node):
    async with Proxy(node.url) as front, Client(front.url) as client:
        async with client.watch(key="k") as watch:
            with pytest.raises(TimeoutError):
                await watch.get(4)
        assert front.accepted_count == 1


async def test_slow_response_still_counts(node, monkeypatch):
    monkeypatch.setattr("raftkv.client.protocol.retries._HEDGE_SECONDS", 0.02)
    async with (
        Proxy(node.url) as front,
        Client(front.url, timeout_seconds=600, prefer_leader=False) as client,
    ):
        front.links.cut(CLIENT, node.url)
        adding = asyncio.create_task(client.increment("n"))

        async def has_hedged():
            return len(front.connections) == 3

        await until(has_hedged, 60)
        front.links.heal()
        assert await adding == 1
        assert await client.increment("n") == 2


@pytest.mark.skipif(sys.platform != "linux", reason="the options differ between platforms")
async def test_kernel_probes_connections(node):
    async with Client(node.url, timeout_seconds=60) as client:
        await client.get("k")
        connections = psutil.Process().net_connections("tcp4")
        fd = next(each.fd for each in connections if each.raddr == ("127.0.0.1", node.relay.port))
        with socket.fromfd(fd, socket.AF_INET, socket.SOCK_STREAM) as pooled:
            assert pooled.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            assert pooled.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 1
            assert pooled.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 3000
