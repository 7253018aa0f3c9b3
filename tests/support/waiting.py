"""Waiting for a condition. Each function returns the condition's first true result.

    await until(lambda: watch.events)
    item = await until(lambda: client.get("k"), 60, what="the key is written")
    until_sync(lambda: not node.is_running)

To compare the result of an async call, pass an `async def`: a lambda cannot await it. The time only
limits a test that fails. Allow 60 s for anything that involves another process.
"""

import asyncio
import inspect
import time

from tests.support.event_loops import VirtualLoop
from tests.support.timing import time_limit


class WaitError(AssertionError):
    """The condition did not hold in time."""


async def until(condition, seconds=10.0, *, what="the condition holds"):
    """Poll ``condition``, which may be async. A test in virtual time waits in that time."""
    loop = asyncio.get_running_loop()
    if isinstance(loop, VirtualLoop):
        now = loop.time
    else:  # Some tests advance the clock of a real loop, which must not shorten the wait.
        now, seconds = time.perf_counter, time_limit(seconds)
    deadline = now() + seconds
    while True:
        found, interval_seconds = condition(), 0.001
        if inspect.iscoroutine(found):  # it probably sends a request, so poll less often
            found, interval_seconds = await found, 0.02
        if found:
            return found
        if now() > deadline:
            raise WaitError(f"not within {seconds} s: {what}")
        await asyncio.sleep(interval_seconds)


def until_sync(condition, seconds=60.0, *, what="the condition holds", interval_seconds=0.01):
    """Block while another thread or process makes ``condition`` true."""
    seconds = time_limit(seconds)
    deadline = time.monotonic() + seconds
    while not (found := condition()):
        if time.monotonic() > deadline:
            raise WaitError(f"not within {seconds} s: {what}")
        time.sleep(interval_seconds)  # noqa: TID251 - this is the wait for a condition
    return found
