"""Counts the requests to cancel a task, with the same result on every version of Python.

Before 3.13, a `TaskGroup` that fails while it is exiting cancels its parent task, and never
withdraws that. `Task.cancelling()` then stays raised, although the program has not canceled it.
Nothing shows the difference afterward, so such cancellations are recorded as they happen.
"""

import asyncio
import inspect
import sys
import weakref
from typing import Any, Final

_IS_COUNT_EXACT: Final = sys.version_info >= (3, 13)


def cancellations_of(task: asyncio.Task[Any]) -> int:
    """Return `Task.cancelling()`, without what failed groups have added since the first call."""
    if _IS_COUNT_EXACT:
        return task.cancelling()
    recorder: object = task.cancel
    if not isinstance(recorder, _Recorder):
        recorder = task.cancel = _Recorder(task)  # type: ignore[method-assign]
    return max(0, task.cancelling() - recorder.from_groups)


class _Recorder:
    """Takes the place of one task's `cancel`, and does not change what that does."""

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self._task = weakref.ref(task)
        self.from_groups = 0

    def __call__(self, msg: object = None) -> bool:
        if (task := self._task()) is None:
            return False
        self.from_groups = min(self.from_groups, task.cancelling())  # the program may `uncancel`
        frame = inspect.currentframe()
        frame = frame and frame.f_back
        if frame is not None and frame.f_code.co_qualname == "TaskGroup._on_task_done":
            self.from_groups += getattr(frame.f_locals["self"], "_exiting", False)
        return type(task).cancel(task, msg)
