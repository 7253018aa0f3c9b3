"""One client's HTTP/2 connection: reads its frames, and opens and closes its streams.

Input is processed for a bounded time per turn of the event loop. `ReceiveWindows` limits how
much may arrive, and all output goes through a `Sender`.

A client can make the node hold only a bounded amount of streams, headers, partial messages and
unread responses. A protocol violation resets the stream, or closes the connection if the two sides
would no longer agree on its state. Sources: RFC 9113 and gRPC's PROTOCOL-HTTP2.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Mapping
from functools import cached_property
from math import inf
from time import perf_counter
from typing import Final, cast

from typing_extensions import override

from raftkv.server.admission.shares import Shares
from raftkv.server.api.settings import ApiSettings
from raftkv.server.grpc.call import Code, Method
from raftkv.server.grpc.deadlines import Deadlines, NewCalls
from raftkv.server.grpc.frames import (
    ACK,
    END_HEADERS,
    END_STREAM,
    FRAME,
    FRAME_BYTES_MAX,
    INITIAL_WINDOW,
    NUMBER,
    PADDED,
    PRIORITY,
    SETTING,
    WINDOW_MAX,
    ErrorCode,
    FrameType,
    Http2Error,
    Setting,
    frame,
    unpadded,
)
from raftkv.server.grpc.headers import CompressionError, HeaderCache, MalformedError
from raftkv.server.grpc.receive_windows import CONNECTION_WINDOW, ReceiveWindows
from raftkv.server.grpc.sender import Sender
from raftkv.server.grpc.stream import GrpcCall, IncomingMessages
from raftkv.server.loop.turns import Turns
from raftkv.server.metrics.etcd import Traffic
from raftkv.server.net.plain_clients import PlainClient, PlainClients
from raftkv.server.net.sockets import common_name, is_plain

_LOG: Final = logging.getLogger(__name__)

# jetcd opens a stream per watcher, and at the limit on streams clients wait without reporting an
# error. So a connection may have this many in addition to one for each watcher that is allowed.
CALLS_MAX: Final = 1000
_CONTINUATIONS_MAX: Final = 16
# Closed streams to remember, because frames for them may still be in flight.
_REMEMBERED_MAX: Final = 100
# The time for processing a connection's input in one turn, and the limit on unprocessed input.
_TURN_SECONDS: Final = 0.003
_INPUT_BYTES_MAX: Final = 256 << 10
# One frame of a stream can hold thousands of messages, so it is delivered in chunks of this size.
_CHUNK_BYTES: Final = 1024
_CANCELS_PER_TURN: Final = 128


class GrpcConnection(asyncio.Protocol):
    """A client's connection, which handles all bytes after `PREFACE`."""

    __slots__ = (
        "__dict__",  # for the cached properties
        "_abandoned",
        "_buffer",
        "_calls",
        "_calls_max",
        "_connections",
        "_ended",
        "_has_progress",
        "_has_settings",
        "_header_cache",
        "_idle_since",
        "_input",
        "_is_closing",
        "_is_held",
        "_is_input_due",
        "_is_reading",
        "_last_stream",
        "_loop",
        "_new_calls",
        "_open_block",
        "_opened_at",
        "_plain_clients",
        "_progress_at",
        "_settings",
        "_traffic",
        "_transport",
        "_turn_ends_at",
        "_turns",
        "_undelivered",
        "incoming",
        "message_bytes_max",
        "observe",
        "receive_windows",
        "sender",
        "shares",
    )  # fmt: skip

    def __init__(
        self,
        methods: Mapping[str, Method],
        settings: ApiSettings,
        turns: Turns,
        observe: Callable[[GrpcCall, int], None],
        connections: "set[GrpcConnection]",
        *,
        shares: Shares,
        plain_clients: PlainClients | None = None,
        traffic: Traffic | None = None,
        deadlines: Deadlines | None = None,
        is_held: bool = False,
    ) -> None:
        """Register in ``connections``, the server's set, for as long as the connection is open.

        A connection that ``is_held`` sends and processes nothing until `release`.
        """
        self._is_held = is_held
        self.observe = observe
        self._traffic = traffic or Traffic()
        self._settings = settings
        self._plain_clients = plain_clients
        self._turns = turns
        self._connections = connections
        self.message_bytes_max = settings.etcd_request_bytes_max
        self.incoming = IncomingMessages()
        self.shares = shares
        self._calls_max = settings.flags.max_watchers + CALLS_MAX
        self._transport: asyncio.Transport | None = None
        self._loop = asyncio.get_running_loop()
        self._header_cache = HeaderCache(methods)
        self._input = b""  # received, but not yet processed
        self._is_input_due = is_held  # while this is set, new input schedules no turn
        self._turn_ends_at = 0.0
        # The undelivered end of a DATA frame: call, bytes, whether they end the stream.
        self._undelivered: tuple[GrpcCall, bytes, bool] | None = None
        self._buffer = b""  # an incomplete frame
        self._calls: dict[int, GrpcCall] = {}
        self.sender = Sender(self._calls, turns, self._traffic)
        # A stream's window normally fits any request, which saves a round trip. But it also admits
        # data without a grant, so only as many connections get it as memory allows.
        window = min(WINDOW_MAX, self.message_bytes_max + INITIAL_WINDOW)
        has_many = len(connections) * CONNECTION_WINDOW >= shares.admission.budget.half_bytes
        if has_many or shares.admission.writes.waiting_count:
            window = INITIAL_WINDOW
        self.receive_windows = ReceiveWindows(self._calls, self.sender, window)
        self._new_calls = NewCalls(self._calls, deadlines or Deadlines())
        self._last_stream = 0
        self._ended: deque[int] = deque(maxlen=_REMEMBERED_MAX)
        self._abandoned: deque[int] = deque(maxlen=_REMEMBERED_MAX)  # reset by us
        # An incomplete header block: stream, flags, bytes, number of frames.
        self._open_block: tuple[int, int, bytes, int] | None = None
        self._has_settings = False
        self._is_reading = True
        self._is_closing = False  # no new calls
        self._opened_at = self._idle_since = perf_counter()
        # Whether request data has arrived since the last `expire`, and when it last arrived.
        self._has_progress = False
        self._progress_at = self._opened_at

    # ---- `raftkv.server.web.connection.ClientConnection` -----------------------------------

    @property
    def is_idle(self) -> bool:
        if self._calls or (self._input and not self._is_held):
            return False
        return self._transport is None or not self._transport.get_write_buffer_size()

    @property
    def idle_since(self) -> float:
        if not self.is_idle or self._transport is None or self._transport.is_closing():
            return inf
        return self._idle_since

    @property
    def has_requested(self) -> bool:
        return self._last_stream > 0

    @property
    def is_plain(self) -> bool:
        return is_plain(self._transport)

    @property
    def address(self) -> str | None:
        peer = None if self._transport is None else self._transport.get_extra_info("peername")
        return str(peer[0]) if isinstance(peer, tuple) else None

    @cached_property
    def certified(self) -> str | None:
        return common_name(self._transport)

    @cached_property
    def scheme(self) -> str | None:
        """The URL scheme that this client should use for other members, or None for any."""
        if not self.is_plain:
            return "https"
        return "http" if self._settings.serves_both_schemes else None

    @cached_property
    def plain_client(self) -> PlainClient | None:
        """The counter of this client's requests, if it uses plain text although TLS is served."""
        clients = self._plain_clients
        return None if clients is None else clients.find(self._transport)

    def open_calls(self) -> list[GrpcCall]:
        """Return the gRPC calls that have not ended."""
        calls = self._calls.values()
        return [call for call in calls if not call.is_over and call.headers.status == 200]

    def force_close(self) -> None:
        if self._transport is not None:
            self.sender.flush()
            self._transport.close()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def end(self) -> None:
        """Accept no new calls, and close once the current ones have finished."""
        if not (self._is_closing or self._is_held):
            self._is_closing = True
            self._send_goaway(ErrorCode.NO_ERROR, "")
        if not self._calls:
            self.force_close()

    def release(self) -> None:
        """Start to serve a connection that was held."""
        if self._is_held:
            self._is_held = False
            self._opened_at = self._idle_since = perf_counter()
            self._send_settings()
            self._turns.before(self._process_input)

    def end_streams(self) -> None:
        """End the long-lived streams, then the connection."""
        for call in list(self._calls.values()):
            if call.headers.method is not None and call.headers.method.is_stream:
                call.stop(Code.UNAVAILABLE, "etcdserver: server stopped")
        self.end()

    # ---- asyncio's interface ----------------------------------------------------------------

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop does not subclass it
        self.sender.open(self._transport)
        self._connections.add(self)
        if not self._is_held:
            self._send_settings()

    def _send_settings(self) -> None:
        settings = {
            Setting.HEADER_TABLE_SIZE: 0,
            Setting.MAX_CONCURRENT_STREAMS: self._calls_max,
            Setting.INITIAL_WINDOW_SIZE: self.receive_windows.initial_window,
            Setting.MAX_HEADER_LIST_SIZE: 16 << 10,
        }
        payload = b"".join(SETTING.pack(name, value) for name, value in settings.items())
        self.sender.write(frame(FrameType.SETTINGS, 0, 0, payload))
        self.receive_windows.start()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self.sender.close()
        self._connections.discard(self)
        calls = list(self._calls.values())
        self._calls.clear()
        # Each canceled call releases its reservation, which must not pass to another of them.
        self.incoming.blocked.clear()
        self._undelivered = None
        self._cancel(calls)

    def _cancel(self, calls: list[GrpcCall]) -> None:
        """Cancel the calls of a lost connection, some in each turn."""
        if len(calls) > _CANCELS_PER_TURN:
            self._loop.call_soon(self._cancel, calls[_CANCELS_PER_TURN:])
        for call in calls[:_CANCELS_PER_TURN]:
            call.close()
            call.cancelled()

    @override
    def pause_writing(self) -> None:
        self.sender.is_blocked = True
        # The client does not read its responses, so accept no more requests. But a large response
        # blocks again as soon as it resumes, so one more read is allowed while it is being sent.
        if not self.sender.has_waiting_streams:
            self._set_reading(is_reading=False)

    @override
    def resume_writing(self) -> None:
        self.sender.is_blocked = False
        if self._transport is not None and not self._transport.is_closing():
            self._set_reading(is_reading=len(self._input) <= _INPUT_BYTES_MAX)
            self.sender.send_waiting()

    def _set_reading(self, *, is_reading: bool) -> None:
        transport = self._transport
        if is_reading != self._is_reading and transport is not None and not transport.is_closing():
            self._is_reading = is_reading
            (transport.resume_reading if is_reading else transport.pause_reading)()

    @override
    def data_received(self, data: bytes) -> None:
        self._input += data
        self._traffic.received_bytes += len(data)
        if self.plain_client is not None:
            self.plain_client.seen_at = perf_counter()  # streams count too
        if self.sender.is_blocked or len(self._input) > _INPUT_BYTES_MAX:
            self._set_reading(is_reading=False)
        if not self._is_input_due:
            self._is_input_due = True
            self._turns.before(self._process_input)

    def _process_input(self) -> None:
        self._is_input_due = False
        data, self._input = self._input, b""
        if self._transport is None or self._transport.is_closing():
            return
        self._turn_ends_at = perf_counter() + _TURN_SECONDS
        try:
            if self._undelivered is not None:
                self._deliver_chunks(*self._undelivered)
            self._process_frames(self._buffer + data if self._buffer else data)
        except Http2Error as error:
            self._fail(error)
        except Exception as error:  # noqa: BLE001 - a bug ends this connection, not the node
            _LOG.error("internal error in a gRPC connection", exc_info=error)
            self.abort()
        if self._input or self._undelivered is not None:
            self._is_input_due = True
            self._turns.before(self._process_input)
        if not (self._is_reading or self.sender.is_blocked):
            self._set_reading(is_reading=len(self._input) <= _INPUT_BYTES_MAX)

    # ---- frames -----------------------------------------------------------------------------

    def _process_frames(self, data: bytes) -> None:
        position, size = 0, len(data)
        header_bytes, unpack = FRAME.size, FRAME.unpack_from
        while size - position >= header_bytes:
            if self._undelivered is not None or (position and perf_counter() > self._turn_ends_at):
                self._buffer, self._input = b"", data[position:]
                self._has_progress = True
                return
            high, low, kind, flags, stream = unpack(data, position)
            length = high << 16 | low
            if length > FRAME_BYTES_MAX:
                raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, "frame exceeds MAX_FRAME_SIZE")
            end = position + header_bytes + length
            if end > size:
                break
            payload = data[end - length : end]
            position = end
            if self._open_block is not None and kind != FrameType.CONTINUATION:
                raise Http2Error(ErrorCode.PROTOCOL_ERROR, "expected a CONTINUATION frame")
            if not (self._has_settings or kind == FrameType.SETTINGS):
                raise Http2Error(ErrorCode.PROTOCOL_ERROR, "the first frame must be SETTINGS")
            handler = self._HANDLERS.get(kind)  # unknown frame types are ignored
            if handler is not None:
                try:
                    handler(self, stream & WINDOW_MAX, flags, payload)
                except Http2Error as error:
                    if error.stream == 0:
                        raise
                    self.reset(error.stream, error.code)
        self._buffer = data[position:]
        if self._buffer or self._open_block is not None:
            self._has_progress = True

    def _on_data(self, stream: int, flags: int, payload: bytes) -> None:
        if stream == 0:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "DATA on stream 0")
        size = len(payload)
        self._has_progress = True
        windows = self.receive_windows
        windows.connection_window -= size
        if windows.connection_window < 0:
            raise Http2Error(ErrorCode.FLOW_CONTROL_ERROR, "connection window exceeded")
        if windows.connection_window < CONNECTION_WINDOW // 2:
            windows.open_connection_window()
        call = self._calls.get(stream)
        if call is None or call.is_half_closed:
            self._on_late_data(stream)
            return
        call.receive_window -= size
        if call.receive_window < 0 < size:
            raise Http2Error(ErrorCode.FLOW_CONTROL_ERROR, "stream window exceeded", stream)
        if flags & PADDED:
            payload = unpadded(payload)
        method = call.headers.method
        if size > _CHUNK_BYTES and method is not None and method.is_stream:
            self._deliver_chunks(call, payload, bool(flags & END_STREAM))
        else:
            self._deliver(call, payload, is_last=bool(flags & END_STREAM))

    def _deliver_chunks(self, call: GrpcCall, data: bytes, is_last: bool) -> None:
        """Deliver ``data`` until the time is up, and keep the remainder for the next turn."""
        self._undelivered = None
        try:
            while data and call.stream in self._calls:
                chunk, data = data[:_CHUNK_BYTES], data[_CHUNK_BYTES:]
                self._deliver(call, chunk, is_last=is_last and not data)
                if data and perf_counter() > self._turn_ends_at:
                    self._undelivered = call, data, is_last
                    return
        except Http2Error as error:
            self.reset(error.stream, error.code)

    def _deliver(self, call: GrpcCall, data: bytes, *, is_last: bool) -> None:
        try:
            call.received(data, is_last=is_last)
        except Http2Error:
            raise
        except Exception as error:  # noqa: BLE001 - reported to the client
            call.failed(error)

    def _on_headers(self, stream: int, flags: int, payload: bytes) -> None:
        if stream == 0:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "HEADERS on stream 0")
        if flags & PADDED:
            payload = unpadded(payload)
        if flags & PRIORITY:
            if len(payload) < 5:
                raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, "HEADERS priority is truncated")
            depends_on = NUMBER.unpack_from(payload)[0] & WINDOW_MAX
            payload = payload[5:]
            if depends_on == stream:
                raise Http2Error(ErrorCode.PROTOCOL_ERROR, "stream depends on itself")
        if flags & END_HEADERS:
            self._on_header_block(stream, flags, payload)
        else:
            self._open_block = stream, flags, payload, 0

    def _on_continuation(self, stream: int, flags: int, payload: bytes) -> None:
        if self._open_block is None or self._open_block[0] != stream:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "unexpected CONTINUATION frame")
        _, first_flags, block, count = self._open_block
        block += payload
        if count >= _CONTINUATIONS_MAX or len(block) > 2 * FRAME_BYTES_MAX:
            raise Http2Error(ErrorCode.ENHANCE_YOUR_CALM, "header block is too long")
        if flags & END_HEADERS:
            self._open_block = None
            self._on_header_block(stream, first_flags, block)
        else:
            self._open_block = stream, first_flags, block, count + 1

    def _on_header_block(self, stream: int, flags: int, block: bytes) -> None:
        is_last = bool(flags & END_STREAM)
        call = self._calls.get(stream)
        try:
            if call is not None or stream <= self._last_stream:
                self._on_trailers(stream, call, block, is_last=is_last)
                return
            if stream % 2 == 0:
                raise Http2Error(ErrorCode.PROTOCOL_ERROR, "client stream IDs must be odd")
            self._last_stream = stream
            headers = self._header_cache.parse(block)
        except CompressionError as error:
            raise Http2Error(ErrorCode.COMPRESSION_ERROR, str(error)) from error
        except MalformedError as error:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, str(error), stream) from error
        if self._is_closing or len(self._calls) >= self._calls_max:
            raise Http2Error(ErrorCode.REFUSED_STREAM, "not accepting new streams", stream)
        call = self._calls[stream] = GrpcCall(self, stream, headers, block)
        if not self._new_calls.is_scheduled:
            self._new_calls.schedule()
        if self.plain_client is not None:
            self.plain_client.count(call.started_at)
        if (
            headers.needs_leader
            and headers.method is not None
            and headers.method.require_leader is not None
        ):
            headers.method.require_leader(call)
        if is_last:
            self._deliver(call, b"", is_last=True)

    def _on_trailers(
        self, stream: int, call: GrpcCall | None, block: bytes, *, is_last: bool
    ) -> None:
        headers = self._header_cache.decode(block)
        if call is None:
            if stream in self._abandoned:
                return
            if stream not in self._ended:
                raise Http2Error(ErrorCode.PROTOCOL_ERROR, "stream IDs must increase")
        if call is None or call.is_half_closed:
            raise Http2Error(ErrorCode.STREAM_CLOSED, "HEADERS on a closed stream")
        if not is_last or any(name.startswith(":") for name, _ in headers):
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "malformed trailers", stream)
        self._deliver(call, b"", is_last=True)

    def _on_priority(self, stream: int, _flags: int, payload: bytes) -> None:
        if stream == 0:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "PRIORITY on stream 0")
        if len(payload) != 5:
            raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, "PRIORITY must be 5 bytes", stream)
        if NUMBER.unpack_from(payload)[0] & WINDOW_MAX == stream:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "stream depends on itself", stream)

    def _on_reset(self, stream: int, _flags: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, "RST_STREAM must be 4 bytes")
        self._check_not_idle(stream)
        call = self._calls.get(stream)
        if call is not None:
            self.remove(call, is_reset=True)
            call.cancelled()

    def _on_settings(self, stream: int, flags: int, payload: bytes) -> None:
        if stream != 0:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "SETTINGS must use stream 0")
        if len(payload) % SETTING.size or (flags & ACK and payload):
            raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, "invalid SETTINGS length")
        if flags & ACK:
            self.receive_windows.on_settings_acknowledged()
            return
        self._has_settings = True
        for name, value in SETTING.iter_unpack(payload):
            if name == Setting.INITIAL_WINDOW_SIZE:
                self.sender.set_initial_window(value)
            elif name == Setting.MAX_FRAME_SIZE:
                self.sender.set_frame_bytes_max(value)
            elif name == Setting.ENABLE_PUSH and value > 1:
                raise Http2Error(ErrorCode.PROTOCOL_ERROR, "ENABLE_PUSH must be 0 or 1")
        self.sender.write(frame(FrameType.SETTINGS, ACK, 0))
        self.sender.send_waiting()

    def _on_push(self, _stream: int, _flags: int, _payload: bytes) -> None:
        raise Http2Error(ErrorCode.PROTOCOL_ERROR, "clients must not send PUSH_PROMISE")

    def _on_ping(self, stream: int, flags: int, payload: bytes) -> None:
        if stream != 0:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "PING must use stream 0")
        if len(payload) != 8:
            raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, "PING must be 8 bytes")
        if not flags & ACK:
            self.sender.acknowledge_ping(payload)

    def _on_goaway(self, stream: int, _flags: int, payload: bytes) -> None:
        """Only validate the frame: the client closes the connection after its last call."""
        if stream != 0:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "GOAWAY must use stream 0")
        if len(payload) < 8:
            raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, "GOAWAY is shorter than 8 bytes")

    def _on_window_update(self, stream: int, _flags: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, "WINDOW_UPDATE must be 4 bytes")
        more = NUMBER.unpack(payload)[0] & WINDOW_MAX
        if stream != 0:
            self._check_not_idle(stream)
        if more == 0:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "window increment is 0", stream)
        if stream == 0:
            self.sender.widen_connection_window(more)
        elif (call := self._calls.get(stream)) is not None:
            self.sender.widen_stream_window(call, more)

    _HANDLERS: Final[Mapping[int, Callable[["GrpcConnection", int, int, bytes], None]]] = {
        FrameType.DATA: _on_data,
        FrameType.HEADERS: _on_headers,
        FrameType.PRIORITY: _on_priority,
        FrameType.RST_STREAM: _on_reset,
        FrameType.SETTINGS: _on_settings,
        FrameType.PUSH_PROMISE: _on_push,
        FrameType.PING: _on_ping,
        FrameType.GOAWAY: _on_goaway,
        FrameType.WINDOW_UPDATE: _on_window_update,
        FrameType.CONTINUATION: _on_continuation,
    }

    # ---- calls ------------------------------------------------------------------------------

    def remove(self, call: GrpcCall, *, is_reset: bool = False) -> None:
        """Remove a call whose status was written, or that the client reset (``is_reset``)."""
        if self._calls.pop(call.stream, None) is None:
            return
        if call.unsent:
            self.sender.discard(call)
        call.close()
        if call.is_half_closed or is_reset:
            self._ended.append(call.stream)
        else:
            # Stop the client from sending the rest of its request.
            self._abandoned.append(call.stream)
            reason = NUMBER.pack(ErrorCode.NO_ERROR)
            self.sender.write(frame(FrameType.RST_STREAM, 0, call.stream, reason))
        if not self._calls:
            self._idle_since = perf_counter()
            if self._is_closing:
                self._loop.call_soon(self.force_close)

    def _check_not_idle(self, stream: int) -> None:
        if stream == 0 or stream > self._last_stream:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "frame on an idle stream")

    def _on_late_data(self, stream: int) -> None:
        """Handle DATA for a stream that is closed, at least on the client's side."""
        self._check_not_idle(stream)
        if stream not in self._abandoned:
            raise Http2Error(ErrorCode.STREAM_CLOSED, "DATA on a closed stream", stream)

    def reset(self, stream: int, code: ErrorCode) -> None:
        """Reset one stream, because of a protocol error or a slow reader."""
        call = self._calls.pop(stream, None)
        if call is not None:
            self.sender.discard(call)
            call.close()
            call.cancelled()
        if stream not in self._abandoned:
            self._abandoned.append(stream)
        self.sender.write(frame(FrameType.RST_STREAM, 0, stream, NUMBER.pack(code)))

    def _fail(self, error: Http2Error) -> None:
        self._send_goaway(error.code, str(error))
        self.force_close()

    def _send_goaway(self, code: ErrorCode, text: str) -> None:
        payload = NUMBER.pack(self._last_stream) + NUMBER.pack(code) + text.encode("ascii")
        self.sender.write(frame(FrameType.GOAWAY, 0, 0, payload))

    def expire(self, now: float) -> None:
        """Enforce the timeouts. Called about once a second."""
        settings = self._settings
        # A request on a slow link may take long, so only a stall times out. While the output is
        # blocked, we do not read, so that time does not count.
        if self._has_progress or self.sender.is_blocked:
            self._has_progress, self._progress_at = False, now
        is_partial = self._buffer or self._open_block is not None or not self._has_settings
        since = self._progress_at if self._has_settings else self._opened_at
        if is_partial and now - since > settings.header_seconds_max:
            self.abort()
            return
        if self._is_closing:
            return
        if not self._calls:
            if now - self._idle_since > settings.keepalive_seconds:
                self.end()
            return
        since = now - settings.body_seconds_max
        # While any data arrives, a silent stream may just be waiting behind the others.
        if self._progress_at < since:
            for call in [call for call in self._calls.values() if call.is_late(since)]:
                # Clients reopen a watch after UNAVAILABLE, but not after DEADLINE_EXCEEDED.
                is_stream = call.headers.method is not None and call.headers.method.is_stream
                code = Code.UNAVAILABLE if is_stream else Code.DEADLINE_EXCEEDED
                call.end(code, "timed out receiving the request")
