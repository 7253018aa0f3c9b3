"""From the messages of etcd's API to commands, and from outcomes to messages. Pure.

What etcd refuses before it looks at any key is refused here, in its order and words.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import Final

from raftkv.kv.commands import (
    ETCD_LEASE,
    Comparison,
    EtcdBranch,
    EtcdCompare,
    EtcdDelete,
    EtcdOp,
    EtcdPut,
    EtcdRange,
    SortBy,
    Target,
)
from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.kv.outcomes import Branched, EtcdOutcome, Item, Removed, Returned, Selected, Written
from raftkv.server.api.settings import TXN_OPS_DEFAULT
from raftkv.server.etcd import errors
from raftkv.server.etcd.errors import EtcdError
from raftkv.server.etcd.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    KeyValue,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseHeader,
    ResponseOp,
    TxnRequest,
    TxnResponse,
)

#: Of a range that goes to the last key.
TO_THE_END: Final = b"\0"

_COMPARISONS: Final = {
    Compare.EQUAL: Comparison.EQUAL,
    Compare.GREATER: Comparison.GREATER,
    Compare.LESS: Comparison.LESS,
    Compare.NOT_EQUAL: Comparison.NOT_EQUAL,
}
_TARGETS: Final = {
    Compare.VERSION: Target.VERSION,
    Compare.CREATE: Target.CREATE_REVISION,
    Compare.MOD: Target.MOD_REVISION,
    Compare.VALUE: Target.VALUE,
    Compare.LEASE: Target.LEASE,
}
_FIRST_FIELD: Final = 1 << 3 | 2  # the tag of field 1, where it has a length
_SUCCEEDED: Final = TxnResponse(succeeded=True).SerializeToString()
_ORDERS: Final = {RangeRequest.NONE: None, RangeRequest.ASCEND: False, RangeRequest.DESCEND: True}


# ---- leases ---------------------------------------------------------------------------------


def lease_from_wire(lease: int) -> int:
    """Convert etcd's signed lease ID to the store's unsigned one by flipping `ETCD_LEASE`.

    0 means no lease on both sides, so the lowest ID takes the value that 0 leaves unused.
    """
    return (lease + ETCD_LEASE or ETCD_LEASE) if lease else 0


def lease_to_wire(lease: int) -> int:
    """Invert `lease_from_wire`. Leases of the HTTP API get negative IDs."""
    return (lease - ETCD_LEASE or -ETCD_LEASE) if lease else 0


# ---- requests -------------------------------------------------------------------------------


def bounds(key: bytes, end: bytes) -> tuple[bytes, bytes | None]:
    """A range as `EtcdRange` has it."""
    if not key:
        raise EtcdError(errors.EMPTY_KEY)
    if len(key) > KEY_BYTES_MAX or len(end) > KEY_BYTES_MAX:
        raise EtcdError(errors.LONG_KEY)
    return key, None if end == TO_THE_END else end


#: A `RangeRequest`: what is wanted, and whether any node may answer from what it has.
AskedRange = tuple[EtcdRange, bool]


def parse_range(message: bytes) -> AskedRange:
    """What an encoded `RangeRequest` asks."""
    size = len(message) - 2
    if 0 < size < 128 and message[0] == _FIRST_FIELD and message[1] == size:
        # As most: a key, which is field 1, and nothing else.
        return EtcdRange(message[2:]), False
    request = RangeRequest.FromString(message)
    return range_of(request), request.serializable


def range_of(request: RangeRequest) -> EtcdRange:
    """What a request for a range asks."""
    start, end = bounds(request.key, request.range_end)
    if request.sort_order not in _ORDERS or not 0 <= request.sort_target <= SortBy.VALUE:
        raise EtcdError(errors.BAD_SORT)
    return EtcdRange(
        start,
        end,
        revision=request.revision,
        limit=max(request.limit, 0),
        sort_by=SortBy(request.sort_target),
        is_descending=_ORDERS[request.sort_order],
        min_mod_revision=request.min_mod_revision,
        max_mod_revision=request.max_mod_revision,
        min_create_revision=request.min_create_revision,
        max_create_revision=request.max_create_revision,
        with_values=not request.keys_only,
        count_only=request.count_only,
    )


def put_of(request: PutRequest) -> EtcdPut:
    """What a put asks."""
    key, _ = bounds(request.key, b"")
    if request.ignore_value and request.value:
        raise EtcdError(errors.VALUE_PROVIDED)
    if request.ignore_lease and request.lease:
        raise EtcdError(errors.LEASE_PROVIDED)
    return EtcdPut(
        key,
        None if request.ignore_value else request.value,
        None if request.ignore_lease else lease_from_wire(request.lease),
        request.prev_kv,
    )


def delete_of(request: DeleteRangeRequest) -> EtcdDelete:
    """What a delete asks."""
    return EtcdDelete(*bounds(request.key, request.range_end), request.prev_kv)


def branch_of(request: TxnRequest, ops_max: int = TXN_OPS_DEFAULT) -> EtcdBranch:
    """What a transaction asks."""
    branch = _branch(request, ops_max)
    if len(branch.success) == 1 and isinstance(branch.success[0], EtcdPut) and not branch.failure:
        return branch  # as most: the one operation is in nobody's way
    _check_writes(branch.success)
    _check_writes(branch.failure)
    return branch


def _branch(request: TxnRequest, ops_max: int) -> EtcdBranch:
    compares, success, failure = request.compare, request.success, request.failure
    most = max(len(compares), len(success), len(failure))
    if most > ops_max:
        raise EtcdError(errors.TOO_MANY_OPS)
    left = ops_max - most
    return EtcdBranch(
        tuple([_compare(compare) for compare in compares]) if compares else (),
        tuple([_op(op, left) for op in success]),
        tuple([_op(op, left) for op in failure]) if failure else (),
    )


def _compare(compare: Compare) -> EtcdCompare:
    start, end = bounds(compare.key, compare.range_end)
    target = _TARGETS.get(compare.target)
    comparison = _COMPARISONS.get(compare.result)
    if target is None or comparison is None:
        raise EtcdError(errors.BAD_COMPARE)
    return EtcdCompare(start, end, target, comparison, _wanted(compare, target))


def _wanted(compare: Compare, target: Target) -> bytes | int:
    match target:
        case Target.VALUE:
            return compare.value
        case Target.VERSION:
            return compare.version
        case Target.CREATE_REVISION:
            return compare.create_revision
        case Target.MOD_REVISION:
            return compare.mod_revision
        case Target.LEASE:
            return lease_from_wire(compare.lease)


def _op(op: RequestOp, ops_max: int) -> EtcdOp:
    match op.WhichOneof("request"):
        case "request_put":
            return put_of(op.request_put)
        case "request_range":
            return range_of(op.request_range)
        case "request_delete_range":
            return delete_of(op.request_delete_range)
        case "request_txn":
            return _branch(op.request_txn, ops_max)
        case _:
            raise EtcdError(errors.KEY_NOT_FOUND)


_Interval = tuple[bytes, bytes | None]


def _check_writes(ops: Sequence[EtcdOp]) -> tuple[set[bytes], list[_Interval]]:
    """Refuse what would put a key twice, or put and delete it, whichever branches are done.

    What is put and deleted by the operations. The two branches of a transaction exclude each other.
    """
    deleted: list[_Interval] = [(op.start, op.end) for op in ops if isinstance(op, EtcdDelete)]
    put: set[bytes] = set()

    def add(keys: Iterable[bytes]) -> None:
        ordered = sorted(keys)
        for interval in deleted if ordered else ():
            first = bisect_left(ordered, interval[0])
            if first < len(ordered) and _is_within(ordered[first], interval):
                raise EtcdError(errors.DUPLICATE_KEY)
        size = len(put) + len(ordered)
        put.update(ordered)
        if len(put) < size:
            raise EtcdError(errors.DUPLICATE_KEY)

    for op in ops:
        if isinstance(op, EtcdBranch):
            put_then, deleted_then = _check_writes(op.success)
            put_else, deleted_else = _check_writes(op.failure)
            add(put_then)
            add(put_else - put_then)
            deleted += deleted_then + deleted_else
    add(op.key for op in ops if isinstance(op, EtcdPut))
    return put, deleted


def _is_within(key: bytes, interval: _Interval) -> bool:
    start, end = interval
    return key == start if end == b"" else start <= key and (end is None or key < end)


# ---- answers --------------------------------------------------------------------------------


def field(number: int, message: bytes) -> bytes:
    """An encoded message as a field of another one, which takes a third of protobuf's time."""
    size, length = len(message), b""
    while size > 127:
        length += b"%c" % (size & 127 | 128)
        size >>= 7
    return b"%c%b%c%b" % (number << 3 | 2, length, size, message)


def key_value(item: Item) -> KeyValue:
    """An item as clients see it."""
    return KeyValue(
        key=item.key,
        create_revision=item.create_revision,
        mod_revision=item.mod_revision,
        version=item.version,
        value=item.value,
        lease=lease_to_wire(item.lease),
    )


def range_response(found: Selected, header: ResponseHeader) -> RangeResponse:
    """What a range holds."""
    items = [key_value(item) for item in found.items]
    return RangeResponse(header=header, kvs=items, more=found.is_cut, count=found.count)


def put_response(done: Written | Returned, header: ResponseHeader | None = None) -> PutResponse:
    """What came of a put."""
    if isinstance(done, Returned) and done.previous is not None:
        return PutResponse(header=header, prev_kv=key_value(done.previous))
    return PutResponse(header=header)


def delete_response(done: Removed, header: ResponseHeader | None = None) -> DeleteRangeResponse:
    """What came of a delete."""
    previous = [key_value(item) for item in done.previous]
    return DeleteRangeResponse(header=header, deleted=done.count, prev_kvs=previous)


def txn_response(done: Branched, header: ResponseHeader | None = None) -> TxnResponse:
    """What came of a transaction; each operation names its revision, but not one within."""
    return TxnResponse(
        header=header,
        succeeded=done.succeeded,
        responses=[_response_op(result) for result in done.results],
    )


def put_alone(done: Written) -> bytes:
    """`txn_response` for a transaction of one put, encoded: what kube-apiserver sends all day."""
    put = field(1, ResponseHeader(revision=done.revision).SerializeToString())
    return _SUCCEEDED + field(3, field(2, put))


def _response_op(result: EtcdOutcome) -> ResponseOp:
    revision = result.outcome.revision if isinstance(result, Returned) else result.revision
    header = ResponseHeader(revision=revision)
    match result:
        case Written() | Returned():
            return ResponseOp(response_put=put_response(result, header))
        case Selected():
            return ResponseOp(response_range=range_response(result, header))
        case Removed():
            return ResponseOp(response_delete_range=delete_response(result, header))
        case Branched():
            return ResponseOp(response_txn=txn_response(result, ResponseHeader()))
