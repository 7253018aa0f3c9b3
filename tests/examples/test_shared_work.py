"""The recipes for a periodic job and for partitions, in processes that are paused and killed.

The guarantees are checked against the store's history. They also hold if a slow machine lets a lock
expire by accident.
"""

import signal
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack

import pytest

from tests.examples.support import EXAMPLES
from tests.support.timing import time_limit
from tests.support.waiting import until_sync

pytestmark = [pytest.mark.long, pytest.mark.process]

PERIOD = 60
FIRST = 1000 * PERIOD
PARTITIONS = 8

# Runs an example with a short TTL and the test's clock. While the file `hold` exists, a job or step
# does not return, and announces that with a file `held-PID`. The file `fail` makes one raise.
DRIVER = """
import importlib, os, pathlib, sys, time, types

examples, name, function, skew = sys.argv[1:]
sys.path.insert(0, examples)
example = importlib.import_module(name)
original = getattr(example, function)

def held(*arguments):
    while os.path.exists("hold"):
        pathlib.Path(f"held-{os.getpid()}").touch()
        time.sleep(0.02)
    if os.path.exists("fail"):
        os.remove("fail")
        raise RuntimeError("the work has failed")
    return original(*arguments)

def now():
    return int(pathlib.Path("clock").read_text()) + int(skew)

setattr(example, function, held)
example.time = types.SimpleNamespace(time=now, sleep=time.sleep)
example.TTL_SECONDS = 2
example.main()
"""


class Replicas:
    """Processes that share a directory, through which the test controls them."""

    def __init__(self, stack, directory):
        self._stack, self._directory = stack, directory
        self._logs = {}
        self.hold, self.fail = directory / "hold", directory / "fail"

    def run(self, *arguments):
        log = self._directory / f"{len(self._logs)}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                [sys.executable, *arguments], cwd=self._directory, stdout=output, stderr=output
            )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        self._logs[process] = log
        return process

    def periodic_job(self, skew=0):
        return self.run("-c", DRIVER, EXAMPLES, "periodic_job", "job", str(skew))

    def partitions(self):
        return self.run("-c", DRIVER, EXAMPLES, "partitions", "process", "0")

    def log(self, process):
        return self._logs[process].read_text()

    def set_clock(self, seconds):
        new = self._directory / "clock.new"
        new.write_text(str(seconds))
        new.replace(self._directory / "clock")

    def wait_until_held(self, process):
        until_sync((self._directory / f"held-{process.pid}").exists, what="it is in its work")


@pytest.fixture
def replicas(raftkv_client, tmp_path):
    """Depends on the store, so that the processes find it and end before it does."""
    with ExitStack() as stack:
        yield Replicas(stack, tmp_path)


def pid_of(name):
    """Return the process ID in a worker's name, or in the name of a lock's owner."""
    return int(name.partition("/")[0].rpartition(":")[2])


def history(client, prefix):
    """Return all changes under ``prefix`` so far."""
    end = client.put(f"{prefix}end", "").revision
    events = []
    with client.watch(prefix=prefix, from_revision=0) as watch:
        while (event := watch.get(time_limit(60))).revision < end:
            events.append(event)
    return events


def terminate(process):
    process.terminate()
    assert process.wait(time_limit(30)) == 128 + signal.SIGTERM


# ---- the periodic job ----------------------------------------------------------------------


def wait_for_candidates(client, *processes):
    def candidates():
        lock = client.get_lock("reports/leader")
        return lock and {pid_of(owner) for owner in (lock.owner, *lock.waiters)}

    until_sync(lambda: candidates() == {each.pid for each in processes})


def wait_for_periods(client, count):
    def next_start():
        return int(item.text) if (item := client.get("reports/next")) else 0

    until_sync(lambda: next_start() >= FIRST + count * PERIOD, what=f"{count} periods are done")


def reports(client):
    events = history(client, "reports/")
    return [event.item.text for event in events if event.key == b"reports/latest"]


def check_periods(client, count):
    wait_for_periods(client, count)
    assert reports(client) == [f"the report of {FIRST + each * PERIOD}" for each in range(count)]


def test_periodic_job_runs_as_a_program(raftkv_client, replicas):
    replica = replicas.run(EXAMPLES / "periodic_job.py")
    until_sync(lambda: raftkv_client.get("reports/latest"))
    terminate(replica)
    start = int(raftkv_client.get("reports/next").text) - PERIOD
    assert reports(raftkv_client)[-1] == f"the report of {start}"


def test_restarts_and_clocks_neither_repeat_nor_skip_a_period(raftkv_client, replicas):
    replicas.set_clock(FIRST + PERIOD - 1)
    first = replicas.periodic_job()
    check_periods(raftkv_client, 1)
    terminate(first)

    ahead = replicas.periodic_job(skew=5)
    check_periods(raftkv_client, 2)
    behind = replicas.periodic_job(skew=-5)  # still in the first period
    wait_for_candidates(raftkv_client, ahead, behind)
    terminate(ahead)
    until_sync(raftkv_client.election("reports/leader").leader)
    check_periods(raftkv_client, 2)

    replicas.set_clock(FIRST + 2 * PERIOD + 30)
    check_periods(raftkv_client, 3)
    terminate(behind)

    replicas.set_clock(FIRST + 5 * PERIOD)
    replicas.periodic_job()
    check_periods(raftkv_client, 6)


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "paused"])
def test_an_interrupted_job_is_completed_once(raftkv_client, replicas, fault):
    replicas.set_clock(FIRST)
    replicas.hold.touch()
    first = replicas.periodic_job()
    replicas.wait_until_held(first)
    first.send_signal(fault)

    replicas.set_clock(FIRST + PERIOD)  # the unfinished period is over by now
    second = replicas.periodic_job()
    replicas.wait_until_held(second)
    assert reports(raftkv_client) == []
    replicas.hold.unlink()
    check_periods(raftkv_client, 2)

    if fault == signal.SIGSTOP:
        first.send_signal(signal.SIGCONT)
        wait_for_candidates(raftkv_client, first, second)  # so it has tried to save its result
        check_periods(raftkv_client, 2)


def test_a_job_that_raises_is_retried(raftkv_client, replicas):
    replicas.set_clock(FIRST)
    replicas.fail.touch()
    replica = replicas.periodic_job()
    check_periods(raftkv_client, 1)
    assert "the work has failed" in replicas.log(replica)


def test_periodic_job_survives_an_outage(raftkv_server, raftkv_client, replicas):
    replicas.set_clock(FIRST)
    replicas.hold.touch()
    first = replicas.periodic_job()
    replicas.wait_until_held(first)

    raftkv_server.nodes[0].stop()
    replicas.hold.unlink()
    second = replicas.periodic_job()
    until_sync(lambda: "no longer the leader" in replicas.log(first))
    replicas.set_clock(FIRST + 2 * PERIOD)
    raftkv_server.nodes[0].start()

    wait_for_candidates(raftkv_client, first, second)
    check_periods(raftkv_client, 3)


# ---- partitions ----------------------------------------------------------------------------


def wait_for_balance(client, *workers):
    """Wait until these workers have equal shares, and have advanced every partition."""
    since = client.list("partitions/").revision

    def is_balanced():
        items = client.range("partitions/checkpoints/")
        saved = [item for item in items if item.mod_revision > since]
        shares = Counter(pid_of(item.json()["worker"]) for item in saved)
        return (
            len(saved) == PARTITIONS
            and shares.keys() == {each.pid for each in workers}
            and max(shares.values()) - min(shares.values()) <= 1
        )

    until_sync(is_balanced, what="the partitions are balanced", interval_seconds=0.05)


def check_checkpoints(client):
    """Only a partition's one owner has saved its checkpoints, and none is skipped or repeated."""
    owners, offsets = {}, Counter()
    for event in history(client, "partitions/"):
        _, kind, partition = event.key.decode().split("/")
        if kind == "owners" and event.kind == "delete":
            del owners[partition]
        elif kind == "owners":
            assert owners.setdefault(partition, event.item.text) == event.item.text
        elif kind == "checkpoints":
            offsets[partition] += 1
            expected = {"offset": offsets[partition], "worker": owners.get(partition)}
            assert event.item.json() == expected
    assert len(offsets) == PARTITIONS


def test_partitions_follow_workers_that_join_and_leave(raftkv_client, replicas):
    workers = []
    for _ in range(3):
        workers.append(replicas.run(EXAMPLES / "partitions.py"))
        wait_for_balance(raftkv_client, *workers)

    leaving = workers.pop(0)
    terminate(leaving)
    # It has released everything, so nobody waits for a TTL.
    assert leaving.pid not in {pid_of(lock.owner) for lock in raftkv_client.list_locks()}
    assert raftkv_client.count("partitions/workers/") == 2
    wait_for_balance(raftkv_client, *workers)
    check_checkpoints(raftkv_client)


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "paused"])
def test_the_partitions_of_an_interrupted_worker_move(raftkv_client, replicas, fault):
    first, second = replicas.partitions(), replicas.partitions()
    wait_for_balance(raftkv_client, first, second)
    replicas.hold.touch()
    replicas.wait_until_held(first)
    first.send_signal(fault)
    until_sync(lambda: raftkv_client.count("partitions/workers/") == 1)
    replicas.hold.unlink()
    wait_for_balance(raftkv_client, second)

    if fault == signal.SIGSTOP:
        first.send_signal(signal.SIGCONT)  # it finishes its step, and tries to save that
        wait_for_balance(raftkv_client, first, second)
    check_checkpoints(raftkv_client)


def test_partitions_survive_an_outage(raftkv_server, raftkv_client, replicas):
    first = replicas.partitions()
    wait_for_balance(raftkv_client, first)

    raftkv_server.nodes[0].stop()
    second = replicas.partitions()
    until_sync(lambda: all("cannot rebalance" in replicas.log(each) for each in (first, second)))
    raftkv_server.nodes[0].start()

    wait_for_balance(raftkv_client, first, second)
    check_checkpoints(raftkv_client)
