"""The server of one listening port, which chooses the protocol of each connection and request.

    connection --> http.fast --+--> plain reads and writes of keys are served there
                               +--> HTTP/2 preface: grpc, with the methods of etcd
                               +--> anything else: aiohttp --+--> /v3/...: etcd's JSON gateway
                                                             +--> the HTTP API's routes

The handlers of etcd's API take several megabytes, so they are imported when first used.
"""

import asyncio
from typing import TYPE_CHECKING, override

from raftkv.server.api.availability import AvailabilityMonitor
from raftkv.server.api.service import Service
from raftkv.server.api.serving import EtcdClients
from raftkv.server.api.settings import ApiSettings, Listener
from raftkv.server.auth.audit import Audit
from raftkv.server.auth.tokens import Tokens
from raftkv.server.etcd import probes as etcd_probes
from raftkv.server.grpc.frames import PREFACE
from raftkv.server.http.app import HttpServer
from raftkv.server.http.fast.connection import FastConnection, FastServer
from raftkv.server.http.routes import Api
from raftkv.server.net.plain_clients import PlainClients
from raftkv.server.problems import Refused
from raftkv.server.web.calls import Request, Response
from raftkv.server.web.connection import ClientConnection
from raftkv.server.web.origins import is_local_host

if TYPE_CHECKING:
    from raftkv.server.etcd.gateway import Gateway
    from raftkv.server.grpc.server import GrpcServer


class ApiServer(HttpServer):
    """Serves all protocols on one port, with a shared connection limit."""

    def __init__(self, api: Api, settings: ApiSettings, *, is_fast: bool) -> None:
        super().__init__(api, settings)
        self._fast = FastServer(self, api, PREFACE, self._start_grpc) if is_fast else None
        self._grpc: GrpcServer | None = None
        self._gateway: Gateway | None = None
        self._availability = AvailabilityMonitor(api.service, self._on_availability)

    # ---- choosing the protocol --------------------------------------------------------------

    @override
    def __call__(self) -> asyncio.Protocol:  # type: ignore[override]  # asyncio needs no more
        return super().__call__() if self._fast is None else FastConnection(self._fast)

    def _start_grpc(self, transport: asyncio.Transport, data: bytes) -> None:
        availability = self._availability.poll()
        if availability is EtcdClients.REFUSED:
            transport.close()
        else:
            is_held = availability is not EtcdClients.SERVED
            self._grpc_server().take_over(transport, data, is_held=is_held)

    def _on_availability(self, availability: EtcdClients) -> None:
        if self._grpc is None:  # then there is no gateway either
            return
        if availability is EtcdClients.SERVED:
            self._grpc.release()
        elif availability is not EtcdClients.HELD:
            self._grpc.end_streams()
            if self._gateway is not None:
                self._gateway.end_streams()

    @override
    async def dispatch(self, request: Request, *, is_guest: bool) -> Response:
        path = request.target.partition("?")[0]
        if path in etcd_probes.PATHS:
            return await etcd_probes.probe(self.api.service, request)
        is_gateway = path.startswith(("/v3/", "/v3beta/")) or path == "/version"
        if not is_gateway or is_guest or self.api.listener is Listener.METRICS:
            return await super().dispatch(request, is_guest=is_guest)
        try:
            return await self._json_gateway().respond(request)
        except Refused as refused:
            return self.api.conceal_revision(request, self.api.failed(refused.problem))

    def _grpc_server(self) -> GrpcServer:
        if self._grpc is None:
            from raftkv.server.etcd.methods import create_grpc_server  # noqa: PLC0415

            api = self.api
            self._grpc = create_grpc_server(
                api.listener,
                api.service,
                api.callers,
                api.audit,
                self.settings,
                plain_clients=api.plain_clients,
            )
        return self._grpc

    def _json_gateway(self) -> Gateway:
        if self._gateway is None:
            from raftkv.server.etcd.gateway import Gateway  # noqa: PLC0415

            self._gateway = Gateway(
                self._grpc_server().methods,
                self._availability,
                must_be_local=self.api.must_be_local,
                settings=self.settings,
            )
        return self._gateway

    # ---- the connections of all protocols ---------------------------------------------------

    @property
    @override
    def connection_count(self) -> int:
        others = (server for server in (self._fast, self._grpc) if server is not None)
        return super().connection_count + sum(len(server.connections) for server in others)

    @override
    def each_connection(self) -> list[ClientConnection]:
        return [*super().each_connection(), *self._non_aiohttp_connections()]

    def _non_aiohttp_connections(self) -> list[ClientConnection]:
        return [
            *(self._fast.connections if self._fast else ()),
            *(self._grpc.connections if self._grpc else ()),
        ]

    def end_watches(self) -> None:
        """End all current and future watches and long polls, at the end of a drain."""
        self.api.service.stop()
        if self._grpc is not None:
            self._availability.poll()

    @override
    def pre_shutdown(self) -> None:
        super().pre_shutdown()
        for connection in self._non_aiohttp_connections():
            connection.end()

    @override
    async def shutdown(self, timeout: float | None = None) -> None:
        await asyncio.gather(
            super().shutdown(timeout), *([self._fast.shutdown(timeout)] if self._fast else [])
        )
        if self._grpc is not None:
            self._grpc.close()


def create_server(
    listener: Listener,
    service: Service,
    *,
    host: str,
    settings: ApiSettings | None = None,
    tokens: Tokens | None = None,
    audit: Audit | None = None,
    plain_clients: PlainClients | None = None,
    is_fast: bool = True,
) -> ApiServer:
    """Create the server for a socket bound to ``host``. Requires a running event loop.

    ``listener`` selects the routes: without an admin address, the client port is
    ``CLIENT | ADMIN``. ``settings`` has the limits on its connections, if they differ from the
    service's. ``is_fast=False`` lets aiohttp serve everything, for differential tests.
    """
    api = Api(
        listener,
        service,
        must_be_local=is_local_host(host),
        tokens=tokens,
        audit=audit,
        plain_clients=plain_clients,
    )
    is_fast = is_fast and listener is not Listener.METRICS
    return ApiServer(api, settings or service.settings, is_fast=is_fast)
