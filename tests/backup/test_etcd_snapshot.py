"""Moving from a real etcd and back. Uses the `etcd` and `etcdctl` on the PATH."""

import asyncio
import hashlib
import json
import os
import shutil
import subprocess
from collections.abc import AsyncIterator
from io import BytesIO
from pathlib import Path
from random import Random

import pytest
import pytest_asyncio

from raftkv.backup import etcd_snapshot
from raftkv.backup.bucket import Bucket
from raftkv.kv.store import Store
from tests.cli.test_backup_run import bucket  # noqa: F401 - a fixture
from tests.kv.memory_engine import MemoryEngineFactory
from tests.kv.support import counted_bytes
from tests.process.cluster import COMMAND, Cluster, wait_until
from tests.process.ports import free_port
from tests.process.test_backup_follow import restore

pytestmark = [
    pytest.mark.long,
    pytest.mark.process,
    pytest.mark.skipif(
        not (shutil.which("etcd") and shutil.which("etcdctl")), reason="needs etcd and etcdctl"
    ),
]
ENVIRONMENT = {**os.environ, "ETCDCTL_API": "3"}


def etcdctl(url: str, *arguments: str, stdin: bytes = b"", check: bool = True) -> str:
    command = ["etcdctl", "--endpoints", url, *arguments]
    done = subprocess.run(
        command, input=stdin, capture_output=True, env=ENVIRONMENT, timeout=60, check=False
    )
    assert not (check and done.returncode), done.stderr
    return (done.stderr if done.returncode else done.stdout).decode()


def everything(url: str, *arguments: str) -> dict:
    return json.loads(etcdctl(url, "get", "", "--from-key", "-w", "json", *arguments))


@pytest_asyncio.fixture
async def etcd(tmp_path: Path) -> AsyncIterator[str]:
    url, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    process = await asyncio.create_subprocess_exec(
        *("etcd", "--data-dir", str(tmp_path / "etcd"), "--initial-cluster", f"default={peer}"),
        *("--listen-client-urls", url, "--advertise-client-urls", url, "--bcrypt-cost", "4"),
        *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
        stderr=subprocess.DEVNULL,
    )

    async def is_ready() -> bool | None:
        return etcdctl(url, "get", "k", check=False) == "" or None

    try:
        await wait_until("etcd serves", is_ready, 60)
        yield url
    finally:
        process.kill()
        await process.wait()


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
        *("user add app:hunter2", "user grant-role app app", "auth enable"),
    ):
        etcdctl(etcd, *command.split(), check=command != "user grant-role root root")
    root, app = "--user=root:secret", "--user=app:hunter2"
    etcdctl(etcd, "snapshot", "save", str(file), root)

    async with Cluster(tmp_path, 0) as cluster:
        node = cluster.new_node("r1", (free_port(), free_port()), ())
        node.start()
        try:
            await wait_until("the node responds", lambda: cluster.status(node), 60)
            command = ["restore", "run", "--from", str(file), "--endpoint", node.url]
            sending = await asyncio.create_subprocess_exec(*COMMAND, *command)
            await cluster.wait_exit(node, 60)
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


async def test_a_snapshot_is_read_from_a_bucket(etcd: str, bucket: str, tmp_path: Path) -> None:  # noqa: F811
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

        async def is_mirrored() -> bool | None:
            return pairs(etcd) == pairs(url) or None

        etcdctl(url, "put", "before", stdin=bytes(range(256)))
        command = ("etcdctl", "--endpoints", url, "make-mirror", etcd)
        mirror = await asyncio.create_subprocess_exec(*command, env=ENVIRONMENT)
        try:
            await wait_until("the existing keys are copied", is_mirrored, 30)
            etcdctl(url, "put", "after", "1")
            etcdctl(url, "del", "before")
            await wait_until("later changes are copied", is_mirrored, 30)
        finally:
            mirror.kill()
            await mirror.wait()
        assert len(pairs(etcd)) == 1
