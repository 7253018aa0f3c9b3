"""The back end for threads and greenlets. A call runs on its caller's thread, which polls.

The sockets are non-blocking all the same, because a hedged call waits for several of them.
"""

import errno
import os
import select
import socket
import ssl
import threading
from collections.abc import Callable, Collection, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from importlib import import_module
from math import inf
from typing import Any, Final, cast, override

from raftkv.client.protocol.endpoints import Endpoint
from raftkv.client.runtime.clock import monotonic
from raftkv.client.runtime.home import Home, ThreadHome
from raftkv.client.runtime.threads import (
    POLL_SECONDS,
    ClosedError,
    Outcome,
    is_from_signal_handler,
    is_gevent_patched,
    wait_until,
)
from raftkv.client.transport.base import Transport
from raftkv.client.transport.connection import Connection
from raftkv.client.transport.context import Context
from raftkv.client.transport.pool import Permits
from raftkv.client.transport.sockets import NEXT_ADDRESS_SECONDS, Address, Resolver, create_socket

_READ: Final = getattr(select, "POLLIN", 1)
_WRITE: Final = getattr(select, "POLLOUT", 4)
_RECEIVE_BYTES: Final = 1 << 16
# How often a connection checks whether the lookup of its name has finished.
_LOOKUP_POLL_SECONDS: Final = 0.002
# A connection that has just delivered a response is not checked. Each system call passes the
# interpreter's lock to another thread, which costs more than the call itself.
_FRESH_SECONDS: Final = 0.005
_IN_PROGRESS: Final = (0, errno.EINPROGRESS, errno.EWOULDBLOCK)


def run_here[Result](call: Coroutine[Any, Any, Result]) -> Result:
    """Return the result of a coroutine that waits only through a `BlockingTransport`."""
    try:
        call.send(None)
    except StopIteration as done:
        result: Result = done.value
        return result
    raise AssertionError("a blocking call has waited for an event loop")


class BlockingTransport(Transport):
    """Any number of threads can share it, until it is closed. Each process needs its own."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._home = ThreadHome()

    def close(self, *, stays_usable: bool = False) -> None:
        """Close the idle connections. Unless it stays usable, running calls close their own."""
        if stays_usable:
            self._pool.close_idle()
        else:
            self._pool.close()

    @override
    def now(self) -> float:
        return monotonic()

    @override
    def at_home(self) -> Home:
        self._home.check()
        if self._pool.is_closed:
            raise ClosedError
        return self._home

    @override
    def start(self, work: Coroutine[Any, Any, None]) -> None:
        def run() -> None:
            with suppress(ClosedError):
                run_here(work)

        # Under gevent, this is a greenlet.
        threading.Thread(target=run, name="raftkv-discovery", daemon=True).start()

    @override
    async def run_blocking[Result](self, function: Callable[[], Result]) -> Result:
        return function()

    @override
    def _connect(
        self, endpoint: Endpoint, tls: ssl.SSLContext | None, seconds: float
    ) -> Connection:
        return _BlockingConnection(self.context.resolver, endpoint, tls, seconds)

    @override
    async def _wait(self, connections: Collection[Connection], until: float) -> None:
        # Short waits let a call notice `close`, and on Windows also Ctrl-C.
        seconds = min(until - monotonic(), POLL_SECONDS)
        ours = cast("Collection[_BlockingConnection]", connections)
        interests: dict[int, int] = {}
        for connection in ours:
            seconds = min(seconds, connection.add_interests(interests))
        ready = _poll(interests, max(seconds, 0.0))
        if self._pool.is_closed:
            raise ClosedError
        for connection in ours:
            connection.advance(ready)

    @override
    async def wait_for_permit(self, permits: Permits, ticket: object, until: float) -> None:
        woken: Future[None] = Outcome()
        if not permits.enter(ticket, partial(woken.set_result, None)):
            wait_until(woken, until)


def _poll(interests: dict[int, int], seconds: float) -> dict[int, int]:
    """Wait for the given events on each descriptor, and return those that have occurred."""
    module: Any = import_module("gevent.select") if is_gevent_patched() else select
    if hasattr(module, "poll"):  # Windows has none, and eventlet removes it
        poller = module.poll()
        for descriptor, events in interests.items():
            poller.register(descriptor, events)
        return dict(poller.poll(seconds * 1000))
    if not interests:  # Windows refuses to select nothing
        threading.Event().wait(seconds)
        return {}
    reading = [each for each, events in interests.items() if events & _READ]
    writing = [each for each, events in interests.items() if events & _WRITE]
    readable, writable, failed = module.select(reading, writing, writing, seconds)
    return dict.fromkeys(writable + failed, _WRITE) | dict.fromkeys(readable, _READ)


class _BlockingConnection(Connection):
    def __init__(
        self,
        resolver: Resolver,
        endpoint: Endpoint,
        tls: ssl.SSLContext | None,
        connect_seconds: float,
    ) -> None:
        super().__init__(endpoint, tls, connect_seconds)
        self._descriptor = -1
        self._unsent: bytes | memoryview = b""
        self._candidates: dict[int, socket.socket] = {}  # still connecting, by descriptor
        self._ready: dict[int, int] = {}
        self._connecting: Iterator[float] | None = self._connect(resolver)
        self._next_step_seconds = 0.0

    def add_interests(self, interests: dict[int, int]) -> float:
        """Add the events that the connection waits for, and return how long it can wait."""
        if self.error is not None or self.parser.is_complete:
            return 0.0
        if self._connecting is not None:
            interests.update(dict.fromkeys(self._candidates, _WRITE))
            return self._next_step_seconds
        # Read while sending, because a node may refuse a large body before it has all of it.
        interests[self._descriptor] = _READ | _WRITE if self._unsent else _READ
        return inf

    def advance(self, ready: dict[int, int]) -> None:
        """Do what the ``ready`` events allow."""
        try:
            if self._connecting is not None:
                self._ready = ready
                self._next_step_seconds = next(self._connecting, 0.0)
            elif self._socket is not None and self._descriptor in ready:
                if self._unsent:
                    self._write(b"")
                if data := self._socket.recv(_RECEIVE_BYTES):
                    self._on_data(data)
                else:
                    self._on_end()
        except BlockingIOError:
            pass
        except OSError as error:
            self._on_socket_error(error)

    def _on_socket_error(self, error: OSError) -> None:
        if is_from_signal_handler(error):
            raise error
        self._on_error(error)

    def _connect(self, resolver: Resolver) -> Iterator[float]:
        """Connect to the first address that accepts. Yield the longest time until the next step."""
        lookup = resolver.look_up(self.endpoint.origin)
        while not lookup.done():
            yield _LOOKUP_POLL_SECONDS
        untried = resolver.in_turn(lookup.result())
        next_at = self._resolved_at = monotonic()
        while self._socket is None:
            try:
                if untried and monotonic() >= next_at:
                    next_at = monotonic() + NEXT_ADDRESS_SECONDS
                    self._try_address(untried.pop(0))
                yield next_at - monotonic() if untried else inf
                self._take_connected()
            except OSError as error:
                if is_from_signal_handler(error) or not (untried or self._candidates):
                    raise
                next_at = monotonic()
        self._connecting = None
        self._close_candidates()
        self._on_connected()

    def _try_address(self, address: Address) -> None:
        candidate = create_socket(address)
        if (code := candidate.connect_ex(address[4])) not in _IN_PROGRESS:
            candidate.close()
            raise OSError(code, os.strerror(code))
        self._candidates[candidate.fileno()] = candidate

    def _take_connected(self) -> None:
        for descriptor in self._ready.keys() & self._candidates.keys():
            candidate = self._candidates.pop(descriptor)
            if code := candidate.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                candidate.close()
                raise OSError(code, os.strerror(code))
            self._socket, self._descriptor = candidate, descriptor
            return

    def _close_candidates(self) -> None:
        while self._candidates:
            self._candidates.popitem()[1].close()

    @property
    @override
    def is_sending(self) -> bool:
        return bool(self._unsent)

    @override
    def is_alive(self, now: float) -> bool:
        # Nothing is due on an idle connection, except its end.
        return now - self.idle_since < _FRESH_SECONDS or not _poll({self._descriptor: _READ}, 0.0)

    @override
    def close(self) -> None:
        self._connecting = None
        self._close_candidates()
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    @override
    def _write(self, data: bytes) -> None:
        unsent = self._unsent
        unsent = b"".join((unsent, data)) if unsent and data else data or unsent
        try:
            sent = 0 if self._socket is None else self._socket.send(unsent)
        except BlockingIOError, ConnectionError:  # the next read finds a response or the error
            sent = 0
        except OSError as error:
            self._on_socket_error(error)
            return
        self._unsent = memoryview(unsent)[sent:] if sent < len(unsent) else b""
