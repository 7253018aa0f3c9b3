"""An orderly end on SIGTERM, whose default action ends Python without leaving any block.

A leader should hand over when it is terminated, and the program should end as surely as it would
without an election. So the first SIGTERM raises `SystemExit`, which leaves the blocks. But an exit
waits for other threads, and a program may catch the exception. A watchdog therefore applies the
default action after all:

- a second after the handover, if other threads are keeping the process alive;
- after ten seconds in any case. An unfinished `lead` ends with the process, and its lock expires.

As with any handler in Python, a signal that arrives in the instant before the main thread blocks is
handled only when that thread wakes up, or at the next signal.
"""

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from raftkv.client.runtime.clock import monotonic
from raftkv.client.runtime.threads import unpatched

_EXIT_SECONDS_MAX: Final = 10.0
_THREADS_SECONDS_MAX: Final = 1.0
_POLL_SECONDS: Final = 0.05


class _Block(NamedTuple):
    process: int
    exit_with: Callable[[int], object]
    close: Callable[[], object] | None


# The open blocks, oldest first. They need not exit in order.
_blocks: Final[dict[object, _Block]] = {}


@contextmanager
def exit_on_sigterm(
    exit_with: Callable[[int], object] = sys.exit, *, close: Callable[[], object] | None = None
) -> Iterator[None]:
    """Call ``exit_with`` on the first SIGTERM, unless the application handles that signal.

    ``close`` is called too, in another thread, for a block that no exception would leave. This has
    no effect outside the main thread. A second SIGTERM ends the process immediately.
    """
    key = object()
    with suppress(ValueError):  # not in the main thread
        if signal.getsignal(signal.SIGTERM) in (signal.SIG_DFL, _handle):
            signal.signal(signal.SIGTERM, _handle)
            _blocks[key] = _Block(os.getpid(), exit_with, close)
    try:
        yield
    finally:
        _blocks.pop(key, None)
        with suppress(ValueError):
            if not _blocks and signal.getsignal(signal.SIGTERM) is _handle:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)


def is_at_exit() -> bool:
    """Return whether only exit handlers and daemon threads are left."""
    # Under gevent, the main thread counts as alive even then.
    return getattr(threading, "_SHUTTING_DOWN", False) and not _has_other_threads()


def _own_blocks() -> list[_Block]:
    # A forked process inherits the handler and its parent's blocks.
    return [block for block in _blocks.copy().values() if block.process == os.getpid()]


def _handle(number: int, _frame: object) -> None:
    signal.signal(number, signal.SIG_DFL)
    if not (blocks := _own_blocks()):
        signal.raise_signal(number)
        return
    # Not through `threading`, whose locks the interrupted code may hold.
    start_thread = unpatched("_thread", "start_new_thread")
    start_thread(_watch_exit, ())
    for block in blocks:
        if block.close is not None:
            start_thread(block.close, ())
    if not threading.main_thread().is_alive():
        return  # the interpreter is already waiting for the other threads
    blocks[0].exit_with(128 + number)


def _watch_exit() -> None:
    sleep = unpatched("time", "sleep")
    started_at = busy_at = monotonic()
    while (now := monotonic()) - started_at < _EXIT_SECONDS_MAX:
        if _own_blocks():
            busy_at = now
        elif now - busy_at >= _THREADS_SECONDS_MAX and _has_other_threads():
            break
        sleep(_POLL_SECONDS)
    os.kill(os.getpid(), signal.SIGTERM)
    os._exit(128 + signal.SIGTERM)  # the first process of a container has no default action


def _has_other_threads() -> bool:
    main = threading.main_thread()
    return any(not thread.daemon and thread is not main for thread in threading.enumerate())
