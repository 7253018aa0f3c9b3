"""CPU time per request on the leader and the followers, and the throughput that it allows.

A machine with few cores cannot show what a cluster serves with more. But the busiest member limits
the cluster, so its CPU time per request gives an upper bound. RaftKV uses one core, however many
there are. etcd is assumed to use all of them without loss.
"""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from statistics import mean
from typing import Final, NamedTuple

import psutil

from benchmarks import applications
from benchmarks.samples import ETCD, OURS, Metric, Recorder, Row
from benchmarks.systems import System, SystemType, leader_first
from benchmarks.tool import output_of

PART: Final = "CPU time per request, by role"
CORES: Final = (1, 2, 4, 8)
MEMBERS: Final = (3, 5)
_LEADER: Final = "leader"
_FOLLOWER: Final = "follower"
_REQUESTS: Final = 30_000  # of each of the client's workloads
_OBJECTS: Final = 10_000
_CLIENTS: Final = 256
_SECONDS_MAX: Final = 120.0


class Estimate(NamedTuple):
    """The most requests per second that the CPU time allows."""

    what: str
    ours: float
    theirs_per_core: float

    @property
    def cores_to_overtake(self) -> float:
        """The cores per member above which etcd serves more."""
        return self.ours / self.theirs_per_core


def metric(request: str, members: int, role: str) -> Metric:
    return Metric(PART, f"{request}, {members} members", "µs", "lower", 1, role)


def estimates(measured: Sequence[Row]) -> list[Estimate]:
    """Return an estimate for each line of the table that has both systems."""
    busiest_us: dict[str, dict[str, float]] = {}
    for row in measured:
        of_line = busiest_us.setdefault(row.metric.what, {})
        for system, found in row.systems.items():
            of_line[system] = max(of_line.get(system, 0.0), found.median)
    return [
        Estimate(what, 1e6 / of_line[OURS], 1e6 / of_line[ETCD])
        for what, of_line in busiest_us.items()
        if {OURS, ETCD} <= of_line.keys()
    ]


async def run_all(
    systems: Sequence[SystemType], directory: Path, rounds: int, recorder: Recorder
) -> None:
    """Run all rounds, alternating the order of the systems."""
    client = await applications.build_client(directory, recorder)
    if client is None:
        return
    recorder.note(
        f"**CPU time per request** is that of one member, divided by the requests to the whole "
        f"cluster. {_CLIENTS} clients of etcd's Go library are spread over all members, and write "
        f"or read {_OBJECTS:,} keys with values of 256 bytes."
    )
    for number in range(rounds):
        for members in MEMBERS:
            for system in systems if number % 2 == 0 else systems[::-1]:
                with recorder.guard(system.name, f"round {number + 1}, {members} members"):
                    async with system(directory, members=members) as running:
                        await _round(running, client, recorder)


async def _round(system: System, client: Path, recorder: Recorder) -> None:
    nodes = await leader_first(system)
    processes = [psutil.Process(node.pid) for node in nodes]

    async def cpu_us(workload: str) -> list[float]:
        before = [sum(process.cpu_times()[:2]) for process in processes]
        options = f"-objects={_OBJECTS}", f"-clients={_CLIENTS}", f"-only={workload}"
        addresses = [f"127.0.0.1:{node.port}" for node in nodes]
        await output_of([str(client), *options, *addresses], _SECONDS_MAX)
        await asyncio.sleep(0.2)  # followers may still be applying
        return [
            (sum(process.cpu_times()[:2]) - seconds) / _REQUESTS * 1e6
            for process, seconds in zip(processes, before, strict=True)
        ]

    await cpu_us("put")  # creates the keys
    found = {"put": await cpu_us("put"), "linearizable get": await cpu_us("get")}
    if await system.leader() is not nodes[0]:
        recorder.fault(system.name, "the leader changed")
        return
    for request, (leader_us, *follower_us) in found.items():
        for role, value in ((_LEADER, leader_us), (_FOLLOWER, mean(follower_us))):
            recorder.log(f"{system.name:<8}{request}, {len(nodes)} members, {role}: {value:.0f} µs")
            recorder.add(metric(request, len(nodes), role), system.name, value)
