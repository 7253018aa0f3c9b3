"""The writes of clients, from their arrival to the answer: admission, batches, deadlines.

Owned by the node class, which tells it the time and shows it core and store once a turn. What may
be said of a write is decided by where it is (`raftkv.node.pending`). Every request that was not
cancelled is answered exactly once.

On the leader all that is held becomes one entry, up to its limits; elsewhere it is forwarded.
"""

from collections.abc import Callable
from math import inf

from raftkv.kv.commands import (
    AcquireLock,
    Append,
    Command,
    EtcdBranch,
    EtcdGrant,
    EtcdGrantNegative,
    EtcdPut,
    EtcdTxn,
    Fenced,
    GrantLease,
    Increment,
    LeaderCommand,
    Once,
    Put,
    ReturnPrevious,
    Txn,
    decode_command,
    is_change_of_users,
    is_once,
    join_batch,
)
from raftkv.kv.engine import Table
from raftkv.kv.listing import find_lock
from raftkv.kv.outcomes import Replayed, decode_outcome, encode_outcome
from raftkv.kv.records import Lock
from raftkv.kv.store import AppliedEntry, Store
from raftkv.node.authorization import UserTracker, refusal_of
from raftkv.node.events import (
    Answer,
    LockRequest,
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
from raftkv.node.pending import FULL, NO_LEADER, Origin, PendingWrite, PendingWrites, ReplyBook
from raftkv.node.settings import NodeSettings
from raftkv.node.upkeep import NO_CHORES, Chores, Upkeep
from raftkv.raft import NodeId, ProposalDropped, RawNode, Role
from raftkv.raft.messages import Index

# A forwarded write that the leader still holds is given back to its sender after this time.
_FOREIGN_DEADLINE_SECONDS = 5.0

# What this node proposes by itself, to leave the queue of a lock.
_OWN_DEADLINE_SECONDS = 5.0

# A restarted node that hears from no leader for this many election timeouts assumes there is none.
_GRACE_ELECTIONS = 5

_REFUSALS = {
    FailureCode.OVERLOADED: "too many requests are in flight on the leader",
    FailureCode.QUOTA: (
        "the quota is exhausted or an alarm is raised: "
        "delete keys, raise the quota, or run `etcdctl alarm disarm`"
    ),
    FailureCode.IDEMPOTENCY_FULL: (
        "there are as many idempotency records as there may be: retry when some have expired"
    ),
}
_LINK_BROKE = Failure(
    FailureCode.UNKNOWN, "the connection to the leader broke after the write was sent to it"
)
_SKIPPED = Failure(FailureCode.UNKNOWN, "a snapshot took the place of the log that held the write")
_LATE = Failure(
    FailureCode.UNKNOWN, "the deadline passed while the write was on its way through the log"
)
_GARBLED = Failure(FailureCode.UNKNOWN, "the leader's answer cannot be understood by this node")


class Writes:
    """See the module docstring."""

    def __init__(
        self,
        settings: NodeSettings,
        *,
        incarnation: int,
        answer: Callable[[RequestId, Answer], None],
        send: Callable[[NodeId, PeerMessage], None],
    ) -> None:
        self.pending = PendingWrites()
        self.upkeep = Upkeep(settings)
        self.user_tracker = UserTracker(_GRACE_ELECTIONS * settings.election_ticks)
        #: Whether this leader holds writes until a change of the users has been applied.
        self.awaits_users = False
        self.locks = LockWaits(answer, self._write_own)
        self.replies = ReplyBook()
        self.replayed_count = 0  # answers to requests that had been done before
        self._settings = settings
        self._incarnation = incarnation
        self._answer = answer
        self._send = send
        self._admission = Admission(settings)
        self._last_own_id = 0
        self._now = 0.0  # of the turn

    def __len__(self) -> int:
        """How many writes and waits for a lock are pending."""
        return len(self.pending) + len(self.locks)

    # ---- events -----------------------------------------------------------------------------

    def on_write(self, request: WriteRequest) -> None:
        """A client wants to write."""
        if self._is_full():
            self._answer(request.id, FULL)
        else:
            self.pending.hold(
                PendingWrite(request.id, request.command, request.deadline, None, request.authorize)
            )

    def on_lock(self, request: LockRequest) -> None:
        """A client wants a lock, and to wait for it."""
        if self._is_full() or len(self.locks) >= self._settings.pending_requests_max:
            self._answer(request.id, FULL)
            return
        then = self.locks.ask(request)
        self.pending.hold(
            PendingWrite(
                request.id, request.command, request.deadline, None, request.authorize, then=then
            )
        )

    def on_cancel(self, request: RequestId) -> None:
        """A client went away."""
        is_dropped = self.pending.cancel(request)
        self.locks.cancel(request, is_dropped=is_dropped)

    def on_peer_down(self, peer: NodeId) -> None:
        """What was forwarded to this peer and not answered is unknown."""
        for write in self.pending.lose_peer(peer):
            self._settle(write, _LINK_BROKE)

    def on_forward(
        self, sender: NodeId, message: ForwardWrites, now: float, *, is_leader: bool
    ) -> None:
        """A peer takes this node for the leader and hands it the writes of its clients."""
        for request_id, command in message.writes:
            origin = Origin(sender, message.incarnation, request_id, message.users_revision)
            if not is_leader:
                self.replies.add(origin, None)
            elif not _is_command(command):
                self.replies.add(origin, FailureCode.INVALID)
            elif self._is_full():
                # A number and not None, which would make the sender ask again at once.
                self.replies.add(origin, FailureCode.OVERLOADED)
            else:
                deadline = now + _FOREIGN_DEADLINE_SECONDS
                self.pending.hold(PendingWrite(request_id, command, deadline, origin))

    def on_forward_replies(self, sender: NodeId, message: ForwardReplies) -> None:
        """The leader answers writes that were forwarded to it."""
        if message.incarnation != self._incarnation:
            return
        for request_id, reply in message.replies:
            write = self.pending.answered(sender, request_id, gives_back=reply is None)
            if write is None:
                continue
            if reply is None:
                self._hold_again(write)
            else:
                self._settle(write, _decode_reply(reply))

    def tick(self, now: float, *, is_draining: bool = False) -> None:
        """A tick passed: what was put off may be tried again.

        While the node drains nobody waits here for a lock: the wait would outlast the node, and
        leave a place in the queue for which nobody asks.
        """
        self.pending.tick()
        self._now = now
        self.locks.expire(inf if is_draining else now)
        self.upkeep.tick()
        self.user_tracker.tick()

    def expire(self, now: float, no_leader: Failure) -> None:
        """Answer what waited until its deadline; ``no_leader`` says why nobody was asked."""
        for write in self.pending.expire_held(now):
            if write.origin is None:
                self._settle(write, no_leader)
            else:
                self.replies.add(write.origin, None)
        for write in self.pending.expire_sent(now):
            self._settle(write, _LATE)
            write.cancelled = True

    # ---- once a turn ------------------------------------------------------------------------

    def offer(self, raft: RawNode, store: Store, now: float) -> None:
        """Give held writes to the log: this leader's own, or by the link to the leader."""
        self._now = now
        self.awaits_users = False
        if raft.role.kind is Role.LEADER:
            has_batch = self.pending.held_count > 0
            chores = self.upkeep.chores(raft, store, now, has_batch=has_batch)
            if not has_batch and chores.is_empty:
                return
            while self._propose_batch(raft, store, chores) and self.pending.held:
                chores = NO_CHORES
            return
        if not self.pending.held_count:
            return
        for write in self.pending.drop_foreign_held():
            self._hold_again(write)
        leader = self.pending.leader_to_ask(raft.leader_id)
        if leader is None:
            return
        # What is beyond the bound stays held, which is to say: certainly not committed.
        bytes_max = self._settings.forwarded_bytes_max
        while self.pending.held and self.pending.forwarded_bytes < bytes_max:
            batch = self._take_authorized(store)
            if not batch:
                continue
            self.pending.sent(leader, batch)
            commands = tuple((write.id, write.command) for write in batch)
            self._send(leader, ForwardWrites(self._incarnation, commands, store.users.revision))

    def settle_entry(self, entry: AppliedEntry) -> None:
        """Answer the writes that were proposed at this index, whichever entry came to be there."""
        if entry.grants:
            self.locks.granted(entry.grants)
        proposal, lost = self.pending.applied(entry.index, entry.term)
        for write in lost:
            self._hold_again(write)
        if proposal is None:
            return
        assert entry.outcomes is not None, "an entry of this name was proposed with commands"
        outcomes = entry.outcomes[proposal.own_count :] if proposal.own_count else entry.outcomes
        for write, outcome in zip(proposal.writes, outcomes, strict=True):
            if write.origin is None:
                self._settle(write, outcome)
            else:
                self.replies.add(write.origin, encode_outcome(outcome))

    def skip_to(self, index: Index) -> None:
        """A snapshot of ``index`` takes the place of what is not applied."""
        for write in self.pending.skip_to(index):
            if write.origin is None:
                self._settle(write, _SKIPPED)
            else:
                self.replies.add(write.origin, FailureCode.UNKNOWN)

    def installed(self, store: Store) -> None:
        """The store is another, made from a snapshot: see what it did for those who wait."""

        def find(name: bytes) -> Lock | None:
            held = find_lock(store.engine, name)
            return None if held is None else held.lock

        self.locks.look_again(store.revision, find)

    # ---- parts ------------------------------------------------------------------------------

    def _propose_batch(self, raft: RawNode, store: Store, chores: Chores) -> bool:
        """Propose one entry: the chores, then held writes; False when no more can be taken now."""
        batch: list[PendingWrite] = []
        if self.pending.held:
            self.awaits_users = self.user_tracker.has_pending(raft, store)
            if not self.awaits_users:
                batch = self._take_authorized(store)
        batch, waiting = self._admit(store, batch) if batch else ([], [])
        self.pending.put_back(waiting)
        commands = [write.command for write in batch]
        size_bytes = sum(map(len, commands))
        if not chores.is_empty:
            commands[:0] = chores.commands
        if not commands:
            return not (waiting or self.awaits_users)
        try:
            entry = raft.propose(join_batch(commands))
        except ProposalDropped:
            # Transferring, founding or full: they stay held, and their deadlines run.
            self.pending.put_back(batch)
            self.upkeep.dropped(chores)
            return False
        self.pending.propose(entry, batch, len(chores.commands), size_bytes)
        self.upkeep.proposed(chores, entry.index)
        # `ChangeUsers` never shares a batch with another write: see `effort_of`.
        is_change = len(batch) == 1 and is_change_of_users(batch[0].command)
        self.user_tracker.proposed(entry, is_change=is_change)
        return not (waiting or self.awaits_users)

    def _admit(
        self, store: Store, batch: list[PendingWrite]
    ) -> tuple[list[PendingWrite], list[PendingWrite]]:
        """Those of the batch that there is room for, and those that room is being made for.

        The others are refused.
        """
        # No batch is longer, but one of a single command.
        most_bytes = max(self._settings.batch_bytes_max, len(batch[0].command))
        if self._admission.is_open(store, self.pending.proposed_bytes + most_bytes):
            return batch, []
        admitted: list[PendingWrite] = []
        waiting: list[PendingWrite] = []
        proposed_bytes = self.pending.proposed_bytes
        for write in batch:
            size_bytes = len(write.command)
            code = self._admission.refuse(store, proposed_bytes + size_bytes, write.command)
            if code is None:
                admitted.append(write)
                proposed_bytes += size_bytes
            elif (
                code is FailureCode.QUOTA
                and not store.alarms
                and (store.has_history or self.pending.proposed_bytes)
            ):
                # What is proposed may replace values, which are history then.
                waiting.append(write)
            elif write.origin is None:
                self._settle(write, _refusal(code))
            else:
                self.replies.add(write.origin, code)
        if waiting:
            self.upkeep.make_room()
        return admitted, waiting

    def _write_own(self, command: bytes, then: Callable[[Answer], None]) -> None:
        """Propose a command of this node's own, wherever the leader is."""
        self._last_own_id -= 1  # clients' are above 0
        deadline = self._now + _OWN_DEADLINE_SECONDS
        self.pending.hold(PendingWrite(self._last_own_id, command, deadline, then=then))

    def _take_authorized(self, store: Store) -> list[PendingWrite]:
        """Take the next batch, and return those of its writes that the store's users allow."""
        settings, users = self._settings, store.users
        batch = self.pending.take_batch(settings.batch_commands_max, settings.batch_bytes_max)
        if not users.were_changed:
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
        """The write is known not to have happened: try again, or tell its sender so."""
        if write.origin is not None:
            self.replies.add(write.origin, None)
        elif not write.cancelled:
            self.pending.hold(write)
        elif write.then is not None:
            write.then(NO_LEADER)

    def _settle(self, write: PendingWrite, answer: Answer) -> None:
        is_awaited = self.pending.settle(write)
        if type(answer) is Replayed:
            self.replayed_count += 1
        if write.then is not None:
            write.then(answer)
        elif is_awaited:
            self._answer(write.id, answer)


def _decode_reply(reply: bytes | int) -> Answer:
    """What the leader's reply says. One that makes no sense here leaves the outcome unknown."""
    try:
        if isinstance(reply, int):
            return _refusal(FailureCode(reply))
        return decode_outcome(reply)
    except ValueError:
        return _GARBLED


def _refusal(code: FailureCode) -> Failure:
    return Failure(code, _REFUSALS.get(code, "refused by the leader"))


def _is_command(data: bytes) -> bool:
    """Whether a peer's client may ask for this, and apply could decode it.

    In the log, what cannot be decoded would stop every replica.
    """
    try:
        return not isinstance(decode_command(data), LeaderCommand)
    except ValueError:
        return False


class Admission:
    """What a leader takes into its log while room is short.

    Apply has no limits but those in its entries, so that replicas agree; room is kept by not
    letting in what would use it up. The measure is the store's replicated byte count, and what is
    proposed and not applied yet: never the size of a file. What frees room is always let in:
    deletes, revocations, compaction; and so is what a holder needs to hold on: keepalives and
    releases. Commands stay encoded: as long as there is room, nothing is looked at.
    """

    def __init__(self, settings: NodeSettings) -> None:
        self._quota_bytes = settings.quota_bytes
        self._once_count_max = settings.once_count_max
        self._once_bytes_max = settings.once_bytes_max

    def is_open(self, store: Store, proposed_bytes: int) -> bool:
        """Whether any command may be let in when so much is to be applied, itself included."""
        return (
            store.logical_bytes + proposed_bytes <= self._quota_bytes
            and not store.alarms
            and store.once_count < self._once_count_max
            and store.once_bytes < self._once_bytes_max
        )

    def refuse(self, store: Store, proposed_bytes: int, data: bytes) -> FailureCode | None:
        """Why this command is not let in, if it is not; asked only when not `is_open`."""
        is_room_left = (
            not store.alarms and store.logical_bytes + proposed_bytes <= self._quota_bytes
        )
        if is_room_left and not is_once(data):
            return None
        command = decode_command(data)
        if isinstance(command, Once) and self._is_once_refused(store, command):
            return FailureCode.IDEMPOTENCY_FULL
        return FailureCode.QUOTA if not is_room_left and _needs_room(command) else None

    def _is_once_refused(self, store: Store, once: Once) -> bool:
        """A new record is refused; the retry of a request that has one is not."""
        if store.once_count < self._once_count_max and store.once_bytes < self._once_bytes_max:
            return False
        with store.engine.read() as reader:
            return reader.get(Table.ONCE, once.key) is None


def _needs_room(command: Command) -> bool:
    match command:
        case Put() | Append() | Increment() | GrantLease() | AcquireLock():
            return True
        case EtcdGrant() | EtcdGrantNegative():
            return True
        case EtcdTxn():
            return _puts_any(command.branch)
        case Once() | Fenced() | ReturnPrevious():
            return _needs_room(command.command)
        case Txn():
            ops = (*command.success, *command.failure)
            return any(isinstance(op, Put | Append | Increment) for op in ops)
        case _:
            return False


def _puts_any(branch: EtcdBranch) -> bool:
    return any(
        isinstance(op, EtcdPut) or (isinstance(op, EtcdBranch) and _puts_any(op))
        for op in (*branch.success, *branch.failure)
    )
