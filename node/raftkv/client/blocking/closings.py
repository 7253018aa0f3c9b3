"""The occasions on which a `SyncClient` is closed, and whose work may continue after each."""

import atexit
import inspect
import threading
from collections.abc import Callable
from typing import Final, NamedTuple, Self

from raftkv.client.runtime.termination import is_at_exit

# The modules between a program's statement and `Closing.by_caller`.
_PLUMBING: Final = ("raftkv.client.", "contextlib")


class Closing(NamedTuple):
    may_be_working: Callable[[threading.Thread], bool]
    place: str | None = None  # such as "app.py:17 in helper", unless the program is ending
    is_last: bool = False  # whether a thread that is not working will never leave its blocks

    @classmethod
    def by_caller(cls) -> Self:
        caller, frame = threading.current_thread(), inspect.currentframe()
        while frame is not None and frame.f_globals.get("__name__", "").startswith(_PLUMBING):
            frame = frame.f_back
        place = frame and f"{frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}"
        return cls(lambda thread: thread is not caller, place)

    @classmethod
    def by_exit_handler(cls) -> Self:
        """A later handler may still finish any work, or wait for it."""
        return cls(lambda _: True)

    @classmethod
    def at_end(cls) -> Self:
        """None of the program's code runs any more, except in daemon threads."""
        others = set(threading.enumerate()) - {threading.current_thread(), threading.main_thread()}
        return cls(others.__contains__, is_last=True)


class _AfterExitHandlers:
    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function

    def __del__(self) -> None:
        if is_at_exit():
            self._function()


def call_after_exit_handlers(function: Callable[[], object]) -> None:
    """Call ``function`` after all exit handlers, even those that were registered earlier.

    `atexit` drops the handlers' arguments when the last one has returned. Daemon threads still run
    at that point.
    """
    atexit.register(lambda _: None, _AfterExitHandlers(function))
