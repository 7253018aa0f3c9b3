"""How the node and its cluster are, for tools: Maintenance and Health."""

import asyncio
import hashlib
from typing import Final
from zlib import crc32

from raftkv.backup.restore import etcd_padding
from raftkv.kv.ranges import Page, Range
from raftkv.node.events import TransferRequest
from raftkv.server.api.service import LINEARIZABLE, unless_failed
from raftkv.server.auth.access import Admin, AnyRole, Caller
from raftkv.server.etcd import errors
from raftkv.server.etcd.errors import EtcdError
from raftkv.server.etcd.rpc_pb2 import (
    CORRUPT,
    NOSPACE,
    AlarmMember,
    AlarmRequest,
    AlarmResponse,
    DefragmentRequest,
    DefragmentResponse,
    HashKVRequest,
    HashKVResponse,
    HealthCheckRequest,
    HealthCheckResponse,
    MoveLeaderRequest,
    MoveLeaderResponse,
    SnapshotResponse,
    StatusRequest,
    StatusResponse,
)
from raftkv.server.etcd.service import TIMEOUT_SECONDS, EtcdService
from raftkv.server.grpc.call import Call, Code

#: The version of the API: clients use by it what they can expect.
API_VERSION: Final = "3.6.0"
_HASHED_AT_ONCE: Final = 500
# Of a snapshot: more is read when the client has taken some.
_UNSENT_BYTES_MAX: Final = 1 << 20
_LOOK_SECONDS: Final = 0.01


class Maintenance:
    """See the module docstring."""

    def __init__(self, etcd: EtcdService) -> None:
        self._etcd = etcd
        self._driver = etcd.driver

    async def status(self, caller: Caller, _request: StatusRequest) -> StatusResponse:
        caller.must_be_allowed(AnyRole())
        status = self._driver.status()
        problems = [] if status.leader else ["etcdserver: no leader"]
        if _is_full(status.logical_bytes, status.quota_bytes):
            problems.append("etcdserver: mvcc: database space exceeded")
        return StatusResponse(
            header=self._etcd.header(status.revision),
            version=API_VERSION,
            dbSize=status.db_bytes,
            leader=status.leader or 0,
            raftIndex=status.commit_index,
            raftTerm=status.term,
            raftAppliedIndex=status.applied_index,
            errors=problems,
            dbSizeInUse=status.logical_bytes,
            isLearner=not status.is_voter,
            storageVersion=API_VERSION,
            dbSizeQuota=status.quota_bytes,
        )

    async def alarm(self, caller: Caller, request: AlarmRequest) -> AlarmResponse:
        """The alarm is the quota itself: it ends when there is room, not when it is told to."""
        caller.must_be_allowed(AnyRole())
        status = self._driver.status()
        header = self._etcd.header(status.revision)
        is_full = _is_full(status.logical_bytes, status.quota_bytes)
        if request.action == AlarmRequest.ACTIVATE:
            raise EtcdError(errors.Status(Code.UNIMPLEMENTED, "etcdserver: cannot raise an alarm"))
        if request.action != AlarmRequest.GET or request.alarm == CORRUPT or not is_full:
            return AlarmResponse(header=header)
        return AlarmResponse(
            header=header, alarms=[AlarmMember(memberID=status.member_id, alarm=NOSPACE)]
        )

    async def defragment(self, caller: Caller, _request: DefragmentRequest) -> DefragmentResponse:
        """There is nothing to do: pages that are free are used again."""
        caller.must_be_allowed(Admin())
        return DefragmentResponse(header=self._etcd.header(self._etcd.service.revision))

    async def move_leader(self, caller: Caller, request: MoveLeaderRequest) -> MoveLeaderResponse:
        caller.must_be_allowed(Admin())
        driver = self._driver
        status = driver.status()
        if status.leader != status.member_id:
            raise EtcdError(errors.NOT_LEADER)
        if request.targetID not in driver.cluster().voters:
            raise EtcdError(errors.BAD_TRANSFEREE)
        if request.targetID != status.member_id:
            deadline = driver.deadline(TIMEOUT_SECONDS)
            transfer = TransferRequest(
                driver.next_id(), request.targetID, deadline, caller.authorize
            )
            unless_failed(await driver.ask(transfer))
        return MoveLeaderResponse(header=self._etcd.header(status.revision))

    def snapshot(self, call: Call, _message: bytes) -> None:
        """A backup as `raftkv backup` makes it, in the form that `etcdctl snapshot save` checks."""
        call.run(self._send_snapshot(call))

    async def _send_snapshot(self, call: Call) -> None:
        service = self._etcd.service
        caller = self._etcd.caller(call)
        await service.confirm_users(caller)
        caller.must_be_allowed(Admin())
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

        async for piece in service.pieces(opened, caller.recheck):
            digest.update(piece)
            left -= len(piece)
            send(piece)
            # Nobody says when the client has taken some.
            while call.unsent_bytes > _UNSENT_BYTES_MAX and not call.is_over:  # noqa: ASYNC110
                await asyncio.sleep(_LOOK_SECONDS)
        digest.update(padding)
        left = 0
        send(padding + digest.digest())
        call.end()

    async def hash_kv(self, caller: Caller, request: HashKVRequest) -> HashKVResponse:
        """A checksum of all keys at a revision: members that hold the same answer the same."""
        caller.must_be_allowed(Admin())
        service = self._etcd.service
        query = Range(revision=max(request.revision, 0), limit=_HASHED_AT_ONCE)
        page = (await service.read(query, LINEARIZABLE, Page, caller)).found
        checksum = 0
        while True:
            for item in page.items:
                numbers = (item.create_revision, item.mod_revision, item.version, item.lease)
                checksum = crc32(b"%b %d %d %d %d " % (item.key, *numbers), checksum)
                checksum = crc32(item.value, checksum)
            if page.resume is None:
                break
            page = await service.next_page(query, page, _HASHED_AT_ONCE, TIMEOUT_SECONDS)
        status = self._driver.status()
        return HashKVResponse(
            header=self._etcd.header(status.revision),
            hash=checksum,
            compact_revision=status.compacted_revision,
            hash_revision=page.revision,
        )

    def check_health(self, call: Call, message: bytes) -> None:
        """For probes, which have no token."""
        if HealthCheckRequest.FromString(message).service:
            raise EtcdError(errors.Status(Code.NOT_FOUND, "unknown service"))
        has_leader = self._driver.status().leader is not None
        serving, not_serving = HealthCheckResponse.SERVING, HealthCheckResponse.NOT_SERVING
        response = HealthCheckResponse(status=serving if has_leader else not_serving)
        call.answer(response.SerializeToString())


def _is_full(logical_bytes: int, quota_bytes: int) -> bool:
    return 0 < quota_bytes <= logical_bytes
