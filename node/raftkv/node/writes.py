"""Client writes from arrival to response: admission, batching, forwarding and deadlines.

A write's state determines what its client may be promised after a failure (`raftkv.node.pending`).
Every request that is not canceled gets exactly one response.

The leader batches all held writes into one entry, up to the batch limits. Other nodes forward them.

A write that waits for space is parked on the node that has its client, and offered again from time
to time. It occupies neither the leader nor the connection to it, so no other write waits behind it.
"""

from collections.abc import Callable
from math import inf

from raftkv.kv.commands import (
    LEVEL_WITHOUT_LIMITS,
    SHORT_KEY_BYTES_MAX,
    LeaderCommand,
    decode_command,
    has_long_key,
    is_change_of_users,
    join_batch,
)
from raftkv.kv.listing import find_lock
from raftkv.kv.outcomes import Replayed, decode_outcome, encode_outcome
from raftkv.kv.records import Lock
from raftkv.kv.store import AppliedEntry, Store
from raftkv.kv.users import NO_USERS
from raftkv.node.authorization import UserTracker, refusal_of
from raftkv.node.events import (
    LockRequest,
    Result,
    WriteRequest,
)
from raftkv.node.lock_waits import LockWaits
from raftkv.node.messages import (
    Failure,
    FailureCode,
    ForwardReplies,
    ForwardWrites,
    PeerMessage,
    RequestId,
)
from raftkv.node.pending import FULL, NO_LEADER, Origin, PendingWrite, PendingWrites, ReplyBuffer
from raftkv.node.quota import Quota
from raftkv.node.settings import NodeSettings
from raftkv.node.upkeep import NO_HOUSEKEEPING, Housekeeping, Upkeep
from raftkv.raft import NodeId, ProposalDropped, RawNode, Role
from raftkv.raft.messages import Index

# The leader returns a forwarded write to its sender after holding it this long.
_FOREIGN_DEADLINE_SECONDS = 5.0

# The deadline of commands that this node proposes itself, to leave a lock's queue.
_OWN_DEADLINE_SECONDS = 5.0

# A restarted node that hears from no leader for this many election timeouts assumes there is none.
_GRACE_ELECTIONS = 5

_LONG_KEY_WAITERS_MAX = 128

# Parked writes have limits of their own, at this fraction of those for held writes.
_PARKED_FRACTION = 2
# Parked writes are offered again at this interval, and on every tick while the store shrinks.
_PARKED_RETRY_SECONDS = 0.1
# A parked write fails this long before its deadline. If a retry were in flight at the deadline, its
# outcome would be unknown.
_PARKED_MARGIN_SECONDS = 0.25

# While writes are slowed for the sake of watchers, they are passed on only at this interval.
_SLOWED_INTERVAL_SECONDS = 0.1

# After this node has applied a large write, the leader may need this long to complete it too.
_LARGE_WRITE_GRACE_SECONDS = 5.0

_REFUSALS = {
    FailureCode.OVERLOADED: "too many requests are in flight on the leader",
    FailureCode.QUOTA: (
        "the quota is exhausted or an alarm is raised: "
        "delete keys, raise the quota, or run `etcdctl alarm disarm`"
    ),
    FailureCode.IDEMPOTENCY_FULL: (
        "the limit on idempotency records is reached: retry when some have expired"
    ),
}
_LINK_BROKE = Failure(
    FailureCode.UNKNOWN, "the connection to the leader broke after the write was sent to it"
)
_SKIPPED = Failure(FailureCode.UNKNOWN, "a snapshot replaced the log entry that held the write")
_LATE = Failure(FailureCode.UNKNOWN, "the deadline passed while the write was being replicated")
_LONG_KEY = Failure(
    FailureCode.INVALID,
    f"keys are limited to {SHORT_KEY_BYTES_MAX} bytes until every member has been upgraded, "
    "and the upgrade is finalized",
)
_GARBLED = Failure(FailureCode.UNKNOWN, "this node cannot decode the leader's response")


class Writes:
    """All pending writes and lock requests of one node."""

    def __init__(
        self,
        settings: NodeSettings,
        *,
        incarnation: int,
        respond: Callable[[RequestId, Result], None],
        send: Callable[[NodeId, PeerMessage], None],
    ) -> None:
        self.pending = PendingWrites()
        self.quota = Quota(settings)
        self.upkeep = Upkeep(settings, self.quota)
        self.user_tracker = UserTracker(_GRACE_ELECTIONS * settings.election_ticks)
        #: Whether this leader is holding writes until a user table change has been applied.
        self.awaits_users = False
        #: Whether this node's watchers need the writers to slow down.
        self.is_slowed = False
        self._released_at = -inf  # when slowed writes were last passed on
        self.locks = LockWaits(respond, self._write_own)
        self.replies = ReplyBuffer()
        self.replayed_count = 0  # responses replayed from an idempotency record
        self._settings = settings
        self._incarnation = incarnation
        self._respond = respond
        self._send = send
        # When parked writes were last offered again, and the store's size at that time.
        self._retried_at, self._retried_at_bytes = -inf, 0
        # A new cluster raises its command level within moments, so long keys wait for that.
        self._takes_long_keys = False
        self._with_long_keys: dict[RequestId, WriteRequest | LockRequest] = {}
        self._last_own_id = 0
        self._now = 0.0  # the time of the current turn

    def __len__(self) -> int:
        return len(self.pending) + len(self.locks)

    # ---- events -----------------------------------------------------------------------------

    def on_write(self, request: WriteRequest) -> None:
        if self._is_full():
            self._respond(request.id, FULL)
        elif self._takes_long_keys or not self._awaits_level(request):
            self.pending.hold(
                PendingWrite(request.id, request.command, request.deadline, None, request.authorize)
            )

    def on_lock(self, request: LockRequest) -> None:
        if self._is_full() or len(self.locks) >= self._settings.pending_requests_max:
            self._respond(request.id, FULL)
            return
        if not self._takes_long_keys and self._awaits_level(request):
            return
        then = self.locks.ask(request)
        self.pending.hold(
            PendingWrite(
                request.id, request.command, request.deadline, None, request.authorize, then=then
            )
        )

    def on_cancel(self, request: RequestId) -> None:
        self._with_long_keys.pop(request, None)
        is_dropped = self.pending.cancel(request)
        self.locks.cancel(request, is_dropped=is_dropped)

    def on_peer_down(self, peer: NodeId) -> None:
        """Fail the writes forwarded to this peer, whose outcome is now unknown."""
        for write in self.pending.lose_peer(peer):
            self._settle(write, _LINK_BROKE)

    def on_forward(
        self, sender: NodeId, message: ForwardWrites, now: float, *, is_leader: bool
    ) -> None:
        """Accept the writes that a follower has forwarded, or return them if not the leader."""
        for request_id, command in message.writes:
            origin = Origin(sender, message.incarnation, request_id, message.users_revision)
            if not is_leader:
                self.replies.add(origin, None)
            elif not _is_command(command):
                self.replies.add(origin, FailureCode.INVALID)
            elif self._is_full():
                # A failure code rather than None, which would make the sender retry immediately.
                self.replies.add(origin, FailureCode.OVERLOADED)
            else:
                deadline = now + _FOREIGN_DEADLINE_SECONDS
                self.pending.hold(PendingWrite(request_id, command, deadline, origin))

    def on_forward_replies(self, sender: NodeId, message: ForwardReplies) -> None:
        """Handle the leader's responses to forwarded writes."""
        if message.incarnation != self._incarnation:
            return
        for request_id, reply in message.replies:
            write = self.pending.take_forwarded(sender, request_id, is_returned=reply is None)
            if write is None:
                continue
            if reply is None:
                self._hold_again(write)
            elif message.may_fit_later and reply == FailureCode.QUOTA:
                self._park(write)
            else:
                self._settle(write, _decode_reply(reply))

    def tick(self, now: float, *, is_draining: bool = False) -> None:
        """Allow returned writes to be retried, and time out lock waiters.

        A draining node ends all lock waits, because they would outlive it and leave orphaned places
        in the queue.
        """
        self.pending.tick()
        self._now = now
        self.locks.expire(inf if is_draining else now)
        self.upkeep.tick(now)
        self.user_tracker.tick()

    def retry_parked(self, now: float, store: Store) -> None:
        """Offer a batch of the writes that wait for space again. Call this on every tick."""
        pending, settings = self.pending, self._settings
        if not pending.parked:
            return
        for write in pending.expire_parked(now + _PARKED_MARGIN_SECONDS):
            self._settle(write, _refusal(FailureCode.QUOTA))
        has_shrunk = store.logical_bytes < self._retried_at_bytes
        if has_shrunk or now - self._retried_at >= _PARKED_RETRY_SECONDS:
            self._retried_at, self._retried_at_bytes = now, store.logical_bytes
            for write in pending.unpark(settings.batch_commands_max, settings.batch_bytes_max):
                self._hold_again(write)

    def admit_long_keys(self, now: float, command_level: int) -> None:
        """Release the writes that wait for command level 2, or fail them at their deadline."""
        self._takes_long_keys = command_level >= LEVEL_WITHOUT_LIMITS
        for request in list(self._with_long_keys.values()):
            if self._takes_long_keys or request.deadline <= now:
                del self._with_long_keys[request.id]
                if request.deadline <= now:
                    self._respond(request.id, _LONG_KEY)
                elif isinstance(request, LockRequest):
                    self.on_lock(request)
                else:
                    self.on_write(request)

    def expire(self, now: float, no_leader: Failure, *, is_paused: bool = False) -> None:
        """Fail the writes whose deadline has passed, with ``no_leader`` if they were never sent.

        While the store ``is_paused``, a large write that may be the cause is given more time.
        """
        if is_paused:
            self.pending.extend_large(now + _LARGE_WRITE_GRACE_SECONDS)
        for write in self.pending.expire_held(now):
            if write.origin is None:
                self._settle(write, no_leader)
            else:
                self.replies.add(write.origin, None)
        for write in self.pending.expire_sent(now):
            self._settle(write, _LATE)
            write.cancelled = True

    # ---- once per turn ----------------------------------------------------------------------

    def offer(self, raft: RawNode, store: Store, now: float) -> None:
        """Propose the held writes if this node is the leader, and forward them otherwise."""
        self._now = now
        self.awaits_users = False
        if self.is_slowed:
            if now - self._released_at < _SLOWED_INTERVAL_SECONDS:
                self._propose_housekeeping(raft, store, now)
                return
            self._released_at = now
        if raft.role.kind is Role.LEADER:
            has_batch = self.pending.held_count > 0
            housekeeping = self.upkeep.collect(raft, store, now, has_batch=has_batch)
            if not has_batch and housekeeping.is_empty:
                return
            while self._propose_batch(raft, store, housekeeping) and self.pending.held:
                housekeeping = NO_HOUSEKEEPING
            return
        if not self.pending.held_count:
            return
        for write in self.pending.drop_foreign_held():
            self._hold_again(write)
        leader = self.pending.forward_target(raft.leader_id)
        if leader is None:
            return
        # Writes beyond the limit stay held, so they are known not to be committed.
        bytes_max = self._settings.forwarded_bytes_max
        while self.pending.held and self.pending.forwarded_bytes < bytes_max:
            batch = self._take_authorized(store)
            if not batch:
                continue
            self.pending.sent(leader, batch)
            commands = tuple((write.id, write.command) for write in batch)
            self._send(leader, ForwardWrites(self._incarnation, commands, store.users.revision))

    def settle_entry(self, entry: AppliedEntry) -> None:
        """Resolve the writes that were proposed at this entry's index, in whichever term."""
        if entry.grants:
            self.locks.granted(entry.grants)
        proposal, lost = self.pending.applied(entry.index, entry.term)
        for write in lost:
            self._hold_again(write)
        if proposal is None:
            return
        assert entry.outcomes is not None, "this entry was proposed with commands"
        outcomes = entry.outcomes[proposal.own_count :] if proposal.own_count else entry.outcomes
        for write, outcome in zip(proposal.writes, outcomes, strict=True):
            if write.origin is None:
                self._settle(write, outcome)
            else:
                self.replies.add(write.origin, encode_outcome(outcome))

    def skip_to(self, index: Index) -> None:
        """Fail the writes up to ``index`` with an unknown outcome: a snapshot replaced them."""
        for write in self.pending.skip_to(index):
            if write.origin is None:
                self._settle(write, _SKIPPED)
            else:
                self.replies.add(write.origin, FailureCode.UNKNOWN)

    def installed(self, store: Store) -> None:
        """Reconcile the lock waiters with a store that was restored from a snapshot."""

        def find(name: bytes) -> Lock | None:
            held = find_lock(store.engine, name)
            return None if held is None else held.lock

        self.locks.reconcile(store.revision, find)

    # ---- helpers ----------------------------------------------------------------------------

    def _propose_housekeeping(self, raft: RawNode, store: Store, now: float) -> None:
        """Propose the leader commands that are due, without any held writes."""
        if raft.role.kind is Role.LEADER:
            housekeeping = self.upkeep.collect(raft, store, now, has_batch=False)
            if not housekeeping.is_empty:
                self._propose_batch(raft, store, housekeeping, takes_writes=False)

    def _propose_batch(
        self, raft: RawNode, store: Store, housekeeping: Housekeeping, *, takes_writes: bool = True
    ) -> bool:
        """Propose an entry of leader commands and held writes. Return whether to continue."""
        batch: list[PendingWrite] = []
        if self.pending.held and takes_writes:
            tracker = self.user_tracker
            self.awaits_users = raft.term != tracker.settled_term and tracker.has_pending(
                raft, store
            )
            if not self.awaits_users:
                batch = self._take_authorized(store)
        batch = self._admit(store, batch) if batch else []
        commands = [write.command for write in batch]
        size_bytes = sum(map(len, commands))
        if not housekeeping.is_empty:
            commands[:0] = housekeeping.commands
        if not commands:
            return not self.awaits_users
        try:
            entry = raft.propose(join_batch(commands))
        except ProposalDropped:
            # Transferring, bootstrapping or overloaded: the writes stay held until their deadline.
            self.pending.put_back(batch)
            self.upkeep.dropped(housekeeping)
            return False
        self.pending.propose(entry, batch, len(housekeeping.commands), size_bytes)
        self.upkeep.proposed(housekeeping, entry.index)
        # `ChangeUsers` never shares a batch with another write: see `effort_of`.
        if len(batch) == 1 and is_change_of_users(batch[0].command):
            self.user_tracker.settled_term = None
        return not self.awaits_users

    def _admit(self, store: Store, batch: list[PendingWrite]) -> list[PendingWrite]:
        """Return the writes of a batch that the quota admits. Park or reject the others."""
        # An upper bound on the batch's size: only a single command can exceed the limit.
        most_bytes = max(self._settings.batch_bytes_max, len(batch[0].command))
        quota, proposed_bytes = self.quota, self.pending.proposed_bytes
        if quota.is_open(store, proposed_bytes + most_bytes):
            return batch
        admitted: list[PendingWrite] = []
        for write in batch:
            size_bytes = len(write.command)
            code = quota.refuse(store, proposed_bytes + size_bytes, write.command)
            if code is None:
                admitted.append(write)
                proposed_bytes += size_bytes
                continue
            may_wait = code is FailureCode.QUOTA and quota.may_fit_later(store, size_bytes)
            if code is FailureCode.QUOTA and not quota.fits(store, size_bytes):
                self.upkeep.retention.free_space(store, size_bytes)
            if write.origin is not None:
                self.replies.add(write.origin, code)
                self.replies.may_fit_later |= may_wait
            elif may_wait:
                self._park(write)
            else:
                self._settle(write, _refusal(code))
        return admitted

    def _park(self, write: PendingWrite) -> None:
        """Let a write wait for space, unless too many do."""
        pending, settings = self.pending, self._settings
        if (
            len(pending.parked) < settings.pending_requests_max // _PARKED_FRACTION
            and pending.parked_bytes < settings.pending_bytes_max // _PARKED_FRACTION
        ):
            pending.park(write)
        else:
            self._settle(write, _refusal(FailureCode.QUOTA))

    def _awaits_level(self, request: WriteRequest | LockRequest) -> bool:
        """Set a request aside if it has a key that some member may be unable to decode."""
        command = request.command
        if len(command) <= SHORT_KEY_BYTES_MAX or not has_long_key(decode_command(command)):
            return False
        if len(self._with_long_keys) < _LONG_KEY_WAITERS_MAX:
            self._with_long_keys[request.id] = request
        else:
            self._respond(request.id, _LONG_KEY)
        return True

    def _write_own(self, command: bytes, then: Callable[[Result], None]) -> None:
        """Submit a command on this node's own behalf."""
        self._last_own_id -= 1  # client ids are positive
        deadline = self._now + _OWN_DEADLINE_SECONDS
        self.pending.hold(PendingWrite(self._last_own_id, command, deadline, then=then))

    def _take_authorized(self, store: Store) -> list[PendingWrite]:
        """Take the next batch, and return the writes in it that are authorized."""
        settings, users = self._settings, store.users
        batch = self.pending.take_batch(settings.batch_commands_max, settings.batch_bytes_max)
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

    def _is_full(self) -> bool:
        writes = self.pending
        return (
            writes.held_count + len(writes.forwarded) >= self._settings.pending_requests_max
            or writes.held_bytes >= self._settings.pending_bytes_max
        )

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
        elif is_awaited:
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


def _is_command(data: bytes) -> bool:
    """Return whether ``data`` is a valid client command.

    An undecodable command in the log would stop every replica.
    """
    try:
        return not isinstance(decode_command(data), LeaderCommand)
    except ValueError:
        return False
