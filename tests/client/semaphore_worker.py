"""A process that competes for the semaphore; see `tests.client.semaphore_contention`.

    python -m tests.client.semaphore_worker NAME threads|tasks SEED MUTANT URL...

It reads orders from its input. After "SIGSTOP" or "SIGKILL", its next holder sends that signal to
the process. After "finish", it idles with an open client, which would keep renewing a leaked lock.
"""

import asyncio
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from functools import partial
from itertools import count
from queue import Empty, SimpleQueue
from random import Random

from raftkv.client import Client, ClientError, ConditionFailedError, LockLostError, SyncClient
from raftkv.client.locks.semaphores import Semaphore, SemaphoreCalls
from tests.client.contention import TTL_SECONDS, cancel_at

NAME, LIMIT = "jobs", 3
# By role. A client may queue only four waiters on the server, so more would not be served in order.
WAIT_SECONDS = {"patient1": None, "patient2": None, "timed": 1.0, "instant": 0}
OPTIONS = {"timeout_seconds": 3, "prefer_leader": False}  # the leader's address has no proxy


def with_extra_permit(self, name, limit, create=SemaphoreCalls.semaphore, **options):
    return create(self, name, limit + 1, **options)


REQUEST = Semaphore._request


async def ask_without_queue(self, **options):
    return await REQUEST(self, **options | {"wait_seconds": 0.0})


# By the check that must catch it.
MUTANTS = {
    "limit": (SemaphoreCalls, "semaphore", with_extra_permit),
    "order": (Semaphore, "_request", ask_without_queue),
}


class Program:
    def __init__(self, name, seed, urls):
        self.name, self.seed, self.urls = name, seed, urls
        self.signals, self.finishing = SimpleQueue(), threading.Event()

    def follow_orders(self):
        for order in map(str.strip, sys.stdin):
            if order == "finish":
                self.finishing.set()
            else:
                self.signals.put(signal.Signals[order])
        os._exit(1)  # the test is gone

    def attempts(self, create, shared, role):
        """Yield the semaphore, the log's prefix, the expected errors and the random generator."""
        random, wait_seconds = Random(f"{self.seed} {role}"), WAIT_SECONDS[role]
        expected = LockLostError if wait_seconds is None else ClientError
        for number in count():
            if self.finishing.is_set():
                return
            is_shared = wait_seconds is None and random.random() < 0.7
            semaphore = shared if is_shared else create(wait_seconds=wait_seconds)
            yield semaphore, f"log/{self.name}/{role}/{number}/", expected, random

    def creator(self, client):
        return partial(client.semaphore, NAME, LIMIT, ttl_seconds=TTL_SECONDS, label=self.name)

    def obey_signal(self):
        """Send the ordered signal, if there is one, and return whether this holder was paused."""
        with suppress(Empty):
            signal.raise_signal(self.signals.get_nowait())
            return True
        return False

    def run_threads(self):
        client = SyncClient(self.urls, **OPTIONS)
        create = self.creator(client)
        pool = ThreadPoolExecutor(len(WAIT_SECONDS))  # a block would delay a worker's traceback
        work = partial(self.in_thread, client, create, create())
        for job in as_completed([pool.submit(work, role) for role in WAIT_SECONDS]):
            job.result()
        client.put(f"log/{self.name}/main/0/idle", "")
        threading.Event().wait()

    def in_thread(self, client, create, shared, role):
        for semaphore, log, expected, random in self.attempts(create, shared, role):
            if role == "instant":  # it never waits, so it would spin
                self.finishing.wait(random.uniform(0, 0.5))
            else:
                with suppress(ClientError):
                    client.put(f"{log}ask", "")
            with suppress(expected), semaphore as permit, suppress(ClientError):
                client.put(f"{log}start", "", fence=permit.fence)
                self.finishing.wait(random.uniform(0, 0.3))
                was_paused = self.obey_signal()
                try:
                    client.put(f"{log}{'late' if was_paused else 'end'}", "", fence=permit.fence)
                except ConditionFailedError:
                    client.put(f"{log}{'refused' if was_paused else 'lost'}", "")

    async def run_tasks(self):
        async with Client(self.urls, **OPTIONS) as client:
            create = self.creator(client)
            await asyncio.gather(
                *map(partial(self.in_task, client, create, create()), WAIT_SECONDS)
            )
            await client.put(f"log/{self.name}/main/0/idle", "")
            await asyncio.Event().wait()

    async def in_task(self, client, create, shared, role):
        async def note(key):
            with suppress(ClientError):
                await client.put(key, "")

        async def hold(semaphore, log, expected, seconds):
            try:
                async with semaphore as permit:
                    with suppress(ClientError):
                        await client.put(f"{log}start", "", fence=permit.fence)
                        await asyncio.sleep(seconds)
                        event = "late" if self.obey_signal() else "end"
                        await client.put(f"{log}{event}", "", fence=permit.fence)
            except ClientError as error:  # which `cancel_at` would ignore
                assert isinstance(error, expected), error  # noqa: PT017

        for semaphore, log, expected, random in self.attempts(create, shared, role):
            if role == "instant":
                await asyncio.sleep(random.uniform(0, 0.5))
            else:
                await note(f"{log}ask")
            step = random.randrange(20) if random.random() < 0.3 else None
            if await cancel_at(
                step, partial(hold, semaphore, log, expected, random.uniform(0, 0.3))
            ):
                await note(f"{log}canceled")


if __name__ == "__main__":
    name, kind, seed, mutant, *urls = sys.argv[1:]
    if mutant:
        setattr(*MUTANTS[mutant])
    program = Program(name, seed, urls)
    threading.Thread(target=program.follow_orders, daemon=True).start()
    if kind == "threads":
        program.run_threads()
    else:
        asyncio.run(program.run_tasks())
