"""Makes the calls on its standard input without credentials, and prints the responses as JSON.

It runs at another address than the node, so it needs nothing that the image lacks:

    python3 stranger.py HOST PORT <<< '[["GET", "/livez", ""], ["gRPC", "/a.B/C", "0a01"]]'

Bodies are in hexadecimal. `tests/support/strangers.py` builds the calls and judges the responses.
"""

import json
import socket
import ssl
import struct
import sys
from contextlib import closing
from http.client import HTTPConnection

import hpack

_SECONDS = 30
_DATA, _HEADERS, _SETTINGS = 0, 1, 4
_END_STREAM, _END_HEADERS = 1, 4


def connect(host, port, is_encrypted):
    connection = socket.create_connection((host, port), _SECONDS)
    if not is_encrypted:
        return connection
    return ssl._create_unverified_context().wrap_socket(connection)


def call_http(connection, method, target, body, more):
    """A stranger can send any Host header."""
    with closing(HTTPConnection("localhost")) as http:
        http.sock = connection
        http.request(method, target, body or None, {"Origin": "http://localhost", **more})
        response = http.getresponse()
        return f"{response.status} {response.read1(2000).decode('latin-1')}"


def call_grpc(connection, path, message, more):
    """Return the first message or the status, whichever comes first."""

    def frame(kind, flags, stream, payload):
        return len(payload).to_bytes(3) + struct.pack(">BBI", kind, flags, stream) + payload

    headers = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "localhost"}
    block = hpack.Encoder().encode(headers | {"content-type": "application/grpc", **more})
    connection.sendall(
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
        + frame(_SETTINGS, 0, 0, b"")
        + frame(_HEADERS, _END_HEADERS, 1, block)
        + frame(_DATA, _END_STREAM, 1, struct.pack(">BI", 0, len(message)) + message)
    )
    decoder = hpack.Decoder()
    with connection.makefile("rb") as reader:
        while head := reader.read(9):
            if head.startswith(b"HTTP/1"):
                return "no HTTP/2"
            payload = reader.read(int.from_bytes(head[:3]))
            if head[3] == _DATA:
                return f"message {payload.decode('latin-1')}"
            if head[3] == _HEADERS and "grpc-status" in (got := dict(decoder.decode(payload))):
                return f"status {got['grpc-status']} {got.get('grpc-message', '')}"
    return "closed"


def walk(host, port, calls, *, is_encrypted=False, headers=()):
    responses, more = [], dict(headers)
    for method, target, body in calls:
        with connect(host, port, is_encrypted) as connection:
            if method == "gRPC":
                responses.append(call_grpc(connection, target, bytes.fromhex(body), more))
            else:
                responses.append(call_http(connection, method, target, bytes.fromhex(body), more))
    return responses


if __name__ == "__main__":
    host, port, *options = sys.argv[1:]
    found = walk(host, int(port), json.load(sys.stdin), is_encrypted="--tls" in options)
    json.dump(found, sys.stdout)
