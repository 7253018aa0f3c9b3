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

pytestmark = [pytest.mark.process, pytest.mark.own_target, pytest.mark.timeout(240)]


async def test_member_with_an_outdated_disk_is_detected_and_exits(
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
            assert await member.wait_exit(60.0) == 1
            assert "this node acknowledged its log up to" in member.log.read_text()
            # The others continue without it.
            await wait_for_traffic(load)
            cluster.check_alive(others)
        await load.read_back()
    check_history(load.history, tmp_path)
