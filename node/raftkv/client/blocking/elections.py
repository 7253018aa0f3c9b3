"""Blocking elections, whose ``lead`` runs in a thread of the application."""

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future
from contextlib import ExitStack, asynccontextmanager, suppress
from contextvars import copy_context
from functools import partial
from types import TracebackType
from typing import Any, Final, Self, override

from raftkv.client.blocking.blocks import FeedWrapper, OpenableBlock, ThreadOwner
from raftkv.client.blocking.held_blocks import HeldBlock
from raftkv.client.blocking.loop_thread import LoopThread, call_in_thread
from raftkv.client.elections import (
    Campaign,
    Candidate,
    Election,
    Observer,
    Term,
    check_lead,
    end_term,
)
from raftkv.client.errors import ClientError
from raftkv.client.kept_keys import RESTART_SECONDS
from raftkv.client.model import Data, Leader
from raftkv.client.runtime.termination import exit_on_sigterm
from raftkv.client.runtime.threads import ClosedError, Outcome, remember_hub, start_callback

_log: Final = logging.getLogger("raftkv.client")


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
    """A blocking `Campaign`: ``with election.campaign(lead) as campaign``.

    It belongs to the process that opens it, which may be a worker forked after it was created.
    """

    _works_unattended = True

    def __init__(self, client: ThreadOwner, create: Callable[[], Campaign]) -> None:
        super().__init__(client, create())
        self._create = create
        self._signals = ExitStack()

    @override
    def __enter__(self) -> Self:
        if self._thread is not self._current_thread:
            self._thread, self._inner = self._current_thread, self._create()
        remember_hub()
        with ExitStack() as signals:
            # First, because it may be elected immediately.
            signals.enter_context(exit_on_sigterm(close=self.close))
            super().__enter__()
            self._signals = signals.pop_all()
        return self

    @override
    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            super().__exit__(error_type, error, traceback)
        finally:
            self._signals.close()

    @property
    def is_leader(self) -> bool:
        """Whether this process leads at the moment. A process forked from the leader does not."""
        return self._inner.is_leader


class SyncObserver(FeedWrapper[Observer, Leader]):
    """A blocking `Observer`: ``with election.observe() as leaders``, then iterate over it."""


class SyncElection:
    """A blocking `Election`. It also works after a fork."""

    def __init__(self, client: ThreadOwner, inner: Election) -> None:
        self._client = client
        self.name = inner.name

    def run[Result](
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
                except (ClientError, ExceptionGroup) as error:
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
        it returns, the process hands over and the campaign ends, so it must not leave work running.
        Exiting the block ends the term, and waits for ``lead`` for 30 s, or for ``ttl_seconds`` if
        that is longer. The leadership is renewed until it has returned.
        """
        _check_blocking(lead)

        def create() -> Campaign:
            in_thread = partial(_lead_in_thread, self._client._thread, lead)  # noqa: SLF001
            return self._inner.campaign(in_thread, value=value, ttl_seconds=ttl_seconds)

        return SyncCampaign(self._client, create)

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


def _serve_term[Result](
    thread: LoopThread, candidate: Candidate, lead: Callable[[SyncTerm], Result]
) -> Result:
    returned: Future[None] = Outcome()
    held = HeldBlock(thread, _elected_until(candidate, returned))
    has_failed = True
    try:
        result = lead(SyncTerm(thread, held.enter()))
        has_failed = False
    finally:
        returned.set_result(None)
        held.leave(has_failed=has_failed)
    return result


@asynccontextmanager
async def _elected_until(candidate: Candidate, returned: Future[None]) -> AsyncIterator[Term]:
    """Like `Candidate.elected`, but closing the client hands over only after ``returned``."""
    async with candidate.elected() as term:
        try:
            yield term
        except asyncio.CancelledError:
            if not term.is_over:  # otherwise the lock is lost
                await _end_term(term, asyncio.wrap_future(returned))
            raise


async def _lead_in_thread(
    thread: LoopThread, lead: Callable[[SyncTerm], object], term: Term
) -> None:
    """Run ``lead`` in a thread. A cancellation ends the term, and waits for the thread."""
    function = partial(copy_context().run, lead, SyncTerm(thread, term))
    # Python waits for other threads before it closes the client, which is what ends the term.
    start = partial(start_callback, daemon=True)
    running = asyncio.create_task(call_in_thread(start, function))
    try:
        await asyncio.wait([running])
        running.result()
    except asyncio.CancelledError:
        # Also after a loss, so that the next term does not start while this thread still runs.
        await _end_term(term, running)
        if not isinstance(error := running.exception(), ClientError | ClosedError | None):
            _log.error("%r has failed after its term", lead, exc_info=error)
        raise


async def _end_term(term: Term, running: asyncio.Future[Any]) -> None:
    """Ask a blocking ``lead`` to return, and wait for that, because it cannot be canceled."""
    end_term(term)
    while not running.done():
        with suppress(asyncio.CancelledError):
            await asyncio.wait([running])
