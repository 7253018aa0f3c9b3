"""Blocking leases, locks, registrations and elections."""

import asyncio
import inspect
import logging
import os
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from contextvars import copy_context
from functools import partial
from types import TracebackType
from typing import Any, Final, Self, TypeVar

from typing_extensions import override

from raftkv.client.elections import Campaign, Candidate, Election, Observer, Term, check_lead
from raftkv.client.errors import ClientError
from raftkv.client.keepalive import KeptAlive
from raftkv.client.leases import Lease
from raftkv.client.locks import Lock
from raftkv.client.model import Data, Fence, Leader, always_true
from raftkv.client.registrations import RESTART_SECONDS, Registration
from raftkv.client.runtime.loop_thread import HeldBlock, LoopThread, call_in_thread
from raftkv.client.runtime.termination import exit_on_sigterm
from raftkv.client.runtime.threads import ClosedError, remember_hub, start_callback
from raftkv.client.sync_blocks import BlockWrapper, FeedWrapper, OpenableBlock, ThreadOwner

Kept = TypeVar("Kept", bound=KeptAlive)
Result = TypeVar("Result")

# Of the open campaigns, which continue even if the application keeps no reference to them.
_sigterm_handlers: Final[dict["SyncCampaign", ExitStack]] = {}

_log: Final = logging.getLogger("raftkv.client")


class Lost:
    """A read-only `threading.Event` lookalike that is set when a lease or lock is lost."""

    def __init__(
        self, thread: LoopThread, inner: asyncio.Event, held: HeldBlock[Any] | None = None
    ) -> None:
        self._thread = thread
        self._inner = inner
        self._held = held

    def is_set(self) -> bool:
        self._thread.check_process()
        # Closing the client releases a lock while the thread that holds it continues.
        return self._inner.is_set() or (self._held is not None and self._held.was_interrupted)

    def wait(self, timeout: float | None = None) -> bool:
        """Wait up to ``timeout`` seconds for the loss, and return whether it happened."""
        return self._thread.run(self._wait, timeout)

    def __bool__(self) -> bool:
        return always_true(self, "is_set()")

    async def _wait(self, seconds: float | None) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._inner.wait()
        return self._inner.is_set()


class _RenewedBlock(BlockWrapper[Kept]):
    """A lease or lock that is renewed for the duration of the block.

    A thread cannot be canceled, so after a loss the block keeps running and raises when it exits.
    Check ``lost`` between steps, and protect writes with the lock's fence.
    """

    def __init__(self, client: ThreadOwner, inner: Kept) -> None:
        super().__init__(client, inner)
        inner._is_for_thread = True  # noqa: SLF001

    @property
    def lost(self) -> Lost:
        """An event that is set on loss."""
        return Lost(self._thread, self._inner.lost, self._held)

    @property
    def is_lost(self) -> bool:
        """Whether the lease or lock is lost, or its TTL has passed without a renewal."""
        return self.lost.is_set()


class SyncLease(_RenewedBlock[Lease]):
    """A blocking `Lease`: ``with client.lease(10) as lease``."""

    @property
    def id(self) -> str:
        """The ID to pass as ``lease=`` to writes."""
        return self._inner.id


class SyncLock(_RenewedBlock[Lock]):
    """A blocking `Lock`: ``with client.lock("jobs") as lock``.

    Threads can share one object, like a `threading.Lock`, also after a fork. It is not reentrant.
    """

    def __init__(self, client: ThreadOwner, inner: Lock) -> None:
        super().__init__(client, inner)
        self._copies: dict[int, Lock] = {}  # by PID

    @override
    def __enter__(self) -> Self:
        if self._thread.is_inherited:
            thread = self._client._thread  # noqa: SLF001
            copy = self._inner._copy_for(thread.client)  # noqa: SLF001
            copy._is_for_thread = True  # noqa: SLF001
            self._inner = self._copies.setdefault(os.getpid(), copy)
            self._thread = thread  # last, because other threads check it first
        self._inner._refuse_reentry(threading.get_ident())  # noqa: SLF001
        super().__enter__()
        self._inner._record_entry(threading.get_ident())  # noqa: SLF001
        return self

    @property
    def name(self) -> str:
        return self._inner.name

    @property
    def owner(self) -> str:
        return self._inner.owner

    @property
    def token(self) -> int:
        """The fencing token, which increases with each holder."""
        return self._inner.token

    @property
    def fence(self) -> Fence:
        """The fence to pass to writes that this lock protects."""
        return self._inner.fence


class SyncRegistration(OpenableBlock[Registration]):
    """A blocking `Registration`: ``with client.register("services/web/a", address)``."""

    @property
    def is_registered(self) -> bool:
        """Whether the key is present with this value, as far as the client knows."""
        return self._inner.is_registered


class SyncTerm:
    """A blocking `Term`. A thread cannot be canceled, so return once the term is over."""

    def __init__(self, thread: LoopThread, inner: Term) -> None:
        self._thread = thread
        self._inner = inner
        #: The fencing token, which increases with each term.
        self.token = inner.token
        self.fence = inner.fence

    @property
    def is_over(self) -> bool:
        """Whether the leader must stop, because it has lost the lock or is shutting down."""
        return self._inner.is_over

    def wait(self, timeout_seconds: float | None = None) -> bool:
        """Wait up to ``timeout_seconds`` for the term to end, and return `is_over`."""
        try:
            return self.is_over or self._thread.run(self._inner.wait, timeout_seconds)
        except ClosedError:
            return True


class SyncCampaign(OpenableBlock[Campaign]):
    """A blocking `Campaign`: ``with election.campaign(lead) as campaign``."""

    @override
    def __enter__(self) -> Self:
        with ExitStack() as signals:
            signals.enter_context(exit_on_sigterm())  # first, because it may be elected at once
            super().__enter__()
            _sigterm_handlers[self] = signals.pop_all()
        return self

    @override
    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        with _sigterm_handlers.pop(self, ExitStack()):
            super().__exit__(error_type, error, traceback)

    @property
    def is_leader(self) -> bool:
        """Whether this process leads at the moment."""
        return self._inner.is_leader


class SyncObserver(FeedWrapper[Observer, Leader]):
    """A blocking `Observer`: ``with election.observe() as leaders``, then iterate over it."""


class SyncElection:
    """A blocking `Election`. It also works after a fork."""

    def __init__(self, client: ThreadOwner, inner: Election) -> None:
        self._client = client
        self.name = inner.name

    def run(
        self,
        lead: Callable[[SyncTerm], Result],
        *,
        value: Data | None = None,
        ttl_seconds: float = 10.0,
    ) -> Result:
        """Wait to be elected, call ``lead(term)``, hand over, and return its result.

        ``lead`` runs in the calling thread and must return once the term is over. If the term was
        lost, it is called again after the next election. See `Election.run` for the rest.
        """
        _check_blocking(lead)
        thread = self._client._thread  # noqa: SLF001
        candidate = Candidate(thread.client, self.name, value, ttl_seconds)
        with exit_on_sigterm():
            while True:
                try:
                    return _serve_term(thread, candidate, lead)
                except ClientError as error:
                    candidate.raise_unless_temporary(error)
                thread.run(asyncio.sleep, RESTART_SECONDS)

    def campaign(
        self,
        lead: Callable[[SyncTerm], object],
        *,
        value: Data | None = None,
        ttl_seconds: float = 10.0,
    ) -> SyncCampaign:
        """Like `run`, but in a background thread, for the duration of a ``with`` block.

        If ``lead`` raises, the error is logged, and the process hands over and campaigns again. If
        it returns, the campaign ends. Exiting the block ends the term, waits up to ``ttl_seconds``
        for ``lead`` to return, and then hands over.
        """
        _check_blocking(lead)
        remember_hub()
        thread = self._client._thread  # noqa: SLF001
        in_thread = partial(_lead_in_thread, thread, lead, ttl_seconds)
        campaign = self._inner.campaign(in_thread, value=value, ttl_seconds=ttl_seconds)
        return SyncCampaign(self._client, campaign)

    def leader(self) -> Leader | None:
        """Return the current leader, or None."""
        return self._client._thread.run(self._inner.leader)  # noqa: SLF001

    def observe(self) -> SyncObserver:
        """Follow the leaders, for the duration of a ``with`` block."""
        return SyncObserver(self._client, self._inner.observe())

    @property
    def _inner(self) -> Election:
        return self._client._inner.election(self.name)  # noqa: SLF001


def _check_blocking(lead: Callable[..., object]) -> None:
    check_lead(lead)
    if inspect.iscoroutinefunction(lead):
        raise TypeError("lead cannot be a coroutine function with a SyncClient")


def _serve_term(
    thread: LoopThread, candidate: Candidate, lead: Callable[[SyncTerm], Result]
) -> Result:
    held = HeldBlock(thread, candidate.elected())
    term = held.enter()
    try:
        result = lead(SyncTerm(thread, term))
    except BaseException:
        held.leave(has_failed=True)
        raise
    held.leave(has_failed=False)
    return result


async def _lead_in_thread(
    thread: LoopThread, lead: Callable[[SyncTerm], object], grace_seconds: float, term: Term
) -> None:
    """Run ``lead`` in a thread. A cancellation ends the term, and waits for the thread."""
    function = partial(copy_context().run, lead, SyncTerm(thread, term))
    # Python waits for other threads before it closes the client, which is what ends the term.
    start = partial(start_callback, daemon=True)
    running = asyncio.create_task(call_in_thread(start, function))
    try:
        await asyncio.shield(running)
    except asyncio.CancelledError:
        term._ended.set()  # noqa: SLF001
        task = asyncio.current_task()
        assert task is not None
        # After a loss, the next term must not start while this one's thread still runs.
        if term._lock.is_lost and task.cancelling() == 1:  # noqa: SLF001
            with suppress(asyncio.CancelledError):  # the block exits during this wait
                await asyncio.wait([running])
        await asyncio.wait([running], timeout=grace_seconds)
        if not running.done():
            _log.warning("handing over although %r has not returned after its term", lead)
        elif not isinstance(error := running.exception(), ClientError | ClosedError | None):
            _log.error("%r has failed after its term", lead, exc_info=error)
        raise
    finally:
        running.cancel()
