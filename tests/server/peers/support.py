"""A peer transport on loopback, with a fake node behind it."""

from dataclasses import dataclass, field
from random import Random

from raftkv.node.events import FrameReceived, PeerDown, PeerUp
from raftkv.node.messages import PeerFrame
from raftkv.raft.messages import Heartbeat, Member
from raftkv.server.net.addresses import Address
from raftkv.server.peers.connection import ProbeReply, RejectReason
from raftkv.server.peers.transport import PeerTransport
from raftkv.storage.identity import Identity
from tests.support.waiting import until

Event = FrameReceived | PeerUp | PeerDown


class LowestDelay(Random):
    """Always picks the shortest backoff."""

    def uniform(self, a: float, b: float) -> float:
        return a


@dataclass
class FakeNode:
    """Records the transport's events, and has an identity that the test sets."""

    member_id: int | None
    cluster_id: str | None = "c1"
    events: list[Event] = field(default_factory=list)

    def identity(self):
        if self.member_id is None:
            return None
        return Identity(self.member_id, self.cluster_id)

    def post(self, event: Event) -> None:
        self.events.append(event)

    def frames(self) -> list[PeerFrame]:
        return [event.frame for event in self.events if isinstance(event, FrameReceived)]

    def links(self) -> list[PeerUp | PeerDown]:
        return [event for event in self.events if not isinstance(event, FrameReceived)]


class Host:
    """One node's transport, listening on loopback."""

    def __init__(self, member_id: int | None, cluster_id: str | None = "c1") -> None:
        self.node = FakeNode(member_id, cluster_id)
        self.refused: list[RejectReason] = []
        self.transport = PeerTransport(
            self.node.identity, self.node.post, LowestDelay(), self.refused.append
        )
        self.address = Address("127.0.0.1", 0)

    async def listen(self, port: int = 0) -> None:
        self.address = await self.transport.listen(Address("127.0.0.1", port), self._describe)

    def _describe(self, sender: int) -> ProbeReply | None:
        if self.node.member_id is None:
            return None
        member_id, cluster_id = self.node.member_id, self.node.cluster_id
        return ProbeReply("n", member_id, cluster_id, "running", "p", "c", None, sender == 1)

    def member(self) -> Member:
        assert self.node.member_id is not None
        return Member(self.node.member_id, f"n{self.node.member_id}", str(self.address), "http://x")


async def connect(left: Host, right: Host) -> None:
    """Give ``left`` its links to ``right``."""
    assert right.node.member_id is not None
    left.transport.set_peers("c1", [right.member()])
    await until(lambda: PeerUp(right.node.member_id or 0) in left.node.events, what="up")


def heartbeat(number: int, sender: int = 1, receiver: int = 2) -> PeerFrame:
    return PeerFrame("c1", sender, receiver, (Heartbeat(sender, receiver, 1, 0, 0, number),))
