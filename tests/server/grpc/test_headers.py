"""The cache of parsed header blocks."""

import hpack
import pytest

from raftkv.server.grpc.headers import (
    CompressionError,
    HeaderCache,
    MalformedError,
    literal,
    timeout_in,
)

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
    assert (first.method, first.timeout_seconds, again.timeout_seconds) == ("range", 2, 15)
    cached = headers_of.parse(COMMON + TIMEOUT + b"\x023S" + LAST)
    assert cached == first._replace(timeout_seconds=None)
    assert headers_of.parse(COMMON + TIMEOUT + b"\x0299" + LAST) is cached


@pytest.mark.parametrize("huffman", [False, True])
@pytest.mark.parametrize(
    ("value", "seconds"),
    [("2H", 7200), ("250m", 0.25), ("99999999n", 0.1), ("5", None), ("", None)],
)
def test_timeout_is_read_from_a_cached_block(huffman, value, seconds) -> None:
    encoder = hpack.Encoder()
    block = COMMON + encoder.encode([("grpc-timeout", value)], huffman=huffman) + LAST
    assert timeout_in(block) == pytest.approx(seconds)
    assert timeout_in(COMMON + LAST) is None


def test_truncated_timeout_does_not_hit_the_cache() -> None:
    headers_of = HeaderCache({})
    headers_of.parse(NO_TABLE + COMMON + LAST)
    headers_of.parse(COMMON + TIMEOUT + b"\x022S" + LAST)
    with pytest.raises((CompressionError, MalformedError)):
        headers_of.parse(COMMON + TIMEOUT + LAST)
