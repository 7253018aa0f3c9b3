"""Two replicas under uvicorn recover from a full outage, and hand over on SIGTERM."""

import itertools
import json
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest

from tests.examples.support import EXAMPLES
from tests.support.waiting import until_sync

pytestmark = [pytest.mark.long, pytest.mark.process]


class Replica:
    def __init__(self, stack, log):
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        command = ["-m", "uvicorn", "fastapi_cluster:app", "--fd", str(listener.fileno())]
        self.process = subprocess.Popen(
            [sys.executable, *command],
            cwd=EXAMPLES,
            pass_fds=[listener.fileno()],
            stdout=stack.enter_context(log.open("w")),
            stderr=subprocess.STDOUT,
        )
        stack.enter_context(self.process)
        stack.callback(self.process.kill)
        self.name = f"{socket.gethostname()}:{self.process.pid}"
        self.log = log
        self._address = listener.getsockname()

    def sees(self):
        """Return the registered replicas. This also waits for the startup."""
        with closing(HTTPConnection(*self._address, timeout=60)) as connection:
            connection.request("GET", "/")
            response = connection.getresponse()
            return set(json.loads(response.read())) if response.status == 200 else None


def test_replicas_recover_and_hand_over(raftkv_server, tmp_path):
    client, replicas = raftkv_server.client(timeout_seconds=30), {}
    election, numbers = client.election("leader/ticks"), itertools.count()

    def add_replica():
        replica = Replica(stack, tmp_path / f"{next(numbers)}.log")
        replicas[replica.name] = replica

    def are_registered():
        return all(each.sees() == set(replicas) for each in replicas.values())

    def has_standby():
        lock = client.get_lock("leader/ticks")
        return lock is not None and lock.waiters and election.leader() is not None

    def seconds_to_hand_over():
        until_sync(are_registered, 20)
        until_sync(has_standby, 20)
        leader = election.leader()
        signaled_at = time.monotonic()
        replicas.pop(leader.text).process.terminate()
        while leaders.get(60).token <= leader.token:
            pass
        return time.monotonic() - signaled_at

    with ExitStack() as stack:
        add_replica()
        add_replica()
        until_sync(are_registered, 20)
        leaders = stack.enter_context(election.observe())
        first = leaders.get(60)

        raftkv_server.nodes[0].stop()
        logs = [each.log for each in replicas.values()]
        until_sync(
            lambda: all("the lease could not be kept alive" in log.read_text() for log in logs), 20
        )
        until_sync(lambda: any("no longer the leader" in log.read_text() for log in logs), 20)
        raftkv_server.nodes[0].start()
        assert leaders.get(60).token > first.token
        client.delete("ticks")
        until_sync(lambda: client.get("ticks"), 20)

        # Waiting for the TTL would take at least 2 s every time. A busy machine is not always slow.
        attempts = [seconds_to_hand_over()]
        while attempts[-1] >= 1:
            assert len(attempts) < 8, attempts
            add_replica()
            attempts.append(seconds_to_hand_over())
        until_sync(are_registered, 20)
    assert not [log for log in tmp_path.glob("*.log") if "Traceback" in log.read_text()]
