"""Outages of single connections, through socket filters that drop their packets."""

import asyncio
import ctypes
import socket
import struct
from contextlib import ExitStack, contextmanager, suppress

import psutil

from raftkv.client import Client
from raftkv.server.api.settings import ApiSettings
from tests.client.outages import fill
from tests.network.support import pytestmark
from tests.server.http.fake_driver import FakeDriver
from tests.server.http.harness import serving
from tests.support.waiting import until

__all__ = ["pytestmark"]

# Longer than the 3 s after which the kernel would end a connection.
OUTAGE_SECONDS = 4.5
_SO_ATTACH_FILTER, _SO_DETACH_FILTER = 26, 27
_DROP_ALL = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))  # BPF for "return 0"


def connections_to(port):
    """Return the descriptors with which this process is connected to a port."""
    found = psutil.Process().net_connections("tcp4")
    return [each.fd for each in found if each.raddr == ("127.0.0.1", port)]


@contextmanager
def losing_packets(port):
    """Drop all packets that arrive for this process's present connections to a port."""
    program = struct.pack("HP", 1, ctypes.addressof(_DROP_ALL))
    with ExitStack() as stack:
        descriptors = connections_to(port)
        assert descriptors
        for descriptor in descriptors:
            copy = stack.enter_context(
                socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM)
            )
            copy.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, program)
            stack.callback(_detach, copy)
        yield


def _detach(sock):
    with suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)


async def test_work_outlasts_a_loss_of_packets(node):
    """A backup and a write that must not be repeated wait. The others resume."""
    fill(node)

    async def count(values):
        return len([None async for _ in values])

    async with (
        Client(node.direct_url, timeout_seconds=60, retry_writes=False) as client,
        Client(node.direct_url, timeout_seconds=60) as other,
        client.backup() as backup,
        client.watch(key="n") as watch,
    ):
        chunks, items = aiter(backup), other.stream(b"k")
        await asyncio.gather(anext(chunks), anext(items), client.get("n"))
        with losing_packets(node.port):
            work = asyncio.gather(count(chunks), count(items), client.increment("n"), watch.get())
            await asyncio.sleep(OUTAGE_SECONDS)
        _, rest, counter, event = await work
    assert (rest, counter, event.key) == (23, 1, b"n")


async def test_long_poll_leaves_a_dead_connection(node):
    async with Client(node.direct_url, timeout_seconds=600) as client:
        revision = (await client.put("k", "old")).revision
        waiting = asyncio.create_task(client.wait_for_change("k", after=revision, wait_seconds=300))
        while b"raftkv_watchers 1" not in node.call("GET", "/metrics")[1]:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        with losing_packets(node.port):
            await asyncio.to_thread(node.put, "k", "new")
            assert (await waiting).item.text == "new"


async def test_limit_on_unread_responses_does_not_end_an_outage() -> None:
    driver = FakeDriver(gate=asyncio.Event())
    settings = ApiSettings("n1", unread_seconds_max=0.2)
    async with serving(driver, settings=settings) as served, served.connect() as raw:
        raw.send(b"GET /v1/kv/a HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await until(lambda: driver.waiting)
        with losing_packets(served.port):
            driver.gate.set()
            await asyncio.sleep(1)  # the outage itself
        assert (await raw.answer()).status == 404
