"""What a cluster completes when it is offered 1, 3 and 10 times its capacity. This needs root.

Each of three members has a memory limit of 256 MiB and a small share of a core, so that the load
generator is not the limit. The leader gets lists, large writes, or half of its capacity in each.
They arrive at a fixed rate, whether or not earlier ones have ended, and are not retried. One counts
if it succeeds within its timeout. Meanwhile, another client renews a lease, and compacts.

A system's capacity is what it completes for two clients that each wait for their last response.
"""

import asyncio
import signal
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from pathlib import Path
from time import monotonic
from typing import Any, Final, NamedTuple

import aiohttp
import click
import grpc
import msgspec

from benchmarks.cpu_limit import cpu_limit
from benchmarks.systems import Etcd, RaftKV, SystemType
from raftkv.server.etcd import rpc_pb2 as rpc
from tests.process.memory_group import MemoryGroup, memory_group
from tests.support.cluster import NodeProcess

_MIB: Final = 1 << 20
_MEMORY_BYTES: Final = 256 * _MIB
_TIMEOUT_SECONDS: Final = 5.0
_TTL_SECONDS: Final = 5
_KEYS: Final = 20_000
_VALUE: Final = b"v" * 400
_LARGE_VALUE: Final = b"w" * 1_000_000
_CHANNELS: Final = 32
_CAPACITY_SECONDS: Final = 10.0
#: The share of the capacity for lists and for writes that each workload offers.
_WORKLOADS: Final = {"lists": (1.0, 0.0), "writes": (0.0, 1.0), "mix": (0.5, 0.5)}
_FACTORS: Final = (1, 3, 10)
_FAILURES: Final = (grpc.aio.AioRpcError, aiohttp.ClientError, OSError, TimeoutError)

Work = Callable[[], Awaitable[bool]]


class _Page(msgspec.Struct):
    next_cursor: str | None


class Clients:
    """Sends lists and large writes to one member. Each method returns whether it succeeded."""

    def __init__(self, node: NodeProcess, session: aiohttp.ClientSession) -> None:
        self.session = session
        options = [
            ("grpc.max_receive_message_length", -1),
            ("grpc.enable_http_proxy", 0),
            ("grpc.use_local_subchannel_pool", 1),  # a connection for each channel
        ]
        address = f"127.0.0.1:{node.port}"
        self.channels = [grpc.aio.insecure_channel(address, options) for _ in range(_CHANNELS)]
        self._next_channel = cycle(self.channels)
        self._put = rpc.PutRequest(key=b"large", value=_LARGE_VALUE).SerializeToString()
        self._json_put = msgspec.json.encode({"key": b"large", "value": _LARGE_VALUE})

    async def grpc(self, method: str, request: bytes, seconds: float = _TIMEOUT_SECONDS) -> bytes:
        call = next(self._next_channel).unary_unary(f"/etcdserverpb.{method}")
        response: bytes = await call(request, timeout=seconds)
        return response

    async def gateway(self, path: str, body: bytes) -> bytes:
        """Return the response of etcd's JSON gateway, or nothing if the call has failed."""
        headers = {"Grpc-Timeout": f"{_TIMEOUT_SECONDS:.0f}S"}
        async with self.session.post(f"/v3/{path}", data=body, headers=headers) as response:
            return await response.read() if response.ok else b""

    async def list_by_grpc(self) -> bool:
        request = rpc.RangeRequest(key=b"list/", range_end=b"list0").SerializeToString()
        return len(await self.grpc("KV/Range", request)) > _KEYS * len(_VALUE)

    async def put_by_grpc(self) -> bool:
        return bool(await self.grpc("KV/Put", self._put))

    async def list_by_gateway(self) -> bool:
        request = msgspec.json.encode({"key": b"list/", "range_end": b"list0"})
        return len(await self.gateway("kv/range", request)) > _KEYS * len(_VALUE)

    async def put_by_gateway(self) -> bool:
        return bool(await self.gateway("kv/put", self._json_put))

    async def list_by_http(self) -> bool:
        query, ends_at, size = (
            {"prefix": "list/", "limit": "10000"},
            monotonic() + _TIMEOUT_SECONDS,
            0,
        )
        while True:
            query["timeout"] = f"{max(1, round(1000 * (ends_at - monotonic())))}ms"
            async with self.session.get("/v1/kv", params=query) as response:
                body = await response.read()
            if not response.ok:
                return False
            size += len(body)
            if (cursor := msgspec.json.decode(body, type=_Page).next_cursor) is None:
                return size > _KEYS * len(_VALUE)
            query["cursor"] = cursor

    async def put_by_http(self) -> bool:
        async with self.session.put("/v1/kv/large", data=_LARGE_VALUE) as response:
            return response.ok

    def work(self, kind: SystemType, protocol: str) -> tuple[Work, Work]:
        """Return how to list and how to write."""
        if protocol == "gRPC":
            return self.list_by_grpc, self.put_by_grpc
        if kind is Etcd:
            return self.list_by_gateway, self.put_by_gateway
        return self.list_by_http, self.put_by_http

    async def fill(self) -> None:
        for first in range(0, _KEYS, 125):
            keys = (b"list/%06d" % number for number in range(first, first + 125))
            puts = [{"request_put": {"key": key, "value": _VALUE}} for key in keys]
            done = await self.grpc("KV/Txn", rpc.TxnRequest(success=puts).SerializeToString(), 30)
        revision = rpc.TxnResponse.FromString(done).header.revision
        compaction = rpc.CompactionRequest(revision=revision, physical=True)
        await self.grpc("KV/Compact", compaction.SerializeToString(), 30)

    async def reach_the_leader(self) -> bool:
        status = await self.call("maintenance/status")
        return bool(status) and status.get("leader") == status["header"]["member_id"]

    async def call(self, path: str, **fields: object) -> dict[str, Any]:
        """Make a small call to the gateway. The result is empty if it has failed."""
        with suppress(*_FAILURES):
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                body = await self.gateway(path, msgspec.json.encode(fields))
            response: dict[str, Any] = msgspec.json.decode(body or b"{}")
            return dict(response.get("result", response))
        return {}


@dataclass
class Trial:
    """A cluster under its limits, with the keys to list."""

    nodes: Sequence[NodeProcess]
    groups: Sequence[MemoryGroup]
    clients: Clients


class Outcome(NamedTuple):
    completed: float  # as a multiple of the capacity
    peak_bytes: int  # the most private memory of any member
    faults: str


@asynccontextmanager
async def _trial(kind: SystemType, directory: Path, millicores: int) -> AsyncIterator[Trial]:
    async with AsyncExitStack() as stack:
        system, groups = kind(directory), []
        for node in system.nodes:
            groups.append(group := stack.enter_context(memory_group(node.name)))
            group.limit(_MEMORY_BYTES)
            node.command = group.command(*node.command)
        await stack.enter_async_context(system)
        leader = await system.leader()
        session = aiohttp.ClientSession(leader.url, connector=aiohttp.TCPConnector(limit=0))
        clients = Clients(leader, await stack.enter_async_context(session))
        for channel in clients.channels:
            stack.push_async_callback(channel.close)
        await clients.fill()
        stack.enter_context(cpu_limit(system.nodes, millicores))
        stack.callback(asyncio.create_task(_compact(clients)).cancel)
        yield Trial(system.nodes, groups, clients)


async def _compact(clients: Clients) -> None:
    while True:
        await asyncio.sleep(1.0)
        if status := await clients.call("maintenance/status"):
            await clients.call("kv/compaction", revision=status["header"]["revision"])


async def _succeeds(work: Work) -> bool:
    with suppress(*_FAILURES):
        async with asyncio.timeout(_TIMEOUT_SECONDS):
            return await work()
    return False


async def _capacity(work: Work) -> float:
    """Return how many requests per second succeed for two clients."""
    began_at, done = monotonic(), Counter[bool]()

    async def repeat() -> None:
        while monotonic() < began_at + _CAPACITY_SECONDS:
            has_succeeded = await _succeeds(work)
            done[has_succeeded] += 1

    await asyncio.gather(repeat(), repeat())
    return done[True] / (monotonic() - began_at)


async def _offer(work: Work, rate: float, seconds: float) -> float:
    """Return how many requests per second succeed, once the queues have had a timeout to fill."""
    began_at, done_at = monotonic(), []

    async def once() -> None:
        if await _succeeds(work):
            done_at.append(monotonic() - began_at)

    async with asyncio.TaskGroup() as group:
        for number in range(int(rate * (_TIMEOUT_SECONDS + seconds))):
            await asyncio.sleep(began_at + number / rate - monotonic())
            group.create_task(once())
    return sum(0 <= at - _TIMEOUT_SECONDS < seconds for at in done_at) / seconds


async def _measure(
    trial: Trial,
    works: Sequence[Work],
    capacities: Sequence[float],
    offered: Sequence[float],
    seconds: float,
) -> Outcome:
    clients, peak_bytes = trial.clients, 0
    granted = await clients.call("lease/grant", TTL=_TTL_SECONDS)

    async def renew() -> None:
        while True:
            await asyncio.sleep(_TTL_SECONDS / 3)
            await clients.call("lease/keepalive", ID=granted.get("ID"))

    async def sample() -> None:
        nonlocal peak_bytes
        while True:
            peak_bytes = max(peak_bytes, *(group.private_bytes for group in trial.groups))
            await asyncio.sleep(0.05)

    beside = [asyncio.create_task(renew()), asyncio.create_task(sample())]
    loads = zip(works, capacities, offered, strict=True)
    rates = await asyncio.gather(
        *(_offer(work, each * share, seconds) for work, each, share in loads)
    )
    lease = await clients.call("lease/timetolive", ID=granted.get("ID"))
    for task in beside:
        task.cancel()
    faults = []
    if killed := sum(not node.is_running for node in trial.nodes):
        faults.append(f"{killed} killed")
    elif not (granted and lease):
        faults.append("no response")
    else:
        faults += ["lease lost"] * ("grantedTTL" not in lease)
        faults += ["election"] * (lease["header"]["raft_term"] != granted["header"]["raft_term"])
    completed = sum(rate / each for rate, each in zip(rates, capacities, strict=True))
    return Outcome(completed, peak_bytes, ", ".join(faults))


async def _run(
    kind: SystemType,
    protocol: str,
    workloads: Sequence[str],
    start: Callable[[SystemType], Any],
    seconds: float,
) -> None:
    async with AsyncExitStack() as stack:
        trial: Trial = await stack.enter_async_context(start(kind))
        capacities = [await _capacity(work) for work in trial.clients.work(kind, protocol)]
        lists, writes = capacities
        click.echo(
            f"{kind.name} over {protocol}: {lists:.1f} lists or {writes:.1f} writes a second"
        )
        has_failed = False
        for workload in workloads:
            outcomes: list[Outcome] = []
            for factor in _FACTORS:
                offered = [factor * share for share in _WORKLOADS[workload]]
                # Members with so little CPU also have elections between the loads.
                if has_failed or not await trial.clients.reach_the_leader():
                    await stack.aclose()
                    trial = await stack.enter_async_context(start(kind))
                works = trial.clients.work(kind, protocol)
                outcomes.append(await _measure(trial, works, capacities, offered, seconds))
                has_failed = bool(outcomes[-1].faults)
            peak = max(each.completed for each in outcomes) or 1.0
            for factor, each in zip(_FACTORS, outcomes, strict=True):
                click.echo(
                    f"  {workload:<7}{factor:>3}x: {each.completed:4.2f} of the capacity, "
                    f"{each.completed / peak:4.0%} of the peak, "
                    f"{each.peak_bytes // _MIB:3} MiB  {each.faults}"
                )


@click.command(context_settings={"help_option_names": ["-h", "--help"], "show_default": True})
@click.option("--system", "systems", multiple=True, type=click.Choice([RaftKV.name, Etcd.name]))
@click.option("--protocol", "protocols", multiple=True, type=click.Choice(["gRPC", "HTTP"]))
@click.option("--workload", "workloads", multiple=True, type=click.Choice(list(_WORKLOADS)))
@click.option("--seconds", type=click.FloatRange(1), default=10.0, help="Of each measurement.")
@click.option("--millicores", type=click.IntRange(10), default=250, help="For each member.")
@click.option("--directory", type=click.Path(file_okay=False, path_type=Path), default=".bench")
def main(  # noqa: PLR0917 - click passes them by name
    systems: Sequence[str],
    protocols: Sequence[str],
    workloads: Sequence[str],
    seconds: float,
    millicores: int,
    directory: Path,
) -> None:
    """Offer RaftKV and etcd more than they can do, and print what they complete."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the members are stopped
    kinds: list[SystemType] = [
        kind for kind in (RaftKV, Etcd) if not systems or kind.name in systems
    ]
    if Etcd in kinds and Etcd.binary() is None:
        raise click.ClickException("etcd must be on the path; or set ETCD=/path/to/etcd")
    directory.mkdir(parents=True, exist_ok=True)
    start = partial(_trial, directory=directory, millicores=millicores)
    for protocol in protocols or ("gRPC", "HTTP"):
        for kind in kinds:
            asyncio.run(_run(kind, protocol, workloads or list(_WORKLOADS), start, seconds))


if __name__ == "__main__":
    main()
