"""A proxy between a client and a node, which records requests and injects faults at the socket."""

import asyncio
import io
import json
import re
from contextlib import suppress
from dataclasses import dataclass, field
from http.client import HTTPMessage, parse_headers
from urllib.parse import parse_qsl

from tests.support.proxy import Proxy, connect

_END_OF_HEADERS = b"\r\n\r\n"
_TLS_HANDSHAKE = b"\x16"
_CHANGE_EVENT = re.compile(rb"event: (put|delete)")


@dataclass(frozen=True)
class Request:
    method: str
    target: str  # as it was sent: "/v1/kv/a%20b?prev=true"
    headers: HTTPMessage
    body: bytes

    @property
    def path(self):
        return self.target.partition("?")[0]

    @property
    def query(self):
        return dict(parse_qsl(self.target.partition("?")[2], keep_blank_values=True))


@dataclass(frozen=True)
class Fault:
    """What happens to one request and its response."""

    before: bool = False  # drop the connection before the node gets the request
    after: bool = False  # drop it when the node begins to respond
    after_events: int | None = None  # drop it after this many changes of a watch
    after_bytes: int | None = None  # drop it after this many bytes of the response's body
    flipped_byte: int | None = None  # damage the byte at this offset of the response's body

    def apply(self, response):
        """Return what the client gets of a response so far, and whether the connection ends."""
        if self.after:
            return b"", True
        head, separator, body = response.partition(_END_OF_HEADERS)
        end = self.after_bytes
        if self.after_events is not None:
            later = list(_CHANGE_EVENT.finditer(body))[self.after_events :]
            end = later[0].start() if later else None
        if (at := self.flipped_byte) is not None and at < len(body):
            body = body[:at] + bytes([body[at] ^ 1]) + body[at + 1 :]
        return head + separator + body[:end], end is not None and end <= len(body)


@dataclass(frozen=True)
class Scripted:
    """A response in place of the node's, for those that a test cannot make a node give."""

    status: int
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)

    def encode(self):
        headers = {"Content-Length": len(self.body), **self.headers}
        lines = [f"HTTP/1.1 {self.status} Scripted", *(f"{k}: {v}" for k, v in headers.items())]
        return "\r\n".join(lines).encode() + _END_OF_HEADERS + self.body


def refusal(status, code, *, retryable=True, outcome="not_committed", headers=None):
    """Script an error of the API, such as a node's refusal during one moment of an election."""
    body = {"detail": f"because {code}", "code": code, "retryable": retryable, "outcome": outcome}
    headers = {"Content-Type": "application/problem+json", **(headers or {})}
    return Scripted(status, json.dumps(body).encode(), headers)


def in_turn(*faults):
    """Return a value for `HttpRelay.faults` that affects only the next requests, one each."""
    remaining = iter(faults)
    return lambda _request: next(remaining, None)


class HttpRelay(Proxy):
    """Passes on the bytes of HTTP/1.1 unchanged, unless ``faults`` returns something for a request.

    Each connection of the client has its own connection to the node, and they close together.
    """

    def __init__(self, node_port):
        super().__init__(f"127.0.0.1:{node_port}")
        self.requests = []  # in order of arrival, also those that the node never got
        self.faults = lambda _request: None  # returns a Fault, a Scripted or None

    async def forward(self, reader, writer, target):
        async with connect(target) as (node_reader, node_writer):
            responses = _Responses(node_reader, writer)
            responding = asyncio.create_task(responses.pass_on())
            try:
                while True:
                    request, raw = await _read_request(reader)
                    self.requests.append(request)
                    fault = self.faults(request)
                    if isinstance(fault, Scripted):
                        writer.write(fault.encode())
                    elif fault is not None and fault.before:
                        return
                    else:
                        responses.expect(fault)
                        node_writer.write(raw)
            finally:
                responding.cancel()


class _Responses:
    """The direction from the node to the client, which sends one request at a time."""

    def __init__(self, node_reader, writer):
        self._node_reader, self._writer = node_reader, writer
        self.expect(None)

    def expect(self, fault):
        self._fault, self._received, self._sent_bytes = fault, b"", 0

    async def pass_on(self):
        must_end = False
        with suppress(OSError):
            while not must_end and (data := await self._node_reader.read(1 << 16)):
                if self._fault is not None:
                    self._received += data
                    passed, must_end = self._fault.apply(self._received)
                    data, self._sent_bytes = passed[self._sent_bytes :], len(passed)
                self._writer.write(data)
                await self._writer.drain()
        self._writer.close()


async def _read_request(reader):
    """Return the next request, and its bytes."""
    raw = await reader.readexactly(1)
    if raw == _TLS_HANDSHAKE:
        raise ConnectionError("like a node without TLS, the relay accepts no handshake")
    raw += await reader.readuntil(_END_OF_HEADERS)
    line, _, rest = raw.partition(b"\r\n")
    method, target, _ = line.decode().split(" ")
    headers = parse_headers(io.BytesIO(rest))
    body = await reader.readexactly(int(headers.get("Content-Length", 0)))
    raw += body
    has_chunks = headers.get("Transfer-Encoding") == "chunked"
    while has_chunks:
        size = await reader.readline()
        chunk = await reader.readexactly(int(size or b"0", 16) + 2)
        raw, body, has_chunks = raw + size + chunk, body + chunk[:-2], len(chunk) > 2
    return Request(method, target, headers, body), raw
