"""The state of each pending write or admin request, which determines its outcome on failure.

    held       not yet sent anywhere: whatever happens, it is *not committed*
    parked     a write that was rejected for now, and will be held again: *not committed*
    forwarded  sent to the leader: if the connection breaks, the outcome is *unknown*
    started    the leader is processing it. A write is in a log entry, and is *unknown* until that
               index is applied. Then it has either taken effect, or was overwritten and is *not
               committed*. `raftkv.node.requests.admin` tracks started admin requests.

`ForwardingQueue` implements held and forwarded requests of both kinds.
"""

from collections import deque
from collections.abc import Callable, Iterator
from itertools import chain
from math import inf
from typing import Final

import msgspec

from raftkv.kv.commands import EFFORT_MAX, effort_of
from raftkv.kv.users import Users
from raftkv.node.cluster.outbox import split
from raftkv.node.events import Authorize, Result
from raftkv.node.messages import Failure, FailureCode, ForwardReplies, RequestId
from raftkv.raft.messages import EntryId, Index, NodeId, Term

_Reply = tuple[RequestId, bytes | int | None]

FULL: Final = Failure(FailureCode.OVERLOADED, "too many requests are in flight on this node")
# Why a request was not sent before its deadline.
NO_LEADER: Final = Failure(FailureCode.NO_LEADER, "no leader could be reached before the deadline")


class Origin(msgspec.Struct, frozen=True):
    """The peer that forwarded a request, and the request's id there."""

    peer: NodeId
    incarnation: int
    id: RequestId
    users_revision: int  # the user table's revision when the peer authorized it

    def is_outdated(self, users: Users) -> bool:
        """Return whether the peer authorized the request against a different user table."""
        return self.users_revision != users.revision


class Pending(msgspec.Struct, eq=False):
    """A request that awaits its response. ``origin`` is None for a local client."""

    id: RequestId
    command: bytes  # encoded
    deadline: float
    origin: Origin | None = None
    authorize: Authorize | None = None
    cancelled: bool = False
    is_held: bool = False  # whether it is in a `ForwardingQueue`


class PendingWrite(Pending, eq=False):
    """A pending write.

    If set, the callback ``then`` receives the result instead of a client. It is called a second
    time if the real outcome arrives after the write was reported as unknown.
    """

    then: Callable[[Result], None] | None = None
    refusal: Failure | None = None  # of a parked write: its result if it cannot wait any longer
    client_deadline: float = inf  # see `WriteRequest`

    @property
    def parked_until(self) -> float:
        return min(self.deadline, self.client_deadline)


class ForwardingQueue[P: Pending]:
    """The held and forwarded requests of one kind."""

    def __init__(self) -> None:
        # Includes canceled requests until the next scan. Clients can disconnect by the thousand,
        # and removing each from the list would be quadratic.
        self._held: list[P] = []
        self.held_count = 0  # excludes canceled requests
        self.held_bytes = 0
        self.forwarded: dict[RequestId, tuple[NodeId, P]] = {}
        self.forwarded_bytes = 0
        # Local clients' requests by id, in any state. Used only for canceling.
        self._local: dict[RequestId, P] = {}
        self._connected: set[NodeId] = set()
        # The peer that returned a request since the last tick. Retrying immediately would only keep
        # both nodes busy until this one learns who the leader is.
        self._declined_by: NodeId | None = None

    @property
    def held(self) -> list[P]:
        """The held requests, oldest first. This may scan the list; use `held_count` to count."""
        if self.held_count < len(self._held):
            self._held = [item for item in self._held if item.is_held]
        return self._held

    def hold(self, item: P) -> None:
        """Queue a new request, or one that is known not to have taken effect."""
        item.is_held = True
        self._held.append(item)
        self.held_count += 1
        self.held_bytes += len(item.command)
        if item.origin is None:
            self._local[item.id] = item

    def take_held(self) -> list[P]:
        return self._take_held(lambda _: True)

    def forward_target(self, leader: NodeId | None) -> NodeId | None:
        """Return ``leader`` if requests can be forwarded to it now."""
        return leader if leader in self._connected and leader != self._declined_by else None

    def tick(self) -> None:
        """Allow returned requests to be retried."""
        self._declined_by = None

    def peer_up(self, peer: NodeId) -> None:
        self._connected.add(peer)

    def lose_peer(self, peer: NodeId) -> list[P]:
        """Remove and return the requests forwarded to ``peer``, whose connection broke."""
        self._connected.discard(peer)
        return [self._take_back(item) for to, item in [*self.forwarded.values()] if to == peer]

    def sent(self, leader: NodeId, items: list[P]) -> None:
        """Mark requests as forwarded. From now on, losing them means an unknown outcome."""
        for item in items:
            self.forwarded[item.id] = (leader, item)
            self.forwarded_bytes += len(item.command)

    def take_forwarded(self, leader: NodeId, reply_id: RequestId, *, is_returned: bool) -> P | None:
        """Remove and return the forwarded request that ``leader`` responded to, if still pending.

        ``is_returned`` means that the leader did not start it.
        """
        forwarded_to, item = self.forwarded.get(reply_id, (None, None))
        if item is None or forwarded_to != leader:
            return None
        if is_returned:
            self._declined_by = leader
        return self._take_back(item)

    def settle(self, item: P) -> bool:
        """Unregister a finished request, and return whether its client is still waiting."""
        self._local.pop(item.id, None)
        return not item.cancelled

    def cancel(self, request: RequestId) -> bool:
        """Cancel a request. Return True if it was held and has been dropped.

        A request that has already been sent runs to completion without a response.
        """
        item = self._local.pop(request, None)
        if item is None:
            return False
        item.cancelled = True
        if not item.is_held:
            return False
        self._release(item)
        return True

    def expire_held(self, now: float) -> list[P]:
        """Remove the held requests whose deadline has passed. They are not committed."""
        return self._take_held(lambda item: item.deadline <= now)

    def expire_forwarded(self, now: float) -> list[P]:
        """Remove the forwarded requests whose deadline has passed. Their outcome is unknown."""
        expired = [item for _, item in self.forwarded.values() if item.deadline <= now]
        return [self._take_back(item) for item in expired]

    def _take_held(self, predicate: Callable[[P], bool]) -> list[P]:
        taken = [item for item in self.held if predicate(item)]
        for item in taken:
            self._release(item)
        if taken:  # purge now, because the caller may hold some of them again
            self._held = [item for item in self._held if item.is_held]
        return taken

    def _release(self, item: P) -> None:
        item.is_held = False
        self.held_count -= 1
        self.held_bytes -= len(item.command)

    def _take_back(self, item: P) -> P:
        del self.forwarded[item.id]
        self.forwarded_bytes -= len(item.command)
        return item


class Proposal(msgspec.Struct, eq=False):
    """The writes of one entry, in the order of their commands."""

    term: Term
    writes: list[PendingWrite]
    own_count: int = 0  # the number of leader commands, which come first
    size_bytes: int = 0


class PendingWrites(ForwardingQueue[PendingWrite]):
    """All pending writes of one node."""

    def __init__(self) -> None:
        super().__init__()
        # An index may also have proposals of earlier terms. They have been truncated here, but
        # another node may still get one committed. Only the entry that is applied decides.
        self.proposed: dict[Index, list[Proposal]] = {}
        self.proposed_bytes = 0
        #: Local writes that wait for space or an upgrade, apart so that they delay no others.
        self.parked: deque[PendingWrite] = deque()
        self.parked_bytes = 0

    def __len__(self) -> int:
        """Count the pending writes, including forwarded ones that were proposed here."""
        proposed = sum(len(proposal.writes) for proposal in chain(*self.proposed.values()))
        return self.held_count + len(self.parked) + len(self.forwarded) + proposed

    @property
    def has_any(self) -> bool:
        return bool(self.held_count or self.forwarded or self.proposed or self.parked)

    def park(self, write: PendingWrite) -> None:
        self.parked.append(write)
        self.parked_bytes += len(write.command)

    def unpark(self, count_max: int, bytes_max: int) -> list[PendingWrite]:
        """Remove the writes that have been parked longest, until either limit is reached."""
        taken: list[PendingWrite] = []
        until_bytes = self.parked_bytes - bytes_max
        while self.parked and len(taken) < count_max and self.parked_bytes > until_bytes:
            taken.append(self.parked.popleft())
            self.parked_bytes -= len(taken[-1].command)
        return taken

    def expire_parked(self, until: float) -> list[PendingWrite]:
        """Remove the parked writes that cannot wait beyond ``until``."""
        expired = [write for write in self.parked if write.parked_until <= until]
        if expired:
            self.parked = deque(write for write in self.parked if write.parked_until > until)
            self.parked_bytes -= sum(len(write.command) for write in expired)
        return expired

    def take_batch(self, commands_max: int, bytes_max: int) -> list[PendingWrite]:
        """Remove the oldest held writes that fit both limits and `EFFORT_MAX`; at least one."""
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

    def move_to_front(self, may_go: Callable[[PendingWrite], bool]) -> int:
        """Let the held writes that ``may_go`` overtake the others, and return their number."""
        first: list[PendingWrite] = []
        others: list[PendingWrite] = []
        for write in self.held:
            (first if may_go(write) else others).append(write)
        self._held = first + others
        return len(first)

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
        """Record that ``batch`` is in ``entry``, after ``own_count`` leader commands."""
        self.proposed_bytes += size_bytes
        proposal = Proposal(entry.term, batch, own_count, size_bytes)
        self.proposed[entry.index] = [proposal, *self.proposed.get(entry.index, ())]

    def applied(self, index: Index, term: Term) -> tuple[Proposal | None, list[PendingWrite]]:
        """Resolve the proposals at ``index``, where an entry of ``term`` has been applied.

        Return that entry's proposal if this node made it, and the writes that this node proposed at
        that index in other terms, which are now known not to have taken effect.
        """
        ours: Proposal | None = None
        lost: list[PendingWrite] = []
        for proposal in self.proposed.pop(index, ()):
            self.proposed_bytes -= proposal.size_bytes
            if proposal.term == term:
                ours = proposal
            else:
                lost += proposal.writes
        return ours, lost

    def skip_to(self, index: Index) -> list[PendingWrite]:
        """Remove and return the writes proposed up to ``index``, which a snapshot replaces.

        Their outcome is unknown.
        """
        skipped = [at for at in self.proposed if at <= index]
        return [write for at in skipped for write in self.applied(at, term=0)[1]]

    def drop_foreign_held(self) -> list[PendingWrite]:
        """Remove the held writes that peers forwarded, because only a leader may keep them."""
        return self._take_held(lambda write: write.origin is not None)

    def extend_large(self, deadline: float) -> None:
        """Postpone the deadlines of the sent writes that may touch any number of keys."""
        forwarded = (write for _, write in self.forwarded.values())
        for write in chain(forwarded, self._proposed_local()):
            if write.deadline < deadline and effort_of(write.command) > EFFORT_MAX:
                write.deadline = deadline

    def expire_sent(self, now: float) -> list[PendingWrite]:
        """Return the forwarded and proposed local writes whose deadline has passed.

        Their outcome is unknown. A proposed write stays in its proposal, because outcomes are
        matched to writes by position.
        """
        return self.expire_forwarded(now) + [
            write
            for write in self._proposed_local()
            if write.deadline <= now and not write.cancelled
        ]

    def _proposed_local(self) -> Iterator[PendingWrite]:
        for proposal in chain(*self.proposed.values()):
            yield from (write for write in proposal.writes if write.origin is None)


class ReplyBuffer:
    """Collects one turn's responses to forwarded writes, grouped by the sending process."""

    def __init__(self) -> None:
        self.waiting: dict[tuple[NodeId, int], list[_Reply]] = {}
        self.may_fit_later, self.reason = False, ""  # see `ForwardReplies`

    def add(self, origin: Origin, outcome: bytes | int | None) -> None:
        """Queue one response, in the format of `ForwardReplies`."""
        self.waiting.setdefault((origin.peer, origin.incarnation), []).append((origin.id, outcome))

    def flush(self, send: Callable[[NodeId, ForwardReplies], None]) -> None:
        """Send one message per process, or several if it would be too long."""
        for (peer, incarnation), replies in self.waiting.items():
            for part in split(replies, _size_of):
                send(peer, ForwardReplies(incarnation, part, self.may_fit_later, self.reason))
        self.waiting.clear()
        self.may_fit_later, self.reason = False, ""


def _size_of(reply: _Reply) -> int:
    return len(reply[1]) if isinstance(reply[1], bytes) else 0
