"""The gateway's JSON equals that of protobuf's library, however a message is split."""

import asyncio
import json

import pytest
from google.protobuf.json_format import MessageToDict

from raftkv.server.etcd import json_responses
from raftkv.server.etcd import rpc_pb2 as pb
from raftkv.server.etcd.json_responses import JsonEncoder

HEADER = {"cluster_id": (1 << 64) - 1, "revision": 7}


def kvs(count, size=3):
    return [{"key": b"k%d" % n, "value": b"\xff" * size, "lease": -n} for n in range(count)]


def ranged(count):
    return {"response_range": {"header": {}, "kvs": kvs(count), "count": count}}


MESSAGES = {
    "empty": pb.RangeResponse(),
    "range": pb.RangeResponse(header=HEADER, kvs=kvs(2000), more=True, count=1 << 40),
    "values": pb.RangeResponse(header=HEADER, kvs=kvs(3, 500_000)),
    "put": pb.PutResponse(header=HEADER, prev_kv=kvs(1, 50_000)[0]),
    "delete": pb.DeleteRangeResponse(header=HEADER, deleted=2000, prev_kvs=kvs(2000)),
    "txn": pb.TxnResponse(
        header=HEADER,
        succeeded=True,
        responses=[
            {"response_put": {}},
            {"response_txn": {"responses": [ranged(1000), ranged(0), ranged(1000)]}},
            *[ranged(100)] * 20,
        ],
    ),
    "watch": pb.WatchResponse(
        watch_id=-1,
        cancel_reason='\u00e9"\n',
        events=[{"type": n % 2, "kv": kv, "prev_kv": kv} for n, kv in enumerate(kvs(1000))],
    ),
    "lease keys": pb.LeaseTimeToLiveResponse(ID=1, TTL=-1, keys=[b"%d" % n for n in range(3000)]),
    "large event": pb.WatchResponse(events=[{"kv": kv, "prev_kv": kv} for kv in kvs(2, 49_153)]),
    "blob": pb.SnapshotResponse(remaining_bytes=1, blob=bytes(range(256)) * 192, version="3"),
    "leases": pb.LeaseLeasesResponse(leases=[{"ID": n} for n in range(3000)]),
    "hash": pb.HashKVResponse(hash=(1 << 32) - 1, compact_revision=-1),
}


async def converted(kind, data, part_bytes):
    parts = (data[at : at + part_bytes] for at in range(0, len(data), part_bytes))

    async def next_part():
        return next(parts)

    return b"".join([text async for text in JsonEncoder(next_part).encode(kind, len(data))])


@pytest.mark.parametrize("part_bytes", [61, 5000, 1 << 30])
@pytest.mark.parametrize("name", MESSAGES)
async def test_equals_the_library(name, part_bytes):
    message = MESSAGES[name]
    text = await converted(type(message), message.SerializeToString(), part_bytes)
    expected = MessageToDict(message, preserving_proto_field_name=True)
    assert text == json.dumps(expected, separators=(",", ":"), ensure_ascii=False).encode()


async def test_header_may_come_with_the_last_chunk():
    chunks = [pb.RangeResponse(kvs=kvs(500)), pb.RangeResponse(header=HEADER, kvs=kvs(9), count=9)]
    data = b"".join(chunk.SerializeToString() for chunk in chunks)
    expected = MessageToDict(pb.RangeResponse.FromString(data), preserving_proto_field_name=True)
    assert json.loads(await converted(pb.RangeResponse, data, 5000)) == expected


@pytest.mark.parametrize("name", ["range", "delete", "txn", "watch", "leases"])
async def test_work_per_turn_is_bounded(name, monkeypatch):
    turns = [0]

    async def next_turn(_seconds):
        turns.append(0)

    def counted(value):
        text = encode(value)
        turns[-1] += text.count(b"{")
        return text

    encode, message = json_responses._encode, MESSAGES[name]
    monkeypatch.setattr(json_responses, "_encode", counted)
    monkeypatch.setattr(asyncio, "sleep", next_turn)
    await converted(type(message), message.SerializeToString(), 1 << 30)
    assert sum(turns) >= 2000
    assert max(turns) <= 1200
