"""Transactions, batches and ranges."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.client import Client, Page, compare, op, ranges
from raftkv.client.protocol.wire import bytes_fields, duration, to_bytes
from raftkv.client.txn import (
    CounterResult,
    DeleteResult,
    GetResult,
    JsonFields,
    PutResult,
    Txn,
)
from raftkv.quantities import parse_seconds
from tests.client.support import transaction_sizes
from tests.support.http_relay import Fault, in_turn, refusal


async def test_transaction_runs_one_branch_and_returns_its_results(client):
    stocked = await client.put(b"stock", b"1")
    sale = (
        client.txn()
        .when(compare.value(b"stock", "=", b"1"), compare.absent(b"sold"))
        .then(op.delete(b"stock"), op.put(b"sold", b"\xff"), op.increment(b"count", 2))
        .otherwise(op.get(b"sold"), op.get(b"stock"))
    )
    done = await sale.commit()
    assert (done.succeeded, done.revision, done.replayed) == (True, stocked.revision + 1, False)
    assert done.results == (DeleteResult(1), PutResult(1), CounterResult(2, 1))
    again = await sale.commit()
    assert not again.succeeded
    sold, stock = again.results
    assert isinstance(sold, GetResult)
    assert sold.item is not None
    assert (sold.item.value, stock) == (b"\xff", GetResult(None))


async def test_transaction_with_a_lost_response_is_applied_once(node, client):
    node.relay.faults = in_turn(Fault(after=True))
    done = await client.txn().then(op.increment(b"n")).commit()
    assert done.results == (CounterResult(1, 1),)
    assert done.replayed
    assert node.get("n") == b"1"


def test_transaction_json_encoding() -> None:
    txn = Txn(Client(["localhost"]))
    txn.when(
        compare.version(b"k", ">", 3),
        compare.mod_revision(b"k", "<", 4),
        compare.create_revision(b"k", "!=", 5),
        compare.lease(b"k", "=", "0"),
        compare.exists(b"k"),
    ).then(
        op.put(b"\xff", b"v", ttl_seconds=1.5),
        op.put(b"k", b"v", lease="00000000000000aa"),
        op.append(b"k", b"\x80"),
        op.delete_range(b"p/"),
        op.delete_range(start=b"a", end=b"b"),
        op.delete_range(all_keys=True),
    )
    asked = json.loads(txn.body())
    assert [(each["target"], each["op"], each["value"]) for each in asked["compare"]] == [
        ("version", ">", 3),
        ("mod_revision", "<", 4),
        ("create_revision", "!=", 5),
        ("lease", "=", "0"),
        ("version", ">", 0),
    ]
    assert asked["success"] == [
        {"op": "put", "key": "/w==", "key_encoding": "base64", "value": "v", "ttl": "1500ms"},
        {"op": "put", "key": "k", "value": "v", "lease": "00000000000000aa"},
        {"op": "append", "key": "k", "value": "gA==", "value_encoding": "base64"},
        {"op": "delete_range", "prefix": "p/"},
        {"op": "delete_range", "start": "a", "end": "b"},
        {"op": "delete_range", "all": True},
    ]
    assert asked["failure"] == []


@given(st.binary(max_size=40))
def test_arbitrary_bytes_round_trip_through_json(data: bytes) -> None:
    fields: JsonFields = bytes_fields("key", data)
    assert to_bytes(str(fields["key"]), str(fields.get("key_encoding", "utf-8"))) == data


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("500ms", 0.5), ("30s", 30), ("1m30s", 90), ("2h", 7200), ("1500ms", 1.5)],
)
def test_duration_format(text: str, seconds: float) -> None:
    assert parse_seconds(text) == seconds
    assert parse_seconds(duration(seconds)) == seconds


# ---- batches --------------------------------------------------------------------------------


async def test_batch_sends_groups_of_128_and_flushes_on_exit(node, client):
    async with client.batch() as batch:
        for number in range(300):
            await batch.put(b"k%03d" % number, b"v")
        await batch.delete(b"k000")
    assert transaction_sizes(node) == [128, 128, 45]
    assert node.json("GET", "/v1/kv?count_only=true")["count"] == 299
    assert batch.revision == node.revision


async def test_batch_is_bounded_in_bytes(node, client):
    async with client.batch() as batch:
        for number in range(5):
            await batch.put(b"k%d" % number, b"x" * 400_000)
    assert transaction_sizes(node) == [2, 2, 1]


async def test_batch_is_not_flushed_after_an_exception(node, client):

    async def fail() -> None:
        async with client.batch() as batch:
            await batch.put(b"k", b"v")
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await fail()
    assert not node.relay.requests


# ---- ranges ---------------------------------------------------------------------------------


async def test_range_fetches_all_pages(node, client):
    for number in range(7):
        await client.put(b"k%d" % number, b"v")
    await client.put(b"other", b"")
    keys = [item.key async for item in client.range(b"k", page_size=3)]
    assert keys == [b"k%d" % number for number in range(7)]
    cursors = ["cursor" in request.query for request in node.relay.requests[-3:]]
    assert cursors == [False, True, True]


@pytest.mark.parametrize(
    ("page_size", "seconds", "limits"),
    [
        (None, [0, 0, 0, 0], [1000, 2000, 4000, 8000, 8000]),
        (None, [0, 0, 1, 0], [1000, 2000, 4000, 1000, 2000]),
        (3, [0, 0], [3, 3, 3]),
    ],
)
async def test_pages_grow_only_for_a_quick_reader(monkeypatch, page_size, seconds, limits):
    asked, now, pauses = [], 0, [*seconds, 0]

    async def read(limit, cursor):
        asked.append(limit)
        return Page((), (), 1, "more" if len(asked) <= len(seconds) else None)

    monkeypatch.setattr(ranges, "monotonic", lambda: now)
    async for _ in ranges.pages(read, page_size):
        now += pauses.pop(0)
    assert asked == limits


@pytest.mark.parametrize(
    "fault",
    [Fault(before=True), Fault(after_bytes=300), refusal(503, "no_leader")],
    ids=["unsent", "cut", "refused"],
)
async def test_stream_resumes_after_a_broken_connection(node, client, fault):
    for number in range(5):
        written = await client.put(b"k%d" % number, b"v")
    node.relay.faults = in_turn(fault)
    items = [item async for item in client.stream(b"k")]
    assert [item.key for item in items] == [b"k%d" % number for number in range(5)]
    assert {item.revision for item in items} == {written.revision}
    assert sum(request.method == "GET" for request in node.relay.requests) >= 2


async def test_wait_for_change(node, client):
    start = node.put("other", b"")
    assert await client.wait_for_change(b"k", after=start, wait_seconds=0.1) is None
    written = node.put("k", b"v")
    change = await client.wait_for_change(b"k", after=start)
    assert change is not None
    assert change.item is not None
    assert (change.item.value, change.revision) == (b"v", written)
    deleted = node.json("DELETE", "/v1/kv/k")["revision"]
    gone = await client.wait_for_change(b"k", after=written)
    assert gone is not None
    assert (gone.item, gone.revision) == (None, deleted)
