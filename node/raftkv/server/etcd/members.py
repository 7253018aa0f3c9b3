"""The Cluster service: listing and changing members.

A node that already runs is added under its own ID. For one that starts later, as is usual with
etcd, MemberAdd reserves an ID, and the leader adds the node when it appears
(`raftkv.server.process.formation`). Either way, the node votes only after it has caught up.

The leader refuses changes that would cost the quorum. `--strict-reconfig-check` adds etcd's rule
that this quorum must have been connected to the serving node for five seconds.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from random import SystemRandom
from typing import Final

from raftkv.node.events import ConfigChangeRequest, TransferRequest
from raftkv.node.messages import ConfigChanged, Failure, FailureCode
from raftkv.node.status import ClusterStatus
from raftkv.node.waits import HandlerWait
from raftkv.raft.configuration import (
    AddLearner,
    ConfigChange,
    PromoteLearner,
    RemoveMember,
    ReserveMember,
    UpdateMember,
    majority,
)
from raftkv.raft.errors import RefusalReason
from raftkv.raft.messages import Member as RaftMember
from raftkv.raft.messages import NodeId, Reservation
from raftkv.server.api.replies import unless_failed
from raftkv.server.auth.access import ANONYMOUS, TOKEN_NEEDED, Admin, AnyRole, Caller
from raftkv.server.etcd import errors
from raftkv.server.etcd.errors import EtcdError, RpcStatus
from raftkv.server.etcd.rpc_pb2 import (
    Member,
    MemberAddRequest,
    MemberAddResponse,
    MemberListRequest,
    MemberListResponse,
    MemberPromoteRequest,
    MemberPromoteResponse,
    MemberRemoveRequest,
    MemberRemoveResponse,
    MemberUpdateRequest,
    MemberUpdateResponse,
)
from raftkv.server.etcd.service import TIMEOUT_SECONDS, EtcdService
from raftkv.server.grpc.call import Code
from raftkv.server.net.addresses import parse_address
from raftkv.server.peers.connection import ProbeReply, probe
from raftkv.storage.identity import random_nonzero

_PROBE_SECONDS: Final = 1.0
_STEADY_SECONDS: Final = 5.0  # etcd's HealthInterval
_ATTEMPTS: Final = 15
_RETRY_SECONDS: Final = 0.1
# The leader also makes changes of its own, and a new leader has not heard from every voter yet.
_RETRIED: Final = (
    RefusalReason.LEADER_ITSELF,
    RefusalReason.CHANGE_IN_PROGRESS,
    RefusalReason.WOULD_LOSE_QUORUM,
)


class Members:
    def __init__(self, etcd: EtcdService) -> None:
        self._etcd = etcd
        self._driver = etcd.driver
        self._is_strict = etcd.service.settings.flags.strict_reconfig_check

    async def list_members(self, caller: Caller, request: MemberListRequest) -> MemberListResponse:
        # etcdctl up to 3.6 lists the members for `--cluster` without its credentials. That is
        # accepted where tokens are required, but not once users are enabled, as in etcd 3.7.
        if caller.allow_if_missing(TOKEN_NEEDED):
            caller = replace(ANONYMOUS, scheme=caller.scheme)
        caller.must_be_allowed(AnyRole())
        if request.linearizable:
            await self._etcd.service.barrier(TIMEOUT_SECONDS, caller)
        return MemberListResponse(header=self._etcd.header(0), members=self._members(caller))

    async def add(self, caller: Caller, request: MemberAddRequest) -> MemberAddResponse:
        caller.must_be_allowed(Admin())
        # The checks below contact the address, so authorize the caller first.
        await self._etcd.service.authorizer.authorize_on_node(caller)
        address, is_voter = _address(request.peerURLs), not request.isLearner
        self._check_address_is_free(address, None)
        voters = self._driver.view.cluster().voters
        if len(voters) > 1 and not self._has_steady_quorum(len(voters) + 1):
            raise EtcdError(errors.UNHEALTHY)
        change: AddLearner | ReserveMember
        if (node := await self._find_empty(address)) is not None:
            new_id = node.member_id
            member = RaftMember(new_id, node.name, node.peer_url, node.client_url)
            change = AddLearner(member, promote_when_caught_up=is_voter)
        else:
            new_id = random_nonzero(SystemRandom())
            change = ReserveMember(Reservation(new_id, address, promote_when_caught_up=is_voter))
        members = await self._change(change, caller)
        added = next((each for each in members if new_id == each.ID), None)
        return MemberAddResponse(header=self._etcd.header(0), member=added, members=members)

    async def _find_empty(self, address: str) -> ProbeReply | None:
        """Return the empty node that runs at ``address``, or None if it has yet to start."""
        own, cluster = self._driver.view.identity, self._driver.view.cluster()
        try:
            async with asyncio.timeout(_PROBE_SECONDS):
                node = await probe(address, own.member_id if own else 0, self._driver.transport.tls)
        except OSError, ValueError:
            return None
        if node.cluster_id is None:
            return node
        if node.cluster_id != cluster.cluster_id:
            text = f"etcdserver: the node at {address} already belongs to cluster {node.cluster_id}"
            raise EtcdError(RpcStatus(Code.FAILED_PRECONDITION, text))
        if any(member.id == node.member_id for member in cluster.members):
            raise EtcdError(errors.MEMBER_URL_EXISTS)  # under another host name
        return None  # a removed member, which is about to restart with an empty directory

    async def update(self, caller: Caller, request: MemberUpdateRequest) -> MemberUpdateResponse:
        caller.must_be_allowed(Admin())
        address = _address(request.peerURLs)
        self._check_address_is_free(address, request.ID)
        members = await self._change(UpdateMember(request.ID, address), caller)
        return MemberUpdateResponse(header=self._etcd.header(0), members=members)

    async def promote(self, caller: Caller, request: MemberPromoteRequest) -> MemberPromoteResponse:
        caller.must_be_allowed(Admin())
        members = await self._change(PromoteLearner(request.ID), caller)
        return MemberPromoteResponse(header=self._etcd.header(0), members=members)

    async def remove(self, caller: Caller, request: MemberRemoveRequest) -> MemberRemoveResponse:
        caller.must_be_allowed(Admin())
        voters = self._driver.view.cluster().voters
        if self._is_strict and len(voters) > 1 and request.ID in voters:
            is_up = request.ID in (self._own_id, *self._driver.transport.connected())
            if is_up and not self._has_steady_quorum(len(voters) - 1, leaving=1):
                raise EtcdError(errors.UNHEALTHY)
        members = await self._change(RemoveMember(request.ID), caller)
        return MemberRemoveResponse(header=self._etcd.header(0), members=members)

    # ---- checks -----------------------------------------------------------------------------

    @property
    def _own_id(self) -> NodeId:
        return self._driver.view.status().member_id

    def _check_address_is_free(self, address: str, owner: NodeId | None) -> None:
        cluster = self._driver.view.cluster()
        if any(address == url and member != owner for member, url in _addresses(cluster).items()):
            raise EtcdError(errors.MEMBER_URL_EXISTS)

    def _has_steady_quorum(self, voter_count: int, *, leaving: int = 0) -> bool:
        """Return whether `--strict-reconfig-check` allows a change to ``voter_count`` voters."""
        if not self._is_strict:
            return True
        steady = {self._own_id, *self._driver.transport.connected(_STEADY_SECONDS)}
        count = len(steady.intersection(self._driver.view.cluster().voters))
        return count - leaving >= majority(voter_count)

    # ---- changes ----------------------------------------------------------------------------

    async def _change(self, change: ConfigChange, caller: Caller) -> list[Member]:
        """Apply a change, and return the resulting members."""
        result = await self._propose(change, caller)
        if isinstance(change, RemoveMember | UpdateMember) and self._own_id == change.id:
            # The leader closes its connections to this node, so its response may be lost.
            is_unknown = isinstance(result, Failure) and result.code is FailureCode.UNKNOWN
            if not isinstance(result, Failure) or is_unknown:
                await self._wait_for_own_change(change)
                return self._members(caller)
        if isinstance(result, Failure) and (status := self._status_of(change, result)):
            raise EtcdError(status)
        unless_failed(result)
        # The response lists this node's view of the members, so a follower must catch up first.
        await self._etcd.service.barrier(TIMEOUT_SECONDS)
        return self._members(caller)

    async def _propose(self, change: ConfigChange, caller: Caller) -> ConfigChanged | Failure:
        """Propose a change. If it affects the leader, leadership is transferred first."""
        driver = self._driver
        deadline = driver.deadline(TIMEOUT_SECONDS)
        attempts_left = _ATTEMPTS
        while True:
            result = await driver.ask(
                ConfigChangeRequest(driver.next_id(), change, None, deadline, caller.authorize)
            )
            attempts_left -= 1
            if not (attempts_left and isinstance(result, Failure) and result.reason in _RETRIED):
                return result
            if result.reason == RefusalReason.LEADER_ITSELF:
                transfer = TransferRequest(driver.next_id(), None, deadline, caller.authorize)
                moved = await driver.ask(transfer)
                if isinstance(moved, Failure) and moved.code is not FailureCode.REFUSED:
                    return moved
            await asyncio.sleep(_RETRY_SECONDS)

    async def _wait_for_own_change(self, change: RemoveMember | UpdateMember) -> None:
        """Wait until this node knows that its removal or its new address is committed."""
        view = self._driver.view
        expected = change.peer_url if isinstance(change, UpdateMember) else None

        def is_known() -> bool:
            cluster = view.cluster()
            is_committed = cluster.config_index <= view.status().commit_index
            return is_committed and _addresses(cluster).get(change.id) == expected

        if not await self._etcd.service.until(is_known, HandlerWait.MEMBERSHIP, TIMEOUT_SECONDS):
            raise EtcdError(errors.TIMED_OUT)

    def _status_of(self, change: ConfigChange, failure: Failure) -> RpcStatus | None:
        """Return etcd's error for a refusal whose wording depends on the change."""
        is_add = isinstance(change, AddLearner | ReserveMember)
        if failure.reason == RefusalReason.TOO_MANY_MEMBERS and is_add:
            return errors.TOO_MANY_LEARNERS
        is_removal = (
            isinstance(change, RemoveMember) and len(self._driver.view.cluster().voters) > 1
        )
        if failure.reason == RefusalReason.WOULD_LOSE_QUORUM and (is_add or is_removal):
            return errors.UNHEALTHY
        return None

    def _members(self, caller: Caller) -> list[Member]:
        """List the members. As in etcd, one that was added as a voter is never a learner."""
        tls = self._driver.transport.tls
        peer_scheme = "https" if tls is not None and tls.encrypts else "http"
        cluster = self._etcd.service.cluster_for(caller)
        started = [
            Member(
                ID=member.id,
                name=member.name,
                peerURLs=[f"{peer_scheme}://{member.peer_url}"],
                clientURLs=[member.client_url],
                isLearner=not member.voter and member.id not in cluster.auto_promote,
            )
            for member in cluster.members
        ]
        unstarted = [
            Member(
                ID=each.id,
                peerURLs=[f"{peer_scheme}://{each.peer_url}"],
                isLearner=not each.auto_promote,
            )
            for each in cluster.unstarted
        ]
        return started + unstarted


def _addresses(cluster: ClusterStatus) -> dict[NodeId, str]:
    """Return the peer address of each member, started or not."""
    started = {member.id: member.peer_url for member in cluster.members}
    return started | {each.id: each.peer_url for each in cluster.unstarted}


def _address(peer_urls: Sequence[str]) -> str:
    """Return the HOST:PORT of the first URL, because a member has only one peer address."""
    addresses = []
    for text in peer_urls:
        scheme, _, host_port = text.strip().partition("://")
        if scheme.lower() not in ("http", "https"):
            raise EtcdError(errors.BAD_MEMBER_URLS)
        try:
            addresses.append(str(parse_address(host_port)))
        except ValueError:
            raise EtcdError(errors.BAD_MEMBER_URLS) from None
    if not addresses:
        raise EtcdError(errors.BAD_MEMBER_URLS)
    return addresses[0]
