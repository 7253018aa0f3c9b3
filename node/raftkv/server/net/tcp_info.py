"""What Linux reports about a connection. Each function raises OSError if that is closed."""

import socket
import struct
import sys
from typing import Final

# Fields of `struct tcp_info`. The last exists since version 5.4.
_UNACKNOWLEDGED_SEGMENTS: Final = struct.Struct("=24xI")
_NOT_SENT_BYTES: Final = struct.Struct("=144xI")
_SEND_WINDOW: Final = struct.Struct("=228xI")


def may_be_stalled(sock: socket.socket) -> bool:
    """Return whether the client's receive window is zero, or the kernel does not report it."""
    return not _read(sock, _SEND_WINDOW)


def has_undelivered_data(sock: socket.socket) -> bool:
    """Return whether the kernel's buffer holds data, either unsent or unacknowledged."""
    return bool(_read(sock, _NOT_SENT_BYTES) or _read(sock, _UNACKNOWLEDGED_SEGMENTS))


def _read(sock: socket.socket, field: struct.Struct) -> int | None:
    info = b""
    if sys.platform == "linux":
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, field.size)
    return field.unpack(info)[0] if len(info) == field.size else None
