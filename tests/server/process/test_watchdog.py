"""A hung loop terminates the process, but a suspended process is not mistaken for one."""

import os
import signal
import subprocess
import sys
import threading
from time import monotonic
from types import SimpleNamespace

import pytest

from raftkv.server.process.watchdog import Watchdog


def test_hung_loop_terminates_the_process(capfd: pytest.CaptureFixture[str]) -> None:
    ended = threading.Event()
    watchdog = Watchdog(3.0, ended.set, beat_seconds=0.01)
    try:
        assert ended.wait(10.0)
    finally:
        watchdog.close()
    # The traceback is the only clue to the cause.
    assert "test_hung_loop" in capfd.readouterr().err


def test_running_loop_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """The loop beats as rarely as it may, for many times the limit."""
    ended, missed = threading.Event(), list[int]()
    watchdog = Watchdog(3.0, ended.set, beat_seconds=3600.0)
    watchdog.close()
    watchdog._thread.join()

    def wait(_seconds: float) -> bool:
        missed.append(watchdog._missed)
        if len(missed) % 3 == 1:
            watchdog.beat()
        return len(missed) > 30

    monkeypatch.setattr(watchdog, "_closed", SimpleNamespace(wait=wait))
    watchdog._run()
    assert missed == [0, *[1, 2, 3] * 10]
    assert not ended.is_set()


# The process never beats, and suspends itself when the watchdog starts to wait.
SUSPENDED = """
import signal, threading, types
from raftkv.server.process import watchdog

class Suspending(threading.Event):
    signals = [signal.SIGSTOP]

    def wait(self, timeout):
        if self.signals:
            signal.raise_signal(self.signals.pop())
        return super().wait(timeout)

watchdog.threading = types.SimpleNamespace(Event=Suspending, Thread=threading.Thread)
watchdog.Watchdog(20.0, lambda: print("ended", flush=True), beat_seconds=0.01)._thread.join()
"""


def test_suspended_process_still_has_the_whole_limit_to_beat() -> None:
    limit_seconds = 20 * 0.01
    command = [sys.executable, "-c", SUSPENDED]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
            threading.Event().wait(2 * limit_seconds)
            resumed_at = monotonic()
            process.send_signal(signal.SIGCONT)
            assert process.stdout.readline() == "ended\n"
            assert monotonic() - resumed_at >= limit_seconds
        finally:
            process.kill()
