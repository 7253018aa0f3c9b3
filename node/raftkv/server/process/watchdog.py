"""A thread that terminates the process if its event loop hangs.

The node detects stalls and applies entries on the event loop. If the file system hangs, as under
fsfreeze, a write to the store blocks the loop, and only another thread can detect that.

The thread counts wake-ups, not seconds. After a suspension (SIGSTOP, a paused machine), it counts
only one wake-up, and the event loop runs before the next one.
"""

import logging
import os
import sys
import threading
import traceback
from collections.abc import Callable
from typing import Final

from raftkv.server.process.exit_reason import ExitReason, report_exit
from raftkv.server.process.logs import FLUSH_SECONDS_MAX

_LOG: Final = logging.getLogger(__name__)

BEAT_SECONDS: Final = 1.0


def end_process() -> None:
    """Exit immediately, skipping cleanup that could hang too."""
    report_exit(ExitReason.NODE_FAILED, "the event loop hung, probably on an unresponsive disk")
    os._exit(1)


class Watchdog:
    """Expects the event loop to call `beat` every `BEAT_SECONDS`."""

    def __init__(
        self,
        seconds_max: float,
        end: Callable[[], None] = end_process,
        beat_seconds: float = BEAT_SECONDS,
        flush: Callable[[], None] = lambda: None,
    ) -> None:
        """Call ``flush`` and ``end`` from another thread after ``seconds_max`` without a beat."""
        self._missed_max = max(1, round(seconds_max / BEAT_SECONDS))
        self._end = end
        self._flush = flush
        self._beat_seconds = beat_seconds
        self._missed = 0
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="watchdog", daemon=True)
        self._thread.start()

    def beat(self) -> None:
        self._missed = 0

    def close(self) -> None:
        self._closed.set()

    def _run(self) -> None:
        while not self._closed.wait(self._beat_seconds):
            self._missed += 1
            if self._missed > self._missed_max:
                # The hung thread may hold a lock that logging needs.
                report = threading.Thread(target=self._report, name="last-report", daemon=True)
                report.start()
                report.join(FLUSH_SECONDS_MAX)
                self._end()
                return

    def _report(self) -> None:
        _LOG.critical(
            "the node cannot continue: its event loop has hung for %d s, "
            "probably on an unresponsive disk",
            self._missed_max,
        )
        # `faulthandler` would keep the GIL while it blocks, and `print_stack` would read the disk.
        for thread, top in sys._current_frames().items():  # noqa: SLF001
            calls = "".join(
                f'  File "{frame.f_code.co_filename}", line {line} in {frame.f_code.co_name}\n'
                for frame, line in traceback.walk_stack(top)
            )
            sys.stderr.write(f"Thread {thread:#x} (most recent call first):\n{calls}")
        self._flush()
