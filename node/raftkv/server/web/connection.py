"""aiohttp's server and protocol, with the timeouts and limits that they lack.

aiohttp parses with llhttp, runs one request per connection at a time, and pauses the socket when 32
are queued. This module adds a timeout for the headers and for unread responses, admission control
at the connection limit, problem+json instead of plain-text errors, and support for draining.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from heapq import nsmallest
from math import inf
from time import perf_counter
from typing import Final, Protocol, cast, override

from aiohttp import web
from aiohttp.web_protocol import RequestHandler

from raftkv.server.api.settings import ApiSettings
from raftkv.server.loop.tracebacks import drop_traceback
from raftkv.server.metrics import Metrics
from raftkv.server.net.sockets import is_plain
from raftkv.server.net.unread import UnreadLimit
from raftkv.server.net.unsent import UnsentLimit
from raftkv.server.problems import BODY_TIMEOUT, ApiProblem

_LOG: Final = logging.getLogger(__name__)

# How much unparsed input is buffered for one connection.
READ_BUFFER_BYTES: Final = 64 << 10
# The time for a body starts again after each such part, so only a trickle times out.
_BODY_STEP_BYTES: Final = 64 << 10

# Limits on the request line and headers. The first two must differ, because aiohttp's error
# identifies the exceeded limit only by its value. Percent-encoding makes a key up to 24 KiB long. A
# target can hold four keys and a cursor, and a header holds at most one key.
TARGET_BYTES_MAX: Final = 128 << 10
HEADER_BYTES_MAX: Final = 32 << 10  # per header
HEADERS_MAX: Final = 128

# A connection is not evicted this soon after a response, or after connecting, because its next
# request may be on the way.
IDLE_SECONDS_MIN: Final = 2.0
SILENT_SECONDS_MIN: Final = 0.25
# Extra connections allowed when none can be evicted, and how long they have to send a request.
GUESTS_MAX: Final = 16
GUEST_HEADER_SECONDS_MAX: Final = 2.0
# Scanning for idle connections is slow, so collect many at a time, and rate-limit scans.
_CANDIDATES_MAX: Final = 256
_RESCAN_SECONDS: Final = 0.1
_LOG_INTERVAL_SECONDS: Final = 600.0


class ClientConnection(Protocol):
    """The interface of a listener's connections, for every protocol."""

    @property
    def is_idle(self) -> bool:
        """Whether no request is in progress and no response is unsent."""
        ...

    @property
    def idle_since(self) -> float:
        """When the connection became idle, by `perf_counter`; infinity if it is busy or closing."""
        ...

    @property
    def has_requested(self) -> bool:
        """Whether the client has ever sent a request."""
        ...

    @property
    def is_plain(self) -> bool:
        """Whether the connection is open and unencrypted."""
        ...

    def end(self) -> None:
        """Stop accepting requests, and close once the pending response is sent."""
        ...

    def force_close(self) -> None:
        """Close after flushing the write buffer."""
        ...

    def abort(self) -> None:
        """Close immediately, without waiting for a TLS shutdown."""
        ...


class LimitedServer(web.Server):
    """An aiohttp server that limits and tracks its connections."""

    def __init__(
        self,
        handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]],
        error_response: Callable[[int, BaseException | None], web.StreamResponse],
        settings: ApiSettings,
        metrics: Metrics,
    ) -> None:
        """``error_response`` builds the response to malformed HTTP and to internal errors."""
        # A disconnect cancels the handler; otherwise nothing would end a long poll early.
        super().__init__(handler, handler_cancellation=True)
        self.settings = settings
        self.error_response = error_response
        self.metrics = metrics
        self.unread_limit = UnreadLimit(settings.unread_seconds_max)
        self.unsent_limit = UnsentLimit(settings.unsent_bytes_max)
        # The eviction candidates from the last scan, with the best candidate last.
        self._idle: list[ClientConnection] = []
        self._scanned_at = -inf
        self._logged_at = -inf  # when reaching the limit was last logged

    @override
    def __call__(self) -> asyncio.Protocol:  # type: ignore[override]  # asyncio needs no more
        return Connection(self)

    def admit(self, opening: int) -> asyncio.Protocol | None:
        """Return the protocol for a new connection, or None if it must wait.

        At the limit, a client that never sent a request is evicted, or else the one that has been
        idle longest. If none is idle, the new client becomes a guest: it may use probes and admin
        calls, and gets 429 for anything else.
        """
        count, limit = self.connection_count + opening, self.settings.connections_max
        if count < limit:
            return self()
        if self._close_idle():
            self.metrics.connections_evicted.inc()
            return self()
        if count >= limit + GUESTS_MAX:
            return None
        self.metrics.connections_refused.inc()
        now = perf_counter()
        if now - self._logged_at >= _LOG_INTERVAL_SECONDS:
            self._logged_at = now
            _LOG.warning("rejecting clients: all %d connections are in use", limit)
        return Connection(self, GUEST_HEADER_SECONDS_MAX, is_guest=True)

    def refuse_plain(self) -> asyncio.Protocol:
        """Return a protocol that responds 400 to a plain-text client of a TLS-only port."""
        return Connection(self, GUEST_HEADER_SECONDS_MAX, needs_tls=True)

    @property
    def connection_count(self) -> int:
        return len(self._connections)

    @property
    def in_flight(self) -> int:
        """The number of connections with a request in progress or an unsent response."""
        return sum(not connection.is_idle for connection in self.each_connection())

    def close_idle_connections(self) -> None:
        """Close idle connections, at the end of a drain."""
        for connection in self.each_connection():
            if connection.is_idle:
                connection.force_close()

    def end_plain_connections(self) -> None:
        """Close plain-text connections, giving long requests some time to finish."""
        plain = [connection for connection in self.each_connection() if connection.is_plain]
        for connection in plain:
            connection.end()

        def cut() -> None:
            for connection in plain:
                connection.force_close()

        if plain:
            asyncio.get_running_loop().call_later(self.settings.unread_seconds_max, cut)

    def each_connection(self) -> list[ClientConnection]:
        """Return all open connections."""
        return [each for each in self._connections if isinstance(each, Connection)]

    def take_over(
        self, transport: asyncio.Transport, data: bytes, header_seconds: float | None
    ) -> None:
        """Adopt a connection from the fast path. ``data`` is its unparsed input.

        ``header_seconds`` is the time left for an incomplete header block.
        """
        connection = Connection(self, header_seconds)
        transport.set_protocol(connection)
        connection.connection_made(transport)
        if data:
            connection.data_received(data)

    def _close_idle(self) -> bool:
        """Evict an idle connection, and return whether there was one."""
        if self._evict_candidate():
            return True
        now = perf_counter()
        if now - self._scanned_at < _RESCAN_SECONDS:
            return False
        self._scanned_at = now
        self._idle = nsmallest(
            _CANDIDATES_MAX,
            filter(_is_evictable, self.each_connection()),
            key=lambda each: (each.has_requested, each.idle_since),
        )
        self._idle.reverse()
        return self._evict_candidate()

    def _evict_candidate(self) -> bool:
        while self._idle:
            connection = self._idle.pop()
            if _is_evictable(connection):
                connection.abort()
                return True
        return False


def _is_evictable(connection: ClientConnection) -> bool:
    seconds_min = IDLE_SECONDS_MIN if connection.has_requested else SILENT_SECONDS_MIN
    return perf_counter() - connection.idle_since >= seconds_min


class Connection(RequestHandler):
    __slots__ = (
        "_first_header_seconds", "_header_deadline", "_idle_since", "_limits", "_server",
        "is_guest", "needs_tls",
    )  # fmt: skip

    def __init__(
        self,
        server: LimitedServer,
        header_seconds_max: float | None = None,
        *,
        is_guest: bool = False,
        needs_tls: bool = False,
    ) -> None:
        """``header_seconds_max`` overrides the header timeout of the first request.

        For ``is_guest`` see `LimitedServer.admit`, for ``needs_tls`` `LimitedServer.refuse_plain`.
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
        self._idle_since = perf_counter()
        # Runs while headers are expected: after connecting, and from a request's first byte.
        self._header_deadline: asyncio.TimerHandle | None = None
        self._first_header_seconds = header_seconds_max or limits.header_seconds_max

    @property
    def is_idle(self) -> bool:
        waiter = self._waiter
        if waiter is None or waiter.done() or self.transport is None:
            return False
        return not self.transport.get_write_buffer_size()

    @property
    def idle_since(self) -> float:
        return self._idle_since if self.is_idle else inf

    @property
    def has_requested(self) -> bool:
        return self._request_count > 0

    @property
    def is_plain(self) -> bool:
        return is_plain(self.transport)

    def end(self) -> None:
        if self.is_idle:
            self.force_close()
        else:
            self.close()

    def abort(self) -> None:
        transport = self.transport
        self.force_close()
        if transport is not None:
            transport.abort()

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not subclass asyncio's.
        transport = cast("asyncio.Transport", transport)
        self._server.unread_limit.add(transport)
        super().connection_made(transport)
        self._expect_headers(self._first_header_seconds)

    @override
    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        if self._messages and (malformed := getattr(self._messages[-1][0], "exc", None)):
            drop_traceback(malformed)
        waiter = self._waiter
        # Without a waiter, either a request is running or aiohttp has not started waiting yet.
        is_busy = self._request_count > 0 and (waiter is None or waiter.done())
        if self._messages or is_busy:
            # The headers are complete. The body and the handler have their own timeouts.
            if self._header_deadline is not None:
                self._header_deadline.cancel()
                self._header_deadline = None
        elif self._header_deadline is None:
            self._expect_headers(self._limits.header_seconds_max)

    @override
    def connection_lost(self, exc: BaseException | None) -> None:
        if self._header_deadline is not None:
            self._header_deadline.cancel()
            self._header_deadline = None
        if self._task_handler is not None:
            self._task_handler.add_done_callback(partial(_drop_tracebacks, self._current_request))
        # The handler is canceled anyway, and a writer that waits would store `exc` in a cycle.
        super().connection_lost(None)

    @override
    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        finished = await super().finish_response(request, resp, start_time)
        self._idle_since = perf_counter()
        if isinstance(resp, web.Response):
            resp.body = None  # aiohttp keeps the last response while the connection is idle
        return finished

    @override
    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        if request.writer.output_size > 0:
            raise ConnectionError("the response has already started") from exc
        response = self._server.error_response(status, exc)
        response.force_close()
        return response

    def _expect_headers(self, seconds: float) -> None:
        self._header_deadline = self._loop.call_later(seconds, self.force_close)


def _drop_tracebacks(request: web.BaseRequest | None, task: asyncio.Task[None]) -> None:
    """Clean up after a lost connection, whose task and body store the errors that ended them."""
    if request is not None:
        drop_traceback(request.content.exception())
    try:
        task.result()
    except asyncio.CancelledError as canceled:
        drop_traceback(canceled)


def restarts_body_timeout(received_bytes: int, new_bytes: int) -> bool:
    return received_bytes % _BODY_STEP_BYTES + new_bytes >= _BODY_STEP_BYTES


def body_timeout(settings: ApiSettings) -> ApiProblem:
    """Return the error for a body that did not arrive in time."""
    detail = (
        f"the body was not complete, and less than {_BODY_STEP_BYTES} more bytes of it arrived"
        f" within {settings.body_seconds_max:g} s"
    )
    return ApiProblem(BODY_TIMEOUT, detail)
