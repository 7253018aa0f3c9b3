"""A cluster whose nodes reach each other through a `FaultProxy`."""

from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

from typing_extensions import override

from tests.support.cluster import Cluster, NodeProcess
from tests.support.ports import free_port
from tests.support.proxy import FaultProxy
from tests.support.waiting import until


class ProxiedCluster(Cluster):
    """A `Cluster` with a fault ``proxy``. ``spares`` are extra nodes that can join later."""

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
        self._seed = seed
        self.proxy: FaultProxy

    def _arguments(self, node: NodeProcess, *more: str) -> list[str]:
        kept = list(node.arguments)
        if "--peers" in kept:
            place = kept.index("--peers")
            del kept[place : place + 2]
        return [*kept, "--advertise-peer", f"127.0.0.1:{self._advertised[node.name]}", *more]

    @override
    async def __aenter__(self) -> Self:
        self.proxy = FaultProxy(self._seed)
        try:
            for node in self.nodes:
                await self._forward(node)
            await super().__aenter__()
            await self.learn_names()
        except BaseException:
            await self.proxy.close()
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
        await self.proxy.close()

    async def _forward(self, node: NodeProcess) -> None:
        await self.proxy.forward(node.name, self._advertised[node.name], node.peer_port)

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
        """Map member IDs to node names in the proxy."""
        for node in self.running:

            async def poll(node: NodeProcess = node) -> str | None:
                status = await self.status(node)
                return str(status["member_id"]) if status else None

            # Wait for slow nodes too: an unidentified node would get no faults.
            member_id = await until(poll, 60.0, what=f"the id of {node.name}")
            self.proxy.names[int(member_id, 16)] = node.name

    @property
    def names(self) -> list[str]:
        return [node.name for node in self.nodes]
