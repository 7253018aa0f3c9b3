"""The connection pool, which detects dead peers.

A machine that loses power or its network closes no connection. Behind a load balancer, the endpoint
then still works, but only for new connections. So the kernel probes every idle connection, and the
pooled connections of an endpoint are discarded as soon as one of them fails.
"""

import asyncio
import socket
import ssl as ssl_module
from contextlib import suppress
from typing import Any, Final
from weakref import WeakSet

import aiohttp
from aiohttp.connector import Connection
from typing_extensions import override
from yarl import URL

from raftkv.client.home import Home

#: A larger request body can take long to send: the link is slow, or the node applies backpressure.
SMALL_BODY_BYTES: Final = 16 << 10

# A connection fails after 3 s without an acknowledgment. macOS calls the first one TCP_KEEPALIVE.
_KEEPALIVE: Final = {"TCP_KEEPIDLE": 1, "TCP_KEEPALIVE": 1, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 2}
_UNACKNOWLEDGED_MS: Final = 3000


class Connector(aiohttp.TCPConnector):
    """A pool of connections with TCP keepalive."""

    def __init__(self, home: Home, *, ssl: ssl_module.SSLContext | bool) -> None:
        super().__init__(ssl=ssl, limit=0, socket_factory=_create_socket)
        self._home = home
        self._tls_transports: WeakSet[asyncio.Transport] = WeakSet()

    @override
    async def connect(
        self, req: aiohttp.ClientRequest, traces: list[Any], timeout: aiohttp.ClientTimeout
    ) -> Connection:
        connection = await super().connect(req, traces, timeout)
        # The kernel sends no keepalive probes while a request is unacknowledged, so that needs a
        # limit of its own. The limit would also end an upload that the node has merely paused.
        is_small = not req.chunked and int(req.headers.get("Content-Length", 0)) <= SMALL_BODY_BYTES
        if connection.transport and (opened := connection.transport.get_extra_info("socket")):
            _set_option(opened, "TCP_USER_TIMEOUT", _UNACKNOWLEDGED_MS if is_small else 0)
        if connection.transport and req.is_ssl():
            with suppress(TypeError):  # uvloop's transports allow no weak references
                self._tls_transports.add(connection.transport)
        return connection

    @override
    async def close(self, *, abort_ssl: bool = False) -> None:
        await super().close(abort_ssl=abort_ssl)
        # The connection of a canceled request has left the pool, but still waits for the node's
        # side of the TLS shutdown. Its socket would leak if the event loop ended first.
        for transport in list(self._tls_transports):
            with suppress(AttributeError):  # asyncio raises it if the connection is gone
                transport.abort()

    def discard_idle(self, url: URL) -> None:
        """Make the next request to ``url`` open a new connection."""
        for key, idle in self._conns.items():
            if (key.host, key.port) == (url.raw_host, url.port):
                for protocol, _ in idle:
                    protocol.abort()

    @override
    def __del__(self, *modules: Any) -> None:
        # After a fork, parent and child share one epoll instance. Closing a connection in the child
        # would unregister the socket, and the parent would never be woken for it again.
        if not self._home.is_inherited:
            super().__del__(*modules)


def _create_socket(address: aiohttp.AddrInfoType) -> socket.socket:
    created = socket.socket(*address[:3])
    created.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _KEEPALIVE.items():
        _set_option(created, name, value)
    return created


def _set_option(target: socket.socket, name: str, value: int) -> None:
    """Set a TCP option, if this platform has it."""
    with suppress(AttributeError, OSError):
        target.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
