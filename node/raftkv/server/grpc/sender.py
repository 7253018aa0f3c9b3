"""The sending side of an HTTP/2 connection.

All frames from one turn of the event loop are sent in a single write. DATA is subject to the
client's flow-control windows. A stream writes it directly if `Sender.try_reserve_window` succeeds.
Otherwise it keeps the data in `Stream.unsent`, and the sender takes it from there as windows open.
"""

import asyncio
from collections import deque
from collections.abc import Mapping
from typing import Final, Protocol

from raftkv.server.grpc.frames import (
    ACK,
    END_STREAM,
    FRAME,
    FRAME_BYTES_MAX,
    INITIAL_WINDOW,
    WINDOW_MAX,
    ErrorCode,
    FrameType,
    Http2Error,
    frame,
)
from raftkv.server.loop.turns import Turns
from raftkv.server.metrics.etcd import Traffic

# The transport signals backpressure only after it has accepted the data, so each write is limited.
_WRITTEN_BYTES_MAX: Final = 512 << 10
# How much one stream sends before the next waiting stream may send.
_BURST_BYTES_MAX: Final = 128 << 10
# The delay before a PING is acknowledged, far below the keepalive timeouts of clients.
_PONG_SECONDS: Final = 0.1


class Stream(Protocol):
    """The part of `GrpcCall` that the sender uses."""

    stream: int
    send_window: int
    #: The type, flags and payload of its waiting frames. A DATA payload may exceed one frame.
    unsent: deque[tuple[FrameType, int, memoryview]]

    def sent(self, size: int) -> None:
        """Called when ``size`` bytes of the DATA in `unsent` have been written."""

    def sent_last(self) -> None:
        """Called when a frame from `unsent` has ended the stream."""


class Sender:
    """Writes one connection's frames, within the limits that its client has set."""

    __slots__ = (
        "_frame_bytes_max", "_is_flush_due", "_out", "_out_bytes", "_pongs", "_streams",
        "_traffic", "_transport", "_turns", "_waiting", "_window", "initial_window", "is_blocked",
    )  # fmt: skip

    def __init__(self, streams: Mapping[int, Stream], turns: Turns, traffic: Traffic) -> None:
        """``streams`` are the connection's open streams, by ID."""
        self._streams = streams
        self._turns = turns
        self._traffic = traffic
        self._transport: asyncio.WriteTransport | None = None
        #: The send window of a new stream.
        self.initial_window = INITIAL_WINDOW
        #: Set while the transport's buffer is full. DATA then waits, but other frames do not.
        self.is_blocked = False
        self._window = INITIAL_WINDOW  # of the connection
        self._frame_bytes_max = FRAME_BYTES_MAX
        self._waiting: dict[Stream, None] = {}  # streams with unsent data, in sending order
        self._out: list[bytes | memoryview] = []  # written at the end of this turn
        self._out_bytes = 0
        self._is_flush_due = False
        self._pongs: list[bytes] = []  # a timer is running unless this is empty

    @property
    def is_open(self) -> bool:
        return self._transport is not None

    def open(self, transport: asyncio.WriteTransport) -> None:
        self._transport = transport

    def close(self) -> None:
        """Drop all output, now and later, because the connection is lost."""
        self._transport = None
        self._out.clear()
        self._waiting.clear()
        self.is_blocked = True

    # ---- frames -----------------------------------------------------------------------------

    def write(self, raw: bytes) -> None:
        """Queue bytes for the write at the end of this turn."""
        if not self._is_flush_due:
            self._is_flush_due = True
            self._turns.after(self.flush)
        self._out.append(raw)
        self._out_bytes += len(raw)

    def flush(self) -> None:
        """Pass the queued bytes to the transport, and queue more from the waiting streams."""
        self._is_flush_due = False
        if self._out and self._transport is not None:
            self._transport.write(b"".join(self._out))
            self._traffic.sent_bytes += self._out_bytes
        self._out.clear()
        self._out_bytes = 0
        if self._waiting:
            self.send_waiting()

    def acknowledge_ping(self, payload: bytes) -> None:
        if not self._pongs:
            # The Go client estimates bandwidth with a PING after a response, one at a time. A PING
            # costs as much as a small call, so delay the acknowledgement, unless a response is
            # waiting for the larger window that the estimate brings.
            is_needed = any(stream.unsent for stream in self._streams.values())
            wait = 0.0 if is_needed else _PONG_SECONDS
            asyncio.get_running_loop().call_later(wait, self._send_pongs)
        self._pongs.append(frame(FrameType.PING, ACK, 0, payload))

    def _send_pongs(self) -> None:
        self.write(b"".join(self._pongs))
        self._pongs.clear()

    # ---- the client's limits ----------------------------------------------------------------

    def set_frame_bytes_max(self, size: int) -> None:
        if not FRAME_BYTES_MAX <= size < 1 << 24:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "invalid MAX_FRAME_SIZE")
        self._frame_bytes_max = min(size, 1 << 20)

    def set_initial_window(self, window: int) -> None:
        """Apply the setting to the open streams too. Call `send_waiting` after acknowledging it."""
        if window > WINDOW_MAX:
            raise Http2Error(ErrorCode.FLOW_CONTROL_ERROR, "window overflow")
        for stream in self._streams.values():
            stream.send_window += window - self.initial_window
            if stream.send_window > WINDOW_MAX:
                raise Http2Error(ErrorCode.FLOW_CONTROL_ERROR, "window overflow")
            if stream.unsent:
                self._waiting[stream] = None
        self.initial_window = window

    def widen_connection_window(self, increment: int) -> None:
        self._window += increment
        if self._window > WINDOW_MAX:
            raise Http2Error(ErrorCode.FLOW_CONTROL_ERROR, "window overflow")
        if self._waiting:
            self.send_waiting()

    def widen_stream_window(self, stream: Stream, increment: int) -> None:
        stream.send_window += increment
        if stream.send_window > WINDOW_MAX:
            raise Http2Error(ErrorCode.FLOW_CONTROL_ERROR, "window overflow", stream.stream)
        if stream.unsent:
            self._waiting[stream] = None
        if self._waiting:
            self.send_waiting()

    # ---- DATA -------------------------------------------------------------------------------

    @property
    def has_waiting_streams(self) -> bool:
        return bool(self._waiting)

    def try_reserve_window(self, stream: Stream, size: int) -> bool:
        """Take ``size`` bytes from the send windows if one frame of that size can be sent now."""
        if (
            size > self._window
            or size > stream.send_window
            or size > self._frame_bytes_max
            or self.is_blocked
            or self._out_bytes >= _WRITTEN_BYTES_MAX
        ):
            return False
        self._window -= size
        stream.send_window -= size
        return True

    def send_later(self, stream: Stream) -> None:
        """Schedule a stream that has unsent data."""
        self._waiting[stream] = None
        self.send_waiting()

    def discard(self, stream: Stream) -> None:
        """Send no more of a stream's unsent data."""
        self._waiting.pop(stream, None)

    def send_waiting(self) -> None:
        """Send what the windows allow, round-robin so that no stream starves.

        A stream whose own window is closed leaves the rotation until it reopens, so unread
        responses cost no CPU time.
        """
        waiting = self._waiting
        while (
            waiting
            and self._window > 0
            and not self.is_blocked
            and self._out_bytes < _WRITTEN_BYTES_MAX
        ):
            stream = next(iter(waiting))
            del waiting[stream]
            if stream.send_window > 0:
                self._send_burst(stream)
                if stream.unsent:
                    waiting[stream] = None

    def _send_burst(self, stream: Stream) -> None:
        """Send some DATA frames, followed by the trailers if they were the last."""
        unsent, stream_id = stream.unsent, stream.stream
        kind, flags, data = unsent[0]
        size = min(len(data), stream.send_window, self._window, _BURST_BYTES_MAX)
        stream.send_window -= size
        self._window -= size
        stream.sent(size)
        is_partial = size < len(data)
        # The payloads of full frames are views, which are copied only once, by `flush`.
        step = self._frame_bytes_max
        last = (size - 1) // step * step
        header = FRAME.pack(step >> 16, step & 0xFFFF, kind, 0, stream_id)
        for start in range(0, last, step):
            self._out += header, data[start : start + step]
            self._out_bytes += FRAME.size + step
        self.write(frame(kind, 0 if is_partial else flags, stream_id, data[last:size]))
        if is_partial:
            unsent[0] = kind, flags, data[size:]
            return
        unsent.popleft()
        if unsent and unsent[0][0] is FrameType.HEADERS:
            kind, flags, data = unsent.popleft()
            self.write(frame(kind, flags, stream_id, data))
        if flags & END_STREAM:
            stream.sent_last()
