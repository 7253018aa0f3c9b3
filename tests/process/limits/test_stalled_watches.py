"""A thousand watchers on one node, some of which stop reading."""

import asyncio
import re
import socket
from contextlib import AsyncExitStack, aclosing, closing, suppress
from pathlib import Path

import aiohttp
import pytest

from benchmarks.fan_out import fan_out
from raftkv.client import Client
from tests.support.cluster import Cluster, NodeProcess, metric
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(240)]

WATCHERS = 1000
STALLED = 20
RATE = 50
SECONDS = 6
VALUE = b"\x61" * (64 << 10)
# Twice what the kernel (4 MiB) and the node (1 MiB) buffer for a connection.
WRITES_MAX = 160
# The receive buffer of a stalled reader.
RECEIVE_BYTES = 4 << 10
END_SECONDS_MAX = 30.0

_PUT = re.compile(rb"event: put\ndata: [^\n]*\nid: [0-9a-f]{16}:(\d+)\n\n")


async def test_stalled_watcher_is_disconnected_and_can_resume(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path) as cluster, AsyncExitStack() as stack:
        leader = await cluster.wait_leader()
        stalled = [stack.enter_context(closing(Stalled(leader))) for _ in range(STALLED)]
        for reader in stalled:
            await reader.start()
        assert await metric(leader, "raftkv_watchers") == STALLED
        async with asyncio.TaskGroup() as group:
            fanning_out = group.create_task(
                fan_out(leader, watchers=WATCHERS - STALLED, rate=RATE, seconds=SECONDS)
            )
            await until_all_watch(leader)
            revisions = await write_until_all_are_cut(leader)
        # The other watchers are unaffected.
        result = fanning_out.result()
        print(result.describe())  # noqa: T201 pytest shows it with the failure
        assert result.faults() == []
        assert result.tally.received == (WATCHERS - STALLED) * RATE * SECONDS
        # A disconnected watcher resumes after its last event and misses nothing.
        for reader in stalled:
            read = await reader.until_cut()
            assert 0 < len(read) < len(revisions)
            assert read + await rest(cluster, after=read[-1], last=revisions[-1]) == revisions


class Stalled:
    """A watch that reads its first event and then stalls."""

    def __init__(self, node: NodeProcess) -> None:
        self._port = node.port
        self._socket = socket.socket()
        # Set this before connecting, because the window is negotiated in the handshake.
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BYTES)
        self._socket.setblocking(False)

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        await loop.sock_connect(self._socket, ("127.0.0.1", self._port))
        request = b"GET /v1/watch?prefix=stalled/ HTTP/1.1\r\nHost: localhost\r\n\r\n"
        await loop.sock_sendall(self._socket, request)
        headers = b""
        while b"event: progress" not in headers:
            chunk = await loop.sock_recv(self._socket, 1024)
            assert chunk, headers
            headers += chunk

    def close(self) -> None:
        self._socket.close()

    async def until_cut(self) -> list[int]:
        """Read the remaining data and return the revisions that arrived completely."""
        loop = asyncio.get_running_loop()
        data = bytearray()
        async with asyncio.timeout(END_SECONDS_MAX):
            with suppress(ConnectionResetError):
                while chunk := await loop.sock_recv(self._socket, 1 << 20):
                    data += chunk
        return [int(revision) for revision in _PUT.findall(data)]


async def until_all_watch(node: NodeProcess) -> None:
    async def poll() -> bool:
        return await metric(node, "raftkv_watchers") >= WATCHERS

    await until(poll, 2 * END_SECONDS_MAX, what="all watch")


async def write_until_all_are_cut(node: NodeProcess) -> list[int]:
    """Write until the watchers are dropped, then once more, and return the revisions.

    Each write waits for its event. If the hub fell behind the writes, the stalled watches would be
    catching up from the history, and would be paused instead of disconnected.
    """
    revisions: list[int] = []
    async with (
        aiohttp.ClientSession() as session,
        Client([node.url]) as client,
        client.watch(prefix=b"stalled/") as watch,
        aclosing(watch.groups()) as groups,
    ):

        async def put() -> None:
            url = f"{node.url}/v1/kv/stalled/{len(revisions)}"
            async with session.put(url, data=VALUE) as response:
                assert response.status == 201
                revisions.append(int(response.headers["X-RaftKV-Revision"]))
            assert [event.revision for event in await anext(groups)] == revisions[-1:]

        while await metric(node, "raftkv_watches_cut_total") < STALLED:
            assert len(revisions) < WRITES_MAX, "the stalled watchers are not disconnected"
            await put()
        await put()
    return revisions


async def rest(cluster: Cluster, *, after: int, last: int) -> list[int]:
    """Resume a watch after one revision and return what it receives up to another."""
    revisions: list[int] = []
    async with (
        asyncio.timeout(END_SECONDS_MAX),
        Client(cluster.urls) as client,
        client.watch(prefix=b"stalled/", from_revision=after) as watch,
    ):
        async for event in watch:
            revisions.append(event.revision)
            if event.revision >= last:
                break
    return revisions
