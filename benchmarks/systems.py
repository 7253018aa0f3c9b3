"""Clusters of RaftKV and etcd on loopback, behind one interface.

Nodes run with fsync and default settings, and their data is removed afterwards. With ``relays``,
the members reach each other at those ports, which the caller forwards to their peer ports.
"""

import asyncio
import os
import re
import shutil
import signal
import subprocess
import time
from base64 import b64encode
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple, Protocol, Self, override

import aiohttp
import msgspec

from benchmarks.samples import ETCD, JSON, OURS
from raftkv.server.tls.certificates import CERTIFICATE_FILE, read_ca, write_ca
from tests.support.cluster import Cluster, NodeProcess
from tests.support.ports import free_port
from tests.support.waiting import until

NODES: Final = 3
_START_SECONDS_MAX: Final = 60.0
_CERTIFICATES: Final = "certificates"
_NEW_MEMBER: Final = "new"
_OF_NODES: Final = "nodes.pem"
_CLIENT_SECONDS_MAX: Final = 2.0
_ETCD_REVISION: Final = re.compile(r"^etcd_debugging_mvcc_current_revision (.+)$", re.MULTILINE)


class Request(NamedTuple):
    """An HTTP request. The path is already encoded."""

    method: str
    path: str
    body: str


class Api(NamedTuple):
    put: Callable[[str, str], Request]  # key, value


class System(Protocol):
    """A cluster that runs while its context is entered."""

    @property
    def name(self) -> str:
        """The system's name in tables that do not distinguish interfaces."""
        ...

    @property
    def dialect(self) -> str:
        """The name of its HTTP interface, and its key in `benchmarks.dialects.DIALECTS`."""
        ...

    @property
    def api(self) -> Api:
        """The request encoders."""
        ...

    @property
    def nodes(self) -> Sequence[NodeProcess]:
        """The node processes."""
        ...

    @property
    def trusted(self) -> Path | None:
        """The CA certificate for clients, or None without TLS."""
        ...

    async def __aenter__(self) -> Self: ...

    async def __aexit__(self, *_error: object) -> None: ...

    def load_url(self, node: NodeProcess) -> str:
        """Return the URL for load, which uses TLS if enabled. ``node.url`` is always plain HTTP."""
        ...

    def new_member(self) -> NodeProcess:
        """Return a node without TLS, which the caller adds to the cluster, starts and kills."""
        ...

    async def revision(self, node: NodeProcess) -> int:
        """Return the revision that a `new_member` has applied, or 0 if it does not respond."""
        ...

    async def leader(self) -> NodeProcess: ...

    async def stop(self) -> None:
        """Shut all nodes down cleanly. They can be started again."""
        ...

    async def wait_ready(self, nodes: Sequence[NodeProcess], seconds: float) -> None:
        """Wait until each of ``nodes`` can serve a linearizable read."""
        ...

    async def count(self, prefix: str) -> int:
        """Count the keys with ``prefix``, using a linearizable read."""
        ...


SystemType = type["RaftKV"] | type["Etcd"]


async def leader_first(system: System) -> list[NodeProcess]:
    """Return the nodes, starting with the leader."""
    leader = await system.leader()
    return sorted(system.nodes, key=lambda node: node is not leader)


def cpu_seconds(node: NodeProcess) -> float:
    """Return the CPU time of a process, from its clock (`clock_getcpuclockid`) for precision."""
    return time.clock_gettime(~node.pid << 3 | 2)


async def _stop(nodes: Sequence[NodeProcess], number: signal.Signals) -> None:
    for node in nodes:
        node.send_signal(number)
    async with asyncio.timeout(_START_SECONDS_MAX):
        while any(node.is_running for node in nodes):  # noqa: ASYNC110 - processes have no event
            await asyncio.sleep(0.05)


class _Directories:
    """A temporary directory, with a data directory per member. Those link to any ``volumes``."""

    def __init__(self, directory: Path, members: int, volumes: Sequence[Path]) -> None:
        self._all = [TemporaryDirectory(dir=each) for each in (directory, *volumes)]
        self.place = Path(self._all[0].name)
        self.names = [f"n{number}" for number in range(1, members + 1)]
        for name, on_volume in zip(self.names, self._all[1:], strict=False):
            (self.place / name).symlink_to(on_volume.name)

    def remove(self) -> None:
        for each in self._all:
            each.cleanup()


class RaftKV:
    """RaftKV from this checkout."""

    name = OURS
    dialect = OURS
    api = Api(
        put=lambda key, value: Request("PUT", f"/v1/kv/{key}", value),
    )

    def __init__(
        self,
        directory: Path,
        *,
        members: int = NODES,
        is_encrypted: bool = False,
        relays: Sequence[int] = (),
        volumes: Sequence[Path] = (),
    ) -> None:
        self._directories = _Directories(directory, members, volumes)
        place = self._directories.place
        self.trusted = _make_certificates(place) if is_encrypted else None
        extra = ("--authority", str(place / _CERTIFICATES)) if is_encrypted else ()
        self._cluster = Cluster(place, members, extra)
        if relays:
            names = self._directories.names
            peers = ",".join(f"{n}=127.0.0.1:{p}" for n, p in zip(names, relays, strict=True))
            for node, port in zip(self._cluster.nodes, relays, strict=True):
                relayed = "--peers", peers, "--advertise-peer", f"127.0.0.1:{port}"
                node.arguments = [*node.arguments, *relayed]  # the last --peers counts
        for node in self._cluster.nodes:
            node.is_forked = False  # startup time and memory are measured
        self._session: aiohttp.ClientSession | None = None

    @property
    def nodes(self) -> Sequence[NodeProcess]:
        return self._cluster.nodes

    async def __aenter__(self) -> Self:
        await self._cluster.__aenter__()
        timeout = aiohttp.ClientTimeout(total=_CLIENT_SECONDS_MAX)
        self._session = aiohttp.ClientSession(timeout=timeout)
        return self

    async def __aexit__(self, *_error: object) -> None:
        if self._session is not None:
            await self._session.close()
        await self._cluster.__aexit__(None, None, None)
        self._directories.remove()

    def load_url(self, node: NodeProcess) -> str:
        return node.url if self.trusted is None else node.url.replace("http:", "https:")

    def new_member(self) -> NodeProcess:
        node = self._cluster.new_node(_NEW_MEMBER, (free_port(), free_port()), ())
        node.command, node.is_forked = self.nodes[0].command, False
        return node

    async def revision(self, node: NodeProcess) -> int:
        assert self._session is not None
        url, body = f"{node.url}/v3/kv/range", {"key": "AA==", "serializable": True}
        with suppress(aiohttp.ClientError, TimeoutError):
            async with self._session.post(url, json=body, raise_for_status=True) as response:
                return int((await response.json())["header"].get("revision", 0))
        return 0

    async def leader(self) -> NodeProcess:
        return await self._cluster.wait_leader()

    async def stop(self) -> None:
        await _stop(self.nodes, signal.SIGINT)  # skips the wait for a load balancer

    async def wait_ready(self, nodes: Sequence[NodeProcess], seconds: float) -> None:
        await self._cluster.wait_ready(nodes, seconds)

    async def count(self, prefix: str) -> int:
        assert self._session is not None
        url = f"{(await self.leader()).url}/v1/kv?prefix={prefix}&count_only=true&timeout=60s"
        async with self._session.get(url, timeout=aiohttp.ClientTimeout(total=60)) as response:
            assert response.status == 200, await response.text()
            return int((await response.json())["count"])


class _Header(msgspec.Struct):
    member_id: str


class _EtcdStatus(msgspec.Struct):
    header: _Header
    leader: str = "0"


class _EtcdCount(msgspec.Struct):
    count: str = "0"


class _EtcdNode(NodeProcess):
    """One etcd process."""

    @override
    def start(self) -> None:
        assert not self.is_running, f"{self.name} runs already"
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*self.command, *self.arguments], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )


def _etcd_node(name: str, ports: tuple[int, int], path: Path) -> NodeProcess:
    binary = Etcd.binary()
    assert binary is not None, "etcd is not installed"
    node = _EtcdNode(name, *ports, path / name, path / f"{name}.log", command=[binary])
    node.arguments = [
        *("--name", name, "--data-dir", str(node.data), "--advertise-client-urls", node.url)
    ]
    return node


class Etcd:
    """etcd with its defaults."""

    name = ETCD
    dialect = JSON
    api = Api(
        put=lambda key, value: Request("POST", "/v3/kv/put", _etcd_put(key, value)),
    )

    def __init__(
        self,
        directory: Path,
        *,
        members: int = NODES,
        is_encrypted: bool = False,
        relays: Sequence[int] = (),
        volumes: Sequence[Path] = (),
    ) -> None:
        self._directories = _Directories(directory, members, volumes)
        place = self._directories.place
        self.trusted = _make_certificates(place) if is_encrypted else None
        self._session: aiohttp.ClientSession | None = None
        self._tls_ports: dict[str, int] = {}  # by node name; etcd needs a separate port for TLS
        self.nodes = self._new_nodes(place, relays)

    @staticmethod
    def binary() -> str | None:
        """Return `ETCD`, or `etcd` on the path, or None."""
        return shutil.which(os.environ.get("ETCD", "etcd"))

    @staticmethod
    def tool(name: str) -> str | None:
        """Return `etcdctl` or `etcdutl`, preferably from beside `binary`, or None."""
        return shutil.which(name, path=Path(Etcd.binary() or "").parent) or shutil.which(name)

    @staticmethod
    def describe() -> str:
        """Return the name and version."""
        said = subprocess.run(
            [Etcd.binary() or "etcd", "--version"], capture_output=True, text=True, check=True
        )
        return said.stdout.splitlines()[0].replace(" Version:", "")

    async def __aenter__(self) -> Self:
        timeout = aiohttp.ClientTimeout(total=_CLIENT_SECONDS_MAX)
        self._session = aiohttp.ClientSession(timeout=timeout)
        try:
            for node in self.nodes:
                node.start()
            await self.wait_ready(self.nodes, _START_SECONDS_MAX)
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_error: object) -> None:
        for node in self.nodes:
            node.kill()
        if self._session is not None:
            await self._session.close()
        self._directories.remove()

    def load_url(self, node: NodeProcess) -> str:
        port = self._tls_ports.get(node.name)
        return node.url if port is None else f"https://127.0.0.1:{port}"

    def new_member(self) -> NodeProcess:
        node = _etcd_node(_NEW_MEMBER, (free_port(), free_port()), self._directories.place)
        urls = {each.name: f"http://127.0.0.1:{each.peer_port}" for each in (*self.nodes, node)}
        node.arguments = [
            *node.arguments,
            # It serves clients once it has announced itself, which it often has to repeat after
            # 7 s. That says nothing about the store, so its URL serves metrics, which do not wait.
            *("--listen-metrics-urls", node.url),
            *("--listen-client-urls", f"http://127.0.0.1:{free_port()}"),
            *("--listen-peer-urls", urls[node.name]),
            *("--initial-advertise-peer-urls", urls[node.name]),
            *("--initial-cluster", ",".join(f"{name}={url}" for name, url in urls.items())),
            *("--initial-cluster-state", "existing"),
        ]
        return node

    async def revision(self, node: NodeProcess) -> int:
        assert self._session is not None
        with suppress(aiohttp.ClientError, TimeoutError):
            async with self._session.get(f"{node.url}/metrics") as response:
                if found := _ETCD_REVISION.search(await response.text()):
                    return int(float(found[1]))
        return 0

    async def leader(self) -> NodeProcess:
        return await until(self._find_leader, _START_SECONDS_MAX, what="etcd has a leader")

    async def stop(self) -> None:
        await _stop(self.nodes, signal.SIGTERM)

    async def wait_ready(self, nodes: Sequence[NodeProcess], seconds: float) -> None:
        async def poll() -> bool | None:
            for node in nodes:
                if await self._read(node, '{"key":"AA=="}', _CLIENT_SECONDS_MAX) is None:
                    return None
            return True

        await until(poll, seconds, what="etcd responds")

    async def count(self, prefix: str) -> int:
        if prefix:
            end = prefix[:-1] + chr(ord(prefix[-1]) + 1)
            span = f'"key":"{_base64(prefix)}","range_end":"{_base64(end)}"'
        else:
            span = '"key":"AA==","range_end":"AA=="'
        found = await self._read(await self.leader(), f'{{{span},"count_only":true}}', 60.0)
        assert found is not None, "the leader does not respond"
        return int(found.count)

    async def _read(self, node: NodeProcess, body: str, seconds: float) -> _EtcdCount | None:
        assert self._session is not None
        timeout = aiohttp.ClientTimeout(total=seconds)
        try:
            async with self._session.post(
                f"{node.url}/v3/kv/range", data=body.encode(), timeout=timeout
            ) as response:
                if response.status != 200:
                    return None
                return msgspec.json.decode(await response.read(), type=_EtcdCount)
        except aiohttp.ClientError, OSError, TimeoutError, msgspec.DecodeError:
            return None

    def _new_nodes(self, path: Path, relays: Sequence[int]) -> list[NodeProcess]:
        names = self._directories.names
        ports = {name: (free_port(), free_port()) for name in names}
        tls: tuple[str, ...] = ()
        if self.trusted is not None:
            self._tls_ports = {name: free_port() for name in names}
            pair = str(self.trusted.with_name(_OF_NODES))
            tls = (
                *("--cert-file", pair, "--key-file", pair),
                *("--peer-cert-file", pair, "--peer-key-file", pair),
                *("--peer-trusted-ca-file", str(self.trusted), "--peer-client-cert-auth"),
            )
        scheme = "https" if tls else "http"
        dialed = zip(names, relays or [ports[name][1] for name in names], strict=True)
        urls = {name: f"{scheme}://127.0.0.1:{port}" for name, port in dialed}
        members = ",".join(f"{name}={url}" for name, url in urls.items())
        nodes: list[NodeProcess] = []
        for name in names:
            node = _etcd_node(name, ports[name], path)
            peer = f"{scheme}://127.0.0.1:{node.peer_port}"
            clients = ",".join(dict.fromkeys((node.url, self.load_url(node))))
            node.arguments = [
                *(*node.arguments, *tls, "--listen-client-urls", clients),
                *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", urls[name]),
                *("--initial-cluster", members, "--initial-cluster-state", "new"),
            ]
            nodes.append(node)
        return nodes

    async def _find_leader(self) -> NodeProcess | None:
        for node in self.nodes:
            status = await self._status(node) if node.is_running else None
            if status is not None and status.leader == status.header.member_id:
                return node
        return None

    async def _status(self, node: NodeProcess) -> _EtcdStatus | None:
        assert self._session is not None
        try:
            async with self._session.post(
                f"{node.url}/v3/maintenance/status", data=b"{}"
            ) as response:
                return msgspec.json.decode(await response.read(), type=_EtcdStatus)
        except aiohttp.ClientError, OSError, TimeoutError, msgspec.DecodeError:
            return None


def _make_certificates(directory: Path) -> Path:
    """Create a CA and a node certificate, and return the CA certificate."""
    place, now = directory / _CERTIFICATES, time.time()
    write_ca(place, ["127.0.0.1"], now)
    (place / _OF_NODES).write_bytes(read_ca(place).issue("127.0.0.1", (), now).pem)
    return place / CERTIFICATE_FILE


def _etcd_put(key: str, value: str) -> str:
    return f'{{"key":"{_base64(key)}","value":"{_base64(value)}"}}'


def _base64(text: str) -> str:
    return b64encode(text.encode()).decode()
