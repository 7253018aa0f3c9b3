"""The strict parser for request lines and headers.

It accepts only a subset on which all HTTP/1.1 parsers agree. Lines end in CRLF, names consist of
letters, digits and hyphens, values are visible ASCII with inner spaces, and no name is repeated.
Apart from one plain Content-Length, nothing may affect the framing or the connection. An
unrecognized request is not an error; it is left to aiohttp.

Most clients send the same headers with every request, so results are cached by header block, unless
the block is specific to one request or user. An Idempotency-Key differs on every request, so if it
comes last, as in our own client's writes, the lines before it are cached instead.
"""

import re
from collections.abc import Callable
from typing import Final, NamedTuple

from multidict import CIMultiDict

from raftkv.server.problems import Refused
from raftkv.server.web.calls import Headers
from raftkv.server.web.origins import check_headers, has_local_headers

#: Longer header blocks go to aiohttp, whose limit for a single header is about the same.
HEAD_BYTES_MAX: Final = 32_000
_HEADERS_MAX: Final = 100  # aiohttp: 128
_BLOCKS_MAX: Final = 1024
_BLOCK_BYTES_MAX: Final = 1024

END: Final = b"\r\n\r\n"

#: Method and target. RFC 3986 `pchar`, slashes, and a query with question marks.
match_line: Final[Callable[[bytes, int], re.Match[bytes] | None]] = re.compile(
    rb"(GET|PUT|DELETE|POST) "
    rb"(/v1/kv?/[A-Za-z0-9\-._~!$&'()*+,;=:@/%]+(?:\?[A-Za-z0-9\-._~!$&'()*+,;=:@/%?]*)?)"
    rb" HTTP/1\.1\r\n"
).match
_HEADER: Final = re.compile(rb"([A-Za-z][A-Za-z0-9\-]*): ?([!-~](?:[ !-~]*[!-~])?)\r\n")
_KEY_LINE: Final = b"\r\nIdempotency-Key: "
_LAST_KEY: Final = re.compile(rb"[!-~]{1,128}\r\n")
_LENGTH: Final = re.compile(rb"0|[1-9][0-9]{0,9}")
_METHODS: Final = (b"GET /v1/k", b"PUT /v1/k", b"DELETE /v1/k", b"POST /v1/k")
# Complete lines, or the start of one, without any forbidden bytes.
_LINES: Final = re.compile(rb"[ -~]*(?:\r\n[ -~]+)*(?:\r|\r\n\r?)?")

# Headers that affect the framing, the connection or the body's encoding.
_NOT_OURS: Final = frozenset(
    {
        "content-encoding",
        "expect",
        "http2-settings",
        "keep-alive",
        "proxy-connection",
        "sec-websocket-key1",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    }
)
# Headers that change the meaning of a request. Both paths ignore all others, except credentials.
_MEANT: Final = frozenset(
    {
        "idempotency-key",
        "if-match",
        "if-none-match",
        "origin",
        "x-raftkv-cluster",
        "x-raftkv-epoch",
        "x-raftkv-fence",
    }
)
# Headers that are the same on every request of a client, and are not secret.
_REMEMBERED: Final = frozenset(
    {
        "accept",
        "accept-encoding",
        "accept-language",
        "cache-control",
        "connection",
        "content-length",
        "content-type",
        "host",
        "pragma",
        "user-agent",
        "x-raftkv-cluster",
        "x-raftkv-epoch",
    }
)


class Block(NamedTuple):
    """A parsed header block."""

    headers: Headers
    body_bytes: int
    credentials: tuple[str, ...]  # the Authorization header, if there is one
    #: Whether no other header changes the meaning of a read, or of a write.
    is_plain_read: bool
    is_plain_write: bool
    has_local_headers: bool
    #: The Idempotency-Key, if the headers are those of a plain write apart from it.
    only_key: bytes | None = None


class HeaderParser:
    """Parses and caches the header blocks of one listener."""

    def __init__(self, *, must_be_local: bool) -> None:
        """For ``must_be_local``, see `routes.check_headers`."""
        self._must_be_local = must_be_local
        #: Results by the bytes of the block. Check this before calling `parse`.
        self.known: Final[dict[bytes, Block]] = {}

    def parse(self, block: bytes) -> Block | None:
        """Parse complete lines, each ending in CRLF. Return None if they are not recognized."""
        before, has_key, last = block.rpartition(_KEY_LINE)
        if has_key and _LAST_KEY.fullmatch(last):
            before, key = before + b"\r\n", last[:-2]
            other = self.known.get(before) or self._parse_lines(before)
            if other is not None and other.is_plain_write and len(other.headers) < _HEADERS_MAX:
                headers = CIMultiDict(other.headers)
                headers.add("Idempotency-Key", key.decode("ascii"))
                body_bytes, credentials = other.body_bytes, other.credentials
                return Block(
                    headers, body_bytes, credentials, False, False, other.has_local_headers, key
                )
        return self._parse_lines(block)

    def _parse_lines(self, block: bytes) -> Block | None:
        headers: CIMultiDict[str] = CIMultiDict()
        names: set[str] = set()
        position = 0
        while position < len(block):
            line = _HEADER.match(block, position)
            if line is None:
                return None
            raw_name, raw_value = line.groups()
            name = raw_name.decode("ascii")
            folded = name.lower()
            if folded in names or folded in _NOT_OURS:
                return None
            names.add(folded)
            headers.add(name, raw_value.decode("ascii"))
            position = line.end()
        verdict = self._verdict(headers, names)
        if verdict is not None and len(block) <= _BLOCK_BYTES_MAX and names <= _REMEMBERED:
            if len(self.known) >= _BLOCKS_MAX:
                self.known.clear()
            self.known[block] = verdict
        return verdict

    def _verdict(self, headers: CIMultiDict[str], names: set[str]) -> Block | None:
        if "host" not in names or len(names) > _HEADERS_MAX:
            return None
        if headers.get("Connection", "keep-alive").lower() != "keep-alive":
            return None
        length = headers.get("Content-Length", "0")
        if _LENGTH.fullmatch(length.encode("ascii")) is None:
            return None
        is_plain = not names & _MEANT
        try:
            check_headers(headers, is_write=is_plain, must_be_local=self._must_be_local)
        except Refused:
            return None
        credentials = tuple(headers.getall("Authorization", ()))
        is_plain_read = is_plain and headers.get("Accept", "*/*") == "*/*"
        return Block(
            headers, int(length), credentials, is_plain_read, is_plain, has_local_headers(headers)
        )


def may_be_recognized(start: bytes) -> bool:
    """Return whether headers that start like this could still be recognized."""
    if len(start) > HEAD_BYTES_MAX or _LINES.fullmatch(start) is None:
        return False
    return any(start.startswith(method) or method.startswith(start) for method in _METHODS)
