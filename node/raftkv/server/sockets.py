"""Helpers for client transports, shared by HTTP and gRPC."""

import asyncio
import socket
from typing import Any


def is_plain(transport: asyncio.BaseTransport | None) -> bool:
    """Return whether ``transport`` is open and unencrypted."""
    return transport is not None and transport.get_extra_info("sslcontext") is None


def common_name(transport: asyncio.BaseTransport | None) -> str | None:
    """Return the common name in the client's verified certificate, if it presented one.

    Of several, as in /CN=Users/CN=ann, the last is the most specific. Go, and so etcd, uses it too.
    """
    certificate = None if transport is None else transport.get_extra_info("peercert")
    names = [pair for part in (certificate or {}).get("subject", ()) for pair in part]
    return next((value for name, value in reversed(names) if name == "commonName"), None)


def keep_alive(transport: asyncio.BaseTransport) -> None:
    """Enable TCP keepalive, which detects dead clients on idle connections."""
    sock: Any = transport.get_extra_info("socket")
    if sock is not None:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def limit_unread(transport: asyncio.BaseTransport, seconds: float) -> None:
    """Have the kernel close the connection if the client reads nothing for ``seconds``.

    This covers data in asyncio's buffer and in the kernel, even while the connection is closing.
    Where the option is missing (macOS), flow control still bounds the memory.
    """
    sock: Any = transport.get_extra_info("socket")
    option = getattr(socket, "TCP_USER_TIMEOUT", None)
    if option is not None and sock is not None:
        sock.setsockopt(socket.IPPROTO_TCP, option, int(seconds * 1000))
