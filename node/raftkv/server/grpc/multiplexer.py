"""The HTTP/2 state of one connection: checks the client's frames, and routes them to its calls.

A client can make the node hold only a bounded amount of streams, headers, partial messages and
unread responses. A protocol violation resets the stream, or closes the connection if the two sides
would no longer agree on its state. Sources: RFC 9113 and gRPC's PROTOCOL-HTTP2.

This module does no I/O. `GrpcConnection` feeds it, and enforces the timeouts.
"""

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Protocol

from raftkv.server.grpc.frames import (
    ACK,
    END_HEADERS,
    END_STREAM,
    FRAME,
    FRAME_BYTES_MAX,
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
from raftkv.server.grpc.headers import CompressionError, HeaderCache, MalformedError, RequestHeaders
from raftkv.server.grpc.receive_windows import CONNECTION_WINDOW, ReceiveWindows

_CONTINUATIONS_MAX: Final = 16
# Closed streams to remember, because frames for them may still be in flight.
_REMEMBERED_MAX: Final = 100
# One frame of a stream can hold thousands of messages, so it is delivered in chunks of this size.
_CHUNK_BYTES: Final = 1024


class Stream(Protocol):
    """The part of `GrpcCall` that the multiplexer uses."""

    stream: int
    headers: RequestHeaders[Any]
    is_half_closed: bool
    receive_window: int
    unsent: deque[tuple[FrameType, int, memoryview]]

    def received(self, data: bytes, *, is_last: bool) -> None: ...
    def failed(self, error: Exception) -> None: ...
    def cancelled(self) -> None: ...
    def close(self) -> None: ...


class Output[CallT](Protocol):
    """The part of `Sender` that the multiplexer uses."""

    def write(self, raw: bytes) -> None: ...
    def acknowledge_ping(self, payload: bytes) -> None: ...
    def set_frame_bytes_max(self, size: int) -> None: ...
    def set_initial_window(self, window: int) -> None: ...
    def widen_connection_window(self, increment: int) -> None: ...
    def widen_stream_window(self, stream: CallT, increment: int) -> None: ...
    def send_waiting(self) -> None: ...
    def discard(self, stream: CallT) -> None: ...


@dataclass(frozen=True, slots=True)
class Hooks[CallT: Stream]:
    """What a multiplexer needs from its connection."""

    #: Takes the ID of a new stream, its headers, and those as they were sent.
    create_call: Callable[[int, RequestHeaders[Any], bytes], CallT]
    #: Called before a new call receives data. It may end the call.
    on_opened: Callable[[CallT], None]
    #: Called when `Multiplexer.remove` has removed the last call.
    on_idle: Callable[[], None]


class Multiplexer[CallT: Stream]:
    """Handles all bytes after `PREFACE`, and opens and closes the streams."""

    __slots__ = (
        "_abandoned", "_buffer", "_calls", "_calls_max", "_clock", "_ended", "_ends_at",
        "_has_progress", "_header_cache", "_hooks", "_open_block", "_receive_windows", "_sender",
        "_undelivered", "has_settings", "is_closing", "last_stream",
    )  # fmt: skip

    def __init__(
        self,
        calls: dict[int, CallT],
        calls_max: int,
        methods: Mapping[str, object],
        *,
        sender: Output[CallT],
        receive_windows: ReceiveWindows,
        hooks: Hooks[CallT],
        clock: Callable[[], float],
    ) -> None:
        """Keep the open calls in ``calls``, by stream ID. Others may only read that dictionary.

        ``clock`` serves only to stop `feed` in time.
        """
        self._calls = calls
        self._calls_max = calls_max
        self._header_cache = HeaderCache(methods)
        self._sender = sender
        self._receive_windows = receive_windows
        self._hooks = hooks
        self._clock = clock
        #: Whether the client's first frame has arrived.
        self.has_settings = False
        #: The ID of the client's latest stream, or 0.
        self.last_stream = 0
        #: Whether `go_away` was called.
        self.is_closing = False
        self._buffer = b""  # an incomplete frame
        # An incomplete header block: stream, flags, bytes, number of frames.
        self._open_block: tuple[int, int, bytes, int] | None = None
        # The undelivered end of a DATA frame: call, bytes, whether they end the stream.
        self._undelivered: tuple[CallT, bytes, bool] | None = None
        self._ended: deque[int] = deque(maxlen=_REMEMBERED_MAX)
        self._abandoned: deque[int] = deque(maxlen=_REMEMBERED_MAX)  # reset by us
        self._ends_at = 0.0  # of the current `feed`
        self._has_progress = False

    # ---- the connection ---------------------------------------------------------------------

    def start(self) -> None:
        """Send the settings, which must be the first output."""
        settings = {
            Setting.HEADER_TABLE_SIZE: 0,
            Setting.MAX_CONCURRENT_STREAMS: self._calls_max,
            Setting.INITIAL_WINDOW_SIZE: self._receive_windows.initial_window,
            Setting.MAX_HEADER_LIST_SIZE: 16 << 10,
        }
        payload = b"".join(SETTING.pack(name, value) for name, value in settings.items())
        self._sender.write(frame(FrameType.SETTINGS, 0, 0, payload))
        self._receive_windows.start()

    def feed(self, data: bytes, ends_at: float) -> bytes | None:
        """Handle ``data``, and return None. Raises Http2Error for a connection error.

        If work remains at the time ``ends_at``, return the unread bytes, which may be empty. The
        caller must then feed those again, before any others.
        """
        self._ends_at = ends_at
        if self._undelivered is not None:
            self._deliver_chunks(*self._undelivered)
        data = self._buffer + data
        position, size = 0, len(data)
        header_bytes, unpack = FRAME.size, FRAME.unpack_from
        while size - position >= header_bytes:
            if self._undelivered is not None or (position and self._clock() > ends_at):
                self._buffer, self._has_progress = b"", True
                return data[position:]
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
            if not (self.has_settings or kind == FrameType.SETTINGS):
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
        return None if self._undelivered is None else b""

    @property
    def is_incomplete(self) -> bool:
        """Whether the client owes its first frame, or the rest of a frame or of a header block."""
        return bool(self._buffer) or self._open_block is not None or not self.has_settings

    def take_progress(self) -> bool:
        """Return whether request data has arrived since the last call of this method."""
        has_progress, self._has_progress = self._has_progress, False
        return has_progress

    def go_away(self, code: ErrorCode = ErrorCode.NO_ERROR, text: str = "") -> None:
        """Refuse further streams, and tell the client."""
        self.is_closing = True
        payload = NUMBER.pack(self.last_stream) + NUMBER.pack(code) + text.encode("ascii")
        self._sender.write(frame(FrameType.GOAWAY, 0, 0, payload))

    def close(self) -> list[CallT]:
        """Remove all calls, because the connection is lost. The caller must cancel them."""
        calls = list(self._calls.values())
        self._calls.clear()
        self._undelivered = None
        del self._hooks  # they refer to the connection, which refers to this object
        return calls

    # ---- calls ------------------------------------------------------------------------------

    def remove(self, call: CallT, *, is_reset: bool = False) -> None:
        """Remove a call whose status was written, or that the client reset (``is_reset``)."""
        if self._calls.pop(call.stream, None) is None:
            return
        if call.unsent:
            self._sender.discard(call)
        call.close()
        if call.is_half_closed or is_reset:
            self._ended.append(call.stream)
        else:
            # Stop the client from sending the rest of its request.
            self._abandoned.append(call.stream)
            reason = NUMBER.pack(ErrorCode.NO_ERROR)
            self._sender.write(frame(FrameType.RST_STREAM, 0, call.stream, reason))
        if not self._calls:
            self._hooks.on_idle()

    def reset(self, stream: int, code: ErrorCode) -> None:
        """Reset one stream, because of a protocol error or a slow reader."""
        call = self._calls.pop(stream, None)
        if call is not None:
            self._sender.discard(call)
            call.close()
            call.cancelled()
        if stream not in self._abandoned:
            self._abandoned.append(stream)
        self._sender.write(frame(FrameType.RST_STREAM, 0, stream, NUMBER.pack(code)))

    # ---- frames -----------------------------------------------------------------------------

    def _on_data(self, stream: int, flags: int, payload: bytes) -> None:
        if stream == 0:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "DATA on stream 0")
        size = len(payload)
        self._has_progress = True
        windows = self._receive_windows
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

    def _deliver_chunks(self, call: CallT, data: bytes, is_last: bool) -> None:
        """Deliver ``data`` until the time is up, and keep the remainder for the next turn."""
        self._undelivered = None
        try:
            while data and call.stream in self._calls:
                chunk, data = data[:_CHUNK_BYTES], data[_CHUNK_BYTES:]
                self._deliver(call, chunk, is_last=is_last and not data)
                if data and self._clock() > self._ends_at:
                    self._undelivered = call, data, is_last
                    return
        except Http2Error as error:
            self.reset(error.stream, error.code)

    def _deliver(self, call: CallT, data: bytes, *, is_last: bool) -> None:
        try:
            call.received(data, is_last=is_last)
        except Http2Error:
            raise
        except Exception as error:  # noqa: BLE001 - reported to the client
            call.failed(error)

    def _on_headers(self, stream: int, flags: int, block: bytes) -> None:
        if stream == 0:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "HEADERS on stream 0")
        if flags & (PADDED | PRIORITY):
            block = _header_block(stream, flags, block)
        if not flags & END_HEADERS:
            self._open_block = stream, flags & END_STREAM, block, 0
            return
        is_last = bool(flags & END_STREAM)
        try:
            if stream <= self.last_stream:
                self._on_trailers(stream, block, is_last=is_last)
                return
            if stream % 2 == 0:
                raise Http2Error(ErrorCode.PROTOCOL_ERROR, "client stream IDs must be odd")
            self.last_stream = stream
            headers = self._header_cache.parse(block)
        except CompressionError as error:
            raise Http2Error(ErrorCode.COMPRESSION_ERROR, str(error)) from error
        except MalformedError as error:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, str(error), stream) from error
        if self.is_closing or len(self._calls) >= self._calls_max:
            raise Http2Error(ErrorCode.REFUSED_STREAM, "not accepting new streams", stream)
        call = self._calls[stream] = self._hooks.create_call(stream, headers, block)
        self._hooks.on_opened(call)
        if is_last:
            self._deliver(call, b"", is_last=True)

    def _on_continuation(self, stream: int, flags: int, payload: bytes) -> None:
        if self._open_block is None or self._open_block[0] != stream:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "unexpected CONTINUATION frame")
        _, first_flags, block, count = self._open_block
        block += payload
        if count >= _CONTINUATIONS_MAX or len(block) > 2 * FRAME_BYTES_MAX:
            raise Http2Error(ErrorCode.ENHANCE_YOUR_CALM, "header block is too long")
        if flags & END_HEADERS:
            self._open_block = None
            self._on_headers(stream, first_flags | END_HEADERS, block)
        else:
            self._open_block = stream, first_flags, block, count + 1

    def _on_trailers(self, stream: int, block: bytes, *, is_last: bool) -> None:
        headers = self._header_cache.decode(block)
        call = self._calls.get(stream)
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
            self._receive_windows.on_settings_acknowledged()
            return
        self.has_settings = True
        for name, value in SETTING.iter_unpack(payload):
            if name == Setting.INITIAL_WINDOW_SIZE:
                self._sender.set_initial_window(value)
            elif name == Setting.MAX_FRAME_SIZE:
                self._sender.set_frame_bytes_max(value)
            elif name == Setting.ENABLE_PUSH and value > 1:
                raise Http2Error(ErrorCode.PROTOCOL_ERROR, "ENABLE_PUSH must be 0 or 1")
        self._sender.write(frame(FrameType.SETTINGS, ACK, 0))
        self._sender.send_waiting()

    def _on_push(self, _stream: int, _flags: int, _payload: bytes) -> None:
        raise Http2Error(ErrorCode.PROTOCOL_ERROR, "clients must not send PUSH_PROMISE")

    def _on_ping(self, stream: int, flags: int, payload: bytes) -> None:
        if stream != 0:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "PING must use stream 0")
        if len(payload) != 8:
            raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, "PING must be 8 bytes")
        if not flags & ACK:
            self._sender.acknowledge_ping(payload)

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
            self._sender.widen_connection_window(more)
        elif (call := self._calls.get(stream)) is not None:
            self._sender.widen_stream_window(call, more)

    def _check_not_idle(self, stream: int) -> None:
        if stream == 0 or stream > self.last_stream:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "frame on an idle stream")

    def _on_late_data(self, stream: int) -> None:
        """Handle DATA for a stream that is closed, at least on the client's side."""
        self._check_not_idle(stream)
        if stream not in self._abandoned:
            raise Http2Error(ErrorCode.STREAM_CLOSED, "DATA on a closed stream", stream)

    _HANDLERS: Final[Mapping[int, Callable[[Multiplexer[Any], int, int, bytes], None]]] = {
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


def _header_block(stream: int, flags: int, payload: bytes) -> bytes:
    """Return the payload of a HEADERS frame without its padding and its priority."""
    if flags & PADDED:
        payload = unpadded(payload)
    if not flags & PRIORITY:
        return payload
    if len(payload) < 5:
        raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, "HEADERS priority is truncated")
    if NUMBER.unpack_from(payload)[0] & WINDOW_MAX == stream:
        raise Http2Error(ErrorCode.PROTOCOL_ERROR, "stream depends on itself")
    return payload[5:]
