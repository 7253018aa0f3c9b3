"""The cache of parsed header blocks."""

import pytest

from raftkv.server.grpc.headers import CompressionError, HeaderCache, MalformedError, literal

NO_TABLE = b"\x20"
COMMON = b"".join(
    literal(name, value)
    for name, value in (
        (b":method", b"POST"),
        (b":scheme", b"http"),
        (b":path", b"/etcdserverpb.KV/Range"),
        (b"content-type", b"application/grpc"),
    )
)
TIMEOUT = literal(b"grpc-timeout", b"")[:-1]  # its value follows
LAST = literal(b"te", b"trailers")


def test_blocks_that_differ_only_in_timeout_share_an_entry() -> None:
    headers_of = HeaderCache({"/etcdserverpb.KV/Range": "range"})
    first = headers_of.parse(NO_TABLE + COMMON + TIMEOUT + b"\x022S" + LAST)
    again = headers_of.parse(COMMON + TIMEOUT + b"\x0315S" + LAST)
    assert (first.method, again) == ("range", first)
    assert headers_of.parse(COMMON + TIMEOUT + b"\x0299" + LAST) is again


def test_truncated_timeout_does_not_hit_the_cache() -> None:
    headers_of = HeaderCache({})
    headers_of.parse(NO_TABLE + COMMON + LAST)
    headers_of.parse(COMMON + TIMEOUT + b"\x022S" + LAST)
    with pytest.raises((CompressionError, MalformedError)):
        headers_of.parse(COMMON + TIMEOUT + LAST)
