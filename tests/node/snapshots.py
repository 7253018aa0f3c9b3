"""Steps and checks for simulated clusters that take and send snapshots."""

from functools import partial

from raftkv.kv.commands import Put, encode_command
from raftkv.node.events import Result, WriteRequest
from raftkv.node.messages import Failure
from raftkv.node.snapshots.lifecycle import Snapshots
from tests.simulation.cluster import Climate, Machine
from tests.simulation.network import Weather
from tests.simulation.scenarios import Script

VALUE = bytes(2000)
#: A snapshot every hundred entries; who lags by ten needs one.
TINY = Climate(Weather(), snapshot_bytes_min=200_000, log_bytes_max=20_000)
#: No snapshot unless one is asked for.
NEVER = Climate(Weather(), log_bytes_max=20_000)


def snapshots_of(machine: Machine) -> Snapshots:
    assert machine.process is not None
    return machine.process.node.parts.snapshots


def applied_of(script: Script, machine: Machine) -> int:
    assert machine.process is not None
    core = machine.process.node.core
    return 0 if core is None else core.store.applied_index


def files_in(machine: Machine, directory: str) -> list[str]:
    return [path for path in machine.disk.paths() if path.startswith(directory + "/")]


def put(script: Script, machine: Machine, count: int, results: list[Result]) -> None:
    """Write ``count`` values, a few at a time, and wait for all responses."""
    for number in range(count):
        command = encode_command(Put(b"key %d" % (number % 50), VALUE))
        deadline = script.world.now + 5.0
        script.cluster.request(
            machine, partial(WriteRequest, command=command, deadline=deadline), results.append
        )
        if number % 5 == 4:
            expected = len(results)
            script.until(lambda expected=expected: len(results) > expected, "a response")  # type: ignore[misc]
    script.until(lambda: len(results) == count, "all answers")
    assert not any(isinstance(result, Failure) for result in results)


def leave_behind(
    script: Script, follower: Machine | None = None, writes: int = 60
) -> tuple[Machine, Machine]:
    """A leader and a follower that was cut off while it wrote."""
    machines = script.cluster.machines
    leader = script.elected(machines)
    follower = follower or next(m for m in machines if m is not leader)
    script.only_links([m for m in machines if m is not follower], [follower])
    put(script, leader, writes, [])
    return leader, follower


def converged(script: Script, machines: list[Machine]) -> bool:
    return len({applied_of(script, machine) for machine in machines}) == 1


def wait_for_ticks(script: Script, seconds: float = 0.1) -> None:
    script.world.run_until(script.world.now + seconds)
