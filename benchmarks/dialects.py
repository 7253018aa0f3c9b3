"""Raw HTTP encoding of puts and gets, and parsing of responses, for each system.

A value starts with its write's number, in `NUMBER_DIGITS` digits, so a read identifies the write it
saw. Those 12 bytes are exactly 16 characters of the base64 that etcd's JSON uses.
"""

import re
from base64 import b64decode, b64encode
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Literal

NUMBER_DIGITS: Final = 12
_LENGTH: Final = re.compile(rb"\r\ncontent-length: *(\d+)\r\n", re.IGNORECASE)
_RAFTKV_WRITTEN: Final = re.compile(rb"\r\netag: *\"(\d+)\"", re.IGNORECASE)
_RAFTKV_READ: Final = re.compile(rb"\r\nx-raftkv-mod-revision: *(\d+)\r\n", re.IGNORECASE)
_ETCD_WRITTEN: Final = re.compile(rb'"revision":"(\d+)"')
_ETCD_READ: Final = re.compile(rb'"mod_revision":"(\d+)"')
_ETCD_VALUE: Final = re.compile(rb'"value":"([A-Za-z0-9+/]{16})')

Outcome = Literal["done", "refused", "unknown"]


@dataclass(frozen=True)
class Response:
    """A parsed response. See `benchmarks.judge.Operation` for the fields."""

    outcome: Outcome
    number: int = -1
    revision: int = 0


@dataclass(frozen=True)
class Dialect:
    """A system's request encoders and response parsers. Parsers take headers and body."""

    put: Callable[[bytes, bytes], bytes]  # key, value
    get: Callable[[bytes], bytes]  # linearizable
    written: Callable[[bytes], Response]
    read: Callable[[bytes], Response]


def response_length(received: bytes | bytearray) -> int | None:
    """Return the length of the first response, or None if its headers are incomplete.

    Raises ValueError without a Content-Length, which both systems send for these requests.
    """
    end = received.find(b"\r\n\r\n")
    if end < 0:
        return None
    found = _LENGTH.search(received, 0, end + 2)
    if found is None:
        raise ValueError(f"a response without Content-Length: {bytes(received[: min(end, 200)])!r}")
    return end + 4 + int(found[1])


def value_of(number: int, size: int) -> bytes:
    """Return a value that starts with its write's number."""
    return (b"%0*d" % (NUMBER_DIGITS, number)).ljust(size, b"x")


def _status(response: bytes) -> int:
    return int(response[9:12])


def _number(text: bytes) -> int:
    return int(text) if text.isdigit() else -1


def _raftkv_put(key: bytes, value: bytes) -> bytes:
    headers = b"PUT /v1/kv/%s HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n"
    return headers % (key, len(value)) + value


def _raftkv_get(key: bytes) -> bytes:
    return b"GET /v1/kv/%s HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n" % key


def _raftkv_written(response: bytes) -> Response:
    status = _status(response)
    if status in (200, 201):
        found = _RAFTKV_WRITTEN.search(response)
        return Response("done", revision=int(found[1]) if found else 0)
    if b'"outcome":"not_committed"' in response:
        return Response("refused")
    return Response("unknown")


def _raftkv_read(response: bytes) -> Response:
    status = _status(response)
    if status == 404:
        return Response("done")
    if status != 200:
        return Response("refused")
    found = _RAFTKV_READ.search(response)
    body = response.find(b"\r\n\r\n") + 4
    number = _number(response[body : body + NUMBER_DIGITS])
    return Response("done", number, int(found[1]) if found else 0)


def _etcd(path: bytes, body: bytes) -> bytes:
    headers = b"POST /v3/kv/%s HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n"
    return headers % (path, len(body)) + body


def _etcd_put(key: bytes, value: bytes) -> bytes:
    return _etcd(b"put", b'{"key":"%s","value":"%s"}' % (b64encode(key), b64encode(value)))


def _etcd_get(key: bytes) -> bytes:
    return _etcd(b"range", b'{"key":"%s"}' % b64encode(key))


def _etcd_written(response: bytes) -> Response:
    status = _status(response)
    if status == 200:
        found = _ETCD_WRITTEN.search(response)
        return Response("done", revision=int(found[1]) if found else 0)
    return Response("refused" if status == 429 else "unknown")


def _etcd_read(response: bytes) -> Response:
    if _status(response) != 200:
        return Response("refused")
    found, value = _ETCD_READ.search(response), _ETCD_VALUE.search(response)
    number = -1 if value is None else _number(b64decode(value[1]))
    return Response("done", number, int(found[1]) if found else 0)


RAFTKV: Final = Dialect(_raftkv_put, _raftkv_get, _raftkv_written, _raftkv_read)
ETCD_JSON: Final = Dialect(_etcd_put, _etcd_get, _etcd_written, _etcd_read)
DIALECTS: Final = {"RaftKV": RAFTKV, "etcd JSON": ETCD_JSON}
