"""A member that needs a snapshot catches up while the load continues."""

import asyncio
import sys
from itertools import count

import pytest

from raftkv.client import Client
from tests.process.upgrades.released import FLAGS, assert_same_state
from tests.support.cluster import Cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.process]

# A node whose log in memory is so short that any load outruns it during a snapshot transfer.
# It also logs each snapshot that it installs.
SHORT_MEMORY = """
from raftkv.__main__ import main
from raftkv.node.snapshots.lifecycle import Snapshots
from raftkv.server.config import settings
settings.log_bytes_max = lambda _: 64 << 10
install = Snapshots.install
Snapshots.install = lambda *args: (print("INSTALLING", flush=True), install(*args))
main()
"""
VALUE = bytes(64 << 10)


async def test_one_snapshot_is_enough_under_sustained_load(tmp_path):
    cluster = Cluster(tmp_path, extra=(*FLAGS, "--snapshot-min-bytes", "2Mi"))
    for node in cluster.nodes:
        node.command = (sys.executable, "-c", SHORT_MEMORY)
    async with cluster:
        leader = await cluster.wait_leader()
        late = next(node for node in cluster.nodes if node is not leader)
        late.kill()
        revision = 0

        async def write(client, numbers):
            nonlocal revision
            for number in numbers:
                revision = (await client.put(b"%d" % (number % 100), VALUE)).revision

        async def has_caught_up():
            goal, status = revision, await cluster.status(late)
            return status is not None and status["revision"] >= goal - 10

        async with Client([leader.url], timeout_seconds=60) as client:
            first_segment = min((leader.data / "wal").glob("0*")).stem

            async def needs_a_snapshot():
                return not any((leader.data / "wal").glob(f"{first_segment}.*"))

            load = asyncio.create_task(write(client, count()))
            await until(needs_a_snapshot, 60, what="the leader has removed the start of its log")
            late.start()
            await until(has_caught_up, 60, what="the member has caught up")
            assert not load.done()
            load.cancel()
        await assert_same_state(cluster)
        assert late.log.read_text().count("INSTALLING") == 1
