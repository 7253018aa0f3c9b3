"""The Cluster service: listing and changing members.

In etcd, a member is added first and started afterwards. Here the empty node must already run:
MemberAdd contacts its address to learn its ID.
"""

from collections.abc import Sequence
from dataclasses import replace
from urllib.parse import urlsplit

from raftkv.node.events import ConfigChangeRequest, TransferRequest
from raftkv.raft.configuration import (
    AddLearner,
    ConfigChange,
    PromoteLearner,
    RemoveMember,
    UpdateMember,
)
from raftkv.raft.errors import RefusalReason
from raftkv.raft.messages import Member as RaftMember
from raftkv.server.api.problems import Refused
from raftkv.server.api.service import unless_failed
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
from raftkv.server.peers.connection import ProbeReply, probe


class Members:
    def __init__(self, etcd: EtcdService) -> None:
        self._etcd = etcd
        self._driver = etcd.driver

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
        await self._etcd.service.authorize_on_node(caller)  # before contacting the address
        node = await self._find(request.peerURLs)
        member = RaftMember(node.member_id, node.name, node.peer_url, node.client_url)
        await self._change(AddLearner(member, promote_when_caught_up=not request.isLearner), caller)
        members = self._members(caller)
        added = next((each for each in members if node.member_id == each.ID), None)
        return MemberAddResponse(header=self._etcd.header(0), member=added, members=members)

    async def _find(self, peer_urls: Sequence[str]) -> ProbeReply:
        """Probe a new member's address and check that the node there is empty."""
        address = _address(peer_urls)
        if any(address == member.peer_url for member in self._driver.cluster().members):
            raise EtcdError(errors.MEMBER_URL_EXISTS)
        own = self._driver.identity
        try:
            node = await probe(address, 0 if own is None else own.member_id, self._driver.peer_tls)
        except (OSError, ValueError) as error:
            text = f"etcdserver: first start the new node: cannot reach {address} ({error})"
            raise EtcdError(RpcStatus(Code.FAILED_PRECONDITION, text)) from None
        if node.cluster_id is not None:
            text = f"etcdserver: the node at {address} already belongs to cluster {node.cluster_id}"
            raise EtcdError(RpcStatus(Code.FAILED_PRECONDITION, text))
        return node

    async def update(self, caller: Caller, request: MemberUpdateRequest) -> MemberUpdateResponse:
        caller.must_be_allowed(Admin())
        address = _address(request.peerURLs)
        addresses = {member.id: member.peer_url for member in self._driver.cluster().members}
        is_moved = addresses.pop(request.ID, None) != address
        if address in addresses.values():
            raise EtcdError(errors.MEMBER_URL_EXISTS)
        # The leader stops talking to the old address, so this node would never learn the outcome.
        if is_moved and addresses and self._driver.status().member_id == request.ID:
            raise EtcdError(errors.UPDATE_OF_SELF)
        await self._change_member(UpdateMember(request.ID, address), caller)
        return MemberUpdateResponse(header=self._etcd.header(0), members=self._members(caller))

    async def promote(self, caller: Caller, request: MemberPromoteRequest) -> MemberPromoteResponse:
        caller.must_be_allowed(Admin())
        await self._change(PromoteLearner(request.ID), caller)
        return MemberPromoteResponse(header=self._etcd.header(0), members=self._members(caller))

    async def remove(self, caller: Caller, request: MemberRemoveRequest) -> MemberRemoveResponse:
        caller.must_be_allowed(Admin())
        await self._change_member(RemoveMember(request.ID), caller)
        return MemberRemoveResponse(header=self._etcd.header(0), members=self._members(caller))

    async def _change_member(self, change: RemoveMember | UpdateMember, caller: Caller) -> None:
        """Apply a member change. If it affects the leader, leadership is transferred first."""
        try:
            await self._change(change, caller)
        except Refused as refused:
            if dict(refused.problem.fields).get("reason") != RefusalReason.LEADER_ITSELF:
                raise
            driver = self._driver
            deadline = driver.deadline(TIMEOUT_SECONDS)
            transfer = TransferRequest(driver.next_id(), None, deadline, caller.authorize)
            unless_failed(await driver.ask(transfer))
            await self._change(change, caller)

    async def _change(self, change: ConfigChange, caller: Caller) -> None:
        driver = self._driver
        deadline = driver.deadline(TIMEOUT_SECONDS)
        unless_failed(
            await driver.ask(
                ConfigChangeRequest(driver.next_id(), change, None, deadline, caller.authorize)
            )
        )
        # The response lists this node's view of the members, so a follower must catch up first.
        await self._etcd.service.barrier(TIMEOUT_SECONDS)

    def _members(self, caller: Caller) -> list[Member]:
        tls = self._driver.peer_tls
        peer_scheme = "https" if tls is not None and tls.encrypts else "http"
        return [
            Member(
                ID=member.id,
                name=member.name,
                peerURLs=[f"{peer_scheme}://{member.peer_url}"],
                clientURLs=[member.client_url],
                isLearner=not member.voter,
            )
            for member in self._etcd.service.cluster_for(caller).members
        ]


def _address(peer_urls: Sequence[str]) -> str:
    """Return the HOST:PORT of a member, which must have exactly one peer URL."""
    try:
        (url,) = map(urlsplit, peer_urls)
        if url.hostname and url.port:
            return url.netloc
    except ValueError:
        pass  # several URLs, or no port
    raise EtcdError(errors.BAD_MEMBER_URLS)
