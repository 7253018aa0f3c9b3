"""Leases: their ids are the clients' own, and what they do to keys is the same as by HTTP."""

import math
import secrets
from functools import partial
from typing import Final

from raftkv.kv.commands import EtcdGrant, KeepLeaseAlive, RevokeLease
from raftkv.kv.outcomes import LeaseGranted, LeaseRevoked
from raftkv.node.events import GetLease, LeaseFound, LeasesFound, ListLeases
from raftkv.server.api.problems import LEASE_NOT_FOUND, Refused
from raftkv.server.api.service import LINEARIZABLE
from raftkv.server.auth.access import (
    Admin,
    Caller,
    CreateLease,
    ReadLease,
    WriteLease,
    prefix_to_revoke,
)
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
from raftkv.server.etcd.service import EtcdService
from raftkv.server.grpc.call import Call

_TTL_SECONDS_MAX: Final = 9_000_000_000
# With etcd it is one and a half times the time in which a new leader is elected.
_TTL_SECONDS_MIN: Final = 2
_LISTED_AT_ONCE: Final = 1000
# Keepalives of one stream that are not answered.
_WAITING_MAX: Final = 1000


class Leases:
    """The service Lease."""

    def __init__(self, etcd: EtcdService) -> None:
        self._etcd = etcd
        self._service = etcd.service

    async def grant(self, caller: Caller, request: LeaseGrantRequest) -> LeaseGrantResponse:
        """Make a lease; without an id of the client's, with one that is drawn."""
        caller.must_be_allowed(CreateLease())
        if request.TTL > _TTL_SECONDS_MAX:
            raise EtcdError(errors.LEASE_TTL_TOO_LARGE)
        if request.ID < 0:
            raise EtcdError(errors.LEASE_ID_NEGATIVE)
        seconds = max(request.TTL, _TTL_SECONDS_MIN)
        lease = request.ID or 1 + secrets.randbelow((1 << 63) - 1)
        command = EtcdGrant(lease_from_wire(lease), seconds * 1000)
        done = await self._etcd.write(command, LeaseGranted, caller)
        return LeaseGrantResponse(header=self._etcd.header(done.revision), ID=lease, TTL=seconds)

    async def revoke(self, caller: Caller, request: LeaseRevokeRequest) -> LeaseRevokeResponse:
        lease = lease_from_wire(request.ID)
        keys = await self._service.must_be_allowed_lease(caller, lease, WriteLease)
        command = RevokeLease(lease, prefix_to_revoke(caller, keys))
        done = await self._etcd.write(command, LeaseRevoked, caller)
        return LeaseRevokeResponse(header=self._etcd.header(done.revision))

    def keep_alive(self, call: Call, message: bytes) -> None:
        """One answer to each request, in their order."""
        if call.state is None:
            call.state = _KeepAlives(self._etcd, call, self._etcd.caller(call))
        call.state.take(LeaseKeepAliveRequest.FromString(message).ID)

    async def time_to_live(
        self, caller: Caller, request: LeaseTimeToLiveRequest
    ) -> LeaseTimeToLiveResponse:
        lease = lease_from_wire(request.ID)
        caller.must_be_allowed(ReadLease(()))
        found = (await self._service.read(GetLease(lease), LINEARIZABLE, LeaseFound, caller)).found
        header, known = self._etcd.header(found.revision), found.lease
        if known is None:
            return LeaseTimeToLiveResponse(header=header, ID=request.ID, TTL=-1)
        caller.must_be_allowed(ReadLease(known.names))
        return LeaseTimeToLiveResponse(
            header=header,
            ID=request.ID,
            TTL=known.remaining_ms // 1000,
            grantedTTL=math.ceil(known.ttl_ms / 1000),
            keys=sorted(known.keys) if request.keys else (),
        )

    async def list_leases(
        self, caller: Caller, _request: LeaseLeasesRequest
    ) -> LeaseLeasesResponse:
        caller.must_be_allowed(Admin())
        listed: list[LeaseStatus] = []
        after: int | None = 0
        revision = 0
        while after is not None:
            query = ListLeases(after, _LISTED_AT_ONCE)
            found = (await self._service.read(query, LINEARIZABLE, LeasesFound, caller)).found
            listed += [LeaseStatus(ID=lease_to_wire(each.lease)) for each in found.leases]
            after, revision = found.next_after, found.revision
        return LeaseLeasesResponse(header=self._etcd.header(revision), leases=listed)


class _KeepAlives:
    """The keepalives of one stream."""

    def __init__(self, etcd: EtcdService, call: Call, caller: Caller) -> None:
        self._etcd = etcd
        self._call = call
        self._caller = caller
        self._waiting: list[int] = []
        self._is_at_work = False
        call.on_half_close = self._end_if_done

    def _end_if_done(self) -> None:
        if self._call.is_half_closed and not self._is_at_work:
            self._call.end()

    def take(self, lease: int) -> None:
        """One more is asked for."""
        if len(self._waiting) >= _WAITING_MAX:
            raise EtcdError(errors.TOO_MANY_REQUESTS)
        self._waiting.append(lease)
        if not self._is_at_work:
            self._is_at_work = True
            self._call.run(self._work())

    async def _work(self) -> None:
        try:
            await self._etcd.ready()
            while self._waiting:
                renew = partial(self._keep_alive, self._waiting.pop(0))
                await self._etcd.service.retry_if_outdated(renew)
        finally:
            self._is_at_work = False
        self._end_if_done()

    async def _keep_alive(self, wire_lease: int) -> None:
        service = self._etcd.service
        lease = lease_from_wire(wire_lease)
        caller = self._caller.fork()
        await service.must_be_allowed_lease(caller, lease, WriteLease)
        seconds = 0  # there is no such lease
        revision = service.revision
        try:
            done = await self._etcd.write(KeepLeaseAlive(lease), LeaseGranted, caller)
            seconds, revision = math.ceil(done.ttl_ms / 1000), done.revision
        except Refused as refused:
            if refused.problem.kind is not LEASE_NOT_FOUND:
                raise
        header = self._etcd.header(revision)
        response = LeaseKeepAliveResponse(header=header, ID=wire_lease, TTL=seconds)
        self._call.send(response.SerializeToString())
