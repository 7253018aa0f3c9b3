"""A cluster whose nodes reach each other through proxies, so that a test can impair their links.

    async with ProxiedCluster(tmp_path) as cluster:
        cluster.links.cut("n1", "n2")  # both still reach n3
        cluster.isolate(await cluster.wait_leader())
        cluster.links.heal()

Clients connect directly, so they also reach a node that is cut off from its peers.
`tests/process/members/test_partitions.py` is a complete example.
"""

from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from types import TracebackType
from typing import Self, override

from raftkv.server.peers.connection import FrameReader, Hello, ProtocolError, decode_opening
from tests.support.cluster import Cluster, NodeProcess
from tests.support.links import Links
from tests.support.ports import free_port
from tests.support.proxy import CHUNK_BYTES, Proxy, connect
from tests.support.waiting import until


class ProxiedCluster(Cluster):
    """A `Cluster` in which each node advertises a proxy's port instead of its own."""

    def __init__(
        self,
        directory: Path,
        count: int = 3,
        extra: Sequence[str] = (),
        *,
        seed: int = 0,
    ) -> None:
        super().__init__(directory, count, extra)
        self._extra = tuple(extra)
        self._advertised = {node.name: free_port() for node in self.nodes}
        peers = ",".join(f"{name}=127.0.0.1:{port}" for name, port in self._advertised.items())
        for node in self.nodes:
            node.arguments = self._arguments(node, "--peers", peers)
        self.links = Links(seed)
        self._names_by_id: dict[int, str] = {}
        self._proxies = AsyncExitStack()

    def _arguments(self, node: NodeProcess, *more: str) -> list[str]:
        kept = list(node.arguments)
        if "--peers" in kept:
            place = kept.index("--peers")
            del kept[place : place + 2]
        return [*kept, "--advertise-peer", f"127.0.0.1:{self._advertised[node.name]}", *more]

    @override
    async def __aenter__(self) -> Self:
        try:
            for node in self.nodes:
                await self._forward(node)
            await super().__aenter__()
            await self.learn_names()
        except BaseException:
            await self._proxies.aclose()
            raise
        return self

    @override
    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await super().__aexit__(kind, error, trace)
        await self._proxies.aclose()

    async def _forward(self, node: NodeProcess) -> None:
        port = self._advertised[node.name]
        proxy = PeerProxy(node.name, node.peer_port, self._names_by_id, port=port, links=self.links)
        await self._proxies.enter_async_context(proxy)

    def isolate(self, node: NodeProcess) -> None:
        """Cut all links between a node and its peers."""
        self.links.cut(node.name, *self.names)

    def advertised(self, node: NodeProcess) -> str:
        """Return the node's advertised peer address, which is on the proxy."""
        return f"127.0.0.1:{self._advertised[node.name]}"

    async def add_spare(self, name: str) -> NodeProcess:
        """Start a node that waits to be added. It is stopped with the cluster."""
        ports = free_port(), free_port()
        node = self.new_node(name, ports, self._extra)
        self._advertised[name] = free_port()
        node.arguments = self._arguments(node)
        await self._forward(node)
        self.nodes.append(node)
        node.start()
        return node

    async def learn_names(self) -> None:
        """Map member IDs to node names for the proxies. Call it again after a member has joined."""
        for node in self.running:

            async def poll(node: NodeProcess = node) -> str | None:
                status = await self.status(node)
                return str(status["member_id"]) if status else None

            # Wait for slow nodes too: an unidentified node would get no faults.
            member_id = await until(poll, 60.0, what=f"the id of {node.name}")
            self._names_by_id[int(member_id, 16)] = node.name

    @property
    def names(self) -> list[str]:
        return [node.name for node in self.nodes]


class PeerProxy(Proxy):
    """The proxy of the node ``name``. It identifies each sender from the first frame."""

    def __init__(self, name, peer_port, names_by_id, **options):
        super().__init__(f"127.0.0.1:{peer_port}", **options)
        self._name, self._names_by_id = name, names_by_id

    @override
    async def forward(self, reader, writer, target):
        try:
            received, sender = await _read_opening(reader)
        except ProtocolError:
            return

        # This is looked up for each chunk, because most connections are older than the names.
        def link():
            return self._names_by_id.get(sender, ""), self._name

        await self.links.wait_while_cut(link())
        async with connect(target) as far:
            far[1].write(received)
            await self.join((reader, writer), far, link)


async def _read_opening(reader):
    """Read through the first frame, and return the bytes and the sender's ID."""
    received, frames = b"", FrameReader(expects_preamble=True)
    while chunk := await reader.read(CHUNK_BYTES):
        received += chunk
        for body in frames.feed(chunk):
            opening = decode_opening(body)
            # Probes do not belong to any link.
            return received, opening.sender if isinstance(opening, Hello) else 0
    raise EOFError
