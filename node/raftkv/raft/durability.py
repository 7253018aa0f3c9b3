"""The queue that holds messages back until the state they promise is on disk.

It also batches changes into writes. At most one write is in flight, and whatever accumulates in the
meantime forms the next one: group commit without timers.

    a message that ...                         is sent ...
    depends on an unpersisted term or vote     with the write that persists them
    acknowledges entries up to an index        once the log is durable up to that index
    does neither                               immediately

Invariant: every waiting message belongs to the current term (`discard_waiting` is called when the
term changes), so the latest hard state is the one it needs.
Source: paper fig. 2 ("updated on stable storage before responding"), thesis 3.8 and 10.2.1.
"""

from dataclasses import dataclass, field

import msgspec

from raftkv.raft.log import RaftLog
from raftkv.raft.messages import (
    AppendResp,
    Entry,
    HardState,
    Index,
    Message,
    NodeId,
    SnapshotBase,
    Term,
)


class Write(msgspec.Struct, frozen=True):
    """One disk write for the host to start. No other is issued until it completes.

    The host writes ``hard_state`` (if not None) and ``entries``. A crash may leave only the first
    entries, but never an entry without the new term and vote. An entry at an index that is already
    on disk replaces that entry and all later ones. Once everything is durable, the host calls
    ``RawNode.persisted(number)`` and sends ``messages``.

    ``snapshot`` (if not None) is written first. It invalidates the existing log, which restarts
    after ``snapshot.last`` with ``entries``. The write completes only once the state machine has
    been restored from the snapshot. A crash between the snapshot and the entries is harmless.
    """

    number: int
    hard_state: HardState | None
    entries: tuple[Entry, ...]
    messages: list[Message]
    snapshot: SnapshotBase | None = None


@dataclass(slots=True)
class DurabilityQueue:
    """Messages waiting for the disk, and the hard state that is known to be durable."""

    durable: HardState  # the state that is guaranteed to survive a restart
    _in_flight: Write | None = None
    _number: int = 0  # the number of the last write issued
    _handed_out: HardState = field(init=False)  # the latest hard state included in a write
    # Pairs of (index that must be durable, message). Index 0 waits only for the hard state.
    _waiting: list[tuple[Index, Message]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._handed_out = self.durable

    def has(self, term: Term, vote: NodeId | None) -> bool:
        """Return whether this term and vote are durable."""
        return self.durable.term == term and self.durable.vote == vote

    def wait(self, message: Message, durable_index: Index = 0) -> None:
        """Hold ``message`` until the current hard state and ``durable_index`` are on disk.

        Only the highest of several acknowledgments to the same leader is kept.
        """
        if isinstance(message, AppendResp) and message.rejected_index is None:
            for position, (index, other) in enumerate(self._waiting):
                if (
                    isinstance(other, AppendResp)
                    and other.rejected_index is None
                    and (other.receiver, other.session) == (message.receiver, message.session)
                ):
                    if index < durable_index:
                        self._waiting[position] = (durable_index, message)
                    return
        self._waiting.append((durable_index, message))

    def discard_waiting(self) -> None:
        """Drop the waiting messages, because their term or this node's part in it has ended."""
        self._waiting.clear()

    def can_release(self, term: Term, vote: NodeId | None, durable_index: Index) -> bool:
        return (
            bool(self._waiting)
            and self.has(term, vote)
            and any(index <= durable_index for index, _ in self._waiting)
        )

    def release(self, term: Term, vote: NodeId | None, durable_index: Index) -> list[Message]:
        """Remove and return the messages whose promises are now durable."""
        if not self.can_release(term, vote, durable_index):
            return []
        released = [message for index, message in self._waiting if index <= durable_index]
        self._waiting = [waiting for waiting in self._waiting if waiting[0] > durable_index]
        return released

    def can_start(self, term: Term, vote: NodeId | None, log: RaftLog) -> bool:
        """Return whether something needs writing and no write is in flight."""
        return self._in_flight is None and (log.has_unwritten or not self.has(term, vote))

    def start(self, hard_state: HardState, log: RaftLog) -> Write:
        """Return the next write, with the messages that depend on it. Requires `can_start`.

        The commit index is saved along with other changes but never triggers a write: the leader
        knows it, so a restarted node soon learns it again.
        """
        assert self._in_flight is None
        self._number += 1
        changed = hard_state != self._handed_out
        snapshot, entries = log.start_write()
        write = Write(
            self._number,
            hard_state if changed else None,
            entries,
            [message for _, message in self._waiting],
            snapshot,
        )
        self._waiting.clear()
        self._handed_out = hard_state
        self._in_flight = write
        return write

    def done(self, number: int, log: RaftLog) -> None:
        """Record that write ``number`` is durable."""
        write = self._in_flight
        assert write is not None
        assert write.number == number, "writes must complete in order"
        self._in_flight = None
        if write.hard_state is not None:
            self.durable = write.hard_state
        log.write_done()
