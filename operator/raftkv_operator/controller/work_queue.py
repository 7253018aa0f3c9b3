"""The work queue: one task per object, with coalesced wake-ups.

An object is never processed concurrently. Any number of wake-ups during a pass cause one more pass.
Without wake-ups, each object is reconciled at a jittered interval.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable

from raftkv_operator.model.errors import OperatorError

logger = logging.getLogger(__name__)

COALESCE_SECONDS = 0.1
_BACKOFF_MIN_SECONDS = 1.0
_BACKOFF_MAX_SECONDS = 30.0

# Runs one pass and returns the delay until the next, or None for the periodic resync.
type Process[Key] = Callable[[Key], Awaitable[float | None]]


class WorkQueue[Key: tuple[str, str]]:
    """Runs one task per key, which is a namespace and a name. Requires a running event loop."""

    def __init__(
        self,
        process: Process[Key],
        *,
        resync_seconds: float,
        on_error: Callable[[], None],
        rng: random.Random,
    ) -> None:
        self._process = process
        self._resync_seconds = resync_seconds
        self._on_error = on_error
        self._rng = rng
        self._wakes: dict[Key, asyncio.Event] = {}
        self._tasks: dict[Key, asyncio.Task[None]] = {}

    def wake(self, key: Key) -> None:
        """Schedule a pass for ``key``."""
        if key not in self._tasks:
            self._wakes[key] = asyncio.Event()
            self._tasks[key] = asyncio.create_task(self._run(key), name="/".join(key))
        self._wakes[key].set()

    def remove(self, key: Key) -> None:
        """Stop processing ``key``, canceling a running pass."""
        self._wakes.pop(key, None)
        task = self._tasks.pop(key, None)
        if task is not None:
            task.cancel()

    def restart(self) -> None:
        """Cancel all running passes, and schedule new ones."""
        for key in list(self._tasks):
            self.remove(key)
            self.wake(key)

    async def close(self) -> None:
        """Stop all tasks and wait for them."""
        tasks = list(self._tasks.values())
        for key in list(self._tasks):
            self.remove(key)
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _run(self, key: Key) -> None:
        wake = self._wakes[key]
        failures = 0
        while True:
            wake.clear()
            try:
                delay = await self._process(key)
                failures = 0
            except OperatorError as error:
                logger.warning("%s/%s: %s", *key, error)
                delay = self._backoff_seconds(failures)
                failures += 1
                self._on_error()
            except Exception:  # a bug in one object's pass must not stop the others
                logger.exception("%s/%s: internal error in the operator", *key)
                delay = self._backoff_seconds(failures)
                failures += 1
                self._on_error()
            if delay is None:
                delay = self._resync_seconds * self._rng.uniform(0.8, 1.2)
            try:
                async with asyncio.timeout(delay):
                    await wake.wait()
                    # Events come in bursts: starting a pod produces about a dozen.
                    await asyncio.sleep(COALESCE_SECONDS)
            except TimeoutError:
                pass

    def _backoff_seconds(self, failures: int) -> float:
        ceiling = min(_BACKOFF_MAX_SECONDS, _BACKOFF_MIN_SECONDS * (1 << min(failures, 10)))
        return ceiling * self._rng.uniform(0.5, 1.0)
