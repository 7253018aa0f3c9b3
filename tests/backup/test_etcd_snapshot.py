"""Moving from a real etcd and back. Uses the `etcd` and `etcdctl` on the PATH."""

import asyncio
import hashlib
import json
import os
import shutil
import subprocess
from base64 import b64decode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from io import BytesIO
from pathlib import Path
from random import Random

import aiohttp
import pytest
import pytest_asyncio
from click.testing import CliRunner, Result

from raftkv.backup import etcd_snapshot
from raftkv.backup.bucket import Bucket
from raftkv.cli.main import main
from raftkv.client import Client
from raftkv.kv.store import Store
from tests.compatibility.programs import require
from tests.kv.memory_engine import MemoryEngineFactory
from tests.kv.support import counted_bytes
from tests.process.backups.archives import restore
from tests.support.cluster import COMMAND, Cluster
from tests.support.ports import free_port
from tests.support.s3 import bucket
from tests.support.waiting import until

__all__ = ["bucket"]

pytestmark = [pytest.mark.long, pytest.mark.process]
ENVIRONMENT = {**os.environ, "ETCDCTL_API": "3"}


@pytest.fixture(autouse=True, scope="module")
def _programs() -> None:
    require("etcd")
    require("etcdctl")


def etcdctl(url: str, *arguments: str, stdin: bytes = b"", check: bool = True) -> str:
    command = ["etcdctl", "--endpoints", url, *arguments]
    done = subprocess.run(
        command, input=stdin, capture_output=True, env=ENVIRONMENT, timeout=60, check=False
    )
    assert not (check and done.returncode), done.stderr
    return (done.stderr if done.returncode else done.stdout).decode()


def everything(url: str, *arguments: str) -> dict:
    return json.loads(etcdctl(url, "get", "", "--from-key", "-w", "json", *arguments))


@asynccontextmanager
async def running_etcd(data: Path, snapshot: Path | None = None) -> AsyncIterator[str]:
    url, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    member = ("--data-dir", str(data), "--initial-cluster", f"default={peer}")
    member += ("--initial-advertise-peer-urls", peer)
    if snapshot is not None and shutil.which("etcdutl"):
        command = ("etcdutl", "snapshot", "restore", str(snapshot), *member)
        assert await (await asyncio.create_subprocess_exec(*command)).wait() == 0
    elif snapshot is not None:  # a new member also adopts a database that it finds
        (data / "member/snap").mkdir(parents=True)
        content = await asyncio.to_thread(snapshot.read_bytes)
        (data / "member/snap/db").write_bytes(content[:-32])
    process = await asyncio.create_subprocess_exec(
        *("etcd", *member, "--listen-peer-urls", peer),
        *("--listen-client-urls", url, "--advertise-client-urls", url, "--bcrypt-cost", "4"),
        stderr=subprocess.DEVNULL,
    )

    async def is_ready() -> bool:
        return etcdctl(url, "get", "k", check=False) == ""

    try:
        await until(is_ready, 60, what="etcd serves")
        yield url
    finally:
        process.kill()
        await process.wait()


@pytest_asyncio.fixture
async def etcd(tmp_path: Path) -> AsyncIterator[str]:
    async with running_etcd(tmp_path / "etcd") as url:
        yield url


@asynccontextmanager
async def migrated(file: Path, directory: Path) -> AsyncIterator[str]:
    """Restore a snapshot, and yield the URL of its running node."""
    async with Cluster(directory, 0) as cluster:
        node = cluster.new_node("n1", (free_port(), free_port()), ())
        addresses = ("--peer-url", f"127.0.0.1:{node.peer_port}", "--client-url", node.url)
        raftkv("restore", str(file), "--data", str(node.data), "--id", "n1", *addresses)
        node.start()
        try:
            await cluster.wait_ready([node])
            yield node.url
        finally:
            node.kill()


def raftkv(*arguments: str) -> Result:
    result = CliRunner().invoke(main, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result


async def watch_until_last(url: str, start: int) -> list[dict] | int:
    """Return the events from ``start`` up to the key "last", or else the compacted revision."""
    request = {"key": "AA==", "range_end": "AA==", "start_revision": start, "prev_kv": True}
    events = []
    async with (
        aiohttp.ClientSession(read_bufsize=1 << 24) as session,
        session.post(f"{url}/v3/watch", json={"create_request": request}) as response,
        asyncio.timeout(60),
    ):
        while not events or b64decode(events[-1]["kv"]["key"]) != b"last":
            result = json.loads(await response.content.readline())["result"]
            if result.get("canceled"):
                return int(result["compact_revision"])
            events += result.get("events", [])
    return events


def fill(etcd: str) -> str:
    """Write enough for a tree of several levels, with history. Return the id of a lease."""
    for batch in range(4):
        puts = "".join(f"put /app/{n * 7 + batch % 3} {'v' * 300}{batch}\n" for n in range(120))
        etcdctl(etcd, "txn", stdin=f"\n{puts}\n\n".encode())
    etcdctl(etcd, "put", "large", stdin=Random(1).randbytes(1_000_000))
    etcdctl(etcd, "compact", "3")
    lease = etcdctl(etcd, "lease", "grant", "600").split()[1]
    for key in ("leased", "detached", "/app/10", "k" * 9000):
        etcdctl(etcd, "put", key, "", "--lease", lease)
    etcdctl(etcd, "put", "detached", "1")
    etcdctl(etcd, "put", "k" * 8192, "the longest key")
    etcdctl(etcd, "del", "/app/1", "--prefix")
    etcdctl(etcd, "del", "k" * 9000)
    return lease


async def test_keys_leases_and_users_move_to_a_running_node(etcd: str, tmp_path: Path) -> None:
    lease, file = fill(etcd), tmp_path / "snapshot.db"
    expected = everything(etcd)
    for command in (
        *("user add root:secret", "user grant-role root root", "user add cn --no-password"),
        *("role add app", "role grant-permission app read /app/ --prefix"),
        *(
            "role grant-permission app write own",
            "role grant-permission app readwrite z --from-key",
        ),
        *("user add app:hunter2", "user grant-role app app", "user add empty:first"),
    ):
        etcdctl(etcd, *command.split(), check=command != "user grant-role root root")
    etcdctl(etcd, "user", "passwd", "empty", "--interactive=false", stdin=b"\n")
    etcdctl(etcd, "auth", "enable")
    root, app = "--user=root:secret", "--user=app:hunter2"
    etcdctl(etcd, "snapshot", "save", str(file), root)

    async with Cluster(tmp_path, 0) as cluster:
        node = cluster.new_node("r1", (free_port(), free_port()), ())
        node.start()
        try:
            await cluster.wait_recovered(node)
            command = ["restore", "run", "--from", str(file), "--endpoint", node.url]
            sending = await asyncio.create_subprocess_exec(*COMMAND, *command)
            await node.wait_exit(60)
            node.start()
            assert await asyncio.wait_for(sending.wait(), 60) == 0
            found = everything(node.url, root)
            assert found["kvs"] == expected["kvs"]
            assert found["header"]["revision"] > expected["header"]["revision"]
            for query in ("user list", "user get app", "role get app"):
                assert etcdctl(node.url, *query.split(), root) == etcdctl(
                    etcd, *query.split(), root
                )
            assert "TTL(600s)" in etcdctl(node.url, "lease", "timetolive", lease, root)
            assert etcdctl(node.url, "get", "/app/7", app).startswith("/app/7")
            assert "permission denied" in etcdctl(node.url, "put", "/app/7", "", app, check=False)
            assert "invalid user ID or password" in etcdctl(
                node.url, "get", "z", f"{app}x", check=False
            )
            assert "user name is empty" in etcdctl(node.url, "get", "z", check=False)
            etcdctl(node.url, "user", "passwd", "empty", "--interactive=false", root, stdin=b"new")
            etcdctl(node.url, "user", "get", "empty", "--user=empty:new")
            etcdctl(node.url, "lease", "revoke", lease, root)
            assert everything(node.url, root)["count"] == expected["count"] - 1
        finally:
            node.kill()


async def test_a_snapshot_that_cannot_be_imported_is_refused(etcd: str, tmp_path: Path) -> None:
    fill(etcd)
    file, data = tmp_path / "snapshot.db", tmp_path / "new"
    etcdctl(etcd, "snapshot", "save", str(file))
    content, engine = file.read_bytes(), MemoryEngineFactory().open()
    etcd_snapshot.load(BytesIO(content), engine)
    assert Store(engine).logical_bytes == counted_bytes(engine)
    assert f"{everything(etcd)['count']} keys" in restore(file, tmp_path / "good").stdout

    etcdctl(etcd, "put", "long" * 2100, "")
    etcdctl(etcd, "snapshot", "save", str(file))
    truncated = content[:16384]
    for damaged, reason in (
        (file.read_bytes(), "a key of 8400 bytes"),
        (content[:-32], "has no checksum"),
        (content[:9000] + b"!" + content[9001:], "checksum does not match"),
        (truncated + hashlib.sha256(truncated).digest(), "truncated"),
    ):
        file.write_bytes(damaged)
        refused = restore(file, data)
        assert (refused.exit_code, data.exists()) == (1, False)
        assert reason in refused.stderr


async def test_a_snapshot_is_read_from_a_bucket(etcd: str, bucket: str, tmp_path: Path) -> None:
    fill(etcd)
    file = tmp_path / "snapshot.db"
    etcdctl(etcd, "snapshot", "save", str(file))
    Bucket(bucket).put("snapshot.db", BytesIO(file.read_bytes()))
    done = restore(f"{bucket}/snapshot.db", tmp_path / "new")
    assert f"{everything(etcd)['count']} keys" in done.stdout


async def test_make_mirror_copies_the_keys_back_to_etcd(etcd: str, tmp_path: Path) -> None:
    def pairs(url: str) -> list[tuple[str, str]]:
        return [(each["key"], each.get("value")) for each in everything(url).get("kvs", ())]

    async with Cluster(tmp_path, 1) as cluster:
        (url,) = cluster.urls

        async def is_mirrored() -> bool:
            return pairs(etcd) == pairs(url)

        etcdctl(url, "put", "before", stdin=bytes(range(256)))
        command = ("etcdctl", "--endpoints", url, "make-mirror", etcd)
        mirror = await asyncio.create_subprocess_exec(*command, env=ENVIRONMENT)
        try:
            await until(is_mirrored, 30, what="the existing keys are copied")
            etcdctl(url, "put", "after", "1")
            etcdctl(url, "del", "before")
            await until(is_mirrored, 30, what="later changes are copied")
        finally:
            mirror.kill()
            await mirror.wait()
        assert len(pairs(etcd)) == 1


async def test_watchers_resume_unless_they_saw_a_lost_write(etcd: str, tmp_path: Path) -> None:
    file = tmp_path / "snapshot.db"
    lease = etcdctl(etcd, "lease", "grant", "600").split()[1]
    for command in (
        *("put a 1", "put b 1", "del b", "compact 4", "put a 2", f"put leased 1 --lease {lease}"),
        *(f"lease revoke {lease}", "put b 2", "put a 3", "del a c", "put a 4"),
    ):
        etcdctl(etcd, *command.split())
    taken_at = everything(etcd)["header"]["revision"]
    etcdctl(etcd, "snapshot", "save", str(file))
    etcdctl(etcd, "put", "last", "lost")
    async with migrated(file, tmp_path) as url:
        etcdctl(url, "put", "last", "1")
        await asyncio.sleep(1)  # several checks for a due compaction must leave the history
        first_revision = everything(url)["header"]["revision"] - 1
        assert first_revision > 10**9
        for start in range(6, taken_at + 2):
            *events, _ = await watch_until_last(url, start)
            assert events == (await watch_until_last(etcd, start))[:-1]
        for revision in range(5, taken_at + 1):
            at = f"--rev={revision}"
            assert everything(url, at).get("kvs") == everything(etcd, at).get("kvs")
        # The snapshot lacks the value that revision 4 deleted, so the history starts after it.
        assert await watch_until_last(url, 4) == 5
        assert len(await watch_until_last(url, 5)) == len(await watch_until_last(etcd, 5))
        assert await watch_until_last(url, taken_at + 2) == first_revision
        assert "compacted" in etcdctl(url, "get", "a", f"--rev={taken_at + 1}", check=False)
        assert len(await watch_until_last(url, first_revision)) == 1
        expected = everything(url)["kvs"]
        etcdctl(url, "compact", "--physical", str(first_revision + 1))
        assert everything(url)["kvs"] == expected


async def test_the_database_of_a_killed_member_is_restored(tmp_path: Path) -> None:
    async with running_etcd(tmp_path / "etcd") as etcd:
        fill(etcd)
        count = everything(etcd)["count"]
        etcdctl(etcd, "defrag")  # commits the last batch to the file
    file = tmp_path / "etcd/member/snap/db"
    assert "--skip-hash-check" in restore(file, tmp_path / "new").stderr
    assert f"{count} keys" in restore(file, tmp_path / "new", "--skip-hash-check").stdout


async def test_the_way_back_keeps_revisions_leases_and_roles(tmp_path: Path) -> None:
    backup, file = tmp_path / "raftkv.backup", tmp_path / "snapshot.db"
    root, queries = "--user=root:secret", ("user list", "user get app", "role get app")
    async with Cluster(tmp_path, 1) as cluster:
        (url,) = cluster.urls
        lease = fill_with_users(url)
        async with Client([url]) as client:
            await client.put("expiring", b"1", ttl_seconds=15)
        etcdctl(url, "auth", "enable")
        etcdctl(url, "snapshot", "save", str(backup), root)
        expected = everything(url, root)
        users = [etcdctl(url, *query.split(), root) for query in queries]
    refused = CliRunner().invoke(main, ["to-etcd", str(backup), str(file)])
    assert (refused.exit_code, "--disable-auth" in refused.stderr, file.exists()) == (
        1,
        True,
        False,
    )
    converted = raftkv("to-etcd", str(backup), str(file), "--disable-auth")
    assert "authentication is disabled" in converted.stderr
    async with running_etcd(tmp_path / "etcd", file) as etcd:
        found = everything(etcd)
        assert found["kvs"] == expected["kvs"]
        assert found["header"]["revision"] > expected["header"]["revision"]
        assert [etcdctl(etcd, *query.split()) for query in queries] == users
        assert "TTL(600s)" in etcdctl(etcd, "lease", "timetolive", lease)
        etcdctl(etcd, "lease", "revoke", lease)
        assert etcdctl(etcd, "get", "leased") == ""

        async def has_expired() -> bool:
            return etcdctl(etcd, "get", "expiring") == ""

        await until(has_expired, 60, what="a key with a TTL of the HTTP API expires")
        # etcd rebalances the tree that we wrote.
        deleted = json.loads(etcdctl(etcd, "del", "/app/", "--prefix", "-w", "json"))
        etcdctl(etcd, "compact", "--physical", str(deleted["header"]["revision"]))
        etcdctl(etcd, "user", "passwd", "root", "--interactive=false", stdin=b"secret")
        etcdctl(etcd, "auth", "enable")
        assert everything(etcd, root)["count"] == expected["count"] - int(deleted["deleted"]) - 2


async def test_leases_of_the_http_api_return_from_etcd(tmp_path: Path) -> None:
    backup, there, back = tmp_path / "backup", tmp_path / "there.db", tmp_path / "back.db"
    async with Cluster(tmp_path, 1) as cluster, Client(cluster.urls) as client:
        lease = await client.grant_lease(600)
        await client.put("leased", b"1", lease=lease.id)
        await client.put("expiring", b"2", ttl_seconds=600)
        await client.acquire_lock("lock", 600, owner="a")
        etcdctl(cluster.urls[0], "snapshot", "save", str(backup))
        expected = everything(cluster.urls[0])["kvs"]
    raftkv("to-etcd", str(backup), str(there))
    async with running_etcd(tmp_path / "etcd", there) as etcd:
        etcdctl(etcd, "snapshot", "save", str(back))
    (tmp_path / "second").mkdir()
    async with migrated(back, tmp_path / "second") as url, Client([url]) as client:
        assert everything(url)["kvs"] == expected
        await client.revoke_lease(lease.id)
        assert everything(url)["count"] == 1


def fill_with_users(url: str) -> str:
    for batch in range(12):  # more than one branch page can point to
        puts = "".join(f"put /app/{batch}/{n} {'v' * 400}\n" for n in range(120))
        etcdctl(url, "txn", stdin=f"\n{puts}\n\n".encode())
    etcdctl(url, "put", "large", stdin=Random(1).randbytes(1_000_000))
    lease = etcdctl(url, "lease", "grant", "600").split()[1]
    for command in (
        *(f"put leased 1 --lease {lease}", "put /app/0/0 replaced", "del /app/0/1"),
        *("user add root:secret", "role add root", "user grant-role root root", "role add app"),
        "role grant-permission app read /app/ --prefix",
        "role grant-permission app write z --from-key",
        *("user add app:hunter2", "user grant-role app app"),
    ):
        etcdctl(url, *command.split())
    return lease
