"""Tracks which clients still use plain text, so that they can be found before TLS is required."""

import asyncio
from collections.abc import Iterator
from time import perf_counter
from typing import Final

from prometheus_client.core import CounterMetricFamily

SEEN_SECONDS: Final = 600.0
# The limit on metric series. The least recently seen clients are merged into one.
CLIENTS_MAX: Final = 100
_OTHERS: Final = "others"


class PlainClient:
    """The plain-text requests from one address."""

    __slots__ = ("requests", "seen_at")

    def __init__(self) -> None:
        self.requests = 0
        self.seen_at = perf_counter()

    def count(self, now: float) -> None:
        """Count a request. ``now`` is a `perf_counter` time."""
        self.requests += 1
        self.seen_at = now


class PlainClients:
    """The plain-text clients by address. Also a Prometheus collector."""

    def __init__(self) -> None:
        self._clients: dict[str, PlainClient] = {}
        self._others_requests = 0

    def find(self, transport: asyncio.BaseTransport | None) -> PlainClient | None:
        """Return the client of ``transport``, or None if it uses TLS or is closed."""
        if transport is None or transport.get_extra_info("sslcontext") is not None:
            return None
        peer = transport.get_extra_info("peername")
        address = str(peer[0]) if isinstance(peer, tuple) else _OTHERS
        client = self._clients.get(address)
        if client is None:
            if len(self._clients) >= CLIENTS_MAX:
                oldest = min(self._clients, key=lambda each: self._clients[each].seen_at)
                self._others_requests += self._clients.pop(oldest).requests
            client = self._clients[address] = PlainClient()
        return client

    def recent_count(self) -> int:
        """Return the number of clients seen in the last ten minutes."""
        since = perf_counter() - SEEN_SECONDS
        return sum(client.seen_at >= since for client in self._clients.values())

    def collect(self) -> Iterator[CounterMetricFamily]:
        family = CounterMetricFamily(
            "raftkv_plain_requests",
            "Plain-text requests on a port that also serves TLS",
            labels=["who"],
        )
        for address, client in self._clients.items():
            family.add_metric([address], client.requests)
        if self._others_requests:
            family.add_metric([_OTHERS], self._others_requests)
        yield family
