"""RangeStream: the result of Range in chunks, with bounded memory."""

import pytest

from raftkv.kv.commands import Put, encode_command
from raftkv.server.etcd.rpc_pb2 import RangeRequest, RangeStreamResponse
from tests.server.etcd.client import RpcError
from tests.support.waiting import until


def open_stream(client, **fields):
    stream = client.open("/etcdserverpb.KV/RangeStream", RangeStreamResponse)
    stream.send(RangeRequest(**fields))
    stream.end()
    return stream


async def chunks_of(stream):
    await stream.status
    return [(await stream.next()).range_response for _ in range(stream.answers.qsize())]


async def fill(client, count: int, size: int) -> None:
    await client.get(b"k")
    client.driver.apply(*(encode_command(Put(b"k%04d" % n, bytes(size))) for n in range(count)))


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"limit": 500},
        {"limit": 501, "keys_only": True},
        {"revision": 700, "sort_order": "ASCEND", "serializable": True},
        {"count_only": True},
        {"key": b"k0007", "range_end": b""},
        {"key": b"kz"},
    ],
    ids=str,
)
async def test_merged_chunks_equal_the_response_of_range(client, options):
    await fill(client, 1100, 1)
    fields = {"key": b"k", "range_end": b"l"} | options
    merged, *later = chunks = await chunks_of(open_stream(client, **fields))
    assert [chunk.HasField("header") for chunk in chunks] == [False] * len(later) + [True]
    for chunk in later:
        merged.MergeFrom(chunk)
    assert merged == await client.call("KV/Range", RangeRequest(**fields))


@pytest.mark.parametrize(
    ("options", "code"),
    [({"sort_order": "DESCEND"}, 12), ({"min_mod_revision": 1}, 12), ({"revision": 9}, 11)],
)
async def test_errors(client, options, code):
    with pytest.raises(RpcError) as failed:
        await open_stream(client, key=b"k", **options).next()
    assert failed.value.code == code


async def test_slow_client_holds_back_the_read_and_sees_one_revision(client):
    await fill(client, 80, 100_000)
    acknowledge, held = client.h2.acknowledge_received_data, []
    client.h2.acknowledge_received_data = lambda *arguments: held.append(arguments)
    stream = open_stream(client, key=b"k", range_end=b"l")
    await until(lambda: sum(size for size, _ in held) > 60_000)
    (connection,) = client.served.server._grpc.connections
    call = connection._calls[stream.number]
    await until(lambda: call._drained is not None)
    assert call.unsent_bytes < 2_200_000
    client.driver.apply_put(b"kz")
    client.h2.acknowledge_received_data = acknowledge
    for arguments in held:
        acknowledge(*arguments)
    client.flush()
    assert sum(len(chunk.kvs) for chunk in await chunks_of(stream)) == 80
