"""A complete node without asyncio or I/O: it consumes events and produces effects.

This class sequences the consensus core, the write-ahead log, the state machine and the other
`parts`, and leaves all decisions to them. The asyncio driver (`raftkv.server.driver`) or the
simulation calls `handle` once per event-loop turn, with all inputs of that turn:

    1. Process every event: step messages, queue requests, resume disk tasks.
    2. Propose (leader) or forward (follower) the held writes, and request a read index.
    3. Carry out the core's `Ready`: send messages, start at most one WAL write, apply one slice
       of committed entries, and serve the confirmed reads.

Only messages that promise durability wait for the WAL write. Any failure that could violate safety
produces a `Stop` effect: the process exits, and the next one recovers from the disk.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from math import inf
from typing import Any, Final

from raftkv.kv.engine import DamagedError
from raftkv.kv.environment import EngineFactory
from raftkv.kv.listing import find_lock
from raftkv.kv.store import Store, StoreError
from raftkv.kv.users import Users
from raftkv.node import events
from raftkv.node.core import Core
from raftkv.node.events import (
    Advanced,
    Continue,
    Effect,
    HistoryCompacted,
    RoleChanged,
    Stop,
    UsersKnown,
)
from raftkv.node.inbox import Inbox
from raftkv.node.messages import NO_CLUSTER, STARTING
from raftkv.node.parts import Parts
from raftkv.node.replica.opening import open_store, start_core
from raftkv.node.replica.quarantine import refusal_of
from raftkv.node.requests.pending import NO_LEADER
from raftkv.node.settings import NodeSettings
from raftkv.node.tuning import IDLE_SECONDS, SLOW_TICK_SECONDS
from raftkv.node.turn import Turn
from raftkv.raft import Append, Positions, Quarantine, Ready, Rng, Role, Write
from raftkv.storage.disk import DiskError, DiskQueue
from raftkv.storage.errors import StorageError
from raftkv.storage.identity import Identity
from raftkv.storage.recovery import Recovered, open_storage

_REFUSED_IN_QUARANTINE: Final = (
    events.WriteRequest,
    events.LockRequest,
    events.PermitRequest,
    events.ReadRequest,
    events.ConfigChangeRequest,
    events.TransferRequest,
    events.BootstrapRequest,
    events.SnapshotRequest,
    events.DefragmentRequest,
)


class Node:
    """One node. Call all methods from one thread, with a monotonic ``now``."""

    __slots__ = (
        "_engine_factory", "_handlers", "_is_tick_taken", "_reported_revision", "_reported_users",
        "_rng", "_slow_tick_at", "core", "inbox", "is_stopped", "parts", "settings", "turn",
    )  # fmt: skip

    def __init__(self, settings: NodeSettings, engine_factory: EngineFactory, rng: Rng) -> None:
        # Public attributes are read by `raftkv.node.status`, and written only by this class.
        self.settings = settings
        self.turn = Turn(settings.commit_notice_seconds)
        self.parts = parts = Parts(settings, engine_factory, rng, self.turn)
        self.core: Core | None = None
        self.inbox = Inbox(parts, self.turn)
        self._engine_factory = engine_factory
        self._rng = rng
        self._reported_revision = 0  # last reported in `Advanced`
        self._reported_users: Users | None = None
        self._is_tick_taken = False  # whether this turn has already processed a tick
        self._slow_tick_at = -inf  # when the next one is due
        self.is_stopped = False
        self._handlers: dict[type, Callable[..., None]] = {
            events.Tick: self._on_tick,
            events.CommitTimerExpired: lambda _: self.turn.send_commit_notices(),
            events.AwaitWatches: parts.applying.await_watches,
            events.FrameReceived: self.inbox.on_frame,
            events.DiskDone: parts.disk.complete,
            events.Prefetched: parts.prefetches.on_done,
            events.WriteRequest: parts.writes.on_write,
            events.LockRequest: parts.writes.on_lock,
            events.ReadRequest: parts.reads.on_read,
            events.CancelRequest: self._on_cancel,
            events.ConfigChangeRequest: parts.admin.on_request,
            events.TransferRequest: parts.admin.on_request,
            events.DrainRequest: self._on_drain,
            events.BackupReadRequest: parts.snapshots.backups.on_read,
            events.BackupEndRequest: parts.snapshots.backups.on_end,
            events.HoldUpgrade: parts.versions.on_hold,
        }
        need_core: dict[type, Callable[[Core, Any, float], None]] = {
            events.PermitRequest: parts.writes.on_permit,
            events.PeerUp: self._on_peer_up,
            events.PeerDown: self._on_peer_down,
            events.BootstrapRequest: parts.joining.on_bootstrap,
            events.IdAssigned: parts.joining.on_id_assigned,
            events.SnapshotRequest: parts.snapshots.on_request,
            events.BackupRequest: parts.snapshots.on_request,
            events.DefragmentRequest: parts.space.on_request,
            events.VolumeMeasured: parts.supervisor.on_measured,
            events.DirectoryDeleted: parts.disk.on_deleted,
            events.PollMembers: parts.reports.on_poll,
            events.RequestEtcd: parts.versions.on_request_etcd,
            events.FinalizeUpgrade: parts.versions.on_finalize,
        }
        self._handlers |= {kind: partial(self._with_core, each) for kind, each in need_core.items()}

    # ---- the host's interface ---------------------------------------------------------------

    @property
    def identity(self) -> Identity | None:
        """This node's identity, or None until recovery has finished."""
        return None if self.core is None else self.core.identity

    def start(self, now: float) -> list[Effect]:
        """Start recovery. Call this once, before anything else."""
        self.turn.now = now
        self.parts.disk.start(
            open_storage(
                self._rng,
                segment_bytes=self.settings.segment_bytes,
                log_bytes_max=self.settings.log_bytes_max,
            ),
            self._on_recovered,
            queue=DiskQueue.WAL,
        )
        return self.turn.take_effects(self.core)

    def handle(self, inputs: Sequence[events.Event], now: float) -> Iterator[Effect]:
        """Process the events of one loop turn, and yield the resulting effects.

        The caller must perform every effect as it is yielded. Messages and disk writes come before
        committed entries are applied, so that peers and the disk work in parallel with this node.
        After a `Stop`, further calls do nothing.
        """
        if self.is_stopped:
            return
        self.turn.now = now
        try:
            for event in inputs:
                self._handlers[type(event)](event)
            if (core := self.core) is not None:
                is_ticking, self._is_tick_taken = self._is_tick_taken, False
                if is_ticking:
                    self._watch_disk(core)
                if not self.is_stopped:
                    ready = self._offer(core)
                    if self.turn.submissions or self.turn.outbox.messages:
                        yield from self.turn.take_effects(self.core)
                    has_entries = bool(self.parts.applying.waiting)
                    is_writing = self.parts.wal_writes.started_at is not None
                    if not has_entries or not self.parts.applying.should_defer(
                        core.raft, is_ticking=is_ticking, is_writing=is_writing
                    ):
                        self._apply_and_respond(core, ready)
                    if core.store.rewrite is not None:
                        self._continue_rewrite(core, is_ticking=is_ticking, is_writing=is_writing)
        except DamagedError as error:
            self._stop(str(error), is_repairable=self.core is not None)
        except (DiskError, StorageError, StoreError) as error:
            # A data directory that this release has refused must stay as it is.
            self._stop(str(error), is_refused=self.core is None and isinstance(error, StorageError))
        except Exception:
            # The cause is a bug or undetected corruption in the engine.
            self._engine_factory.distrust()
            raise
        yield from self.turn.take_effects(self.core)

    def idle_ticks(self) -> int:
        """Return how many ticks the host may sleep through, or 0 if anything waits for ticks.

        The host starts its next turn with one `Tick` for those that have passed, and asks again.
        Sleeping saves a third of an idle member's CPU time (`python -m benchmarks --only idle`).
        """
        core = self.core
        if core is None:
            return 0
        for part in self.parts.all:
            if not part.is_idle(core):
                return 0
        ticks_max = int(IDLE_SECONDS / self.settings.tick_seconds)
        return min(core.raft.idle_ticks(), ticks_max + (core.raft.role.kind is not Role.LEADER))

    def positions(self) -> Positions | None:
        """Return the log's indexes for metrics. This is cheap enough to call on every turn."""
        return None if self.core is None else self.core.raft.positions()

    def close(self) -> None:
        """Close the state machine cleanly, so that the next start can reuse it.

        Failures are not raised: the next start rebuilds the store instead.
        """
        if self.core is not None and not self.is_stopped and not self.parts.disk.is_deleted:
            self.is_stopped = True
            try:
                self._engine_factory.close_clean(self.core.store.engine)
            except StoreError:
                self._engine_factory.distrust()

    # ---- events -----------------------------------------------------------------------------

    def _on_recovered(self, recovered: Recovered) -> None:
        def opened(store: Store) -> None:
            self.core = self.parts.core = start_core(recovered, store, self.settings, self._rng)
            self._reported_revision = store.revision
            for part in self.parts.all:
                part.on_recovered(self.core, recovered)
            if self.core.raft.contacts:
                self.turn.announce_peers(self.core)

        opening = open_store(recovered, self._engine_factory, recovered.base.index)
        self.parts.disk.start(opening, opened)

    def _with_core(self, handler: Callable[[Core, Any, float], None], event: events.Event) -> None:
        """Handle an event that needs the core. Until there is one, refuse or drop the event."""
        if self.core is not None:
            handler(self.core, event, self.turn.now)
        elif isinstance(event, events.Request):
            self.turn.reply(event.id, STARTING)

    def _on_tick(self, tick: events.Tick) -> None:
        core, parts, now = self.core, self.parts.all, self.turn.now
        if core is not None:
            count = tick.count
            if tick.missed and core.raft.role.kind is Role.LEADER:
                # Its followers count real time, so a busy leader must not space out its heartbeats.
                count += min(tick.missed, self.settings.heartbeat_ticks - 1)
            for _ in range(count):
                core.raft.tick()
            if now >= self._slow_tick_at:
                self._slow_tick_at = now + SLOW_TICK_SECONDS - self.settings.tick_seconds / 2
                for part in parts:
                    part.on_slow_tick(core, now)
            for part in parts:
                part.on_tick(core, tick, now)
            self._is_tick_taken = True
        # Before recovery it is unknown whether there is a cluster, so report a missing leader.
        failure = NO_LEADER if core is None or core.identity.cluster_id is not None else NO_CLUSTER
        if core is not None and core.raft.quarantine is not None:
            failure = refusal_of(core.raft.quarantine, self.settings.name)
        for part in parts:
            part.expire(now, failure)

    def _on_peer_up(self, core: Core, event: events.PeerUp, _now: float) -> None:
        for part in self.parts.all:
            part.on_peer_up(core, event.peer)

    def _on_peer_down(self, core: Core, event: events.PeerDown, _now: float) -> None:
        for part in self.parts.all:
            part.on_peer_down(core, event.peer)

    def _on_cancel(self, request: events.CancelRequest) -> None:
        for part in self.parts.all:
            part.on_cancel(request.id)

    def _on_drain(self, request: events.DrainRequest) -> None:
        self.parts.hand_over.on_drain(self.core, request, self.turn.now)

    # ---- one turn ---------------------------------------------------------------------------

    def _offer(self, core: Core) -> Ready | None:
        """Pass pending requests to the core, then carry out and return its `Ready`, if any."""
        parts = self.parts
        admin, writes, raft = parts.admin, parts.writes, core.raft
        if parts.supervisor.is_full:
            parts.supervisor.check(core, self.turn.now)
        if admin.pending.held_count or admin.running_requests:
            admin.turn(raft)
        if writes.permits.due:
            writes.permits.advance(core.store, self.turn.now)
        if writes.pending.held_count or writes.upkeep.is_check_due:
            writes.offer(raft, core.store, core.identity.cluster_id, self.turn.now)
        self._offer_reads(core)
        # Most turns have no work, and cost only this one check.
        if not raft.has_ready():
            return None
        ready = raft.ready()
        self._carry_out(core, ready)
        return ready

    def _apply_and_respond(self, core: Core, ready: Ready | None) -> None:
        """Apply committed entries and respond to waiting requests, given this turn's `Ready`."""
        parts, now = self.parts, self.turn.now
        reads, writes = parts.reads, parts.writes
        # Applying entries or starting a snapshot calls the core, which may produce another `Ready`.
        has_entries = bool(parts.applying.waiting)
        core_has_input = has_entries or bool(ready and ready.snapshots_needed)
        if has_entries and parts.applying.slice(core, now):
            self.turn.emit(HistoryCompacted(core.store.compacted_revision))
        if core.store.revision > self._reported_revision:
            self._reported_revision = core.store.revision
            self.turn.emit(Advanced(self._reported_revision, core.store.last_slice))
            if core.store.last_slice.has_deleted_leased_key:
                # This passes one of etcd's locks on, whose next holder may be watching a follower.
                self.turn.send_commit_notices()
        if core.store.users is not self._reported_users:
            self._reported_users = core.store.users
            self.turn.emit(UsersKnown(self._reported_users))
        has_reads = reads.count > 0 or not reads.is_caught_up
        are_reads_left = has_reads and reads.serve(core.store, now)
        if writes.quota.verdict is not parts.supervisor.announced_verdict:
            # A follower that is about to refuse its client needs the verdict to give the reason.
            parts.supervisor.announce(core, now)
        if writes.replies.waiting:
            writes.replies.flush(self.turn.send)
        # Delay the next read round by a turn, so that the clients served now can join it.
        has_next = ready is not None and bool(ready.read_states and reads.waiting)
        if not has_next:
            core_has_input = self._offer_reads(core) or core_has_input
        can_propose = writes.take_wish_for_turn(core, now)
        has_work = parts.applying.can_continue or are_reads_left or has_next or can_propose
        if has_work or (core_has_input and core.raft.has_ready()):
            self.turn.emit(Continue())

    def _continue_rewrite(self, core: Core, *, is_ticking: bool, is_writing: bool) -> None:
        if self.parts.space.continue_rewrite(core, is_ticking=is_ticking, is_writing=is_writing):
            self.turn.emit(Continue())

    def _offer_reads(self, core: Core) -> bool:
        """Request a read index if any read needs one. Return whether the core was called."""
        reads = self.parts.reads
        return bool(reads.waiting or reads.needs_barrier) and reads.offer(core.raft, self.turn.now)

    def _carry_out(self, core: Core, ready: Ready) -> None:
        parts, turn = self.parts, self.turn
        if ready.soft_state is not None:
            self._role_changed(core)
        if ready.quarantine is not None:
            self._quarantined(core, ready.quarantine)
        if ready.contacts is not None:
            turn.announce_peers(core)
        for message in ready.messages:
            if not (type(message) is Append and turn.commit_notices.hold(message, turn.now)):
                turn.send(message.receiver, message)
        if ready.write is not None:
            self._start_write(core, ready.write)
        for need in ready.snapshots_needed:
            parts.snapshots.on_needed(core, need)
        parts.applying.waiting += ready.committed_entries
        for read_state in ready.read_states:
            parts.reads.confirm(read_state.context, read_state.index)
        for context in ready.reads_dropped:
            parts.reads.drop_round(context)

    def _start_write(self, core: Core, write: Write) -> None:
        parts = self.parts

        def durable(_: None = None) -> None:
            core.raft.persisted(write.number)
            for message in write.messages:
                self.turn.send(message.receiver, message)
            if parts.joining.bootstraps:
                parts.joining.durable(core)

        if write.snapshot is not None:
            # The snapshot replaces the whole state, so unapplied entries are obsolete.
            parts.applying.waiting.clear()
            parts.space.reclaiming.cancel(core.store)
            parts.writes.skip_to(write.snapshot.last.index)

            def installed() -> None:
                parts.writes.locks.reconcile(core.store.revision, partial(find_lock, core.store))
                durable()

            parts.snapshots.install(core, write, installed)
            return
        parts.wal_writes.run(lambda: core.wal.append(write.hard_state, write.entries), durable)

    def _watch_disk(self, core: Core) -> None:
        """Transfer leadership if the disk is stalled, and stop the node if the stall persists.

        Call this only after all events of a turn with a tick: if the whole process was paused, the
        tick may arrive before the write's completion.
        """
        self._engine_factory.check_written()
        if self.parts.wal_writes.started_at is None or self.parts.disk.is_deleted:
            return
        stalled_seconds = self.turn.now - self.parts.wal_writes.started_at
        if stalled_seconds > self.settings.disk_stall_exit_seconds:
            self._stop(f"the disk has not finished a write for {stalled_seconds:.0f} s")
        elif stalled_seconds > self.settings.disk_stall_transfer_seconds:
            self.parts.hand_over.run(core.raft, self.turn.now)

    def _role_changed(self, core: Core) -> None:
        raft = core.raft
        self.parts.timings.note_leader(core, self.turn.now)
        self.parts.reports.role_changed(raft, self.turn.now)
        self._slow_tick_at = -inf
        self.turn.emit(RoleChanged(str(raft.role.kind), raft.term, raft.leader_id))

    def _quarantined(self, core: Core, reason: Quarantine) -> None:
        """Record the quarantine, and from now on refuse clients without a wait."""

        def refuse(request: events.Request[Any]) -> None:
            self.turn.reply(request.id, refusal_of(reason, self.settings.name))

        self.parts.quarantine.record(core)
        self._handlers |= dict.fromkeys(_REFUSED_IN_QUARANTINE, refuse)
        self._slow_tick_at = -inf

    def _stop(self, reason: str, *, is_refused: bool = False, is_repairable: bool = False) -> None:
        if not self.is_stopped:
            self.is_stopped = True
            if not is_refused:
                # If one write has failed, others may have failed unnoticed.
                self._engine_factory.distrust()
            self.turn.emit(Stop(reason, is_repairable))
