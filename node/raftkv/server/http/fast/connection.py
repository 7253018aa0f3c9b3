"""Connections on the short way: order, flow control, deadlines, handing over.

Answers leave in the order of their requests. Reads of a pipeline are asked side by side, up to a
bound; a write begins when everything before it is answered, and nothing begins before it is
(RFC 9112, section 9.3.2). What waits is not parsed, and beyond `READ_BUFFER_BYTES` not read.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from time import perf_counter
from typing import Final, cast

from typing_extensions import override

from raftkv.node.events import ReadResult, Result, Stale
from raftkv.server.api.plain_clients import PlainClient
from raftkv.server.http.connection import READ_BUFFER_BYTES, LimitedServer, body_timeout
from raftkv.server.http.fast.exchange import Exchange, Exchanges, log_bug
from raftkv.server.http.fast.head import (
    END,
    HEAD_BYTES_MAX,
    Recogniser,
    match_line,
    may_become_head,
)
from raftkv.server.http.routes import Api
from raftkv.server.sockets import common_name, is_plain, keep_alive, limit_unread

# Reads of one connection that are asked side by side, unless the answers are large.
PIPELINED_MAX = 32
_LARGE_ANSWER_BYTES = 16 << 10
# Pieces in which a head may come before it is left to aiohttp.
_HEAD_PIECES_MAX = 8
# How exact deadlines are, as a part of the shortest one, and at most.
_SWEEP_PART: Final = 0.1
_SWEEP_SECONDS_MAX: Final = 1.0
_CLOSE_LOOK_SECONDS: Final = 0.02


class FastConnection(asyncio.Protocol):
    """One client's connection."""

    __slots__ = (
        "_arrived", "_awaiting", "_body", "_buffer", "_certified", "_deadline", "_head_pieces",
        "_idle_since",
        "_is_blocked", "_is_ended", "_is_paused", "_missing", "_must_hand_over", "_opened_at",
        "_out", "_peer", "_pipelined_max", "_plain", "_queue", "_server", "_transport",
    )  # fmt: skip

    def __init__(self, server: "FastServer") -> None:
        self._server = server
        self._transport: asyncio.Transport | None = None  # None before, after, and elsewhere
        self._queue: deque[Exchange] = deque()  # begun and not answered
        self._arrived = b""  # since the last turn
        self._buffer = b""  # not judged yet
        self._awaiting: Exchange | None = None  # its body is not complete
        self._body = bytearray()  # as far as it came
        self._missing = 0  # bytes of the body, or, once ended, of what is discarded
        self._peer: object = None  # the client's socket address
        self._certified: str | None = None  # the common name of the client's certificate
        self._head_pieces = 0
        self._pipelined_max = PIPELINED_MAX
        self._deadline: float | None = None  # loop time; of a head, a body or the end
        self._opened_at = self._idle_since = perf_counter()
        self._plain: PlainClient | None = None  # who is to be counted as one
        self._out: list[bytes] = []  # answers of this turn
        self._is_paused = False  # not reading
        self._is_blocked = False  # the client does not read
        self._is_ended = False  # what still comes is discarded
        self._must_hand_over = False  # once all answers have left

    @property
    def is_idle(self) -> bool:
        """Whether it waits for a request and owes no answer."""
        if self._queue or self._arrived or self._awaiting is not None or self._transport is None:
            return False
        return not (self._out or self._transport.get_write_buffer_size())

    @property
    def idle_seconds(self) -> float:
        """See `ClientConnection`."""
        if not self.is_idle or self._transport is None or self._transport.is_closing():
            return 0.0
        return perf_counter() - self._idle_since

    @property
    def has_asked(self) -> bool:
        """See `ClientConnection`."""
        return self._idle_since != self._opened_at

    @property
    def is_plain(self) -> bool:
        """See `ClientConnection`."""
        return is_plain(self._transport)

    def force_close(self) -> None:
        """See `ClientConnection`."""
        if self._transport is not None:
            self._write()
            self._transport.close()

    def abort(self) -> None:
        """See `ClientConnection`."""
        if self._transport is not None:
            self._transport.abort()

    def end(self) -> None:
        """See `ClientConnection`: nothing more is judged."""
        self._take_arrived()
        self._is_ended = True
        self._buffer = b""
        self._must_hand_over = False
        if not self._queue and self._awaiting is None:
            self.force_close()

    # ---- asyncio's interface ----------------------------------------------------------------

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast("asyncio.Transport", transport)  # uvloop's are no subclass of asyncio's
        server = self._server
        server.add(self)
        self._transport = transport
        self._certified, self._peer = common_name(transport), transport.get_extra_info("peername")
        if server.settings.plain_clients is not None:
            self._plain = server.settings.plain_clients.find(transport)
        keep_alive(transport)
        limit_unread(transport, server.settings.unread_seconds_max)
        self._expect_within(server.settings.head_seconds_max)

    @override
    def data_received(self, data: bytes) -> None:
        if self._arrived:
            self._take_arrived()  # it is more than one read has room for
        self._arrived = data
        self._server.turns.before(self._take_arrived)

    def _take_arrived(self) -> None:
        """For `Turns`."""
        data, self._arrived = self._arrived, b""
        if not data:
            return
        try:
            if self._awaiting is not None:
                self._take_body(data)
            elif self._is_ended:
                self._discard(len(data))
            elif self._must_hand_over:
                self._keep(self._buffer + data)
            elif self._buffer:
                self._head_pieces += 1
                self._take(self._buffer + data)
            else:
                self._take(data)
        except Exception as error:  # noqa: BLE001 - a bug ends this connection, not the node
            log_bug(error)
            self.abort()

    @override
    def pause_writing(self) -> None:
        self._is_blocked = True

    @override
    def resume_writing(self) -> None:
        self._is_blocked = False
        self._go_on()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._awaiting = None
        self._arrived = b""
        self._out.clear()
        self._server.remove(self)
        for exchange in self._queue:
            if exchange.raw is None:
                self._server.service.driver.forget(exchange.request_id)
                self._server.exchanges.record(exchange, None, self._peer)
        self._queue.clear()

    # ---- requests ---------------------------------------------------------------------------

    def _take(self, data: bytes) -> None:
        """Begin the requests in ``data`` as far as they are whole and may begin."""
        server, queue, position, size = self._server, self._queue, 0, len(data)
        while position < size and not (
            self._is_blocked or len(queue) >= self._pipelined_max or (queue and queue[0].is_write)
        ):
            line = match_line(data, position)
            after_line = position if line is None else line.end()
            head_end = data.find(END, max(position, after_line - 2))
            if line is None and not self.has_asked and data.startswith(self._server.preface[:size]):
                if size < len(self._server.preface):
                    break
                self._start_http2(data[len(self._server.preface) :])
                return
            if line is None or head_end < 0:
                if head_end < 0 and self._is_patient(data[position:]):
                    break
                self._hand_over(data[position:])
                return
            block = data[after_line : head_end + 2]
            verdict = server.known_blocks.get(block) or server.judge(block)
            body_at = head_end + 4
            exchange = None
            if verdict is not None and body_at - position <= HEAD_BYTES_MAX:
                exchange = server.exchanges.begin(self.answered, line, verdict, self._certified)
            if exchange is None:
                self._hand_over(data[position:])
                return
            if exchange.is_write and queue:
                break
            self._head_pieces = 0
            position = body_at + exchange.body_bytes
            if position > size:
                self._await_body(exchange, data[body_at:])
                return
            if self._deadline is not None:
                self._expect_nothing()
            queue.append(exchange)
            exchange.ask(server.service, data[body_at:position])
        if position < size or self._buffer:
            self._keep(data[position:])

    def _keep(self, rest: bytes) -> None:
        """Keep what cannot be begun now."""
        self._buffer = rest
        # While the client does not read, what is kept may be whole requests: theirs is no deadline.
        if rest and not self._queue and not self._is_blocked and self._deadline is None:
            self._expect_within(self._server.settings.head_seconds_max)
        self._pace()

    def _pace(self) -> None:
        """Read no more than there is room for."""
        must_pause = len(self._buffer) > READ_BUFFER_BYTES
        transport = self._transport
        if must_pause == self._is_paused or transport is None or transport.is_closing():
            return
        self._is_paused = must_pause
        if must_pause:
            transport.pause_reading()
        else:
            transport.resume_reading()

    def _is_patient(self, start: bytes) -> bool:
        """Whether the rest of a head that begins so is waited for here."""
        return self._head_pieces < _HEAD_PIECES_MAX and may_become_head(start)

    def _await_body(self, exchange: Exchange, part: bytes) -> None:
        self._buffer = b""
        self._awaiting = exchange
        self._body = bytearray(part)
        self._missing = exchange.body_bytes - len(part)
        self._expect_within(self._server.settings.body_seconds_max)
        self._pace()

    def _take_body(self, data: bytes) -> None:
        missing = self._missing
        if len(data) < missing:
            self._body += data
            self._missing = missing - len(data)
            return
        exchange = self._awaiting
        assert exchange is not None
        self._body += data[:missing]
        body = bytes(self._body)
        self._body = bytearray()
        self._awaiting = None
        self._expect_nothing()
        self._queue.append(exchange)
        exchange.ask(self._server.service, body)
        self._keep(data[missing:])

    def _go_on(self) -> None:
        """Something that others waited for is over."""
        if self._transport is None or self._transport.is_closing():
            return  # what is begun now would be done, and never answered
        self._ask_again()
        if self._must_hand_over:
            self._hand_over(self._buffer)
        elif self._buffer and len(self._queue) * 2 <= self._pipelined_max:
            self._take(self._buffer)

    # ---- answers ----------------------------------------------------------------------------

    def answered(self, exchange: Exchange, answer: Result) -> None:
        """The node has answered. Raises nothing: the caller is in the middle of a turn of it."""
        transport = self._transport
        if transport is None or not self._queue:
            return  # nobody takes it: also what came too late to be forgotten
        try:
            self._answer(transport, exchange, answer)
        except Exception as error:  # noqa: BLE001 - a bug ends this connection, not the node
            log_bug(error)
            transport.abort()

    def _answer(self, transport: asyncio.Transport, exchange: Exchange, answer: Result) -> None:
        exchanges, queue = self._server.exchanges, self._queue
        if (self._is_blocked or queue[0] is not exchange) and _is_large(answer):
            # Many large answers that nobody reads would be held at once.
            exchange.is_put_off = True
            return
        raw, closes = exchanges.render(exchange, answer)
        if exchanges.audits_writes or exchanges.status > 400:
            exchanges.record(exchange, answer, self._peer)
        if queue[0] is not exchange:
            exchange.raw = raw, closes
            return
        while True:
            queue.popleft()
            self._send(raw)
            if self._plain is not None:
                self._plain.count(exchanges.now)
            self._pipelined_max = PIPELINED_MAX
            if len(raw) >= _LARGE_ANSWER_BYTES:
                self._pipelined_max = 1
                self._write()  # the transport says only afterwards that it has enough
            if closes or (self._is_ended and not queue):
                self._end_now(transport)
                return
            if not queue or queue[0].raw is None:
                break
            raw, closes = queue[0].raw
        self._idle_since = exchanges.now
        if self._buffer or self._must_hand_over:
            self._go_on()
        else:
            self._ask_again()

    def _send(self, raw: bytes) -> None:
        if not self._out:
            self._server.turns.after(self._write)
        self._out.append(raw)

    def _write(self) -> None:
        """Give the transport what is to be sent."""
        if self._out and self._transport is not None:
            self._transport.write(self._out[0] if len(self._out) == 1 else b"".join(self._out))
            self._out.clear()

    def _ask_again(self) -> None:
        """Ask the first read anew if its answer was put off and can be sent now."""
        if self._queue and self._queue[0].is_put_off and not self._is_blocked:
            first = self._queue[0]
            first.is_put_off = False
            first.ask(self._server.service, b"")

    def _end_now(self, transport: asyncio.Transport) -> None:
        """The last answer is written."""
        self._is_ended = True
        self._buffer = b""
        for exchange in self._queue:
            self._server.service.driver.forget(exchange.request_id)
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
        """Called from time to time while something is expected."""
        if self._deadline is None or now < self._deadline:
            return
        self._expect_nothing()
        exchange, transport = self._awaiting, self._transport
        if exchange is None or transport is None:
            self.force_close()
            return
        # The answer should be seen: what still comes of the body is taken for a while.
        self._awaiting = None
        self._body = bytearray()
        self._is_ended = True
        problem = body_timeout(self._server.settings)
        self._send(self._server.exchanges.refuse(exchange, problem))
        self._expect_within(self._server.settings.linger_seconds)

    def expire_idle(self, since: float) -> None:
        """Close if nothing was asked since then."""
        if self._idle_since < since and self._deadline is None and self.is_idle:
            self.force_close()

    def _discard(self, size: int) -> None:
        self._missing -= size
        if self._missing <= 0 and self._deadline is not None:
            self._expect_nothing()
            self.force_close()

    # ---- handing over -----------------------------------------------------------------------

    def _start_http2(self, data: bytes) -> None:
        """Let the gRPC server have the connection; ``data`` follows the preface of HTTP/2."""
        transport = self._transport
        assert transport is not None
        self._buffer = b""
        self._transport = None
        self._server.remove(self)
        self._server.start_http2(transport, data)

    def _hand_over(self, rest: bytes) -> None:
        """Let aiohttp have the connection, from ``rest`` on, once all answers have left."""
        self._write()
        transport = self._transport
        if self._queue or self._is_blocked or transport is None:
            self._must_hand_over = True
            self._keep(rest)
            return
        rest += self._arrived
        self._arrived = self._buffer = b""
        self._transport = None
        deadline = self._deadline
        self._server.remove(self)
        if self._is_paused:
            transport.resume_reading()
        self._server.hand_over(transport, rest, deadline)


class FastServer:
    """What the connections of one listener share, and the timer that cuts off slow ones."""

    def __init__(
        self,
        server: LimitedServer,
        api: Api,
        preface: bytes,
        start_http2: Callable[[asyncio.Transport, bytes], None],
    ) -> None:
        """``server`` takes over what is not served here, ``start_http2`` what speaks HTTP/2."""
        self.preface = preface
        self.start_http2 = start_http2
        self.settings = server.settings
        self.service = api.service
        self.turns = api.service.driver.turns
        self.exchanges = Exchanges(api, server.metrics)
        self.connections: set[FastConnection] = set()
        #: Connections of which something is expected within a time.
        self.timed: set[FastConnection] = set()
        recogniser = Recogniser(must_be_local=api.must_be_local)
        self.known_blocks = recogniser.known
        # The admin listener serves no keys. Its connections start here only to detect gRPC.
        self.judge = recogniser.judge if api.serves_keys else lambda _block: None
        self._server = server
        self._loop = asyncio.get_running_loop()
        limits = self.settings
        shortest = min(limits.head_seconds_max, limits.body_seconds_max, limits.linger_seconds)
        self._sweep_seconds = min(_SWEEP_SECONDS_MAX, shortest * _SWEEP_PART)
        self._sweeping: asyncio.TimerHandle | None = None

    def add(self, connection: FastConnection) -> None:
        """A new connection."""
        self.connections.add(connection)
        if self._sweeping is None:
            self._sweeping = self._loop.call_later(self._sweep_seconds, self._sweep)

    def remove(self, connection: FastConnection) -> None:
        """It is closed, or served elsewhere."""
        self.connections.discard(connection)
        self.timed.discard(connection)
        if not self.connections and self._sweeping is not None:
            self._sweeping.cancel()
            self._sweeping = None

    def hand_over(self, transport: asyncio.Transport, data: bytes, deadline: float | None) -> None:
        """The connection is aiohttp's from ``data`` on; ``deadline`` is of the head under way."""
        # Above 0, or it would mean none.
        left = None if deadline is None else max(0.001, deadline - self._loop.time())
        self._server.take_over(transport, data, left)

    async def shutdown(self, seconds_max: float | None) -> None:
        """Close all connections, those with a request after its answer, or at the limit."""
        for connection in list(self.connections):
            connection.end()
        deadline = self._loop.time() + (seconds_max or 0.0)
        while self.connections and self._loop.time() < deadline:
            if all(connection.is_idle for connection in self.connections):
                break
            await asyncio.sleep(_CLOSE_LOOK_SECONDS)
        for connection in list(self.connections):
            connection.force_close()
            self.remove(connection)

    def deadline(self, connection: FastConnection, seconds: float) -> float:
        """Loop time at which, or soon after, ``connection`` is told to `expire`."""
        self.timed.add(connection)
        return self._loop.time() + seconds

    def _sweep(self) -> None:
        """One timer for all: deadlines are missed by a tenth at most, and usually kept."""
        self._sweeping = self._loop.call_later(self._sweep_seconds, self._sweep)
        now = self._loop.time()
        for connection in list(self.timed):
            connection.expire(now)
        idle_since = perf_counter() - self.settings.keepalive_seconds
        for connection in list(self.connections):
            connection.expire_idle(idle_since)


def _is_large(answer: Result) -> bool:
    found = answer.found if type(answer) is Stale else answer
    if type(found) is not ReadResult or found.item is None:
        return False
    return len(found.item.value) >= _LARGE_ANSWER_BYTES
