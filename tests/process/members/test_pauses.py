"""A leader that is paused and resumed (SIGSTOP, SIGCONT) must not serve stale reads.

Requests queue in its sockets during the pause, so it handles them before it learns of its
successor.
"""

import signal
from pathlib import Path

import pytest

from tests.process.judge import check_history
from tests.process.load import Load, wait_for_failover, wait_for_traffic
from tests.support.cluster import Cluster

pytestmark = pytest.mark.process

# Pause counts for `make test` and `make test-long`.
PAUSES = (1, 4)


@pytest.mark.long
@pytest.mark.parametrize("pauses", PAUSES)
async def test_paused_leader_serves_no_stale_read(tmp_path: Path, pauses: int) -> None:
    async with Cluster(tmp_path) as cluster:
        async with Load(cluster.urls) as load:
            for _ in range(pauses):
                leader = await cluster.wait_leader()
                leader.send_signal(signal.SIGSTOP)
                await wait_for_failover(load)
                leader.send_signal(signal.SIGCONT)
                await wait_for_traffic(load)
                await cluster.wait_ready()
        await load.read_back()
    check_history(load.history, tmp_path)
