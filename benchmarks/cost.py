"""Counts the leader's calls of RaftKV's own Python functions for fixed workloads.

usage: python -m benchmarks.cost [COMMIT ...]    "." is the working tree

Three real nodes are driven through their public interfaces, so any commits can be compared. Their
clock is stopped, so no timer fires however busy the machine is. They are suspended while a batch is
sent, so that it arrives in one turn, and resumed one by one, so that nothing races. Each figure is
a median. Work in C, such as encryption and LMDB's, is not counted.
"""

# ruff: noqa: TID251 - the nodes are other processes, and can only be polled

import http.client
import mmap
import os
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, Final

from h2.connection import H2Connection
from h2.events import DataReceived, StreamEnded

from benchmarks.contenders import source_of
from raftkv.client.protocol.endpoints import Endpoints
from raftkv.client.protocol.origin import parse_endpoint
from raftkv.client.protocol.requests import Repeat, Request
from raftkv.client.protocol.responses import ResponseParser
from raftkv.client.protocol.retries import Call
from raftkv.client.protocol.slots import Slots
from raftkv.server.etcd import rpc_pb2

pb: Any = rpc_pb2

_ROOT: Final = Path(__file__).parents[1]
_BATCH: Final = 64
_RANGE_KEYS: Final = 1024
_WAITERS: Final = 40
_VALUE: Final = bytes(256)
_TIMEOUT_SECONDS: Final = 60


class RpcError(Exception):
    """A gRPC call ended without a response."""


class Grpc:
    """A minimal client, which sends no pings or other frames of its own accord."""

    def __init__(self, port: int, tls: ssl.SSLContext | None) -> None:
        plain = socket.create_connection(("127.0.0.1", port), _TIMEOUT_SECONDS)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket = tls.wrap_socket(plain, server_hostname="127.0.0.1") if tls else plain
        self.token = ""
        self._h2 = H2Connection()
        self._h2.initiate_connection()
        self._h2.increment_flow_control_window(1 << 30)
        self._received: dict[int, bytes] = defaultdict(bytes)
        self._ended: set[int] = set()

    def start(self, method: str, *requests: Any, ends: bool = True) -> list[int]:
        """Start one call for each request, in one write, and return their streams."""
        headers = [(":method", "POST"), (":scheme", "http"), (":authority", "raftkv")]
        headers += [(":path", f"/etcdserverpb.{method}"), ("content-type", "application/grpc")]
        headers += [("te", "trailers"), *([("token", self.token)] if self.token else [])]
        streams = []
        for request in requests:
            streams.append(stream := self._h2.get_next_available_stream_id())
            self._h2.send_headers(stream, headers)
            self._h2.increment_flow_control_window(1 << 24, stream)
            self._h2.send_data(stream, _framed(request), ends)
        self.socket.sendall(self._h2.data_to_send())
        return streams

    def send(self, stream: int, request: Any) -> None:
        self._h2.send_data(stream, _framed(request))
        self.socket.sendall(self._h2.data_to_send())

    def receive(self, stream: int) -> bytes:
        while len(data := self._received[stream]) < (end := 5 + int.from_bytes(data[1:5])):
            if stream in self._ended or not (more := self.socket.recv(1 << 20)):
                raise RpcError(f"stream {stream} has no response")
            for event in self._h2.receive_data(more):
                if isinstance(event, DataReceived):
                    self._received[event.stream_id] += event.data
                elif isinstance(event, StreamEnded):
                    self._ended.add(event.stream_id)
        self._received[stream] = data[end:]
        return data[5:end]

    def call(self, method: str, request: Any) -> Any:
        response = getattr(pb, type(request).__name__.replace("Request", "Response"))
        return response.FromString(self.receive(self.start(method, request)[0]))


def _framed(request: Any) -> bytes:
    data: bytes = request.SerializeToString()
    return len(data).to_bytes(5) + data


class Cluster:
    """Three nodes that run the code in ``source``, and clients of their leader."""

    def __init__(self, stack: ExitStack, source: Path, *, is_secure: bool) -> None:
        self._stack = stack
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (home / "shared").write_bytes(bytes(32))
        with (home / "shared").open("r+b") as file:
            self._shared = memoryview(mmap.mmap(file.fileno(), 0)).cast("d")
        self._certificate = _make_certificate(home) if is_secure else None
        with ExitStack() as listeners:
            servers = [socket.create_server(("127.0.0.1", 0)) for _ in range(6)]
            ports = [listeners.enter_context(each).getsockname()[1] for each in servers]
        peers = ",".join(f"n{number}=127.0.0.1:{ports[number + 2]}" for number in (1, 2, 3))
        nodes = []
        for number in (1, 2, 3):
            command = [sys.executable, "-P", f"{_ROOT}/benchmarks/cost_node.py", f"{home}/shared"]
            command += [str(number), "node", f"--id=n{number}", f"--data={home}/n{number}"]
            command += [f"--addr=127.0.0.1:{ports[number - 1]}", f"--peers={peers}"]
            command += [f"--peer-addr=127.0.0.1:{ports[number + 2]}", "--election-ms=1000"]
            command += [f"--runtime-dir={home}", "--log-level=error"]
            if is_secure:
                command += [f"--tls-cert={home}/tls.crt", f"--tls-key={home}/tls.key"]
            environment = os.environ | {"PYTHONPATH": str(source / "node")}
            log = stack.enter_context((home / "log").open("ab"))
            node = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
            nodes.append(stack.enter_context(node))
            stack.callback(nodes[-1].kill)
        self._leader = self._find_leader(ports[:3], home / "log")
        self._port = ports[self._leader]
        self._pids = [nodes.pop(self._leader).pid, *(node.pid for node in nodes)]
        if is_secure:
            self._log_in()
        self.http = [self._connect_http() for _ in range(_BATCH)]
        time.sleep(1)  # for the node's first background work
        self._shared[0] = time.monotonic()
        self.pass_time(1.5)  # by then, a new cluster has raised its command level

    def _tls(self, protocol: str) -> ssl.SSLContext | None:
        if self._certificate is None:
            return None
        context = ssl.create_default_context(cafile=self._certificate)
        context.set_alpn_protocols([protocol])
        return context

    def _find_leader(self, ports: list[int], log: Path) -> int:
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            for number, port in enumerate(ports):
                with suppress(OSError, RpcError):
                    self.grpc = Grpc(port, self._tls("h2"))
                    self._stack.callback(self.grpc.socket.close)
                    self.grpc.call("KV/Put", pb.PutRequest(key=b"key", value=_VALUE))
                    status = self.grpc.call("Maintenance/Status", pb.StatusRequest())
                    if status.leader == status.header.member_id:
                        return number
            time.sleep(0.2)
        raise TimeoutError(f"the cluster has no leader:\n{log.read_text()}")

    def _log_in(self) -> None:
        call = self.grpc.call
        for name in ("root", "app"):
            call("Auth/UserAdd", pb.AuthUserAddRequest(name=name, password=name))
            call("Auth/RoleAdd", pb.AuthRoleAddRequest(name=name))
            call("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user=name, role=name))
        permission = {"permType": "READWRITE", "key": b"k", "range_end": b"l"}
        grant = pb.AuthRoleGrantPermissionRequest(name="app", perm=permission)
        call("Auth/RoleGrantPermission", grant)
        call("Auth/AuthEnable", pb.AuthEnableRequest())
        login = pb.AuthenticateRequest(name="app", password="app")
        self.grpc.token = call("Auth/Authenticate", login).token

    def _connect_http(self) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, _TIMEOUT_SECONDS)
        connection.connect()
        if tls := self._tls("http/1.1"):
            connection.sock = tls.wrap_socket(connection.sock, server_hostname="127.0.0.1")
        return self._stack.enter_context(closing(connection))

    @contextmanager
    def suspended(self) -> Iterator[None]:
        for pid in self._pids:
            os.kill(pid, signal.SIGSTOP)
            os.waitpid(pid, os.WUNTRACED)
        yield
        for pid in self._pids:
            os.kill(pid, signal.SIGCONT)
            self.settle()

    def settle(self, seconds: float = 0.02) -> float:
        """Wait until no node is working, and return the leader's count."""
        counts = None
        while counts != (counts := self._shared.tolist()):
            time.sleep(seconds)
        return float(self._shared[1 + self._leader])

    def pass_time(self, seconds: float) -> None:
        for _ in range(round(seconds / 0.02)):
            self._shared[0] += 0.02
            self.settle(0.03)  # long enough for a node that is waiting for its next tick

    def measure(
        self, work: Callable[[], object], rounds: int = 9, prepare: Callable[[], object] = int
    ) -> float:
        counts = []
        for _ in range(rounds):
            prepare()
            before = self.settle()
            work()
            counts.append(self.settle() - before)
        return median(counts)

    def over_grpc(self, method: str, requests: Sequence[Any]) -> None:
        with self.suspended():
            streams = self.grpc.start(method, *requests)
        for stream in streams:
            self.grpc.receive(stream)

    def over_http(self, method: str, count: int, body: bytes | None = None) -> None:
        headers = {"Authorization": f"Bearer {self.grpc.token}"} if self.grpc.token else {}
        with self.suspended():
            for number, connection in enumerate(self.http[:count]):
                connection.request(method, f"/v1/kv/key{number}", body, headers)
        for connection in self.http[:count]:
            response = connection.getresponse()
            text = response.read()
            assert response.status < 300, text


class PythonClient:
    """Sends what `raftkv.client` sends with its defaults, through the client's own core."""

    def __init__(self, cluster: Cluster, connections: Sequence[http.client.HTTPConnection]) -> None:
        self._cluster = cluster
        self._sockets = [connection.sock for connection in connections]
        self._endpoints = Endpoints((parse_endpoint("127.0.0.1"),), Random())
        self._slots = Slots(os.urandom)
        self._headers = {"User-Agent": "raftkv-client"}
        if cluster.grpc.token:
            self._headers["Authorization"] = f"Bearer {cluster.grpc.token}"

    def send(self, method: str, count: int, body: bytes | None = None) -> None:
        repeat = Repeat.KEYED if body else Repeat.SAFE
        unfinished = {}
        for number, connection in enumerate(self._sockets[:count]):
            path = f"/v1/kv/key{number}"
            request = Request(method, path, body=body, repeat=repeat, has_deadline=True)
            call = Call(request, self._endpoints, self._slots, 5.0, since=0.0, now=0.0)
            unfinished[connection] = request, call
        while unfinished:  # the first writes are sent again, with a session
            attempts = {}
            with self._cluster.suspended():
                for connection, (request, call) in unfinished.items():
                    attempt = attempts[connection] = call.start_attempt(0.0)
                    data = request.encode("127.0.0.1", self._headers, attempt.seconds, attempt.key)
                    connection.sendall(data)
            for connection, attempt in attempts.items():
                parser, (_, call) = ResponseParser(), unfinished[connection]
                while not parser.is_complete:
                    parser.feed(connection.recv(1 << 16))
                if response := call.finish(attempt, parser.take(), 0.0):
                    assert response.status < 300, response.body
                    call.close()
                    del unfinished[connection]


def _make_certificate(home: Path) -> Path:
    command = "openssl req -x509 -newkey rsa:2048 -nodes -keyout tls.key -out tls.crt -subj /CN=n"
    arguments = [*command.split(), "-addext", "subjectAltName=IP:127.0.0.1"]
    subprocess.run(arguments, cwd=home, check=True, capture_output=True)
    return home / "tls.crt"


def _requests(cluster: Cluster) -> Iterator[tuple[str, float]]:
    puts = [pb.PutRequest(key=b"key%d" % number, value=_VALUE) for number in range(_BATCH)]
    gets = [pb.RangeRequest(key=put.key) for put in puts]
    client = PythonClient(cluster, cluster.http)
    rows: dict[str, tuple[int, Callable[[], None]]] = {
        "lone put, HTTP": (1, lambda: cluster.over_http("PUT", 1, _VALUE)),
        "lone put, Python": (1, lambda: client.send("PUT", 1, _VALUE)),
        "lone put, gRPC": (1, lambda: cluster.over_grpc("KV/Put", puts[:1])),
        "batched put, HTTP": (_BATCH, lambda: cluster.over_http("PUT", _BATCH, _VALUE)),
        "batched put, Python": (_BATCH, lambda: client.send("PUT", _BATCH, _VALUE)),
        "batched put, gRPC": (_BATCH, lambda: cluster.over_grpc("KV/Put", puts)),
        "batched get, HTTP": (_BATCH, lambda: cluster.over_http("GET", _BATCH)),
        "batched get, Python": (_BATCH, lambda: client.send("GET", _BATCH)),
        "batched get, gRPC": (_BATCH, lambda: cluster.over_grpc("KV/Range", gets)),
    }
    for name, (count, work) in rows.items():
        yield name, cluster.measure(work) / count


def _history(cluster: Cluster) -> Iterator[tuple[str, float]]:
    puts = [pb.PutRequest(key=b"key%d" % number, value=_VALUE) for number in range(_BATCH)]
    call = cluster.grpc.call

    def put_and_sweep() -> None:
        for _ in range(_RANGE_KEYS // _BATCH):
            cluster.over_grpc("KV/Put", puts)
        revision = call("KV/Range", pb.RangeRequest(key=b"key")).header.revision
        call("KV/Compact", pb.CompactionRequest(revision=revision))
        cluster.pass_time(0.2)  # a tick starts the sweeps

    yield "batched put, gRPC, with its sweep", cluster.measure(put_and_sweep, 3) / _RANGE_KEYS


def _ranges(cluster: Cluster) -> Iterator[tuple[str, float]]:
    call, bounds = cluster.grpc.call, {"key": b"range/", "range_end": b"range0"}

    def fill() -> None:
        for first in range(0, _RANGE_KEYS, _BATCH):
            keys = [b"range/%d" % number for number in range(first, first + _BATCH)]
            puts = [{"request_put": {"key": key, "value": b"value"}} for key in keys]
            call("KV/Txn", pb.TxnRequest(success=puts))

    fill()
    listed = cluster.measure(lambda: call("KV/Range", pb.RangeRequest(**bounds)), 3)
    yield "one key of a list", listed / _RANGE_KEYS
    delete = pb.DeleteRangeRequest(**bounds)
    deleted = cluster.measure(lambda: call("KV/DeleteRange", delete), 3, fill)
    yield "one key of a delete", deleted / _RANGE_KEYS


def _leases(cluster: Cluster) -> Iterator[tuple[str, float]]:
    grpc = cluster.grpc
    lease = grpc.call("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=3600)).ID
    renewal = pb.LeaseKeepAliveRequest(ID=lease)
    (stream,) = grpc.start("Lease/LeaseKeepAlive", renewal, ends=False)
    grpc.receive(stream)

    def renew() -> None:
        with cluster.suspended():
            grpc.send(stream, renewal)
        grpc.receive(stream)

    yield "renewal", cluster.measure(renew)

    # The requests of the mutex in etcd's Go client.
    oldest = {"key": b"mutex/", "range_end": b"mutex0", "limit": 1, "sort_target": "CREATE"}
    queue: list[bytes] = []

    def enqueue(key: bytes) -> None:
        put = {"request_put": {"key": key, "lease": lease}}
        is_new = {"key": key, "target": "CREATE", "create_revision": 0}
        owner = {"request_range": oldest | {"sort_order": "ASCEND"}}
        grpc.call("KV/Txn", pb.TxnRequest(compare=[is_new], success=[put, owner]))
        queue.append(key)

    def hand_over() -> None:
        key = queue.pop(0)
        previous = pb.RangeRequest(**oldest, sort_order="DESCEND", max_create_revision=1 << 62)
        grpc.call("KV/Range", previous)
        grpc.send(watch, pb.WatchRequest(create_request={"key": key}))
        created = pb.WatchResponse.FromString(grpc.receive(watch))
        grpc.call("KV/DeleteRange", pb.DeleteRangeRequest(key=key))
        cluster.pass_time(0.02)  # events may wait for a timer
        grpc.receive(watch)
        grpc.send(watch, pb.WatchRequest(cancel_request={"watch_id": created.watch_id}))
        grpc.receive(watch)
        grpc.call("KV/Range", previous)
        grpc.call("KV/Range", pb.RangeRequest(key=queue[0]))
        enqueue(key)

    for number in range(_WAITERS):
        enqueue(b"mutex/%d" % number)
    (watch,) = grpc.start("Watch/Watch", pb.WatchRequest(create_request={"key": b"-"}), ends=False)
    grpc.receive(watch)
    yield "mutex hand-over, with one tick", cluster.measure(hand_over)


def measure(source: Path) -> dict[str, float]:
    """Return the calls for each row of the table."""
    with ExitStack() as stack:
        cluster = Cluster(stack, source, is_secure=False)
        rows = {"idle second": cluster.measure(lambda: cluster.pass_time(2), 1) / 2}
        for part in (_requests, _history, _ranges, _leases):
            rows.update(part(cluster))
    with ExitStack() as stack:
        cluster = Cluster(stack, source, is_secure=True)
        return rows | {f"{name}, TLS and users": calls for name, calls in _requests(cluster)}


def _measure_commit(commit: str) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as directory:
        return measure(source_of(commit, Path(directory)))


def main() -> None:
    commits = sys.argv[1:] or ["."]
    columns = [_measure_commit(commit) for commit in commits]
    print(f"{'calls on the leader':36}" + "".join(f"{commit[:10]:>11}" for commit in commits))
    for name in columns[0]:
        print(f"{name:36}" + "".join(f"{column[name]:11.2f}" for column in columns))


if __name__ == "__main__":
    main()
