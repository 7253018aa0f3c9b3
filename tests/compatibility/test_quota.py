"""etcd's procedure for a full store, with aetcd and etcdctl against real nodes."""

import json
from pathlib import Path

import aetcd
import pytest

from tests.compatibility.programs import require, run
from tests.support.cluster import Cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.long]


async def test_history_fills_the_quota_until_a_client_compacts_it(tmp_path: Path) -> None:
    flags = ("--quota-bytes", "52KiB", "--history-retention", "forever")
    async with (
        Cluster(tmp_path, 1, flags) as cluster,
        aetcd.Client("127.0.0.1", cluster.nodes[0].port, timeout=30) as client,
    ):
        revisions = []

        async def fill() -> None:
            for _ in range(14):
                response = await client.put(b"a", bytes(4096))
                revisions.append(response.header.revision)

        with pytest.raises(aetcd.ClientError, match="database space exceeded"):
            await fill()
        assert len(revisions) >= 10
        assert len([alarm async for alarm in client.list_alarms()]) == 1
        await client.compact(revisions[-1], physical=True)
        await client.put(b"a", bytes(4096))
        assert [alarm async for alarm in client.list_alarms()] == []


@pytest.mark.parametrize("retention", [(), ("--history-retention", "forever")], ids=len)
async def test_etcds_procedure_for_a_full_store_works_step_by_step(tmp_path, retention):
    require("etcdctl", "version", (3, 6))
    flags = ("--quota-bytes", "1MiB", *retention)
    async with Cluster(tmp_path, 3, flags) as cluster:

        async def etcdctl(*arguments, stdin="", succeeds=True):
            endpoint = f"--endpoints={cluster.nodes[-1].url}"
            code, output = await run(
                "etcdctl", endpoint, "--command-timeout=30s", *arguments, stdin=stdin
            )
            assert code == 0 or not succeeds, output
            return output

        async def status():
            return json.loads(await etcdctl("endpoint", "status", "-w", "json"))[0]["Status"]

        for number in range(11):
            output = await etcdctl("put", f"job/{number}", stdin="x" * 100_000, succeeds=False)
        assert "database space exceeded" in output
        assert "NOSPACE" in await etcdctl("alarm", "list")
        assert (await etcdctl("del", "--prefix", "job/")).strip() == "10"

        async def is_freed():
            return await etcdctl("alarm", "list") == ""

        if not retention:  # the leader is faster than the administrator
            await until(is_freed, 30, what="the alarm has ended by itself")
        revision = (await status())["header"]["revision"]
        assert "compacted revision" in await etcdctl("compact", "--physical", str(revision))
        assert "has been compacted" in await etcdctl("compact", str(revision), succeeds=False)
        assert "Finished defragmenting" in await etcdctl("defrag")
        await etcdctl("alarm", "disarm")
        assert (await status())["dbSizeInUse"] < 200_000
        assert await etcdctl("alarm", "list") == ""
        assert "OK" in await etcdctl("put", "job/new", stdin="x" * 100_000)


async def test_the_documented_procedure_purges_a_secret(tmp_path):
    require("etcdctl", "version", (3, 6))
    async with Cluster(tmp_path, 1) as cluster:

        async def etcdctl(*arguments):
            code, output = await run("etcdctl", f"--endpoints={cluster.nodes[0].url}", *arguments)
            assert code == 0, output
            return output

        await etcdctl("put", "db/password", "the-leaked-secret")
        await etcdctl("del", "db/password")
        revision = json.loads(await etcdctl("put", "purged", "", "-w", "json"))["header"][
            "revision"
        ]
        await etcdctl("compaction", "--physical", str(revision))
        await etcdctl("defrag")
        await etcdctl("snapshot", "save", str(tmp_path / "backup"))
        assert b"purged" in (tmp_path / "backup").read_bytes()
        stores = list(tmp_path.rglob("data.mdb"))
        assert stores
        for file in (tmp_path / "backup", *stores):
            assert b"the-leaked-secret" not in file.read_bytes()
