"""One HTTP/2 stream: assembles request messages from its frames, and frames the responses."""

import struct
from collections import deque
from collections.abc import Callable
from time import perf_counter
from typing import Final, Protocol
from urllib.parse import quote

from typing_extensions import override

from raftkv.server.grpc.call import MESSAGE_BYTES_MAX, Call, Code, Method
from raftkv.server.grpc.frames import (
    END,
    END_HEADERS,
    END_STREAM,
    INITIAL_WINDOW,
    NUMBER,
    ErrorCode,
    FrameType,
    Http2Error,
    frame,
)
from raftkv.server.grpc.headers import Head, literal

# Buffer space per connection for incoming messages that exceed the initial stream window.
_MESSAGES_BYTES_MAX: Final = 32 << 20

_PREFIX: Final = struct.Struct(">BL")  # compression flag and length of a message
_PREFIX_BYTES: Final = 5

_STATUS_200: Final = b"\x88"  # from HPACK's static table
_HEADERS: Final = _STATUS_200 + literal(b"content-type", b"application/grpc")
_TRAILERS_OK: Final = literal(b"grpc-status", b"0")
_NOT_GRPC: Final = b"this node serves only gRPC over HTTP/2; use HTTP/1.1 for other requests\n"
# Precomputed parts of a small unary response. The frame headers lack their stream ID.
_HEADERS_FRAME: Final = frame(FrameType.HEADERS, END_HEADERS, 0, _HEADERS)[:5]
_TRAILERS_FRAME: Final = frame(FrameType.HEADERS, END, 0, _TRAILERS_OK)[:5]
_DATA: Final = struct.Struct(">LxLxL")  # length and type (0), stream ID, message prefix


def _trailers(code: int, text: str) -> bytes:
    if code == Code.OK:
        return _TRAILERS_OK
    status = literal(b"grpc-status", b"%d" % code)
    # grpc-message is percent-encoded, except for printable ASCII.
    encoded = quote(text[:1024], safe=" !\"#$&'()*+,/:;<=>?@[\\]^`{|}")
    return status + literal(b"grpc-message", encoded.encode("ascii"))


class Connection(Protocol):
    """The buffer of `GrpcConnection` that its streams use."""

    initial_send_window: int
    reserved_bytes: int
    observe: "Callable[[GrpcCall, int], None]"

    @property
    def address(self) -> str | None: ...
    @property
    def certified(self) -> str | None: ...
    def write(self, raw: bytes) -> None: ...
    def try_reserve_window(self, call: "GrpcCall", size: int) -> bool: ...
    def send_later(self, call: "GrpcCall") -> None: ...
    def remove(self, call: "GrpcCall") -> None: ...
    def reset(self, stream: int, code: ErrorCode) -> None: ...


class GrpcCall(Call):
    """A call on an HTTP/2 stream."""

    __slots__ = (
        "_headers_sent",
        "_message_started_at",
        "_received",
        "_reserved",
        "buffer",
        "connection",
        "is_half_closed",
        "receive_window",
        "send_window",
        "started_at",
        "stream",
        "unsent",
    )  # fmt: skip

    def __init__(self, connection: Connection, stream: int, head: Head[Method]) -> None:
        super().__init__(head)
        self.connection = connection
        self.stream = stream
        self.send_window = connection.initial_send_window
        self.started_at = perf_counter()
        self.is_half_closed = False  # the client has finished sending
        self.buffer = bytearray()  # received bytes that are not yet a whole message
        self.receive_window = INITIAL_WINDOW
        self.unsent: deque[tuple[FrameType, int, memoryview]] = deque()
        self._reserved = 0  # this call's share of `Connection.reserved_bytes`
        self._received = 0
        self._message_started_at = 0.0
        self._headers_sent = False  # headers were sent

    @property
    def seconds(self) -> float:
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
        if self.is_over or self._headers_sent or not connection.try_reserve_window(self, length):
            super().answer(message)
            return
        # Fast path: the same bytes as `send` and `end`, in a fraction of the time.
        self.is_over = True
        number, data = stream.to_bytes(4), _DATA.pack(length << 8, stream, size)
        parts = (
            _HEADERS_FRAME,
            number,
            _HEADERS,
            data,
            message,
            _TRAILERS_FRAME,
            number,
            _TRAILERS_OK,
        )
        connection.write(b"".join(parts))
        connection.remove(self)
        connection.observe(self, Code.OK)

    @override
    def send(self, message: bytes) -> None:
        if self.is_over:
            return
        connection, size = self.connection, len(message)
        if not self._headers_sent:
            self._headers_sent = True
            connection.write(frame(FrameType.HEADERS, END_HEADERS, self.stream, _HEADERS))
        data = _PREFIX.pack(0, size) + message
        if not self.unsent and connection.try_reserve_window(self, len(data)):
            connection.write(frame(FrameType.DATA, 0, self.stream, data))
            return
        self.unsent.append((FrameType.DATA, 0, memoryview(data)))
        self.unsent_bytes += len(data)
        connection.send_later(self)

    @override
    def end(self, code: int = Code.OK, text: str = "") -> None:
        if self.is_over:
            return
        self.is_over = True
        trailers = _trailers(code, text)
        if not self._headers_sent:
            trailers = _HEADERS + trailers
        if self.unsent:
            self.unsent.append((FrameType.HEADERS, END, memoryview(trailers)))
        else:
            self.connection.write(frame(FrameType.HEADERS, END, self.stream, trailers))
            self.connection.remove(self)
        self.connection.observe(self, code)

    @override
    def reset(self) -> None:
        self.connection.reset(self.stream, ErrorCode.INTERNAL_ERROR)

    @override
    def cancelled(self) -> None:
        was_over = self.is_over
        self.unsent.clear()
        super().cancelled()
        if not was_over:
            self.connection.observe(self, Code.CANCELLED)

    # ---- requests ---------------------------------------------------------------------------

    def received(self, data: bytes, *, is_last: bool) -> None:
        """Consume the next bytes of the request body."""
        self._received += len(data)
        self.is_half_closed = is_last
        expected = self.head.body_bytes
        if expected is not None and (
            self._received > expected or (is_last and self._received < expected)
        ):
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "content-length mismatch", self.stream)
        if self.is_over:
            return
        method = self.head.method
        if self.head.status != 200 or method is None:
            if is_last:
                self._refuse()
            return
        if not method.is_stream and is_last and not self.buffer and _is_message(data):
            method.take(self, data[_PREFIX_BYTES:])  # fast path for unary calls
            return
        if not self.buffer:
            self._message_started_at = perf_counter()
        self.buffer += data
        self._dispatch_messages(method)
        if is_last and not self.is_over:
            self._on_half_close(method)

    def _dispatch_messages(self, method: Method) -> None:
        buffer = self.buffer
        while len(buffer) >= _PREFIX_BYTES and not self.is_over:
            is_compressed, size = _PREFIX.unpack_from(buffer)
            if is_compressed:
                self._abort(Code.UNIMPLEMENTED, "grpc: compression is not supported")
                return
            if size > MESSAGE_BYTES_MAX:
                limits = f"({size} vs. {MESSAGE_BYTES_MAX})"
                text = f"grpc: received message larger than max {limits}"
                self._abort(Code.RESOURCE_EXHAUSTED, text)
                return
            end = _PREFIX_BYTES + size
            if len(buffer) < end:
                self._open_window(end - len(buffer))
                return
            self._reserve(0)
            if not method.is_stream:
                if self.is_half_closed and len(buffer) == end:
                    message = bytes(buffer[_PREFIX_BYTES:])
                    self.buffer = bytearray()
                    method.take(self, message)
                elif len(buffer) > end:
                    self._abort(Code.INTERNAL, "grpc: more than one request in a unary call")
                return
            message = bytes(buffer[_PREFIX_BYTES:end])
            del buffer[:end]
            method.take(self, message)
        self._open_window(0)

    def _on_half_close(self, method: Method) -> None:
        if self.buffer:
            self._abort(Code.INTERNAL, "grpc: the last message is incomplete")
        elif method.is_stream:
            self.end()
        elif self._received == 0:
            self._abort(Code.INTERNAL, "grpc: the request has no message")

    def _open_window(self, missing: int) -> None:
        """Open the window far enough for the ``missing`` bytes of the current message."""
        if self.is_half_closed or self.is_over:
            return
        if missing > self.receive_window:
            if not self._reserve(missing):
                self._abort(Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
                return
            self._grant(missing)
        elif self.receive_window < INITIAL_WINDOW // 2:
            self._grant(INITIAL_WINDOW)

    def _grant(self, window: int) -> None:
        more = window - self.receive_window
        self.receive_window = window
        payload = NUMBER.pack(more)
        self.connection.write(frame(FrameType.WINDOW_UPDATE, 0, self.stream, payload))

    def _reserve(self, size: int) -> bool:
        """Reserve buffer space beyond the initial window. Return False if there is none."""
        connection = self.connection
        others = connection.reserved_bytes - self._reserved
        if size and others + size > _MESSAGES_BYTES_MAX:
            return False
        connection.reserved_bytes = others + size
        self._reserved = size
        return True

    def _refuse(self) -> None:
        status = self.head.status
        if status == 200:
            self.end(Code.UNIMPLEMENTED, f"unknown method {self.head.path}")
            return
        self.is_over = True
        headers = literal(b":status", b"%d" % status) + literal(b"content-type", b"text/plain")
        self.connection.write(frame(FrameType.HEADERS, END_HEADERS, self.stream, headers))
        self.unsent.append((FrameType.DATA, END_STREAM, memoryview(_NOT_GRPC)))
        self.connection.send_later(self)

    def _abort(self, code: Code, text: str) -> None:
        """End the call and discard the rest of its input."""
        self.buffer = bytearray()
        self.end(code, text)

    def close(self) -> None:
        """Release the call's buffers."""
        if self._reserved:
            self._reserve(0)
        if self.buffer:
            self.buffer = bytearray()

    def is_late(self, since: float) -> bool:
        """Return whether a message that started before ``since`` is still incomplete."""
        if self.is_half_closed or self.is_over:
            return False
        method = self.head.method
        if method is not None and method.is_stream:
            return bool(self.buffer) and self._message_started_at < since
        return self.started_at < since


def _is_message(data: bytes) -> bool:
    """Return whether ``data`` is exactly one uncompressed message."""
    size = len(data) - _PREFIX_BYTES
    return 0 <= size <= MESSAGE_BYTES_MAX and _PREFIX.unpack_from(data) == (0, size)
