"""A transaction with every kind of result, for the tests of large results."""

from raftkv.server.admission.shares import Share
from raftkv.server.etcd import rpc_pb2 as rpc

ALL = {"key": b"k", "range_end": b"l"}


def read(**options: object) -> rpc.RequestOp:
    return rpc.RequestOp(request_range=rpc.RangeRequest(**ALL, **options))


def put(key: bytes) -> rpc.RequestOp:
    return rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=b"new", prev_kv=True))


def delete(start: bytes, end: bytes) -> rpc.RequestOp:
    request = rpc.DeleteRangeRequest(key=start, range_end=end, prev_kv=True)
    return rpc.RequestOp(request_delete_range=request)


READS = (
    read(),
    read(limit=1),
    read(count_only=True),
    read(keys_only=True, limit=4, sort_order=rpc.RangeRequest.DESCEND),
    read(limit=5, sort_order=rpc.RangeRequest.DESCEND, sort_target=rpc.RangeRequest.VALUE),
    read(min_mod_revision=20, limit=30),
    read(limit=9, sort_order=rpc.RangeRequest.DESCEND, sort_target=rpc.RangeRequest.MOD),
    read(sort_order=rpc.RangeRequest.DESCEND, sort_target=rpc.RangeRequest.VERSION),
    read(limit=8, sort_target=rpc.RangeRequest.CREATE),
)
TRANSACTION = rpc.TxnRequest(
    success=[
        *READS,
        put(b"k0001"),
        delete(b"k0010", b"k0020"),
        rpc.RequestOp(request_txn=rpc.TxnRequest(success=[*READS, put(b"k0002")])),
        delete(b"k0020", b"k0030"),
        *READS,
    ]
)


def cache_at_most(monkeypatch, size_bytes):
    try_cache = Share.try_cache
    monkeypatch.setattr(
        Share,
        "try_cache",
        lambda share, more: share.cached_bytes + more <= size_bytes and try_cache(share, more),
    )
