"""Frames that no client should send: what `h2` refuses is refused here, and nothing else.

Both are given the same bytes. They may differ in whether a fault costs the call or the connection.
Known differences: `h2` takes a reset of a call that never began, checks the window of a call that
is over here, and checks the names in a client's trailers, which are thrown away here.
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
    """Whether `h2` as a server takes it all; it has no calls that it resets by itself."""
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
    """The codes by which the connection and a call are ended; None: they are not."""
    server = Server()
    server.feed(SETTINGS_FRAME)
    goodbye = reset = None
    for kind, parsed in frames(server.feed(data)):
        if kind == 7:
            goodbye = parsed.error_code
        elif kind == 3:
            reset = parsed.error_code
    assert server.is_closed == (goodbye is not None)
    return goodbye, reset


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
#: Near what is allowed. Headers are whole: of the first part of others `h2` says nothing yet.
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
        goodbye, reset = errors(data)
        is_refused = goodbye is not None or reset not in (None, ErrorCode.NO_ERROR)
        assert verdict_of_h2(data) != is_refused, (goodbye, reset)
        if is_refused:
            return


OPEN = frame(1, 4, 1, BLOCK)
WHOLE = frame(1, 5, 1, BLOCK)


@pytest.mark.parametrize(
    ("sent", "goodbye", "reset"),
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
        ([WHOLE, frame(8, 0, 1, bytes(4))], None, ErrorCode.PROTOCOL_ERROR),  # though it is over
        ([WHOLE, frame(8, 0, 1, b"\x7f\xff\xff\xff")], None, None),  # it has no window any more
        ([OPEN, frame(3, 0, 3, bytes(4))], ErrorCode.PROTOCOL_ERROR, None),  # it never began
        ([OPEN, frame(8, 0, 0, b"\x7f\xff\xff\xff")], ErrorCode.FLOW_CONTROL_ERROR, None),
        ([OPEN, frame(8, 0, 1, b"\x7f\xff\xff\xff")], None, ErrorCode.FLOW_CONTROL_ERROR),
        ([OPEN, frame(8, 0, 1, b"\0\0\0\0")], None, ErrorCode.PROTOCOL_ERROR),
        ([OPEN, frame(0, 8, 1, b"\5abc")], ErrorCode.PROTOCOL_ERROR, None),
        (
            [frame(1, 4, 1, block(*headers("/x")))] + [frame(0, 0, 1, bytes(16384))] * 4,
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
async def test_codes(sent, goodbye, reset):
    assert errors(b"".join(sent)) == (goodbye, reset)


async def test_no_settings():
    server = Server()
    assert kinds(server.feed(OPEN))[-1] == 7
    assert server.is_closed


async def test_a_frame_that_is_too_long():
    server = Server()
    server.feed(SETTINGS_FRAME)
    assert frames(server.feed(frame(0, 0, 1, b"x" * 16385)))[-1][1].error_code == 6
