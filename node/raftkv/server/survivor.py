"""What is left of a cluster whose majority is lost for good: one member goes on, as a new cluster.

`POST /v1/cluster/recover` asks for it. The new cluster is ordered (`raftkv.server.new_cluster`),
and the process ends; its next start makes the cluster of all that is on the member's disk.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftkv.server import new_cluster
from raftkv.server.api.problems import CONFLICT, Refused
from raftkv.server.driver import Driver

# Longer than elections take: before, nobody knows whether a majority is gone.
_LEADERLESS_SECONDS_MIN: Final = 10.0


async def begin_anew(data: Path, driver: Driver, end: Callable[[], None], cluster_id: str) -> None:
    """Let the node's next start make the cluster ``cluster_id`` of what it has. Raises Refused.

    ``end`` is called when the node is to start anew.
    """
    status = driver.status()
    if status.cluster_id is None:
        raise Refused(CONFLICT, "this node belongs to no cluster, so it has nothing to begin with")
    since = status.seconds_since_leader
    if status.leader is not None or (since is not None and since < _LEADERLESS_SECONDS_MIN):
        detail = f"cluster {status.cluster_id} had a leader just now: it is not lost"
        raise Refused(CONFLICT, detail)
    await asyncio.to_thread(new_cluster.order, data, cluster_id)
    end()
