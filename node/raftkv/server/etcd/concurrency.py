"""The Lock and Election services, compatible with the recipes of etcd's clients.

Each contender creates the key NAME/LEASE, attached to its lease, and the oldest key under NAME
holds the lock or leads. These are ordinary keys, unrelated to the locks of the HTTP API.

A call that fails removes its key. But calls with the same lease share that key, as when a client
times out and calls another member. Three rules keep one call from removing the lock of another:

1. Every call writes the key, at the revision that it has seen. So the delayed write of an abandoned
   call cannot follow that of its retry.
2. Only the last writer removes the key, and only if it created it or has seen it waiting.
3. A call that reaches the front writes the key again, unless it is still the last writer.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Coroutine, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

from raftkv.kv.changes import ChangesAfter, KeyChange
from raftkv.kv.commands import (
    KEYS_MAX,
    Comparison,
    EtcdBranch,
    EtcdCompare,
    EtcdDelete,
    EtcdPut,
    EtcdRange,
    EtcdTxn,
    Target,
)
from raftkv.kv.outcomes import Branched, Item, Selected
from raftkv.kv.queues import ByCreation
from raftkv.kv.ranges import Page, Range, end_of_prefix
from raftkv.node.events import Consistency, Get, ReadResult
from raftkv.server.api.change_pages import change_pages
from raftkv.server.auth.access import NODE, Caller, ReadKey, ReadRange, WriteKey, WriteLease
from raftkv.server.driver.driver import HowToRead
from raftkv.server.etcd import errors
from raftkv.server.etcd.errors import EtcdError, RpcStatus
from raftkv.server.etcd.leases import Leases
from raftkv.server.etcd.messages import bounds, key_value, lease_from_wire, lease_to_wire
from raftkv.server.etcd.rpc_pb2 import (
    CampaignRequest,
    CampaignResponse,
    LeaderKey,
    LeaderRequest,
    LeaderResponse,
    LeaseGrantRequest,
    LockRequest,
    LockResponse,
    ProclaimRequest,
    ProclaimResponse,
    ResignRequest,
    ResignResponse,
    UnlockRequest,
    UnlockResponse,
)
from raftkv.server.etcd.service import TIMEOUT_SECONDS, EtcdService
from raftkv.server.etcd.wire import MESSAGE_BYTES_MAX
from raftkv.server.grpc.call import Call, Code
from raftkv.server.loop.tracebacks import drop_traceback
from raftkv.server.problems import COMPACTED, Refused

EXPIRED: Final = RpcStatus(Code.UNKNOWN, "mutex: session is expired")
NOT_ELECTED: Final = RpcStatus(Code.UNKNOWN, "election: not leader")
NO_LEADER_KEY: Final = RpcStatus(Code.UNKNOWN, '"leader" field must be provided')
NO_LEADER: Final = RpcStatus(Code.UNKNOWN, "election: no leader")


# A queue is read in pages, and an observer remembers this many of its oldest keys.
_PAGE_KEYS: Final = 500
# The TTL of the lease created for a caller that has none, as in etcd. It is never renewed.
_SESSION_SECONDS: Final = 60
# How often an observer looks for changes while the hub takes no watches.
_RETRY_SECONDS: Final = 0.1


_creation: Final = attrgetter("create_revision")


class Concurrency:
    def __init__(self, etcd: EtcdService) -> None:
        self._etcd = etcd
        self._tasks: set[asyncio.Task[Any]] = set()

    # ---- locks ------------------------------------------------------------------------------

    async def lock(self, caller: Caller, request: LockRequest) -> LockResponse:
        own = await self._wait_until_first(caller, request.name, request.lease, None)
        return LockResponse(header=self._etcd.current_header(), key=own.key)

    async def unlock(self, caller: Caller, request: UnlockRequest) -> UnlockResponse:
        bounds(request.key, b"")
        caller.must_be_allowed(WriteKey(request.key))
        outcome = await self._transact(EtcdBranch(success=(EtcdDelete(request.key),)), caller)
        return UnlockResponse(header=self._etcd.header(outcome.revision))

    # ---- elections --------------------------------------------------------------------------

    async def campaign(self, caller: Caller, request: CampaignRequest) -> CampaignResponse:
        self._etcd.check_value(request.value)
        own = await self._wait_until_first(caller, request.name, request.lease, request.value)
        leader = LeaderKey(
            name=request.name, key=own.key, rev=own.create_revision, lease=lease_to_wire(own.lease)
        )
        return CampaignResponse(header=self._etcd.current_header(), leader=leader)

    async def proclaim(self, caller: Caller, request: ProclaimRequest) -> ProclaimResponse:
        leader = _leader_of(request)
        caller.must_be_allowed(WriteKey(leader.key), ReadKey(leader.key))
        self._etcd.check_value(request.value)
        lease = lease_from_wire(leader.lease)
        if lease:
            await self._etcd.service.authorizer.must_be_allowed_lease(caller, lease, WriteLease)
        put = EtcdPut(leader.key, request.value, lease or None)
        outcome = await self._transact(
            EtcdBranch((_created_at(leader.key, leader.rev),), (put,)), caller
        )
        if not outcome.succeeded:
            raise EtcdError(NOT_ELECTED)
        return ProclaimResponse(header=self._etcd.header(outcome.revision))

    async def resign(self, caller: Caller, request: ResignRequest) -> ResignResponse:
        leader = _leader_of(request)
        caller.must_be_allowed(WriteKey(leader.key), ReadKey(leader.key))
        delete = EtcdDelete(leader.key)
        outcome = await self._transact(
            EtcdBranch((_created_at(leader.key, leader.rev),), (delete,)), caller
        )
        return ResignResponse(header=self._etcd.header(outcome.revision))

    async def leader(self, caller: Caller, request: LeaderRequest) -> LeaderResponse:
        prefix = _prefix(request.name)
        caller.must_be_allowed(ReadRange(prefix, end_of_prefix(prefix)))
        items, revision = await self._oldest(prefix, 1, caller)
        if not items:
            raise EtcdError(NO_LEADER)
        return LeaderResponse(header=self._etcd.header(revision), kv=key_value(items[0]))

    def observe(self, call: Call, message: bytes) -> None:
        """Send the current leader, then an update whenever the leader or its value changes."""
        name = LeaderRequest.FromString(message).name
        prefix = _prefix(name)
        if call.state is None:
            call.state = prefix
            call.run(self._observe(call, self._etcd.caller(call), prefix))

    async def _observe(self, call: Call, caller: Caller, prefix: bytes) -> None:
        service = self._etcd.service
        await service.authorizer.confirm_users(caller)
        caller.must_be_allowed(ReadRange(prefix, end_of_prefix(prefix)))
        async with self._etcd.while_permitted(caller):
            await self._send_leaders(call, caller, prefix)

    async def _send_leaders(self, call: Call, caller: Caller, prefix: bytes) -> None:
        await self._etcd.wait_until_enabled(waits_for_leader=True)
        sent: Item | None = None
        async for leader, revision in self._leaders(prefix):
            caller.recheck()
            if leader is not None and leader != sent:
                sent = leader
                response = LeaderResponse(header=self._etcd.header(revision), kv=key_value(leader))
                call.send(response.SerializeToString())
                await call.drain()

    async def _leaders(self, prefix: bytes) -> AsyncIterator[tuple[Item | None, int]]:
        """Yield the current leader and revision, and again after each change to the election."""
        revision = 0
        while True:
            items, revision = await self._oldest(prefix, _PAGE_KEYS, NODE, revision)
            queue = {item.key: item for item in items}  # a dict keeps the order of creation
            is_whole = len(queue) < _PAGE_KEYS
            yield next(iter(items), None), revision
            async for changes, completed in self._changes(prefix, revision):
                for change in changes:
                    if change.item is None:
                        queue.pop(change.key, None)
                    elif is_whole or change.key in queue:
                        queue[change.key] = change.item
                        is_whole = is_whole and len(queue) < _PAGE_KEYS
                revision = completed or revision
                if not (queue or is_whole):
                    break
                if completed:
                    yield next(iter(queue.values()), None), revision

    async def _changes(
        self, prefix: bytes, revision: int
    ) -> AsyncIterator[tuple[list[KeyChange], int]]:
        """Yield the changes after ``revision``, with the revision that they complete, or else 0.

        This ends only if the changes have been compacted.
        """
        hub, end = self._etcd.service.watches, end_of_prefix(prefix)
        while True:
            with hub.poll(prefix, end, revision) as change:
                unchanged_until = await change
            if unchanged_until is None:  # as in etcd, the stream outlasts the loss of a leader
                await asyncio.sleep(_RETRY_SECONDS)
            query = ChangesAfter(
                unchanged_until or revision, prefix, end, may_start_compacted=True, may_split=True
            )
            is_inside = False  # whether the last page ended inside a revision
            try:
                async for page in change_pages(hub.driver, query, hub.store_revision):
                    for number, changes in groupby(page.changes, attrgetter("revision")):
                        yield list(changes), number if number <= page.revision else 0
                    if is_inside and page.resume is None and not page.changes:
                        yield [], page.revision
                    revision, is_inside = page.revision, page.resume is not None
            except Refused as refused:
                if refused.problem.kind is not COMPACTED:
                    raise
                return

    # ---- queues -----------------------------------------------------------------------------

    async def _wait_until_first(
        self, caller: Caller, name: bytes, wire_lease: int, value: bytes | None
    ) -> Item:
        """Join the queue ``name``, wait to be first, and return the caller's key.

        With ``value`` None, a key that already exists keeps its value.
        """
        prefix = _prefix(name)
        if not wire_lease:
            # The lease ID makes the key unique: callers must never share the ID 0.
            caller.must_be_allowed(ReadRange(prefix, end_of_prefix(prefix)))
            grant = LeaseGrantRequest(TTL=_SESSION_SECONDS)
            wire_lease = (await Leases(self._etcd).grant(caller, grant)).ID
        lease = lease_from_wire(wire_lease)
        key, _ = bounds(prefix + b"%x" % wire_lease, b"")
        caller.must_be_allowed(WriteKey(key), ReadRange(prefix, end_of_prefix(prefix)))
        await self._etcd.service.authorizer.must_be_allowed_lease(caller, lease, WriteLease)

        def claim(seen: Item | None) -> asyncio.Task[Branched]:
            put = EtcdPut(key, (value or b"") if seen is None else value, lease)
            read = EtcdRange(key, with_values=False)
            is_as_seen = _changed_at(key, 0 if seen is None else seen.mod_revision)
            join = EtcdBranch((is_as_seen,), (put, read), (read,))
            return self._in_background(self._transact(join, caller, outlives_call=True))

        joining = claim(await self._read_locally(key))
        try:
            while True:
                await asyncio.wait([joining])  # a cancellation leaves it to `_leave`
                if (joined := joining.result()).succeeded:
                    break
                joining = claim(next(iter(_found(joined)), None))
            (own,) = _found(joined)
            await self._wait_for_turn(caller, prefix, own)
        except asyncio.CancelledError:
            _ = self._in_background(self._leave(prefix, joining))
            raise
        except Refused, EtcdError:
            await asyncio.shield(self._in_background(self._leave(prefix, joining)))
            raise
        return own

    async def _wait_for_turn(self, caller: Caller, prefix: bytes, own: Item) -> None:
        while True:
            before, current = await self._position(prefix, own)
            caller.recheck()
            if before is None:
                break
            async with self._etcd.service.authorizer.until_revoked(caller):
                await self._wait_until_deleted(before)
        if current.mod_revision != own.mod_revision:  # a later call could still remove the key
            put = EtcdPut(own.key, None, own.lease)
            keep = EtcdBranch((_created_at(own.key, own.create_revision),), (put,))
            if not (await self._transact(keep, caller)).succeeded:
                raise EtcdError(EXPIRED)

    def _in_background[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run ``work`` in a task that outlives the call."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _leave(self, prefix: bytes, joining: Awaitable[Branched]) -> None:
        """Leave the queue after a call has failed, so that later contenders do not wait for it."""
        try:
            if not (joined := await joining).succeeded:
                return
            (own,) = _found(joined)
            if own.version > 1:
                before, _ = await self._position(prefix, own)
                if before is None:
                    return  # an earlier call may have acquired the lock
            leave = EtcdBranch((_changed_at(own.key, own.mod_revision),), (EtcdDelete(own.key),))
            await self._transact(leave, NODE, outlives_call=True)
        except (Refused, EtcdError) as error:  # any key then expires with its lease
            drop_traceback(error)

    async def _oldest(
        self, prefix: bytes, count: int, caller: Caller, revision: int = 0
    ) -> tuple[list[Item], int]:
        """Return up to ``count`` keys under ``prefix``, oldest first, and their revision."""
        items: list[Item] = []
        async for page in self._pages(prefix, ByCreation(count), caller, revision):
            items = sorted([*items, *page.items], key=_creation)[:count]
        return items, page.revision

    async def _position(self, prefix: bytes, own: Item) -> tuple[Item | None, Item]:
        """Return the newest key that is older than ``own``, and the current version of ``own``."""
        before: list[Item] = []
        current: list[Item] = []
        needed = ByCreation(2, is_newest=True, created_max=own.create_revision)
        async for page in self._pages(prefix, needed, NODE, own.mod_revision, with_values=False):
            current += [item for item in page.items if item.key == own.key]
            before += [item for item in page.items if item.create_revision < own.create_revision]
            before = sorted(before, key=_creation)[-1:]
        if not current or current[0].create_revision != own.create_revision:
            raise EtcdError(EXPIRED)
        return next(iter(before), None), current[0]

    async def _read_locally(self, key: bytes, revision: int = 0) -> Item | None:
        how = HowToRead(Consistency.LOCAL, revision, TIMEOUT_SECONDS)
        return (await self._etcd.service.read(Get(key), how, ReadResult, NODE)).found.item

    async def _pages(
        self,
        prefix: bytes,
        needed: ByCreation,
        caller: Caller,
        revision: int,
        *,
        with_values: bool = True,
    ) -> AsyncIterator[Page]:
        """Yield at least the ``needed`` keys under ``prefix``, at the store's current revision.

        The read is local once the node has reached ``revision``, or linearizable if that is 0.
        """
        service = self._etcd.service
        consistency = Consistency.LOCAL if revision else Consistency.LINEARIZABLE
        how = HowToRead(consistency, revision, TIMEOUT_SECONDS)
        end = end_of_prefix(prefix)
        query = Range(prefix, end, limit=_PAGE_KEYS, with_values=with_values, needed=needed)
        first = (await service.read(query, how, Page, caller)).found
        async for page in service.pager.pages(query, first):
            yield page

    async def _wait_until_deleted(self, item: Item) -> None:
        """Wait until a key has been deleted, even if it was created again."""
        hub = self._etcd.service.watches
        while True:
            with hub.poll(item.key, item.key + b"\0", hub.store_revision) as change:
                found = await self._read_locally(item.key, item.create_revision)
                if found is None or found.create_revision != item.create_revision:
                    return
                if await change is None:
                    raise EtcdError(errors.STOPPED)

    async def _transact(
        self, branch: EtcdBranch, caller: Caller, *, outlives_call: bool = False
    ) -> Branched:
        # It reads at most one key, so its result needs no limit and is never deferred.
        txn = EtcdTxn(branch, KEYS_MAX, KEYS_MAX, result_bytes_max=MESSAGE_BYTES_MAX)
        return await self._etcd.write(txn, Branched, caller, outlives_call=outlives_call)


def _prefix(name: bytes) -> bytes:
    if not name:
        raise EtcdError(errors.EMPTY_KEY)
    return bounds(name + b"/", b"")[0]


def _found(joined: Branched) -> Sequence[Item]:
    found = joined.results[-1]
    assert isinstance(found, Selected), "every branch reads the caller's key"
    return found.items


def _leader_of(request: ProclaimRequest | ResignRequest) -> LeaderKey:
    if not request.HasField("leader"):
        raise EtcdError(NO_LEADER_KEY)
    bounds(request.leader.key, b"")
    return request.leader


def _created_at(key: bytes, revision: int) -> EtcdCompare:
    return EtcdCompare(key, b"", Target.CREATE_REVISION, Comparison.EQUAL, revision)


def _changed_at(key: bytes, revision: int) -> EtcdCompare:
    return EtcdCompare(key, b"", Target.MOD_REVISION, Comparison.EQUAL, revision)
