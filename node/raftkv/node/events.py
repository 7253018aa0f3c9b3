"""The inputs (events) and outputs (effects) of `raftkv.node.node.Node`, as plain values.

`Node.handle(events, now)` takes all inputs of one event-loop turn and yields effects. The asyncio
driver (`raftkv.server.driver`) turns sockets, timers and disk completions into events, and performs
the effects. The simulation does the same in virtual time.
"""

from collections.abc import Callable
from enum import IntEnum
from math import inf
from typing import Any

import msgspec

from raftkv.kv import listing
from raftkv.kv.changes import Changes, ChangesAfter, LastChange, LastChanged
from raftkv.kv.commands import EtcdTxn
from raftkv.kv.outcomes import Branched, EtcdRefused, Item, LockHeld, Outcome
from raftkv.kv.prefetch import Fetch, Residency, Urgency
from raftkv.kv.ranges import GetEach, Page, Range
from raftkv.kv.replays import ReadReplayed
from raftkv.kv.store import SliceSummary
from raftkv.kv.users import Users
from raftkv.node.messages import Channel, ConfigChanged, Failure, PeerFrame, RequestId, Transferred
from raftkv.raft.configuration import ConfigChange
from raftkv.raft.messages import Index, Member, NodeId
from raftkv.storage.disk import DiskError, DiskOps, DiskQueue, DiskResult

# ---- results -------------------------------------------------------------------------------


class ReadResult(msgspec.Struct, frozen=True):
    """The result of `Get`: the item (None if missing) and the store's revision."""

    item: Item | None
    revision: int


class TxnFound(msgspec.Struct, frozen=True):
    """The result of `ReadTxn`."""

    outcome: Branched | EtcdRefused
    revision: int


Found = ReadResult | Page | Changes | LastChanged | TxnFound | listing.Found


class Stale(msgspec.Struct, frozen=True):
    """The result of a LOCAL or BOUNDED read that was served without contacting the leader.

    It includes everything committed at least ``age_seconds`` ago. None means that the age is
    unknown.
    """

    found: Found
    age_seconds: float | None


class PermitHeld(msgspec.Struct, frozen=True):
    name: bytes  # of the lock that is the permit
    held: LockHeld


class TurnHasCome(msgspec.Struct, frozen=True):
    """The client of a `PermitRequest` that ``confirms`` is to ask again."""

    revision: int


class SnapshotTaken(msgspec.Struct, frozen=True):
    """A durable snapshot of the state after ``index``."""

    name: str  # the file name
    index: int
    revision: int
    size_bytes: int


class Defragmented(msgspec.Struct, frozen=True):
    """This node's store has been rewritten without its free pages."""


class BackupOpened(msgspec.Struct, frozen=True):
    """An open snapshot file, which stays readable even if it is removed."""

    snapshot: SnapshotTaken
    handle: int  # identifies it in later requests; never reused


class BackupChunk(msgspec.Struct, frozen=True):
    data: bytes


class Bootstrapped(msgspec.Struct, frozen=True):
    """The node belongs to ``cluster_id``. ``repeated`` is set if it was already a member."""

    cluster_id: str
    repeated: bool


class Drained(msgspec.Struct, frozen=True):
    draining: bool


Result = (
    Outcome
    | Found
    | Stale
    | PermitHeld
    | TurnHasCome
    | Bootstrapped
    | Drained
    | ConfigChanged
    | Transferred
    | SnapshotTaken
    | Defragmented
    | BackupOpened
    | BackupChunk
    | Failure
)


# ---- requests ------------------------------------------------------------------------------


class Consistency(IntEnum):
    LINEARIZABLE = 0
    LOCAL = 1
    BOUNDED = 2  # at most `ReadRequest.max_stale_seconds` old, else linearizable
    ACKNOWLEDGED = 3  # like LOCAL, but it is served even if `min_revision` does not come soon


class Get(msgspec.Struct, frozen=True):
    """A query for the item under ``key`` at ``revision``, where 0 means the latest."""

    key: bytes
    revision: int = 0


class ReadTxn(msgspec.Struct, frozen=True):
    """A query that evaluates a read-only transaction."""

    txn: EtcdTxn


#: Queries that read at a revision. Leases and locks have only a current state.
VersionedQuery = Get | GetEach | Range | ChangesAfter | LastChange | ReadReplayed
Query = VersionedQuery | ReadTxn | listing.Query

#: A callback that returns why a request is denied, or None if it is allowed. It must not raise.
Authorize = Callable[[Users], Failure | None]


class Request[Result](msgspec.Struct, frozen=True):
    """A request whose `Reply` carries either the type parameter or a `Failure`."""

    id: RequestId  # unique within this process


class WriteRequest(Request[Outcome], frozen=True):
    """Apply an encoded command through the log."""

    command: bytes
    deadline: float  # seconds of the node's monotonic clock
    authorize: Authorize | None = None  # None if the request does not depend on the users
    #: When its client expects the response, if a wait for admission has used part of the timeout.
    #: The write waits for space only until then, but may be replicated until ``deadline``.
    client_deadline: float = inf


class ReadRequest(Request[Found | Stale], frozen=True):
    """Run ``query`` against the store."""

    query: Query
    consistency: Consistency
    min_revision: int  # wait until the store has reached this revision
    deadline: float
    max_stale_seconds: float = 0.0  # for Consistency.BOUNDED
    authorize: Authorize | None = None


class CancelRequest(msgspec.Struct, frozen=True):
    """Abandon a request whose client has disconnected. It gets no `Reply`."""

    id: RequestId


class BootstrapRequest(Request[Bootstrapped], frozen=True):
    """Bootstrap a cluster of ``members``."""

    cluster_id: str
    members: tuple[Member, ...]


class LockRequest(Request[Outcome], frozen=True):
    """Acquire a lock, waiting in its queue if necessary (`POST /v1/locks/{name}`).

    ``command`` is an encoded `AcquireLock`, possibly inside `Once`. The result is `LockQueued` only
    once ``wait_deadline`` has passed and the node has left the queue. A `CancelRequest` also leaves
    the queue, and releases a lock that is granted too late.
    """

    command: bytes
    name: bytes
    wait_deadline: float
    deadline: float  # for the write itself
    authorize: Authorize | None = None


class PermitRequest(Request[PermitHeld | TurnHasCome | Outcome], frozen=True):
    """Take a permit of the semaphore whose locks start with ``prefix``, waiting if necessary.

    The result is `LockQueued` once ``wait_deadline`` has passed, and `LockBusy` if the queue is
    full. `raftkv.node.requests.permit_waits` has the details.
    """

    prefix: bytes
    limit: int
    owner: bytes
    ttl_ms: int
    wait_deadline: float
    timeout_seconds: float  # for each of its writes
    confirms: bool = False
    authorize: Authorize | None = None


class ConfigChangeRequest(Request[ConfigChanged], frozen=True):
    """Change the membership, forwarding the request to the leader if necessary.

    The reply comes once the change is committed and, for a joint change, completed.
    """

    change: ConfigChange
    config_index: int | None  # fail with PRECONDITION unless this index is current
    deadline: float
    authorize: Authorize | None = None


class TransferRequest(Request[Transferred], frozen=True):
    """Transfer leadership to ``target``, or to the most up-to-date voter if it is None.

    The reply comes once the new leader has committed an entry.
    """

    target: NodeId | None
    deadline: float
    authorize: Authorize | None = None


class SnapshotRequest(Request[SnapshotTaken], frozen=True):
    """Take a snapshot of this node now."""


class DefragmentRequest(Request[Defragmented], frozen=True):
    """Give the free pages of this node's store back to the volume."""


class BackupRequest(Request[BackupOpened], frozen=True):
    """Take a snapshot of this node now, and open its file."""


class BackupReadRequest(Request[BackupChunk], frozen=True):
    """Read a chunk of an open backup."""

    handle: int  # `BackupOpened.handle`
    offset: int
    size: int


class BackupEndRequest(msgspec.Struct, frozen=True):
    """Close an open backup. This gets no `Reply`."""

    handle: int  # `BackupOpened.handle`


class DrainRequest(Request[Drained], frozen=True):
    """Start or cancel a drain. The reply comes as soon as the state is set.

    A draining node is not ready, and transfers leadership to another voter, preferably not one of
    those in ``avoid``.
    """

    draining: bool
    avoid: tuple[NodeId, ...] = ()


class PollMembers(msgspec.Struct, frozen=True):
    """Ask the members for their reports (`raftkv.node.cluster.reports`). This gets no `Reply`."""


class RequestEtcd(msgspec.Struct, frozen=True):
    """Ask the leader to enable etcd's API. This gets no `Reply`."""


class HoldUpgrade(msgspec.Struct, frozen=True):
    """Suspend or resume automatic finalizing (`cluster.versions`). This gets no `Reply`."""

    is_held: bool


class FinalizeUpgrade(msgspec.Struct, frozen=True):
    """Ask the leader to finalize the upgrade now. This gets no `Reply`."""


# ---- events --------------------------------------------------------------------------------


class CommitTimerExpired(msgspec.Struct, frozen=True):
    """The timer set by the last `SetCommitTimer` has expired."""


class Tick(msgspec.Struct, frozen=True):
    """A tick interval has passed. A late tick still counts as one."""

    #: Whether this node has watchers, which need each change without delay.
    is_watched: bool = False
    #: Whether changes are made faster than this node can send them to its watchers.
    slows_writes: bool = False
    residency: Residency = Residency.WARM  # how much of the store is in memory
    count: int = 1  # the intervals that an idle node has slept through (`Node.idle_ticks`)
    missed: int = 0  # the further intervals that have passed because the process was busy


class AwaitWatches(msgspec.Struct, frozen=True):
    """Apply nothing for ``seconds`` after the last compaction. This replaces any earlier value."""

    seconds: float


class VolumeMeasured(msgspec.Struct, frozen=True):
    """The state of the data volume, which the host measures about five times a second."""

    total_bytes: int
    free_bytes: int
    own_bytes: int  # this node's store, log and snapshots, and its reserve
    reserve_bytes: int = 0  # a file that the host removes when nothing else is free


class DirectoryDeleted(msgspec.Struct, frozen=True):
    """The host has found that the data directory no longer holds the log that is being written."""


class FrameReceived(msgspec.Struct, frozen=True):
    frame: PeerFrame


class IdAssigned(msgspec.Struct, frozen=True):
    """A cluster has added the node with the random id ``disk_id`` under a reserved id."""

    cluster_id: str
    member_id: NodeId
    disk_id: NodeId


class PeerUp(msgspec.Struct, frozen=True):
    """The outgoing connections to this peer are established."""

    peer: NodeId


class PeerDown(msgspec.Struct, frozen=True):
    """The connection to this peer broke, so the outcome of forwarded requests is unknown."""

    peer: NodeId


class DiskDone(msgspec.Struct, frozen=True):
    """A disk submission has finished. The event carries its results or its first error."""

    submission: int
    results: list[DiskResult] | DiskError


class Prefetched(msgspec.Struct, frozen=True):
    """The `Prefetch` with this number has ended, successfully or not."""

    number: int


Event = (
    Tick
    | CommitTimerExpired
    | AwaitWatches
    | VolumeMeasured
    | DirectoryDeleted
    | FrameReceived
    | IdAssigned
    | PeerUp
    | PeerDown
    | DiskDone
    | Prefetched
    | Request[Any]
    | CancelRequest
    | BackupEndRequest
    | PollMembers
    | RequestEtcd
    | HoldUpgrade
    | FinalizeUpgrade
)


# ---- effects -------------------------------------------------------------------------------


class Reply(msgspec.Struct, frozen=True):
    """Respond to a request. Every request gets exactly one reply, unless it is canceled."""

    id: RequestId
    result: Result


class Send(msgspec.Struct, frozen=True):
    """Send a frame. It is dropped if the peer is not connected or its queue is full."""

    channel: Channel
    frame: PeerFrame


class SubmitDisk(msgspec.Struct, frozen=True):
    """Run disk operations in order, off the event loop, and report back with `DiskDone`."""

    submission: int
    ops: DiskOps
    queue: DiskQueue = DiskQueue.WAL


class PeersChanged(msgspec.Struct, frozen=True):
    """Stay connected to exactly these members, which exclude this node."""

    cluster_id: str
    members: tuple[Member, ...]


class RoleChanged(msgspec.Struct, frozen=True):
    """This node's role, term or leader has changed. Used for logs, metrics and the console."""

    role: str
    term: int
    leader: NodeId | None


class Advanced(msgspec.Struct, frozen=True):
    """The store has reached ``revision``, so watches may have changes to read."""

    revision: int
    last_slice: SliceSummary


class HistoryCompacted(msgspec.Struct, frozen=True):
    """The next turn may sweep the changes up to ``revision``, unless it gets `AwaitWatches`."""

    revision: int


class UsersKnown(msgspec.Struct, frozen=True):
    """The current user table, reported at startup and after every change."""

    users: Users


class Diverged(msgspec.Struct, frozen=True):
    """This node and ``peer`` have different states at the same ``index``."""

    peer: NodeId
    index: Index


class Stop(msgspec.Struct, frozen=True):
    """Exit the process with an error, because continuing would be unsafe."""

    reason: str
    is_repairable: bool = False  # only the store is damaged, and a restart rebuilds it


class SetCommitTimer(msgspec.Struct, frozen=True):
    """Deliver `CommitTimerExpired` after ``seconds``, replacing any earlier timer."""

    seconds: float


class Prefetch(msgspec.Struct, frozen=True):
    """Run ``fetch`` off the event loop, and deliver `Prefetched`. A warm store needs none."""

    number: int
    fetch: Fetch
    urgency: Urgency


class Continue(msgspec.Struct, frozen=True):
    """Call `handle` again on the next loop turn, even without an event: more work is pending."""


Effect = (
    Reply
    | Send
    | SubmitDisk
    | Prefetch
    | PeersChanged
    | RoleChanged
    | Advanced
    | HistoryCompacted
    | UsersKnown
    | Diverged
    | Stop
    | SetCommitTimer
    | Continue
)
