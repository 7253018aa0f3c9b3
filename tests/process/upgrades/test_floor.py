"""Real releases meet this one in a cluster whose data is below the floor."""

from contextlib import suppress

import aiohttp
import pytest

from raftkv.client import Client
from raftkv.levels import FLOOR_LEVEL
from tests.process.upgrades.released import (
    FLAGS,
    ask,
    assert_same_state,
    check_out,
    released_cluster,
    start_with,
)
from tests.releases import RELEASES, each_live_release, each_of
from tests.support.cluster import COMMAND, Cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.process]

BELOW_FLOOR = [each for each in RELEASES if each.level < FLOOR_LEVEL.number]


async def put(node, key):
    async def is_written():
        return (await ask(node, "PUT", f"/v1/kv/{key}", data=b"v"))[0] in (200, 201)

    await until(is_written, 30, what=f"{node.name} takes a write")


@each_of(BELOW_FLOOR)
async def test_no_data_is_lost_if_the_floor_is_raised_beside_an_earlier_release(tmp_path, release):
    """That release cannot apply the entry, so its members must stop before they diverge."""
    async with released_cluster(release, tmp_path) as cluster:
        leader = await cluster.wait_leader()
        upgraded, *others = sorted(cluster.nodes, key=lambda node: node is leader)
        await put(leader, "before")
        await start_with(upgraded, COMMAND)
        target = {"target": (await cluster.wait_recovered(upgraded))["member_id"]}
        await put(leader, "meanwhile")

        async def is_handed_over():
            with suppress(aiohttp.ClientError):
                await ask(leader, "POST", "/v1/cluster/leader", json=target)
            return not leader.is_running

        await until(is_handed_over, 30, what="the former leader meets the entry")
        for node in others:
            assert await node.wait_exit(60) != 0
        for node in others:
            await start_with(node, COMMAND)
        await cluster.wait_ready()
        for node in cluster.nodes:
            for key in ("before", "meanwhile"):
                assert await ask(node, "GET", f"/v1/kv/{key}") == (200, "v")
        await assert_same_state(cluster)


async def test_a_member_that_stays_down_does_not_stop_the_upgrade_of_the_others(tmp_path):
    async with released_cluster(BELOW_FLOOR[-1], tmp_path) as cluster:
        *majority, late = cluster.nodes
        await put(late, "before")
        for node in cluster.nodes:
            node.kill()
        for node in majority:
            await start_with(node, COMMAND)
        await cluster.wait_ready(majority)
        await put(majority[0], "k" * 8192)
        await start_with(late, COMMAND)
        await cluster.wait_ready()
        assert await ask(late, "GET", "/v1/kv/before") == (200, "v")
        await assert_same_state(cluster)


@each_live_release
@pytest.mark.parametrize("released", [("n1",), ("n1", "n2"), ("n2", "n3")], ids="+".join)
async def test_a_new_cluster_forms_with_members_of_a_release(tmp_path, release, released):
    """n1 bootstraps it, and leads it."""
    cluster = Cluster(tmp_path, 3, (*FLAGS, "--finalize-after", "never"))
    command = check_out(release, tmp_path / "source")
    for node in cluster.nodes:
        node.command = command if node.name in released else COMMAND
    async with cluster:
        assert (await cluster.wait_upgrade("finalized"))["level"] == FLOOR_LEVEL.number
        assert await cluster.wait_leader() is cluster.nodes[0]
        for node in cluster.nodes:
            async with Client([node.url]) as client:
                await client.put(node.name * 4096, "v")
        await assert_same_state(cluster)
