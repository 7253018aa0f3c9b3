"""Parsing and encoding of HTTP/2 header blocks.

The server disables HPACK's dynamic table (SETTINGS_HEADER_TABLE_SIZE 0). Equal headers are then
equal bytes, apart from the timeout, so `HeaderCache` parses them only once. Some clients keep a
table anyway; their blocks are decoded every time.
"""

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Final, NamedTuple

import hpack
from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH

from raftkv.server.auth.closed import PROXY_HEADERS

#: The decoded size, including 32 bytes per header (RFC 9113, section 6.5.2).
HEADERS_BYTES_MAX: Final = 16 << 10
_BLOCKS_MAX: Final = 64
_BLOCK_BYTES_MAX: Final = 2048

_PSEUDO: Final = frozenset({":method", ":scheme", ":path", ":authority"})
_REQUIRED: Final = (":method", ":scheme", ":path")
# Connection-specific headers, which HTTP/2 forbids (RFC 9113, section 8.2.2).
_CONNECTION_HEADERS: Final = frozenset(
    {"connection", "keep-alive", "proxy-connection", "transfer-encoding", "upgrade"}
)
_TIMEOUT: Final = b"grpc-timeout"  # the only header that varies per call
_TIMEOUT_VALUE: Final = re.compile(r"([0-9]{1,8})([HMSmun])")
_UNIT_SECONDS: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_API_VERSION: Final = re.compile(r"3\.[0-9]{1,2}")


class CompressionError(Exception):
    """An undecodable header block. It is a connection error, since the HPACK state is lost."""


class MalformedError(Exception):
    """Headers that HTTP/2 forbids in a request. It is a stream error."""


class RequestHeaders[Method](NamedTuple):
    """The parsed headers of a call."""

    path: str
    method: Method | None  # None if the path is unknown
    status: int  # 200, or the HTTP error for a request that is not gRPC
    authority: str | None
    authorization: tuple[str, ...]  # header values, including etcd's "token" metadata
    needs_leader: bool  # the call must fail if the cluster has no leader
    body_bytes: int | None  # content-length
    encoding: str = "identity"  # how the request messages are compressed
    api_version: str = "unknown"  # of etcd's Go client; other values would be unbounded as labels
    #: None if there is no timeout, or if the headers come from the cache: see `timeout_in`.
    timeout_seconds: float | None = None
    has_timeout: bool = False
    is_proxied: bool = False


class HeaderCache[Method]:
    """Parses and caches the header blocks of one connection, which must be passed in order."""

    def __init__(self, methods: Mapping[str, Method]) -> None:
        self._methods = methods
        self._decoder = hpack.Decoder(HEADERS_BYTES_MAX)
        self._cache: dict[bytes, RequestHeaders[Method]] = {}
        # Blocks can be cached only while there is no dynamic table.
        self._has_table = True

    def parse(self, block: bytes) -> RequestHeaders[Method]:
        """Parse a request's headers. Raise CompressionError or MalformedError."""
        key = _without_timeout(block)
        parsed = self._cache.get(key)
        if parsed is not None:
            return parsed
        parsed = self._read(self.decode(block))
        if not self._has_table and len(key) <= _BLOCK_BYTES_MAX:
            if len(self._cache) >= _BLOCKS_MAX:
                self._cache.clear()
            self._cache[key] = parsed if key == block else parsed._replace(timeout_seconds=None)
        return parsed

    def decode(self, block: bytes) -> list[tuple[str, str]]:
        """Decode a block. Every block must be decoded, to keep the HPACK state in sync."""
        try:
            decoded = self._decoder.decode(block, raw=True)
        except hpack.OversizedHeaderListError as error:
            raise CompressionError("the headers are too large") from error
        except (hpack.HPACKError, IndexError) as error:
            raise CompressionError("the headers cannot be decoded") from error
        has_table = self._decoder.header_table_size > 0
        if has_table and not self._has_table:
            self._cache.clear()
        self._has_table = has_table
        # Values may contain any byte, but the ones that we use are ASCII.
        return [(bytes(n).decode("latin-1"), bytes(v).decode("latin-1")) for n, v in decoded]

    def _read(self, headers: list[tuple[str, str]]) -> RequestHeaders[Method]:
        named: dict[str, str] = {}
        authorization: list[str] = []
        is_past_pseudo = False
        for name, value in headers:
            if name.startswith(":"):
                if name not in _PSEUDO or name in named or is_past_pseudo:
                    raise MalformedError("unknown, duplicate or misplaced pseudo-header")
            else:
                is_past_pseudo = True
                if name != name.lower() or not name or name in _CONNECTION_HEADERS:
                    raise MalformedError("header name is not allowed in HTTP/2")
            if name == "authorization":
                authorization.append(value)
            elif name == "token":
                authorization.append(f"Bearer {value}")
            named[name] = value
        if any(not named.get(name) for name in _REQUIRED):
            raise MalformedError("missing :method, :scheme or :path")
        if named.get("te", "trailers") != "trailers":
            raise MalformedError("te must be trailers")
        length = named.get("content-length")
        if length is not None and not (length.isascii() and length.isdigit() and len(length) < 19):
            raise MalformedError("content-length is not a number")
        version = named.get("client-api-version", "")
        return RequestHeaders(
            path=named[":path"],
            method=self._methods.get(named[":path"]),
            status=_status(named),
            authority=named.get(":authority"),
            authorization=tuple(authorization),
            needs_leader=named.get("hasleader") == "true",
            body_bytes=None if length is None else int(length),
            encoding=named.get("grpc-encoding") or "identity",
            api_version=version if _API_VERSION.fullmatch(version) else "unknown",
            timeout_seconds=parse_timeout(named.get("grpc-timeout", "")),
            has_timeout="grpc-timeout" in named,
            is_proxied=not named.keys().isdisjoint(PROXY_HEADERS),
        )


def parse_timeout(text: str) -> float | None:
    """Return the seconds of a grpc-timeout such as "250m", or None if it is malformed."""
    match = _TIMEOUT_VALUE.fullmatch(text)
    return None if match is None else int(match[1]) * _UNIT_SECONDS[match[2]]


def _status(headers: Mapping[str, str]) -> int:
    if headers[":method"] != "POST":
        return 405
    kind = headers.get("content-type", "").lower()
    is_grpc = kind.startswith("application/grpc") and kind[16:17] in ("", "+", ";")
    return 200 if is_grpc else 415


# ---- bytes ----------------------------------------------------------------------------------


def _string(text: bytes) -> bytes:
    """Encode an HPACK string literal without Huffman coding."""
    size = len(text)
    if size < 127:
        return bytes((size,)) + text
    encoded, remainder = bytearray((127,)), size - 127
    while remainder >= 128:
        encoded.append(remainder & 127 | 128)
        remainder >>= 7
    encoded.append(remainder)
    return bytes(encoded) + text


def literal(name: bytes, value: bytes) -> bytes:
    """Encode one header as a literal that is not indexed."""
    return b"\0" + _string(name) + _string(value)


# The encoded header name, with and without Huffman coding.
_TIMEOUT_NAMES: Final = (
    hpack.Encoder().encode([(_TIMEOUT, b"")], huffman=True)[1:-1],
    _string(_TIMEOUT),
)
# The Huffman codes of a timeout's characters, as strings of bits. hpack's decoder is much slower.
_CHARACTERS: Final = {
    f"{REQUEST_CODES[ord(each)]:0{REQUEST_CODES_LENGTH[ord(each)]}b}": each
    for each in ("0123456789" + "".join(_UNIT_SECONDS))
}
_CODE: Final = re.compile("|".join(_CHARACTERS))


def _without_timeout(block: bytes) -> bytes:
    """Return ``block`` without the value of grpc-timeout, if a simple search finds it."""
    for name in _TIMEOUT_NAMES:
        at = block.find(name)
        if at >= 0:
            value_at = at + len(name)
            end = value_at + 1 + (block[value_at] & 127 if value_at < len(block) else 127)
            if end <= len(block) and end - value_at < 128:
                return block[:value_at] + block[end:]
    return block


def timeout_in(block: bytes) -> float | None:
    """Return the seconds of the grpc-timeout that `_without_timeout` removes from ``block``."""
    size = len(block) - len(_without_timeout(block))
    if not size:
        return None
    name = _TIMEOUT_NAMES[_TIMEOUT_NAMES[0] not in block]
    at = block.find(name) + len(name)  # the value's length, whose top bit means Huffman coding
    return _decode_timeout(block[at : at + size])


# A client usually sets its deadline just before the call, so the values differ by microseconds.
@lru_cache(maxsize=1024)
def _decode_timeout(string: bytes) -> float | None:
    value = string[1:]
    if string[0] < 128:
        return parse_timeout(value.decode("latin-1"))
    bits = f"{int.from_bytes(value):0{8 * len(value)}b}"
    codes = _CODE.findall(bits)
    if bits != "".join(codes).ljust(len(bits), "1"):  # the padding consists of ones
        return None
    return parse_timeout("".join(map(_CHARACTERS.__getitem__, codes)))
