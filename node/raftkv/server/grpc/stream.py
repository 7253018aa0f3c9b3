"""One HTTP/2 stream: assembles request messages from its frames, and frames the responses."""

import struct
import zlib
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from math import inf
from time import perf_counter
from typing import Final, Protocol, override
from urllib.parse import quote

from raftkv.server.admission.fair_queue import Client
from raftkv.server.admission.rules import SMALL_BYTES
from raftkv.server.admission.shares import Share, Shares
from raftkv.server.grpc.call import Call, Code, Method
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
from raftkv.server.grpc.headers import RequestHeaders, literal, timeout_in
from raftkv.server.grpc.multiplexer import Multiplexer
from raftkv.server.grpc.receive_windows import ReceiveWindows
from raftkv.server.grpc.sender import Sender
from raftkv.server.problems import Refused

_PREFIX: Final = struct.Struct(">BL")  # compression flag and length of a message
_PREFIX_BYTES: Final = 5
_COPIED_BYTES_MAX: Final = 64 << 10  # a larger message is not copied to prepend its prefix

# The initial window of a connection whose waiting requests would otherwise use up the memory.
_NARROWEST_WINDOW: Final = 4 << 10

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


class IncomingMessages:
    """Bounds the memory that the incomplete request messages of one connection hold.

    A message may fill its stream's initial window. For more it needs a reservation, and its sender
    is blocked by flow control until there is space. That window is wide at first, and is narrowed
    once the incomplete messages exceed the limit on reservations.

    A large unary request is only counted here, because admission reserves its memory.
    """

    COUNT_MAX = 1000
    RESERVED_BYTES_MAX = 32 << 20

    def __init__(self) -> None:
        self.calls: dict[GrpcCall, int] = {}  # calls with an incomplete message, and its size
        self.size_bytes = 0  # of all those messages, once they are complete
        self.blocked: dict[GrpcCall, int] = {}  # the sizes they need, in order of arrival
        self._reserved: dict[GrpcCall, int] = {}
        self.large: dict[GrpcCall, int] = {}  # the calls that have a share, and their sizes

    def expect(self, call: GrpcCall, size: int) -> None:
        """Record that ``call`` has begun a message of ``size`` bytes."""
        self.size_bytes += size - self.calls.get(call, 0)
        self.calls[call] = size

    def add_large(self, call: GrpcCall, size: int) -> None:
        self.large[call] = size
        self.size_bytes += size

    def remove_large(self, call: GrpcCall) -> None:
        self.size_bytes -= self.large.pop(call)

    def reserve(self, call: GrpcCall, size: int) -> None:
        """Call ``call.grant(size)`` as soon as there is space."""
        self.blocked[call] = size
        self._unblock()

    def release(self, call: GrpcCall) -> None:
        """Free everything that ``call`` holds or waits for."""
        self.size_bytes -= self.calls.pop(call, 0)
        if self._reserved.pop(call, 0) or self.blocked.pop(call, 0):
            self._unblock()

    def _unblock(self) -> None:
        while self.blocked:
            call, size = next(iter(self.blocked.items()))
            self._reserved.pop(call, None)  # padding may have used up an earlier grant
            if self._reserved and sum(self._reserved.values()) + size > self.RESERVED_BYTES_MAX:
                return
            self._reserved[call] = self.blocked.pop(call)
            call.grant(size)


class Connection(Protocol):
    """The part of `GrpcConnection` that its streams use."""

    multiplexer: Multiplexer[GrpcCall]
    sender: Sender
    receive_windows: ReceiveWindows
    message_bytes_max: int
    incoming: IncomingMessages
    shares: Shares
    observe: Callable[[GrpcCall, int], None]

    @property
    def address(self) -> str | None: ...
    @property
    def certified(self) -> str | None: ...
    @property
    def is_local(self) -> bool: ...
    @property
    def scheme(self) -> str | None: ...


class GrpcCall(Call):
    """A call on an HTTP/2 stream."""

    __slots__ = (
        "_headers_sent", "_is_buffering", "_message_started_at", "_received", "_share", "buffer",
        "connection", "header_block", "receive_window", "send_window", "started_at", "stream",
        "unsent",
    )  # fmt: skip

    def __init__(
        self, connection: Connection, stream: int, headers: RequestHeaders[Method], block: bytes
    ) -> None:
        super().__init__(headers)
        self.connection = connection
        self.stream = stream
        self.header_block = block  # `headers` as they were sent
        self.send_window = connection.sender.initial_window
        self.started_at = perf_counter()
        self.buffer = bytearray()  # received bytes that are not yet a whole message
        self.receive_window = connection.receive_windows.initial_window
        self.unsent: deque[tuple[FrameType, int, memoryview]] = deque()
        self._is_buffering = False  # whether the call is registered in `IncomingMessages`
        self._received = 0
        self._message_started_at = 0.0
        self._headers_sent = False
        self._share: Share | None = None  # of a large request

    # ---- `Call` -----------------------------------------------------------------------------

    @property
    @override
    def timeout_seconds(self) -> float | None:
        headers = self.headers
        is_cached = headers.has_timeout and headers.timeout_seconds is None
        return timeout_in(self.header_block) if is_cached else headers.timeout_seconds

    @property
    @override
    def left_seconds(self) -> float:
        return inf if self._share is None else self._share.left_seconds

    @property
    @override
    def certified(self) -> str | None:
        return self.connection.certified

    @property
    @override
    def is_local(self) -> bool:
        return self.connection.is_local and not self.headers.is_proxied

    @property
    @override
    def scheme(self) -> str | None:
        return self.connection.scheme

    @property
    @override
    def origin(self) -> tuple[str | None, str, str]:
        return self.connection.address, "gRPC", self.headers.path

    @property
    @override
    def client(self) -> Client:
        return Client(self.connection.address, self.connection)

    @override
    def respond(self, message: bytes) -> None:
        connection, stream, size = self.connection, self.stream, len(message)
        sender, length = connection.sender, size + _PREFIX_BYTES
        if self.is_over or self._headers_sent or not sender.try_reserve_window(self, length):
            super().respond(message)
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
        sender.write(b"".join(parts))
        connection.multiplexer.remove(self)
        connection.observe(self, Code.OK)

    @override
    def send(self, message: bytes) -> None:
        if len(message) <= _COPIED_BYTES_MAX:
            self.send_part(_PREFIX.pack(0, len(message)) + message)
        else:
            self.start_message(len(message))
            self.send_part(message)

    @override
    def send_each(self, messages: list[bytes]) -> None:
        self.send_part(b"".join([_PREFIX.pack(0, len(each)) + each for each in messages]))

    @override
    def start_message(self, size: int) -> None:
        self.send_part(_PREFIX.pack(0, size))

    @override
    def send_part(self, part: bytes) -> None:
        if self.is_over or not part:
            return
        sender = self.connection.sender
        if not self._headers_sent:
            self._close_share()  # the client may take long to read the result
            self._headers_sent = True
            sender.write(frame(FrameType.HEADERS, END_HEADERS, self.stream, _HEADERS))
        if not self.unsent and sender.try_reserve_window(self, len(part)):
            sender.write(frame(FrameType.DATA, 0, self.stream, part))
            return
        self.unsent.append((FrameType.DATA, 0, memoryview(part)))
        self.unsent_bytes += len(part)
        sender.send_later(self)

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
            self.connection.sender.write(frame(FrameType.HEADERS, END, self.stream, trailers))
            self.connection.multiplexer.remove(self)
        self.connection.observe(self, code)
        self._drop_handler()

    @override
    def reset(self, *, is_refusal: bool = False) -> None:
        # gRPC's libraries report ENHANCE_YOUR_CALM as RESOURCE_EXHAUSTED.
        code = ErrorCode.ENHANCE_YOUR_CALM if is_refusal else ErrorCode.INTERNAL_ERROR
        self.connection.multiplexer.reset(self.stream, code)

    @override
    def pause(self) -> None:
        super().pause()
        self.connection.receive_windows.narrow()

    @override
    def resume(self) -> None:
        self.is_paused = False
        self._message_started_at = perf_counter()
        self.open_window()

    @override
    def cancelled(self) -> None:
        was_over = self.is_over
        self.unsent.clear()
        super().cancelled()
        if not was_over:
            self.connection.observe(self, Code.CANCELLED)
        self._drop_handler()

    def sent_last(self) -> None:
        self.connection.multiplexer.remove(self)

    # ---- requests ---------------------------------------------------------------------------

    def received(self, data: bytes, *, is_last: bool) -> None:
        """Consume the next bytes of the request body."""
        self._received += len(data)
        self.is_half_closed = is_last
        expected = self.headers.body_bytes
        if expected is not None and (
            self._received > expected or (is_last and self._received < expected)
        ):
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "content-length mismatch", self.stream)
        if self.is_over:
            return
        method = self.headers.method
        if self.headers.status != 200 or method is None:
            if is_last:
                self._refuse()
            return
        if not method.is_stream and is_last and not self.buffer and self._is_message(data):
            method.handle(self, data[_PREFIX_BYTES:])  # fast path for unary calls
            return
        if not self.buffer:
            self._message_started_at = perf_counter()
        self.buffer += data
        if self._share is None and not method.is_stream and len(self.buffer) >= _PREFIX_BYTES:
            self._open_share_if_large()
        if self._share is None or self._is_admitted(self._share):
            self._consume(method)

    def _consume(self, method: Method) -> None:
        self._dispatch_messages(method)
        if self.is_half_closed and not self.is_over:
            self._on_half_close(method)
        else:
            self.open_window()

    def _open_share_if_large(self) -> None:
        connection, seconds = self.connection, self.timeout_seconds
        size, incoming = _PREFIX.unpack_from(self.buffer)[1], connection.incoming
        if max(size, self._inflated_bytes()) > SMALL_BYTES and size <= connection.message_bytes_max:
            self._release()
            if seconds is not None:
                seconds -= perf_counter() - self.started_at
            self._share = connection.shares.for_write(self.client, seconds)
            self._share.on_wake = self._on_wake
            incoming.add_large(self, size)
            if incoming.size_bytes > incoming.RESERVED_BYTES_MAX:
                connection.receive_windows.narrow()

    def _is_admitted(self, share: Share) -> bool:
        """Account for a large request. Return False if it is complete, but has no permit yet."""
        if not share.receive(len(self.buffer)):
            is_greedy = self.connection.shares.admission.budget.is_greedy(share.client)
            window = _NARROWEST_WINDOW if is_greedy else INITIAL_WINDOW
            self.connection.receive_windows.narrow(window)
        if not self.is_half_closed or self._missing_bytes() != 0:
            return True
        share.inflated_bytes = self._inflated_bytes()
        return share.try_permit()

    def _inflated_bytes(self) -> int:
        """Return the size that a complete gzip message states in its last four bytes, or else 0."""
        if not self.buffer[0] or self._missing_bytes() != 0:
            return 0
        return min(int.from_bytes(self.buffer[-4:], "little"), self.connection.message_bytes_max)

    def _on_wake(self) -> None:
        share, method = self._share, self.headers.method
        assert share is not None
        assert method is not None
        try:
            if share.refusal:
                self.failed(Refused.because(share.problem))
            elif self.buffer and not (self.is_over or share.is_waiting):
                self._message_started_at = perf_counter()
                if self._is_admitted(share):
                    self._consume(method)
        except Exception as error:  # noqa: BLE001 - reported to the client
            self.failed(error)

    def _close_share(self) -> None:
        share, self._share = self._share, None
        if share is not None:
            share.close()
            self.buffer = bytearray()
            self.connection.incoming.remove_large(self)
            if not self.connection.incoming.large:
                self.connection.receive_windows.restore()

    def _is_message(self, data: bytes) -> bool:
        """Return whether ``data`` is exactly one uncompressed message."""
        size = len(data) - _PREFIX_BYTES
        if not 0 <= size <= self.connection.message_bytes_max:
            return False
        return _PREFIX.unpack_from(data) == (0, size)

    def _dispatch_messages(self, method: Method) -> None:
        buffer, size_max = self.buffer, self.connection.message_bytes_max
        while len(buffer) >= _PREFIX_BYTES and not self.is_over:
            is_compressed, size = _PREFIX.unpack_from(buffer)
            if size > size_max:
                text = f"grpc: received message larger than max ({size} vs. {size_max})"
                self._abort(Code.RESOURCE_EXHAUSTED, text)
                return
            end = _PREFIX_BYTES + size
            if not method.is_stream and len(buffer) > end:
                self._abort(Code.INTERNAL, "grpc: more than one request in a unary call")
                return
            if len(buffer) < end or not (method.is_stream or self.is_half_closed):
                return
            message: bytes | None = bytes(buffer[_PREFIX_BYTES:end])
            del buffer[:end]
            self._release()
            if is_compressed:
                message = self._decompress(message or b"", size_max)
            if message is not None:
                method.handle(self, message)

    def _decompress(self, message: bytes, size_max: int) -> bytes | None:
        """Return the decompressed message, or end the call and return None."""
        encoding = self.headers.encoding
        if encoding == "identity":
            self._abort(Code.INTERNAL, "grpc: compressed flag set with identity or empty encoding")
            return None
        if encoding != "gzip":
            self._abort(Code.UNIMPLEMENTED, f'grpc: unsupported grpc-encoding "{encoding}"')
            return None
        inflater = zlib.decompressobj(wbits=zlib.MAX_WBITS | 16)
        with suppress(zlib.error):
            message = inflater.decompress(message, size_max + 1)
            if len(message) > size_max:
                text = f"grpc: received message after decompression larger than max {size_max}"
                self._abort(Code.RESOURCE_EXHAUSTED, text)
                return None
            if inflater.eof and not inflater.unused_data:
                return message
        self._abort(Code.INTERNAL, "grpc: failed to decompress the received message")
        return None

    def _on_half_close(self, method: Method) -> None:
        if self.buffer:
            self._abort(Code.INTERNAL, "grpc: the last message is incomplete")
        elif self._received == 0 and method.is_stream:
            self.end()  # nothing was requested, so nothing will be sent
        elif self._received == 0:
            self._abort(Code.INTERNAL, "grpc: the request has no message")
        elif self.on_half_close is not None:
            self.on_half_close()

    def open_window(self) -> None:
        """Let the client finish the current message, and send more after it."""
        if self.is_half_closed or self.is_over or self.is_paused:
            return
        buffer, incoming, missing = self.buffer, self.connection.incoming, self._missing_bytes()
        if self._share is not None:
            self._open_window_of_large(self._share, missing)
            return
        if buffer:
            if not self._is_buffering and len(incoming.calls) >= incoming.COUNT_MAX:
                self._refuse_stream()
                return
            self._is_buffering = True
            incoming.expect(self, len(buffer) + missing)
            if incoming.size_bytes > incoming.RESERVED_BYTES_MAX:
                self.connection.receive_windows.narrow()
        initial_window = self.connection.receive_windows.initial_window
        if missing > max(self.receive_window, INITIAL_WINDOW):
            incoming.reserve(self, missing)
        elif self.receive_window < max(missing, min(initial_window, INITIAL_WINDOW) // 2):
            self.grant(INITIAL_WINDOW)

    def _missing_bytes(self) -> int:
        if len(self.buffer) < _PREFIX_BYTES:
            return 0
        size: int = _PREFIX.unpack_from(self.buffer)[1]
        return _PREFIX_BYTES + size - len(self.buffer)

    def _open_window_of_large(self, share: Share, missing: int) -> None:
        """Open the window for the rest of a large request, once admission grants the memory.

        A window cannot be taken back. So the grant is requested only after the client has used half
        of its first window, and a client that stalls before that holds none.
        """
        is_half_used = 2 * self.receive_window < self.connection.receive_windows.initial_window
        is_needed = missing > max(self.receive_window, 0) and (is_half_used or share.is_granted)
        if is_needed and share.try_reserve(len(self.buffer) + missing):
            self.grant(missing)

    def _refuse_stream(self) -> None:
        """End the call in a way that makes clients retry it."""
        if self.headers.method is not None and self.headers.method.is_stream:
            self._abort(Code.UNAVAILABLE, "grpc: too many incomplete messages on this connection")
        else:
            self.connection.multiplexer.reset(self.stream, ErrorCode.REFUSED_STREAM)

    def grant(self, window: int) -> None:
        """Widen the receive window to ``window``."""
        increment = window - self.receive_window
        if increment > 0:
            self.receive_window = window
            self._message_started_at = perf_counter()
            payload = NUMBER.pack(increment)
            self.connection.sender.write(frame(FrameType.WINDOW_UPDATE, 0, self.stream, payload))

    def _release(self) -> None:
        if self._is_buffering:
            self._is_buffering = False
            self.connection.incoming.release(self)

    def _refuse(self) -> None:
        status = self.headers.status
        if status == 200:
            self.end(Code.UNIMPLEMENTED, f"unknown method {self.headers.path}")
            return
        self.is_over = True
        headers = literal(b":status", b"%d" % status) + literal(b"content-type", b"text/plain")
        self.connection.sender.write(frame(FrameType.HEADERS, END_HEADERS, self.stream, headers))
        self.unsent.append((FrameType.DATA, END_STREAM, memoryview(_NOT_GRPC)))
        self.connection.sender.send_later(self)

    def _abort(self, code: Code, text: str) -> None:
        """End the call and discard the rest of its input."""
        self.buffer = bytearray()
        self.end(code, text)

    def close(self) -> None:
        """Release the call's buffers and tasks."""
        if self._is_buffering:
            self._release()
            self.buffer = bytearray()
        if self._share is not None:
            self._close_share()
        if self._tasks:
            self.cancel_tasks()

    def is_late(self, since: float) -> bool:
        """Return whether a message has been incomplete since before ``since``."""
        if self.is_half_closed or self.is_over or self.is_paused:
            return False
        if self in self.connection.incoming.blocked or (self._share and self._share.is_waiting):
            return False
        method = self.headers.method
        if method is not None and method.is_stream and not self.buffer:
            return False
        return max(self.started_at, self._message_started_at) < since
