"""Name resolution, and the socket options that detect a dead peer."""

import socket
import struct
import sys
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftkv.client.protocol.origin import Origin
from raftkv.client.runtime.clock import monotonic
from raftkv.client.runtime.threads import Outcome, start_thread, unpatched

#: A result of `socket.getaddrinfo`: family, type, protocol, canonical name and address.
Address = tuple[Any, Any, int, str, Any]

#: If a name has several addresses, the next one is tried after this time (RFC 8305).
NEXT_ADDRESS_SECONDS: Final = 0.25

_REMEMBER_SECONDS: Final = 10.0
# A connection fails after 3 s without an acknowledgment. macOS calls the first one TCP_KEEPALIVE.
_QUICK_PROBES: Final = {
    "TCP_KEEPIDLE": 1, "TCP_KEEPALIVE": 1, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 2,
    "TCP_USER_TIMEOUT": 3000,
}  # fmt: skip
# It fails after 165 s, as on the node. Data that the node has not taken may wait for longer.
_PATIENT_PROBES: Final = {
    "TCP_KEEPIDLE": 15, "TCP_KEEPALIVE": 15, "TCP_KEEPINTVL": 6, "TCP_KEEPCNT": 25,
    "TCP_USER_TIMEOUT": 0,
}  # fmt: skip
# `tcpi_unacked`, `tcpi_bytes_acked` and `tcpi_notsent_bytes` of Linux's `struct tcp_info`.
_TCP_INFO: Final = struct.Struct("=24xI92xQ16xI")


class Resolver:
    """Looks up names in threads, because `getaddrinfo` can neither time out nor be interrupted.

    Connections share a lookup that is running or recent, so a slow one is not wasted if the attempt
    that started it gives up.
    """

    def __init__(self) -> None:
        self._lookups: dict[Origin, Future[list[Address]]] = {}
        self._finished_at: dict[Origin, float] = {}
        self._connection_count = 0

    def look_up(self, origin: Origin) -> Future[list[Address]]:
        lookup = self._lookups.get(origin)
        if lookup is not None and not self._is_outdated(origin, lookup):
            return lookup
        lookup = self._lookups[origin] = Outcome()
        lookup.set_running_or_notify_cancel()  # so that no single attempt can cancel it
        host, port = origin.host, origin.port
        for family in (socket.AF_INET, socket.AF_INET6):
            with suppress(OSError):
                socket.inet_pton(family, host)
                self._finish(origin, lookup, [(family, socket.SOCK_STREAM, 0, "", (host, port))])
                return lookup
        start_thread(partial(self._resolve, origin, lookup), "raftkv-resolver")
        return lookup

    def in_turn(self, addresses: Sequence[Address]) -> list[Address]:
        """Start each connection at another address, so that one silent node cannot hold all."""
        first = self._connection_count % len(addresses)
        self._connection_count += 1
        return [*addresses[first:], *addresses[:first]]

    def _is_outdated(self, origin: Origin, lookup: Future[list[Address]]) -> bool:
        if not lookup.done():
            return False
        has_failed = lookup.exception() is not None
        return has_failed or monotonic() - self._finished_at[origin] >= _REMEMBER_SECONDS

    def _resolve(self, origin: Origin, lookup: Future[list[Address]]) -> None:
        # With AI_ADDRCONFIG, Windows cannot resolve localhost while it has no network.
        flags = 0 if origin.host == "localhost" else socket.AI_ADDRCONFIG
        try:
            found = unpatched("socket", "getaddrinfo")(
                origin.host, origin.port, type=socket.SOCK_STREAM, flags=flags
            )
        except Exception as error:  # noqa: BLE001 - reported by the connections that wait for it
            lookup.set_exception(socket.gaierror(str(error)))
        else:
            self._finish(origin, lookup, found)

    def _finish(self, origin: Origin, lookup: Future[list[Address]], found: list[Address]) -> None:
        self._finished_at[origin] = monotonic()
        lookup.set_result(found)


def create_socket(address: Address) -> socket.socket:
    """Return a non-blocking socket whose kernel probes the peer whenever the connection is idle.

    A machine that loses power or its network closes no connection, so only probes reveal that.
    """
    created = socket.socket(*address[:3])
    created.setblocking(False)
    created.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    _set_option(created, "TCP_NODELAY", 1)
    set_probes(created, is_patient=False)
    return created


def set_probes(target: socket.socket, *, is_patient: bool) -> None:
    """Choose whether the connection outlasts an outage, or reports one within seconds."""
    for name, value in (_PATIENT_PROBES if is_patient else _QUICK_PROBES).items():
        _set_option(target, name, value)


def send_counters(target: socket.socket) -> tuple[int, int, int]:
    """Return the segments in flight, the bytes acknowledged, and the bytes not yet sent.

    Raises OSError if the kernel does not report them.
    """
    if sys.platform == "linux":
        info = target.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        if len(info) == _TCP_INFO.size:
            in_flight, acknowledged, unsent = _TCP_INFO.unpack(info)
            return in_flight, acknowledged, unsent
    raise OSError("only a recent Linux has these counters")


def upload_position(target: socket.socket) -> int | None:
    """Return how many bytes the peer has acknowledged, or None unless more are on their way."""
    with suppress(OSError, ValueError):  # uvloop raises the latter for a closed socket
        in_flight, acknowledged, unsent = send_counters(target)
        return acknowledged if in_flight or unsent else None
    return None


def _set_option(target: socket.socket, name: str, value: int) -> None:
    """Set a TCP option, if this platform has it."""
    with suppress(AttributeError, OSError):
        target.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
