"""A cluster of node processes on free loopback ports."""

import asyncio
import http.client
import json
import re
import shutil
import socket
import sys
import tempfile
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from raftkv.client import Client, NotFoundError, SyncClient
from raftkv.client.runtime.clock import monotonic
from raftkv.testing.launcher import ForkedNode, launcher

# Generous, because CI machines can be very slow.
_WAIT_SECONDS: Final = 60.0
_POLL_SECONDS: Final = 0.01
_LOG_LINES: Final = 20
_LOGGED_ROLE: Final = re.compile(r'(?: role=|"role": ")(\w+)')  # in every line, as text or JSON


class NodeStartError(RuntimeError):
    """A node exited or did not become ready. The message ends with its log."""


class LocalNode:
    """One member of a `LocalCluster`. It keeps its address and data when it is restarted."""

    def __init__(self, cluster: LocalCluster, name: str, port: int, flags: Sequence[str]) -> None:
        self.name = name
        self.url = f"http://127.0.0.1:{port}"
        self._cluster = cluster
        self._port = port
        self._log = cluster.directory / f"{name}.log"
        self._arguments = [
            *("node", "--id", name, "--addr", f"127.0.0.1:{port}"),
            *("--data", str(cluster.directory / name), "--runtime-dir", str(cluster.directory)),
            *flags,
        ]
        self._process: ForkedNode | None = None

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def log(self) -> str:
        """Everything that the node has logged so far."""
        return self._log.read_text(errors="replace") if self._log.exists() else ""

    def stop(self) -> None:
        """Kill the node, as in a crash. Does nothing if it is already stopped."""
        if self._process is not None:
            self._process.kill()

    def start(self) -> None:
        """Start a stopped node. If a majority is then running, wait until the node is ready."""
        self._launch()
        self._cluster._wait_started([self])  # noqa: SLF001

    def _launch(self) -> None:
        if not self.is_running:
            self._process = launcher().start(self._arguments, self._log)

    def _get(self, path: str) -> tuple[int, bytes]:
        """Return the status and body, or status 0. This also works inside an event loop."""
        try:
            with closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=2)) as link:
                link.request("GET", path)
                response = link.getresponse()
                return response.status, response.read()
        except OSError, http.client.HTTPException:
            return 0, b""

    def _is_leader(self) -> bool:
        status, body = self._get("/v1/status")
        if status == 401:  # the test has enabled users or tokens
            return _LOGGED_ROLE.findall(self.log)[-1:] == ["leader"]
        return status == 200 and json.loads(body)["role"] == "leader"


class LocalCluster:
    """A new, empty cluster that runs for the duration of a ``with`` or ``async with`` block.

    Args:
        size: the number of nodes.
        flags: extra flags for `raftkv node`, such as ``["--max-value-bytes", "4MiB"]``.
    """

    def __init__(self, size: int = 1, *, flags: Sequence[str] = ()) -> None:
        if not 1 <= size <= 9:
            raise ValueError(f"size must be between 1 and 9, not {size}")
        if isinstance(flags, str):
            raise TypeError('flags must be a list such as ["--quota-bytes", "1GiB"]')
        self._size = size
        self._flags = [str(flag) for flag in flags]
        self._cleanup = ExitStack()
        self._nodes: list[LocalNode] = []
        #: Holds the nodes' data and logs, and is deleted at the end of the block.
        self.directory = Path()

    @property
    def nodes(self) -> list[LocalNode]:
        """All members, running or stopped."""
        if not self._nodes:
            raise RuntimeError("the cluster is not running: use it in a `with` block")
        return list(self._nodes)

    @property
    def endpoints(self) -> list[str]:
        """The URLs of all nodes."""
        return [node.url for node in self.nodes]

    @property
    def url(self) -> str:
        """The URL of the first node."""
        return self.nodes[0].url

    def client(self, **options: Any) -> SyncClient:  # noqa: ANN401 - those of the client
        """Return a new blocking client, which is closed when the cluster stops."""
        return self._cleanup.enter_context(SyncClient(self.endpoints, **options))

    def async_client(self, **options: Any) -> Client:  # noqa: ANN401 - those of the client
        """Return a new asyncio client, to be opened with ``async with``."""
        return Client(self.endpoints, **options)

    def leader(self) -> LocalNode:
        """Return the current leader, waiting for an election if necessary.

        If the nodes require credentials, this reads their logs, and needs the default log level.
        """
        running = self._running()
        if len(running) <= self._size // 2:
            raise RuntimeError(f"no leader: only {len(running)} of {self._size} nodes are running")

        def find() -> LocalNode | None:
            return next((node for node in running if node._is_leader()), None)  # noqa: SLF001

        return _wait(running, "elect a leader", find)

    def reset(self) -> None:
        """Delete all keys, leases and locks. Clients stay connected and see the deletes.

        Raises `AccessError` if the nodes require credentials.
        """
        with SyncClient(self.endpoints, timeout_seconds=_WAIT_SECONDS) as client:
            # A lock ends with its lease, and then passes to its next waiter.
            while leases := client.list_leases():
                for lease in leases:
                    with suppress(NotFoundError):
                        client.revoke_lease(lease.id)
            client.delete_range(all_keys=True)

    def __enter__(self) -> Self:
        if self._nodes:
            raise RuntimeError("the cluster is already running")
        with ExitStack() as cleanup:
            self.directory = Path(tempfile.mkdtemp(dir=launcher().directory))
            cleanup.callback(shutil.rmtree, self.directory, ignore_errors=True)
            cleanup.callback(self._nodes.clear)
            with ExitStack() as reservations:
                ports = {
                    f"n{number}": (_reserve_port(reservations), _reserve_port(reservations))
                    for number in range(1, self._size + 1)
                }
                # Linux lets a node bind a reserved port, so keep the reservation. It stops other
                # tests and outgoing connections from taking the port while the node is stopped.
                if sys.platform == "linux":
                    cleanup.push(reservations.pop_all())
            peers = ",".join(f"{name}=127.0.0.1:{peer}" for name, (_, peer) in ports.items())
            for name, (port, peer) in ports.items():
                flags = ["--peer-addr", f"127.0.0.1:{peer}", "--peers", peers, *self._flags]
                node = LocalNode(self, name, port, flags)
                self._nodes.append(node)
                cleanup.callback(node.stop)
                node._launch()  # noqa: SLF001
            self._wait_started(self._nodes)
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._cleanup.close()

    async def __aenter__(self) -> Self:
        return await asyncio.to_thread(self.__enter__)

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await asyncio.to_thread(self._cleanup.close)

    def _running(self) -> list[LocalNode]:
        return [node for node in self.nodes if node.is_running]

    def _wait_started(self, nodes: Sequence[LocalNode]) -> None:
        has_majority = len(self._running()) > self._size // 2
        path = "/readyz" if has_majority else "/livez"
        _wait(nodes, "start", lambda: all(n._get(path)[0] == 200 for n in nodes) or None)  # noqa: SLF001


def _reserve_port(reservations: ExitStack) -> int:
    reserved = reservations.enter_context(socket.socket())
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", 0))
    return int(reserved.getsockname()[1])


def _wait[Found](nodes: Sequence[LocalNode], goal: str, poll: Callable[[], Found | None]) -> Found:
    """Poll until there is a result; raise if one of ``nodes`` exits or time runs out."""
    deadline = monotonic() + _WAIT_SECONDS
    while (found := poll()) is None:
        exited = [node for node in nodes if not node.is_running]
        if exited or monotonic() > deadline:
            reason = "a node exited" if exited else f"timed out after {_WAIT_SECONDS:g} s"
            logs = (
                f"{node.name}: {line}"
                for node in exited or nodes
                for line in node.log.splitlines()[-_LOG_LINES:]
            )
            raise NodeStartError("\n".join([f"RaftKV failed to {goal}: {reason}", *logs]))
        threading.Event().wait(_POLL_SECONDS)
    return found
