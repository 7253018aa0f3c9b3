"""The protocol-neutral interface between the APIs and the node.

HTTP and etcd's API translate requests into commands and queries, and declare their accesses on a
`Caller`. `Service` submits them to the node and interprets the results. Failures raise `Refused`.
Lists of several pages are read by its `pager`, and checks that must wait are in its `authorizer`.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from math import inf
from typing import Final, NamedTuple

import msgspec

from raftkv.kv.changes import Changes, ChangesAfter
from raftkv.kv.commands import AcquireLock, Command, encode_command
from raftkv.kv.listing import GetLease, LeaseFound
from raftkv.kv.outcomes import (
    Compacted,
    Item,
    LockBusy,
    LockQueued,
    Outcome,
    PlainOutcome,
    Replayed,
    Returned,
    SessionRequired,
    StaleWrite,
    Written,
)
from raftkv.kv.ranges import Page
from raftkv.kv.replays import ReplayedWithValues
from raftkv.node.events import (
    BackupEndRequest,
    BackupOpened,
    BackupReadRequest,
    BackupRequest,
    CancelRequest,
    Consistency,
    Found,
    Get,
    LockRequest,
    PermitHeld,
    PermitRequest,
    Query,
    TurnHasCome,
)
from raftkv.node.messages import Failure, FailureCode
from raftkv.node.problems import NodeProblem, ProblemCode, Severity
from raftkv.node.requests.lock_waits import QUEUE_GRACE_MS, WAITERS_MAX
from raftkv.node.status import ClusterStatus, State
from raftkv.node.tuning import ACKNOWLEDGED_SECONDS
from raftkv.node.waits import HandlerWait
from raftkv.server.admission.shares import Shares
from raftkv.server.api.authorization import Authorizer
from raftkv.server.api.new_cluster import NewCluster
from raftkv.server.api.paging import Pager
from raftkv.server.api.process_state import ProcessState
from raftkv.server.api.replies import EMPTY_RANGE, Reading, reading, unless_failed
from raftkv.server.api.serving import Facts, Serving, serving_of
from raftkv.server.api.settings import ApiSettings
from raftkv.server.api.watches import WatchHub
from raftkv.server.auth.access import NODE, Caller
from raftkv.server.driver.driver import TIMEOUT_SECONDS_DEFAULT, Driver, HowToRead
from raftkv.server.metrics import Metrics
from raftkv.server.problems import (
    FUTURE_REVISION,
    INTERNAL,
    LOCK_HELD,
    Refused,
    problem_of,
    problem_of_outcome,
    problem_of_session,
)

#: The total size of the items that a transaction reads. It is stored in the command, so that every
#: replica applies the same limit.
TXN_RESULT_BYTES_MAX: Final = 4 << 20

_QUEUE_IS_FULL: Final = f", and its queue is full: {WAITERS_MAX:,} clients are waiting"
_DRAINING: Final = Failure(FailureCode.STOPPED, "this node is draining: retry on another member")
_POLL_SECONDS: Final = 0.05
_BACKUP_CHUNK_BYTES: Final = 256 << 10
_OUTAGES: Final = (FailureCode.NO_LEADER, FailureCode.UNKNOWN, FailureCode.STOPPED)


class Done(NamedTuple):
    """The result of a successful command."""

    outcome: PlainOutcome
    revision: int  # the store's revision
    is_replay: bool = False  # an earlier request with the same idempotency key applied it
    #: The key's previous item; unset if it was not requested.
    previous: Item | msgspec.UnsetType | None = msgspec.UNSET
    #: Whether this is a replay without the items that the command has read, if it has read any.
    lacks_values: bool = False


class Service:
    """Executes the requests of all listeners. A node has one."""

    def __init__(
        self,
        driver: Driver,
        settings: ApiSettings,
        metrics: Metrics,
        new_cluster: NewCluster | None = None,
        process: ProcessState | None = None,
    ) -> None:
        self.process = process or ProcessState()
        self.new_cluster = new_cluster  # None: this node cannot be restored
        self.driver = driver
        self.settings = settings
        self.metrics = metrics
        self.shares = Shares(settings.admission_bytes, driver.view.has_write_backlog)
        admission = self.shares.admission
        metrics.health.lanes = {"reads": admission.reads, "writes": admission.writes}
        self.pager = Pager(driver)
        self.authorizer = Authorizer(driver, self)
        self.started_at = time.monotonic()
        self._written_revision = 0  # the newest that a writer has been told
        self.is_stopping = False

    @cached_property
    def watches(self) -> WatchHub:
        """The node's watches, created on first use."""
        return WatchHub(self.driver, self.metrics, self.settings, self.serving)

    @property
    def revision(self) -> int:
        """The store's current revision."""
        return self.driver.view.revision

    @property
    def acknowledged_revision(self) -> int:
        """The newest revision that a client can have learned from this node.

        A follower responds to a write before it has applied it, so this may be ahead of the store.
        """
        return max(self._written_revision, self.driver.view.revision)

    def serving(self) -> Serving:
        view = self.driver.view
        facts = Facts(
            view.status(),
            view.leaderless_seconds,
            view.why_unhealthy,
            knows_users=view.knows_users(),
            is_warming=view.is_warming,
            is_quarantined=view.is_quarantined,
            is_unlisted=self.process.is_unlisted(),
            is_stopping=self.is_stopping,
            missing_credentials=self.process.missing_credentials(),
        )
        return serving_of(facts)

    def stop(self) -> None:
        """Send all watches and etcd's clients elsewhere, because the listeners have closed."""
        self.is_stopping = True
        self.watches.close()

    def problems(self) -> tuple[list[NodeProblem], list[NodeProblem]]:
        """Return the problems of the node, and those of the process and its files."""
        of_node = [*self.serving().problems, *self.driver.view.problems()]
        of_process = [
            NodeProblem(ProblemCode.INSECURE_LISTENER, Severity.WARNING, warning)
            for warning in self.settings.warnings
        ]
        return of_node, [*of_process, *self.process.file_problems()]

    def cluster_for(self, caller: Caller) -> ClusterStatus:
        """Return the configuration, with client URLs that ``caller`` can use safely.

        A TLS client never gets a plain-text URL. A plain-text client gets an https URL only if TLS
        is required, or if the members advertise https.
        """
        cluster, tls = self.driver.view.cluster(), self.process.tls_status()
        scheme = "https" if tls is not None and tls.clients == "Required" else caller.scheme
        if scheme is None:
            return cluster
        members = tuple(
            msgspec.structs.replace(
                member, client_url=f"{scheme}://{member.client_url.partition('://')[2]}"
            )
            for member in cluster.members
        )
        return msgspec.structs.replace(cluster, members=members)

    async def until(
        self, condition: Callable[[], bool], reason: HandlerWait, seconds: float = inf
    ) -> bool:
        """Wait up to ``seconds`` for a state of the node, and return whether it was reached.

        These waits are rare, so polling costs less than a notification in every turn would.
        """
        now = asyncio.get_running_loop().time
        deadline = now() + seconds
        while not condition():
            polled_at = now()
            if polled_at >= deadline:
                return False
            await asyncio.sleep(_POLL_SECONDS)
            self.metrics.health.handler_wait_seconds[reason] += now() - polled_at
        return True

    # ---- commands ---------------------------------------------------------------------------

    async def write(
        self, command: Command, timeout_seconds: float, caller: Caller, left_seconds: float = inf
    ) -> Done:
        """Replicate and apply ``command``."""
        request = self.driver.write_request(
            encode_command(command), timeout_seconds, caller.authorize, left_seconds
        )
        done = self.done(await self.driver.ask(request))
        if isinstance(done.outcome, Compacted):
            await self._await_compaction(done.outcome.compacted_revision)
        return done

    async def _await_compaction(self, revision: int) -> None:
        """Wait until this node has applied the compaction up to ``revision``.

        A follower responds to a write before it has applied it, and later reads wait for its
        revision. But a compaction takes no revision, so they would not wait for it.
        """
        if self.driver.view.compacted_revision < revision and not self.serving().ends_watches:
            with suppress(Refused):
                await self.barrier(ACKNOWLEDGED_SECONDS)

    async def take_lock(
        self,
        command: Command,
        name: bytes,
        wait_seconds: float,
        timeout_seconds: float,
        caller: Caller,
    ) -> Done:
        """Apply ``command``, which acquires the lock ``name``, and wait for the lock."""
        driver = self.driver
        request = LockRequest(
            driver.next_id(),
            encode_command(command),
            name,
            wait_deadline=driver.deadline(wait_seconds),
            deadline=driver.deadline(timeout_seconds),
            authorize=caller.authorize,
        )
        async with self.authorizer.until_revoked(caller):
            reply = await driver.ask(request)
        if isinstance(reply, LockQueued) and driver.view.status().state is State.DRAINING:
            reply = _DRAINING
        # A request that is willing to wait finds the lock busy only if it cannot join the queue.
        outcome = reply.outcome if isinstance(reply, Replayed) else reply
        is_queue_full = wait_seconds > 0 and isinstance(outcome, LockBusy)
        return self.done(reply, _QUEUE_IS_FULL if is_queue_full else "")

    async def take_permit(
        self, request: PermitRequest, caller: Caller
    ) -> tuple[bytes, Done] | TurnHasCome:
        """Wait for a permit, and return the name of its lock with the grant."""
        async with self.authorizer.until_revoked(caller):
            reply = await self.driver.ask(request)
        if isinstance(reply, TurnHasCome):
            return reply
        if isinstance(reply, PermitHeld):
            return reply.name, self.done(reply.held)
        if isinstance(reply, LockQueued) and self.driver.view.status().state is State.DRAINING:
            reply = _DRAINING
        if isinstance(reply, Failure):
            raise Refused.because(problem_of(reply))
        detail = f"no permit of the semaphore is available (limit {request.limit})"
        raise Refused(LOCK_HELD, detail + _QUEUE_IS_FULL * isinstance(reply, LockBusy))

    def done(self, reply: Outcome | Failure, remark: str = "") -> Done:
        """Interpret the node's reply to a write, and count it. Raise Refused if it failed.

        ``remark`` is appended to the message for a command that has changed nothing.
        """
        if isinstance(reply, Failure):
            self.metrics.count_failed_write(is_refusal=reply.code not in _OUTAGES)
            raise Refused.because(problem_of(reply))
        if isinstance(reply, Written):  # the common case
            self.record_write(reply.revision)
            return Done(reply, reply.revision)
        if isinstance(reply, SessionRequired | StaleWrite):
            identity = self.driver.view.identity
            assert identity is not None
            assert identity.cluster_id is not None
            raise Refused.because(problem_of_session(reply, identity.cluster_id))
        is_replay = isinstance(reply, Replayed)
        outcome = reply.outcome if isinstance(reply, Replayed) else reply
        lacks_values = is_replay and not isinstance(reply, ReplayedWithValues)
        previous: Item | msgspec.UnsetType | None = msgspec.UNSET
        if isinstance(outcome, Returned):
            previous = msgspec.UNSET if lacks_values else outcome.previous
            outcome = outcome.outcome
        revision = reply.revision if isinstance(reply, Replayed) else outcome.revision
        self.record_write(revision)
        problem = problem_of_outcome(outcome)
        if problem is not None:
            detail = problem.detail + remark
            problem = replace(problem, detail=detail, revision=revision, is_replay=is_replay)
            raise Refused.because(problem)
        return Done(outcome, revision, is_replay, previous, lacks_values)

    def record_write(self, revision: int) -> None:
        """Record an applied write. Every path that acknowledges a write must call this."""
        self.metrics.proposals_committed.inc()
        if revision > self._written_revision:  # noqa: PLR1730 - cheaper than max()
            self._written_revision = revision

    # ---- queries ----------------------------------------------------------------------------

    async def read[FoundT: Found](
        self, query: Query, how: HowToRead, kind: type[FoundT], caller: Caller
    ) -> Reading[FoundT]:
        """Run ``query``, whose result has the type ``kind``."""
        reply = await self.driver.ask(self.driver.read_request(query, how, caller.authorize))
        return reading(reply, how.consistency, kind)

    async def read_at_revision[FoundT: Found](
        self, query: Get, how: HowToRead, kind: type[FoundT], caller: Caller
    ) -> Reading[FoundT]:
        await self.confirm_revision(query.revision, how)
        return await self.read(query, how, kind, caller)

    async def confirm_revision(self, revision: int, how: HowToRead) -> None:
        """If this node is behind ``revision``, catch up, or a local read would reject it."""
        may_be_ahead = revision > how.min_revision and revision > self.revision
        if may_be_ahead and how.consistency is not Consistency.LINEARIZABLE:
            await self.barrier(how.timeout_seconds)

    def how_to_read_acknowledged(self, seconds: float = TIMEOUT_SECONDS_DEFAULT) -> HowToRead:
        """Return the options of a local read that includes the writes acknowledged here."""
        return HowToRead(Consistency.ACKNOWLEDGED, self._written_revision, seconds)

    async def await_acknowledged(self) -> None:
        """Wait briefly until the store has the writes that this node has acknowledged."""
        await self.read(EMPTY_RANGE, self.how_to_read_acknowledged(), Page, NODE)

    async def barrier(
        self, timeout_seconds: float = TIMEOUT_SECONDS_DEFAULT, caller: Caller = NODE
    ) -> int:
        """Wait until this node has applied every acknowledged write, and return its revision."""
        how = HowToRead(timeout_seconds=timeout_seconds)
        return (await self.read(EMPTY_RANGE, how, Page, caller)).found.revision

    async def backup(self) -> BackupOpened:
        """Take a snapshot and open its file. It is closed with the current task at the latest."""
        request, task = BackupRequest(self.driver.next_id()), asyncio.current_task()
        assert task is not None
        # The client may leave after the node has replied, but before `backup_chunks` starts.
        task.add_done_callback(lambda _: self.driver.post(CancelRequest(request.id)))
        return unless_failed(await self.driver.ask(request))

    async def backup_chunks(
        self, opened: BackupOpened, check: Callable[[], None]
    ) -> AsyncIterator[bytes]:
        """Yield the file's contents, and close it even if the client disconnects.

        ``check`` raises Refused if the client has lost permission.
        """
        driver, handle = self.driver, opened.handle
        offset, size = 0, opened.snapshot.size_bytes
        try:
            while offset < size:
                request = BackupReadRequest(driver.next_id(), handle, offset, _BACKUP_CHUNK_BYTES)
                chunk = unless_failed(await driver.ask(request))
                if not chunk.data:
                    raise Refused(INTERNAL, "the snapshot file is truncated")
                check()
                offset += len(chunk.data)
                yield chunk.data
        finally:
            driver.post(BackupEndRequest(handle))

    async def start_watch(self, after: int | None, timeout_seconds: float, caller: Caller) -> int:
        """Return the revision after which a watch starts: ``after``, or else the current one.

        The current revision comes from a linearizable read, so the watch reports exactly the writes
        that are acknowledged later. A watch from a past revision needs no quorum if this node heard
        from a leader recently and users are not enabled.
        """
        if after is None:
            return await self.barrier(timeout_seconds, caller)
        await self.authorizer.confirm_users(caller, timeout_seconds)
        caller.recheck()
        if after > self.revision or self.serving().ends_watches:
            revision = await self.barrier(timeout_seconds, caller)
            if after > revision:
                detail = f"revision {after} is in the future: the store is at {revision}"
                raise Refused(FUTURE_REVISION, detail)
        first = ChangesAfter(after, records_max=1, may_split=True)  # fails if it is compacted
        await self.read(first, HowToRead(Consistency.LOCAL), Changes, NODE)
        return after

    # ---- leases -----------------------------------------------------------------------------

    async def lease(
        self, lease: int, how: HowToRead, caller: Caller, *, with_keys: bool = True
    ) -> Reading[LeaseFound]:
        """Read a lease and its keys, least recently written first.

        Many keys are read page by page, and may include keys that are attached during the read.
        """
        query = GetLease(lease) if with_keys else GetLease(lease, keys_max=0)
        first = await self.read(query, how, LeaseFound, caller)
        page, is_complete = first.found, first.found.resume is None
        if is_complete:
            return first
        local = HowToRead(Consistency.LOCAL, page.revision, how.timeout_seconds)
        keys: dict[bytes, None] = {}  # a key that is written again appears twice
        while page.lease is not None:
            keys |= dict.fromkeys(page.lease.keys)
            if page.resume is None:
                page = LeaseFound(msgspec.structs.replace(page.lease, keys=(*keys,)), page.revision)
                break
            query = GetLease(lease, start=page.resume)
            page = (await self.read(query, local, LeaseFound, NODE)).found
        return msgspec.structs.replace(first, found=page)


def acquire_command(name: bytes, owner: bytes, ttl_ms: int, wait_ms: int) -> AcquireLock:
    """Build the command for `Service.take_lock`."""
    queued_ms = wait_ms + QUEUE_GRACE_MS if wait_ms else 0
    return AcquireLock(name, owner, ttl_ms, queued_ms, WAITERS_MAX)
