"""Encrypted backups and archives that released versions wrote still restore."""

import asyncio
import subprocess

import pytest

from raftkv.backup.encryption import AGE_MAGIC
from raftkv.client import Client
from tests.process.backups.archives import archiver, restore
from tests.process.chaos.copies import restored_state, state_at
from tests.process.upgrades.released import released_cluster
from tests.releases import RELEASES, WITH_ENCRYPTION, each_of

pytestmark = [pytest.mark.long, pytest.mark.process]


@each_of(RELEASES[RELEASES.index(WITH_ENCRYPTION) :])
async def test_a_backup_and_an_archive(tmp_path, release):
    file, folder = tmp_path / "file.backup", tmp_path / "folder"
    keys = ("--encryption-keys", str(tmp_path / "keys"))
    async with released_cluster(release, tmp_path, 1) as cluster, Client(cluster.urls) as client:
        (node,) = cluster.nodes

        async def run(*arguments):
            return await asyncio.to_thread(subprocess.check_output, [*node.command, *arguments])

        (tmp_path / "keys").write_bytes(await run("keygen"))
        await client.put("in the backup", "1")
        with archiver(node.url, folder, *keys, raftkv=node.command):
            await client.put("in a segment", "2")
        await run("backup", file, "--endpoint", node.url, *keys)
        expected = await state_at(client)
    for pattern in (file.name, "folder/*/*.backup", "folder/*/*.changes"):
        assert {each.read_bytes().startswith(AGE_MAGIC) for each in tmp_path.glob(pattern)} == {
            True
        }
    for source in (file, folder):
        data = tmp_path / f"from-{source.name}"
        done = restore(source, data, *keys)
        assert done.exit_code == 0, done.stderr
        assert restored_state(data) == expected
