"""The adapter between aiohttp and the HTTP API's own `Request` and `Response`.

aiohttp's router and middlewares are not used, because they decode the path, which would merge
distinct keys. There is no access log; requests are counted in the metrics.
"""

import asyncio
import logging
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from time import perf_counter
from typing import Final, cast

from aiohttp import HttpVersion10, HttpVersion11, web
from aiohttp.http_exceptions import BadHttpMessage, LineTooLong

from raftkv.server.api.settings import ApiSettings
from raftkv.server.auth.audit import CLIENT_LEFT
from raftkv.server.http.responses import problem_response
from raftkv.server.http.routes import Api
from raftkv.server.net.sockets import common_name, is_loopback, reset_on_close
from raftkv.server.net.unsent import LARGE_BYTES, UnsentLimit
from raftkv.server.problems import (
    HEAD_TOO_LARGE,
    INTERNAL,
    MALFORMED,
    TARGET_TOO_LONG,
    UNAUTHENTICATED,
    ApiProblem,
    Refused,
)
from raftkv.server.web.calls import LiveConnection, Request, Response
from raftkv.server.web.connection import (
    HEADER_BYTES_MAX,
    HEADERS_MAX,
    TARGET_BYTES_MAX,
    Connection,
    LimitedServer,
)
from raftkv.server.web.origins import has_local_headers
from raftkv.server.web.request_bodies import BodyReader, read_chunks

_LOG: Final = logging.getLogger(__name__)

# Matches a bearer token. One of aiohttp's parsers reports the header value, the other the line.
_TOKEN_LINE: Final = re.compile(rb"(?:authorization:[ \t]*)?bearer ", re.IGNORECASE)


class HttpServer(LimitedServer):
    """Serves the HTTP API with aiohttp."""

    def __init__(self, api: Api, settings: ApiSettings) -> None:
        super().__init__(self._serve, self._error_response, settings, api.service.metrics)
        self.api = api

    async def dispatch(self, request: Request, *, is_guest: bool) -> Response:
        """Return the response to ``request``. `LimitedServer.admit` explains ``is_guest``."""
        try:
            return await self.api.respond(request, is_guest=is_guest)
        except asyncio.CancelledError:
            self.api.record(request, Response(CLIENT_LEFT, {}))
            raise

    async def _serve(self, raw: web.BaseRequest) -> web.StreamResponse:
        started_at = perf_counter()
        body = BodyReader(raw, self.settings, self.api.service.shares)
        chunks = partial(read_chunks, raw, self.settings)
        request = body.request = Request(raw.method, raw.raw_path, raw.headers, body.read, chunks)
        request.certified, request.address = common_name(raw.transport), raw.remote
        request.is_local = is_loopback(raw.transport) and has_local_headers(raw.headers)
        if raw.secure or self.settings.serves_both_schemes:
            request.scheme = raw.scheme
            plain = self.api.plain_clients
            client = None if plain is None else plain.find(raw.transport)
            if client is not None:
                client.count(started_at)
        if _needs_tls(raw):
            detail = "this port requires TLS: use https:// instead of http://"
            response = problem_response(ApiProblem(MALFORMED, detail), None)
        elif raw.version in (HttpVersion11, HttpVersion10):
            try:
                response = await self.dispatch(request, is_guest=_is_guest(raw))
            finally:
                body.close()
        else:
            problem = ApiProblem(MALFORMED, "only HTTP/1.1 and HTTP/1.0 are supported")
            response = problem_response(problem, None)
        self.api.record(request, response)
        route = "(none)" if request.route is None else request.route.path
        seconds = perf_counter() - started_at
        self.metrics.observe_request(route, request.method, response.status, seconds)
        headers = self.api.common | response.headers
        if response.upgrade is not None:
            return cast("web.StreamResponse", await response.upgrade(raw))
        if response.stream is not None:
            return await self._send_stream(raw, headers, response.stream)
        if response.live is not None:
            return await self._send_live(raw, headers, response.live)
        is_large = len(response.body) > LARGE_BYTES and raw.method != "HEAD"
        if is_large and not (
            raw.transport and self.unsent_limit.admit(raw.transport, len(response.body))
        ):
            return web.Response()  # the connection is closed, so nothing is sent
        sent = web.Response(status=response.status, headers=headers, body=response.body)
        self._close_if_due(raw, sent)
        if body.is_refused_early:
            with suppress(ConnectionError):
                await sent.prepare(raw)
                await sent.write_eof()
                await body.discard()
        return sent

    def _close_if_due(self, request: web.BaseRequest, sent: web.StreamResponse) -> None:
        """Close after this response if the connection may not be reused, or has an unread body."""
        is_draining = self.api.service.driver.draining_since is not None
        is_last = is_draining or _is_guest(request) or _needs_tls(request)
        if is_last or _ends_by_closing(request, sent) or not request.content.is_eof():
            sent.force_close()

    async def _send_stream(
        self, request: web.BaseRequest, headers: dict[str, str], stream: AsyncIterator[bytes]
    ) -> web.StreamResponse:
        sent = web.StreamResponse(headers=headers)
        self._close_if_due(request, sent)
        # HTTP/1.0 has no final chunk, so only a reset can show that the body is incomplete.
        ends_by_closing = _ends_by_closing(request, sent)
        if ends_by_closing and request.transport is not None:
            reset_on_close(request.transport, is_enabled=True)
        await sent.prepare(request)
        try:
            async for part in stream:
                await sent.write(part)
            if ends_by_closing and (transport := request.transport) is not None:
                # Until the kernel has all of the body, its end would be lost with this process.
                transport.set_write_buffer_limits(high=1, low=0)
                await request.writer.drain()
                reset_on_close(transport, is_enabled=False)
        except Refused:
            # The missing final chunk shows the client that the body is incomplete.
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
        with suppress(ConnectionError):  # the client disconnected
            await live(_LiveConnection(request, sent, self.unsent_limit))
        return sent

    def _error_response(self, status: int, error: BaseException | None) -> web.StreamResponse:
        if status == 500:
            _LOG.error("internal error while handling a request", exc_info=error)
            problem = ApiProblem(INTERNAL, "internal error; see the server's log")
        else:
            problem = _parse_problem(error, needs_token=not any(self.api.callers.is_open))
        response = problem_response(problem, None)
        self.metrics.observe_request("(none)", "other", response.status, 0.0)
        headers = self.api.common | response.headers
        return web.Response(status=response.status, headers=headers, body=response.body)


class _LiveConnection:
    """A `LiveConnection` that bypasses aiohttp's writer, which needs a task for each write."""

    __slots__ = ("_is_chunked", "_limit", "_transport", "_writer")

    def __init__(
        self, request: web.BaseRequest, sent: web.StreamResponse, limit: UnsentLimit
    ) -> None:
        self._limit = limit
        self._writer = request.writer
        self._transport = request.transport
        self._is_chunked = sent.headers.get("Transfer-Encoding") == "chunked"

    @property
    def unread_bytes(self) -> int:
        transport = self._transport
        if transport is None or transport.is_closing():
            return 0  # the handler is being canceled
        return transport.get_write_buffer_size()

    def write(self, raw: bytes) -> None:
        transport = self._transport
        if raw and transport is not None and not transport.is_closing():
            size_bytes = transport.get_write_buffer_size() + len(raw)
            if size_bytes <= LARGE_BYTES or self._limit.admit(transport, size_bytes):
                transport.write(b"%x\r\n%b\r\n" % (len(raw), raw) if self._is_chunked else raw)

    async def drain(self) -> None:
        await self._writer.drain()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()


def _ends_by_closing(request: web.BaseRequest, sent: web.StreamResponse) -> bool:
    """Return whether a body has neither a length nor chunks, even if keep-alive was requested."""
    return request.version == HttpVersion10 and sent.content_length is None


def _is_guest(request: web.BaseRequest) -> bool:
    return isinstance(request.protocol, Connection) and request.protocol.is_guest


def _needs_tls(request: web.BaseRequest) -> bool:
    return isinstance(request.protocol, Connection) and request.protocol.needs_tls


def _parse_problem(error: BaseException | None, *, needs_token: bool) -> ApiProblem:
    """Convert an error from aiohttp's parser into an API error."""
    if isinstance(error, LineTooLong):
        start, limit = error.args[:2]
        if limit == TARGET_BYTES_MAX:
            detail = f"the request target is longer than the limit of {TARGET_BYTES_MAX} bytes"
            return ApiProblem(TARGET_TOO_LONG, detail)
        if needs_token and _TOKEN_LINE.match(start):
            return ApiProblem(UNAUTHENTICATED, "the token is too long")
        detail = f"a header is longer than the limit of {HEADER_BYTES_MAX} bytes"
        return ApiProblem(HEAD_TOO_LARGE, detail)
    if isinstance(error, BadHttpMessage) and error.message == "Too many headers received":
        return ApiProblem(HEAD_TOO_LARGE, f"there are more than {HEADERS_MAX} headers")
    return ApiProblem(MALFORMED, "this is not an HTTP/1.1 request")
