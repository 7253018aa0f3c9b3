"""A stand-in for `Driver`, backed by an in-memory store, whose results a test can override.

Use it to script a failure or a state, or to see which request a handler has made. Any other test
should use a real node (`tests.support`).
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from types import SimpleNamespace
from typing import Any

import msgspec

from raftkv.kv.budget import Budget
from raftkv.kv.commands import (
    AcquireLock,
    Command,
    EnableEtcd,
    Put,
    decode_command,
    encode_command,
    join_batch,
)
from raftkv.kv.engine import Table
from raftkv.kv.outcomes import Item, LockHeld, Outcome
from raftkv.kv.records import LEVEL_KEY, META_KEY, Meta, encode_meta
from raftkv.kv.store import SliceSummary, Store
from raftkv.levels import FLOOR_LEVEL
from raftkv.node.cluster.versions import UpgradeState, UpgradeStatus
from raftkv.node.events import (
    AwaitWatches,
    BackupChunk,
    BackupEndRequest,
    BackupOpened,
    BackupReadRequest,
    BackupRequest,
    Bootstrapped,
    BootstrapRequest,
    ConfigChangeRequest,
    Consistency,
    Defragmented,
    DefragmentRequest,
    Drained,
    Event,
    FinalizeUpgrade,
    Found,
    HoldUpgrade,
    LockRequest,
    PermitHeld,
    PermitRequest,
    Query,
    ReadRequest,
    Request,
    RequestEtcd,
    Result,
    SnapshotRequest,
    SnapshotTaken,
    Stale,
    TransferRequest,
    WriteRequest,
)
from raftkv.node.messages import ConfigChanged, Failure, RequestId, Transferred
from raftkv.node.requests import reads
from raftkv.node.requests.authorization import refusal_of
from raftkv.node.status import ClusterStatus, MemberStatus, State, Status, Vitals
from raftkv.raft.configuration import ConfigChange
from raftkv.raft.messages import Entry, EntryType, Member, NodeId
from raftkv.server.driver.driver import Done, Driver
from raftkv.server.loop.turns import Turns
from raftkv.storage.identity import Identity
from tests.kv.memory_engine import MemoryEngine

NODE_ID = 0x00AB_CDEF_0123_4567
LEADER_ID = 0xFFFF_0000_0000_0001

STATUS = Status(
    name="n1",
    member_id=NODE_ID,
    cluster_id="c1",
    state=State.RUNNING,
    role="leader",
    term=7,
    leader=NODE_ID,
    leader_name="n1",
    commit_index=12,
    applied_index=11,
    first_log_index=1,
    last_log_index=13,
    durable_index=13,
    revision=100,
    db_bytes=4096,
    keys=3,
    pending_requests=2,
    is_voter=True,
    caught_up=True,
    seconds_since_leader=0.0,
    is_transferring=False,
    version="2.0.0",
)

CLUSTER = ClusterStatus(
    cluster_id="c1",
    leader=NODE_ID,
    leader_name="n1",
    term=7,
    config_index=1,
    voters=(NODE_ID, LEADER_ID),
    learners=(),
    voters_outgoing=(),
    members=(
        MemberStatus(
            NODE_ID, "n1", "n1:7401", "http://n1:7400", "leader", True, 13, 0, 0.0, None, True
        ),
        MemberStatus(
            LEADER_ID, "n2", "n2:7401", "http://n2:7400", "follower", True, 9, 4, 0.1, 0.002, True
        ),
    ),
    fault_tolerance=0,
    state_hash="ab",
    state_hash_index=11,
)


def store_at(revision: int) -> Store:
    """An empty store that has seen ``revision`` changes."""
    engine = MemoryEngine()
    with engine.write() as writer:
        writer.put(Table.META, META_KEY, encode_meta(Meta(revision=revision)))
        writer.put(Table.META, LEVEL_KEY, bytes((FLOOR_LEVEL.number,)))
    engine.set_budget(Budget(1024))
    return Store(engine)


PENDING_UPGRADE = UpgradeStatus(UpgradeState.PENDING, 4, 5, True, "2.0", False, 60.0)


@dataclass
class FakeDriver:
    """Keeps values in memory, and records the requests."""

    state: Status = STATUS
    members: ClusterStatus = CLUSTER
    store: Store = field(default_factory=lambda: store_at(100))
    failure: Failure | None = None  # if set, the result of every request
    # for the next writes, which are not applied
    outcomes: list[Outcome] = field(default_factory=list)
    finds: dict[type, Found] = field(default_factory=dict)  # by the kind of query
    age_seconds: float | None = 0.25  # of local reads
    is_asked: bool = True  # whether a bounded read needs the leader
    lock_waits: list[tuple[bytes, float]] = field(default_factory=list)
    gate: asyncio.Event | None = None  # calls wait for it, when set
    stuck: str | None = None
    commands: list[Command] = field(default_factory=list)
    reads: list[tuple[bytes, Consistency, int, float]] = field(default_factory=list)
    queries: list[Query] = field(default_factory=list)
    max_stale_seconds: float = 0.0
    timeouts: list[float] = field(default_factory=list)
    bootstraps: list[tuple[str, tuple[Member, ...]]] = field(default_factory=list)
    drains: list[tuple[bool, tuple[NodeId, ...]]] = field(default_factory=list)
    changes: list[tuple[ConfigChange, int | None]] = field(default_factory=list)
    transfers: list[NodeId | None] = field(default_factory=list)
    backup_bytes: bytes = bytes(range(256)) * 4000
    backups: int = 0
    on_users: list = field(default_factory=list)
    awaited: list[AwaitWatches] = field(default_factory=list)
    backups_ended: int = 0
    piece_failure: Failure | None = None
    can_enable_etcd: bool = True  # that takes a commit
    upgrade_status: UpgradeStatus = PENDING_UPGRADE
    is_swept: bool = True
    is_last_sweep_due: bool = False
    client_compaction: int = 0
    is_warming: bool = False
    why_unhealthy: str = ""
    is_quarantined: bool = False
    is_directory_deleted: bool = False
    unapplied: Command | None = None  # a change of the users; applied before the next request
    last_id: int = 0
    begun: dict[RequestId, asyncio.Task[Result]] = field(default_factory=dict)
    waiting: int = 0
    cancelled: int = 0

    def __post_init__(self) -> None:
        self.on_revision: Callable[[int, SliceSummary], None] = lambda *_: None
        self.on_compaction: Callable[[int], None] = lambda _: None

    @cached_property
    def turns(self) -> Turns:
        return Turns(lambda: None)

    @property
    def draining_since(self) -> float | None:
        return 0.0 if self.state.state is State.DRAINING else None

    @property
    def revision(self) -> int:
        return self.store.revision

    @property
    def items(self) -> dict[bytes, Item]:
        """Return all stored items."""
        with self.store.engine.read() as reader:
            keys = [key for key, _ in reader.scan(Table.CUR, b"", None)]
        return {key: item for key in keys if (item := self.store.get(key)) is not None}

    def apply(self, *commands: bytes) -> list[Outcome]:
        """Apply encoded commands as one entry."""
        index = self.store.applied_index + 1
        entry = Entry(1, index, EntryType.NORMAL, join_batch(commands))
        before, users, compacted = self.revision, self.users, self.store.compacted_revision
        while not (done := self.store.apply([entry])):
            assert self.store.is_paused
        (applied,) = done
        for notify in self.on_users if self.users is not users else ():
            notify(self.users)
        if self.store.compacted_revision > compacted:
            self.on_compaction(self.store.compacted_revision)
        if self.revision > before:
            self.on_revision(self.revision, self.store.last_slice)
        return list(applied.outcomes or ())

    def apply_put(self, key: bytes) -> None:
        """Store ``key`` as its own value."""
        self.apply(encode_command(Put(key, key)))

    def change(self, **changes: object) -> None:
        """Report other values from now on."""
        self.state = msgspec.structs.replace(self.state, **changes)

    async def _wait(self) -> None:
        if self.gate is None:
            return
        self.waiting += 1
        try:
            await self.gate.wait()
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        finally:
            self.waiting -= 1

    # ---- requests; the clock stands at 0, so that a deadline is the time that was given --------

    def next_id(self) -> RequestId:
        self.last_id += 1
        return self.last_id

    write_request = Driver.write_request
    read_request = Driver.read_request

    @property
    def is_caught_up(self) -> bool:
        return self.status().caught_up

    def deadline(self, seconds: float) -> float:
        return seconds

    async def ask(self, request: Request[Any]) -> Any:
        if self.unapplied is not None:
            change, self.unapplied = self.unapplied, None
            self.apply(encode_command(change))
        refusal = refusal_of(getattr(request, "authorize", None), self.store.users)
        if refusal is not None:
            return refusal
        match request:
            case ReadRequest():
                return await self.read(request)
            case WriteRequest(command=command, deadline=deadline):
                return await self.write(command, deadline)
            case LockRequest(name=name, wait_deadline=wait_deadline):
                self.lock_waits.append((name, wait_deadline))
                return await self.write(request.command, request.deadline)
            case PermitRequest(prefix=prefix, owner=owner, ttl_ms=ttl_ms):
                first = AcquireLock(prefix + b"0", owner, ttl_ms, 0, 0)
                held = await self.write(encode_command(first), request.timeout_seconds)
                return PermitHeld(first.name, held) if isinstance(held, LockHeld) else held
            case BackupReadRequest(handle=handle, offset=offset, size=size):
                assert handle == 7
                return self.piece_failure or BackupChunk(self.backup_bytes[offset : offset + size])
        return self.failure or self._operate(request)

    def _operate(self, request: Request[Any]) -> Result:
        match request:
            case ConfigChangeRequest(change=change, config_index=config_index):
                self.changes.append((change, config_index))
                return ConfigChanged(7)
            case TransferRequest(target=target):
                self.transfers.append(target)
                return Transferred(target or 2, 8)
            case SnapshotRequest():
                return SnapshotTaken("100-7.snapshot", 100, self.revision, 4096)
            case DefragmentRequest():
                return Defragmented()
            case BackupRequest():
                self.backups += 1
                size = len(self.backup_bytes)
                return BackupOpened(SnapshotTaken("100-7.snapshot", 100, self.revision, size), 7)
            case BootstrapRequest(cluster_id=cluster_id, members=members):
                repeated = (cluster_id, members) in self.bootstraps
                self.bootstraps.append((cluster_id, members))
                return Bootstrapped(cluster_id, repeated)
        raise AssertionError(f"nobody asks so: {request}")

    def submit(self, request: Request[Any], done: Done) -> None:
        task = asyncio.create_task(self.ask(request))
        self.begun[request.id] = task
        task.add_done_callback(lambda task: None if task.cancelled() else done(task.result()))

    def cancel(self, request_id: RequestId) -> None:
        self.begun[request_id].cancel()

    def ancestors(self):
        return ()

    @property
    def identity(self):
        return Identity(self.state.member_id, self.state.cluster_id)

    @property
    def term(self) -> int:
        return self.state.term

    @property
    def etcd_enabled(self) -> bool:
        return self.store.etcd_enabled

    @property
    def users(self):
        return self.store.users

    @property
    def alarms(self):
        return self.store.alarms

    def all_alarms(self):
        is_full = 0 < self.state.quota_bytes <= self.state.logical_bytes
        return self.store.alarms or (self.state.member_id,) * is_full

    def vitals(self):
        return Vitals()

    def problems(self) -> tuple:
        return ()

    def upgrade(self) -> UpgradeStatus | None:
        return self.upgrade_status

    def is_hold_settled(self, *, needs_all_members: bool) -> bool:
        return True

    def knows_users(self) -> bool:
        return self.unapplied is None

    transport = SimpleNamespace(tls=None)

    @property
    def view(self):
        return self

    def post(self, event: Event) -> None:
        if isinstance(event, HoldUpgrade):
            self.upgrade_status = msgspec.structs.replace(self.upgrade_status, held=event.is_held)
        elif isinstance(event, FinalizeUpgrade):
            self.upgrade_status = UpgradeStatus(UpgradeState.FINALIZED, 5, 5, False)
        if isinstance(event, RequestEtcd) and self.can_enable_etcd:
            self.apply(encode_command(EnableEtcd()))
        if isinstance(event, AwaitWatches):
            self.awaited.append(event)
        if isinstance(event, BackupEndRequest):
            assert event.handle == 7
            self.backups_ended += 1

    async def write(self, command: bytes, timeout_seconds: float) -> Outcome | Failure:
        decoded = decode_command(command)
        self.commands.append(decoded)
        self.timeouts.append(timeout_seconds)
        await self._wait()
        if self.failure is not None:
            return self.failure
        return self.outcomes.pop(0) if self.outcomes else self.apply(command)[0]

    async def read(self, request: ReadRequest) -> Found | Stale | Failure:
        query, consistency = request.query, request.consistency
        key = getattr(query, "key", getattr(query, "start", b""))
        self.queries.append(query)
        self.reads.append((key, consistency, request.min_revision, request.deadline))
        self.max_stale_seconds = request.max_stale_seconds
        await self._wait()
        if self.failure is not None:
            return self.failure
        found = self.finds.get(type(query)) or reads.run_queries(self.store, [query])[0]
        is_here = consistency is Consistency.LOCAL or not self.is_asked
        if consistency is Consistency.LINEARIZABLE or not is_here or isinstance(found, Failure):
            return found
        return Stale(found, self.age_seconds)

    async def drain(self, *, draining: bool, avoid: tuple[NodeId, ...] = ()) -> Drained | Failure:
        self.drains.append((draining, avoid))
        self.change(state=State.DRAINING if draining else State.RUNNING)
        return self.failure or Drained(draining)

    def has_write_backlog(self):
        return False

    @property
    def leaderless_seconds(self):
        return self.state.seconds_since_leader or 0.0

    @property
    def compacted_revision(self):
        return max(self.state.compacted_revision, self.store.compacted_revision)

    def status(self) -> Status:
        return msgspec.structs.replace(
            self.state, revision=self.revision, compacted_revision=self.compacted_revision
        )

    def cluster(self) -> ClusterStatus:
        return self.members

    def is_stuck(self) -> str | None:
        return self.stuck
