"""Threads, locks and waits that also work under gevent.

gevent turns threads into greenlets that share one operating-system thread. asyncio records the
running loop per such thread, so a loop in a greenlet makes all application code look asynchronous,
and Django then refuses database queries. The loop therefore gets a native thread, and greenlets
wait for it through their hub.

gunicorn applies gevent's patches after it forks, when a preloaded client already exists. So every
function here looks for gevent when it is called.
"""

import socket
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from importlib import import_module
from math import inf
from typing import Any, Final

from raftkv.client.runtime.clock import monotonic

#: On Windows, Ctrl-C does not interrupt a blocked thread, so wait in short intervals.
POLL_SECONDS: Final = 0.2
_LONG_WAIT_SECONDS: Final = 60.0

_hub: Any = None  # the gevent hub in which the application runs, if known


class ClosedError(RuntimeError):
    """The client was closed during a call or a block. This is not a `ClientError`."""

    def __init__(self, message: str = "the client was closed during the call") -> None:
        super().__init__(message)


def unpatched(module: str, name: str) -> Any:  # noqa: ANN401 - any function or class
    """Return an attribute of a standard module as it was before gevent replaced it."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not hasattr(monkey, "get_original"):  # absent, or still being imported
        return getattr(sys.modules.get(module) or import_module(module), name)
    return monkey.get_original(module, name)


def is_gevent_patched() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not hasattr(monkey, "is_anything_patched"):
        return False
    return bool(monkey.is_anything_patched())


def native_lock() -> AbstractContextManager[object]:
    """Return a lock for code that never waits while holding it. A signal handler may reenter it."""
    lock: AbstractContextManager[object] = unpatched("_thread", "RLock")()
    return lock


def start_thread(
    function: Callable[[], object], name: str, *, daemon: bool = True
) -> threading.Thread | None:
    """Run ``function`` in a native thread. Return the thread, if `threading` can manage it."""
    if is_gevent_patched():
        # If both threads created their first hub together, they would deadlock in gevent's imports.
        sys.modules["gevent"].get_hub()
    if "gevent.monkey" in sys.modules:
        unpatched("_thread", "start_new_thread")(function, ())
        return None
    thread = threading.Thread(target=function, name=name, daemon=daemon)
    thread.start()
    return thread


def remember_hub(*, is_forked: bool = False) -> None:
    """Make the calling thread the one in which `start_callback` runs greenlets."""
    global _hub  # noqa: PLW0603
    if is_gevent_patched() or (is_forked and "gevent.monkey" in sys.modules):
        _hub = sys.modules["gevent"].get_hub()


def start_callback(function: Callable[[], object], *, daemon: bool = False) -> None:
    """Run application code, whose sockets and locks may belong to the application's hub."""
    if _hub is not None and is_gevent_patched():
        _hub.loop.run_callback_threadsafe(sys.modules["gevent"].spawn, function)
    else:
        start_thread(function, "raftkv-callback", daemon=daemon)


class Outcome[Result](Future[Result]):
    """A future that one native thread completes, and another thread or a greenlet waits for."""

    def __init__(self) -> None:
        super().__init__()
        if "gevent.monkey" in sys.modules:
            self._condition = threading.Condition(unpatched("_thread", "RLock")())


def waiter(outcome: Future[Any]) -> Callable[[float], bool]:
    """Return a function that waits for some seconds, and returns True once ``outcome`` is done."""
    if is_gevent_patched():
        loop = sys.modules["gevent"].get_hub().loop
        done = import_module("gevent.event").Event()
        outcome.add_done_callback(lambda _: loop.run_callback_threadsafe(done.set))
        return lambda seconds: bool(done.wait(seconds))

    # A future's own timeout raises TimeoutError, which a signal handler may raise too.
    pending = threading.Lock()
    pending.acquire()
    outcome.add_done_callback(lambda _: pending.release())
    return lambda seconds: pending.acquire(timeout=seconds)


def wait_until(outcome: Future[Any], deadline: float) -> bool:
    """Wait until ``outcome`` is done, or the `monotonic` clock reaches ``deadline``."""
    if outcome.done():
        return True
    wait = waiter(outcome)
    # Thousands of greenlets may be waiting, so they wake up only where Ctrl-C needs it.
    seconds_max = POLL_SECONDS if sys.platform == "win32" else _LONG_WAIT_SECONDS
    while (left := deadline - monotonic()) > 0:
        if wait(min(left, seconds_max)):
            return True
    return False


def wait_for[Result](outcome: Future[Result]) -> Result:
    wait_until(outcome, inf)
    return outcome.result()


def is_from_signal_handler(error: OSError) -> bool:
    """A time limit with `signal.alarm` raises TimeoutError: an OSError without a number."""
    return error.errno is None and not isinstance(error, socket.gaierror)
