"""What one round measures on one system. Each scenario starts a cluster of its own."""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import aiohttp
import psutil

from benchmarks import aged, failover, volumes
from benchmarks.applications import Reported, run_client, run_probed, running
from benchmarks.cpu_limit import cpu_limit
from benchmarks.samples import OURS, Metric, Recorder
from benchmarks.systems import NODES, System, SystemType, leader_first
from tests.support.cluster import NodeProcess
from tests.support.ports import free_port

SMALL: Final = "Small requests"
PYTHON: Final = "Python clients"
APPLICATIONS: Final = "Application workloads"
DISTANCE: Final = "Distant members"
IDLE: Final = "Starting and idling"
_PYTHON_PROGRAM: Final = Path(__file__).with_name("python_program.py")
_MILLICORES: Final = 500
#: These scenarios are long, or timers or distance set their pace, so they need few rounds.
STEADY: Final = ("regions", "failover", "idle", *aged.WORKLOADS)
STEADY_ROUNDS: Final = 3


class Setup(NamedTuple):
    client: Path  # the Go program
    directory: Path
    seconds: float  # of each repeated load
    objects: int
    volumes: Sequence[Path]
    rivals: Path = Path(sys.executable)  # a Python that has etcd's clients

    def command(self, workloads: str) -> list[object]:
        return [self.client, f"-duration={self.seconds}s", f"-only=fill,{workloads}"]


def cpu_seconds(node: NodeProcess) -> float:
    """Return the CPU time of a process, from its clock (`clock_getcpuclockid`) for precision."""
    return time.clock_gettime(~node.pid << 3 | 2)


# ---- small requests -------------------------------------------------------------------------


async def plain(kind: SystemType, setup: Setup, recorder: Recorder) -> None:
    recorder.note(
        "64 clients send puts or linearizable gets to the leader, over 1,000 keys with values of "
        f"256 bytes, for {setup.seconds:g} s. The store is new, and does not compact yet. Both "
        "systems get the same gRPC requests from etcd's Go client. The HTTP rows compare RaftKV's "
        "own API with etcd's gRPC. The leader's CPU time per request limits RaftKV's rate.",
        SMALL,
    )
    async with kind(setup.directory) as system:
        http = ",http-put,http-get" if kind.name == OURS else ""
        found = await _small(system, setup.command(f"grpc-put,grpc-get,one-put{http}"), recorder)
    for each in () if http else found[:2]:
        recorder.add(each.metric(SMALL, " over HTTP"), kind.name, each.value)


async def secure(kind: SystemType, setup: Setup, recorder: Recorder) -> None:
    async with kind(setup.directory, is_encrypted=True) as system:
        command = [*setup.command("grpc-put,grpc-get"), f"-authority={system.trusted}"]
        await _small(system, command, recorder, ", TLS and users")


async def limited(kind: SystemType, setup: Setup, recorder: Recorder) -> None:
    async with kind(setup.directory) as system:
        with cpu_limit(system.nodes, _MILLICORES):
            command = [*setup.command("grpc-put,grpc-get"), system.load_url(await system.leader())]
            for each in await run_client(command):
                metric = each.metric(SMALL, f", CPU limit of {_MILLICORES}m")
                recorder.add(metric, kind.name, each.value)


async def _small(
    system: System, command: Sequence[object], recorder: Recorder, suffix: str = ""
) -> list[Reported]:
    """Load the leader, and record each result, with the leader's CPU time if it is over gRPC."""
    leader = await system.leader()
    used: dict[Reported, float] = {}
    before = 0.0

    def note_cpu(each: Reported) -> None:
        nonlocal before
        now = cpu_seconds(leader)
        used[each], before = now - before, now

    found = await run_client([*command, system.load_url(leader)], note_cpu)
    for each in found:
        recorder.add(each.metric(SMALL, suffix), system.name, each.value)
    for each in found:
        if each.requests:
            what = f"the leader's CPU time per {each.name.removesuffix('s')}{suffix}"
            metric = Metric(SMALL, what, "µs", "lower")
            recorder.add(metric, system.name, 1e6 * used[each] / each.requests)
    return found


# ---- the other scenarios --------------------------------------------------------------------


async def python(kind: SystemType, setup: Setup, recorder: Recorder) -> None:
    recorder.note(
        "RaftKV's `SyncClient` and `Client` are compared with etcd-sdk-python and aetcd on etcd. "
        "Each has its default settings and talks to the leader, over 1,000 keys with values of 256 "
        f"bytes, for {setup.seconds:g} s. RaftKV's writes are exactly-once; those of etcd are not.",
        PYTHON,
    )
    async with kind(setup.directory) as system:
        port = (await system.leader()).url.rpartition(":")[2]
        program = sys.executable if kind.name == OURS else setup.rivals
        command = [program, "-P", _PYTHON_PROGRAM, kind.name.lower()]
        for style in ("blocking", "asyncio", "script"):
            for each in await run_client([*command, style, port, setup.seconds]):
                recorder.add(each.metric(PYTHON), kind.name, each.value)


async def applications(kind: SystemType, setup: Setup, recorder: Recorder) -> None:
    recorder.note(
        f"etcd's Go client uses all members, and {setup.objects:,} objects of 3 kB. Lists, counts "
        f"and gets are repeated for {setup.seconds:g} s. A separate process probes `/livez` on "
        "every member every 20 ms.",
        APPLICATIONS,
    )
    async with kind(setup.directory) as system:
        command = [setup.client, f"-objects={setup.objects}", f"-duration={setup.seconds}s"]
        found, livez_ms = await run_probed(system, command)
    for each in (*found, Reported("longest response to `/livez` under load", "ms", livez_ms)):
        recorder.add(each.metric(APPLICATIONS), kind.name, each.value)


async def distant(round_trip_ms: int, kind: SystemType, setup: Setup, recorder: Recorder) -> None:
    recorder.note(
        "A relay delays the traffic between the members, and each row names their round-trip time. "
        "Clients use gRPC, without a delay. For `puts`, 64 clients are spread over all members.",
        DISTANCE,
    )
    relays = [free_port() for _ in range(NODES)]
    cluster = kind(setup.directory, relays=relays)
    pairs = [f"{port}={node.peer_port}" for port, node in zip(relays, cluster.nodes, strict=True)]
    async with running([setup.client, f"-relay={round_trip_ms}ms", *pairs]) as relay:
        assert relay.stdout is not None
        await relay.stdout.readline()
        async with cluster as system:
            urls = map(system.load_url, await leader_first(system))
            for each in await run_client([*setup.command("one-put,follower-get,grpc-put"), *urls]):
                metric = each.metric(DISTANCE, f", round trip of {round_trip_ms} ms")
                recorder.add(metric, kind.name, each.value)


async def idle(kind: SystemType, setup: Setup, recorder: Recorder) -> None:
    seconds = 2 * setup.seconds
    recorder.note(f"The cluster holds one lease of a day, and is observed for {seconds:g} s.", IDLE)
    async with kind(setup.directory) as system, aiohttp.ClientSession() as session:
        leader, follower, _ = await leader_first(system)
        figures = [("CPU time until a new member is ready", "ms", 1e3 * cpu_seconds(follower))]
        async with session.post(f"{leader.url}/v3/lease/grant", json={"TTL": 86400}) as response:
            response.raise_for_status()
        await asyncio.sleep(1)  # for the first background work

        def usage() -> tuple[float, float, float]:
            written_bytes = psutil.Process(leader.pid).io_counters().write_bytes
            return 100 * cpu_seconds(leader), 100 * cpu_seconds(follower), written_bytes / 1000

        before = usage()
        await asyncio.sleep(seconds)
        rates = [(end - start) / seconds for start, end in zip(before, usage(), strict=True)]
    figures += [
        ("CPU of an idle leader", "% of a core", rates[0]),
        ("CPU of an idle follower", "% of a core", rates[1]),
        ("writes of an idle leader", "kB/s", rates[2]),
    ]
    for what, unit, value in figures:
        recorder.add(Metric(IDLE, what, unit, "lower"), kind.name, value)


async def compacting(
    workload: aged.Workload, kind: SystemType, setup: Setup, recorder: Recorder
) -> None:
    await aged.run(kind(setup.directory), setup.client, workload, recorder)


SCENARIOS: Final[dict[str, Callable[[SystemType, Setup, Recorder], Awaitable[None]]]] = {
    **{name: partial(compacting, workload) for name, workload in aged.WORKLOADS.items()},
    "small": plain,
    "secure": secure,
    "limited": limited,
    "python": python,
    "applications": applications,
    "zones": partial(distant, 2),
    "regions": partial(distant, 40),
    "failover": lambda kind, setup, recorder: failover.run(kind, setup.directory, recorder),
    "idle": idle,
    "volumes": lambda kind, setup, recorder: volumes.run(
        kind(setup.directory, volumes=setup.volumes), setup.client, setup.objects, recorder
    ),
}
