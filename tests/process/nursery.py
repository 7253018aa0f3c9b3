"""A fork server that starts nodes without paying for their imports.

Importing takes about as long as a typical test. Each forked child runs the `raftkv` entry point
with its own arguments, environment, files and working directory.
"""

import atexit
import gc
import json
import os
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Sequence
from functools import cache
from multiprocessing.connection import wait
from pathlib import Path
from typing import BinaryIO

import raftkv.cli.main
import raftkv.server.process.lifecycle  # noqa: F401 - preloaded for the nodes
from raftkv.__main__ import main

_NUMBER = struct.Struct("<i")


class Forked:
    """A forked node, with the interface of `subprocess.Popen`."""

    def __init__(self, status_fd: int) -> None:
        """Read the PID from ``status_fd``. The exit code follows when the process exits."""
        self.returncode: int | None = None
        self._status_fd = status_fd
        self.pid = self._read()

    def __del__(self) -> None:
        os.close(self._status_fd)

    def poll(self) -> int | None:
        return self._wait(0)

    def wait(self, timeout: float | None = None) -> int:
        code = self._wait(timeout)
        if code is None:
            raise subprocess.TimeoutExpired("a forked node", timeout)
        return code

    def _wait(self, seconds: float | None) -> int | None:
        if self.returncode is None and wait([self._status_fd], seconds):
            self.returncode = self._read()
        return self.returncode

    def kill(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)

    def _read(self) -> int:
        data = os.read(self._status_fd, _NUMBER.size)
        assert data, "the nursery ended"
        return _NUMBER.unpack(data)[0]


def start(
    arguments: Sequence[str], output: BinaryIO, errors: BinaryIO
) -> Forked | subprocess.Popen[bytes]:
    """Run `raftkv` with ``arguments``, redirecting its output to the given files."""
    if sys.platform != "linux":  # macOS has no SOCK_SEQPACKET for local sockets
        command = [sys.executable, "-m", "raftkv", *arguments]
        return subprocess.Popen(command, stdout=output, stderr=errors)
    status_fd, report_fd = os.pipe()
    try:
        request = json.dumps([["raftkv", *arguments], dict(os.environ), str(Path.cwd())]).encode()
        socket.send_fds(_nursery(), [request], [output.fileno(), errors.fileno(), report_fd])
    finally:
        os.close(report_fd)
    return Forked(status_fd)


@cache
def _nursery() -> socket.socket:
    """Start the fork server, which exits with this process, and return its socket."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        number = theirs.fileno()
        command = [sys.executable, "-m", __name__, str(number)]
        # The test that is running may have changed the working directory.
        process = subprocess.Popen(command, pass_fds=[number], cwd=Path(__file__).parents[2])

    def end() -> None:
        ours.close()
        process.wait()

    atexit.register(end)
    return ours


def _serve(line: socket.socket) -> None:
    """Serve fork requests. Returns in each forked node, and when the socket closes."""
    gc.freeze()  # otherwise garbage collection in a node would copy the shared pages
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # reap the supervisors automatically
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # exit with the tests, not on Ctrl-C
    while True:
        request, fds, _, _ = socket.recv_fds(line, 1 << 20, 3)
        if not request:
            return
        if os.fork() == 0:
            line.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            _supervise(fds[2])
            _become(*fds[:2], *json.loads(request))
            return
        for number in fds:
            os.close(number)


def _supervise(report_fd: int) -> None:
    """Fork the node and report its PID and exit code. Returns only in the node."""
    node = os.fork()
    if node == 0:
        os.close(report_fd)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        return
    os.write(report_fd, _NUMBER.pack(node))
    _, status = os.waitpid(node, 0)
    try:
        os.write(report_fd, _NUMBER.pack(os.waitstatus_to_exitcode(status)))
    finally:
        os._exit(0)


def _become(
    output: int, errors: int, argv: list[str], environment: dict[str, str], directory: str
) -> None:
    nothing = os.open(os.devnull, os.O_RDONLY)
    os.dup2(nothing, 0)
    os.dup2(output, 1)
    os.dup2(errors, 2)
    for number in (nothing, output, errors):
        os.close(number)
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(directory)
    sys.argv = argv


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv.pop())))
    if len(sys.argv) > 1:
        main()
