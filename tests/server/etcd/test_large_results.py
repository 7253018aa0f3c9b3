"""Ranges and transactions whose results are too large to gather in one turn."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from raftkv.kv import pins
from raftkv.kv.commands import Compact, Put, Sweep, encode_command
from raftkv.kv.outcomes import Item
from raftkv.kv.ranges import Packed
from raftkv.kv.records import encode_current, rev_key
from raftkv.node.requests import reads
from raftkv.server.api.counts import Counts
from raftkv.server.api.settings import ApiSettings
from raftkv.server.etcd import keys, ranges
from raftkv.server.etcd import rpc_pb2 as rpc
from raftkv.server.etcd.messages import key_value
from raftkv.server.etcd.wire import encode_items, encode_packed
from tests.kv.support import DETERMINISTIC
from tests.server.etcd.client import RpcError, etcd
from tests.server.etcd.large_results import ALL, READS, TRANSACTION, cache_at_most, read
from tests.server.http.fake_driver import FakeDriver

pytestmark = pytest.mark.long

numbers = st.integers(1, 2**63 - 1) | st.integers(1, 40_000)
leases = st.integers(0, 2**64 - 1) | st.sampled_from((0, 1, 1 << 56, 1 << 63, (1 << 63) + 1))
items = st.builds(Item, st.binary(min_size=1), st.binary(), numbers, numbers, numbers, leases)


@DETERMINISTIC
@given(st.lists(items, max_size=3))
def test_items_are_encoded_as_the_library_encodes_them(found: list[Item]) -> None:
    expected = rpc.RangeResponse(kvs=map(key_value, found)).SerializeToString()
    assert encode_items(2, found) == expected


@DETERMINISTIC
@given(st.lists(items, min_size=1, max_size=4), st.booleans(), st.sampled_from((0, 0, 0, 70_000)))
def test_packed_items_are_decoded_by_the_library(
    samples: list[Item], with_values: bool, sub_revision: int
) -> None:
    for has_leases in (False, True):
        found = [
            replace(item, value=item.value * with_values, lease=item.lease * has_leases)
            for item in samples * 64
        ]
        records = [
            encode_current(
                rev_key(i.mod_revision, sub_revision), i.create_revision, i.version, i.lease
            )
            for i in found
        ]
        values = [item.value for item in found if with_values]
        encoded = encode_packed(2, Packed([item.key for item in found], records, values))
        assert rpc.RangeResponse.FromString(encoded) == rpc.RangeResponse(kvs=map(key_value, found))


@pytest.mark.parametrize("keys_only", [False, True])
async def test_a_long_list_has_every_item(keys_only: bool) -> None:
    driver = filled(700)
    driver.apply(encode_command(Put(b"k0003" + b"x" * 8000, b"y" * 70_000)))
    driver.apply(encode_command(Put(b"k0004", b"")))
    async with etcd(driver) as client:
        response = await client.call("KV/Range", rpc.RangeRequest(**ALL, keys_only=keys_only))
    stored = [item for _, item in sorted(driver.items.items())]
    expected = [key_value(replace(item, value=b"") if keys_only else item) for item in stored]
    assert (list(response.kvs), response.count) == (expected, 701)


async def test_pages_of_large_values_do_not_read_many_more_keys_than_fit() -> None:
    driver = filled(0)
    driver.apply(*(encode_command(Put(b"k%04d" % n, bytes(4000))) for n in range(600)))
    async with etcd(driver) as client:
        response = await client.call("KV/Range", rpc.RangeRequest(**ALL))
    assert len(response.kvs) == 600
    assert sum(query.limit for query in driver.queries[1:]) < 2 * 600


def filled(count: int) -> FakeDriver:
    driver = FakeDriver()
    driver.apply(*(encode_command(Put(b"k%04d" % n, b"%d" % (n % 7))) for n in range(count)))
    return driver


@pytest.mark.parametrize("buffered_bytes", [100, 1 << 20])
async def test_deferred_results_equal_gathered_ones(
    monkeypatch: pytest.MonkeyPatch, buffered_bytes: int
) -> None:
    async def responses(driver: FakeDriver) -> list[object]:
        async with etcd(driver) as client:
            return [
                await client.call("KV/Txn", rpc.TxnRequest(success=READS)),
                await client.call("KV/Txn", TRANSACTION),
                await client.call("KV/DeleteRange", rpc.DeleteRangeRequest(**ALL, prev_kv=True)),
            ]

    gathered = await responses(filled(40))
    assert len(gathered[-1].prev_kvs) == 20
    monkeypatch.setattr(keys, "_GATHERED_KEYS_MAX", 3)
    monkeypatch.setattr(ranges, "_PAGE_KEYS", 6)
    monkeypatch.setattr(ranges, "_PAGE_KEYS_SORTED", 7)
    monkeypatch.setattr(ranges, "_PAGE_BYTES", 30)
    cache_at_most(monkeypatch, buffered_bytes)
    assert await responses(filled(40)) == gathered


def compact_between_reads(monkeypatch, *, times=1000):
    """Overwrite a key, and compact and sweep all history, before every page but the first."""
    read_page, count = FakeDriver.read, 0

    async def compact_and_read(driver, request):
        nonlocal count
        if getattr(request.query, "revision", 0) and (count := count + 1) <= times:
            commands = Put(b"k0039", b"later"), Compact(driver.revision + 1), Sweep(1000)
            driver.apply(*map(encode_command, commands))
        return await read_page(driver, request)

    monkeypatch.setattr(FakeDriver, "read", compact_and_read)


@pytest.mark.parametrize(
    ("method", "message"),
    [
        *(("KV/Range", op.request_range) for op in READS),
        ("KV/Txn", TRANSACTION),
        ("KV/DeleteRange", rpc.DeleteRangeRequest(**ALL, prev_kv=True)),
    ],
)
async def test_a_compaction_does_not_change_a_result_that_is_being_read(
    monkeypatch, method, message
):
    async def response():
        async with etcd(filled(40)) as client:
            return await client.call(method, message)

    expected = await response()
    monkeypatch.setattr(keys, "_GATHERED_KEYS_MAX", 3)
    for name in ("_PAGE_KEYS", "_PAGE_KEYS_SORTED", "COUNTED_KEYS"):
        monkeypatch.setattr(ranges, name, 6)
    cache_at_most(monkeypatch, 100)
    compact_between_reads(monkeypatch)
    assert await response() == expected


async def test_a_range_without_a_revision_starts_over_if_its_pin_is_lost(monkeypatch):
    monkeypatch.setattr(pins, "SAVED_BYTES_MAX", 0)
    monkeypatch.setattr(ranges, "_PAGE_KEYS", 6)
    compact_between_reads(monkeypatch, times=1)
    async with etcd(filled(40)) as client:
        response = await client.call("KV/Range", rpc.RangeRequest(**ALL))
    assert (len(response.kvs), response.kvs[-1].value) == (40, b"later")


async def test_an_unbuffered_range_keeps_its_size_if_keys_are_added(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """New keys move the page boundaries of the second pass, and those determine the padding."""
    monkeypatch.setattr(ranges, "_PAGE_KEYS", 100)
    cache_at_most(monkeypatch, 100)
    driver = filled(450)
    driver.apply(*(encode_command(Put(b"k0120", b"")) for _ in range(200)))  # a wider version
    expected = [key_value(item) for _, item in sorted(driver.items.items())]
    total = Counts.total

    async def total_and_add_keys(*arguments, **options):
        driver.apply(*(encode_command(Put(b"k0150/%d" % n, b"")) for n in range(60)))
        driver.apply(encode_command(Put(b"k0020/", b"")))
        return await total(*arguments, **options)

    monkeypatch.setattr(Counts, "total", total_and_add_keys)
    async with etcd(driver) as client:
        response = await client.call("KV/Range", rpc.RangeRequest(**ALL))
    assert list(response.kvs) == expected


@pytest.mark.parametrize(
    ("options", "found"),
    [
        ({"limit": 2, "sort_order": "DESCEND", "sort_target": "MOD"}, [2999, 2998]),
        ({"min_create_revision": 3099}, [2998, 2999]),
    ],
)
async def test_sorting_reads_only_the_values_of_one_page_and_of_the_result(
    monkeypatch: pytest.MonkeyPatch, options: dict[str, object], found: list[int]
) -> None:
    driver, values_read, run_query = filled(3000), [], reads.run_query

    def record_values(store, query):
        page = run_query(store, query)
        values_read.extend(item.value for item in page.items if item.value)
        return page

    monkeypatch.setattr(reads, "run_query", record_values)
    async with etcd(driver) as client:
        response = await client.call("KV/Range", rpc.RangeRequest(**ALL, **options))
    assert list(response.kvs) == [key_value(driver.items[b"k%04d" % n]) for n in found]
    assert len(values_read) == ranges._PAGE_KEYS + len(found)


async def test_the_values_of_a_sorted_result_count_toward_its_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ranges, "_SORTED_BUDGETS", 100_000 / ApiSettings("n1").admission_bytes)
    driver = filled(600)
    driver.apply(*(encode_command(Put(b"k9%d" % n, b"x" * 60_000)) for n in range(2)))
    async with etcd(driver) as client:
        with pytest.raises(RpcError, match="at most 98 KiB can be sorted"):
            await client.call("KV/Range", rpc.RangeRequest(**ALL, min_mod_revision=601))


async def test_read_only_transaction_compares_any_number_of_keys() -> None:
    compare = rpc.Compare(**ALL, target=rpc.Compare.VERSION, version=1)
    async with etcd(filled(3000)) as client:
        done = await client.call(
            "KV/Txn", rpc.TxnRequest(compare=[compare], success=[read(limit=1)])
        )
    assert done.succeeded
    assert done.responses[0].response_range.count == 3000


async def test_lost_results_are_not_reported_as_a_failed_write(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(keys, "_GATHERED_KEYS_MAX", 3)
    monkeypatch.setattr(ranges, "MESSAGE_BYTES_MAX", 50)
    driver = filled(40)
    async with etcd(driver) as client:
        with pytest.raises(RpcError, match=r"applied at revision \d+, but the results are lost"):
            await client.call("KV/DeleteRange", rpc.DeleteRangeRequest(**ALL, prev_kv=True))
    assert not driver.items


async def test_nested_operations_have_a_total_limit() -> None:
    inner = rpc.RequestOp(request_txn=rpc.TxnRequest(success=[read(limit=1)] * 20))
    middle = rpc.RequestOp(request_txn=rpc.TxnRequest(success=[inner] * 20))
    async with etcd(filled(1)) as client:
        with pytest.raises(RpcError, match="too many operations"):
            await client.call("KV/Txn", rpc.TxnRequest(success=[middle] * 20))
