"""Giving up leadership, because this node is draining or failing."""

from collections.abc import Callable
from typing import override

from raftkv.node.cluster.health import Health
from raftkv.node.core import Core
from raftkv.node.events import Drained, DrainRequest, Result, Tick
from raftkv.node.messages import RequestId
from raftkv.node.part import Part
from raftkv.node.requests.admin import best_successor
from raftkv.node.tuning import HAND_OVER_SECONDS
from raftkv.raft import NodeId, RawNode, Role


class HandOver(Part):
    """Decides when and to whom a draining or failing leader transfers leadership.

    The core performs the transfer itself (thesis 3.10). A draining node declines leadership, or
    nodes that all drain together, as in a deleted cluster, would keep passing it around. A target
    that did not take over is therefore unfit or unreachable, and is not asked again for a while.
    """

    def __init__(self, health: Health, respond: Callable[[RequestId, Result], None]) -> None:
        self._health = health
        self._respond = respond
        self.is_draining = False
        self._avoid: tuple[NodeId, ...] = ()  # the members that will restart next
        self._not_before = float("-inf")
        self._asked_at: dict[NodeId, float] = {}

    def on_drain(self, core: Core | None, request: DrainRequest, now: float) -> None:
        """Start or cancel the drain."""
        self.is_draining, self._avoid = request.draining, request.avoid
        if request.draining and core is not None:
            self.run(core.raft, now)
        self._respond(request.id, Drained(request.draining))

    @override
    def on_tick(self, core: Core, tick: Tick, now: float) -> None:
        if self.is_draining or self._health.must_hand_over:
            self.run(core.raft, now)

    @override
    def is_idle(self, core: Core) -> bool:
        return not self.is_draining

    def run(self, raft: RawNode, now: float) -> None:
        """Start a transfer to the best voter, if this node is the leader and one is due.

        No voter is asked twice in quick succession, because each failed transfer blocks writes for
        an election timeout.
        """
        if (
            raft.role.kind is not Role.LEADER
            or raft.transferee is not None
            or now < self._not_before
        ):
            return
        asked = {peer for peer, at in self._asked_at.items() if now - at < HAND_OVER_SECONDS}
        avoid = (*self._avoid, *asked, *self._health.unfit_to_lead(now))
        target = best_successor(raft, avoid, may_be_silent=True)
        if target is not None and target not in asked:
            self._not_before = now + HAND_OVER_SECONDS / 3
            self._asked_at[target] = now
            raft.transfer_leader(target)
