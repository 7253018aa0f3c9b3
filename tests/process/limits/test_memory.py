"""Recovery from an OOM kill, which is a SIGKILL at an arbitrary point under peak load."""

import asyncio
from pathlib import Path
from signal import SIGKILL
from time import monotonic

import aiohttp
import pytest

from raftkv.client import Client
from tests.linearizability.history import Operation, OpKind
from tests.linearizability.recorder import attempt, recording_session
from tests.process.judge import check_history, summary
from tests.process.load import Load, wait_for_failover, wait_for_traffic
from tests.process.memory_group import memory_group
from tests.support.cluster import Cluster, NodeProcess
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.timeout(180)]

MIB = 1 << 20
# Headroom above the node's memory at the start of the load. The log tail and pending writes exceed
# it, but only after some large writes have been acknowledged.
TIGHT_BYTES = 24 * MIB
ROOMY_BYTES = 1024 * MIB
#: What docs/sizing.md says that a node needs.
DOCUMENTED_BYTES = 128 * MIB
LOG_BYTES = 80 * MIB
BATCH = 100
LARGE_WRITERS = 8
LARGE_WRITES_MAX = 200  # per writer
LARGE_VALUE = "x" * (MIB // 8)
# The writers saturate the node, so a write's latency measures the machine. They give the node as
# long as they wait themselves, instead of the default of 5 s.
WRITE_SECONDS_MAX = 60


@pytest.mark.parametrize("value_bytes", [1000, 100_000])
@pytest.mark.parametrize(
    "kills",
    [
        pytest.param(2, marks=pytest.mark.long),
        pytest.param(10, marks=[pytest.mark.own_target, pytest.mark.timeout(900)]),
    ],
)
async def test_recovery_fits_in_the_memory_that_sufficed_for_serving(
    tmp_path: Path, value_bytes: int, kills: int
) -> None:
    """Kill the node under load, each time with a log of 80 MB or more."""
    with memory_group("restart") as group:
        cluster = Cluster(tmp_path, 1)
        (node,) = cluster.nodes
        node.command = group.command(*node.command)
        group.limit(DOCUMENTED_BYTES)
        async with cluster:
            writing_seconds = 0.0
            for _ in range(kills):
                began_at = monotonic()
                await kill_amid_writes(node, value_bytes)
                writing_seconds += monotonic() - began_at
                await node.wait_exit(10.0)
                node.start()
                # A kill amid an entry makes it rebuild all that was written, so the baseline is
                # the time that this run has taken to write it.
                await cluster.wait_ready(seconds=60 + writing_seconds)
            assert group.kills == 0


async def kill_amid_writes(node: NodeProcess, value_bytes: int) -> None:
    """Write concurrently, and kill the node as soon as `LOG_BYTES` have been written."""
    left = LOG_BYTES // value_bytes

    async def write(session: aiohttp.ClientSession, writer: int) -> None:
        nonlocal left
        try:
            while left > 0:
                await put(session, node, f"full/{writer}", value_bytes)
                left -= BATCH if value_bytes < 10_000 else 1
            node.process.kill()
        except aiohttp.ClientError:
            if left > 0:
                raise

    async with recording_session(WRITE_SECONDS_MAX) as session:
        await asyncio.gather(*(write(session, writer) for writer in range(LARGE_WRITERS * 4)))


async def put(
    session: aiohttp.ClientSession, node: NodeProcess, key: str, value_bytes: int
) -> None:
    value, query = "v" * value_bytes, {"timeout": f"{WRITE_SECONDS_MAX}s"}
    if value_bytes < 10_000:
        ops = [{"op": "put", "key": f"{key}/{number}", "value": value} for number in range(BATCH)]
        request = session.post(f"{node.url}/v1/txn", params=query, json={"success": ops})
    else:
        request = session.put(f"{node.url}/v1/kv/{key}", params=query, data=value)
    async with request as response:
        assert response.status in (200, 201), await response.text()


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.long
async def test_oom_killed_node_recovers_and_loses_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], role: str
) -> None:
    with memory_group(role) as group:
        cluster = Cluster(tmp_path)
        node, *others = cluster.nodes
        node.command = group.command(*node.command)
        async with cluster:
            assert group.pids == [node.pid]
            await lead(cluster, node if role == "leader" else others[0])
            async with Load([each.url for each in others], clients=4) as load:
                await wait_for_traffic(load)
                group.limit(group.private_bytes + TIGHT_BYTES)
                large = await write_until_it_ends(cluster, node)
                assert node.process is not None
                assert (node.process.returncode, group.kills) == (-SIGKILL, 1)
                assert any(write.is_effective_write for write in large)
                await wait_for_failover(load)
                await wait_for_traffic(load)
                cluster.check_alive(others)
                group.limit(ROOMY_BYTES)
                node.start()
                await cluster.wait_ready()
                await wait_until_caught_up(cluster, node, others[0])
                await wait_for_traffic(load)
            load.history += large
            load.urls = cluster.urls
            await load.read_back()
            assert (group.kills, group.pids) == (1, [node.pid])
    check_history(load.history, tmp_path)
    with capsys.disabled():
        print(  # noqa: T201 the numbers are what the run is for
            f"\nthe {role} was ended amid large writes ({summary(large)}); all: "
            f"{summary(load.history)}"
        )


async def lead(cluster: Cluster, node: NodeProcess) -> None:
    """Transfer leadership to this node."""
    if await cluster.wait_leader() is not node:
        status = await cluster.status(node)
        assert status is not None
        async with Client(cluster.urls) as client:
            await client.transfer_leader(status["member_id"])
    assert await cluster.wait_leader() is node, "the machine is too busy for this test"


async def write_until_it_ends(cluster: Cluster, node: NodeProcess) -> list[Operation]:
    """Write large values to unique keys through this node, and return the outcomes."""
    done: list[Operation] = []

    async def write(session: aiohttp.ClientSession, writer: int) -> None:
        for count in range(LARGE_WRITES_MAX):
            if not node.is_running:
                break
            # Use client IDs that the load does not. Acknowledged writes are checked at the end.
            key = f"ledger/large/{writer}/{count}"
            asked = Operation(100 + writer, key, OpKind.PUT, 0, argument=LARGE_VALUE)
            done.append(await attempt(session, node.url, asked))

    async with recording_session(20.0) as session:
        await asyncio.gather(*(write(session, writer) for writer in range(LARGE_WRITERS)))
    await node.wait_exit(10.0)
    return done


async def wait_until_caught_up(cluster: Cluster, node: NodeProcess, other: NodeProcess) -> None:
    """Wait until the node has applied everything the other one has now."""
    ahead = await cluster.status(other)
    assert ahead is not None

    async def poll() -> bool:
        status = await cluster.status(node)
        return status is not None and status["applied_index"] >= ahead["applied_index"]

    await until(poll, 60.0, what=f"{node.name} has caught up")
