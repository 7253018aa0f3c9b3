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

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from math import inf

from raftkv.kv.engine import DamagedError
from raftkv.kv.environment import EngineFactory
from raftkv.kv.listing import find_lock
from raftkv.kv.store import Store, StoreError
from raftkv.kv.users import Users
from raftkv.node import events
from raftkv.node.events import (
    Advanced,
    Continue,
    Effect,
    HistoryCompacted,
    PeersChanged,
    RoleChanged,
    Stop,
    UsersKnown,
)
from raftkv.node.messages import (
    AdminReply,
    Failure,
    FailureCode,
    ForwardAdmin,
    ForwardReplies,
    ForwardWrites,
    Level,
    PeerFrame,
    Report,
    ReportRequest,
    SnapshotOffer,
    SpaceReport,
    SpaceTurn,
    StateHash,
)
from raftkv.node.parts import Parts
from raftkv.node.replica.opening import Core, open_store
from raftkv.node.requests.pending import NO_CLUSTER, NO_LEADER
from raftkv.node.settings import NodeSettings
from raftkv.node.tuning import IDLE_SECONDS, SLOW_TICK_SECONDS
from raftkv.node.turn import Turn
from raftkv.node.waits import Wait
from raftkv.raft import (
    Append,
    AppendResp,
    ConfState,
    EntryId,
    HardState,
    Message,
    NodeId,
    Positions,
    RawNode,
    Ready,
    Rng,
    Role,
    TimeoutNow,
    Write,
)
from raftkv.storage.disk import DiskError, DiskQueue
from raftkv.storage.errors import StorageError
from raftkv.storage.identity import Identity
from raftkv.storage.recovery import Recovered, open_storage


class Node:
    """One node. Call all methods from one thread, with a monotonic ``now``."""

    __slots__ = (
        "_engine_factory", "_handlers", "_is_tick_taken", "_reported_revision", "_reported_users",
        "_rng", "_slow_tick_at", "_waiting_at", "core", "frames_dropped", "in_cluster_since",
        "is_stopped", "leader_seen_at", "parts", "settings", "turn", "waited_seconds",
    )  # fmt: skip

    def __init__(self, settings: NodeSettings, engine_factory: EngineFactory, rng: Rng) -> None:
        # Public attributes are read by `raftkv.node.status`, and written only by this class.
        self.settings = settings
        self.turn = Turn(settings.commit_notice_seconds)
        self.parts = parts = Parts(settings, engine_factory, rng, self.turn)
        self.core: Core | None = None
        self.frames_dropped = 0  # addressed to another cluster or member id
        self._engine_factory = engine_factory
        self._rng = rng
        self._reported_revision = 0  # last reported in `Advanced`
        self._reported_users: Users | None = None
        self._is_tick_taken = False  # whether this turn has already processed a tick
        self._slow_tick_at = -inf  # when the next one is due
        #: For how long writes have waited, by stage and reason: ("propose", "space").
        self.waited_seconds: defaultdict[tuple[str, str], float] = defaultdict(float)
        self._waiting_at: float | None = None  # the last tick, if it found a wait
        self.leader_seen_at: float | None = None
        self.in_cluster_since: float | None = None  # when this process first knew its cluster
        self.is_stopped = False
        self._handlers: dict[type, Callable[..., None]] = {
            events.Tick: self._on_tick,
            events.CommitTimerExpired: self._on_commit_timer,
            events.AwaitWatches: parts.applying.await_watches,
            events.FrameReceived: self._on_frame,
            events.IdAssigned: self._on_id_assigned,
            events.PeerUp: self._on_peer_up,
            events.PeerDown: self._on_peer_down,
            events.DiskDone: parts.disk.complete,
            events.Prefetched: parts.prefetches.on_done,
            events.WriteRequest: parts.writes.on_write,
            events.LockRequest: parts.writes.on_lock,
            events.ReadRequest: parts.reads.on_read,
            events.CancelRequest: self._on_cancel,
            events.ConfigChangeRequest: parts.admin.on_request,
            events.TransferRequest: parts.admin.on_request,
            events.BootstrapRequest: self._on_bootstrap,
            events.DrainRequest: self._on_drain,
            events.SnapshotRequest: self._on_snapshot_request,
            events.BackupRequest: self._on_snapshot_request,
            events.DefragmentRequest: self._on_defragment,
            events.VolumeMeasured: self._on_volume_measured,
            events.BackupReadRequest: parts.snapshots.backups.on_read,
            events.BackupEndRequest: parts.snapshots.backups.on_end,
            events.PollMembers: self._on_poll_members,
            events.HoldUpgrade: parts.versions.on_hold,
            events.FinalizeUpgrade: self._on_finalize,
        }

    # ---- the host's interface ---------------------------------------------------------------

    @property
    def identity(self) -> Identity | None:
        """This node's identity, or None until recovery has finished."""
        return None if self.core is None else self.core.identity

    @property
    def etcd_enabled(self) -> bool:
        """Whether this node accepts commands of etcd's API."""
        return self.core is not None and self.core.store.etcd_enabled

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
            # A data directory that recovery has refused must stay unchanged.
            is_refused = self.core is None and isinstance(error, StorageError)
            self._stop(str(error), is_refused=is_refused)
        except Exception:
            # The cause is a bug or undetected corruption in the engine.
            self._engine_factory.distrust()
            raise
        yield from self.turn.take_effects(self.core)

    def idle_ticks(self) -> int:
        """Return how many ticks the host may sleep through, or 0 if anything waits for ticks.

        The host starts its next turn with one `Tick` for those that have passed, and asks again.
        Sleeping saves a third of an idle member's CPU time (`python -m benchmarks --only idle`).
        New work that depends on ticks must be named here, or it waits for the next heartbeat.
        """
        core, parts, writes = self.core, self.parts, self.parts.writes
        if core is None or parts.reads.count or parts.reads.needs_barrier or len(parts.admin):
            return 0
        if writes.pending.has_any or writes.locks or parts.disk:
            return 0
        if core.store.rewrite is not None or parts.hand_over.is_draining:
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
        if self.core is not None and not self.is_stopped:
            self.is_stopped = True
            try:
                self._engine_factory.close_clean(self.core.store.engine)
            except StoreError:
                self._engine_factory.distrust()

    # ---- recovery and bootstrap -------------------------------------------------------------

    def _on_recovered(self, recovered: Recovered) -> None:
        self.parts.disk.start(
            open_store(recovered, self._engine_factory, recovered.base.index),
            lambda store: self._start_core(recovered, store),
        )

    def _start_core(self, recovered: Recovered, store: Store) -> None:
        """Start the consensus core, now that the log and the state machine are consistent."""
        parts = self.parts
        raft = RawNode(
            self.settings.raft_config(recovered.identity.member_id),
            hard_state=recovered.hard_state,
            base=recovered.base,
            base_conf=recovered.base_conf,
            base_config_index=recovered.base_config_index,
            entries=recovered.entries,
            applied=store.applied_index,
            rng=self._rng,
        )
        store.chunk_keys = self.settings.chunk_keys
        self.core = parts.core = Core(recovered.identity, recovered.wal, raft, store)
        self._reported_revision = store.revision
        parts.writes.user_tracker.is_joining = raft.last_index == 0
        parts.snapshots.newest = recovered.snapshot
        parts.versions.recovered(recovered)
        founding = recovered.identity.founding
        if founding is not None and raft.last_index == 0:
            # The node crashed after writing its identity but before the first entry. Resume the
            # bootstrap with the same members.
            raft.bootstrap(founding)
        if raft.contacts:
            self._peers_changed(self.core)

    def _on_bootstrap(self, request: events.BootstrapRequest) -> None:
        self.parts.joining.bootstrap(self.core, request, self._peers_changed)

    def _on_id_assigned(self, assigned: events.IdAssigned) -> None:
        if self.core is not None:
            self.parts.joining.take_id(self.core, assigned, self._restart_empty_core)

    def _restart_empty_core(self, core: Core) -> None:
        """Replace the consensus core, which has no state yet, after the node's id has changed."""
        assert (core.raft.term, core.raft.last_index) == (0, 0), "only an empty node changes its id"
        core.raft = RawNode(
            self.settings.raft_config(core.identity.member_id),
            hard_state=HardState(),
            base=EntryId(0, 0),
            base_conf=ConfState(),
            entries=(),
            applied=0,
            rng=self._rng,
        )

    # ---- events -----------------------------------------------------------------------------

    def _on_tick(self, tick: events.Tick) -> None:
        core, parts, now = self.core, self.parts, self.turn.now
        parts.applying.is_watched = tick.is_watched
        parts.writes.is_slowed = tick.slows_writes
        if core is None:
            self._expire_requests()
            return
        count = tick.count
        if tick.missed and core.raft.role.kind is Role.LEADER:
            # Its followers count real time, so a busy leader must not space out its heartbeats.
            count += min(tick.missed, self.settings.heartbeat_ticks - 1)
        for _ in range(count):
            core.raft.tick()
        parts.prefetches.tick(tick.residency, now)
        makes_progress = core.raft.leader_id is not None and parts.health.problem is None
        parts.reads.tick(makes_progress=makes_progress)
        parts.writes.tick(now, is_draining=parts.hand_over.is_draining)
        parts.writes.retry_parked(now, core.store)
        parts.admin.pending.tick()
        parts.scrubber.tick(core.store, tick.count)
        if core.raft.leader_id is not None:
            self.leader_seen_at = now
        self._expire_requests()
        self._is_tick_taken = True
        if now >= self._slow_tick_at:
            self._on_slow_tick(core, probes_members=tick.probes_members)
        elif parts.space.needs_check(core):
            parts.supervisor.check(core, now)
        parts.snapshots.tick(core)
        if core.raft.role.kind is Role.LEADER:
            parts.versions.has_space = parts.writes.quota.verdict.level is Level.OPEN
            parts.writes.upkeep.new_commands = parts.versions.due(core, now)
            parts.admin.promote_learners(core.raft)
            if parts.hand_over.is_draining or parts.health.must_hand_over:
                self._hand_over(core)
        self._count_waits(core)

    def _count_waits(self, core: Core) -> None:
        now = self.turn.now
        # Count real time, because ticks can be late. A new wait counts as one tick, because the
        # node may have been idle before it.
        seconds = now - (self._waiting_at or now - self.settings.tick_seconds)
        self._waiting_at = None
        applying = self.parts.applying.waits_for(core.store, now)
        for stage, wait in (("propose", self.parts.writes.waits_for), ("apply", applying)):
            if wait:
                self.waited_seconds[stage, wait] += seconds
                self._waiting_at = now

    def _on_slow_tick(self, core: Core, *, probes_members: bool) -> None:
        parts, now = self.parts, self.turn.now
        self._slow_tick_at = now + SLOW_TICK_SECONDS - self.settings.tick_seconds / 2
        core.store.pins.saved_bytes_max = self.settings.pinned_bytes_max
        core.store.pins.tick(now)
        parts.hash_check.slow_tick(core.store, core.raft.leader_id, core.raft.id, now)
        if probes_members:
            parts.versions.has_space = parts.writes.quota.verdict.level is Level.OPEN
            parts.versions.slow_tick(core, now)
        if core.identity.cluster_id is not None:
            if self.in_cluster_since is None:
                self.in_cluster_since = now
            parts.supervisor.slow_tick(core, now)

    def _on_commit_timer(self, _: events.CommitTimerExpired) -> None:
        for message in self.turn.commit_notices.take_all():
            self.turn.send(message.receiver, message)

    def _on_frame(self, event: events.FrameReceived) -> None:
        core, frame = self.core, event.frame
        if core is None:
            return
        identity = core.identity
        if frame.receiver != identity.member_id:
            self.frames_dropped += 1
        elif identity.cluster_id == frame.cluster_id:
            self._step_all(core, frame)
        elif (
            identity.cluster_id is None
            and not self.parts.joining.is_in_progress
            and any(isinstance(message, Append | SnapshotOffer) for message in frame.messages)
        ):
            self.parts.joining.adopt(core, frame.cluster_id, lambda _: self._step_all(core, frame))
        else:
            self.frames_dropped += 1

    def _step_all(self, core: Core, frame: PeerFrame) -> None:
        """Dispatch each message of a frame that is addressed to this node."""
        parts = self.parts
        for message in frame.messages:
            if isinstance(message, Message):
                if message.sender == frame.sender:
                    self._step(core, message)
                else:
                    self.frames_dropped += 1
            elif isinstance(message, ForwardWrites):
                is_leader = core.raft.role.kind is Role.LEADER
                parts.writes.on_forward(frame.sender, message, self.turn.now, is_leader=is_leader)
            elif isinstance(message, ForwardReplies):
                parts.writes.on_forward_replies(frame.sender, message)
            elif isinstance(message, StateHash):
                parts.hash_check.received(core.store, frame.sender, message)
            elif isinstance(message, ReportRequest | Report | SpaceReport):
                self._on_report(core, frame.sender, message)
            elif isinstance(message, ForwardAdmin):
                parts.admin.on_forward(frame.sender, message, core.raft, self.turn.now)
            elif isinstance(message, AdminReply):
                parts.admin.on_reply(frame.sender, message)
            elif not isinstance(message, SpaceTurn):  # only release 0.3 waits for that
                parts.snapshots.on_message(core, frame.sender, message)

    def _on_report(
        self, core: Core, sender: NodeId, message: ReportRequest | Report | SpaceReport
    ) -> None:
        parts, now = self.parts, self.turn.now
        if not isinstance(message, SpaceReport):
            parts.versions.received(sender, message, core.raft, now)
        if isinstance(message, Report):
            parts.snapshots.catch_up.on_report(core.raft, sender, message)
        elif core.raft.is_learner:
            parts.supervisor.check(core, now)  # its promotion depends on this report
        before = parts.reports.condition(sender, now)
        parts.reports.received(sender, message, core.raft, core.store, now)
        if parts.reports.condition(sender, now) != before:
            parts.supervisor.check(core, now)

    def _step(self, core: Core, message: Message) -> None:
        parts = self.parts
        if isinstance(message, TimeoutNow) and (
            parts.hand_over.is_draining or parts.health.problem
        ):
            return  # the sender will try another voter, or remain leader
        if type(message) is Append and not parts.supervisor.takes(message):
            return
        self.turn.round_trips.received(message, self.turn.now)
        core.raft.step(message)
        if parts.snapshots.catch_up.streams and type(message) is AppendResp:
            parts.snapshots.catch_up.on_response(core.raft, message)

    def _on_peer_up(self, event: events.PeerUp) -> None:
        parts = self.parts
        parts.writes.pending.peer_up(event.peer)
        parts.admin.pending.peer_up(event.peer)
        if self.core is not None and event.peer == self.core.raft.leader_id:
            parts.reads.abandon_round()  # its request may be lost, so start another one now

    def _on_peer_down(self, event: events.PeerDown) -> None:
        parts = self.parts
        parts.writes.on_peer_down(event.peer)
        parts.admin.on_peer_down(event.peer)
        if self.core is not None:
            parts.snapshots.on_peer_down(self.core, event.peer)

    def _on_cancel(self, request: events.CancelRequest) -> None:
        parts = self.parts
        parts.reads.cancel(request.id)
        parts.writes.on_cancel(request.id)
        parts.admin.pending.cancel(request.id)
        parts.space.on_cancel(request.id)
        parts.snapshots.on_cancel(request.id)

    def _on_snapshot_request(self, request: events.SnapshotRequest | events.BackupRequest) -> None:
        if self.core is None:
            self.turn.reply(request.id, Failure(FailureCode.UNINITIALISED, "the node is starting"))
        else:
            self.parts.snapshots.on_request(self.core, request)

    def _on_defragment(self, request: events.DefragmentRequest) -> None:
        if self.core is None or self.core.identity.cluster_id is None:
            self.turn.reply(request.id, NO_CLUSTER)
        else:
            self.parts.space.on_request(request, self.turn.now)

    def _on_volume_measured(self, volume: events.VolumeMeasured) -> None:
        parts = self.parts
        if self.core is not None:
            parts.space.on_measured(self.core, volume)
            if parts.space.is_notable(volume.free_bytes - parts.space.free_bytes):
                parts.supervisor.check(self.core, self.turn.now)

    def _on_poll_members(self, event: events.PollMembers) -> None:
        if self.core is not None:
            if event.wants_etcd:
                self.parts.versions.request_etcd(self.core.raft, self.turn.now)
            else:
                self.parts.reports.poll(self.core.raft, self.turn.now)

    def _on_finalize(self, _: events.FinalizeUpgrade) -> None:
        if self.core is not None:
            self.parts.versions.request_finalize(self.core.raft, self.turn.now)

    def _on_drain(self, request: events.DrainRequest) -> None:
        self.parts.hand_over.drain(request.avoid, draining=request.draining)
        if request.draining and self.core is not None:
            self._hand_over(self.core)
        self.turn.reply(request.id, events.Drained(request.draining))

    # ---- one turn ---------------------------------------------------------------------------

    def _offer(self, core: Core) -> Ready | None:
        """Pass pending requests to the core, then carry out and return its `Ready`, if any."""
        parts = self.parts
        admin, writes, raft = parts.admin, parts.writes, core.raft
        if parts.supervisor.is_full:
            parts.supervisor.check(core, self.turn.now)
        if admin.pending.held_count or admin.running_requests:
            admin.turn(raft)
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
            self.turn.emit(Advanced(self._reported_revision))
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
        has_work = parts.applying.can_continue or are_reads_left or has_next
        if writes.held_for is Wait.USERS and parts.users_in_force() is not None:
            writes.held_for, has_work = None, True
        if writes.upkeep.wants_turn:
            writes.upkeep.wants_turn, has_work = False, True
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
        if ready.contacts is not None:
            self._peers_changed(core)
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

    # ---- deadlines, disk stalls, drain ------------------------------------------------------

    def _expire_requests(self) -> None:
        core, parts, now = self.core, self.parts, self.turn.now
        if not (parts.reads.count or parts.writes.pending.has_any or len(parts.admin)):
            return
        # Before recovery it is unknown whether there is a cluster, so report a missing leader.
        has_cluster = core is None or core.identity.cluster_id is not None
        no_leader = NO_LEADER if has_cluster else NO_CLUSTER
        knows_leader = core is not None and core.raft.leader_id is not None
        parts.reads.expire(now, None if knows_leader else no_leader)
        is_paused = core is not None and core.store.is_paused and not parts.applying.is_held
        parts.writes.expire(now, no_leader, is_paused=is_paused)
        parts.admin.expire(now, no_leader)

    def _watch_disk(self, core: Core) -> None:
        """Transfer leadership if the disk is stalled, and stop the node if the stall persists.

        Call this only after all events of a turn with a tick: if the whole process was paused, the
        tick may arrive before the write's completion.
        """
        self._engine_factory.check_written()
        if self.parts.wal_writes.started_at is None:
            return
        stalled_seconds = self.turn.now - self.parts.wal_writes.started_at
        if stalled_seconds > self.settings.disk_stall_exit_seconds:
            self._stop(f"the disk has not finished a write for {stalled_seconds:.0f} s")
        elif stalled_seconds > self.settings.disk_stall_transfer_seconds:
            self._hand_over(core)

    def _hand_over(self, core: Core) -> None:
        self.parts.hand_over.run(core.raft, self.turn.now, self.parts.unfit_to_lead())

    # ---- helpers ----------------------------------------------------------------------------

    def _role_changed(self, core: Core) -> None:
        raft = core.raft
        if raft.leader_id is not None:
            self.leader_seen_at = self.turn.now
        self.parts.reports.role_changed(raft, self.turn.now)
        self._slow_tick_at = -inf
        self.turn.emit(RoleChanged(str(raft.role.kind), raft.term, raft.leader_id))

    def _peers_changed(self, core: Core) -> None:
        cluster_id = core.identity.cluster_id
        if cluster_id is not None:
            self.turn.emit(PeersChanged(cluster_id, core.raft.contacts))
            self.turn.round_trips.keep_only({member.id for member in core.raft.contacts})

    def _stop(self, reason: str, *, is_refused: bool = False, is_repairable: bool = False) -> None:
        if not self.is_stopped:
            self.is_stopped = True
            if not is_refused:
                # If one write has failed, others may have failed unnoticed.
                self._engine_factory.distrust()
            self.turn.emit(Stop(reason, is_repairable))
