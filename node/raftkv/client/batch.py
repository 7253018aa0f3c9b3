"""Grouping of many writes into few transactions.

`Batch` serves one task that writes in bulk. `Writer` serves many tasks that each await one write.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from types import TracebackType
from typing import Final, Self

from raftkv.client.arguments import checked_bytes, checked_fence, checked_number
from raftkv.client.errors import ClientError, RequestFailedError
from raftkv.client.model import Data, Deleted, Fence, Written
from raftkv.client.runtime.home import Home, LoopBound
from raftkv.client.txn import (
    OPS_MAX,
    CounterResult,
    DeleteResult,
    Op,
    OpResult,
    PutResult,
    TxnCalls,
    op,
)

# Total size of keys and values per transaction, well below a node's request limit.
_BYTES_MAX: Final = 1 << 20
PENDING_MAX: Final = 4096
# Statuses that a single operation can cause: an invalid or forbidden key, a missing lease, a value
# that is not a counter or is too large.
_PER_OPERATION_STATUSES: Final = frozenset({400, 403, 404, 409, 413})


class Batch(LoopBound):
    """A bulk writer: ``async with client.batch() as batch: await batch.put(key, value)``.

    Writes are sent in order, in transactions of up to 128, and flushed when the block exits. The
    batch as a whole is not atomic: after an error, earlier transactions stay committed and buffered
    writes are dropped. ``revision`` is the revision of the last committed transaction.
    """

    def __init__(
        self, calls: TxnCalls, find_home: Callable[[], Home] = Home, *, fence: Fence | None = None
    ) -> None:
        super().__init__(find_home)
        self._calls = calls
        self._fence = fence
        self._ops: list[Op] = []
        self._bytes = 0
        self.revision = 0

    async def put(self, key: Data, value: Data, *, lease: str | None = None) -> None:
        """Add a put to the batch."""
        key, value = checked_bytes("key", key), checked_bytes("value", value)
        await self._add(op.put(key, value, lease=lease), len(key) + len(value))

    async def delete(self, key: Data) -> None:
        """Add a delete to the batch."""
        key = checked_bytes("key", key)
        await self._add(op.delete(key), len(key))

    async def flush(self) -> None:
        """Send the buffered writes and wait until they are committed."""
        self._check_loop()
        if self._ops:
            ops, self._ops, self._bytes = self._ops, [], 0
            done = await self._calls.txn().then(*ops).commit(fence=self._fence)
            self.revision = done.revision

    async def _add(self, operation: Op, size: int) -> None:
        self._check_loop()
        if self._ops and self._bytes + size > _BYTES_MAX:
            await self.flush()
        self._ops.append(operation)
        self._bytes += size
        if len(self._ops) == OPS_MAX:
            await self.flush()

    async def __aenter__(self) -> Self:
        self._check_loop()
        return self

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if error_type is None and self._should_close():
            await self.flush()


@dataclass
class _PendingWrite:
    operation: Op
    size: int
    done: asyncio.Future[tuple[OpResult, int]]  # the result and its revision


class Writer(LoopBound):
    """Combines the writes of concurrent tasks: ``async with client.writer() as writer``.

    While one transaction is in flight, up to 128 writes and 1 MiB accumulate for the next; no delay
    is added. Writes are applied in call order, and each call gets its own result. If a transaction
    is rejected for a reason that a single write could cause, its writes are retried individually.
    An unknown outcome applies to every write in the transaction.

    Conditions are not supported, because one failure would abort the other writes. Use `Client.put`
    with ``if_match``, or a transaction.

    Calls block once ``pending_max`` writes are pending. Exiting the block waits for all of them;
    exiting with an exception cancels those that have not been sent.
    """

    def __init__(
        self,
        calls: TxnCalls,
        find_home: Callable[[], Home] = Home,
        *,
        fence: Fence | None = None,
        pending_max: int = PENDING_MAX,
    ) -> None:
        super().__init__(find_home)
        self._calls = calls
        self._fence = fence
        self._slots = asyncio.Semaphore(pending_max)
        self._pending_max = pending_max
        self._pending: deque[_PendingWrite] = deque()
        self._sender: asyncio.Task[None] | None = None
        self._is_closed = False
        self._is_aborted = False

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        lease: str | None = None,
        ttl_seconds: float | None = None,
    ) -> Written:
        """Store ``value`` under ``key``."""
        key, value = checked_bytes("key", key), checked_bytes("value", value)
        operation = op.put(key, value, lease=lease, ttl_seconds=ttl_seconds)
        return _written(await self._write(operation, len(key) + len(value)))

    async def append(self, key: Data, suffix: Data) -> Written:
        """Append to the value, creating the key if it is absent."""
        key, suffix = checked_bytes("key", key), checked_bytes("suffix", suffix)
        return _written(await self._write(op.append(key, suffix), len(key) + len(suffix)))

    async def increment(self, key: Data, by: int = 1) -> int:
        """Add ``by`` to the decimal number stored under ``key`` and return the sum."""
        key = checked_bytes("key", key)
        result, _ = await self._write(op.increment(key, by), len(key))
        assert isinstance(result, CounterResult)
        return result.value

    async def delete(self, key: Data) -> Deleted:
        """Delete ``key`` if it exists."""
        key = checked_bytes("key", key)
        result, revision = await self._write(op.delete(key), len(key))
        assert isinstance(result, DeleteResult)
        return Deleted(result.deleted, revision)

    async def _write(self, operation: Op, size: int) -> tuple[OpResult, int]:
        self._check_loop()
        if self._is_closed:
            raise RuntimeError("the writer is closed")
        async with self._slots:
            if self._is_aborted:
                raise asyncio.CancelledError
            write = _PendingWrite(operation, size, asyncio.get_running_loop().create_future())
            self._pending.append(write)
            if self._sender is None:
                # The task starts in the next loop iteration, so this iteration's writes are
                # grouped.
                self._sender = asyncio.create_task(self._send_all())
            return await write.done

    async def _send_all(self) -> None:
        group: list[_PendingWrite] = []
        try:
            while group := self._next_group():
                await self._send(group)
        except BaseException as error:  # loop shutdown or a bug: wake every waiter
            for each in (*group, *self._pending):
                if isinstance(error, Exception) and not each.done.done():
                    each.done.set_exception(error)
                each.done.cancel()
            self._pending.clear()
            raise
        finally:
            self._sender = None

    def _next_group(self) -> list[_PendingWrite]:
        """Take the writes for the next transaction, skipping canceled ones."""
        group: list[_PendingWrite] = []
        size = 0
        while self._pending and len(group) < OPS_MAX:
            first = self._pending[0]
            if first.done.done():
                self._pending.popleft()
                continue
            size += first.size
            if group and size > _BYTES_MAX:
                break
            group.append(self._pending.popleft())
        return group

    async def _send(self, group: list[_PendingWrite]) -> None:
        try:
            done = (
                await self._calls.txn()
                .then(*(each.operation for each in group))
                .commit(fence=self._fence)
            )
        except RequestFailedError as error:
            if len(group) > 1 and error.status in _PER_OPERATION_STATUSES:
                for each in group:
                    if not each.done.done():
                        await self._send([each])
            else:
                _fail(group, error)
        except ClientError as error:
            _fail(group, error)
        else:
            for each, result in zip(group, done.results, strict=True):
                if not each.done.done():
                    each.done.set_result((result, done.revision))

    async def __aenter__(self) -> Self:
        self._check_loop()
        return self

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if not self._should_close():
            return
        self._is_closed = True
        if error_type is not None:
            self._is_aborted = True
            for each in self._pending:
                each.done.cancel()
        # The semaphore is fair, so holding every slot means that all earlier calls have finished.
        for _ in range(self._pending_max):
            await self._slots.acquire()


def _fail(group: list[_PendingWrite], error: ClientError) -> None:
    for each in group:
        if not each.done.done():
            each.done.set_exception(error)


def _written(done: tuple[OpResult, int]) -> Written:
    result, revision = done
    assert isinstance(result, PutResult)
    return Written(revision, result.version)


class BatchCalls(TxnCalls):
    """Batched writes."""

    def batch(self, *, fence: Fence | None = None) -> Batch:
        """Return a batch, which sends puts and deletes in transactions of 128."""
        return Batch(self, self._check_loop, fence=None if fence is None else checked_fence(fence))

    def writer(self, *, fence: Fence | None = None, pending_max: int = PENDING_MAX) -> Writer:
        """Return a writer, which combines the writes of concurrent threads or tasks."""
        pending_max = checked_number("pending_max", pending_max, least=1)
        fence = None if fence is None else checked_fence(fence)
        return Writer(self, self._check_loop, fence=fence, pending_max=pending_max)
