"""Three real nodes, each with a small volume and a memory limit, and a client of etcd's API."""

import asyncio
import random
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from time import monotonic

import grpc

from raftkv.server.etcd import rpc_pb2 as rpc
from tests.compatibility.programs import run
from tests.process.memory_group import MemoryGroup, memory_group
from tests.process.volume import Volume
from tests.support.cluster import COMMAND, Cluster, NodeProcess
from tests.support.ports import free_port
from tests.support.waiting import until

MIB = 1 << 20
VOLUME_BYTES = 400 * MIB
# What docs/sizing.md recommends for heavy writes: 128 MiB, plus three times the store's pages,
# which reach 85 MiB on this volume. With less, delays depend on the disk.
MEMORY_BYTES = 384 * MIB
#: How long a call may keep failing, and how long a member may take to catch up under load.
PATIENCE_SECONDS = 120.0
_CALL_SECONDS = 20.0
_RETRY_SECONDS = 0.1
_CHANNEL_OPTIONS = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.enable_http_proxy", 0),
)
_TRANSIENT = {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED}


class NoSpaceError(Exception):
    """The cluster refused a write because its quota or a volume is full."""


@dataclass
class Member:
    node: NodeProcess
    volume: Volume
    memory: MemoryGroup
    channel: grpc.aio.Channel
    is_serving: bool = True  # false while the test stops, starts or replaces it
    foreign_bytes: int = 0  # of another program's file on its volume

    async def call(self, method: str, request):
        """Make one unary call to a ``method`` such as ``KV/Range``."""
        response = getattr(rpc, type(request).__name__.replace("Request", "Response"))
        invoke = self.channel.unary_unary(
            f"/etcdserverpb.{method}", type(request).SerializeToString, response.FromString
        )
        return await invoke(request, timeout=_CALL_SECONDS)

    def stream(self, method: str, request_type, response_type):
        return self.channel.stream_stream(
            f"/etcdserverpb.{method}", request_type.SerializeToString, response_type.FromString
        )()


class Members:
    """The current members. The first one is never restarted, so that a leak has time to show."""

    def __init__(self, directory: Path, stack: AsyncExitStack, seed: int) -> None:
        self.cluster = Cluster(directory)
        self.random = random.Random(seed)
        self._stack = stack
        self._cleanups: dict[str, AsyncExitStack] = {}
        self.all = [self._equip(node) for node in self.cluster.nodes]
        self.oldest = self.all[0]

    def _equip(self, node: NodeProcess) -> Member:
        cleanup = self._cleanups[node.name] = AsyncExitStack()
        self._stack.push_async_callback(cleanup.aclose)
        volume = Volume(node.data, VOLUME_BYTES, can_stall=False)
        cleanup.callback(volume.remove)
        memory = cleanup.enter_context(memory_group(node.name))
        memory.limit(MEMORY_BYTES)
        node.command = memory.command(*COMMAND)
        cleanup.callback(node.kill)
        channel = grpc.aio.insecure_channel(f"127.0.0.1:{node.port}", _CHANNEL_OPTIONS)
        cleanup.push_async_callback(channel.close)
        return Member(node, volume, memory, channel)

    def any(self) -> Member:
        return self.random.choice([member for member in self.all if member.is_serving])

    async def call(self, method: str, request):
        """Call any member, and retry after an error that a restart or an election can cause."""
        deadline = monotonic() + PATIENCE_SECONDS
        while True:
            try:
                return await self.any().call(method, request)
            except grpc.aio.AioRpcError as error:
                if "database space exceeded" in error.details():
                    raise NoSpaceError from None
                if not is_transient(error) or monotonic() > deadline:
                    raise
            await asyncio.sleep(_RETRY_SECONDS)

    async def command(self, *arguments: str) -> str:
        """Run `raftkv` against the oldest member until it succeeds, and return its output."""
        deadline = monotonic() + PATIENCE_SECONDS
        while True:
            code, output = await run(*COMMAND, *arguments, "--endpoint", self.oldest.node.url)
            if code == 0:
                return output
            assert monotonic() < deadline, f"raftkv {' '.join(arguments)}: {output}"
            await asyncio.sleep(1.0)

    async def status(self, member: Member) -> dict:
        name = f"the status of {member.node.name}"
        return await until(lambda: self.cluster.status(member.node), PATIENCE_SECONDS, what=name)

    async def stop(self, number: signal.Signals) -> Member:
        """Stop one of the younger members. Half of the time, make it the leader first."""
        member = self.random.choice(self.all[1:])
        if self.random.random() < 0.5:
            await self.command("transfer", member.node.name)
        member.is_serving = False
        member.node.send_signal(number)
        code = await member.node.wait_exit(PATIENCE_SECONDS)
        assert code == (0 if number == signal.SIGTERM else -number), member.node.log_tail()
        return member

    async def start(self, member: Member) -> None:
        member.node.start()
        await self.cluster.wait_ready([member.node], PATIENCE_SECONDS)
        member.is_serving = True

    async def replace(self, old: Member) -> None:
        """Replace a stopped member with one that has an empty volume."""
        name = f"n{len(self._cleanups) + 1}"
        node = self.cluster.new_node(name, (free_port(), free_port()), ())
        new = self._equip(node)
        new.is_serving = False
        self.cluster.nodes[self.cluster.nodes.index(old.node)] = node
        self.all[self.all.index(old)] = new
        await self._cleanups[old.node.name].aclose()
        node.start()

        async def own_id() -> str | None:
            status = await self.status(new)
            return status["member_id"] if status["state"] == "uninitialised" else None

        member_id = await until(own_id, PATIENCE_SECONDS, what=f"the ID of {name}")
        addresses = ("--peer-url", f"127.0.0.1:{node.peer_port}", "--client-url", node.url)
        await self.command("members", "add", member_id, "--name", name, *addresses)
        await self.cluster.wait_ready([node], PATIENCE_SECONDS)
        await self.command("members", "replace", old.node.name, "--by", name)
        new.is_serving = True


def is_transient(error: grpc.aio.AioRpcError) -> bool:
    return error.code() in _TRANSIENT or "too many requests" in error.details()


@asynccontextmanager
async def running_members(directory: Path, seed: int) -> AsyncIterator[Members]:
    async with AsyncExitStack() as stack:
        members = Members(directory, stack, seed)
        async with members.cluster:
            yield members
