"""A response stays within the node's budget, however many results its transaction asks for."""

import tracemalloc
from contextlib import contextmanager
from functools import partial

import pytest

from raftkv.kv.commands import Put, encode_command
from raftkv.server.api.settings import ApiSettings
from raftkv.server.etcd import keys, ranges
from raftkv.server.etcd import rpc_pb2 as rpc
from raftkv.server.grpc.call import Code
from tests.server.etcd.client import RpcError, connected, etcd
from tests.server.etcd.large_results import TRANSACTION, cache_at_most
from tests.server.http.fake_driver import FakeDriver
from tests.support.waiting import until

BUDGET_BYTES = 4 << 20
SETTINGS = ApiSettings("n1", admission_bytes=BUDGET_BYTES)
COUNT, VALUE_BYTES = 60, 300_000  # more than four times the budget
KEYS = [b"k%02d" % number for number in range(COUNT)]
WRITE = rpc.RequestOp(request_put=rpc.PutRequest(key=b"written"))


def value_of(key):
    return key.ljust(VALUE_BYTES)


def filled(values):
    driver = FakeDriver()
    driver.apply(*(encode_command(Put(key, value)) for key, value in values.items()))
    return driver


def get(key, **options):
    return rpc.RequestOp(request_range=rpc.RangeRequest(key=key, **options))


def nested(*ops):
    return rpc.RequestOp(request_txn=rpc.TxnRequest(success=ops))


def replace(key):
    return rpc.RequestOp(request_put=rpc.PutRequest(key=key, prev_kv=True))


def delete(key):
    return rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key, prev_kv=True))


def values_in(response):
    for each in response.responses:
        yield from values_in(each.response_txn)
        yield from (item.value for item in each.response_range.kvs)
        yield from (item.value for item in each.response_delete_range.prev_kvs)
        if each.response_put.HasField("prev_kv"):
            yield each.response_put.prev_kv.value


def start(client, ops):
    stream = client.open("/etcdserverpb.KV/Txn", rpc.TxnResponse)
    stream.send(rpc.TxnRequest(success=ops))
    stream.end()
    return stream


def admission_of(client):
    return client.served.server.api.service.shares.admission


@contextmanager
def traced():
    tracemalloc.start()
    try:
        yield
    finally:
        tracemalloc.stop()


SHAPES = {
    "gets": [*map(get, KEYS)],
    "nested gets": [nested(nested(get(key))) for key in KEYS],
    "short lists": [get(key, range_end=key + b"~") for key in KEYS],
    "filtered gets": [get(key, min_mod_revision=1) for key in KEYS],
    "sorted lists": [get(key, range_end=key + b"~", sort_target="VALUE") for key in KEYS],
    "gets after a write": [WRITE, *map(get, KEYS)],
    "puts": [*map(replace, KEYS)],
    "deletes": [*map(delete, KEYS)],
}


@pytest.mark.parametrize("shape", SHAPES)
async def test_a_transaction_holds_few_of_its_values_and_returns_all(shape):
    driver = filled({key: value_of(key) for key in KEYS})
    async with etcd(driver, settings=SETTINGS) as client:
        await client.get(b"absent")
        client.transport.pause_reading()
        with traced():
            stream = start(client, SHAPES[shape])
            await until(lambda: admission_of(client)._progress_at, what="the response has started")
            held_bytes, _ = tracemalloc.get_traced_memory()
        assert held_bytes < 2 * BUDGET_BYTES
        client.transport.resume_reading()
        assert [*values_in(await stream.next())] == [*map(value_of, KEYS)]


@pytest.mark.parametrize("writes", [[], [WRITE]], ids=["read-only", "writing"])
async def test_many_transactions_wait_for_memory_and_all_get_their_values(writes):
    driver = filled({b"k": value_of(b"k")})
    async with etcd(driver, settings=SETTINGS) as client, connected(client.served.port) as slow:
        await client.get(b"absent")
        slow.transport.pause_reading()
        with traced():
            streams = [start(slow, [*writes, get(b"k")]) for _ in range(COUNT)]
            await until(lambda: admission_of(client).reads.waiting_count > COUNT - 10)
            held_bytes, _ = tracemalloc.get_traced_memory()
        assert held_bytes < 2 * BUDGET_BYTES
        slow.transport.resume_reading()
        for stream in streams:
            assert [*values_in(await stream.next())] == [value_of(b"k")]


@pytest.mark.parametrize("cached_bytes", [0, 1 << 20])
async def test_further_pages_equal_gathered_results(monkeypatch, cached_bytes):
    async def response():
        values = {b"k%04d" % number: b"%d" % (number % 7) * 100 for number in range(40)}
        async with etcd(filled(values)) as client:
            return await client.call("KV/Txn", TRANSACTION)

    with monkeypatch.context() as patch:
        patch.setattr(keys, "_txn_of", partial(keys._txn_of, gathered_bytes_max=1 << 20))
        gathered = await response()
    monkeypatch.setattr(keys, "_txn_of", partial(keys._txn_of, gathered_bytes_max=0))
    monkeypatch.setattr(ranges, "_PAGE_BYTES", 4400)  # each range fits into one page
    monkeypatch.setattr(ranges, "_ITEMS_BYTES", 0)
    cache_at_most(monkeypatch, cached_bytes)
    assert await response() == gathered


LONG_KEYS = {(b"k%03d" % number).ljust(4000): b"" for number in range(200)}
SORTED = get(b"k", range_end=b"l", sort_target="MOD", sort_order="DESCEND")


async def test_the_sorts_of_a_transaction_share_one_limit():
    async with etcd(filled(LONG_KEYS), settings=SETTINGS) as client:
        done = await client.call("KV/Txn", rpc.TxnRequest(success=[SORTED] * 2))
        assert [len(each.response_range.kvs) for each in done.responses] == [200, 200]
        with pytest.raises(RpcError, match="needs more than 8192 KiB of memory") as caught:
            await client.call("KV/Txn", rpc.TxnRequest(success=[SORTED] * 20))
        assert caught.value.code == Code.RESOURCE_EXHAUSTED
        await until(lambda: not admission_of(client).budget.held_bytes)


async def test_a_write_whose_results_exceed_the_limit_is_reported_as_applied():
    async with etcd(filled(LONG_KEYS), settings=SETTINGS) as client:
        with pytest.raises(RpcError, match=r"applied at revision \d+, .* 8192 KiB") as caught:
            await client.call("KV/Txn", rpc.TxnRequest(success=[WRITE, *[SORTED] * 20]))
        assert caught.value.code == Code.UNKNOWN
        assert b"written" in client.driver.items


async def test_what_a_sort_discards_does_not_count_against_the_next():
    greatest = get(b"k", range_end=b"l", sort_target="VALUE", sort_order="DESCEND", limit=1)
    async with etcd(filled({key: value_of(key) for key in KEYS[:10]}), settings=SETTINGS) as client:
        done = await client.call("KV/Txn", rpc.TxnRequest(success=[greatest] * 8))
    assert [*values_in(done)] == [value_of(KEYS[9])] * 8
