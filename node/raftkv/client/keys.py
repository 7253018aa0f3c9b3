"""Operations on single keys."""

from typing import Final, get_args

import msgspec

from raftkv.client.arguments import (
    checked_bytes,
    checked_condition,
    checked_number,
    checked_seconds,
    checked_text,
    checked_wait,
)
from raftkv.client.calls import ClientBase
from raftkv.client.model import (
    Change,
    Consistency,
    Data,
    Deleted,
    Fence,
    IfMatch,
    Item,
    Written,
)
from raftkv.client.protocol.requests import CallKind, Request
from raftkv.client.protocol.responses import Response
from raftkv.client.protocol.wire import (
    CounterBody,
    DeletedBody,
    WrittenBody,
    decode,
    duration,
    failure,
    item_of,
    key_path,
    read_item,
    segment,
    values_unavailable,
)

_CONSISTENCIES: Final = get_args(Consistency)


def read_query(
    consistency: Consistency,
    max_stale_seconds: float | None,
    min_revision: int,
    revision: int,
) -> dict[str, str]:
    """Build the query parameters common to all reads."""
    if consistency not in _CONSISTENCIES:
        known = ", ".join(_CONSISTENCIES)
        raise ValueError(f"consistency must be one of {known}, not {consistency!r}")
    query: dict[str, str] = {} if consistency == "linearizable" else {"consistency": consistency}
    if max_stale_seconds is not None:
        query["max_stale"] = duration(checked_wait("max_stale_seconds", max_stale_seconds))
    if min_revision:
        query["min_revision"] = str(checked_number("min_revision", min_revision))
    if revision:
        query["revision"] = str(checked_number("revision", revision))
    return query


class WriteOptions(msgspec.Struct, frozen=True):
    """The conditions and options of a write."""

    if_match: IfMatch | None = None
    create_only: bool = False
    prev: bool = False
    ttl_seconds: float | None = None
    lease: str | None = None

    def headers(self) -> dict[str, str]:
        headers = {}
        if self.if_match is not None:
            condition = checked_condition(self.if_match)
            headers["If-Match"] = "*" if condition == "*" else f'"{condition}"'
        if self.create_only:
            headers["If-None-Match"] = "*"
        return headers

    def query(self) -> dict[str, str]:
        query = {}
        if self.prev:
            query["prev"] = "true"
        if self.ttl_seconds is not None:
            query["ttl"] = duration(checked_seconds("ttl_seconds", self.ttl_seconds))
        if self.lease is not None:
            query["lease"] = segment(checked_text("lease", self.lease))
        return query


class KeyCalls(ClientBase):
    """Reads and writes of one key."""

    async def get(
        self,
        key: Data,
        *,
        consistency: Consistency = "linearizable",
        max_stale_seconds: float | None = None,
        min_revision: int = 0,
        revision: int = 0,
    ) -> Item | None:
        """Return the item stored under ``key``, or None if the key does not exist.

        Args:
            key: 1 to 8,192 bytes.
            consistency: "linearizable" sees every acknowledged write; "bounded" may be up to
                ``max_stale_seconds`` behind; "local" reads the node's current state.
            max_stale_seconds: required with "bounded", and not allowed otherwise.
            min_revision: wait until the node has applied this revision.
            revision: read at this past revision; raises `CompactedError` if it was compacted.
        """
        key = checked_bytes("key", key)
        query = read_query(consistency, max_stale_seconds, min_revision, revision)
        response = await self._read(Request("GET", key_path(key), query, has_deadline=True))
        return _item(key, response)

    async def wait_for_change(
        self, key: Data, *, after: int, wait_seconds: float = 30.0
    ) -> Change | None:
        """Wait for the first change of ``key`` after revision ``after``; None on timeout.

        Use `watch` to follow many keys, or to receive every change.
        """
        key = checked_bytes("key", key)
        wait_seconds = checked_wait("wait_seconds", wait_seconds)
        query = {"after": str(checked_number("after", after)), "wait": duration(wait_seconds)}
        request = Request(
            "GET",
            key_path(key),
            query,
            wait_seconds=wait_seconds,
            kind=CallKind.WAIT if wait_seconds else CallKind.DATA,
        )
        response = await self._read(request)
        if response.status == 204:
            return None
        item = _item(key, response)
        if item is not None:
            return Change(item, item.mod_revision)
        # The header is missing if the deletion has been compacted.
        return Change(None, response.number(b"x-raftkv-mod-revision") or response.revision)

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        if_match: IfMatch | None = None,
        create_only: bool = False,
        prev: bool = False,
        ttl_seconds: float | None = None,
        lease: str | None = None,
        fence: Fence | None = None,
        idempotency_key: str | None = None,
    ) -> Written:
        """Store ``value`` under ``key``. The other writes use these arguments in the same way.

        Args:
            key: 1 to 8,192 bytes; text is encoded as UTF-8.
            value: up to 1 MiB by default (the nodes' ``--max-value-bytes``).
            if_match: write only if the key has this mod revision, or exists at all ("*").
            create_only: write only if the key does not exist.
            prev: also return the previous item.
            ttl_seconds: expire the key after this time unless it is written again.
            lease: attach the key to the lease with this ID.
            fence: write only while this lock is held.
            idempotency_key: 1 to 128 visible ASCII bytes. Identical calls with the same key are
                applied once within ten minutes, even from different processes.

        Raises:
            ConditionFailedError: ``if_match``, ``create_only`` or ``fence`` does not hold, and
                nothing was changed.
            ValuesUnavailableError: the write took effect, but a retry has lost ``prev``.
        """
        key = checked_bytes("key", key)
        value = checked_bytes("value", value)
        options = WriteOptions(if_match, create_only, prev, ttl_seconds, lease)
        request = Request(
            "PUT", key_path(key), options.query(), options.headers(), value, has_deadline=True
        )
        grants = () if lease is None else [self._grants.find(lease)]
        response = await self._write(
            request, idempotency_key=idempotency_key, fence=fence, grants=grants
        )
        return _written(response, prev=prev)

    async def append(
        self,
        key: Data,
        suffix: Data,
        *,
        if_match: IfMatch | None = None,
        prev: bool = False,
        fence: Fence | None = None,
        idempotency_key: str | None = None,
    ) -> Written:
        """Append ``suffix`` to the value, creating the key if it is absent."""
        key = checked_bytes("key", key)
        suffix = checked_bytes("suffix", suffix)
        options = WriteOptions(if_match, prev=prev)
        request = Request(
            "POST",
            key_path(key),
            {"op": "append"} | options.query(),
            options.headers(),
            suffix,
            has_deadline=True,
        )
        response = await self._write(request, idempotency_key=idempotency_key, fence=fence)
        return _written(response, prev=prev)

    async def increment(
        self,
        key: Data,
        by: int = 1,
        *,
        if_match: IfMatch | None = None,
        ttl_seconds: float | None = None,
        fence: Fence | None = None,
        idempotency_key: str | None = None,
    ) -> int:
        """Add ``by`` to the decimal number under ``key`` (0 if absent) and return the sum.

        If this creates the key, it expires after ``ttl_seconds``. Increments never extend a TTL.
        """
        options = WriteOptions(if_match, ttl_seconds=ttl_seconds)
        request = Request(
            "POST",
            key_path(checked_bytes("key", key)),
            {"op": "increment", "by": str(checked_number("by", by, least=None))} | options.query(),
            options.headers(),
            has_deadline=True,
        )
        response = await self._write(request, idempotency_key=idempotency_key, fence=fence)
        return int(decode(response, CounterBody, is_write=True).value)

    async def delete(
        self,
        key: Data,
        *,
        if_match: IfMatch | None = None,
        prev: bool = False,
        fence: Fence | None = None,
        idempotency_key: str | None = None,
    ) -> Deleted:
        """Delete ``key``. Deleting a missing key is not an error."""
        key = checked_bytes("key", key)
        options = WriteOptions(if_match, prev=prev)
        request = Request(
            "DELETE", key_path(key), options.query(), options.headers(), has_deadline=True
        )
        response = await self._write(request, idempotency_key=idempotency_key, fence=fence)
        body = decode(response, DeletedBody, is_write=True)
        result = Deleted(body.deleted, body.revision, read_item(body.prev, body.revision))
        if prev and body.prev is msgspec.UNSET and body.deleted:
            raise values_unavailable(result, body.revision)
        return result


def _item(key: bytes, response: Response) -> Item | None:
    problem = response.problem() if response.status == 404 else None
    if problem is not None and problem.code == "key_not_found":
        return None
    if response.status != 200:
        raise failure(response, is_write=False)
    try:
        return item_of(key, response)
    except KeyError, ValueError:  # a 200 from something other than RaftKV
        raise failure(response, is_write=False) from None


def _written(response: Response, *, prev: bool) -> Written:
    body = decode(response, WrittenBody, is_write=True)
    result = Written(body.revision, body.version, read_item(body.prev, body.revision))
    if prev and body.prev is msgspec.UNSET and body.version > 1:  # a new key has no previous item
        raise values_unavailable(result, body.revision)
    return result
