"""Volumes of finite size, and requests to give space back."""

from functools import partial
from random import Random

from raftkv.node.events import Defragmented, DefragmentRequest, VolumeMeasured
from tests.simulation.checkers import InvariantError
from tests.simulation.cluster import Cluster, Machine

MEASURE_SECONDS = 0.2
# What a real node still has on a full volume, because it then removes its reserve.
LEFT_BYTES = 1 << 20


class Volumes:
    """Puts each machine's log, snapshots and store on one volume, and measures it as a server does.

    The simulated disk does not hold the store, so it gets what the store leaves of the volume.
    """

    def __init__(self, cluster: Cluster, size_bytes: int | dict[Machine, int]) -> None:
        is_alike = isinstance(size_bytes, int)
        self.size_bytes = dict.fromkeys(cluster.machines, size_bytes) if is_alike else size_bytes
        self.foreign_bytes = dict.fromkeys(cluster.machines, 0)  # of other programs' files
        self._cluster = cluster
        self._measure()

    def fill(self, machine: Machine, left_bytes: int = LEFT_BYTES) -> None:
        """Let another program's file take all but ``left_bytes`` of the free space."""
        taken_bytes = self.measured(machine).free_bytes - left_bytes
        self.foreign_bytes[machine] += max(0, taken_bytes)
        self.measured(machine)

    def free(self, machine: Machine) -> None:
        if machine.disk.capacity_bytes is not None:
            machine.disk.capacity_bytes += self.foreign_bytes[machine]
        self.foreign_bytes[machine] = 0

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


def fill_volumes(cluster: Cluster, until_seconds: float) -> None:
    """Keep filling and freeing the volumes of random machines, beside every other fault."""
    random = Random(f"volumes {cluster.world.seed}")
    volumes = Volumes(cluster, {m: random.randint(24, 96) << 20 for m in cluster.machines})

    def fill() -> None:
        machine, seconds = random.choice(cluster.machines), random.uniform(0.5, 8.0)
        if cluster.world.now + seconds < until_seconds and machine.is_started:
            cluster.reached["volume filled"] += 1
            volumes.fill(machine)
            cluster.world.after(seconds, partial(volumes.free, machine))
        cluster.world.after(random.uniform(1.0, 10.0), fill)

    fill()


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
