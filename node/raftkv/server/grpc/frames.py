"""HTTP/2 frame types, flags and encoding."""

import struct
from enum import IntEnum
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

#: The largest payload that we accept: HTTP/2's default.
FRAME_BYTES_MAX: Final = 16384
#: The default flow-control window of a stream and of a connection.
INITIAL_WINDOW: Final = 65535
WINDOW_MAX: Final = (1 << 31) - 1


class FrameType(IntEnum):
    DATA = 0
    HEADERS = 1
    PRIORITY = 2
    RST_STREAM = 3
    SETTINGS = 4
    PUSH_PROMISE = 5
    PING = 6
    GOAWAY = 7
    WINDOW_UPDATE = 8
    CONTINUATION = 9


END_STREAM: Final = 1
ACK: Final = 1
END_HEADERS: Final = 4
PADDED: Final = 8
PRIORITY: Final = 32
#: The flags of trailers.
END: Final = END_HEADERS | END_STREAM


class ErrorCode(IntEnum):
    """The error codes of RST_STREAM and GOAWAY."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2
    FLOW_CONTROL_ERROR = 3
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    CANCEL = 8
    COMPRESSION_ERROR = 9
    ENHANCE_YOUR_CALM = 11


class Setting(IntEnum):
    """The parameters of a SETTINGS frame."""

    HEADER_TABLE_SIZE = 1
    ENABLE_PUSH = 2
    MAX_CONCURRENT_STREAMS = 3
    INITIAL_WINDOW_SIZE = 4
    MAX_FRAME_SIZE = 5
    MAX_HEADER_LIST_SIZE = 6


class Http2Error(Exception):
    """The client violated HTTP/2. ``stream`` is 0 for a connection error."""

    def __init__(self, code: ErrorCode, text: str, stream: int = 0) -> None:
        super().__init__(text)
        self.code = code
        self.stream = stream


FRAME: Final = struct.Struct(">BHBBL")  # length in 24 bits, type, flags, stream
NUMBER: Final = struct.Struct(">L")
SETTING: Final = struct.Struct(">HL")  # parameter, value


def frame(kind: FrameType, flags: int, stream: int, payload: bytes | memoryview = b"") -> bytes:
    """Encode one frame."""
    size = len(payload)
    return FRAME.pack(size >> 16, size & 0xFFFF, kind, flags, stream) + payload


def unpadded(payload: bytes) -> bytes:
    """Return the payload of a PADDED frame without its padding."""
    if not payload or payload[0] >= len(payload):
        raise Http2Error(ErrorCode.PROTOCOL_ERROR, "padding exceeds the frame length")
    return payload[1 : len(payload) - payload[0]]
