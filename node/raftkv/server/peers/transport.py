"""The links between nodes: sockets, reconnecting, identity checks, bounded queues.

Owns every peer socket. Called by the driver (`send`, `set_peers`) and the process (`listen`,
`close`); tells what happens as events (`FrameReceived`, `PeerUp`, `PeerDown`). Knows frames, not
what is in them. All on the event loop's thread.

A node opens three connections to each peer of its configuration (bulk, control and snapshot:
`Channel`), and sends on them; whom it does not know, it answers on the connection that
brought the question. Each peer is found by name: every attempt resolves it anew, attempts are at
most half a second apart. Delivery is what TCP gives while a connection lives and nothing beyond:
Raft repeats what matters.

A dead or half-open connection is found three ways: what was sent stays unacknowledged
(TCP_USER_TIMEOUT), the peer's kernel is gone (keepalive), or the sender's signs of life stop.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable
from random import Random
from typing import Final

from typing_extensions import override

from raftkv.node.events import FrameReceived, PeerDown, PeerUp
from raftkv.node.messages import Channel, PeerFrame
from raftkv.raft.messages import Member, NodeId
from raftkv.server.addresses import Address, parse_address
from raftkv.server.listening import ListeningSockets, listen
from raftkv.server.peers.address_book import AddressBook, Caller
from raftkv.server.peers.connection import (
    BODY_BYTES_MAX,
    SIGN_OF_LIFE,
    SILENT_SWEEPS_MAX,
    Certificate,
    Connection,
    FrameReader,
    Hello,
    Opening,
    Outgoing,
    Probe,
    ProbeReply,
    ProtocolError,
    Refusal,
    Refused,
    Reply,
    Welcome,
    decode_opening,
    decode_peer_frame,
    encode,
    open_outgoing,
)
from raftkv.server.tls.contexts import PeerTls, names_host
from raftkv.storage.identity import Identity

_LOG: Final = logging.getLogger(__name__)

# What may wait in a connection's buffer before frames are dropped. Control traffic that has
# waited is worthless; bulk is bounded by the core's flow control long before.
QUEUE_BYTES_MAX: Final = {
    Channel.BULK: 32 << 20,
    Channel.CONTROL: 1 << 20,
    Channel.SNAPSHOT: 16 << 20,
}
RETRY_SECONDS_MIN: Final = 0.05
RETRY_SECONDS_MAX: Final = 0.5
SWEEP_SECONDS: Final = 1.0
# A refusal of one kind is logged once in this time: a refused peer usually tries for ever.
TELL_AGAIN_SECONDS: Final = 30.0
# Connections of which it is not known yet who is at the other end.
STRANGERS_MAX: Final = 64


class PeerTransport:
    """All peer connections of one node."""

    def __init__(
        self,
        identity: Callable[[], Identity | None],
        post: Callable[[FrameReceived | PeerUp | PeerDown], None],
        rng: Random,
        count_refused: Callable[[Refused], None],
    ) -> None:
        """``identity`` says who this node is; None until recovery has told."""
        #: How links are encrypted; to be set before the first use. None: they are not.
        self.tls: PeerTls | None = None
        self._identity = identity
        self._post = post
        self._rng = rng
        self._count_refused = count_refused
        self._loop = asyncio.get_running_loop()
        #: Of this process, for others to tell it from a copy of its disk.
        self.incarnation = 1 + rng.getrandbits(62)
        self._address_book = AddressBook()
        self._peers: dict[NodeId, _Peer] = {}
        self._incoming: set[Incoming] = set()
        # The latest connection from each peer: only its end means that answers may be lost.
        self._latest: dict[tuple[NodeId, int], Incoming] = {}
        self._listening: ListeningSockets | None = None
        self._answer_probe: Callable[[NodeId], ProbeReply | None] = lambda _: None
        self._sweep_timer: asyncio.TimerHandle | None = None
        # When a refusal of this kind was logged last; bounded, as the reasons are.
        self._told_at: dict[Refused, float] = {}
        #: Frames not sent because the peer was not connected or its queue was full.
        self.frames_dropped = 0

    async def listen(
        self, address: Address, answer_probe: Callable[[NodeId], ProbeReply | None]
    ) -> Address:
        """Accept peers; returns the address bound. Raises OSError.

        ``answer_probe`` says who this node is, given who asks; None until recovery has told.
        """
        self._answer_probe = answer_probe
        tls = None if self.tls is None else self.tls.server
        if tls is not None:
            tls.on_silence = self._silent
        self._listening = await listen(address, self._admit, tls)
        self._sweep_timer = self._loop.call_later(SWEEP_SECONDS, self._sweep)
        return Address(address.host, self._listening.port)

    def _admit(self, opening: int) -> "Incoming | None":
        return Incoming(self) if opening < STRANGERS_MAX else None

    def set_peers(self, cluster_id: str, members: Iterable[Member]) -> None:
        """Keep connections to exactly these members, at the addresses they have now."""
        wanted = {member.id: member for member in members}
        for peer_id, peer in list(self._peers.items()):
            member = wanted.get(peer_id)
            if member is None or peer.is_changed(cluster_id, member):
                self._drop_peer(peer_id)
        own = self._identity()
        assert own is not None, "a node knows its own id before it knows peers"
        for member in wanted.values():
            if member.id not in self._peers:
                self._peers[member.id] = _Peer(self, cluster_id, own.member_id, member)

    def send(self, channel: Channel, frame: PeerFrame) -> None:
        """Send to ``frame.receiver``, or drop: see `Send`."""
        queue_bytes_max = QUEUE_BYTES_MAX[channel]
        peer = self._peers.get(frame.receiver)
        link = None if peer is None else peer.links[channel]
        connection: Outgoing | Incoming | None = None if link is None else link.connection
        if connection is None:
            # Whoever wrote to us can be answered on its own connection: so does a node that
            # knows no configuration yet, and hence no address of the leader that feeds it.
            connection = self._latest.get((frame.receiver, channel))
        if connection is None or not connection.send(frame, queue_bytes_max):
            self.frames_dropped += 1

    def connected(self) -> frozenset[NodeId]:
        """The peers that are up."""
        return frozenset(peer_id for peer_id, peer in self._peers.items() if peer.is_up)

    @property
    def plain_links(self) -> int:
        """How many connections from and to members are not encrypted."""
        links = [link.connection for peer in self._peers.values() for link in peer.links.values()]
        heard = [each for (sender, _), each in self._latest.items() if sender in self._peers]
        return sum(each is not None and each.is_plain for each in (*links, *heard))

    async def close(self) -> None:
        """End all connections; no event comes after this began."""
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        if self._listening is not None:
            self._listening.close()
        for peer_id in list(self._peers):
            self._drop_peer(peer_id)
        for connection in list(self._incoming):
            connection.abort()

    # ---- what links and connections tell ----------------------------------------------------

    def _drop_peer(self, peer_id: NodeId) -> None:
        peer = self._peers.pop(peer_id)
        peer.close()
        self._address_book.forget(peer_id)
        if peer.is_up:
            self._post(PeerDown(peer_id))

    def link_changed(self, peer: "_Peer") -> None:
        """A link of ``peer`` came up or broke."""
        if self._peers.get(peer.member.id) is not peer:
            return
        connections = [link.connection for link in peer.links.values()]
        if not any(connections):
            self._address_book.lost(peer.member.id)
        is_up = all(connections)
        if is_up == peer.is_up:
            return
        peer.is_up = is_up
        peer.last_failure = ""
        _LOG.info("peer %s is %s", peer.member.name, "connected" if is_up else "disconnected")
        self._post(PeerUp(peer.member.id) if is_up else PeerDown(peer.member.id))

    def answered(self, peer: "_Peer", incarnation: int) -> None:
        """This process answers at the address of ``peer``: no other one is heard as the member."""
        self._address_book.reached(peer.member.id, incarnation)
        for connection in list(self._incoming):
            hello = connection.hello
            if hello is not None and hello.sender == peer.member.id:
                if hello.incarnation == incarnation:
                    self._hear(connection, hello)
                else:
                    connection.cut(Refused.COPY, _of_copy(peer.member))

    def _hear(self, connection: "Incoming", hello: Hello) -> None:
        """``connection`` is from now on the way in of one peer's channel."""
        self._latest[hello.sender, hello.channel] = connection
        connection.confirm()

    def refused(self, reason: Refused, origin: object, detail: str) -> None:
        """Count and, not too often, tell that a connection from ``origin`` was cut."""
        self._count_refused(reason)
        now = self._loop.time()
        if now - self._told_at.get(reason, float("-inf")) >= TELL_AGAIN_SECONDS:
            self._told_at[reason] = now
            _LOG.warning("connection from %s cut (%s): %s", origin, reason.value, detail)

    def _silent(self) -> None:
        """Somebody connected and said nothing, so it is not known what would be spoken."""
        self.refused(Refused.SILENT, "an unknown address", "it said nothing")

    def handshake_failed(self, reason: str) -> None:
        """Somebody connected who cannot show a certificate of the peers' authority."""
        self.refused(Refused.TLS, "an unknown address", reason)

    def check_hello(
        self, hello: Hello, certificate: Certificate | None
    ) -> tuple[Refused, str] | None:
        """Why the connection is not for this node, or None.

        A node without a cluster lets anybody talk who knows its random id; what makes it adopt
        the sender's cluster is decided by the node.
        """
        own = self._identity()
        if own is None:
            return Refused.STARTING, "the node is starting"
        member_id, cluster_id = own.member_id, own.cluster_id
        if hello.receiver != member_id:
            detail = f"meant for member {hello.receiver:016x}, this is {member_id:016x}"
            return Refused.WRONG_RECEIVER, detail
        if cluster_id is not None and hello.cluster_id != cluster_id:
            detail = f"meant for cluster {hello.cluster_id}, this is {cluster_id}"
            return Refused.WRONG_CLUSTER, detail
        peer = self._peers.get(hello.sender)
        if peer is None:
            return None
        if certificate is not None:
            host = parse_address(peer.member.peer_url).host
            if not names_host(certificate, host):
                detail = f"the certificate does not name {host}, the host of {peer.member.name}"
                return Refused.WRONG_CERTIFICATE, detail
        if self._address_book.who_calls(hello.sender, hello.incarnation) is Caller.COPY:
            return Refused.COPY, _of_copy(peer.member)
        return None

    def opened(self, connection: "Incoming") -> tuple[Refused, str] | None:
        """A connection was accepted by the kernel; why it may not stay, or None."""
        strangers = sum(1 for other in self._incoming if other.hello is None)
        self._incoming.add(connection)
        if strangers >= STRANGERS_MAX:
            return Refused.TOO_MANY, "too many connections that have not said who they are"
        return None

    def greeted(self, connection: "Incoming", hello: Hello) -> None:
        """``connection`` was accepted, and is heard as soon as it is known whose it is."""
        peer = self._peers.get(hello.sender)
        if (
            peer is None
            or self._address_book.who_calls(hello.sender, hello.incarnation) is Caller.MEMBER
        ):
            self._hear(connection, hello)
            return
        connection.wait()
        for link in peer.links.values():
            link.hurry()

    def received(self, frame: PeerFrame) -> None:
        """A frame came in."""
        self._post(FrameReceived(frame))

    def answer_probe(self, sender: NodeId) -> Reply:
        """The answer to a probe."""
        reply = self._answer_probe(sender)
        return reply or Refusal(Refused.STARTING.value, "the node is starting")

    def closed(self, connection: "Incoming") -> None:
        """A connection ended."""
        self._incoming.discard(connection)
        hello = connection.hello
        if hello is None or self._latest.get((hello.sender, hello.channel)) is not connection:
            return
        del self._latest[hello.sender, hello.channel]
        peer = self._peers.get(hello.sender)
        if peer is not None and peer.is_up:
            # Answers on their way to us are lost as well: what waits for them is unknown. We
            # can still send, so the peer is down and up again.
            self._post(PeerDown(hello.sender))
            self._post(PeerUp(hello.sender))

    # ---- signs of life ----------------------------------------------------------------------

    def _sweep(self) -> None:
        """Give and expect signs of life.

        Counts sweeps, not seconds: when this process was stopped or slow, one late sweep must
        not make all its connections look dead.
        """
        self._sweep_timer = self._loop.call_later(SWEEP_SECONDS, self._sweep)
        for peer in self._peers.values():
            for link in peer.links.values():
                link.show_life()
        for connection in list(self._incoming):
            connection.count_silence()

    def retry_seconds(self, failures: int) -> float:
        """How long to wait before the next attempt to connect."""
        ceiling = min(RETRY_SECONDS_MAX, RETRY_SECONDS_MIN * 2 ** min(failures, 10))
        return self._rng.uniform(ceiling / 2, ceiling)


class Incoming(Connection):
    """The receiving end: checks who speaks, then hands frames on."""

    def __init__(self, owner: "PeerTransport") -> None:
        super().__init__(FrameReader(expects_preamble=True))
        self._owner = owner
        self._silent_sweeps = 0
        self._is_cut = False
        self.hello: Hello | None = None  # once it is accepted
        self._is_waiting = False  # accepted, and not to be heard before `confirm`

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        refusal = self._owner.opened(self)
        if refusal is not None:
            self.cut(*refusal)

    @override
    def data_received(self, data: bytes) -> None:
        self._silent_sweeps = 0
        try:
            for body in self._reader.feed(data):
                if self._is_cut:
                    return
                if self.hello is None:
                    self._on_opening(decode_opening(body))
                else:
                    self._on_frame(self.hello, body)
        except ProtocolError as error:
            self.cut(error.reason, "not the peer protocol of this version")

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._owner.closed(self)

    def count_silence(self) -> None:
        """A sweep found the connection open; too many without a byte between them cut it."""
        self._silent_sweeps += 1
        if self._silent_sweeps <= SILENT_SWEEPS_MAX:
            return
        if self._is_waiting:
            self.cut(Refused.UNCONFIRMED, "the member that it claims to be cannot be reached")
        else:
            self.cut(Refused.SILENT, "no sign of life")

    def wait(self) -> None:
        """Hear nothing more until `confirm`: what comes stays with the kernel."""
        self._is_waiting = True
        self._transport.pause_reading()

    def confirm(self) -> None:
        """It is the member that it claims to be."""
        if self._is_waiting and not self._is_cut:
            self._is_waiting = False
            self._silent_sweeps = 0
            self._transport.resume_reading()

    def _on_opening(self, opening: Opening) -> None:
        if isinstance(opening, Probe):
            self.write(encode(self._owner.answer_probe(opening.sender)))
            self._is_cut = True
            self._transport.close()
            return
        certificate: Certificate | None = self._transport.get_extra_info("peercert")
        refusal = self._owner.check_hello(opening, certificate)
        if refusal is not None:
            self.write(encode(Refusal(refusal[0].value, refusal[1])))
            self.cut(*refusal)
            return
        self.hello = opening
        self._reader.body_bytes_max = BODY_BYTES_MAX
        # The answer comes first in any case: both ends may be waiting for the other's.
        self.write(encode(Welcome(self._owner.incarnation)))
        self._owner.greeted(self, opening)

    def _on_frame(self, hello: Hello, body: bytes) -> None:
        if self._is_waiting:
            raise ProtocolError(Refused.MALFORMED)  # it speaks before it was answered
        frame = decode_peer_frame(body)
        if frame.sender != hello.sender or frame.receiver != hello.receiver:
            raise ProtocolError(Refused.WRONG_SENDER)
        self._owner.received(frame)

    def cut(self, reason: Refused, detail: str) -> None:
        """End the connection, and count why."""
        if not self._is_cut:
            self._is_cut = True
            self._owner.refused(reason, self._transport.get_extra_info("peername"), detail)
            self._transport.close()


class _Peer:
    """One member of the configuration and the links to it, one for each channel."""

    def __init__(
        self, transport: PeerTransport, cluster_id: str, own_id: NodeId, member: Member
    ) -> None:
        self.member = member
        self.is_up = False  # as last told to the node
        self.last_failure = ""  # why it could not be reached, since it was up last
        self._cluster_id = cluster_id
        self.links = {
            channel: _Link(
                transport,
                self,
                channel,
                Hello(cluster_id, own_id, member.id, channel, transport.incarnation),
            )
            for channel in Channel
        }

    def is_changed(self, cluster_id: str, member: Member) -> bool:
        """Whether the links do not fit the member any more."""
        return (cluster_id, member.peer_url) != (self._cluster_id, self.member.peer_url)

    def tell_failure(self, failure: str) -> None:
        """Log why the peer cannot be reached: once, until the reason changes."""
        if failure != self.last_failure:
            self.last_failure = failure
            _LOG.info("cannot reach %s at %s: %s", self.member.name, self.member.peer_url, failure)

    def close(self) -> None:
        for link in self.links.values():
            link.close()


class _Link:
    """One outgoing connection, made again whenever it breaks."""

    def __init__(
        self, transport: PeerTransport, peer: _Peer, channel: Channel, hello: Hello
    ) -> None:
        self._owner = transport
        self._peer = peer
        self._hello = hello
        self.connection: Outgoing | None = None  # while it is up
        self._is_hurried = asyncio.Event()
        self._task = asyncio.get_running_loop().create_task(
            self._keep_connected(), name=f"link to {peer.member.name} {channel.name.lower()}"
        )

    def show_life(self) -> None:
        connection = self.connection
        if connection is not None and not connection.queued_bytes():
            connection.write((SIGN_OF_LIFE,))

    def hurry(self) -> None:
        """The peer is there: do not wait for the next attempt."""
        self._is_hurried.set()

    def close(self) -> None:
        self._task.cancel()

    async def _keep_connected(self) -> None:
        failures = 0
        while True:
            try:
                connection = await open_outgoing(
                    self._peer.member.peer_url,
                    self._hello,
                    self._owner.received,
                    self._owner.tls,
                )
            except (OSError, ProtocolError, ValueError) as error:
                self._peer.tell_failure(str(error) or type(error).__name__)
            else:
                failures = 0
                self.connection = connection
                try:
                    assert isinstance(connection.opening_reply, Welcome)
                    self._owner.answered(self._peer, connection.opening_reply.incarnation)
                    self._owner.link_changed(self._peer)
                    await connection.ended
                finally:
                    self.connection = None
                    connection.abort()
                self._owner.link_changed(self._peer)
            self._is_hurried.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._owner.retry_seconds(failures)):
                    await self._is_hurried.wait()
            failures += 1


def _of_copy(member: Member) -> str:
    return (
        f"another process answers as {member.name} at {member.peer_url}, where the cluster has it; "
        "a copy of a member's disk takes no part"
    )
