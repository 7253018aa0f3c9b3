"""Threads and tasks of four processes compete for a semaphore, while nodes and processes fail.

Half of the processes may run the client of an earlier release.

Each attempt of a worker writes keys such as ``log/PROCESS/ROLE/NUMBER/EVENT``. A holder's "start"
and "end" are fenced, so it held its permit between their revisions. The checks use only revisions,
and neither clocks nor the names of permits. The seed chooses the faults, the hold times and the
cancellations; the operating system still chooses the interleaving.
"""

import os
import signal
import subprocess
import sys
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from itertools import accumulate, count, product
from pathlib import Path
from random import Random

from raftkv.client import SyncClient
from tests.client.contention import inject
from tests.client.semaphore_worker import LIMIT, NAME, WAIT_SECONDS
from tests.support.event_loops import in_a_thread
from tests.support.proxy import Proxy
from tests.support.waiting import WaitError, until_sync

QUEUE = f"{NAME}/semaphore/queue"
PATIENT = [role for role, seconds in WAIT_SECONDS.items() if seconds is None]
STRIKES = list(product([signal.SIGKILL, signal.SIGSTOP], ["holder", "waiter"]))
HEALED_HOLDS_MIN = 3
# How often one rival may pass one waiter. "ask" is written shortly before the waiter queues, and an
# election makes it queue again, so a fair semaphore does not guarantee 0.
OVERTAKES_MAX = 3


class History:
    """What the log shows. The faults were over at the revision ``healed_at``."""

    def __init__(self, client, healed_at=float("inf")):
        attempts, self.counts = defaultdict(dict), Counter()
        for item in client.range("log/"):
            _, process, role, number, event = item.key.decode().split("/")
            attempts[process, role, number][event] = item.create_revision
            self.counts[event] += 1
        holds = [(key[:2], events) for key, events in attempts.items() if "start" in events]

        steps = [(events["start"], -1) for _, events in holds]  # sorts before an end
        steps += [(events.get("end", events["start"]), 1) for _, events in holds]
        self.peak = -min(accumulate(step for _, step in sorted(steps)), default=0)

        waits = [(worker, events) for worker, events in holds if events.get("ask", 0) > healed_at]
        self.healed_holds = Counter(worker for worker, events in waits if "end" in events)
        overtakes = Counter(
            (own["ask"], rival)
            for ((_, role), own), (rival, other) in product(waits, waits)
            if role in PATIENT and own["ask"] < other["ask"] and other["start"] < own["start"]
        )
        self.overtakes = max(overtakes.values(), default=0)

        self.violations = {}
        if self.peak > LIMIT:
            self.violations["limit"] = f"{self.peak} holders at one revision"
        if self.counts["late"]:
            self.violations["fence"] = "a paused holder wrote after its permit had expired"
        if self.overtakes > OVERTAKES_MAX:
            self.violations["order"] = f"one rival passed one waiter {self.overtakes} times"


class Run:
    def __init__(self, stack, client, urls, random, *, mutant, released):
        self.released = released
        self.stack, self.client, self.urls = stack, client, urls
        self.random, self.mutant = random, mutant
        self.numbers, self.processes = count(), {}
        for kind in ("threads", "threads", "tasks", "tasks"):
            self.start(kind)

    def start(self, kind):
        name = f"{kind}-{next(self.numbers)}"
        # Of each kind, one runs the release, also after a restart.
        is_released = self.released and not any(
            each.startswith(kind) and each.endswith("-released") for each in self.processes
        )
        environment = os.environ | ({"PYTHONPATH": str(self.released)} if is_released else {})
        name += "-released" * bool(is_released)
        arguments = [name, kind, str(self.random.random()), self.mutant, *self.urls]
        self.processes[name] = self.stack.enter_context(
            subprocess.Popen(
                [sys.executable, "-m", "tests.client.semaphore_worker", *arguments],
                cwd=Path(__file__).parents[2],
                env=environment,
                stdin=subprocess.PIPE,
                bufsize=0,
            )
        )
        self.stack.callback(self.processes[name].kill)

    def locks_of(self, name):
        return [lock.name for lock in self.client.list_locks() if lock.owner.startswith(f"{name}@")]

    def strike(self, number, victim, kind):
        """Kill a process or pause it past its TTL, while it has a holder or the first waiter."""
        name = self.random.choice([each for each in self.processes if each.startswith(kind)])
        process = self.processes[name]
        if victim == "holder":
            process.stdin.write(f"{number.name}\n".encode())
        else:
            until_sync(lambda: QUEUE in self.locks_of(name), what="a turn", interval_seconds=0.05)
            process.send_signal(number)
        if number == signal.SIGKILL:
            until_sync(process.poll, what=f"{name} is killed")
            assert self.processes.pop(name).returncode == -number
            self.start(kind)
        else:
            flags = os.WUNTRACED | os.WNOHANG
            until_sync(lambda: os.waitpid(process.pid, flags)[0], what=f"{name} is paused")
            until_sync(lambda: not self.locks_of(name), what="expiry", interval_seconds=0.1)
            process.send_signal(signal.SIGCONT)

    def until(self, condition, what, healed_at):
        """Return the history as soon as it meets ``condition`` or shows a violation."""

        def check():
            assert not [name for name, each in self.processes.items() if each.poll() is not None]
            history = History(self.client, healed_at)
            return (history.violations or condition(history)) and history

        return until_sync(check, 90, what=what, interval_seconds=0.5)

    def has_served_all(self, history):
        workers = product(self.processes, PATIENT)
        return all(history.healed_holds[worker] >= HEALED_HOLDS_MIN for worker in workers)


def contend(cluster, seed, *, faults, mutant="", released=None):
    """Strike a process during each fault of a node, then heal, and return the `History`."""
    random = Random(seed)
    with ExitStack() as stack:
        client = stack.enter_context(SyncClient(cluster.endpoints, timeout_seconds=60))
        fronts = [stack.enter_context(in_a_thread(partial(Proxy, u))) for u in cluster.endpoints]
        run = Run(
            stack, client, [front.url for front in fronts], random, mutant=mutant, released=released
        )
        # Every four faults cover all strikes.
        plan = []
        with ThreadPoolExecutor(1) as pool:
            for fault in faults:
                if not plan:
                    kinds = random.sample(["threads", "tasks"] * 2, 4)
                    plan = [(*each, kind) for each, kind in zip(STRIKES, kinds, strict=True)]
                    random.shuffle(plan)
                injection = pool.submit(inject, Random(random.random()), cluster, fronts, fault)
                run.strike(*plan.pop())
                injection.result()
        if mutant:  # When it first misbehaves is a matter of chance.
            return run.until(lambda _: False, "the mutant is caught", healed_at=0)

        # A loss cancels a task before it writes, and an outage can hide the refusal of a thread.
        for _ in range(5):
            if not History(client).counts["refused"]:
                run.strike(signal.SIGSTOP, "holder", "threads")
                with suppress(WaitError):
                    until_sync(lambda: History(client).counts["refused"], 5, interval_seconds=0.2)

        until = partial(run.until, healed_at=client.put("healed", "").revision)
        until(run.has_served_all, "no waiter starves")
        until(lambda history: history.peak == LIMIT, "the limit is reached")
        history = until(lambda history: history.counts["canceled"], "a task is canceled")
        if history.violations:
            return history
        for process in run.processes.values():
            process.stdin.write(b"finish\n")
        history = until(lambda history: history.counts["idle"] == len(run.processes), "all finish")
        until_sync(
            lambda: not (client.list_locks() or client.list_leases()),
            what="no lock or lease is left",
            interval_seconds=0.1,
        )
        return history
