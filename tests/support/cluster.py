"""Real `raftkv node` processes on loopback, for tests and benchmarks.

    async with Cluster(tmp_path, 3, ["--quota-bytes", "1MiB"]) as cluster:
        (await cluster.wait_leader()).kill()
        async with Client(cluster.urls, timeout_seconds=60) as client:
            await client.put("k", "v")

The nodes are called n1, n2 and so on, and are forked by the launcher of `raftkv.testing`.
A `Cluster` always kills its processes on exit, and prints the end of their logs if the test failed.
Every wait polls a condition with a deadline.
"""

import asyncio
import os
import signal
import ssl
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import aiohttp

from raftkv.testing.launcher import ForkedNode, launcher
from tests.support.ports import free_port
from tests.support.waiting import until, until_sync

COMMAND = (sys.executable, "-m", "raftkv")
_LOG_TAIL_LINES = 25


class ClusterError(AssertionError):
    """The cluster is not in the expected state."""


async def metric(node: NodeProcess, name: str) -> float:
    async with aiohttp.ClientSession() as session, session.get(f"{node.url}/metrics") as response:
        text = await response.text()
    return sum(float(line.split()[1]) for line in text.splitlines() if line.startswith(f"{name} "))


@dataclass
class NodeProcess:
    """A node's ports and directory, and its current process, if any."""

    name: str
    port: int
    peer_port: int
    data: Path
    log: Path
    arguments: Sequence[str] = ()
    process: subprocess.Popen[bytes] | ForkedNode | None = field(default=None, repr=False)
    scheme: str = "http"
    command: Sequence[str] = COMMAND  # another one can run a release, or enter a cgroup
    # A fork skips the imports, but has neither the test's environment nor its working directory.
    is_forked: bool = True

    @property
    def url(self) -> str:
        return f"{self.scheme}://127.0.0.1:{self.port}"

    @property
    def pid(self) -> int:
        assert self.process is not None, f"{self.name} was never started"
        return self.process.pid

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def start(self) -> None:
        """Start the process without waiting for it to be ready."""
        assert not self.is_running, f"{self.name} is already running"
        self.log.touch()  # a forked process opens it only later, and a test may read it first
        if self.is_forked and self.command is COMMAND:
            self.process = launcher().start(["node", *self.arguments], self.log)
            return
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*self.command, "node", *self.arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def send_signal(self, number: signal.Signals) -> None:
        os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        if self.process is not None:
            self.process.kill()
            until_sync(lambda: not self.is_running, interval_seconds=0.001)

    async def wait_exit(self, seconds: float) -> int:
        """Wait for the process to exit, and return its exit code."""
        assert self.process is not None, f"{self.name} was never started"
        await until(lambda: not self.is_running, seconds, what=f"{self.name} exits")
        return self.process.poll()

    def log_tail(self) -> str:
        lines = self.log.read_text(errors="replace").splitlines() if self.log.exists() else []
        shown = "\n".join(f"    {line}" for line in lines[-_LOG_TAIL_LINES:])
        state = "running" if self.is_running else "not running"
        return f"  {self.name} ({state}), the end of its log:\n{shown}"


class Cluster:
    """N nodes that form one cluster by `--peers`. Use it with ``async with``."""

    def __init__(
        self,
        directory: Path,
        count: int = 3,
        extra: Sequence[str] = (),
        *,
        tls: ssl.SSLContext | None = None,
        token: str | None = None,
        ready_seconds: float = 60.0,
    ) -> None:
        """Configure the nodes; ``tls`` and ``token`` are needed if the ``extra`` flags require
        them.
        """
        self._ready_seconds = ready_seconds
        self.directory = directory
        self._tls = tls
        self._token = token
        names = [f"n{number}" for number in range(1, count + 1)]
        ports = {name: (free_port(), free_port()) for name in names}
        peers = ",".join(f"{name}=127.0.0.1:{ports[name][1]}" for name in names)
        self.nodes = [
            self.new_node(name, ports[name], ("--peers", peers, *extra)) for name in names
        ]
        self._session: aiohttp.ClientSession | None = None

    def new_node(
        self, name: str, ports: tuple[int, int], more: Sequence[str], data: Path | None = None
    ) -> NodeProcess:
        """Create a node that is not added to ``nodes``. The caller must stop it."""
        data = data or self.directory / name
        arguments = [
            *("--id", name, "--data", str(data)),
            *("--addr", f"127.0.0.1:{ports[0]}", "--peer-addr", f"127.0.0.1:{ports[1]}"),
            *more,
        ]
        scheme = "http" if self._tls is None else "https"
        log = self.directory / f"{name}.log"
        return NodeProcess(name, *ports, data, log, arguments, scheme=scheme)

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(
            timeout=aiohttp.ClientTimeout(total=2.0),
            connector=aiohttp.TCPConnector(ssl=True if self._tls is None else self._tls),
            headers={} if self._token is None else {"Authorization": f"Bearer {self._token}"},
        )
        try:
            for node in self.nodes:
                node.start()
            await self.wait_ready(seconds=self._ready_seconds)
        except BaseException as error:
            await self.__aexit__(type(error), error, error.__traceback__)
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for node in self.nodes:
            if kind is not None:
                print(node.log_tail())  # noqa: T201 pytest shows it with the failure
            node.kill()
        if self._session is not None:
            await self._session.close()

    @property
    def urls(self) -> list[str]:
        return [node.url for node in self.nodes]

    @property
    def running(self) -> list[NodeProcess]:
        return [node for node in self.nodes if node.is_running]

    async def status(self, node: NodeProcess) -> dict[str, Any] | None:
        """Return a node's `/v1/status`, or None if it does not respond."""
        assert self._session is not None
        try:
            async with self._session.get(f"{node.url}/v1/status") as response:
                answer: dict[str, Any] = await response.json()
                return answer
        except aiohttp.ClientError, OSError, TimeoutError:
            return None

    async def leader(self) -> NodeProcess | None:
        """Return the running leader with the highest term, if any."""
        statuses = await asyncio.gather(*(self.status(node) for node in self.running))
        leaders = [
            (status["term"], node.name, node)
            for node, status in zip(self.running, statuses, strict=False)
            if status is not None and status["role"] == "leader"
        ]
        return max(leaders)[2] if leaders else None

    async def wait_leader(
        self, seconds: float = 10.0, *, other_than: NodeProcess | None = None
    ) -> NodeProcess:
        """A leader that is cut off keeps its role for a moment, so pass it as ``other_than``."""

        async def poll() -> NodeProcess | None:
            leader = await self.leader()
            return None if leader is other_than else leader

        return await until(poll, seconds, what="some node leads")

    async def wait_recovered(self, node: NodeProcess) -> dict[str, Any]:
        """Return a node's status once it has read its disk. It listens before that."""

        async def poll() -> dict[str, Any] | None:
            status = await self.status(node)
            return status if status and int(status["member_id"], 16) else None

        return await until(poll, 60.0, what=f"{node.name} has read its disk")

    async def wait_ready(self, nodes: Sequence[NodeProcess] = (), seconds: float = 60.0) -> None:
        """Wait until /readyz returns 200 on ``nodes``, by default all of them."""
        waited_for = nodes or self.nodes

        async def poll() -> bool | None:
            self.check_alive(waited_for)
            ready = await asyncio.gather(*(self._is_ready(node) for node in waited_for))
            return all(ready) or None

        await until(poll, seconds, what=f"{', '.join(node.name for node in waited_for)} ready")

    async def wait_upgrade(self, state: str) -> dict[str, Any]:
        """Wait until all members report ``state``, and return the first one's report."""

        async def poll() -> dict[str, Any] | None:
            statuses = [await self.status(node) for node in self.nodes]
            found = [status and status["upgrade"] for status in statuses]
            return found[0] if all(each and each["state"] == state for each in found) else None

        return await until(poll, 60, what=f"the upgrade is {state}")

    async def _is_ready(self, node: NodeProcess) -> bool:
        assert self._session is not None
        try:
            async with self._session.get(f"{node.url}/readyz") as response:
                return response.status == 200
        except aiohttp.ClientError, OSError, TimeoutError:
            return False

    def check_alive(self, nodes: Sequence[NodeProcess]) -> None:
        """Raise ClusterError if one of the nodes has exited."""
        for node in nodes:
            if not node.is_running and node.process is not None:
                code = node.process.poll()
                raise ClusterError(f"{node.name} exited unexpectedly with code {code}")
