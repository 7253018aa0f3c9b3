"""What the leader knows about the other members' volumes, and whose turn it is to use the disk.

A follower applies whatever is committed, so the leader must stop writes before any voter's volume
is full. Followers therefore send a `SpaceReport` twice a second, and immediately when it matters.

A snapshot or a rewrite slows a member's log. That delays no commit while the other members are
fast, so they take turns:

    follower   SpaceReport(wants_turn=True)  ->
                                             <-  SpaceTurn, once the members before it are done
               SpaceReport(wants_turn=False) ->

This is only an optimization. Two members may overlap after an election, and a member that is
running out of space does not wait.
"""

from collections.abc import Callable
from typing import Final

from raftkv.node.messages import PeerMessage, SpaceReport, SpaceTurn
from raftkv.raft import NodeId, RawNode

_REPORT_SECONDS: Final = 0.5
# A member that is down neither blocks writes nor keeps its turn for longer than this.
_STALE_SECONDS: Final = 3.0


class SpaceReports:
    def __init__(self, send: Callable[[NodeId, PeerMessage], None]) -> None:
        #: Whether this member, having asked for it, may start a snapshot or a rewrite.
        self.has_turn = False
        self._send = send
        self._sent: tuple[NodeId, bool, bool] | None = None  # the leader and the report's flags
        self._sent_at = float("-inf")
        self._wants_turn = False
        self._reports: dict[NodeId, tuple[float, SpaceReport]] = {}  # with their time of arrival
        self._queue: list[NodeId] = []  # the first member has the turn
        self._granted: tuple[NodeId, float] | None = None  # the member, and its report

    def received(self, sender: NodeId, message: SpaceReport | SpaceTurn, now: float) -> None:
        if isinstance(message, SpaceTurn):
            self.has_turn = self._wants_turn
            return
        self._reports[sender] = now, message
        if message.wants_turn and sender not in self._queue:
            self._queue.append(sender)
        elif not message.wants_turn and sender in self._queue:
            self._queue.remove(sender)

    def tick(self, raft: RawNode, own: SpaceReport, now: float, *, can_send: bool) -> None:
        """Report to the leader, or act as one. ``can_send`` means that all members can decode."""
        self._wants_turn = own.wants_turn
        self.has_turn = self.has_turn and own.wants_turn
        leader = raft.leader_id
        if leader == raft.id and can_send:
            self._lead(raft.id, own, now)
            return
        self._reports.clear()
        self._queue.clear()
        if leader is None or not can_send:
            self.has_turn = own.wants_turn
            return
        sent = leader, own.is_short, own.wants_turn
        if sent != self._sent or now - self._sent_at >= _REPORT_SECONDS:
            self._sent, self._sent_at = sent, now
            self._send(leader, own)

    def of_voters(self, raft: RawNode) -> list[SpaceReport]:
        """Return the voters' reports if this node leads. A learner must not stop all writes."""
        voters = (*raft.conf_state.voters, *raft.conf_state.voters_outgoing)
        return [report for member, (_, report) in self._reports.items() if member in voters]

    def _lead(self, own_id: NodeId, own: SpaceReport, now: float) -> None:
        self.received(own_id, own, now)
        self._reports = {
            member: kept for member, kept in self._reports.items() if now - kept[0] < _STALE_SECONDS
        }
        self._queue = [member for member in self._queue if member in self._reports]
        if not self._queue:
            return
        first = self._queue[0]
        # Respond to each of its reports, because a message may be lost.
        granted = first, self._reports[first][0]
        if first == own_id:
            self.has_turn = True
        elif granted != self._granted:
            self._granted = granted
            self._send(first, SpaceTurn())
