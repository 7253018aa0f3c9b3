"""Fuzz targets for peer input, from a connection's first byte to a message's content."""

from typing import Any, cast

import google_crc32c

from raftkv.node.requests.writes import _decode_reply, _is_command
from raftkv.raft.configuration import decode_config_change
from raftkv.raft.messages import Append as AppendMessage
from raftkv.raft.messages import Entry, EntryType, NodeId, decode_conf_state, is_plausible
from raftkv.server.peers.connection import (
    PREAMBLE,
    Certificate,
    FrameReader,
    Hello,
    ProbeReply,
    ProtocolError,
    RejectReason,
    Reply,
    decode_opening,
    decode_peer_frame,
    decode_reply,
    encode,
)
from raftkv.server.peers.transport import Incoming
from tests.fuzz.support import Sink, Taken, must


class _Owner:
    """The receiving side of peer connections, which accepts any caller that knows our name."""

    incarnation = 7

    def opened(self, connection: Incoming) -> tuple[RejectReason, str] | None:
        return None

    def check_hello(
        self, hello: Hello, certificate: Certificate | None
    ) -> tuple[RejectReason, str] | None:
        return None if hello.receiver == 2 else (RejectReason.WRONG_RECEIVER, "not me")

    def accepted(self, connection: Incoming, hello: Hello) -> None: ...

    def reply_to_probe(self, sender: NodeId) -> Reply:
        return ProbeReply("n", 2, None, "running", "h:1", "http://h:2", None, None)

    def received(self, frame: Any, size: int) -> None:
        assert frame.receiver == 2

    def refused(self, reason: RejectReason, origin: object, detail: str) -> None:
        assert reason in RejectReason

    def closed(self, connection: Incoming) -> None: ...


def peer_stream(data: bytes) -> None:
    """Feed a peer connection, which must either accept the frames or close."""
    taken = Taken(data)
    mode, step = taken.number(1), taken.number(1) + 1
    content = taken.rest
    if mode % 4:
        bodies = taken.pieces()
        content = PREAMBLE if mode % 4 == 1 else b""
        for body in bodies:
            length = len(body).to_bytes(4, "little")
            content += length + google_crc32c.value(length).to_bytes(4, "little")
            content += google_crc32c.value(body).to_bytes(4, "little") + body
    if mode % 4 == 2:
        reader = FrameReader(expects_preamble=False)
        try:
            for start in range(0, len(content), step):
                for body in reader.feed(content[start : start + step]):
                    decode_reply(body)
        except ProtocolError as error:
            must(error.reason in RejectReason)
        return
    if mode % 4 == 3:
        content = PREAMBLE + b"".join(encode(Hello("c1", 1, 2, 0))) + content
    connection, sink = Incoming(_Owner()), Sink()
    connection.connection_made(sink)
    for start in range(0, len(content), step):
        if not sink.is_closed:
            connection.data_received(content[start : start + step])
    connection.connection_lost(None)


def peer_message(data: bytes) -> None:
    """A body behind its checksum: decoded or refused, and plausible or dropped, never a crash."""
    for decode in (decode_opening, decode_reply):
        try:
            decode(data)
        except ProtocolError:
            continue
    assert _is_command(data) in (True, False)
    assert _decode_reply(data) is not None
    try:
        frame = decode_peer_frame(data)
    except ProtocolError:
        return
    for message in frame.messages:
        if hasattr(message, "receiver"):
            is_plausible(cast("Any", message), 2)
    assert decode_peer_frame(encode(frame)[1]) == frame


def configuration(data: bytes) -> None:
    """Decode the data of a configuration entry, and a request to change one."""
    entry = Entry(1, 2, EntryType.CONFIG, data)
    message = AppendMessage(1, 2, 1, 1, 1, 1, 0, (entry,))
    if is_plausible(message, 2):
        assert decode_conf_state(data).voters
    try:
        decode_config_change(data)
    except ValueError as error:
        must(str(error))
