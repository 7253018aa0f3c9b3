"""The messages that nodes exchange besides Raft's own, and the frames that carry both.

`raftkv.node.cluster.outbox` batches them and `raftkv.server.peers.connection` encodes them. The
tags are part of the protocol (docs/internals/peer-protocol.md).
"""

from enum import IntEnum
from typing import Final

import msgspec

from raftkv.raft.messages import Index, Message, NodeId, Term
from raftkv.storage.snapshots import SnapshotInfo
from raftkv.storage.upgrade_files import Progress

RequestId = int  # chosen by the driver, unique within the process


# ---- results that also travel between nodes ------------------------------------------------


class FailureCode(IntEnum):
    """Why a request failed. `raftkv.server.problems` maps these to HTTP errors."""

    NO_LEADER = 1  # not committed; no leader was reachable before the deadline
    UNKNOWN = 2  # the write may have reached the log and may or may not take effect
    DEADLINE = 3  # a read timed out; nothing was changed
    OVERLOADED = 4  # not committed; too much is in flight
    UNINITIALISED = 5  # not committed; this node is not in a cluster yet
    CONFLICT = 6  # a bootstrap request that contradicts the node's cluster
    INVALID = 7  # a malformed request, such as a bootstrap list without this node
    STOPPED = 8  # not committed; the node is stopping
    FUTURE_REVISION = 9  # a read at a revision that the store has not reached
    QUOTA = 10  # not committed; the store is full and accepts only writes that free space
    COMPACTED = 11  # a read at a compacted revision; see `Failure.revision`
    IDEMPOTENCY_FULL = 12  # not committed; the limit on idempotency records is reached
    REFUSED = 13  # a membership change that is not allowed now; `Failure.reason` says why
    PRECONDITION = 14  # the configuration is not the one that the caller expected
    # Results of an `Authorize` callback. Never sent to a peer.
    UNAUTHENTICATED = 15
    FORBIDDEN = 16


class Failure(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The result of a failed request. ``detail`` is a human-readable explanation."""

    code: FailureCode
    detail: str
    reason: str = ""  # for REFUSED: a stable code, such as `raftkv.raft.errors.RefusalReason`
    revision: int = 0  # for COMPACTED: the oldest revision that can be read


STARTING: Final = Failure(FailureCode.UNINITIALISED, "the node is starting")
NO_CLUSTER: Final = Failure(FailureCode.UNINITIALISED, "this node is not in a cluster yet")


class ConfigChanged(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The membership change took effect with the configuration at this index."""

    config_index: int


class Transferred(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """``leader`` has taken over and committed an entry of its own term."""

    leader: NodeId
    term: int


# ---- node-to-node messages -----------------------------------------------------------------

# The tags 121 and 122 are reserved.


class ForwardWrites(msgspec.Struct, frozen=True, array_like=True, tag=101):
    """Encoded commands of a follower's clients, forwarded to the leader with their request ids.

    ``incarnation`` is random for each process, so that a response meant for a previous process is
    not mistaken for a response to this one.
    """

    incarnation: int
    writes: tuple[tuple[RequestId, bytes], ...]
    users_revision: int  # the user table's revision at authorization


class ForwardAdmin(msgspec.Struct, frozen=True, array_like=True, tag=103):
    """An admin request forwarded to the leader (`raftkv.node.requests.admin`).

    ``change`` is an encoded `ConfigChange`, which applies only to the configuration at
    ``config_index`` if that is set. An empty ``change`` requests a leadership transfer to
    ``target``, or to any voter if that is None.
    """

    incarnation: int
    id: RequestId
    change: bytes
    config_index: int | None
    target: NodeId | None
    users_revision: int  # as in `ForwardWrites`


class ForwardReplies(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, tag=102):
    """The leader's responses to forwarded writes.

    Each is an encoded outcome (bytes), the `FailureCode` of a final rejection (int), or None if the
    write never reached the log and the sender should retry it with the current leader.
    """

    incarnation: int
    replies: tuple[tuple[RequestId, bytes | int | None], ...]
    # Whether the writes that are rejected with QUOTA may fit soon, so that the sender should let
    # them wait for space.
    may_fit_later: bool = False
    reason: str = ""  # why they are rejected


class StateHash(msgspec.Struct, frozen=True, array_like=True, tag=105):
    """The sender's chain hash after ``index``, for comparison (`replica.hash_check`)."""

    index: Index
    chain_hash: bytes
    is_response: bool


class ReportRequest(msgspec.Struct, frozen=True, array_like=True, tag=106):
    """A request for the receiver's `Report` (`raftkv.node.cluster.reports`)."""

    wants_etcd: bool = False  # if set, ask the leader to enable etcd's API instead
    poll_id: int = 1  # always 1
    wants_finalize: bool = False  # also ask the leader to finalize the upgrade


class UpgradeReport(msgspec.Struct, frozen=True, array_like=True):
    """A member's part in the upgrade to its command level (`raftkv.node.cluster.versions`)."""

    progress: Progress
    remaining_seconds: float | None  # of its waiting period; None if it holds the upgrade


class Pressure(IntEnum):
    """How little space a volume has left: see the table in `raftkv.node.space.verdict`."""

    NONE = 0
    TIGHT = 1
    SHORT = 2
    FULL = 3


class Chore(IntEnum):
    """The state of a member's next snapshot or rewrite."""

    NONE = 0
    DUE = 1
    RUNNING = 2


class Level(IntEnum):
    """What happens to the writes that need space: see the same module."""

    OPEN = 0
    WAITING = 1
    REFUSED = 2


class Volume(msgspec.Struct, frozen=True, array_like=True):
    """What a member reports about its volume. The default says that nothing is near a limit."""

    pressure: Pressure = Pressure.NONE
    capacity_bytes: int | None = None  # the logical size that it can hold, if that is near
    chore: Chore = Chore.NONE
    # These two only explain a limit that is near.
    free_bytes: int = 0
    needed_bytes: int = 0  # the free space above which it could take more data
    #: Only if it is FULL: by how much deletes may grow its store. Negative if it takes no entries.
    headroom_bytes: int | None = None

    def holds(self, logical_bytes: int) -> bool:
        fits = self.capacity_bytes is None or logical_bytes <= self.capacity_bytes
        return fits and self.pressure < Pressure.SHORT


class Verdict(msgspec.Struct, frozen=True, array_like=True):
    level: Level
    limit_bytes: int  # the largest `Store.logical_bytes` that a write may cause
    code: str  # the `ProblemCode` of that limit
    reason: str  # what a refused client is told
    members: tuple[NodeId, ...] = ()  # those whose volumes set the limit
    is_freeing_space: bool = False  # whether a snapshot or a rewrite may raise it


class Condition(msgspec.Struct, frozen=True, array_like=True):
    """What the other members must know about the sender. The default says that all is well."""

    volume: Volume = Volume()
    problem: str = ""  # why it is not healthy (`raftkv.node.cluster.health`)
    verdict: Verdict | None = None  # from a leader that does not accept all writes


ALL_IS_WELL: Final = Condition()


class Report(msgspec.Struct, frozen=True, array_like=True, tag=107):
    """The sender's role and log position. A leader adds each member's match index."""

    role: str  # same values as `raftkv.node.status.Status.role`
    term: Term
    last_index: Index
    durable_index: Index
    commit_index: Index
    applied_index: Index
    revision: int
    matches: tuple[tuple[NodeId, Index], ...] = ()
    poll_id: int = 1  # always 1
    command_level: int = 0  # the latest that its release supports (`raftkv.levels`)
    upgrade: UpgradeReport | None = None
    condition: Condition = ALL_IS_WELL
    quota_bytes: int = 0  # as configured, or the default for its volume


class SnapshotOffer(msgspec.Struct, frozen=True, array_like=True, tag=111):
    """The leader's offer of a snapshot to a follower that needs compacted entries."""

    transfer: int  # a random id that identifies this attempt
    term: Term
    session: Index
    info: SnapshotInfo


class SnapshotChunk(msgspec.Struct, frozen=True, array_like=True, tag=112):
    """A chunk of the offered file, starting at ``offset``."""

    transfer: int
    offset: int
    data: bytes


class SnapshotAck(msgspec.Struct, frozen=True, array_like=True, tag=113):
    """The number of bytes written so far, or None if the follower refuses the snapshot.

    The file's full size is acknowledged only once it is verified and durable.
    """

    transfer: int
    received_bytes: int | None


SnapshotMessage = SnapshotOffer | SnapshotChunk | SnapshotAck


class AdminReply(msgspec.Struct, frozen=True, array_like=True, tag=104):
    """The leader's response to a `ForwardAdmin`.

    If ``is_returned``, the request was not started and may be retried; a `Failure` says why.
    """

    incarnation: int
    id: RequestId
    result: ConfigChanged | Transferred | Failure | None
    is_returned: bool


PeerMessage = (
    Message
    | ForwardWrites
    | ForwardReplies
    | ForwardAdmin
    | AdminReply
    | StateHash
    | ReportRequest
    | Report
    | SnapshotMessage
)


class PeerFrame(msgspec.Struct, frozen=True, array_like=True):
    """One unit of peer traffic, labeled with the cluster, sender and receiver."""

    cluster_id: str
    sender: NodeId
    receiver: NodeId
    messages: tuple[PeerMessage, ...]


class Channel(IntEnum):
    """The socket that a frame uses. Separate sockets keep heartbeats from queuing behind data."""

    BULK = 0  # appends, forwarded writes and large responses to them
    CONTROL = 1  # heartbeats, votes, reads, transfer, small responses to forwarded writes
    SNAPSHOT = 2  # chunks of snapshots and their acknowledgments
