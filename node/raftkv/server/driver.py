"""Runs a node on asyncio: converts I/O into events, and executes the node's effects.

The driver decides *when* the node runs, and nothing else. Once per event loop iteration (a turn),
even while the disk is busy, it passes the node all inputs that arrived since the last turn. This is
how requests share log entries, disk writes and quorum rounds without a batching timer.

    sockets, timers, disk lanes, handlers --post()--> events --Node.handle()--> effects
    effects --> transport, disk lanes, callbacks of the handlers

Everything runs on the event loop. If the node raises, its state can no longer be trusted: the
driver stops permanently, and the process exits.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final, NamedTuple, TypeVar

from raftkv.kv.prefetch import Residency
from raftkv.kv.restoring import read_origin
from raftkv.kv.users import Users
from raftkv.lmdb_store.page_cache import PageCache
from raftkv.node.cluster.versions import UpgradeStatus
from raftkv.node.events import (
    Advanced,
    Authorize,
    CancelRequest,
    CommitTimerExpired,
    ConfigChangeRequest,
    Consistency,
    Continue,
    DiskDone,
    Diverged,
    Drained,
    DrainRequest,
    Event,
    HistoryCompacted,
    LockRequest,
    PeersChanged,
    Prefetch,
    Prefetched,
    Query,
    ReadRequest,
    Reply,
    Request,
    Result,
    RoleChanged,
    Send,
    SetCommitTimer,
    Stop,
    SubmitDisk,
    Tick,
    TransferRequest,
    UsersKnown,
    WriteRequest,
)
from raftkv.node.messages import Failure, FailureCode, Level, RequestId
from raftkv.node.node import Node
from raftkv.node.problems import NodeProblem
from raftkv.node.status import (
    ClusterStatus,
    Status,
    Vitals,
    alarms_of,
    cluster_of,
    problems_of,
    status_of,
    vitals_of,
)
from raftkv.raft.messages import NodeId
from raftkv.server.disk_lanes import DiskLanes
from raftkv.server.metrics import Metrics
from raftkv.server.metrics.timers import LogTimes
from raftkv.server.peers.transport import PeerTransport
from raftkv.server.tls.contexts import PeerTls
from raftkv.storage.disk import Lane
from raftkv.storage.identity import Identity
from raftkv.storage.os_disk import OsDisk

_LOG: Final = logging.getLogger(__name__)

ResultT = TypeVar("ResultT")

#: A callback that receives the result of a request, exactly once.
Done = Callable[[Result], object]
Work = Callable[[], None]

# Rejected under overload. Admin requests are always accepted.
_CLIENT_REQUESTS: Final = frozenset({WriteRequest, ReadRequest, LockRequest})
# If the node stops before responding to these, their outcome is unknown.
_MUTATIONS: Final = frozenset({WriteRequest, LockRequest, ConfigChangeRequest, TransferRequest})
_INTERRUPTED: Final = Failure(
    FailureCode.UNKNOWN, "the node stopped while the request was in flight"
)
_OVERLOADED: Final = Failure(FailureCode.OVERLOADED, "too many requests are in flight on this node")
_STOPPED: Final = Failure(FailureCode.STOPPED, "the node is stopping")

_TIMER_SECONDS: Final = 0.001  # uvloop's timers may fire this much early
# The liveness probe fails when a disk operation takes this long.
STUCK_SECONDS: Final = 30.0
# The limit for a snapshot operation, whose duration grows with the state.
BULK_STUCK_SECONDS: Final = 900.0
# How long shutdown waits for the disk. This and the drain must fit in the pod's grace period.
DISK_SECONDS_MAX: Final = 5.0


TIMEOUT_SECONDS_DEFAULT: Final = 5.0


class HowToRead(NamedTuple):
    """The consistency and timeout of a read."""

    consistency: Consistency = Consistency.LINEARIZABLE
    min_revision: int = 0
    timeout_seconds: float = TIMEOUT_SECONDS_DEFAULT
    max_stale_seconds: float = 0.0  # for Consistency.BOUNDED


LINEARIZABLE: Final = HowToRead()


class Driver:
    """Runs one node. Callers build a request and pass it to `ask` or `submit`.

    After `start`, the owner awaits `stopped` and exits the process when it resolves.
    """

    __slots__ = (
        "_after_turn",
        "_commit_due_at",
        "_commit_timer",
        "_disk",
        "_events",
        "_idle_ticks",
        "_is_closing",
        "_log_times",
        "_logged",
        "_loop",
        "_metrics",
        "_node",
        "_page_cache",
        "_pending",
        "_pending_requests_max",
        "_perform",
        "_tick_due_at",
        "_tick_seconds",
        "_tick_timer",
        "draining_since",
        "is_repairable",
        "is_watched",
        "next_id",
        "on_compaction",
        "on_revision",
        "on_users",
        "slows_writes",
        "stopped",
        "transport",
        "turns",
        "users",
    )  # fmt: skip

    def __init__(
        self,
        node: Node,
        disk: OsDisk,
        metrics: Metrics,
        rng: Random,
        *,
        tick_seconds: float,
        pending_requests_max: int,
        on_role: Callable[[RoleChanged], None] = lambda _: None,
        page_cache: PageCache | None = None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._page_cache = page_cache
        self._node = node
        self._metrics = metrics
        self._tick_seconds = tick_seconds
        self._pending_requests_max = pending_requests_max
        self._log_times = LogTimes(
            metrics.wal_queue_seconds.observe, metrics.commit_seconds.observe
        )
        self._disk = DiskLanes(disk, self.post, metrics.wal_fsync_seconds.observe)
        self.transport = PeerTransport(
            lambda: node.identity,
            self.post,
            rng,
            lambda reason: metrics.count_peer_refused(reason.value),
        )
        metrics.etcd.peer_traffic = self.transport.traffic
        #: Schedules the turns, in which protocol servers also parse and write.
        self.turns = Turns(self._run_node)
        self._events: list[Event] = []  # inputs since the last turn
        # Pending requests and their callbacks.
        self._pending: dict[RequestId, tuple[Request[Any], Done]] = {}
        #: Returns an id for a new request.
        self.next_id: Callable[[], RequestId] = count(1).__next__
        self._tick_due_at = 0.0
        self._tick_timer: asyncio.TimerHandle | None = None
        self._idle_ticks = 0  # that the timer sleeps through, from `_tick_due_at` on
        self._commit_timer: asyncio.TimerHandle | None = None
        self._commit_due_at = 0.0
        self._is_closing = False
        self._logged = (0, 0), True, Level.OPEN
        #: Loop time at which the current drain started.
        self.draining_since: float | None = None
        #: Resolves to the reason when the node cannot continue.
        self.stopped: asyncio.Future[str] = self._loop.create_future()
        #: Whether a restart repairs the damage that stopped the node.
        self.is_repairable = False
        #: Called with each new store revision. Set by the hub.
        self.on_revision: Callable[[int], None] = lambda _: None
        #: The users, roles and permissions of etcd's API; None during startup.
        self.users: Users | None = None
        #: Callbacks to run whenever `users` changes.
        self.on_users: list[Callable[[Users], None]] = []
        #: Returns whether there are any watchers. Set by the hub.
        self.is_watched: Callable[[], bool] = lambda: False
        #: Returns whether the watchers need the writers to slow down. Set by the hub.
        self.slows_writes: Callable[[], bool] = lambda: False
        #: Called with the revision of each compaction. Set by the hub.
        self.on_compaction: Callable[[int], None] = lambda _: None
        # Called after each turn while `_until` waits.
        self._after_turn: Callable[[], None] | None = None
        self._perform: dict[type, Callable[[Any], None]] = {
            Reply: self._on_reply,
            Send: self._on_send,
            SubmitDisk: self._disk.submit,
            Prefetch: self._on_prefetch,
            PeersChanged: self._on_peers_changed,
            RoleChanged: on_role,
            Advanced: self._on_advanced,
            HistoryCompacted: lambda compacted: self.on_compaction(compacted.revision),
            UsersKnown: self._on_users_known,
            Diverged: self._on_diverged,
            Stop: self._on_stop,
            Continue: self._on_continue,
            SetCommitTimer: self._on_set_commit_timer,
        }

    # ---- lifecycle --------------------------------------------------------------------------

    async def start(self) -> None:
        """Recover and start ticking. Return once the node has its identity, or has stopped."""
        method = "the kernel" if self._disk.start() else "a thread"
        _LOG.debug("the log is synced by %s", method)
        for effect in self._node.start(self._loop.time()):
            self._perform[type(effect)](effect)
        self._tick_due_at = self._loop.time() + self._tick_seconds
        self._tick_timer = self._loop.call_at(self._tick_due_at, self._on_tick_timer)
        await self._until(lambda: self._node.identity is not None)

    def refuse_requests(self) -> None:
        """Reject new requests, and fail pending ones: writes with UNKNOWN, others with STOPPED."""
        self._is_closing = True
        self._fail_pending()

    async def close(self) -> bool:
        """Reject requests, wait for the disk, and close the node cleanly.

        Return whether the disk finished. If it did not, the next start recovers as after a crash.
        """
        self.refuse_requests()
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        await self.transport.close()
        try:
            async with asyncio.timeout(DISK_SECONDS_MAX):
                await self._until(lambda: self._disk.is_idle and not self.turns.is_due)
        except TimeoutError:
            _LOG.warning("disk I/O did not finish within %g s; exiting anyway", DISK_SECONDS_MAX)
            return False
        self._disk.close()
        if not self.stopped.done():
            self._node.close()
        return True

    async def _until(self, condition: Callable[[], bool]) -> None:
        """Wait for a turn after which ``condition`` holds, or for the node to stop."""
        reached = self._loop.create_future()

        def check() -> None:
            if not reached.done() and (condition() or self.stopped.done()):
                reached.set_result(None)

        self._after_turn = check
        check()
        try:
            await reached
        finally:
            self._after_turn = None

    # ---- requests ---------------------------------------------------------------------------

    def deadline(self, seconds: float) -> float:
        """Return the time ``seconds`` from now on the node's clock."""
        return self._loop.time() + seconds

    def write_request(
        self, command: bytes, timeout_seconds: float, authorize: Authorize | None
    ) -> WriteRequest:
        """Build the request for an encoded command."""
        return WriteRequest(self.next_id(), command, self.deadline(timeout_seconds), authorize)

    def read_request(
        self, query: Query, how: HowToRead, authorize: Authorize | None = None
    ) -> ReadRequest:
        consistency, min_revision, timeout_seconds, max_stale_seconds = how
        deadline = self.deadline(timeout_seconds)
        return ReadRequest(
            self.next_id(), query, consistency, min_revision, deadline, max_stale_seconds, authorize
        )

    async def ask(self, request: Request[ResultT]) -> ResultT | Failure:
        """Submit ``request`` and await its result. Canceling this cancels the request."""
        future: asyncio.Future[Any] = self._loop.create_future()
        self.submit(request, partial(_resolve, future))
        try:
            result: ResultT | Failure = await future
        except asyncio.CancelledError:
            self.cancel(request.id)
            raise
        return result

    def submit(self, request: Request[Any], done: Done) -> None:
        """Submit ``request``; ``done`` is called with the result, never synchronously."""
        if len(self._pending) >= self._pending_requests_max and type(request) in _CLIENT_REQUESTS:
            self._loop.call_soon(done, _OVERLOADED)
        elif self._is_closing:
            self._loop.call_soon(done, _STOPPED)
        else:
            self._pending[request.id] = request, done
            self._events.append(request)
            if not self.turns.is_due:
                self.turns.request()

    def cancel(self, request_id: RequestId) -> None:
        """Cancel a request that its caller abandoned. Its callback will not be called."""
        if (pending := self._pending.pop(request_id, None)) is not None:
            if type(pending[0]) is WriteRequest:
                self._metrics.count_failed_write(is_refusal=False)
            self.post(CancelRequest(request_id))

    async def drain(self, *, draining: bool, avoid: tuple[NodeId, ...] = ()) -> Drained | Failure:
        """Start or cancel a drain, and record when it started."""
        if not draining:
            self.draining_since = None
        elif self.draining_since is None:
            self.draining_since = self._loop.time()
        return await self.ask(DrainRequest(self.next_id(), draining, avoid))

    def _fail_pending(self) -> None:
        """Fail every request that will no longer get a result."""
        for request_id in list(self._pending):
            pending = self._pending.pop(request_id, None)
            if pending is not None:  # an earlier callback may have canceled it
                request, done = pending
                done(_INTERRUPTED if type(request) in _MUTATIONS else _STOPPED)

    # ---- state ------------------------------------------------------------------------------

    @property
    def identity(self) -> Identity | None:
        """The node's identity; None during recovery."""
        return self._node.identity

    def status(self) -> Status:
        """Return the status of this node."""
        return status_of(self._node, self._loop.time())

    def problems(self) -> tuple[NodeProblem, ...]:
        return tuple(problems_of(self._node))

    def vitals(self) -> Vitals:
        return vitals_of(self._node)

    def cluster(self) -> ClusterStatus:
        """Return the configuration and the status of its members."""
        return cluster_of(self._node, self._loop.time())

    def is_stuck(self) -> str | None:
        """Return why the process should be restarted, or None.

        This detects a hung disk and a lost tick. A hung event loop fails the probe by not
        responding.
        """
        for lane, seconds_max in ((Lane.WAL, STUCK_SECONDS), (Lane.BULK, BULK_STUCK_SECONDS)):
            disk_seconds = self._disk.oldest_age_seconds(lane)
            if disk_seconds > seconds_max:
                return f"a disk operation has not finished for {disk_seconds:.0f} s"
        late_seconds = self._loop.time() - self._tick_due_at
        if self._tick_timer is not None and late_seconds > STUCK_SECONDS:
            return f"the clock has not ticked for {late_seconds:.0f} s"
        return None

    @property
    def term(self) -> int:
        return 0 if self._node.core is None else self._node.core.raft.term

    @property
    def etcd_enabled(self) -> bool:
        """Whether the cluster accepts the commands of etcd's API."""
        return self._node.core is not None and self._node.core.store.etcd_enabled

    def knows_users(self) -> bool:
        """Return whether `users` is up to date, as far as local state can show."""
        return self.users is not None and self._node.knows_users()

    @property
    def is_caught_up(self) -> bool:
        """Whether the store has everything that was committed before this process started."""
        return self._node.reads.is_caught_up

    @property
    def is_lagging(self) -> bool:
        """Whether this node follows a leader, but does not keep up with it."""
        if self._node.health.problem is None:
            return False
        status = self.status()
        return status.leader not in (None, status.member_id)

    @property
    def is_warming(self) -> bool:
        """Whether the store is still being read into memory after the start."""
        return self._page_cache is not None and self._page_cache.is_warming

    @property
    def is_removed(self) -> bool:
        """Whether this node knows that it is no longer a member."""
        return self._node.core is not None and self._node.core.raft.is_removed

    @property
    def has_unstarted_members(self) -> bool:
        return self._node.core is not None and bool(self._node.core.raft.conf_state.reservations)

    @property
    def compacted_revision(self) -> int:
        return 0 if self._node.core is None else self._node.core.store.compacted_revision

    @property
    def client_compaction(self) -> int:
        """See `Store.client_compaction`."""
        return 0 if self._node.core is None else self._node.core.store.client_compaction

    @property
    def is_last_sweep_due(self) -> bool:
        """Whether the leader is about to free what the compacted revision itself has deleted."""
        core = self._node.core
        return core is not None and self._node.writes.upkeep.retention.is_last_sweep_due(core.store)

    @property
    def is_swept(self) -> bool:
        """Whether the disk space of all compacted history has been freed."""
        return self._node.core is not None and self._node.core.store.is_swept

    @property
    def alarms(self) -> tuple[int, ...]:
        """The members with a NOSPACE alarm that was raised by hand."""
        return () if self._node.core is None else self._node.core.store.alarms

    def ancestors(self) -> tuple[str, ...]:
        """Return the IDs of the clusters from which this one was restored."""
        origin = self._node.core and read_origin(self._node.core.store.engine)
        return origin.ancestors if origin else ()

    def all_alarms(self) -> tuple[int, ...]:
        return alarms_of(self._node)

    def upgrade(self) -> UpgradeStatus | None:
        """Return the state of the upgrade, or None until the node has its cluster's state."""
        core = self._node.core
        if core is None or not core.store.applied_index:
            return None
        return self._node.versions.status(core, self._loop.time())

    def is_hold_settled(self, *, needs_all_members: bool) -> bool:
        """Return whether the last `HoldUpgrade` is on disk and, if needed, known to all members."""
        core, versions = self._node.core, self._node.versions
        if core is None or not versions.is_hold_saved():
            return False
        return not needs_all_members or versions.is_hold_shared(core.raft, self._loop.time())

    @property
    def command_level(self) -> int:
        """The command level that this node knows all members to support."""
        return 0 if self._node.core is None else self._node.core.store.command_level

    @property
    def peer_tls(self) -> PeerTls | None:
        """The TLS settings for peer connections; None means plain text."""
        return self.transport.tls

    @property
    def pending_count(self) -> int:
        """The number of requests that are waiting for a result."""
        return len(self._pending)

    # ---- one turn ---------------------------------------------------------------------------

    def post(self, event: Event) -> None:
        """Queue an input, which the node handles together with the others of this turn."""
        if self.stopped.done() or (self._is_closing and type(event) is not DiskDone):
            return
        self._events.append(event)
        if not self.turns.is_due and (len(self._events) > 1 or not self._node.may_wait(event)):
            self.turns.request()

    def _run_node(self) -> None:
        if self.stopped.done():
            return
        events, self._events = self._events, []
        try:
            if self._idle_ticks:
                events[:0] = self._slept_ticks()
            for effect in self._node.handle(events, self._loop.time()):
                self._perform[type(effect)](effect)
            if self._idle_ticks or (events and type(events[-1]) is Tick):
                self._sleep(self._node.idle_ticks())
        except Exception as error:  # noqa: BLE001 - the only place that stops the process
            # The turn was only partly processed, so continuing could violate a safety guarantee.
            _LOG.critical("internal error in the node", exc_info=True)
            self._stop(f"internal error: {type(error).__name__}: {error}")
        self.turns.after(self._measure)
        if self._after_turn is not None:
            self._after_turn()

    def _measure(self) -> None:
        self._log_times.turn(self._node.positions())

    def _on_reply(self, reply: Reply) -> None:
        pending = self._pending.pop(reply.id, None)
        if pending is not None:
            pending[1](reply.result)

    def _on_send(self, send: Send) -> None:
        self.transport.send(send.channel, send.frame)

    def _on_prefetch(self, prefetch: Prefetch) -> None:
        def done() -> None:
            with suppress(RuntimeError):  # the loop is closed: the process is exiting
                self._loop.call_soon_threadsafe(self.post, Prefetched(prefetch.number))

        assert self._page_cache is not None, "a warm store needs no prefetch"
        self._page_cache.prefetch(prefetch.fetch, prefetch.urgency, done)

    def _on_peers_changed(self, change: PeersChanged) -> None:
        self.transport.set_peers(change.cluster_id, change.members)

    def _on_advanced(self, advanced: Advanced) -> None:
        self.on_revision(advanced.revision)

    def _on_users_known(self, known: UsersKnown) -> None:
        self.users = known.users
        for notify in self.on_users:
            notify(known.users)

    def _on_diverged(self, diverged: Diverged) -> None:
        _LOG.critical(
            "this node and member %016x have diverged after entry %d: one of them is corrupt",
            diverged.peer,
            diverged.index,
        )

    def _on_continue(self, _: Continue) -> None:
        self.turns.request()

    def _on_set_commit_timer(self, timer: SetCommitTimer) -> None:
        # Under load, every write sets this timer, so move the deadline instead of rescheduling.
        self._commit_due_at = self._loop.time() + timer.seconds
        if self._commit_timer is None:
            self._commit_timer = self._loop.call_at(self._commit_due_at, self._on_commit_timer)

    def _on_commit_timer(self) -> None:
        self._commit_timer = None
        # uvloop's timers have millisecond resolution: a shorter one would fire in a busy loop.
        if self._loop.time() < self._commit_due_at - 0.0005:
            self._commit_timer = self._loop.call_at(self._commit_due_at, self._on_commit_timer)
        else:
            self.post(CommitTimerExpired())

    def _on_stop(self, stop: Stop) -> None:
        self.is_repairable = stop.is_repairable
        self._stop(stop.reason)

    def _stop(self, reason: str) -> None:
        if not self.stopped.done():
            self.stopped.set_result(reason)
            self.refuse_requests()

    # ---- ticks ------------------------------------------------------------------------------

    def _on_tick_timer(self) -> None:
        now = self._loop.time()
        self._metrics.event_loop_lag_seconds.observe(max(0.0, now - self._tick_due_at))
        tick = self._take_ticks(1, now)
        self._tick_timer = self._loop.call_at(self._tick_due_at, self._on_tick_timer)
        # After a stall, the heartbeats waiting in the sockets must be handled before a tick that
        # could start an election. libuv may run timers before polling sockets, and asyncio runs
        # queued callbacks first. With either loop, a nested call_soon runs after a full poll.
        self._loop.call_soon(self._loop.call_soon, self.post, tick)

    def _sleep(self, ticks: int) -> None:
        """Let the timer sleep through ``ticks``, or fire for each tick if that is 0."""
        if (ticks or self._idle_ticks) and self._tick_timer is not None and not self._is_closing:
            self._tick_timer.cancel()
            at = self._tick_due_at + max(ticks - 1, 0) * self._tick_seconds
            wake = partial(self._on_idle_timer, at) if ticks else self._on_tick_timer
            self._tick_timer = self._loop.call_at(at, wake)
        self._idle_ticks = 0 if self._is_closing else ticks

    def _on_idle_timer(self, due_at: float) -> None:
        self._metrics.event_loop_lag_seconds.observe(max(0.0, self._loop.time() - due_at))
        self.turns.request()

    def _slept_ticks(self) -> list[Event]:
        """Return the ticks that an idle node has slept through. They cannot start an election."""
        now = self._loop.time() + _TIMER_SECONDS
        count = min(int((now - self._tick_due_at) // self._tick_seconds) + 1, self._idle_ticks)
        return [self._take_ticks(count, now)] if count > 0 else []

    def _take_ticks(self, count: int, now: float) -> Tick:
        node = self._node
        news = self.command_level, node.writes.quota.retention.early_compaction_count
        if (news, node.health.problem is None, node.writes.quota.verdict.level) != self._logged:
            self._log_news(*news)
        # Missed ticks are not replayed, because a pause of this process is no evidence that the
        # leader failed. A tick that is less than one interval late does not shift the schedule.
        next_due_at = self._tick_due_at + count * self._tick_seconds
        self._tick_due_at = next_due_at if next_due_at > now else now + self._tick_seconds
        residency = Residency.WARM if self._page_cache is None else self._page_cache.residency()
        return Tick(
            self.is_watched(),
            probes_members=True,
            slows_writes=self.slows_writes(),
            residency=residency,
            count=count,
        )

    def _log_news(self, level: int, early_compactions: int) -> None:
        (old_level, old_compactions), was_healthy, old_space = self._logged
        problem, verdict = self._node.health.problem, self._node.writes.quota.verdict
        self._logged = (level, early_compactions), problem is None, verdict.level
        if level != old_level:
            _LOG.info("the cluster's data is at level %d", level)
        if early_compactions != old_compactions:
            message = "history was compacted before its retention time to free space, up to %d"
            _LOG.warning(message, self.compacted_revision)
        if was_healthy and problem is not None:
            _LOG.warning("%s: %s", problem.code, problem.message)
        elif problem is None and not was_healthy:
            _LOG.info("this member is healthy again")
        if verdict.level is Level.REFUSED and old_space is not Level.REFUSED:
            _LOG.warning("writes are refused: %s", verdict.reason)
        elif verdict.level is not Level.REFUSED and old_space is Level.REFUSED:
            _LOG.info("writes are no longer refused")


class Turns:
    """Runs the steps of each turn in order: parse client input, run the node, write responses.

    There is at most one turn per event loop iteration, and each step handles all clients in a
    batch. Interleaving the steps with system calls evicts the CPU caches, and makes a read up to 20
    % slower.

    Callbacks passed to `before` and `after` are called once, and must not raise.
    """

    def __init__(self, run: Work) -> None:
        """``run`` passes the queued inputs to the node. It must not raise."""
        self._loop: Final = asyncio.get_running_loop()
        self._run = run
        self._before: list[Work] = []
        self._after: list[Work] = []
        self._is_running = False
        #: Whether a turn is scheduled.
        self.is_due = False

    def request(self) -> None:
        """Schedule a turn."""
        if not self.is_due:
            self.is_due = True
            self._loop.call_soon(self._turn)

    def before(self, callback: Work) -> None:
        """Schedule a turn, and call ``callback`` at its start."""
        self._before.append(callback)
        if not self.is_due:
            self.request()

    def after(self, callback: Work) -> None:
        """Call ``callback`` at the end of the current turn, or soon if none is running."""
        if self._is_running:
            self._after.append(callback)
        else:
            self._loop.call_soon(callback)

    def _turn(self) -> None:
        self._is_running = True
        arrived, self._before = self._before, []
        for callback in arrived:
            callback()
        self.is_due = False
        if self._before:  # added by one of those callbacks
            self.request()
        self._run()
        self._is_running = False
        writers, self._after = self._after, []
        for write in writers:
            write()


def _resolve(future: asyncio.Future[Any], result: Result) -> None:
    if not future.done():
        future.set_result(result)
