"""Orders to the leader: to change the membership, or to hand leadership on.

Taken by any node, carried out by the leader; the way of an order there is that of a write
(`raftkv.node.pending`). What the leader has begun is answered when its fate is known: a change when
the entry that holds it is committed (a replacement, when its joint configuration was left), or
another took its place; a transfer when the new leader has committed an entry of its own term, which
the old leader learns as a follower. So the promise of the answer does not depend on who leads
meanwhile. What may be done and when is the core's to say (`raftkv.raft.membership`); it does one
change at a time.

Owned by the node class, which shows it the core once a turn.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from raftkv.kv.users import Users
from raftkv.node.authorization import refusal_of
from raftkv.node.events import Answer, ConfigChangeRequest, TransferRequest
from raftkv.node.messages import (
    ConfigChanged,
    Failure,
    FailureCode,
    ForwardOrder,
    OrderReply,
    PeerMessage,
    RequestId,
    Transferred,
)
from raftkv.node.pending import OnTheWay, Origin, Pending
from raftkv.node.settings import NodeSettings
from raftkv.raft import NodeId, RawNode, Role
from raftkv.raft.configuration import (
    AddLearner,
    PromoteLearner,
    decode_config_change,
    encode_config_change,
)
from raftkv.raft.errors import ConfigChangeRefused, RefusalReason
from raftkv.raft.messages import EntryId, Term

# Reasons to refuse a transfer, beside those that the core knows.
NOT_TRANSFERRED: Final = "not_transferred"
SILENT: Final = "silent"

# The leader may begin such a one a little later.
_RETRIED: Final = (RefusalReason.NOT_LEADER, RefusalReason.NOT_READY)

# Orders that one node has not answered: people and operators give them, one after the other.
_PENDING_MAX: Final = 64

_FULL = Failure(FailureCode.OVERLOADED, "too many orders are in flight on this node")
_UNKNOWN = Failure(FailureCode.UNKNOWN, "whether the order was carried out is not known")
_LINK_BROKE = Failure(
    FailureCode.UNKNOWN, "the connection to the leader broke after the order was sent to it"
)
_OVERWRITTEN = Failure(
    FailureCode.NO_LEADER, "the leader was deposed before the change was committed"
)


class _Order(Pending, eq=False):
    """One order. Its ``command`` is an encoded change; empty: a transfer."""

    config_index: int | None = None  # the change is meant for this configuration
    target: NodeId | None = None  # of a transfer; None: whoever fits best
    # Why it is still held, if a leader said so.
    refusal: Failure | None = None


class _Change(msgspec.Struct, eq=False):
    order: _Order
    entry: EntryId


class _Transfer(msgspec.Struct, eq=False):
    order: _Order
    target: NodeId
    term: Term  # of the leader that hands over


class Orders:
    """See the module docstring."""

    def __init__(
        self,
        settings: NodeSettings,
        *,
        incarnation: int,
        answer: Callable[[RequestId, Answer], None],
        send: Callable[[NodeId, PeerMessage], None],
        users_in_force: Callable[[], Users | None],
    ) -> None:
        """``users_in_force`` returns None while a change of the users waits to be applied."""
        self._users_in_force = users_in_force
        self._incarnation = incarnation
        self._settings = settings
        self._answer = answer
        self._send = send
        self.pending: OnTheWay[_Order] = OnTheWay()
        self.begun: list[_Change | _Transfer] = []  # on this leader

    def __len__(self) -> int:
        """How many orders are not answered yet."""
        return self.pending.held_count + len(self.pending.forwarded) + len(self.begun)

    # ---- events -----------------------------------------------------------------------------

    def on_change(self, request: ConfigChangeRequest) -> None:
        """A client wants to change the membership."""
        change = encode_config_change(request.change)
        order = _Order(request.id, change, request.deadline, authorize=request.authorize)
        order.config_index = request.config_index
        self._hold(order)

    def on_transfer(self, request: TransferRequest) -> None:
        """A client wants leadership to move."""
        order = _Order(request.id, b"", request.deadline, authorize=request.authorize)
        order.target = request.target
        self._hold(order)

    def _hold(self, order: _Order) -> None:
        if len(self) >= _PENDING_MAX:
            self._answer(order.id, _FULL)
        else:
            self.pending.hold(order)

    def on_peer_down(self, peer: NodeId) -> None:
        """What was forwarded to this peer and not answered is unknown."""
        for order in self.pending.lose_peer(peer):
            self._settle(order, _LINK_BROKE)

    def on_forward(self, sender: NodeId, message: ForwardOrder, raft: RawNode, now: float) -> None:
        """A peer takes this node for the leader: begin its order now, or give it back."""
        origin = Origin(sender, message.incarnation, message.id, message.users_revision)
        order = _Order(message.id, message.change, now, origin, config_index=message.config_index)
        order.target = message.target
        if raft.role.kind is not Role.LEADER or not self._begin(order, raft):
            self._send(sender, OrderReply(message.incarnation, message.id, order.refusal, True))

    def on_reply(self, sender: NodeId, message: OrderReply) -> None:
        """The leader answers an order that was forwarded to it."""
        if message.incarnation != self._incarnation:
            return
        order = self.pending.answered(sender, message.id, gives_back=message.is_given_back)
        if order is None:
            return
        if not message.is_given_back:
            self._settle(order, message.answer or _UNKNOWN)
        elif not order.cancelled:
            order.refusal = message.answer if isinstance(message.answer, Failure) else None
            self.pending.hold(order)

    def tick(self, raft: RawNode) -> None:
        """A tick passed: try again what was held again, and promote who asked for it."""
        self.pending.tick()
        for learner in raft.learners_to_promote():
            try:
                raft.propose_config(PromoteLearner(learner))
            except ConfigChangeRefused:
                break

    def expire(self, now: float, no_leader: Failure) -> None:
        """Answer what waited until its deadline."""
        for order in self.pending.expire_held(now):
            self._settle(order, order.refusal or no_leader)
        for order in self.pending.expire_forwarded(now):
            self._settle(order, _UNKNOWN)
        for running in self.begun.copy():
            # An order of a peer has its deadline there.
            if running.order.origin is None and running.order.deadline <= now:
                self._end(running, _UNKNOWN)

    # ---- once a turn ------------------------------------------------------------------------

    def turn(self, raft: RawNode) -> None:
        """Begin or forward what is held, and answer what is done."""
        if self.pending.held_count:
            self._offer(raft)
        for running in self.begun.copy():
            if isinstance(running, _Change):
                self._follow_change(running, raft)
            else:
                self._follow_transfer(running, raft)

    def _offer(self, raft: RawNode) -> None:
        if raft.role.kind is Role.LEADER:
            for order in self.pending.take_held():
                if not self._begin(order, raft):
                    self.pending.hold(order)
            return
        leader = self.pending.leader_to_ask(raft.leader_id)
        users = self._users_in_force()
        if leader is None or users is None:
            return
        orders = [order for order in self.pending.take_held() if self._authorize(order, users)]
        self.pending.sent(leader, orders)
        for order in orders:
            message = ForwardOrder(
                self._incarnation,
                order.id,
                order.command,
                order.config_index,
                order.target,
                users.revision,
            )
            self._send(leader, message)

    def _authorize(self, order: _Order, users: Users) -> bool:
        """Return whether ``users`` allow the order; refuse it otherwise."""
        refusal = refusal_of(order.authorize, users)
        if refusal is not None:
            self._settle(order, refusal)
        return refusal is None

    def _begin(self, order: _Order, raft: RawNode) -> bool:
        """Begin or refuse an order on the leader; False if it may be tried again."""
        users = self._users_in_force()
        if users is None or (order.origin is not None and order.origin.is_outdated(users)):
            return False
        if not self._authorize(order, users):
            return True
        return (
            self._begin_change(order, raft) if order.command else self._begin_transfer(order, raft)
        )

    def _begin_change(self, order: _Order, raft: RawNode) -> bool:
        try:
            change = decode_config_change(order.command)
        except ValueError:
            self._settle(order, Failure(FailureCode.INVALID, "this is no known change"))
            return True
        if order.config_index not in (None, raft.config_index):
            detail = f"the present configuration is that of index {raft.config_index}"
            self._settle(order, Failure(FailureCode.PRECONDITION, detail))
            return True
        if isinstance(change, AddLearner) and raft.conf_state.ids == (raft.id,):
            change = msgspec.structs.replace(change, only_member=self._settings.member(raft.id))
        try:
            entry = raft.propose_config(change)
        except ConfigChangeRefused as refused:
            order.refusal = Failure(FailureCode.REFUSED, refused.detail, str(refused.reason))
            if refused.reason in _RETRIED:
                return False
            self._settle(order, order.refusal)
            return True
        self.begun.append(_Change(order, entry))
        return True

    def _begin_transfer(self, order: _Order, raft: RawNode) -> bool:
        if raft.is_bootstrapping or not _has_committed_in_term(raft):
            order.refusal = _refusal(RefusalReason.NOT_READY, "the leader has just been elected")
            return False
        target = (
            best_successor(raft, self._settings.election_ticks) if order.target is None else None
        )
        target = order.target if order.target is not None else target
        refusal = self._check_target(target, raft)
        if refusal is not None:
            self._settle(order, refusal)
        elif target == raft.id:
            self._settle(order, Transferred(raft.id, raft.term))
        else:
            assert target is not None
            raft.transfer_leader(target)
            self.begun.append(_Transfer(order, target, raft.term))
        return True

    def _check_target(self, target: NodeId | None, raft: RawNode) -> Failure | None:
        if target is None:
            return _refusal(SILENT, "no other voter answers that could lead")
        if target == raft.id:
            return None
        if target not in raft.conf_state.ids:
            return _refusal(RefusalReason.UNKNOWN_MEMBER, f"no member has the id {target:016x}")
        if target not in raft.conf_state.voters:
            return _refusal(RefusalReason.NOT_A_VOTER, "only a voter can lead")
        if raft.progress[target].silent_ticks > self._settings.election_ticks:
            return _refusal(SILENT, "the target does not answer")
        if raft.transferee not in (None, target):
            detail = "leadership is being handed to another member"
            return _refusal(RefusalReason.CHANGE_IN_PROGRESS, detail)
        return None

    # ---- what was begun ---------------------------------------------------------------------

    def _follow_change(self, change: _Change, raft: RawNode) -> None:
        index = change.entry.index
        if raft.commit_index < index:
            return
        term = raft.term_of(index)
        if term is None:
            answer: Answer = _UNKNOWN  # a snapshot took the place of the log
        elif term != change.entry.term:
            answer = _OVERWRITTEN
        elif raft.conf_state.is_joint and raft.config_index == index:
            return
        elif raft.config_index > raft.commit_index:
            return  # the second half of this change, or already another
        else:
            answer = ConfigChanged(raft.config_index)
        self._end(change, answer)

    def _follow_transfer(self, transfer: _Transfer, raft: RawNode) -> None:
        answer: Answer
        if raft.term == transfer.term:
            if raft.role.kind is not Role.LEADER or raft.transferee == transfer.target:
                return
            detail = "the target did not take over in time"
            answer = _refusal(NOT_TRANSFERRED, detail)
        elif raft.leader_id is None or not _has_committed_in_term(raft):
            return
        elif raft.leader_id == transfer.target:
            answer = Transferred(transfer.target, raft.term)
        else:
            answer = _refusal(NOT_TRANSFERRED, f"member {raft.leader_id:016x} leads now")
        self._end(transfer, answer)

    def _end(self, running: _Change | _Transfer, answer: Answer) -> None:
        self.begun.remove(running)
        self._settle(running.order, answer)

    def _settle(self, order: _Order, answer: Answer) -> None:
        if order.origin is None:
            if self.pending.settle(order):
                self._answer(order.id, answer)
            return
        assert isinstance(answer, ConfigChanged | Transferred | Failure)
        origin = order.origin
        self._send(origin.peer, OrderReply(origin.incarnation, origin.id, answer, False))


def best_successor(
    raft: RawNode,
    election_ticks: int,
    avoid: tuple[NodeId, ...] = (),
    *,
    may_be_silent: bool = False,
) -> NodeId | None:
    """The voter that this leader should hand over to: one that answers and lacks least.

    Rather one that is not to be avoided; a silent one only if ``may_be_silent`` and all are.
    """
    candidates = [
        (progress.silent_ticks > election_ticks, peer in avoid, -progress.match, peer)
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


PAUSE_SECONDS = 1.0
# A node that drains takes no leadership (`takes_leadership`): when all drain at once, as those of a
# deleted cluster, each would hand it straight on. Whom this leader asked without success is one of
# them, or cannot be reached.
ASK_AGAIN_SECONDS = 3.0


class HandOver:
    """When and to whom a node hands leadership on: while it drains, and when its disk stalls.

    Holds the wish to drain and the pace; the core does the transfer (thesis 3.10).
    """

    def __init__(self) -> None:
        self.is_draining = False
        self._avoid: tuple[NodeId, ...] = ()
        self._not_before = float("-inf")
        self._asked_at: dict[NodeId, float] = {}

    @property
    def takes_leadership(self) -> bool:
        """Whether to campaign when a leader asks for it: it would have to be handed on at once."""
        return not self.is_draining

    def drain(self, avoid: tuple[NodeId, ...], *, draining: bool) -> None:
        """Start or undo the drain; ``avoid`` are members that will restart next."""
        self.is_draining = draining
        self._avoid = avoid

    def run(self, raft: RawNode, now: float, election_ticks: int) -> None:
        """Start a transfer to the most caught-up voter, if this node leads and it is time.

        Rather to one that was heard of within an election timeout, and among those rather to
        one that is not to be avoided, but to another if there is no such. Nobody is asked twice
        in a while: each transfer that fails stops the writes for an election timeout.
        """
        if (
            raft.role.kind is not Role.LEADER
            or raft.transferee is not None
            or now < self._not_before
        ):
            return
        asked = {peer for peer, at in self._asked_at.items() if now - at < ASK_AGAIN_SECONDS}
        avoid = (*self._avoid, *asked)
        target = best_successor(raft, election_ticks, avoid, may_be_silent=True)
        if target is not None and target not in asked:
            self._not_before = now + PAUSE_SECONDS
            self._asked_at[target] = now
            raft.transfer_leader(target)
