"""A hung loop terminates the process, but a suspended process is not mistaken for one."""

import os
import signal
import subprocess
import sys
import threading

import pytest

from raftkv.server.watchdog import Watchdog


def test_hung_loop_terminates_the_process(capfd: pytest.CaptureFixture[str]) -> None:
    ended = threading.Event()
    watchdog = Watchdog(3.0, ended.set, beat_seconds=0.01)
    try:
        assert ended.wait(10.0)
    finally:
        watchdog.close()
    # The traceback is the only clue to the cause.
    assert "test_hung_loop" in capfd.readouterr().err


def test_running_loop_is_left_alone() -> None:
    ended, beats = threading.Event(), 0
    watchdog = Watchdog(1000.0, ended.set, beat_seconds=0.001)
    try:
        while watchdog._missed < 20 and beats < 10_000:
            beats += 1
            ended.wait(0.001)
        assert watchdog._missed >= 20
        watchdog.beat()
        assert watchdog._missed < 20
        assert not ended.is_set()
    finally:
        watchdog.close()


STOPPED = """
import sys, threading
from raftkv.server.watchdog import Watchdog
watchdog = Watchdog(20.0, beat_seconds=0.02)
print("runs", flush=True)
for line in sys.stdin:
    watchdog.beat()
    print("beats", flush=True)
"""


def test_suspended_process_survives() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", STOPPED], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stdout.readline() == "runs\n"
        os.kill(process.pid, signal.SIGSTOP)
        try:
            # Forty beats: twice the limit for a hung loop.
            threading.Event().wait(0.8)
        finally:
            os.kill(process.pid, signal.SIGCONT)
        process.stdin.write("\n")
        process.stdin.flush()
        assert process.stdout.readline() == "beats\n"
        process.stdin.close()
        assert process.wait(10) == 0
