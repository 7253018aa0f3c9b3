"""Log entries, configurations and the messages that peers exchange.

This module defines only the data; the rules are in `raftkv.raft.rawnode`. Every value is an
immutable msgspec Struct, so one definition also serves as the wire and disk encoding (one C call
per batch, see docs/internals/design.md). As in toydb, each message type is a class with only the
fields it needs.

Indexes start at 1, and 0 means "before the first entry". Term 0 means "no term yet", and ``None``
means "no node". Node ids are random 64-bit numbers generated with the data directory and never
reused (see thesis 3.8 on nodes that lose their state).
"""

from enum import IntEnum
from typing import assert_never

import msgspec

# Plain ints: indexes need arithmetic, and a NewType would cost a call in the hot path.
Index = int
Term = int
NodeId = int


class EntryId(msgspec.Struct, frozen=True, array_like=True, order=True, gc=False):
    """The unique id of an entry (paper 5.3), ordered as elections compare logs (5.4.1)."""

    term: Term
    index: Index


class EntryType(IntEnum):
    """What ``Entry.data`` holds."""

    NORMAL = 0  # a batch of state machine commands, opaque to the core
    CONFIG = 1  # an encoded ConfState that takes effect when appended
    NOOP = 2  # empty: a new leader's first entry (paper 8)


#: Memory used by an entry in addition to its data, as measured on CPython.
ENTRY_MEMORY_BYTES = 128


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One slot of the replicated log."""

    term: Term
    index: Index
    type: EntryType
    data: bytes

    @property
    def id(self) -> EntryId:
        return EntryId(self.term, self.index)


class Member(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """A node's identity and addresses. Addresses use host names rather than IPs."""

    id: NodeId
    name: str
    peer_url: str  # "host:port" of the peer listener
    client_url: str  # "http://host:port" that clients may be redirected to
    # If ``id`` was reserved: the random id of the only disk that may use it.
    disk_id: NodeId = 0


class Reservation(msgspec.Struct, frozen=True, array_like=True):
    """An id for a node that has not started yet. It takes no part in consensus."""

    id: NodeId
    peer_url: str
    promote_when_caught_up: bool = False


class ConfState(msgspec.Struct, frozen=True, array_like=True):
    """A cluster configuration: voters, learners, and the outgoing voters of a joint change.

    It is joint if ``voters_outgoing`` is not empty. Elections, commits and reads then need a
    majority of both ``voters`` and ``voters_outgoing`` (paper 6, thesis 4.3). All id tuples are
    sorted, and ``members`` describes every id in any of them.
    """

    voters: tuple[NodeId, ...] = ()
    learners: tuple[NodeId, ...] = ()
    voters_outgoing: tuple[NodeId, ...] = ()
    learners_next: tuple[NodeId, ...] = ()  # voters_outgoing that become learners on leaving
    auto_leave: bool = False  # the leader leaves the joint configuration automatically
    members: tuple[Member, ...] = ()
    # Each member's replication session: the index of the entry that added it. Messages from past
    # sessions are dropped, so that a node that was removed and added again is not credited with its
    # earlier acknowledgments.
    sessions: tuple[tuple[NodeId, Index], ...] = ()
    # Learners that the host should promote as soon as they have caught up.
    auto_promote: tuple[NodeId, ...] = ()
    # Recently removed ids, oldest first. A different disk must not reuse one, or it would be
    # credited with entries it never had. The list is bounded, which is safe because ids are random.
    removed: tuple[NodeId, ...] = ()
    # Not members yet, so in none of the other fields. See `ReserveMember`.
    reservations: tuple[Reservation, ...] = ()

    @property
    def ids(self) -> tuple[NodeId, ...]:
        """The ids of all members, in ascending order."""
        return tuple(sorted({*self.voters, *self.voters_outgoing, *self.learners}))

    @property
    def is_joint(self) -> bool:
        return bool(self.voters_outgoing)

    def reservation(self, node_id: NodeId) -> Reservation | None:
        """Return the reservation of ``node_id``, if it has one."""
        return next((each for each in self.reservations if each.id == node_id), None)

    def has_voter(self, node_id: NodeId) -> bool:
        """Return whether ``node_id`` is a voter in either half."""
        return node_id in self.voters or node_id in self.voters_outgoing


class SnapshotBase(msgspec.Struct, frozen=True, array_like=True):
    """The log position of a snapshot, which replaces all entries up to ``last``."""

    last: EntryId  # the last entry included
    config_index: Index  # the entry that holds ``conf``, at or below ``last``
    conf: ConfState  # in effect at ``last``


_conf_state_encoder = msgspec.msgpack.Encoder()
_conf_state_decoder = msgspec.msgpack.Decoder(ConfState)


def encode_conf_state(conf: ConfState) -> bytes:
    """Encode the ``data`` of a CONFIG entry."""
    return _conf_state_encoder.encode(conf)


def decode_conf_state(data: bytes) -> ConfState:
    """Decode the ``data`` of a CONFIG entry. Raise ValueError if it is malformed."""
    return _conf_state_decoder.decode(data)


class HardState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """State that must be on disk before any response that depends on it (paper fig. 2)."""

    term: Term = 0
    vote: NodeId | None = None
    commit: Index = 0  # a lower bound: saved with other changes, never synced alone


class _Message(msgspec.Struct, frozen=True, array_like=True):
    sender: NodeId
    receiver: NodeId
    term: Term


class PreVote(_Message, frozen=True, tag=1):
    """A request asking whether the receiver would vote in the sender's next term (thesis 9.6)."""

    last_term: Term
    last_index: Index


class PreVoteResp(_Message, frozen=True, tag=2):
    """The response to a PreVote. ``term`` is the request's if granted, else the responder's."""

    granted: bool


class Vote(_Message, frozen=True, tag=3):
    """RequestVote (paper 5.2). ``transfer`` overrides leader stickiness (thesis 3.10, 4.2.3)."""

    last_term: Term
    last_index: Index
    transfer: bool = False


class VoteResp(_Message, frozen=True, tag=4):
    """The response to a Vote. It is sent only after the vote is on disk."""

    granted: bool


class Append(_Message, frozen=True, tag=5):
    """AppendEntries (paper 5.3). Without entries, it is a probe or carries a commit index."""

    session: Index
    prev_term: Term
    prev_index: Index
    commit: Index
    entries: tuple[Entry, ...]


class AppendResp(_Message, frozen=True, tag=6):
    """The response to an Append. An acceptance is sent only after the entries are on disk.

    If ``rejected_index`` is None, the sender's log matches the leader's up to ``match``. Otherwise
    it is the ``prev_index`` of the rejected Append, and (``hint_term``, ``hint_index``) is the
    sender's highest entry that may still match, which lets the leader skip whole terms.
    """

    session: Index
    match: Index
    rejected_index: Index | None = None
    hint_term: Term = 0
    hint_index: Index = 0


class Heartbeat(_Message, frozen=True, tag=7):
    """The leader's heartbeat, separate from Append so that it never queues behind bulk data.

    ``commit`` never exceeds what the receiver has acknowledged, so a receiver without that entry
    knows that its disk is wrong. ``round`` numbers the leader's rounds of heartbeats within its
    term. Echoing it confirms leadership for the reads that arrived before the round started (thesis
    6.4). ``applied`` plays no part in consensus: it lets a follower that gets heartbeats but no
    entries see that it is falling behind.
    """

    session: Index
    commit: Index
    round: int
    applied: Index = 0  # the leader's applied index
    commit_term: Term = 0  # the term of the entry at ``commit``, or 0 if the leader does not say


class HeartbeatResp(_Message, frozen=True, tag=8):
    """The echo of a Heartbeat. It asserts nothing about the log, so it never waits for the disk."""

    session: Index
    round: int


class TimeoutNow(_Message, frozen=True, tag=9):
    """The leader's request to campaign immediately, to transfer leadership (thesis 3.10)."""


class ReadIndex(_Message, frozen=True, tag=10):
    """A follower's request for a read index. ``context`` is never reused, even for a retry."""

    context: int


class ReadIndexResp(_Message, frozen=True, tag=11):
    """The response to a ReadIndex: the index to apply before reading, or None to retry."""

    context: int
    index: Index | None


class InstallSnapshot(_Message, frozen=True, tag=12):
    """A notice that the log now starts after ``last`` (paper 7). It carries no data.

    This message is never sent over the wire; the hosts transfer the state as a file. Once that file
    is verified and durable, the receiving host steps this message with the leader's id and term
    from the stream. The response is an AppendResp.
    """

    session: Index
    last: EntryId
    config_index: Index
    conf: ConfState


# Messages exchanged between peers.
Message = (
    PreVote
    | PreVoteResp
    | Vote
    | VoteResp
    | Append
    | AppendResp
    | Heartbeat
    | HeartbeatResp
    | TimeoutNow
    | ReadIndex
    | ReadIndexResp
)

# Inputs to `RawNode.step`: peer messages, and the one that a host creates on the leader's behalf.
Input = Message | InstallSnapshot


# ---- sanity checks --------------------------------------------------------------------------
#
# Raft trusts its members, so these checks are no defense against a malicious one. They keep a
# corrupt or misdirected message from being accepted or from crashing the process. Dropping a
# message is always safe in Raft.

# Unreachable even at one election per microsecond. A higher term is garbage that every node would
# adopt, and that would soon overflow the encoding.
NUMBER_MAX = 1 << 62


def is_plausible(message: Input, receiver: NodeId) -> bool:
    """Return whether ``message`` is addressed to ``receiver`` and is internally consistent."""
    if message.receiver != receiver or message.sender == receiver:
        return False
    if not 0 <= message.term < NUMBER_MAX:
        return False
    match message:
        case Append():
            return _is_plausible_append(message)
        case AppendResp():
            rejected = message.rejected_index
            return _are_indexes(message.match, message.hint_index, message.hint_term) and (
                rejected is None or _are_indexes(rejected)
            )
        case Vote() | PreVote():
            return _are_indexes(message.last_index) and 0 <= message.last_term < message.term
        case InstallSnapshot():
            return _is_plausible_snapshot(message)
        case Heartbeat():
            return message.term > 0 and _are_indexes(
                message.commit, message.applied, message.commit_term
            )
        case ReadIndexResp():
            return message.index is None or _are_indexes(message.index)
        case VoteResp() | PreVoteResp() | HeartbeatResp() | TimeoutNow() | ReadIndex():
            return True
        case _:
            assert_never(message)


def _are_indexes(*numbers: Index) -> bool:
    return min(numbers) >= 0 and max(numbers) < NUMBER_MAX


def _is_plausible_append(message: Append) -> bool:
    if not _are_indexes(message.prev_index, message.prev_term, message.commit):
        return False
    if message.term == 0 or (message.prev_index == 0) != (message.prev_term == 0):
        return False
    index, term = message.prev_index, message.prev_term
    for entry in message.entries:
        index += 1
        if entry.index != index or not term <= entry.term <= message.term or not entry.term:
            return False
        if entry.type is EntryType.CONFIG and not _is_configuration(entry):
            return False
        term = entry.term
    return term <= message.term


def _is_plausible_snapshot(message: InstallSnapshot) -> bool:
    last = message.last
    return (
        _are_indexes(last.index, last.term)
        and 0 < last.term <= message.term
        and 0 < message.config_index <= last.index
        and bool(message.conf.voters)
    )


def _is_configuration(entry: Entry) -> bool:
    try:
        return bool(decode_conf_state(entry.data).voters)
    except ValueError:
        return False
