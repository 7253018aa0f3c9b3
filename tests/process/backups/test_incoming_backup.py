"""Uploading a backup to a running, empty node, which restarts as a new cluster."""

import asyncio
import json
import os
import shutil
import subprocess
from collections.abc import AsyncIterator
from io import BytesIO
from pathlib import Path

import aiohttp
import pytest
import pytest_asyncio

from raftkv.backup.backup_file import read_info
from raftkv.backup.encryption import Keys
from raftkv.backup.repository import Manifest, Repository
from raftkv.kv.restoring import REVISION_JUMP
from tests.process.backups.archives import restore
from tests.process.security.credentials import (
    AUDIENCE,
    CHECKOUT,
    ISSUER,
    KEY,
    OPERATOR,
    AccessFile,
    make_authority,
    token,
)
from tests.server.auth.service_accounts import jwks
from tests.support.cluster import COMMAND, Cluster, NodeProcess
from tests.support.keys import add_key
from tests.support.ports import free_port

pytestmark = pytest.mark.process
NEW = "restored-1"


@pytest_asyncio.fixture
async def backup(tmp_path: Path) -> Path:
    """Back up a cluster with twenty keys, and stop it."""
    file = tmp_path / "store.backup"
    async with Cluster(tmp_path, 1) as cluster, aiohttp.ClientSession() as session:
        for number in range(20):
            async with session.put(f"{cluster.urls[0]}/v1/kv/k{number}", data=b"%d" % number) as ok:
                assert ok.status == 201
        async with session.get(f"{cluster.urls[0]}/v1/backup") as response:
            file.write_bytes(await response.read())
    return file


@pytest.fixture
def content(backup: Path) -> bytes:
    return backup.read_bytes()


@pytest_asyncio.fixture
async def empty(tmp_path: Path) -> AsyncIterator[NodeProcess]:
    """A node that has not joined a cluster, as the operator starts them."""
    node = Cluster(tmp_path, 0).new_node("r1", (free_port(), free_port()), ())
    node.start()
    try:
        await until_status(node, "uninitialised")
        yield node
    finally:
        node.kill()


async def until_status(node: NodeProcess, state: str) -> dict[str, object]:
    async with aiohttp.ClientSession() as session, asyncio.timeout(90):
        while True:
            try:
                async with session.get(f"{node.url}/v1/status") as response:
                    status = dict(await response.json())
                if status["state"] == state and int(str(status["member_id"]), 16):
                    return status
            except aiohttp.ClientError:
                pass
            await asyncio.sleep(0.05)


async def send(node: NodeProcess, body: bytes, cluster_id: str = NEW) -> tuple[int, str]:
    headers = {"X-RaftKV-Cluster": cluster_id}
    url = f"{node.url}/v1/cluster/restore"
    async with (
        aiohttp.ClientSession() as session,
        session.put(url, data=body, headers=headers) as response,
    ):
        return response.status, await response.text()


async def check_restored(node: NodeProcess, member_id: object) -> None:
    """Check the keys, the cluster id and the member id."""
    status = await until_status(node, "running")
    assert (status["cluster_id"], status["member_id"]) == (NEW, member_id)
    async with aiohttp.ClientSession() as session:
        for number in range(20):
            async with session.get(f"{node.url}/v1/kv/k{number}") as response:
                assert await response.read() == b"%d" % number
                assert int(response.headers["X-RaftKV-Revision"]) > REVISION_JUMP
    assert {"restore.part", "restore.backup", "next", "new-cluster"}.isdisjoint(
        each.name for each in node.data.iterdir()
    )


@pytest.mark.long
async def test_a_node_that_receives_a_backup_creates_a_cluster(
    content: bytes, empty: NodeProcess
) -> None:
    member_id = (await until_status(empty, "uninitialised"))["member_id"]
    damaged = bytearray(content)
    damaged[-1000] ^= 1
    assert (await send(empty, bytes(damaged)))[0] == 400
    assert (await send(empty, b"not a backup"))[0] == 400
    assert (await send(empty, content, "two words"))[0] == 400
    status, text = await send(empty, content)
    assert status == 200, text
    assert await empty.wait_exit(90) == 0
    empty.start()
    await check_restored(empty, member_id)
    # A retry succeeds, and a different request changes nothing.
    assert (await send(empty, content))[0] == 200
    status, text = await send(empty, content, "another")
    assert status == 409
    assert f"cluster {NEW}" in text
    await check_restored(empty, member_id)


@pytest.mark.long
async def test_restore_run_uploads_a_backup(
    backup: Path, empty: NodeProcess, tmp_path: Path
) -> None:
    member_id = (await until_status(empty, "uninitialised"))["member_id"]
    sending = await asyncio.create_subprocess_exec(
        *(*COMMAND, "restore", "run", "--from", str(backup), "--cluster-id", NEW),
        *("--endpoint", empty.url),
        stdout=subprocess.PIPE,
    )
    assert await empty.wait_exit(90) == 0
    empty.start()
    printed, _ = await sending.communicate()
    assert sending.returncode == 0
    assert str(backup).encode() in printed
    await check_restored(empty, member_id)


@pytest.mark.long
async def test_restore_run_authenticates(backup: Path, tmp_path: Path) -> None:
    """As on Kubernetes: the admin port requires TLS and a token."""
    access, admin_port = AccessFile(tmp_path), free_port()
    tokens = {"issuer": ISSUER, "audience": AUDIENCE, "jwks": jwks(one=KEY)}
    access.write(3, operator=OPERATOR, restorer=CHECKOUT, tokens=tokens)
    certs, identity = make_authority(tmp_path / "certs"), tmp_path / "identity"
    identity.mkdir()
    shutil.copy(certs / "ca.crt", identity)
    (identity / "token").write_text(token(CHECKOUT))
    flags = (
        *("--authority", str(certs), "--access-file", str(access.path)),
        *("--admin-addr", f"127.0.0.1:{admin_port}"),
    )
    node = Cluster(tmp_path, 0).new_node("r1", (free_port(), free_port()), flags)
    node.start()
    try:
        member_id = (await until_status(node, "uninitialised"))["member_id"]
        sending = await asyncio.create_subprocess_exec(
            *(*COMMAND, "restore", "run", "--from", str(backup), "--cluster-id", NEW),
            *("--endpoint", f"https://127.0.0.1:{admin_port}"),
            env={**os.environ, "RAFTKV_IDENTITY": str(identity)},
        )
        assert await node.wait_exit(90) == 0
        node.start()
        assert await sending.wait() == 0
        await check_restored(node, member_id)
    finally:
        node.kill()


@pytest.mark.long
@pytest.mark.parametrize(
    "left",
    ["a partial upload", "a backup without a request", "a request", "half of the new cluster"],
)
async def test_a_restore_survives_a_crash_at_each_step(
    backup: Path, content: bytes, empty: NodeProcess, left: str
) -> None:
    member_id = (await until_status(empty, "uninitialised"))["member_id"]
    empty.kill()
    match left:
        case "a partial upload":
            (empty.data / "restore.part").write_bytes(content[:5000])
        case "a backup without a request":
            shutil.copy(backup, empty.data / "restore.backup")
        case _:
            shutil.copy(backup, empty.data / "restore.backup")
            (empty.data / "new-cluster").write_text(NEW)
    if left == "half of the new cluster":
        (empty.data / "next" / "snapshots").mkdir(parents=True)
    empty.start()
    if left not in ("a request", "half of the new cluster"):
        await until_status(empty, "uninitialised")
        assert (await send(empty, content))[0] == 200
        assert await empty.wait_exit(90) == 0
        empty.start()
    await check_restored(empty, member_id)


@pytest.mark.long
async def test_restore_run_does_not_discard_the_backups_of_a_later_cluster(
    backup: Path, empty: NodeProcess, tmp_path: Path
) -> None:
    folder, report = tmp_path / "backups", tmp_path / "report"

    async def run(node: NodeProcess, *arguments: str) -> dict[str, object]:
        command = [*arguments, "--endpoint", node.url, "--report", str(report)]
        await (await asyncio.create_subprocess_exec(*COMMAND, *command)).wait()
        return dict(json.loads(report.read_text()))

    absent = await run(empty, "restore", "run", "--from", str(folder), "--if-present")
    assert absent == {"restored": False}
    assert restore(backup, tmp_path / "second", "--cluster-id", "second").exit_code == 0
    second = Cluster(tmp_path, 0).new_node(
        "r1", (free_port(), free_port()), (), tmp_path / "second"
    )
    second.start()
    try:
        await until_status(second, "running")
        assert (await run(second, "backup", "run", "--to", str(folder)))["keys"] == 20
    finally:
        second.kill()

    wrong = ("restore", "run", "--from", str(tmp_path / "wrong"), "--if-present")
    refused = await run(empty, *wrong, "--backups-to", str(folder))
    assert str(folder / "second") in str(refused["error"])
    absent = await run(empty, *wrong, "--backups-to", str(folder), "--discard-newer", "second")
    assert absent == {"restored": False}

    stale = ("restore", "run", "--from", str(backup), "--backups-to", str(folder))
    refused = await run(empty, *stale, "--discard-newer", "first")
    assert refused["code"] == "newer_backups"
    assert str(folder / "second") in str(refused["error"])
    confirmed = asyncio.create_task(run(empty, *stale, "--discard-newer", "second"))
    assert await empty.wait_exit(90) == 0
    empty.start()
    result = await confirmed
    assert (result["restored"], result["url"]) == (True, str(backup))
    assert result["source_revision"] in (20, 21)  # enabling etcd's API may take one


@pytest.mark.long
async def test_an_encrypted_backup_is_never_taken_for_a_missing_one(content, empty, tmp_path):
    keys, wrong, folder = add_key(tmp_path / "keys"), add_key(tmp_path / "wrong"), tmp_path / "all"
    revision = read_info(BytesIO(content)).meta.revision
    repository = Repository(str(folder), create=True, keys=Keys(keys))
    encrypted = repository.keys.encrypt(content)
    path = repository.put_backup("old", revision, 0, BytesIO(encrypted))
    repository.put_manifest(path, Manifest(0, "", "old", revision, 20, "", ""))
    member_id = (await until_status(empty, "uninitialised"))["member_id"]

    async def run(*options):
        command = ("restore", "run", "--from", folder, "--if-present", "--cluster-id", NEW)
        options = (*options, "--endpoint", empty.url, "--report", tmp_path / "report")
        process = await asyncio.create_subprocess_exec(*COMMAND, *command, *options)
        return await process.wait(), json.loads((tmp_path / "report").read_text())

    for options in ((), ("--encryption-keys", wrong)):
        code, report = await run(*options)
        assert code == 1
        assert f"{folder / path} is encrypted" in report["error"]
    status, problem = await send(empty, encrypted)
    assert (status, "the backup is encrypted" in str(problem)) == (400, True)
    restoring = asyncio.create_task(run("--encryption-keys", keys))
    assert await empty.wait_exit(90) == 0
    empty.start()
    assert (await restoring)[0] == 0
    await check_restored(empty, member_id)
