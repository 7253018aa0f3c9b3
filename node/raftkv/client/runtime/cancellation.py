"""Tells whether the program has really canceled a task that counts a cancellation.

Before Python 3.13, a failed `TaskGroup` raises `Task.cancelling()` for good, although nobody has
asked the task to stop. A real cancellation also leaves a `CancelledError`, so these functions look
for that.
"""

import asyncio
import gc
import sys
from typing import Any, Final

#: The message of the cancellation with which the client itself reports a loss.
LOSS: Final = "the lock or lease was lost"

_IS_COUNT_EXACT: Final = sys.version_info >= (3, 13)


def follows_cancellation(error: BaseException | None) -> bool:
    """Return whether ``error`` is the program's cancellation, or was raised in its cleanup."""
    while error is not None:
        if isinstance(error, asyncio.CancelledError) and error.args != (LOSS,):
            return True
        error = error.__context__
    return _IS_COUNT_EXACT


def is_cleaning_up(task: asyncio.Task[Any]) -> bool:
    """Return whether a suspended task handles a cancellation, or has passed it to another task."""
    coroutine: object = task.get_coro()
    while coroutine is not None:
        for each in gc.get_referents(coroutine):  # its variables, and the error that it handles
            is_subtask = isinstance(each, asyncio.Task) and each is not task and not each.done()
            if isinstance(each, asyncio.CancelledError) or (is_subtask and each.cancelling()):
                return True
        coroutine = getattr(coroutine, "cr_await", None)
    return _IS_COUNT_EXACT
