"""Admin requests to the leader: membership changes and leadership transfers.

Any node accepts them, and forwards them like writes (`raftkv.node.requests.pending`). The leader
responds once the outcome is known. For a change, that is when its entry is committed (for a
replacement, when the joint configuration has been left) or overwritten. For a transfer, it is when
the new leader has committed an entry of its own term, which the old leader learns as a follower.
The response is therefore valid even if leadership changes in between. The core decides which
changes are allowed, and runs one at a time (`raftkv.raft.membership`).
"""

from collections.abc import Callable
from typing import Final, override

import msgspec

from raftkv.kv.users import Users
from raftkv.node.core import Core
from raftkv.node.events import ConfigChangeRequest, Result, Tick, TransferRequest
from raftkv.node.messages import (
    AdminReply,
    ConfigChanged,
    Failure,
    FailureCode,
    ForwardAdmin,
    PeerMessage,
    RequestId,
    Transferred,
)
from raftkv.node.part import Part
from raftkv.node.requests.authorization import refusal_of
from raftkv.node.requests.pending import ForwardingQueue, Origin, Pending
from raftkv.node.settings import NodeSettings
from raftkv.raft import NodeId, RawNode, Role
from raftkv.raft.configuration import (
    AddLearner,
    PromoteLearner,
    ReplaceMember,
    decode_config_change,
    encode_config_change,
)
from raftkv.raft.errors import ConfigChangeRefused, RefusalReason
from raftkv.raft.messages import Index, Term

# Reasons to refuse a transfer, in addition to the core's.
NOT_TRANSFERRED: Final = "not_transferred"
SILENT: Final = "silent"

# Temporary refusals: the request is retried until its deadline.
_RETRIED: Final = (RefusalReason.NOT_LEADER, RefusalReason.NOT_READY)

# Limit on pending admin requests per node. Administrators and operators send one at a time.
_PENDING_MAX: Final = 64

_FULL = Failure(FailureCode.OVERLOADED, "too many admin requests are in flight on this node")
_UNKNOWN = Failure(FailureCode.UNKNOWN, "the outcome of the request is unknown")
_LINK_BROKE = Failure(
    FailureCode.UNKNOWN, "the connection to the leader broke after the request was sent to it"
)
_OVERWRITTEN = Failure(
    FailureCode.NO_LEADER, "the leader was deposed before the change was committed"
)


class _AdminRequest(Pending, eq=False):
    """An admin request. ``command`` is an encoded change, or empty for a transfer."""

    config_index: int | None = None  # if set, the change requires this configuration index
    target: NodeId | None = None  # the transfer's target; None picks the best voter
    # The leader's latest temporary refusal, reported if the deadline passes.
    refusal: Failure | None = None
    term: Term = 0  # in which the leader has started it
    index: Index = 0  # of a started change's entry


class AdminRequests(Part):
    """Forwards admin requests to the leader, which tracks them until they complete."""

    def __init__(
        self,
        settings: NodeSettings,
        *,
        incarnation: int,
        respond: Callable[[RequestId, Result], None],
        send: Callable[[NodeId, PeerMessage], None],
        users_in_force: Callable[[], Users | None],
        obstacle_to_voting: Callable[[NodeId], tuple[str, bool]],
        unfit_to_lead: Callable[[], tuple[NodeId, ...]],
    ) -> None:
        """``users_in_force`` returns the current users, or None if a change is still unapplied.

        The last two callbacks are those of `raftkv.node.cluster.health.Health`.
        """
        self._obstacle_to_voting = obstacle_to_voting
        self._unfit_to_lead = unfit_to_lead
        self._users_in_force = users_in_force
        self._incarnation = incarnation
        self._settings = settings
        self._respond = respond
        self._send = send
        self.pending: ForwardingQueue[_AdminRequest] = ForwardingQueue()
        self.running_requests: list[_AdminRequest] = []  # on this leader

    def __len__(self) -> int:
        return self.pending.held_count + len(self.pending.forwarded) + len(self.running_requests)

    # ---- events -----------------------------------------------------------------------------

    def on_request(self, request: ConfigChangeRequest | TransferRequest) -> None:
        admin = _AdminRequest(request.id, b"", request.deadline, authorize=request.authorize)
        if isinstance(request, TransferRequest):
            admin.target = request.target
        else:
            admin.command = encode_config_change(request.change)
            admin.config_index = request.config_index
        if len(self) >= _PENDING_MAX:
            self._respond(admin.id, _FULL)
        else:
            self.pending.hold(admin)

    @override
    def on_cancel(self, request_id: RequestId) -> None:
        self.pending.cancel(request_id)

    @override
    def on_peer_up(self, core: Core, peer: NodeId) -> None:
        self.pending.peer_up(peer)

    @override
    def on_peer_down(self, core: Core, peer: NodeId) -> None:
        """Fail the requests forwarded to this peer, whose outcome is now unknown."""
        for admin in self.pending.lose_peer(peer):
            self._settle(admin, _LINK_BROKE)

    def on_forward(self, core: Core, sender: NodeId, message: ForwardAdmin, now: float) -> None:
        """Start a forwarded request now, or return it to its sender."""
        origin = Origin(sender, message.incarnation, message.id, message.users_revision)
        admin = _AdminRequest(message.id, message.change, now, origin)
        admin.config_index, admin.target = message.config_index, message.target
        if core.raft.role.kind is not Role.LEADER or not self._start(admin, core.raft):
            self._send(sender, AdminReply(message.incarnation, message.id, admin.refusal, True))

    def on_reply(self, _core: Core, sender: NodeId, message: AdminReply, _now: float) -> None:
        """Handle the leader's response to a forwarded request."""
        if message.incarnation != self._incarnation:
            return
        admin = self.pending.take_forwarded(sender, message.id, is_returned=message.is_returned)
        if admin is None:
            return
        if not message.is_returned:
            self._settle(admin, message.result or _UNKNOWN)
        elif not admin.cancelled:
            admin.refusal = message.result if isinstance(message.result, Failure) else None
            self.pending.hold(admin)

    @override
    def is_idle(self, core: Core) -> bool:
        return not len(self)

    @override
    def on_tick(self, core: Core, tick: Tick, now: float) -> None:
        self.pending.tick()
        if core.raft.role.kind is Role.LEADER:
            self._promote_learners(core.raft)

    def _promote_learners(self, raft: RawNode) -> None:
        """Promote a learner that was added with that wish, once it can do a voter's job."""
        for learner in raft.learners_to_promote():
            if not self._obstacle_to_voting(learner)[0]:
                raft.propose_config(PromoteLearner(learner))
                return

    @override
    def expire(self, now: float, no_leader: Failure) -> None:
        for admin in self.pending.expire_held(now):
            self._settle(admin, admin.refusal or no_leader)
        for admin in self.pending.expire_forwarded(now):
            self._settle(admin, _UNKNOWN)
        for running in self.running_requests.copy():
            # The deadline of a forwarded request is enforced by its sender.
            if running.origin is None and running.deadline <= now:
                self._end(running, _UNKNOWN)

    # ---- once per turn ----------------------------------------------------------------------

    def turn(self, raft: RawNode) -> None:
        """Start or forward the held requests, and respond to the completed ones."""
        if self.pending.held_count:
            self._offer(raft)
        for running in self.running_requests.copy():
            if running.command:
                self._follow_change(running, raft)
            else:
                self._follow_transfer(running, raft)

    def _offer(self, raft: RawNode) -> None:
        if raft.role.kind is Role.LEADER:
            for admin in self.pending.take_held():
                if not self._start(admin, raft):
                    self.pending.hold(admin)
            return
        leader = self.pending.forward_target(raft.leader_id)
        users = self._users_in_force()
        if leader is None or users is None:
            return
        requests = [admin for admin in self.pending.take_held() if self._authorize(admin, users)]
        self.pending.sent(leader, requests)
        for admin in requests:
            message = ForwardAdmin(
                self._incarnation,
                admin.id,
                admin.command,
                admin.config_index,
                admin.target,
                users.revision,
            )
            self._send(leader, message)

    def _authorize(self, admin: _AdminRequest, users: Users) -> bool:
        """Return whether the request is authorized, and reject it if it is not."""
        refusal = refusal_of(admin.authorize, users)
        if refusal is not None:
            self._settle(admin, refusal)
        return refusal is None

    def _start(self, admin: _AdminRequest, raft: RawNode) -> bool:
        """Start or refuse a request on the leader. Return False if it should be retried."""
        users = self._users_in_force()
        if users is None or (admin.origin is not None and admin.origin.is_outdated(users)):
            return False
        if not self._authorize(admin, users):
            return True
        return (
            self._start_change(admin, raft) if admin.command else self._start_transfer(admin, raft)
        )

    def _start_change(self, admin: _AdminRequest, raft: RawNode) -> bool:
        try:
            change = decode_config_change(admin.command)
        except ValueError:
            self._settle(admin, Failure(FailureCode.INVALID, "unknown configuration change"))
            return True
        if admin.config_index not in (None, raft.config_index):
            detail = f"the current configuration has index {raft.config_index}"
            self._settle(admin, Failure(FailureCode.PRECONDITION, detail))
            return True
        if isinstance(change, AddLearner) and raft.conf_state.ids == (raft.id,):
            change = msgspec.structs.replace(change, only_member=self._settings.member(raft.id))
        promoted = change.new if isinstance(change, ReplaceMember) else None
        promoted = change.id if isinstance(change, PromoteLearner) else promoted
        if promoted is not None and promoted in raft.conf_state.learners:
            obstacle, is_final = self._obstacle_to_voting(promoted)
            # If its log is behind, the core refuses at once.
            if is_final or (obstacle and raft.has_caught_up(promoted)):
                detail = f"the learner {promoted:016x} cannot vote: {obstacle}"
                admin.refusal = _refusal(RefusalReason.LEARNER_LAGS, detail)
                if is_final:
                    self._settle(admin, admin.refusal)
                return is_final
        try:
            entry = raft.propose_config(change)
        except ConfigChangeRefused as refused:
            admin.refusal = Failure(FailureCode.REFUSED, refused.detail, str(refused.reason))
            if refused.reason in _RETRIED:
                return False
            self._settle(admin, admin.refusal)
            return True
        admin.term, admin.index = entry.term, entry.index
        self.running_requests.append(admin)
        return True

    def _start_transfer(self, admin: _AdminRequest, raft: RawNode) -> bool:
        if raft.is_bootstrapping or not _has_committed_in_term(raft):
            admin.refusal = _refusal(RefusalReason.NOT_READY, "the leader has just been elected")
            return False
        target = admin.target or best_successor(raft, self._unfit_to_lead())
        refusal = self._check_target(target, raft)
        if refusal is not None:
            self._settle(admin, refusal)
        elif target == raft.id:
            self._settle(admin, Transferred(raft.id, raft.term))
        else:
            assert target is not None
            raft.transfer_leader(target)
            admin.term, admin.target = raft.term, target
            self.running_requests.append(admin)
        return True

    def _check_target(self, target: NodeId | None, raft: RawNode) -> Failure | None:
        if target is None:
            return _refusal(SILENT, "no other responsive voter could take over")
        if target == raft.id:
            return None
        if target not in raft.conf_state.ids:
            return _refusal(RefusalReason.UNKNOWN_MEMBER, f"no member has the id {target:016x}")
        if target not in raft.conf_state.voters:
            return _refusal(RefusalReason.NOT_A_VOTER, "only a voter can lead")
        if raft.progress[target].silent_ticks > self._settings.election_ticks:
            return _refusal(SILENT, "the target is unresponsive")
        if raft.transferee not in (None, target):
            detail = "leadership is being transferred to another member"
            return _refusal(RefusalReason.CHANGE_IN_PROGRESS, detail)
        return None

    # ---- requests in progress ---------------------------------------------------------------

    def _follow_change(self, change: _AdminRequest, raft: RawNode) -> None:
        index = change.index
        if raft.commit_index < index:
            return
        term = raft.term_of(index)
        if term is None:
            result: Result = _UNKNOWN  # a snapshot has replaced that part of the log
        elif term != change.term:
            result = _OVERWRITTEN
        elif raft.conf_state.is_joint and raft.config_index == index:
            return
        elif raft.config_index > raft.commit_index:
            return  # the second half of this change, or a later change, is uncommitted
        else:
            result = ConfigChanged(raft.config_index)
        self._end(change, result)

    def _follow_transfer(self, transfer: _AdminRequest, raft: RawNode) -> None:
        result: Result
        if raft.term == transfer.term:
            if raft.role.kind is not Role.LEADER or raft.transferee == transfer.target:
                return
            detail = "the target did not take over in time"
            result = _refusal(NOT_TRANSFERRED, detail)
        elif raft.leader_id is None or not _has_committed_in_term(raft):
            return
        elif raft.leader_id == transfer.target:
            result = Transferred(raft.leader_id, raft.term)
        else:
            result = _refusal(NOT_TRANSFERRED, f"member {raft.leader_id:016x} became the leader")
        self._end(transfer, result)

    def _end(self, running: _AdminRequest, result: Result) -> None:
        self.running_requests.remove(running)
        self._settle(running, result)

    def _settle(self, admin: _AdminRequest, result: Result) -> None:
        if admin.origin is None:
            if self.pending.settle(admin):
                self._respond(admin.id, result)
            return
        assert isinstance(result, ConfigChanged | Transferred | Failure)
        origin = admin.origin
        self._send(origin.peer, AdminReply(origin.incarnation, origin.id, result, False))


def best_successor(
    raft: RawNode, avoid: tuple[NodeId, ...] = (), *, may_be_silent: bool = False
) -> NodeId | None:
    """Return the best voter to transfer leadership to: responsive and most up to date.

    Voters in ``avoid`` are a last resort. An unresponsive voter is chosen only if all of them are
    unresponsive and ``may_be_silent`` is set.
    """
    candidates = [
        (progress.silent_ticks > raft.config.election_ticks, peer in avoid, -progress.match, peer)
        for peer, progress in raft.progress.items()
        if peer in raft.conf_state.voters and peer != raft.id
    ]
    if not candidates:
        return None
    is_silent, _, _, best = min(candidates)
    return None if is_silent and not may_be_silent else best


def _has_committed_in_term(raft: RawNode) -> bool:
    return raft.term_of(raft.commit_index) == raft.term


def _refusal(reason: str, detail: str) -> Failure:
    return Failure(FailureCode.REFUSED, detail, str(reason))
