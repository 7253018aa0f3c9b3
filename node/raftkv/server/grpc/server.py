"""The gRPC server of one listener."""

import asyncio
from collections.abc import Callable, Mapping
from time import perf_counter
from typing import Final

from raftkv.server.admission.shares import Shares
from raftkv.server.api.settings import ApiSettings
from raftkv.server.grpc.call import Method
from raftkv.server.grpc.connection import GrpcConnection
from raftkv.server.grpc.deadlines import Deadlines
from raftkv.server.grpc.stream import GrpcCall
from raftkv.server.loop.turns import Turns
from raftkv.server.metrics.etcd import Traffic
from raftkv.server.net.plain_clients import PlainClients

_SWEEP_SECONDS: Final = 1.0


class GrpcServer:
    """The gRPC connections of one listener."""

    def __init__(
        self,
        methods: Mapping[str, Method],
        settings: ApiSettings,
        turns: Turns,
        observe: Callable[[GrpcCall, int], None] = lambda _call, _code: None,
        traffic: Traffic | None = None,
        *,
        shares: Shares,
        plain_clients: PlainClients | None = None,
    ) -> None:
        """``observe`` is called with each finished call and its status code."""
        self.methods = methods
        self.settings = settings
        self.turns = turns
        self.observe = observe
        self._traffic = traffic
        self._plain_clients = plain_clients
        self._shares = shares
        self._deadlines = Deadlines()
        self.connections: set[GrpcConnection] = set()
        self.loop = asyncio.get_running_loop()
        self._sweeping: asyncio.TimerHandle | None = None

    def take_over(
        self, transport: asyncio.Transport, data: bytes, *, is_held: bool = False
    ) -> None:
        """Serve a connection that has sent `PREFACE` and ``data``: now, or after `release`."""
        connection = GrpcConnection(
            self.methods,
            self.settings,
            self.turns,
            self.observe,
            self.connections,
            shares=self._shares,
            plain_clients=self._plain_clients,
            traffic=self._traffic,
            deadlines=self._deadlines,
            is_held=is_held,
        )
        transport.set_protocol(connection)
        connection.connection_made(transport)
        if self._sweeping is None:
            self._sweeping = self.loop.call_later(_SWEEP_SECONDS, self._sweep)
        if data:
            connection.data_received(data)

    def release(self) -> None:
        """Start to serve the connections that were held."""
        for connection in self.connections:
            connection.release()

    def end_streams(self) -> None:
        """End the long-lived streams, so that clients resume them on another node."""
        for connection in list(self.connections):
            connection.end_streams()

    def close(self) -> None:
        if self._sweeping is not None:
            self._sweeping.cancel()
        for connection in list(self.connections):
            connection.force_close()

    def _sweep(self) -> None:
        """Check the timeouts of all connections with a single timer."""
        self._sweeping = None
        if self.connections:
            self._sweeping = self.loop.call_later(_SWEEP_SECONDS, self._sweep)
        now = perf_counter()
        for connection in list(self.connections):
            connection.expire(now)
