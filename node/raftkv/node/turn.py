"""The time of the current turn, and the effects that the node's parts produce in it."""

from raftkv.node.cluster.outbox import CommitNotices, Outbox, RoundTrips
from raftkv.node.core import Core
from raftkv.node.events import Effect, PeersChanged, Reply, Result, SubmitDisk
from raftkv.node.messages import ForwardReplies, PeerMessage, RequestId
from raftkv.raft import Append, NodeId


class Turn:
    """One object serves all turns of a node, so its parts can keep these methods as callbacks."""

    __slots__ = ("_effects", "commit_notices", "now", "outbox", "round_trips", "submissions")

    def __init__(self, commit_notice_seconds: float) -> None:
        self.now = 0.0
        self._effects: list[Effect] = []
        self.submissions: list[SubmitDisk] = []
        self.outbox = Outbox()
        self.commit_notices = CommitNotices(commit_notice_seconds, self.emit)
        self.round_trips = RoundTrips()

    def clock(self) -> float:
        return self.now

    def emit(self, effect: Effect) -> None:
        self._effects.append(effect)

    def reply(self, request_id: RequestId, result: Result) -> None:
        self._effects.append(Reply(request_id, result))

    def send(self, receiver: NodeId, message: PeerMessage) -> None:
        """Queue a message, and with it any commit notification that is held for the receiver."""
        # A follower's client sends its next write once it has the response to the last one. That
        # entry will carry the commit index, so the notification keeps waiting for it.
        is_reply = type(message) is ForwardReplies
        notice = None if is_reply else self.commit_notices.take(receiver)
        # Another Append carries the same commit index, which makes the notification redundant.
        if notice is not None and type(message) is not Append:
            self.outbox.add(receiver, notice)
        self.round_trips.sent(message, self.now)
        self.outbox.add(receiver, message)

    def send_commit_notices(self) -> None:
        """Queue the commit notifications that are held."""
        for message in self.commit_notices.take_all():
            self.send(message.receiver, message)

    def announce_peers(self, core: Core) -> None:
        """Tell the host which members to stay connected to."""
        cluster_id = core.identity.cluster_id
        if cluster_id is not None:
            self.emit(PeersChanged(cluster_id, core.raft.contacts))
            self.round_trips.keep_only({member.id for member in core.raft.contacts})

    def take_effects(self, core: Core | None) -> list[Effect]:
        """Remove and return the effects so far. ``core`` is None until recovery has finished."""
        if core is not None and self.outbox.messages:
            self._effects += self.outbox.take(core.identity.cluster_id, core.identity.member_id)
        # Followers write in parallel with the leader (thesis 10.2.1). Send to them before
        # submitting to the disk, because the driver may write to the page cache synchronously.
        self._effects += self.submissions
        self.submissions.clear()
        effects, self._effects = self._effects, []
        return effects
