"""Clients that make one call on a connection of their own, for every route and method.

They use plain sockets, because a client library would leave its own garbage in the test's process.
"""

import json
import re
import socket
import struct
from base64 import b64encode
from contextlib import suppress

from google.protobuf import json_format

from raftkv.server.etcd.methods import RPCS
from raftkv.server.grpc.frames import END_HEADERS, END_STREAM, PREFACE, FrameType, frame
from raftkv.server.grpc.headers import literal
from raftkv.server.http.routes import ROUTES
from tests.server.auth.protected_node import HASH
from tests.server.grpc.support import message
from tests.support.ports import free_port
from tests.support.timing import time_limit


def encoded(text):
    return b64encode(text.encode()).decode()


class Visitors:
    """The clients of one embedded node."""

    def __init__(self, node, tls=None):
        self.node, self.tls = node, tls
        self.token = ""
        self.revision = self.member = 1
        self.unused_port = free_port()
        self.lock = {"lease": f"{1:016x}", "token": 1}
        self.leader = {"key": encoded("key")}

    def send(self, data):
        connection = socket.socket()
        connection.settimeout(time_limit(20))
        # Small segments and buffers, so that the node keeps what the client does not read.
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 << 10)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.connect(("127.0.0.1", self.node.port))
        if self.tls:
            connection = self.tls.wrap_socket(connection, server_hostname="127.0.0.1")
        with suppress(OSError):  # the node may refuse a request before its end
            connection.sendall(data)
        return connection

    def http(self, method, target, body=b"", **headers):
        headers |= {"Host": "localhost"} | ({"Content-Length": len(body)} if body else {})
        if self.token:
            headers["Authorization"] = f"Bearer {self.token}"
        lines = "".join(f"{name.replace('_', '-')}: {text}\r\n" for name, text in headers.items())
        return f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode() + body

    def grpc(self, path, fields, timeout_ms=None):
        """Without ``fields``, the message is malformed. So it is for the other transports."""
        rpc, body = RPCS[path], b"\xff"
        headers = {":method": "POST", ":scheme": "http", ":path": path}
        headers |= {"content-type": "application/grpc", "te": "trailers"}
        headers |= {"token": self.token} if self.token else {}
        headers |= {"grpc-timeout": f"{timeout_ms}m"} if timeout_ms else {}
        block = b"".join(literal(name.encode(), text.encode()) for name, text in headers.items())
        if fields is not None:
            body = json_format.ParseDict(fields, rpc.request_type()).SerializeToString()
        data = message(body)
        frames = [frame(FrameType.SETTINGS, 0, 0), frame(FrameType.HEADERS, END_HEADERS, 1, block)]
        while data:
            part, data = data[: 16 << 10], data[16 << 10 :]
            is_last = not data and rpc.grpc_type != "bidi_stream"
            frames.append(frame(FrameType.DATA, END_STREAM * is_last, 1, part))
        return PREFACE + b"".join(frames)

    def gateway(self, path, fields, timeout_ms=None):
        headers = {"Grpc-Timeout": f"{timeout_ms}m"} if timeout_ms else {}
        return self.http("POST", _json_path(path), _json(fields), **headers)

    def websocket(self, path, fields, timeout_ms=None):
        headers = {"Grpc-Timeout": f"{timeout_ms}m"} if timeout_ms else {}
        headers |= {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Version": 13}
        head = self.http("GET", _json_path(path), Sec_WebSocket_Key=encoded("k" * 16), **headers)
        return head + struct.pack(">BBQ4x", 0x81, 0xFF, len(_json(fields))) + _json(fields)

    def each_request(self, before=lambda _name: None, *, is_bad=False, timeout_ms=None):
        """Yield the name and the bytes of every call, on every transport."""
        for path, rpc in RPCS.items():
            for encode in (self.grpc, *(self.gateway, self.websocket) * bool(rpc.json_paths)):
                before(rpc.name)
                yield rpc.name, encode(path, None if is_bad else self._fields(rpc), timeout_ms)
        for route in ROUTES:
            name = f"{route.method} {route.path}"
            # The fast path leaves a request with an expectation to aiohttp.
            for headers in [{}] + [{"Expect": "100-continue"}] * route.path.startswith("/v1/k"):
                before(name)
                yield name, self._route(route, headers, is_bad, timeout_ms)

    def _route(self, route, headers, is_bad, timeout_ms):
        names = {"base64url": "a2V5", "file": "console.css"}
        names["id"] = self.lock["lease"] if "leases" in route.path else f"{self.member:016x}"
        target = re.sub(r"{(\w+)}", lambda match: names.get(match[1], "key"), route.path)
        query = {"prefix": "key", "op": "increment", "token": self.lock["token"]}
        query |= {"timeout": f"{timeout_ms}ms"} if timeout_ms else {}
        given = [f"{name}={value}" for name, value in query.items() if name in route.query]
        given += ["unknown=1"] * is_bad
        body = b"1" if route.method == "PUT" else b""
        if route.method == "OPTIONS":
            headers = {"Origin": self.node.url}
        if route.example is not None:
            # An example's addresses are not ours to connect to.
            text = json.dumps(route.example).replace(":7431", f":{self.unused_port}")
            text = text.replace(f"{0xFF:016x}", f"{self.member:016x}")
            text = text.replace(": 1000}", f": {self.revision}}}")
            body = text.replace('"10s"', f'"{timeout_ms or 10_000}ms"').encode()
        return self.http(route.method, f"{target}?{'&'.join(given)}".rstrip("?"), body, **headers)

    def _fields(self, rpc):
        key = encoded("key")
        if rpc.name == "Compact":
            return {"revision": self.revision}
        if rpc.name == "Authenticate":
            return {"name": "root", "password": "password"}
        fields = {
            "key": key,
            "value": encoded("1"),
            "name": key,
            "user": key,
            "role": key,
            "perm": {"key": key},
            "ID": self.member if rpc.name.startswith("Member") else 7,
            "lease": 7,
            "TTL": 600,
            "leader": self.leader,
            "create_request": {"key": key},
            "success": [{"request_put": {"key": key}}, {"request_range": {"key": key}}],
            "hashedPassword": b64encode(HASH).decode(),
            "peerURLs": [f"http://127.0.0.1:{self.unused_port}"],
            "isLearner": True,
        }
        known = rpc.request_type.DESCRIPTOR.fields_by_name
        return {name: value for name, value in fields.items() if name in known}


def _json_path(path):
    return f"/v3/{RPCS[path].json_paths.split()[0]}"


def _json(fields):
    return b"{" if fields is None else json.dumps(fields).encode()


def read_until(connection, pattern):
    """Return what has arrived when it matches ``pattern``, or the node has disconnected."""
    data = b""
    with suppress(ConnectionError):
        while not re.search(pattern, data, re.DOTALL) and (more := connection.recv(1 << 16)):
            data += more
    return data


_FIRST_MESSAGE = rb"application/grpc...\x00\x00\x00\x00\x00\x01"


def succeeds(connection):
    """Wait for the start of the response, on any transport."""
    data = read_until(connection, rb"HTTP/1.. [2-5]|\r\n\r\n.*{..|grpc-status|" + _FIRST_MESSAGE)
    return bool(re.search(rb'HTTP/1.1 2|\r\n\r\n.{2,10}{"[^e]|' + _FIRST_MESSAGE, data, re.DOTALL))


def reset(connection):
    """Disconnect like a client whose process was killed."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.close()
