"""Elections: one of many processes leads at a time.

The leader holds the lock that has the election's name, and the other candidates queue for it. It
also attaches the key of that name to the lock's lease. The key thus ends with the term, observers
can watch it, and its lease ID is the fencing token. A key without a lease is stored data, and
is never replaced.
"""

import asyncio
import inspect
import logging
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Final, override

from raftkv.client.arguments import (
    accepts_arguments,
    checked_bytes,
    checked_seconds,
    checked_text,
    checked_wait,
)
from raftkv.client.errors import ClientError, ConditionFailedError, HistoryLostError, LeaseLostError
from raftkv.client.feed import Feed, Groups
from raftkv.client.kept_keys import RESTART_SECONDS, KeptKey, keep_key
from raftkv.client.locks.lock import Lock, LockCalls, unique_owner
from raftkv.client.locks.managed import lending_lease, lock_for_term, note_expiry
from raftkv.client.model import NO_LEASE, Data, Fence, Item, Leader, Written
from raftkv.client.registrations import Background, RegistrationCalls, is_temporary
from raftkv.client.runtime.termination import exit_on_sigterm

# How long `lead` gets to return, unless the TTL is longer. It is Kubernetes' default grace period.
_GRACE_SECONDS: Final = 30.0

_log: Final = logging.getLogger("raftkv.client")


class Term:
    """One period of leadership. Pass ``fence`` to every write that only the leader may make."""

    def __init__(self, lock: Lock) -> None:
        self._lock = lock
        self._ended = asyncio.Event()
        #: The fencing token, which increases with each term.
        self.token = lock.token
        self.fence: Fence = lock.fence

    @property
    def is_over(self) -> bool:
        """Whether the leader must stop, because it has lost the lock or is shutting down."""
        return self._lock.is_lost or self._ended.is_set()

    async def wait(self, timeout_seconds: float | None = None) -> bool:
        """Wait up to ``timeout_seconds`` for the term to end, and return `is_over`."""
        if timeout_seconds is not None:
            timeout_seconds = checked_wait("timeout_seconds", timeout_seconds)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_seconds):
                await self._ended.wait()
        return self.is_over


def end_term(term: Term) -> None:
    """Tell the leader to stop. Its lock is still renewed."""
    term._ended.set()  # noqa: SLF001


class Candidate:
    """One process's part in an election."""

    def __init__(
        self, calls: ElectionCalls, name: str, value: Data | None, ttl_seconds: float
    ) -> None:
        self._calls = calls
        self._find_home = calls._check_loop  # noqa: SLF001
        self._name = name
        self._value = None if value is None else checked_bytes("value", value)
        self.ttl_seconds = checked_seconds("ttl_seconds", ttl_seconds)
        self.term: Term | None = None  # the latest one

    @property
    def grace_seconds(self) -> float:
        return max(_GRACE_SECONDS, self.ttl_seconds)

    @asynccontextmanager
    async def elected(self) -> AsyncIterator[Term]:
        """Wait for a term. Like a lock's block, it is canceled and raises after a loss."""
        home = self._find_home()
        key = checked_bytes("name", self._name)
        value = self._value
        if value is None:
            value = unique_owner().rpartition("/")[0].encode()
        async with lock_for_term(self._calls, self._name, self.ttl_seconds) as lock:
            term = Term(lock)
            lock._make_internal(self.grace_seconds, partial(end_term, term))  # noqa: SLF001
            with lending_lease(lock) as lease:
                published: asyncio.Future[None] = home.loop.create_future()
                publishing = asyncio.create_task(
                    self._publish(lock, KeptKey(key, value, lease), published)
                )
                try:
                    await published
                    self.term = term
                    yield term
                finally:
                    end_term(term)
                    home.cancel(publishing)

    async def _publish(self, lock: Lock, kept: KeptKey, published: asyncio.Future[None]) -> None:
        def on_overwritten() -> None:
            _log.warning(
                "a write has replaced the leader's value in the key %r. Store data under another"
                " name, because the next term cannot start while that key has no lease",
                self._name,
            )

        def on_status(status: bool | ClientError) -> None:
            if published.done():
                return
            if status is True:
                published.set_result(None)
            elif isinstance(status, ClientError) and not status.is_transient:
                published.set_exception(status)

        try:
            await keep_key(self._calls, kept, self._write, on_status, on_overwritten)
        except LeaseLostError:
            note_expiry(lock)

    async def _write(self, kept: KeptKey) -> Written:
        """Create the key, or replace one with a lease, such as a restored or imported leader's."""
        put = partial(self._calls.put, kept.key, kept.value, lease=kept.lease)
        item = None
        while item is None or item.lease != NO_LEASE:
            with suppress(ConditionFailedError):
                return await (
                    put(create_only=True) if item is None else put(if_match=item.mod_revision)
                )
            item = await self._calls.get(kept.key)
        raise ConditionFailedError(
            f"the election {self._name!r} publishes its leader in the key of that name, which holds"
            " stored data: choose another name, or delete the key",
            mod_revision=item.mod_revision,
        )

    async def serve_term[Result](self, lead: Callable[[Term], Awaitable[Result]]) -> Result:
        async with self.elected() as term:
            return await lead(term)

    async def run[Result](self, lead: Callable[[Term], Awaitable[Result]]) -> Result:
        """Serve terms in the caller's task, so that its cancel scopes and shields apply."""
        task = asyncio.current_task()
        assert task is not None
        cancellations = task.cancelling()
        while True:
            try:
                return await self.serve_term(lead)
            except (ClientError, ExceptionGroup) as error:
                if isinstance(error, ExceptionGroup) and not is_temporary(error):
                    raise
                if task.cancelling() > cancellations:
                    raise asyncio.CancelledError from error
                self.raise_unless_temporary(error)
            await asyncio.sleep(RESTART_SECONDS)

    def raise_unless_temporary(self, error: Exception) -> None:
        if not is_temporary(error):
            raise error
        self.warn_of_loss(error)

    def warn_of_loss(self, error: BaseException) -> None:
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        _log.warning("no longer the leader of %r, and campaigning again: %s", self._name, error)


class _EndOf(asyncio.Future[None]):
    """The end of a task. Canceling this cancels the task, unless the task itself does it.

    A `lead` that shuts its program down may cancel all other tasks, and then wait for them.
    """

    def __init__(self, task: asyncio.Task[object]) -> None:
        super().__init__()
        self._task = task
        task.add_done_callback(self._end)

    def _end(self, _task: object) -> None:
        if not self.done():
            self.set_result(None)

    @override
    def cancel(self, msg: object = None) -> bool:
        if asyncio.current_task(self.get_loop()) is self._task:
            return super().cancel(msg)
        return not self.done() and self._task.cancel(msg)


class Campaign(Background):
    """A candidacy in the background: ``async with election.campaign(lead) as campaign``."""

    def __init__(
        self,
        calls: ElectionCalls,
        name: str,
        candidate: Candidate,
        lead: Callable[[Term], Awaitable[object]],
    ) -> None:
        super().__init__(f"the campaign for {name!r}", calls)
        self._candidate = candidate
        self._lead = lead

    @property
    def is_leader(self) -> bool:
        """Whether this process leads at the moment. A process forked from the leader does not."""
        term = self._candidate.term
        return term is not None and not self._is_inherited and not term.is_over

    @override
    async def _run(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        with _exit_loop_on_sigterm():
            while True:
                # `lead` gets another task, so only requests to stop count as cancellations here.
                serving = asyncio.create_task(self._candidate.serve_term(self._lead))
                try:
                    await _EndOf(serving)
                    if serving.cancelled() and serving.cancelling():
                        return  # the program has canceled `lead`, rather than one of its helpers
                    if isinstance(serving.exception(), SystemExit | KeyboardInterrupt):
                        return  # it has stopped the loop, and must not do so again
                    serving.result()
                except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - logged
                    if not serving.done():
                        self._task = serving  # `lead` has canceled this task, and outlives it
                    if task.cancelling() and isinstance(
                        error, ClientError | asyncio.CancelledError
                    ):
                        return
                    seconds = self._report(error)
                else:
                    return
                if task.cancelling():
                    return
                await asyncio.sleep(seconds)

    def _report(self, error: BaseException) -> float:
        """Log why a term has ended, and return the pause before the next attempt."""
        if is_temporary(error):
            self._candidate.warn_of_loss(error)
            return RESTART_SECONDS
        _log.error("%s has failed: %r", self._what, error, exc_info=error)
        return 2 * RESTART_SECONDS

    @override
    async def _stop(self, task: asyncio.Task[object]) -> None:
        if self._candidate.term is not None:
            end_term(self._candidate.term)
        # A program that ends may cancel all tasks. Doing it again would interrupt the cleanup.
        if not task.cancelling():
            task.cancel()
        await asyncio.wait([task], timeout=self._candidate.grace_seconds)
        if not task.done():
            _log.warning("%s cannot hand over yet, because lead has not returned", self._what)


class Observer(Feed[Leader]):
    """The leaders of an election: ``async with election.observe() as leaders``, then iterate.

    It yields the current leader, if there is one, and then each new one. It continues through
    outages, after which it may skip leaders whose terms have already ended.
    """

    def __init__(self, calls: ElectionCalls, name: str) -> None:
        super().__init__("the observer", calls._check_loop)  # noqa: SLF001
        self._calls = calls
        self._name = name

    @override
    async def _follow(self) -> AsyncGenerator[Groups[Leader]]:
        last = _leader_of(await self._calls.get(self._name))
        yield [] if last is None else [(last,)]
        while True:
            try:
                # The watch starts first, so it misses nothing that happens after the read.
                async with self._calls.watch(key=self._name) as watch:
                    item = await self._calls.get(self._name)
                    read_at = 0 if item is None else item.revision
                    while True:
                        if (leader := _leader_of(item)) is not None and leader != last:
                            last = leader
                            yield [(leader,)]
                        event = await watch.get()
                        assert event is not None
                        item = event.item if event.revision > read_at else None
            except ClientError as error:
                if not (error.is_transient or isinstance(error, HistoryLostError)):
                    raise
                await asyncio.sleep(RESTART_SECONDS)


class Election:
    """An election, from `Client.election`: take part in it, or find out who leads."""

    def __init__(self, calls: ElectionCalls, name: str) -> None:
        self._calls = calls
        self.name = name

    async def run[Result](
        self,
        lead: Callable[[Term], Awaitable[Result]],
        *,
        value: Data | None = None,
        ttl_seconds: float = 10.0,
    ) -> Result:
        """Wait to be elected, await ``lead(term)``, hand over, and return its result.

        If the term is lost, ``lead`` is canceled, and called again after the next election. The
        same happens if it raises a `ClientError` because of an outage or a fenced write, or a
        group of those. Other exceptions propagate. The leadership is renewed until ``lead`` has
        returned.

        If SIGTERM has no handler, it raises `SystemExit` here, so that the next leader need not
        wait for the TTL. The process then ends within ten seconds, even if it has other threads.

        Args:
            lead: a coroutine function that takes the `Term`.
            value: what to publish while leading, such as an address; "host:pid" by default.
            ttl_seconds: how long a crashed leader delays its successor.

        Raises:
            ConditionFailedError: a key without a lease has the election's name. It is kept.
        """
        _check_async(lead)
        candidate = Candidate(self._calls, self.name, value, ttl_seconds)
        with _exit_loop_on_sigterm():
            return await candidate.run(lead)

    def campaign(
        self,
        lead: Callable[[Term], Awaitable[object]],
        *,
        value: Data | None = None,
        ttl_seconds: float = 10.0,
    ) -> Campaign:
        """Like `run`, but in the background of a ``with`` block, which is never canceled.

        If ``lead`` raises, the error is logged, and the process hands over and campaigns again. If
        it returns, the process hands over and the campaign ends, so it must not leave work running.
        Exiting the block cancels it, and waits for it for 30 s, or for ``ttl_seconds`` if that is
        longer. The leadership is renewed until it has returned.
        """
        _check_async(lead)
        candidate = Candidate(self._calls, self.name, value, ttl_seconds)
        return Campaign(self._calls, self.name, candidate, lead)

    async def leader(self) -> Leader | None:
        """Return the current leader, or None."""
        return _leader_of(await self._calls.get(self.name))

    def observe(self) -> Observer:
        """Follow the leaders, for the duration of a ``with`` block."""
        return Observer(self._calls, self.name)


class ElectionCalls(RegistrationCalls, LockCalls):
    """Elections."""

    def election(self, name: str) -> Election:
        """Return the election that uses the lock and the key ``name``. No request is sent yet."""
        return Election(self, checked_text("name", name))


def check_lead(lead: Callable[..., object]) -> None:
    if not accepts_arguments(lead, 1):
        raise TypeError("lead must be a function of one argument: the term")


def _check_async(lead: Callable[..., object]) -> None:
    check_lead(lead)
    is_plain = inspect.isfunction(lead) and not inspect.iscoroutinefunction(lead)
    if is_plain and lead.__name__ != "<lambda>" and not hasattr(lead, "__wrapped__"):
        raise TypeError("lead must be a coroutine function with a Client; or use a SyncClient")


def _exit_loop_on_sigterm() -> AbstractContextManager[None]:
    """Exit between two steps of the event loop. `asyncio.run` then cancels all tasks."""
    return exit_on_sigterm(partial(asyncio.get_running_loop().call_soon_threadsafe, sys.exit))


def _leader_of(item: Item | None) -> Leader | None:
    if item is None or item.lease == NO_LEASE:
        return None
    return Leader(item.value, int(item.lease, 16))
