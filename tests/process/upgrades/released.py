"""Runs the code of released versions, which is taken from the git history."""

import asyncio
import signal
from pathlib import Path

import aiohttp

from tests.releases import Release, extract
from tests.support.cluster import COMMAND, Cluster, NodeProcess
from tests.support.waiting import until


def check_out(release: Release, directory: Path) -> tuple[str, ...]:
    """Return the command that runs a released version."""
    extract(release, directory, "node/raftkv")
    return ("env", f"PYTHONPATH={directory / 'node'}", *COMMAND)


# Leadership moves only by transfer, even on a busy machine.
FLAGS = ("--election-ms", "2000")


def released_cluster(release: Release, directory: Path, count: int = 3) -> Cluster:
    cluster = Cluster(directory, count, FLAGS)
    command = check_out(release, directory / "source")
    for node in cluster.nodes:
        node.command = command
    return cluster


async def ask(node: NodeProcess, method: str, target: str, **more):
    """Return the status and the body, which is decoded if it is JSON."""
    async with aiohttp.request(method, node.url + target, **more) as response:
        is_json = response.content_type.endswith("json")
        return response.status, await (response.json() if is_json else response.text())


async def start_with(node, command, *flags):
    if node.is_running:
        node.send_signal(signal.SIGINT)
        assert await node.wait_exit(60) == 0
    node.command, node.arguments = command, [*node.arguments, *flags]
    node.start()


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"} if token else {}


async def view(node: NodeProcess, token: str) -> dict:
    return (await ask(node, "GET", "/v1/cluster", headers=bearer(token)))[1]


async def assert_same_state(cluster: Cluster, token: str = "") -> None:
    """Wait until all nodes have applied the same index, then compare their hashes."""

    async def poll() -> list[dict] | None:
        views = await asyncio.gather(*(view(node, token) for node in cluster.nodes))
        return views if len({each["state_hash_index"] for each in views}) == 1 else None

    views = await until(poll, 30, what="all nodes have applied the same index")
    assert len({each["state_hash"] for each in views}) == 1
    assert [each["hash_mismatches"] for each in views] == [0, 0, 0]
