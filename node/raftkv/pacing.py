"""Makes background I/O yield to the log.

A cloud volume limits operations and bytes per second, and queues whatever exceeds that. Every write
waits for the log, so a snapshot that keeps this queue full would slow down all of them. Background
I/O therefore proceeds in small steps, and while the log is in use, it rests after each.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

#: The size of a step: one operation of a cloud volume, and two milliseconds of its throughput.
STEP_BYTES: Final = 256 << 10

_LOG_IDLE_SECONDS: Final = 0.1  # the log is in use until this long after a write
# A faster step found nothing to do, or a disk that is too fast to delay the log.
_STEP_SECONDS_MIN: Final = 0.0005
_REST_PER_STEP: Final = 2  # leaves background I/O a third of the time
_REST_SECONDS_MAX: Final = 0.1


class Pacer:
    """The pace of all background I/O on one volume. Any thread may use it."""

    def __init__(self) -> None:
        #: The `time.perf_counter` of the log's latest write.
        self.log_written_at = float("-inf")

    @contextmanager
    def step(self) -> Iterator[None]:
        """Time a step of blocking I/O, and then leave the disk to the log if that is in use."""
        started_at = time.perf_counter()
        yield
        ended_at = time.perf_counter()
        seconds = ended_at - started_at
        if seconds > _STEP_SECONDS_MIN and started_at - self.log_written_at < _LOG_IDLE_SECONDS:
            time.sleep(min(_REST_PER_STEP * seconds, _REST_SECONDS_MAX))  # noqa: TID251 - a thread
