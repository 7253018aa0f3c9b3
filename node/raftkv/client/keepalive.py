"""Background renewal and release of leases and locks."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from types import TracebackType
from typing import Any, Final, NamedTuple, NoReturn, Self, override

from raftkv.client.errors import ClientError, LeaseLostError, RequestFailedError
from raftkv.client.model import LeaseInfo, LockInfo
from raftkv.client.protocol.grants import Grant
from raftkv.client.runtime.clock import lease_time
from raftkv.client.runtime.closing import Block
from raftkv.client.runtime.home import Home, LoopBound

#: The longest interval between the attempts to acquire or renew.
RETRY_SECONDS: Final = 2.0

_RENEWALS_PER_TTL: Final = 3
# A renewal is due after a third of the TTL, which leaves time for eight attempts.
_ATTEMPTS_PER_TTL: Final = 12
_RETRY_SECONDS_MIN: Final = 0.1
# Timers stop while the machine sleeps, so this is how soon a loss is noticed after it wakes.
_CHECK_SECONDS: Final = 1.0
# How long a task that was canceled, or has lost its lock, waits for the cleanup.
_CLEANUP_SECONDS: Final = 1.0
_GONE_STATUSES: Final = (404, 412)

_log: Final = logging.getLogger("raftkv.client")


class Upkeep(NamedTuple):
    """The calls for one lease or lock that has been granted."""

    grant: Grant
    renew: Callable[[float], Awaitable[LeaseInfo | LockInfo]]  # takes the interval between attempts
    release: Callable[[], Awaitable[object]]


def retry_seconds_for(ttl_seconds: float) -> float:
    return min(RETRY_SECONDS, max(_RETRY_SECONDS_MIN, ttl_seconds / _ATTEMPTS_PER_TTL))


class _LostEvent(asyncio.Event):
    """An event that also counts as set once a deadline has passed, even if the loop is blocked."""

    def __init__(self) -> None:
        super().__init__()
        self.clock: Callable[[], float] = lambda: 0.0
        self.expires_at = inf
        self._has_expired = False  # stays true even if a renewal succeeds afterwards

    @override
    def is_set(self) -> bool:
        if self.clock() >= self.expires_at:
            self._has_expired = True
        return self._has_expired or super().is_set()

    @override
    def clear(self) -> None:
        super().clear()
        self._has_expired = False


class _Renewer:
    """Renews until it is stopped, or calls ``on_end`` with the error that has ended the renewals.

    When a program shuts down, all of its tasks are canceled together, and the holder may take long
    to clean up. Renewals must outlast that, so they run on timers, each in a new task.
    """

    def __init__(
        self,
        home: Home,
        renew: Callable[[float], Awaitable[object]],
        ttl_seconds: float,
        lost: _LostEvent,
        on_end: Callable[[Exception | None], None],
    ) -> None:
        self._home = home
        self._renew = renew
        self.ttl_seconds = ttl_seconds
        self._lost = lost
        self._on_end = on_end
        self._error: Exception | None = None  # of the last renewal
        # `renew_forever` does not know when the TTL started. It has no deadline, and renews now.
        self._expires = lost.expires_at < inf
        renewed_at = lost.expires_at - ttl_seconds if self._expires else -inf
        self._due_at = renewed_at + ttl_seconds / _RENEWALS_PER_TTL
        self._task: asyncio.Task[None] | None = None
        self._is_stopped = False
        self._set_timer()

    def stop(self) -> None:
        self._is_stopped = True
        self._timer.cancel()
        if self._task is not None:
            self._home.cancel(self._task)

    def _set_timer(self, _ended: object = None) -> None:
        if self._is_stopped:
            return
        self._task = None
        seconds = min(self._due_at, self._lost.expires_at) - self._lost.clock()
        seconds = max(0.0, min(seconds, _CHECK_SECONDS))
        self._timer = self._home.loop.call_later(seconds, self._on_timer)

    def _on_timer(self) -> None:
        if self._lost.is_set() or _is_gone(self._error):
            self._on_end(self._error)
        elif self._lost.clock() < self._due_at:
            self._set_timer()
        else:
            self._task = self._home.loop.create_task(self._renew_once())
            self._task.add_done_callback(self._set_timer)

    async def _renew_once(self) -> None:
        lost, retry_seconds = self._lost, retry_seconds_for(self.ttl_seconds)
        started_at = lost.clock()
        try:
            async with asyncio.timeout(lost.expires_at - started_at if self._expires else None):
                await self._renew(retry_seconds)
        except TimeoutError:
            self._error = self._error or TimeoutError("no node responded in time")
        except Exception as error:  # noqa: BLE001 - any failure must end in a renewal or a loss
            self._error = error
            self._due_at = lost.clock() + (0.0 if _is_gone(error) else retry_seconds)
        else:
            if self._expires and not lost.is_set():
                lost.expires_at = started_at + self.ttl_seconds
            self._error, self._due_at = None, started_at + self.ttl_seconds / _RENEWALS_PER_TTL


async def renew_forever(
    home: Home,
    renew: Callable[[float], Awaitable[LeaseInfo | LockInfo]],
    on_attempt: Callable[[ClientError | None], None],
) -> NoReturn:
    """Renew a lease that this process does not rely on, until ``on_attempt`` raises.

    A new leader extends all leases, so the lease may survive an outage that is longer than its TTL.
    This function therefore has no deadline of its own.
    """
    failure: asyncio.Future[Exception] = home.loop.create_future()

    async def reported(retry_seconds: float) -> ClientError | None:
        error = None
        try:
            renewer.ttl_seconds = (await renew(retry_seconds)).ttl_seconds
        except ClientError as caught:
            error = caught
        on_attempt(error)
        return error

    async def attempt(retry_seconds: float) -> None:
        try:
            error = await reported(retry_seconds)
        except Exception as raised:
            renewer.stop()
            failure.set_result(raised)
            raise
        if error is not None:
            raise error

    never_lost = _LostEvent()
    never_lost.clock = partial(lease_time, home.loop)
    renewer = _Renewer(home, attempt, RETRY_SECONDS * _ATTEMPTS_PER_TTL, never_lost, lambda _: None)
    try:
        raise await failure
    finally:
        renewer.stop()


class KeptAlive(LoopBound):
    """Renews a lease or lock until the block exits, and cancels the block if it is lost.

    It is considered lost when a node reports the loss, or one TTL after the last successful renewal
    was *sent*. Nodes start the TTL later, so the client always notices before they expire it.
    That includes the time for which this machine has slept.
    """

    def __init__(self, what: str, find_home: Callable[[], Home] = Home) -> None:
        """``what`` describes the lease or lock in error messages."""
        super().__init__(find_home)
        self._what = what
        self._renewer: _Renewer | None = None
        self._grant = Grant("")
        self._release: Callable[[], Awaitable[object]] | None = None  # set while it is held
        self._releasing: asyncio.Task[LeaseLostError | None] | None = None
        self._is_in_block = False  # whether `__aexit__` is certain to be called
        self._block: Block | None = None
        self._is_guarded = False  # whether a loss cancels the block
        self._has_canceled = False
        self._raises = False
        # A thread cannot be canceled, so the block that stands in for it must not be either.
        self._is_for_thread = False
        self._on_loss: Callable[[], object] = lambda: None  # for the current hold only
        self._error_type = LeaseLostError
        self._loss: LeaseLostError | None = None
        self._lost = _LostEvent()
        # Set on loss, for callers that pass cancel_on_loss=False.
        self.lost: asyncio.Event = self._lost

    @property
    def is_lost(self) -> bool:
        """Whether a node has reported the loss, or the TTL has passed without a renewal."""
        self._check_process()
        return self._lost.is_set()

    @property
    def _is_held(self) -> bool:
        """Whether a block is running, even one that has lost the lease or lock."""
        return self._release is not None and not self._is_inherited

    def _start_renewing(
        self,
        upkeep: Upkeep,
        *,
        ttl_seconds: float,
        granted_at: float,
        raises: bool,
        error: type[LeaseLostError],
    ) -> None:
        """``granted_at`` is a `lease_time`."""
        home = self._check_loop()
        grant, renew, release = upkeep
        self._grant, self._release, self._error_type, self._loss = grant, release, error, None
        self._lost.clock = partial(lease_time, home.loop)
        self._lost.expires_at = granted_at + ttl_seconds
        self._lost.clear()
        self._raises, self._releasing = raises, None
        self._block = home.holders.enter()
        home.holds.add(self._on_client_closed)
        self._renewer = _Renewer(home, renew, ttl_seconds, self._lost, self._on_renewals_ended)

    def _on_renewals_ended(self, error: Exception | None) -> None:
        if self._grant.is_given_up:
            self._lost.set()
        else:
            self._lose(self._loss_of(error))
        self._on_loss()

    def _loss_of(self, error: Exception | None) -> LeaseLostError:
        if _is_gone(error):
            return self._error_type(f"{self._what} has expired or was revoked: {error}")
        reason = error or "the process or its event loop was paused for longer than the TTL"
        return self._error_type(f"{self._what} could not be kept alive: {reason}")

    def _lose(self, loss: LeaseLostError) -> None:
        if self._loss is None and self._is_held:
            self._loss = loss
            self._lost.set()
            self._cancel(self._block)

    def _cancel(self, block: Block | None) -> None:
        if block is not None and block is self._block and self._is_guarded:
            _log.warning("%s", self._loss)
            self._has_canceled = block.task.cancel()

    def _make_internal(
        self, cleanup_seconds: float, on_close: Callable[[], object] = lambda: None
    ) -> None:
        assert self._block is not None
        self._block.make_internal(cleanup_seconds, on_close)

    def _on_client_closed(self) -> None:
        block, lost = self._block, self._lost
        assert block is not None
        if block.task is not asyncio.current_task():
            self._leave_to_ttl()
        if self._loss is None:
            self._loss = self._error_type(
                f"{self._what} was given up, because the client was closed"
            )
            lost.set()
            # Another task may still be cleaning up in the block. The lease or lock protects it
            # until the TTL has passed, so cancel that task only then.
            if block.runs_elsewhere:
                seconds = lost.expires_at - lost.clock()
                block.task.get_loop().call_later(seconds, self._cancel, block)
        _ = self._start_releasing()
        if not self._is_in_block:
            self._end_hold()

    def _leave_to_ttl(self) -> None:
        """Mark it as lost, and replace its release with a call that sends nothing."""
        self._release = partial(asyncio.sleep, 0)
        self._lost.set()

    def _find_open_home(self) -> Home:
        """Return where to acquire. The client may have been closed, and opened again."""
        if (former := self._home) is not None and former.finished.is_set() and not self._is_held:
            self._home = self._find_home()
            if self._home.loop is not former.loop:
                self._on_new_loop()
        return self._check_loop()

    def _on_new_loop(self) -> None:
        self.lost = self._lost = _LostEvent()

    async def _acquire(self) -> None:
        """Acquire the lease or lock and start renewing it."""
        raise NotImplementedError

    def _on_released(self) -> None:
        """Hook for subclasses, called when the release has ended in any way."""

    async def _try_release(self, release: Callable[[], Awaitable[object]]) -> LeaseLostError | None:
        """Release the lease or lock, and return the loss if it was already gone."""
        was_given_up = self._grant.is_given_up
        try:
            await release()
        except ClientError as error:  # if the release has failed, the TTL ends the hold instead
            is_loss = _is_gone(error) and not was_given_up
            return self._loss_of(error) if is_loss else None
        return None

    def _start_releasing(self) -> asyncio.Task[LeaseLostError | None]:
        if self._releasing is None:
            assert self._renewer is not None
            assert self._release is not None
            home = self._check_loop()
            home.holds.discard(self._on_client_closed)
            self._renewer.stop()
            self._lost.expires_at = inf
            self._releasing = home.start(self._try_release(self._release))
        return self._releasing

    def _end_hold(self) -> None:
        self._start_releasing().add_done_callback(lambda _: self._on_released())
        if self._block is not None:
            self._check_loop().holders.exit(self._block)
        self._release = self._renewer = self._block = None
        self._is_in_block = self._is_guarded = self._has_canceled = False
        self._on_loss = lambda: None

    async def _wait_briefly(self, cleanup: asyncio.Task[Any]) -> None:
        """Wait for a task of `Home.start`, but do not delay a cancellation during an outage."""
        await asyncio.wait([cleanup], timeout=_CLEANUP_SECONDS)

    async def __aenter__(self) -> Self:
        home = self._find_open_home()
        await home.acquisitions.run(self._acquire)
        self._is_in_block = True
        assert self._block is not None
        self._is_guarded = self._block.may_cancel = self._raises and not self._is_for_thread
        return self

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if not self._should_close() or (block := self._block) is None:
            return
        # Nothing is awaited until the release has started, so no cancellation can prevent it.
        is_canceled = error_type is asyncio.CancelledError
        if self._has_canceled:
            # Replace our own cancellation with the loss error, but let any other one propagate.
            block.task.uncancel()
            is_canceled = is_canceled and block.cancellations > 0
        has_expired = self._lost.is_set() and not self._grant.is_given_up
        loss = self._loss or (self._loss_of(None) if has_expired else None)
        if block.may_leave_work:
            self._leave_to_ttl()
        # A new leader extends all TTLs, so what we consider lost may still be ours on the cluster,
        # and keep others waiting. So release it even after a loss.
        releasing = self._start_releasing()
        self._end_hold()
        if loss is not None:
            self._lost.set()
        if loss is not None or is_canceled:
            await self._wait_briefly(releasing)
        else:
            try:
                loss = await asyncio.shield(releasing)
            except asyncio.CancelledError:
                await self._wait_briefly(releasing)
                raise
            if loss is not None:
                self._lost.set()
        has_other_error = is_canceled or error_type not in (None, asyncio.CancelledError)
        if loss is not None and self._raises and not has_other_error:
            raise loss from error


def _is_gone(error: Exception | None) -> bool:
    return isinstance(error, RequestFailedError) and error.status in _GONE_STATUSES
