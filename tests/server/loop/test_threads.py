"""Work in threads that outlasts a cancellation of its caller."""

import asyncio
import threading

import pytest

from raftkv.server.loop.threads import finish_in_thread


async def test_a_canceled_caller_waits_for_the_work_and_logs_no_failure(caplog):
    may_end = threading.Event()

    def work():
        may_end.wait()
        raise OSError("the disk is full")

    caller = asyncio.create_task(finish_in_thread(work))
    await asyncio.sleep(0)
    caller.cancel()
    done, _ = await asyncio.wait([caller], timeout=0.01)
    may_end.set()
    assert not done
    with pytest.raises(asyncio.CancelledError):
        await caller
    assert not caplog.records


async def test_a_failure_of_the_work_reaches_the_caller():
    with pytest.raises(ZeroDivisionError):
        await finish_in_thread(lambda: 1 / 0)
