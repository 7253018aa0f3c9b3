"""Listening sockets with admission control, which survive running out of file descriptors.

The event loops' own servers accept every connection. When descriptors run out, uvloop resets
connections or closes the listener permanently, and asyncio spins and floods the log. Here a
callback admits each connection, and the rest wait in the kernel's backlog.

One port can serve both TLS and plain text, because no request starts with the first byte of a TLS
handshake. A client that sends nothing is treated like one that does not finish its handshake.
"""

import asyncio
import errno
import logging
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final

from raftkv.server.net.addresses import Address
from raftkv.server.net.sockets import keep_alive
from raftkv.server.tls.contexts import (
    HANDSHAKE_SECONDS_MAX,
    SHUTDOWN_SECONDS_MAX,
    LiveContext,
    TlsMode,
)

_LOG: Final = logging.getLogger(__name__)

BACKLOG: Final = 1024
# Connections accepted per callback, so that existing ones are served in between.
ACCEPT_BATCH: Final = 64
PAUSE_SECONDS: Final = 0.05
LOG_INTERVAL_SECONDS: Final = 30.0
# With this many handshakes pending, the oldest is canceled once it has run for the minimum time.
HANDSHAKES_MAX: Final = 64
HANDSHAKE_SECONDS_MIN: Final = 1.0
_HANDSHAKE: Final = b"\x16"  # the first byte of TLS
_UNAVAILABLE_ERRNOS: Final = frozenset({errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL})

#: Returns the protocol for a new connection, or None if it must wait. The argument is the number of
#: connections being opened, some of which may already have reached their protocols.
Admit = Callable[[int], asyncio.Protocol | None]


class ListeningSockets:
    """The sockets of one address, created by `listen`."""

    def __init__(self, sockets: list[socket.socket], admit: Admit, tls: LiveContext | None) -> None:
        self._sockets = sockets
        self._admit = admit
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        # Connections not yet handed to their protocol, with their start (loop time), oldest first.
        self._opening: dict[asyncio.Task[None], float] = {}
        self._next: socket.socket | None = None  # accepted, but not yet admitted
        self._pause: asyncio.TimerHandle | None = None
        self._logged_at = float("-inf")  # when a failed accept was last logged
        self._resume()

    @property
    def port(self) -> int:
        """The bound port, which is useful after binding port 0."""
        port: int = self._sockets[0].getsockname()[1]
        return port

    def close(self) -> None:
        """Stop accepting. Open connections are not affected."""
        if self._pause is not None:
            self._pause.cancel()
        for listening in self._sockets:
            self._loop.remove_reader(listening)
            listening.close()
        self._sockets = []
        if self._next is not None:
            self._next.close()

    def _accept(self, listening: socket.socket) -> None:
        for _ in range(ACCEPT_BATCH):
            try:
                self._next, _ = listening.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:  # most likely out of file descriptors
                self._log_failure(error)
                self._wait()
                return
            if not self._admit_next():
                self._wait()
                return

    def _admit_next(self) -> bool:
        """Serve the pending connection if it is admitted. Return False if it must wait."""
        if self._next is None:
            return True
        if self._tls is not None:
            self._cancel_slow_handshake()
        protocol = self._admit(len(self._opening))
        if protocol is None:
            return False
        task = self._loop.create_task(self._open(self._next, protocol))
        self._next = None
        self._opening[task] = self._loop.time()
        task.add_done_callback(self._opening.pop)
        return True

    def _wait(self) -> None:
        """Pause accepting briefly."""
        for listening in self._sockets:
            self._loop.remove_reader(listening)
        self._pause = self._loop.call_later(PAUSE_SECONDS, self._resume)

    def _resume(self) -> None:
        self._pause = None
        if not self._admit_next():
            self._wait()
            return
        for listening in self._sockets:
            self._loop.add_reader(listening, self._accept, listening)

    async def _open(self, connection: socket.socket, protocol: asyncio.Protocol) -> None:
        connection.setblocking(False)
        keep_alive(connection)
        options: dict[str, Any] = {}
        tls = self._tls
        # The TLS context reports failed handshakes itself.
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
        """Return whether the client uses plain text. On timeout, disconnect and raise OSError."""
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

    def _cancel_slow_handshake(self) -> None:
        """Cancel the oldest handshake, so that silent clients cannot block others."""
        if len(self._opening) < HANDSHAKES_MAX:
            return
        oldest, started_at = next(iter(self._opening.items()))
        if self._loop.time() - started_at >= HANDSHAKE_SECONDS_MIN:
            # A task that is canceled before its first step would not close its socket.
            self._loop.call_soon(oldest.cancel)

    def _log_failure(self, error: OSError) -> None:
        now = self._loop.time()
        if now - self._logged_at >= LOG_INTERVAL_SECONDS:
            self._logged_at = now
            _LOG.warning("cannot accept connections on port %d: %s", self.port, error)


async def listen(
    address: Address, admit: Admit, tls: LiveContext | None = None
) -> ListeningSockets:
    """Listen on every address that ``address`` resolves to. Raises OSError.

    As in Go, and so in etcd, both wildcards stand for all addresses of both families.
    """
    if address.is_wildcard:
        return ListeningSockets(_bind_wildcards(address), admit, tls)
    resolved = await asyncio.get_running_loop().getaddrinfo(
        address.host, address.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    return ListeningSockets(
        bind((family, sockaddr) for family, *_, sockaddr in resolved), admit, tls
    )


def _bind_wildcards(address: Address) -> list[socket.socket]:
    """Bind both families. The one that ``address`` does not name may be in use by others."""
    ipv4, ipv6 = (socket.AF_INET, ("", address.port)), (socket.AF_INET6, ("", address.port))
    try:
        return bind([ipv4, ipv6])
    except OSError as error:
        sockets = bind([ipv6 if ":" in address.host else ipv4])
        _LOG.warning("listening at %s with only one IP version: %s", address, error)
        return sockets


def bind(addresses: Iterable[tuple[int, Any]]) -> list[socket.socket]:
    """Bind a socket for each (family, address) pair. Raises OSError.

    One success is enough, because "localhost" resolves to an IPv6 address even without IPv6.
    """
    sockets: list[socket.socket] = []
    missing: OSError | None = None
    for family, sockaddr in dict.fromkeys(addresses):
        try:
            listening = socket.create_server(sockaddr, family=family, backlog=BACKLOG)
        except OSError as error:
            if error.errno in _UNAVAILABLE_ERRNOS:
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
