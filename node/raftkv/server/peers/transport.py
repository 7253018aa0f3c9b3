"""Connections between nodes: reconnection, identity checks and bounded queues.

The transport owns every peer socket and runs on the event loop. The driver calls `send` and
`set_peers`, and receives `FrameReceived`, `PeerUp` and `PeerDown` events. Frames are opaque here.

A node opens three connections to each peer in its configuration, one per `Channel`, and sends on
those. It replies to unknown senders on their own connection. Attempts to connect are at most half a
second apart. Delivery is only as reliable as one TCP connection; Raft retransmits what matters.

Both ends of a connection send something every second, and close it after a few seconds of silence.
That also detects a frozen process, and a dead peer behind a proxy.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable
from random import Random
from typing import Final, override

from raftkv.node.events import FrameReceived, IdAssigned, PeerDown, PeerUp
from raftkv.node.messages import Channel, PeerFrame
from raftkv.raft.messages import Member, NodeId
from raftkv.server.metrics.etcd import Traffic
from raftkv.server.net.addresses import Address, parse_address
from raftkv.server.net.listening import ListeningSockets, listen
from raftkv.server.peers.address_book import AddressBook, PeerKind
from raftkv.server.peers.connection import (
    BODY_BYTES_MAX,
    HEADER_BYTES,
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
    RejectReason,
    Reply,
    Welcome,
    decode_opening,
    decode_peer_frame,
    encode,
    open_outgoing,
)
from raftkv.server.peers.flow import RECEIPT_BYTES, Flow
from raftkv.server.tls.contexts import PeerTls, names_host
from raftkv.storage.identity import Identity

_LOG: Final = logging.getLogger(__name__)

# Frames are dropped once this much is queued. Delayed control traffic is useless, and Raft's flow
# control limits bulk traffic well below this size.
QUEUE_BYTES_MAX: Final = {
    Channel.BULK: 32 << 20,
    Channel.CONTROL: 1 << 20,
    Channel.SNAPSHOT: 16 << 20,
}
RETRY_SECONDS_MIN: Final = 0.05
RETRY_SECONDS_MAX: Final = 0.5
SWEEP_SECONDS: Final = 1.0
# A rejected peer usually retries forever, so each reason is logged at most this often.
LOG_INTERVAL_SECONDS: Final = 30.0
# The limit on connections that have not identified themselves yet.
UNIDENTIFIED_MAX: Final = 64


class PeerTransport:
    """All peer connections of one node."""

    def __init__(
        self,
        identity: Callable[[], Identity | None],
        post: Callable[[FrameReceived | IdAssigned | PeerUp | PeerDown], None],
        rng: Random,
        count_refused: Callable[[RejectReason], None],
    ) -> None:
        """``identity`` returns this node's identity, or None during recovery."""
        #: Set before first use. None means plain text.
        self.tls: PeerTls | None = None
        #: Set before first use. Sent to peers: whether this node's clients need credentials.
        self.needs_credentials = False
        #: Called with the name of a connected member that says so, or None, when that changes.
        self.on_stricter_peer: Callable[[str | None], None] = lambda _: None
        self._stricter_peer: str | None = None
        self._identity = identity
        self._post = post
        self._rng = rng
        self._count_refused = count_refused
        self._loop = asyncio.get_running_loop()
        #: Lets peers distinguish this process from one that runs on a copy of its disk.
        self.incarnation = 1 + rng.getrandbits(62)
        self._address_book = AddressBook()
        self._peers: dict[NodeId, _Peer] = {}
        self._incoming: set[Incoming] = set()
        # The latest connection per peer and channel. Replies can be lost only when that one closes.
        self._latest: dict[tuple[NodeId, int], Incoming] = {}
        self._listening: ListeningSockets | None = None
        self._reply_to_probe: Callable[[NodeId], ProbeReply | None] = lambda _: None
        self._sweep_timer: asyncio.TimerHandle | None = None
        # When each reason was last logged.
        self._logged_at: dict[RejectReason, float] = {}
        #: Frames not sent because the peer was not connected or its queue was full.
        self.frames_dropped = 0
        #: The outgoing connections that may have filled a network queue.
        self.congested_flows: set[Flow] = set()

    async def listen(
        self, address: Address, reply_to_probe: Callable[[NodeId], ProbeReply | None]
    ) -> Address:
        """Start accepting peers, and return the bound address. Raises OSError.

        ``reply_to_probe`` describes this node to the given sender, or returns None during recovery.
        """
        self._reply_to_probe = reply_to_probe
        tls = None if self.tls is None else self.tls.server
        if tls is not None:
            tls.on_silence = self._silent
        self._listening = await listen(address, self._admit, tls)
        self._sweep_timer = self._loop.call_later(SWEEP_SECONDS, self._sweep)
        return Address(address.host, self._listening.port)

    def _admit(self, opening: int) -> Incoming | None:
        return Incoming(self) if opening < UNIDENTIFIED_MAX else None

    def set_peers(self, cluster_id: str, members: Iterable[Member]) -> None:
        """Maintain connections to exactly these members, at their current addresses."""
        desired = {member.id: member for member in members}
        for peer_id, peer in list(self._peers.items()):
            member = desired.get(peer_id)
            if member is None or peer.is_changed(cluster_id, member):
                self._drop_peer(peer_id)
        own = self._identity()
        assert own is not None, "a node knows its own id before it knows peers"
        for member in desired.values():
            if member.id not in self._peers:
                self._peers[member.id] = _Peer(self, cluster_id, own.member_id, member)
        self._find_stricter_peer()

    def _find_stricter_peer(self) -> None:
        """A member says this when it connects, so it is known before any of its data arrives."""
        hellos = (each.hello for each in self._incoming if each.hello is not None)
        senders = {hello.sender for hello in hellos if hello.needs_credentials} & self._peers.keys()
        name = min((self._peers[sender].member.name for sender in senders), default=None)
        if name != self._stricter_peer:
            self._stricter_peer = name
            self.on_stricter_peer(name)

    def send(self, channel: Channel, frame: PeerFrame) -> None:
        """Send ``frame`` to its receiver, or drop it if that is not possible now."""
        queue_bytes_max = QUEUE_BYTES_MAX[channel]
        peer = self._peers.get(frame.receiver)
        link = None if peer is None else peer.links[channel]
        connection: Outgoing | Incoming | None = None if link is None else link.connection
        if connection is None:
            # Fall back to the peer's own connection. A node without a configuration needs this,
            # because it does not know the address of the leader that replicates to it.
            connection = self._latest.get((frame.receiver, channel))
        size = 0 if connection is None else connection.send(frame, queue_bytes_max)
        if size == 0:
            self.frames_dropped += 1
        if peer is not None:
            peer.traffic.sent_bytes += size
            peer.traffic.send_failures += size == 0

    def traffic(self) -> dict[NodeId, Traffic]:
        """Return the traffic counters of each peer."""
        return {peer_id: peer.traffic for peer_id, peer in self._peers.items()}

    def connected(self, for_seconds: float = 0.0) -> frozenset[NodeId]:
        """Return the peers that are up, and have been for at least ``for_seconds``."""
        since = self._loop.time() - for_seconds
        return frozenset(
            peer_id
            for peer_id, peer in self._peers.items()
            if peer.is_up and peer.changed_at <= since
        )

    @property
    def plain_links(self) -> int:
        """The number of unencrypted connections to and from members."""
        links = [link.connection for peer in self._peers.values() for link in peer.links.values()]
        inbound = [each for (sender, _), each in self._latest.items() if sender in self._peers]
        return sum(each is not None and each.is_plain for each in (*links, *inbound))

    async def close(self) -> None:
        """Close all connections. No events are posted afterwards."""
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        if self._listening is not None:
            self._listening.close()
        for peer_id in list(self._peers):
            self._drop_peer(peer_id)
        for connection in list(self._incoming):
            connection.abort()

    # ---- callbacks of links and connections -------------------------------------------------

    def _drop_peer(self, peer_id: NodeId) -> None:
        peer = self._peers.pop(peer_id)
        peer.close()
        self._address_book.forget(peer_id)
        if peer.is_up:
            self._post(PeerDown(peer_id))

    def link_changed(self, peer: _Peer) -> None:
        """Update the state of ``peer`` after one of its links connected or broke."""
        if self._peers.get(peer.member.id) is not peer:
            return
        connections = [link.connection for link in peer.links.values()]
        if not any(connections):
            self._address_book.lost(peer.member.id)
        is_up = all(connections)
        if is_up == peer.is_up:
            return
        peer.is_up, peer.changed_at = is_up, self._loop.time()
        peer.last_failure = ""
        _LOG.info("peer %s is %s", peer.member.name, "connected" if is_up else "disconnected")
        self._post(PeerUp(peer.member.id) if is_up else PeerDown(peer.member.id))

    def reached_peer(self, peer: _Peer, incarnation: int) -> None:
        """Record the process at the address of ``peer``, and close connections from its copies."""
        self._address_book.reached(peer.member.id, incarnation)
        for connection in list(self._incoming):
            hello = connection.hello
            if hello is not None and hello.sender == peer.member.id:
                if hello.incarnation == incarnation:
                    self._activate(connection, hello)
                else:
                    connection.reject(RejectReason.COPY, _copy_detail(peer.member))

    def _activate(self, connection: Incoming, hello: Hello) -> None:
        """Make ``connection`` the current inbound connection for its peer and channel."""
        self._latest[hello.sender, hello.channel] = connection
        connection.confirm()

    def refused(self, reason: RejectReason, origin: object, detail: str) -> None:
        """Count a rejected connection from ``origin``, and log it at a limited rate."""
        self._count_refused(reason)
        now = self._loop.time()
        if now - self._logged_at.get(reason, float("-inf")) >= LOG_INTERVAL_SECONDS:
            self._logged_at[reason] = now
            _LOG.warning("rejected connection from %s (%s): %s", origin, reason.value, detail)

    def _silent(self) -> None:
        self.refused(RejectReason.SILENT, "an unknown address", "it sent no data")

    def handshake_failed(self, reason: str) -> None:
        """Count a failed TLS handshake."""
        self.refused(RejectReason.TLS, "an unknown address", reason)

    def check_hello(
        self, hello: Hello, certificate: Certificate | None
    ) -> tuple[RejectReason, str] | None:
        """Return why ``hello`` must be rejected, or None.

        A node without a cluster accepts any sender that knows its random id. Whether it then joins
        the sender's cluster is up to the node.
        """
        own = self._identity()
        if own is None:
            return RejectReason.STARTING, "the node is starting"
        member_id, cluster_id = own.member_id, own.cluster_id
        is_valid = bool(hello.cluster_id) and 0 < hello.receiver < 1 << 64
        if cluster_id is None and hello.disk_id == member_id and is_valid:
            self._post(IdAssigned(hello.cluster_id, hello.receiver, hello.disk_id))
            return RejectReason.STARTING, "the node is taking its reserved id"
        if hello.disk_id not in (0, own.disk_id):
            detail = f"meant for member {hello.receiver:016x} on another data directory"
            return RejectReason.WRONG_RECEIVER, detail
        if hello.receiver != member_id:
            detail = f"meant for member {hello.receiver:016x}, this is {member_id:016x}"
            return RejectReason.WRONG_RECEIVER, detail
        if cluster_id is not None and hello.cluster_id != cluster_id:
            detail = f"meant for cluster {hello.cluster_id}, this is {cluster_id}"
            return RejectReason.WRONG_CLUSTER, detail
        peer = self._peers.get(hello.sender)
        if peer is None:
            return None
        if certificate is not None:
            host = parse_address(peer.member.peer_url).host
            if not names_host(certificate, host):
                detail = f"the certificate does not name {host}, the host of {peer.member.name}"
                return RejectReason.WRONG_CERTIFICATE, detail
        if self._address_book.classify(hello.sender, hello.incarnation) is PeerKind.COPY:
            return RejectReason.COPY, _copy_detail(peer.member)
        return None

    def opened(self, connection: Incoming) -> tuple[RejectReason, str] | None:
        """Register a new connection. Return why it must be rejected, or None."""
        unidentified = sum(1 for other in self._incoming if other.hello is None)
        self._incoming.add(connection)
        if unidentified >= UNIDENTIFIED_MAX:
            return RejectReason.TOO_MANY, "too many unidentified connections"
        return None

    def accepted(self, connection: Incoming, hello: Hello) -> None:
        """Activate an accepted connection, or pause it until its sender is confirmed."""
        self._find_stricter_peer()
        peer = self._peers.get(hello.sender)
        if (
            peer is None
            or self._address_book.classify(hello.sender, hello.incarnation) is PeerKind.MEMBER
        ):
            self._activate(connection, hello)
            return
        connection.wait()
        for link in peer.links.values():
            link.retry_now()

    def received(self, frame: PeerFrame, size: int) -> None:
        if (peer := self._peers.get(frame.sender)) is not None:
            peer.traffic.received_bytes += size
        self._post(FrameReceived(frame))

    def reply_to_probe(self, sender: NodeId) -> Reply:
        reply = self._reply_to_probe(sender)
        return reply or Refusal(RejectReason.STARTING.value, "the node is starting")

    def closed(self, connection: Incoming) -> None:
        self._incoming.discard(connection)
        self._find_stricter_peer()
        hello = connection.hello
        if hello is None or self._latest.get((hello.sender, hello.channel)) is not connection:
            return
        del self._latest[hello.sender, hello.channel]
        peer = self._peers.get(hello.sender)
        if peer is not None and peer.is_up:
            # Replies in flight to us are lost, so pending requests have an unknown outcome. We can
            # still send, so report the peer as down and then up again.
            self._post(PeerDown(hello.sender))
            self._post(PeerUp(hello.sender))

    # ---- keepalives -------------------------------------------------------------------------

    def _sweep(self) -> None:
        """Send keepalives, and close silent connections.

        This counts sweeps, not seconds. If this process was suspended or slow, one late sweep must
        not make all its connections look dead.
        """
        self._sweep_timer = self._loop.call_later(SWEEP_SECONDS, self._sweep)
        for peer in self._peers.values():
            for link in peer.links.values():
                if link.connection is not None:
                    link.connection.sweep()
        for connection in list(self._incoming):
            connection.sweep()

    def retry_seconds(self, failures: int) -> float:
        """Return the backoff before the next attempt to connect."""
        ceiling = min(RETRY_SECONDS_MAX, RETRY_SECONDS_MIN * 2 ** min(failures, 10))
        return self._rng.uniform(ceiling / 2, ceiling)


class Incoming(Connection):
    """The accepting end: verifies the sender, then forwards its frames."""

    def __init__(self, owner: PeerTransport) -> None:
        super().__init__(FrameReader(expects_preamble=True))
        self._owner = owner
        self._received_bytes = 0
        self._is_closed = False
        self.hello: Hello | None = None  # once it is accepted
        self._is_waiting = False  # accepted, but paused until `confirm`

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        refusal = self._owner.opened(self)
        if refusal is not None:
            self.reject(*refusal)

    @override
    def data_received(self, data: bytes) -> None:
        self._silent_sweeps = 0
        self._received_bytes += len(data)
        if self._received_bytes % RECEIPT_BYTES < len(data):
            self._send_receipt()
        try:
            for body in self._reader.feed(data):
                if self._is_closed:
                    return
                if self.hello is None:
                    self._on_opening(decode_opening(body))
                else:
                    self._on_frame(self.hello, body)
        except ProtocolError as error:
            self.reject(error.reason, "not the peer protocol of this version")

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._owner.closed(self)

    def _send_receipt(self) -> None:
        if self.hello is not None:
            self.write(encode(self._received_bytes))

    def sweep(self) -> None:
        """Send a receipt as a keepalive, or close the connection if it has been silent too long."""
        self._silent_sweeps += 1
        if self._silent_sweeps <= SILENT_SWEEPS_MAX:
            self._send_receipt()
        elif self._is_waiting:
            self.reject(RejectReason.UNCONFIRMED, "the claimed member's address is unreachable")
        else:
            self.reject(RejectReason.SILENT, "no keepalive received")

    def wait(self) -> None:
        """Stop reading until `confirm`. Incoming data stays in the kernel."""
        self._is_waiting = True
        self._transport.pause_reading()

    def confirm(self) -> None:
        """Resume reading, now that the sender's identity is confirmed."""
        if self._is_waiting and not self._is_closed:
            self._is_waiting = False
            self._silent_sweeps = 0
            self._transport.resume_reading()

    def _on_opening(self, opening: Opening) -> None:
        if isinstance(opening, Probe):
            self.write(encode(self._owner.reply_to_probe(opening.sender)))
            self._is_closed = True
            self._transport.close()
            return
        certificate: Certificate | None = self._transport.get_extra_info("peercert")
        refusal = self._owner.check_hello(opening, certificate)
        if refusal is not None:
            self.write(encode(Refusal(refusal[0].value, refusal[1])))
            self.reject(*refusal)
            return
        self.hello = opening
        self._reader.body_bytes_max = BODY_BYTES_MAX
        # Reply before the sender is confirmed: both ends may be waiting for each other's reply.
        self.write(encode(Welcome(self._owner.incarnation)))
        self._send_receipt()
        self._owner.accepted(self, opening)

    def _on_frame(self, hello: Hello, body: bytes) -> None:
        if self._is_waiting:
            raise ProtocolError(RejectReason.MALFORMED)  # the frame was sent before the Welcome
        frame = decode_peer_frame(body)
        if frame.sender != hello.sender or frame.receiver != hello.receiver:
            raise ProtocolError(RejectReason.WRONG_SENDER)
        self._owner.received(frame, HEADER_BYTES + len(body))

    def reject(self, reason: RejectReason, detail: str) -> None:
        """Close the connection, and count the reason."""
        if not self._is_closed:
            self._is_closed = True
            self._owner.refused(reason, self._transport.get_extra_info("peername"), detail)
            self._transport.close()


class _Peer:
    """One member of the configuration and the links to it, one for each channel."""

    def __init__(
        self, transport: PeerTransport, cluster_id: str, own_id: NodeId, member: Member
    ) -> None:
        self.member = member
        self.traffic = Traffic()
        self.is_up = False  # as last reported to the node
        self.changed_at = 0.0  # when ``is_up`` last changed
        self.last_failure = ""  # the last connection error since the peer was up
        self._cluster_id = cluster_id
        hellos = (
            Hello(
                cluster_id,
                own_id,
                member.id,
                channel,
                transport.incarnation,
                member.disk_id,
                needs_credentials=transport.needs_credentials,
            )
            for channel in Channel
        )
        self.links = {hello.channel: _Link(transport, self, hello) for hello in hellos}

    def is_changed(self, cluster_id: str, member: Member) -> bool:
        """Return whether the links must be replaced to reach ``member``."""
        known = (self._cluster_id, self.member.peer_url, self.member.disk_id)
        return (cluster_id, member.peer_url, member.disk_id) != known

    def log_failure(self, failure: str) -> None:
        """Log why the peer is unreachable, unless the reason is unchanged."""
        if failure != self.last_failure:
            self.last_failure = failure
            _LOG.info("cannot reach %s at %s: %s", self.member.name, self.member.peer_url, failure)

    def close(self) -> None:
        for link in self.links.values():
            link.close()
        self.links = {}  # they refer to this object


class _Link:
    """One outgoing connection, which reconnects whenever it breaks."""

    def __init__(self, transport: PeerTransport, peer: _Peer, hello: Hello) -> None:
        self._owner = transport
        self._peer = peer
        self._hello = hello
        self.connection: Outgoing | None = None  # while it is up
        self._retry_now = asyncio.Event()
        self._task = asyncio.get_running_loop().create_task(
            self._keep_connected(), name=f"link to {peer.member.name} on channel {hello.channel}"
        )

    def retry_now(self) -> None:
        """Skip the backoff, because the peer is known to be up."""
        self._retry_now.set()

    def close(self) -> None:
        self._task.cancel()
        del self._task  # its traceback refers to this object

    async def _keep_connected(self) -> None:
        failures = 0
        while True:
            try:
                connection = await open_outgoing(
                    self._peer.member.peer_url,
                    self._hello,
                    self._owner.received,
                    self._owner.tls,
                    self._owner.congested_flows,
                )
            except (OSError, ProtocolError, ValueError) as error:
                self._peer.log_failure(str(error) or type(error).__name__)
            else:
                failures = 0
                self.connection = connection
                try:
                    assert isinstance(connection.opening_reply, Welcome)
                    self._owner.reached_peer(self._peer, connection.opening_reply.incarnation)
                    self._owner.link_changed(self._peer)
                    await connection.ended
                finally:
                    self.connection = None
                    connection.abort()
                self._owner.link_changed(self._peer)
            self._retry_now.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._owner.retry_seconds(failures)):
                    await self._retry_now.wait()
            failures += 1


def _copy_detail(member: Member) -> str:
    return (
        f"a different process runs as {member.name} at its address {member.peer_url}; "
        "a copy of a member's disk cannot take part in the cluster"
    )
