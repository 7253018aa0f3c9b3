"""Batches a turn's outgoing messages into frames, one per peer and channel.

Frames are limited in size, because a peer closes the connection on an oversized one, losing
everything else in flight on it.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from typing import Final

from raftkv.node.events import Effect, Send, SetCommitTimer
from raftkv.node.messages import (
    AdminReply,
    Channel,
    ForwardAdmin,
    ForwardReplies,
    ForwardWrites,
    PeerFrame,
    PeerMessage,
    SnapshotAck,
    SnapshotChunk,
    SnapshotOffer,
)
from raftkv.node.window import WINDOW_BYTES_MIN
from raftkv.raft import Append, AppendResp, Heartbeat, HeartbeatResp, NodeId

# All other messages use the control channel.
_CHANNELS: Final[dict[type, Channel]] = {
    **dict.fromkeys((Append, AppendResp, ForwardWrites, ForwardReplies), Channel.BULK),
    **dict.fromkeys((ForwardAdmin, AdminReply), Channel.BULK),
    **dict.fromkeys((SnapshotOffer, SnapshotChunk, SnapshotAck), Channel.SNAPSHOT),
}
# Payload limit per frame. A single message or entry may exceed it; peers accept up to 64 MiB.
FRAME_BYTES_MAX: Final = 8 << 20
# Where commits are slow, so is a client's next write. A commit notification therefore waits up to
# twice as long as the commit took, but at most three times as long as usual.
_NOTICE_SECONDS_PER_COMMIT_SECOND: Final = 2
_NOTICE_FACTOR_MAX: Final = 3
# For each peer. At the default interval, this measures round trips of up to 20 s.
_TIMED_HEARTBEATS_MAX: Final = 256


class Outbox:
    """Collects the outgoing messages of one turn."""

    def __init__(self) -> None:
        self.messages: dict[tuple[NodeId, Channel], list[PeerMessage]] = {}

    def add(self, receiver: NodeId, message: PeerMessage) -> None:
        channel = _CHANNELS.get(type(message), Channel.CONTROL)
        if type(message) is ForwardReplies and _data_bytes(message) < WINDOW_BYTES_MIN:
            channel = Channel.CONTROL  # a renewal's response must not wait behind entries
        self.messages.setdefault((receiver, channel), []).append(message)

    def take(self, cluster_id: str | None, sender: NodeId) -> list[Send]:
        """Remove and return all frames. A node without a cluster sends nothing."""
        sends: list[Send] = []
        if cluster_id is not None:
            for (receiver, channel), messages in self.messages.items():
                sends += [
                    Send(channel, PeerFrame(cluster_id, sender, receiver, part))
                    for part in split(messages, _data_bytes)
                ]
        self.messages.clear()
        return sends


def split[T](items: list[T], size_of: Callable[[T], int]) -> list[tuple[T, ...]]:
    """Divide ``items`` into runs that each fit in a frame, or are a single item."""
    if len(items) == 1:
        return [tuple(items)]
    parts: list[tuple[T, ...]] = []
    start = part_bytes = 0
    for position, size in enumerate(map(size_of, items)):
        if part_bytes + size > FRAME_BYTES_MAX and position > start:
            parts.append(tuple(items[start:position]))
            start, part_bytes = position, 0
        part_bytes += size
    return [*parts, tuple(items[start:])]


def _data_bytes(message: PeerMessage) -> int:
    """Return the size of a message's payload, ignoring its small fixed fields."""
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


class CommitNotices:
    """Briefly delays commit notifications, so that the next entry can carry them instead.

    After committing an entry, the leader responds to its client, and the followers need the new
    commit index only to apply the entry too. A separate notification costs each follower a message,
    a loop turn and a response, and the leader two of each. The next Append carries the same
    information, and a client that writes sequentially triggers it within a round trip or two. So a
    notification waits for the next message to the same peer, other than `ForwardReplies`, for
    `NodeSettings.commit_notice_seconds`, or longer after a slow commit. If the previous entry did
    not arrive in that time, notifications are sent immediately, so that watches on followers are
    not delayed. Nor do they wait after a key with a lease was deleted, as when a lock is released.

    Losing, delaying or reordering these messages is harmless to the core (`raftkv.raft.rawnode`).
    """

    def __init__(self, seconds: float, emit: Callable[[Effect], None]) -> None:
        self._usual_seconds = seconds
        self._emit = emit
        self._held: dict[NodeId, Append] = {}
        self._entries_at = float("inf")  # when entries were last sent
        self._due_at: float | None = None  # of the last notification, until an entry follows
        self._is_worth_waiting = True

    def hold(self, message: Append, now: float) -> bool:
        """Hold ``message`` if it can wait, replacing any earlier one. Return whether it is held."""
        if message.entries:
            if self._due_at is not None:
                self._is_worth_waiting = now <= self._due_at
            self._entries_at, self._due_at = now, None
            return False
        seconds = max(
            self._usual_seconds,
            min(
                _NOTICE_SECONDS_PER_COMMIT_SECOND * (now - self._entries_at),
                _NOTICE_FACTOR_MAX * self._usual_seconds,
            ),
        )
        self._due_at = now + seconds
        if not self._is_worth_waiting:
            return False
        if not self._held:
            self._emit(SetCommitTimer(seconds))
        self._held[message.receiver] = message
        return True

    def take(self, peer: NodeId) -> Append | None:
        """Remove and return the notification for ``peer``, to send with another message."""
        return self._held.pop(peer, None)

    def take_all(self) -> list[Append]:
        """Remove and return all notifications, because they must wait no longer."""
        messages = list(self._held.values())
        self._held.clear()
        return messages


class RoundTrips:
    """The latest heartbeat round-trip time of each peer, in seconds."""

    def __init__(self) -> None:
        self.seconds: dict[NodeId, float] = {}
        # Unacknowledged heartbeats, oldest first: ((term, round), when it was sent).
        self._sent: defaultdict[NodeId, deque[tuple[tuple[int, int], float]]] = defaultdict(
            lambda: deque(maxlen=_TIMED_HEARTBEATS_MAX)
        )

    def keep_only(self, peers: set[NodeId]) -> None:
        for removed in self._sent.keys() - peers:
            del self._sent[removed]
            self.seconds.pop(removed, None)

    def sent(self, message: PeerMessage, now: float) -> None:
        if type(message) is Heartbeat:
            round_id = (message.term, message.round)  # round numbers restart in every term
            self._sent[message.receiver].append((round_id, now))

    def received(self, message: PeerMessage, now: float) -> None:
        if type(message) is HeartbeatResp:
            sent, echoed = self._sent.get(message.sender), (message.term, message.round)
            while sent and sent[0][0] <= echoed:  # earlier heartbeats were lost
                round_id, sent_at = sent.popleft()
                if round_id == echoed:
                    self.seconds[message.sender] = now - sent_at
