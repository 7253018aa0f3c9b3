"""Repeated SIGKILL during critical storage operations (`make chaos`).

Nodes are killed while they write snapshots, drop segments, install a snapshot or recover from the
previous kill. Tiny thresholds keep one of these always in progress, and the histories are checked.
"""

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from random import Random

import aiohttp
import pytest

from tests.process.judge import check_history
from tests.process.load import Load
from tests.support.cluster import Cluster, NodeProcess
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.own_target, pytest.mark.timeout(1200)]

KILLS = int(os.environ.get("CRASH_KILLS", "30"))
TINY = ("--snapshot-min-bytes", "4096", "--history-keep", "1s")


def snapshots_of(node: NodeProcess) -> set[str]:
    """Return the names of the node's current snapshots, which contain index and term."""
    return {path.name for path in (node.data / "snapshots").glob("*.snapshot")}


async def fill(session: aiohttp.ClientSession, node: NodeProcess, random: Random) -> None:
    """Write enough data to make snapshots slow."""
    for number in range(12):
        async with session.put(
            f"{node.url}/v1/kv/ballast/{number}", data=random.randbytes(500_000)
        ) as response:
            assert response.status in (200, 201)


async def test_kills_while_snapshots_are_made_and_segments_dropped(tmp_path: Path) -> None:
    random = Random(34)
    async with (
        Cluster(tmp_path, 1, TINY, ready_seconds=180) as cluster,
        aiohttp.ClientSession() as session,
    ):
        (node,) = cluster.nodes
        made: set[str] = set()
        await fill(session, node, random)
        async with Load(cluster.urls, clients=6, pause_seconds=0.003) as load:
            for number in range(KILLS):
                await wait_for_responses(load, 30)
                made |= snapshots_of(node)
                # Request a snapshot, so the kill hits while it is written or while segments are
                # dropped.
                asked = asyncio.create_task(ask_for_snapshot(session, node))
                if number % 3 == 2:
                    await asked
                    made |= snapshots_of(node)
                else:
                    await asyncio.sleep(random.uniform(0.0, 0.6))
                node.kill()
                await asked
                node.start()
                # Every other time, kill it again at a random point during recovery.
                if random.random() < 0.5:
                    await asyncio.sleep(random.uniform(0.0, 1.5))
                    node.kill()
                    node.start()
                await cluster.wait_ready(seconds=180.0)
        await load.read_back()
    check_history(load.history, tmp_path)
    assert len(made) >= KILLS // 3, f"only {len(made)} snapshots were made"


async def ask_for_snapshot(session: aiohttp.ClientSession, node: NodeProcess) -> None:
    """Request a snapshot and ignore the result."""
    with suppress(aiohttp.ClientError, OSError, TimeoutError):
        async with session.post(f"{node.url}/v1/maintenance/snapshot") as response:
            await response.read()


async def wait_for_responses(load: Load, count: int) -> None:
    enough = len(load.history) + count

    async def poll() -> bool:
        return len(load.history) >= enough

    await until(poll, 120.0, what="the load makes progress")


async def test_kills_while_a_snapshot_is_received_and_installed(tmp_path: Path) -> None:
    random = Random(35)
    async with (
        Cluster(tmp_path, 3, TINY, ready_seconds=180) as cluster,
        aiohttp.ClientSession() as session,
    ):
        leader = await cluster.wait_leader()
        await fill(session, leader, random)
        follower = next(node for node in cluster.nodes if node is not leader)
        others = [node.url for node in cluster.nodes if node is not follower]
        installed: set[str] = set()
        kills = 0
        async with Load(others, clients=4, pause_seconds=0.01) as load:
            while kills < KILLS:
                # Keep it down until the others have compacted the entries it needs.
                follower.kill()
                sent = await compact_logs(session, cluster, follower)
                follower.start()
                for _ in range(5):
                    await asyncio.sleep(random.uniform(0.2, 1.6))
                    installed |= snapshots_of(follower) & sent
                    follower.kill()
                    kills += 1
                    follower.start()
                await cluster.wait_ready(seconds=180.0)
                installed |= snapshots_of(follower) & sent
        load.urls = cluster.urls
        await load.read_back()
    check_history(load.history, tmp_path)
    assert installed, "no snapshot was ever sent"


async def compact_logs(
    session: aiohttp.ClientSession, cluster: Cluster, missing: NodeProcess
) -> set[str]:
    """Make the others discard their logs before a snapshot, and return their snapshots."""
    names: set[str] = set()
    others = [node for node in cluster.nodes if node is not missing]
    for node in others:
        async with session.post(f"{node.url}/v1/maintenance/snapshot") as response:
            assert response.status == 200, await response.text()
        names |= snapshots_of(node)
        node.kill()
        node.start()
        await cluster.wait_ready(others, 180.0)
    return names
