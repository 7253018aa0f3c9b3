"""The exports that released versions wrote still import. Runs their code from git."""

import asyncio
import re
import subprocess

import pytest

from raftkv.client import Client
from tests.cli.support import raftkv
from tests.process.upgrades.released import released_cluster
from tests.releases import RELEASES, WITH_EXPORTS, each_of

pytestmark = [pytest.mark.long, pytest.mark.process]

TEXT = {b"app/db/port": b"007", b"app/greeting": 'Grüße "#1"\nno'.encode(), b"app/empty": b""}
BINARY = {b"k\xff%04d" % number: bytes(range(number % 257)) for number in range(1100)}


async def export_in_each_format(release, directory):
    """Write `all`, and a file of the prefix for each format. Return those formats."""
    async with released_cluster(release, directory, 1) as cluster, Client(cluster.urls) as client:
        await asyncio.gather(*(client.put(key, value) for key, value in (TEXT | BINARY).items()))
        await client.put("leased", "v", ttl_seconds=600)

        async def export(*arguments):
            command = [*cluster.nodes[0].command, "export", "--endpoint", cluster.urls[0]]
            return await asyncio.to_thread(
                subprocess.check_output, [*command, *arguments], cwd=directory, text=True
            )

        await export("--to", "all")
        formats = re.search(r"--format \[(.*)\]", await export("--help"))[1].split("|")
        for each in formats:
            await export("app/", "--to", f"app.{each}", "--format", each)
    return formats


@each_of(RELEASES[RELEASES.index(WITH_EXPORTS) :])
def test_an_export_imports_whole(tmp_path, raftkv_client, release):
    def imported(name, *options):
        raftkv_client.delete_range(all_keys=True)
        done = raftkv("import", tmp_path / name, *options)
        assert done.exit_code == 0, done.stderr
        return {item.key: item.value for item in raftkv_client.range()}

    for each in asyncio.run(export_in_each_format(release, tmp_path)):
        assert imported(f"app.{each}", "--prefix", "app/") == TEXT, each
    assert imported("all") == TEXT | BINARY | {b"leased": b"v"}
    assert raftkv_client.get_lease(raftkv_client.get("leased").lease).ttl_seconds == 600
