"""A member restarts from an older copy of its disk, within the limits that the manual states.

The others keep a majority, and the first message to reach the member is a heartbeat that names an
entry which the copy lacks. That message was sent earlier, so its leader may be gone by now. If the
member crashes before it has recorded its quarantine, the same holds for its next start. From then
on nothing protects it: it restarts and meets candidates like any other, until it is repaired.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from random import Random

from raftkv.node.events import Effect, FrameReceived, Send
from raftkv.node.messages import PeerFrame
from raftkv.raft import Heartbeat, NodeId
from tests.simulation.cluster import Cluster, Machine
from tests.simulation.damage import REVERTED, Harm
from tests.simulation.disk import SimDisk


@dataclass
class _Copy:
    member: NodeId
    disk: SimDisk
    last_index: int
    heartbeat: PeerFrame | None = None  # one that exposes it


class Reverts:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._random = Random(cluster.world.seed + 23)
        self._copies: dict[Machine, _Copy] = {}
        self._unnoticed: dict[Machine, PeerFrame] = {}
        checked = cluster.on_recovered
        cluster.on_recovered = partial(self._on_recovered, checked)

    def take_copy(self, machine: Machine) -> None:
        """Take a snapshot of a running machine's volume, unless there is one to revert to."""
        copy = self._copies.get(machine)
        if machine.is_started and (copy is None or copy.member != machine.member_id):
            disk, raft = machine.disk.clone(), machine.process.node.core.raft
            disk.power_loss(self._random)
            # An empty node ignores heartbeats. During a write, the disk's log may be longer.
            if raft.last_index and not raft.log.has_unwritten:
                self._copies[machine] = _Copy(raft.id, disk, raft.last_index)

    def can_revert(self, machine: Machine) -> bool:
        copy = self._copies.get(machine)
        return copy is not None and copy.member == machine.member_id and copy.heartbeat is not None

    def revert(self, machine: Machine) -> Harm:
        """Give a stopped machine its copy. The repair brings the newer disk back."""
        copy, newer = self._copies.pop(machine), machine.disk
        self._unnoticed[machine] = copy.heartbeat
        self._give(machine, copy.disk)
        return Harm(
            f"a copy up to entry {copy.last_index}", REVERTED, partial(self._give, machine, newer)
        )

    def _give(self, machine: Machine, disk: SimDisk) -> None:
        machine.disk = disk
        machine.engines.power_loss()  # the store does not belong to this disk

    def after_turn(self, machine: Machine, effects: list[Effect]) -> None:
        if machine in self._unnoticed and machine.process.node.parts.quarantine.is_recorded:
            del self._unnoticed[machine]
        for copy in self._copies.values():
            for effect in effects:
                if isinstance(effect, Send) and effect.frame.receiver == copy.member:
                    self._note_heartbeat(copy, effect.frame)

    def _note_heartbeat(self, copy: _Copy, frame: PeerFrame) -> None:
        for message in frame.messages:
            if isinstance(message, Heartbeat) and message.commit > copy.last_index:
                copy.heartbeat = PeerFrame(frame.cluster_id, frame.sender, copy.member, (message,))

    def _on_recovered(self, checked: Callable[[Machine], None], machine: Machine) -> None:
        checked(machine)
        if not machine.is_reverted:
            self._unnoticed.pop(machine, None)
        elif frame := self._unnoticed.get(machine):
            self._cluster.deliver(machine, machine.process, FrameReceived(frame))
