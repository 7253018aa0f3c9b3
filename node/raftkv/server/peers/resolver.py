"""Resolves the names of peers and connects to them, even if the name server is slow or down.

A lookup cannot be canceled. The event loop runs lookups in a small shared pool, where one name that
times out would delay all others. Here each name has at most one lookup, in its own thread. Its
result is kept however late it comes, and serves until another lookup succeeds.
"""

import asyncio
import logging
import socket
import threading
from concurrent.futures import Future
from contextlib import suppress
from functools import cache
from typing import Any, Final

from raftkv.server.net.addresses import Address

_LOG: Final = logging.getLogger(__name__)

# How long to wait for a lookup if there is an earlier result. A restarted pod has a new address.
LOOKUP_SECONDS_MAX: Final = 0.25
# Soon after that, a new attempt is faster than the kernel's next retransmission.
CONNECT_SECONDS_MAX: Final = 2.0

_Target = tuple[socket.AddressFamily, tuple[Any, ...]]  # and the socket address


async def connect(address: Address) -> socket.socket:
    """Return a socket that is connected to ``address``. Raises OSError."""
    *others, last = await _name(address).resolve()
    for target in others:
        with suppress(OSError):
            return await _connect(*target)
    return await _connect(*last)


async def _connect(family: socket.AddressFamily, target: tuple[Any, ...]) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        async with asyncio.timeout(CONNECT_SECONDS_MAX):
            await asyncio.get_running_loop().sock_connect(sock, target)
    except BaseException as error:
        sock.close()
        if isinstance(error, TimeoutError):
            raise TimeoutError(f"no connection within {CONNECT_SECONDS_MAX:g} s") from None
        raise
    return sock


class _Name:
    """One address, the last result for it, and its latest lookup."""

    def __init__(self, address: Address) -> None:
        self._address = address
        self._targets: list[_Target] = []
        self._failure = ""  # of the last lookup
        self._lookup: Future[None] | None = None

    async def resolve(self) -> list[_Target]:
        with suppress(OSError, ValueError):
            return self._getaddrinfo(socket.AI_NUMERICHOST)  # an IP address needs no lookup
        if self._lookup is None or self._lookup.done():
            self._lookup = Future()
            self._lookup.set_running_or_notify_cancel()  # so that no waiter can cancel it
            # A daemon, because the process must not wait for it when it exits.
            threading.Thread(target=self._look_up, args=[self._lookup], daemon=True).start()
        with suppress(TimeoutError):
            async with asyncio.timeout(LOOKUP_SECONDS_MAX if self._targets else None):
                await asyncio.wrap_future(self._lookup)
        if not self._targets:
            raise OSError(f"cannot resolve {self._address.host}: {self._failure}")
        return self._targets

    def _look_up(self, lookup: Future[None]) -> None:
        try:
            self._targets, self._failure = self._getaddrinfo(), ""
        except (OSError, ValueError) as error:
            if self._targets and not self._failure:
                _LOG.info("cannot resolve %s, using its last address: %s", self._address, error)
            self._failure = str(error)
        finally:
            lookup.set_result(None)

    def _getaddrinfo(self, flags: int = 0) -> list[_Target]:
        host, port = self._address.host, self._address.port
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
        return [(family, target) for family, *_, target in found]


_name: Final = cache(_Name)
