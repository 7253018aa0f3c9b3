"""Runs blocking work for a request, whose client may disconnect at any time."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import suppress


async def finish_in_thread[T](work: Callable[[], T], executor: Executor | None = None) -> T:
    """Like `asyncio.to_thread`, but a cancellation takes effect only when ``work`` has ended.

    A thread cannot be interrupted. If its caller left immediately, it would release the semaphore
    or delete the file that the thread still uses.
    """
    future = asyncio.get_running_loop().run_in_executor(executor, work)
    try:
        await asyncio.wait([future])  # Python 3.14's `shield` would log the exception
        return future.result()
    except asyncio.CancelledError:
        while not future.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([future])
        future.exception()  # no caller is left to report it to
        raise
