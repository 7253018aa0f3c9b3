"""The KV service: Range, RangeStream, Put, DeleteRange, Txn and Compact.

Single-key reads and all writes take a fast path without a task (`callback_method`). A range is read
and encoded page by page, all at one revision.
"""

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from typing import Any, Final

from google.protobuf.message import Message
from msgspec.structs import replace

from raftkv.kv.commands import (
    Command,
    EtcdBranch,
    EtcdCompact,
    EtcdDelete,
    EtcdOp,
    EtcdPut,
    EtcdRange,
    EtcdTxn,
    Put,
)
from raftkv.kv.etcd import items_needed, needs_full_scan, select
from raftkv.kv.outcomes import Compacted, EtcdRefused, Item, Written
from raftkv.kv.ranges import Page, Range
from raftkv.node.events import Consistency, Get, ReadResult, ReadTxn, Result, Stale, TxnFound
from raftkv.node.messages import Failure
from raftkv.server.api.problems import Refused
from raftkv.server.api.service import HowToRead, reading
from raftkv.server.auth.access import (
    Access,
    Admin,
    Caller,
    ReadKey,
    ReadRange,
    WriteKey,
    WriteLease,
    WriteRange,
)
from raftkv.server.etcd import errors
from raftkv.server.etcd.errors import EtcdError, status_of_reason
from raftkv.server.etcd.messages import (
    branch_of,
    delete_of,
    delete_response,
    field,
    key_value,
    parse_range,
    put_of,
    put_response,
    single_put_response,
    txn_response,
)
from raftkv.server.etcd.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    PutRequest,
    RangeResponse,
    TxnRequest,
)
from raftkv.server.etcd.service import TIMEOUT_SECONDS, EtcdService, Respond
from raftkv.server.grpc.call import Call

# Limits of one command. They keep it short, because commands are applied on the event loop.
KEYS_MAX: Final = 0xFFFF  # changes per revision; the format counts them in 16 bits
_SCANS_MAX: Final = 10_000
_RESULT_BYTES_MAX: Final = 8 << 20  # or the largest request, so that any one value fits

_PAGE_KEYS: Final = 500
_COUNTED_KEYS: Final = 2000
_RESPONSE_BYTES_MAX: Final = 256 << 20
_COUNTS_MAX: Final = 1000
_SWEEP_POLL_SECONDS: Final = 0.02

_COUNT_ONE: Final = RangeResponse(count=1).SerializeToString()

_LINEARIZABLE: Final = HowToRead(timeout_seconds=TIMEOUT_SECONDS)
_LOCAL: Final = HowToRead(Consistency.LOCAL, timeout_seconds=TIMEOUT_SECONDS)


class Keys:
    def __init__(self, etcd: EtcdService) -> None:
        self._etcd = etcd
        self._service = etcd.service
        self._result_bytes_max = max(
            _RESULT_BYTES_MAX, etcd.service.settings.etcd_request_bytes_max
        )
        # Keys remaining, by revision, range end and next key. Every page of a list reports
        # that count, so without this cache a list would take quadratic time.
        self._remaining: OrderedDict[tuple[int, bytes | None, bytes], int] = OrderedDict()
        # The last item read and its encoding, so that a hot key is encoded only once.
        self._last_read: tuple[Item | None, bytes] = None, b""

    # ---- reads ------------------------------------------------------------------------------

    def range(self, call: Call, caller: Caller, message: bytes) -> None:
        query, is_serializable = parse_range(message)
        if query.revision < 0 or query.is_descending is False:
            query = _simplified(query)
        if caller.identify is not None:
            caller.must_be_allowed(_reads(query.start, query.end))
        how = _LOCAL if is_serializable else _LINEARIZABLE
        if query.end != b"" or needs_full_scan(query):
            call.run(self._respond_with_range(call, query, how, caller))
            return
        read = self._service.read_request(Get(query.start, query.revision), how, caller)
        call.on_cancel = partial(self._etcd.driver.cancel, read.id)
        self._etcd.driver.submit(read, partial(self._on_read, call, query))

    def _on_read(self, call: Call, query: EtcdRange, result: Result) -> None:
        """Respond to a single-key read. This runs inside the driver, so it must not raise."""
        try:
            if not isinstance(result, ReadResult):
                assert isinstance(result, Stale | Failure), "unexpected result of a read"
                result = reading(result, Consistency.LINEARIZABLE, ReadResult).found
            header, item = self._etcd.header_field(result.revision), result.item
            if item is None:
                call.respond(header)
            elif query.count_only:
                call.respond(header + _COUNT_ONE)
            else:
                item = item if query.with_values else replace(item, value=b"")
                if item != self._last_read[0]:
                    self._last_read = (
                        item,
                        field(2, key_value(item).SerializeToString()) + _COUNT_ONE,
                    )
                call.respond(header + self._last_read[1])
        except Exception as error:  # noqa: BLE001 - reported to the client
            call.failed(error)

    async def _respond_with_range(
        self, call: Call, query: EtcdRange, how: HowToRead, caller: Caller
    ) -> None:
        call.respond(await self.read(query, how, caller))

    async def read(self, query: EtcdRange, how: HowToRead, caller: Caller) -> bytes:
        """Return an encoded RangeResponse."""
        if query.count_only:
            page, count = await self._count(query, how, caller)
            revision = self._revision(page, query)
            return RangeResponse(
                header=self._etcd.header(revision), count=count
            ).SerializeToString()
        if needs_full_scan(query) or query.sort_by:
            return await self._read_sorted(query, how, caller)
        # Concatenated protobuf messages parse as one, with their repeated fields merged.
        chunks: list[bytes] = []
        size = 0
        async for chunk in self._chunks(query, how, caller):
            chunks.append(chunk)
            size += len(chunk)
            if size > _RESPONSE_BYTES_MAX:
                raise EtcdError(errors.RESPONSE_TOO_LARGE)
        return b"".join(chunks)

    def range_stream(self, call: Call, message: bytes) -> None:
        """Send a range page by page, as fast as the client reads it."""
        query, is_serializable = parse_range(message)
        query = _simplified(query)
        if query.is_descending is not None:
            raise EtcdError(errors.STREAM_SORT)
        if needs_full_scan(query):
            raise EtcdError(errors.STREAM_FILTER)
        send = partial(self._send_chunks, call, query, _LOCAL if is_serializable else _LINEARIZABLE)
        call.run(self._service.retry_if_outdated(send))

    async def _send_chunks(self, call: Call, query: EtcdRange, how: HowToRead) -> None:
        caller = await self._etcd.admit(call, is_gated=True)
        caller.must_be_allowed(_reads(query.start, query.end))
        if query.count_only or query.sort_by:
            call.respond(field(1, await self.read(query, how, caller)))
            return
        async for chunk in self._chunks(query, how, caller):
            try:
                caller.recheck()
            except Refused as refused:  # handled here, because a retry would restart the stream
                call.failed(refused)
                return
            call.send(field(1, chunk))
            await call.drain()
        call.end()

    async def _chunks(
        self, query: EtcdRange, how: HowToRead, caller: Caller
    ) -> AsyncIterator[bytes]:
        """Yield a RangeResponse per page, in key order. The last has the header and the count."""
        limit = query.limit
        scan = _scan_of(query, limit)
        page = (await self._service.read(scan, how, Page, caller)).found
        revision = self._revision(page, query)
        total: int | None = None
        if page.items:
            total = self._remaining.get((page.revision, query.end, page.items[0].key))
        count = len(page.items)
        while page.resume is not None and not 0 < limit <= count:
            if page.items:
                yield RangeResponse(kvs=map(key_value, page.items)).SerializeToString()
            page = await self._next(scan, page, limit - count if limit else 0)
            count += len(page.items)
        remaining = 0
        if page.resume is not None:
            remaining = (
                total - count if total is not None else await self._count_remaining(scan, page)
            )
            self._cache_remaining(page.revision, query.end, page.resume, remaining)
        yield RangeResponse(
            header=self._etcd.header(revision),
            kvs=map(key_value, page.items),
            more=remaining > 0,
            count=count + remaining,
        ).SerializeToString()

    async def _read_sorted(self, query: EtcdRange, how: HowToRead, caller: Caller) -> bytes:
        """Read a range that must be filtered or sorted in memory."""
        items: list[Item] = []
        size = 0
        limit = items_needed(query) or 0
        scan = _scan_of(replace(query, with_values=True), limit)
        page = (await self._service.read(scan, how, Page, caller)).found
        revision = self._revision(page, query)
        while True:
            items += page.items
            size += sum(len(item.value) for item in page.items)
            if size > _RESPONSE_BYTES_MAX:
                raise EtcdError(errors.RESPONSE_TOO_LARGE)
            if page.resume is None or (limit and len(items) >= limit):
                break
            page = await self._next(scan, page, limit - len(items) if limit else 0)
        remaining = 0 if page.resume is None else await self._count_remaining(scan, page)
        chosen, is_cut = select(items, query)
        return RangeResponse(
            header=self._etcd.header(revision),
            kvs=map(key_value, chosen),
            more=is_cut,
            count=len(items) + remaining,
        ).SerializeToString()

    async def _next(self, scan: Range, page: Page, limit: int) -> Page:
        page_keys = min(limit, _PAGE_KEYS) if limit else _PAGE_KEYS
        return await self._service.next_page(scan, page, page_keys, TIMEOUT_SECONDS)

    async def _count(self, query: EtcdRange, how: HowToRead, caller: Caller) -> tuple[Page, int]:
        """Return the first page, which has the revision, and the number of keys in the range."""
        scan = replace(_scan_of(query, 0), count_only=True, scan_max=_COUNTED_KEYS)
        first = page = (await self._service.read(scan, how, Page, caller)).found
        count = page.count
        while page.resume is not None:
            page = await self._next(scan, page, 0)
            count += page.count
        return first, count

    async def _count_remaining(self, scan: Range, page: Page) -> int:
        """Count the keys after ``page``."""
        counting = replace(scan, count_only=True, scan_max=_COUNTED_KEYS)
        count = 0
        while page.resume is not None:
            page = await self._next(counting, page, 0)
            count += page.count
        return count

    def _cache_remaining(self, revision: int, end: bytes | None, start: bytes, count: int) -> None:
        self._remaining[revision, end, start] = count
        if len(self._remaining) > _COUNTS_MAX:
            self._remaining.popitem(last=False)

    def _revision(self, page: Page, query: EtcdRange) -> int:
        """Return the header's revision: the store's current one, even for a historical read."""
        return self._service.revision if query.revision else page.revision

    # ---- writes -----------------------------------------------------------------------------

    def put(self, call: Call, caller: Caller, message: bytes) -> None:
        request = PutRequest.FromString(message)
        branch = EtcdBranch(success=(put_of(request),))
        put = _plain_put(branch)
        if put is None:
            self._start_write(
                call, caller, branch, txn_of(branch, self._result_bytes_max), _only(put_response)
            )
        else:
            self._start_write(call, caller, branch, put, _empty_put_response)

    def delete_range(self, call: Call, caller: Caller, message: bytes) -> None:
        request = DeleteRangeRequest.FromString(message)
        branch = EtcdBranch(success=(delete_of(request),))
        self._start_write(
            call, caller, branch, txn_of(branch, self._result_bytes_max), _only(delete_response)
        )

    def txn(self, call: Call, caller: Caller, message: bytes) -> None:
        request = TxnRequest.FromString(message)
        branch = branch_of(request, self._service.settings.txn_ops_max)
        put = _plain_put(branch)
        if put is not None:
            self._start_write(call, caller, branch, put, single_put_response)
            return
        command = EtcdTxn(branch, KEYS_MAX, _SCANS_MAX, self._result_bytes_max)
        if any(isinstance(op, EtcdPut | EtcdDelete) for op in _each_op(branch)):
            self._start_write(call, caller, branch, command, _encoded(txn_response))
        else:
            caller.must_be_allowed(*_accesses(branch))
            how = _LOCAL if _is_serializable(request) else _LINEARIZABLE
            call.run(self._read_only_txn(call, command, how, caller))

    def _start_write(
        self, call: Call, caller: Caller, branch: EtcdBranch, command: Command, respond: Respond
    ) -> None:
        """Authorize ``branch`` and propose ``command``, which implements it."""
        puts = [op for op in _each_op(branch) if isinstance(op, EtcdPut)]
        for op in puts:
            self._etcd.check_value(op.value)
        if caller.identify is not None:
            caller.must_be_allowed(*_accesses(branch))
            leases = {op.lease for op in puts if op.lease}
            if leases:
                call.run(self._attach(call, caller, leases, command, respond))
                return
        self._etcd.start_write(call, command, respond, caller)

    async def _read_only_txn(
        self, call: Call, txn: EtcdTxn, how: HowToRead, caller: Caller
    ) -> None:
        """Serve a read-only transaction without a log entry."""
        found = (await self._service.read(ReadTxn(txn), how, TxnFound, caller)).found
        if isinstance(found.outcome, EtcdRefused):
            call.end(*status_of_reason(found.outcome.reason))
            return
        header = self._etcd.header(found.revision)
        call.respond(txn_response(found.outcome, header).SerializeToString())

    async def _attach(
        self, call: Call, caller: Caller, leases: set[int], command: Command, respond: Respond
    ) -> None:
        """Propose ``command`` after checking that the caller may attach keys to ``leases``."""
        for lease in leases:
            await self._service.must_be_allowed_lease(caller, lease, WriteLease)
        self._etcd.start_write(call, command, respond, caller)

    async def compact(self, caller: Caller, request: CompactionRequest) -> CompactionResponse:
        caller.must_be_allowed(Admin())
        done = await self._etcd.write(EtcdCompact(request.revision), Compacted, caller)
        while request.physical and not self._is_swept(request.revision):  # noqa: ASYNC110
            await asyncio.sleep(_SWEEP_POLL_SECONDS)
        return CompactionResponse(header=self._etcd.header(done.revision))

    def _is_swept(self, revision: int) -> bool:
        driver = self._etcd.driver
        return driver.status().compacted_revision >= revision and driver.is_swept


def _simplified(query: EtcdRange) -> EtcdRange:
    """Drop options that have no effect: a negative revision, and ascending key order."""
    if query.is_descending is False and not query.sort_by:
        query = replace(query, is_descending=None)
    return replace(query, revision=max(query.revision, 0))


def _is_serializable(request: TxnRequest) -> bool:
    ops = (*request.success, *request.failure)
    return bool(ops) and all(op.request_range.serializable for op in ops)


def _scan_of(query: EtcdRange, limit: int) -> Range:
    end = query.start + b"\0" if query.end == b"" else query.end
    page_keys = min(limit, _PAGE_KEYS) if limit else _PAGE_KEYS
    return Range(query.start, end, query.revision, limit=page_keys, with_values=query.with_values)


def txn_of(branch: EtcdBranch, result_bytes_max: int = _RESULT_BYTES_MAX) -> EtcdTxn:
    """Wrap ``branch`` in a transaction that may touch as many keys as one revision can hold."""
    return EtcdTxn(branch, KEYS_MAX, KEYS_MAX, result_bytes_max)


def _plain_put(branch: EtcdBranch) -> Put | None:
    """Return the cheaper `Put` command if it is equivalent to ``branch``."""
    if branch.compares or len(branch.success) != 1:
        return None
    op = branch.success[0]
    if not isinstance(op, EtcdPut) or op.value is None or op.lease is None or op.with_previous:
        return None
    return Put(op.key, op.value, None, op.lease)


def _empty_put_response(_done: Written) -> bytes:
    """Return the body of a PutResponse without prev_kv, which is empty."""
    return b""


def _encoded(respond: Callable[[Any], Message]) -> Respond:
    return lambda done: respond(done).SerializeToString()


def _only(respond: Callable[[Any], Message]) -> Respond:
    """Adapt ``respond`` to the outcome of a transaction with a single operation."""
    return lambda done: respond(done.results[0]).SerializeToString()


def _each_op(branch: EtcdBranch) -> Iterator[EtcdOp]:
    for op in (*branch.success, *branch.failure):
        yield op
        if isinstance(op, EtcdBranch):
            yield from _each_op(op)


def _reads(start: bytes, end: bytes | None) -> Access:
    return ReadKey(start) if end == b"" else ReadRange(start, end)


def _accesses(branch: EtcdBranch) -> Iterator[Access]:
    """Yield every access to keys that either branch could make."""
    for compare in branch.compares:
        yield _reads(compare.start, compare.end)
    for op in (*branch.success, *branch.failure):
        match op:
            case EtcdBranch():
                yield from _accesses(op)
            case EtcdRange():
                yield _reads(op.start, op.end)
            case EtcdPut():
                yield WriteKey(op.key)
                if op.with_previous:
                    yield ReadKey(op.key)
            case EtcdDelete():
                yield WriteKey(op.start) if op.end == b"" else WriteRange(op.start, op.end)
                if op.with_previous:
                    yield _reads(op.start, op.end)
