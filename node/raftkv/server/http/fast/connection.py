"""Fast-path connections: ordering, flow control, timeouts and the handover to aiohttp.

Responses are sent in request order. Pipelined reads run concurrently, up to a limit. A write starts
after all earlier responses, and blocks later requests (RFC 9112, section 9.3.2). Waiting input is
not parsed, and beyond `READ_BUFFER_BYTES` not read.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from math import inf
from time import perf_counter
from typing import Final, cast, override

from raftkv.node.events import ReadResult, Result, Stale
from raftkv.server.admission.fair_queue import Client
from raftkv.server.admission.rules import SMALL_BYTES
from raftkv.server.admission.shares import ASKING_BYTES, Share
from raftkv.server.http.fast.exchange import ClientFacts, Exchange, Exchanges, log_bug
from raftkv.server.http.fast.headers import (
    END,
    HEAD_BYTES_MAX,
    Block,
    HeaderParser,
    match_line,
    may_be_recognized,
)
from raftkv.server.http.routes import Api
from raftkv.server.net.plain_clients import PlainClient
from raftkv.server.net.sockets import common_name, is_loopback, is_plain
from raftkv.server.net.unsent import LARGE_BYTES
from raftkv.server.problems import ApiProblem
from raftkv.server.web.connection import (
    READ_BUFFER_BYTES,
    LimitedServer,
    body_timeout,
    restarts_body_timeout,
)

# Concurrent reads per connection, unless the responses are large.
PIPELINED_MAX = 32
_LARGE_RESPONSE_BYTES = 16 << 10
# Headers that arrive in more chunks than this are left to aiohttp.
_HEADER_CHUNKS_MAX = 8
# The precision of timeouts: a fraction of the shortest one, with an upper limit.
_SWEEP_PART: Final = 0.1
_SWEEP_SECONDS_MAX: Final = 1.0
_CLOSE_POLL_SECONDS: Final = 0.02


class FastConnection(asyncio.Protocol):
    __slots__ = (
        "_arrived",
        "_awaiting",
        "_body",
        "_buffer",
        "_client",
        "_deadline",
        "_header_chunks",
        "_idle_since",
        "_is_blocked",
        "_is_ended",
        "_is_paused",
        "_last_block",
        "_last_verdict",
        "_missing",
        "_must_hand_over",
        "_opened_at",
        "_out",
        "_peer",
        "_pipelined_max",
        "_plain",
        "_queue",
        "_server",
        "_share",
        "_transport",
    )  # fmt: skip

    def __init__(self, server: FastServer) -> None:
        self._server = server
        self._transport: asyncio.Transport | None = None  # None unless we own the connection
        self._queue: deque[Exchange] = deque()  # started, but not yet responded to
        self._arrived = b""  # since the last turn
        self._buffer = b""  # not parsed yet
        self._awaiting: Exchange | None = None  # waiting for the remainder of its body
        self._body = bytearray()  # received so far
        self._missing = 0  # bytes of the body still expected, or to discard after the end
        self._share: Share | None = None  # of a large write, until it has its result
        self._peer: object = None  # the client's socket address
        self._client = ClientFacts()
        self._header_chunks = 0
        # Headers with credentials are remembered only by the connection that sent them.
        self._last_block = b""
        self._last_verdict: Block | None = None
        self._pipelined_max = PIPELINED_MAX
        self._deadline: float | None = None  # loop time, for headers, a body or closing
        self._opened_at = self._idle_since = perf_counter()
        self._plain: PlainClient | None = None  # set if this client is counted as plain text
        self._out: list[bytes] = []  # responses of this turn
        self._is_paused = False  # not reading
        self._is_blocked = False  # the write buffer is full
        self._is_ended = False  # further input is discarded
        self._must_hand_over = False  # once all responses are sent

    @property
    def is_idle(self) -> bool:
        if self._queue or self._arrived or self._awaiting is not None or self._transport is None:
            return False
        return not (self._out or self._transport.get_write_buffer_size())

    @property
    def idle_since(self) -> float:
        if not self.is_idle or self._transport is None or self._transport.is_closing():
            return inf
        return self._idle_since

    @property
    def has_requested(self) -> bool:
        return self._idle_since != self._opened_at

    @property
    def is_plain(self) -> bool:
        return is_plain(self._transport)

    def force_close(self) -> None:
        if self._transport is not None:
            self._write()
            self._transport.close()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def end(self) -> None:
        """Stop parsing, and close after the pending responses."""
        self._process_arrived()
        self._is_ended = True
        self._buffer = b""
        self._must_hand_over = False
        if not self._queue and self._awaiting is None:
            self.force_close()

    # ---- asyncio's interface ----------------------------------------------------------------

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast("asyncio.Transport", transport)  # uvloop's do not subclass it
        server = self._server
        server.add(self)
        self._transport = transport
        self._client = ClientFacts(common_name(transport), is_loopback(transport))
        self._peer = transport.get_extra_info("peername")
        if server.plain_clients is not None:
            self._plain = server.plain_clients.find(transport)
        server.unread_limit.add(transport)
        self._expect_within(server.settings.header_seconds_max)

    @override
    def data_received(self, data: bytes) -> None:
        if not self._arrived and len(data) < ASKING_BYTES:
            self._arrived = data
            self._server.turns.before(self._process_arrived)
            return
        # A large read, or a second one within a turn, is processed now, so that reading can pause.
        # It joins the first, because after that one the connection may belong to another protocol.
        self._arrived += data
        self._process_arrived()

    def _process_arrived(self) -> None:
        """Process the input of this turn. Called by `Turns`."""
        data, self._arrived = self._arrived, b""
        if not data:
            return
        try:
            if self._awaiting is not None:
                self._process_body(data)
            elif self._is_ended:
                self._discard(len(data))
            elif self._must_hand_over:
                self._keep(self._buffer + data)
            elif self._buffer:
                self._header_chunks += 1
                self._process(self._buffer + data)
            else:
                self._process(data)
        except Exception as error:  # noqa: BLE001 - a bug ends this connection, not the node
            log_bug(error)
            self.abort()

    @override
    def pause_writing(self) -> None:
        self._is_blocked = True

    @override
    def resume_writing(self) -> None:
        self._is_blocked = False
        self._proceed()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._awaiting = None
        self._arrived = b""
        self._close_share()
        self._out.clear()
        self._server.remove(self)
        for exchange in self._queue:
            if exchange.raw is None:
                self._server.driver.cancel(exchange.request_id)
                self._server.exchanges.record(exchange, None, self._peer)
        self._queue.clear()

    # ---- requests ---------------------------------------------------------------------------

    def _process(self, data: bytes) -> None:
        """Start the complete requests in ``data``, as far as ordering allows."""
        server, queue, position, size = self._server, self._queue, 0, len(data)
        while position < size and not (
            self._is_blocked or len(queue) >= self._pipelined_max or (queue and queue[0].is_write)
        ):
            line = match_line(data, position)
            after_line = position if line is None else line.end()
            headers_end = data.find(END, max(position, after_line - 2))
            if line is None and self._may_be_preface(data):
                self._start_http2(data)
                return
            if line is None or headers_end < 0:
                if headers_end < 0 and self._should_wait(data[position:]):
                    break
                self._hand_over(data[position:])
                return
            block = data[after_line : headers_end + 2]
            if block != self._last_block:
                self._last_block = block
                self._last_verdict = server.known_blocks.get(block) or server.parse(block)
            verdict, body_at = self._last_verdict, headers_end + 4
            exchange = None
            if verdict is not None and body_at - position <= HEAD_BYTES_MAX:
                exchange = server.exchanges.create(self.completed, line, verdict, self._client)
            if exchange is None:
                self._hand_over(data[position:])
                return
            if exchange.is_write and queue:
                break
            self._header_chunks = 0
            position = body_at + exchange.body_bytes
            if position > size or exchange.body_bytes > SMALL_BYTES:
                self._await_body(exchange, data[body_at:])
                return
            if self._deadline is not None:
                self._expect_nothing()
            queue.append(exchange)
            exchange.submit(server.driver, data[body_at:position])
        if position < size or self._buffer:
            self._keep(data[position:])

    def _keep(self, remainder: bytes) -> None:
        """Buffer input that cannot be processed yet."""
        self._buffer = remainder
        # While writes are blocked, the buffer may hold complete requests, which must not time out.
        if remainder and not self._queue and not self._is_blocked and self._deadline is None:
            self._expect_within(self._server.settings.header_seconds_max)
        self._pace()

    def _pace(self) -> None:
        """Pause reading while the buffer is full, or the rest of a body waits for memory."""
        is_queued = self._missing > 0 and self._share is not None and self._share.is_waiting
        must_pause = is_queued or len(self._buffer) > READ_BUFFER_BYTES
        transport = self._transport
        if must_pause == self._is_paused or transport is None or transport.is_closing():
            return
        self._is_paused = must_pause
        if must_pause:
            transport.pause_reading()
        else:
            transport.resume_reading()

    def _should_wait(self, start: bytes) -> bool:
        """Return whether to wait for the remainder of these headers, instead of handing over."""
        return self._header_chunks < _HEADER_CHUNKS_MAX and may_be_recognized(start)

    def _await_body(self, exchange: Exchange, part: bytes) -> None:
        self._buffer = b""
        self._awaiting = exchange
        self._missing = exchange.body_bytes
        self._expect_within(self._server.settings.body_seconds_max)
        self._process_body(part)

    def _process_body(self, data: bytes) -> None:
        exchange, missing = self._awaiting, self._missing
        assert exchange is not None
        if self._deadline is not None and restarts_body_timeout(len(self._body), len(data)):
            self._expect_within(self._server.settings.body_seconds_max)
        self._body += data[:missing]
        self._buffer += data[missing:]
        self._missing = max(0, missing - len(data))
        if self._share is None and self._body and exchange.body_bytes > SMALL_BYTES:
            self._open_share(exchange)
        self._continue_body()

    def _open_share(self, exchange: Exchange) -> None:
        client = Client(str(self._peer[0]) if isinstance(self._peer, tuple) else None, self)
        self._share = self._server.shares.for_write(client, exchange.timeout_seconds)
        self._share.on_wake = self._on_wake

    def _on_wake(self) -> None:
        try:
            self._continue_body()
        except Exception as error:  # noqa: BLE001 - a bug ends this connection, not the node
            log_bug(error)
            self.abort()

    def _continue_body(self) -> None:
        """Submit the awaited request if it is complete and may start. Otherwise read or wait."""
        exchange, share = self._awaiting, self._share
        if exchange is None:
            return
        seconds = self._server.settings.body_seconds_max
        if share is not None and not self._is_admitted(exchange, share):
            if share.refusal:
                self._refuse_body(share.problem, seconds)
            else:
                self._expect_nothing()
        elif not self._missing:
            body = bytes(self._body)
            self._body = bytearray()
            self._awaiting = None
            self._expect_nothing()
            self._queue.append(exchange)
            exchange.submit(self._server.driver, body)
            self._keep(self._buffer)
        elif self._deadline is None:
            self._expect_within(seconds)
        self._pace()

    def _is_admitted(self, exchange: Exchange, share: Share) -> bool:
        if self._missing:
            seconds = self._server.settings.body_seconds_max
            return share.may_continue_upload(len(self._body), exchange.body_bytes, seconds)
        share.receive(len(self._body))
        exchange.left_seconds = share.left_seconds
        return share.try_permit()

    def _refuse_body(self, problem: ApiProblem, seconds: float) -> None:
        """Respond, and discard the rest of the body, because many clients read only after that.

        The connection closes early if no more of the body arrives within ``seconds``.
        """
        exchange = self._awaiting
        assert exchange is not None
        self._awaiting = None
        self._body, self._buffer = bytearray(), b""
        self._is_ended = True
        self._close_share()
        self._send(self._server.exchanges.refuse(exchange, problem))
        self._expect_within(seconds)
        self._discard(0)

    def _close_share(self) -> None:
        if self._share is not None:
            self._share.close()
            self._share = None

    def _proceed(self) -> None:
        """Continue with buffered input, now that a blocking request has finished."""
        if self._transport is None or self._transport.is_closing():
            return  # a request started now would be executed without a response
        self._resubmit()
        if self._must_hand_over:
            self._hand_over(self._buffer)
        elif self._buffer and len(self._queue) * 2 <= self._pipelined_max:
            self._process(self._buffer)

    # ---- responses --------------------------------------------------------------------------

    def completed(self, exchange: Exchange, result: Result) -> None:
        """Handle the node's result. Must not raise, because it is called within a turn."""
        transport = self._transport
        if self._share is not None:
            self._close_share()
        if transport is None or not self._queue:
            return  # the connection is gone, or the cancellation came too late
        try:
            self._respond(transport, exchange, result)
        except Exception as error:  # noqa: BLE001 - a bug ends this connection, not the node
            log_bug(error)
            transport.abort()

    def _respond(self, transport: asyncio.Transport, exchange: Exchange, result: Result) -> None:
        exchanges, queue = self._server.exchanges, self._queue
        if (self._is_blocked or queue[0] is not exchange) and _is_large(result):
            # Do not buffer many large responses for a client that is not reading.
            exchange.is_deferred = True
            return
        raw, closes = exchanges.render(exchange, result)
        if exchanges.audits_writes or exchanges.status > 400:
            exchanges.record(exchange, result, self._peer)
        if queue[0] is not exchange:
            exchange.raw = raw, closes
            return
        while True:
            queue.popleft()
            self._send(raw)
            if self._plain is not None:
                self._plain.count(exchanges.now)
            self._pipelined_max = PIPELINED_MAX
            if len(raw) >= _LARGE_RESPONSE_BYTES:
                self._pipelined_max = 1
                self._write()  # the transport signals backpressure only after a write
            if closes or (self._is_ended and not queue):
                self._end_now(transport)
                return
            if not queue or queue[0].raw is None:
                break
            raw, closes = queue[0].raw
        self._idle_since = exchanges.now
        if self._buffer or self._must_hand_over:
            self._proceed()
        elif queue:
            self._resubmit()

    def _send(self, raw: bytes) -> None:
        if not self._out:
            self._server.turns.after(self._write)
        self._out.append(raw)

    def _write(self) -> None:
        """Flush this turn's responses to the transport."""
        if self._out and self._transport is not None:
            raw = self._out[0] if len(self._out) == 1 else b"".join(self._out)
            limit = self._server.unsent_limit
            if len(raw) <= LARGE_BYTES or limit.admit(self._transport, len(raw)):
                self._transport.write(raw)
            self._out.clear()

    def _resubmit(self) -> None:
        """Repeat the first read if its result was dropped and can be sent now."""
        if self._queue and self._queue[0].is_deferred and not self._is_blocked:
            first = self._queue[0]
            first.is_deferred = False
            first.submit(self._server.driver, b"")

    def _end_now(self, transport: asyncio.Transport) -> None:
        """Close after the last response."""
        self._is_ended = True
        self._buffer = b""
        for exchange in self._queue:
            self._server.driver.cancel(exchange.request_id)
        self._queue.clear()
        self._write()
        transport.close()

    # ---- deadlines --------------------------------------------------------------------------

    def _expect_within(self, seconds: float) -> None:
        self._deadline = self._server.deadline(self, seconds)

    def _expect_nothing(self) -> None:
        self._deadline = None
        self._server.timed.discard(self)

    def expire(self, now: float) -> None:
        """Enforce the deadline. Called periodically while there is one."""
        if self._deadline is None or now < self._deadline:
            return
        self._expect_nothing()
        if self._awaiting is None or self._transport is None:
            self.force_close()
        else:
            settings = self._server.settings
            self._refuse_body(body_timeout(settings), settings.linger_seconds)

    def expire_idle(self, since: float) -> None:
        """Close the connection if it has been idle since ``since``."""
        if self._idle_since < since and self._deadline is None and self.is_idle:
            self.force_close()

    def _discard(self, size: int) -> None:
        self._missing -= size
        if self._missing <= 0 and self._deadline is not None:
            self._expect_nothing()
            self.force_close()
        elif self._missing > 0 and restarts_body_timeout(self._missing, size):
            self._expect_within(self._server.settings.body_seconds_max)

    # ---- handing over -----------------------------------------------------------------------

    def _may_be_preface(self, data: bytes) -> bool:
        """Return whether these are the connection's first bytes, and start as HTTP/2 does."""
        is_first = not (self.has_requested or self._queue)
        return is_first and data.startswith(self._server.preface[: len(data)])

    def _start_http2(self, data: bytes) -> None:
        """Hand the connection to the gRPC server, once ``data`` has the whole HTTP/2 preface."""
        if len(data) < len(self._server.preface):
            self._keep(data)
            return
        transport = self._transport
        assert transport is not None
        self._buffer = b""
        self._transport = None
        self._server.remove(self)
        self._server.start_http2(transport, data[len(self._server.preface) :])

    def _hand_over(self, remainder: bytes) -> None:
        """Hand the connection and ``remainder`` to aiohttp, once all responses are sent."""
        self._write()
        transport = self._transport
        if self._queue or self._is_blocked or transport is None:
            self._must_hand_over = True
            self._keep(remainder)
            return
        remainder += self._arrived
        self._arrived = self._buffer = b""
        self._transport = None
        deadline = self._deadline
        self._server.remove(self)
        if self._is_paused:
            transport.resume_reading()
        self._server.hand_over(transport, remainder, deadline)


class FastServer:
    """The shared state of a listener's fast connections, and the timer for their deadlines."""

    def __init__(
        self,
        server: LimitedServer,
        api: Api,
        preface: bytes,
        start_http2: Callable[[asyncio.Transport, bytes], None],
    ) -> None:
        """``start_http2`` takes over connections that send ``preface``, ``server`` all others."""
        self.preface = preface
        self.start_http2 = start_http2
        self.settings = server.settings
        self.plain_clients = api.plain_clients
        self.unread_limit = server.unread_limit
        self.unsent_limit = server.unsent_limit
        self.driver = api.service.driver
        self.turns = self.driver.turns
        self.shares = api.service.shares
        self.exchanges = Exchanges(api, server.metrics)
        self.connections: set[FastConnection] = set()
        #: Connections that have a deadline.
        self.timed: set[FastConnection] = set()
        parser = HeaderParser(must_be_local=api.must_be_local)
        self.known_blocks = parser.known
        # The admin listener serves no keys. Its connections start here only to detect gRPC.
        self.parse = parser.parse if api.serves_keys else lambda _block: None
        self._server = server
        self._loop = asyncio.get_running_loop()
        limits = self.settings
        shortest = min(limits.header_seconds_max, limits.body_seconds_max, limits.linger_seconds)
        self._sweep_seconds = min(_SWEEP_SECONDS_MAX, shortest * _SWEEP_PART)
        self._sweeping: asyncio.TimerHandle | None = None

    def add(self, connection: FastConnection) -> None:
        self.connections.add(connection)
        if self._sweeping is None:
            self._sweeping = self._loop.call_later(self._sweep_seconds, self._sweep)

    def remove(self, connection: FastConnection) -> None:
        """Drop a connection that was closed or handed over."""
        self.connections.discard(connection)
        self.timed.discard(connection)
        if not self.connections and self._sweeping is not None:
            self._sweeping.cancel()
            self._sweeping = None

    def hand_over(self, transport: asyncio.Transport, data: bytes, deadline: float | None) -> None:
        """Pass the connection to aiohttp. ``deadline`` applies to incomplete headers."""
        # It must be positive, because 0 would mean the default.
        left = None if deadline is None else max(0.001, deadline - self._loop.time())
        self._server.take_over(transport, data, left)

    async def shutdown(self, seconds_max: float | None) -> None:
        """Close all connections, waiting up to ``seconds_max`` for pending responses."""
        for connection in list(self.connections):
            connection.end()
        deadline = self._loop.time() + (seconds_max or 0.0)
        while self.connections and self._loop.time() < deadline:
            if all(connection.is_idle for connection in self.connections):
                break
            await asyncio.sleep(_CLOSE_POLL_SECONDS)
        for connection in list(self.connections):
            connection.force_close()
            self.remove(connection)

    def deadline(self, connection: FastConnection, seconds: float) -> float:
        """Return a deadline in loop time, soon after which `expire` is called."""
        self.timed.add(connection)
        return self._loop.time() + seconds

    def _sweep(self) -> None:
        """Check all deadlines with one timer. They are overrun by at most a tenth."""
        self._sweeping = self._loop.call_later(self._sweep_seconds, self._sweep)
        now = self._loop.time()
        for connection in list(self.timed):
            connection.expire(now)
        idle_since = perf_counter() - self.settings.keepalive_seconds
        for connection in list(self.connections):
            connection.expire_idle(idle_since)


def _is_large(result: Result) -> bool:
    found = result.found if type(result) is Stale else result
    if type(found) is not ReadResult or found.item is None:
        return False
    return len(found.item.value) >= _LARGE_RESPONSE_BYTES
