"""The KV service: Range, Put, DeleteRange, Txn and Compact."""

import asyncio
import json

import pytest

from raftkv.kv.commands import EtcdTxn, Put
from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.node.events import Consistency
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.api.settings import ApiSettings
from raftkv.server.config.flags import Flags
from raftkv.server.etcd import service
from raftkv.server.etcd.rpc_pb2 import (
    CompactionRequest,
    Compare,
    KeyValue,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from tests.server.auth.support import two_tokens
from tests.server.etcd.client import RpcError, etcd
from tests.server.http.fake_driver import FakeDriver, store_at
from tests.support.waiting import until

SORTED = {"sort_order": RangeRequest.ASCEND, "sort_target": RangeRequest.CREATE}


def keys(response) -> list[bytes]:
    return [kv.key for kv in response.kvs]


async def test_the_first_put_is_at_revision_two(client):
    empty = await client.get(b"k")
    assert (empty.header.revision, empty.count, len(empty.kvs), empty.more) == (1, 0, 0, False)
    written = await client.put(b"k", b"v")
    assert written.header.revision == 2
    assert written.header.cluster_id != 0
    assert written.header.member_id == client.driver.identity.member_id
    assert written.header.raft_term == 7
    assert not written.HasField("prev_kv")
    found = await client.get(b"k")
    expected = KeyValue(key=b"k", create_revision=2, mod_revision=2, version=1, value=b"v")
    assert list(found.kvs) == [expected]
    assert (found.count, found.header.revision) == (1, 2)


async def test_cached_encoding_follows_the_item_and_the_options(client):
    await client.put(b"k", b"1")
    for keys_only, value in ((False, b"1"), (False, b"1"), (True, b""), (False, b"1")):
        assert (await client.get(b"k", keys_only=keys_only)).kvs[0].value == value
    await client.put(b"other", b"1")
    assert (await client.get(b"k")).header.revision == 3
    await client.put(b"k", b"1")
    assert (await client.get(b"k")).kvs[0].mod_revision == 4
    assert keys(await client.get(b"other")) == [b"other"]


async def test_http_and_etcd_see_the_same_data(client):
    await client.put(b"a/b", b"v")
    response = await client.served.ask("GET", "/v1/kv/a/b")
    assert (response.body, response.headers["ETag"]) == (b"v", '"2"')
    await client.served.ask("PUT", "/v1/kv/a/b", body=b"w")
    (item,) = (await client.get(b"a/b")).kvs
    assert (item.value, item.create_revision, item.mod_revision, item.version) == (b"w", 2, 3, 2)


async def test_put_with_prev_kv_and_ignore_options(client):
    await client.put(b"k", b"1")
    again = await client.put(b"k", b"2", prev_kv=True)
    assert (again.header.revision, again.prev_kv.value) == (3, b"1")
    kept = await client.put(b"k", ignore_value=True, prev_kv=True)
    assert kept.prev_kv.mod_revision == 3
    (item,) = (await client.get(b"k")).kvs
    assert (item.value, item.version) == (b"2", 3)
    first = await client.put(b"other", b"", prev_kv=True)
    assert not first.HasField("prev_kv")


@pytest.mark.parametrize(
    ("request_", "code", "text"),
    [
        (PutRequest(value=b"v"), 3, "key is not provided"),
        (PutRequest(key=b"k", value=b"v", ignore_value=True), 3, "value is provided"),
        (PutRequest(key=b"k", lease=1, ignore_lease=True), 3, "lease is provided"),
        (PutRequest(key=b"k", ignore_value=True), 3, "key not found"),
        (PutRequest(key=b"k", lease=7), 5, "requested lease not found"),
        (PutRequest(key=b"k", lease=7, prev_kv=True), 5, "requested lease not found"),
        (PutRequest(key=b"k", value=bytes((3 << 19) + 1)), 3, "request is too large"),
        (
            PutRequest(key=b"k" * (KEY_BYTES_MAX + 1)),
            3,
            f"key is longer than {KEY_BYTES_MAX} bytes",
        ),
        (RangeRequest(), 3, "key is not provided"),
        (RangeRequest(key=b"k", revision=9), 11, "mvcc: required revision is a future revision"),
        (
            RangeRequest(key=b"k", range_end=b"\0", revision=9),
            11,
            "mvcc: required revision is a future revision",
        ),
        (RangeRequest(key=b"k", sort_order=3), 3, "invalid sort option"),
        (RangeRequest(key=b"k", sort_target=5), 3, "invalid sort option"),
        (CompactionRequest(revision=2), 11, "mvcc: required revision is a future revision"),
        (CompactionRequest(revision=0), 11, "mvcc: required revision has been compacted"),
        (TxnRequest(success=[RequestOp()]), 3, "key not found"),
    ],
)
async def test_errors_have_etcds_codes_and_texts(client, request_, code, text):
    kind = type(request_).__name__.removesuffix("Request")
    with pytest.raises(RpcError) as refused:
        await client.call(f"KV/{'Compact' if kind == 'Compaction' else kind}", request_)
    assert (refused.value.code, refused.value.text) == (code, f"etcdserver: {text}")
    assert client.driver.revision == 1


@pytest.mark.parametrize(
    ("failure", "code", "text"),
    [
        (FailureCode.NO_LEADER, 14, "no leader"),
        (FailureCode.UNKNOWN, 14, "request timed out"),
        (FailureCode.DEADLINE, 14, "request timed out"),
        (FailureCode.OVERLOADED, 8, "too many requests"),
        (FailureCode.QUOTA, 8, "mvcc: database space exceeded"),
        (FailureCode.STOPPED, 14, "server stopped"),
    ],
)
async def test_failures_of_the_node(client, failure, code, text):
    await client.put(b"k")
    client.driver.failure = Failure(failure, "why")
    for call in (client.put(b"k"), client.get(b"k"), client.get(b"k", b"\0")):
        with pytest.raises(RpcError) as refused:
            await call
        assert (refused.value.code, refused.value.text) == (code, f"etcdserver: {text}")


async def test_page_reports_the_remaining_count(client):
    for number in range(1200):
        client.driver.apply_put(b"k%04d" % number)
    client.driver.apply_put(b"other")
    first = await client.get(b"k", b"l", limit=500)
    assert (len(first.kvs), first.count, first.more) == (500, 1200, True)
    at = first.header.revision
    await client.delete(b"k1100")
    start, found = b"k", []
    while True:
        page = await client.get(start, b"l", limit=500, revision=at)
        assert page.count == 1200 - len(found)
        assert page.header.revision == at + 1, "the store's current revision"
        found += keys(page)
        if not page.more:
            break
        start = found[-1] + b"\0"
    assert found == [b"k%04d" % number for number in range(1200)]
    everything = await client.get(b"\0", b"\0")
    assert (len(everything.kvs), everything.count, everything.more) == (1200, 1200, False)
    counted = await client.get(b"\0", b"\0", count_only=True, revision=at)
    assert (len(counted.kvs), counted.count) == (0, 1201)


async def test_remaining_keys_are_counted_once(client):
    for number in range(40):
        client.driver.apply_put(b"k%04d" % number)
    page = await client.get(b"k", b"l", limit=10)
    client.driver.queries.clear()
    start = page.kvs[-1].key + b"\0"
    page = await client.get(start, b"l", limit=10, revision=page.header.revision)
    assert (page.count, page.more) == (30, True)
    assert len(client.driver.queries) == 1


async def test_orders_and_filters(client):
    for key in (b"z", b"a", b"m", b"a"):
        await client.put(key, key)
    assert keys(await client.get(b"a", b"\0", **SORTED)) == [b"z", b"a", b"m"]
    latest = await client.get(b"a", b"\0", sort_order=2, sort_target=3, limit=1)
    assert (keys(latest), latest.count, latest.more) == ([b"a"], 3, True)
    newer = await client.get(b"a", b"\0", min_mod_revision=4)
    assert (keys(newer), newer.count) == ([b"a", b"m"], 3)
    names = await client.get(b"a", b"\0", keys_only=True)
    assert [kv.value for kv in names.kvs] == [b"", b"", b""]
    # Without a sort order, the limit applies first and the result is then sorted ascending.
    first = await client.get(b"a", b"\0", sort_target=RangeRequest.VERSION, limit=2)
    assert (keys(first), first.count, first.more) == ([b"m", b"z"], 3, True)
    assert keys(await client.get(b"z", b"a")) == []


async def test_deletes(client):
    for key in (b"a", b"b", b"c"):
        await client.put(key, key)
    gone = await client.delete(b"a", b"c", prev_kv=True)
    assert (gone.deleted, gone.header.revision) == (2, 5)
    assert [kv.value for kv in gone.prev_kvs] == [b"a", b"b"]
    nothing = await client.delete(b"a", b"c")
    assert (nothing.deleted, nothing.header.revision) == (0, 5)


def update(revision: int) -> TxnRequest:
    """The conditional update that Kubernetes sends."""
    return TxnRequest(
        compare=[Compare(key=b"k", target=Compare.MOD, mod_revision=revision)],
        success=[RequestOp(request_put=PutRequest(key=b"k", value=b"new"))],
        failure=[RequestOp(request_range=RangeRequest(key=b"k"))],
    )


async def test_a_transaction(client):
    made = await client.call("KV/Txn", update(0))
    assert made.succeeded
    assert (made.header.revision, made.responses[0].response_put.header.revision) == (2, 2)
    kept = await client.call("KV/Txn", update(0))
    assert not kept.succeeded
    (found,) = kept.responses[0].response_range.kvs
    assert (found.value, found.mod_revision) == (b"new", 2)
    assert kept.header.revision == 2


async def test_single_put_transaction_has_the_usual_response(client):
    await client.put(b"k")
    put = RequestOp(request_put=PutRequest(key=b"k", value=b"new"))
    never = Compare(key=b"k", target=Compare.VERSION, version=9, result=Compare.GREATER)
    for compares, ops in ([], {"success": [put]}), ([never], {"failure": [put]}):
        done = await client.call("KV/Txn", TxnRequest(compare=compares, **ops))
        (response,) = done.responses
        assert done.succeeded == (not compares)
        assert response.response_put.header.revision == done.header.revision
        (stored,) = (await client.get(b"k")).kvs
        assert (stored.value, stored.mod_revision) == (b"new", done.header.revision)
    put.request_put.lease = 7
    with pytest.raises(RpcError, match="requested lease not found"):
        await client.call("KV/Txn", TxnRequest(success=[put]))


async def test_nested_transaction_has_an_empty_header(client):
    inner = RequestOp(request_txn=TxnRequest(success=[RequestOp(request_put=PutRequest(key=b"k"))]))
    done = (await client.call("KV/Txn", TxnRequest(success=[inner]))).responses[0].response_txn
    assert done.HasField("header")
    assert done.header.revision == 0
    assert done.responses[0].response_put.header.revision == 2


async def test_negative_revision_reads_the_current_state(client):
    await client.put(b"k")
    assert (await client.get(b"k", revision=-1)).count == 1
    assert (await client.get(b"k", b"\0", revision=-1)).count == 1


async def test_a_plain_put_is_the_cheapest_command(client):
    await client.put(b"k", b"v")
    await client.put(b"k", b"v", prev_kv=True)
    first, second = client.driver.commands
    assert first == Put(b"k", b"v")
    assert isinstance(second, EtcdTxn)


async def test_disconnect_cancels_the_request(client):
    await client.get(b"k")
    client.driver.gate = asyncio.Event()
    for request in (RangeRequest(key=b"k"), RangeRequest(key=b"k", range_end=b"\0")):
        stream = client.open("/etcdserverpb.KV/Range", None)
        stream.send(request)
        stream.end()
        await until(lambda: client.driver.waiting == 1)
        stream.cancel()
        await until(lambda: client.driver.waiting == 0)
    assert client.driver.cancelled == 2


async def test_a_write_times_out_while_the_api_cannot_be_enabled(monkeypatch):
    monkeypatch.setattr(service, "TIMEOUT_SECONDS", 0.3)
    driver = FakeDriver(store=store_at(0), can_enable_etcd=False)
    async with etcd(driver) as client:
        with pytest.raises(RpcError, match="request timed out"):
            await client.put(b"k")
        assert driver.revision == 0
        monkeypatch.setattr(service, "TIMEOUT_SECONDS", 30.0)
        driver.can_enable_etcd = True
        assert (await client.put(b"k")).header.revision == 2


async def test_range_works_while_the_api_cannot_be_enabled(monkeypatch):
    monkeypatch.setattr(service, "_READ_WAIT_SECONDS", 0.01)
    async with etcd(FakeDriver(can_enable_etcd=False)) as client:
        client.driver.apply_put(b"k")
        assert (await client.get(b"k", serializable=True)).count == 1
        assert (await client.get(b"a", b"z")).count == 1
        assert not client.driver.etcd_enabled


async def test_tokens():
    async with etcd(tokens=two_tokens()) as client:
        put = PutRequest(key=b"b", value=b"v")
        with pytest.raises(RpcError, match="invalid auth token"):
            await client.call("KV/Put", put)
        with pytest.raises(RpcError, match="permission denied"):
            await client.call("KV/Put", put, authorization="Bearer some")
        await client.call("KV/Put", put, authorization="Bearer all")
        await client.call("KV/Put", PutRequest(key=b"a/b"), token="some")
        for request in (
            RangeRequest(key=b"b"),
            RangeRequest(key=b"a/", range_end=b"b"),
            TxnRequest(failure=[RequestOp(request_range=RangeRequest(key=b"b"))]),
            TxnRequest(compare=[Compare(key=b"b", version=1)]),
        ):
            kind = type(request).__name__.removesuffix("Request")
            with pytest.raises(RpcError, match="permission denied"):
                await client.call(f"KV/{kind}", request, token="some")
        found = await client.call(
            "KV/Range", RangeRequest(key=b"a/", range_end=b"a0"), token="some"
        )
        assert found.count == 1


async def test_the_limit_of_values_is_a_setting():
    settings = ApiSettings("n1", Flags(max_value_bytes=3 << 20))
    async with etcd(settings=settings) as client:
        value = bytes(3 << 20)
        await client.put(b"k", value)
        assert (await client.get(b"k")).kvs[0].value == value


async def test_transaction_limit_is_a_setting_of_both_protocols():
    async with etcd(settings=ApiSettings("n1", Flags(max_txn_ops=200))) as client:
        ops = [RequestOp(request_put=PutRequest(key=b"%d" % n)) for n in range(201)]
        assert len((await client.call("KV/Txn", TxnRequest(success=ops[:200]))).responses) == 200
        with pytest.raises(RpcError, match="too many operations in txn request"):
            await client.call("KV/Txn", TxnRequest(success=ops))
        for count, status in ((200, 200), (201, 400)):
            body = json.dumps({"success": [{"op": "get", "key": "k"}] * count}).encode()
            assert (await client.served.ask("POST", "/v1/txn", body=body)).status == status


async def test_read_only_transaction_writes_no_log_entry(client):
    await client.put(b"k", b"v")
    client.driver.commands.clear()
    within = TxnRequest(success=[RequestOp(request_range=RangeRequest(key=b"k", revision=1))])
    request = TxnRequest(
        compare=[Compare(key=b"k", target=Compare.VERSION, version=1)],
        success=[RequestOp(request_range=RangeRequest(key=b"k")), RequestOp(request_txn=within)],
    )
    found = await client.call("KV/Txn", request)
    assert (found.succeeded, found.header.revision) == (True, 2)
    assert found.responses[0].response_range.kvs[0].value == b"v"
    assert found.responses[1].response_txn.responses[0].response_range.count == 0
    assert client.driver.commands == []
    late = RequestOp(request_range=RangeRequest(key=b"k", revision=9))
    with pytest.raises(RpcError, match="is a future revision"):
        await client.call("KV/Txn", TxnRequest(success=[late]))


@pytest.mark.parametrize(
    ("flags", "consistency"),
    [([True, True], Consistency.ACKNOWLEDGED), ([True, False], Consistency.LINEARIZABLE)],
)
async def test_transaction_of_serializable_reads_is_local(client, flags, consistency):
    ops = [RequestOp(request_range=RangeRequest(key=b"k", serializable=flag)) for flag in flags]
    await client.call("KV/Txn", TxnRequest(success=ops))
    assert client.driver.reads[-1][1] is consistency
