"""A corrupt state machine file is rebuilt automatically from the snapshot and log.

This simulates a disk that was full or failing, where unwritten pages read back as stale or zero.
"""

from pathlib import Path
from random import Random

import aiohttp
import pytest

from tests.support.cluster import Cluster, NodeProcess
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.timeout(180)]

PAGE_BYTES = 4096
KEYS = 1000  # enough that most are committed to the file


async def fill(node: NodeProcess) -> None:
    async with aiohttp.ClientSession() as session:
        for number in range(KEYS):
            url = f"{node.url}/v1/kv/key/{number}"
            async with session.put(url, data=b"%d" % number * 300) as response:
                assert response.status == 201


async def read_all(node: NodeProcess) -> int:
    """Count the values that exist, and assert that each is correct."""
    found = 0
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=5)) as session:
        for number in range(KEYS):
            async with session.get(f"{node.url}/v1/kv/key/{number}") as response:
                if response.status == 200:
                    assert await response.read() == b"%d" % number * 300
                    found += 1
    return found


def damage(node: NodeProcess, kind: str) -> None:
    """Overwrite most pages of the data file, in place."""
    path = node.data / "store" / "env" / "data.mdb"
    random = Random(kind)
    with path.open("r+b") as file:
        for page in range(2 if kind != "all zeros" else 0, path.stat().st_size // PAGE_BYTES):
            if random.random() < 0.7 or kind == "all zeros":
                file.seek(page * PAGE_BYTES)
                file.write(random.randbytes(PAGE_BYTES) if kind == "garbage" else bytes(PAGE_BYTES))


async def starts(cluster: Cluster, node: NodeProcess) -> int:
    """Restart the node like a supervisor until it serves, and return the number of starts."""
    for attempt in range(1, 4):
        node.start()

        async def poll() -> bool:
            status = await cluster.status(node) if node.is_running else None
            serves = status is not None and status["state"] == "running"
            return serves or not node.is_running

        await until(poll, 60.0, what="it serves or ends")
        if node.is_running:
            return attempt
    raise AssertionError(f"it ends again and again: {node.log_tail()}")


@pytest.mark.long
@pytest.mark.parametrize("kind", ["garbage", "zeros", "all zeros"])
async def test_store_corrupted_while_stopped_is_rebuilt(tmp_path: Path, kind: str) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        await fill(node)
        node.kill()
        damage(node, kind)
        # One extra start is needed if the corruption crashes LMDB.
        assert await starts(cluster, node) <= 2
        assert await read_all(node) == KEYS


@pytest.mark.parametrize("kind", ["zeros", "garbage"])
@pytest.mark.long
async def test_store_corrupted_while_running_is_rebuilt_on_the_next_start(
    tmp_path: Path, kind: str
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        await fill(node)
        damage(node, kind)
        with pytest.raises((aiohttp.ClientError, OSError, TimeoutError, AssertionError)):
            assert await read_all(node) == KEYS
        await node.wait_exit(20.0)
        assert await starts(cluster, node) == 1
        assert await read_all(node) == KEYS
