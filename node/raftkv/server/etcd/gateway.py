"""etcd's API as JSON over HTTP/1.1, for clients that speak no gRPC: `POST /v3/...`.

Each path is a method of gRPC, with the same message as JSON: names as in `rpc.proto`, bytes in
base64, 64-bit numbers as text. So a request becomes a call of that method, and its answers JSON.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final

from google.protobuf import json_format
from google.protobuf.message import Message
from typing_extensions import override

from raftkv.server.etcd.errors import HTTP_STATUS
from raftkv.server.etcd.json_requests import parse_requests
from raftkv.server.etcd.maintenance import API_VERSION
from raftkv.server.etcd.methods import RPCS
from raftkv.server.etcd.rpc_pb2 import HealthCheckResponse
from raftkv.server.grpc.call import Call, Code, Method
from raftkv.server.grpc.headers import Head
from raftkv.server.http.calls import JSON, Request, Response
from raftkv.server.http.routes import check_head

#: gRPC paths by JSON path.
_PATHS: Final = {
    json_path: path for path, rpc in RPCS.items() for json_path in rpc.json_paths.split()
}


class _Answers(Call):
    """A call whose answers are gathered here, instead of going to a connection."""

    __slots__ = ("_request", "status", "told")

    def __init__(self, head: Head[Method], request: Request) -> None:
        super().__init__(head)
        self._request = request
        self.told: asyncio.Queue[bytes | None] = asyncio.Queue()  # None: it is over
        self.status: tuple[int, str] = (Code.OK, "")

    @property
    @override
    def certified(self) -> str | None:
        return self._request.certified

    @property
    @override
    def origin(self) -> tuple[str | None, str, str]:
        request = self._request
        return request.address, request.method, request.target.partition("?")[0]

    @override
    def cancelled(self) -> None:
        if not self.is_over and self.head.method is not None:
            self.head.method.audit(self, Code.CANCELLED)
        super().cancelled()

    @override
    def send(self, message: bytes) -> None:
        if not self.is_over:
            self.told.put_nowait(message)
            self.unsent_bytes += len(message)

    @override
    def end(self, code: int = Code.OK, text: str = "") -> None:
        if not self.is_over:
            self.is_over = True
            self.status = code, text
            if self.head.method is not None:
                self.head.method.audit(self, code)
            self.told.put_nowait(None)

    @override
    def resume(self) -> None:
        self.is_paused = False

    @override
    def reset(self) -> None:
        self.end(Code.UNAVAILABLE, "the client reads too slowly")


class Gateway:
    """See the module docstring."""

    def __init__(
        self, methods: Mapping[str, Method], *, must_be_local: bool, request_bytes_max: int
    ) -> None:
        self._body_bytes_max = request_bytes_max * 4 // 3  # base64
        self._methods = methods
        self._must_be_local = must_be_local

    async def answer(self, request: Request) -> Response:
        """The answer to one request. Raises Refused for what no path accepts."""
        path = request.target.partition("?")[0]
        found = _PATHS.get(path.removeprefix("/v3/"))
        check_head(request.headers, is_write=True, must_be_local=self._must_be_local)
        if path == "/version":
            return _json({"etcdserver": API_VERSION, "etcdcluster": API_VERSION})
        if path == "/health":
            return await self._health(request)
        if found is None:
            return _failed(Code.NOT_FOUND, "Not Found")
        if request.method != "POST":
            return _failed(Code.UNIMPLEMENTED, "Method Not Allowed")
        name = found
        method = self._methods[name]
        try:
            body = await request.read_body(self._body_bytes_max)
            message, *more = parse_requests(body.strip() or b"{}", RPCS[name].request_type)
        except ValueError as error:
            return _failed(Code.INVALID_ARGUMENT, str(error))
        if more:
            return _failed(Code.INVALID_ARGUMENT, "the body must be a single JSON object")
        call = _Answers(_head(name, method, request), request)
        request.is_audited = True
        try:
            method.take(call, message.SerializeToString())
        except Exception as error:  # noqa: BLE001 - as `Call.failed` says
            call.failed(error)
        response = RPCS[name].response_type
        if method.is_stream and not call.is_over:
            is_single = name.endswith("LeaseKeepAlive")
            parts = _parts(call, response, is_single=is_single)
            return Response(200, {"Content-Type": JSON}, stream=parts)
        try:
            told = await call.told.get()
        except asyncio.CancelledError:
            call.cancelled()
            raise
        if told is None:
            return _failed(*call.status)
        return Response(200, {"Content-Type": JSON}, _text(response.FromString(told)))

    async def _health(self, request: Request) -> Response:
        """For probes, which look at the status."""
        name = "/grpc.health.v1.Health/Check"
        method = self._methods[name]
        call = _Answers(_head(name, method, request), request)
        method.take(call, b"")
        told = HealthCheckResponse.FromString(await call.told.get() or b"")
        if told.status == HealthCheckResponse.SERVING:
            return _json({"health": "true", "reason": ""})
        return _json({"health": "false", "reason": "RAFT NO LEADER"}, 503)


async def _parts(call: _Answers, kind: type[Message], *, is_single: bool) -> AsyncIterator[bytes]:
    """The answers of a stream, one a line."""
    try:
        while (told := await call.told.get()) is not None:
            call.unsent_bytes -= len(told)
            yield b'{"result":' + _text(kind.FromString(told)) + b"}\n"
            if is_single:
                return
        if call.status[0] != Code.OK:
            yield json.dumps({"error": _error(*call.status)}).encode() + b"\n"
    finally:
        call.cancelled()


def _head(name: str, method: Method, request: Request) -> Head[Method]:
    lines = request.headers.getall("Authorization", [])
    return Head(name, method, 200, None, tuple(lines), needs_leader=False, body_bytes=None)


def _text(message: Message) -> bytes:
    text = json_format.MessageToJson(message, preserving_proto_field_name=True, indent=None)
    return text.encode()


def _json(body: object, status: int = 200) -> Response:
    return Response(status, {"Content-Type": JSON}, json.dumps(body).encode())


def _error(code: int, text: str) -> dict[str, Any]:
    return {"error": text, "code": int(code), "message": text}


def _failed(code: int, text: str) -> Response:
    return _json(_error(code, text), HTTP_STATUS.get(code, 400))
