"""A listening address whose owner decides who gets in, also when file descriptors run out.

The event loops' own servers are not used, because they take every connection there is. When no
descriptor is left, uvloop then resets connections or closes the listener for good, and asyncio
spins and fills the log. Here the owner is asked for each connection before it is served, and those
that cannot be taken now wait in the kernel's queue.

One port can take TLS and plain text: a handshake begins with a byte that no request does. Whoever
connects and says nothing is treated as one who does not finish a handshake.
"""

import asyncio
import errno
import logging
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final

from raftkv.server.addresses import Address
from raftkv.server.tls.contexts import (
    HANDSHAKE_SECONDS_MAX,
    SHUTDOWN_SECONDS_MAX,
    LiveContext,
    TlsMode,
)

_LOG: Final = logging.getLogger(__name__)

BACKLOG: Final = 1024
# Connections taken in one go; what is to be done for those that exist comes in between.
ACCEPTED_AT_ONCE: Final = 64
PAUSE_SECONDS: Final = 0.05
TELL_AGAIN_SECONDS: Final = 30.0
# Handshakes under way, beyond which the oldest ends if it has had this long.
HANDSHAKES_MAX: Final = 64
HANDSHAKE_SECONDS_MIN: Final = 1.0
_HANDSHAKE: Final = b"\x16"  # the first byte of TLS
_NOT_OF_THIS_MACHINE: Final = frozenset({errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL})

#: The protocol for a new connection; None: it has to wait. Given how many others are being opened,
#: of which some may have reached their protocols this moment.
Admit = Callable[[int], asyncio.Protocol | None]


class ListeningSockets:
    """The sockets of one address. Made by `listen`."""

    def __init__(self, sockets: list[socket.socket], admit: Admit, tls: LiveContext | None) -> None:
        self._sockets = sockets
        self._admit = admit
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        # Connections that are not their protocol's yet, and since when (loop time), oldest first.
        self._opening: dict[asyncio.Task[None], float] = {}
        self._next: socket.socket | None = None  # accepted, and waits for its owner to have room
        self._pause: asyncio.TimerHandle | None = None
        self._told_at = float("-inf")  # when a failure to accept was logged last
        self._resume()

    @property
    def port(self) -> int:
        """The port, also when any free one was asked for."""
        port: int = self._sockets[0].getsockname()[1]
        return port

    def close(self) -> None:
        """Accept nobody any more. Connections that exist go on."""
        if self._pause is not None:
            self._pause.cancel()
        for listening in self._sockets:
            self._loop.remove_reader(listening)
            listening.close()
        self._sockets = []
        if self._next is not None:
            self._next.close()

    def _accept(self, listening: socket.socket) -> None:
        for _ in range(ACCEPTED_AT_ONCE):
            try:
                self._next, _ = listening.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as error:  # most likely for want of a file descriptor
                self._tell(error)
                self._wait()
                return
            if not self._take_next():
                self._wait()
                return

    def _take_next(self) -> bool:
        """Serve the connection that was accepted last, if its owner has room for it."""
        if self._next is None:
            return True
        if self._tls is not None:
            self._end_slow_handshake()
        protocol = self._admit(len(self._opening))
        if protocol is None:
            return False
        task = self._loop.create_task(self._open(self._next, protocol))
        self._next = None
        self._opening[task] = self._loop.time()
        task.add_done_callback(self._opening.pop)
        return True

    def _wait(self) -> None:
        """Accept nobody for a moment."""
        for listening in self._sockets:
            self._loop.remove_reader(listening)
        self._pause = self._loop.call_later(PAUSE_SECONDS, self._resume)

    def _resume(self) -> None:
        self._pause = None
        if not self._take_next():
            self._wait()
            return
        for listening in self._sockets:
            self._loop.add_reader(listening, self._accept, listening)

    async def _open(self, connection: socket.socket, protocol: asyncio.Protocol) -> None:
        connection.setblocking(False)
        options: dict[str, Any] = {}
        tls = self._tls
        # Whoever is interested hears of a failed handshake from the TLS context.
        with suppress(OSError):
            if tls is not None and not await self._is_plain(connection, tls):
                options = {
                    "ssl": tls,
                    "ssl_handshake_timeout": HANDSHAKE_SECONDS_MAX,
                    "ssl_shutdown_timeout": SHUTDOWN_SECONDS_MAX,
                }
            elif tls is not None and tls.mode is TlsMode.REQUIRED and tls.refuse_plain is not None:
                protocol = tls.refuse_plain()
            await self._loop.connect_accepted_socket(lambda: protocol, connection, **options)

    async def _is_plain(self, connection: socket.socket, tls: LiveContext) -> bool:
        """Whether plain text is spoken on it. Raises OSError if nothing is; it is closed then."""
        if tls.mode is TlsMode.DISABLED:
            return True
        if tls.mode is TlsMode.REQUIRED and tls.refuse_plain is None:
            return False
        try:
            await self._wait_readable(connection)
            return connection.recv(1, socket.MSG_PEEK) != _HANDSHAKE
        except BaseException as error:
            if isinstance(error, TimeoutError) and tls.on_silence is not None:
                tls.on_silence()
            connection.close()
            raise

    async def _wait_readable(self, connection: socket.socket) -> None:
        is_readable = asyncio.Event()
        self._loop.add_reader(connection, is_readable.set)
        try:
            async with asyncio.timeout(HANDSHAKE_SECONDS_MAX):
                await is_readable.wait()
        finally:
            self._loop.remove_reader(connection)

    def _end_slow_handshake(self) -> None:
        """Let those who connect and say nothing not be in the way of others."""
        if len(self._opening) < HANDSHAKES_MAX:
            return
        oldest, began_at = next(iter(self._opening.items()))
        if self._loop.time() - began_at >= HANDSHAKE_SECONDS_MIN:
            oldest.cancel()

    def _tell(self, error: OSError) -> None:
        now = self._loop.time()
        if now - self._told_at >= TELL_AGAIN_SECONDS:
            self._told_at = now
            _LOG.warning("connections to port %d wait to be accepted: %s", self.port, error)


async def listen(
    address: Address, admit: Admit, tls: LiveContext | None = None
) -> ListeningSockets:
    """Listen at all that ``address`` stands for. Raises OSError."""
    found = await asyncio.get_running_loop().getaddrinfo(
        address.host, address.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    return ListeningSockets(bind((family, place) for family, *_, place in found), admit, tls)


def bind(places: Iterable[tuple[int, Any]]) -> list[socket.socket]:
    """Sockets at these places, each an address family and an address of it. Raises OSError.

    "localhost" names an IPv6 address also where there is no IPv6: one place is enough.
    """
    sockets: list[socket.socket] = []
    missing: OSError | None = None
    for family, place in dict.fromkeys(places):
        try:
            listening = socket.create_server(place, family=family, backlog=BACKLOG)
        except OSError as error:
            if error.errno in _NOT_OF_THIS_MACHINE:
                missing = error
                continue
            for each in sockets:
                each.close()
            raise
        listening.setblocking(False)
        sockets.append(listening)
    if missing is not None and not sockets:
        raise missing
    return sockets
