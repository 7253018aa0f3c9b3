"""An empty running node that receives a backup restarts as the first member of a new cluster."""

import asyncio
import os
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
import pytest_asyncio

from raftkv.kv.restoring import REVISION_JUMP
from tests.process.cluster import COMMAND, Cluster, NodeProcess
from tests.process.ports import free_port
from tests.process.test_access_file import (
    AUDIENCE,
    CHECKOUT,
    ISSUER,
    KEY,
    OPERATOR,
    AccessFile,
    token,
)
from tests.process.test_authority import make_authority
from tests.server.auth.test_service_accounts import jwks

pytestmark = pytest.mark.process
NEW = "restored-1"


@pytest_asyncio.fixture
async def backup(tmp_path: Path) -> Path:
    """A backup with twenty keys, from a cluster that no longer exists."""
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


async def ended(node: NodeProcess) -> int:
    assert node.process is not None
    return await asyncio.to_thread(node.process.wait, 90)


async def serves(node: NodeProcess, member_id: object) -> None:
    """Assert that all keys exist, under the requested cluster ID and member ID."""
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


async def test_node_bootstraps_a_cluster_from_an_uploaded_backup(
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
    assert await ended(empty) == 0
    empty.start()
    await serves(empty, member_id)
    # Repeating the request gives the same response, and a different request changes nothing.
    assert (await send(empty, content))[0] == 200
    status, text = await send(empty, content, "another")
    assert status == 409
    assert f"cluster {NEW}" in text
    await serves(empty, member_id)


async def test_command_uploads_a_backup(backup: Path, empty: NodeProcess, tmp_path: Path) -> None:
    member_id = (await until_status(empty, "uninitialised"))["member_id"]
    sending = await asyncio.create_subprocess_exec(
        *(*COMMAND, "restore", "run", "--from", str(backup), "--cluster-id", NEW),
        *("--endpoint", empty.url),
        stdout=subprocess.PIPE,
    )
    assert await ended(empty) == 0
    empty.start()
    printed, _ = await sending.communicate()
    assert sending.returncode == 0
    assert str(backup).encode() in printed
    await serves(empty, member_id)


async def test_command_sends_its_credentials(backup: Path, tmp_path: Path) -> None:
    """As on Kubernetes, the admin port requires TLS and a token."""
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
        assert await ended(node) == 0
        node.start()
        assert await sending.wait() == 0
        await serves(node, member_id)
    finally:
        node.kill()


@pytest.mark.parametrize(
    "left", ["a part", "a backup without an order", "an order", "half of the new cluster"]
)
async def test_upload_can_be_repeated_after_a_kill(
    backup: Path, content: bytes, empty: NodeProcess, left: str
) -> None:
    member_id = (await until_status(empty, "uninitialised"))["member_id"]
    empty.kill()
    match left:
        case "a part":
            (empty.data / "restore.part").write_bytes(content[:5000])
        case "a backup without an order":
            shutil.copy(backup, empty.data / "restore.backup")
        case _:
            shutil.copy(backup, empty.data / "restore.backup")
            (empty.data / "new-cluster").write_text(NEW)
    if left == "half of the new cluster":
        (empty.data / "next" / "snapshots").mkdir(parents=True)
    empty.start()
    if left not in ("an order", "half of the new cluster"):
        await until_status(empty, "uninitialised")
        assert (await send(empty, content))[0] == 200
        assert await ended(empty) == 0
        empty.start()
    await serves(empty, member_id)
