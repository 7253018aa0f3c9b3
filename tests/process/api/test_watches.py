"""Watches on real nodes, with many watchers and through node failures."""

import asyncio
import json
import signal
from contextlib import suppress
from pathlib import Path

import aiohttp
import pytest

from benchmarks.fan_out import fan_out
from raftkv.client import Client, Event, Watch
from tests.support.cluster import Cluster, NodeProcess

pytestmark = pytest.mark.process

WATCHERS = 5
END = b"w/end"


@pytest.mark.long
async def test_many_watchers_of_one_node_miss_nothing_and_see_nothing_twice(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.wait_leader()
        result = await fan_out(leader, watchers=200, rate=100, seconds=3)
        print(result.describe())  # noqa: T201 pytest shows it with the failure
        assert (result.tally.lost, result.tally.doubled, result.tally.broken) == (0, 0, 0)
        assert result.tally.received == 200 * 300


@pytest.mark.timeout(120)
@pytest.mark.long
async def test_watches_are_complete_through_kills_pauses_and_drains(tmp_path: Path) -> None:
    """Each watcher sees exactly the history, in order, however often it has to resume."""
    async with Cluster(tmp_path, extra=("--drain-seconds", "1")) as cluster:
        is_over = asyncio.Event()
        wait_started = asyncio.Barrier(WATCHERS + 1)
        async with asyncio.TaskGroup() as group:
            seen = [group.create_task(follow(cluster, wait_started)) for _ in range(WATCHERS)]
            await wait_started.wait()
            writing = group.create_task(write(cluster, is_over))
            for harm in (kill, drain, pause, kill):
                await harm(cluster, await cluster.wait_leader())
                await cluster.wait_ready()
                await asyncio.sleep(0.5)
            is_over.set()
        async with (
            Client(cluster.urls) as client,
            client.watch(prefix=b"w/", from_revision=0) as past,
        ):
            history = await until_end(past)
        assert len(history) >= writing.result() > 100
        revisions = [event.revision for event in history]
        assert revisions == sorted(set(revisions))
        for task in seen:
            assert task.result() == history


@pytest.mark.long
async def test_new_etcd_watch_omits_already_acknowledged_writes(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path) as cluster, aiohttp.ClientSession() as session:
        leader = await cluster.wait_leader()
        follower = next(node for node in cluster.nodes if node is not leader)
        for _ in range(20):
            async with session.post(
                f"{follower.url}/v3/kv/put", json={"key": "aw==", "value": "dg=="}
            ) as put:
                written = int((await put.json())["header"]["revision"])
            async with session.post(
                f"{follower.url}/v3/watch", json={"create_request": {"key": "aw=="}}
            ) as watch:
                created = json.loads(await watch.content.readline())["result"]
            assert created["created"]
            assert int(created["header"]["revision"]) >= written


async def follow(cluster: Cluster, wait_started: asyncio.Barrier) -> list[Event]:
    """Collect a watcher's events until the last key is written."""
    async with Client(cluster.urls) as client, client.watch(prefix=b"w/") as watch:
        await wait_started.wait()
        return await until_end(watch)


async def until_end(watch: Watch) -> list[Event]:
    events = []
    async for event in watch:
        events.append(event)
        if event.key == END:
            break
    return events


async def write(cluster: Cluster, is_over: asyncio.Event) -> int:
    """Write to each node in turn, ignoring failures, and count the acknowledged writes."""
    timeout = aiohttp.ClientTimeout(total=0.5)
    acknowledged, number = 0, 0
    async with aiohttp.ClientSession(timeout=timeout) as session:

        async def put(key: bytes) -> bool:
            node = cluster.nodes[number % len(cluster.nodes)]
            url = f"{node.url}/v1/kv/{key.decode()}"
            with suppress(aiohttp.ClientError, OSError, TimeoutError):
                async with session.put(url, data=b"%d" % number) as response:
                    return response.status in (200, 201)
            return False

        while not is_over.is_set():
            number += 1
            acknowledged += await put(b"w/%d" % (number % 10))
            await asyncio.sleep(0.002)
        while not await put(END):
            number += 1
    return acknowledged


async def kill(_cluster: Cluster, node: NodeProcess) -> None:
    node.kill()
    node.start()


async def drain(cluster: Cluster, node: NodeProcess) -> None:
    node.send_signal(signal.SIGTERM)
    assert await node.wait_exit(10) == 0
    node.start()


async def pause(_cluster: Cluster, node: NodeProcess) -> None:
    node.send_signal(signal.SIGSTOP)
    await asyncio.sleep(1.5)
    node.send_signal(signal.SIGCONT)
