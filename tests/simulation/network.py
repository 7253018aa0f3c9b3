"""The simulated network, which delays, drops, duplicates and reorders frames, and cuts links.

Frames cross it as bytes, through the real codec. Links are directed, so a partition may be one-way.
As with TCP, a sender eventually learns that its link has broken, and that it is back.

Consensus messages are treated worse than TCP ever would: they may be duplicated, and may arrive
long after they were sent, even after the link broke or the receiver restarted. Forwarded requests
rely on TCP's guarantees: at most once, and only on the connection they were sent on.

A member is reached at its address. A copy of its disk that calls from elsewhere is heard only if
the receiver's address book accepts it as the member.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import msgspec

from raftkv.node.events import Event, FrameReceived, PeerDown, PeerUp
from raftkv.node.messages import (
    AdminReply,
    Channel,
    ForwardAdmin,
    ForwardReplies,
    ForwardWrites,
    PeerFrame,
)
from raftkv.raft.messages import NodeId
from raftkv.server.peers.address_book import AddressBook, PeerKind
from tests.simulation.world import World

_ONCE = ForwardWrites | ForwardReplies | ForwardAdmin | AdminReply

_ENCODER = msgspec.msgpack.Encoder()
_DECODER: msgspec.msgpack.Decoder[PeerFrame] = msgspec.msgpack.Decoder(PeerFrame)


_KEPT_MAX = 40  # frames kept for redelivery


@dataclass(frozen=True)
class Weather:
    """The network's fault rates, as probabilities per frame, and its delays in seconds."""

    loss: float = 0.0
    duplicate: float = 0.0
    delay_min_seconds: float = 0.0001
    delay_max_seconds: float = 0.002
    clog: float = 0.0  # the frame is delayed by up to a second
    ancient: float = 0.0  # an arbitrarily old frame is redelivered along with this one


class Network:
    """Carries frames between members, by id."""

    def __init__(self, world: World, weather: Weather) -> None:
        self._world = world
        self.weather = weather
        self._deliver: dict[NodeId, Callable[[Event], None]] = {}
        self._cut: set[tuple[NodeId, NodeId]] = set()
        self._links: dict[tuple[NodeId, NodeId], int] = {}  # the generation of each link that is up
        self._clogged_until: dict[tuple[NodeId, NodeId], float] = {}
        self._is_cleared = False
        self._slow: NodeId | None = None
        self._thin_bytes_per_second: dict[NodeId, float] = {}
        self._busy_until: dict[tuple[NodeId, NodeId], float] = {}  # for bandwidth-limited links
        # Frames in flight that a member sent before this time were lost when it went down.
        self._lost_until: dict[NodeId, float] = {}
        self._kept: list[tuple[tuple[NodeId, NodeId], bytes]] = []
        self.ancient_count = 0  # old frames redelivered
        self._generation = 0
        self._life = 0  # the number of the most recently started process
        self._lives: dict[NodeId, int] = {}  # the process number at each member's address
        self._books: dict[NodeId, AddressBook] = {}  # each member's address book
        self._copies: dict[int, Callable[[Event], None]] = {}
        # (receiver, member) pairs that accepted a copy
        self._heard_copies: dict[tuple[NodeId, NodeId], int] = {}

    def attach(self, member: NodeId, deliver: Callable[[Event], None]) -> None:
        """Attach a process under this id."""
        self._deliver[member] = deliver
        self._life += 1
        self._lives[member] = self._life
        self._books[member] = AddressBook()
        for other in sorted(self._deliver):
            if other != member:
                self._connect(member, other)
                self._connect(other, member)

    def attach_copy(self, member: NodeId, deliver: Callable[[Event], None]) -> int:
        """Attach a copy of ``member`` at another address, and return its process number."""
        self._life += 1
        self._copies[self._life] = deliver
        for other in sorted(self._deliver):
            if other != member:
                deliver(PeerUp(other))
        return self._life

    def send_from_copy(self, frame: PeerFrame, life: int) -> None:
        """Deliver a copy's frame, if its receiver accepts it."""
        data = _ENCODER.encode(frame)

        def arrive() -> None:
            deliver, book = self._deliver.get(frame.receiver), self._books.get(frame.receiver)
            if deliver is None or book is None:
                return
            if book.classify(frame.sender, life) is PeerKind.MEMBER:
                self._heard_copies[frame.receiver, frame.sender] = life
                deliver(FrameReceived(_DECODER.decode(data)))

        self._world.after(self.weather.delay_max_seconds, arrive)

    def _answer_copy(self, frame: PeerFrame) -> None:
        """Route a frame to the copy that was accepted in place of an absent receiver."""
        life = self._heard_copies.get((frame.sender, frame.receiver))
        if life is not None:
            event = FrameReceived(_DECODER.decode(_ENCODER.encode(frame)))
            self._world.after(self.weather.delay_max_seconds, partial(self._copies[life], event))

    def detach(self, member: NodeId) -> None:
        """Detach a process and reset its connections. Its frames in flight may be lost."""
        if self._deliver.pop(member, None) is None:
            return  # it was never attached
        del self._books[member]
        if self._world.chance(0.5):
            self._lost_until[member] = self._world.now
        for link in sorted(self._links):
            if member in link:
                self._break(link)

    def forget(self, member: NodeId) -> None:
        """Drop a permanently lost machine's frames that are still in flight."""
        self._lost_until[member] = self._world.now
        self._kept = [kept for kept in self._kept if kept[0][0] != member]

    def cut(self, pairs: set[tuple[NodeId, NodeId]]) -> None:
        """Block exactly these directed links, and heal all others."""
        self._cut = set(pairs)
        for link in sorted(self._links):
            if link in self._cut:
                self._break(link)
        for sender in sorted(self._deliver):
            for receiver in sorted(self._deliver):
                if sender != receiver:
                    self._connect(sender, receiver)

    def clog(self, link: tuple[NodeId, NodeId], seconds: float) -> None:
        """Delay the frames of this directed pair for a while, unless faults have ended."""
        if self._is_cleared:
            return
        self._clogged_until[link] = self._world.now + seconds

    def slow_down(self, member: NodeId | None) -> None:
        """Add 25 to 125 ms to all frames from and to one member, or to none."""
        self._slow = member

    def narrow(self, member: NodeId, bytes_per_second: float | None) -> None:
        """Limit the bandwidth of a member's links. None removes the limit."""
        if bytes_per_second is None:
            self._thin_bytes_per_second.pop(member, None)
        else:
            self._thin_bytes_per_second[member] = bytes_per_second

    def clear(self, weather: Weather) -> None:
        """End all partitions, clogs and bottlenecks, and drop the frames kept for redelivery."""
        self.weather = weather
        self._is_cleared = True
        self._clogged_until.clear()
        self._thin_bytes_per_second.clear()
        self._busy_until.clear()
        self._kept.clear()
        self._slow = None
        self.cut(set())

    def send(self, frame: PeerFrame, _channel: Channel) -> None:
        """Schedule a frame's delivery, or drop it."""
        link = (frame.sender, frame.receiver)
        generation = self._links.get(link)
        if generation is None:
            if frame.receiver not in self._deliver:
                self._answer_copy(frame)
            return
        weather, world = self.weather, self._world
        data = _ENCODER.encode(frame)
        is_once = any(isinstance(m, _ONCE) for m in frame.messages)
        connection = generation if is_once else None
        copies = 2 if world.chance(weather.duplicate) and not is_once else 1
        for _ in range(copies):
            if world.chance(weather.loss):
                continue
            delay = self._delay(link, len(data))
            world.after(delay, partial(self._arrive, link, connection, data, world.now))
        if weather.ancient and not is_once and world.chance(weather.ancient):
            self._repeat(link, data)

    def _delay(self, link: tuple[NodeId, NodeId], size_bytes: int) -> float:
        """Return the current delay in seconds for a frame of this size."""
        weather, world = self.weather, self._world
        delay = world.rng.uniform(weather.delay_min_seconds, weather.delay_max_seconds)
        if world.chance(weather.clog):
            delay += world.rng.uniform(0.0, 1.0)
        if self._slow in link:
            delay += world.rng.uniform(0.025, 0.125)
        for member in link:
            rate = self._thin_bytes_per_second.get(member)
            if rate is not None:
                begins = max(world.now, self._busy_until.get(link, 0.0))
                self._busy_until[link] = begins + size_bytes / rate
                delay += self._busy_until[link] - world.now
        return max(delay, self._clogged_until.get(link, 0.0) - world.now)

    def _repeat(self, link: tuple[NodeId, NodeId], data: bytes) -> None:
        """Redeliver some earlier frame, and keep this one for later."""
        world = self._world
        if self._kept:
            place = world.rng.randrange(len(self._kept))
            old_link, old_data = self._kept[place]
            self.ancient_count += 1
            world.after(self._delay(old_link, 0), partial(self._arrive, old_link, None, old_data))
            if len(self._kept) >= _KEPT_MAX:
                self._kept[place] = (link, data)
                return
        self._kept.append((link, data))

    def _arrive(
        self,
        link: tuple[NodeId, NodeId],
        connection: int | None,
        data: bytes,
        sent_at: float = float("inf"),
    ) -> None:
        """Deliver a frame, only on ``connection`` unless that is None."""
        if sent_at <= self._lost_until.get(link[0], -1.0):
            return
        if connection is not None and self._links.get(link) != connection:
            return
        deliver = self._deliver.get(link[1])
        if deliver is not None and link not in self._cut:
            deliver(FrameReceived(_DECODER.decode(data)))

    def _connect(self, sender: NodeId, receiver: NodeId) -> None:
        link = (sender, receiver)
        if link in self._links or link in self._cut:
            return
        self._generation += 1
        generation = self._links[link] = self._generation

        def up() -> None:
            if self._links.get(link) == generation and sender in self._deliver:
                self._books[sender].reached(receiver, self._lives[receiver])
                self._deliver[sender](PeerUp(receiver))

        self._world.after(self._world.rng.uniform(0.001, 0.3), up)

    def _break(self, link: tuple[NodeId, NodeId]) -> None:
        self._links.pop(link, None)
        sender, receiver = link
        if sender in self._books:
            self._books[sender].lost(receiver)

        def down() -> None:
            if sender in self._deliver and link not in self._links:
                self._deliver[sender](PeerDown(receiver))

        # A reset is noticed immediately, and a silent partition only after a while.
        self._world.after(self._world.rng.uniform(0.0, 1.0), down)
