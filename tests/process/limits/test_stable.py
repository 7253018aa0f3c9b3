"""A healthy cluster holds no elections, however busy the machine is (`make test-stable`).

With default timeouts, the leader must survive ten minutes of full CPU load and a half-second disk
stall every ten seconds.
"""

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path
from time import monotonic

import pytest

from tests.process.judge import check_history
from tests.process.load import Load
from tests.process.volume import resume, volumes
from tests.support.cluster import Cluster

SECONDS = float(os.environ.get("STABLE_SECONDS", "600"))
STALL_SECONDS = 0.5
EVERY_SECONDS = 10.0
SETTLE_SECONDS = 5.0

pytestmark = [pytest.mark.process, pytest.mark.own_target, pytest.mark.timeout(SECONDS + 300)]


@contextmanager
def busy_cores() -> Iterator[None]:
    """Run one busy-looping process per core."""
    burners = [
        subprocess.Popen([sys.executable, "-c", "while True: pass"])
        for _ in range(os.cpu_count() or 1)
    ]
    try:
        yield
    finally:
        for burner in burners:
            burner.kill()
            burner.wait()


async def test_no_leader_changes_at_full_cpu_and_with_stalled_disks(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with volumes(tmp_path, 3, 640 << 20) as made:
        cluster = Cluster(tmp_path)
        for node in cluster.nodes:
            node.is_forked = False  # the launcher's session would have its own share of the CPU
        async with cluster:
            try:
                await cluster.wait_leader()
                await asyncio.sleep(SETTLE_SECONDS)
                leader = await cluster.wait_leader()
                before = await cluster.status(leader)
                assert before is not None
                nodes = cycle(cluster.nodes)
                stalls = 0
                with busy_cores():
                    async with Load(cluster.urls, clients=4, pause_seconds=0.02) as load:
                        end_at = monotonic() + SECONDS
                        while monotonic() < end_at:
                            await asyncio.sleep(min(EVERY_SECONDS, SECONDS / 4))
                            volume = made.of(next(nodes))
                            volume.stall()
                            await asyncio.sleep(STALL_SECONDS)
                            volume.resume()
                            stalls += 1
            finally:
                resume(cluster, made)
            after = await cluster.status(await cluster.wait_leader())
            assert after is not None
            await load.read_back()
    check_history(load.history, tmp_path)
    changes = after["term"] - before["term"]
    with capsys.disabled():
        print(  # noqa: T201 the figures are what the run is for
            f"\n{SECONDS:g} s, {stalls} stalls of {STALL_SECONDS} s, {len(load.history)} requests, "
            f"machine's load {os.getloadavg()[0]:.1f}: {changes} changes of leader"
        )
    assert (after["term"], after["name"]) == (before["term"], before["name"])
