"""One listener: its server, and the edge to aiohttp.

Called by the node's shell, once for each listener:

    server = create_server(Listener.CLIENT | Listener.ADMIN, driver, settings, metrics, host=host)
    listening = await listen(address, server.admit)

A connection begins at `raftkv.server.http.fast`, which serves most requests for a key; everything
else is handed to aiohttp, whose requests become `Request` values here, and `Response` values its
answers. aiohttp's router and middlewares are not used: they decode the path, and two keys would
become one. Access logging is off; metrics count. Decided here is only how a body is read, and what
is said of a head that aiohttp refuses.
"""

import asyncio
import logging
import re
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from time import perf_counter
from typing import TYPE_CHECKING, Final, cast

from aiohttp import HttpVersion10, HttpVersion11, web
from aiohttp.http_exceptions import BadHttpMessage, LineTooLong

from raftkv.server.api.problems import (
    BAD_BODY,
    EXPECTATION_FAILED,
    HEAD_TOO_LARGE,
    INTERNAL,
    MALFORMED,
    TARGET_TOO_LONG,
    TOO_LARGE,
    UNAUTHENTICATED,
    Problem,
    Refused,
)
from raftkv.server.api.service import Service
from raftkv.server.api.settings import HttpSettings
from raftkv.server.api.watches import UNREAD_BYTES_MAX, LiveConnection, Part
from raftkv.server.auth.audit import CLIENT_LEFT, Audit
from raftkv.server.auth.tokens import Tokens
from raftkv.server.driver import Driver
from raftkv.server.etcd import probes as etcd_probes
from raftkv.server.http.calls import Listener, Request, Response, problem_response
from raftkv.server.http.connection import (
    HEADER_BYTES_MAX,
    HEADERS_MAX,
    TARGET_BYTES_MAX,
    ClientConnection,
    Connection,
    LimitedServer,
    body_timeout,
    common_name,
)
from raftkv.server.http.fast.connection import FastConnection, FastServer
from raftkv.server.http.routes import Api, is_local_host
from raftkv.server.metrics import Metrics

if TYPE_CHECKING:
    from raftkv.server.etcd.gateway import Gateway
    from raftkv.server.grpc.connection import GrpcConnection
    from raftkv.server.grpc.server import GrpcServer

if sys.version_info >= (3, 12):
    from typing import override
else:
    from typing_extensions import override

_LOG: Final = logging.getLogger(__name__)

# The beginning of a header with a token: one parser of aiohttp names the value, the other the line.
_TOKEN_LINE: Final = re.compile(rb"(?:authorization:[ \t]*)?bearer ", re.IGNORECASE)


class HttpServer(LimitedServer):
    """One listener's server."""

    def __init__(self, api: Api, metrics: Metrics, *, is_fast: bool) -> None:
        super().__init__(self._serve, self._error_response, api.service.settings, metrics)
        self._api = api
        # Where connections begin; None: at aiohttp.
        self._fast = FastServer(self, api, metrics, self._begin_grpc) if is_fast else None
        self._grpc: GrpcServer | None = None  # made when the first client comes
        self._gateway: Gateway | None = None

    @override
    def __call__(self) -> asyncio.Protocol:  # type: ignore[override]  # all that asyncio asks for
        return super().__call__() if self._fast is None else FastConnection(self._fast)

    @property
    @override
    def connection_count(self) -> int:
        """See `LimitedServer`."""
        own = len(self._fast.connections) if self._fast else 0
        return super().connection_count + own + (len(self._grpc.connections) if self._grpc else 0)

    @override
    def each_connection(self) -> list[ClientConnection]:
        """See `LimitedServer`."""
        return [*super().each_connection(), *self._own_connections()]

    def _own_connections(self) -> "list[FastConnection | GrpcConnection]":
        """Those that aiohttp does not know."""
        return [
            *(self._fast.connections if self._fast else ()),
            *(self._grpc.connections if self._grpc else ()),
        ]

    def _begin_grpc(self, transport: asyncio.Transport, data: bytes) -> None:
        """Serve a client that speaks gRPC; ``data`` follows the preface of HTTP/2."""
        self._etcd().take_over(transport, data)

    def _etcd(self) -> "GrpcServer":
        """What speaks etcd's API: modules of some megabytes, which most nodes never need."""
        if self._grpc is None:
            from raftkv.server.etcd.methods import create_grpc_server  # noqa: PLC0415

            api = self._api
            self._grpc = create_grpc_server(
                api.listener, api.service, api.callers, api.audit, self.metrics
            )
        return self._grpc

    async def _answer_gateway(self, asked: Request) -> Response:
        """Answer a request of etcd's API that comes as JSON."""
        from raftkv.server.etcd.gateway import Gateway  # noqa: PLC0415

        if self._gateway is None:
            self._gateway = Gateway(
                self._etcd().methods,
                must_be_local=self._api.must_be_local,
                request_bytes_max=self.settings.etcd_request_bytes_max,
            )
        try:
            return await self._gateway.respond(asked)
        except Refused as refused:
            return self._api.failed(refused.problem)

    @override
    def pre_shutdown(self) -> None:
        """See `aiohttp.web.Server`."""
        super().pre_shutdown()
        for connection in self._own_connections():
            connection.end()

    @override
    async def shutdown(self, timeout: float | None = None) -> None:
        """See `aiohttp.web.Server`."""
        await asyncio.gather(
            super().shutdown(timeout), *([self._fast.shutdown(timeout)] if self._fast else [])
        )
        if self._grpc is not None:
            self._grpc.close()

    async def _serve(self, request: web.BaseRequest) -> web.StreamResponse:
        started_at = perf_counter()
        read_body = partial(_read_body, request, self.settings)
        pieces = partial(_pieces, request, self.settings)
        asked = Request(request.method, request.raw_path, request.headers, read_body, pieces)
        asked.certified, asked.address = common_name(request.transport), request.remote
        if self.settings.takes_both:
            asked.scheme = request.scheme
            plain = self.settings.plain_clients
            client = None if plain is None else plain.find(request.transport)
            if client is not None:
                client.count(started_at)
        if _needs_tls(request):
            detail = "this port takes https alone: write https:// in place of http://"
            response = problem_response(Problem(MALFORMED, detail), None)
        elif asked.target.partition("?")[0] in etcd_probes.PATHS:
            response = await etcd_probes.probe(self._api.service, asked)
        elif (
            self._api.listener is not Listener.METRICS
            and is_of_etcd(asked.target)
            and not _is_guest(request)
        ):
            response = await self._answer_gateway(asked)
        elif request.version in (HttpVersion11, HttpVersion10):
            try:
                response = await self._api.answer(asked, is_guest=_is_guest(request))
            except asyncio.CancelledError:
                self._api.record(asked, Response(CLIENT_LEFT, {}))
                raise
        else:
            problem = Problem(MALFORMED, "this server speaks HTTP/1.1 and HTTP/1.0")
            response = problem_response(problem, None)
        self._api.record(asked, response)
        route = "(none)" if asked.route is None else asked.route.path
        seconds = perf_counter() - started_at
        self.metrics.observe_request(route, asked.method, response.status, seconds)
        headers = self._api.common | response.headers
        if response.upgrade is not None:
            return cast("web.StreamResponse", await response.upgrade(request))
        if response.stream is not None:
            return await self._send_stream(request, headers, response.stream)
        if response.live is not None:
            return await self._send_live(request, headers, response.live)
        sent = web.Response(status=response.status, headers=headers, body=response.body)
        self._close_if_due(request, sent)
        return sent

    def _close_if_due(self, request: web.BaseRequest, sent: web.StreamResponse) -> None:
        """Close after the answer to a guest, or while the node drains: others are to come.

        A body left unread is in the way of a next request.
        """
        is_draining = self._api.service.driver.draining_since is not None
        is_last = is_draining or _is_guest(request) or _needs_tls(request)
        if is_last or not request.content.is_eof():
            sent.force_close()

    async def _send_stream(
        self, request: web.BaseRequest, headers: dict[str, str], stream: AsyncIterator[bytes]
    ) -> web.StreamResponse:
        sent = web.StreamResponse(headers=headers)
        self._close_if_due(request, sent)
        await sent.prepare(request)
        try:
            async for part in stream:
                await sent.write(part)
        except Refused:
            # Without the last chunk the client knows that this is not all.
            if request.transport is not None:
                request.transport.abort()
        return sent

    async def _send_live(
        self,
        request: web.BaseRequest,
        headers: dict[str, str],
        live: Callable[[LiveConnection], Awaitable[None]],
    ) -> web.StreamResponse:
        sent = web.StreamResponse(headers=headers)
        self._close_if_due(request, sent)
        await sent.prepare(request)
        with suppress(ConnectionError):  # the client went away
            await live(_LiveConnection(request, sent))
        return sent

    def end_watches(self) -> None:
        """End watches and long polls, also those to come: part of the end of a drain."""
        if self._api.serves_keys:
            self._api.service.watches.close()
        if self._grpc is not None:
            self._grpc.end_streams()
        if self._gateway is not None:
            self._gateway.end_streams()

    def _error_response(self, status: int, error: BaseException | None) -> web.StreamResponse:
        if status == 500:
            _LOG.error("a request failed in a way that is a bug of this server", exc_info=error)
            problem = Problem(INTERNAL, "the server failed; its log says why")
        else:
            problem = _bad_head(error, needs_token=not self._api.callers.is_open)
        response = problem_response(problem, None)
        self.metrics.observe_request("(none)", "other", response.status, 0.0)
        headers = self._api.common | response.headers
        return web.Response(status=response.status, headers=headers, body=response.body)


class _LiveConnection:
    """A `LiveConnection`: past aiohttp's writer where the same bytes go to many."""

    __slots__ = ("_is_chunked", "_sent", "_transport")

    def __init__(self, request: web.BaseRequest, sent: web.StreamResponse) -> None:
        self._sent = sent
        self._transport = request.transport
        self._is_chunked = sent.headers.get("Transfer-Encoding") == "chunked"

    async def write(self, raw: bytes) -> None:
        """See `LiveConnection`."""
        await self._sent.write(raw)

    def push(self, part: Part) -> bool:
        """See `LiveConnection`."""
        transport = self._transport
        if transport is None or transport.is_closing():
            return True  # the handler is being cancelled
        if transport.get_write_buffer_size() > UNREAD_BYTES_MAX:
            return False
        transport.write(part.framed if self._is_chunked else part.raw)
        return True

    def abort(self) -> None:
        """See `LiveConnection`."""
        if self._transport is not None:
            self._transport.abort()


def create_server(
    listener: Listener,
    driver: Driver,
    settings: HttpSettings,
    metrics: Metrics,
    *,
    host: str,
    tokens: Tokens | None = None,
    audit: Audit | None = None,
    is_fast: bool = True,
) -> HttpServer:
    """The server of one socket that is bound to ``host``; call with the event loop running.

    ``listener`` says which rows of the route table it serves: the client's socket is
    ``CLIENT | ADMIN`` when there is no admin address. A drain asks ``in_flight`` of every server
    until all say 0, and then calls ``close_idle_connections``. ``tokens`` are those of the
    node's files. ``is_fast`` False is for comparing: aiohttp serves everything.
    """
    service = Service(driver, settings, metrics)
    must_be_local = is_local_host(host)
    api = Api(listener, service, must_be_local=must_be_local, tokens=tokens, audit=audit)
    return HttpServer(api, metrics, is_fast=is_fast and listener is not Listener.METRICS)


def is_of_etcd(target: str) -> bool:
    """Whether a request is for `raftkv.server.etcd.gateway`."""
    return target.startswith(("/v3/", "/v3beta/")) or target.partition("?")[0] == "/version"


def _is_guest(request: web.BaseRequest) -> bool:
    """See `LimitedServer.admit`."""
    return isinstance(request.protocol, Connection) and request.protocol.is_guest


def _needs_tls(request: web.BaseRequest) -> bool:
    """See `LimitedServer.refuse_plain`."""
    return isinstance(request.protocol, Connection) and request.protocol.needs_tls


def _bad_head(error: BaseException | None, *, needs_token: bool) -> Problem:
    """Why aiohttp's parser refuses a request."""
    if isinstance(error, LineTooLong):
        start, limit = error.args[:2]
        if limit == TARGET_BYTES_MAX:
            detail = f"the request target is longer than the limit of {TARGET_BYTES_MAX} bytes"
            return Problem(TARGET_TOO_LONG, detail)
        if needs_token and _TOKEN_LINE.match(start):
            return Problem(UNAUTHENTICATED, "no token is as long as the one given")
        detail = f"a header is longer than the limit of {HEADER_BYTES_MAX} bytes"
        return Problem(HEAD_TOO_LARGE, detail)
    if isinstance(error, BadHttpMessage) and error.message == "Too many headers received":
        return Problem(HEAD_TOO_LARGE, f"there are more than {HEADERS_MAX} headers")
    return Problem(MALFORMED, "this is not an HTTP/1.1 request")


async def _read_body(request: web.BaseRequest, settings: HttpSettings, bytes_max: int) -> bytes:
    """The whole body; refused with 413 before more than ``bytes_max`` is kept."""
    declared = request.content_length
    if declared is not None and declared > bytes_max:
        raise _too_large(bytes_max)
    await _answer_expectation(request)
    content = request.content
    try:
        if content.is_eof():  # it came together with the head: the usual case
            body = content.read_nowait()
            if len(body) > bytes_max:
                raise _too_large(bytes_max)
            return body
        parts = bytearray()
        async with asyncio.timeout(settings.body_seconds_max):
            while part := await content.readany():
                if len(parts) + len(part) > bytes_max:
                    raise _too_large(bytes_max)
                parts += part
        return bytes(parts)
    except TimeoutError:
        raise Refused.because(body_timeout(settings)) from None
    except web.RequestPayloadError:
        raise Refused(BAD_BODY, "the body is not framed as its head says") from None


async def _pieces(request: web.BaseRequest, settings: HttpSettings) -> AsyncIterator[bytes]:
    await _answer_expectation(request)
    try:
        while True:
            async with asyncio.timeout(settings.body_seconds_max):
                part = await request.content.readany()
            if not part:
                return
            yield part
    except TimeoutError:
        raise Refused.because(body_timeout(settings)) from None
    except web.RequestPayloadError:
        raise Refused(BAD_BODY, "the body is not framed as its head says") from None


async def _answer_expectation(request: web.BaseRequest) -> None:
    expectation = request.headers.get("Expect")
    if expectation is None or request.version == HttpVersion10:
        return
    if expectation.lower() != "100-continue":
        raise Refused(EXPECTATION_FAILED, "the only expectation served is 100-continue")
    if not request.content.is_eof():
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        request.writer.output_size = 0  # an interim answer is not the beginning of the answer


def _too_large(bytes_max: int) -> Refused:
    return Refused(TOO_LARGE, f"the body is larger than the limit of {bytes_max} bytes")
