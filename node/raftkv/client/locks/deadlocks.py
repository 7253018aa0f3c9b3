"""Detects a process that waits for a lock which it holds itself.

That is usually correct: the holder is another thread, or it has handed the lock to a worker that
will release it. Only one case is certain to be a mistake, and raises:

    with lock:
        with lock:      # the first block cannot end before this one has

Any other wait may be a deadlock, as when the holder awaits a task that needs the same lock. That
cannot be known, so such a wait gets a warning if it lasts.
"""

import asyncio
import inspect
import logging
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Final, NamedTuple

_WARN_AFTER_SECONDS: Final = 3.0

_log: Final = logging.getLogger("raftkv.client")


class CallSite(NamedTuple):
    frame: FrameType | None
    task: object  # an eager task starts on the stack of its creator, but is independent of it

    @property
    def is_waiting_for_us(self) -> bool:
        """Whether it has called or awaited the running code, however indirectly."""
        frame = inspect.currentframe()
        while frame is not None and frame is not self.frame:
            frame = frame.f_back
        return frame is not None and self.task is _current_task()


def find_call_site() -> CallSite:
    """Return what has called, or is awaiting, the function that calls this one."""
    frame = inspect.currentframe()
    return CallSite(frame and frame.f_back and frame.f_back.f_back, _current_task())


def reentry_error(name: str) -> RuntimeError:
    return RuntimeError(
        f"the lock {name!r} is not reentrant, and this task or thread already holds it"
    )


def _current_task() -> object:
    try:
        return asyncio.current_task()
    except RuntimeError:  # no event loop is running
        return None


@contextmanager
def warning_of_deadlock(name: str, find_hold: Callable[[], Hashable | None]) -> Iterator[None]:
    """Warn once if the block is kept waiting by the same hold of this process for some seconds.

    ``find_hold`` returns a value that differs for each acquisition, or None if there is none.
    """
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def check(earlier: Hashable | None) -> None:
        nonlocal timer
        hold = find_hold()
        if hold is None or hold != earlier:
            timer = loop.call_later(_WARN_AFTER_SECONDS, check, hold)
            return
        _log.warning(
            "still waiting for the lock %r, which this process holds. If its holder waits for"
            " this task or thread, that is a deadlock: the lock is not reentrant",
            name,
        )

    timer = loop.call_later(_WARN_AFTER_SECONDS, check, find_hold())
    try:
        yield
    finally:
        timer.cancel()
