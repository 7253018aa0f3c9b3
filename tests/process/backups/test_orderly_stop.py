"""An orderly stop archives every acknowledged write, with the users that protected it."""

import asyncio
import signal
from contextlib import suppress

import aiohttp
import pytest

from raftkv.backup.restore import opened_store
from raftkv.client import Client, ClientError
from raftkv.server.process.drain import ARCHIVER_SECONDS_MAX
from tests.process.backups.archives import archiver, restore, source_revision
from tests.support.cluster import Cluster

pytestmark = [pytest.mark.process, pytest.mark.long]

DRAIN = ("--drain-seconds", "2")


async def write_until_refused(url):
    """Return the revision of the last acknowledged write."""
    last = 0
    async with Client(url, timeout_seconds=1, prefer_leader=False) as client:
        with suppress(ClientError):
            while True:
                last = (await client.put(b"k", b"%d" % last)).revision
    return last


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("archiver_stops", ["just before the members", "after them"])
async def test_every_acknowledged_write_is_archived(tmp_path, count, archiver_stops):
    """Of three members, the archiver can reach only a follower, and the leader stops last."""
    archive = tmp_path / "archive"
    async with Cluster(tmp_path, count, DRAIN) as cluster:
        leader = await cluster.wait_leader()
        nodes = sorted(cluster.nodes, key=lambda node: node is leader)
        with archiver(nodes[0].url, archive) as process:
            writers = asyncio.gather(*(write_until_refused(node.url) for node in nodes))
            if archiver_stops == "just before the members":
                process.terminate()
                await asyncio.sleep(0.2)  # the distance between the signals
            for node in nodes:
                node.send_signal(signal.SIGTERM)
            acknowledged = max(await writers)
            assert [await node.wait_exit(60) for node in nodes] == [0] * count
            if archiver_stops == "after them":
                process.terminate()
            # It would wait for 50 s if it had not noticed that the members are gone.
            assert process.wait(30) == 0, process.stderr.read()
    assert source_revision(archive) >= acknowledged > 10


async def test_an_archiver_that_has_stopped_reading_delays_the_member_for_a_bounded_time(tmp_path):
    async with Cluster(tmp_path, 1, DRAIN) as cluster, Client(cluster.urls) as client:
        (node,) = cluster.nodes
        with archiver(node.url, tmp_path / "archive") as process:
            process.send_signal(signal.SIGSTOP)
            for _ in range(10):
                await client.put(b"k", b"x" * 900_000)
            node.send_signal(signal.SIGTERM)
            assert await node.wait_exit(2 + ARCHIVER_SECONDS_MAX + 10) == 0
            process.send_signal(signal.SIGCONT)


async def auth(session, url, path, token=None, **body):
    headers = {"Authorization": token} if token else {}
    async with session.post(f"{url}/v3/auth/{path}", json=body, headers=headers) as reply:
        assert reply.status == 200, await reply.text()
        return await reply.json()


async def enable_users(session, url):
    """Return a token of the user root."""
    await auth(session, url, "user/add", name="root", password="pw")
    await auth(session, url, "role/add", name="root")
    await auth(session, url, "user/grant", user="root", role="root")
    await auth(session, url, "enable")
    return (await auth(session, url, "authenticate", name="root", password="pw"))["token"]


@pytest.mark.parametrize("is_written", [True, False])
async def test_the_archive_has_the_users_without_another_backup(tmp_path, is_written):
    archive = tmp_path / "archive"
    async with Cluster(tmp_path, 1) as cluster, aiohttp.ClientSession() as session:
        (url,) = cluster.urls
        token = await enable_users(session, url)
        await auth(session, url, "disable", token)
        (tmp_path / "token").write_text(token)
        with archiver(url, archive, "--token-file", str(tmp_path / "token")):
            await auth(session, url, "enable", token)
            if is_written:
                async with Client(url, token=token) as client:
                    await client.put(b"secret", b"value")
    for later in sorted(archive.glob("*/*.json"), key=lambda each: each.stat().st_mtime)[1:]:
        later.unlink()  # a slow machine has had time for another backup
    assert restore(archive, tmp_path / "new").exit_code == 0
    with opened_store(tmp_path / "new") as store:
        assert store.users.auth_enabled
        assert (store.get(b"secret") is not None) == is_written


async def test_an_archiver_without_credentials_gets_nothing_that_is_protected(tmp_path):
    archive = tmp_path / "archive"
    async with Cluster(tmp_path, 1) as cluster, aiohttp.ClientSession() as session:
        (url,) = cluster.urls
        with archiver(url, archive) as process:
            token = await enable_users(session, url)
            async with Client(url, token=token) as client:
                written = await client.put(b"secret", b"value")
            assert await asyncio.to_thread(process.wait, 60) != 0
    assert source_revision(archive) < written.revision
