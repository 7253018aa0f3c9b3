"""The back end for asyncio. A call runs in its caller's task, which a protocol wakes."""

import asyncio
import ssl
from collections.abc import Callable, Collection, Coroutine
from functools import partial
from math import inf
from typing import Any, Final, cast, override

from aiohappyeyeballs import start_connection

from raftkv.client.protocol.endpoints import Endpoint
from raftkv.client.runtime.home import Home
from raftkv.client.transport.base import Transport
from raftkv.client.transport.connection import Connection
from raftkv.client.transport.context import Context
from raftkv.client.transport.pool import Permits, Pool
from raftkv.client.transport.sockets import NEXT_ADDRESS_SECONDS, create_socket

# A connection stops reading once this much has arrived since its reader last asked for more.
_UNREAD_BYTES_MAX: Final = 256 << 10


class AsyncTransport(Transport):
    """It belongs to the event loop in which it is opened."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.connections: set[_AsyncConnection] = set()  # those that are not closed yet
        self.tasks: set[asyncio.Task[None]] = set()  # to be canceled on closing
        #: All connections read into this. Otherwise asyncio allocates as much for every read.
        self.buffer = memoryview(b"")
        self._home: Home | None = None

    def open(self) -> None:
        """Bind the transport to the running loop. Connections are opened on demand."""
        if self._home is not None and not self._home.loop.is_closed():
            self._home.check()
            return
        self._home = Home()
        self.loop = self._home.loop
        self.buffer = memoryview(bytearray(_UNREAD_BYTES_MAX))
        self._pool, self.connections, self.tasks = Pool(), set(), set()

    async def close(self, seconds: float) -> None:
        """Give the tasks of `Home.start` some time to release locks, then close everything."""
        home = self._home
        # After a fork, parent and child share one epoll instance. Closing a connection in the child
        # would unregister the socket, and the parent would never be woken for it again.
        if home is None or not home.is_left():
            self._home = None
            return
        try:
            await home.finish(seconds)
        finally:
            self._home = None
            for connection in list(self.connections):
                connection.close()
            for task in self.tasks:
                task.cancel()
            await asyncio.gather(*self.tasks, return_exceptions=True)
            await asyncio.sleep(0)  # asyncio closes the sockets in the loop's next iteration

    @override
    def now(self) -> float:
        return self.loop.time()

    @override
    def at_home(self) -> Home:
        if self._home is None:
            raise RuntimeError("the client is not open: use it as an async context manager")
        self._home.check()
        return self._home

    @override
    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:  # type: ignore[override]
        task = self.loop.create_task(work)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    @override
    async def run_blocking[Result](self, function: Callable[[], Result]) -> Result:
        return await asyncio.to_thread(function)

    @override
    def _connect(
        self, endpoint: Endpoint, tls: ssl.SSLContext | None, seconds: float
    ) -> Connection:
        return _AsyncConnection(self, endpoint, tls, seconds)

    @override
    async def _wait(self, connections: Collection[Connection], until: float) -> None:
        if not connections:
            await asyncio.sleep(until - self.now())
            return
        woken: asyncio.Future[None] = self.loop.create_future()
        for connection in cast("Collection[_AsyncConnection]", connections):
            if connection.error is not None or connection.parser.is_complete:
                return
            connection.wake_on_change(woken, until)
        await woken

    @override
    async def wait_for_permit(self, permits: Permits, ticket: object, until: float) -> None:
        woken: asyncio.Future[None] = self.loop.create_future()
        if permits.enter(ticket, partial(_wake, woken)):
            return
        timer = None if until == inf else self.loop.call_at(until, _wake, woken)
        try:
            await woken
        finally:
            if timer is not None:
                timer.cancel()


def _wake(woken: asyncio.Future[None] | None) -> None:
    if woken is not None and not woken.done():
        woken.set_result(None)


class _AsyncConnection(Connection, asyncio.BufferedProtocol):
    def __init__(
        self,
        owner: AsyncTransport,
        endpoint: Endpoint,
        tls: ssl.SSLContext | None,
        connect_seconds: float,
    ) -> None:
        super().__init__(endpoint, tls, connect_seconds)
        self._owner = owner
        self._transport: asyncio.Transport | None = None
        self._woken: asyncio.Future[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = inf
        self._unread_bytes = 0
        self._is_paused = False
        self._connecting = owner.start(self._connect())
        owner.connections.add(self)

    def wake_on_change(self, woken: asyncio.Future[None], until: float) -> None:
        self._woken, self._unread_bytes = woken, 0
        # Waking early is harmless, so one timer serves all the calls of a few seconds.
        if until < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._timer_at = self._owner.loop.call_at(until, self._on_timer), until
        if self._is_paused and self._transport is not None:
            self._is_paused = False
            self._transport.resume_reading()

    def _on_timer(self) -> None:
        self._timer, self._timer_at = None, inf
        _wake(self._woken)

    async def _connect(self) -> None:
        loop, resolver = self._owner.loop, self._owner.context.resolver
        try:
            lookup = resolver.look_up(self.endpoint.origin)
            found = lookup.result() if lookup.done() else await asyncio.wrap_future(lookup)
            self._resolved_at = loop.time()
            connected = await start_connection(
                resolver.in_turn(found),
                happy_eyeballs_delay=NEXT_ADDRESS_SECONDS,
                socket_factory=create_socket,
            )
            await loop.create_connection(lambda: self, sock=connected)
        except OSError as error:
            self._on_error(error)
            _wake(self._woken)

    @property
    @override
    def is_sending(self) -> bool:
        return self._transport is not None and self._transport.get_write_buffer_size() > 0

    @override
    def is_alive(self, now: float) -> bool:
        # A server that closes an idle connection may first send 408.
        return self.error is None and not self.parser.has_headers

    @override
    def close(self) -> None:
        self._owner.connections.discard(self)
        self._fail("the client was closed")
        if self._owner.loop.is_closed():  # the garbage collector has ended an abandoned call
            return
        if self._timer is not None:
            self._timer.cancel()
        if self._transport is None:
            self._connecting.cancel()
        else:
            self._transport.abort()
        _wake(self._woken)

    @override
    def _write(self, data: bytes) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    # ---- asyncio's interface ----------------------------------------------------------------

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's do not subclass it
        if self.error is not None:
            self._transport.abort()
            return
        self._socket = transport.get_extra_info("socket")
        self._transport.set_write_buffer_limits(0)  # so that `resume_writing` ends `is_sending`
        self._on_connected()
        _wake(self._woken)

    @override
    def get_buffer(self, sizehint: int) -> memoryview:
        return self._owner.buffer

    @override
    def buffer_updated(self, nbytes: int) -> None:
        self._on_data(self._owner.buffer[:nbytes])
        self._unread_bytes += nbytes
        if self._unread_bytes > _UNREAD_BYTES_MAX and not self.parser.is_complete:
            assert self._transport is not None
            self._is_paused = True
            self._transport.pause_reading()
        _wake(self._woken)

    @override
    def resume_writing(self) -> None:
        _wake(self._woken)

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = self._socket = None
        self._owner.connections.discard(self)
        if exc is None:
            self._on_end()
        else:
            self._on_error(exc)
        _wake(self._woken)
