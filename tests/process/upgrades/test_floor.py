"""Real releases meet this one in a cluster whose data is below the floor."""

import shutil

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
from tests.releases import FIRST_STABLE, RELEASES, each_of
from tests.support.cluster import COMMAND, Cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.process]

BELOW_FLOOR = [each for each in RELEASES if each.level < FLOOR_LEVEL.number]
MEMBER = ("id", "name", "peer_url", "client_url")
STEP = "run `raftkv upgrade finalize` with all members on 1.0.0"


async def put(node, key):
    async def is_written():
        return (await ask(node, "PUT", f"/v1/kv/{key}", data=b"v"))[0] in (200, 201)

    await until(is_written, 30, what=f"{node.name} takes a write")


async def assert_refused_and_returns(cluster, node, cause):
    """Upgrade one member, which must exit and leave a directory that its release still opens."""
    released, other = node.command, next(each for each in cluster.nodes if each is not node)
    await put(other, "before")
    await start_with(node, COMMAND)
    assert await node.wait_exit(60) == 1
    assert cause in node.log_tail()
    assert STEP in node.log_tail()
    await put(other, "meanwhile")
    await start_with(node, released)
    await cluster.wait_ready()
    for key in ("before", "meanwhile"):
        assert await ask(node, "GET", f"/v1/kv/{key}") == (200, "v")
    await assert_same_state(cluster)


@each_of(BELOW_FLOOR)
async def test_a_member_that_meets_an_earlier_release_exits_and_can_return(tmp_path, release):
    async with released_cluster(release, tmp_path) as cluster:
        leader = await cluster.wait_leader()
        await put(leader, "in-the-snapshot")
        assert (await ask(leader, "POST", "/v1/maintenance/snapshot"))[0] == 200
        await assert_refused_and_returns(cluster, leader, "runs a release before 1.0")


@pytest.mark.timeout(300)
async def test_the_step_through_the_first_stable_release(tmp_path):
    release = BELOW_FLOOR[-1]
    async with released_cluster(release, tmp_path) as cluster:
        await cluster.wait_upgrade("finalized")
        stable = check_out(FIRST_STABLE, tmp_path / "stable")
        for node in cluster.nodes:
            await start_with(node, stable)
            await cluster.wait_ready()
        assert (await cluster.wait_upgrade("pending"))["level"] == release.level
        await assert_refused_and_returns(cluster, cluster.nodes[0], "has not finalized")
        assert (await cluster.wait_upgrade("pending"))["level"] == release.level

        # After an outage, it is the first to campaign, and wins.
        eager, *others = cluster.nodes
        await assert_same_state(cluster)
        for node in cluster.nodes:
            node.kill()
        for node in others:
            node.start()
        await start_with(eager, COMMAND, "--election-ms", "300")
        assert await eager.wait_exit(60) == 1
        await start_with(eager, stable)
        await cluster.wait_ready()
        assert (await cluster.wait_upgrade("pending"))["level"] == release.level

        assert (await ask(cluster.nodes[0], "POST", "/v1/upgrade/finalize"))[0] == 200
        for node in cluster.nodes:
            await start_with(node, COMMAND)
            await cluster.wait_ready()
        assert await ask(node, "GET", "/v1/kv/meanwhile") == (200, "v")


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


@pytest.mark.parametrize("released", [("n1",), ("n1", "n2"), ("n2", "n3")], ids="+".join)
async def test_a_new_cluster_forms_with_members_of_the_first_stable_release(tmp_path, released):
    """n1 bootstraps it, and leads it."""
    cluster = Cluster(tmp_path, 3, (*FLAGS, "--finalize-after", "never"))
    command = check_out(FIRST_STABLE, tmp_path / "source")
    for node in cluster.nodes:
        node.command = command if node.name in released else COMMAND
    async with cluster:
        assert (await cluster.wait_upgrade("finalized"))["level"] == FLOOR_LEVEL.number
        assert await cluster.wait_leader() is cluster.nodes[0]
        for node in cluster.nodes:
            async with Client([node.url]) as client:
                await client.put(node.name * 4096, "v")
        await assert_same_state(cluster)


async def test_a_follower_serves_although_a_leader_of_1_0_0_awaits_a_member(tmp_path):
    async with released_cluster(FIRST_STABLE, tmp_path) as cluster:
        # Form it again, this time with a member that never starts.
        leader, follower, _ = cluster.nodes
        members = (await ask(leader, "GET", "/v1/cluster"))[1]["members"]
        members = {m["name"]: {name: m[name] for name in MEMBER} for m in members}
        for node in cluster.nodes:
            node.kill()
        for node in (leader, follower):
            shutil.rmtree(node.data)
            at = node.arguments.index("--peers")
            del node.arguments[at : at + 2]
            node.start()
            members[node.name]["id"] = (await cluster.wait_recovered(node))["member_id"]
        body = {"cluster_id": "c1", "members": list(members.values())}
        assert (await ask(leader, "POST", "/v1/cluster/bootstrap", json=body))[0] == 200
        await put(follower, "before")

        await start_with(follower, COMMAND)
        await cluster.wait_ready([leader, follower])
        for node in (leader, follower):
            await put(node, "k" * 8192)
            assert await ask(node, "GET", "/v1/kv/before") == (200, "v")
