"""etcd's JSON gateway: every gRPC method as `POST /v3/...`, or over a WebSocket.

Messages use protobuf's JSON mapping with the field names of `rpc.proto`: bytes are base64, and
64-bit integers are strings. A stream takes a sequence of JSON objects, and responds with one line
per message. The gateway only translates: each request becomes a `Call` of the gRPC handler.
"""

import asyncio
import json
import struct
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final, override

from aiohttp import WSMsgType, web

from raftkv.server.admission.fair_queue import Client
from raftkv.server.admission.rules import SMALL_BYTES
from raftkv.server.api.availability import AvailabilityMonitor
from raftkv.server.api.serving import EtcdClients
from raftkv.server.api.settings import ApiSettings
from raftkv.server.etcd import errors
from raftkv.server.etcd.errors import EtcdError, RpcStatus
from raftkv.server.etcd.json_requests import parse_requests
from raftkv.server.etcd.json_responses import SLICE_BYTES, JsonEncoder
from raftkv.server.etcd.maintenance import API_VERSION
from raftkv.server.etcd.methods import RPCS, Rpc, Style
from raftkv.server.etcd.service import TIMEOUT_SECONDS
from raftkv.server.grpc.call import Call, Code, Method
from raftkv.server.grpc.headers import RequestHeaders, parse_timeout
from raftkv.server.loop.time_limit import TimeLimit
from raftkv.server.loop.tracebacks import drop_traceback
from raftkv.server.problems import OVERLOADED, TOO_LARGE, UNKNOWN, Refused
from raftkv.server.web.calls import JSON, Request, Response
from raftkv.server.web.origins import check_headers

#: gRPC paths by JSON path.
_PATHS: Final = {
    f"/{version}/{json_path}": path
    for version in ("v3", "v3beta")
    for path, rpc in RPCS.items()
    for json_path in rpc.json_paths.split()
}
# A response with more JSON than this is sent in chunks.
_CHUNK_BYTES: Final = SMALL_BYTES
# The same for a stream. etcd sends each message as one chunk, and etcd3gw parses each on its own.
_STREAM_CHUNK_BYTES: Final = 4 << 20

#: Some JSON, and whether it completes a response.
_Chunk = tuple[bytes, bool]


class _JsonCall(Call):
    """A call whose responses are queued for the gateway.

    They are converted in small slices, only as fast as the client reads. So a slow client holds
    little besides its `unsent_bytes`, which admission counts.
    """

    __slots__ = (
        "_part",
        "_position",
        "_request",
        "_responses",
        "_resumed",
        "_time_limit",
        "method",
        "rpc",
        "status"
    )  # fmt: skip

    def __init__(self, path: str, method: Method, request: Request) -> None:
        needs_leader = request.headers.get("Grpc-Metadata-Hasleader") == "true"
        headers = RequestHeaders(
            path,
            method,
            status=200,
            authority=None,
            authorization=_credentials(request),
            needs_leader=needs_leader,
            body_bytes=None,
            timeout_seconds=parse_timeout(request.headers.get("Grpc-Timeout", "")),
        )
        super().__init__(headers)
        self.rpc: Rpc = RPCS[path]
        self.method = method
        self.status: tuple[int, str] = (Code.OK, "")
        self._request = request
        # The size of each message, followed by its parts. None marks the end.
        self._responses: asyncio.Queue[int | bytes | None] = asyncio.Queue()
        self._part, self._position = b"", 0  # the one that is being converted
        self._resumed = asyncio.Event()
        self._time_limit = TimeLimit()
        request.is_audited = True
        if needs_leader and method.require_leader is not None:
            method.require_leader(self)

    @property
    @override
    def left_seconds(self) -> float:
        return self._request.left_seconds

    @property
    @override
    def certified(self) -> str | None:
        return self._request.certified

    @property
    @override
    def is_local(self) -> bool:
        return self._request.is_local

    @property
    @override
    def scheme(self) -> str | None:
        return self._request.scheme

    @property
    @override
    def origin(self) -> tuple[str | None, str, str]:
        request = self._request
        return request.address, request.method, request.target.partition("?")[0]

    @property
    @override
    def client(self) -> Client:
        return Client(self._request.address, id(self))

    @override
    def send(self, message: bytes) -> None:
        self.start_message(len(message))
        self.send_part(message)

    @override
    def start_message(self, size: int) -> None:
        if not self.is_over:
            self._responses.put_nowait(size)

    @override
    def send_part(self, part: bytes) -> None:
        if part and not self.is_over:
            self._responses.put_nowait(part)
            self.unsent_bytes += len(part)

    @override
    def end(self, code: int = Code.OK, text: str = "") -> None:
        if not self.is_over:
            self.is_over = True
            self.status = code, text
            self._responses.put_nowait(None)
            self.method.audit(self, code)
            self._drop_handler()

    @override
    def reset(self, *, is_refusal: bool = False) -> None:
        if self.is_over:
            return  # after its status, a part of the responses would look like all of them
        self._part, self._position = b"", 0
        while not self._responses.empty():
            self._responses.get_nowait()
        code = Code.RESOURCE_EXHAUSTED if is_refusal else Code.UNAVAILABLE
        self.end(code, "the client reads too slowly")

    @override
    def resume(self) -> None:
        self.is_paused = False
        self._resumed.set()

    @override
    def cancelled(self) -> None:
        if not self.is_over:
            self._responses.put_nowait(None)
            self.method.audit(self, Code.CANCELLED)
        super().cancelled()
        self._drop_handler()

    def deliver(self, message: bytes) -> None:
        """Pass one request message to the handler."""
        try:
            if not self.is_over:
                self.method.handle(self, message)
        except Exception as error:  # noqa: BLE001 - reported to the client
            self.failed(error)

    async def deliver_all(self, messages: Sequence[bytes], *, is_last: bool) -> None:
        """Pass request messages to the handler of a stream, as fast as it accepts them."""
        for message in messages:
            while self.is_paused:
                self._resumed.clear()
                await self._resumed.wait()
            self.deliver(message)
            await self._time_limit.yield_if_due()
        self.is_half_closed = is_last
        if is_last and self.on_half_close is not None:
            self.on_half_close()

    async def chunks(self) -> AsyncIterator[_Chunk]:
        """Yield the JSON of the responses until the call ends."""
        before, after = (b'{"result":', b"}\n") if _is_streamed(self.rpc) else (b"", b"")
        chunk_bytes = _STREAM_CHUNK_BYTES if _is_streamed(self.rpc) else _CHUNK_BYTES
        # Not an attribute: in a reference cycle, a large request would outlive its call.
        encoder = JsonEncoder(self._next_slice)
        while (size := await self._responses.get()) is not None:
            assert isinstance(size, int), "a message is longer than announced"
            held, held_bytes = [before], 0
            async for text in encoder.encode(self.rpc.response_type, size):
                if held_bytes >= chunk_bytes:
                    yield _take_all(held), False
                    held_bytes = 0
                held.append(text)
                held_bytes += len(text)
            held.append(after)
            yield _take_all(held), True

    async def _next_slice(self) -> bytes:
        part = self._part or await self._responses.get()
        if not isinstance(part, bytes):
            raise Refused(UNKNOWN, "the call ended in the middle of a response")
        start, end = self._position, self._position + SLICE_BYTES
        self._part, self._position = (part, end) if end < len(part) else (b"", 0)
        self.sent(0 if self._part else len(part))  # all of it stays in memory until its last slice
        return part[start:end]


def _take_all(held: list[bytes]) -> bytes:
    joined = b"".join(held)
    held.clear()
    return joined


class Gateway:
    """The JSON gateway of one listener."""

    def __init__(
        self,
        methods: Mapping[str, Method],
        availability: AvailabilityMonitor,
        *,
        must_be_local: bool,
        settings: ApiSettings,
    ) -> None:
        self._availability = availability
        self._methods = methods
        self._must_be_local = must_be_local
        self._body_bytes_max = settings.etcd_request_bytes_max * 4 // 3  # base64
        self._txn_ops_max = settings.flags.max_txn_ops
        self._streams: set[_JsonCall] = set()

    async def respond(self, request: Request) -> Response:
        """Serve one request. Raise Refused if its HTTP headers or body size are not acceptable."""
        check_headers(request.headers, is_write=True, must_be_local=self._must_be_local)
        json_path = request.target.partition("?")[0]
        if json_path == "/version":
            versions = dict.fromkeys(("etcdserver", "etcdcluster", "storage"), API_VERSION)
            return Response(200, {"Content-Type": JSON}, _dumps(versions))
        path = _PATHS.get(json_path)
        if path is None:
            return _error_response(Code.NOT_FOUND, "Not Found")
        is_websocket = request.headers.get("Upgrade", "").lower() == "websocket"
        if request.method != "POST" and not is_websocket:
            return _error_response(Code.UNIMPLEMENTED, "Method Not Allowed")
        try:
            deadline = await self._wait_until_available(request)
        except EtcdError as error:
            return _error_response(*error.status, is_stream=_is_streamed(RPCS[path]))
        if is_websocket:
            upgrade = partial(self._serve_websocket, path, request, deadline)
            return Response(101, {}, upgrade=upgrade)
        return await self._serve_post(path, request, deadline)

    async def _wait_until_available(self, request: Request) -> float:
        """Return the loop time of the request's deadline, once this node can serve it."""
        timeout = request.headers.get("Grpc-Timeout")
        seconds = inf if timeout is None else parse_timeout(timeout)
        if seconds is None:
            text = "invalid Grpc-Timeout: expected up to 8 digits and a unit (H, M, S, m, u or n)"
            raise EtcdError(RpcStatus(Code.INVALID_ARGUMENT, text))
        deadline = asyncio.get_running_loop().time() + seconds
        availability = await self._availability.wait(min(seconds, TIMEOUT_SECONDS))
        if availability not in (EtcdClients.SERVED, EtcdClients.SENT_AWAY):
            is_starting = availability is EtcdClients.HELD
            raise EtcdError(errors.NO_LEADER if is_starting else errors.STOPPED)
        return deadline

    async def _serve_post(self, path: str, request: Request, deadline: float) -> Response:
        request.timeout_seconds = deadline - asyncio.get_running_loop().time()
        try:
            messages = await self._parse(await request.read_body(self._body_bytes_max), RPCS[path])
        except ValueError as error:
            return _error_response(Code.INVALID_ARGUMENT, str(error))
        except Refused as refused:
            if refused.problem.kind is TOO_LARGE:
                rule = "which grows if --max-value-bytes is above its default"
                raise Refused(TOO_LARGE, f"{refused.problem.detail}, {rule}") from None
            if refused.problem.kind is not OVERLOADED:
                raise
            return _error_response(*errors.TOO_MANY_REQUESTS, is_stream=_is_streamed(RPCS[path]))
        call = self._open(path, request, deadline)
        if call.method.is_stream:
            call.run(call.deliver_all(messages, is_last=True))
        else:
            call.deliver(messages[0])
        # The HTTP status depends on whether the call fails before its first response.
        chunks = call.chunks()
        first = await anext(chunks, None)
        if first is None:
            return _error_response(*call.status, is_stream=_is_streamed(call.rpc))
        text, is_complete = first
        if is_complete and not _is_streamed(call.rpc):
            await anext(chunks, None)
            return Response(200, {"Content-Type": JSON}, text)
        return Response(200, {"Content-Type": JSON}, stream=_body(call, text, chunks))

    def end_streams(self) -> None:
        """End the long-lived streams, so that clients resume them on another node."""
        for call in list(self._streams):
            call.stop(*errors.STOPPED)

    def _open(self, path: str, request: Request, deadline: float) -> _JsonCall:
        """Create a call that lives as long as the current task, which serves the request."""
        call = _JsonCall(path, self._methods[path], request)
        if call.method.is_stream:
            self._streams.add(call)
            if self._availability.current() in (EtcdClients.SENT_AWAY, EtcdClients.REFUSED):
                call.end(*errors.STOPPED)
        if deadline < inf:
            call.expire_after(deadline - asyncio.get_running_loop().time())

        def close(_task: object) -> None:
            self._streams.discard(call)
            call.cancelled()

        task = asyncio.current_task()
        assert task is not None
        task.add_done_callback(close)
        return call

    async def _serve_websocket(
        self, path: str, request: Request, deadline: float, handshake: web.BaseRequest
    ) -> web.StreamResponse:
        """Serve one call, with a WebSocket message for each request and response."""
        socket = web.WebSocketResponse(
            protocols=("Bearer",), compress=False, max_msg_size=self._body_bytes_max
        )
        if not socket.can_prepare(handshake):
            return web.Response(status=400, text="invalid WebSocket handshake\n")
        await socket.prepare(handshake)
        call = self._open(path, request, deadline)
        call.run(self._receive(socket, call))
        handshake.task.add_done_callback(lambda _: drop_traceback(socket.exception()))
        with suppress(ConnectionError, Refused):
            is_first = True
            async for text, is_last in call.chunks():
                if is_first and is_last:
                    await socket.send_frame(text.rstrip(b"\n"), WSMsgType.TEXT)
                else:
                    await _send_fragment(handshake, text, is_first=is_first, is_last=is_last)
                is_first = is_last
            if call.status[0] != Code.OK:
                await socket.send_frame(_failure(call).rstrip(b"\n"), WSMsgType.TEXT)
        call.cancelled()
        await socket.close()
        return socket

    async def _receive(self, socket: web.WebSocketResponse, call: _JsonCall) -> None:
        """Pass requests to ``call`` until the client closes the WebSocket."""
        while (received := await socket.receive()).type in (WSMsgType.TEXT, WSMsgType.BINARY):
            if call.is_half_closed:
                continue
            data = received.data if received.type is WSMsgType.BINARY else received.data.encode()
            try:
                messages = await self._parse(data, call.rpc)
            except ValueError as error:
                call.end(Code.INVALID_ARGUMENT, str(error))
                return
            await call.deliver_all(messages, is_last=not call.method.is_stream)
        call.cancelled()

    async def _parse(self, body: bytes, rpc: Rpc) -> list[bytes]:
        return await parse_requests(
            body.strip() or b"{}",
            rpc.request_type,
            is_stream=rpc.style is Style.STREAM,
            txn_ops_max=self._txn_ops_max,
        )


async def _body(
    call: _JsonCall, first: bytes, chunks: AsyncIterator[_Chunk]
) -> AsyncIterator[bytes]:
    """Yield ``first``, the later chunks of ``call``, and its error if it fails."""
    yield first
    del first
    async for text, _ in chunks:
        yield text
    if call.status[0] != Code.OK:
        yield _failure(call)


def _failure(call: _JsonCall) -> bytes:
    return _error_response(*call.status, is_stream=_is_streamed(call.rpc)).body


async def _send_fragment(
    handshake: web.BaseRequest, text: bytes, *, is_first: bool, is_last: bool
) -> None:
    """Send part of a WebSocket message (RFC 6455, section 5.4), which aiohttp cannot do."""
    transport, text = handshake.transport, text.rstrip(b"\n")
    if transport is None or transport.is_closing():
        raise ConnectionResetError
    flags, size = (0x80 if is_last else 0) | (WSMsgType.TEXT if is_first else 0), len(text)
    if size < 126:
        header = struct.pack(">BB", flags, size)
    elif size < 1 << 16:
        header = struct.pack(">BBH", flags, 126, size)
    else:
        header = struct.pack(">BBQ", flags, 127, size)
    transport.write(header + text)
    await handshake.writer.drain()


def _is_streamed(rpc: Rpc) -> bool:
    return rpc.style in (Style.STREAM, Style.CHUNKED)


def _credentials(request: Request) -> tuple[str, ...]:
    # A browser cannot set headers on a WebSocket, so it offers the subprotocols "Bearer, TOKEN".
    scheme, _, token = request.headers.get("Sec-WebSocket-Protocol", "").partition(",")
    offered = [f"Bearer {token.strip()}"] if scheme == "Bearer" and token else []
    return (*request.headers.getall("Authorization", []), *offered)


def _dumps(value: object) -> bytes:
    """Encode JSON without spaces, like etcd: shell scripts search it with grep."""
    return json.dumps(value, separators=(",", ":")).encode()


def _error_response(code: int, text: str, *, is_stream: bool = False) -> Response:
    error = {"error": text, "code": int(code), "message": text}
    body = _dumps({"error": error}) + b"\n" if is_stream else _dumps(error)
    return Response(errors.HTTP_STATUS.get(code, 400), {"Content-Type": JSON}, body)
