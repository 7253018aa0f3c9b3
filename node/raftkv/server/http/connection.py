"""HTTP connections: aiohttp's server and protocol with the deadlines and limits they lack.

aiohttp parses (llhttp) and runs one request of a connection at a time, pausing the socket when
32 requests wait behind it. Added here: a deadline for a request's head, a limit to the time an
answer may lie unread, who is let in when there are too many connections, problem+json where
aiohttp would answer with plain text, and what a drain needs: how many requests are in flight, and
closing idle connections.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from heapq import nsmallest
from time import perf_counter
from typing import Final, Protocol, cast

from aiohttp import web
from aiohttp.web_protocol import RequestHandler
from typing_extensions import override

from raftkv.server.api.problems import BODY_TIMEOUT, ApiProblem
from raftkv.server.api.settings import ApiSettings
from raftkv.server.metrics import Metrics
from raftkv.server.sockets import is_plain, limit_unread

_LOG: Final = logging.getLogger(__name__)

# Bytes that one connection may have sent beyond what is being handled: read, not yet parsed.
READ_BUFFER_BYTES: Final = 64 << 10

# Limits of a request's head. The first two differ, as aiohttp's error names the limit alone.
TARGET_BYTES_MAX: Final = 8190
HEADER_BYTES_MAX: Final = 8192  # of one
HEADERS_MAX: Final = 128

# A client answered this recently may be about to ask again, and keeps its place; so does one that
# connected so recently, and has not asked yet.
IDLE_SECONDS_MIN: Final = 2.0
SILENT_SECONDS_MIN: Final = 0.25
# Places for those who find every place taken by somebody who is not idle, and how long they have
# to ask their question.
GUESTS_MAX: Final = 16
GUEST_HEAD_SECONDS_MAX: Final = 2.0
# To look for idle connections takes a while if there are many: for so many at once, and not with
# every newcomer again if there are none.
_IDLE_FOUND_MAX: Final = 256
_LOOK_AGAIN_SECONDS: Final = 0.1
_TELL_AGAIN_SECONDS: Final = 600.0


class ClientConnection(Protocol):
    """What all connections of a listener have in common, whoever parses their requests."""

    @property
    def is_idle(self) -> bool:
        """Whether it waits for a request and owes no answer."""
        ...

    @property
    def idle_seconds(self) -> float:
        """For how long it has been idle; 0 if it is not, or is about to close."""
        ...

    @property
    def has_asked(self) -> bool:
        """Whether it ever sent a request."""
        ...

    @property
    def is_plain(self) -> bool:
        """Whether it is open and not encrypted."""
        ...

    def end(self) -> None:
        """Take no more requests: close at once if idle, else after the answer that is owed."""
        ...

    def force_close(self) -> None:
        """Close when what was written has left."""
        ...

    def abort(self) -> None:
        """Close at once, without a farewell that TLS would wait for."""
        ...


class LimitedServer(web.Server):
    """Makes a `Connection` for every accepted socket and keeps the list of them."""

    def __init__(
        self,
        handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]],
        error_response: Callable[[int, BaseException | None], web.StreamResponse],
        settings: ApiSettings,
        metrics: Metrics,
    ) -> None:
        """Serve with ``handler``; ``error_response`` answers what is not HTTP, and bugs."""
        # A client that goes away cancels its request: nothing else would ever end a long wait.
        super().__init__(handler, handler_cancellation=True)
        self.settings = settings
        self.error_response = error_response
        self.metrics = metrics
        # As of when they were looked for; the first to go last.
        self._idle: list[ClientConnection] = []
        self._looked_at = float("-inf")
        self._told_at = float("-inf")  # when it was logged last that there are too many

    @override
    def __call__(self) -> asyncio.Protocol:  # type: ignore[override]  # all that asyncio asks for
        return Connection(self)

    def admit(self, opening: int) -> asyncio.Protocol | None:
        """See `raftkv.server.listening.Admit`.

        When all places are taken, a newcomer gets that of a client that never asked anything, else
        that of the one that has been idle for longest. If nobody is idle, it is a guest: it may ask
        how the node is and change the cluster, and is told to come back later otherwise.
        """
        count, most = self.connection_count + opening, self.settings.connections_max
        if count < most:
            return self()
        if self._close_idle():
            self.metrics.connections_evicted.inc()
            return self()
        if count >= most + GUESTS_MAX:
            return None
        self.metrics.connections_refused.inc()
        now = perf_counter()
        if now - self._told_at >= _TELL_AGAIN_SECONDS:
            self._told_at = now
            _LOG.warning("clients are refused: all %d connections are in use", most)
        return Connection(self, GUEST_HEAD_SECONDS_MAX, is_guest=True)

    def refuse_plain(self) -> asyncio.Protocol:
        """For who speaks plain text where only TLS is served: its request gets a 400."""
        return Connection(self, GUEST_HEAD_SECONDS_MAX, needs_tls=True)

    @property
    def connection_count(self) -> int:
        """How many sockets are open."""
        return len(self._connections)

    @property
    def in_flight(self) -> int:
        """Connections with a request, or with an answer that has not left this process."""
        return sum(not connection.is_idle for connection in self.each_connection())

    def close_idle_connections(self) -> None:
        """Close the connections that wait for a next request: the end of a drain."""
        for connection in self.each_connection():
            if connection.is_idle:
                connection.force_close()

    def end_plain_connections(self) -> None:
        """Only TLS is served from now on. What is long under way gets a while to end."""
        plain = [connection for connection in self.each_connection() if connection.is_plain]
        for connection in plain:
            connection.end()

        def cut() -> None:
            for connection in plain:
                connection.force_close()

        if plain:
            asyncio.get_running_loop().call_later(self.settings.unread_seconds_max, cut)

    def each_connection(self) -> list[ClientConnection]:
        """All that are open."""
        return [each for each in self._connections if isinstance(each, Connection)]

    def take_over(
        self, transport: asyncio.Transport, data: bytes, head_seconds: float | None
    ) -> None:
        """Serve a connection that began elsewhere: its next bytes are ``data``.

        ``head_seconds`` are left for a head that is under way.
        """
        connection = Connection(self, head_seconds)
        transport.set_protocol(connection)
        connection.connection_made(transport)
        if data:
            connection.data_received(data)

    def _close_idle(self) -> bool:
        """Make room for another connection, if that harms nobody."""
        if self._close_one_found():
            return True
        now = perf_counter()
        if now - self._looked_at < _LOOK_AGAIN_SECONDS:
            return False
        self._looked_at = now
        self._idle = nsmallest(
            _IDLE_FOUND_MAX,
            filter(_may_go, self.each_connection()),
            key=lambda each: (each.has_asked, -each.idle_seconds),
        )
        self._idle.reverse()
        return self._close_one_found()

    def _close_one_found(self) -> bool:
        while self._idle:
            connection = self._idle.pop()
            if _may_go(connection):
                connection.abort()
                return True
        return False


def _may_go(connection: ClientConnection) -> bool:
    seconds_min = IDLE_SECONDS_MIN if connection.has_asked else SILENT_SECONDS_MIN
    return connection.idle_seconds >= seconds_min


class Connection(RequestHandler):
    """One client connection."""

    __slots__ = (
        "_first_head_seconds", "_head_deadline", "_limits", "_server", "is_guest", "needs_tls"
    )  # fmt: skip

    def __init__(
        self,
        server: LimitedServer,
        head_seconds_max: float | None = None,
        *,
        is_guest: bool = False,
        needs_tls: bool = False,
    ) -> None:
        """``head_seconds_max``: for the first head, if it is not the usual time.

        ``is_guest``: see `LimitedServer.admit`. ``needs_tls``: see `LimitedServer.refuse_plain`.
        """
        limits = server.settings
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            keepalive_timeout=limits.keepalive_seconds,
            access_log=None,  # type: ignore[arg-type]  # aiohttp's way to switch it off
            auto_decompress=False,
            lingering_time=limits.linger_seconds,
            read_bufsize=READ_BUFFER_BYTES,
            max_line_size=TARGET_BYTES_MAX,
            max_field_size=HEADER_BYTES_MAX,
            max_headers=HEADERS_MAX,
        )
        self.is_guest = is_guest
        self.needs_tls = needs_tls
        self._server = server
        self._limits = limits
        # Runs while a request's head is expected: from the start, and from a head's first byte.
        self._head_deadline: asyncio.TimerHandle | None = None
        self._first_head_seconds = head_seconds_max or limits.head_seconds_max

    @property
    def is_idle(self) -> bool:
        """Whether it waits for a request and owes no answer."""
        waiter = self._waiter
        if waiter is None or waiter.done() or self.transport is None:
            return False
        return not self.transport.get_write_buffer_size()

    @property
    def idle_seconds(self) -> float:
        """See `ClientConnection`."""
        if not self.is_idle:
            return 0.0
        # aiohttp sets its deadline for the next request whenever it begins to wait for one.
        idle_since = self._next_keepalive_close_time - self._keepalive_timeout
        return self._loop.time() - idle_since

    @property
    def has_asked(self) -> bool:
        """See `ClientConnection`."""
        return self._request_count > 0

    @property
    def is_plain(self) -> bool:
        """See `ClientConnection`."""
        return is_plain(self.transport)

    def end(self) -> None:
        """See `ClientConnection`."""
        if self.is_idle:
            self.force_close()
        else:
            self.close()

    def abort(self) -> None:
        """See `ClientConnection`."""
        transport = self.transport
        self.force_close()
        if transport is not None:
            transport.abort()

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports are no subclass of asyncio's.
        transport = cast("asyncio.Transport", transport)
        limit_unread(transport, self._limits.unread_seconds_max)
        super().connection_made(transport)
        self._expect_head(self._first_head_seconds)

    @override
    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        waiter = self._waiter
        # Without a waiter a request is at work, or the first one is yet to be waited for.
        is_at_work = self._request_count > 0 and (waiter is None or waiter.done())
        if self._messages or is_at_work:
            # A head is complete: what follows has deadlines of its own.
            if self._head_deadline is not None:
                self._head_deadline.cancel()
                self._head_deadline = None
        elif self._head_deadline is None:
            self._expect_head(self._limits.head_seconds_max)

    @override
    def connection_lost(self, exc: BaseException | None) -> None:
        if self._head_deadline is not None:
            self._head_deadline.cancel()
            self._head_deadline = None
        super().connection_lost(exc)

    @override
    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        if request.writer.output_size > 0:
            raise ConnectionError("an answer has begun and cannot be replaced") from exc
        response = self._server.error_response(status, exc)
        response.force_close()
        return response

    def _expect_head(self, seconds: float) -> None:
        self._head_deadline = self._loop.call_later(seconds, self.force_close)


def body_timeout(settings: ApiSettings) -> ApiProblem:
    """What a client is told whose body does not come."""
    detail = f"the body was not complete after {settings.body_seconds_max:g} s"
    return ApiProblem(BODY_TIMEOUT, detail)
