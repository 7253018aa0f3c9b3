"""Calls from a conforming HTTP/2 client; the `h2` package validates the responses."""

import asyncio
import gzip
import struct

import hyperframe.frame
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.server.api.settings import ApiSettings
from raftkv.server.config.flags import Flags
from raftkv.server.grpc import connection, sender
from raftkv.server.grpc.call import Code, Method
from raftkv.server.grpc.connection import CALLS_MAX
from raftkv.server.grpc.sender import Sender
from raftkv.server.grpc.stream import IncomingMessages
from tests.server.grpc.support import Client, Server, headers, message
from tests.support.waiting import until

MESSAGE_BYTES_MAX = 2 << 20
ECHO, EACH, HOLD = "/test.T/Echo", "/test.T/EchoEach", "/test.T/Hold"


@pytest.fixture
async def client():
    return Client(Server())


async def test_unary_call(client):
    stream = client.call(ECHO, message(b"hello"))
    assert client.messages(stream) == [b"hello"]
    assert client.headers_of[stream] == {":status": "200", "content-type": "application/grpc"}
    assert client.status(stream) == (0, "")
    assert client.server.statuses == [(ECHO, 0)]
    assert client.resets == {}


@pytest.mark.parametrize("size", [0, 1, 16378, 16379, 16380, 65530, 65535, 70_000, 1_500_000])
async def test_messages_of_any_size_pass_both_ways(client, size):
    body = bytes(i % 251 for i in range(size))
    stream = client.call(ECHO, message(body))
    assert client.messages(stream) == [body]
    assert client.status(stream) == (0, "")


async def test_response_respects_flow_control():
    client = Client(Server())
    client.h2.acknowledge_received_data = lambda *_: None  # never reopens its windows
    stream = client.call(ECHO, message(b"x" * 60_000))
    other = client.call(ECHO, message(b"y" * 60_000))
    assert client.messages(stream) == [b"x" * 60_000]
    assert len(client.data[other]) == 65535 - 60_005
    assert other not in client.ended
    client.h2.increment_flow_control_window(100_000)
    client.exchange()
    assert client.messages(other) == [b"y" * 60_000]
    assert client.status(other) == (0, "")


async def test_unread_responses_cost_no_cpu(monkeypatch):
    frames_sent = []
    original = Sender._send_burst
    monkeypatch.setattr(
        Sender,
        "_send_burst",
        lambda self, call: frames_sent.append(1) or original(self, call),
    )
    client = Client(Server())
    client.h2.acknowledge_received_data = lambda *_: None
    streams = [client.call(ECHO, message(b"x" * 10_000)) for _ in range(200)]
    assert len(frames_sent) < 10
    client.h2.increment_flow_control_window(3_000_000)
    client.exchange()
    assert all(client.messages(stream) == [b"x" * 10_000] for stream in streams)
    assert all(client.status(stream) == (0, "") for stream in streams)


async def test_blocked_stream_does_not_block_others(client):
    client.h2.update_settings({4: 100})
    client.exchange()
    client.h2.acknowledge_received_data = lambda *_: None  # never reopens its windows
    stream = client.call(ECHO, message(b"x" * 1000))
    assert len(client.data[stream]) == 100
    small = client.call(ECHO, message(b"y"))
    assert client.status(small) == (0, "")
    client.h2.increment_flow_control_window(2000, stream)
    client.exchange()
    assert client.messages(stream) == [b"x" * 1000]
    assert client.status(stream) == (0, "")


async def test_bidirectional_stream(client):
    stream = client.call(EACH, message(b"a") + message(b"b")[:3], is_last=False)
    assert client.messages(stream) == [b"a"]
    client.h2.send_data(stream, message(b"b")[3:] + message(b""))
    client.exchange()
    assert client.messages(stream) == [b"a", b"b", b""]
    assert stream not in client.ended
    client.h2.end_stream(stream)
    client.exchange()
    assert client.status(stream) == (0, "")


async def test_many_messages_on_one_stream_do_not_use_up_its_window(client):
    stream = client.call(EACH, message(b"x" * 10_000), is_last=False)
    for _ in range(50):
        client.h2.send_data(stream, message(b"x" * 10_000))
        client.exchange()
    assert len(client.messages(stream)) == 51


@pytest.mark.parametrize(
    ("path", "body", "status"),
    [
        ("/test.T/Nothing", message(b""), (Code.UNIMPLEMENTED, "unknown method /test.T/Nothing")),
        (ECHO, b"", (Code.INTERNAL, "no message")),
        (ECHO, message(b"abc")[:-1], (Code.INTERNAL, "incomplete")),
        (ECHO, message(b"a") * 2, (Code.INTERNAL, "more than one")),
        (ECHO, b"\1" + message(b"abc")[1:], (Code.INTERNAL, "compressed flag")),
        (
            ECHO,
            struct.pack(">BL", 0, MESSAGE_BYTES_MAX + 1),
            (
                Code.RESOURCE_EXHAUSTED,
                f"grpc: received message larger than max (2097153 vs. {MESSAGE_BYTES_MAX})",
            ),
        ),
        (EACH, b"\0\0", (Code.INTERNAL, "incomplete")),
    ],
)
async def test_malformed_call_fails_with_a_status(client, path, body, status):
    code, text = client.status(client.call(path, body))
    assert code == status[0]
    assert status[1] in text
    assert client.goaway is None
    again = client.call(ECHO, message(b"next"))
    assert client.messages(again) == [b"next"]


async def test_status_message_is_percent_encoded(client):
    stream = client.call(HOLD, message(b""))
    call = client.server.connection._calls[stream]
    call.end(Code.NOT_FOUND, "100 % of \u00e9 is\ngone")
    client.exchange()
    assert client.status(stream) == (5, "100 %25 of %C3%A9 is%0Agone")


async def test_non_grpc_request_gets_an_http_error(client):
    for name, value, status in (("content-type", "text/html", "415"), (":method", "GET", "405")):
        asked = [(n, value if n == name else v) for n, v in headers("/")]
        stream = client.h2.get_next_available_stream_id()
        client.h2.send_headers(stream, asked, end_stream=True)
        client.exchange()
        assert client.headers_of[stream][":status"] == status
        assert stream in client.ended


async def test_reset_cancels_the_call(client):
    stream = client.call(HOLD, message(b"x"))
    call = client.server.connection._calls[stream]
    cancelled = []
    call.on_cancel = lambda: cancelled.append(1)
    client.h2.reset_stream(stream, 8)
    client.exchange()
    assert cancelled == [1]
    call.respond(b"too late")
    assert client.server.flush() == b""
    assert client.server.connection.is_idle
    assert client.server.statuses == [(HOLD, Code.CANCELLED)]


async def test_a_lost_connection_cancels_its_calls(client):
    stream = client.call(HOLD, message(b"x"))
    cancelled = []
    client.server.connection._calls[stream].on_cancel = lambda: cancelled.append(1)
    client.server.connection.connection_lost(None)
    assert cancelled == [1]
    assert client.server.server.connections == set()


async def test_handler_bug_fails_only_its_call(caplog):
    def fail(_call, _message):
        raise ZeroDivisionError

    client = Client(Server({ECHO: Method(fail)}))
    assert client.status(client.call(ECHO, message(b"")))[0] == Code.INTERNAL
    assert "ZeroDivisionError" in caplog.text
    assert client.goaway is None


async def test_stream_limit_follows_the_watcher_limit(monkeypatch):
    server = Server(settings=ApiSettings("n1", Flags(max_watchers=10_000)))
    assert Client(server).h2.remote_settings.max_concurrent_streams == 10_000 + CALLS_MAX
    monkeypatch.setattr(connection, "CALLS_MAX", 3)
    client = Client(Server(settings=ApiSettings("n1", Flags(max_watchers=5))))
    for _ in range(8):
        client.call(HOLD, message(b""))
    client.h2.remote_settings[3] = 9  # ignore the advertised limit
    client.h2.remote_settings.acknowledge()
    stream = client.call(HOLD, message(b""))
    assert client.resets == {stream: 7}


async def test_goaway_lets_running_calls_finish(client):
    stream = client.call(HOLD, message(b""))
    connection = client.server.connection
    call = connection._calls[stream]
    connection.end()
    client.exchange()
    assert client.goaway == 0
    assert not client.server.is_closed
    call.respond(b"done")
    assert message(b"done") in client.server.flush()  # `h2` reads nothing after GOAWAY


async def test_only_stalled_clients_are_cut_off():
    settings = ApiSettings(node_name="n1", header_seconds_max=10, body_seconds_max=30)
    client = Client(Server(settings=settings))
    connection = client.server.connection
    stream = client.call(ECHO, message(b"abc")[:-1], is_last=False)
    now = connection._calls[stream].started_at
    frame = b"\0\0\x10\xfa" + bytes(21)  # of an unknown type; it arrives byte by byte
    for byte in frame[:-1]:
        client.server.feed(bytes([byte]))
        connection.expire(now := now + 1)
        connection.expire(now := now + 8)
    assert client.server.feed(frame[-1:]) == b""
    connection.expire(now + 21)
    assert client.server.flush() == b""
    connection.expire(now + 23)
    client.exchange()
    assert client.status(stream)[0] == Code.DEADLINE_EXCEEDED
    client.server.feed(frame[:2])
    connection.expire(now + 24)
    connection.expire(now + 33)
    assert not client.server.is_closed
    connection.expire(now + 35)
    assert client.server.is_closed


async def test_responses_continue_after_a_half_close():
    calls = []
    client = Client(Server({EACH: Method(lambda call, _: calls.append(call), is_stream=True)}))
    stream = client.call(EACH, message(b"a"))
    calls[0].send(b"late")
    client.exchange()
    assert client.messages(stream) == [b"late"]
    assert stream not in client.ended


async def test_a_request_of_any_size_needs_no_window_update(client):
    for _ in range(3):
        stream = client.call(ECHO, is_last=False)
        data = message(bytes(MESSAGE_BYTES_MAX))
        assert client.h2.local_flow_control_window(stream) >= len(data)
        client.send(stream, data)
        assert client.status(stream) == (0, "")


async def test_a_client_that_ignores_the_narrower_windows_gets_no_more_window(client):
    start = message(bytes(MESSAGE_BYTES_MAX))[:16384]
    client.h2._frame_dispatch_table[hyperframe.frame.SettingsFrame] = lambda _: ([], [])
    for _ in range((4 << 20) // len(start)):
        client.call(HOLD, start, is_last=False)
    assert client.h2.outbound_flow_control_window == 0


async def test_paused_stream_gets_no_window():
    client = Client(Server({EACH: Method(lambda call, _: call.pause(), is_stream=True)}))
    stream = client.call(EACH, message(bytes(995)) * 60, is_last=False)
    assert client.h2.local_flow_control_window(stream) == 5535
    client.server.connection._calls[stream].resume()
    client.exchange()
    assert client.h2.local_flow_control_window(stream) == 65535


async def test_large_messages_wait_for_buffer_space(client, monkeypatch):
    monkeypatch.setattr(IncomingMessages, "RESERVED_BYTES_MAX", 300_000)
    data = message(bytes(200_000))
    first, second = (client.call(ECHO, data[:100], is_last=False) for _ in range(2))
    assert client.h2.local_flow_control_window(second) == 65435
    for stream in (first, second):
        client.send(stream, data[100:])
        assert client.status(stream) == (0, "")


async def test_too_many_incomplete_messages_are_refused_for_a_retry(client, monkeypatch):
    monkeypatch.setattr(IncomingMessages, "COUNT_MAX", 2)
    streams = [client.call(ECHO, b"\0", is_last=False) for _ in range(3)]
    assert client.resets == {streams[2]: 7}


async def test_request_size_follows_the_value_limit():
    settings = ApiSettings("n1", Flags(max_value_bytes=3 << 20))
    client = Client(Server(settings=settings))
    assert client.status(client.call(ECHO, message(bytes(3 << 20)))) == (0, "")


@pytest.mark.parametrize(
    ("encoding", "data", "code"),
    [
        ("gzip", gzip.compress(b"hello"), Code.OK),
        ("gzip", gzip.compress(b"hello")[:-1], Code.INTERNAL),
        ("gzip", b"hello", Code.INTERNAL),
        ("gzip", gzip.compress(bytes(MESSAGE_BYTES_MAX + 1)), Code.RESOURCE_EXHAUSTED),
        ("snappy", b"hello", Code.UNIMPLEMENTED),
    ],
    ids=["valid", "truncated", "garbage", "too large", "unknown"],
)
async def test_compressed_request(client, encoding, data, code):
    stream = client.call(ECHO, b"\1" + message(data)[1:], **{"grpc-encoding": encoding})
    assert client.status(stream)[0] == code
    assert client.messages(stream) == ([b"hello"] if code == Code.OK else [])


async def test_idle_stream_does_not_time_out(client):
    stream = client.call(EACH, message(b"a"), is_last=False)
    client.server.connection.expire(1e12)
    client.exchange()
    assert stream not in client.ended
    assert not client.server.is_closed


async def test_idle_connection_is_closed(client):
    connection = client.server.connection
    connection.expire(connection._idle_since + SETTINGS_IDLE - 1)
    assert not client.server.is_closed
    connection.expire(connection._idle_since + SETTINGS_IDLE + 1)
    assert client.server.is_closed


SETTINGS_IDLE = ApiSettings(node_name="n1").keepalive_seconds


async def test_reading_pauses_while_writing_is_blocked(client):
    connection = client.server.connection
    connection.pause_writing()
    assert not client.server.transport.is_reading
    connection.resume_writing()
    assert client.server.transport.is_reading


async def test_equal_headers_are_parsed_once(client):
    for number in range(20):
        client.call(ECHO, message(b""), **{"grpc-timeout": f"{4999000 + number}u"})
    headers_of = client.server.connection.multiplexer._header_cache
    assert headers_of._decoder.header_table_size == 0
    assert len(headers_of._cache) == 2  # the first block also carries the table size update


steps = st.lists(
    st.tuples(
        st.sampled_from(["call", "send", "end", "reset", "ping", "window", "priority", "settings"]),
        st.integers(0, 5),
        st.binary(max_size=40),
        st.integers(0, 30),
    ),
    max_size=30,
)


@settings(max_examples=60, deadline=None)
@given(steps=steps, sizes=st.lists(st.integers(1, 60), min_size=1, max_size=20))
async def test_random_valid_frames(steps, sizes):
    """However the input is split, every message is echoed and `h2` accepts the output."""
    client = Client(Server())
    h2 = client.h2
    turn = iter(range(1 << 30))
    chunk_size = lambda: sizes[next(turn) % len(sizes)]  # noqa: E731
    sent: dict[int, bytearray] = {}
    open_ = []
    for what, which, data, number in steps:
        stream = open_[which % len(open_)] if open_ else 0
        if what == "call":
            stream = h2.get_next_available_stream_id()
            more = {"grpc-timeout": f"{number}S"} if number % 2 else {"x": "y" * number}
            h2.send_headers(stream, headers(EACH, **more))
            sent[stream] = bytearray()
            open_.append(stream)
        elif what == "ping":
            h2.ping(data[:8].ljust(8, b"."))
        elif what == "settings":
            h2.update_settings({4: 65535 + number})
        elif stream and what == "send":
            h2.send_data(stream, message(data), pad_length=number or None)
            sent[stream] += message(data)
        elif stream and what == "window":
            h2.increment_flow_control_window(number + 1, stream)
        elif stream and what == "priority":
            h2.prioritize(stream, weight=number + 1)
        elif stream and what in ("end", "reset"):
            open_.remove(stream)
            if what == "end":
                h2.end_stream(stream)
            else:
                h2.reset_stream(stream)
                del sent[stream]
        client.exchange(chunk_size)
    for stream, data in sent.items():
        assert bytes(client.data.get(stream, b"")) == data
        if stream not in open_:
            assert client.status(stream) == (0, "")
    assert client.goaway is None
    assert client.resets == {}


@pytest.mark.usefixtures("virtual_time")
async def test_ping_acknowledgements_are_delayed(client, monkeypatch):
    """A PING costs as much as a call, and the Go client sends the next one right after the ack."""
    monkeypatch.setattr(connection, "_TURN_SECONDS", 3600.0)  # one turn, even if it is preempted
    server, writes = client.server, []
    server.transport.write = writes.append
    client.h2.ping(b"12345678")
    stream = client.h2.get_next_available_stream_id()
    client.h2.send_headers(stream, headers(ECHO))
    client.h2.send_data(stream, message(b"hello"), end_stream=True)
    server.connection.data_received(client.h2.data_to_send())
    server.turns.step()
    await asyncio.sleep(0)
    client._take(b"".join(writes))
    assert (client.acked, client.messages(stream)) == ([], [b"hello"])
    client.h2.ping(b"87654321")
    server.connection.data_received(client.h2.data_to_send())
    server.turns.step()
    writes.clear()
    await until(lambda: writes)
    client._take(writes.pop())
    assert client.acked == [b"12345678", b"87654321"]


async def test_ping_is_acknowledged_immediately_while_a_response_is_blocked(client, monkeypatch):
    monkeypatch.setattr(sender, "_PONG_SECONDS", 3600.0)
    client.h2.acknowledge_received_data = lambda *_: None
    stream = client.call(ECHO, message(b"x" * 100_000))
    assert stream not in client.ended
    client.h2.ping(b"12345678")
    client.exchange()
    await until(lambda: client.exchange() or client.acked)
    assert client.acked == [b"12345678"]


def held_call(client):
    stream = client.call(HOLD, message(b""))
    return stream, client.server.connection._calls[stream]


def respond_in_parts(call, chunks):
    call.start_message(sum(map(len, chunks)))
    for chunk in chunks:
        call.send_part(chunk)
    call.end()


@pytest.mark.parametrize("sizes", [[], [0], [5], [0, 3, 0], [16384, 1, 16379], [300_000, 70_000]])
async def test_chunks_form_one_message(client, sizes):
    stream, call = held_call(client)
    chunks = [bytes([number]) * size for number, size in enumerate(sizes)]
    expected = b"".join(chunks)
    respond_in_parts(call, chunks)
    client.exchange()
    client.exchange()
    assert client.messages(stream) == [expected]
    assert client.status(stream) == (0, "")


async def test_large_response_is_written_in_bounded_turns_and_shares_the_connection(client):
    client.h2.update_settings({4: 1 << 30})
    client.h2.increment_flow_control_window(1 << 30)
    (large, call), (small, other) = held_call(client), held_call(client)
    server = client.server
    respond_in_parts(call, [bytes(1 << 20) for _ in range(4)])
    other.respond(b"small")
    turns = 0
    while large not in client.ended:
        server.connection.sender.flush()
        written = server.transport.take()
        assert 0 < len(written) < 1 << 20
        client._take(written)
        turns += 1
        assert turns < 2 or small in client.ended
        # Only the chunks that are not yet sent are still referenced.
        assert len(call.unsent) <= 5 - len(client.data[large]) // (1 << 20)
    assert client.messages(large) == [bytes(4 << 20)]


class Counted:
    """A handler that takes a millisecond on the connection's clock."""

    def __init__(self, monkeypatch):
        self.messages = []
        monkeypatch.setattr(connection, "perf_counter", lambda: len(self.messages) / 1000)

    def __call__(self, call, data):
        call.on_half_close = call.end
        self.messages.append(data)

    def per_turn(self, client):
        """Deliver all output of the client at once, and return the messages of each turn."""
        server, counts = client.server, []
        server.connection.data_received(client.h2.data_to_send())
        while server.turns.pending:
            before = len(self.messages)
            server.turns.step()
            counts.append(len(self.messages) - before)
        client.exchange()
        return counts


async def test_many_calls_in_one_read_take_several_turns(monkeypatch):
    handler = Counted(monkeypatch)
    client = Client(Server({ECHO: Method(handler)}))
    for stream in range(1, 200, 2):
        client.h2.send_headers(stream, headers(ECHO))
        client.h2.send_data(stream, message(b"%d" % stream), end_stream=True)
    assert max(handler.per_turn(client)) <= 5
    assert handler.messages == [b"%d" % stream for stream in range(1, 200, 2)]


@pytest.mark.parametrize(("size", "count", "most"), [(10, 1000, 70), (MESSAGE_BYTES_MAX, 7, 5)])
async def test_many_messages_in_one_frame_take_several_turns(monkeypatch, size, count, most):
    handler = Counted(monkeypatch)
    client = Client(Server({EACH: Method(handler, is_stream=True)}))
    one = message(bytes(size)) if size < 100 else b"\1" + message(gzip.compress(bytes(size)))[1:]
    client.h2.send_headers(1, headers(EACH, **{"grpc-encoding": "gzip"}))
    client.h2.send_data(1, one * count, end_stream=True)
    assert max(handler.per_turn(client)) <= most
    assert handler.messages == [bytes(size)] * count
    assert client.status(1) == (0, "")


async def test_reading_pauses_while_input_is_backed_up(client):
    server, unknown_frame = client.server, b"\0\x40\0\xff\0\0\0\0\0" + bytes(16384)
    server.connection.data_received(unknown_frame * 20)
    assert not server.transport.is_reading
    server.feed(b"")
    assert server.transport.is_reading


async def test_requests_are_read_during_a_large_response(client):
    _, call = held_call(client)
    call.respond(bytes(1 << 20))
    client.server.connection.pause_writing()
    assert client.server.transport.is_reading
    client.call(ECHO, message(b""))
    assert not client.server.transport.is_reading


async def test_a_lost_connection_cancels_its_calls_over_several_turns(client, monkeypatch):
    monkeypatch.setattr(connection, "_CANCELS_PER_TURN", 10)
    calls = [held_call(client)[1] for _ in range(25)]
    client.server.connection.connection_lost(None)
    assert sum(call.is_over for call in calls) == 10
    calls[-1].respond(b"late")
    await until(lambda: all(call.is_over for call in calls))
    assert client.server.flush() == b""
