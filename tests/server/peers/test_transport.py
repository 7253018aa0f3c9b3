"""The peer transport on loopback sockets: admission, delivery and broken links."""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from random import Random

import pytest

from raftkv.node.events import IdAssigned, PeerDown, PeerUp
from raftkv.node.messages import Channel, PeerFrame
from raftkv.raft.messages import Append, Entry, EntryType
from raftkv.server.peers import connection as peer_connection
from raftkv.server.peers import transport
from raftkv.server.peers.connection import (
    KEEPALIVE_FRAME,
    PREAMBLE,
    FrameReader,
    Hello,
    Probe,
    Refusal,
    RejectReason,
    Welcome,
    decode_reply,
    encode,
    probe,
)
from raftkv.server.peers.transport import PeerTransport
from raftkv.storage.identity import Identity
from tests.server.peers.support import FakeNode, Host, LowestDelay, connect, heartbeat
from tests.support.timing import time_limit
from tests.support.waiting import until

BOTH_LOOPS = True


StartHost = Callable[..., Awaitable[Host]]


@pytest.fixture
async def start(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[StartHost]:
    # Tests count sweeps, so none may happen on its own.
    monkeypatch.setattr(transport, "SWEEP_SECONDS", 3600.0)
    hosts: list[Host] = []

    async def start_host(
        member_id: int | None, cluster_id: str | None = "c1", port: int = 0
    ) -> Host:
        host = Host(member_id, cluster_id)
        hosts.append(host)
        await host.listen(port)
        return host

    yield start_host
    for host in hosts:
        await host.transport.close()


async def raw(host: Host) -> socket.socket:
    """Open a raw connection to ``host``."""
    loop = asyncio.get_running_loop()
    sock = socket.socket()
    sock.setblocking(False)
    await loop.sock_connect(sock, (host.address.host, host.address.port))
    return sock


async def read_to_end(sock: socket.socket) -> bytes:
    """Read until the other end closes."""
    loop = asyncio.get_running_loop()
    data = b""
    async with asyncio.timeout(time_limit(10)):
        while True:
            try:
                part = await loop.sock_recv(sock, 65536)
            except ConnectionResetError:
                part = b""
            if not part:
                sock.close()
                return data
            data += part


async def greet(host: Host, hello: Hello) -> socket.socket:
    """An accepted connection."""
    loop = asyncio.get_running_loop()
    sock = await raw(host)
    opening = PREAMBLE + b"".join(encode(hello))
    await loop.sock_sendall(sock, opening)
    welcome_and_receipt = (*encode(Welcome(host.transport.incarnation)), *encode(len(opening)))
    expected, received = b"".join(welcome_and_receipt), b""
    async with asyncio.timeout(time_limit(10)):
        while part := await loop.sock_recv(sock, len(expected) - len(received)):
            received += part
            if len(received) == len(expected):
                break
    assert received == expected
    return sock


def replies_in(data: bytes) -> list[object]:
    return [decode_reply(body) for body in FrameReader(expects_preamble=False).feed(data)]


# ---- connecting and sending -----------------------------------------------------------------


async def test_frames_arrive_in_order_on_both_channels(start: StartHost) -> None:
    left, right = await start(1), await start(2)
    await connect(left, right)
    for number in range(100):
        left.transport.send(Channel(number % 2), heartbeat(number))
    await until(lambda: len(right.node.frames()) == 100, what="all frames")
    for channel in (Channel.BULK, Channel.CONTROL):
        numbers = [f.messages[0].round for f in right.node.frames()]  # type: ignore[union-attr]
        assert [n for n in numbers if n % 2 == channel] == list(range(channel, 100, 2))
    assert left.transport.frames_dropped == 0


async def test_a_peer_is_up_only_when_both_links_are(start: StartHost) -> None:
    left, right = await start(1), await start(2)
    await connect(left, right)
    assert left.node.links() == [PeerUp(2)]
    assert {c.hello.channel for c in right.transport._incoming if c.hello} == set(Channel)


async def test_a_large_frame_arrives_whole(start: StartHost) -> None:
    left, right = await start(1), await start(2)
    await connect(left, right)
    entry = Entry(1, 1, EntryType.NORMAL, bytes(range(256)) * 16_384)
    frame = PeerFrame("c1", 1, 2, (Append(1, 2, 1, 0, 0, 0, 0, (entry,)),))
    left.transport.send(Channel.BULK, frame)
    await until(lambda: right.node.frames() == [frame], what="the frame")


async def test_links_come_back_after_the_peer_restarted(start: StartHost) -> None:
    left, right = await start(1), await start(2)
    await connect(left, right)
    await right.transport.close()
    await until(lambda: left.node.links() == [PeerUp(2), PeerDown(2)], what="down")
    left.transport.send(Channel.CONTROL, heartbeat(1))
    assert left.transport.frames_dropped == 1
    again = await start(2, port=right.address.port)
    await until(lambda: left.node.links() == [PeerUp(2), PeerDown(2), PeerUp(2)], what="up again")
    left.transport.send(Channel.CONTROL, heartbeat(2))
    await until(lambda: again.node.frames() == [heartbeat(2)], what="the frame")


async def test_removed_peers_are_disconnected_and_moved_ones_reconnected(
    start: StartHost,
) -> None:
    left, right, other = await start(1), await start(2), await start(3)
    await connect(left, right)
    left.transport.set_peers("c1", [right.member(), other.member()])
    await until(lambda: left.node.links() == [PeerUp(2), PeerUp(3)], what="both up")
    moved = await start(2)
    left.transport.set_peers("c1", [moved.member()])
    await until(
        lambda: left.node.links()[2:] == [PeerDown(2), PeerDown(3), PeerUp(2)], what="moved"
    )
    left.transport.send(Channel.BULK, heartbeat(1))
    await until(lambda: moved.node.frames() == [heartbeat(1)], what="the frame")


async def test_retries_are_at_most_half_a_second_apart(start: StartHost) -> None:
    class Highest(Random):
        def uniform(self, a: float, b: float) -> float:
            return b

    host = PeerTransport(FakeNode(1).identity, print, Highest(), lambda _: None)
    assert [host.retry_seconds(n) for n in (0, 1, 2, 3, 4, 1000)] == [
        0.05, 0.1, 0.2, 0.4, 0.5, 0.5,
    ]  # fmt: skip


async def test_a_frame_is_dropped_when_the_queue_is_full(
    start: StartHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A peer that does not read costs bounded memory, and blocks only one channel."""
    monkeypatch.setitem(transport.QUEUE_BYTES_MAX, Channel.BULK, 1 << 20)
    left, right = await start(1), await start(2)
    await connect(left, right)
    for connection in right.transport._incoming:
        if connection.hello is not None and connection.hello.channel == Channel.BULK:
            connection._transport.pause_reading()
    entry = Entry(1, 1, EntryType.NORMAL, bytes(256 << 10))
    frame = PeerFrame("c1", 1, 2, (Append(1, 2, 1, 0, 0, 0, 0, (entry,)),))
    sent = 0
    while left.transport.frames_dropped == 0:
        left.transport.send(Channel.BULK, frame)
        sent += 1
        assert sent < 200
        await asyncio.sleep(0)
    link = left.transport._peers[2].links[Channel.BULK].connection
    assert link is not None
    assert link.queued_bytes() <= (1 << 20) + (300 << 10)
    left.transport.send(Channel.CONTROL, heartbeat(1))
    await until(lambda: right.node.frames() == [heartbeat(1)], what="control traffic")


async def test_node_without_configuration_replies_on_the_incoming_connection(
    start: StartHost,
) -> None:
    leader, newcomer = await start(1), await start(2, cluster_id=None)
    await connect(leader, newcomer)
    newcomer.transport.send(Channel.BULK, heartbeat(5, sender=2, receiver=1))
    await until(lambda: leader.node.frames() == [heartbeat(5, 2, 1)], what="the answer")


async def test_loss_of_an_incoming_connection_is_reported(start: StartHost) -> None:
    """Forwarded writes without a reply get an unknown outcome immediately."""
    left, right = await start(1), await start(2)
    await connect(left, right)
    hello = Hello("c1", 2, 1, Channel.BULK, right.transport.incarnation)
    superseded, latest = await greet(left, hello), await greet(left, hello)
    superseded.close()
    await until(lambda: len(left.transport._incoming) == 1, what="one connection")
    assert left.node.links() == [PeerUp(2)]
    latest.close()
    await until(lambda: left.node.links() == [PeerUp(2), PeerDown(2), PeerUp(2)], what="told")


# ---- admission ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("hello", "reason"),
    [
        (Hello("c2", 1, 2, 0), RejectReason.WRONG_CLUSTER),
        (Hello("c1", 1, 3, 0), RejectReason.WRONG_RECEIVER),
        (Hello("", 1, 2, 0), RejectReason.WRONG_CLUSTER),
    ],
)
async def test_a_hello_for_another_node_or_cluster_is_refused(
    start: StartHost, hello: Hello, reason: RejectReason
) -> None:
    host = await start(2)
    sock = await raw(host)
    await asyncio.get_running_loop().sock_sendall(sock, PREAMBLE + b"".join(encode(hello)))
    [reply] = replies_in(await read_to_end(sock))
    assert isinstance(reply, Refusal)
    assert reply.reason == reason
    assert host.refused == [reason]
    assert host.node.events == []


async def test_node_without_cluster_accepts_any_sender_that_knows_its_id(
    start: StartHost,
) -> None:
    host = await start(2, cluster_id=None)
    sock = await greet(host, Hello("any", 1, 2, 0))
    frame = PeerFrame("any", 1, 2, ())
    await asyncio.get_running_loop().sock_sendall(sock, b"".join(encode(frame)))
    await until(lambda: host.node.frames() == [frame], what="the frame")
    sock.close()


async def test_recovering_node_rejects_connections(start: StartHost) -> None:
    host = await start(None)
    sock = await raw(host)
    await asyncio.get_running_loop().sock_sendall(
        sock, PREAMBLE + b"".join(encode(Hello("c1", 1, 2, 0)))
    )
    await read_to_end(sock)
    assert host.refused == [RejectReason.STARTING]
    with pytest.raises(ConnectionRefusedError, match="starting"):
        await probe(str(host.address), 1)


async def test_frame_from_another_sender_closes_the_connection(start: StartHost) -> None:
    host = await start(2)
    sock = await greet(host, Hello("c1", 1, 2, 0))
    stolen = b"".join(encode(heartbeat(1, sender=3)))
    await asyncio.get_running_loop().sock_sendall(sock, stolen)
    await read_to_end(sock)
    assert host.refused == [RejectReason.WRONG_SENDER]
    assert host.node.frames() == []


def flipped() -> bytes:
    header, body = encode(heartbeat(1))
    return header + body[:-1] + bytes([body[-1] ^ 0x10])


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"GET /v1/status HTTP/1.1\r\nHost: x\r\n\r\n", RejectReason.NOT_RAFTKV),
        (bytes(range(255, 200, -1)), RejectReason.NOT_RAFTKV),
        (b"RAFTKV\x01\x00" + bytes(8), RejectReason.VERSION),
        (PREAMBLE + b"\xff" * 4 + b"\xff" * 8, RejectReason.OVERSIZED),
        (PREAMBLE + b"".join(encode(heartbeat(1))), RejectReason.MALFORMED),
    ],
    ids=["http", "noise", "version", "length", "not an opening"],
)
async def test_foreign_protocols_are_rejected_and_counted(
    start: StartHost, data: bytes, reason: RejectReason
) -> None:
    host = await start(2)
    sock = await raw(host)
    await asyncio.get_running_loop().sock_sendall(sock, data)
    await read_to_end(sock)
    assert host.refused == [reason]
    assert host.node.events == []


async def test_flipped_bit_closes_the_connection_and_peers_reconnect(
    start: StartHost,
) -> None:
    left, right = await start(1), await start(2)
    await connect(left, right)
    link = left.transport._peers[2].links[Channel.BULK].connection
    assert link is not None
    link.write((flipped(),))
    await until(lambda: right.refused == [RejectReason.CHECKSUM], what="cut")
    await until(lambda: left.node.links() == [PeerUp(2), PeerDown(2), PeerUp(2)], what="up again")
    assert right.node.frames() == []


async def test_reset_in_the_middle_of_a_frame(start: StartHost) -> None:
    host = await start(2)
    sock = await greet(host, Hello("c1", 1, 2, 0))
    whole = b"".join(encode(heartbeat(1)))
    await asyncio.get_running_loop().sock_sendall(sock, whole + whole[: len(whole) // 2])
    await until(lambda: len(host.node.frames()) == 1, what="the whole frame")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\x01\x00\x00\x00\x00\x00\x00\x00")
    sock.close()
    await until(lambda: not host.transport._incoming, what="closed")
    assert host.node.frames() == [heartbeat(1)]


async def test_unidentified_connections_are_bounded(
    start: StartHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "UNIDENTIFIED_MAX", 3)
    host = await start(2)
    waiting = [await raw(host) for _ in range(3)]
    await until(lambda: len(host.transport._incoming) == 3, what="three strangers")
    assert await read_to_end(await raw(host)) == b""
    assert host.refused == [RejectReason.TOO_MANY]
    for sock in waiting:
        sock.close()


async def test_half_open_connections_are_closed_without_keepalives(start: StartHost) -> None:
    """A late sweep counts once: the time that this process was suspended proves nothing."""
    host = await start(2)
    silent = await greet(host, Hello("c1", 1, 2, 0))
    alive = await greet(host, Hello("c1", 3, 2, 0))
    for _ in range(peer_connection.SILENT_SWEEPS_MAX + 1):
        await asyncio.get_running_loop().sock_sendall(alive, KEEPALIVE_FRAME)
        [connection] = [
            each for each in host.transport._incoming if each.hello and each.hello.sender == 3
        ]
        await until(lambda c=connection: c._silent_sweeps == 0, what="heard")  # type: ignore[misc]
        assert host.refused == []
        host.transport._sweep()
    assert host.refused == [RejectReason.SILENT]
    receipts = list(FrameReader(expects_preamble=False).feed(await read_to_end(silent)))
    assert len(receipts) == peer_connection.SILENT_SWEEPS_MAX
    alive.close()


async def test_sweeps_send_keepalives(start: StartHost) -> None:
    left, right = await start(1), await start(2)
    await connect(left, right)
    for connection in right.transport._incoming:
        connection._silent_sweeps = 3
    left.transport._sweep()
    await until(lambda: all(c._silent_sweeps == 0 for c in right.transport._incoming), what="heard")
    assert right.node.events == []


async def test_a_link_is_closed_when_its_receipts_stop(start: StartHost) -> None:
    """The kernel of a frozen process, or a proxy, still acknowledges the keepalives."""
    left, right = await start(1), await start(2)
    await connect(left, right)
    links = [link.connection for link in left.transport._peers[2].links.values()]
    for _ in range(2 * peer_connection.SILENT_SWEEPS_MAX):
        left.transport._sweep()
        await until(
            lambda: all(c._silent_sweeps == 0 for c in right.transport._incoming), what="heard"
        )
        for connection in right.transport._incoming:
            connection.sweep()
        await until(lambda: all(link._silent_sweeps == 0 for link in links), what="receipts")
    assert left.node.links() == [PeerUp(2)]
    for _ in range(peer_connection.SILENT_SWEEPS_MAX + 1):
        left.transport._sweep()
    await until(lambda: PeerDown(2) in left.node.links(), what="down")


# ---- probes ---------------------------------------------------------------------------------


async def test_probe_gets_a_reply_and_is_closed(start: StartHost) -> None:
    host = await start(2, cluster_id=None)
    reply = await probe(str(host.address), 1)
    assert (reply.member_id, reply.cluster_id, reply.lists_sender) == (2, None, True)
    sock = await raw(host)
    await asyncio.get_running_loop().sock_sendall(sock, PREAMBLE + b"".join(encode(Probe(9))))
    assert len(replies_in(await read_to_end(sock))) == 1
    assert host.refused == []


async def test_probe_of_another_protocol_fails_clearly(start: StartHost) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(10)
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    with pytest.raises(ConnectionError, match="not a raftkv peer port"):
        await probe(f"127.0.0.1:{port}", 1)
    server.close()


async def test_nodelay_and_timeout_options_are_set(start: StartHost) -> None:
    left, right = await start(1), await start(2)
    await connect(left, right)
    link = left.transport._peers[2].links[Channel.CONTROL].connection
    assert link is not None
    [incoming] = [
        each
        for each in right.transport._incoming
        if each.hello is not None and each.hello.channel == Channel.CONTROL
    ]
    for connection in (link, incoming):
        sock = connection._transport.get_extra_info("socket")
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        sock = link._transport.get_extra_info("socket")
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 3000


async def test_connecting_to_a_silent_peer_times_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The kernel still accepts connections for a suspended process."""
    monkeypatch.setattr(peer_connection, "OPENING_SECONDS_MAX", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1]
        with pytest.raises(TimeoutError, match=r"within 0\.05 s"):
            await probe(f"127.0.0.1:{port}", 1)


async def test_repeated_rejections_are_counted_but_logged_once(
    start: StartHost, caplog: pytest.LogCaptureFixture
) -> None:
    """Every peer's links retry a node that lost its disk twice a second."""
    host = await start(2)
    host.refused.clear()
    for port, reason in (
        (1, RejectReason.SILENT),
        (2, RejectReason.SILENT),
        (3, RejectReason.CHECKSUM),
    ):
        host.transport.refused(reason, ("10.0.0.1", port), "cut")
    assert host.refused == [RejectReason.SILENT, RejectReason.SILENT, RejectReason.CHECKSUM]
    logged = [record.getMessage().split()[-3:] for record in caplog.records]
    assert logged == [["1)", "(silent):", "cut"], ["3)", "(checksum):", "cut"]]


# ---- a member whose disk exists twice ------------------------------------------------------------


async def test_copy_is_rejected_while_the_member_is_running(start: StartHost) -> None:
    left, member, copy = await start(1), await start(2), await start(2)
    await connect(left, member)
    copy.transport.set_peers("c1", [left.member()])
    await until(lambda: RejectReason.COPY in left.refused, what="refused")
    assert not copy.node.events
    # The member itself is accepted.
    await connect(member, left)
    member.transport.send(Channel.BULK, heartbeat(1, sender=2, receiver=1))
    await until(lambda: left.node.frames() == [heartbeat(1, sender=2, receiver=1)], what="heard")


async def test_copy_that_connects_first_is_paused_and_closed_when_the_member_appears(
    start: StartHost,
) -> None:
    left, member = await start(1), await start(2)
    place = member.member()
    await member.transport.close()
    left.transport.set_peers("c1", [place])
    copy = await start(2)
    await connect(copy, left)
    copy.transport.send(Channel.BULK, heartbeat(1, sender=2, receiver=1))
    # Replies to the member do not reach the copy either.
    left.transport.send(Channel.BULK, heartbeat(2))
    member = await start(2, port=member.address.port)
    await connect(member, left)
    await until(lambda: RejectReason.COPY in left.refused, what="cut")
    member.transport.send(Channel.BULK, heartbeat(3, sender=2, receiver=1))
    await until(lambda: bool(left.node.frames()), what="heard")
    assert left.node.frames() == [heartbeat(3, sender=2, receiver=1)]
    assert not copy.node.frames()


async def test_unconfirmed_connection_is_closed_eventually(
    start: StartHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "SWEEP_SECONDS", 0.02)
    left, member = await start(1), await start(2)
    place = member.member()
    await member.transport.close()
    left.transport.set_peers("c1", [place])
    copy = await start(2)
    copy.transport.set_peers("c1", [left.member()])
    await until(lambda: RejectReason.UNCONFIRMED in left.refused, what="cut")
    assert not left.node.frames()


@pytest.mark.parametrize(
    ("identity", "reason", "events"),
    [
        (Identity(77), RejectReason.STARTING, [IdAssigned("c1", 5, 77)]),
        (Identity(5, "c1", first_id=77), None, []),
        (Identity(78), RejectReason.WRONG_RECEIVER, []),
        (Identity(77, "c2"), RejectReason.WRONG_RECEIVER, []),
        (Identity(5, "c1", first_id=78), RejectReason.WRONG_RECEIVER, []),
    ],
)
async def test_only_the_named_disk_answers_to_a_reserved_id(identity, reason, events) -> None:
    posted: list[object] = []
    peers = PeerTransport(lambda: identity, posted.append, LowestDelay(), lambda _: None)
    refusal = peers.check_hello(Hello("c1", 1, 5, Channel.BULK, disk_id=77), None)
    assert (refusal and refusal[0], posted) == (reason, events)


async def test_canceled_attempt_leaves_no_socket_that_would_be_closed_again(start, monkeypatch):
    host, connected = await start(1), []

    async def connect_and_cancel(address, connect=peer_connection.connect):
        connected.append(await connect(address))
        attempt.cancel()
        return connected[0]

    monkeypatch.setattr(peer_connection, "connect", connect_and_cancel)
    attempt = asyncio.create_task(probe(str(host.address), 2))
    await asyncio.wait([attempt])
    await until(lambda: connected[0].fileno() == -1, what="the socket has given up its descriptor")
    monkeypatch.undo()
    assert (await probe(str(host.address), 2)).member_id == 1
