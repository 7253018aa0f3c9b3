"""Repeated leader kills under load lose no acknowledged write and cause no stale read.

The time of a failover depends on the machine, so it is only reported here.
`tests/node/test_failover.py` bounds it in virtual time.
"""

from pathlib import Path
from statistics import median
from time import monotonic_ns

import pytest

from tests.process.judge import check_history, summary
from tests.process.load import Load, wait_for_failover, wait_for_traffic
from tests.support.cluster import Cluster, NodeProcess

pytestmark = pytest.mark.process

# Kill counts for `make test`, `make test-long` and `make chaos`.
KILLS = (2, pytest.param(8, marks=pytest.mark.long), pytest.param(20, marks=pytest.mark.own_target))


@pytest.mark.timeout(180)
@pytest.mark.parametrize("kills", KILLS)
async def test_repeated_leader_kills_lose_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], kills: int
) -> None:
    gaps_seconds: list[float] = []
    async with Cluster(tmp_path) as cluster:
        async with Load(cluster.urls) as load:
            for _ in range(kills):
                leader = await cluster.wait_leader()
                gaps_seconds.append(await kill_and_time(load, leader))
                leader.start()
                await cluster.wait_ready()
                await wait_for_traffic(load)
        await load.read_back()
    check_history(load.history, tmp_path)
    with capsys.disabled():
        print(  # noqa: T201 the numbers are what the run is for
            f"\n{kills} kills of the leader: first accepted write after "
            f"{median(gaps_seconds):.2f} s (median), {min(gaps_seconds):.2f} to "
            f"{max(gaps_seconds):.2f} s; {summary(load.history)}"
        )


async def kill_and_time(load: Load, leader: NodeProcess) -> float:
    """Kill the leader and return the seconds until a new write is acknowledged."""
    killed_ns = monotonic_ns()
    leader.kill()
    accepted = await wait_for_failover(load)
    assert accepted.return_ns is not None
    return (accepted.return_ns - killed_ns) / 1e9
