"""A node serves and exits although nobody reads its standard error."""

import os
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from urllib.request import urlopen

import pytest

from raftkv.client import SyncClient
from tests.support.ports import free_port
from tests.support.timing import time_limit

pytestmark = pytest.mark.long

NODE = """
from raftkv.__main__ import main
from raftkv.server.loop import line_queue

line_queue.LINES_WAITING_MAX = 1
main()
"""

HUNG_WHILE_LOGGING = """
import logging, threading
from raftkv.server.process.logs import LogContext, Output, configure_logging
from raftkv.server.process.watchdog import Watchdog

output = Output()
configure_logging(LogContext("n1"), "text", "info")
if {holds_lock}:
    logging.root.handlers[0].acquire()
Watchdog(1.0, beat_seconds=0.01, flush=output.flush)
threading.Event().wait()
"""


@pytest.fixture
def start():
    """Start Python programs whose standard error is a full pipe."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with suppress(BlockingIOError):
        while True:
            os.write(writer, b"x")
    os.set_blocking(writer, True)

    def start(*arguments):
        process = subprocess.Popen([sys.executable, "-c", *arguments], stderr=writer)
        stack.callback(stack.enter_context(process).kill)
        return process

    with os.fdopen(reader), os.fdopen(writer, "w"), ExitStack() as stack:
        yield start


def node(data, port):
    peer = f"127.0.0.1:{free_port()}"
    addresses = f"--addr=127.0.0.1:{port}", f"--peer-addr={peer}", f"--peers=n1={peer}"
    return NODE, "node", "--id=n1", f"--data={data}", "--audit=writes", *addresses


def test_a_node_serves_counts_its_lost_lines_and_stops(start, tmp_path):
    port = free_port()
    process = start(*node(tmp_path, port))
    with SyncClient(f"http://127.0.0.1:{port}", timeout_seconds=60) as client:
        for number in range(5):
            client.put("key", str(number))
    with urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10) as response:
        metrics = dict(line.rsplit(maxsplit=1) for line in response)
    assert float(metrics[b"raftkv_log_lines_lost_total"]) >= 1
    assert float(metrics[b"raftkv_audit_lines_lost_total"]) >= 4
    process.terminate()
    assert process.wait(time_limit(30)) == 0


def test_a_node_that_cannot_start_exits(start, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert start(*node(tmp_path, taken.getsockname()[1])).wait(time_limit(30)) == 1


@pytest.mark.parametrize("holds_lock", [False, True])
def test_the_watchdog_exits(start, holds_lock):
    assert start(HUNG_WHILE_LOGGING.format(holds_lock=holds_lock)).wait(time_limit(30)) == 1
