"""Volumes of finite size, and requests to give space back."""

from random import Random

from raftkv.node.events import Defragmented, DefragmentRequest, VolumeMeasured
from tests.simulation.checkers import InvariantError
from tests.simulation.cluster import Cluster, Machine

MEASURE_SECONDS = 0.2


class Volumes:
    """Puts each machine's log, snapshots and store on one volume, and measures it as a server does.

    The simulated disk does not hold the store, so it gets what the store leaves of the volume.
    """

    def __init__(self, cluster: Cluster, size_bytes: int) -> None:
        self.size_bytes = dict.fromkeys(cluster.machines, size_bytes)
        self.foreign_bytes = dict.fromkeys(cluster.machines, 0)  # of other programs' files
        self._cluster = cluster
        self._measure()

    def _measure(self) -> None:
        for machine in self._cluster.machines:
            if machine.is_started:
                self._cluster.deliver(machine, machine.process, self.measured(machine))
        self._cluster.world.after(MEASURE_SECONDS, self._measure)

    def measured(self, machine: Machine) -> VolumeMeasured:
        store = machine.process.node.core.store
        engines = [store.engine, *([store.rewrite.target] if store.rewrite else [])]
        usable_bytes = self.size_bytes[machine] - self.foreign_bytes[machine]
        machine.disk.capacity_bytes = usable_bytes - sum(each.size_bytes() for each in engines)
        free_bytes = machine.disk._free_bytes()
        if free_bytes < 0:
            raise InvariantError(f"{machine.name} has filled its volume")
        return VolumeMeasured(self.size_bytes[machine], free_bytes, usable_bytes - free_bytes)


def request_rewrites(cluster: Cluster, until_seconds: float) -> None:
    """Keep rewriting the stores of random machines, so that rewrites meet every other fault."""
    random = Random(cluster.world.seed)

    def responded(result) -> None:
        cluster.reached["store rewritten"] += isinstance(result, Defragmented)

    def request() -> None:
        machine = random.choice(cluster.machines)
        if machine.is_started:
            cluster.request(machine, DefragmentRequest, responded)
        if cluster.world.now < until_seconds:
            cluster.world.after(random.uniform(0.0, 0.5), request)

    request()
