"""Clients cannot exhaust a node's file descriptors or memory."""

import asyncio
import resource
import socket
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.process.memory_group import memory_group
from tests.support.certificates import Authority
from tests.support.cluster import COMMAND, Cluster, NodeProcess
from tests.support.waiting import until, until_sync

pytestmark = pytest.mark.process

FILES_MAX = 128
MEBIBYTE = 1 << 20


def limited(files: str) -> Sequence[str]:
    """Wrap the node command in a shell that sets ``ulimit`` to ``files``."""
    return ("/bin/sh", "-c", f'ulimit {files} && exec "$@"', "sh", *COMMAND)


@asynccontextmanager
async def limited_cluster(
    directory: Path, files: str, count: int = 3, extra: Sequence[str] = ()
) -> AsyncIterator[Cluster]:
    cluster = Cluster(directory, count, extra)
    for node in cluster.nodes:
        node.command = limited(files)
    async with cluster:
        yield cluster


class Client:
    """An HTTP keep-alive connection."""

    def __init__(self, node: NodeProcess) -> None:
        self._connection = HTTPConnection("127.0.0.1", node.port, timeout=60)

    async def ask(self, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        return await asyncio.to_thread(self._ask, method, path, body)

    def _ask(self, method: str, path: str, body: bytes | None) -> tuple[int, bytes]:
        self._connection.request(method, path, body)
        response = self._connection.getresponse()
        return response.status, response.read()

    def close(self) -> None:
        self._connection.close()


async def once(node: NodeProcess, method: str, path: str, body: bytes | None = None) -> int:
    client = Client(node)
    try:
        return (await client.ask(method, path, body))[0]
    finally:
        client.close()


async def let_in(node: NodeProcess) -> Client:
    """Connect until a request succeeds; very recent connections are not evicted yet."""

    async def poll() -> Client | None:
        client = Client(node)
        try:
            status, _ = await client.ask("GET", "/v1/kv/a")
        except OSError:
            status = 0
        if status in (200, 404):
            return client
        client.close()
        return None

    return await until(poll, 10, what=f"{node.name} takes a client")


def more_files(held: ExitStack) -> None:
    """Raise this process's file limit, so that it can hold the client ends."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    held.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))


def idle_clients(nodes: Sequence[NodeProcess], held: ExitStack) -> None:
    """Open twice as many connections to each node as its file limit."""
    more_files(held)
    for node in nodes:
        for _ in range(2 * FILES_MAX):
            held.enter_context(socket.create_connection(("127.0.0.1", node.port), timeout=30))


@pytest.mark.long
async def test_idle_clients_beyond_the_file_limit_do_not_block_others(tmp_path: Path) -> None:
    extra = ("--snapshot-min-bytes", str(MEBIBYTE))
    async with limited_cluster(tmp_path, f"-n {FILES_MAX}", extra=extra) as cluster:
        with ExitStack() as held:
            idle_clients(cluster.nodes, held)
            leader = await cluster.wait_leader()
            writer = await let_in(leader)
            held.callback(writer.close)
            # Write more than one log segment, with frequent snapshots.
            for number in range(70):
                status, _ = await writer.ask("PUT", f"/v1/kv/{number % 3}", bytes(MEBIBYTE))
                assert status in (200, 201)
            for node in cluster.nodes:
                assert await once(node, "POST", "/v1/maintenance/snapshot") == 200
            assert await once(leader, "POST", "/v1/maintenance/compact", b'{"revision":9}') == 200
            other = next(node for node in cluster.nodes if node is not leader)
            other.kill()
            other.start()
            await cluster.wait_ready([other])
            idle_clients([other], held)
            for node in cluster.nodes:
                assert await once(node, "GET", "/livez") == 200
                last = await let_in(node)
                assert (await last.ask("PUT", "/v1/kv/last", b"1"))[0] in (200, 201)
                last.close()
            cluster.check_alive(cluster.nodes)


@pytest.mark.long
async def test_idle_tls_clients_do_not_cause_an_oom_kill(tmp_path: Path) -> None:
    """At 48 KiB each, 2,500 connections would exceed the node's memory limit."""
    authority = Authority(tmp_path / "ca")
    issued = authority.issue("n1")
    tls = authority.client_context()
    extra = ("--tls-cert", str(issued.cert), "--tls-key", str(issued.key))
    with memory_group("idle-clients") as group, ExitStack() as held:
        group.limit(128 * MEBIBYTE)
        cluster = Cluster(tmp_path, 1, extra, tls=tls)
        (node,) = cluster.nodes
        node.command = group.command(*COMMAND)

        def is_served() -> bool:
            connected = socket.create_connection(("127.0.0.1", node.port), timeout=30)
            client = held.enter_context(tls.wrap_socket(connected, server_hostname="localhost"))
            client.sendall(b"GET /v1/kv/a HTTP/1.1\r\nHost: localhost\r\n\r\n")
            status = client.recv(4096).split()[1]
            assert status in (b"404", b"429")
            return status == b"404"

        def come() -> None:
            for _ in range(2500):
                # A fast machine fills all places before the first connection may be evicted.
                until_sync(is_served, 10)

        async with cluster:
            more_files(held)
            await asyncio.to_thread(come)
            assert group.kills == 0
            assert await cluster.status(node) is not None


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="macOS knows no number for unlimited")
async def test_a_node_raises_its_soft_limit_of_open_files(tmp_path: Path) -> None:
    async with limited_cluster(tmp_path, "-S -n 100", count=1) as cluster:
        limits = resource.prlimit(cluster.nodes[0].pid, resource.RLIMIT_NOFILE)
        assert limits[0] == limits[1] > 100


@pytest.mark.skipif(sys.platform != "linux", reason="takes files from a process that runs")
@pytest.mark.long
async def test_a_snapshot_is_refused_and_the_log_waits_while_no_file_can_be_opened(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, count=1) as cluster:
        (node,) = cluster.nodes
        client = Client(node)
        assert (await client.ask("PUT", "/v1/kv/a", b"1"))[0] == 201
        limits = resource.prlimit(node.pid, resource.RLIMIT_NOFILE, (8, 20_000))
        status, body = await client.ask("POST", "/v1/maintenance/snapshot")
        assert (status, b"Too many open files" in body) == (409, True), body

        async def write() -> None:
            for _ in range(66):
                status, _ = await client.ask("PUT", "/v1/kv/a", bytes(MEBIBYTE))
                assert status == 200

        async def waits() -> bool:
            return "file descriptor: open" in node.log.read_text()

        writing = asyncio.create_task(write())
        await until(waits, 60, what="the log needs another file")
        assert not writing.done()
        resource.prlimit(node.pid, resource.RLIMIT_NOFILE, limits)
        async with asyncio.timeout(60):
            await writing
        assert (await client.ask("POST", "/v1/maintenance/snapshot"))[0] == 200
        client.close()
