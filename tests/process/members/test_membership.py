"""Replacing and removing members through a follower's API while clients write."""

import signal
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.process.judge import check_history
from tests.process.load import Load
from tests.process.members.joining import ask, described, join
from tests.support.cluster import Cluster, NodeProcess
from tests.support.waiting import until

pytestmark = pytest.mark.process


async def members_by_id(session: aiohttp.ClientSession, node: NodeProcess) -> dict[str, Any]:
    _, cluster = await ask(session, "GET", f"{node.url}/v1/cluster")
    return {member["id"]: member for member in cluster["members"]}


@pytest.mark.long
async def test_a_member_that_lost_its_disk_is_replaced_in_one_step(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, aiohttp.ClientSession() as session:
        leader = await cluster.wait_leader()
        lost, asked = (node for node in cluster.nodes if node is not leader)
        before = await cluster.status(lost)
        assert before is not None
        survivors = [leader.url, asked.url]
        newcomer = cluster.new_node(lost.name, (lost.port, lost.peer_port), (), tmp_path / "new")
        async with Load(survivors, pause_seconds=0.005) as load:
            lost.send_signal(signal.SIGKILL)
            await lost.wait_exit(5.0)
            newcomer.start()
            try:
                new_id = await until(lambda: own_id(cluster, newcomer), 20.0, what="its new id")
                assert new_id != before["member_id"]
                members = f"{asked.url}/v1/cluster/members"
                await join(session, members, newcomer, new_id)
                await until(
                    lambda: replace(session, members, before["member_id"], new_id),
                    30.0,
                    what="the replacement",
                )
                after = await members_by_id(session, leader)
                assert before["member_id"] not in after
                assert after[new_id]["voter"]
                await cluster.wait_ready([newcomer])
            finally:
                newcomer.kill()
        # Stop another node: a quorum of two proves that the replacement votes.
        await load.read_back()
        status, problem = await ask(
            session, "POST", members, described(newcomer, before["member_id"])
        )
        assert (status, problem["reason"]) == (409, "id_reused")
    check_history(load.history, tmp_path)


@pytest.mark.long
async def test_a_removed_member_comes_back_with_its_disk(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, aiohttp.ClientSession() as session:
        leader = await cluster.wait_leader()
        leaving, asked = (node for node in cluster.nodes if node is not leader)
        before = await cluster.status(leaving)
        assert before is not None
        member_id = before["member_id"]
        members = f"{asked.url}/v1/cluster/members"
        async with Load([leader.url, asked.url], pause_seconds=0.005) as load:
            status, response = await ask(session, "DELETE", f"{members}/{member_id}")
            assert status == 200, response
            leaving.send_signal(signal.SIGKILL)
            await leaving.wait_exit(5.0)
            leaving.start()
            body = {**described(leaving, member_id), "rejoin": True}

            async def rejoin() -> bool:
                status, response = await ask(session, "POST", members, body)
                assert status == 200 or response["reason"] == "change_in_progress", response
                return status == 200

            async def promote() -> bool:
                status, response = await ask(session, "POST", f"{members}/{member_id}/promote")
                known = {"learner_lags", "change_in_progress"}
                assert status == 200 or response["reason"] in known, response
                return status == 200

            await until(rejoin, 20.0, what="it is a learner")
            await until(promote, 30.0, what="it votes")
            await cluster.wait_ready([leaving])
            after = await members_by_id(session, leader)
            assert after[member_id]["voter"]
        await load.read_back()
    check_history(load.history, tmp_path)


async def own_id(cluster: Cluster, node: NodeProcess) -> str | None:
    status = await cluster.status(node)
    return status["member_id"] if status and status["state"] == "uninitialised" else None


async def replace(session: aiohttp.ClientSession, members: str, old: str, new: str) -> bool | None:
    status, response = await ask(session, "POST", f"{members}/{old}/replace", {"by": new})
    if status == 200:
        return True
    assert response["reason"] in {"learner_lags", "change_in_progress"}, response
    return None
