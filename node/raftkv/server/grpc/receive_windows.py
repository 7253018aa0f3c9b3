"""The flow-control windows that limit what the client of one HTTP/2 connection may send.

A stream widens its own window with WINDOW_UPDATE. The only way to narrow it is to lower the initial
window with a SETTINGS frame, which changes all streams. The client may use the old window until it
has acknowledged that frame, so a narrower one is enforced only from then on.
"""

from collections import deque
from collections.abc import Mapping
from typing import Final, Protocol

from raftkv.server.grpc.frames import INITIAL_WINDOW, NUMBER, SETTING, FrameType, Setting, frame

#: The connection's window when it is fully open.
CONNECTION_WINDOW: Final = 4 << 20


class Stream(Protocol):
    """The part of `GrpcCall` that follows the initial window."""

    receive_window: int

    def open_window(self) -> None: ...


class Output(Protocol):
    """The part of `Sender` that announces the windows."""

    @property
    def is_open(self) -> bool: ...
    def write(self, raw: bytes) -> None: ...


class ReceiveWindows:
    """The window of a connection, and the initial window of its streams."""

    __slots__ = (
        "_announced", "_sender", "_streams", "_unacknowledged", "connection_window",
        "initial_window",
    )  # fmt: skip

    def __init__(self, streams: Mapping[int, Stream], sender: Output, initial_window: int) -> None:
        """``streams`` are the connection's open streams, by ID."""
        self._streams = streams
        self._sender = sender
        #: What the client may still send. The multiplexer subtracts each DATA frame.
        self.connection_window = CONNECTION_WINDOW
        #: The window of a new stream: the widest that the client may still be using.
        self.initial_window = initial_window
        self._announced = initial_window  # in the latest SETTINGS frame
        self._unacknowledged: deque[int] = deque()  # the initial window of each SETTINGS frame

    def start(self) -> None:
        """Open the connection's window. Call this after the first SETTINGS frame is written."""
        self._unacknowledged.append(self.initial_window)
        increment = NUMBER.pack(CONNECTION_WINDOW - INITIAL_WINDOW)
        self._sender.write(frame(FrameType.WINDOW_UPDATE, 0, 0, increment))

    def open_connection_window(self) -> None:
        """Open it fully, unless the client has yet to acknowledge narrower stream windows."""
        is_narrowing = self._announced < self.initial_window
        if self.connection_window < CONNECTION_WINDOW and not is_narrowing:
            increment = NUMBER.pack(CONNECTION_WINDOW - self.connection_window)
            self.connection_window = CONNECTION_WINDOW
            self._sender.write(frame(FrameType.WINDOW_UPDATE, 0, 0, increment))

    def narrow(self, window: int = INITIAL_WINDOW) -> None:
        """Slow down a client that sends too much: each stream must ask for more than ``window``."""
        if window < self._announced:
            self._announce(window)

    def restore(self) -> None:
        """Once the large requests have ended, let small ones arrive in one round trip again."""
        if self._announced < INITIAL_WINDOW and self._sender.is_open:
            self._announce(INITIAL_WINDOW)

    def on_settings_acknowledged(self) -> None:
        if windows := self._unacknowledged:
            self._apply(max(windows))  # the client may already use a later one
            windows.popleft()
            self.open_connection_window()

    def _announce(self, window: int) -> None:
        self._announced = window
        self._unacknowledged.append(window)
        payload = SETTING.pack(Setting.INITIAL_WINDOW_SIZE, window)
        self._sender.write(frame(FrameType.SETTINGS, 0, 0, payload))
        self._apply(max(window, self.initial_window))

    def _apply(self, window: int) -> None:
        if change := window - self.initial_window:
            self.initial_window = window
            for stream in list(self._streams.values()):
                stream.receive_window += change
                stream.open_window()
