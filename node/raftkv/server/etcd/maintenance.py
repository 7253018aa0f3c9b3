"""The Maintenance service and gRPC's Health service."""

import asyncio
import hashlib
from collections.abc import Sequence
from math import inf
from typing import Final
from zlib import crc32

from raftkv.backup.backup_file import etcd_padding
from raftkv.kv.commands import SetAlarm
from raftkv.kv.outcomes import Applied
from raftkv.kv.ranges import Page, Range
from raftkv.node import events
from raftkv.node.events import TransferRequest
from raftkv.server.api.replies import unless_failed
from raftkv.server.auth.access import Admin, AnyRole, Caller
from raftkv.server.driver.driver import LINEARIZABLE
from raftkv.server.etcd import errors
from raftkv.server.etcd.errors import EtcdError
from raftkv.server.etcd.rpc_pb2 import (
    NONE,
    NOSPACE,
    AlarmMember,
    AlarmRequest,
    AlarmResponse,
    DefragmentRequest,
    DefragmentResponse,
    DowngradeInfo,
    HashKVRequest,
    HashKVResponse,
    HashRequest,
    HashResponse,
    HealthCheckRequest,
    HealthCheckResponse,
    MoveLeaderRequest,
    MoveLeaderResponse,
    SnapshotResponse,
    StatusRequest,
    StatusResponse,
)
from raftkv.server.etcd.service import TIMEOUT_SECONDS, EtcdService
from raftkv.server.grpc.call import Call
from raftkv.server.problems import DEADLINE, Refused

#: The etcd version that we report. Clients use it to select features such as RangeStream (3.7).
API_VERSION: Final = "3.7.0"
_HASH_PAGE_KEYS: Final = 500
_HEALTH_POLL_SECONDS: Final = 0.25
_PAGE_BYTES: Final = 4096
_ALARMS_MAX: Final = 64


class Maintenance:
    def __init__(self, etcd: EtcdService) -> None:
        self._etcd = etcd
        self._driver = etcd.driver

    async def status(self, caller: Caller, _request: StatusRequest) -> StatusResponse:
        caller.must_be_allowed(AnyRole())
        status = self._driver.view.status()
        problems = [] if status.leader else ["etcdserver: no leader"]
        problems += [
            f"memberID:{member} alarm:NOSPACE" for member in self._driver.view.all_alarms()
        ]
        # Tools compare `dbSize` with the quota, so it is the size that the quota applies to.
        size_bytes = max(status.logical_bytes, _PAGE_BYTES)
        return StatusResponse(
            header=self._etcd.current_header(),
            version=API_VERSION,
            dbSize=size_bytes,
            leader=status.leader or 0,
            raftIndex=status.commit_index,
            raftTerm=status.term,
            raftAppliedIndex=status.applied_index,
            errors=problems,
            dbSizeInUse=size_bytes,
            isLearner=not status.is_voter,
            storageVersion=API_VERSION,
            dbSizeQuota=status.quota_bytes,
            downgradeInfo=DowngradeInfo(),
        )

    async def alarm(self, caller: Caller, request: AlarmRequest) -> AlarmResponse:
        service = self._etcd.service
        caller.must_be_allowed(AnyRole() if request.action == AlarmRequest.GET else Admin())
        if request.action == AlarmRequest.ACTIVATE and request.alarm not in (NONE, NOSPACE):
            raise EtcdError(errors.UNSUPPORTED_ALARM)
        members: Sequence[int] = ()
        if request.action != AlarmRequest.GET:
            if request.alarm == NOSPACE and await self._set_alarm(caller, request):
                members = (request.memberID,)
        elif request.alarm in (NONE, NOSPACE):
            if (
                self._driver.view.status().leader is not None
            ):  # without a leader, report local state
                await service.barrier(TIMEOUT_SECONDS, caller)
            members = self._driver.view.all_alarms()
        alarms = [AlarmMember(memberID=member, alarm=NOSPACE) for member in members]
        return AlarmResponse(header=self._etcd.current_header(), alarms=alarms)

    async def _set_alarm(self, caller: Caller, request: AlarmRequest) -> bool:
        """Raise or clear an alarm. Return False if there was none to clear."""
        etcd, service, member = self._etcd, self._etcd.service, request.memberID
        await service.barrier(TIMEOUT_SECONDS, caller)
        # A replicated alarm blocks the writes of the whole cluster.
        is_replicated = (
            request.action == AlarmRequest.ACTIVATE or member in self._driver.view.alarms
        )
        if is_replicated and not etcd.is_admin_port:
            raise EtcdError(errors.ALARM_PORT)
        if request.action == AlarmRequest.ACTIVATE:
            if len(self._driver.view.alarms) >= _ALARMS_MAX:
                raise EtcdError(errors.TOO_MANY_ALARMS)
            await etcd.write(SetAlarm(member, is_raised=True), Applied, caller)
            return True
        if (
            request.action != AlarmRequest.DEACTIVATE
            or member not in self._driver.view.all_alarms()
        ):
            return False
        # The alarm of a full store or volume ends by itself, together with its cause.
        if member in self._driver.view.alarms:  # implies that all members support the command
            await etcd.write(SetAlarm(member, is_raised=False), Applied, caller)
        return True

    async def defragment(self, caller: Caller, _request: DefragmentRequest) -> DefragmentResponse:
        """Rewrite this member's store while the member keeps serving."""
        caller.must_be_allowed(Admin())
        driver = self._driver
        if driver.view.status().leader is not None:
            # Wait for the compaction that usually precedes the call. A member that is full or
            # lagging may not reach it. As in etcd, that one rewrites the store as it is.
            try:
                await self._etcd.service.barrier(TIMEOUT_SECONDS, caller)
            except Refused as refused:
                if refused.problem.kind is not DEADLINE:
                    raise
        unless_failed(await driver.ask(events.DefragmentRequest(driver.next_id())))
        return DefragmentResponse(header=self._etcd.current_header())

    async def move_leader(self, caller: Caller, request: MoveLeaderRequest) -> MoveLeaderResponse:
        caller.must_be_allowed(Admin())
        driver = self._driver
        status = driver.view.status()
        if status.leader != status.member_id:
            raise EtcdError(errors.NOT_LEADER)
        if request.targetID not in driver.view.cluster().voters:
            raise EtcdError(errors.BAD_TRANSFEREE)
        if request.targetID != status.member_id:
            deadline = driver.deadline(TIMEOUT_SECONDS)
            transfer = TransferRequest(
                driver.next_id(), request.targetID, deadline, caller.authorize
            )
            unless_failed(await driver.ask(transfer))
        return MoveLeaderResponse(header=self._etcd.current_header())

    def snapshot(self, call: Call, _message: bytes) -> None:
        """Stream a RaftKV backup with the padding and checksum that etcdctl verifies."""
        call.run(self._send_snapshot(call))

    async def _send_snapshot(self, call: Call) -> None:
        service = self._etcd.service
        caller = self._etcd.caller(call)
        await service.authorizer.confirm_users(caller)
        caller.must_be_allowed(Admin())
        await self._catch_up(call)
        opened = await service.backup()
        header = self._etcd.header(opened.snapshot.revision)
        size = opened.snapshot.size_bytes
        padding = etcd_padding(size)
        left = size + len(padding)
        digest = hashlib.sha256()

        def send(blob: bytes) -> None:
            response = SnapshotResponse(
                header=header, remaining_bytes=left, blob=blob, version=API_VERSION
            )
            call.send(response.SerializeToString())

        async for chunk in service.backup_chunks(opened, caller.recheck):
            digest.update(chunk)
            left -= len(chunk)
            send(chunk)
            await call.drain()
        digest.update(padding)
        left = 0
        send(padding + digest.digest())
        call.end()

    async def _catch_up(self, call: Call) -> None:
        """Apply all acknowledged writes. A member that cannot may hold the only copy to save."""
        service, view = self._etcd.service, self._driver.view
        if view.status().leader is None:
            await service.await_acknowledged()
            return
        acknowledged = service.acknowledged_revision
        try:  # the snapshot itself may need most of the deadline
            await service.barrier(min(TIMEOUT_SECONDS, (call.timeout_seconds or inf) / 10))
        except Refused:
            if view.status().leader is not None and view.revision < acknowledged:
                await service.barrier(self._etcd.timeout_of(call))

    async def hash(self, caller: Caller, _request: HashRequest) -> HashResponse:
        current = await self.hash_kv(caller, HashKVRequest())
        return HashResponse(header=current.header, hash=current.hash)

    async def hash_kv(self, caller: Caller, request: HashKVRequest) -> HashKVResponse:
        """Return a checksum of all keys at a revision. It differs from the one etcd computes."""
        caller.must_be_allowed(Admin())
        service = self._etcd.service
        query = Range(revision=max(request.revision, 0), limit=_HASH_PAGE_KEYS)
        first = (await service.read(query, LINEARIZABLE, Page, caller)).found
        checksum = 0
        async for page in service.pager.pages(query, first):
            for item in page.items:
                numbers = (item.create_revision, item.mod_revision, item.version, item.lease)
                checksum = crc32(b"%b %d %d %d %d " % (item.key, *numbers), checksum)
                checksum = crc32(item.value, checksum)
        status = self._driver.view.status()
        return HashKVResponse(
            header=self._etcd.current_header(),
            hash=checksum,
            compact_revision=status.compacted_revision,
            hash_revision=first.revision,
        )

    # Health needs no credentials, because probes have none.

    def check_health(self, call: Call, message: bytes) -> None:
        if HealthCheckRequest.FromString(message).service:
            raise EtcdError(errors.UNKNOWN_SERVICE)
        call.respond(self._health(""))

    def watch_health(self, call: Call, message: bytes) -> None:
        if call.state is None:
            call.state = HealthCheckRequest.FromString(message).service
            call.run(self._send_health_changes(call, call.state))

    async def _send_health_changes(self, call: Call, service: str) -> None:
        sent = None
        while True:
            if (response := self._health(service)) != sent:
                call.send(sent := response)
            await asyncio.sleep(_HEALTH_POLL_SECONDS)

    def _health(self, service: str) -> bytes:
        status = HealthCheckResponse.SERVING
        if service:
            status = HealthCheckResponse.SERVICE_UNKNOWN
        elif self._etcd.service.serving().why_unhealthy_for_etcd:
            status = HealthCheckResponse.NOT_SERVING
        return HealthCheckResponse(status=status).SerializeToString()
