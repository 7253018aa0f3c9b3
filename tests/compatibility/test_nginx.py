"""Responses that are cut behind nginx, which speaks HTTP/1.0 to the node.

Such a response has no chunks, so it ends wherever its connection does.
"""

import asyncio
from contextlib import asynccontextmanager

import aiohttp
import pytest
from click.testing import CliRunner

from raftkv.cli.main import main
from raftkv.client import Client, ClientError, DamagedBackupError
from tests.compatibility.programs import real_nginx
from tests.support.cluster import Cluster
from tests.support.embedded import embedded_node
from tests.support.http_relay import Fault
from tests.support.timing import time_limit

pytestmark = [pytest.mark.process, pytest.mark.long]

# More than the sockets can hold, so that the node is still sending when it is killed.
KEYS = [b"k/%03d" % number for number in range(100)]
VALUE = b"v" * 400_000


@asynccontextmanager
async def behind_nginx(cluster):
    """Yield the cluster's only node with all keys, and the URL of its proxy."""
    (node,) = cluster.nodes
    async with real_nginx(cluster.directory, node.url) as url, cluster:
        async with Client(node.url, timeout_seconds=time_limit(30)) as client:
            for key in KEYS:
                await client.put(key, VALUE)
        yield node, url


async def test_stream_continues_after_the_node_is_killed(tmp_path):
    async with (
        behind_nginx(Cluster(tmp_path, 1)) as (node, url),
        Client(url, timeout_seconds=time_limit(60), prefer_leader=False) as client,
    ):
        items = client.stream("k/")
        first = await anext(items)
        node.kill()
        node.start()
        assert [first.key, *[item.key async for item in items]] == KEYS


async def test_stream_and_backup_raise_if_the_node_stays_down(tmp_path):
    async with (
        behind_nginx(Cluster(tmp_path, 1)) as (node, url),
        Client(url, timeout_seconds=time_limit(2), prefer_leader=False) as client,
        client.backup() as backup,
    ):
        items = client.stream("k/")
        await anext(items)
        node.kill()
        with pytest.raises(ClientError):
            _ = [item async for item in items]
        with pytest.raises(DamagedBackupError):
            _ = [chunk async for chunk in backup]


@pytest.mark.parametrize(
    ("method", "target", "options"),
    [
        ("GET", "/v1/kv", {"headers": {"Accept": "application/x-ndjson"}}),
        ("GET", "/v1/backup", {}),
        ("POST", "/v3/kv/range", {"json": {"key": "AA==", "range_end": "AA=="}}),
        ("POST", "/v3/maintenance/snapshot", {"json": {}}),
    ],
)
async def test_any_http_client_can_tell_a_cut_response(tmp_path, method, target, options):
    async with behind_nginx(Cluster(tmp_path, 1)) as (node, url):
        async with aiohttp.request(method, url + target, **options) as response:
            assert len(await response.read()) > len(KEYS) * len(VALUE)
        async with aiohttp.request(method, url + target, **options) as response:
            node.kill()
            with pytest.raises(aiohttp.ClientPayloadError):
                await response.read()


@pytest.mark.parametrize("command", ["ls k/", "history k/1", "export k/ --to {}.json", "backup {}"])
async def test_a_command_fails_if_its_response_is_cut(tmp_path, command):
    def run(name):
        arguments = [word.format(tmp_path / name) for word in command.split()]
        options = ["--endpoint", url, "--timeout", f"{time_limit(2):g}s"]
        return CliRunner().invoke(main, [*arguments, *options], catch_exceptions=False)

    with embedded_node() as node:
        node.put("k/1", b"v" * 1000)
        async with real_nginx(tmp_path, node.url) as url:
            whole = await asyncio.to_thread(run, "whole")
            assert whole.exit_code == 0, whole.output
            node.relay.faults = lambda _: Fault(after_bytes=20)
            assert (await asyncio.to_thread(run, "cut")).exit_code != 0
    assert not list(tmp_path.glob("cut*"))
