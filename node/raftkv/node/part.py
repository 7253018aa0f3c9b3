"""The one interface through which a node schedules its parts."""

from raftkv.node.core import Core
from raftkv.node.events import Tick
from raftkv.node.messages import Failure, RequestId
from raftkv.raft import NodeId
from raftkv.storage.recovery import Recovered


class Part:
    """The node calls each method on every part, in the order of `Parts.all`.

    A part overrides the methods that concern it. Those with a ``core`` are not called until
    recovery has finished.
    """

    __slots__ = ()

    def on_recovered(self, core: Core, recovered: Recovered) -> None:
        """Continue from what the data directory holds."""

    def on_slow_tick(self, core: Core, now: float) -> None:
        """Do the periodic work. This precedes a tick every `SLOW_TICK_SECONDS`."""

    def on_tick(self, core: Core, tick: Tick, now: float) -> None:
        """Do the work that cannot wait for a slow tick."""

    def expire(self, now: float, no_leader: Failure) -> None:
        """Fail the requests whose deadline has passed. This follows every tick.

        ``no_leader`` is the response for a request that has waited for a leader.
        """

    def on_cancel(self, request_id: RequestId) -> None:
        """Discard a request that its client has abandoned, if this part has it."""

    def on_peer_up(self, core: Core, peer: NodeId) -> None:
        """Note that messages to ``peer`` can be delivered again."""

    def on_peer_down(self, core: Core, peer: NodeId) -> None:
        """Note that the connection has broken, so messages to and from ``peer`` may be lost."""

    def is_idle(self, core: Core) -> bool:
        """Return False while this part needs each tick on time (`Node.idle_ticks`)."""
        return True
