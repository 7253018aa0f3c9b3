"""Disconnects clients that do not read their responses, but not clients that are unreachable.

Both leave data waiting in the node. But a client that is dropped during an outage does not notice,
because the reset is lost too, and its watch then hangs forever. The client's kernel shows the
difference: only if its program has stopped reading does it announce a receive window of zero. So
the limit applies only to those connections. The others last as long as TCP allows, as in etcd.

Our kernel does the timing, so the limit also covers a connection that is closing.
"""

import asyncio
import socket
from typing import Final

from raftkv.server.net.sockets import limit_unacknowledged
from raftkv.server.net.tcp_info import may_be_stalled

_CHECKS_PER_LIMIT: Final = 4
_SOCKETS_PER_TURN: Final = 200


class UnreadLimit:
    """Checks the receive windows of a listener's clients, for as long as it has any."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._is_limited: dict[socket.socket, bool] = {}
        self._loop = asyncio.get_running_loop()

    def add(self, transport: asyncio.BaseTransport) -> None:
        """Watch a connection until it is closed. Adding it again has no effect."""
        sock = transport.get_extra_info("socket")
        if sock is not None and hasattr(socket, "TCP_USER_TIMEOUT"):
            if not self._is_limited:
                self._check_later()
            self._is_limited.setdefault(sock, False)

    def _check_later(self) -> None:
        seconds = self._seconds / _CHECKS_PER_LIMIT
        self._loop.call_later(seconds, lambda: self._check(list(self._is_limited)))

    def _check(self, sockets: list[socket.socket]) -> None:
        for _ in range(min(len(sockets), _SOCKETS_PER_TURN)):
            sock = sockets.pop()
            try:
                if (is_stalled := may_be_stalled(sock)) != self._is_limited[sock]:
                    self._is_limited[sock] = is_stalled
                    limit_unacknowledged(sock, self._seconds if is_stalled else 0)
            except OSError, ValueError:  # it is closed; uvloop raises the latter
                del self._is_limited[sock]
        if sockets:
            self._loop.call_soon(self._check, sockets)
        elif self._is_limited:
            self._check_later()
