"""The recipe for one scheduler, on real servers that are reloaded, terminated and killed."""

import os
import re
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, suppress

import psutil
import pytest

from raftkv.client import ConditionFailedError, NotFoundError
from tests.examples.support import EXAMPLES
from tests.support.timing import IS_TIMED
from tests.support.waiting import until_sync

pytestmark = [pytest.mark.long, pytest.mark.process, pytest.mark.timeout(300)]

GUNICORN = "gunicorn scheduler:create_flask_app() --bind fd://{fd}"
SERVERS = {
    "gunicorn": GUNICORN,
    "gunicorn --preload": f"{GUNICORN} --preload",
    "uvicorn": "uvicorn --factory scheduler:create_fastapi_app --fd {fd}"
    " --timeout-worker-healthcheck 60",
}
LOCK = "leader/scheduler"


class Deployment:
    """Replicas of one server, which all append to one log."""

    def __init__(self, stack, server, directory, client):
        self._stack, self._server, self._client = stack, server, client
        self._directory = directory
        self.log = directory / "log"
        self.replicas = {}  # the number of workers, by master process

    def add(self, workers):
        listener = self._stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        command = SERVERS[self._server].format(fd=listener.fileno()).split()
        with self.log.open("a") as output:
            master = subprocess.Popen(
                [sys.executable, "-m", *command, "--workers", str(workers)],
                cwd=EXAMPLES,
                env={**os.environ, "HOME": str(self._directory)},
                pass_fds=[listener.fileno()],
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self._stack.enter_context(master)
        self._stack.callback(kill_group, master.pid)
        self.replicas[master] = workers
        self.settle()
        return master

    def events(self):
        found = re.findall(
            r"scheduler (\d+) (starts|ticks|stops)$", self.log.read_text(), re.MULTILINE
        )
        return [(int(pid), event) for pid, event in found]

    def leader(self):
        return [pid for pid, event in self.events() if event == "starts"][-1]

    def candidates(self):
        lock = self._client.get_lock(LOCK)
        owners = () if lock is None else (lock.owner, *lock.waiters)
        return {int(re.search(r":(\d+)/", owner)[1]) for owner in owners}

    def settle(self, without=frozenset()):
        """Wait until each worker is a candidate, and one of them runs its job."""
        running = [workers for master, workers in self.replicas.items() if master.poll() is None]
        count = len(running) if "--preload" in self._server else sum(running)
        until_sync(lambda: len(found := self.candidates()) == count and not found & without)
        until_sync(lambda: self.events()[-1:] and self.events()[-1][1] == "ticks")

    def terminate(self, pid):
        """Send SIGTERM, and wait for a successor that does not need the lock to expire."""
        leader = self.leader()
        os.kill(pid, signal.SIGTERM)
        # With --preload, gunicorn first stops its workers, which is slow on a busy machine.
        self.renew_until(lambda: (leader, "stops") in self.events())
        stopped_at = time.monotonic()
        self.renew_until(lambda: self.leader() != leader)
        if IS_TIMED:
            assert time.monotonic() - stopped_at < 10 / 3, "the lock was released late"
        if master := next((each for each in self.replicas if each.pid == pid), None):
            # Its workers may still pass the lock among themselves.
            self.renew_until(lambda: master.poll() is not None and psutil.pid_exists(self.leader()))
        self.settle(without={leader})

    def renew_until(self, condition):
        """Keep the lock from expiring while waiting, so that only a release can pass it on."""

        def renew_and_check():
            with suppress(ConditionFailedError, NotFoundError):
                if lock := self._client.get_lock(LOCK):
                    self._client.keep_lock_alive(LOCK, lock.token)
            return condition()

        until_sync(renew_and_check)


def kill_group(group):
    with suppress(ProcessLookupError):
        os.killpg(group, signal.SIGKILL)


@pytest.mark.parametrize("server", SERVERS)
def test_only_one_scheduler_runs(raftkv_client, tmp_path, server):
    is_preloaded = "--preload" in server
    with ExitStack() as stack:
        deployment = Deployment(stack, server, tmp_path, raftkv_client)
        first = deployment.add(4)

        workers = {each.pid for each in psutil.Process(first.pid).children()}
        if is_preloaded:
            until_sync(lambda: len(psutil.Process(first.pid).children()) == 4)
            workers = {each.pid for each in psutil.Process(first.pid).children()}
        first.send_signal(signal.SIGHUP)
        if is_preloaded:
            until_sync(lambda: not any(map(psutil.pid_exists, workers)))
        deployment.settle(without=workers)
        if not is_preloaded:
            deployment.terminate(deployment.leader())

        deployment.add(1)
        deployment.terminate(first.pid)

        second = next(each for each in deployment.replicas if each is not first)
        deployment.add(1)
        killed = deployment.leader()
        kill_group(second.pid)
        second.wait()
        until_sync(lambda: deployment.leader() != killed)
        deployment.settle(without={killed})
        events = deployment.events()

    running = None
    for pid, event in events:
        if event == "starts":
            assert running in (None, killed), events
            running = pid
        assert pid == running, events
        if event == "stops":
            running = None
    assert "cannot hand over yet" not in deployment.log.read_text()
