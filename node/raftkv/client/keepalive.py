"""Background renewal of leases and locks."""

import asyncio
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Final, Self

from raftkv.client.errors import LeaseLostError, RequestFailedError
from raftkv.client.home import Home, LoopBound

_RENEWALS_PER_TTL: Final = 3


class KeptAlive(LoopBound):
    """Renews a lease or lock until the block exits, and cancels the block if it is lost.

    It is considered lost when a node reports the loss, or one TTL after the last successful renewal
    was *sent*. Nodes start the TTL later, so the client always notices before they expire it.
    """

    def __init__(self, what: str, find_home: Callable[[], Home] = Home) -> None:
        """``what`` describes the lease or lock in error messages."""
        super().__init__(find_home)
        self._what = what
        self._ttl_seconds = 0.0
        self._renewed_at = 0.0  # when the last successful renewal was sent
        self._renewer: asyncio.Task[None] | None = None
        self._holder: asyncio.Task[object] | None = None
        self._cancels = True
        self._loss: LeaseLostError | None = None
        # Set on loss, for callers that pass cancel_on_loss=False.
        self.lost = asyncio.Event()

    @property
    def is_lost(self) -> bool:
        """Whether the lease or lock is known to be lost."""
        self._check_process()
        return self.lost.is_set()

    def _start_renewing(
        self,
        renew: Callable[[], Awaitable[object]],
        *,
        ttl_seconds: float,
        granted_at: float,
        cancels: bool,
        error: type[LeaseLostError],
    ) -> None:
        self._ttl_seconds = ttl_seconds
        self._renewed_at = granted_at
        self._cancels = cancels
        self._holder = asyncio.current_task()
        self._renewer = asyncio.create_task(self._renew_forever(renew, error))

    async def _renew_forever(
        self, renew: Callable[[], Awaitable[object]], error_type: type[LeaseLostError]
    ) -> None:
        loop = asyncio.get_running_loop()
        pause = self._ttl_seconds / _RENEWALS_PER_TTL
        reason = ""
        while True:
            expires_at = self._renewed_at + self._ttl_seconds
            left = expires_at - loop.time()
            if left <= 0:
                return self._lose(error_type(f"{self._what} could not be kept alive: {reason}"))
            await asyncio.sleep(min(pause, left))
            started_at = loop.time()
            try:
                async with asyncio.timeout_at(expires_at):
                    await renew()
                self._renewed_at = started_at
                pause = self._ttl_seconds / _RENEWALS_PER_TTL
            except TimeoutError:
                reason = reason or "no node responded in time"
            except RequestFailedError as error:
                if error.status in (404, 412):
                    return self._lose(
                        error_type(f"{self._what} has expired or was revoked: {error}")
                    )
                reason, pause = str(error), self._ttl_seconds / (4 * _RENEWALS_PER_TTL)
            except Exception as error:  # noqa: BLE001 - any failure must end in a renewal or a loss
                reason, pause = str(error), self._ttl_seconds / (4 * _RENEWALS_PER_TTL)

    def _lose(self, loss: LeaseLostError) -> None:
        self._loss = loss
        self.lost.set()
        if self._cancels and self._holder is not None:
            self._holder.cancel()

    async def _stop(self) -> None:
        if self._renewer is not None:
            self._renewer.cancel()
            await asyncio.wait([self._renewer])
            self._renewer = None

    async def _release(self) -> None:
        """Release the lease or lock. Renewal has already stopped."""
        raise NotImplementedError

    async def _acquire(self) -> None:
        """Acquire the lease or lock and start renewing it."""
        raise NotImplementedError

    async def __aenter__(self) -> Self:
        self._check_loop()
        self._loss = None  # clear the loss from an earlier block
        self.lost.clear()
        await self._acquire()
        return self

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if not self._should_close():
            return
        await self._stop()
        if self._loss is None:
            await self._release()
            return
        if self._cancels and self._holder is not None:
            # Replace our own cancellation with the loss error, but let any other one propagate.
            still_cancelled = self._holder.uncancel()
            if still_cancelled and error_type is asyncio.CancelledError:
                return
            if error_type is asyncio.CancelledError or error_type is None:
                raise self._loss from error
