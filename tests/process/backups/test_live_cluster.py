"""`raftkv new-cluster` does not split a cluster that is alive, and does not hinder a recovery."""

import asyncio
import hashlib
import shutil
import signal
import time
from pathlib import Path

import pytest
from aiohttp import web
from click.testing import CliRunner, Result

from raftkv.cli.main import main
from raftkv.client import Client
from tests.support.certificates import Authority
from tests.support.cluster import Cluster, NodeProcess
from tests.support.dead_addresses import REFUSED
from tests.support.ports import free_port
from tests.support.timing import IS_TIMED
from tests.support.waiting import until

pytestmark = pytest.mark.process

TOKEN = "a-token-of-the-administrator"


async def new_cluster(data: Path, *arguments: str, **variables: str) -> Result:
    """Run the command, and check that it has changed the directory only if it succeeds."""
    command = ["new-cluster", "--data", str(data), "--timeout", "30s", *arguments]
    environment = {"RAFTKV_ENDPOINTS": REFUSED, **variables}
    done = await asyncio.to_thread(
        CliRunner().invoke, main, command, env=environment, catch_exceptions=False
    )
    request = data / "new-cluster"
    assert request.exists() == (done.exit_code == 0), done.output
    request.unlink(missing_ok=True)
    return done


async def refusal(data: Path, *arguments: str) -> str:
    done = await new_cluster(data, *arguments)
    assert done.exit_code == 1, done.output
    assert "--from-copy" in done.stderr
    return done.stderr


async def accepted(data: Path, *arguments: str, **variables: str) -> None:
    done = await new_cluster(data, *arguments, **variables)
    assert done.exit_code == 0, done.output


async def stop_follower(cluster: Cluster) -> NodeProcess:
    leader = await cluster.wait_leader(60)
    follower = next(node for node in cluster.nodes if node is not leader)
    follower.kill()
    return follower


async def lose_quorum(cluster: Cluster) -> NodeProcess:
    """Leave one member running, and return it once it has no leader."""
    survivor, *others = cluster.running
    for node in others:
        node.kill()

    async def is_leaderless() -> bool:
        status = await cluster.status(survivor)
        return status is not None and status["leader"] is None

    await until(is_leaderless, 60)
    return survivor


def token_flags(directory: Path) -> tuple[str, str]:
    (directory / "tokens").write_text(f"{hashlib.sha256(TOKEN.encode()).hexdigest()} admin\n")
    return "--auth-token-file", str(directory / "tokens")


async def test_a_stopped_member_of_a_live_cluster_is_refused_unless_it_is_a_copy(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path) as cluster:
        stopped = await stop_follower(cluster)
        assert "its cluster is alive" in await refusal(stopped.data)
        assert "its cluster is alive" in await refusal(cluster.running[0].data)
        await accepted(stopped.data, "--from-copy")
        await accepted(stopped.data, RAFTKV_FROM_COPY="true")

        survivor = await lose_quorum(cluster)
        await accepted(stopped.data)
        await accepted(survivor.data)


async def test_a_request_ends_when_the_old_cluster_returns(tmp_path):
    async with Cluster(tmp_path) as cluster:
        survivor = await lose_quorum(cluster)
        cluster_id = (await cluster.status(survivor))["cluster_id"]
        command = ["new-cluster", "--data", str(survivor.data), "--endpoint", survivor.url]
        done = await asyncio.to_thread(CliRunner().invoke, main, command)
        assert done.exit_code == 0, done.output
        for node in cluster.nodes[1:]:
            node.start()
        await until(lambda: "is canceled" in survivor.log.read_text(), 60)
        survivor.kill()
        survivor.start()
        await cluster.wait_ready()
        assert (await cluster.status(survivor))["cluster_id"] == cluster_id


async def test_a_damaged_directory_still_names_the_members(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        async with Client(cluster.urls, timeout_seconds=60) as client:
            await client.put("key", "a-value")
            for url in cluster.urls:
                await client.snapshot(url)
        stopped = await stop_follower(cluster)
        for name, destroyed in (("log", "wal/*.active"), ("snapshot", "snapshots/*")):
            copy = shutil.copytree(stopped.data, tmp_path / name)
            (file,) = copy.glob(destroyed)
            file.write_bytes(b"\xff" * 4096)
            assert "its cluster is alive" in await refusal(copy)


async def test_members_that_were_added_later_are_asked(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        (first,) = cluster.nodes
        async with Client(first.url, timeout_seconds=60) as client:
            await client.snapshot(first.url)  # it lists only the first member
            for name in ("n2", "n3"):
                node = cluster.new_node(name, (free_port(), free_port()), ())
                cluster.nodes.append(node)
                node.start()
                await client.add_member(
                    (await cluster.wait_recovered(node))["member_id"],
                    name=name,
                    peer_url=f"127.0.0.1:{node.peer_port}",
                    client_url=node.url,
                    promote=True,
                )

                async def votes(node: NodeProcess = node) -> bool:
                    return bool((await cluster.status(node) or {}).get("is_voter"))

                await until(votes, 60)
        first.kill()
        await cluster.wait_leader(60)
        assert "its cluster is alive" in await refusal(first.data)


async def test_the_leader_of_another_cluster_does_not_count(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, token_flags(tmp_path), token=TOKEN) as cluster:
        (node,) = cluster.nodes
        node.kill()
        old = node.data.rename(tmp_path / "old")
        node.start()
        await cluster.wait_ready()
        assert f"--endpoint {node.url}" in await refusal(old)
        await accepted(old, "--endpoint", node.url, RAFTKV_TOKEN=TOKEN)


@pytest.mark.parametrize("has_tls", [False, True])
async def test_members_that_need_a_token_count_until_they_have_no_leader(
    tmp_path: Path, *, has_tls: bool
) -> None:
    flags, context = [*token_flags(tmp_path)], None
    if has_tls:
        ca = Authority(tmp_path / "ca")
        issued, context = ca.issue("node"), ca.client_context()
        flags += ["--tls-cert", str(issued.cert), "--tls-key", str(issued.key)]
    cluster = Cluster(tmp_path, 3, flags, tls=context, token=TOKEN)
    for node in cluster.nodes:  # as on Kubernetes, the listed scheme says nothing about TLS
        node.arguments = [*node.arguments, "--advertise-client", f"http://127.0.0.1:{node.port}"]
    async with cluster:
        stopped = await stop_follower(cluster)
        assert "needs credentials" in await refusal(stopped.data)

        survivor = await lose_quorum(cluster)
        await accepted(stopped.data)
        await accepted(survivor.data)

        # A member that has lost its disk is started again.
        shutil.rmtree(stopped.data)
        stopped.start()
        await cluster.wait_recovered(stopped)
        await accepted(survivor.data)


async def test_members_that_need_a_certificate_count_until_they_are_asked_with_one(
    tmp_path: Path,
) -> None:
    ca = Authority(tmp_path / "ca")
    issued = ca.issue("node")
    flags = ("--tls-cert", str(issued.cert), "--tls-key", str(issued.key), "--tls-ca", str(ca.cert))
    credentials = ("--cacert", str(ca.cert), "--cert", str(issued.cert), "--key", str(issued.key))
    async with Cluster(tmp_path, 3, flags, tls=ca.client_context(issued)) as cluster:
        stopped = await stop_follower(cluster)
        assert "client certificate" in await refusal(stopped.data)
        endpoint = ("--endpoint", cluster.running[0].url)
        assert "its cluster is alive" in await refusal(stopped.data, *endpoint, *credentials)

        survivor = await lose_quorum(cluster)
        assert f"--endpoint {survivor.url}" in await refusal(stopped.data)
        await accepted(stopped.data, "--endpoint", survivor.url, *credentials)
        await accepted(survivor.data)


async def test_a_stranger_at_a_members_address_gets_no_token_and_does_not_count(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
    tokens: list[str | None] = []

    async def respond(request: web.BaseRequest) -> web.Response:
        tokens.append(request.headers.get("Authorization"))
        return web.Response(status=502, text="Bad Gateway")

    (mounted := tmp_path / "mounted").mkdir()
    (mounted / "token").write_text(TOKEN)
    runner = web.ServerRunner(web.Server(respond))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", node.port).start()
        await accepted(node.data, RAFTKV_TOKEN=TOKEN)
        await accepted(node.data, RAFTKV_IDENTITY=str(mounted))
    finally:
        await runner.cleanup()
    assert tokens == [None, None]


@pytest.mark.long
async def test_silent_members_share_one_timeout(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 5) as cluster:
        for node in cluster.nodes:
            node.send_signal(signal.SIGSTOP)
        started = time.monotonic()
        await accepted(cluster.nodes[0].data, "--timeout", "3s")
        if IS_TIMED:
            assert time.monotonic() - started < 5 * 3
