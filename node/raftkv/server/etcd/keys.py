"""Keys: Range, Put, DeleteRange, Txn and Compact.

A read of one key, a put and a transaction take the short way (`callback_method`). A range is read
in pieces at one revision, as HTTP does, and encoded piece by piece.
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
    put_alone,
    put_of,
    put_response,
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

# What one command may do, as apply runs on the event loop.
KEYS_MAX: Final = 0xFFFF  # changed at one revision: as many as its format can count
_LOOKS_MAX: Final = 10_000
_RESULT_BYTES_MAX: Final = 8 << 20  # or the largest request, so that any one value fits

_PIECE_KEYS: Final = 500
_COUNTED_KEYS: Final = 2000
_ANSWER_BYTES_MAX: Final = 256 << 20
_COUNTS_MAX: Final = 1000
_SWEEP_POLL_SECONDS: Final = 0.02

# The end of an answer.
_ONE: Final = RangeResponse(count=1).SerializeToString()

_HOW: Final = HowToRead(timeout_seconds=TIMEOUT_SECONDS)
_HERE: Final = HowToRead(Consistency.LOCAL, timeout_seconds=TIMEOUT_SECONDS)


class Keys:
    """The service KV."""

    def __init__(self, etcd: EtcdService) -> None:
        self._etcd = etcd
        self._service = etcd.service
        self._result_bytes_max = max(
            _RESULT_BYTES_MAX, etcd.service.settings.etcd_request_bytes_max
        )
        # How many keys a range has at a revision from a key on. Clients read a long list page by
        # page and want to know the rest each time: it is counted once.
        self._rests: OrderedDict[tuple[int, bytes | None, bytes], int] = OrderedDict()
        # An item and its part of an answer: a key that many read is encoded once.
        self._last_found: tuple[Item | None, bytes] = None, b""

    # ---- reads ------------------------------------------------------------------------------

    def range(self, call: Call, caller: Caller, message: bytes) -> None:
        wanted, is_serializable = parse_range(message)
        if wanted.revision < 0 or wanted.is_descending is False:
            wanted = _simplified(wanted)
        if caller.identify is not None:
            caller.must_be_allowed(_reads(wanted.start, wanted.end))
        how = _HERE if is_serializable else _HOW
        if wanted.end != b"" or needs_full_scan(wanted):
            call.run(self._answer_range(call, wanted, how, caller))
            return
        read = self._service.read_request(Get(wanted.start, wanted.revision), how, caller)
        call.on_cancel = partial(self._etcd.driver.forget, read.id)
        self._etcd.driver.begin(read, partial(self._found, call, wanted))

    def _found(self, call: Call, wanted: EtcdRange, answer: Result) -> None:
        """For the driver, which is in the middle of a turn: raises nothing."""
        try:
            if not isinstance(answer, ReadResult):
                assert isinstance(answer, Stale | Failure), "the answer to a read"
                answer = reading(answer, Consistency.LINEARIZABLE, ReadResult).found
            header, item = self._etcd.header_field(answer.revision), answer.item
            if item is None:
                call.respond(header)
            elif wanted.count_only:
                call.respond(header + _ONE)
            else:
                item = item if wanted.with_values else replace(item, value=b"")
                if item != self._last_found[0]:
                    self._last_found = item, field(2, key_value(item).SerializeToString()) + _ONE
                call.respond(header + self._last_found[1])
        except Exception as error:  # noqa: BLE001 - told to the client
            call.failed(error)

    async def _answer_range(
        self, call: Call, wanted: EtcdRange, how: HowToRead, caller: Caller
    ) -> None:
        call.respond(await self.read(wanted, how, caller))

    async def read(self, wanted: EtcdRange, how: HowToRead, caller: Caller) -> bytes:
        """An encoded RangeResponse."""
        if wanted.count_only:
            page, count = await self._count(wanted, how, caller)
            revision = self._revision(page, wanted)
            return RangeResponse(
                header=self._etcd.header(revision), count=count
            ).SerializeToString()
        if needs_full_scan(wanted) or wanted.sort_by:
            return await self._read_sorted(wanted, how, caller)
        # Concatenated protobuf messages parse as one, with their repeated fields merged.
        chunks: list[bytes] = []
        size = 0
        async for chunk in self._chunks(wanted, how, caller):
            chunks.append(chunk)
            size += len(chunk)
            if size > _ANSWER_BYTES_MAX:
                raise EtcdError(errors.ANSWER_TOO_LARGE)
        return b"".join(chunks)

    def range_stream(self, call: Call, message: bytes) -> None:
        """Send a range page by page, as fast as the client reads it."""
        wanted, is_serializable = parse_range(message)
        wanted = _simplified(wanted)
        if wanted.is_descending is not None:
            raise EtcdError(errors.STREAM_SORT)
        if needs_full_scan(wanted):
            raise EtcdError(errors.STREAM_FILTER)
        send = partial(self._send_chunks, call, wanted, _HERE if is_serializable else _HOW)
        call.run(self._service.retry_if_outdated(send))

    async def _send_chunks(self, call: Call, wanted: EtcdRange, how: HowToRead) -> None:
        caller = await self._etcd.admit(call, is_gated=True)
        caller.must_be_allowed(_reads(wanted.start, wanted.end))
        if wanted.count_only or wanted.sort_by:
            call.respond(field(1, await self.read(wanted, how, caller)))
            return
        async for chunk in self._chunks(wanted, how, caller):
            try:
                caller.recheck()
            except Refused as refused:  # must not reach the retry, which would start over
                call.failed(refused)
                return
            call.send(field(1, chunk))
            await call.drain()
        call.end()

    async def _chunks(
        self, wanted: EtcdRange, how: HowToRead, caller: Caller
    ) -> AsyncIterator[bytes]:
        """Yield a RangeResponse per page, in key order. The last has the header and the count."""
        limit = wanted.limit
        query = _query(wanted, limit)
        page = (await self._service.read(query, how, Page, caller)).found
        revision = self._revision(page, wanted)
        total: int | None = None
        if page.items:
            total = self._rests.get((page.revision, wanted.end, page.items[0].key))
        count = len(page.items)
        while page.resume is not None and not 0 < limit <= count:
            if page.items:
                yield RangeResponse(kvs=map(key_value, page.items)).SerializeToString()
            page = await self._next(query, page, limit - count if limit else 0)
            count += len(page.items)
        rest = 0
        if page.resume is not None:
            rest = total - count if total is not None else await self._count_rest(query, page)
            self._remember(page.revision, wanted.end, page.resume, rest)
        yield RangeResponse(
            header=self._etcd.header(revision),
            kvs=map(key_value, page.items),
            more=rest > 0,
            count=count + rest,
        ).SerializeToString()

    async def _read_sorted(self, wanted: EtcdRange, how: HowToRead, caller: Caller) -> bytes:
        """All items must be there before the first is known."""
        items: list[Item] = []
        size = 0
        limit = items_needed(wanted) or 0
        query = _query(replace(wanted, with_values=True), limit)
        page = (await self._service.read(query, how, Page, caller)).found
        revision = self._revision(page, wanted)
        while True:
            items += page.items
            size += sum(len(item.value) for item in page.items)
            if size > _ANSWER_BYTES_MAX:
                raise EtcdError(errors.ANSWER_TOO_LARGE)
            if page.resume is None or (limit and len(items) >= limit):
                break
            page = await self._next(query, page, limit - len(items) if limit else 0)
        rest = 0 if page.resume is None else await self._count_rest(query, page)
        chosen, is_cut = select(items, wanted)
        return RangeResponse(
            header=self._etcd.header(revision),
            kvs=map(key_value, chosen),
            more=is_cut,
            count=len(items) + rest,
        ).SerializeToString()

    async def _next(self, query: Range, page: Page, limit: int) -> Page:
        most = min(limit, _PIECE_KEYS) if limit else _PIECE_KEYS
        return await self._service.next_page(query, page, most, TIMEOUT_SECONDS)

    async def _count(self, wanted: EtcdRange, how: HowToRead, caller: Caller) -> tuple[Page, int]:
        """How many keys a range has; and the first piece, for its revision."""
        query = replace(_query(wanted, 0), count_only=True, scan_max=_COUNTED_KEYS)
        first = page = (await self._service.read(query, how, Page, caller)).found
        count = page.count
        while page.resume is not None:
            page = await self._next(query, page, 0)
            count += page.count
        return first, count

    async def _count_rest(self, query: Range, page: Page) -> int:
        """How many keys follow ``page``."""
        counting = replace(query, count_only=True, scan_max=_COUNTED_KEYS)
        count = 0
        while page.resume is not None:
            page = await self._next(counting, page, 0)
            count += page.count
        return count

    def _remember(self, revision: int, end: bytes | None, start: bytes, count: int) -> None:
        self._rests[revision, end, start] = count
        if len(self._rests) > _COUNTS_MAX:
            self._rests.popitem(last=False)

    def _revision(self, page: Page, wanted: EtcdRange) -> int:
        """The store's revision, which an answer names also when it is about an earlier one."""
        return self._service.revision if wanted.revision else page.revision

    # ---- writes -----------------------------------------------------------------------------

    def put(self, call: Call, caller: Caller, message: bytes) -> None:
        request = PutRequest.FromString(message)
        branch = EtcdBranch(success=(put_of(request),))
        put = _plain_put(branch)
        if put is None:
            self._begin(
                call, caller, branch, txn_of(branch, self._result_bytes_max), _only(put_response)
            )
        else:
            self._begin(call, caller, branch, put, _plainly_put)

    def delete_range(self, call: Call, caller: Caller, message: bytes) -> None:
        request = DeleteRangeRequest.FromString(message)
        branch = EtcdBranch(success=(delete_of(request),))
        self._begin(
            call, caller, branch, txn_of(branch, self._result_bytes_max), _only(delete_response)
        )

    def txn(self, call: Call, caller: Caller, message: bytes) -> None:
        request = TxnRequest.FromString(message)
        branch = branch_of(request, self._service.settings.txn_ops_max)
        put = _plain_put(branch)
        if put is not None:
            self._begin(call, caller, branch, put, put_alone)
            return
        command = EtcdTxn(branch, KEYS_MAX, _LOOKS_MAX, self._result_bytes_max)
        if any(isinstance(op, EtcdPut | EtcdDelete) for op in _each_op(branch)):
            self._begin(call, caller, branch, command, _encoded(txn_response))
        else:
            caller.must_be_allowed(*_accesses(branch))
            how = _HERE if _is_serializable(request) else _HOW
            call.run(self._look(call, command, how, caller))

    def _begin(
        self, call: Call, caller: Caller, branch: EtcdBranch, command: Command, respond: Respond
    ) -> None:
        """Apply ``command``, which does ``branch``, if the caller may."""
        puts = [op for op in _each_op(branch) if isinstance(op, EtcdPut)]
        for op in puts:
            self._etcd.check_value(op.value)
        if caller.identify is not None:
            caller.must_be_allowed(*_accesses(branch))
            leases = {op.lease for op in puts if op.lease}
            if leases:
                call.run(self._attach(call, caller, leases, command, respond))
                return
        self._etcd.begin_write(call, command, respond, caller)

    async def _look(self, call: Call, txn: EtcdTxn, how: HowToRead, caller: Caller) -> None:
        """What changes nothing needs no entry in the log."""
        found = (await self._service.read(ReadTxn(txn), how, TxnFound, caller)).found
        if isinstance(found.outcome, EtcdRefused):
            call.end(*status_of_reason(found.outcome.reason))
            return
        header = self._etcd.header(found.revision)
        call.respond(txn_response(found.outcome, header).SerializeToString())

    async def _attach(
        self, call: Call, caller: Caller, leases: set[int], command: Command, respond: Respond
    ) -> None:
        """A token that is limited to prefixes may not attach keys to every lease."""
        for lease in leases:
            await self._service.must_be_allowed_lease(caller, lease, WriteLease)
        self._etcd.begin_write(call, command, respond, caller)

    async def compact(self, caller: Caller, request: CompactionRequest) -> CompactionResponse:
        caller.must_be_allowed(Admin())
        done = await self._etcd.write(EtcdCompact(request.revision), Compacted, caller)
        while request.physical and not self._is_swept(request.revision):  # noqa: ASYNC110
            await asyncio.sleep(_SWEEP_POLL_SECONDS)
        return CompactionResponse(header=self._etcd.header(done.revision))

    def _is_swept(self, revision: int) -> bool:
        driver = self._etcd.driver
        return driver.status().compacted_revision >= revision and driver.is_swept


def _simplified(wanted: EtcdRange) -> EtcdRange:
    """Drop options that have no effect: a negative revision, and ascending key order."""
    if wanted.is_descending is False and not wanted.sort_by:
        wanted = replace(wanted, is_descending=None)
    return replace(wanted, revision=max(wanted.revision, 0))


def _is_serializable(request: TxnRequest) -> bool:
    ops = (*request.success, *request.failure)
    return bool(ops) and all(op.request_range.serializable for op in ops)


def _query(wanted: EtcdRange, limit: int) -> Range:
    end = wanted.start + b"\0" if wanted.end == b"" else wanted.end
    most = min(limit, _PIECE_KEYS) if limit else _PIECE_KEYS
    return Range(wanted.start, end, wanted.revision, limit=most, with_values=wanted.with_values)


def txn_of(branch: EtcdBranch, result_bytes_max: int = _RESULT_BYTES_MAX) -> EtcdTxn:
    """One that may touch as many keys as can be changed at once."""
    return EtcdTxn(branch, KEYS_MAX, KEYS_MAX, result_bytes_max)


def _plain_put(branch: EtcdBranch) -> Put | None:
    """The cheapest command there is, if it does the same as ``branch``."""
    if branch.compares or len(branch.success) != 1:
        return None
    op = branch.success[0]
    if not isinstance(op, EtcdPut) or op.value is None or op.lease is None or op.with_previous:
        return None
    return Put(op.key, op.value, None, op.lease)


def _plainly_put(_done: Written) -> bytes:
    """An answer to a put says no more than its header, unless the previous item was asked for."""
    return b""


def _encoded(respond: Callable[[Any], Message]) -> Respond:
    return lambda done: respond(done).SerializeToString()


def _only(respond: Callable[[Any], Message]) -> Respond:
    """From the outcome of a transaction to the answer for its only operation."""
    return lambda done: respond(done.results[0]).SerializeToString()


def _each_op(branch: EtcdBranch) -> Iterator[EtcdOp]:
    for op in (*branch.success, *branch.failure):
        yield op
        if isinstance(op, EtcdBranch):
            yield from _each_op(op)


def _reads(start: bytes, end: bytes | None) -> Access:
    return ReadKey(start) if end == b"" else ReadRange(start, end)


def _accesses(branch: EtcdBranch) -> Iterator[Access]:
    """Everything that a transaction may look at or change, but for leases."""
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
