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
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

_launchers: Final[dict[int, Launcher]] = {}  # by PID, because a forked process needs its own
_creating: Final = threading.Lock()


class ForkedNode:
    """A node's process, with the same `pid`, `poll` and `kill` as `subprocess.Popen`."""

    def __init__(self, pid: int, call: Callable[[str, int], int | None]) -> None:
        self.pid = pid
        self._call = call
        self._exit_code: int | None = None

    def poll(self) -> int | None:
        if self._exit_code is None:
            self._exit_code = self._call("poll", self.pid)
        return self._exit_code

    def kill(self) -> None:
        """Kill the process and wait until it has exited."""
        if self._exit_code is None:
            self._exit_code = self._call("kill", self.pid)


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

    def start(self, arguments: Sequence[str], log: Path) -> ForkedNode:
        """Run `raftkv` with ``arguments``, appending its output to ``log``."""
        return ForkedNode(self._call("start", list(arguments), str(log)), self._call)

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
    import raftkv.cli.start.node  # noqa: F401, PLC0415
    from raftkv.__main__ import main  # noqa: PLC0415

    gc.freeze()  # otherwise garbage collection in a node would copy the shared pages
    if _handle_requests():
        main()


def _handle_requests() -> bool:
    """Return True in each forked node, and False in the helper once it has cleaned up."""
    directory = tempfile.mkdtemp(prefix="raftkv-test-")
    exit_codes: dict[int, int | None] = {}  # by PID; None while the node runs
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
                    exit_codes[pid] = None
                case ["poll", pid]:
                    result = _reap(exit_codes, pid, os.WNOHANG)
                case ["kill", pid]:
                    result = _kill(exit_codes, pid)
                case _:
                    break
            os.write(1, json.dumps([sequence, result]).encode() + b"\n")
    for pid in exit_codes:
        _kill(exit_codes, pid)
    shutil.rmtree(directory, ignore_errors=True)
    return False


def _reap(exit_codes: dict[int, int | None], pid: int, options: int = 0) -> int | None:
    if exit_codes[pid] is None:
        has_exited, status = os.waitpid(pid, options)
        if has_exited:
            exit_codes[pid] = os.waitstatus_to_exitcode(status)
    return exit_codes[pid]


def _kill(exit_codes: dict[int, int | None], pid: int) -> int | None:
    if exit_codes[pid] is None:  # not reaped yet, so the PID cannot have been reused
        os.kill(pid, signal.SIGKILL)
    return _reap(exit_codes, pid)


def _become_node(arguments: list[str], lifeline: int, log: str) -> None:
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    for source, target in ((lifeline, 0), (output, 1), (output, 2)):
        os.dup2(source, target)
    sys.argv = ["raftkv", *arguments, "--stop-at-eof"]
