"""Invalid frames: given the same bytes, our server must reject exactly what `h2` rejects.

The two may disagree on whether it is a stream or a connection error. Known differences: `h2`
accepts RST_STREAM on an idle stream, checks the window of a stream that we have closed, and
validates the names in a client's trailers, which we discard.
"""

import h2.config
import h2.connection
import h2.events
import h2.exceptions
import hpack
import pytest
from hyperframe.frame import Frame
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.server.grpc.frames import PREFACE, ErrorCode, frame
from tests.server.grpc.support import Server, headers, message

SETTINGS_FRAME = frame(4, 0, 0)
BLOCK = hpack.Encoder().encode(headers("/test.T/Hold"))


def block(*pairs: tuple[str, str]) -> bytes:
    return hpack.Encoder().encode(pairs)


def verdict_of_h2(data: bytes) -> bool:
    """Return whether an `h2` server accepts ``data`` without an error or a reset."""
    other = h2.connection.H2Connection(
        h2.config.H2Configuration(client_side=False, header_encoding=False)
    )
    other.initiate_connection()
    other.data_to_send()
    try:
        other.receive_data(PREFACE + SETTINGS_FRAME)
        other.receive_data(data)
    except h2.exceptions.ProtocolError:
        return False
    return not any(f == 3 for f in kinds(other.data_to_send()))


def kinds(data: bytes) -> list[int]:
    return [kind for kind, _ in frames(data)]


def frames(data: bytes) -> list[tuple[int, Frame]]:
    found = []
    while data:
        parsed, size = Frame.parse_frame_header(memoryview(data[:9]))
        parsed.parse_body(memoryview(data[9 : 9 + size]))
        found.append((parsed.type, parsed))
        data = data[9 + size :]
    return found


def errors(data: bytes) -> tuple[int | None, int | None]:
    """Return the error codes of the GOAWAY and the RST_STREAM that ``data`` causes, if any."""
    server = Server()
    server.feed(SETTINGS_FRAME)
    goaway = reset = None
    for kind, parsed in frames(server.feed(data)):
        if kind == 7:
            goaway = parsed.error_code
        elif kind == 3:
            reset = parsed.error_code
    assert server.is_closed == (goaway is not None)
    return goaway, reset


PAYLOADS = [
    b"",
    BLOCK,
    BLOCK[:9],
    b"\0\0\0\1",
    b"\0\0\0\0",
    b"\x7f\xff\xff\xff",
    b"\0\0\0\1\7",
    b"\0\0\0\0\7" + BLOCK,
    b"\2" + BLOCK + b"\0\0",
    b"12345678",
    b"\0\4\0\0\0\1",
    b"\0\2\0\0\0\2",
    message(b"hello"),
]
#: Nearly valid frames. Header blocks are complete, because `h2` validates only complete ones.
any_frames = st.builds(
    frame,
    st.sampled_from([0, 0, 1, 1, 2, 3, 4, 6, 8, 9, 11]),
    st.sampled_from([4, 5, 0xC, 0xD, 0x24, 0x25, 0x2D]),
    st.sampled_from([0, 1, 1, 1, 3, 5]),
    st.sampled_from(PAYLOADS),
)


@settings(max_examples=300, deadline=None, derandomize=True, database=None)
@given(sent=st.lists(any_frames, min_size=1, max_size=5))
async def test_both_refuse_the_same(sent):
    for count in range(1, len(sent) + 1):
        data = b"".join(sent[:count])
        goaway, reset = errors(data)
        is_refused = goaway is not None or reset not in (None, ErrorCode.NO_ERROR)
        assert verdict_of_h2(data) != is_refused, (goaway, reset)
        if is_refused:
            return


OPEN = frame(1, 4, 1, BLOCK)
WHOLE = frame(1, 5, 1, BLOCK)


@pytest.mark.parametrize(
    ("sent", "goaway", "reset"),
    [
        ([frame(0, 0, 0)], ErrorCode.PROTOCOL_ERROR, None),
        ([frame(0, 0, 1)], ErrorCode.PROTOCOL_ERROR, None),  # before its headers
        ([frame(1, 5, 2, BLOCK)], ErrorCode.PROTOCOL_ERROR, None),
        ([frame(1, 0, 1, BLOCK), frame(6, 0, 0, b"12345678")], ErrorCode.PROTOCOL_ERROR, None),
        ([frame(1, 0, 1, b"")] + [frame(9, 0, 1)] * 17, ErrorCode.ENHANCE_YOUR_CALM, None),
        ([frame(1, 4, 1, b"\xff\xff\xff")], ErrorCode.COMPRESSION_ERROR, None),
        ([frame(1, 4, 1, b"\0\1x\x7f\x80\xff\x7f")], ErrorCode.COMPRESSION_ERROR, None),
        ([frame(1, 4, 1, b"\x3f\xe2\x1f" + BLOCK)], ErrorCode.COMPRESSION_ERROR, None),
        ([frame(5, 4, 1, b"\0\0\0\2" + BLOCK)], ErrorCode.PROTOCOL_ERROR, None),
        ([frame(7, 0, 0, b"1234567")], ErrorCode.FRAME_SIZE_ERROR, None),
        ([WHOLE, frame(8, 0, 1, bytes(4))], None, ErrorCode.PROTOCOL_ERROR),  # even when closed
        ([WHOLE, frame(8, 0, 1, b"\x7f\xff\xff\xff")], None, None),  # a closed stream has no window
        ([OPEN, frame(3, 0, 3, bytes(4))], ErrorCode.PROTOCOL_ERROR, None),  # an idle stream
        ([OPEN, frame(8, 0, 0, b"\x7f\xff\xff\xff")], ErrorCode.FLOW_CONTROL_ERROR, None),
        ([OPEN, frame(8, 0, 1, b"\x7f\xff\xff\xff")], None, ErrorCode.FLOW_CONTROL_ERROR),
        ([OPEN, frame(8, 0, 1, b"\0\0\0\0")], None, ErrorCode.PROTOCOL_ERROR),
        ([OPEN, frame(0, 8, 1, b"\5abc")], ErrorCode.PROTOCOL_ERROR, None),
        (
            [frame(1, 4, 1, block(*headers("/x")))] + [frame(0, 0, 1, bytes(16384))] * 132,
            None,
            ErrorCode.FLOW_CONTROL_ERROR,
        ),
        ([WHOLE, frame(1, 5, 1, BLOCK)], ErrorCode.STREAM_CLOSED, None),
        ([frame(1, 4, 1, block((":method", "POST")))], None, ErrorCode.PROTOCOL_ERROR),
        (
            [frame(1, 4, 1, block(*headers("/test.T/Hold"), ("Upper", "x")))],
            None,
            ErrorCode.PROTOCOL_ERROR,
        ),
        (
            [frame(1, 4, 1, block(*headers("/x"), ("content-length", "3"))), frame(0, 1, 1, b"ab")],
            None,
            ErrorCode.PROTOCOL_ERROR,
        ),
    ],
)
async def test_codes(sent, goaway, reset):
    assert errors(b"".join(sent)) == (goaway, reset)


async def test_no_settings():
    server = Server()
    assert kinds(server.feed(OPEN))[-1] == 7
    assert server.is_closed


async def test_a_frame_that_is_too_long():
    server = Server()
    server.feed(SETTINGS_FRAME)
    assert frames(server.feed(frame(0, 0, 1, b"x" * 16385)))[-1][1].error_code == 6
