"""Exactly-once writes with real processes: nodes that are killed, and released clients."""

import asyncio
import os
import subprocess
import sys
from itertools import count, cycle, islice

import pytest

from raftkv.client import Client, SyncClient, op
from tests.releases import each_live_release, extract
from tests.support.cluster import Cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.process]

TASKS, THREADS = 16, 4


async def test_increments_add_up_exactly_while_nodes_are_killed(tmp_path):
    sums, is_over = [], False

    async def in_task(client):
        while not is_over:
            sums.append(await client.increment("n"))

    def in_thread(client):
        while not is_over:
            sums.append(client.increment("n"))

    async def more_increments():
        target = len(sums) + 200

        async def poll():
            return len(sums) >= target

        await until(poll, 60, what="more increments")

    async with Cluster(tmp_path) as cluster, Client(cluster.urls, timeout_seconds=60) as client:
        with SyncClient(cluster.urls, timeout_seconds=60) as blocking:
            writers = [in_task(client) for _ in range(TASKS)]
            writers += [asyncio.to_thread(in_thread, blocking) for _ in range(THREADS)]
            writing = asyncio.gather(*writers)
            try:
                for is_leader in islice(cycle((True, False)), 5):
                    await more_increments()
                    leader = await cluster.wait_leader(60)
                    node = next(each for each in cluster.nodes if (each is leader) == is_leader)
                    node.kill()
                    node.start()
                    await cluster.wait_ready()
                await more_increments()
            finally:
                is_over = True
                await writing
        assert sorted(sums) == list(range(1, len(sums) + 1))
        assert (await client.get("n")).text == str(len(sums))
        assert (await client.status())["idempotency_records"] <= 3 * (TASKS + THREADS)


async def test_each_popped_value_reaches_one_caller_while_leaders_are_killed(tmp_path):
    pushed, popped, numbers, is_over = [], [], count(), False

    async def pop(client, key, number):
        if number % 2:
            return (await client.delete(key, prev=True)).prev
        return (await client.txn().then(op.get(key), op.delete(key)).commit()).results[0].item

    async def work(client):
        while not is_over:
            number = next(numbers)
            await client.put(f"queue/{number}", str(number))
            pushed.append(number)
            # Two callers compete for each job, in either way.
            items = await asyncio.gather(
                *(pop(client, f"queue/{number}", number >> shift) for shift in (0, 1))
            )
            popped.extend(int(item.text) for item in items if item is not None)

    async def more_pops():
        target = len(popped) + 200

        async def poll():
            return len(popped) >= target or working.done()

        await until(poll, 60, what="more pops")

    async with Cluster(tmp_path) as cluster, Client(cluster.urls, timeout_seconds=60) as client:
        working, replay_count = asyncio.gather(*(work(client) for _ in range(2 * TASKS))), 0
        try:
            for kills in range(1, 30):
                await more_pops()
                leader = await cluster.wait_leader(60)
                replay_count += await replays_on(leader)  # its count starts again
                leader.kill()
                leader.start()
                await cluster.wait_ready()
                if kills >= 5 and replay_count >= 50:
                    break
        finally:
            is_over = True
            await working
        assert replay_count >= 50, "too few responses were lost"
        assert (sorted(popped), await client.count("queue/")) == (sorted(pushed), 0)


async def replays_on(node):
    async with Client(node.url, timeout_seconds=60) as client:
        return (await client.status())["idempotency_hits"]


KEYED_CALLS = """
import sys
from raftkv.client import SyncClient, op

with SyncClient(sys.argv[1], timeout_seconds=60) as client:
    lease = client.grant_lease(600, idempotency_key="grant")
    print(
        lease.id,
        client.put("a:b", "1", prev=True, lease=lease.id, idempotency_key="put").revision,
        client.put("new", "1", create_only=True, ttl_seconds=600, idempotency_key="new").revision,
        client.append("log", "x", idempotency_key="append").revision,
        client.increment("n", 5, idempotency_key="increment"),
        client.txn().then(op.increment("n")).commit(idempotency_key="txn").revision,
        client.delete("new", if_match="*", idempotency_key="delete").revision,
        client.delete_range("lo", idempotency_key="range").revision,
    )
    client.put("without a chosen key", "1")
    assert len(list(client.range())) == 3
"""


@each_live_release
def test_a_released_client_and_this_one_can_retry_each_other(raftkv_server, tmp_path, release):
    """A key that the user chose is replayed only if both send the very same request."""
    released = {"PYTHONPATH": str(extract(release, tmp_path, "node/raftkv") / "node")}
    command = [sys.executable, "-c", KEYED_CALLS, raftkv_server.url]
    first, second = (
        subprocess.check_output(command, env=os.environ | extra, text=True, timeout=100)
        for extra in (released, {})
    )
    assert first == second
