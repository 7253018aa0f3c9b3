"""The four roles of a node, each holding only the data that it needs (as in toydb).

A follower has no progress map, and a leader has no votes to count. Only the ``become_*`` methods of
`raftkv.raft.state.RaftState` create and replace roles.
"""

from collections import deque
from dataclasses import dataclass, field
from enum import StrEnum
from typing import ClassVar

import msgspec

from raftkv.raft.messages import Index, NodeId, Term
from raftkv.raft.progress import Progress


class Role(StrEnum):
    """The name of a role, as reported to the host."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Quarantine(StrEnum):
    """Why a node takes no part in its cluster (see QUARANTINE in the package docstring)."""

    REVERTED = "reverted"  # its log lacks entries that it has acknowledged
    CONFLICT = "conflict"  # a leader's log lacks an entry that this node has committed
    DELETED = "deleted"  # its host has found that a restart would not find the log


class SoftState(msgspec.Struct, frozen=True):
    """Volatile state that is reported to the host and need not survive a restart."""

    role: Role
    leader_id: NodeId | None
    term: Term


class ReadState(msgspec.Struct, frozen=True):
    """A confirmed read: ``context`` may be served once ``index`` has been applied."""

    context: int
    index: Index


class WaitingRead(msgspec.Struct, frozen=True):
    """A pending request for a read index. ``requester`` is None for the local host."""

    context: int
    requester: NodeId | None


class ReadRound(msgspec.Struct, frozen=True):
    """The requests that one heartbeat round confirms, and the commit index at its start."""

    number: int
    index: Index
    requests: tuple[WaitingRead, ...]


@dataclass(slots=True)
class LeaderReads:
    """Reads waiting for a round, and rounds waiting for a quorum (`raftkv.raft.reading`)."""

    number: int = 0  # the latest round; every heartbeat carries it
    waiting: list[WaitingRead] = field(default_factory=list)
    in_flight: deque[ReadRound] = field(default_factory=deque)
    # The peers that formed the last quorum. The next round contacts only these, or all if empty.
    quick: tuple[NodeId, ...] = ()


@dataclass(slots=True)
class Follower:
    """The follower role, which learners and nodes without a cluster also have."""

    kind: ClassVar[Role] = Role.FOLLOWER
    leader_id: NodeId | None = None  # the current term's leader, if known
    # Outstanding ReadIndex requests: context -> ticks waited.
    reads: dict[int, int] = field(default_factory=dict)


@dataclass(slots=True)
class PreCandidate:
    """A node that checks whether it could win an election, without changing terms (thesis 9.6)."""

    kind: ClassVar[Role] = Role.PRE_CANDIDATE
    votes: dict[NodeId, bool] = field(default_factory=dict)


@dataclass(slots=True)
class Candidate:
    """A node that is requesting votes (paper 5.2)."""

    kind: ClassVar[Role] = Role.CANDIDATE
    votes: dict[NodeId, bool] = field(default_factory=dict)


@dataclass(slots=True)
class Transfer:
    """A leadership transfer in progress (thesis 3.10)."""

    target: NodeId
    elapsed_ticks: int = 0


@dataclass(slots=True)
class Leader:
    """The leader role, which replicates its log to all other members."""

    kind: ClassVar[Role] = Role.LEADER
    # Sorted by id. Includes this node and departing members.
    progress: dict[NodeId, Progress]
    peers: tuple[NodeId, ...]  # the others, ascending
    # Entry 1@1 is the whole log and is not committed yet (see BOOTSTRAP in the package docstring).
    is_bootstrapping: bool = False
    reads: LeaderReads = field(default_factory=LeaderReads)
    transfer: Transfer | None = None
    heartbeat_elapsed_ticks: int = 0
    is_heartbeat_due: bool = False  # sent by the next `Ready`, as a new round
    needs_flush: bool = False  # the next `Ready` must check each peer for an Append to send
    uncommitted_bytes: int = 0  # data of the entries above the commit index


RoleState = Follower | PreCandidate | Candidate | Leader
