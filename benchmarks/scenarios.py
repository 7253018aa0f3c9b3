"""What one round measures. Each scenario starts a new cluster of each contender."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial
from math import sqrt
from pathlib import Path
from typing import Any, Final, NamedTuple

import aiohttp
import psutil

from benchmarks import aged, failover, growth, scaling, volumes
from benchmarks.commands import EtcdCommands, RaftKVCommands
from benchmarks.contenders import Contender
from benchmarks.cpu_limit import cpu_limit
from benchmarks.probe import Probe
from benchmarks.programs import running
from benchmarks.samples import ETCD, FREE_LOCK, IDEAL, OURS, Measured, Metric, Recorder, rows
from benchmarks.slices import SLICE_SECONDS, Outcome, Side, alternate, until_idle
from benchmarks.systems import NODES, System, cpu_seconds, leader_first
from tests.support.ports import free_port

SMALL: Final = "Small requests"
GATEWAY: Final = "Transactions and the JSON gateway"
PYTHON: Final = "Python clients"
LOCKS: Final = "Locks and semaphores"
BULK: Final = "Many keys in Python"
COMMANDS: Final = "Commands"
APPLICATIONS: Final = "Application workloads"
DISTANCE: Final = "Distant members"
IDLE: Final = "Starting and idling"
_PYTHON_PROGRAM: Final = Path(__file__).with_name("python_program.py")
_MILLICORES: Final = 500
_IDLE_SECONDS: Final = 3.0
# More frequent probes would take a measurable share of the processors.
_PROBE_SECONDS: Final = 0.02
# The Go program adds its objects and leases in twice this many slices.
_GROWING_BLOCKS: Final = 10
_HANDOVERS: Final = 200
_HOLD_MS: Final = 50
_LARGE_VALUE_BYTES: Final = 1_000_000
_ROUNDS_MIN: Final = 5
# These scenarios are long, timers or distance set their pace, or the systems are far apart.
_FEWER_ROUNDS: Final = {
    "secure": 3,
    "limited": 3,
    "locks": 3,
    "bulk": 3,
    "commands": 3,
    "scaling": 3,
    "regions": 3,
    "failover": 3,
    "idle": 3,
    "few-keys": 3,
    "objects": 3,
    "growth": 3,
    "many-keys": 1,
}
# Below the aim of 10 %, because an interval that ends the rounds may be narrow by chance.
_PRECISION: Final = 0.08
METHOD: Final = (
    "Each round starts a new pair of clusters. Unless noted, both keep running, and the load "
    f"alternates between them in slices of {SLICE_SECONDS:g} s, or of one request if that takes "
    "longer. After each slice, its cluster finishes its background work, which counts for its CPU "
    "time but for neither rate. "
    f"A scenario has {_ROUNDS_MIN} rounds, or fewer if it is long or steady. One in slices then "
    f"continues until its intervals are within {100 * _PRECISION:.0f} %, or the time is up."
)


class Setup(NamedTuple):
    client: Path  # the Go program
    directory: Path
    seconds: float  # of each row in one round
    objects: int
    volumes: Sequence[Path]
    workloads: Collection[str]  # the only ones to measure in slices, unless it is empty


@dataclass
class Comparison:
    """One round of a scenario. Whatever it starts ends with ``stack``."""

    contenders: Sequence[Contender]
    setup: Setup
    recorder: Recorder
    stack: AsyncExitStack
    sides: list[Side] = field(default_factory=list)

    def clusters(self, **options: Any) -> list[System]:
        return [each.cluster(self.setup.directory, **options) for each in self.contenders]

    async def start(self, clusters: Sequence[System], members: int = 1) -> None:
        """Start each cluster with a Go client, which uses that many ``members``, leader first."""
        for cluster in clusters:
            nodes = await leader_first(await self.stack.enter_async_context(cluster))
            flags = f"-objects={self.setup.objects}", f"-authority={cluster.trusted or ''}"
            command = [self.setup.client, *flags, *map(cluster.load_url, nodes[:members])]
            program = await self.stack.enter_async_context(running(command))
            self.sides.append(Side(cluster.name, nodes, program))
        await self.prepare("fill")

    async def start_python(self) -> None:
        """Start each cluster with a `client_program.py`, which uses the leader."""
        for contender, cluster in zip(self.contenders, self.clusters(), strict=True):
            nodes = await leader_first(await self.stack.enter_async_context(cluster))
            command = contender.client_program(nodes[0])
            program = await self.stack.enter_async_context(running(command))
            self.sides.append(Side(cluster.name, nodes, program))

    def is_wanted(self, workload: str) -> bool:
        """Return whether `--workload` selects ``workload``, by name or with its arguments."""
        wanted = self.setup.workloads
        return not wanted or workload in wanted or workload.partition(":")[0] in wanted

    async def prepare(self, workload: str) -> None:
        for side in self.sides:
            await side.program.run(workload)

    async def measure(
        self, part: str, workload: str, suffix: str = "", **options: Any
    ) -> list[Outcome]:
        """Record one row. A workload with ``blocks`` always runs, because it prepares others."""
        if "blocks" not in options:
            if not self.is_wanted(workload):
                return []
            options.setdefault("seconds", self.setup.seconds)
        # etcd has no HTTP API of comparable speed.
        workloads = [
            workload.removeprefix("http-") if side.name == ETCD else workload for side in self.sides
        ]
        outcomes = await alternate(self.sides, workloads, **options)
        metric = outcomes[workloads.index(workload)].mean.metric(part, suffix)
        for side, outcome in zip(self.sides, outcomes, strict=True):
            self.recorder.add(metric, side.name, outcome.mean.value, is_sliced=True)
        return outcomes


# ---- small requests -------------------------------------------------------------------------


async def small(run: Comparison) -> None:
    run.recorder.note(
        "One client, or else 64, sends puts or linearizable reads to the leader, over 1,000 keys "
        "with values of 256 bytes. The store is new, and does not compact yet. Both systems get "
        "the same gRPC requests from etcd's Go client. The HTTP rows compare RaftKV's own API with "
        "etcd's gRPC. The leader's CPU time per request limits RaftKV's rate. Under a CPU limit, a "
        "slice lasts for ten of its periods.",
        SMALL,
    )
    await run.start(run.clusters())
    for workload in ("one-put", "one-get", "one-list"):
        await run.measure(SMALL, workload)
    await _with_cpu_time(run)
    for workload in ("http-puts", "http-gets"):
        await run.measure(SMALL, workload)


async def secure(run: Comparison) -> None:
    await run.start(run.clusters(is_encrypted=True))
    await _with_cpu_time(run, ", TLS and users")


async def limited(run: Comparison) -> None:
    await run.start(run.clusters())
    with cpu_limit([node for side in run.sides for node in side.nodes], _MILLICORES):
        for workload in ("puts", "gets"):
            await run.measure(SMALL, workload, f", CPU limit of {_MILLICORES}m", slice_seconds=1.0)


async def _with_cpu_time(run: Comparison, suffix: str = "") -> None:
    for request in ("put", "get"):
        outcomes = await run.measure(SMALL, f"{request}s", suffix)
        metric = Metric(SMALL, f"the leader's CPU time per {request}{suffix}", "µs", "lower")
        for side, (mean, seconds) in zip(run.sides, outcomes, strict=False):
            run.recorder.add(metric, side.name, 1e6 * seconds / mean.requests, is_sliced=True)


# ---- the other scenarios in slices ----------------------------------------------------------


async def gateway(run: Comparison) -> None:
    run.recorder.note(
        "One client sends the same requests to each system's leader, in a store of 1,000 keys with "
        "values of 256 bytes. Patroni, APISIX and etcd3gw use etcd's JSON gateway. Here, its "
        "client keeps the connection, repeats one request, and does not parse the responses.",
        GATEWAY,
    )
    await run.start(run.clusters())
    # The large transactions come last, because they leave a long history.
    for workload in ("json-get", "json-list", "json-put", "json-compare", "json-txn", "one-txn"):
        await run.measure(GATEWAY, workload)


async def python(run: Comparison) -> None:
    run.recorder.note(
        "RaftKV's `SyncClient` and `Client` are compared with etcd-sdk-python and aetcd on etcd. "
        "Each has its default settings and talks to the leader, over 1,000 keys with values of 256 "
        "bytes. RaftKV's writes are exactly-once; those of etcd are not.",
        PYTHON,
    )
    clusters = [await run.stack.enter_async_context(each) for each in run.clusters()]
    for style, preparation, workloads in (
        ("blocking", "fill", ("one-get", "one-put", "gets", "puts", "one-list", "lock")),
        ("asyncio", "puts", ("gets", "puts")),
    ):
        run.sides = []
        for contender, cluster in zip(run.contenders, clusters, strict=True):
            nodes = await leader_first(cluster)
            system = "etcd" if contender.name == ETCD else "raftkv"
            command = [*contender.python, "-P", _PYTHON_PROGRAM, system, style, nodes[0].port]
            program = await run.stack.enter_async_context(running(command))
            run.sides.append(Side(cluster.name, nodes, program))
        await run.prepare(preparation)
        for workload in workloads:
            await run.measure(PYTHON, workload)


async def locks(run: Comparison) -> None:
    run.recorder.note(
        "Each client is a `SyncClient`, or one of etcd-sdk-python, with a thread of its own in one "
        "process. All talk to the leader, and a holder checks that the limit is kept. etcd has no "
        "semaphore, so those rows are shown beside the time that their holds alone need, or beside "
        "a free lock in alternating slices. There, **a lower factor is better**.",
        LOCKS,
    )
    await run.start_python()
    for clients in (8, 40):
        await run.measure(LOCKS, f"handover:{clients}:{_HANDOVERS}")
    run.sides = [side for side in run.sides if side.name != ETCD]
    for limit, clients, holds in (4, 16, 160), (30, 40, 600):
        if outcomes := await run.measure(LOCKS, f"semaphore:{limit}:{clients}:{holds}:{_HOLD_MS}"):
            run.recorder.add(outcomes[0].mean.metric(LOCKS), IDEAL, holds * _HOLD_MS / limit)
    ours = next(side for side in run.sides if side.name == OURS)
    sides = [*run.sides, ours._replace(name=FREE_LOCK)]
    for workload in filter(run.is_wanted, ("free-permit:3", "free-permit:1000")):
        workloads = [workload] * len(run.sides) + ["free-lock"]
        outcomes = await alternate(sides, workloads, seconds=run.setup.seconds)
        metric = outcomes[0].mean.metric(LOCKS)
        for side, outcome in zip(sides, outcomes, strict=True):
            run.recorder.add(metric, side.name, outcome.mean.value, is_sliced=True)


async def bulk(run: Comparison) -> None:
    run.recorder.note(
        "A `SyncClient` is compared with etcd-sdk-python, with values of 256 bytes, and every "
        "value is checked. etcd's client reads all keys with one `get_prefix`, without a limit on "
        "the size of a message. For `cache`, it puts them into a dict, but opens no watch. It "
        "writes in transactions of 125 puts.",
        BULK,
    )
    await run.start_python()
    reads, changes, objects = ("range", "stream", "cache"), ("replay", "batch"), run.setup.objects
    for keys, names in (objects // 20, reads + changes), (objects, changes), (5 * objects, reads):
        await run.prepare(f"fill:{keys}")
        for name in names:
            await run.measure(BULK, f"{name}:{keys}", seconds=run.setup.seconds / 2)


async def commands(run: Comparison) -> None:
    run.recorder.note(
        "`raftkv` is compared with `etcdctl`, and for `restore` with `etcdutl`. Each is timed from "
        "its start to its exit, and its output is checked. A row names the keys in the store, "
        "whose values have 256 bytes. `ls` prints all keys without values, and `lock` runs `echo`. "
        "Both backups are restored, and their keys are counted.",
        COMMANDS,
    )
    await run.start_python()
    writers, run.sides = run.sides, []
    for contender, side in zip(run.contenders, writers, strict=True):
        leader, place = side.nodes[0], side.nodes[0].data.parent
        if side.name == ETCD:
            run.sides.append(side._replace(program=EtcdCommands(leader, place)))
        else:
            run.sides.append(side._replace(program=RaftKVCommands(contender.python, leader, place)))
    for keys in run.setup.objects // 20, 5 * run.setup.objects:
        for writer in writers:
            await writer.program.run(f"fill:{keys}")
        await run.prepare(f"backup:{keys}")  # `--workload` may select only the restore
        for name in ("get", "lock", "status", "ls", "backup", "restore"):
            await run.measure(COMMANDS, f"{name}:{keys}")
    for writer in writers:
        await writer.program.run(f"fill-large:{_LARGE_VALUE_BYTES}")
    await run.measure(COMMANDS, f"get-large:{_LARGE_VALUE_BYTES}")


async def applications(run: Comparison) -> None:
    run.recorder.note(
        f"etcd's Go client uses all members, and {run.setup.objects:,} objects of 3 kB. A separate "
        "process probes `/livez` on every member every 20 ms. That row and the delete have one "
        "measurement in each round, instead of slices.",
        APPLICATIONS,
    )
    await run.start(run.clusters(), NODES)
    probes = [Probe(side.nodes, _PROBE_SECONDS) for side in run.sides]
    for probe in probes:
        run.stack.callback(probe.stop)
    measure = partial(run.measure, APPLICATIONS)
    await measure("create", blocks=_GROWING_BLOCKS)
    for name in ("get-objects", "list", "namespaces", "keys", "count", "replay", "resume"):
        await measure(name)
    await measure("grant", blocks=_GROWING_BLOCKS)
    await measure("renew")
    await measure("mutex")
    livez = Metric(APPLICATIONS, "longest response to `/livez` under load", "ms", "lower")
    for side, probe in zip(run.sides, probes, strict=True):
        deleted = await side.program.run("delete")
        await until_idle(side.nodes)
        run.recorder.add(deleted.metric(APPLICATIONS), side.name, deleted.value)
        run.recorder.add(livez, side.name, 1e3 * max(each.livez_seconds for each in probe.take()))


async def distant(round_trip_ms: int, run: Comparison) -> None:
    run.recorder.note(
        "A relay delays the traffic between the members, and each row names their round-trip time. "
        "Clients use gRPC, without a delay. For `puts`, 64 clients are spread over all members. A "
        "slice lasts for at least 25 round trips.",
        DISTANCE,
    )
    clusters, pairs = [], []
    for contender in run.contenders:
        ports = [free_port() for _ in range(NODES)]
        clusters.append(cluster := contender.cluster(run.setup.directory, relays=ports))
        pairs += (f"{at}={node.peer_port}" for at, node in zip(ports, cluster.nodes, strict=True))
    command = [run.setup.client, f"-relay={round_trip_ms}ms", *pairs]
    relay = await run.stack.enter_async_context(running(command))
    await relay.next_line()
    await run.start(clusters, NODES)
    suffix, seconds = f", round trip of {round_trip_ms} ms", 25 * round_trip_ms / 1000
    for workload in ("one-put", "follower-get", "puts"):
        await run.measure(DISTANCE, workload, suffix, slice_seconds=max(seconds, SLICE_SECONDS))


# ---- scenarios that run one cluster after the other -----------------------------------------


async def idle(run: Comparison) -> None:
    run.recorder.note(
        f"The cluster holds one lease of a day, and is observed alone for {_IDLE_SECONDS:g} s.",
        IDLE,
    )
    for cluster in run.clusters():
        for what, unit, value in await _observe_idle(cluster):
            run.recorder.add(Metric(IDLE, what, unit, "lower"), cluster.name, value)


async def _observe_idle(cluster: System) -> list[tuple[str, str, float]]:
    async with cluster, aiohttp.ClientSession() as session:
        leader, follower, _ = await leader_first(cluster)
        start_seconds = cpu_seconds(follower)
        async with session.post(f"{leader.url}/v3/lease/grant", json={"TTL": 86400}) as response:
            response.raise_for_status()
        await asyncio.sleep(1)  # for the first background work

        def usage() -> tuple[float, float, float]:
            written_bytes = psutil.Process(leader.pid).io_counters().write_bytes
            return 100 * cpu_seconds(leader), 100 * cpu_seconds(follower), written_bytes / 1000

        before = usage()
        await asyncio.sleep(_IDLE_SECONDS)
        rates = [(end - start) / _IDLE_SECONDS for start, end in zip(before, usage(), strict=True)]
    return [
        ("CPU time until a new member is ready", "ms", 1e3 * start_seconds),
        ("CPU of an idle leader", "% of a core", rates[0]),
        ("CPU of an idle follower", "% of a core", rates[1]),
        ("writes of an idle leader", "kB/s", rates[2]),
    ]


async def compacting(workload: aged.Workload, run: Comparison) -> None:
    for cluster in run.clusters():
        await aged.run(cluster, run.setup.client, workload, run.recorder)


async def growing(run: Comparison) -> None:
    sizes = [scale * run.setup.objects for scale in growth.SCALES]
    for cluster in run.clusters(members=1):
        with run.recorder.guard(cluster.name, "`growth`"):
            await growth.run(cluster, run.setup.client, sizes, run.recorder)


async def ten_times(run: Comparison) -> None:
    for contender in run.contenders:
        if contender.name != ETCD:
            with run.recorder.guard(contender.name, "`scaling`"):
                usual_keys = run.setup.objects // 2
                await scaling.run(contender, run.setup.directory, usual_keys, run.recorder)


async def leader_lost(run: Comparison) -> None:
    for cluster in run.clusters():
        await failover.run(cluster, run.recorder)


async def on_volumes(run: Comparison) -> None:
    for cluster in run.clusters(volumes=run.setup.volumes):
        await volumes.run(cluster, run.setup.client, run.setup.objects, run.recorder)


SCENARIOS: Final[dict[str, Callable[[Comparison], Awaitable[None]]]] = {
    "small": small,
    "secure": secure,
    "limited": limited,
    "gateway": gateway,
    "python": python,
    "locks": locks,
    "bulk": bulk,
    "commands": commands,
    "applications": applications,
    "zones": partial(distant, 2),
    "regions": partial(distant, 40),
    **{name: partial(compacting, workload) for name, workload in aged.WORKLOADS.items()},
    "growth": growing,
    "scaling": ten_times,
    "failover": leader_lost,
    "idle": idle,
    "volumes": on_volumes,
}
#: The scenarios that share a section of the page, and can only be published together.
SHARING: Final = ({"small", "secure", "limited"}, {"zones", "regions"}, set(aged.WORKLOADS))


def needs_round(name: str, measured: Measured, rival: str) -> bool:
    """Return whether a scenario takes part in the round that is about to start."""
    if measured.round <= _FEWER_ROUNDS.get(name, _ROUNDS_MIN):
        return True
    sliced = [each for each in measured.samples if each.sliced_in == name]
    intervals = [row.ratio for row in rows(sliced, rival) if row.ratio is not None]
    return any(sqrt(high / low) > 1 + _PRECISION for low, high in intervals)


def fitting(names: Sequence[str], took_seconds: Mapping[str, float], seconds: float) -> list[str]:
    """Return the scenarios that fit into ``seconds``, if each takes as long as it last did."""
    chosen = []
    for name in names:
        if name not in took_seconds or took_seconds[name] <= seconds:
            chosen.append(name)
            seconds -= took_seconds.get(name, 0.0)
    return chosen
