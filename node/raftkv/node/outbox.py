"""What a turn has to say to peers, gathered into frames: one for each peer and channel.

Owned by the node class, which hands the frames out at the end of the turn. A frame is bounded: one
that a peer refuses for its length would cut the connection, and all that is under way on it.
"""

from collections.abc import Callable, Iterator
from typing import Final

from raftkv.node.events import Effect, Send, TellCommitSoon
from raftkv.node.messages import (
    Channel,
    ForwardOrder,
    ForwardReplies,
    ForwardWrites,
    OrderReply,
    PeerFrame,
    PeerMessage,
    SnapshotAck,
    SnapshotChunk,
    SnapshotOffer,
)
from raftkv.raft import Append, AppendResp, Heartbeat, HeartbeatResp, NodeId

_BULK_MESSAGES: Final = (
    Append,
    AppendResp,
    ForwardWrites,
    ForwardReplies,
    ForwardOrder,
    OrderReply,
)
_SNAPSHOT_MESSAGES: Final = (SnapshotOffer, SnapshotChunk, SnapshotAck)

# Of the data in one frame. A single message may be longer, as a single entry may be; peers take
# frames of 64 MiB.
FRAME_BYTES_MAX: Final = 8 << 20


class Outbox:
    """The messages of one turn."""

    def __init__(self) -> None:
        self._messages: dict[tuple[NodeId, Channel], list[PeerMessage]] = {}

    def __len__(self) -> int:
        """How many frames there are at least."""
        return len(self._messages)

    def add(self, receiver: NodeId, message: PeerMessage) -> None:
        """Put a message in."""
        if isinstance(message, _BULK_MESSAGES):
            channel = Channel.BULK
        elif isinstance(message, _SNAPSHOT_MESSAGES):
            channel = Channel.SNAPSHOT
        else:
            channel = Channel.CONTROL
        self._messages.setdefault((receiver, channel), []).append(message)

    def take(self, cluster_id: str | None, sender: NodeId) -> list[Send]:
        """Take all out. A node of no cluster has nothing to say."""
        sends: list[Send] = []
        if cluster_id is not None:
            for (receiver, channel), messages in self._messages.items():
                sends += [
                    Send(channel, PeerFrame(cluster_id, sender, receiver, part))
                    for part in _parts(messages)
                ]
        self._messages.clear()
        return sends


def _parts(messages: list[PeerMessage]) -> Iterator[tuple[PeerMessage, ...]]:
    if len(messages) == 1:
        yield tuple(messages)
        return
    part: list[PeerMessage] = []
    part_bytes = 0
    for message in messages:
        message_bytes = _data_bytes(message)
        if part and part_bytes + message_bytes > FRAME_BYTES_MAX:
            yield tuple(part)
            part, part_bytes = [], 0
        part.append(message)
        part_bytes += message_bytes
    yield tuple(part)


def _data_bytes(message: PeerMessage) -> int:
    """The bytes of what a message carries, leaving out what is always small."""
    match message:
        case Append(entries=entries):
            return sum(len(entry.data) for entry in entries)
        case ForwardWrites(writes=writes):
            return sum(len(command) for _, command in writes)
        case ForwardReplies(replies=replies):
            return sum(len(reply) for _, reply in replies if isinstance(reply, bytes))
        case SnapshotChunk(data=data):
            return len(data)
        case _:
            return 0


class CommitNews:
    """News of a commit that nobody waits for: held back for a moment, the next entry carries them.

    A leader that has committed an entry has answered its client; the followers only need to know so
    that they apply it, too. Alone the news cost each follower a message, a turn of its loop and an
    answer, and the leader two of each. The next Append tells the same, and whoever writes one key
    after another sends it within a millisecond. So the news wait for it, or for anything else that
    goes to the same peer, or for `NodeSettings.commit_news_seconds` to pass.
    Where the last entry came later than that, they leave at once: watches on the followers would
    wait for nothing.

    To lose, delay or overtake such a message is harmless to the core (`raftkv.raft.rawnode`).
    """

    def __init__(self, seconds: float, emit: Callable[[Effect], None]) -> None:
        self._soon = TellCommitSoon(seconds)
        self._emit = emit
        self._held: dict[NodeId, Append] = {}
        self._news_at: float | None = None  # of the last ones, until an entry follows them
        self._is_worth_waiting = True

    def hold(self, message: Append, now: float) -> bool:
        """Keep ``message`` if it may wait, instead of one that was kept before; whether it is."""
        if message.entries:
            if self._news_at is not None:
                self._is_worth_waiting = now - self._news_at <= self._soon.seconds
                self._news_at = None
            return False
        self._news_at = now
        if not self._is_worth_waiting:
            return False
        if not self._held:
            self._emit(self._soon)
        self._held[message.receiver] = message
        return True

    def take(self, peer: NodeId) -> Append | None:
        """What is held for ``peer``: something else is on its way there."""
        return self._held.pop(peer, None)

    def take_all(self) -> list[Append]:
        """All that is held: the time is over."""
        messages = list(self._held.values())
        self._held.clear()
        return messages


class RoundTrips:
    """The last round trip of each peer, in seconds."""

    def __init__(self) -> None:
        self.seconds: dict[NodeId, float] = {}
        # The newest unanswered one: its term and round, and when it left first.
        self._sent: dict[NodeId, tuple[tuple[int, int], float]] = {}

    def sent(self, message: PeerMessage, now: float) -> None:
        """A message leaves. A heartbeat that repeats a round does not restart its clock."""
        if type(message) is Heartbeat:
            name = (message.term, message.round)  # rounds begin anew in every term
            known = self._sent.get(message.receiver)
            if known is None or known[0] != name:
                self._sent[message.receiver] = (name, now)

    def received(self, message: PeerMessage, now: float) -> None:
        """A message arrived."""
        if type(message) is HeartbeatResp:
            known = self._sent.get(message.sender)
            if known is not None and known[0] == (message.term, message.round):
                self.seconds[message.sender] = now - known[1]
                del self._sent[message.sender]
