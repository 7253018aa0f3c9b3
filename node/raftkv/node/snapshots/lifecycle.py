"""Creates, sends, receives and installs a node's snapshots, and truncates its log.

`raftkv.storage.snapshots` handles the files and `snapshots.transfer` the transfers. The consensus
core decides which follower needs a snapshot (`Ready.snapshots_needed`), and
`raftkv.node.space.housekeeping` when the log is long enough for one.

    create    copy the engine to a durable file -> verify the copied records -> record the file
              in the log -> remove older snapshots and segments
    install   receive and verify the file -> step it into the core -> record it in the log ->
              restore a new engine from the file -> report the write as durable

The log has two separate bounds. On disk it reaches back to the latest snapshot, because a restart
needs that. In memory it only serves slightly lagging followers, so it is trimmed to
`NodeSettings.log_bytes_max` regardless of snapshots. A follower that is further behind gets a
snapshot, the log on disk (`raftkv.node.snapshots.catch_up`), or first one and then the other. The
log on disk is kept longer for it, as long as the volume has space.
"""

from collections.abc import Callable
from typing import Final, override

from raftkv.kv.engine import CopyReads, Engine
from raftkv.kv.environment import EngineFactory
from raftkv.kv.store import Store
from raftkv.levels import SNAPSHOT_FORMATS
from raftkv.node.core import Core
from raftkv.node.events import (
    BackupRequest,
    Result,
    SnapshotRequest,
    Tick,
)
from raftkv.node.messages import (
    Failure,
    FailureCode,
    PeerMessage,
    RequestId,
    SnapshotAck,
    SnapshotMessage,
    SnapshotOffer,
)
from raftkv.node.part import Part
from raftkv.node.replica.disk_tasks import DiskTasks, Refusal, WalWrites
from raftkv.node.settings import NodeSettings
from raftkv.node.snapshots.backups import Backups, describe
from raftkv.node.snapshots.catch_up import SILENT_TIMEOUTS, CatchUp, is_waiting
from raftkv.node.snapshots.transfer import IncomingSnapshot, OutgoingSnapshot
from raftkv.node.tuning import REPORT_SECONDS, REQUEST_SECONDS, RETRY_SECONDS
from raftkv.raft import EntryId, InstallSnapshot, NodeId, RawNode, Rng, Role, SnapshotNeeded, Write
from raftkv.storage.errors import CorruptionError
from raftkv.storage.recovery import Recovered
from raftkv.storage.snapshots import (
    SnapshotInfo,
    SnapshotMeta,
    load,
    remove,
    remove_older_than,
    verify_snapshot,
    write_snapshot,
)

# The in-memory log may be this many times longer while a follower catches up.
CATCH_UP_FACTOR: Final = 4


class Snapshots(Part):
    """Manages this node's snapshots, and their transfers in both directions."""

    __slots__ = (
        "_clock", "_disk", "_engines", "_incoming", "_is_replacement_due", "_is_verifying",
        "_next_offer", "_not_before", "_received", "_requests", "_respond", "_retry_at", "_rng",
        "_send", "_settings", "_waiting", "_wal_writes", "allocated_bytes", "backups", "catch_up",
        "duration_seconds", "installed_count", "is_copying", "is_creating", "is_installing",
        "keep_free_bytes", "last_refusal", "made_count", "may_keep_log", "newest", "sending",
        "taken_at", "transfer_expires_at",
    )  # fmt: skip

    def __init__(
        self,
        settings: NodeSettings,
        disk: DiskTasks,
        wal_writes: WalWrites,
        engines: EngineFactory,
        rng: Rng,
        *,
        clock: Callable[[], float],
        respond: Callable[[RequestId, Result], None],
        send: Callable[[NodeId, PeerMessage], None],
    ) -> None:
        self.newest: SnapshotInfo | None = None
        # For status and metrics.
        self.taken_at: float | None = None  # when this process created or installed `newest`
        self.duration_seconds: float | None = None  # time taken by the last snapshot
        self.last_refusal = ""  # why the last attempt failed, or ""
        self.made_count = 0  # since the process started
        self.installed_count = 0
        self.is_installing = False
        self.is_creating = False
        self.is_copying = False  # the store cannot reuse its pages
        self.allocated_bytes = 0  # by the file of the snapshot that is being created
        #: Until when more of a leader's snapshot is expected. The volume has space for one new copy
        #: of the store (`space.budget`), so the node starts none by itself before then.
        self.transfer_expires_at = float("-inf")
        #: The disk space that a snapshot must leave for the log.
        self.keep_free_bytes = settings.snapshot_keep_free_bytes
        #: Whether the volume has space for log that only a lagging follower needs.
        self.may_keep_log = True
        self.catch_up = CatchUp(disk, send, settings.quota_bytes)
        self._settings = settings
        self._disk = disk
        self._wal_writes = wal_writes
        self._engines = engines
        self._rng = rng
        self._clock = clock
        self._respond = respond
        self._send = send
        self._is_replacement_due = False  # the latest snapshot is damaged
        self._not_before = float("-inf")
        # Requests for the next snapshot, which will include everything applied before they arrived.
        self._requests: list[SnapshotRequest | BackupRequest] = []
        self._waiting: dict[NodeId, SnapshotNeeded] = {}  # followers waiting for the next one
        self.sending: dict[NodeId, OutgoingSnapshot] = {}
        self._incoming: IncomingSnapshot | None = None
        # The offer to accept once `_incoming` has ended.
        self._next_offer: tuple[NodeId, SnapshotOffer] | None = None
        # When to repeat the offer to followers that refused it.
        self._retry_at: dict[NodeId, float] = {}
        self._is_verifying = False
        # Verified, durable snapshots that the core may install, keyed by their last entry.
        self._received: dict[EntryId, SnapshotInfo] = {}
        self.backups = Backups(disk, clock, respond)

    # ---- triggers ------------------------------------------------------------------------------

    @override
    def on_recovered(self, core: Core, recovered: Recovered) -> None:
        self.newest = recovered.snapshot

    @override
    def on_tick(self, core: Core, tick: Tick, now: float) -> None:
        """Trim the log in memory, retry what is waiting, and end needless transfers."""
        factor = CATCH_UP_FACTOR if _is_any_catching_up(core.raft) else 1
        core.raft.trim(self._settings.log_bytes_max * factor)
        if core.raft.role.kind is not Role.LEADER:
            self._waiting.clear()
        if self._waiting or self._requests or self._is_replacement_due:
            self.create(core)  # retry after a refusal or an intervening install
        for transfer in list(self.sending.values()):
            if is_waiting(core.raft, transfer.peer, transfer.offer.info.meta.last.index):
                transfer.tick(now)
            else:
                self._end_outgoing(core, transfer)
        self.catch_up.tick(core.raft)
        self._drop_segments(core)
        for peer, retry_at in list(self._retry_at.items()):
            if core.raft.role.kind is not Role.LEADER or now >= retry_at:
                del self._retry_at[peer]
                core.raft.snapshot_failed(peer)
        self.backups.close_idle()

    def on_request(self, core: Core, request: SnapshotRequest | BackupRequest, _now: float) -> None:
        """Create a snapshot now, regardless of the log's size."""
        if not core.store.applied_index:
            detail = "the node has no state to snapshot: it is not in a cluster yet"
            self._respond(request.id, Failure(FailureCode.UNINITIALISED, detail))
            return
        if isinstance(request, BackupRequest) and not self.backups.admit(request):
            return
        self._requests.append(request)
        self._not_before = float("-inf")
        self.create(core)

    @override
    def on_cancel(self, request_id: RequestId) -> None:
        """Forget a request. A snapshot that has been started for it is still completed."""
        self._requests = [each for each in self._requests if each.id != request_id]
        self.backups.cancel(request_id)

    def on_message(self, core: Core, sender: NodeId, message: SnapshotMessage, now: float) -> None:
        if isinstance(message, SnapshotOffer):
            self.on_offer(core, sender, message)
        elif isinstance(message, SnapshotAck):
            self.on_ack(core, sender, message)
        elif self._incoming is not None:
            self.transfer_expires_at = now + REQUEST_SECONDS
            self._incoming.take(message)

    # ---- creating ------------------------------------------------------------------------------

    @property
    def may_create(self) -> bool:
        """Whether the backoff after a failure is over."""
        return self._clock() >= self._not_before

    def retry_soon(self) -> None:
        """Shorten that backoff, because there is space again and writes may be waiting."""
        self._not_before = min(self._not_before, self._clock() + REPORT_SECONDS)

    def create(self, core: Core) -> None:
        """Start to create a snapshot, unless that is impossible or needless at the moment."""
        store, raft = core.store, core.raft
        if store.is_paused:
            return
        if self._disk.is_deleted:
            for request in self._take_requests():
                if isinstance(request, BackupRequest):
                    self.backups.copy_store(request, store, _meta_of(core))
            return
        # The core may have accepted a snapshot whose write has not started, making this state
        # obsolete.
        is_replaced = store.applied_index < raft.first_index - 1
        if self.is_creating or self.is_installing or is_replaced or not self.may_create:
            return
        newest = self.newest
        if newest is not None and newest.meta.last.index == store.applied_index:
            self._created(core, newest, self._take_requests())
        else:
            self._write(core)

    def _write(self, core: Core) -> None:
        now, meta = self._clock(), _meta_of(core)
        self.is_creating = self.is_copying = True
        requests = self._take_requests()
        copy = core.store.engine.start_copy()

        def allocated() -> None:
            self.allocated_bytes = meta.state_bytes

        def copied(size_bytes: int) -> CopyReads:
            # The store's file grows with every write until the copy is closed.
            copy.close()
            self.is_copying = False
            return copy.verify(size_bytes)

        def written(info: SnapshotInfo) -> None:
            # After a failed write-back the copy could contain stale pages, and spread to followers.
            self._engines.check_written()
            if self._is_superseded(info):
                self.is_creating, self.allocated_bytes = False, 0
                self._requests[:0] = requests
                return
            self._wal_writes.run(
                lambda: core.wal.append_snapshot(info, installs=False), lambda _: recorded(info)
            )

        def recorded(info: SnapshotInfo) -> None:
            self.is_creating, self.allocated_bytes = False, 0
            self.made_count += 1
            # A follower that has refused the last snapshot may have space for this one.
            self._retry_at = dict.fromkeys(self._retry_at, self._clock())
            self.duration_seconds = self._clock() - now
            self.taken_at = self._clock()
            self._created(core, info, requests)
            self._remove_older(core, info)

        def refused(refusal: Refusal) -> None:
            copy.close()
            self.is_creating, self.is_copying, self.allocated_bytes = False, False, 0
            self._not_before = self._clock() + RETRY_SECONDS
            self.last_refusal = str(refusal)
            for request in (*requests, *self._take_requests()):
                self.backups.refuse(request, refusal)

        self._disk.start(
            write_snapshot(
                meta, copy, keep_free_bytes=self.keep_free_bytes, allocated=allocated, copied=copied
            ),
            written,
            refused=refused,
        )

    def _is_superseded(self, info: SnapshotInfo) -> bool:
        """Return whether a newer snapshot was installed while ``info`` was being created."""
        newest = self.newest
        return self.is_installing or (
            newest is not None and newest.meta.last.index >= info.meta.last.index
        )

    def _take_requests(self) -> list[SnapshotRequest | BackupRequest]:
        requests, self._requests = self._requests, []
        return requests

    def _created(
        self, core: Core, info: SnapshotInfo, requests: list[SnapshotRequest | BackupRequest]
    ) -> None:
        """Make ``info`` the latest snapshot, and serve the requests and peers waiting for it."""
        self.newest = info
        self.last_refusal = ""
        self._is_replacement_due = False
        for request in requests:
            if isinstance(request, SnapshotRequest):
                self._respond(request.id, describe(info))
            else:
                self.backups.open(request, info)
        waiting, self._waiting = self._waiting, {}
        for need in waiting.values():
            self.on_needed(core, need)

    def _remove_older(self, core: Core, info: SnapshotInfo) -> None:
        self._disk.start(remove_older_than(info.name))
        self._drop_segments(core)

    def _drop_segments(self, core: Core) -> None:
        """Remove the log's segments that neither a restart nor a follower needs."""
        wal, index = core.wal, core.wal.base_index
        if self.is_installing or not wal.can_drop_before(index):
            return
        if self.may_keep_log:
            sending = {peer: each.offer.info.meta.last.index for peer, each in self.sending.items()}
            needed_after = self.catch_up.needed_after(core, sending)
            if needed_after is not None:
                index = needed_after - 1  # the entry itself is needed for its term
        if wal.can_drop_before(index):
            self._disk.start(wal.drop_before(index))

    # ---- sending -------------------------------------------------------------------------------

    def on_needed(self, core: Core, need: SnapshotNeeded) -> None:
        """Send a follower the log on disk, or a snapshot that reaches ``need.min_index``."""
        before = self.sending.pop(need.peer, None)
        if before is not None:
            before.end()
        if self.catch_up.start(core, need):
            self._waiting.pop(need.peer, None)
            return
        newest = self.newest
        if newest is None or newest.meta.last.index < need.min_index:
            self._waiting[need.peer] = need
            self.create(core)
            return
        offer = SnapshotOffer(self._rng.getrandbits(48), core.raft.term, need.session, newest)
        transfer = OutgoingSnapshot(
            self._disk,
            lambda message: self._send(need.peer, message),
            peer=need.peer,
            offer=offer,
            now=self._clock(),
        )
        self.sending[need.peer] = transfer
        transfer.start(lambda _: self._end_outgoing(core, transfer))

    def on_ack(self, core: Core, sender: NodeId, ack: SnapshotAck) -> None:
        """Handle a follower's progress report or refusal."""
        transfer = self.sending.get(sender)
        if transfer is None or not transfer.has_offered(ack.transfer):
            return
        if ack.received_bytes is None:
            # The follower's disk is full, or the file was corrupted here or in transit.
            self.sending.pop(sender).end()
            self._retry_at[sender] = self._clock() + REQUEST_SECONDS
            if transfer.offer.info is self.newest:
                self.verify_newest()
            return
        transfer.acknowledged(ack.transfer, ack.received_bytes, self._clock())
        if transfer.is_complete:
            self.sending.pop(sender).end()
            last = transfer.offer.info.meta.last
            core.raft.snapshot_sent(sender, last.index)
            if transfer.offer.term == core.raft.term:
                self.catch_up.snapshot_delivered(core.raft, sender, last)

    @override
    def on_peer_down(self, core: Core, peer: NodeId) -> None:
        """End the transfer to ``peer``. It resumes with a new offer once the link is back."""
        self.catch_up.abort(core.raft, peer)
        transfer = self.sending.get(peer)
        if transfer is not None:
            self._end_outgoing(core, transfer)

    def verify_newest(self) -> None:
        """Verify the latest snapshot's file, and replace it if it is damaged."""
        info = self.newest
        if self._is_verifying or info is None:
            return
        self._is_verifying = True

        def verified(_: SnapshotInfo) -> None:
            self._is_verifying = False

        def refused(refusal: Refusal) -> None:
            self._is_verifying = False
            if self.newest is info:
                self.last_refusal = str(refusal)
                self.newest, self._is_replacement_due = None, True

        self._disk.start(verify_snapshot(info.name), verified, refused=refused)

    def _end_outgoing(self, core: Core, transfer: OutgoingSnapshot) -> None:
        if self.sending.get(transfer.peer) is transfer:
            del self.sending[transfer.peer]
        transfer.end()
        core.raft.snapshot_failed(transfer.peer)

    # ---- receiving -----------------------------------------------------------------------------

    def on_offer(self, core: Core, sender: NodeId, offer: SnapshotOffer) -> None:
        """Start or resume receiving an offered snapshot, unless it is obsolete."""
        raft, meta = core.raft, offer.info.meta
        if offer.term < raft.term or meta.cluster_id != core.identity.cluster_id:
            return
        if meta.last.index <= raft.commit_index:
            # The snapshot is obsolete. The core responds with this node's commit index.
            self._step(core, sender, offer)
            return
        if meta.record_format not in SNAPSHOT_FORMATS:
            # Refuse it before the download, because installing it would stop this node.
            self.last_refusal = (
                f"the leader's snapshot {offer.info.name} holds records of format "
                f"{meta.record_format}; this release cannot read it, and must be upgraded"
            )
            self._send(sender, SnapshotAck(offer.transfer, None))
            return
        if self.is_installing:
            return  # the leader will repeat the offer
        incoming, self.transfer_expires_at = self._incoming, self._clock() + REQUEST_SECONDS
        if incoming is None:
            if not (self.is_creating or core.store.rewrite):  # or accept a repeated offer
                self._start_incoming(core, sender, offer)
        elif not incoming.renewed(sender, offer):
            self._next_offer = (sender, offer)
            incoming.abort()

    def _start_incoming(self, core: Core, sender: NodeId, offer: SnapshotOffer) -> None:
        # Installing it builds a store of the same size, after the last snapshot has been removed.
        freed_bytes = 0 if self.newest is None else self.newest.size_bytes
        install_bytes = max(0, offer.info.size_bytes - freed_bytes)
        self._incoming = IncomingSnapshot(
            self._disk,
            self._send,
            lambda incoming, info: self._complete(core, incoming, info),
            lambda: self._incoming_ended(core),
            leader=sender,
            offer=offer,
            keep_free_bytes=self.keep_free_bytes + install_bytes,
        )
        self._incoming.start()

    def _incoming_ended(self, core: Core) -> None:
        self._incoming, self.transfer_expires_at = None, float("-inf")
        if self._next_offer is not None:
            (sender, offer), self._next_offer = self._next_offer, None
            self.on_offer(core, sender, offer)

    def _complete(self, core: Core, incoming: IncomingSnapshot, info: SnapshotInfo) -> None:
        """Install a received, durable snapshot if it is still useful."""
        self._received[info.meta.last] = info
        if not incoming.is_aborted:
            self._step(core, incoming.leader, incoming.offer)
        # Remove the files that the core is not installing: earlier ones that this one superseded
        # while the log was busy, and this one if the log has caught up or the leader has changed.
        for last in [last for last in self._received if last != core.raft.installing]:
            obsolete = self._received.pop(last)
            # The log never refers to it, so nothing else would remove it. But a file of the same
            # name may be, or be about to become, this node's own snapshot.
            if not self.is_creating and last.index != core.wal.base_index:
                self._disk.start(remove(obsolete.name))

    def _step(self, core: Core, sender: NodeId, offer: SnapshotOffer) -> None:
        raft, meta = core.raft, offer.info.meta
        raft.step(
            InstallSnapshot(
                sender,
                raft.id,
                offer.term,
                offer.session,
                meta.last,
                meta.config_index,
                meta.conf,
            )
        )

    # ---- installing ----------------------------------------------------------------------------

    def install(self, core: Core, write: Write, done: Callable[[], None]) -> None:
        """Run a write that starts with a snapshot, and call ``done`` once all of it is durable.

        A crash between the log record and the new engine is harmless: recovery restores from the
        file.
        """
        assert write.snapshot is not None
        info = self._received[write.snapshot.last]
        self._received.clear()
        self.is_installing = True

        def recorded(_: None) -> None:
            # Free space: the old store, this snapshot and the new store are on the volume together.
            self._disk.start(remove_older_than(info.name))
            install = self._engines.start_install()
            self._disk.start(load(info.name, install), lambda _: installed(install.switch()))

        def installed(engine: Engine) -> None:
            self._disk.run_in_bulk(self._engines.clean_up_rewrite)
            core.store = Store(engine, self._settings.chunk_keys)
            _check_installed(core.store, info)
            self.is_installing = False
            self.installed_count += 1
            self.newest = info
            self.taken_at = self._clock()
            done()
            self._remove_older(core, info)

        self._wal_writes.run(
            lambda: core.wal.append_snapshot(
                info, installs=True, hard_state=write.hard_state, entries=write.entries
            ),
            recorded,
        )


def _is_any_catching_up(raft: RawNode) -> bool:
    """Return whether this node leads a lagging follower that a longer log could help."""
    silent_ticks_max = SILENT_TIMEOUTS * raft.config.election_ticks
    return any(
        each.match + 1 >= raft.first_index or each.is_heard(silent_ticks_max)
        for peer, each in raft.progress.items()
        if peer != raft.id and each.next <= raft.commit_index
    )


def _meta_of(core: Core) -> SnapshotMeta:
    """Describe the store, which must not be paused."""
    store, raft = core.store, core.raft
    # An install that the deletion of the directory has interrupted leaves the log ahead of it.
    position = max(store.applied_index, raft.first_index - 1)
    term = raft.term_of(position)
    assert term is not None, "the log reaches back to what is applied"
    config_index, conf = raft.log.conf_at(position)
    return SnapshotMeta(
        cluster_id=core.identity.cluster_id or "",
        last=EntryId(term, store.applied_index),
        config_index=config_index,
        conf=conf,
        chain_hash=store.chain_hash,
        revision=store.revision,
        state_bytes=store.engine.used_bytes(),
        record_format=store.command_level.snapshot_format,
    )


def _check_installed(store: Store, info: SnapshotInfo) -> None:
    """Check that the restored state matches the snapshot's header."""
    meta = info.meta
    found = (store.applied_index, store.revision, store.chain_hash)
    if found != (meta.last.index, meta.revision, meta.chain_hash):
        raise CorruptionError(f"snapshots/{info.name}", "its state does not match its header")
