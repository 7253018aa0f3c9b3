"""The node as its clients use it, whatever protocol they speak.

A protocol turns what a client sends into commands (`raftkv.kv.commands`) and queries, and says with
a `Caller` who may have that done (`raftkv.server.auth.access`). `Service` gives them to the node
and reads its answers; what cannot be done leaves it as `Refused` (`raftkv.server.api.problems`).
"""

import time
from collections.abc import AsyncIterator, Callable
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
    FUTURE_REVISION,
    INTERNAL,
    Refused,
    problem_of,
    problem_of_outcome,
)
from raftkv.server.api.settings import HttpSettings
from raftkv.server.api.watches import Wanted, Watches, is_cut_off
from raftkv.server.auth.access import Caller, ReadLease, WriteLease, has_every_prefix
from raftkv.server.driver import Driver
from raftkv.server.metrics import Metrics

# Limits that commands carry, since apply depends on nothing else. The end of a lease, and the
# removal of a range, are one command each: so many keys keep it short.
LEASE_KEYS_MAX: Final = 10_000
KEYS_REMOVED_MAX: Final = 10_000
LOCK_WAITERS_MAX: Final = 1000
TXN_RESULT_BYTES_MAX: Final = 4 << 20  # items that the reads of a transaction may gather

TIMEOUT_SECONDS_DEFAULT: Final = 5.0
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

    def __init__(self, driver: Driver, settings: HttpSettings, metrics: Metrics) -> None:
        self.driver = driver
        self.settings = settings
        self.metrics = metrics
        self.started_at = time.monotonic()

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

    # ---- commands ---------------------------------------------------------------------------

    async def write(self, command: Command, timeout_seconds: float) -> Done:
        """Apply ``command`` through the log."""
        request = self.write_request(encode_command(command), timeout_seconds)
        return self.done(await self.driver.ask(request))

    def write_request(self, command: bytes, timeout_seconds: float) -> WriteRequest:
        """To apply an encoded command."""
        driver = self.driver
        return WriteRequest(driver.next_id(), command, driver.deadline(timeout_seconds))

    async def take_lock(
        self, command: Command, name: bytes, wait_seconds: float, timeout_seconds: float
    ) -> Done:
        """Apply ``command``, which acquires the lock ``name``, and wait for it."""
        driver = self.driver
        answer = await driver.ask(
            LockRequest(
                driver.next_id(),
                encode_command(command),
                name,
                wait_deadline=driver.deadline(wait_seconds),
                deadline=driver.deadline(timeout_seconds),
            )
        )
        if isinstance(answer, LockQueued) and driver.status().state is State.DRAINING:
            answer = Failure(FailureCode.STOPPED, "this node is leaving: wait at another one")
        return self.done(answer)

    def done(self, answer: Outcome | Failure) -> Done:
        """What became of a command. Counts it: once each, by whether it was applied."""
        metrics = self.metrics
        if isinstance(answer, Failure):
            metrics.proposals_failed.inc()
            raise Refused.because(problem_of(answer))
        metrics.proposals_committed.inc()
        if isinstance(answer, Written):  # as most are
            return Done(answer, answer.revision)
        is_replay = isinstance(answer, Replayed)
        outcome = answer.outcome if isinstance(answer, Replayed) else answer
        previous: Item | msgspec.UnsetType | None = msgspec.UNSET
        if isinstance(outcome, Returned):
            # A record keeps no values: what was there before is left out, not said to be missing.
            previous = msgspec.UNSET if is_replay else outcome.previous
            outcome = outcome.outcome
        revision = answer.revision if isinstance(answer, Replayed) else outcome.revision
        problem = problem_of_outcome(outcome)
        if problem is not None:
            raise Refused.because(replace(problem, revision=revision, is_replay=is_replay))
        return Done(outcome, revision, is_replay, previous)

    # ---- queries ----------------------------------------------------------------------------

    async def read(self, query: Query, how: HowToRead, kind: type[Kind]) -> Reading[Kind]:
        """Ask the node; what it finds is of ``kind``."""
        answer = await self.driver.ask(self.read_request(query, how))
        return reading(answer, how.consistency, kind)

    def read_request(self, query: Query, how: HowToRead) -> ReadRequest:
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
        )

    async def barrier(self, timeout_seconds: float = TIMEOUT_SECONDS_DEFAULT) -> int:
        """The store's revision, once this node has all that was acknowledged before."""
        how = HowToRead(timeout_seconds=timeout_seconds)
        return (await self.read(_NOTHING, how, Page)).found.revision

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
        return (await self.read(piece, here, Page)).found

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
        self, wanted: Wanted, after: int | None, timeout_seconds: float
    ) -> Changes:
        """The first changes after a revision; without one none, at the present revision.

        "Now" is found out by a linearizable read: what was acknowledged before will not be told,
        and all that is acknowledged later will. A watch of the past needs no leader to begin, if
        this node has heard of one lately.
        """
        if after is None:
            revision = await self.barrier(timeout_seconds)
            return Changes((), revision, revision)
        status = self.driver.status()
        if after > status.revision or is_cut_off(status):
            revision = await self.barrier(timeout_seconds)
            if after > revision:
                detail = f"revision {after} is in the future: the store is at {revision}"
                raise Refused(FUTURE_REVISION, detail)
        return unless_failed(await self.watches.read(wanted, after))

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
        if caller.grants is None:
            return ()
        caller.must_be_allowed(access(()))
        if has_every_prefix(caller.grants(), access):
            return ()
        found = (await self.read(GetLease(lease), LINEARIZABLE, LeaseFound)).found.lease
        keys = () if found is None else found.keys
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
