"""Many large lists at once stay within a real node's memory limit."""

import asyncio

import aiohttp
import grpc
import pytest

from raftkv.server.etcd import rpc_pb2 as rpc
from tests.process.memory_group import memory_group
from tests.support.cluster import COMMAND, Cluster

pytestmark = [pytest.mark.process, pytest.mark.long]

KEYS, VALUE = 2400, b"v" * 10_000
OPTIONS = [
    ("grpc.max_receive_message_length", -1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
]


async def call(node, method, request):
    async with grpc.aio.insecure_channel(f"127.0.0.1:{node.port}", OPTIONS) as channel:
        send = channel.unary_unary(f"/etcdserverpb.KV/{method}")
        return len(await send(request.SerializeToString(), timeout=60))


async def list_by_http(session):
    query, size = {"prefix": "k", "timeout": "60s"}, 0
    while query.get("cursor", True):
        async with session.get("/v1/kv", params=query) as response:
            page = await response.json()
        size += sum(len(item["value"]) for item in page["items"])
        query["cursor"] = page["next_cursor"]
    return size


async def test_lists_of_24_megabytes_stay_within_256_mebibytes(tmp_path):
    with memory_group("lists") as group:
        group.limit(256 << 20)
        cluster = Cluster(tmp_path, 1)
        (node,) = cluster.nodes
        node.command = group.command(*COMMAND)
        async with cluster, aiohttp.ClientSession(node.url) as session:
            for first in range(0, KEYS, 100):
                keys = (b"k%04d" % number for number in range(first, first + 100))
                puts = [{"request_put": {"key": key, "value": VALUE}} for key in keys]
                await call(node, "Txn", rpc.TxnRequest(success=puts))
            everything = rpc.RangeRequest(key=b"k", range_end=b"l")
            lists = asyncio.gather(
                *(call(node, "Range", everything) for _ in range(24)),
                *(list_by_http(session) for _ in range(8)),
            )
            peak_bytes = 0
            while not lists.done():
                peak_bytes = max(peak_bytes, group.private_bytes)
                await asyncio.wait([lists], timeout=0.02)
            assert min(await lists) >= KEYS * len(VALUE)
            assert (group.kills, peak_bytes < 160 << 20) == (0, True), peak_bytes >> 20
