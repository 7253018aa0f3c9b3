"""What clients want from the leader: how far it is, and what may be said if the way breaks.

A write, and likewise an order to change the membership or to hand leadership on, is in one place:

    held       not yet given to anybody: whatever happens, it is *not committed*
    forwarded  its bytes left for the leader: if the connection breaks, it is *unknown*
    begun      the leader works on it. A write is in an entry of its log: *unknown* until that index
               is applied; then either it took effect, or another entry took its place and it is
               *not committed*. What becomes of an order is `raftkv.node.orders`' to follow.

`OnTheWay` is the way to the leader, for both. Owned by the node class; holds no clock and sends
nothing.
"""

from collections.abc import Callable, Iterator
from typing import Final, Generic, TypeVar

import msgspec

from raftkv.kv.commands import EFFORT_MAX, effort_of
from raftkv.kv.users import Users
from raftkv.node.authorization import UNKNOWN_REVISION, Authorize
from raftkv.node.events import Answer
from raftkv.node.messages import Failure, FailureCode, ForwardReplies, RequestId
from raftkv.raft.messages import EntryId, Index, NodeId, Term

# Of the answers in one message; a single one may be longer. The outbox cuts frames between
# messages only, and who is sent a frame that is too long cuts the connection.
REPLIES_BYTES_MAX: Final = 1 << 20

_Reply = tuple[RequestId, bytes | int | None]

FULL: Final = Failure(FailureCode.OVERLOADED, "too many requests are in flight on this node")
# Why nobody could be asked by the deadline.
NO_LEADER: Final = Failure(FailureCode.NO_LEADER, "no leader could be asked before the deadline")
NO_CLUSTER: Final = Failure(FailureCode.UNINITIALISED, "this node belongs to no cluster yet")


class Origin(msgspec.Struct, frozen=True):
    """The peer that forwarded a write, and the number the write has there."""

    peer: NodeId
    incarnation: int
    id: RequestId
    users_revision: int = UNKNOWN_REVISION  # of the users that the peer authorized it against

    def is_outdated(self, users: Users) -> bool:
        """Return whether the peer authorized the request against other users than these."""
        return self.users_revision not in (UNKNOWN_REVISION, users.revision)


class Pending(msgspec.Struct, eq=False):
    """What was not answered yet. ``origin`` is None when the client is our own."""

    id: RequestId
    command: bytes  # encoded
    deadline: float
    origin: Origin | None = None
    authorize: Authorize | None = None
    cancelled: bool = False
    is_held: bool = False  # `OnTheWay` keeps it


class PendingWrite(Pending, eq=False):
    """A write.

    ``then`` is for the node's own use: called in the place of an answer, perhaps twice, with what
    became of a write after it was called unknown.
    """

    then: Callable[[Answer], None] | None = None


P = TypeVar("P", bound=Pending)


class OnTheWay(Generic[P]):
    """What is held or forwarded, of one kind."""

    def __init__(self) -> None:
        # With those that were cancelled since it was last looked through: to take each out by
        # itself would be a walk for each, and clients that leave do so by the thousand.
        self._held: list[P] = []
        self.held_count = 0  # without those
        self.held_bytes = 0
        self.forwarded: dict[RequestId, tuple[NodeId, P]] = {}
        self.forwarded_bytes = 0
        # What a client of this node wants, by its id, wherever it is: only for cancelling.
        self._local: dict[RequestId, P] = {}
        self._connected: set[NodeId] = set()
        # Gave something back since the last tick: asking it again at once would only keep both
        # busy until this node hears who leads.
        self._declined_by: NodeId | None = None

    @property
    def held(self) -> list[P]:
        """What is held, oldest first. Once a turn; to count it there is `held_count`."""
        if self.held_count < len(self._held):
            self._held = [item for item in self._held if item.is_held]
        return self._held

    def hold(self, item: P) -> None:
        """Take something new, or what is known not to have happened."""
        item.is_held = True
        self._held.append(item)
        self.held_count += 1
        self.held_bytes += len(item.command)
        if item.origin is None:
            self._local[item.id] = item

    def take_held(self) -> list[P]:
        """Remove all that is held."""
        return self._take_held(lambda _: True)

    def leader_to_ask(self, leader: NodeId | None) -> NodeId | None:
        """The leader, if it can be asked now."""
        return leader if leader in self._connected and leader != self._declined_by else None

    def tick(self) -> None:
        """A tick passed: what was given back may be tried again."""
        self._declined_by = None

    def peer_up(self, peer: NodeId) -> None:
        """There is a connection to this peer."""
        self._connected.add(peer)

    def lose_peer(self, peer: NodeId) -> list[P]:
        """What was forwarded to ``peer`` and is unknown, now that the connection broke."""
        self._connected.discard(peer)
        lost = [item for leader, item in self.forwarded.values() if leader == peer]
        for item in lost:
            self._not_forwarded(item)
        return lost

    def sent(self, leader: NodeId, items: list[P]) -> None:
        """These leave for the leader; from now on their loss is 'unknown'."""
        for item in items:
            self.forwarded[item.id] = (leader, item)
            self.forwarded_bytes += len(item.command)

    def answered(self, leader: NodeId, reply_id: RequestId, *, gives_back: bool) -> P | None:
        """What ``leader`` answered of what was forwarded; None if it was given up before.

        ``gives_back``: it was not begun there.
        """
        asked, item = self.forwarded.get(reply_id, (None, None))
        if item is None or asked != leader:
            return None
        self._not_forwarded(item)
        if gives_back:
            self._declined_by = leader
        return item

    def settle(self, item: P) -> bool:
        """Forget what is about to be answered; False if nobody waits for it."""
        self._local.pop(item.id, None)
        return not item.cancelled

    def cancel(self, request: RequestId) -> bool:
        """The client went away: drop what is held, else let it run unanswered.

        Returns whether it was dropped.
        """
        item = self._local.pop(request, None)
        if item is None:
            return False
        item.cancelled = True
        if not item.is_held:
            return False
        self._let_go(item)
        return True

    def expire_held(self, now: float) -> list[P]:
        """Remove what is held beyond its deadline: certainly not committed."""
        return self._take_held(lambda item: item.deadline <= now)

    def expire_forwarded(self, now: float) -> list[P]:
        """Give up on what was forwarded and has no answer by its deadline: unknown."""
        expired = [item for _, item in self.forwarded.values() if item.deadline <= now]
        for item in expired:
            self._not_forwarded(item)
        return expired

    def _take_held(self, is_meant: Callable[[P], bool]) -> list[P]:
        taken = [item for item in self.held if is_meant(item)]
        for item in taken:
            self._let_go(item)
        if taken:  # at once: some may be held again
            self._held = [item for item in self._held if item.is_held]
        return taken

    def _let_go(self, item: P) -> None:
        item.is_held = False
        self.held_count -= 1
        self.held_bytes -= len(item.command)

    def _not_forwarded(self, item: P) -> None:
        del self.forwarded[item.id]
        self.forwarded_bytes -= len(item.command)


class Proposal(msgspec.Struct, eq=False):
    """The writes of one entry, in the order of their commands in it, behind the leader's own."""

    term: Term
    writes: list[PendingWrite]
    own_count: int = 0  # commands of the leader, which come first
    size_bytes: int = 0
    # What this node proposed at the same index when it led before: cut from its log since, but
    # another node may hold it and get it committed. Only what is applied there decides.
    older: "Proposal | None" = None


class PendingWrites(OnTheWay[PendingWrite]):
    """All pending writes of one node."""

    def __init__(self) -> None:
        super().__init__()
        self.proposed: dict[Index, Proposal] = {}
        self.proposed_bytes = 0

    def __len__(self) -> int:
        """How many writes are pending, including those of peers that were proposed here."""
        proposed = sum(len(proposal.writes) for proposal in self._proposals())
        return self.held_count + len(self.forwarded) + proposed

    @property
    def has_any(self) -> bool:
        """Whether any write is pending."""
        return bool(self.held_count or self.forwarded or self.proposed)

    def take_batch(self, commands_max: int, bytes_max: int) -> list[PendingWrite]:
        """Remove the oldest held writes, at least one, up to both limits and `EFFORT_MAX`."""
        size = 0
        effort = 0
        count = 0
        held = self.held
        for write in held[:commands_max]:
            size += len(write.command)
            effort += effort_of(write.command)
            if count and (size > bytes_max or effort > EFFORT_MAX):
                size -= len(write.command)
                break
            write.is_held = False
            count += 1
        batch = held[:count]
        del held[:count]
        self.held_count -= count
        self.held_bytes -= size
        return batch

    def put_back(self, batch: list[PendingWrite]) -> None:
        """Undo `take_batch`."""
        for write in batch:
            write.is_held = True
        self._held[:0] = batch
        self.held_count += len(batch)
        self.held_bytes += sum(len(write.command) for write in batch)

    def propose(
        self, entry: EntryId, batch: list[PendingWrite], own_count: int = 0, size_bytes: int = 0
    ) -> None:
        """The batch, of ``size_bytes``, became ``entry``, behind ``own_count`` of this leader."""
        older = self.proposed.get(entry.index)
        self.proposed_bytes += size_bytes
        self.proposed[entry.index] = Proposal(entry.term, batch, own_count, size_bytes, older)

    def applied(self, index: Index, term: Term) -> tuple[Proposal | None, list[PendingWrite]]:
        """Some entry of ``term`` was applied at ``index``.

        The proposal that it was, if it was one of this node; and the writes that this node
        proposed there in other terms, which are now known not to have happened.
        """
        ours: Proposal | None = None
        lost: list[PendingWrite] = []
        proposal = self.proposed.pop(index, None)
        while proposal is not None:
            self.proposed_bytes -= proposal.size_bytes
            if proposal.term == term:
                ours = proposal
            else:
                lost += proposal.writes
            proposal = proposal.older
        return ours, lost

    def skip_to(self, index: Index) -> list[PendingWrite]:
        """A snapshot of ``index`` takes the place of the log.

        Returns the writes that were proposed up to there: what became of them is not told.
        """
        skipped: list[PendingWrite] = []
        for at in [at for at in self.proposed if at <= index]:
            proposal: Proposal | None = self.proposed.pop(at)
            while proposal is not None:
                self.proposed_bytes -= proposal.size_bytes
                skipped += proposal.writes
                proposal = proposal.older
        return skipped

    def drop_foreign_held(self) -> list[PendingWrite]:
        """Remove the held writes of peers: only a leader may hold those."""
        return self._take_held(lambda write: write.origin is not None)

    def expire_sent(self, now: float) -> list[PendingWrite]:
        """Give up on forwarded and proposed local writes whose deadline passed: unknown.

        A proposed one stays where it is, cancelled, because positions in its entry count.
        """
        return self.expire_forwarded(now) + [
            write
            for write in self._proposed_local()
            if write.deadline <= now and not write.cancelled
        ]

    def _proposals(self) -> Iterator[Proposal]:
        for newest in self.proposed.values():
            proposal: Proposal | None = newest
            while proposal is not None:
                yield proposal
                proposal = proposal.older

    def _proposed_local(self) -> Iterator[PendingWrite]:
        for proposal in self._proposals():
            for write in proposal.writes:
                if write.origin is None:
                    yield write


class ReplyBook:
    """Gathers the answers to forwarded writes of one turn, for each asking process."""

    def __init__(self) -> None:
        self.waiting: dict[tuple[NodeId, int], list[_Reply]] = {}

    def add(self, origin: Origin, outcome: bytes | int | None) -> None:
        """Answer one write as `ForwardReplies` says."""
        self.waiting.setdefault((origin.peer, origin.incarnation), []).append((origin.id, outcome))

    def flush(self, send: Callable[[NodeId, ForwardReplies], None]) -> None:
        """Hand out all messages, one for each asking process unless it is too long; start anew."""
        for (peer, incarnation), replies in self.waiting.items():
            for part in _parts(replies):
                send(peer, ForwardReplies(incarnation, tuple(part)))
        self.waiting.clear()


def _parts(replies: list[_Reply]) -> Iterator[list[_Reply]]:
    begin = 0
    part_bytes = 0
    for position, (_, outcome) in enumerate(replies):
        if not isinstance(outcome, bytes):
            continue
        part_bytes += len(outcome)
        if part_bytes > REPLIES_BYTES_MAX and position > begin:
            yield replies[begin:position]
            begin, part_bytes = position, len(outcome)
    yield replies[begin:]
