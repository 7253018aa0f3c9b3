"""aetcd, an unmodified grpcio client from PyPI, against three real nodes."""

import asyncio
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aetcd
import grpc
import pytest
from aetcd import rpc

from raftkv.server.tls.certificates import write_ca
from tests.support.cluster import Cluster, NodeProcess

pytestmark = pytest.mark.process


def connect(node: NodeProcess, user: str | None = None, password: str | None = None):
    return aetcd.Client("127.0.0.1", node.port, user, password, timeout=20)


@asynccontextmanager
async def start_cluster(
    directory: Path, monkeypatch: pytest.MonkeyPatch, *, tls: bool
) -> AsyncIterator[Cluster]:
    """Start three nodes. With ``tls``, their certificates come from RaftKV's built-in CA."""
    if not tls:
        async with Cluster(directory) as cluster:
            yield cluster
        return
    ca_dir = directory / "ca"
    write_ca(ca_dir, ["127.0.0.1"], time.time())
    ca = ca_dir / "ca.crt"
    # aetcd has no TLS option, so replace the function that opens its channel.
    credentials = grpc.ssl_channel_credentials(ca.read_bytes())
    monkeypatch.setattr(
        rpc,
        "insecure_channel",
        lambda target, options: grpc.aio.secure_channel(target, credentials, options),
    )
    context = ssl.create_default_context(cafile=ca)
    async with Cluster(directory, extra=("--ca-dir", str(ca_dir)), tls=context) as cluster:
        yield cluster


async def check_keys_and_transactions(writer: aetcd.Client, reader: aetcd.Client) -> None:
    first = await writer.put(b"app/a", b"1")
    item = await reader.get(b"app/a")
    assert (item.value, item.version, item.mod_revision) == (b"1", 1, first.header.revision)
    assert await writer.replace(b"app/a", b"1", b"2")
    assert not await reader.replace(b"app/a", b"1", b"3")
    await writer.put(b"app/b", b"\x00\xff")
    items = await reader.get_prefix(b"app/", sort_order="descend")
    assert [(item.key, item.value) for item in items] == [(b"app/b", b"\x00\xff"), (b"app/a", b"2")]
    assert (await reader.delete_prefix(b"app/")).deleted == 2
    assert await writer.get(b"app/a") is None


async def check_watches_and_leases(writer: aetcd.Client, reader: aetcd.Client) -> None:
    watch = await reader.watch_prefix(b"app/", prev_kv=True)
    lease = await writer.lease(60)
    await writer.put(b"app/leased", b"here", lease=lease)
    # The client half-closes this stream before it reads the response.
    assert (await reader.refresh_lease(lease.id)).TTL == 60
    assert list((await reader.get_lease_info(lease.id)).keys) == [b"app/leased"]
    await lease.revoke()
    events = aiter(watch)
    put, delete = await anext(events), await anext(events)
    assert (put.kind, put.kv.value, put.kv.lease) == (aetcd.EventKind.PUT, b"here", lease.id)
    assert (delete.kind, delete.prev_kv.value) == (aetcd.EventKind.DELETE, b"here")
    await watch.cancel()
    await events.aclose()


async def enable_users(client: aetcd.Client) -> None:
    """Add root, and a user ann who may read and write below `app/`."""
    auth = rpc.AuthStub(client.channel)
    await auth.RoleAdd(rpc.AuthRoleAddRequest(name="app"))
    permission = {"permType": "READWRITE", "key": b"app/", "range_end": b"app0"}
    await auth.RoleGrantPermission(rpc.AuthRoleGrantPermissionRequest(name="app", perm=permission))
    for user, role in (("root", "root"), ("ann", "app")):
        await auth.UserAdd(rpc.AuthUserAddRequest(name=user, password=f"{user}-secret"))
        await auth.UserGrantRole(rpc.AuthUserGrantRoleRequest(user=user, role=role))
    await auth.AuthEnable(rpc.AuthEnableRequest())


@pytest.mark.long
@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
async def test_client_works_before_and_after_users_are_enabled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, tls: bool
) -> None:
    async with start_cluster(tmp_path, monkeypatch, tls=tls) as cluster, asyncio.timeout(60):
        leader = await cluster.wait_leader()
        first, second = (node for node in cluster.nodes if node is not leader)

        async with connect(first) as writer, connect(second) as reader:
            await check_keys_and_transactions(writer, reader)
            await check_watches_and_leases(writer, reader)
            urls = [url async for member in reader.members() for url in member.client_urls]
            assert sorted(urls) == sorted(cluster.urls)
            assert (await reader.status()).leader.name == leader.name

            await enable_users(writer)
            with pytest.raises(aetcd.ClientError, match="user name is empty"):
                await reader.get(b"app/a")

        async with (
            connect(first, "ann", "ann-secret") as writer,
            connect(second, "ann", "ann-secret") as reader,
        ):
            await check_keys_and_transactions(writer, reader)
            await check_watches_and_leases(writer, reader)
            with pytest.raises(aetcd.ClientError, match="permission denied"):
                await writer.put(b"other", b"1")


@pytest.mark.long
async def test_first_call_succeeds_after_the_leader_has_stopped(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.wait_leader()
        first, second = (node for node in cluster.nodes if node is not leader)
        leader.kill()
        await cluster.wait_leader()
        async with connect(first) as writer, connect(second) as reader:
            await check_keys_and_transactions(writer, reader)
