"""A program that works under the lock "job", for `test_jobs.py`. It prints what it sees.

    python -m tests.client.singleton_job HOLD WORK END NODE_PID

Nothing expires by itself, so a lock that is gone was released.
"""

import asyncio
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

from raftkv.client import Client, SyncClient, keepalive
from raftkv.client.locks import lock as lock_module
from raftkv.client.locks import waiter
from raftkv.client.runtime.clock import lease_time

TTL = 600


class Job:
    def __init__(self, hold, work, end, node_pid):
        self.hold, self.work, self.end, self.node_pid = hold, work, end, int(node_pid)
        self.observer = SyncClient(timeout_seconds=60)
        self.started, self.finished = threading.Semaphore(0), threading.Event()
        self.may_end = threading.Event()
        self.starts = self.skipped_seconds = 0
        for module in (keepalive, lock_module, waiter):  # so that an outage can outlast the TTL
            module.lease_time = lambda loop: lease_time(loop) + self.skipped_seconds

    # ---- the work ---------------------------------------------------------------------------

    def start(self):
        self.starts += 1
        report("started")
        self.started.release()

    def finish(self, token):
        self.finished.set()
        if self.end != "outage":
            lock = self.observer.get_lock("job")
            report("protected" if lock and lock.token == token else "UNPROTECTED")

    def fail(self):
        if self.starts == 1 and self.end in ("error", "exit"):
            raise ZeroDivisionError if self.end == "error" else SystemExit(3)

    def in_thread(self, held):
        try:
            self.start()
            # After a close, the holder of a lock carries on until the test lets it end.
            while not (self.may_end.wait(0.01) or self.must_stop(held)):
                pass
        finally:
            self.finish(held.token)

    async def in_task(self, held):
        try:
            self.start()
            while not (self.may_end.is_set() or self.must_stop(held)):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        finally:
            cleanup = asyncio.get_running_loop().run_in_executor(None, self.finish, held.token)
            if self.work == "group":  # at the exit, both `asyncio.run` and the group cancel it
                with suppress(asyncio.CancelledError):
                    await asyncio.shield(cleanup)
            await cleanup

    def must_stop(self, held):
        return held.is_over if hasattr(held, "is_over") else self.end == "outage" and held.is_lost

    def blocking_work(self, held):
        self.in_thread(held)
        self.fail()

    async def async_work(self, held):
        if self.work == "task":
            await self.in_task(held)
        elif self.work == "group":
            await survive_a_failed_group()
            async with asyncio.TaskGroup() as group:
                group.create_task(self.in_task(held))
        else:
            thread = asyncio.get_running_loop().run_in_executor(None, self.in_thread, held)
            try:
                await asyncio.shield(thread)
            finally:
                if hasattr(held, "is_over"):  # `lead` must not leave work running
                    await thread
        self.fail()

    # ---- the ways to end --------------------------------------------------------------------

    def provoke(self):
        """Wait for the work to start, and bring about its end, unless that is a close."""
        self.started.acquire()
        if self.end == "sigterm":
            os.kill(os.getpid(), signal.SIGTERM)
        elif self.end == "outage":
            os.kill(self.node_pid, signal.SIGSTOP)
            self.skipped_seconds = TTL
            self.finished.wait()
            os.kill(self.node_pid, signal.SIGCONT)
        if self.end not in ("sigterm", "close"):
            self.may_end.set()
        if resumes(self.hold, self.work, self.end):
            self.started.acquire()

    # ---- the ways to hold -------------------------------------------------------------------

    async def hold_in_task(self, client):
        lock = client.lock("job", TTL, cancel_on_loss=self.hold != "unguarded")
        if self.hold == "run":
            await client.election("job").run(self.async_work, ttl_seconds=TTL)
        elif self.hold == "campaign":
            await client.election("job").campaign(self.async_work, ttl_seconds=TTL).__aenter__()
        elif self.hold == "acquire":
            await lock.acquire()
            try:
                await self.async_work(lock)
            finally:
                await lock.release()
        else:
            async with lock:
                await self.async_work(lock)

    async def async_main(self):
        async with Client(timeout_seconds=60) as client:
            task = asyncio.create_task(self.hold_in_task(client))
            await asyncio.to_thread(self.provoke)
            while self.end in ("sigterm", "exit"):  # noqa: ASYNC110 - until the program ends
                await asyncio.sleep(0.05)
            if self.end != "close":
                await asyncio.wait([task])
                while await client.get_lock("job"):  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
        self.may_end.set()
        (outcome,) = await asyncio.gather(task, return_exceptions=True)
        report(type(outcome).__name__)

    def hold_in_thread(self, client):
        lock = client.lock("job", TTL, cancel_on_loss=self.hold != "unguarded")
        if self.hold == "run":
            client.election("job").run(self.blocking_work, ttl_seconds=TTL)
        elif self.hold == "acquire":
            lock.acquire()
            try:
                self.blocking_work(lock)
            finally:
                lock.release()
        elif self.hold != "campaign":
            with lock:
                self.blocking_work(lock)

    def blocking_main(self):
        client = SyncClient(timeout_seconds=60)
        bystander = client.lock("bystander", 3 * TTL)
        bystander.acquire()
        with ThreadPoolExecutor() as pool, ExitStack() as stack:
            if self.hold == "campaign":
                campaign = client.election("job").campaign(self.blocking_work, ttl_seconds=TTL)
                stack.callback(campaign.open().close)
            if self.end == "sigterm":  # only the main thread can handle it
                pool.submit(self.provoke)
                self.hold_in_thread(client)
                while not self.may_end.wait(0.05):
                    pass
            holder = pool.submit(self.hold_in_thread, client)
            self.provoke()
            if self.end == "close":
                client.close()
                self.may_end.set()
            report(type(holder.exception()).__name__)
        if self.end != "close":
            bystander.release()
        while hands_over(self.hold, self.work, self.end) and self.observer.get_lock("job"):
            threading.Event().wait(0.05)


def resumes(hold, work, end):
    """Return whether the work is to start again. In an event loop, an exit ends the program."""
    has_failed = end == "error" or (end, work) == ("exit", "blocking")
    return hold in ("run", "campaign") if end == "outage" else hold == "campaign" and has_failed


def hands_over(hold, work, end):
    """Return whether the lock is released. Closing a `SyncClient` keeps it until the work ends."""
    is_left_to_ttl = end == "sigterm" or (end == "close" and work != "blocking")
    return hold in ("run", "campaign") or not is_left_to_ttl


async def survive_a_failed_group():
    async def fail():
        raise ZeroDivisionError

    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())


def report(event):
    os.write(1, f"{event}\n".encode())


if __name__ == "__main__":
    job = Job(*sys.argv[1:])
    if job.work == "blocking":
        job.blocking_main()
    else:
        asyncio.run(job.async_main())
