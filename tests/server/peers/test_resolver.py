"""Connecting to peers by name while the name server is slow, down, or has a new address."""

import asyncio
import socket
import threading
from collections import Counter

import pytest

from raftkv.server.net.addresses import Address
from raftkv.server.peers import resolver
from tests.support.timing import time_limit
from tests.support.waiting import until

BOTH_LOOPS = True


class NameServer:
    """Resolves each name to a listening port on loopback, once the test lets it respond."""

    def __init__(self):
        self.listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(2)]
        self.first, self.second = (each.getsockname()[1] for each in self.listeners)
        self.ports = {}
        self.stalled = {}
        self.lookups = Counter()

    def getaddrinfo(self, host, _port, *, flags=0, **_):
        if flags & socket.AI_NUMERICHOST:
            raise socket.gaierror("not an IP address")
        self.lookups[host] += 1
        if host in self.stalled:
            self.stalled[host].wait(time_limit(30))
        if host not in self.ports:
            raise socket.gaierror("unknown name")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", self.ports[host]))]


@pytest.fixture
def names(monkeypatch):
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    monkeypatch.setattr(resolver, "LOOKUP_SECONDS_MAX", 30)
    yield server
    resolver._name.cache_clear()
    for event in server.stalled.values():
        event.set()
    for listener in server.listeners:
        listener.close()


async def reached(host):
    with await resolver.connect(Address(host, 7401)) as sock:
        return sock.getpeername()[1]


async def test_every_attempt_resolves_the_name_again(names):
    for port in (names.first, names.second):
        names.ports["n1.test"] = port
        assert await reached("n1.test") == port


async def test_a_name_that_times_out_has_one_lookup_and_delays_no_other(names):
    names.stalled["gone.test"] = threading.Event()
    names.ports["n1.test"] = names.first
    for _ in range(20):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(reached("gone.test"), 0.001)
    assert await reached("n1.test") == names.first
    await until(lambda: names.lookups["gone.test"], what="the lookup")
    assert names.lookups["gone.test"] == 1


async def test_a_late_result_is_used_by_the_next_attempt(names, monkeypatch):
    names.ports["n1.test"] = names.first
    await reached("n1.test")
    monkeypatch.setattr(resolver, "LOOKUP_SECONDS_MAX", 0.01)
    names.ports["n1.test"] = names.second
    responds = names.stalled["n1.test"] = threading.Event()
    assert await reached("n1.test") == names.first
    responds.set()
    await until(resolver._name(Address("n1.test", 7401))._lookup.done, what="the result")
    responds.clear()
    assert await reached("n1.test") == names.second


async def test_the_last_address_is_the_fallback(names):
    with pytest.raises(OSError, match=r"cannot resolve n1\.test: unknown name"):
        await reached("n1.test")
    names.ports["n1.test"] = names.first
    await reached("n1.test")
    names.ports.clear()
    assert await reached("n1.test") == names.first
