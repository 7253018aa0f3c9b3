"""An orderly exit on SIGTERM, whose default action ends Python without leaving any block."""

import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

# The open blocks, oldest first, each with its PID. They need not exit in order.
_blocks: Final[dict[object, tuple[int, Callable[[int], object]]]] = {}


@contextmanager
def exit_on_sigterm(exit_with: Callable[[int], object] = sys.exit) -> Iterator[None]:
    """Call ``exit_with`` on the first SIGTERM, unless the application handles that signal.

    This has no effect outside the main thread. A second SIGTERM ends the process at once.
    """
    block = object()
    with suppress(ValueError):  # not in the main thread
        if signal.getsignal(signal.SIGTERM) in (signal.SIG_DFL, _handle):
            signal.signal(signal.SIGTERM, _handle)
            _blocks[block] = (os.getpid(), exit_with)
    try:
        yield
    finally:
        _blocks.pop(block, None)
        with suppress(ValueError):
            if not _blocks and signal.getsignal(signal.SIGTERM) is _handle:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _handle(number: int, _frame: object) -> None:
    signal.signal(number, signal.SIG_DFL)
    # A forked process inherits the handler and its parent's blocks.
    own = [exit_with for process, exit_with in _blocks.copy().values() if process == os.getpid()]
    if own:
        own[0](128 + number)
    else:
        signal.raise_signal(number)
