"""A fork server that starts test nodes quickly and makes sure that none outlives the tests.

Importing the server takes most of a node's startup time, so one helper process imports it once and
forks a node per request. When the test process exits for any reason, the helper sees the end of
its input, kills the remaining nodes and deletes their data.
"""

import atexit
import gc
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

_launchers: Final[dict[int, "Launcher"]] = {}  # by PID, because a forked process needs its own
_creating: Final = threading.Lock()


class Launcher:
    """The test process's handle on the helper. Requests and responses are lines of JSON."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._owner = os.getpid()
        self._sequence = 0
        self._process = subprocess.Popen(  # noqa: S603 - our own module
            [sys.executable, "-P", "-c", f"from {__name__} import serve; serve()"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            # Nodes read their settings from RAFTKV_* variables.
            env={name: text for name, text in os.environ.items() if not name.startswith("RAFTKV_")},
            # Ctrl-C must reach only the tests, which then clean up.
            start_new_session=True,
        )
        atexit.register(self._close)
        #: A temporary directory that the helper deletes when it exits.
        self.directory = Path(self._call("directory"))

    def start(self, arguments: Sequence[str], log: Path) -> int:
        """Run `raftkv` with ``arguments``, appending its output to ``log``; return its PID."""
        return int(self._call("start", list(arguments), str(log)))

    def is_running(self, pid: int) -> bool:
        return bool(self._call("poll", pid))

    def kill(self, pid: int) -> None:
        """Kill a node and wait until it has exited."""
        self._call("kill", pid)

    def _call(self, *request: object) -> Any:  # noqa: ANN401 - JSON
        requests, responses = self._process.stdin, self._process.stdout
        assert requests is not None
        assert responses is not None
        with self._lock, suppress(BrokenPipeError):
            self._sequence += 1
            requests.write(json.dumps([self._sequence, *request]).encode() + b"\n")
            requests.flush()
            # Skip the responses to calls that Ctrl-C or a test's timeout interrupted.
            for sequence, result in map(json.loads, responses):
                if sequence == self._sequence:
                    return result
        raise RuntimeError("the process that starts RaftKV's test nodes has exited")

    def _close(self) -> None:
        if os.getpid() == self._owner:
            # Closing the pipe is not enough, because a forked process may still have it open.
            self._process.communicate(b'[0, "exit"]\n')


def launcher() -> Launcher:
    """Return this process's launcher, starting it on first use."""
    with _creating:
        if os.getpid() not in _launchers:
            _launchers[os.getpid()] = Launcher()
        return _launchers[os.getpid()]


def serve() -> None:
    """Run the helper process."""
    import raftkv.cli.main  # noqa: PLC0415 - preloaded here, but not in the test process
    import raftkv.server.process.lifecycle  # noqa: F401, PLC0415
    from raftkv.__main__ import main  # noqa: PLC0415

    gc.freeze()  # otherwise garbage collection in a node would copy the shared pages
    if _handle_requests():
        main()


def _handle_requests() -> bool:
    """Return True in each forked node, and False in the helper once it has cleaned up."""
    directory = tempfile.mkdtemp(prefix="raftkv-test-")
    running: set[int] = set()
    # This pipe is the nodes' standard input, so they stop even if this process is killed.
    lifeline, keep_alive = os.pipe()
    with suppress(BrokenPipeError):
        for line in sys.stdin:
            sequence, *request = json.loads(line)
            result: object = None
            match request:
                case ["directory"]:
                    result = directory
                case ["start", arguments, log]:
                    result = pid = os.fork()
                    if pid == 0:
                        os.close(keep_alive)
                        _become_node(arguments, lifeline, log)
                        return True
                    running.add(pid)
                case ["poll", pid]:
                    if pid in running and os.waitpid(pid, os.WNOHANG)[0]:
                        running.remove(pid)
                    result = pid in running
                case ["kill", pid]:
                    _kill(running, pid)
                case _:
                    break
            os.write(1, json.dumps([sequence, result]).encode() + b"\n")
    for pid in list(running):
        _kill(running, pid)
    shutil.rmtree(directory, ignore_errors=True)
    return False


def _kill(running: set[int], pid: int) -> None:
    if pid in running:  # not reaped yet, so the PID cannot have been reused
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        running.remove(pid)


def _become_node(arguments: list[str], lifeline: int, log: str) -> None:
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    for source, target in ((lifeline, 0), (output, 1), (output, 2)):
        os.dup2(source, target)
    sys.argv = ["raftkv", *arguments, "--stop-at-eof"]
