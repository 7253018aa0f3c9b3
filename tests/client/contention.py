"""Many threads and tasks compete for a lock and an election, while nodes and holders fail.

Each `Program` stands for a process, with a client and an event loop of its own. The seed chooses
the faults, pauses and cancellations; the operating system still chooses the interleaving.
"""

import asyncio
import gc
import os
import signal
import threading
import weakref
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from random import Random

from raftkv.client import Client, ClientError, SyncClient
from tests.support.event_loops import in_a_thread
from tests.support.proxy import CLIENT, Proxy
from tests.support.waiting import WaitError, until_sync

TTL_SECONDS = 1.5
LASTING_SECONDS = 600
LOCK, ELECTION = "lock", "election"


class Ledger:
    """Records who is inside, and the violations, by the name of the check."""

    def __init__(self):
        self.violations = {}
        self.counts = Counter()
        self._changed = threading.Condition()
        self._inside = {LOCK: [], ELECTION: []}
        self._latest = {LOCK: 0, ELECTION: 0}

    @contextmanager
    def holding(self, name, token, is_told):
        with self._changed:
            # A holder can be paused on its way in. The earlier one is the one with the lower token.
            for other in self._inside[name]:
                earlier, was_told = min(other, (token, is_told), key=lambda each: each[0])
                self.counts[f"{name} takeovers"] += 1
                if not was_told():
                    self.violations[f"{name} overlap"] = f"{earlier} was not told of its loss"
            self._inside[name].append((token, is_told))
            self._latest[name] = max(self._latest[name], token)
            self.counts[f"{name} holds"] += 1
            self._changed.notify_all()
        try:
            yield
        finally:
            with self._changed:
                self._inside[name].remove((token, is_told))

    def is_former(self, name, token):
        return self._latest[name] > token

    def pause(self, name, token):
        """Block until there is another holder, or for a while if none comes."""
        with self._changed:
            self._changed.wait_for(lambda: self.is_former(name, token), 2 * TTL_SECONDS)

    @contextmanager
    def writing(self, name, token):
        was_former = self.is_former(name, token)
        self.counts[f"{name} late writes"] += was_former
        with suppress(ClientError):
            yield
            if was_former:
                self.violations[f"{name} fence"] = f"{token} wrote after its successor had entered"

    def left_normally(self, token, was_former):
        if was_former:
            self.violations["silent loss"] = f"the block of {token} raised nothing"


class Program:
    def __init__(self, urls, ledger, seed, healed, stopping):
        self.urls, self.ledger, self.random = urls, ledger, Random(seed)
        self.healed, self.stopping = healed, stopping
        # The leader's own address would bypass the balancer.
        self.options = {"timeout_seconds": 3, "prefer_leader": False}

    def should_pause(self, name):
        needs_one = self.ledger.counts[f"{name} late writes"] == 0
        return not self.healed.is_set() and self.random.random() < (0.5 if needs_one else 0.02)

    # ---- threads ----------------------------------------------------------------------------

    def run_threads(self):
        with SyncClient(self.urls, **self.options) as client, ThreadPoolExecutor(4) as pool:
            lock = client.lock(LOCK, TTL_SECONDS, wait_seconds=3)
            jobs = [pool.submit(self.lock_in_thread, client, lock) for _ in range(3)]
            jobs.append(pool.submit(self.drop_references))
            while not self.stopping.is_set():
                lead = partial(self.lead_in_thread, client)
                with client.election(ELECTION).campaign(lead, ttl_seconds=TTL_SECONDS):
                    self.stopping.wait(self.random.uniform(0.5, 4))
            for job in jobs:
                job.result()

    def work_in_thread(self, client, name, token, held):
        if self.should_pause(name):  # stops the renewals too, like a pause of the whole process
            client._thread._loop.result().call_soon_threadsafe(self.ledger.pause, name, token)
            self.ledger.pause(name, token)
        with self.ledger.writing(name, token):
            client.append(f"log/{name}", f"{token} ", fence=held.fence)

    def lock_in_thread(self, client, lock):
        while not self.stopping.is_set():
            with suppress(ClientError):
                with lock:
                    token = lock.token
                    with self.ledger.holding(LOCK, token, lambda: lock.is_lost):
                        self.work_in_thread(client, LOCK, token, lock)
                        was_former = self.ledger.is_former(LOCK, token)
                self.ledger.left_normally(token, was_former)

    def drop_references(self):
        """Hold a lock through a client that only the garbage collector can still find."""
        while not self.stopping.wait(self.random.uniform(0.5, 2)):
            lock = SyncClient(self.urls, **self.options).lock(LOCK, TTL_SECONDS)
            with suppress(ClientError):
                if lock.acquire(timeout=3):
                    reference, token, lost = weakref.ref(lock), lock.token, lock.lost
                    del lock
                    with self.ledger.holding(LOCK, token, lost.is_set):
                        gc.collect()
                    self.ledger.counts["dropped references"] += 1
                    if (lock := reference()) is None:
                        self.ledger.violations["lock collected"] = f"{token} was not released"
                    else:
                        lock.release()

    def lead_in_thread(self, client, term):
        with self.ledger.holding(ELECTION, term.token, lambda: term.is_over):
            self.work_in_thread(client, ELECTION, term.token, term)
            while not term.wait(0.2):
                self.work_in_thread(client, ELECTION, term.token, term)

    # ---- tasks ------------------------------------------------------------------------------

    def run_tasks(self):
        asyncio.run(self.main())

    async def main(self):
        async with Client(self.urls, **self.options) as client:
            lock = client.lock(LOCK, TTL_SECONDS, wait_seconds=3)
            lead = partial(self.lead_in_task, client)
            run = partial(client.election(ELECTION).run, lead, ttl_seconds=TTL_SECONDS)
            works = [partial(self.lock_in_task, client, lock)] * 3 + [run]
            await asyncio.gather(*map(self.repeat, works))
        await self.cancel_at_every_await()
        await asyncio.sleep(0)
        if left := asyncio.all_tasks() - {asyncio.current_task()}:
            self.ledger.violations["tasks left"] = repr(left)

    async def cancel_at_every_await(self):
        """These never expire during the test, so whatever a cancellation leaves is found."""
        async with Client(self.urls, timeout_seconds=60, prefer_leader=False) as client:
            for block in (
                client.lock("lasting", LASTING_SECONDS, wait_seconds=1),
                client.lease(LASTING_SECONDS),
            ):
                step = 0
                while await cancel_at(step, partial(enter_and_leave, block)):
                    step += 1
                    # Closing the client would cut a slow cleanup short.
                    while cleanup := client._check_loop()._background:
                        await asyncio.wait(cleanup)

    async def repeat(self, work):
        while not self.stopping.is_set():
            step = self.random.randrange(12) if self.random.random() < 0.5 else None
            self.ledger.counts["cancellations"] += await cancel_at(step, work, self.stopping)

    async def work_in_task(self, client, name, token, held):
        if self.should_pause(name):
            self.ledger.pause(name, token)  # blocks the event loop
        with self.ledger.writing(name, token):
            await client.append(f"log/{name}", f"{token} ", fence=held.fence)

    async def lock_in_task(self, client, lock):
        async with lock:
            token = lock.token
            with self.ledger.holding(LOCK, token, lambda: lock.is_lost):
                await self.work_in_task(client, LOCK, token, lock)
                was_former = self.ledger.is_former(LOCK, token)
        self.ledger.left_normally(token, was_former)

    async def lead_in_task(self, client, term):
        with self.ledger.holding(ELECTION, term.token, lambda: term.is_over):
            await self.work_in_task(client, ELECTION, term.token, term)


async def enter_and_leave(block):
    async with block:
        await asyncio.sleep(0)


class CanceledAt:
    """Awaits a coroutine, and cancels its task when it is suspended for the ``step``-th time."""

    def __init__(self, step, coroutine):
        self._step, self._coroutine = step, coroutine

    def __await__(self):
        resume, suspensions = partial(self._coroutine.send, None), 0
        while True:
            try:
                awaited = resume()
            except StopIteration:
                return
            if suspensions == self._step:
                asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
            suspensions += 1
            try:
                yield awaited
                resume = partial(self._coroutine.send, None)
            except BaseException as error:  # noqa: BLE001 - passed on
                resume = partial(self._coroutine.throw, error)


async def cancel_at(step, work, stopping=None):
    """Run ``work`` in a task, and return whether it was canceled."""

    async def run():
        with suppress(ClientError):
            await CanceledAt(step, work())

    task = asyncio.create_task(run())
    while not (await asyncio.wait([task], timeout=0.2))[0]:
        if stopping is not None and stopping.is_set():
            task.cancel()
    if not task.cancelled():
        task.result()
    return task.cancelled()


def inject(random, cluster, fronts, fault):
    """Break one node for a while."""
    node = random.choice(cluster.nodes)
    with ExitStack() as repairs:
        if fault == "kill":
            node.stop()
            repairs.callback(node.start)
        elif fault == "freeze":
            os.kill(node._process.pid, signal.SIGSTOP)
            repairs.callback(os.kill, node._process.pid, signal.SIGCONT)
        else:
            for front in fronts:
                front.links.cut(CLIENT, node.url)
                repairs.callback(front.links.heal)
        threading.Event().wait(random.uniform(1, 3))


def contend(cluster, seed, *, url_count, faults, cleanup_seconds=30):
    """Run until the faults are over and every check was exercised."""
    random, ledger = Random(seed), Ledger()
    healed, stopping = threading.Event(), threading.Event()
    groups = [cluster.endpoints] if url_count == 1 else [[url] for url in cluster.endpoints]

    with ExitStack() as stack:
        fronts = [stack.enter_context(in_a_thread(partial(Proxy, *urls))) for urls in groups]
        threads_before = set(threading.enumerate())
        urls = [front.url for front in fronts]
        with ThreadPoolExecutor(4) as pool:
            programs = [Program(urls, ledger, random.random(), healed, stopping) for _ in range(4)]
            jobs = [pool.submit(each.run_threads) for each in programs[:2]]
            jobs += [pool.submit(each.run_tasks) for each in programs[2:]]
            try:
                for fault in faults:
                    inject(random, cluster, fronts, fault)
                    threading.Event().wait(random.uniform(0.5, 2))
                needed = (
                    f"{LOCK} late writes",
                    f"{ELECTION} late writes",
                    "cancellations",
                    "dropped references",
                )
                until_sync(lambda: all(map(ledger.counts.get, needed)), 90, what=ledger.counts)
                healed.set()
                before = ledger.counts.copy()
                holds = (f"{LOCK} holds", f"{ELECTION} holds")
                until_sync(lambda: all(ledger.counts[n] > before[n] for n in holds), 90)
            finally:
                healed.set()
                stopping.set()
            for job in jobs:
                job.result()
        gc.collect()  # closes the clients that are no longer used
        try:
            until_sync(lambda: set(threading.enumerate()) <= threads_before, cleanup_seconds)
        except WaitError:
            ledger.violations["threads left"] = repr(set(threading.enumerate()) - threads_before)

    with SyncClient(cluster.endpoints, timeout_seconds=30) as client:
        # An outage can prevent a release, so short TTLs get the time to run out.
        with suppress(WaitError):
            until_sync(
                lambda: all(lease.ttl_seconds == LASTING_SECONDS for lease in client.list_leases()),
                45,
            )
        with suppress(WaitError):
            until_sync(lambda: not client.list_leases(), cleanup_seconds)
        locks = client.list_locks()
        if locks:
            ledger.violations["locks left"] = repr(locks)
        if leases := {each.id for each in client.list_leases()} - {each.lease for each in locks}:
            ledger.violations["leases left"] = repr(leases)
        for item in client.range("log/"):
            tokens = [int(word) for word in item.text.split()]
            if tokens != sorted(tokens):
                ledger.violations[f"{item.key[4:].decode()} fence"] = "the log is out of order"
    return ledger
