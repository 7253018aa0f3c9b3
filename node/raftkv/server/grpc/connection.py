"""One client's connection and its streams: what each frame of HTTP/2 does, and flow control.

What is answered in one turn of the event loop leaves in one write.

What a client may make the node hold is bounded: calls, headers, parts of messages and answers that
it does not take. A client that violates HTTP/2 loses the call or, where both sides would no longer
agree on the state, the connection. Sources: RFC 9113, gRPC's PROTOCOL-HTTP2.
"""

import asyncio
import logging
import struct
import sys
from collections import deque
from collections.abc import Callable, Mapping
from functools import cached_property
from time import perf_counter
from typing import Final, cast
from urllib.parse import quote

from raftkv.server.api.settings import HttpSettings
from raftkv.server.driver import Turns
from raftkv.server.grpc.call import MESSAGE_BYTES_MAX, Call, Code, Method
from raftkv.server.grpc.frames import (
    ACK,
    END,
    END_HEADERS,
    END_STREAM,
    FIRST_WINDOW,
    FRAME,
    FRAME_BYTES_MAX,
    NUMBER,
    PADDED,
    PRIORITY,
    WINDOW_MAX,
    BrokenError,
    ErrorCode,
    Kind,
    Setting,
    frame,
)
from raftkv.server.grpc.head import CompressionError, Head, Heads, MalformedError, literal
from raftkv.server.http.connection import common_name, is_plain, keep_alive, limit_unread

if sys.version_info >= (3, 12):
    from typing import override
else:
    from typing_extensions import override

_LOG: Final = logging.getLogger(__name__)

# Calls at once on a connection. A watcher is one, and clients wait silently for a free place.
CALLS_MAX: Final = 1000
_WINDOW: Final = 4 << 20  # of the connection
# Messages that are on their way at once, beyond what fits into the first window of each call.
_MESSAGES_BYTES_MAX: Final = 32 << 20
_CONTINUATIONS_MAX: Final = 16
# Ended calls of which something may still be on its way.
_REMEMBERED_MAX: Final = 100
# Given to the socket at once: it says only afterwards that it has enough.
_WRITTEN_BYTES_MAX: Final = 1 << 20
_SWEEP_SECONDS: Final = 1.0
# A client that checks whether the server is alive waits for seconds.
_PONG_SECONDS: Final = 0.1

_SETTING: Final = struct.Struct(">HL")
_PREFIX: Final = struct.Struct(">BL")  # of a message: whether it is compressed, length
_PREFIX_BYTES: Final = 5

_STATUS_200: Final = b"\x88"  # from HPACK's static table
_HEADERS: Final = _STATUS_200 + literal(b"content-type", b"application/grpc")
_TRAILERS_OK: Final = literal(b"grpc-status", b"0")
_NO_GRPC: Final = b"this node speaks gRPC by HTTP/2; for all else use HTTP/1.1\n"
# The frames of a small answer. Of the first and the last: all before the number of the call.
_OF_HEADERS: Final = frame(Kind.HEADERS, END_HEADERS, 0, _HEADERS)[:5]
_OF_TRAILERS: Final = frame(Kind.HEADERS, END, 0, _TRAILERS_OK)[:5]
_DATA: Final = struct.Struct(">LxLxL")  # length and type (0), the call, the message's `_PREFIX`


def _trailers(code: int, text: str) -> bytes:
    if code == Code.OK:
        return _TRAILERS_OK
    status = literal(b"grpc-status", b"%d" % code)
    # Percent-encoded: visible ASCII stays as it is.
    told = quote(text[:1024], safe=" !\"#$&'()*+,/:;<=>?@[\\]^`{|}")
    return status + literal(b"grpc-message", told.encode("ascii"))


class GrpcCall(Call):
    """One stream of a connection: makes messages of its frames, and frames of the answer."""

    __slots__ = (
        "_is_begun", "_missing", "_part_since", "_received", "connection", "is_half_closed", "part",
        "receive_window", "send_window", "started_at", "stream", "unsent",
    )  # fmt: skip

    def __init__(self, connection: "GrpcConnection", stream: int, head: Head[Method]) -> None:
        super().__init__(head)
        self.connection = connection
        self.stream = stream
        self.send_window = connection.first_send_window
        self.started_at = perf_counter()
        self.is_half_closed = False  # nothing more comes from the client
        self.part = bytearray()  # of messages, not taken yet
        self.receive_window = FIRST_WINDOW
        self.unsent: deque[tuple[Kind, int, memoryview]] = deque()
        self._missing = 0  # of the message under way, counted in `GrpcConnection.promised_bytes`
        self._received = 0
        self._part_since = 0.0
        self._is_begun = False  # headers were sent

    @property
    def seconds(self) -> float:
        """How long it has been under way."""
        return perf_counter() - self.started_at

    # ---- `Call` -----------------------------------------------------------------------------

    @property
    @override
    def certified(self) -> str | None:
        return self.connection.certified

    @override
    def answer(self, message: bytes) -> None:
        connection, stream, size = self.connection, self.stream, len(message)
        length = size + _PREFIX_BYTES
        if self.is_over or self._is_begun or not connection.may_send(self, length):
            super().answer(message)
            return
        # As `send` and `end` would do it, which takes several times as long.
        self.is_over = True
        number, data = stream.to_bytes(4), _DATA.pack(length << 8, stream, size)
        parts = _OF_HEADERS, number, _HEADERS, data, message, _OF_TRAILERS, number, _TRAILERS_OK
        connection.write(b"".join(parts))
        connection.forget(self)
        connection.server.observe(self, Code.OK)

    @override
    def send(self, message: bytes) -> None:
        if self.is_over:
            return
        connection, size = self.connection, len(message)
        if not self._is_begun:
            self._is_begun = True
            connection.write(frame(Kind.HEADERS, END_HEADERS, self.stream, _HEADERS))
        data = _PREFIX.pack(0, size) + message
        if not self.unsent and connection.may_send(self, len(data)):
            connection.write(frame(Kind.DATA, 0, self.stream, data))
            return
        self.unsent.append((Kind.DATA, 0, memoryview(data)))
        self.unsent_bytes += len(data)
        connection.send_later(self)

    @override
    def end(self, code: int = Code.OK, text: str = "") -> None:
        if self.is_over:
            return
        self.is_over = True
        trailers = _trailers(code, text)
        if not self._is_begun:
            trailers = _HEADERS + trailers
        if self.unsent:
            self.unsent.append((Kind.HEADERS, END, memoryview(trailers)))
        else:
            self.connection.write(frame(Kind.HEADERS, END, self.stream, trailers))
            self.connection.forget(self)
        self.connection.server.observe(self, code)

    @override
    def reset(self) -> None:
        self.connection.reset(self.stream, ErrorCode.INTERNAL_ERROR)

    @override
    def cancelled(self) -> None:
        was_over = self.is_over
        self.unsent.clear()
        super().cancelled()
        if not was_over:
            self.connection.server.observe(self, Code.CANCELLED)

    # ---- what comes -------------------------------------------------------------------------

    def received(self, data: bytes, *, is_last: bool) -> None:
        """Take the next bytes of the body."""
        self._received += len(data)
        self.is_half_closed = is_last
        expected = self.head.body_bytes
        if expected is not None and (
            self._received > expected or (is_last and self._received < expected)
        ):
            raise BrokenError(ErrorCode.PROTOCOL_ERROR, "the body has another length", self.stream)
        if self.is_over:
            return
        method = self.head.method
        if self.head.status != 200 or method is None:
            if is_last:
                self._refuse()
            return
        if not method.is_stream and is_last and not self.part and _is_message(data):
            method.take(self, data[_PREFIX_BYTES:])  # nearly all calls
            return
        if not self.part:
            self._part_since = perf_counter()
        self.part += data
        self._take_messages(method)
        if is_last and not self.is_over:
            self._ended(method)

    def _take_messages(self, method: Method) -> None:
        part = self.part
        while len(part) >= _PREFIX_BYTES and not self.is_over:
            is_compressed, size = _PREFIX.unpack_from(part)
            if is_compressed:
                self._give_up(Code.UNIMPLEMENTED, "grpc: no compression is supported")
                return
            if size > MESSAGE_BYTES_MAX:
                limits = f"({size} vs. {MESSAGE_BYTES_MAX})"
                text = f"grpc: received message larger than max {limits}"
                self._give_up(Code.RESOURCE_EXHAUSTED, text)
                return
            end = _PREFIX_BYTES + size
            if len(part) < end:
                self._wait_for(end - len(part))
                return
            self._promise(0)
            if not method.is_stream:
                if self.is_half_closed and len(part) == end:
                    message = bytes(part[_PREFIX_BYTES:])
                    self.part = bytearray()
                    method.take(self, message)
                elif len(part) > end:
                    self._give_up(Code.INTERNAL, "grpc: more than one message for a single answer")
                return
            message = bytes(part[_PREFIX_BYTES:end])
            del part[:end]
            method.take(self, message)
        self._wait_for(0)

    def _ended(self, method: Method) -> None:
        if self.part:
            self._give_up(Code.INTERNAL, "grpc: the last message is not complete")
        elif method.is_stream:
            self.end()
        elif self._received == 0:
            self._give_up(Code.INTERNAL, "grpc: there is no message")

    def _wait_for(self, missing: int) -> None:
        """Let the client send so much, and a window beyond it."""
        if self.is_half_closed or self.is_over:
            return
        if missing > self.receive_window:
            if not self._promise(missing):
                self._give_up(Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
                return
            self._grant(missing)
        elif self.receive_window < FIRST_WINDOW // 2:
            self._grant(FIRST_WINDOW)

    def _grant(self, window: int) -> None:
        more = window - self.receive_window
        self.receive_window = window
        payload = NUMBER.pack(more)
        self.connection.write(frame(Kind.WINDOW_UPDATE, 0, self.stream, payload))

    def _promise(self, size: int) -> bool:
        """Whether there is room for so much more than the first window; it is kept for the call."""
        connection = self.connection
        others = connection.promised_bytes - self._missing
        if size and others + size > _MESSAGES_BYTES_MAX:
            return False
        connection.promised_bytes = others + size
        self._missing = size
        return True

    def _refuse(self) -> None:
        status = self.head.status
        if status == 200:
            self.end(Code.UNIMPLEMENTED, f"unknown method {self.head.path}")
            return
        self.is_over = True
        headers = literal(b":status", b"%d" % status) + literal(b"content-type", b"text/plain")
        self.connection.write(frame(Kind.HEADERS, END_HEADERS, self.stream, headers))
        self.unsent.append((Kind.DATA, END_STREAM, memoryview(_NO_GRPC)))
        self.connection.send_later(self)

    def _give_up(self, code: Code, text: str) -> None:
        """End the call whatever else comes of it."""
        self.part = bytearray()
        self.end(code, text)

    def close(self) -> None:
        """It is over and forgotten."""
        if self._missing:
            self._promise(0)
        if self.part:
            self.part = bytearray()

    def is_late(self, since: float) -> bool:
        """Whether a message began before ``since`` and is not complete."""
        if self.is_half_closed or self.is_over:
            return False
        method = self.head.method
        if method is not None and method.is_stream:
            return bool(self.part) and self._part_since < since
        return self.started_at < since


def _is_message(data: bytes) -> bool:
    """Whether this is one whole message."""
    size = len(data) - _PREFIX_BYTES
    return 0 <= size <= MESSAGE_BYTES_MAX and _PREFIX.unpack_from(data) == (0, size)


class GrpcConnection(asyncio.Protocol):
    """One client's connection, after `PREFACE`."""

    def __init__(self, server: "GrpcServer") -> None:
        self.server = server
        self.first_send_window = FIRST_WINDOW
        self.promised_bytes = 0
        self._transport: asyncio.Transport | None = None
        self._loop = server.loop
        self._heads = Heads(server.methods)
        self._arrived = b""  # since the last turn
        self._buffer = b""  # the beginning of a frame
        self._calls: dict[int, GrpcCall] = {}
        self._last_stream = 0
        self._ended: deque[int] = deque(maxlen=_REMEMBERED_MAX)
        self._abandoned: deque[int] = deque(maxlen=_REMEMBERED_MAX)  # by this side
        # Headers whose block is not complete: stream, flags, block, frames.
        self._open_block: tuple[int, int, bytes, int] | None = None
        self._has_settings = False
        self._send_window = FIRST_WINDOW
        self._frame_bytes_max = FRAME_BYTES_MAX
        self._receive_window = _WINDOW
        self._waiting: dict[GrpcCall, None] = {}  # with something unsent, the next one first
        self._out: list[bytes] = []  # of this turn
        self._out_bytes = 0
        self._is_flush_due = False  # at its end
        self._pongs: list[bytes] = []
        self._sending_pongs: asyncio.TimerHandle | None = None
        self._is_blocked = False  # the client does not read
        self._is_closing = False  # no new calls
        self._opened_at = self._idle_since = perf_counter()
        # Since when the beginning of a frame or of headers waits for its end.
        self._partial_since: float | None = None
        self._handlers: dict[int, Callable[[int, int, bytes], None]] = {
            Kind.DATA: self._on_data,
            Kind.HEADERS: self._on_headers,
            Kind.PRIORITY: self._on_priority,
            Kind.RST_STREAM: self._on_reset,
            Kind.SETTINGS: self._on_settings,
            Kind.PUSH_PROMISE: self._on_push,
            Kind.PING: self._on_ping,
            Kind.GOAWAY: self._on_goaway,
            Kind.WINDOW_UPDATE: self._on_window_update,
            Kind.CONTINUATION: self._on_continuation,
        }

    # ---- `raftkv.server.http.connection.ClientConnection` -----------------------------------

    @property
    def is_idle(self) -> bool:
        """Whether no call is under way."""
        if self._calls or self._arrived:
            return False
        return self._transport is None or not self._transport.get_write_buffer_size()

    @property
    def idle_seconds(self) -> float:
        """See `ClientConnection`."""
        if not self.is_idle or self._transport is None or self._transport.is_closing():
            return 0.0
        return perf_counter() - self._idle_since

    @property
    def has_asked(self) -> bool:
        """See `ClientConnection`."""
        return self._last_stream > 0

    @property
    def is_plain(self) -> bool:
        """See `ClientConnection`."""
        return is_plain(self._transport)

    @property
    def address(self) -> str | None:
        """The client's."""
        peer = None if self._transport is None else self._transport.get_extra_info("peername")
        return str(peer[0]) if isinstance(peer, tuple) else None

    @cached_property
    def certified(self) -> str | None:
        """The common name in the client's certificate, if it has shown one."""
        return common_name(self._transport)

    def force_close(self) -> None:
        """See `ClientConnection`."""
        if self._transport is not None:
            self._flush()
            self._transport.close()

    def abort(self) -> None:
        """See `ClientConnection`."""
        if self._transport is not None:
            self._transport.abort()

    def end(self) -> None:
        """Take no new calls, and close after those that are under way."""
        if not self._is_closing:
            self._is_closing = True
            self._say_goodbye(ErrorCode.NO_ERROR, "")
        if not self._calls:
            self.force_close()

    def end_streams(self) -> None:
        """End the calls that clients leave open."""
        for call in list(self._calls.values()):
            if call.head.method is not None and call.head.method.is_stream:
                call.end(Code.UNAVAILABLE, "etcdserver: server stopped")
        self.end()

    # ---- asyncio's interface ----------------------------------------------------------------

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's are no subclass
        self.server.connections.add(self)
        keep_alive(transport)
        limit_unread(transport, self.server.settings.unread_seconds_max)
        settings = {
            Setting.HEADER_TABLE_SIZE: 0,
            Setting.MAX_CONCURRENT_STREAMS: CALLS_MAX,
            Setting.MAX_HEADER_LIST_SIZE: 16 << 10,
        }
        payload = b"".join(_SETTING.pack(name, value) for name, value in settings.items())
        self.write(frame(Kind.SETTINGS, 0, 0, payload))
        self.write(frame(Kind.WINDOW_UPDATE, 0, 0, NUMBER.pack(_WINDOW - FIRST_WINDOW)))

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._out.clear()
        self.server.connections.discard(self)
        calls = list(self._calls.values())
        self._calls.clear()
        self._waiting.clear()
        for call in calls:
            call.cancelled()

    @override
    def pause_writing(self) -> None:
        self._is_blocked = True
        # What a client asks for, it must also take.
        if self._transport is not None:
            self._transport.pause_reading()

    @override
    def resume_writing(self) -> None:
        self._is_blocked = False
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()
            self._send_waiting()

    @override
    def data_received(self, data: bytes) -> None:
        if self._arrived:
            self._take_arrived()  # it is more than one read has room for
        self._arrived = data
        self.server.turns.before(self._take_arrived)

    def _take_arrived(self) -> None:
        """For `Turns`."""
        data, self._arrived = self._arrived, b""
        if not data or self._transport is None or self._transport.is_closing():
            return
        try:
            self._take(self._buffer + data if self._buffer else data)
        except BrokenError as error:
            self._break(error)
        except Exception as error:  # noqa: BLE001 - a bug ends this connection, not the node
            _LOG.error("a connection failed in a way that is a bug", exc_info=error)
            self.abort()

    # ---- frames -----------------------------------------------------------------------------

    def _take(self, data: bytes) -> None:
        position, size = 0, len(data)
        head_bytes, unpack = FRAME.size, FRAME.unpack_from
        while size - position >= head_bytes:
            high, low, kind, flags, stream = unpack(data, position)
            length = high << 16 | low
            if length > FRAME_BYTES_MAX:
                raise BrokenError(ErrorCode.FRAME_SIZE_ERROR, "a frame is too long")
            end = position + head_bytes + length
            if end > size:
                break
            payload = data[end - length : end]
            position = end
            if self._open_block is not None and kind != Kind.CONTINUATION:
                raise BrokenError(ErrorCode.PROTOCOL_ERROR, "a frame within headers")
            if not (self._has_settings or kind == Kind.SETTINGS):
                raise BrokenError(ErrorCode.PROTOCOL_ERROR, "no settings came first")
            handler = self._handlers.get(kind)  # what is unknown is ignored
            if handler is not None:
                try:
                    handler(stream & WINDOW_MAX, flags, payload)
                except BrokenError as error:
                    if error.stream == 0:
                        raise
                    self.reset(error.stream, error.code)
        self._buffer = data[position:]
        if not self._buffer and self._open_block is None:
            self._partial_since = None
        elif self._partial_since is None:
            self._partial_since = perf_counter()

    def _on_data(self, stream: int, flags: int, payload: bytes) -> None:
        if stream == 0:
            raise BrokenError(ErrorCode.PROTOCOL_ERROR, "data of no call")
        size = len(payload)
        self._receive_window -= size
        if self._receive_window < 0:
            raise BrokenError(ErrorCode.FLOW_CONTROL_ERROR, "more data than was allowed")
        if self._receive_window < _WINDOW // 2:
            more = NUMBER.pack(_WINDOW - self._receive_window)
            self._receive_window = _WINDOW
            self.write(frame(Kind.WINDOW_UPDATE, 0, 0, more))
        call = self._calls.get(stream)
        if call is None or call.is_half_closed:
            self._came_late(stream)
            return
        call.receive_window -= size
        if call.receive_window < 0:
            raise BrokenError(ErrorCode.FLOW_CONTROL_ERROR, "too much data for the call", stream)
        if flags & PADDED:
            payload = _unpadded(payload)
        self._give(call, payload, is_last=bool(flags & END_STREAM))

    def _give(self, call: GrpcCall, data: bytes, *, is_last: bool) -> None:
        try:
            call.received(data, is_last=is_last)
        except BrokenError:
            raise
        except Exception as error:  # noqa: BLE001 - as `Call.failed` says
            call.failed(error)

    def _on_headers(self, stream: int, flags: int, payload: bytes) -> None:
        if stream == 0:
            raise BrokenError(ErrorCode.PROTOCOL_ERROR, "headers of no call")
        if flags & PADDED:
            payload = _unpadded(payload)
        if flags & PRIORITY:
            if len(payload) < 5:
                raise BrokenError(ErrorCode.FRAME_SIZE_ERROR, "headers without their priority")
            depends_on = NUMBER.unpack_from(payload)[0] & WINDOW_MAX
            payload = payload[5:]
            if depends_on == stream:
                raise BrokenError(ErrorCode.PROTOCOL_ERROR, "a call depends on itself")
        if flags & END_HEADERS:
            self._take_headers(stream, flags, payload)
        else:
            self._open_block = stream, flags, payload, 0

    def _on_continuation(self, stream: int, flags: int, payload: bytes) -> None:
        if self._open_block is None or self._open_block[0] != stream:
            raise BrokenError(ErrorCode.PROTOCOL_ERROR, "headers that nobody began")
        _, first_flags, block, count = self._open_block
        block += payload
        if count >= _CONTINUATIONS_MAX or len(block) > 2 * FRAME_BYTES_MAX:
            raise BrokenError(ErrorCode.ENHANCE_YOUR_CALM, "the headers are too long")
        if flags & END_HEADERS:
            self._open_block = None
            self._take_headers(stream, first_flags, block)
        else:
            self._open_block = stream, first_flags, block, count + 1

    def _take_headers(self, stream: int, flags: int, block: bytes) -> None:
        is_last = bool(flags & END_STREAM)
        call = self._calls.get(stream)
        try:
            if call is not None or stream <= self._last_stream:
                self._take_trailers(stream, call, block, is_last=is_last)
                return
            if stream % 2 == 0:
                raise BrokenError(ErrorCode.PROTOCOL_ERROR, "an even number for a client's call")
            self._last_stream = stream
            head = self._heads.judge(block)
        except CompressionError as error:
            raise BrokenError(ErrorCode.COMPRESSION_ERROR, str(error)) from error
        except MalformedError as error:
            raise BrokenError(ErrorCode.PROTOCOL_ERROR, str(error), stream) from error
        if self._is_closing or len(self._calls) >= CALLS_MAX:
            raise BrokenError(ErrorCode.REFUSED_STREAM, "no call can be taken now", stream)
        call = self._calls[stream] = GrpcCall(self, stream, head)
        if is_last:
            self._give(call, b"", is_last=True)

    def _take_trailers(
        self, stream: int, call: GrpcCall | None, block: bytes, *, is_last: bool
    ) -> None:
        headers = self._heads.decode(block)
        if call is None:
            if stream in self._abandoned:
                return
            if stream not in self._ended:
                raise BrokenError(ErrorCode.PROTOCOL_ERROR, "a call is older than the last one")
        if call is None or call.is_half_closed:
            raise BrokenError(ErrorCode.STREAM_CLOSED, "headers after the end")
        if not is_last or any(name.startswith(":") for name, _ in headers):
            raise BrokenError(ErrorCode.PROTOCOL_ERROR, "these are no trailers", stream)
        self._give(call, b"", is_last=True)

    def _on_priority(self, stream: int, _flags: int, payload: bytes) -> None:
        if stream == 0:
            raise BrokenError(ErrorCode.PROTOCOL_ERROR, "a priority of no call")
        if len(payload) != 5:
            raise BrokenError(ErrorCode.FRAME_SIZE_ERROR, "a priority has 5 bytes", stream)
        if NUMBER.unpack_from(payload)[0] & WINDOW_MAX == stream:
            raise BrokenError(ErrorCode.PROTOCOL_ERROR, "a call depends on itself", stream)

    def _on_reset(self, stream: int, _flags: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise BrokenError(ErrorCode.FRAME_SIZE_ERROR, "a reset has 4 bytes")
        self._must_be_known(stream)
        call = self._calls.get(stream)
        if call is not None:
            self.forget(call, is_reset=True)
            call.cancelled()

    def _on_settings(self, stream: int, flags: int, payload: bytes) -> None:
        if stream != 0:
            raise BrokenError(ErrorCode.PROTOCOL_ERROR, "settings are of no call")
        if len(payload) % _SETTING.size or (flags & ACK and payload):
            raise BrokenError(ErrorCode.FRAME_SIZE_ERROR, "settings of a wrong length")
        if flags & ACK:
            return
        self._has_settings = True
        for name, value in _SETTING.iter_unpack(payload):
            if name == Setting.INITIAL_WINDOW_SIZE:
                self._change_windows(value)
            elif name == Setting.MAX_FRAME_SIZE:
                if not FRAME_BYTES_MAX <= value < 1 << 24:
                    raise BrokenError(ErrorCode.PROTOCOL_ERROR, "no such size of frames")
                self._frame_bytes_max = min(value, 1 << 20)
            elif name == Setting.ENABLE_PUSH and value > 1:
                raise BrokenError(ErrorCode.PROTOCOL_ERROR, "a switch is 0 or 1")
        self.write(frame(Kind.SETTINGS, ACK, 0))
        self._send_waiting()

    def _change_windows(self, first: int) -> None:
        if first > WINDOW_MAX:
            raise BrokenError(ErrorCode.FLOW_CONTROL_ERROR, "no window is so large")
        for call in self._calls.values():
            call.send_window += first - self.first_send_window
            if call.send_window > WINDOW_MAX:
                raise BrokenError(ErrorCode.FLOW_CONTROL_ERROR, "no window is so large")
            if call.unsent:
                self._waiting[call] = None
        self.first_send_window = first

    def _on_push(self, _stream: int, _flags: int, _payload: bytes) -> None:
        raise BrokenError(ErrorCode.PROTOCOL_ERROR, "clients push nothing")

    def _on_ping(self, stream: int, flags: int, payload: bytes) -> None:
        if stream != 0:
            raise BrokenError(ErrorCode.PROTOCOL_ERROR, "a ping is of no call")
        if len(payload) != 8:
            raise BrokenError(ErrorCode.FRAME_SIZE_ERROR, "a ping has 8 bytes")
        if flags & ACK:
            return
        self._pongs.append(frame(Kind.PING, ACK, 0, payload))
        if self._sending_pongs is None:
            # Clients in Go ping after an answer, to measure the connection, but not before the last
            # ping came back. To take one costs as much as a small call, so they are made to wait,
            # unless an answer needs the larger window that follows from that measure.
            is_needed = any(call.unsent for call in self._calls.values())
            wait = 0.0 if is_needed else _PONG_SECONDS
            self._sending_pongs = self._loop.call_later(wait, self._send_pongs)

    def _on_goaway(self, stream: int, _flags: int, payload: bytes) -> None:
        """The client makes no new calls; it closes the connection after the last one."""
        if stream != 0:
            raise BrokenError(ErrorCode.PROTOCOL_ERROR, "a farewell is of no call")
        if len(payload) < 8:
            raise BrokenError(ErrorCode.FRAME_SIZE_ERROR, "a farewell has 8 bytes or more")

    def _on_window_update(self, stream: int, _flags: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise BrokenError(ErrorCode.FRAME_SIZE_ERROR, "a window has 4 bytes")
        more = NUMBER.unpack(payload)[0] & WINDOW_MAX
        if stream == 0:
            if more == 0:
                raise BrokenError(ErrorCode.PROTOCOL_ERROR, "a window grows by nothing")
            self._send_window += more
            if self._send_window > WINDOW_MAX:
                raise BrokenError(ErrorCode.FLOW_CONTROL_ERROR, "no window is so large")
        else:
            self._must_be_known(stream)
            if more == 0:
                raise BrokenError(ErrorCode.PROTOCOL_ERROR, "a window grows by nothing", stream)
            call = self._calls.get(stream)
            if call is None:
                return
            call.send_window += more
            if call.send_window > WINDOW_MAX:
                text = "no window is so large"
                raise BrokenError(ErrorCode.FLOW_CONTROL_ERROR, text, stream)
            if call.unsent:
                self._waiting[call] = None
        self._send_waiting()

    # ---- calls ------------------------------------------------------------------------------

    def forget(self, call: GrpcCall, *, is_reset: bool = False) -> None:
        """The call is over: its status is written, or the client gave it up (``is_reset``)."""
        if self._calls.pop(call.stream, None) is None:
            return
        if self._waiting:
            self._waiting.pop(call, None)
        call.close()
        if call.is_half_closed or is_reset:
            self._ended.append(call.stream)
        else:
            # The client may still be sending what nobody needs.
            self._abandoned.append(call.stream)
            reason = NUMBER.pack(ErrorCode.NO_ERROR)
            self.write(frame(Kind.RST_STREAM, 0, call.stream, reason))
        if not self._calls:
            self._idle_since = perf_counter()
            if self._is_closing:
                self._loop.call_soon(self.force_close)

    def _must_be_known(self, stream: int) -> None:
        if stream == 0 or stream > self._last_stream:
            raise BrokenError(ErrorCode.PROTOCOL_ERROR, "there is no such call yet")

    def _came_late(self, stream: int) -> None:
        """Data for a call that is over, at least from the client's side."""
        self._must_be_known(stream)
        if stream not in self._abandoned:
            raise BrokenError(ErrorCode.STREAM_CLOSED, "data after the end", stream)

    def reset(self, stream: int, code: ErrorCode) -> None:
        """End one call, for what the client did wrong or does not take."""
        call = self._calls.pop(stream, None)
        if call is not None:
            self._waiting.pop(call, None)
            call.close()
            call.cancelled()
        if stream not in self._abandoned:
            self._abandoned.append(stream)
        self.write(frame(Kind.RST_STREAM, 0, stream, NUMBER.pack(code)))

    def _break(self, error: BrokenError) -> None:
        """End the connection for what the client did wrong."""
        self._say_goodbye(error.code, str(error))
        self.force_close()

    def _say_goodbye(self, code: ErrorCode, text: str) -> None:
        payload = NUMBER.pack(self._last_stream) + NUMBER.pack(code) + text.encode("ascii")
        self.write(frame(Kind.GOAWAY, 0, 0, payload))

    def expire(self, now: float) -> None:
        """Called about once a second: cut off who begins and does not go on."""
        settings = self.server.settings
        if self._partial_since is not None or not self._has_settings:
            since = self._partial_since or self._opened_at
            if now - since > settings.head_seconds_max:
                self.abort()
                return
        if self._is_closing:
            return
        if not self._calls:
            if now - self._idle_since > settings.keepalive_seconds:
                self.end()
            return
        since = now - settings.body_seconds_max
        for call in [call for call in self._calls.values() if call.is_late(since)]:
            call.end(Code.DEADLINE_EXCEEDED, "the message did not arrive in time")

    # ---- answers ----------------------------------------------------------------------------

    def write(self, raw: bytes) -> None:
        """Send with all else of this turn."""
        if not self._is_flush_due:
            self._is_flush_due = True
            self.server.turns.after(self._flush)
        self._out.append(raw)
        self._out_bytes += len(raw)

    def _send_pongs(self) -> None:
        self._sending_pongs = None
        self.write(b"".join(self._pongs))
        self._pongs.clear()

    def _flush(self) -> None:
        self._is_flush_due = False
        if self._out and self._transport is not None:
            self._transport.write(b"".join(self._out))
        self._out.clear()
        self._out_bytes = 0
        if self._waiting:
            self._send_waiting()

    def may_send(self, call: GrpcCall, size: int) -> bool:
        """Whether a frame of so much data may leave now; it is counted then."""
        if (
            size > self._send_window
            or size > call.send_window
            or size > self._frame_bytes_max
            or self._is_blocked
        ):
            return False
        self._send_window -= size
        call.send_window -= size
        return True

    def send_later(self, call: GrpcCall) -> None:
        """Something of the call waits for the client."""
        self._waiting[call] = None
        self._send_waiting()

    def _send_waiting(self) -> None:
        """Send what the windows allow: a frame of each call in turn, so that none starves.

        A call whose own window is closed leaves the round until it opens, so that nothing is looked
        at in vain, however much a client leaves unread.
        """
        waiting = self._waiting
        while (
            waiting
            and self._send_window > 0
            and not self._is_blocked
            and self._out_bytes < _WRITTEN_BYTES_MAX
        ):
            call = next(iter(waiting))
            del waiting[call]
            if call.send_window > 0:
                self._send_part(call)
                if call.unsent:
                    waiting[call] = None

    def _send_part(self, call: GrpcCall) -> None:
        """Send one frame of data, and the trailers if nothing else is left."""
        kind, flags, data = call.unsent[0]
        size = min(len(data), call.send_window, self._send_window, self._frame_bytes_max)
        call.send_window -= size
        self._send_window -= size
        call.unsent_bytes -= size
        if size < len(data):
            call.unsent[0] = kind, flags, data[size:]
            self.write(frame(kind, 0, call.stream, data[:size]))
            return
        call.unsent.popleft()
        self.write(frame(kind, flags, call.stream, data))
        if call.unsent and call.unsent[0][0] is Kind.HEADERS:
            kind, flags, data = call.unsent.popleft()
            self.write(frame(kind, flags, call.stream, data))
        if flags & END_STREAM:
            self.forget(call)


def _unpadded(payload: bytes) -> bytes:
    if not payload or payload[0] >= len(payload):
        raise BrokenError(ErrorCode.PROTOCOL_ERROR, "more padding than there is")
    return payload[1 : len(payload) - payload[0]]


class GrpcServer:
    """What the connections of one listener share."""

    def __init__(
        self,
        methods: Mapping[str, Method],
        settings: HttpSettings,
        turns: Turns,
        observe: Callable[[GrpcCall, int], None] = lambda _call, _code: None,
    ) -> None:
        """``observe`` is told of each call that is over, and its status."""
        self.methods = methods
        self.settings = settings
        self.turns = turns
        self.observe = observe
        self.connections: set[GrpcConnection] = set()
        self.loop = asyncio.get_running_loop()
        self._sweeping: asyncio.TimerHandle | None = None

    def take_over(self, transport: asyncio.Transport, data: bytes) -> None:
        """Serve a connection that began elsewhere; ``data`` follows its `PREFACE`."""
        connection = GrpcConnection(self)
        transport.set_protocol(connection)
        connection.connection_made(transport)
        if self._sweeping is None:
            self._sweeping = self.loop.call_later(_SWEEP_SECONDS, self._sweep)
        if data:
            connection.data_received(data)

    def end_streams(self) -> None:
        """End what would go on for ever: clients find all that is missing at another node."""
        for connection in list(self.connections):
            connection.end_streams()

    def close(self) -> None:
        """Close all connections."""
        if self._sweeping is not None:
            self._sweeping.cancel()
        for connection in list(self.connections):
            connection.force_close()

    def _sweep(self) -> None:
        """One timer for all."""
        self._sweeping = None
        if self.connections:
            self._sweeping = self.loop.call_later(_SWEEP_SECONDS, self._sweep)
        now = perf_counter()
        for connection in list(self.connections):
            connection.expire(now)
