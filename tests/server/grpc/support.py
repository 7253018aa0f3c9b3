"""An in-memory connection between our server and a client built on the `h2` package."""

import struct

import h2.config
import h2.connection
import h2.events

from raftkv.server.admission.shares import Shares
from raftkv.server.api.settings import ApiSettings
from raftkv.server.grpc.call import Call, Method
from raftkv.server.grpc.frames import PREFACE
from raftkv.server.grpc.server import GrpcServer
from raftkv.server.loop.turns import Turns

SETTINGS = ApiSettings(node_name="n1")


class FakeTransport:
    """A transport that records writes."""

    def __init__(self):
        self.written = bytearray()
        self.is_closed = False
        self.is_reading = True

    def get_extra_info(self, _name):
        return None

    def write(self, data):
        assert not self.is_closed
        self.written += data

    def get_write_buffer_size(self):
        return 0

    def close(self):
        self.is_closed = True

    abort = close

    def is_closing(self):
        return self.is_closed

    def pause_reading(self):
        self.is_reading = False

    def resume_reading(self):
        self.is_reading = True

    def set_protocol(self, protocol):
        self.protocol = protocol

    def take(self) -> bytes:
        data = bytes(self.written)
        self.written.clear()
        return data


class SteppedTurns(Turns):
    """Turns whose input is processed only when the test calls `step`."""

    def __init__(self):
        super().__init__(lambda: None)
        self.pending = []

    def before(self, callback):
        self.pending.append(callback)

    def step(self):
        due, self.pending = self.pending, []
        for callback in due:
            callback()


def echo(call: Call, message: bytes) -> None:
    call.respond(message)


def echo_each(call: Call, message: bytes) -> None:
    call.on_half_close = call.end
    call.send(message)


def hold(call: Call, message: bytes) -> None:
    """Leave the response to the test."""
    call.state = message


METHODS = {
    "/test.T/Echo": Method(echo),
    "/test.T/EchoEach": Method(echo_each, is_stream=True),
    "/test.T/Hold": Method(hold),
}


class Server:
    """A server-side connection, driven with raw bytes."""

    def __init__(self, methods=METHODS, settings=SETTINGS):
        self.statuses = []
        observe = lambda call, code: self.statuses.append((call.headers.path, int(code)))  # noqa: E731
        self.turns = SteppedTurns()
        self.server = GrpcServer(
            methods,
            settings,
            self.turns,
            observe,
            shares=Shares(1 << 40, lambda: False),
        )
        self.transport = FakeTransport()
        self.server.take_over(self.transport, b"")
        self.connection = self.transport.protocol

    def feed(self, data: bytes) -> bytes:
        self.connection.data_received(data)
        while self.turns.pending:
            self.turns.step()
        return self.flush()

    def flush(self) -> bytes:
        """Flush the output, as the end of an event loop turn would, and return it."""
        while self.connection.sender._out:
            self.connection.sender.flush()
        return self.transport.take()

    @property
    def is_closed(self) -> bool:
        return self.transport.is_closed


def message(data: bytes) -> bytes:
    return struct.pack(">BL", 0, len(data)) + data


def messages(data: bytes) -> list[bytes]:
    found = []
    while data:
        compressed, size = struct.unpack_from(">BL", data)
        assert not compressed
        assert len(data) >= 5 + size
        found.append(data[5 : 5 + size])
        data = data[5 + size :]
    return found


def headers(path: str, **more: str) -> list[tuple[str, str]]:
    return [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", "n1:2379"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        *more.items(),
    ]


class Client:
    """An `h2` client, which raises ProtocolError if the server violates HTTP/2."""

    def __init__(self, server: Server):
        self.server = server
        self.h2 = h2.connection.H2Connection(h2.config.H2Configuration(client_side=True))
        self.h2.initiate_connection()
        self.data: dict[int, bytearray] = {}
        self.headers_of: dict[int, dict[str, str]] = {}
        self.trailers: dict[int, dict[str, str]] = {}
        self.ended: set[int] = set()
        self.resets: dict[int, int] = {}
        self.goaway: int | None = None
        self.acked: list[bytes] = []
        first = self.h2.data_to_send()
        assert first.startswith(PREFACE)
        self._take(server.flush())
        self._take(server.feed(first[len(PREFACE) :]))
        self.exchange()

    def exchange(self, chunk_size=None) -> None:
        """Exchange bytes until neither side has more to send."""
        while out := self.h2.data_to_send():
            if chunk_size is None:
                self._take(self.server.feed(out))
                continue
            while out:
                size = chunk_size()
                self._take(self.server.feed(out[:size]))
                out = out[size:]
        self._take(self.server.flush())

    def call(self, path: str, body: bytes = b"", *, is_last=True, **more: str) -> int:
        stream = self.h2.get_next_available_stream_id()
        self.h2.send_headers(stream, headers(path, **more))
        self.send(stream, body, is_last=is_last)
        return stream

    def send(self, stream: int, data: bytes, *, is_last=True) -> None:
        """Send ``data`` within the stream's window, which the server must open as needed."""
        while len(data) > 16384:
            size = min(self.h2.local_flow_control_window(stream), 16384)
            assert size > 0, "the window is closed"
            self.h2.send_data(stream, data[:size])
            data = data[size:]
            self.exchange()
        self.h2.send_data(stream, data, end_stream=is_last)
        self.exchange()

    def status(self, stream: int) -> tuple[int, str]:
        """Return the code and message of a finished call."""
        assert stream in self.ended
        found = self.trailers.get(stream) or self.headers_of[stream]
        return int(found["grpc-status"]), found.get("grpc-message", "")

    def messages(self, stream: int) -> list[bytes]:
        return messages(bytes(self.data.get(stream, b"")))

    def _take(self, data: bytes) -> None:
        for event in self.h2.receive_data(data):
            match event:
                case h2.events.ResponseReceived():
                    self.headers_of[event.stream_id] = _text(event.headers)
                case h2.events.TrailersReceived():
                    self.trailers[event.stream_id] = _text(event.headers)
                case h2.events.DataReceived():
                    self.data.setdefault(event.stream_id, bytearray()).extend(event.data)
                    if event.flow_controlled_length:
                        size = event.flow_controlled_length
                        self.h2.acknowledge_received_data(size, event.stream_id)
                case h2.events.StreamEnded():
                    self.ended.add(event.stream_id)
                case h2.events.StreamReset():
                    self.resets[event.stream_id] = int(event.error_code)
                case h2.events.ConnectionTerminated():
                    self.goaway = int(event.error_code)
                case h2.events.PingAckReceived():
                    self.acked.append(event.ping_data)


def _text(pairs) -> dict[str, str]:
    return {bytes(name).decode(): bytes(value).decode() for name, value in pairs}
