"""The asyncio shell of a node: turns sockets, timers and the disk into events, and acts.

Owns *when* the node class is called and how its effects are carried out; decides nothing itself.
All inputs that came since the last turn are given to the node together, once per turn of the event
loop, also while the disk works: that is what makes requests share log entries, disk writes and
quorum rounds without any timer.

    sockets, timers, disk lanes, HTTP handlers --post()--> events --Node.handle()--> effects
    effects --> transport, disk lanes, futures of the HTTP handlers

Everything runs on the event loop's thread. An exception out of the node means that its state can
no longer be trusted: the driver stops for good, and the process ends.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final, TypeVar

from raftkv.kv.users import Users
from raftkv.node.events import (
    Advanced,
    Answer,
    CancelRequest,
    ConfigChangeRequest,
    Continue,
    DiskDone,
    Diverged,
    Drained,
    DrainRequest,
    Event,
    LockRequest,
    PeersChanged,
    ReadRequest,
    Reply,
    Request,
    RoleChanged,
    Send,
    Stop,
    SubmitDisk,
    TellCommit,
    TellCommitSoon,
    Tick,
    TransferRequest,
    UsersKnown,
    WriteRequest,
)
from raftkv.node.messages import Failure, FailureCode, RequestId
from raftkv.node.node import Node
from raftkv.node.status import ClusterStatus, Status, cluster_of, status_of
from raftkv.raft.messages import NodeId
from raftkv.server.disk_lanes import DiskLanes
from raftkv.server.metrics import LogTimes, Metrics
from raftkv.server.peers.transport import PeerTransport
from raftkv.server.tls.contexts import PeerTls
from raftkv.storage.disk import Lane
from raftkv.storage.identity import Identity
from raftkv.storage.os_disk import OsDisk

_LOG: Final = logging.getLogger(__name__)

Wanted = TypeVar("Wanted")

#: Takes the answer to a request, once.
Done = Callable[[Answer], None]
Work = Callable[[], None]

# Refused when too many are in flight. What operates the node is taken in even then.
_OF_CLIENTS: Final = frozenset({WriteRequest, ReadRequest, LockRequest})
# Of these nobody knows what became of them when the node stops before it has answered.
_MAY_BE_DONE: Final = frozenset({WriteRequest, LockRequest, ConfigChangeRequest, TransferRequest})
_BROKEN_OFF: Final = Failure(
    FailureCode.UNKNOWN, "the node stopped while the request was on its way"
)
_OVERLOADED: Final = Failure(FailureCode.OVERLOADED, "too many requests are in flight on this node")
_STOPPED: Final = Failure(FailureCode.STOPPED, "the node is stopping")

# The probe of liveness fails when the disk has not answered for so long.
STUCK_SECONDS: Final = 30.0
# The same for one operation on a snapshot, which is as long as the state is large.
BULK_STUCK_SECONDS: Final = 900.0
# How long the end of the process waits for the disk; with a drain before, less than Kubernetes'.
DISK_SECONDS_MAX: Final = 5.0


class Driver:
    """Runs one node. Whoever wants something of it builds the request and gives it to `ask`.

    After `start`, whoever owns it awaits `stopped` and ends the process when it has a reason.
    """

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
    ) -> None:
        self._loop = asyncio.get_running_loop()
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
        #: When the node is run; whoever serves clients has them taken and answered there.
        self.turns = Turns(self._run_node)
        self._events: list[Event] = []  # inputs since the last turn
        # Requests, and who takes their answers.
        self._pending: dict[RequestId, tuple[Request[Any], Done]] = {}
        #: For a new request.
        self.next_id: Callable[[], RequestId] = count(1).__next__
        self._tick_due_at = 0.0
        self._tick_timer: asyncio.TimerHandle | None = None
        self._news_timer: asyncio.TimerHandle | None = None
        self._news_due_at = 0.0
        self._is_closing = False
        #: Loop time at which the drain under way began.
        self.draining_since: float | None = None
        #: Resolved with the reason when the node can no longer go on.
        self.stopped: asyncio.Future[str] = self._loop.create_future()
        #: Told the store's revision whenever it has grown; watches set it.
        self.on_revision: Callable[[int], None] = lambda _: None
        #: Users, roles and permissions of etcd's API; None: the node is starting.
        self.users: Users | None = None
        #: Told of them whenever they change.
        self.on_users: list[Callable[[Users], None]] = []
        #: Whether anybody wants to be told of revisions; watches set it too.
        self.is_watched: Callable[[], bool] = lambda: False
        # Called after each turn while somebody waits for the node to come to a state.
        self._watcher: Callable[[], None] | None = None
        self._perform: dict[type, Callable[[Any], None]] = {
            Reply: self._on_reply,
            Send: self._on_send,
            SubmitDisk: self._disk.submit,
            PeersChanged: self._on_peers_changed,
            RoleChanged: on_role,
            Advanced: self._on_advanced,
            UsersKnown: self._on_users_known,
            Diverged: self._on_diverged,
            Stop: self._on_stop,
            Continue: self._on_continue,
            TellCommitSoon: self._on_tell_commit_soon,
        }

    # ---- life -------------------------------------------------------------------------------

    async def start(self) -> None:
        """Recover and begin to tick; returns when the node knows who it is, or has stopped."""
        who = "the kernel" if self._disk.start() else "a thread"
        _LOG.debug("%s waits for the disk", who)
        for effect in self._node.start(self._loop.time()):
            self._perform[type(effect)](effect)
        self._tick_due_at = self._loop.time() + self._tick_seconds
        self._tick_timer = self._loop.call_at(self._tick_due_at, self._on_tick_timer)
        await self._until(lambda: self._node.identity is not None)

    def refuse_requests(self) -> None:
        """Take nothing in any more. To be followed by `close`.

        What is still pending is answered STOPPED, or UNKNOWN if it is a write.
        """
        self._is_closing = True
        self._fail_pending()

    async def close(self) -> bool:
        """Refuse requests, let the disk finish, and close the node cleanly.

        Returns whether the disk is at rest. One that does not finish is left as it is: the next
        start recovers, as after a crash.
        """
        self.refuse_requests()
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        await self.transport.close()
        try:
            async with asyncio.timeout(DISK_SECONDS_MAX):
                await self._until(lambda: self._disk.is_idle and not self.turns.is_due)
        except TimeoutError:
            _LOG.warning("the disk has not finished for %g s: not waiting", DISK_SECONDS_MAX)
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

        self._watcher = check
        check()
        try:
            await reached
        finally:
            self._watcher = None

    # ---- requests ---------------------------------------------------------------------------

    def deadline(self, seconds: float) -> float:
        """The time in ``seconds`` by the node's clock, for a new request."""
        return self._loop.time() + seconds

    async def ask(self, request: Request[Wanted]) -> Wanted | Failure:
        """The node's answer to ``request``; when cancelled, the node is told to forget it."""
        future: asyncio.Future[Any] = self._loop.create_future()
        self.begin(request, partial(_resolve, future))
        try:
            answer: Wanted | Failure = await future
        except asyncio.CancelledError:
            self.forget(request.id)
            raise
        return answer

    def begin(self, request: Request[Any], done: Done) -> None:
        """As `ask`, for who does not wait: ``done`` is called with the answer, never from here."""
        if len(self._pending) >= self._pending_requests_max and type(request) in _OF_CLIENTS:
            self._loop.call_soon(done, _OVERLOADED)
        elif self._is_closing:
            self._loop.call_soon(done, _STOPPED)
        else:
            self._pending[request.id] = request, done
            self._events.append(request)
            if not self.turns.is_due:
                self.turns.request()

    def forget(self, request_id: RequestId) -> None:
        """The caller went away: the ``done`` of this request is not called."""
        if self._pending.pop(request_id, None) is not None:
            self.post(CancelRequest(request_id))

    async def drain(self, *, draining: bool, avoid: tuple[NodeId, ...] = ()) -> Drained | Failure:
        """Start or undo the drain (`DrainRequest`), and remember since when it goes on."""
        if not draining:
            self.draining_since = None
        elif self.draining_since is None:
            self.draining_since = self._loop.time()
        return await self.ask(DrainRequest(self.next_id(), draining, avoid))

    def _fail_pending(self) -> None:
        """Answer everybody for whom no answer will come."""
        for request_id in list(self._pending):
            pending = self._pending.pop(request_id, None)
            if pending is not None:  # else it was forgotten by one before it
                request, done = pending
                done(_BROKEN_OFF if type(request) in _MAY_BE_DONE else _STOPPED)

    # ---- what the node is like now ----------------------------------------------------------

    @property
    def identity(self) -> Identity | None:
        """Who the node is; None until recovery has told."""
        return self._node.identity

    def status(self) -> Status:
        """This node."""
        return status_of(self._node, self._loop.time())

    def cluster(self) -> ClusterStatus:
        """The configuration and its members."""
        return cluster_of(self._node, self._loop.time())

    def is_stuck(self) -> str | None:
        """Why the process should be ended, or None.

        A loop that hangs cannot answer at all; what is seen here is a disk that does not answer
        and a tick that was lost.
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
        """The node's."""
        return self._node.term

    @property
    def etcd_enabled(self) -> bool:
        """Whether the node may be given commands of etcd's API."""
        return self._node.etcd_enabled

    def knows_users(self) -> bool:
        """Return whether `users` is as current as can be known without a quorum."""
        return self.users is not None and self._node.knows_users()

    @property
    def is_swept(self) -> bool:
        """Whether the disk space of all compacted history has been freed."""
        return self._node.core is not None and self._node.core.store.is_swept

    @property
    def alarms(self) -> tuple[int, ...]:
        """The members with a raised NOSPACE alarm."""
        return () if self._node.core is None else self._node.core.store.alarms

    def all_know_commands(self) -> bool:
        """Return whether all members have recently reported that they know the newest commands."""
        core = self._node.core
        return core is not None and self._node.reports.all_know_commands(
            core.raft, self._loop.time()
        )

    @property
    def peer_tls(self) -> PeerTls | None:
        """How other nodes are spoken to; None: in plain text."""
        return self.transport.tls

    @property
    def pending_count(self) -> int:
        """Requests that wait for the node's answer."""
        return len(self._pending)

    # ---- one turn ---------------------------------------------------------------------------

    def post(self, event: Event) -> None:
        """Give the node an input; it is handled with all others of this turn of the loop."""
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
            for effect in self._node.handle(events, self._loop.time()):
                self._perform[type(effect)](effect)
        except Exception as error:  # noqa: BLE001 - the one place that ends the process
            # Whatever it is: half a turn was done, and going on could break a promise.
            _LOG.critical("the node failed in a way that is a bug", exc_info=True)
            self._stop(f"internal error: {type(error).__name__}: {error}")
        self.turns.after(self._measure)
        if self._watcher is not None:
            self._watcher()

    def _measure(self) -> None:
        self._log_times.turn(self._node.positions())

    def _on_reply(self, reply: Reply) -> None:
        pending = self._pending.pop(reply.id, None)
        if pending is not None:
            pending[1](reply.answer)

    def _on_send(self, send: Send) -> None:
        self.transport.send(send.channel, send.frame)

    def _on_peers_changed(self, change: PeersChanged) -> None:
        self.transport.set_peers(change.cluster_id, change.members)

    def _on_advanced(self, advanced: Advanced) -> None:
        self.on_revision(advanced.revision)

    def _on_users_known(self, known: UsersKnown) -> None:
        self.users = known.users
        for tell in self.on_users:
            tell(known.users)

    def _on_diverged(self, found: Diverged) -> None:
        _LOG.critical(
            "this node and member %016x hold different states after entry %d: one of them is wrong",
            found.peer,
            found.index,
        )

    def _on_continue(self, _: Continue) -> None:
        self.turns.request()

    def _on_tell_commit_soon(self, soon: TellCommitSoon) -> None:
        # Under load this is asked for with every write: a timer that runs is left to run.
        self._news_due_at = self._loop.time() + soon.seconds
        if self._news_timer is None:
            self._news_timer = self._loop.call_at(self._news_due_at, self._on_news_timer)

    def _on_news_timer(self) -> None:
        self._news_timer = None
        # uvloop's timers count whole milliseconds: for less, one would fire over and over.
        if self._loop.time() < self._news_due_at - 0.0005:
            self._news_timer = self._loop.call_at(self._news_due_at, self._on_news_timer)
        else:
            self.post(TellCommit())

    def _on_stop(self, stop: Stop) -> None:
        self._stop(stop.reason)

    def _stop(self, reason: str) -> None:
        if not self.stopped.done():
            self.stopped.set_result(reason)
            self.refuse_requests()

    # ---- ticks ------------------------------------------------------------------------------

    def _on_tick_timer(self) -> None:
        now = self._loop.time()
        self._metrics.event_loop_lag_seconds.observe(max(0.0, now - self._tick_due_at))
        # A late tick counts once: time in which this process did not run is no evidence that
        # a leader was silent. A tick late by less than an interval keeps to the grid.
        next_due_at = self._tick_due_at + self._tick_seconds
        self._tick_due_at = next_due_at if next_due_at > now else now + self._tick_seconds
        self._tick_timer = self._loop.call_at(self._tick_due_at, self._on_tick_timer)
        # After a stall there are heartbeats in the sockets, and they come before the tick that
        # may start an election. Timers may run before sockets are polled (libuv), and
        # callbacks queued now before those of the sockets (asyncio): the second hop is behind a
        # full pass over all sockets in both.
        tick = Tick(is_watched=self.is_watched())
        self._loop.call_soon(self._loop.call_soon, self.post, tick)


class Turns:
    """The order of a turn: take what clients sent, run the node, write what they are answered.

    There is at most one for each turn of the event loop, and each step is done for all clients in
    one go. Between two calls to the kernel for each client, the same code runs slower, as the
    processor has forgotten it: a read costs up to a fifth more.

    What is given to `before` and `after` is called once, and raises nothing.
    """

    def __init__(self, run: Work) -> None:
        """``run`` gives the node what came; it raises nothing either."""
        self._loop: Final = asyncio.get_running_loop()
        self._run = run
        self._before: list[Work] = []
        self._after: list[Work] = []
        self._is_running = False
        #: Whether a turn will come soon.
        self.is_due = False

    def request(self) -> None:
        """Have a turn soon."""
        if not self.is_due:
            self.is_due = True
            self._loop.call_soon(self._turn)

    def before(self, take: Work) -> None:
        """Have a turn soon, and ``take`` called at its beginning."""
        self._before.append(take)
        if not self.is_due:
            self.request()

    def after(self, write: Work) -> None:
        """Have ``write`` called at the end of the turn under way, or soon if there is none."""
        if self._is_running:
            self._after.append(write)
        else:
            self._loop.call_soon(write)

    def _turn(self) -> None:
        self._is_running = True
        arrived, self._before = self._before, []
        for take in arrived:
            take()
        self.is_due = False
        if self._before:  # came meanwhile
            self.request()
        self._run()
        self._is_running = False
        answered, self._after = self._after, []
        for write in answered:
            write()


def _resolve(future: asyncio.Future[Any], answer: Answer) -> None:
    if not future.done():
        future.set_result(answer)
