"""etcd's JSON gateway: every gRPC method as `POST /v3/...`, or over a WebSocket.

Messages use protobuf's JSON mapping with the field names of `rpc.proto`: bytes are base64, and
64-bit integers are strings. A stream takes a sequence of JSON objects, and responds with one line
per message. The gateway only translates: each request becomes a `Call` of the gRPC handler.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

from aiohttp import WSMsgType, web
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from typing_extensions import override

from raftkv.server.etcd import errors
from raftkv.server.etcd.json_requests import parse_requests
from raftkv.server.etcd.maintenance import API_VERSION
from raftkv.server.etcd.methods import RPCS, Rpc, Style
from raftkv.server.grpc.call import Call, Code, Method
from raftkv.server.grpc.headers import RequestHeaders
from raftkv.server.http.calls import JSON, Request, Response
from raftkv.server.http.routes import check_headers

Result = TypeVar("Result")

#: gRPC paths by JSON path.
_PATHS: Final = {
    f"/{version}/{json_path}": path
    for version in ("v3", "v3beta")
    for path, rpc in RPCS.items()
    for json_path in rpc.json_paths.split()
}
# Larger messages are converted in a thread, so that the event loop keeps running.
_INLINE_BYTES_MAX: Final = 64 << 10
_MESSAGES_PER_TURN: Final = 256


class _JsonCall(Call):
    """A call whose responses are queued for the gateway."""

    __slots__ = ("_request", "_responses", "_resumed", "method", "rpc", "status")

    def __init__(self, path: str, method: Method, request: Request) -> None:
        needs_leader = request.headers.get("Grpc-Metadata-Hasleader") == "true"
        super().__init__(
            RequestHeaders(path, method, 200, None, _credentials(request), needs_leader, None)
        )
        self.rpc: Rpc = RPCS[path]
        self.method = method
        self.status: tuple[int, str] = (Code.OK, "")
        self._request = request
        self._responses: asyncio.Queue[bytes | None] = asyncio.Queue()  # None marks the end
        self._resumed = asyncio.Event()
        request.is_audited = True
        if needs_leader and method.require_leader is not None:
            method.require_leader(self)

    @property
    @override
    def certified(self) -> str | None:
        return self._request.certified

    @property
    @override
    def scheme(self) -> str | None:
        return self._request.scheme

    @property
    @override
    def origin(self) -> tuple[str | None, str, str]:
        request = self._request
        return request.address, request.method, request.target.partition("?")[0]

    @override
    def send(self, message: bytes) -> None:
        if not self.is_over:
            self._responses.put_nowait(message)
            self.unsent_bytes += len(message)

    @override
    def end(self, code: int = Code.OK, text: str = "") -> None:
        if not self.is_over:
            self.is_over = True
            self.status = code, text
            self._responses.put_nowait(None)
            self.method.audit(self, code)

    @override
    def reset(self) -> None:
        self.end(Code.UNAVAILABLE, "the client reads too slowly")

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

    def deliver(self, message: bytes) -> None:
        """Pass one request message to the handler."""
        try:
            if not self.is_over:
                self.method.handle(self, message)
        except Exception as error:  # noqa: BLE001 - reported to the client
            self.failed(error)

    async def deliver_all(self, messages: Sequence[bytes], *, is_last: bool) -> None:
        """Pass request messages to the handler of a stream, as fast as it accepts them."""
        for count, message in enumerate(messages, 1):
            while self.is_paused:
                self._resumed.clear()
                await self._resumed.wait()
            self.deliver(message)
            if count % _MESSAGES_PER_TURN == 0:
                await asyncio.sleep(0)
        self.is_half_closed = is_last
        if is_last and self.on_half_close is not None:
            self.on_half_close()

    async def next_response(self) -> bytes | None:
        """Return the next response as JSON, or None once the call has ended."""
        message = await self._responses.get()
        if message is None:
            return None
        self.sent(len(message))
        return await _convert(_to_json, message, self.rpc.response_type)


class Gateway:
    """The JSON gateway of one listener."""

    def __init__(
        self, methods: Mapping[str, Method], *, must_be_local: bool, request_bytes_max: int
    ) -> None:
        self._methods = methods
        self._must_be_local = must_be_local
        self._body_bytes_max = request_bytes_max * 4 // 3  # base64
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
        if request.headers.get("Upgrade", "").lower() == "websocket":
            return Response(101, {}, upgrade=partial(self._serve_websocket, path, request))
        if request.method != "POST":
            return _error_response(Code.UNIMPLEMENTED, "Method Not Allowed")
        try:
            messages = await _parse(await request.read_body(self._body_bytes_max), RPCS[path])
        except ValueError as error:
            return _error_response(Code.INVALID_ARGUMENT, str(error))
        call = self._open(path, request)
        if call.method.is_stream:
            call.run(call.deliver_all(messages, is_last=True))
        else:
            call.deliver(messages[0])
        # The HTTP status depends on whether the call fails before its first response.
        first = await call.next_response()
        if first is None:
            return _error_response(*call.status, is_stream=_is_streamed(call.rpc))
        if not _is_streamed(call.rpc):
            return Response(200, {"Content-Type": JSON}, first)
        return Response(200, {"Content-Type": JSON}, stream=_lines(call, first))

    def end_streams(self) -> None:
        """End the long-lived streams, so that clients resume them on another node."""
        for call in list(self._streams):
            call.end(*errors.STOPPED)

    def _open(self, path: str, request: Request) -> _JsonCall:
        """Create a call that lives as long as the current task, which serves the request."""
        call = _JsonCall(path, self._methods[path], request)
        if call.method.is_stream:
            self._streams.add(call)

        def close(_task: object) -> None:
            self._streams.discard(call)
            call.cancelled()

        task = asyncio.current_task()
        assert task is not None
        task.add_done_callback(close)
        return call

    async def _serve_websocket(
        self, path: str, request: Request, handshake: web.BaseRequest
    ) -> web.StreamResponse:
        """Serve one call, with a WebSocket message for each request and response."""
        socket = web.WebSocketResponse(
            protocols=("Bearer",), compress=False, max_msg_size=self._body_bytes_max
        )
        if not socket.can_prepare(handshake):
            return web.Response(status=400, text="invalid WebSocket handshake\n")
        await socket.prepare(handshake)
        call = self._open(path, request)
        call.run(_receive(socket, call))
        with suppress(ConnectionError):
            async for line in _lines(call, await call.next_response()):
                await socket.send_str(line.decode().rstrip("\n"))
        call.cancelled()
        await socket.close()
        return socket


async def _lines(call: _JsonCall, response: bytes | None) -> AsyncIterator[bytes]:
    """Yield ``response``, the later responses of ``call``, and its error if it fails."""
    is_streamed = _is_streamed(call.rpc)
    while response is not None:
        yield b'{"result":%b}\n' % response if is_streamed else response
        response = await call.next_response()
    if call.status[0] != Code.OK:
        yield _error_response(*call.status, is_stream=is_streamed).body


async def _receive(socket: web.WebSocketResponse, call: _JsonCall) -> None:
    """Pass requests to ``call`` until the client closes the WebSocket."""
    while (received := await socket.receive()).type in (WSMsgType.TEXT, WSMsgType.BINARY):
        if call.is_half_closed:
            continue
        data = received.data if received.type is WSMsgType.BINARY else received.data.encode()
        try:
            messages = await _parse(data, call.rpc)
        except ValueError as error:
            call.end(Code.INVALID_ARGUMENT, str(error))
            return
        await call.deliver_all(messages, is_last=not call.method.is_stream)
    call.cancelled()


def _is_streamed(rpc: Rpc) -> bool:
    return rpc.style in (Style.STREAM, Style.CHUNKED)


def _credentials(request: Request) -> tuple[str, ...]:
    # A browser cannot set headers on a WebSocket, so it offers the subprotocols "Bearer, TOKEN".
    scheme, _, token = request.headers.get("Sec-WebSocket-Protocol", "").partition(",")
    offered = [f"Bearer {token.strip()}"] if scheme == "Bearer" and token else []
    return (*request.headers.getall("Authorization", []), *offered)


async def _parse(body: bytes, rpc: Rpc) -> list[bytes]:
    messages = await _convert(parse_requests, body.strip() or b"{}", rpc.request_type)
    if len(messages) > 1 and rpc.style is not Style.STREAM:
        raise ValueError("the body must be a single JSON object")
    return messages


async def _convert(
    function: Callable[[bytes, type[Message]], Result], data: bytes, kind: type[Message]
) -> Result:
    if len(data) <= _INLINE_BYTES_MAX:
        return function(data, kind)
    return await asyncio.to_thread(function, data, kind)


def _to_json(message: bytes, kind: type[Message]) -> bytes:
    return _dumps(MessageToDict(kind.FromString(message), preserving_proto_field_name=True))


def _dumps(value: object) -> bytes:
    """Encode JSON without spaces, like etcd: shell scripts search it with grep."""
    return json.dumps(value, separators=(",", ":")).encode()


def _error_response(code: int, text: str, *, is_stream: bool = False) -> Response:
    error = {"error": text, "code": int(code), "message": text}
    body = _dumps({"error": error}) + b"\n" if is_stream else _dumps(error)
    return Response(errors.HTTP_STATUS.get(code, 400), {"Content-Type": JSON}, body)
