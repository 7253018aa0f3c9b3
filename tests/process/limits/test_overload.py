"""Excessive, slow and greedy clients against a real node (`make chaos`).

The node sheds load in bounded time and memory, keeps serving other clients, and recovers.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from time import monotonic

import aiohttp
import psutil
import pytest

from tests.support.cluster import Cluster, NodeProcess

pytestmark = [pytest.mark.process, pytest.mark.own_target, pytest.mark.timeout(400)]

MIB = 1 << 20
HEAD = "Host: localhost\r\n"


def rss_bytes(node: NodeProcess) -> int:
    rss: int = psutil.Process(node.pid).memory_info().rss
    return rss


@dataclass
class Flood:
    """An open-loop write load."""

    node: NodeProcess
    value: bytes
    responses: Counter[int] = field(default_factory=Counter)
    accepted_seconds: list[float] = field(default_factory=list)
    rss_bytes_max: int = 0

    async def run(self, count: int, per_second: float) -> None:
        tasks = []
        began_at = monotonic()
        for number in range(count):
            delay = began_at + number / per_second - monotonic()
            if delay > 0:
                await asyncio.sleep(delay)
            tasks.append(asyncio.create_task(self._put(number)))
            if number % 50 == 0:
                self.rss_bytes_max = max(self.rss_bytes_max, rss_bytes(self.node))
        for task in tasks:
            await task
            self.rss_bytes_max = max(self.rss_bytes_max, rss_bytes(self.node))

    async def _put(self, number: int) -> None:
        asked_at = monotonic()
        try:
            async with asyncio.timeout(60.0):
                reader, writer = await asyncio.open_connection("127.0.0.1", self.node.port)
                try:
                    head = f"PUT /v1/kv/flood/{number % 50} HTTP/1.1\r\n{HEAD}"
                    head += f"Connection: close\r\nContent-Length: {len(self.value)}\r\n\r\n"
                    writer.write(head.encode() + self.value)
                    line = await reader.readline()
                finally:
                    writer.close()
        except OSError, TimeoutError:
            self.responses[0] += 1
            return
        status = int(line.split()[1]) if line else 0
        self.responses[status] += 1
        if status in (200, 201):
            self.accepted_seconds.append(monotonic() - asked_at)


async def closed_loop(node: NodeProcess, value: bytes, seconds: float) -> float:
    """Measure the write rate of sixteen closed-loop clients."""
    done, end_at = 0, monotonic() + seconds

    async def client(number: int, session: aiohttp.ClientSession) -> None:
        nonlocal done
        while monotonic() < end_at:
            async with session.put(f"{node.url}/v1/kv/flood/{number}", data=value) as response:
                assert response.status in (200, 201)
                done += 1

    async with aiohttp.ClientSession() as session:
        await asyncio.gather(*(client(number, session) for number in range(16)))
    return done / seconds


async def test_tenfold_load_is_shed_and_the_node_recovers_in_seconds(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with Cluster(tmp_path, 3, ready_seconds=180) as cluster:
        node = await cluster.wait_leader()
        # Use large values, because the test cannot overload the node by request count.
        value = Random(1).randbytes(256 << 10)
        rate = await closed_loop(node, value, 4.0)
        before_bytes = rss_bytes(node)
        flood = Flood(node, value)
        # Ten times its capacity for three seconds, far more than it may queue.
        count = max(1200, min(3000, int(30 * rate)))
        await flood.run(count, 10 * rate)
        ended_at = monotonic()
        async with aiohttp.ClientSession() as session:
            while True:
                with suppress(aiohttp.ClientError, TimeoutError):
                    async with session.put(f"{node.url}/v1/kv/after", data=b"1") as response:
                        if response.status in (200, 201):
                            break
                assert monotonic() - ended_at < 10.0, "it does not recover"
                await asyncio.sleep(0.05)
        cluster.check_alive(cluster.nodes)
    accepted = sorted(flood.accepted_seconds)
    p99 = accepted[len(accepted) * 99 // 100]
    with capsys.disabled():
        print(  # noqa: T201 the figures are what the run is for
            f"\n{rate:.0f} writes/s of 256 KiB alone; at ten times that {dict(flood.responses)}, "
            f"p99 of the accepted {p99:.2f} s, {before_bytes / MIB:.0f} MiB before, at most "
            f"{flood.rss_bytes_max / MIB:.0f} MiB, served {monotonic() - ended_at:.2f} s after"
        )
    assert set(flood.responses) <= {0, 200, 201, 429, 503, 504}, flood.responses
    assert flood.responses[429] + flood.responses[503] > 0, "nothing was shed"
    # The request deadline is 5 s; the margin is for a busy machine.
    assert p99 < 15.0
    # The 128 MiB of queued bodies, plus copies for the disk, peers and store.
    assert flood.rss_bytes_max - before_bytes < 1024 * MIB


async def drip(port: int, first: bytes, drop: bytes, pause_seconds: float) -> bool:
    """Trickle data, and return whether the node closed the connection."""
    with suppress(OSError):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            writer.write(first)
            while not reader.at_eof():
                writer.write(drop)
                with suppress(TimeoutError):
                    await asyncio.wait_for(reader.read(4096), pause_seconds)
        finally:
            writer.transport.abort()
    return True


async def pipeline_unread(port: int) -> None:
    """Pipeline ten thousand requests on one socket without reading any response."""
    with suppress(OSError, TimeoutError):
        reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1)
        try:
            request = f"GET /v1/kv/greedy HTTP/1.1\r\n{HEAD}\r\n".encode()
            for _ in range(100):
                writer.write(request * 100)
                await asyncio.wait_for(writer.drain(), 30.0)
        finally:
            del reader
            writer.transport.abort()


async def test_slow_and_greedy_clients_do_not_affect_others(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with (
        Cluster(tmp_path, 1, ready_seconds=180) as cluster,
        aiohttp.ClientSession() as session,
    ):
        (node,) = cluster.nodes
        async with session.put(f"{node.url}/v1/kv/greedy", data=bytes(200_000)) as response:
            assert response.status == 201
        before_bytes = rss_bytes(node)
        get = f"GET /v1/kv/a HTTP/1.1\r\n{HEAD}X-Slow: ".encode()
        put = f"PUT /v1/kv/a HTTP/1.1\r\n{HEAD}".encode()
        slow = [
            *(drip(node.port, get, b"a", 2.0) for _ in range(1000)),
            *(
                drip(node.port, put + b"Content-Length: 1000000\r\n\r\n", b"", 2.0)
                for _ in range(100)
            ),
            *(
                drip(node.port, put + b"Content-Length: 1000000\r\n\r\n", b"x", 1.0)
                for _ in range(100)
            ),
            *(
                drip(node.port, put + b"Transfer-Encoding: chunked\r\n\r\n", b"1\r\nx\r\n", 0.5)
                for _ in range(50)
            ),
            *(pipeline_unread(node.port) for _ in range(5)),
        ]
        began_at = monotonic()
        crowd = asyncio.gather(*slow)
        took_seconds, peak_bytes = [], before_bytes
        while not crowd.done():
            asked_at = monotonic()
            async with session.put(f"{node.url}/v1/kv/other", data=b"1") as response:
                assert response.status in (200, 201)
            took_seconds.append(monotonic() - asked_at)
            peak_bytes = max(peak_bytes, rss_bytes(node))
            assert monotonic() - began_at < 180.0, "slow clients are never cut off"
            await asyncio.sleep(0.1)
        await crowd
        cluster.check_alive(cluster.nodes)
    took_seconds.sort()
    with capsys.disabled():
        print(  # noqa: T201 the figures are what the run is for
            f"\n1255 slow clients were gone after {monotonic() - began_at:.0f} s; others waited "
            f"{took_seconds[len(took_seconds) // 2]:.3f} s (median), "
            f"{took_seconds[len(took_seconds) * 99 // 100]:.3f} s (p99); "
            f"{(peak_bytes - before_bytes) / MIB:.0f} MiB more"
        )
    assert took_seconds[len(took_seconds) * 99 // 100] < 5.0
    assert peak_bytes - before_bytes < 256 * MIB
