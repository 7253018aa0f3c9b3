"""Unique ports for test processes.

They are below the kernel's ephemeral range, so a restarted node finds its port free. Each xdist
worker has its own share, because a port is bound only some time after it is found free.
"""

import os
import random
import socket
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import islice

_PORTS = range(15_000, 30_000)


def share(worker: int, workers: int) -> range:
    """Return the port range of a worker, numbered from 0."""
    worker %= workers  # a replacement for a crashed worker gets the next number
    length = len(_PORTS) // workers
    return _PORTS[worker * length : (worker + 1) * length]


def cycle(ports: range, start: int) -> Iterator[int]:
    """Cycle through ``ports``, starting at index ``start``."""
    while True:
        yield from ports[start:]
        yield from ports[:start]


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


_OWN = share(
    int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")),
    int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")),
)
_next = cycle(_OWN, random.SystemRandom().randrange(len(_OWN)))


def free_port() -> int:
    """Return a free port that has not been handed out before."""
    return free_ports([0])


def free_ports(offsets: Sequence[int]) -> int:
    """Reserve free ports at all ``offsets`` from a base port, and return the base."""
    for first in _next:
        candidates = [first + offset for offset in offsets]
        if candidates[-1] in _OWN and all(map(_is_free, candidates)):
            deque(islice(_next, candidates[-1] - first), maxlen=0)
            return first
    raise AssertionError("unreachable: the port iterator is infinite")
