"""Probes `/livez` and samples the memory of some nodes, from a process of its own.

`python probe.py PORT:PID...` prints an empty line when it is connected, runs until its standard
input ends, and then prints its results as JSON. It imports only the standard library and does no
other work, so a slow response is caused by the node and not by a busy client.
"""

import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from socket import create_connection, socket
from threading import Event
from time import perf_counter
from typing import BinaryIO, Final

_INTERVAL_SECONDS: Final = 0.005
_SECONDS_MAX: Final = 120.0
_REQUEST: Final = b"GET /livez HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")


def longest_response(connection: socket, stopped: Event) -> float:
    """Probe one node until ``stopped`` is set, and return its longest response time in seconds."""
    longest = 0.0
    with connection, connection.makefile("rb") as responses:
        while True:
            began = perf_counter()
            connection.sendall(_REQUEST)
            _read_response(responses)
            longest = max(longest, perf_counter() - began)
            if stopped.wait(_INTERVAL_SECONDS):
                return longest


def _read_response(responses: BinaryIO) -> None:
    status, length = responses.readline(), 0
    while (line := responses.readline()).strip():
        name, _, value = line.partition(b":")
        if name.lower() == b"content-length":
            length = int(value)
    responses.read(length)
    if not status.startswith(b"HTTP/1.1 200"):
        raise ConnectionError(f"/livez failed: {status.decode().strip() or 'connection closed'}")


def peak_memory(pids: list[int], stopped: Event) -> list[tuple[int, int]]:
    """Return each process's peak resident bytes, with and without mapped files."""
    peaks = [(0, 0)] * len(pids)
    while True:
        for index, pid in enumerate(pids):
            resident, mapped = map(int, Path(f"/proc/{pid}/statm").read_bytes().split()[1:3])
            peaks[index] = max(peaks[index][0], resident), max(peaks[index][1], resident - mapped)
        if stopped.wait(2 * _INTERVAL_SECONDS):
            return [(total * _PAGE_BYTES, private * _PAGE_BYTES) for total, private in peaks]


def main() -> None:
    nodes = [tuple(map(int, argument.split(":"))) for argument in sys.argv[1:]]
    connections = [create_connection(("127.0.0.1", port), _SECONDS_MAX) for port, _ in nodes]
    stopped = Event()
    with ThreadPoolExecutor(len(nodes) + 1) as pool:
        probes = [pool.submit(longest_response, each, stopped) for each in connections]
        memory = pool.submit(peak_memory, [pid for _, pid in nodes], stopped)
        print(flush=True)
        sys.stdin.read()
        stopped.set()
    results = zip(probes, memory.result(), strict=True)
    print(json.dumps([[probe.result(), *peaks] for probe, peaks in results]))


if __name__ == "__main__":
    main()
