"""The Lease service. Clients may choose a lease's ID; otherwise it works as in the HTTP API."""

import asyncio
import heapq
import math
import secrets
from collections import deque
from collections.abc import AsyncIterator, Sequence
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from raftkv.kv.commands import (
    ETCD_LEASE,
    NEGATIVE_LEASE_MIN,
    EtcdGrant,
    EtcdGrantNegative,
    KeepLeaseAlive,
    RevokeLease,
    encode_command,
)
from raftkv.kv.listing import LeasesFound, ListLeases
from raftkv.kv.outcomes import LeaseGranted, LeaseRevoked
from raftkv.node.events import Result
from raftkv.server.auth.access import (
    Caller,
    CreateLease,
    ReadLease,
    WriteLease,
    WriteRange,
    has_every_prefix,
    prefix_to_revoke,
)
from raftkv.server.driver.driver import LINEARIZABLE
from raftkv.server.etcd import errors
from raftkv.server.etcd.errors import EtcdError
from raftkv.server.etcd.messages import lease_from_wire, lease_to_wire
from raftkv.server.etcd.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    LeaseStatus,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)
from raftkv.server.etcd.service import TIMEOUT_SECONDS, EtcdService
from raftkv.server.grpc.call import Call
from raftkv.server.problems import LEASE_NOT_FOUND, OVERLOADED, UNKNOWN, Refused

_TTL_SECONDS_MAX: Final = 9_000_000_000
# etcd's minimum with its default settings: 1.5 election timeouts, rounded up.
_TTL_SECONDS_MIN: Final = 2
# A process can grant 2^39 leases before its IDs could leave the positive range.
_ID_STEP_MAX: Final = 1 << 23
_LIST_PAGE_SIZE: Final = 1000
# Keepalives are submitted in batches, each of which becomes one log entry. One batch is replicated
# while another is applied, and other writes wait behind no more than these.
_BATCH_MAX: Final = 128
_BATCHES_MAX: Final = 2
# Once this many keepalives are queued, flow control pauses the stream's client.
_QUEUED_MAX: Final = 4096
_ATTEMPTS: Final = 3
_RETRY_SECONDS: Final = 0.1


class Leases:
    def __init__(self, etcd: EtcdService) -> None:
        self._etcd = etcd
        self._service = etcd.service
        self._last_id = secrets.randbelow(1 << 62)

    def _new_id(self) -> int:
        """Return a random ID above the previous one, so that equal expiries list in grant order."""
        self._last_id += 1 + secrets.randbelow(_ID_STEP_MAX)
        return self._last_id

    async def grant(self, caller: Caller, request: LeaseGrantRequest) -> LeaseGrantResponse:
        """Create a lease, with a random ID unless the request has one."""
        caller.must_be_allowed(CreateLease())
        if request.TTL > _TTL_SECONDS_MAX:
            raise EtcdError(errors.LEASE_TTL_TOO_LARGE)
        seconds = max(request.TTL, _TTL_SECONDS_MIN)
        lease = request.ID or self._new_id()
        stored = lease_from_wire(lease)
        if stored < NEGATIVE_LEASE_MIN:
            raise EtcdError(errors.LEASE_ID_RESERVED)
        command = (EtcdGrantNegative if stored < ETCD_LEASE else EtcdGrant)(stored, seconds * 1000)
        outcome = await self._etcd.write(command, LeaseGranted, caller)
        return LeaseGrantResponse(header=self._etcd.header(outcome.revision), ID=lease, TTL=seconds)

    async def revoke(self, caller: Caller, request: LeaseRevokeRequest) -> LeaseRevokeResponse:
        lease = lease_from_wire(request.ID)
        keys = await self._service.authorizer.must_be_allowed_lease(caller, lease, WriteLease)
        command = RevokeLease(lease, prefix_to_revoke(caller, keys))
        outcome = await self._etcd.write(command, LeaseRevoked, caller)
        return LeaseRevokeResponse(header=self._etcd.header(outcome.revision))

    def keep_alive(self, call: Call, message: bytes) -> None:
        """Queue a keepalive. Each request gets one response, in order."""
        if call.state is None:
            call.state = _KeepAlives(self._etcd, call, self._etcd.caller(call))
        call.state.add(LeaseKeepAliveRequest.FromString(message).ID)

    async def time_to_live(
        self, caller: Caller, request: LeaseTimeToLiveRequest
    ) -> LeaseTimeToLiveResponse:
        lease = lease_from_wire(request.ID)
        caller.must_be_allowed(ReadLease(()))
        with_keys = request.keys or caller.identify is not None
        found = (await self._service.lease(lease, LINEARIZABLE, caller, with_keys=with_keys)).found
        header, known = self._etcd.header(found.revision), found.lease
        if known is None:
            return LeaseTimeToLiveResponse(header=header, ID=request.ID, TTL=-1)
        # As in etcd, every user may see the TTL of a lease; only its keys are protected.
        if request.keys or known.lock or caller.user is None:
            caller.must_be_allowed(ReadLease(known.names))
        response = LeaseTimeToLiveResponse(
            header=header,
            ID=request.ID,
            # Log time may not have advanced since the grant, but as in etcd some time has passed.
            TTL=max(0, known.remaining_ms - 1) // 1000,
            grantedTTL=math.ceil(known.ttl_ms / 1000),
        )
        if request.keys:
            async for batch in _in_order(known.keys):
                response.keys.extend(batch)
        return response

    async def list_leases(
        self, caller: Caller, _request: LeaseLeasesRequest
    ) -> LeaseLeasesResponse:
        caller.must_be_allowed(ReadLease(()))
        listed: list[tuple[int, int]] = []
        after: int | None = 0
        revision = 0
        authorizer = self._service.authorizer
        while after is not None:
            query = ListLeases(after, _LIST_PAGE_SIZE)
            found = (await self._service.read(query, LINEARIZABLE, LeasesFound, caller)).found
            for each in () if has_every_prefix(caller.grants(), ReadLease) else found.leases:
                await authorizer.must_be_allowed_lease(caller.fork(), each.lease, ReadLease)
            listed += [(each.remaining_ms, lease_to_wire(each.lease)) for each in found.leases]
            after, revision = found.next_after, found.revision
        # As in etcd, the lease that expires first is listed first.
        response = LeaseLeasesResponse(header=self._etcd.header(revision))
        async for batch in _in_order(listed):
            response.leases.extend([LeaseStatus(ID=lease) for _, lease in batch])
        return response


async def _in_order[Sortable: (bytes, tuple[int, int])](
    values: Sequence[Sortable],
) -> AsyncIterator[list[Sortable]]:
    """Sort ``values``, and yield them in batches, with a bounded amount of work per turn."""
    runs: list[list[Sortable]] = []
    for start in range(0, len(values), _LIST_PAGE_SIZE):
        runs.append(sorted(values[start : start + _LIST_PAGE_SIZE]))
        await asyncio.sleep(0)
    merged = heapq.merge(*runs)
    while batch := list(islice(merged, _LIST_PAGE_SIZE)):
        yield batch
        await asyncio.sleep(0)


class _Batch(NamedTuple):
    """Keepalives that were submitted together."""

    wire_leases: list[int]
    results: dict[int, Result]
    finished: asyncio.Event


class _KeepAlives:
    """The keepalives of one stream."""

    def __init__(self, etcd: EtcdService, call: Call, caller: Caller) -> None:
        self._etcd = etcd
        self._call = call
        self._caller = caller
        self._queue: deque[int] = deque()
        self._has_input = asyncio.Event()
        call.on_half_close = self._has_input.set
        call.run(self._serve())

    def add(self, lease: int) -> None:
        self._queue.append(lease)
        self._has_input.set()
        if len(self._queue) >= _QUEUED_MAX:
            self._call.pause()

    async def _serve(self) -> None:
        call, queue = self._call, self._queue
        await self._etcd.wait_until_enabled(waits_for_leader=True)
        batches: deque[_Batch] = deque()
        # A client that has sent all its requests, as Patroni does, treats this like a unary call.
        async with self._etcd.while_permitted(self._caller, is_unary=lambda: call.is_half_closed):
            while batches or queue or not call.is_half_closed:
                while queue and len(batches) < _BATCHES_MAX:
                    batch = [queue.popleft() for _ in range(min(len(queue), _BATCH_MAX))]
                    batches.append(self._submit(batch))
                if call.is_paused and len(queue) < _QUEUED_MAX:
                    call.resume()
                if batches:
                    await self._respond(batches.popleft())
                    await call.drain()
                else:
                    self._has_input.clear()
                    await self._has_input.wait()
        call.end()

    def _submit(self, wire_leases: list[int]) -> _Batch:
        """Renew each lease once, without tasks, if the caller may renew any lease."""
        driver, caller = self._etcd.driver, self._caller.fork()
        batch = _Batch(wire_leases, {}, asyncio.Event())
        try:
            caller.must_be_allowed(WriteRange(b"", None))
        except Refused:
            batch.finished.set()
            return batch
        distinct = set(wire_leases)

        def on_result(wire_lease: int, result: Result) -> None:
            batch.results[wire_lease] = result
            if len(batch.results) == len(distinct):
                batch.finished.set()

        for wire_lease in distinct:
            command = encode_command(KeepLeaseAlive(lease_from_wire(wire_lease)))
            request = driver.write_request(command, TIMEOUT_SECONDS, caller.authorize)
            driver.submit(request, partial(on_result, wire_lease))
        return batch

    async def _respond(self, batch: _Batch) -> None:
        """Renew the leases for which `_submit` did not succeed, and respond in request order."""
        service = self._etcd.service
        await batch.finished.wait()
        responses: dict[int, bytes | BaseException] = {
            wire_lease: self._response(wire_lease, result.ttl_ms, service.done(result).revision)
            for wire_lease, result in batch.results.items()
            if isinstance(result, LeaseGranted)
        }
        if others := set(batch.wire_leases) - responses.keys():
            retry_if_outdated = service.authorizer.retry_if_outdated
            renewals = [retry_if_outdated(partial(self._renew, each)) for each in others]
            outcomes = await asyncio.gather(*renewals, return_exceptions=True)
            responses.update(zip(others, outcomes, strict=True))
        messages: list[bytes] = []
        for wire_lease in batch.wire_leases:
            response = responses[wire_lease]
            if isinstance(response, BaseException):
                self._call.send_each(messages)
                raise response
            messages.append(response)
        self._call.send_each(messages)

    def _response(self, wire_lease: int, ttl_ms: int, revision: int) -> bytes:
        response = LeaseKeepAliveResponse(ID=wire_lease, TTL=math.ceil(ttl_ms / 1000))
        return self._etcd.header_field(revision) + response.SerializeToString()

    async def _renew(self, wire_lease: int) -> bytes:
        """Renew one lease and return the encoded response. An unknown lease gets the TTL 0."""
        etcd, lease, caller = self._etcd, lease_from_wire(wire_lease), self._caller.fork()
        await etcd.service.authorizer.must_be_allowed_lease(caller, lease, WriteLease)
        for attempts_left in reversed(range(_ATTEMPTS)):
            try:
                granted = await etcd.write(KeepLeaseAlive(lease), LeaseGranted, caller)
                return self._response(wire_lease, granted.ttl_ms, granted.revision)
            except Refused as refused:
                if refused.problem.kind is LEASE_NOT_FOUND:
                    break
                # Renewing twice is harmless, so a change of leader need not end the stream.
                if refused.problem.kind not in (UNKNOWN, OVERLOADED) or not attempts_left:
                    raise
            await asyncio.sleep(_RETRY_SECONDS)
        return self._response(wire_lease, 0, etcd.service.revision)
