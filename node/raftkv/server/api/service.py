"""The node as its clients use it, whatever protocol they speak.

A protocol turns what a client sends into commands (`raftkv.kv.commands`) and queries, and says with
a `Caller` who may have that done (`raftkv.server.auth.access`). `Service` gives them to the node
and reads its answers; what cannot be done leaves it as `Refused` (`raftkv.server.api.problems`).
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import cached_property
from typing import Final, Generic, NamedTuple, TypeVar

import msgspec

from raftkv.kv.changes import Changes
from raftkv.kv.commands import AcquireLock, Command, encode_command
from raftkv.kv.outcomes import (
    Item,
    LockQueued,
    Outcome,
    PlainOutcome,
    Replayed,
    Returned,
    Written,
)
from raftkv.kv.ranges import Page, Range
from raftkv.kv.users import Users
from raftkv.node.events import (
    BackupEndRequest,
    BackupOpened,
    BackupReadRequest,
    BackupRequest,
    Consistency,
    Found,
    GetLease,
    LeaseFound,
    LockRequest,
    Query,
    ReadRequest,
    Stale,
    WriteRequest,
)
from raftkv.node.messages import Failure, FailureCode
from raftkv.node.status import State
from raftkv.server.api.problems import (
    DEADLINE,
    FORBIDDEN,
    FUTURE_REVISION,
    INTERNAL,
    UNAUTHENTICATED,
    UNINITIALISED,
    Refused,
    problem_of,
    problem_of_outcome,
)
from raftkv.server.api.settings import ApiSettings
from raftkv.server.api.watches import Wanted, Watches, is_cut_off
from raftkv.server.auth.access import (
    NODE,
    Caller,
    ReadLease,
    ReadRange,
    WriteLease,
    WriteRange,
    has_every_prefix,
)
from raftkv.server.driver import Driver
from raftkv.server.metrics import Metrics
from raftkv.server.recovery import Recovery

# Limits that commands carry, since apply depends on nothing else. The end of a lease, and the
# removal of a range, are one command each: so many keys keep it short.
LEASE_KEYS_MAX: Final = 10_000
KEYS_REMOVED_MAX: Final = 10_000
LOCK_WAITERS_MAX: Final = 1000
TXN_RESULT_BYTES_MAX: Final = 4 << 20  # items that the reads of a transaction may gather

TIMEOUT_SECONDS_DEFAULT: Final = 5.0
# How long a node tries to catch up with the users before it relies on its own copy.
_CATCH_UP_SECONDS: Final = 2.0
_POLL_USERS_SECONDS: Final = 0.02
# How often waiting requests are checked against the token files.
_RECHECK_SECONDS: Final = 1.0
_PLACE_LIVES_ON_MS: Final = 1000  # of who waits for a lock
_BACKUP_PIECE_BYTES: Final = 256 << 10
# An empty range: all that is asked is how far the store is.
_NOTHING: Final = Range(b"", b"")


class HowToRead(NamedTuple):
    """What is asked of a read, whatever it reads."""

    consistency: Consistency = Consistency.LINEARIZABLE
    min_revision: int = 0
    timeout_seconds: float = TIMEOUT_SECONDS_DEFAULT
    max_stale_seconds: float = 0.0  # for Consistency.BOUNDED


LINEARIZABLE: Final = HowToRead()

Kind = TypeVar("Kind", bound=Found)
Answer = TypeVar("Answer")


class Reading(msgspec.Struct, Generic[Kind], frozen=True):
    """What a read found, and what it promises.

    What was found without asking anybody states its age. A bounded read that had to ask is as good
    as a linearizable one, and says so.
    """

    found: Kind
    consistency: Consistency
    is_stale: bool = False
    age_seconds: float | None = None  # of a stale one; None: nobody knows


class Done(NamedTuple):
    """A command was applied, and did what it should."""

    outcome: PlainOutcome
    revision: int  # the store's
    is_replay: bool = False  # it was applied by an earlier call with the same idempotency key
    #: The key's item as it was before; unset: nobody asked for it.
    previous: Item | msgspec.UnsetType | None = msgspec.UNSET


class Service:
    """See the module docstring."""

    def __init__(
        self,
        driver: Driver,
        settings: ApiSettings,
        metrics: Metrics,
        recovery: Recovery | None = None,
    ) -> None:
        self.recovery = recovery  # None: this node cannot be restored
        self.driver = driver
        self.settings = settings
        self.metrics = metrics
        self.started_at = time.monotonic()
        #: The newest revision that this listener has acknowledged to a writer. On a follower, it
        #: can be ahead of the store.
        self.acknowledged_revision = 0
        #: The store's size when the quota last rejected a write from this listener.
        self.full_at_bytes: int | None = None
        self._rechecks: set[Callable[[], None]] = set()
        driver.on_users.append(self._recheck_waiting)

    @cached_property
    def watches(self) -> Watches:
        """Who watches. Made when the first one comes."""
        settings = self.settings
        return Watches(
            self.driver,
            self.metrics,
            count_max=settings.watchers_max,
            progress_seconds=settings.watch_progress_seconds,
        )

    @property
    def revision(self) -> int:
        """The store's revision, for answers that were not made from the store."""
        return self.driver.status().revision

    def alarms(self) -> tuple[int, ...]:
        """Return the members with a NOSPACE alarm, including this one if its store is full."""
        status = self.driver.status()
        if self.full_at_bytes is not None and status.logical_bytes < self.full_at_bytes:
            self.full_at_bytes = None
        if self.full_at_bytes is not None or 0 < status.quota_bytes <= status.logical_bytes:
            return tuple(sorted({*self.driver.alarms, status.member_id}))
        return self.driver.alarms

    # ---- commands ---------------------------------------------------------------------------

    async def write(self, command: Command, timeout_seconds: float, caller: Caller) -> Done:
        """Apply ``command`` through the log."""
        request = self.write_request(encode_command(command), timeout_seconds, caller)
        return self.done(await self.driver.ask(request))

    def write_request(self, command: bytes, timeout_seconds: float, caller: Caller) -> WriteRequest:
        """To apply an encoded command."""
        driver = self.driver
        return WriteRequest(
            driver.next_id(), command, driver.deadline(timeout_seconds), caller.authorize
        )

    async def take_lock(
        self,
        command: Command,
        name: bytes,
        wait_seconds: float,
        timeout_seconds: float,
        caller: Caller,
    ) -> Done:
        """Apply ``command``, which acquires the lock ``name``, and wait for it."""
        driver = self.driver
        request = LockRequest(
            driver.next_id(),
            encode_command(command),
            name,
            wait_deadline=driver.deadline(wait_seconds),
            deadline=driver.deadline(timeout_seconds),
            authorize=caller.authorize,
        )
        async with self.until_revoked(caller):
            answer = await driver.ask(request)
        if isinstance(answer, LockQueued) and driver.status().state is State.DRAINING:
            answer = Failure(FailureCode.STOPPED, "this node is leaving: wait at another one")
        return self.done(answer)

    def done(self, answer: Outcome | Failure) -> Done:
        """What became of a command. Counts it: once each, by whether it was applied."""
        metrics = self.metrics
        if isinstance(answer, Failure):
            metrics.proposals_failed.inc()
            if answer.code is FailureCode.QUOTA and not self.driver.alarms:
                self.full_at_bytes = self.driver.status().logical_bytes
            raise Refused.because(problem_of(answer))
        metrics.proposals_committed.inc()
        if isinstance(answer, Written):  # as most are
            if answer.revision > self.acknowledged_revision:  # noqa: PLR1730 - cheaper than max()
                self.acknowledged_revision = answer.revision
            return Done(answer, answer.revision)
        is_replay = isinstance(answer, Replayed)
        outcome = answer.outcome if isinstance(answer, Replayed) else answer
        previous: Item | msgspec.UnsetType | None = msgspec.UNSET
        if isinstance(outcome, Returned):
            # A record keeps no values: what was there before is left out, not said to be missing.
            previous = msgspec.UNSET if is_replay else outcome.previous
            outcome = outcome.outcome
        revision = answer.revision if isinstance(answer, Replayed) else outcome.revision
        self.acknowledged_revision = max(self.acknowledged_revision, revision)
        problem = problem_of_outcome(outcome)
        if problem is not None:
            raise Refused.because(replace(problem, revision=revision, is_replay=is_replay))
        return Done(outcome, revision, is_replay, previous)

    # ---- queries ----------------------------------------------------------------------------

    async def read(
        self, query: Query, how: HowToRead, kind: type[Kind], caller: Caller
    ) -> Reading[Kind]:
        """Ask the node; what it finds is of ``kind``."""
        answer = await self.driver.ask(self.read_request(query, how, caller))
        return reading(answer, how.consistency, kind)

    def read_request(self, query: Query, how: HowToRead, caller: Caller) -> ReadRequest:
        """To answer ``query``."""
        driver = self.driver
        consistency, min_revision, timeout_seconds, max_stale_seconds = how
        return ReadRequest(
            driver.next_id(),
            query,
            consistency,
            min_revision,
            driver.deadline(timeout_seconds),
            max_stale_seconds,
            caller.authorize,
        )

    async def barrier(
        self, timeout_seconds: float = TIMEOUT_SECONDS_DEFAULT, caller: Caller = NODE
    ) -> int:
        """The store's revision, once this node has all that was acknowledged before."""
        how = HowToRead(timeout_seconds=timeout_seconds)
        return (await self.read(_NOTHING, how, Page, caller)).found.revision

    async def next_page(self, first: Range, page: Page, limit: int, seconds: float) -> Page:
        """What follows ``page`` of a range that began with ``first``: at most ``limit`` items.

        From this node's store, at the revision of the page, which any node has the same.
        """
        if seconds <= 0:
            late = Failure(FailureCode.DEADLINE, "the deadline passed while reading the range")
            raise Refused.because(problem_of(late))
        assert page.resume is not None, "the range is complete"
        piece = resumed(first, page.revision, page.resume, limit)
        here = HowToRead(Consistency.LOCAL, page.revision, seconds)
        return (await self.read(piece, here, Page, NODE)).found

    async def backup(self) -> BackupOpened:
        """A file of the store as it is now. To be read with `pieces`, to the end."""
        return unless_failed(await self.driver.ask(BackupRequest(self.driver.next_id())))

    async def pieces(self, opened: BackupOpened, check: Callable[[], None]) -> AsyncIterator[bytes]:
        """All bytes of the file; it is closed afterwards, also if the client goes away.

        ``check`` raises Refused once the client may not see it any more.
        """
        driver, handle = self.driver, opened.handle
        offset, size = 0, opened.snapshot.size_bytes
        try:
            while offset < size:
                request = BackupReadRequest(driver.next_id(), handle, offset, _BACKUP_PIECE_BYTES)
                piece = unless_failed(await driver.ask(request))
                if not piece.data:
                    raise Refused(INTERNAL, "the file ends before it should")
                check()
                offset += len(piece.data)
                yield piece.data
        finally:
            driver.post(BackupEndRequest(handle))

    async def begin_watch(
        self, wanted: Wanted, after: int | None, timeout_seconds: float, caller: Caller
    ) -> Changes:
        """The first changes after a revision; without one none, at the present revision.

        "Now" is found out by a linearizable read: what was acknowledged before will not be told,
        and all that is acknowledged later will. A watch of the past needs no leader to begin, if
        this node has heard of one lately.
        """
        if after is None:
            revision = await self.barrier(timeout_seconds, caller)
            return Changes((), revision, revision)
        await self.confirm_users(caller, timeout_seconds)
        caller.recheck()
        status = self.driver.status()
        if after > status.revision or is_cut_off(status):
            revision = await self.barrier(timeout_seconds, caller)
            if after > revision:
                detail = f"revision {after} is in the future: the store is at {revision}"
                raise Refused(FUTURE_REVISION, detail)
        return unless_failed(await self.watches.read(wanted, after))

    # ---- authorization ----------------------------------------------------------------------

    def must_confirm_users(self, caller: Caller) -> bool:
        """Return whether `confirm_users` would wait."""
        driver = self.driver
        if caller.is_exempt:
            return False
        return driver.users is None or driver.users.are_needed or not driver.knows_users()

    async def confirm_users(
        self, caller: Caller, timeout_seconds: float = TIMEOUT_SECONDS_DEFAULT
    ) -> None:
        """Wait until this node has the users in force. Call it before authorizing a stream."""
        if self.must_confirm_users(caller):
            # A local read waits for exactly that, if it has an `Authorize` callback.
            how = HowToRead(Consistency.LOCAL, timeout_seconds=timeout_seconds)
            request = self.read_request(_NOTHING, how, NODE)
            request = msgspec.structs.replace(request, authorize=lambda _: None)
            unless_failed(await self.driver.ask(request))

    async def authorize_on_node(self, caller: Caller) -> None:
        """Authorize an operation on this node alone, which must also work without a quorum."""
        if not self.must_confirm_users(caller):
            return
        driver = self.driver
        identity = driver.identity
        if identity is not None and identity.cluster_id is None:
            return
        if driver.status().leader is not None:
            with suppress(Refused):
                await self.barrier(_CATCH_UP_SECONDS)
        deadline = time.monotonic() + _CATCH_UP_SECONDS
        while not driver.knows_users():
            if time.monotonic() > deadline:
                raise Refused(UNINITIALISED, "this node does not know the cluster's users yet")
            await asyncio.sleep(_POLL_USERS_SECONDS)
        assert driver.users is not None
        if caller.authorize is not None:
            unless_failed(caller.authorize(driver.users))

    async def retry_if_outdated(self, attempt: Callable[[], Awaitable[Answer]]) -> Answer:
        """Return the result of ``attempt``. Repeat it if it was denied by outdated users."""
        users = self.driver.users
        try:
            return await attempt()
        except Refused as refused:
            if not await self.may_retry(refused, users):
                raise
        return await attempt()

    async def may_retry(self, refused: Refused, users: Users | None) -> bool:
        """Return whether a request was denied by outdated ``users``, once the node has newer ones.

        Otherwise a lagging member would reject a user who was just created or given a role.
        """
        if refused.problem.kind not in (UNAUTHENTICATED, FORBIDDEN):
            return False
        driver = self.driver
        status = driver.status()
        has_leader, is_behind = status.leader is not None, not status.caught_up
        has_users = users is not None and users.were_changed
        if driver.users is users and (
            (has_leader or is_behind) if has_users else (has_leader and is_behind)
        ):
            try:
                await self.barrier(_CATCH_UP_SECONDS)
            except Refused as failed:
                if failed.problem.kind is DEADLINE and is_behind:
                    raise
        return driver.users is not users

    @asynccontextmanager
    async def until_revoked(self, caller: Caller) -> AsyncIterator[None]:
        """Cancel the block and raise Refused as soon as ``caller`` loses its rights."""
        loop = asyncio.get_running_loop()
        refusals: list[Refused] = []
        timer: asyncio.TimerHandle

        def recheck() -> None:
            nonlocal timer
            timer.cancel()
            try:
                caller.recheck()
            except Refused as refused:
                refusals.append(refused)
                self._rechecks.discard(recheck)
                scope.reschedule(0)
            else:
                timer = loop.call_later(_RECHECK_SECONDS, recheck)

        try:
            async with asyncio.timeout(None) as scope:
                timer = loop.call_later(_RECHECK_SECONDS, recheck)
                self._rechecks.add(recheck)
                try:
                    yield
                finally:
                    timer.cancel()
                    self._rechecks.discard(recheck)
        except TimeoutError:
            if refusals:
                raise refusals[0] from None
            raise

    def _recheck_waiting(self, _users: Users) -> None:
        for recheck in list(self._rechecks):
            recheck()

    # ---- leases -----------------------------------------------------------------------------

    async def must_be_allowed_lease(
        self, caller: Caller, lease: int, access: type[ReadLease | WriteLease]
    ) -> tuple[bytes, ...]:
        """Refuse the call unless the token allows all keys of ``lease``.

        A lease is known by its keys alone, so the node looks them up for a token that is limited to
        prefixes. The keys, if they had to be looked up; a lease that does not exist has none. What
        is attached between the look and the write is judged by `RevokeLease` itself at apply;
        keeping a lease alive, or attaching one more own key, tells and takes nothing of others.
        """
        if caller.identify is None:
            return ()
        caller.must_be_allowed(access(()))
        if has_every_prefix(caller.grants(), access):
            # Skipping the lookup is right only while the caller may access every key.
            caller.must_be_allowed((ReadRange if access is ReadLease else WriteRange)(b"", None))
            return ()
        found = (await self.read(GetLease(lease), LINEARIZABLE, LeaseFound, caller)).found.lease
        keys = () if found is None else found.names
        caller.must_be_allowed(access(keys))
        return keys


def acquiring(name: bytes, owner: bytes, ttl_ms: int, wait_ms: int) -> AcquireLock:
    """The command for `Service.take_lock`.

    The node leaves the queue when the wait is over. The place lives on, as log time may be some
    ticks behind when it is taken: it would end too early, and the lock pass by who still waits.
    """
    place_ms = wait_ms + _PLACE_LIVES_ON_MS if wait_ms else 0
    return AcquireLock(name, owner, ttl_ms, place_ms, LOCK_WAITERS_MAX)


def unless_failed(answer: Answer | Failure) -> Answer:
    """``answer``, if the node could do as asked."""
    if isinstance(answer, Failure):
        raise Refused.because(problem_of(answer))
    return answer


def reading(answer: Found | Stale | Failure, asked: Consistency, kind: type[Kind]) -> Reading[Kind]:
    """What a read found that was asked for at the consistency ``asked``."""
    if isinstance(answer, Failure):
        raise Refused.because(problem_of(answer))
    if isinstance(answer, Stale):
        assert isinstance(answer.found, kind)
        return Reading(answer.found, asked, is_stale=True, age_seconds=answer.age_seconds)
    assert isinstance(answer, kind)
    return Reading(answer, Consistency.LINEARIZABLE if asked is Consistency.BOUNDED else asked)


def resumed(first: Range, revision: int, place: bytes, limit: int) -> Range:
    """The rest of the range ``first`` from ``place`` on."""
    if first.is_descending:
        return msgspec.structs.replace(first, end=place, revision=revision, limit=limit)
    return msgspec.structs.replace(first, start=place, revision=revision, limit=limit)
