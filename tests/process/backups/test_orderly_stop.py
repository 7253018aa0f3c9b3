"""An orderly stop archives every acknowledged write, with the users that protected it."""

import asyncio
import signal
import threading
from contextlib import suppress

import aiohttp
import pytest

from raftkv.backup.archiver import Archiver
from raftkv.backup.data_directory import opened_store
from raftkv.backup.repository import Repository
from raftkv.client import Client, ClientError
from raftkv.server.process.drain import ARCHIVER_SECONDS_MAX
from tests.process.backups.archives import archiver, restore, source_revision
from tests.support.cluster import Cluster
from tests.support.waiting import until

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


@pytest.mark.parametrize("does_resume", [True, False])
async def test_a_member_waits_a_bounded_time_for_an_archiver_that_is_behind(tmp_path, does_resume):
    """The archiver stops reading its watch while its uploads wait."""
    repository, may_upload = Repository(str(tmp_path / "archive"), create=True), threading.Event()
    put_segment, stop, messages = repository.put_segment, asyncio.Event(), asyncio.Queue()
    repository.put_segment = lambda *call, **how: may_upload.wait(90) and put_segment(*call, **how)
    async with Cluster(tmp_path, 1, DRAIN) as cluster, Client(cluster.urls) as client:
        (node,) = cluster.nodes
        running = Archiver(repository, None, messages.put_nowait, lambda _: None).run(client, stop)
        task = asyncio.create_task(running)
        try:
            while not (await messages.get()).startswith("following"):
                pass
            for _ in range(60):
                written = await client.put(b"k", b"x" * 900_000)
            node.send_signal(signal.SIGTERM)
            await until(lambda: "sending the last writes" in node.log_tail(), 60)
            if does_resume:
                may_upload.set()
            assert await node.wait_exit(ARCHIVER_SECONDS_MAX + 10) == 0
        finally:
            may_upload.set()
            stop.set()
            await task
    assert (source_revision(tmp_path / "archive") == written.revision) == does_resume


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
