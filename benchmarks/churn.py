"""The memory of a cluster whose watching clients come and go, as in rollouts. This needs root.

Three members have a memory limit of 256 MiB each. All clients connect to the leader, whose pauses
would cause an election. Each opens a connection, watches one key and receives one change. Then all
are replaced. The memory is sampled while they are connected.
"""

import asyncio
import resource
import signal
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Final

import aiohttp
import click
import uvloop

from benchmarks.systems import RaftKV
from benchmarks.watchers import STREAMS
from raftkv.server.etcd import rpc_pb2 as rpc
from raftkv.server.grpc.frames import END_HEADERS, PREFACE, FrameType, frame
from raftkv.server.grpc.headers import literal
from tests.process.memory_group import memory_group
from tests.support.cluster import COMMAND, NodeProcess

_MIB: Final = 1 << 20
_MEMORY_BYTES: Final = 256 * _MIB
_ROUND_SECONDS_MAX: Final = 300.0
#: Memory has leveled off if the second half of the run needs at most this times the first.
_GROWTH_MAX: Final = 1.05
#: What a client of each protocol receives when its watch has started, and for the value "changed".
MARKERS: Final = {
    "gRPC": (b"application/grpc", b"changed"),
    "gateway": (STREAMS["etcd JSON"].start_marker, b"Y2hhbmdlZA=="),
    "HTTP": (STREAMS["RaftKV"].start_marker, b"changed"),
}


def _request(protocol: str, port: int) -> bytes:
    if protocol != "gRPC":
        return STREAMS["RaftKV" if protocol == "HTTP" else "etcd JSON"].request(port)
    headers = {
        b":method": b"POST",
        b":scheme": b"http",
        b":path": b"/etcdserverpb.Watch/Watch",
        b"content-type": b"application/grpc",
    }
    block = b"".join(literal(name, value) for name, value in headers.items())
    create = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"fan/0"))
    return (
        PREFACE
        + frame(FrameType.SETTINGS, 0, 0)
        + frame(FrameType.HEADERS, END_HEADERS, 1, block)
        + frame(FrameType.DATA, 0, 1, create.ByteSize().to_bytes(5) + create.SerializeToString())
    )


@asynccontextmanager
async def watching(
    port: int, protocol: str, count: int
) -> AsyncIterator[list[asyncio.StreamReader]]:
    """Yield the connections of ``count`` new clients, once their watches have started."""
    readers, request = [], _request(protocol, port)
    async with AsyncExitStack() as stack:
        for _ in range(count):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            stack.callback(writer.close)
            writer.write(request)
            readers.append(reader)
        for reader in readers:
            await reader.readuntil(MARKERS[protocol][0])
        yield readers


async def _term(session: aiohttp.ClientSession, nodes: Sequence[NodeProcess]) -> int:
    terms: list[int] = []
    for node in nodes:
        async with session.get(f"{node.url}/v1/status") as response:
            terms.append((await response.json())["term"])
    return max(terms)


async def _run(protocol: str, rounds: int, count: int, directory: Path) -> None:
    async with AsyncExitStack() as stack:
        system, groups = RaftKV(directory), []
        for node in system.nodes:
            groups.append(group := stack.enter_context(memory_group(node.name)))
            group.limit(_MEMORY_BYTES)
            node.command = group.command(*COMMAND)
        await stack.enter_async_context(system)
        session = await stack.enter_async_context(aiohttp.ClientSession(raise_for_status=True))
        leader, peaks = await system.leader(), []
        first_term = await _term(session, system.nodes)
        for number in range(1, rounds + 1):
            async with (
                asyncio.timeout(_ROUND_SECONDS_MAX),
                watching(leader.port, protocol, count) as readers,
                session.put(f"{leader.url}/v1/kv/fan/0", data=b"changed"),
            ):
                for reader in readers:
                    await reader.readuntil(MARKERS[protocol][1])
                sizes = [group.private_bytes // _MIB for group in groups]
            peaks.append(max(sizes))
            click.echo(f"{number * count:7} clients: {sizes} MiB")
        elections = await _term(session, system.nodes) - first_term
    early, late = max(peaks[: rounds // 2]), max(peaks[rounds // 2 :])
    click.echo(f"{early} MiB in the first half, {late} MiB in the second; {elections} elections")
    if elections or late > _GROWTH_MAX * early:
        raise click.ClickException("the memory must level off, without an election")


@click.command(context_settings={"help_option_names": ["-h", "--help"], "show_default": True})
@click.option("--protocol", type=click.Choice(list(MARKERS)), default="gRPC")
@click.option("--rounds", type=click.IntRange(2), default=50)
@click.option("--clients", type=click.IntRange(1), default=2000, help="In each round.")
@click.option("--directory", type=click.Path(file_okay=False, path_type=Path), default=".bench")
def main(protocol: str, rounds: int, clients: int, directory: Path) -> None:
    """Replace a cluster's watching clients again and again, and print its private memory."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the members are stopped
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    directory.mkdir(parents=True, exist_ok=True)
    uvloop.run(_run(protocol, rounds, clients, directory))


if __name__ == "__main__":
    main()
