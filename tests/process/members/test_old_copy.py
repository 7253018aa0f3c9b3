"""A member whose disk was restored from an older copy.

The files cannot reveal this, but the leader's heartbeats carry the index it has acknowledged.
"""

import asyncio
import shutil
from pathlib import Path

import pytest

from tests.process.judge import check_history
from tests.process.load import Load, wait_for_traffic
from tests.support.cluster import Cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.own_target, pytest.mark.timeout(240)]


async def test_member_with_an_outdated_disk_is_detected(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, ready_seconds=180) as cluster:
        leader = await cluster.wait_leader()
        member = next(node for node in cluster.nodes if node is not leader)
        others = [node for node in cluster.nodes if node is not member]
        async with Load([node.url for node in others], clients=4, pause_seconds=0.02) as load:
            await wait_for_traffic(load)
            member.kill()
            copy = tmp_path / "copy"
            await asyncio.to_thread(shutil.copytree, member.data, copy)
            member.start()
            await cluster.wait_ready(seconds=180.0)
            await wait_for_traffic(load)
            assert await cluster.wait_leader() is leader, "the machine is too busy for this test"
            member.kill()
            await asyncio.to_thread(shutil.rmtree, member.data)
            await asyncio.to_thread(shutil.copytree, copy, member.data)
            member.start()
            await until(lambda: "DataReverted" in member.log.read_text(), 60)
            # The others continue without it.
            await wait_for_traffic(load)
            cluster.check_alive(cluster.nodes)
        await load.read_back()
    check_history(load.history, tmp_path)
