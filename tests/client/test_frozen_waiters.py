"""A process that stops responding delays the others briefly, however many threads wait in it."""

import signal
import subprocess
import sys
import time

import pytest

from tests.client.locking import client
from tests.support.timing import IS_TIMED, time_limit
from tests.support.waiting import until_sync

__all__ = ["client"]

WORKER = """
import sys, threading
from raftkv.client import SyncClient

def job():
    client = SyncClient(sys.argv[1], timeout_seconds=60)
    with eval(sys.argv[2]):
        pass

for _ in range(12):
    threading.Thread(target=job).start()
"""


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize(
    ("block", "queue", "seconds", "grants"),
    [
        ("client.lock('jobs', 4)", "jobs", 5, 1),
        ("client.semaphore('jobs', 1, ttl_seconds=600)", "jobs/semaphore/queue", 10, 0),
    ],
)
def test_delay_of_a_frozen_process(raftkv_server, client, *, block, queue, seconds, grants):
    def owners():
        lock = client.get_lock(queue)
        return {lock.owner, *lock.waiters} if lock else set()

    def has_left():
        granted.update(each.owner for each in client.list_locks() if "queue" not in each.name)
        return not owners()

    command, granted = [sys.executable, "-c", WORKER, raftkv_server.url, block], set()
    with subprocess.Popen(command) as worker:
        try:
            worker.send_signal(signal.SIGSTOP)
            with eval(block) as own:
                worker.send_signal(signal.SIGCONT)
                until_sync(lambda: len(owners() - {own.owner}) == 12, time_limit(30))
                worker.send_signal(signal.SIGSTOP)
            started_at = time.monotonic()
            until_sync(has_left, time_limit(30), interval_seconds=0.05)
            assert not IS_TIMED or time.monotonic() - started_at < seconds
        finally:
            worker.kill()
    assert len(granted) == grants
