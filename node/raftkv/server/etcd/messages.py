"""Conversion of etcd's requests to commands, and of outcomes to responses.

Requests are validated in the same order as in etcd, so that they fail with the same error.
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
from raftkv.kv.outcomes import (
    Branched,
    Deferred,
    EtcdOutcome,
    Item,
    Removed,
    Returned,
    Selected,
    Written,
)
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
    TxnRequest,
    TxnResponse,
)
from raftkv.server.etcd.wire import field, varint

# Nested transactions may have this many times the operations of one level, in all.
_NESTED_OPS_FACTOR: Final = 32

#: The range_end that means "through the last key".
TO_THE_END: Final = b"\0"

#: Field numbers: in a TxnResponse, and in a ResponseOp.
RESPONSES: Final = 3
RESPONSE_FIELDS: Final = {EtcdRange: 1, EtcdPut: 2, EtcdDelete: 3, EtcdBranch: 4}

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
_FIRST_FIELD: Final = 1 << 3 | 2  # the tag of a length-delimited field 1
_REVISION_FIELD: Final = varint(3 << 3)  # the tag of a header's revision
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
    """Validate a key range and return it in the form of `EtcdRange`."""
    if not key:
        raise EtcdError(errors.EMPTY_KEY)
    # Clients page through a range by appending a zero byte to a key.
    if len(key) > KEY_BYTES_MAX + bool(end) or len(end) > KEY_BYTES_MAX + 1:
        raise EtcdError(errors.LONG_KEY)
    return key, None if end == TO_THE_END else end


def parse_range(message: bytes) -> tuple[EtcdRange, bool]:
    """Decode a RangeRequest into the query and its ``serializable`` flag."""
    size = len(message) - 2
    if 0 < size < 128 and message[0] == _FIRST_FIELD and message[1] == size:
        # Fast path: the request has only a key.
        return EtcdRange(message[2:]), False
    request = RangeRequest.FromString(message)
    return range_of(request), request.serializable


def range_of(request: RangeRequest) -> EtcdRange:
    start, end = bounds(request.key, request.range_end)
    if len(start) < 128 and request.ByteSize() == 2 + len(start):  # no other field is set
        return EtcdRange(start)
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
    return EtcdDelete(*bounds(request.key, request.range_end), request.prev_kv)


def branch_of(request: TxnRequest, ops_max: int) -> EtcdBranch:
    branch = _branch(request, ops_max, [ops_max * _NESTED_OPS_FACTOR])
    for ops in (branch.success, branch.failure):
        if len(ops) > 1 or (ops and isinstance(ops[0], EtcdBranch)):  # one cannot conflict
            _check_writes(ops)
    return branch


def _branch(request: TxnRequest, ops_max: int, total_left: list[int]) -> EtcdBranch:
    compares, success, failure = request.compare, request.success, request.failure
    longest = max(len(compares), len(success), len(failure))
    total_left[0] -= len(compares) + len(success) + len(failure)
    if longest > ops_max or total_left[0] < 0:
        raise EtcdError(errors.TOO_MANY_OPS)
    nested_max = ops_max - longest
    return EtcdBranch(
        tuple([_compare(compare) for compare in compares]) if compares else (),
        tuple([_op(op, nested_max, total_left) for op in success]),
        tuple([_op(op, nested_max, total_left) for op in failure]) if failure else (),
    )


def _compare(compare: Compare) -> EtcdCompare:
    start, end = bounds(compare.key, compare.range_end)
    target = _TARGETS.get(compare.target)
    comparison = _COMPARISONS.get(compare.result)
    if target is None or comparison is None:
        raise EtcdError(errors.BAD_COMPARE)
    return EtcdCompare(start, end, target, comparison, _operand(compare, target))


def _operand(compare: Compare, target: Target) -> bytes | int:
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


def _op(op: RequestOp, ops_max: int, total_left: list[int]) -> EtcdOp:
    match op.WhichOneof("request"):
        case "request_put":
            return put_of(op.request_put)
        case "request_range":
            return range_of(op.request_range)
        case "request_delete_range":
            return delete_of(op.request_delete_range)
        case "request_txn":
            return _branch(op.request_txn, ops_max, total_left)
        case _:
            raise EtcdError(errors.KEY_NOT_FOUND)


_Interval = tuple[bytes, bytes]


def _check_writes(ops: Sequence[EtcdOp]) -> tuple[set[bytes], list[_Interval]]:
    """Reject operations that could put a key twice, or both put and delete it.

    Return the keys that are put and the ranges that are deleted. The two branches of a nested
    transaction are exclusive, so they may put the same key.
    """
    # As in etcd, a delete to the end of the key space conflicts with nothing.
    deleted = [
        (op.start, op.end) for op in ops if isinstance(op, EtcdDelete) and op.end is not None
    ]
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
    return key == start if end == b"" else start <= key < end


# ---- responses ------------------------------------------------------------------------------


def key_value(item: Item) -> KeyValue:
    return KeyValue(
        key=item.key,
        create_revision=item.create_revision,
        mod_revision=item.mod_revision,
        version=item.version,
        value=item.value,
        lease=lease_to_wire(item.lease),
    )


def range_response(found: Selected, header: ResponseHeader) -> RangeResponse:
    items = [key_value(item) for item in found.items]
    return RangeResponse(header=header, kvs=items, more=found.is_cut, count=found.count)


def put_response(outcome: Written | Returned, header: ResponseHeader | None = None) -> PutResponse:
    if isinstance(outcome, Returned) and outcome.previous is not None:
        return PutResponse(header=header, prev_kv=key_value(outcome.previous))
    return PutResponse(header=header)


def delete_response(outcome: Removed, header: ResponseHeader | None = None) -> DeleteRangeResponse:
    previous = [key_value(item) for item in outcome.previous]
    return DeleteRangeResponse(header=header, deleted=outcome.count, prev_kvs=previous)


def txn_response(outcome: Branched) -> bytes:
    """Encode a TxnResponse without its header."""
    # All puts of a transaction have its revision, and so the same response.
    put = _encode_put(outcome.revision)
    results = [put if type(each) is Written else encode_result(each) for each in outcome.results]
    return b"".join([_SUCCEEDED if outcome.succeeded else b"", *results])


def single_put_response(outcome: Written) -> bytes:
    """Encode `txn_response` for a transaction that ran as a plain `Put`."""
    return _SUCCEEDED + _encode_put(outcome.revision)


def _encode_put(revision: int) -> bytes:
    return _as_response(EtcdPut, field(1, _REVISION_FIELD + varint(revision)))


def encode_result(result: EtcdOutcome) -> bytes:
    """Encode the result of one operation, as an element of a TxnResponse's ``responses``."""
    assert not isinstance(result, Deferred), "the caller must read a deferred result"
    match result:
        case Written():
            return _encode_put(result.revision)
        case Returned():
            header = ResponseHeader(revision=result.outcome.revision)
            return _as_response(EtcdPut, put_response(result, header).SerializeToString())
        case Selected():
            header = ResponseHeader(revision=result.revision)
            return _as_response(EtcdRange, range_response(result, header).SerializeToString())
        case Removed():
            header = ResponseHeader(revision=result.revision)
            return _as_response(EtcdDelete, delete_response(result, header).SerializeToString())
        case Branched():  # as in etcd, its header is empty
            return _as_response(EtcdBranch, field(1, b"") + txn_response(result))


def _as_response(op: type[EtcdOp], message: bytes) -> bytes:
    return field(RESPONSES, field(RESPONSE_FIELDS[op], message))
