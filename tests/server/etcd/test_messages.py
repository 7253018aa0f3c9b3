"""Validation of transactions, and the fast paths of encoding and decoding."""

import pytest

from raftkv.kv.commands import Comparison, EtcdBranch, EtcdCompare, EtcdPut, Target
from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.kv.outcomes import Branched, Item, Removed, Returned, Selected, Written
from raftkv.server.etcd import errors
from raftkv.server.etcd.errors import EtcdError
from raftkv.server.etcd.messages import (
    branch_of,
    field,
    parse_range,
    range_of,
    single_put_response,
    txn_response,
)
from raftkv.server.etcd.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    KeyValue,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)


def put(key: bytes) -> RequestOp:
    return RequestOp(request_put=PutRequest(key=key))


def delete(key: bytes, end: bytes = b"") -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key, range_end=end))


def txn(then=(), orelse=()) -> RequestOp:
    return RequestOp(request_txn=TxnRequest(success=then, failure=orelse))


READ = RequestOp(request_range=RangeRequest(key=b"k"))


@pytest.mark.parametrize(
    "ops",
    [
        [put(b"a"), put(b"a")],
        [put(b"a"), delete(b"a")],
        [delete(b"a"), put(b"a")],
        [delete(b"a", b"c"), put(b"b")],
        [put(b"a"), txn([put(b"a")])],
        [txn([put(b"a")]), txn([], [put(b"a")])],
        [delete(b"a"), txn([], [put(b"a")])],
        [txn([delete(b"a")]), put(b"a")],
        [txn([txn([put(b"a")])]), put(b"a")],
    ],
)
def test_duplicate_keys_are_rejected(ops) -> None:
    for request in (TxnRequest(success=ops), TxnRequest(failure=ops)):
        with pytest.raises(EtcdError) as refused:
            branch_of(request, ops_max=128)
        assert refused.value.status == errors.DUPLICATE_KEY


@pytest.mark.parametrize(
    "ops",
    [
        [delete(b"a"), delete(b"a", b"c")],
        [txn([put(b"a")], [put(b"a")])],
        [delete(b"a", b"c"), put(b"c")],
        [delete(b"a", b"\0"), put(b"z")],  # as in etcd
        [put(b"a"), READ, put(b"b")],
    ],
)
def test_operations_without_a_conflict_are_accepted(ops) -> None:
    assert branch_of(TxnRequest(success=ops), ops_max=128).success
    assert branch_of(TxnRequest(success=[put(b"x")], failure=[put(b"x")]), ops_max=128).failure


def test_nested_transaction_shares_the_operation_limit() -> None:
    branch_of(TxnRequest(success=[READ] * 128), ops_max=128)
    branch_of(TxnRequest(success=[txn([READ] * 127)]), ops_max=128)
    for request in (
        TxnRequest(success=[READ] * 129),
        TxnRequest(compare=[Compare(key=b"k")] * 129),
        TxnRequest(success=[txn([READ] * 128)]),
        TxnRequest(success=[txn([READ] * 100)], failure=[READ] * 50),
    ):
        with pytest.raises(EtcdError) as refused:
            branch_of(request, ops_max=128)
        assert refused.value.status == errors.TOO_MANY_OPS


def test_compares() -> None:
    request = TxnRequest(
        compare=[
            Compare(key=b"k", target=Compare.VALUE, result=Compare.NOT_EQUAL, value=b"v"),
            Compare(key=b"k", range_end=b"\0", target=Compare.LEASE, lease=5),
            Compare(key=b"k", target=Compare.CREATE),  # a missing operand is 0
        ],
        success=[put(b"k")],
    )
    assert branch_of(request, ops_max=128) == EtcdBranch(
        (
            EtcdCompare(b"k", b"", Target.VALUE, Comparison.NOT_EQUAL, b"v"),
            EtcdCompare(b"k", None, Target.LEASE, Comparison.EQUAL, 5 + (1 << 63)),
            EtcdCompare(b"k", b"", Target.CREATE_REVISION, Comparison.EQUAL, 0),
        ),
        (EtcdPut(b"k", b""),),
    )


@pytest.mark.parametrize("size", [1, 127, 128, 300, KEY_BYTES_MAX])
def test_fast_path_for_a_single_key_range(size) -> None:
    request = RangeRequest(key=b"k" * size)
    asked = parse_range(request.SerializeToString())
    assert asked == (range_of(request), False)


def test_range_with_options_is_fully_decoded() -> None:
    request = RangeRequest(key=b"k", limit=3, serializable=True)
    assert parse_range(request.SerializeToString()) == (range_of(request), True)
    with pytest.raises(EtcdError):
        parse_range(b"")


@pytest.mark.parametrize("size", [0, 1, 100, 127, 128, 16383, 16384, 2_000_000])
def test_a_message_is_encoded_as_a_field(size) -> None:
    item = KeyValue(value=b"v" * size)
    encoded = field(2, item.SerializeToString())
    assert encoded == RangeResponse(kvs=[item]).SerializeToString()


def test_txn_responses_equal_those_of_the_protobuf_library() -> None:
    item, encoded = (
        Item(b"k", b"v", 5, 6, 2, 0),
        KeyValue(key=b"k", value=b"v", create_revision=5, mod_revision=6, version=2),
    )
    put, before, after = Written(300, 1), {"revision": 299}, {"revision": 300}
    results = (
        Selected(299, (item,), 1, is_cut=False),
        put,
        Returned(put, item),
        Removed(300, 1, (item,)),
        Branched(300, succeeded=False, results=(put, Branched(300, succeeded=True, results=()))),
        put,
    )
    put_op = {"response_put": {"header": after}}
    empty = {"response_txn": {"header": {}, "succeeded": True}}
    responses = [
        {"response_range": {"header": before, "kvs": [encoded], "count": 1}},
        put_op,
        {"response_put": {"header": after, "prev_kv": encoded}},
        {"response_delete_range": {"header": after, "deleted": 1, "prev_kvs": [encoded]}},
        {"response_txn": {"header": {}, "responses": [put_op, empty]}},
        put_op,
    ]
    expected = TxnResponse(succeeded=True, responses=responses)
    assert (
        txn_response(Branched(300, succeeded=True, results=results)) == expected.SerializeToString()
    )
    single = TxnResponse(succeeded=True, responses=[put_op])
    assert single_put_response(put) == single.SerializeToString()
