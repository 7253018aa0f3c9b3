"""A thread that terminates the process if its event loop hangs.

The node detects stalls and applies entries on the event loop. If the file system hangs, as under
fsfreeze, a write to the store blocks the loop, and only another thread can detect that.

The thread counts wake-ups, not seconds. After a suspension (SIGSTOP, a paused machine), it counts
only one wake-up, and the event loop runs before the next one.
"""

import faulthandler
import logging
import os
import threading
from collections.abc import Callable
from typing import Final

from raftkv.server.process.exit_reason import ExitReason, report_exit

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
    ) -> None:
        """Call ``end`` from another thread after ``seconds_max`` without a beat."""
        self._missed_max = max(1, round(seconds_max / BEAT_SECONDS))
        self._end = end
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
                _LOG.critical(
                    "the node cannot continue: its event loop has hung for %d s, "
                    "probably on an unresponsive disk",
                    self._missed_max,
                )
                faulthandler.dump_traceback()
                self._end()
                return
