"""Probes `/livez` and samples the memory of some nodes, from a process of its own.

That process runs this file. It imports only the standard library and does no other work, so a slow
response is caused by the node and not by a busy client. It prints the peaks since its last output
for each line of its input, and once more when the input ends.
"""

import json
import os
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from socket import create_connection, socket
from subprocess import PIPE, Popen
from threading import Event, Lock
from time import perf_counter
from typing import BinaryIO, Final, NamedTuple, Protocol

_SECONDS_MAX: Final = 120.0
_REQUEST: Final = b"GET /livez HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")


class Peaks(NamedTuple):
    """The highest values seen on one node."""

    livez_seconds: float = 0.0
    resident_bytes: int = 0
    private_bytes: int = 0  # without mapped files, which the kernel can evict


class _Node(Protocol):
    @property
    def port(self) -> int: ...

    @property
    def pid(self) -> int: ...


class Probe:
    """A running probe process. The caller must call `stop`."""

    def __init__(self, nodes: Sequence[_Node], interval_seconds: float) -> None:
        targets = [f"{node.port}:{node.pid}" for node in nodes]
        command = [sys.executable, "-I", __file__, str(interval_seconds), *targets]
        self._process = Popen(command, stdin=PIPE, stdout=PIPE, stderr=PIPE, bufsize=0)
        self.take()  # wait until it runs

    def take(self) -> list[Peaks]:
        """Return each node's peaks since the last call."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(b"\n")
        return self._parse(line) if (line := self._process.stdout.readline()) else self.stop()

    def stop(self) -> list[Peaks]:
        """Wait for the probes in flight, and return the last peaks. Raise if any probe failed."""
        output, errors = self._process.communicate()
        if self._process.returncode != 0:
            reason = errors.decode().strip().rpartition("\n")[2]
            raise RuntimeError(f"the probe failed: {reason}")
        return self._parse(output)

    @staticmethod
    def _parse(line: bytes) -> list[Peaks]:
        return [Peaks(*each) for each in json.loads(line)]


class _Target:
    """One node, as seen by the probe process."""

    def __init__(self, connection: socket, pid: int) -> None:
        self._connection = connection
        self._memory = Path(f"/proc/{pid}/statm")
        self._peaks = Peaks()
        self._lock = Lock()

    def probe(self, interval_seconds: float, stopped: Event) -> None:
        with self._connection, self._connection.makefile("rb") as responses:
            while True:
                began = perf_counter()
                self._connection.sendall(_REQUEST)
                _read_response(responses)
                self._raise(Peaks(perf_counter() - began))
                if stopped.wait(interval_seconds):
                    return

    def sample_memory(self) -> None:
        resident, mapped = map(int, self._memory.read_bytes().split()[1:3])
        self._raise(Peaks(0.0, resident * _PAGE_BYTES, (resident - mapped) * _PAGE_BYTES))

    def take(self) -> Peaks:
        self.sample_memory()
        with self._lock:
            peaks, self._peaks = self._peaks, Peaks()
        return peaks

    def _raise(self, seen: Peaks) -> None:
        with self._lock:
            self._peaks = Peaks(*map(max, self._peaks, seen, strict=True))


def _read_response(responses: BinaryIO) -> None:
    status, length = responses.readline(), 0
    while (line := responses.readline()).strip():
        name, _, value = line.partition(b":")
        if name.lower() == b"content-length":
            length = int(value)
    responses.read(length)
    if not status.startswith(b"HTTP/1.1 200"):
        raise ConnectionError(f"/livez failed: {status.decode().strip() or 'connection closed'}")


def main() -> None:
    interval_seconds, stopped = float(sys.argv[1]), Event()
    targets = [
        _Target(create_connection(("127.0.0.1", int(port)), _SECONDS_MAX), int(pid))
        for port, pid in (argument.split(":") for argument in sys.argv[2:])
    ]

    def sample_memory() -> None:  # in its own thread, because a stalled node may be growing
        while not stopped.wait(2 * interval_seconds):
            for target in targets:
                target.sample_memory()

    def report() -> None:
        print(json.dumps([target.take() for target in targets]), flush=True)

    with ThreadPoolExecutor(len(targets) + 1) as pool:
        threads = [pool.submit(target.probe, interval_seconds, stopped) for target in targets]
        threads.append(pool.submit(sample_memory))
        try:
            for _ in sys.stdin:
                report()
        finally:
            stopped.set()
    for thread in threads:
        thread.result()
    report()


if __name__ == "__main__":
    main()
