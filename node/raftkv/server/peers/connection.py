"""The wire format of the peer protocol, and the connections that carry it.

`transport` decides which peers to connect to and what to send. The sending node opens the
connection:

    preamble   "RAFTKV", protocol version (u16)             from the connecting end, once
    frame      length (u32), CRC32C of these four bytes (u32), CRC32C of the body (u32),
               body (MessagePack, ``length`` bytes)

All integers are little-endian. The first frame is an `Opening`, which gets a `Reply`; `PeerFrame`s
follow. The connecting end sends empty frames as keepalives. The other end sends receipts, whose
body is the number of bytes that it has received (`raftkv.server.peers.flow`).

A wrong first byte, length, checksum or structure closes the connection, and the reason is counted.
The length has its own checksum, because a flipped bit would make the receiver wait an hour for
megabytes on a connection that looks alive. The sender reconnects, and Raft retransmits what was
lost.
"""

import asyncio
import ssl
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import StrEnum
from functools import partial
from typing import Any, Final, cast, override

import google_crc32c
import msgspec

from raftkv.node.messages import PeerFrame
from raftkv.raft.messages import NodeId
from raftkv.server.net.addresses import parse_address
from raftkv.server.net.sockets import limit_unacknowledged, send_immediately
from raftkv.server.peers.flow import Flow, Part
from raftkv.server.peers.resolver import connect
from raftkv.server.tls.contexts import PeerTls, describe

PROTOCOL_VERSION: Final = 2
MAGIC: Final = b"RAFTKV"
PREAMBLE: Final = MAGIC + struct.pack("<H", PROTOCOL_VERSION)

# Raft keeps an Append near one megabyte; only a single huge entry comes close to this limit.
BODY_BYTES_MAX: Final = 64 << 20
# The most that a peer can make us buffer before it has identified itself.
OPENING_BYTES_MAX: Final = 4 << 10

_HEADER: Final = struct.Struct("<III")
HEADER_BYTES: Final = _HEADER.size
_LENGTH: Final = struct.Struct("<I")
_CHECKSUMS: Final = struct.Struct("<II")


class RejectReason(StrEnum):
    """Why a connection was rejected or closed. The values are metric labels."""

    NOT_RAFTKV = "not_raftkv"  # HTTP, TLS, noise
    VERSION = "version"
    OVERSIZED = "oversized"
    CHECKSUM = "checksum"
    MALFORMED = "malformed"
    STARTING = "starting"  # recovery has not loaded this node's identity yet
    WRONG_RECEIVER = "wrong_receiver"  # meant for another node: a swapped or reused address
    WRONG_CLUSTER = "wrong_cluster"
    WRONG_SENDER = "wrong_sender"  # a frame whose sender differs from the Hello's
    SILENT = "silent"
    TOO_MANY = "too_many"
    TLS = "tls"  # no certificate from the peer CA, or no TLS at all
    WRONG_CERTIFICATE = "wrong_certificate"  # from the peer CA, but for another host
    COPY = "copy"  # a different process runs at the claimed member's address
    UNCONFIRMED = "unconfirmed"  # the member's address could not be reached to verify the sender


class ProtocolError(Exception):
    """The other end violated the peer protocol."""

    def __init__(self, reason: RejectReason) -> None:
        super().__init__(reason.value)
        self.reason = reason


# ---- handshake ------------------------------------------------------------------------------


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The connecting end's cluster and identity, and the member that it wants to reach."""

    cluster_id: str
    sender: NodeId
    receiver: NodeId
    channel: int  # a `Channel`
    incarnation: int = 0  # see `address_book`
    disk_id: NodeId = 0  # the receiver's `Member.disk_id`
    wants_receipts: bool = True  # always true
    needs_credentials: bool = False  # of its clients; see `raftkv.server.auth.closed`


class Probe(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A request for a node's identity. The connection closes after the `ProbeReply`."""

    sender: NodeId


Opening = Hello | Probe


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Accepts a `Hello`."""

    incarnation: int = 0  # as in `Hello`


class Refusal(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """Rejects an opening, after which the connection closes."""

    reason: str  # a `RejectReason`
    detail: str  # human-readable


class ProbeReply(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """A node's identity and state, as needed to form a cluster."""

    name: str
    member_id: NodeId
    cluster_id: str | None
    state: str
    peer_url: str
    client_url: str
    peers_digest: str | None  # the digest of its --peers list, if it has one
    # Whether its configuration contains the sender of the probe; None without a configuration.
    lists_sender: bool | None
    incarnation: int = 0  # as in `Hello`
    disk_id: NodeId = 0  # `Identity.disk_id`


Reply = Welcome | Refusal | ProbeReply

_encode = msgspec.msgpack.Encoder().encode
_decode_frame = msgspec.msgpack.Decoder(PeerFrame).decode
_decode_returned = msgspec.msgpack.Decoder(PeerFrame | int).decode
_opening_decoder: Final[msgspec.msgpack.Decoder[Opening]] = msgspec.msgpack.Decoder(Opening)
_reply_decoder: Final[msgspec.msgpack.Decoder[Reply]] = msgspec.msgpack.Decoder(Reply)


def encode(value: PeerFrame | Opening | Reply | int) -> tuple[bytes, bytes]:
    """Return a frame's header and body, separately so that a large body is not copied."""
    body = _encode(value)
    length = _LENGTH.pack(len(body))
    return length + _CHECKSUMS.pack(google_crc32c.value(length), google_crc32c.value(body)), body


# The header of an empty body, whose checksum is 0.
KEEPALIVE_FRAME: Final = _LENGTH.pack(0) + _CHECKSUMS.pack(google_crc32c.value(_LENGTH.pack(0)), 0)


def decode_opening(body: bytes) -> Opening:
    try:
        return _opening_decoder.decode(body)
    except ValueError:
        raise ProtocolError(RejectReason.MALFORMED) from None


def decode_reply(body: bytes) -> Reply:
    try:
        return _reply_decoder.decode(body)
    except ValueError:
        raise ProtocolError(RejectReason.MALFORMED) from None


def decode_peer_frame(body: bytes) -> PeerFrame:
    try:
        return _decode_frame(body)
    except ValueError:
        raise ProtocolError(RejectReason.MALFORMED) from None


# ---- framing --------------------------------------------------------------------------------


class FrameReader:
    """Splits a byte stream into frames. After a ProtocolError, close the connection."""

    __slots__ = ("_has_preamble", "_incomplete", "_needed", "body_bytes_max")

    def __init__(self, *, expects_preamble: bool) -> None:
        self._has_preamble = not expects_preamble
        # The start of an incomplete frame, and the size it must reach before it is parsed again.
        self._incomplete = bytearray()
        self._needed = 0
        #: The maximum body size. It is increased once the other end has identified itself.
        self.body_bytes_max = OPENING_BYTES_MAX

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yield the non-empty bodies that ``data`` completes. Raises ProtocolError.

        The caller must exhaust the iterator, and may change ``body_bytes_max`` between bodies.
        """
        if self._incomplete:
            self._incomplete += data
            if len(self._incomplete) < self._needed:
                return
            data = bytes(self._incomplete)
            self._incomplete.clear()
        self._needed = 0
        offset, size, header_bytes = 0, len(data), _HEADER.size
        if not self._has_preamble:
            if not self._check_preamble(data):
                self._incomplete += data
                return
            offset = len(PREAMBLE)
        while size - offset >= header_bytes:
            length, length_crc, crc = _HEADER.unpack_from(data, offset)
            if google_crc32c.value(data[offset : offset + _LENGTH.size]) != length_crc:
                raise ProtocolError(RejectReason.CHECKSUM)
            if length > self.body_bytes_max:
                raise ProtocolError(RejectReason.OVERSIZED)
            end = offset + header_bytes + length
            if end > size:
                self._needed = end - offset
                break
            body = data[offset + header_bytes : end]
            if google_crc32c.value(body) != crc:
                raise ProtocolError(RejectReason.CHECKSUM)
            offset = end
            if body:
                yield body
        if offset < size:
            self._incomplete += data[offset:]

    def _check_preamble(self, data: bytes) -> bool:
        """Return whether the preamble is complete. Raise at the first wrong byte."""
        if data[: len(MAGIC)] != MAGIC[: len(data)]:
            raise ProtocolError(RejectReason.NOT_RAFTKV)
        if len(data) < len(PREAMBLE):
            return False
        if data[: len(PREAMBLE)] != PREAMBLE:
            raise ProtocolError(RejectReason.VERSION)
        self._has_preamble = True
        return True


# ---- connections ----------------------------------------------------------------------------

#: A verified certificate, as returned by `ssl.SSLSocket.getpeercert`.
Certificate = Mapping[str, Any]

# The TLS handshake and the opening take up to three round trips.
OPENING_SECONDS_MAX: Final = 5.0
# During a partition, TCP backs off exponentially. Afterward, a new connection works sooner than the
# old one would, so a connection is closed once its data has been unacknowledged for this long.
UNACKNOWLEDGED_SECONDS_MAX: Final = 3.0
# A connection that receives nothing for this many sweeps of `PeerTransport` is dead.
SILENT_SWEEPS_MAX: Final = 5


async def open_outgoing(
    peer_url: str,
    opening: Opening,
    received: Callable[[PeerFrame, int], None] | None = None,
    tls: PeerTls | None = None,
    congested_flows: set[Flow] | None = None,
) -> Outgoing:
    """Connect and send ``opening``. Raises OSError, ProtocolError or ValueError.

    ``received`` gets each frame that comes back, and its size. With ``tls``, the peer's
    certificate must match the host of ``peer_url``. ``congested_flows`` are this node's
    connections that may have filled a network queue; the new one adds and removes itself.
    """
    if congested_flows is None:
        congested_flows = set()
    create = partial(Outgoing, opening, received, congested_flows)
    context = tls.client if tls is not None and tls.encrypts else None
    address = parse_address(peer_url)
    loop = asyncio.get_running_loop()
    connection: Outgoing | None = None
    sock = await connect(address)
    try:
        async with asyncio.timeout(OPENING_SECONDS_MAX):
            _, connection = await loop.create_connection(
                create,
                sock=sock,
                ssl=context,
                server_hostname=None if context is None else address.host,
            )
            connection.write((PREAMBLE, *encode(opening)))
            reply = await connection.reply
    except BaseException as error:
        was_connected = connection is not None
        if connection is not None:
            connection.abort()
            # The connection stores the error, whose traceback holds this variable: a cycle.
            connection = None
        if isinstance(error, TimeoutError):
            raise TimeoutError(f"no reply within {OPENING_SECONDS_MAX:g} s") from None
        if isinstance(error, ssl.SSLError):
            raise ConnectionError(f"TLS: {describe(error)}") from None
        was_reset = isinstance(error, ConnectionError) and not isinstance(
            error, ConnectionRefusedError
        )
        if was_reset and not was_connected and context is not None:
            raise ConnectionResetError("the peer disconnected during the TLS handshake") from None
        raise
    if isinstance(reply, Refusal):
        connection.abort()
        raise ConnectionRefusedError(f"{reply.reason}: {reply.detail}")
    connection.opening_reply = reply
    return connection


async def probe(peer_url: str, sender: NodeId, tls: PeerTls | None = None) -> ProbeReply:
    """Request the identity of the node at ``peer_url``. Raises OSError or ValueError."""
    try:
        connection = await open_outgoing(peer_url, Probe(sender), tls=tls)
    except ProtocolError as error:
        raise ConnectionError(f"not a raftkv peer port of this version: {error}") from None
    connection.abort()
    if not isinstance(connection.opening_reply, ProbeReply):
        raise ConnectionError("the node did not identify itself")
    return connection.opening_reply


class Connection(asyncio.Protocol):
    """The base class of both ends of a peer connection."""

    def __init__(self, reader: FrameReader) -> None:
        self._reader = reader
        self._transport: asyncio.Transport
        self._silent_sweeps = 0

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not subclass asyncio's.
        self._transport = cast("asyncio.Transport", transport)
        send_immediately(transport)

    def write(self, parts: Sequence[Part]) -> None:
        if not self._transport.is_closing():
            self._transport.writelines(parts)

    def send(self, frame: PeerFrame, queue_bytes_max: int) -> int:
        """Send ``frame`` and return its size, or 0 if the queue exceeds ``queue_bytes_max``."""
        if self._transport.is_closing() or self.queued_bytes() > queue_bytes_max:
            return 0
        parts = encode(frame)
        self.write(parts)
        return HEADER_BYTES + len(parts[1])

    @property
    def is_plain(self) -> bool:
        """Whether the connection is unencrypted."""
        return self._transport.get_extra_info("sslcontext") is None

    def queued_bytes(self) -> int:
        """Return the number of bytes not yet passed to the kernel."""
        return self._transport.get_write_buffer_size()

    def abort(self) -> None:
        self._transport.abort()


class Outgoing(Connection):
    """The connecting end: sends the opening and then frames, and receives replies."""

    def __init__(
        self,
        opening: Opening,
        received: Callable[[PeerFrame, int], None] | None,
        congested_flows: set[Flow],
    ) -> None:
        super().__init__(FrameReader(expects_preamble=False))
        self.opening = opening
        self._received = received
        loop = asyncio.get_running_loop()
        self.reply: asyncio.Future[Reply] = loop.create_future()
        self.opening_reply: Reply | None = None
        self.ended: asyncio.Future[None] = loop.create_future()
        self._flow = Flow(super().write, loop.time, congested_flows)

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        limit_unacknowledged(transport.get_extra_info("socket"), UNACKNOWLEDGED_SECONDS_MAX)

    @override
    def write(self, parts: Sequence[Part]) -> None:
        self._flow.send(parts, sum(map(len, parts)))

    @override
    def queued_bytes(self) -> int:
        return self._flow.backlog_bytes + self._transport.get_write_buffer_size()

    def sweep(self) -> None:
        """Send a keepalive, or close the connection if the receipts have stopped."""
        self._silent_sweeps += 1
        if self._silent_sweeps > SILENT_SWEEPS_MAX:
            self.abort()
        elif not self.queued_bytes():
            self.write((KEEPALIVE_FRAME,))

    @override
    def data_received(self, data: bytes) -> None:
        self._silent_sweeps = 0
        try:
            for body in self._reader.feed(data):
                if self.reply.done():
                    self._on_frame(body)
                else:
                    self._on_reply(decode_reply(body))
        except ProtocolError as error:
            if not self.reply.done():
                # The traceback of `error` refers to `self`, so storing it would make a cycle.
                self.reply.set_exception(ProtocolError(error.reason))
            self.abort()

    def _on_reply(self, reply: Reply) -> None:
        if isinstance(reply, Welcome):
            self._reader.body_bytes_max = BODY_BYTES_MAX
        self.reply.set_result(reply)

    def _on_frame(self, body: bytes) -> None:
        try:
            frame, opening = _decode_returned(body), self.opening
        except ValueError:
            raise ProtocolError(RejectReason.MALFORMED) from None
        if isinstance(frame, int):
            self._flow.on_receipt(frame)
            return
        if self._received is None or not isinstance(opening, Hello):
            raise ProtocolError(RejectReason.MALFORMED)
        if (frame.sender, frame.receiver) != (opening.receiver, opening.sender):
            raise ProtocolError(RejectReason.WRONG_SENDER)
        self._received(frame, HEADER_BYTES + len(body))

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._flow.close()
        if not self.reply.done():
            self.reply.set_exception(exc or ConnectionResetError("the peer disconnected"))
            self.reply.exception()  # the waiter may have been canceled, so mark it retrieved
        if not self.ended.done():
            self.ended.set_result(None)
