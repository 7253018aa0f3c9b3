"""On SIGTERM a node becomes unready, serves until the drain ends, and exits with code 0."""

import asyncio
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from time import monotonic

import aiohttp
import pytest

from tests.support.cluster import Cluster, NodeProcess
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.process

# No wait in these tests lasts as long as this drain, the limit of any drain, or this election
# timeout. `tests/server/process/test_drain.py` checks the duration of each phase in virtual time.
WAIT_SECONDS = 30.0
LONG_DRAIN = ("--drain-seconds", "40")
NO_ELECTIONS = ("--election-ms", "60000")


@asynccontextmanager
async def steady(directory: Path, *flags: str) -> AsyncIterator[tuple[Cluster, NodeProcess]]:
    """Yield a cluster and its leader, which changes only if it hands over."""
    cluster = Cluster(directory, extra=flags)
    first, leader, third = cluster.nodes
    for node in (leader, third):
        node.arguments = [*node.arguments, *NO_ELECTIONS]
    async with cluster, aiohttp.ClientSession() as client:
        target = {"target": (await cluster.wait_recovered(leader))["member_id"]}

        async def has_taken_over() -> bool:
            async with client.post(f"{first.url}/v1/cluster/leader", json=target):
                return await cluster.leader() is leader

        await until(has_taken_over, WAIT_SECONDS, what=f"{leader.name} leads")
        # Its short timeout was needed only for the first election.
        first.kill()
        first.arguments = [*first.arguments, *NO_ELECTIONS]
        first.start()
        await cluster.wait_ready()
        yield cluster, leader


async def wait_draining(cluster: Cluster, node: NodeProcess) -> None:
    async def poll() -> bool:
        status = await cluster.status(node)
        return status is not None and status["state"] == "draining"

    await until(poll, WAIT_SECONDS, what=f"{node.name} drains")


@pytest.mark.long
async def test_drain_of_the_leader(tmp_path: Path) -> None:
    async with (
        steady(tmp_path, *LONG_DRAIN) as (cluster, leader),
        aiohttp.ClientSession() as client,
    ):
        async with client.put(f"{leader.url}/v1/kv/a", data=b"1") as response:
            assert response.status == 201
            assert response.headers.get("Connection") != "close"
        leader.send_signal(signal.SIGTERM)

        async def not_ready() -> bool:
            async with client.get(f"{leader.url}/readyz") as response:
                return response.status == 503

        async def write() -> None:
            # Each write needs a new connection, so the listener must still be open.
            async with client.put(f"{leader.url}/v1/kv/a", data=b"2") as response:
                assert (response.status, response.headers["Connection"]) == (200, "close")

        async def successor_while_writing() -> NodeProcess | None:
            await write()
            found = await cluster.leader()
            return None if found is leader else found

        await until(not_ready, WAIT_SECONDS, what="not ready")
        successor = await until(successor_while_writing, WAIT_SECONDS, what="another node leads")
        for _ in range(20):
            await write()
        leader.send_signal(signal.SIGINT)
        assert await leader.wait_exit(WAIT_SECONDS) == 0
        async with client.get(f"{successor.url}/v1/kv/a") as response:
            assert await response.read() == b"2"


@pytest.mark.long
async def test_drain_finishes_although_clients_reconnect(tmp_path: Path) -> None:
    async with steady(tmp_path, "--drain-seconds", "1") as (_, leader):
        connector = aiohttp.TCPConnector(limit=0)
        async with aiohttp.ClientSession(connector=connector) as client:
            served = [0]

            async def come_back(number: int) -> float:
                """Write until the listener is closed, and return when that was."""
                while True:
                    try:
                        url = f"{leader.url}/v1/kv/{number}"
                        async with client.put(url, data=b"1") as response:
                            assert response.status in (200, 201), await response.text()
                            served[0] += 1
                    except aiohttp.ClientConnectorError:
                        return monotonic()

            clients = [asyncio.create_task(come_back(number)) for number in range(64)]

            async def is_loaded() -> bool:
                return served[0] > 500

            await until(is_loaded, WAIT_SECONDS, what="the load runs")
            signalled_at = monotonic()
            leader.send_signal(signal.SIGTERM)
            assert await leader.wait_exit(WAIT_SECONDS) == 0
            assert "draining for 1 s" in leader.log.read_text()
            # Every client stopped on a refused connection; none had a request interrupted.
            refused_at = await asyncio.gather(*clients)
            assert min(refused_at) - signalled_at > 0.99  # the node's clock counts milliseconds


async def test_node_that_was_never_ready_exits_immediately(tmp_path: Path) -> None:
    async with Cluster(tmp_path, count=0) as cluster:
        lonely = cluster.new_node("lonely", (free_port(), free_port()), LONG_DRAIN)
        cluster.nodes.append(lonely)
        lonely.start()
        await until(lambda: cluster.status(lonely), WAIT_SECONDS, what="it answers")
        lonely.send_signal(signal.SIGTERM)
        assert await lonely.wait_exit(WAIT_SECONDS) == 0
        assert "draining for 0 s" in lonely.log.read_text()


@pytest.mark.long
async def test_requests_pending_at_the_end_get_a_response(tmp_path: Path) -> None:
    async with steady(tmp_path, "--drain-seconds", "0") as (cluster, node):
        for other in cluster.nodes:
            if other is not node:
                other.kill()
        async with aiohttp.ClientSession() as client:
            asked = asyncio.create_task(
                client.put(f"{node.url}/v1/kv/a?timeout=60s", data=b"1").__aenter__()
            )

            async def is_pending() -> bool:
                status = await cluster.status(node)
                return status is not None and status["pending_requests"] > 0

            await until(is_pending, WAIT_SECONDS, what="the write is pending")
            for number in (signal.SIGTERM, signal.SIGINT):
                node.send_signal(number)
            assert await node.wait_exit(WAIT_SECONDS) == 0
            response = await asked
            problem = await response.json(content_type=None)
            response.release()
            assert (response.status, problem["outcome"]) == (504, "unknown")


@pytest.mark.long
async def test_leadership_does_not_bounce_between_draining_nodes(tmp_path: Path) -> None:
    # As when a StatefulSet or its cluster is deleted.
    async with Cluster(tmp_path, extra=LONG_DRAIN) as cluster:
        await cluster.wait_leader()
        async with aiohttp.ClientSession() as client:
            url = cluster.nodes[0].url
            for node in cluster.nodes:
                node.send_signal(signal.SIGTERM)
            for node in cluster.nodes:
                await wait_draining(cluster, node)
            draining_at = monotonic()
            terms: list[int] = []
            while len(terms) < 2 or monotonic() - draining_at < 1.5:
                async with client.put(f"{url}/v1/kv/a", data=b"1") as response:
                    assert response.status in (200, 201)
                async with client.get(f"{url}/v1/status") as response:
                    terms.append((await response.json())["term"])
        for node in cluster.nodes:
            node.send_signal(signal.SIGINT)
        for node in cluster.nodes:
            assert await node.wait_exit(WAIT_SECONDS) == 0
        # A node signalled slightly later may have taken over first.
        assert terms[-1] - terms[0] <= 2


@pytest.mark.long
async def test_second_signal_skips_the_drain(tmp_path: Path) -> None:
    async with Cluster(tmp_path, extra=LONG_DRAIN) as cluster:
        node = cluster.nodes[0]
        node.send_signal(signal.SIGTERM)
        await wait_draining(cluster, node)
        node.send_signal(signal.SIGINT)
        assert await node.wait_exit(WAIT_SECONDS) == 0
        assert "draining for 40 s" in node.log.read_text()
        assert node.log.read_text().rstrip().splitlines()[-1].count("stopped") == 1
