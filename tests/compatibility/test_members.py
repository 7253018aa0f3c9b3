"""etcd's procedures for changing members, with aetcd against real nodes."""

import shutil
from pathlib import Path

import aetcd
import pytest

from tests.support.cluster import Cluster, NodeProcess
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.long]

# No election may interrupt a change, even on a busy machine.
STEADY = ("--election-ms", "1500")


def connect(node: NodeProcess) -> aetcd.Client:
    return aetcd.Client("127.0.0.1", node.port, timeout=30)


async def members(client: aetcd.Client) -> dict[int, tuple[str, list[str]]]:
    return {each.id: (each.name, list(each.peer_urls)) async for each in client.members()}


async def wait_voter(cluster: Cluster, node: NodeProcess) -> int:
    """Wait until ``node`` votes, and return its ID."""

    async def poll() -> int | None:
        status = await cluster.status(node)
        return int(status["member_id"], 16) if status and status["is_voter"] else None

    return await until(poll, 60, what=f"{node.name} votes")


async def test_a_member_is_added_before_it_starts_and_replaced_after_losing_its_disk(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, extra=STEADY) as cluster, connect(cluster.nodes[0]) as client:
        await client.put(b"before", b"1")
        new = cluster.new_node("n4", (free_port(), free_port()), STEADY)
        cluster.nodes.append(new)
        url = f"http://127.0.0.1:{new.peer_port}"
        added = await client.add_member(["http://127.0.0.1:1"])
        await client.update_member(added.id, [url])
        assert (await members(client))[added.id] == ("", [url])

        new.start()
        assert await wait_voter(cluster, new) == added.id
        new.kill()
        new.start()
        await cluster.wait_ready([new])
        async with connect(new) as through_new:
            assert (await through_new.get(b"before")).value == b"1"
            assert (await members(through_new))[added.id] == ("n4", [url])

        # An empty disk at the same address does not inherit the ID.
        new.kill()
        shutil.rmtree(new.data)
        new.start()

        async def was_contacted() -> bool:
            return "wrong_receiver" in new.log.read_text().rpartition("serves clients")[2]

        await until(was_contacted, 60, what="the members contact the empty node")
        status = await cluster.wait_recovered(new)
        assert status["cluster_id"] is None
        await client.remove_member(added.id)
        again = await client.add_member([url])
        assert await wait_voter(cluster, new) == again.id != added.id


@pytest.mark.parametrize("through", ["leader", "follower"])
@pytest.mark.parametrize("change", ["update", "remove"])
async def test_the_leader_is_updated_or_removed(tmp_path: Path, change: str, through: str) -> None:
    async with Cluster(tmp_path, extra=STEADY) as cluster:
        leader = await cluster.wait_leader()
        leader_id = await wait_voter(cluster, leader)
        follower = next(node for node in cluster.nodes if node is not leader)
        async with connect(leader if through == "leader" else follower) as client:
            if change == "update":
                await client.update_member(leader_id, ["http://127.0.0.1:1"])
                assert (await members(client))[leader_id] == (leader.name, ["http://127.0.0.1:1"])
            else:
                await client.remove_member(leader_id)
                if through == "follower":  # a removed member closes its connections
                    assert leader_id not in await members(client)
        leader.kill()
        async with connect(follower) as client:
            await client.put(b"after", b"1")
            assert (leader_id in await members(client)) == (change == "update")
