"""The KV service: Range, RangeStream, Put, DeleteRange, Txn and Compact.

Single-key reads and all writes take a fast path without a task (`callback_method`). Ranges, and
the results that a transaction has deferred, are read by `raftkv.server.etcd.ranges`.
"""

from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, Final

from google.protobuf.message import Message
from msgspec.structs import replace

from raftkv.kv.commands import (
    KEYS_MAX,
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
from raftkv.kv.etcd import needs_full_scan
from raftkv.kv.outcomes import (
    Branched,
    Compacted,
    Deferred,
    EtcdOutcome,
    EtcdReason,
    EtcdRefused,
    Item,
    Removed,
    Selected,
    Written,
)
from raftkv.kv.ranges import Page
from raftkv.node.events import Consistency, Get, ReadResult, ReadTxn, Result, Stale, TxnFound
from raftkv.node.messages import Failure
from raftkv.node.waits import HandlerWait
from raftkv.server.admission.rules import SMALL_BYTES
from raftkv.server.admission.shares import ResultTooLargeError, Share
from raftkv.server.api.replies import reading
from raftkv.server.auth.access import (
    NODE,
    Access,
    Admin,
    Caller,
    ReadKey,
    ReadRange,
    WriteKey,
    WriteLease,
    WriteRange,
)
from raftkv.server.driver.driver import HowToRead
from raftkv.server.etcd import errors
from raftkv.server.etcd.errors import EtcdError, RpcStatus, status_of, status_of_reason
from raftkv.server.etcd.messages import (
    RESPONSE_FIELDS,
    RESPONSES,
    branch_of,
    delete_of,
    delete_response,
    encode_result,
    parse_range,
    put_of,
    put_response,
    single_put_response,
    txn_response,
)
from raftkv.server.etcd.ranges import (
    KVS,
    Parts,
    Ranges,
    nested,
    scan_of,
    send_parts,
    simplified,
    size_of,
)
from raftkv.server.etcd.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    RangeResponse,
    ResponseHeader,
    TxnRequest,
    TxnResponse,
)
from raftkv.server.etcd.service import TIMEOUT_SECONDS, EtcdService, Respond
from raftkv.server.etcd.wire import encode_items, encode_packed, field
from raftkv.server.grpc.call import Call, Code
from raftkv.server.problems import COMPACTED, Refused

# A transaction gathers this much while it runs. Larger results are read afterward, on this node
# only. A read is repeated if there is no memory for what it has gathered. A write cannot be, so it
# gathers only `SMALL_BYTES`.
_GATHERED_KEYS_MAX: Final = 1000
_GATHERED_READ_BYTES_MAX: Final = 2 << 20

_LAST_SWEEP_SECONDS: Final = 3.0
_CATCH_UP_SECONDS: Final = 30.0

_PREVIOUS_ITEMS: Final = 3  # the field number in a DeleteRangeResponse

_WRITES: Final = frozenset({EtcdPut, EtcdDelete})
_COUNT_ONE: Final = RangeResponse(count=1).SerializeToString()


class Keys:
    def __init__(self, etcd: EtcdService) -> None:
        self._etcd = etcd
        self._service = etcd.service
        self._ranges = Ranges(etcd.service)
        self._compacted_again = 0  # the last revision that the leader had compacted before a client
        # The last item read and its encoding, so that a hot key is encoded only once.
        self._last_read: tuple[Item | None, bytes] = None, b""

    # ---- reads ------------------------------------------------------------------------------

    def _how(self, call: Call, is_serializable: bool) -> HowToRead:
        seconds = self._etcd.timeout_of(call)
        if is_serializable:
            return self._service.how_to_read_acknowledged(seconds)
        return HowToRead(Consistency.LINEARIZABLE, 0, seconds)

    def range(self, call: Call, caller: Caller, message: bytes) -> None:
        query, is_serializable = parse_range(message)
        if query.revision < 0 or query.is_descending is False:
            query = simplified(query)
        if caller.identify is not None:
            caller.must_be_allowed(_reads(query.start, query.end))
        how = self._how(call, is_serializable)
        if query.end != b"" or needs_full_scan(query):
            call.run(self._respond_with_range(call, query, how, caller), starts_now=True)
            return
        read = self._etcd.driver.read_request(
            Get(query.start, query.revision), how, caller.authorize
        )
        call.on_cancel = partial(self._etcd.driver.cancel, read.id)
        self._etcd.driver.submit(read, partial(self._on_read, call, query, caller))

    def _on_read(self, call: Call, query: EtcdRange, caller: Caller, result: Result) -> None:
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
                    self._last_read = item, encode_items(KVS, (item,)) + _COUNT_ONE
                if len(item.value) <= SMALL_BYTES:
                    call.respond(header + self._last_read[1])
                else:
                    parts: Parts = [header, self._last_read[1]]
                    call.run(self._respond_with_value(call, query, caller, parts))
        except Exception as error:  # noqa: BLE001 - reported to the client
            call.failed(error)

    def _share_of(self, call: Call) -> Share:
        return self._service.shares.for_read(call.client, call.timeout_seconds)

    async def _respond_with_value(
        self, call: Call, query: EtcdRange, caller: Caller, parts: Parts
    ) -> None:
        """Send a large value, or read it again later if there is no memory for it now."""
        with self._share_of(call) as share:
            if not share.try_reserve_result(size_of(parts)):
                parts.clear()
                await share.wait()
                how = HowToRead(Consistency.LOCAL, 0, self._etcd.timeout_of(call))
                parts = await self._read(query, how, caller, share)
            await send_parts(call, parts, share)

    async def _respond_with_range(
        self, call: Call, query: EtcdRange, how: HowToRead, caller: Caller
    ) -> None:
        with self._share_of(call) as share:
            await send_parts(call, await self._read(query, how, caller, share), share)

    async def _read(self, query: EtcdRange, how: HowToRead, caller: Caller, share: Share) -> Parts:
        """Return a RangeResponse."""
        try:
            found = await self._ranges.select(query, how, caller, share)
        except Refused as refused:
            if query.revision or refused.problem.kind is not COMPACTED:
                raise
            # More changed during the read than its pin could save, or a snapshot was installed.
            share.drop_result()
            found = await self._ranges.select(query, how, caller, share)
        return [*found.items, self._range_end(query, found.revision, found.total, found.has_more)]

    def _range_end(self, query: EtcdRange, revision: int, total: int, has_more: bool) -> bytes:
        # The header has the store's current revision, even for a historical read.
        revision = self._service.acknowledged_revision if query.revision else revision
        totals = RangeResponse(more=has_more, count=total).SerializeToString()
        return self._etcd.header_field(revision) + totals

    def range_stream(self, call: Call, message: bytes) -> None:
        """Send a range page by page, as fast as the client reads it."""
        query, is_serializable = parse_range(message)
        query = simplified(query)
        if query.is_descending is not None:
            raise EtcdError(errors.STREAM_SORT)
        if needs_full_scan(query):
            raise EtcdError(errors.STREAM_FILTER)
        send = partial(self._send_chunks, call, query, self._how(call, is_serializable))
        call.run(self._service.authorizer.retry_if_outdated(send))

    async def _send_chunks(self, call: Call, query: EtcdRange, how: HowToRead) -> None:
        caller = await self._etcd.admit(call, is_gated=True)
        caller.must_be_allowed(_reads(query.start, query.end))
        with self._share_of(call) as share:
            if query.count_only or query.sort_by:
                await send_parts(
                    call, nested(1, await self._read(query, how, caller, share)), share
                )
            else:
                await self._send_pages(call, query, how, caller, share)

    async def _send_pages(
        self, call: Call, query: EtcdRange, how: HowToRead, caller: Caller, share: Share
    ) -> None:
        service, scan, limit = self._service, scan_of(query), query.limit
        share.mark_stream()
        while True:
            page = (await service.pager.first_page(scan, limit, how, caller, share)).found
            if share.has_permit or share.try_reserve_result(page.size_bytes):
                break
            page = Page(0)  # it must hold nothing while it waits
            await share.wait()
        count, is_last = 0, False
        while not is_last:
            chunk, count = encode_packed(KVS, page.packed), count + page.count
            if is_last := page.resume is None or 0 < limit <= count:
                total = await service.pager.counts.total(scan, page, count, share=share)
                chunk += self._range_end(query, page.revision, total, total > count)
            try:
                caller.recheck()
            except Refused as refused:  # handled here, because a retry would restart the stream
                call.failed(refused)
                return
            if chunk:
                call.send(field(1, chunk))
            # The client may take long, so only the call's own copy of the page stays in memory.
            chunk, page = b"", Page(page.revision, count=page.count, resume=page.resume)
            await call.drain_without_permit(share)
            if not is_last:
                page = await service.pager.page_after(scan, page, limit and limit - count, share)
        call.end()

    # ---- writes -----------------------------------------------------------------------------

    def put(self, call: Call, caller: Caller, message: bytes) -> None:
        request = PutRequest.FromString(message)
        branch = EtcdBranch(success=(put_of(request),))
        put = _plain_put(branch)
        if put is None:
            self._start_operation(call, caller, branch, put_response)
        else:
            self._start_write(call, caller, branch, put, _empty_put_response)

    def delete_range(self, call: Call, caller: Caller, message: bytes) -> None:
        request = DeleteRangeRequest.FromString(message)
        branch = EtcdBranch(success=(delete_of(request),))
        self._start_operation(call, caller, branch, delete_response)

    def txn(self, call: Call, caller: Caller, message: bytes) -> None:
        request = TxnRequest.FromString(message)
        branch = branch_of(request, self._service.settings.flags.max_txn_ops)
        put = _plain_put(branch)
        if put is not None:
            self._start_write(call, caller, branch, put, single_put_response)
        elif not _WRITES.isdisjoint(map(type, _each_op(branch))):
            respond = partial(self._txn_response, call, branch)
            self._start_write(call, caller, branch, _txn_of(branch), respond)
        else:
            caller.must_be_allowed(*_accesses(branch))
            how = self._how(call, _is_serializable(request))
            call.run(self._read_only_txn(call, branch, how, caller))

    def _start_operation(
        self, call: Call, caller: Caller, branch: EtcdBranch, encode: Callable[[Any], Message]
    ) -> None:
        """Start a transaction of one operation, and respond with the result of that alone."""

        def respond(done: Branched) -> bytes | None:
            (result,) = done.results
            if not isinstance(result, Deferred):
                return encode(result).SerializeToString()
            read = partial(self._read_deferred, branch.success[0], result)
            call.run(self._respond_after_write(call, done.revision, read))
            return None

        self._start_write(call, caller, branch, _txn_of(branch), respond)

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
        self, call: Call, branch: EtcdBranch, how: HowToRead, caller: Caller
    ) -> None:
        with self._share_of(call) as share:
            done = await self._evaluate(branch, how, caller)
            while not share.try_reserve_result(_gathered_bytes(done)):
                del done  # it must hold nothing while it waits
                await share.wait()
                done = await self._evaluate(branch, how, caller)
            parts: Parts = [self._etcd.header_field(done.revision)]
            parts += await self._read_branch(branch, done, share)
            del done  # the client may take long, and the parts have a copy of its items
            await send_parts(call, parts, share)

    async def _evaluate(self, branch: EtcdBranch, how: HowToRead, caller: Caller) -> Branched:
        """Run a read-only transaction, without a log entry unless it compares many keys."""
        query = ReadTxn(_txn_of(branch, _GATHERED_READ_BYTES_MAX))
        done = (await self._service.read(query, how, TxnFound, caller)).found.outcome
        if isinstance(done, EtcdRefused):
            if done.reason is not EtcdReason.TOO_MANY_KEYS:
                raise EtcdError(status_of_reason(done.reason))
            done = await self._etcd.write(_txn_of(branch), Branched, caller)
        return done

    async def _attach(
        self, call: Call, caller: Caller, leases: set[int], command: Command, respond: Respond
    ) -> None:
        """Propose ``command`` after checking that the caller may attach keys to ``leases``."""
        for lease in leases:
            await self._service.authorizer.must_be_allowed_lease(caller, lease, WriteLease)
        self._etcd.start_write(call, command, respond, caller)

    async def compact(self, caller: Caller, request: CompactionRequest) -> CompactionResponse:
        caller.must_be_allowed(Admin())
        driver, revision = self._etcd.driver, request.revision
        try:
            done = await self._etcd.write(EtcdCompact(revision), Compacted, caller)
            current = done.revision
        except EtcdError as error:
            if status_of(error) is not errors.COMPACTED:
                raise
            # etcd does not compact by default, so its clients expect this error only if another
            # client was faster. The procedure for a full store would otherwise fail at this step.
            current = await self._service.barrier(TIMEOUT_SECONDS)
            if revision <= max(driver.view.client_compaction, self._compacted_again):
                raise
            self._compacted_again = revision
        if request.physical:
            await self._wait_until_swept(revision)
        return CompactionResponse(header=self._etcd.header(current))

    async def _wait_until_swept(self, revision: int) -> None:
        view, until = self._etcd.driver.view, self._service.until

        def is_swept() -> bool:
            return view.compacted_revision >= revision and view.is_swept

        await until(is_swept, HandlerWait.SWEEP)
        # A nearly full store also sweeps the compacted revision itself, but a little later. The
        # leader decides that, so it may not happen.
        await until(lambda: not view.is_last_sweep_due, HandlerWait.SWEEP, _LAST_SWEEP_SECONDS)
        await until(is_swept, HandlerWait.SWEEP)

    # ---- deferred results -------------------------------------------------------------------

    def _txn_response(self, call: Call, branch: EtcdBranch, done: Branched) -> bytes | None:
        if not _is_deferred(done):
            return txn_response(done)
        read = partial(self._read_branch, branch, done)
        call.run(self._respond_after_write(call, done.revision, read))
        return None

    async def _respond_after_write(
        self, call: Call, revision: int, read: Callable[[Share], Awaitable[Parts]]
    ) -> None:
        """Respond with what ``read`` returns. A failure must not suggest that the write failed."""
        # The write has been applied, so its results wait for as long as the client does.
        share = self._service.shares.for_read(call.client, None)
        share.follows_write = True
        try:
            with share:
                header = self._etcd.header_field(revision)
                await send_parts(call, [header, *await read(share)], share)
        except (EtcdError, Refused, ResultTooLargeError) as error:
            status = status_of(error)
            assert status is not None
            cause = status.text.removeprefix("etcdserver: ")
            text = f"etcdserver: applied at revision {revision}, but the results are lost: {cause}"
            raise EtcdError(RpcStatus(Code.UNKNOWN, text)) from error

    async def _read_branch(self, branch: EtcdBranch, done: Branched, share: Share) -> Parts:
        """Return a TxnResponse without its header."""
        if not _is_deferred(done):
            return [txn_response(done)]
        parts: Parts = [TxnResponse(succeeded=done.succeeded).SerializeToString()]
        ops = branch.success if done.succeeded else branch.failure
        for op, result in zip(ops, done.results, strict=True):
            response: Parts
            if isinstance(result, Deferred):
                header = ResponseHeader(revision=result.outcome.revision).SerializeToString()
                response = await self._read_deferred(op, result, share)
                response = nested(RESPONSE_FIELDS[type(op)], [field(1, header), *response])
            elif isinstance(op, EtcdBranch) and isinstance(result, Branched):
                response = await self._read_branch(op, result, share)
                response = nested(RESPONSE_FIELDS[EtcdBranch], [field(1, b""), *response])
            else:
                parts.append(encode_result(result))
                continue
            parts += nested(RESPONSES, response)
        return parts

    async def _read_deferred(self, op: EtcdOp, result: Deferred, share: Share) -> Parts:
        """Return the response to one operation without its header, reading its items."""
        assert not isinstance(op, EtcdBranch), "only its operations are deferred"
        number = _PREVIOUS_ITEMS if isinstance(op, EtcdDelete) else KVS
        if isinstance(op, EtcdRange):
            query = simplified(op)
        else:
            query = EtcdRange(op.key) if isinstance(op, EtcdPut) else EtcdRange(op.start, op.end)
        # A follower may still be applying the transaction.
        revision = result.revision + bool(result.sub_revision)
        found = await self._ranges.select(
            query,
            HowToRead(Consistency.LOCAL, revision, _CATCH_UP_SECONDS),
            NODE,
            share,
            deferred=result,
            number=number,
        )
        totals: Message = RangeResponse()
        if isinstance(result.outcome, Removed):
            totals = DeleteRangeResponse(deleted=result.outcome.count)
        elif isinstance(op, EtcdRange):
            totals = RangeResponse(more=found.has_more, count=found.total)
        return [*found.items, totals.SerializeToString()]


def _txn_of(branch: EtcdBranch, gathered_bytes_max: int = SMALL_BYTES) -> EtcdTxn:
    return EtcdTxn(branch, KEYS_MAX, _GATHERED_KEYS_MAX, gathered_bytes_max)


def _gathered_bytes(done: Branched) -> int:
    """Return the size of the items in the outcome of a read-only transaction."""
    size_bytes = 0
    for result in done.results:
        if type(result) is Selected:
            for item in result.items:
                size_bytes += len(item.key) + len(item.value)
        elif type(result) is Branched:
            size_bytes += _gathered_bytes(result)
    return size_bytes


def _is_deferred(result: EtcdOutcome) -> bool:
    if type(result) is Branched:
        return any(map(_is_deferred, result.results))
    return type(result) is Deferred


def _is_serializable(request: TxnRequest) -> bool:
    ops = (*request.success, *request.failure)
    return bool(ops) and all(op.request_range.serializable for op in ops)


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


def _each_op(branch: EtcdBranch) -> tuple[EtcdOp, ...]:
    ops = own = branch.success + branch.failure
    for op in own:
        if type(op) is EtcdBranch:
            ops += _each_op(op)
    return ops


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
