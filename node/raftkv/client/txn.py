"""Transactions: evaluate compares, then apply one of two lists of operations atomically.

result = await (
    client.txn()
    .when(compare.value(b"stock", "=", b"1"), compare.absent(b"sold"))
    .then(op.delete(b"stock"), op.put(b"sold", b"ann"))
    .otherwise(op.get(b"sold"))
    .commit()
)
"""

import re
from collections.abc import Mapping
from typing import Final, Literal, Self, get_args

import msgspec

from raftkv.client.arguments import (
    checked_bytes,
    checked_number,
    checked_parts,
    checked_seconds,
    checked_text,
)
from raftkv.client.calls import ClientBase
from raftkv.client.model import Data, Fence, Item, always_true
from raftkv.client.protocol.requests import Request
from raftkv.client.protocol.wire import (
    ReadItem,
    bytes_fields,
    decode,
    duration,
    read_item,
    values_unavailable,
)

OPS_MAX: Final = 128

Sign = Literal["=", "!=", "<", ">"]
# Inside a JSON string the quotes would be escaped, so this matches only the field of a put.
_LEASE_FIELD: Final = re.compile(rb'"lease": ?"([0-9a-f]{16})"')

Target = Literal["value", "version", "create_revision", "mod_revision", "lease"]
JsonFields = Mapping[str, str | int | bool]


class Compare(msgspec.Struct, frozen=True):
    """A condition on a key, created by a `compare` function."""

    fields: JsonFields


class Op(msgspec.Struct, frozen=True):
    """An operation, created by an `op` function."""

    fields: JsonFields


class PutResult(msgspec.Struct, frozen=True):
    """The result of `op.put` or `op.append`."""

    version: int


class CounterResult(msgspec.Struct, frozen=True):
    """The result of `op.increment`."""

    value: int
    version: int


class GetResult(msgspec.Struct, frozen=True):
    """The result of `op.get`; ``item`` is None if the key does not exist."""

    item: Item | None

    def __bool__(self) -> bool:
        return always_true(self, "item")


class DeleteResult(msgspec.Struct, frozen=True):
    """The result of `op.delete` or `op.delete_range`."""

    deleted: int

    def __bool__(self) -> bool:
        return always_true(self, "deleted")


OpResult = PutResult | CounterResult | GetResult | DeleteResult


class TxnResult(msgspec.Struct, frozen=True):
    """The result of a transaction."""

    succeeded: bool  # True if the ``then`` branch ran, False if ``otherwise`` did
    revision: int  # the store's revision after the transaction
    results: tuple[OpResult, ...]  # one per executed operation
    replayed: bool = False  # True if this is the result of an earlier attempt

    def __bool__(self) -> bool:
        return always_true(self, "succeeded")


class _ResultBody(msgspec.Struct, frozen=True, gc=False):
    op: str
    version: int = 0
    deleted: int = 0
    value: str = "0"
    item: ReadItem = msgspec.UNSET


class _TxnBody(msgspec.Struct, frozen=True):
    succeeded: bool
    revision: int
    results: tuple[_ResultBody, ...]


class compare:  # noqa: N801 read as a namespace: compare.value(...)
    """Conditions for `Txn.when`. A ``sign`` is one of ``"="``, ``"!="``, ``"<"`` and ``">"``."""

    @staticmethod
    def value(key: Data, sign: Sign, value: Data) -> Compare:
        """Compare the value bytewise. Only ``!=`` is true for a missing key."""
        return _compare(key, "value", sign, _data("value", value))

    @staticmethod
    def version(key: Data, sign: Sign, version: int) -> Compare:
        """Compare the number of writes since the key was created (0 if it is missing)."""
        return _compare(key, "version", sign, {"value": checked_number("version", version)})

    @staticmethod
    def mod_revision(key: Data, sign: Sign, revision: int) -> Compare:
        """Compare the revision of the key's last change (0 if it is missing)."""
        return _compare(key, "mod_revision", sign, {"value": checked_number("revision", revision)})

    @staticmethod
    def create_revision(key: Data, sign: Sign, revision: int) -> Compare:
        """Compare the revision that created the key (0 if it is missing)."""
        return _compare(
            key, "create_revision", sign, {"value": checked_number("revision", revision)}
        )

    @staticmethod
    def lease(key: Data, sign: Sign, lease: str) -> Compare:
        """Compare the key's lease ID ("0" if it has none)."""
        return _compare(key, "lease", sign, {"value": checked_text("lease", lease)})

    @staticmethod
    def exists(key: Data) -> Compare:
        return compare.version(key, ">", 0)

    @staticmethod
    def absent(key: Data) -> Compare:
        return compare.version(key, "=", 0)


class op:  # noqa: N801 read as a namespace: op.put(...)
    """Operations for `Txn.then` and `Txn.otherwise`."""

    @staticmethod
    def put(
        key: Data, value: Data, *, lease: str | None = None, ttl_seconds: float | None = None
    ) -> Op:
        fields = {
            "op": "put",
            **bytes_fields("key", checked_bytes("key", key)),
            **bytes_fields("value", checked_bytes("value", value)),
        }
        if lease is not None:
            fields["lease"] = checked_text("lease", lease)
        if ttl_seconds is not None:
            fields["ttl"] = duration(checked_seconds("ttl_seconds", ttl_seconds))
        return Op(fields)

    @staticmethod
    def get(key: Data) -> Op:
        """Read the key, including changes by earlier operations in the transaction."""
        return Op({"op": "get"} | _data("key", key))

    @staticmethod
    def delete(key: Data) -> Op:
        return Op({"op": "delete"} | _data("key", key))

    @staticmethod
    def delete_range(
        prefix: Data = b"", *, start: Data = b"", end: Data = b"", all_keys: bool = False
    ) -> Op:
        """Delete a range of keys, like `Client.delete_range`."""
        fields: dict[str, str | int | bool] = {"op": "delete_range"}
        for name, bound in (("prefix", prefix), ("start", start), ("end", end)):
            if checked_bytes(name, bound):
                fields.update(_data(name, bound))
        if all_keys:
            fields["all"] = True
        return Op(fields)

    @staticmethod
    def append(key: Data, suffix: Data) -> Op:
        """Append to the value, creating the key if it is absent."""
        return Op(
            {"op": "append"}
            | _data("key", key)
            | bytes_fields("value", checked_bytes("suffix", suffix))
        )

    @staticmethod
    def increment(key: Data, by: int = 1) -> Op:
        """Add to the decimal number under the key."""
        return Op(
            {"op": "increment", "by": checked_number("by", by, least=None), **_data("key", key)}
        )


class TxnParts:
    """The builder methods shared by `Txn` and `SyncTxn`."""

    def __init__(self) -> None:
        self._compares: list[Compare] = []
        self._success: list[Op] = []
        self._failure: list[Op] = []

    def when(self, *compares: Compare) -> Self:
        """Add conditions, all of which must be true. A transaction without any succeeds."""
        self._compares += checked_parts("when", compares, Compare, "compare")
        return self

    def then(self, *ops: Op) -> Self:
        """Add operations to run, in order, if all conditions are true."""
        self._success += checked_parts("then", ops, Op, "op")
        return self

    def otherwise(self, *ops: Op) -> Self:
        """Add operations to run if any condition is false."""
        self._failure += checked_parts("otherwise", ops, Op, "op")
        return self

    def body(self) -> bytes:
        """Return the JSON request body."""
        return msgspec.json.encode(
            {
                "compare": [each.fields for each in self._compares],
                "success": [each.fields for each in self._success],
                "failure": [each.fields for each in self._failure],
            }
        )


class Txn(TxnParts):
    """A transaction builder. Nothing is sent until `commit`."""

    def __init__(self, caller: TxnCalls) -> None:
        super().__init__()
        self._caller = caller

    async def commit(
        self, *, fence: Fence | None = None, idempotency_key: str | None = None
    ) -> TxnResult:
        """Execute the transaction atomically.

        Raises:
            RequestFailedError: an operation failed ("not_a_counter", "too_large", ...), and
                nothing was changed.
        """
        return await self._caller.commit_txn(self.body(), fence, idempotency_key)


class TxnCalls(ClientBase):
    """The client's transaction methods."""

    def txn(self) -> Txn:
        """Return a builder for a new transaction."""
        return Txn(self)

    async def commit_txn(
        self, body: Data, fence: Fence | None = None, idempotency_key: str | None = None
    ) -> TxnResult:
        """Execute a transaction given as JSON (docs/http-api.md). `txn` builds this for you."""
        headers = {"Content-Type": "application/json"}
        body = checked_bytes("body", body)
        request = Request("POST", "/v1/txn", headers=headers, body=body, has_deadline=True)
        leases = set(_LEASE_FIELD.findall(body)) if self._grants else ()
        grants = [self._grants.find(lease.decode()) for lease in leases]
        response = await self._write(
            request, idempotency_key=idempotency_key, fence=fence, grants=grants
        )
        done = decode(response, _TxnBody, is_write=True)
        results = tuple([_result(each, done.revision) for each in done.results])
        replayed = response.headers.get(b"idempotency-replayed") == b"true"
        result = TxnResult(done.succeeded, done.revision, results, replayed)
        if any(each.op == "get" and each.item is msgspec.UNSET for each in done.results):
            raise values_unavailable(result, done.revision)
        return result


def _result(body: _ResultBody, revision: int) -> OpResult:
    match body.op:
        case "get":
            return GetResult(read_item(body.item, revision))
        case "delete" | "delete_range":
            return DeleteResult(body.deleted)
        case "increment":
            return CounterResult(int(body.value), body.version)
        case _:
            return PutResult(body.version)


def _data(name: str, value: Data) -> dict[str, str]:
    return bytes_fields(name, checked_bytes(name, value))


def _compare(key: Data, target: Target, sign: Sign, value: JsonFields) -> Compare:
    if sign not in get_args(Sign):
        raise ValueError(f"the sign of a compare must be one of = != < >, not {sign!r}")
    return Compare({"target": target, "op": sign, **_data("key", key), **value})
