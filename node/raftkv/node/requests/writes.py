"""Client writes from arrival to response: admission, batching, forwarding and deadlines.

A write's state determines what its client may be promised after a failure
(`raftkv.node.requests.pending`). Every request that is not canceled gets exactly one response.

The leader batches all held writes into one entry, up to the batch limits. Other nodes forward them.

`Writes._gate` says why all of them must wait, if so. A single write that cannot be accepted yet,
because it needs space, is parked on the node that has its client, and offered again from time to
time. It occupies neither the leader nor the connection to it, so no other write waits behind it.
"""

from collections.abc import Callable
from math import inf
from typing import override

from raftkv.kv import slots
from raftkv.kv.commands import (
    EnableEtcd,
    LeaderCommand,
    Once,
    RaiseLevel,
    decode_command,
    is_change_of_users,
    join_batch,
)
from raftkv.kv.outcomes import Replayed, SessionRequired, StaleWrite, decode_outcome, encode_outcome
from raftkv.kv.replays import query_for
from raftkv.kv.store import AppliedEntry, Store
from raftkv.kv.users import NO_USERS
from raftkv.node.core import Core
from raftkv.node.events import (
    Authorize,
    Consistency,
    LockRequest,
    PermitRequest,
    ReadRequest,
    Result,
    Tick,
    WriteRequest,
)
from raftkv.node.messages import (
    Failure,
    FailureCode,
    ForwardReplies,
    ForwardWrites,
    PeerMessage,
    RequestId,
)
from raftkv.node.part import Part
from raftkv.node.requests.authorization import UserTracker, refusal_of
from raftkv.node.requests.lock_waits import LockWaits
from raftkv.node.requests.pending import (
    FULL,
    NO_LEADER,
    Origin,
    PendingWrite,
    PendingWrites,
    ReplyBuffer,
)
from raftkv.node.requests.permit_waits import PermitWaits
from raftkv.node.requests.throttle import Kind, Throttle, kind_of
from raftkv.node.requests.upkeep import NO_HOUSEKEEPING, Upkeep
from raftkv.node.settings import NodeSettings
from raftkv.node.space.quota import Quota, Shortage, bare_release
from raftkv.node.space.verdict import UNLIMITED_HEADROOM
from raftkv.node.tuning import REQUEST_SECONDS, RETRY_SECONDS, SLOW_TICK_SECONDS
from raftkv.node.waits import Wait
from raftkv.raft import NodeId, ProposalDropped, RawNode, Role
from raftkv.raft.messages import Index
from raftkv.storage.recovery import Recovered

# A restarted node that hears from no leader for this many election timeouts assumes there is none.
_GRACE_ELECTIONS = 5
# Writes that are slowed for the sake of watchers are passed on at this interval. Parked writes are
# offered again at the same interval, and on every tick while the store shrinks.
_PAUSE_SECONDS = SLOW_TICK_SECONDS / 2

# Large writes cannot use up the capacity for small ones, and neither can for renewals.
_SHARE_OF_LIMITS = {Kind.LARGE: 1.0, Kind.SMALL: 1.25, Kind.RENEWAL: 2.0}

_ENDED_BY_APPLYING = (Wait.USERS, Wait.UPGRADE)

_REFUSALS = {
    FailureCode.OVERLOADED: "too many requests are in flight on the leader",
    FailureCode.IDEMPOTENCY_FULL: (
        "the limit on idempotency records is reached: retry when some have expired"
    ),
}
_LINK_BROKE = Failure(
    FailureCode.UNKNOWN, "the connection to the leader broke after the write was sent to it"
)
_SKIPPED = Failure(FailureCode.UNKNOWN, "a snapshot replaced the log entry that held the write")
_LATE = Failure(FailureCode.UNKNOWN, "the deadline passed while the write was being replicated")
_BELOW_FLOOR = Failure(FailureCode.NO_LEADER, "this member is still catching up with its leader")
_BACKLOG = Failure(
    FailureCode.OVERLOADED, "earlier writes used all that the cluster could replicate in time"
)
_GARBLED = Failure(FailureCode.UNKNOWN, "this node cannot decode the leader's response")


class Writes(Part):
    """All pending writes and lock requests of one node."""

    def __init__(
        self,
        settings: NodeSettings,
        *,
        incarnation: int,
        respond: Callable[[RequestId, Result], None],
        send: Callable[[NodeId, PeerMessage], None],
        read: Callable[[ReadRequest], None],
        is_draining: Callable[[], bool] = lambda: False,
        new_commands: Callable[[], tuple[RaiseLevel | EnableEtcd, ...]] = tuple,
    ) -> None:
        self.pending = PendingWrites()
        self.throttle = Throttle(self.pending)
        self.quota = Quota(settings)
        self.upkeep = Upkeep(
            settings, self.quota.retention, self.quota.claim_for_upkeep, new_commands
        )
        self.user_tracker = UserTracker(_GRACE_ELECTIONS * settings.election_ticks)
        #: Why the last `offer` has left writes held.
        self.held_for: Wait | None = None
        #: Whether this node's watchers need the writers to slow down.
        self.is_slowed = False
        self._released_at = -inf  # when slowed writes were last passed on
        self.locks = LockWaits(respond, self._write_own)
        self.permits = PermitWaits(respond, self._write_own)
        self.replies = ReplyBuffer()
        self.replayed_count = 0  # responses replayed from an idempotency record
        self._settings = settings
        self._incarnation = incarnation
        self._respond = respond
        self._send = send
        self._read = read
        self._is_draining = is_draining
        # When parked writes were last offered again, and the store's size at that time.
        self._retried = -inf, 0
        self._last_own_id = 0
        self._now = 0.0  # the time of the current turn

    def __len__(self) -> int:
        return len(self.pending) + len(self.locks) + len(self.permits)

    @property
    def waits_for(self) -> Wait | None:
        """Why writes are waiting before the log, if any are."""
        pending = self.pending
        if pending.held_count and self.held_for:
            return self.held_for
        return Wait.SPACE if pending.parked else None

    # ---- events -----------------------------------------------------------------------------

    def on_write(self, request: WriteRequest) -> None:
        if self._is_full(request.command):
            self._respond(request.id, FULL)
        else:
            self.pending.hold(
                PendingWrite(
                    request.id,
                    request.command,
                    request.deadline,
                    None,
                    request.authorize,
                    client_deadline=request.client_deadline,
                )
            )

    def on_lock(self, request: LockRequest) -> None:
        if self._is_full(request.command) or len(self.locks) >= self._settings.pending_requests_max:
            self._respond(request.id, FULL)
            return
        then = self.locks.ask(request)
        self.pending.hold(
            PendingWrite(
                request.id, request.command, request.deadline, None, request.authorize, then=then
            )
        )

    def on_permit(self, _core: Core, request: PermitRequest, _now: float) -> None:
        if len(self) >= self._settings.pending_requests_max:
            self._respond(request.id, FULL)
        else:
            self.permits.ask(request)

    @override
    def on_recovered(self, core: Core, recovered: Recovered) -> None:
        self.user_tracker.is_joining = recovered.last_index == 0

    @override
    def on_cancel(self, request_id: RequestId) -> None:
        is_dropped = self.pending.cancel(request_id)
        self.locks.cancel(request_id, is_dropped=is_dropped)
        self.permits.cancel(request_id)

    @override
    def on_peer_up(self, core: Core, peer: NodeId) -> None:
        self.pending.peer_up(peer)

    @override
    def on_peer_down(self, core: Core, peer: NodeId) -> None:
        """Fail the writes forwarded to this peer, whose outcome is now unknown."""
        for write in self._finished(self.pending.lose_peer(peer)):
            self._settle(write, _LINK_BROKE)

    def on_forward(self, core: Core, sender: NodeId, message: ForwardWrites, now: float) -> None:
        """Accept the writes that a follower has forwarded, or return them if not the leader."""
        is_leader = core.raft.role.kind is Role.LEADER
        for request_id, command in message.writes:
            origin = Origin(sender, message.incarnation, request_id, message.users_revision)
            if not is_leader:
                self.replies.add(origin, None)
            elif not _is_command(command):
                self.replies.add(origin, FailureCode.INVALID)
            elif self._is_full(command):
                # A failure code rather than None, which would make the sender retry immediately.
                self.replies.add(origin, FailureCode.OVERLOADED)
            else:
                deadline = now + RETRY_SECONDS  # then it is returned to its sender
                self.pending.hold(PendingWrite(request_id, command, deadline, origin))

    def on_forward_replies(
        self, _core: Core, sender: NodeId, message: ForwardReplies, _now: float
    ) -> None:
        """Handle the leader's responses to forwarded writes."""
        if message.incarnation != self._incarnation:
            return
        for request_id, reply in message.replies:
            write = self.pending.take_forwarded(sender, request_id, is_returned=reply is None)
            if write is None:
                continue
            self._finished([write])
            if reply is None:
                self._hold_again(write)
            elif reply == FailureCode.QUOTA:
                refusal = Failure(FailureCode.QUOTA, message.reason)
                self._refuse(write, refusal, may_wait=message.may_fit_later)
            else:
                self._settle(write, _decode_reply(reply))

    @override
    def is_idle(self, core: Core) -> bool:
        return not (self.pending.has_any or self.locks or self.permits)

    @override
    def on_tick(self, core: Core, tick: Tick, now: float) -> None:
        """Allow returned writes to be retried, and time out lock waiters.

        A draining node ends all lock waits, because they would outlive it and leave orphaned places
        in the queue.
        """
        self.pending.tick()
        self._now, self.is_slowed = now, tick.slows_writes
        self.locks.expire(inf if self._is_draining() else now)
        self.permits.tick(now, is_draining=self._is_draining())
        self.upkeep.tick(now)
        self.user_tracker.tick()
        self.retry_parked(now, core.store)

    def retry_parked(self, now: float, store: Store) -> None:
        """Offer a batch of the parked writes again."""
        pending, settings = self.pending, self._settings
        if not pending.parked:
            return
        # Give up early: if a retry were in flight at the deadline, its outcome would be unknown.
        for write in pending.expire_parked(now + 2.5 * _PAUSE_SECONDS):
            assert write.refusal is not None
            self._settle(write, write.refusal)
        at, size_bytes = self._retried
        if store.logical_bytes < size_bytes or now - at >= _PAUSE_SECONDS:
            self._retried = now, store.logical_bytes
            for write in pending.unpark(settings.batch_commands_max, settings.batch_bytes_max):
                self._hold_again(write)

    @override
    def expire(self, now: float, no_leader: Failure) -> None:
        if not self.pending.has_any:
            return
        for write in self.pending.expire_held(now):
            if write.origin is not None:
                self.replies.add(write.origin, None)
            elif self.throttle.is_holding:
                # Retries of parked writes hold each other up, which must not hide why they wait.
                self._settle(write, write.refusal or _BACKLOG)
            else:
                self._settle(write, _BELOW_FLOOR if self.held_for is Wait.UPGRADE else no_leader)
        for write in self.pending.expire_sent(now):
            self._finished([write])
            self._settle(write, _LATE)
            write.cancelled = True

    # ---- once per turn ----------------------------------------------------------------------

    def offer(self, raft: RawNode, store: Store, cluster_id: str | None, now: float) -> None:
        """Propose the held writes if this node is the leader, and forward them otherwise."""
        self._now = now
        self.throttle.is_holding = False
        if raft.term != self.throttle.term:
            self.throttle = Throttle(self.pending, raft.term)
        is_leader, pending = raft.role.kind is Role.LEADER, self.pending
        if not is_leader and pending.held_count:
            for write in pending.drop_foreign_held():
                self._hold_again(write)
        wait = self._gate(raft, store) if pending.held_count else None
        if is_leader and not (pending.held_count and wait is None):
            self._propose(raft, store, [])
        while pending.held_count and wait is None:
            batch = self._with_sessions(store, cluster_id, self._take_authorized(store))
            if not batch and self.throttle.is_holding:
                wait = Wait.REPLICATION
            if not is_leader:
                self._forward(raft, store, batch)
            elif not self._propose(raft, store, batch):
                wait = Wait.LEADER if raft.transferee else Wait.REPLICATION
            if pending.held_count and wait is None:
                wait = self._gate(raft, store)
        self.held_for = wait
        if self.is_slowed and now - self._released_at >= _PAUSE_SECONDS:
            self._released_at = now

    def take_wish_for_turn(self, core: Core, now: float) -> bool:
        """Return whether applying entries has unblocked a proposal that should not await a tick."""
        wants_turn, self.upkeep.wants_turn = self.upkeep.wants_turn, False
        if self.permits.due:
            held_count = self.pending.held_count
            self.permits.advance(core.store, now)
            wants_turn |= self.pending.held_count > held_count
        if self.held_for in _ENDED_BY_APPLYING and self._gate(core.raft, core.store) is None:
            self.held_for, wants_turn = None, True
        return wants_turn

    def _gate(self, raft: RawNode, store: Store) -> Wait | None:
        """Return why no held write may be passed on now. They are known not to be committed."""
        if store.command_level.is_below_floor:
            return Wait.LEADER if raft.leader_id is None else Wait.UPGRADE
        if self.is_slowed and self._now - self._released_at < _PAUSE_SECONDS:
            return Wait.WATCHERS
        if raft.role.kind is Role.LEADER:
            tracker = self.user_tracker
            is_changing = raft.term != tracker.settled_term and tracker.has_pending(raft, store)
            return Wait.USERS if is_changing else None
        if self.pending.forward_target(raft.leader_id) is None:
            return Wait.LEADER
        is_busy = self.pending.forwarded_bytes >= self._settings.forwarded_bytes_max
        return Wait.REPLICATION if is_busy else None

    def settle_entry(self, entry: AppliedEntry) -> None:
        """Resolve the writes that were proposed at this entry's index, in whichever term."""
        if entry.changed_locks:
            self.locks.granted(entry.grants)
            self.permits.on_changed(entry.changed_locks)
        proposal, lost = self.pending.applied(entry.index, entry.term)
        for write in self._finished(lost):
            self._hold_again(write)
        if proposal is None:
            return
        assert entry.outcomes is not None, "this entry was proposed with commands"
        outcomes = entry.outcomes[proposal.own_count :] if proposal.own_count else entry.outcomes
        for write, outcome in zip(self._finished(proposal.writes), outcomes, strict=True):
            if write.origin is None:
                self._settle(write, outcome)
            else:
                self.replies.add(write.origin, encode_outcome(outcome))

    def skip_to(self, index: Index) -> None:
        """Fail the writes up to ``index`` with an unknown outcome: a snapshot replaced them."""
        for write in self._finished(self.pending.skip_to(index)):
            if write.origin is None:
                self._settle(write, _SKIPPED)
            else:
                self.replies.add(write.origin, FailureCode.UNKNOWN)

    # ---- helpers ----------------------------------------------------------------------------

    def _forward(self, raft: RawNode, store: Store, batch: list[PendingWrite]) -> None:
        if batch and (leader := raft.leader_id) is not None:
            self.pending.sent(leader, batch)
            self.throttle.sent(batch, self._now)
            commands = tuple((write.id, write.command) for write in batch)
            self._send(leader, ForwardWrites(self._incarnation, commands, store.users.revision))

    def _propose(self, raft: RawNode, store: Store, batch: list[PendingWrite]) -> bool:
        """Propose the due leader commands and ``batch``. Return False if the core drops them."""
        housekeeping, proposed_bytes = NO_HOUSEKEEPING, self.pending.proposed_bytes
        if self.quota.can_log and not store.command_level.is_below_floor:
            housekeeping = self.upkeep.collect(
                raft, store, self._now, has_batch=bool(batch), proposed_bytes=proposed_bytes
            )
        else:
            self.upkeep.is_check_due = False
        if housekeeping is NO_HOUSEKEEPING and not batch:
            return True
        proposed_bytes += housekeeping.claimed_bytes
        batch, headroom_bytes = self._admit(store, batch, proposed_bytes) if batch else ([], 0)
        commands = [write.command for write in batch]
        size_bytes = sum(map(len, commands)) + headroom_bytes + housekeeping.claimed_bytes
        commands[:0] = housekeeping.commands
        if not commands:
            return True
        try:
            entry = raft.propose(join_batch(commands))
        except ProposalDropped:
            # Transferring, bootstrapping or overloaded: the writes stay held until their deadline.
            self.pending.put_back(batch)
            self.upkeep.dropped(housekeeping)
            return False
        self.pending.propose(entry, batch, len(housekeeping.commands), size_bytes)
        self.throttle.sent(batch, self._now)
        self.upkeep.written_bytes += size_bytes
        self.upkeep.proposed(housekeeping, entry.index)
        # `ChangeUsers` never shares a batch with another write: see `effort_of`.
        if len(batch) == 1 and is_change_of_users(batch[0].command):
            self.user_tracker.settled_term = None
        return True

    def _admit(
        self, store: Store, batch: list[PendingWrite], proposed_bytes: int
    ) -> tuple[list[PendingWrite], int]:
        """Return the writes of a batch that the quota admits, and the headroom that they claim.

        Park or reject the others.
        """
        # An upper bound on the batch's size: only a single command can exceed the limit.
        most_bytes = max(self._settings.batch_bytes_max, len(batch[0].command))
        quota = self.quota
        if quota.is_open(store, proposed_bytes + most_bytes):
            return batch, 0
        admitted: list[PendingWrite] = []
        claimed_bytes = 0
        for write in batch:
            size_bytes = len(write.command)
            code = quota.refuse(store, proposed_bytes + size_bytes, write.command)
            if code is FailureCode.IDEMPOTENCY_FULL and (release := bare_release(write.command)):
                write.command, code = release, None
            claim: int | Shortage = 0
            if code is None and quota.headroom_bytes != UNLIMITED_HEADROOM:
                claim = quota.claim_headroom(store, proposed_bytes, write.command)
            if isinstance(claim, Shortage):
                refusal = Failure(FailureCode.QUOTA, claim.reason)
                self._decline(write, refusal, may_wait=claim.may_wait)
            elif code is FailureCode.QUOTA:
                may_wait = quota.may_fit_later(store, size_bytes)
                self._decline(write, Failure(code, quota.verdict.reason), may_wait=may_wait)
            elif code is not None:
                self._decline(write, _refusal(code), may_wait=False)
            else:
                admitted.append(write)
                proposed_bytes += size_bytes + claim
                claimed_bytes += claim
        return admitted, claimed_bytes

    def _decline(self, write: PendingWrite, refusal: Failure, *, may_wait: bool) -> None:
        """Refuse a write on the leader, or have it parked on the node that has its client."""
        if write.origin is None:
            self._refuse(write, refusal, may_wait=may_wait)
            return
        replies = self.replies
        if refusal.code is FailureCode.QUOTA:
            if replies.reason not in ("", refusal.detail):
                replies.flush(self._send)  # a message has one reason
            replies.may_fit_later |= may_wait
            replies.reason = refusal.detail
        replies.add(write.origin, refusal.code)

    def _refuse(self, write: PendingWrite, refusal: Failure, *, may_wait: bool) -> None:
        """Fail a local write, or park it. Parked writes have half the limits of held ones."""
        pending, settings = self.pending, self._settings
        if (
            may_wait
            and len(pending.parked) < settings.pending_requests_max // 2
            and pending.parked_bytes < settings.pending_bytes_max // 2
        ):
            write.refusal = refusal
            pending.park(write)
        else:
            self._settle(write, refusal)

    def _write_own(
        self,
        command: bytes,
        then: Callable[[Result], None],
        deadline: float | None = None,
        authorize: Authorize | None = None,
    ) -> None:
        """Submit a command that this node has built, and pass its result to ``then``."""
        self._last_own_id -= 1  # client ids are positive
        deadline = deadline or self._now + REQUEST_SECONDS
        self.pending.hold(
            PendingWrite(self._last_own_id, command, deadline, None, authorize, then=then)
        )

    def _take_authorized(self, store: Store) -> list[PendingWrite]:
        """Take the next batch, and return the writes in it that the users allow."""
        settings, users = self._settings, store.users
        batch = self.throttle.take_batch(settings.batch_commands_max, settings.batch_bytes_max)
        if users is NO_USERS:
            return batch
        allowed = []
        for write in batch:
            if write.origin is not None and write.origin.is_outdated(users):
                self._hold_again(write)
            elif (refusal := refusal_of(write.authorize, users)) is not None:
                self._settle(write, refusal)
            else:
                allowed.append(write)
        return allowed

    def _with_sessions(
        self, store: Store, cluster_id: str | None, batch: list[PendingWrite]
    ) -> list[PendingWrite]:
        """Return ``batch`` without the writes that first need a session, which costs no commit."""
        assert cluster_id is not None, "only a member of a cluster has a leader"
        kept = []
        for write in batch:
            refusal = None
            if slots.is_of_another_session(write.command, cluster_id):
                refusal = _refusal_of_session(store, write.command)
            if refusal is None:
                kept.append(write)
            elif write.origin is None:
                self._settle(write, refusal)
            else:
                self.replies.add(write.origin, encode_outcome(refusal))
        return kept

    def _finished(self, writes: list[PendingWrite]) -> list[PendingWrite]:
        """Return ``writes``, after passing their allowance on to the held ones."""
        self.throttle.finished(writes, self._now)
        self.upkeep.wants_turn |= self.throttle.is_holding and bool(writes)
        return writes

    def _is_full(self, command: bytes) -> bool:
        """Return whether a new write exceeds the limits, which depend on its kind."""
        writes, settings = self.pending, self._settings
        used = max(
            (writes.held_count + len(writes.forwarded)) / settings.pending_requests_max,
            writes.held_bytes / settings.pending_bytes_max,
        )
        return used >= 1 and used >= _SHARE_OF_LIMITS[kind_of(command)]

    def _hold_again(self, write: PendingWrite) -> None:
        """Retry a write that is known not to have taken effect, or return it to its sender."""
        if write.origin is not None:
            self.replies.add(write.origin, None)
        elif not write.cancelled:
            self.pending.hold(write)
        elif write.then is not None:
            write.then(NO_LEADER)

    def _settle(self, write: PendingWrite, result: Result) -> None:
        is_awaited = self.pending.settle(write)
        if type(result) is Replayed:
            self.replayed_count += 1
        if write.then is not None:
            write.then(result)
        elif not is_awaited:
            return
        elif type(result) is Replayed and (query := query_for(write.command, result)):
            # A follower may not have applied the first attempt yet.
            revision, deadline = query.min_revision, write.deadline
            self._read(
                ReadRequest(
                    write.id, query, Consistency.LOCAL, revision, deadline, 0.0, write.authorize
                )
            )
        else:
            self._respond(write.id, result)


def _decode_reply(reply: bytes | int) -> Result:
    """Decode the leader's response. If that fails, the outcome is unknown."""
    try:
        if isinstance(reply, int):
            return _refusal(FailureCode(reply))
        return decode_outcome(reply)
    except ValueError:
        return _GARBLED


def _refusal(code: FailureCode) -> Failure:
    return Failure(code, _REFUSALS.get(code, "refused by the leader"))


def _refusal_of_session(store: Store, data: bytes) -> SessionRequired | StaleWrite | None:
    once = decode_command(data)
    if not (isinstance(once, Once) and slots.uses_slot(once, store.command_level)):
        return None
    with store.engine.read() as reader:
        return slots.refuse_early(reader, once, store.revision, store.log_time_ms)


def _is_command(data: bytes) -> bool:
    """Return whether ``data`` is a valid client command.

    An undecodable command in the log would stop every replica.
    """
    try:
        return not isinstance(decode_command(data), LeaderCommand)
    except ValueError:
        return False
