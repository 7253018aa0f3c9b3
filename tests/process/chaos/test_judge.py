"""The history checks can fail: they detect stale local reads on a real cluster."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.linearizability.checker import Violation, find_violation
from tests.linearizability.history import Operation
from tests.linearizability.witness import find_revision_violation
from tests.process.load import Load
from tests.support.links import LinkFault
from tests.support.proxied_cluster import ProxiedCluster
from tests.support.waiting import until

pytestmark = pytest.mark.process


@pytest.mark.long
async def test_local_reads_of_a_lagging_follower_are_found_stale(tmp_path: Path) -> None:
    async with ProxiedCluster(tmp_path) as cluster:
        # Without a delay, it depends on the scheduler whether any read is stale. With this one,
        # every leader has a follower that lags.
        slow_links = [("n1", "n2"), ("n2", "n3"), ("n3", "n1")]
        cluster.links.set_faults(dict.fromkeys(slow_links, LinkFault(delay_seconds=0.1)))
        async with Load(cluster.urls, pause_seconds=0.0, consistency="local") as load:
            # The search checks one key at a time, so it may need a longer history than the witness.
            await until(lambda: refused(find_revision_violation, load), 30.0, what="the witness")
            await until(lambda: refused(find_violation, load), 30.0, what="the search")


async def refused(find: Callable[[list[Operation]], Violation | None], load: Load) -> bool:
    """Return whether a checker rejects the history so far."""
    return len(load.history) > 500 and find(load.history) is not None
