"""Monotonic clocks that keep running while an application's tests freeze the time."""

import asyncio
import sys
import time
from collections.abc import Callable
from functools import partial

#: The clock of timeouts. Like that of asyncio, it stops while the machine sleeps.
monotonic: Callable[[], float]
#: The clock of anything that ages on the cluster during that sleep, such as a lease.
elapsed: Callable[[], float]

# freezegun replaces `time.monotonic`, and every module-level name that is bound to it.
if sys.platform == "win32":
    monotonic = elapsed = partial(time.monotonic)  # here it does include sleep
else:
    # macOS has the first of each pair, and Linux the second.
    _AWAKE = getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)
    _ALWAYS = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    monotonic = partial(time.clock_gettime, _AWAKE)
    elapsed = partial(time.clock_gettime, _ALWAYS)


def lease_time(loop: asyncio.AbstractEventLoop) -> float:
    """Read the loop's clock as if it had kept running while the machine slept."""
    return loop.time() + (elapsed() - monotonic())
