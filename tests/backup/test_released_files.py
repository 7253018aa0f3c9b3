"""Backups and archives that released versions wrote still restore. Runs their code from git."""

import asyncio
import subprocess
from operator import itemgetter
from pathlib import Path

import pytest

from raftkv.backup.errors import BackupError
from raftkv.backup.repository import Repository
from raftkv.backup.stream import ArchiverWatch
from raftkv.client import Client
from raftkv.times import format_time
from tests.process.backups.archives import PATIENT, archiver, restore, wait_archived
from tests.process.chaos.copies import restored_state
from tests.process.upgrades.released import ask, check_out, released_cluster, start_with
from tests.releases import LAST_UNSUPPORTED, Release, each_release, each_release_with_etcd
from tests.support.cluster import COMMAND, Cluster

pytestmark = [pytest.mark.long, pytest.mark.process]


async def run(*command: object) -> None:
    process = await asyncio.create_subprocess_exec(*map(str, command))
    assert await process.wait() == 0


async def state_of(cluster: Cluster) -> dict:
    """Read all keys as JSON, because early releases lack the format that our client requests."""
    items = (await ask(cluster.nodes[0], "GET", "/v1/kv"))[1]["items"]
    numbers = itemgetter("create_revision", "mod_revision", "version")
    return {item["key"].encode(): (item["value"].encode(), *numbers(item)) for item in items}


@each_release
async def test_a_backup_and_a_data_directory(tmp_path: Path, release: Release) -> None:
    released, cluster = check_out(release, tmp_path / "source"), Cluster(tmp_path, 1)
    (node,) = cluster.nodes
    node.command = released
    async with cluster, Client(cluster.urls) as client:
        await client.put(b"k", b"v", lease=(await client.grant_lease(600)).id)
        await run(*released, "backup", tmp_path / "backup", "--endpoint", node.url)
        expected = await state_of(cluster)
    for source in (tmp_path / "backup", node.data):
        data = tmp_path / f"from-{source.name}"
        assert restore(source, data).exit_code == 0
        assert restored_state(data) == expected


@each_release_with_etcd
async def test_an_archive_that_this_version_continues(tmp_path: Path, release: Release) -> None:
    released, folder = check_out(release, tmp_path / "source"), tmp_path / "backups"
    cluster, states = Cluster(tmp_path, 1), {}
    (node,) = cluster.nodes
    node.command = released
    async with cluster, Client(cluster.urls) as client:
        for command in (released, PATIENT):
            if command is not released:
                await start_with(node, COMMAND)
                await cluster.wait_ready()
            with archiver(cluster.urls[0], folder, raftkv=command):
                for key in (b"a", b"b"):
                    last = await client.put(key, b"%d" % len(states), ttl_seconds=600)
                if command is released:  # it may miss an early SIGTERM, or the last changes
                    await wait_archived(folder, last.revision)
            listed = Repository(str(folder)).scan().segments
            states[max(each.until_ms for each in listed)] = await state_of(cluster)
    for at_ms, expected in states.items():
        done = restore(folder, tmp_path / str(at_ms), "--before", format_time(at_ms))
        assert done.exit_code == 0, done.stderr
        assert restored_state(tmp_path / str(at_ms)) == expected


@each_release_with_etcd
async def test_a_folder_that_also_holds_the_backups_of_a_restored_cluster(
    tmp_path: Path, release: Release
) -> None:
    released, folder = check_out(release, tmp_path / "source"), tmp_path / "backups"
    cluster = Cluster(tmp_path, 1)
    (node,) = cluster.nodes
    node.command = released
    async with cluster, Client(cluster.urls) as client:
        await client.put(b"earlier", b"")  # 0.1 cannot back up a log that has only its first entry
        await run(*released, "backup", "run", "--to", folder, "--endpoint", node.url)
        node.kill()
        node.data.rename(tmp_path / "lost")
        await run(
            *(*released, "restore", folder, "--data", node.data, "--id", node.name),
            *("--peer-url", f"127.0.0.1:{node.peer_port}", "--client-url", node.url),
        )
        node.start()
        await cluster.wait_ready()
        await client.put(b"later", b"")
        await run(*released, "backup", "run", "--to", folder, "--endpoint", node.url)
    assert restore(folder, tmp_path / "new").exit_code == 0
    assert list(restored_state(tmp_path / "new")) == [b"earlier", b"later"]


async def test_the_archiver_refuses_a_member_of_an_unsupported_release(tmp_path: Path) -> None:
    async with released_cluster(LAST_UNSUPPORTED, tmp_path, 1) as cluster:
        follow = ("backup", "follow", "--to", tmp_path / "backups", "--endpoint", cluster.urls[0])
        process = await asyncio.create_subprocess_exec(*COMMAND, *follow, stderr=subprocess.PIPE)
        _, errors = await process.communicate()
        assert process.returncode == 1
        assert b"first upgrade the cluster to 2.0.0" in errors
        assert not [path for path in (tmp_path / "backups").rglob("*") if path.is_file()]

        # In a mixed cluster, its watch can reach that member although another one was asked.
        async with Client(cluster.urls) as client, ArchiverWatch(client, 0) as watch:
            await client.put(b"k", b"v")
            with pytest.raises(BackupError, match="without the users and roles"):
                await watch.get(60)
