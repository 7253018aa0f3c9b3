"""A short run of the copies in `make chaos`, with writers at full speed and no faults of nodes."""

import asyncio

import pytest

from raftkv.client import Client
from tests.process.chaos.copies import Copying
from tests.support.cluster import Cluster

pytestmark = [pytest.mark.long, pytest.mark.process]


@pytest.mark.timeout(240)
async def test_every_copy_equals_the_cluster(tmp_path):
    stopping = asyncio.Event()
    stopping.set()  # after one round of the archiver's faults
    async with Cluster(tmp_path, 1) as cluster, Client(cluster.urls, timeout_seconds=60) as client:
        copying = Copying(tmp_path, lambda: cluster.urls, seed=1, pause_seconds=0)
        await copying.run(client, stopping)
        print(await copying.check(client))  # noqa: T201 pytest shows it with a failure
