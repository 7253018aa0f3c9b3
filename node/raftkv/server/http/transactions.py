"""Transactions: `/v1/txn`."""

from collections.abc import Sequence
from typing import Annotated, Final, Literal

import msgspec

from raftkv.kv.commands import (
    KEYS_MAX,
    Append,
    Compare,
    Comparison,
    Delete,
    DeleteRange,
    Increment,
    Put,
    ReadKey,
    Target,
    Txn,
    TxnOp,
)
from raftkv.kv.outcomes import Deleted, Got, Incremented, OpOutcome, TxnDone, Written
from raftkv.server import problems as p
from raftkv.server.api.service import TXN_RESULT_BYTES_MAX, Service
from raftkv.server.api.settings import CLIENT
from raftkv.server.auth.access import AnyRole, WriteLease, accesses_of
from raftkv.server.http import parameters as take
from raftkv.server.http.bodies import (
    JSON_BODY_BYTES_MAX,
    NO_LEASE,
    Duration,
    Encoding,
    HexId,
    ItemBody,
    bytes_field,
    decode_body,
    item_body,
    key_field,
    text_of,
)
from raftkv.server.http.guards import GUARDS, parse_guards
from raftkv.server.http.ranges import check_open, parse_bounds
from raftkv.server.http.responses import done_response, redirect
from raftkv.server.problems import BAD_BODY, Refused
from raftkv.server.web.calls import JSON, Request, Response, Route

BODY_BYTES_MAX: Final = 4 << 20
_QUOTES_PER_ENTRY_MAX: Final = 32  # the names and values of `DeleteRangeOp`

Number = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class PutOp(msgspec.Struct, tag_field="op", tag="put", forbid_unknown_fields=True):
    """Store a value. At most one of ``lease`` and ``ttl`` may be given."""

    key: str
    value: str
    key_encoding: Encoding = "utf-8"
    value_encoding: Encoding = "utf-8"
    lease: HexId | None = None
    ttl: Duration | None = None


class GetOp(msgspec.Struct, tag_field="op", tag="get", forbid_unknown_fields=True):
    """Read a key, including the effects of earlier operations."""

    key: str
    key_encoding: Encoding = "utf-8"


class DeleteOp(msgspec.Struct, tag_field="op", tag="delete", forbid_unknown_fields=True):
    """Delete a key if it exists."""

    key: str
    key_encoding: Encoding = "utf-8"


class DeleteRangeOp(msgspec.Struct, tag_field="op", tag="delete_range", forbid_unknown_fields=True):
    """Delete a range of keys. An open-ended range requires ``all``."""

    prefix: str = ""
    prefix_encoding: Encoding = "utf-8"
    start: str = ""
    start_encoding: Encoding = "utf-8"
    end: str = ""
    end_encoding: Encoding = "utf-8"
    all: bool = False


class AppendOp(msgspec.Struct, tag_field="op", tag="append", forbid_unknown_fields=True):
    """Append to the value, creating the key if it is absent."""

    key: str
    value: str
    key_encoding: Encoding = "utf-8"
    value_encoding: Encoding = "utf-8"


class IncrementOp(msgspec.Struct, tag_field="op", tag="increment", forbid_unknown_fields=True):
    """Add to the decimal number that is stored under the key."""

    key: str
    key_encoding: Encoding = "utf-8"
    by: Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)] = 1


Op = PutOp | GetOp | DeleteOp | DeleteRangeOp | AppendOp | IncrementOp


class CompareBody(msgspec.Struct, forbid_unknown_fields=True):
    """A condition on a key.

    ``value`` is a string in ``value_encoding`` for the target "value", a lease id or "0" for
    "lease", and a number otherwise. For a missing key, all numeric targets are 0.
    """

    key: str
    target: Literal["value", "version", "create_revision", "mod_revision", "lease"]
    op: Literal["=", "!=", "<", ">"]
    value: str | Number
    key_encoding: Encoding = "utf-8"
    value_encoding: Encoding = "utf-8"


class TxnBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /v1/txn`."""

    compare: list[CompareBody] = []
    success: list[Op] = []
    failure: list[Op] = []


class OpResult(msgspec.Struct, omit_defaults=True):
    """The result of one operation."""

    op: str
    key: str | msgspec.UnsetType = msgspec.UNSET  # all but delete_range
    key_encoding: str | msgspec.UnsetType = msgspec.UNSET
    revision: int | msgspec.UnsetType = msgspec.UNSET  # put, append, increment
    version: int | msgspec.UnsetType = msgspec.UNSET  # put, append, increment
    value: str | msgspec.UnsetType = msgspec.UNSET  # increment: the sum
    value_encoding: str | msgspec.UnsetType = msgspec.UNSET
    deleted: int | msgspec.UnsetType = msgspec.UNSET  # delete, delete_range
    item: ItemBody | msgspec.UnsetType | None = msgspec.UNSET  # get, unless it is unavailable


class TxnResult(msgspec.Struct, omit_defaults=True):
    """The response to `POST /v1/txn`."""

    succeeded: bool  # whether all comparisons held
    revision: int
    results: list[OpResult]
    values_unavailable: bool = False  # set if a replay has to omit the items


# ---- the call -------------------------------------------------------------------------------


async def transact(service: Service, request: Request) -> Response:
    """Evaluate the comparisons, and apply one of the two lists of operations atomically."""
    how, _ = take.parse_write_query(request.query)
    guards = parse_guards(request.headers)
    request.must_be_allowed(AnyRole())
    redirect(service, request, how)
    limit = service.settings.value_bytes_max
    request.timeout_seconds = how.timeout_seconds
    body = await _read_body(request, limit)
    parsed = parse_txn(body, limit, service.settings.flags.max_txn_ops)
    request.must_be_allowed(*accesses_of(parsed), *guards.accesses)
    for lease in {op.lease for op in (*parsed.success, *parsed.failure) if isinstance(op, Put)}:
        if lease:
            await service.authorizer.must_be_allowed_lease(request, lease, WriteLease)
    command = guards.wrap(parsed, request, body)
    try:
        done = await service.write(command, how.timeout_seconds, request, request.left_seconds)
    except Refused as refused:
        # A read can be too large as well, but --max-value-bytes does not limit that.
        if refused.problem.kind is p.TOO_LARGE:
            failed = _failed_op(parsed, refused.problem)
            if isinstance(failed, Append):
                raise Refused.because(p.append_too_large(refused.problem, failed.key)) from None
        raise
    outcome = done.outcome
    assert isinstance(outcome, TxnDone)
    return done_response(done, _result(parsed, outcome, lacks_values=done.lacks_values))


async def _read_body(request: Request, value_bytes_max: int) -> bytes:
    try:
        # Allow at least one value of the maximum size in base64.
        return await request.read_body(max(BODY_BYTES_MAX, 2 * value_bytes_max))
    except Refused as refused:
        if refused.problem.kind is p.TOO_LARGE:
            rule = f"the larger of {BODY_BYTES_MAX >> 20} MiB and twice --max-value-bytes"
            raise Refused(p.TOO_LARGE, f"{refused.problem.detail}, which is {rule}") from None
        raise


def _failed_op(txn: Txn, problem: p.ApiProblem) -> TxnOp:
    fields = dict(problem.fields)
    return (txn.success if fields["branch"] == "success" else txn.failure)[int(fields["op"])]


_TARGETS: Final = {target.name.lower(): target for target in Target}
_COMPARISONS: Final = {
    "=": Comparison.EQUAL,
    "!=": Comparison.NOT_EQUAL,
    "<": Comparison.LESS,
    ">": Comparison.GREATER,
}


def parse_txn(body: bytes, value_bytes_max: int, ops_max: int) -> Txn:
    """Parse a transaction. Errors name their location, such as success[3].key."""
    if len(body) > JSON_BODY_BYTES_MAX:
        # Decoding takes time per field, so first count the quotes that delimit strings.
        quotes = body.count(b'"') - body.count(b'\\"')
        if quotes > 3 * (ops_max + 1) * _QUOTES_PER_ENTRY_MAX:
            detail = f"a list has more than {ops_max} entries (--max-txn-ops), or fields repeat"
            raise Refused(BAD_BODY, detail)
    parsed = decode_body(body, TxnBody)
    for name in ("compare", "success", "failure"):
        if len(getattr(parsed, name)) > ops_max:
            raise Refused(BAD_BODY, f"{name} has more than {ops_max} entries (--max-txn-ops)")
    return Txn(
        tuple(_compare(f"compare[{i}]", each) for i, each in enumerate(parsed.compare)),
        tuple(_op(f"success[{i}]", each, value_bytes_max) for i, each in enumerate(parsed.success)),
        tuple(_op(f"failure[{i}]", each, value_bytes_max) for i, each in enumerate(parsed.failure)),
        KEYS_MAX,
        TXN_RESULT_BYTES_MAX,
    )


def _compare(location: str, parsed: CompareBody) -> Compare:
    key = key_field(f"{location}.key", parsed.key, parsed.key_encoding)
    target = _TARGETS[parsed.target]
    value: bytes | int
    match target, parsed.value:
        case Target.VALUE, str(text):
            value = bytes_field(f"{location}.value", text, parsed.value_encoding)
        case Target.LEASE, str(text):
            value = 0 if text == NO_LEASE else take.hex_id(f"{location}.value", text, BAD_BODY)
        case Target.VALUE | Target.LEASE, _:
            raise Refused(
                BAD_BODY, f"{location}.value must be a string for the target {parsed.target}"
            )
        case _, int(number):
            value = number
        case _:
            raise Refused(
                BAD_BODY, f"{location}.value must be a number for the target {parsed.target}"
            )
    return Compare(key, target, _COMPARISONS[parsed.op], value)


def _op(location: str, parsed: Op, value_bytes_max: int) -> TxnOp:
    if isinstance(parsed, DeleteRangeOp):
        return _delete_range(location, parsed)
    key = key_field(f"{location}.key", parsed.key, parsed.key_encoding)
    match parsed:
        case PutOp():
            value = _value(location, key, parsed, value_bytes_max)
            return Put(key, value, None, *_lease_of(location, parsed))
        case GetOp():
            return ReadKey(key)
        case DeleteOp():
            return Delete(key)
        case AppendOp():
            return Append(key, _value(location, key, parsed, value_bytes_max), value_bytes_max)
        case IncrementOp():
            return Increment(key, parsed.by)


def _value(location: str, key: bytes, parsed: PutOp | AppendOp, bytes_max: int) -> bytes:
    name = f"{location}.value"
    value = bytes_field(name, parsed.value, parsed.value_encoding)
    if len(value) > bytes_max:
        raise p.value_too_large(name, key, bytes_max)
    return value


def _lease_of(location: str, parsed: PutOp) -> tuple[int, int]:
    """Return the ``lease`` and ``ttl`` of a put, with 0 for a missing one."""
    if parsed.lease is not None and parsed.ttl is not None:
        raise Refused(BAD_BODY, f"{location}: lease and ttl cannot be combined")
    lease = 0 if parsed.lease is None else take.lease(f"{location}.lease", parsed.lease, BAD_BODY)
    ttl_ms = 0
    if parsed.ttl is not None:
        ttl_ms = take.duration_ms(f"{location}.ttl", parsed.ttl, kind=BAD_BODY)
    return lease, ttl_ms


def _delete_range(location: str, parsed: DeleteRangeOp) -> DeleteRange:
    given = {
        "prefix": bytes_field(f"{location}.prefix", parsed.prefix, parsed.prefix_encoding),
        "start": bytes_field(f"{location}.start", parsed.start, parsed.start_encoding),
        "end": bytes_field(f"{location}.end", parsed.end, parsed.end_encoding),
    }
    try:
        check_open(given, BAD_BODY, is_all=parsed.all)
        start, end = parse_bounds(given, BAD_BODY)
    except Refused as refused:
        raise Refused(refused.problem.kind, f"{location}: {refused.problem.detail}") from None
    return DeleteRange(start, end)


_NAMES: Final[dict[type[TxnOp], str]] = {
    Put: "put",
    ReadKey: "get",
    Delete: "delete",
    DeleteRange: "delete_range",
    Append: "append",
    Increment: "increment",
}


def _result(parsed: Txn, done: TxnDone, *, lacks_values: bool) -> TxnResult:
    """Build the response body of a completed transaction."""
    ops: Sequence[TxnOp] = parsed.success if done.succeeded else parsed.failure
    results = [
        _op_result(op, outcome, lacks_values=lacks_values)
        for op, outcome in zip(ops, done.results, strict=True)
    ]
    is_unavailable = lacks_values and any(isinstance(op, ReadKey) for op in ops)
    return TxnResult(done.succeeded, done.revision, results, is_unavailable)


def _op_result(op: TxnOp, outcome: OpOutcome, *, lacks_values: bool) -> OpResult:
    result = OpResult(_NAMES[type(op)])
    if not isinstance(op, DeleteRange):
        result.key, result.key_encoding = text_of(op.key)
    match outcome:
        case Written():
            result.revision, result.version = outcome.revision, outcome.version
        case Incremented():
            result.revision, result.version = outcome.revision, outcome.version
            result.value, result.value_encoding = str(outcome.value), "utf-8"
        case Deleted():
            result.deleted = outcome.count
        case Got(item):
            if not lacks_values:
                result.item = None if item is None else item_body(item)
    return result


# ---- routes ---------------------------------------------------------------------------------

ROUTES: Final = (
    Route(
        "POST",
        "/v1/txn",
        CLIENT,
        transact,
        "compare keys, then read and write atomically",
        {200: {JSON: TxnResult}},
        query=take.WRITE_PARAMETERS,
        headers=GUARDS,
        body=TxnBody,
        example={
            "compare": [{"key": "stock", "target": "value", "op": "=", "value": "1"}],
            "success": [{"op": "delete", "key": "stock"}],
            "failure": [{"op": "get", "key": "stock"}],
        },
        problems=(
            p.NOT_A_COUNTER,
            p.COUNTER_OVERFLOW,
            p.TOO_MANY_KEYS,
            p.TOO_LARGE,
            p.LEASE_NOT_FOUND,
            p.LEASE_FULL,
            p.QUOTA,
        ),
        is_write=True,
    ),
)
