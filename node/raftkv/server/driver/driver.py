"""Runs a node on asyncio: converts I/O into events, and executes the node's effects.

The driver decides *when* the node runs, and nothing else. Once per event loop iteration (a turn),
even while the disk is busy, it passes the node all inputs that arrived since the last turn. This is
how requests share log entries, disk writes and quorum rounds without a batching timer.

    sockets, timers, disk queues, handlers --post()--> events --Node.handle()--> effects
    effects --> transport, disk queues, callbacks of the handlers

Everything runs on the event loop. If the node raises, its state can no longer be trusted: the
driver stops permanently, and the process exits.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf
from random import Random
from typing import Any, Final, NamedTuple

from raftkv.kv.prefetch import Residency
from raftkv.kv.store import SliceSummary
from raftkv.kv.users import Users
from raftkv.levels import FIRST_LEVEL, CommandLevel
from raftkv.lmdb_store.page_cache import PageCache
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
    PermitRequest,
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
from raftkv.raft.messages import NodeId
from raftkv.server.driver.disk_queues import DiskQueues
from raftkv.server.driver.view import NodeView
from raftkv.server.loop.turns import Turns
from raftkv.server.metrics import Metrics
from raftkv.server.metrics.timers import LogTimes
from raftkv.server.peers.transport import PeerTransport
from raftkv.storage.disk import DiskQueue
from raftkv.storage.os_disk import OsDisk

_LOG: Final = logging.getLogger(__name__)


#: A callback that receives the result of a request, exactly once.
Done = Callable[[Result], object]

# If the node stops before responding to these, their outcome is unknown.
_MUTATIONS: Final = frozenset(
    {WriteRequest, LockRequest, PermitRequest, ConfigChangeRequest, TransferRequest}
)
_INTERRUPTED: Final = Failure(
    FailureCode.UNKNOWN, "the node stopped while the request was in flight"
)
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
        "_must_continue",
        "_node",
        "_page_cache",
        "_pending",
        "_perform",
        "_tick_due_at",
        "_tick_seconds",
        "_tick_timer",
        "_wakes_at",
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
        "view",
    )  # fmt: skip

    def __init__(
        self,
        node: Node,
        disk: OsDisk,
        metrics: Metrics,
        rng: Random,
        *,
        tick_seconds: float,
        on_role: Callable[[RoleChanged], None] = lambda _: None,
        page_cache: PageCache | None = None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._page_cache = page_cache
        self._node = node
        self.view: Final = NodeView(node, page_cache)
        self._metrics = metrics
        self._tick_seconds = tick_seconds
        self._log_times = LogTimes(
            metrics.wal_queue_seconds.observe, metrics.commit_seconds.observe
        )
        self._disk = DiskQueues(disk, self.post, metrics.wal_fsync_seconds.observe)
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
        self._must_continue = False  # whether the node has work even without inputs
        # Pending requests and their callbacks.
        self._pending: dict[RequestId, tuple[Request[Any], Done]] = {}
        #: Returns an id for a new request.
        self.next_id: Callable[[], RequestId] = count(1).__next__
        self._tick_due_at = 0.0
        self._tick_timer: asyncio.TimerHandle | None = None
        self._idle_ticks = 0  # that the timer sleeps through, from `_tick_due_at` on
        self._wakes_at: float | None = None  # while the timer sleeps
        self._commit_timer: asyncio.TimerHandle | None = None
        self._commit_due_at = 0.0
        self._is_closing = False
        self._logged = (FIRST_LEVEL, 0), "", Level.OPEN
        #: Loop time at which the current drain started.
        self.draining_since: float | None = None
        #: Resolves to the reason when the node cannot continue.
        self.stopped: asyncio.Future[str] = self._loop.create_future()
        #: Whether a restart repairs the damage that stopped the node.
        self.is_repairable = False
        #: Called with the fields of each `Advanced`. Set by the hub.
        self.on_revision: Callable[[int, SliceSummary], None] = lambda *_: None
        #: Callbacks to run whenever `NodeView.users` changes.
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
        self,
        command: bytes,
        timeout_seconds: float,
        authorize: Authorize | None,
        left_seconds: float = inf,
    ) -> WriteRequest:
        """Build the request for an encoded command. ``left_seconds`` is that of its `Share`."""
        deadline = self.deadline(timeout_seconds)
        client_deadline = deadline - timeout_seconds + left_seconds
        return WriteRequest(self.next_id(), command, deadline, authorize, client_deadline)

    def read_request(
        self, query: Query, how: HowToRead, authorize: Authorize | None = None
    ) -> ReadRequest:
        consistency, min_revision, timeout_seconds, max_stale_seconds = how
        deadline = self.deadline(timeout_seconds)
        return ReadRequest(
            self.next_id(), query, consistency, min_revision, deadline, max_stale_seconds, authorize
        )

    async def ask[ResultT](self, request: Request[ResultT]) -> ResultT | Failure:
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
        if self._is_closing:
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

    def is_stuck(self) -> str | None:
        """Return why the process should be restarted, or None.

        This detects a hung disk and a lost tick. A hung event loop fails the probe by not
        responding.
        """
        for queue, seconds_max in (
            (DiskQueue.WAL, STUCK_SECONDS),
            (DiskQueue.BULK, BULK_STUCK_SECONDS),
        ):
            disk_seconds = self._disk.oldest_age_seconds(queue)
            if disk_seconds > seconds_max:
                return f"a disk operation has not finished for {disk_seconds:.0f} s"
        late_seconds = self._loop.time() - self._tick_due_at
        if self._tick_timer is not None and late_seconds > STUCK_SECONDS:
            return f"the clock has not ticked for {late_seconds:.0f} s"
        return None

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
        if not self.turns.is_due:  # saves a call for most events
            self.turns.request()

    def _run_node(self) -> None:
        if self.stopped.done():
            return
        events, self._events = self._events, []
        try:
            if self._idle_ticks:
                events[:0] = self._slept_ticks()
            if events or self._must_continue:  # a turn may only have parsed a client's input
                self._must_continue = False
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
        self.on_revision(advanced.revision, advanced.last_slice)

    def _on_users_known(self, known: UsersKnown) -> None:
        self.view.users = known.users
        for notify in self.on_users:
            notify(known.users)

    def _on_diverged(self, diverged: Diverged) -> None:
        _LOG.critical(
            "this node and member %016x have diverged after entry %d: one of them is corrupt",
            diverged.peer,
            diverged.index,
        )

    def _on_continue(self, _: Continue) -> None:
        self._must_continue = True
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
            at = self._tick_due_at + max(ticks - 1, 0) * self._tick_seconds
            # A follower that only confirms reads gets here for each of them.
            if not ticks or at != self._wakes_at:
                self._tick_timer.cancel()
                wake = partial(self._on_idle_timer, at) if ticks else self._on_tick_timer
                self._tick_timer = self._loop.call_at(at, wake)
                self._wakes_at = at if ticks else None
        self._idle_ticks = 0 if self._is_closing else ticks

    def _on_idle_timer(self, due_at: float) -> None:
        self._wakes_at = None
        self._metrics.event_loop_lag_seconds.observe(max(0.0, self._loop.time() - due_at))
        self.turns.request()

    def _slept_ticks(self) -> list[Event]:
        """Return the ticks that an idle node has slept through. They cannot start an election."""
        now = self._loop.time() + _TIMER_SECONDS
        count = min(int((now - self._tick_due_at) // self._tick_seconds) + 1, self._idle_ticks)
        return [self._take_ticks(count, now)] if count > 0 else []

    def _take_ticks(self, count: int, now: float) -> Tick:
        health, quota = self._node.parts.health, self._node.parts.writes.quota
        level = FIRST_LEVEL if self._node.core is None else self._node.core.store.command_level
        news = level, quota.retention.early_compaction_count
        if (news, health.problem_code, quota.verdict.level) != self._logged:
            self._log_news(*news)
        # Missed ticks count only toward heartbeats, because a pause of this process is no evidence
        # that the leader failed. A tick that is less than an interval late keeps the schedule.
        next_due_at = self._tick_due_at + count * self._tick_seconds
        missed = max(0, int((now - next_due_at) / self._tick_seconds))
        self._tick_due_at = next_due_at if next_due_at > now else now + self._tick_seconds
        residency = Residency.WARM if self._page_cache is None else self._page_cache.residency()
        return Tick(
            self.is_watched(),
            slows_writes=self.slows_writes(),
            residency=residency,
            count=count,
            missed=missed,
        )

    def _log_news(self, level: CommandLevel, early_compactions: int) -> None:
        (old_level, old_compactions), old_code, old_space = self._logged
        health, verdict = self._node.parts.health, self._node.parts.writes.quota.verdict
        self._logged = (level, early_compactions), health.problem_code, verdict.level
        if level != old_level:
            _LOG.info("the cluster's data is at level %d", level.number)
        if early_compactions != old_compactions:
            message = "history was compacted before its retention time to free space, up to %d"
            _LOG.warning(message, self.view.compacted_revision)
        if health.problem is not None and health.problem_code != old_code:
            _LOG.warning("%s: %s", health.problem_code, health.problem.message)
        elif health.problem is None and old_code:
            _LOG.info("this member is healthy again")
        if verdict.level is Level.REFUSED and old_space is not Level.REFUSED:
            _LOG.warning("writes are refused: %s", verdict.reason)
        elif verdict.level is not Level.REFUSED and old_space is Level.REFUSED:
            _LOG.info("writes are no longer refused")


def _resolve(future: asyncio.Future[Any], result: Result) -> None:
    if not future.done():
        future.set_result(result)
