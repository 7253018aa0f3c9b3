"""A monotonic clock that keeps running while an application's tests freeze the time."""

import sys
import time
from collections.abc import Callable
from functools import partial

# freezegun replaces `time.monotonic`, and every module-level name that is bound to it.
if sys.platform == "win32":
    monotonic: Callable[[], float] = partial(time.monotonic)
else:
    monotonic: Callable[[], float] = partial(time.clock_gettime, time.CLOCK_MONOTONIC)
