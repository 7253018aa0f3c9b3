"""Socket options and properties of connections, shared by HTTP, gRPC and the peer protocol."""

import asyncio
import ipaddress
import socket
import struct
from contextlib import suppress
from functools import lru_cache
from typing import Final

# NAT gateways and load balancers forget a connection after as little as 30 s without a packet. A
# client that responds to no probe is dropped after 165 s. One that is dropped during a partition is
# not told, so a shorter time would leave more watches hanging.
_KEEPALIVE_OPTIONS: Final = {
    "TCP_KEEPIDLE": 15,
    "TCP_KEEPALIVE": 15,  # the same option on macOS
    "TCP_KEEPINTVL": 6,
    "TCP_KEEPCNT": 25,
}


def is_plain(transport: asyncio.BaseTransport | None) -> bool:
    """Return whether ``transport`` is open and unencrypted."""
    return transport is not None and transport.get_extra_info("sslcontext") is None


def is_loopback(transport: asyncio.BaseTransport | None) -> bool:
    """Return whether both ends of a connection are loopback addresses.

    One end is not enough: a mesh's sidecar connects from 127.0.0.6 to the pod's address.
    """
    if transport is None:
        return False
    ends = map(transport.get_extra_info, ("peername", "sockname"))
    return all(end and _is_loopback_address(end[0]) for end in ends)


@lru_cache(maxsize=1024)
def _is_loopback_address(text: str) -> bool:
    return ipaddress.ip_address(text).is_loopback


def common_name(transport: asyncio.BaseTransport | None) -> str | None:
    """Return the common name in the client's verified certificate, if it presented one.

    Of several, as in /CN=Users/CN=ann, the last is the most specific. Go, and so etcd, uses it too.
    """
    certificate = None if transport is None else transport.get_extra_info("peercert")
    names = [pair for part in (certificate or {}).get("subject", ()) for pair in part]
    return next((value for name, value in reversed(names) if name == "commonName"), None)


def keep_alive(sock: socket.socket) -> None:
    """Have the kernel probe an idle connection, which keeps it open and detects a dead client."""
    with suppress(OSError):  # on macOS, if the client has already reset the connection
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _KEEPALIVE_OPTIONS.items():
            if hasattr(socket, name):
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def send_immediately(transport: asyncio.BaseTransport) -> None:
    """Disable Nagle's algorithm."""
    transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def reset_on_close(transport: asyncio.BaseTransport, *, is_enabled: bool) -> None:
    """Have the kernel reset the connection when it is closed, even by the death of the process."""
    if not transport.is_closing():
        linger = struct.pack("ii", is_enabled, 0)
        with suppress(OSError):  # on macOS, if the client has already reset the connection
            transport.get_extra_info("socket").setsockopt(
                socket.SOL_SOCKET, socket.SO_LINGER, linger
            )


def limit_unacknowledged(sock: socket.socket, seconds: float) -> None:
    """Have the kernel close the connection if the other end takes no data for ``seconds``.

    The cause can be an outage, or a peer that does not read. The limit also cuts the keepalive
    probes short. 0 removes it. macOS lacks the option; flow control still bounds the memory there.
    """
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(seconds * 1000))
