"""Idle connections, and the permits that limit how many are in use."""

import os
from collections import OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Final
from weakref import WeakValueDictionary

from raftkv.client.protocol.endpoints import Endpoint
from raftkv.client.runtime.threads import native_lock
from raftkv.client.transport.connection import Connection

#: The calls of one kind that run concurrently, and the connections that are kept for later ones.
CONNECTIONS_MAX: Final = 100
#: How many of those may be large writes, and how many lists. The others remain for small calls.
BULK_CONNECTIONS_MAX: Final = 90
_IDLE_SECONDS_MAX: Final = 15.0


def open_files_max() -> float:
    """Return the limit of this process. It is only 256 on macOS, unless the user raises it."""
    limit = os.sysconf("SC_OPEN_MAX") if hasattr(os, "sysconf") else -1
    return limit if limit > 0 else inf


class Permits:
    """Lets a limited number of calls run, and queues the others in their order of arrival."""

    def __init__(self, size: float) -> None:
        #: When a call last ended with a response. Waiting counts against a timeout only from then.
        self.progress_at = -inf
        self.size = size
        self._running: set[object] = set()
        self._waiting: OrderedDict[object, Callable[[], object]] = OrderedDict()
        self._lock = native_lock()

    @property
    def running_count(self) -> int:
        return len(self._running)

    def is_running(self, call: object) -> bool:
        return call in self._running

    def enter(self, call: object, wake: Callable[[], object] | None = None) -> bool:
        """Return whether ``call`` may run now. If not, ``wake`` is called once it may."""
        with self._lock:
            if len(self._running) < self.size or call in self._running:
                self._running.add(call)
                return True
            if wake is not None:
                self._waiting[call] = wake
            return False

    def leave(self, call: object) -> None:
        """Return the permit of ``call`` or end its wait, wherever it was interrupted."""
        with self._lock:
            self._running.discard(call)
            if self._waiting:
                self._waiting.pop(call, None)
            while self._waiting and len(self._running) < self.size:
                following, wake = self._waiting.popitem(last=False)
                self._running.add(following)
                wake()


class Places(Permits):
    """The places of one client in the queue of one lock."""

    def __init__(self) -> None:
        super().__init__(1)
        self.has_timeouts = False
        self.spare_max = 0.0  # a waiter takes a spare connection while fewer than these are in use
        self.connected: set[object] = set()  # those that have one of `LockWaits.connections`
        self.on_spare: set[object] = set()  # those that have one of `LockWaits.spare`


class LockWaits:
    """The permits of the waiters for locks; see `raftkv.client.locks.places`."""

    def __init__(self, connections_max: int) -> None:
        self.connections = Permits(connections_max)
        self.spare = Permits(max(1, connections_max // 2))
        # Reads share their permits with acquisitions and releases, and may take half of them.
        self.reads = Permits(max(1, connections_max // 2))
        self.by_name: WeakValueDictionary[str, Places] = WeakValueDictionary()
        self.reading: set[object] = set()


class Pool:
    """The idle connections, by endpoint and by whether they are on the node's fast path.

    A node moves a connection to its slower parser permanently with the first request that needs it.
    So those requests get connections of their own.

    Threads share this without a lock, because a deque's methods are atomic.
    """

    def __init__(self) -> None:
        self._idle: dict[tuple[Endpoint, bool], deque[Connection]] = {}  # the oldest comes first
        self.is_closed = False

    def take(self, endpoint: Endpoint, now: float, *, is_fast: bool) -> Connection | None:
        idle = self._idle.get((endpoint, is_fast))
        while idle:
            try:
                connection = idle.pop()
            except IndexError:
                break
            if connection.generation == endpoint.generation and connection.is_alive(now):
                return connection
            connection.close()
        return None

    def put(self, connection: Connection, now: float, *, is_fast: bool) -> None:
        connection.idle_since, connection.generation = now, connection.endpoint.generation
        kind = connection.endpoint, is_fast
        idle = self._idle.get(kind)
        if idle is None:
            idle = self._idle.setdefault(kind, deque())
        idle.append(connection)
        try:
            if self.is_closed:  # by another thread, while this call was running
                self.close()
            elif now - idle[0].idle_since > _IDLE_SECONDS_MAX:
                idle.popleft().close()
            elif sum(map(len, self._idle.values())) > CONNECTIONS_MAX:
                self.shrink_towards(CONNECTIONS_MAX)
        except IndexError:  # another thread has taken it
            pass

    def shrink_towards(self, count: float) -> None:
        """Close one connection if more than ``count`` are idle."""
        kinds = tuple(self._idle.values())
        if sum(map(len, kinds)) > max(count, 0):
            with suppress(IndexError):
                max(kinds, key=len).popleft().close()

    def close(self) -> None:
        self.is_closed = True
        self.close_idle()

    def close_idle(self) -> None:
        for idle in list(self._idle.values()):
            with suppress(IndexError):
                while True:
                    idle.pop().close()
