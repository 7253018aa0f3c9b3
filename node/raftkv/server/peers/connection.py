"""The peer protocol: what a connection says first, how frames are cut from a stream, its two ends.

`raftkv.server.peers.transport` decides whom to connect to, whom to hear and what to send; `probe`
is used by `raftkv.server.formation`. Nothing here outlives its socket.

A connection is opened by the node that has something to say. Both ends see:

    preamble   "RAFTKV", protocol version (u16)             from the connecting end, once
    frame      length (u32), CRC32C of these four bytes (u32), CRC32C of the body (u32),
               body (MessagePack, ``length`` bytes)

All integers are little-endian. The first frame is an `Opening`, its answer a `Reply`; then
`PeerFrame`s follow. A frame without a body is a sign of life, from the connecting end.

What does not fit is never interpreted: a wrong first byte, length, checksum or shape ends the
connection with a reason that is counted. The length has a checksum of its own: a bit of it that
turned would have the receiver wait for megabytes that take an hour to gather, on a connection that
looks alive. The sender connects anew and what was lost is for Raft to repeat.
"""

import asyncio
import socket
import ssl
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import StrEnum
from typing import Any, Final, cast

import google_crc32c
import msgspec
from typing_extensions import override

from raftkv.node.messages import PeerFrame
from raftkv.raft.messages import NodeId
from raftkv.server.addresses import parse_address
from raftkv.server.tls.contexts import PeerTls, describe

PROTOCOL_VERSION: Final = 2
MAGIC: Final = b"RAFTKV"
PREAMBLE: Final = MAGIC + struct.pack("<H", PROTOCOL_VERSION)

# The core keeps an Append near a megabyte; only one huge entry could come close to this.
BODY_BYTES_MAX: Final = 64 << 20
# Before a peer has said who it is, it may not make us buffer more than this.
OPENING_BYTES_MAX: Final = 4 << 10

_HEADER: Final = struct.Struct("<III")
_LENGTH: Final = struct.Struct("<I")
_CHECKSUMS: Final = struct.Struct("<II")


class Refused(StrEnum):
    """Why a connection was not accepted or was cut: a closed set, used as a metric's label."""

    NOT_RAFTKV = "not_raftkv"  # HTTP, TLS, noise
    VERSION = "version"
    OVERSIZED = "oversized"
    CHECKSUM = "checksum"
    MALFORMED = "malformed"
    STARTING = "starting"  # recovery has not told yet who this node is
    WRONG_RECEIVER = "wrong_receiver"  # another node was meant; addresses are crossed or reused
    WRONG_CLUSTER = "wrong_cluster"
    WRONG_SENDER = "wrong_sender"  # a frame in another name than the connection's
    SILENT = "silent"
    TOO_MANY = "too_many"
    TLS = "tls"  # no certificate of the peers' authority, or no TLS at all
    WRONG_CERTIFICATE = "wrong_certificate"  # of the authority, but not of the member it claims
    COPY = "copy"  # another process answers at the address of the member it claims to be
    UNCONFIRMED = "unconfirmed"  # nobody could be reached there, to compare it with


class ProtocolError(Exception):
    """The other end's bytes are not what the protocol allows."""

    def __init__(self, reason: Refused) -> None:
        super().__init__(reason.value)
        self.reason = reason


# ---- the first words of a connection --------------------------------------------------------


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """'I am ``sender`` of this cluster, and this is for ``receiver``', says the opening end."""

    cluster_id: str
    sender: NodeId
    receiver: NodeId
    channel: int  # a `Channel`
    incarnation: int = 0  # see `raftkv.server.peers.address_book`; 0: of a version that says none


class Probe(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Ask a node who it is. Answered by one `ProbeReply`; the connection then ends."""

    sender: NodeId


Opening = Hello | Probe


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Go ahead, says the process that answers at this address."""

    incarnation: int = 0  # as in `Hello`


class Refusal(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """No; the connection ends."""

    reason: str  # a `Refused`
    detail: str  # for a person


class ProbeReply(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """What cluster formation needs to know of a node (`raftkv.server.formation`)."""

    name: str
    member_id: NodeId
    cluster_id: str | None
    state: str
    peer_url: str
    client_url: str
    peers_digest: str | None  # of its own --peers list; None: started without
    # Whether its configuration lists the asking member; None: it knows no configuration.
    lists_sender: bool | None
    incarnation: int = 0  # as in `Hello`


Reply = Welcome | Refusal | ProbeReply

_encode = msgspec.msgpack.Encoder().encode
_decode_frame = msgspec.msgpack.Decoder(PeerFrame).decode
_opening_decoder: Final[msgspec.msgpack.Decoder[Opening]] = msgspec.msgpack.Decoder(Opening)
_reply_decoder: Final[msgspec.msgpack.Decoder[Reply]] = msgspec.msgpack.Decoder(Reply)


def encode(value: PeerFrame | Opening | Reply) -> tuple[bytes, bytes]:
    """A frame as header and body: two parts, so that a large body is not copied."""
    body = _encode(value)
    return _header_of(body), body


def _header_of(body: bytes) -> bytes:
    length = _LENGTH.pack(len(body))
    return length + _CHECKSUMS.pack(google_crc32c.value(length), google_crc32c.value(body))


SIGN_OF_LIFE: Final = _header_of(b"")


def decode_opening(body: bytes) -> Opening:
    """Raises ProtocolError."""
    try:
        return _opening_decoder.decode(body)
    except ValueError:
        raise ProtocolError(Refused.MALFORMED) from None


def decode_reply(body: bytes) -> Reply:
    """Raises ProtocolError."""
    try:
        return _reply_decoder.decode(body)
    except ValueError:
        raise ProtocolError(Refused.MALFORMED) from None


def decode_peer_frame(body: bytes) -> PeerFrame:
    """Raises ProtocolError."""
    try:
        return _decode_frame(body)
    except ValueError:
        raise ProtocolError(Refused.MALFORMED) from None


# ---- cutting a stream into frames -----------------------------------------------------------


class FrameReader:
    """Collects a connection's bytes and hands out the frames that are complete.

    Bytes may come in pieces of any size. After a ProtocolError the stream is lost: close it.
    """

    __slots__ = ("_has_preamble", "_incomplete", "_needed", "body_bytes_max")

    def __init__(self, *, expects_preamble: bool) -> None:
        self._has_preamble = not expects_preamble
        # The beginning of a frame, and how long it must be before it is worth another look.
        self._incomplete = bytearray()
        self._needed = 0
        #: The longest body accepted; the owner raises it when it knows the other end.
        self.body_bytes_max = OPENING_BYTES_MAX

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yield the bodies that ``data`` completes, empty ones left out. Raises ProtocolError.

        To be consumed to the end; ``body_bytes_max`` may be changed between two bodies.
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
                raise ProtocolError(Refused.CHECKSUM)
            if length > self.body_bytes_max:
                raise ProtocolError(Refused.OVERSIZED)
            end = offset + header_bytes + length
            if end > size:
                self._needed = end - offset
                break
            body = data[offset + header_bytes : end]
            if google_crc32c.value(body) != crc:
                raise ProtocolError(Refused.CHECKSUM)
            offset = end
            if body:
                yield body
        if offset < size:
            self._incomplete += data[offset:]

    def _check_preamble(self, data: bytes) -> bool:
        """Whether it is complete. Raises at the first byte that cannot be right."""
        if data[: len(MAGIC)] != MAGIC[: len(data)]:
            raise ProtocolError(Refused.NOT_RAFTKV)
        if len(data) < len(PREAMBLE):
            return False
        if data[: len(PREAMBLE)] != PREAMBLE:
            raise ProtocolError(Refused.VERSION)
        self._has_preamble = True
        return True


# ---- the ends of a connection ---------------------------------------------------------------

#: What `ssl.SSLSocket.getpeercert` tells of a certificate that was verified.
Certificate = Mapping[str, Any]

CONNECT_SECONDS_MAX: Final = 2.0
UNACKNOWLEDGED_SECONDS_MAX: Final = 3.0
# A connection without a byte between so many sweeps (`PeerTransport`) is dead.
SILENT_SWEEPS_MAX: Final = 5


async def open_outgoing(
    peer_url: str,
    opening: Opening,
    received: Callable[[PeerFrame], None] | None = None,
    tls: PeerTls | None = None,
) -> "Outgoing":
    """Connect and introduce ourselves. Raises OSError, ProtocolError or ValueError.

    ``received`` is given the frames that come back on the connection of a `Hello`. With ``tls``
    the peer must show a certificate that names the host of ``peer_url``.
    """
    if tls is None or not tls.encrypts:
        return await _open(peer_url, opening, received, None)
    try:
        connection = await _open(peer_url, opening, received, tls.client)
    except HungUpError:
        if not tls.may_be_plain(peer_url):
            raise
        return await _open(peer_url, opening, received, None)
    tls.require_tls(peer_url)
    return connection


class HungUpError(ConnectionResetError):
    """The peer ended the connection in the middle of the TLS handshake, without a word of TLS."""


async def _open(
    peer_url: str,
    opening: Opening,
    received: Callable[[PeerFrame], None] | None,
    tls: ssl.SSLContext | None,
) -> "Outgoing":
    address = parse_address(peer_url)
    loop = asyncio.get_running_loop()
    connection: Outgoing | None = None
    try:
        # Also bounds the name look-up, which has time limits of its own.
        async with asyncio.timeout(CONNECT_SECONDS_MAX):
            _, connection = await loop.create_connection(
                lambda: Outgoing(opening, received),
                address.host,
                address.port,
                ssl=tls,
                server_hostname=None if tls is None else address.host,
            )
            connection.write((PREAMBLE, *encode(opening)))
            reply = await connection.reply
    except BaseException as error:
        if connection is not None:
            connection.abort()
        if isinstance(error, TimeoutError):
            raise TimeoutError(f"no answer within {CONNECT_SECONDS_MAX:g} s") from None
        if isinstance(error, ssl.SSLError):
            raise ConnectionError(f"TLS: {describe(error)}") from None
        was_reset = isinstance(error, ConnectionError) and not isinstance(
            error, ConnectionRefusedError
        )
        if was_reset and connection is None and tls is not None:
            raise HungUpError("the peer hung up during the TLS handshake") from None
        raise
    if isinstance(reply, Refusal):
        connection.abort()
        raise ConnectionRefusedError(f"{reply.reason}: {reply.detail}")
    connection.opening_reply = reply
    return connection


async def probe(peer_url: str, sender: NodeId, tls: PeerTls | None = None) -> ProbeReply:
    """Ask the node at ``peer_url`` who it is. Raises OSError (also TimeoutError) or ValueError."""
    try:
        connection = await open_outgoing(peer_url, Probe(sender), tls=tls)
    except ProtocolError as error:
        raise ConnectionError(f"not a raftkv peer port of this version: {error}") from None
    connection.abort()
    if not isinstance(connection.opening_reply, ProbeReply):
        raise ConnectionError("the node did not say who it is")
    return connection.opening_reply


class Connection(asyncio.Protocol):
    """What both ends have in common."""

    def __init__(self, reader: FrameReader) -> None:
        self._reader = reader
        self._transport: asyncio.Transport

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports are no subclass of asyncio's.
        self._transport = cast("asyncio.Transport", transport)
        _set_socket_options(transport.get_extra_info("socket"))

    def write(self, parts: Iterable[bytes]) -> None:
        """Send bytes as they are."""
        self._transport.writelines(parts)

    def send(self, frame: PeerFrame, queue_bytes_max: int) -> bool:
        """Whether ``frame`` was taken: not when more than ``queue_bytes_max`` wait already."""
        if self._transport.is_closing() or self.queued_bytes() > queue_bytes_max:
            return False
        self.write(encode(frame))
        return True

    @property
    def is_plain(self) -> bool:
        """Whether it is not encrypted."""
        return self._transport.get_extra_info("sslcontext") is None

    def queued_bytes(self) -> int:
        """What the kernel has not taken yet."""
        return self._transport.get_write_buffer_size()

    def abort(self) -> None:
        """End it at once."""
        self._transport.abort()


class Outgoing(Connection):
    """The end that connected: introduces itself, then sends, and hears what comes back."""

    def __init__(self, opening: Opening, received: Callable[[PeerFrame], None] | None) -> None:
        super().__init__(FrameReader(expects_preamble=False))
        self._opening = opening
        self._received = received
        loop = asyncio.get_running_loop()
        self.reply: asyncio.Future[Reply] = loop.create_future()
        self.opening_reply: Reply | None = None
        self.ended: asyncio.Future[None] = loop.create_future()

    @override
    def data_received(self, data: bytes) -> None:
        try:
            for body in self._reader.feed(data):
                if self.reply.done():
                    self._on_frame(body)
                else:
                    self._on_reply(decode_reply(body))
        except ProtocolError as error:
            if not self.reply.done():
                self.reply.set_exception(error)
            self.abort()

    def _on_reply(self, reply: Reply) -> None:
        if isinstance(reply, Welcome):
            self._reader.body_bytes_max = BODY_BYTES_MAX
        self.reply.set_result(reply)

    def _on_frame(self, body: bytes) -> None:
        frame, opening = decode_peer_frame(body), self._opening
        if self._received is None or not isinstance(opening, Hello):
            raise ProtocolError(Refused.MALFORMED)
        if (frame.sender, frame.receiver) != (opening.receiver, opening.sender):
            raise ProtocolError(Refused.WRONG_SENDER)
        self._received(frame)

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        if not self.reply.done():
            self.reply.set_exception(exc or ConnectionResetError("the peer hung up"))
            self.reply.exception()  # whoever waited may have been cancelled
        if not self.ended.done():
            self.ended.set_result(None)


def _set_socket_options(sock: socket.socket) -> None:
    """Small frames at once, and dead peers found in seconds. Options a system lacks are left."""
    wanted = [
        (socket.IPPROTO_TCP, "TCP_NODELAY", 1),
        (socket.SOL_SOCKET, "SO_KEEPALIVE", 1),
        (socket.IPPROTO_TCP, "TCP_KEEPIDLE", 2),
        (socket.IPPROTO_TCP, "TCP_KEEPINTVL", 1),
        (socket.IPPROTO_TCP, "TCP_KEEPCNT", 3),
        (socket.IPPROTO_TCP, "TCP_USER_TIMEOUT", int(UNACKNOWLEDGED_SECONDS_MAX * 1000)),
    ]
    for level, name, value in wanted:
        option = getattr(socket, name, None)
        if option is not None:
            sock.setsockopt(level, option, value)
