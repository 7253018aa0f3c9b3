"""A network that behaves like the real transport: one TCP connection per peer and channel.

`network` is worse than TCP, to test safety. This one tests progress, for which it matters that a
stream loses and reorders nothing: one frame that does not get through holds up all later ones.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from math import inf

import msgspec

from raftkv.node.events import Event, FrameReceived, PeerDown, PeerUp
from raftkv.node.messages import Channel, PeerFrame
from raftkv.raft.messages import NodeId
from raftkv.server.peers.connection import UNACKNOWLEDGED_SECONDS_MAX
from raftkv.server.peers.transport import QUEUE_BYTES_MAX, RETRY_SECONDS_MAX
from tests.simulation.world import World

_DECODER = msgspec.msgpack.Decoder(PeerFrame)


@dataclass(frozen=True)
class Link:
    """The path between one member and all others, in both directions."""

    delay_seconds: float = 0.0005
    bytes_per_second: float = 1e8  # of each stream
    frame_bytes_max: float = inf  # the packets of a larger frame vanish
    connect_seconds: float = 0.001  # including the lookup of the name


SILENT = Link(frame_bytes_max=0)


@dataclass(eq=False)
class _Stream:
    sender: NodeId
    receiver: NodeId
    channel: Channel
    is_open: bool = False
    queue: deque[bytes] = field(default_factory=deque)  # the first frame is being transmitted
    queued_bytes: int = 0
    arrives_at: float = 0.0  # the last frame that was transmitted


class Streams:
    """Has the methods of `Network` that a `Cluster` calls."""

    def __init__(self, world: World) -> None:
        self.links: dict[NodeId, Link] = {}  # of the members whose link is not the default
        self._world = world
        self._deliver: dict[NodeId, Callable[[Event], None]] = {}
        self._streams: dict[tuple[NodeId, NodeId, Channel], _Stream] = {}

    def attach(self, member: NodeId, deliver: Callable[[Event], None]) -> None:
        for other in self._deliver:
            for channel in Channel:
                self._connect(member, other, channel)
                self._connect(other, member, channel)
        self._deliver[member] = deliver

    def detach(self, member: NodeId) -> None:
        self._deliver.pop(member, None)
        for stream in list(self._streams.values()):
            if member in (stream.sender, stream.receiver):
                self._close(stream)

    def send(self, frame: PeerFrame, channel: Channel) -> None:
        stream = self._streams.get((frame.sender, frame.receiver, channel))
        if stream and stream.is_open and stream.queued_bytes < QUEUE_BYTES_MAX[channel]:
            stream.queue.append(msgspec.msgpack.encode(frame))
            stream.queued_bytes += len(stream.queue[-1])
            if len(stream.queue) == 1:
                self._transmit(stream, self._world.now)

    def _link(self, stream: _Stream) -> Link:
        return self.links.get(stream.sender) or self.links.get(stream.receiver) or Link()

    def _is_up(self, sender: NodeId, receiver: NodeId) -> bool:
        streams = (self._streams.get((sender, receiver, channel)) for channel in Channel)
        return all(stream and stream.is_open for stream in streams)

    def _connect(self, sender: NodeId, receiver: NodeId, channel: Channel) -> None:
        stream = self._streams[sender, receiver, channel] = _Stream(sender, receiver, channel)

        def attempt() -> None:
            if self._streams.get((sender, receiver, channel)) is not stream:
                return
            if self._link(stream) is SILENT:
                self._world.after(RETRY_SECONDS_MAX, attempt)
                return
            stream.is_open = True
            if self._is_up(sender, receiver):
                self._deliver[sender](PeerUp(receiver))

        link = self._link(stream)
        self._world.after(link.connect_seconds + 4 * link.delay_seconds, attempt)

    def _close(self, stream: _Stream) -> None:
        sender, receiver = stream.sender, stream.receiver
        if sender in self._deliver and self._is_up(sender, receiver):
            self._deliver[sender](PeerDown(receiver))
        stream.is_open = False
        del self._streams[sender, receiver, stream.channel]

    def _transmit(self, stream: _Stream, since: float, sent_bytes: float = 0.0) -> None:
        """Transmit the first frame, or reset the connection if that has been failing too long."""
        if not stream.is_open:
            return
        link, size = self._link(stream), len(stream.queue[0])
        seconds = (size - sent_bytes) / link.bytes_per_second
        if size <= link.frame_bytes_max and seconds <= 1:
            self._world.after(seconds, partial(self._transmitted, stream))
        elif size <= link.frame_bytes_max:  # a second at a time, because the link may change
            sent_bytes += link.bytes_per_second
            self._world.after(1.0, partial(self._transmit, stream, self._world.now, sent_bytes))
        elif self._world.now - since < UNACKNOWLEDGED_SECONDS_MAX:
            self._world.after(0.2, partial(self._transmit, stream, since))
        else:
            self._close(stream)
            self._connect(stream.sender, stream.receiver, stream.channel)
            if self._is_up(stream.receiver, stream.sender):
                # The receiver may have lost responses, and can still send.
                self._deliver[stream.receiver](PeerDown(stream.sender))
                self._deliver[stream.receiver](PeerUp(stream.sender))

    def _transmitted(self, stream: _Stream) -> None:
        data, now = stream.queue.popleft(), self._world.now
        stream.queued_bytes -= len(data)

        def arrive() -> None:
            if stream.is_open:
                self._deliver[stream.receiver](FrameReceived(_DECODER.decode(data)))

        stream.arrives_at = max(stream.arrives_at + 1e-9, now + self._link(stream).delay_seconds)
        self._world.after(stream.arrives_at - now, arrive)
        if stream.queue:
            self._transmit(stream, now)
