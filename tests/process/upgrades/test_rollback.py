"""A cluster is upgraded and rolled back under load, one member at a time."""

import asyncio
import sys
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from itertools import count

import pytest

from raftkv.client import Client, RequestFailedError
from raftkv.levels import LATEST_LEVEL
from tests.process.upgrades.released import FLAGS, assert_same_state, released_cluster, start_with
from tests.releases import each_live_release
from tests.simulation.next_release import NEXT_LEVEL
from tests.support.cluster import COMMAND, Cluster

pytestmark = pytest.mark.process

# This release with a further command level, as the next one may have.
_WITH_NEXT_LEVEL = f"""
from raftkv import levels
levels.LEVELS[{NEXT_LEVEL.number}] = levels.LATEST_LEVEL = levels.{NEXT_LEVEL!r}
from raftkv.__main__ import main
main()
"""
NEXT = (sys.executable, "-c", _WITH_NEXT_LEVEL)


async def restart(cluster, node, command, *flags):
    await start_with(node, command, *flags)
    await cluster.wait_ready()


async def roll(cluster, command, *flags):
    for node in cluster.nodes:
        await restart(cluster, node, command, *flags)


async def raftkv(node, *arguments):
    process = await asyncio.create_subprocess_exec(
        *COMMAND, *arguments, "--endpoint", node.url, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await process.communicate()
    assert process.returncode == 0
    return output.decode()


@asynccontextmanager
async def load(cluster):
    """Write with puts, deletes, leases and compaction. No request may fail or be lost."""
    written, is_over = {}, asyncio.Event()
    async with Client(cluster.urls, timeout_seconds=60) as client:
        lease = await client.grant_lease(3600)

        async def write():
            for number in count(1):
                key, value = b"k/%d" % (number % 200), b"%d" % number * 50
                done = await client.put(key, value, lease=lease.id if number % 2 else None)
                written[key] = value
                assert await client.increment(b"counter") == number
                if number % 7 == 0:
                    await client.delete(key)
                    del written[key]
                if number % 50 == 0:
                    await client.put(b"short-lived", b"", ttl_seconds=1)
                    await client.compact(done.revision)
                if is_over.is_set():
                    return
                await asyncio.sleep(0.01)

        async with asyncio.TaskGroup() as group:
            group.create_task(write())
            yield
            is_over.set()
        for key, value in written.items():
            assert (await client.get(key)).value == value
        await client.revoke_lease(lease.id)
    await assert_same_state(cluster)


@pytest.mark.long
@pytest.mark.timeout(300)
@each_live_release
async def test_a_release_of_the_same_level_can_return_at_any_time(tmp_path, release):
    async with released_cluster(release, tmp_path) as cluster, load(cluster):
        released = cluster.nodes[0].command
        first, second, third = cluster.nodes
        await roll(cluster, COMMAND)
        assert "can return as far as release 2.0" in await raftkv(first, "upgrade", "status")
        async with Client(cluster.urls, timeout_seconds=30) as client:
            with pytest.raises(RequestFailedError, match="no upgrade to hold"):
                await client.hold_upgrade()
            for node in cluster.nodes:
                await client.snapshot(node.url)
        # The first member has only its snapshot and log to return with.
        await restart(cluster, first, released, "--rebuild")
        for node in (second, third):
            await restart(cluster, node, released)


@pytest.mark.long
@pytest.mark.timeout(300)
async def test_upgrade_hold_roll_back_upgrade_and_finalize_under_load(tmp_path):
    async with Cluster(tmp_path, 3, FLAGS) as cluster, load(cluster):
        first, second, third = cluster.nodes
        await restart(cluster, third, NEXT)
        async with Client(cluster.urls, timeout_seconds=30) as client:
            assert (await client.hold_upgrade())["waiting_for"] == ["n1", "n2"]
            with pytest.raises(RequestFailedError, match="not upgraded yet: n1, n2"):
                await client.finalize_upgrade()
        others = ("--endpoint", first.url, "--endpoint", second.url)
        assert "waiting for n1, n2" in await raftkv(third, "upgrade", "status", *others)
        for node in (first, second):
            await restart(cluster, node, NEXT)
        held = await cluster.wait_upgrade("held")
        assert (held["level"], held["rollback_possible"]) == (LATEST_LEVEL.number, True)
        assert held["rollback_to"] == LATEST_LEVEL.first_release
        async with Client(cluster.urls, timeout_seconds=30) as client:
            for node in cluster.nodes:
                await client.snapshot(node.url)

        # The first member has only its snapshot and log to return with.
        await restart(cluster, first, COMMAND, "--rebuild")
        first.arguments = first.arguments[:-1]
        for node in (second, third):
            await restart(cluster, node, COMMAND)

        await roll(cluster, NEXT)
        pending = await cluster.wait_upgrade("pending")
        remaining = datetime.fromisoformat(pending["finalizes_at"]) - datetime.now(UTC)
        assert timedelta(hours=23.9) < remaining <= timedelta(hours=24)
        assert "until 20" in await raftkv(second, "upgrade", "status")
        said = await raftkv(second, "upgrade", "finalize")
        assert f"finalized at level {NEXT_LEVEL.number}" in said
        assert "can return as far as a release of that level" in said
        assert not (await cluster.wait_upgrade("finalized"))["rollback_possible"]

        # This release now refuses the data, says why, and changes nothing.
        await restart(cluster, first, NEXT)
        first.kill()
        first.command = COMMAND
        first.start()
        assert await first.wait_exit(60) == 1
        assert f"needs raftkv {NEXT_LEVEL.first_release} or later" in first.log_tail()
        first.command = NEXT
        first.start()
        await cluster.wait_ready()


@pytest.mark.long
async def test_an_upgrade_is_finalized_after_the_period_unless_it_is_held(tmp_path):
    async with Cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        await restart(cluster, node, NEXT)
        assert "held by `raftkv upgrade hold`" in await raftkv(node, "upgrade", "hold")
        node.kill()
        node.arguments = [*node.arguments, "--finalize-after", "0"]
        node.start()
        await cluster.wait_ready()
        await cluster.wait_upgrade("held")
        await restart(cluster, node, NEXT, "--finalize-after", "never")
        assert "held by --finalize-after never" in await raftkv(node, "upgrade", "resume")
        await restart(cluster, node, NEXT, "--finalize-after", "5s")
        await cluster.wait_upgrade("finalized")
        async with Client(cluster.urls) as client:
            with pytest.raises(RequestFailedError, match="no upgrade to hold"):
                await client.hold_upgrade()


@pytest.mark.long
async def test_a_new_cluster_has_no_upgrade_to_wait_for(tmp_path):
    cluster = Cluster(tmp_path, 3, ("--finalize-after", "never"))
    for node in cluster.nodes:
        node.command = NEXT
    async with cluster:
        assert (await cluster.wait_upgrade("finalized"))["level"] == NEXT_LEVEL.number
