"""Three nodes, each in a network namespace of its own, and ways to impair one of them.

The test's thread moves to a fourth namespace, which holds two switches. No packet can leave it:

    the test, 10.1.0.100 -- bridge "clients" -- 10.1.0.N  node N  10.2.0.N -- bridge "peers"

The namespaces have no names, so they disappear with their processes.
"""

import ctypes
import json
import os
import signal
import subprocess
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPException

from tests.support.cluster import COMMAND

_CLONE_NEWNET = 0x40000000
_LIBC = ctypes.CDLL(None, use_errno=True)
_NUMBERS = (1, 2, 3)


def _check(result):
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@contextmanager
def _entering(namespace=None):
    """Move this thread, and what it starts, to a namespace, or else to a new one."""
    with open("/proc/thread-self/ns/net", "rb") as previous:  # noqa: PTH123
        if namespace is None:
            _check(_LIBC.unshare(_CLONE_NEWNET))
        else:
            _check(_LIBC.setns(namespace, _CLONE_NEWNET))
        try:
            yield
        finally:
            _check(_LIBC.setns(previous.fileno(), _CLONE_NEWNET))


def _run(*commands):
    for command in commands:
        subprocess.run(command.split(), check=True)


@contextmanager
def alone(address):
    """Move this thread to a new namespace, which has only its loopback device, with ``address``."""
    with _entering():
        _run("ip link set lo up", f"ip address add {address}/32 dev lo")
        yield


class Member:
    def __init__(self, stack, number, directory):
        self.name = f"n{number}"
        self.host = f"10.1.0.{number}"
        self.url = f"http://{self.host}:7400"
        self.log = directory / f"{self.name}.log"
        self._client_port, self._peer_port = f"client{number}", f"peer{number}"
        with _entering():
            self._namespace = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        stack.callback(os.close, self._namespace)
        self._plug(self._client_port, "clients", self.host)
        self._plug(self._peer_port, "peers", f"10.2.0.{number}")
        flags = {
            "--id": self.name,
            "--data": directory / self.name,
            "--runtime-dir": directory,
            "--addr": f"{self.host}:7400",
            "--peer-addr": f"10.2.0.{number}:7401",
            "--peers": ",".join(f"n{each}=10.2.0.{each}:7401" for each in _NUMBERS),
        }
        with _entering(self._namespace), self.log.open("wb") as log:
            _run("ip link set lo up")
            command = [*COMMAND, "node", *(f"{name}={value}" for name, value in flags.items())]
            command += ["--allow-anonymous", "--allow-plain-peers"]
            self.process = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
        stack.callback(self.process.kill)

    def _plug(self, port, bridge, address):
        """Connect to a bridge. Inside the member's namespace, the device has the bridge's name."""
        namespace = f"/proc/{os.getpid()}/fd/{self._namespace}"
        _run(
            f"ip link add name {port} type veth peer name {bridge} netns {namespace}",
            f"ip link set dev {port} master {bridge} up",
        )
        with _entering(self._namespace):
            # With segmentation offload, large packets would pass any MTU.
            _run(
                f"ip address add {address}/24 dev {bridge}",
                f"ip link set dev {bridge} gso_max_segs 1 up",
            )

    def get(self, path):
        """Return the status and the body, or (0, b"") if there is no response within 2 s."""
        with closing(HTTPConnection(self.host, 7400, timeout=2)) as connection:
            try:
                connection.request("GET", path)
                response = connection.getresponse()
                return response.status, response.read()
            except OSError, HTTPException:
                return 0, b""

    def get_json(self, path):
        status, body = self.get(path)
        return json.loads(body) if status == 200 else {}

    # ---- impairments --------------------------------------------------------------------------

    @contextmanager
    def lost_large_packets(self):
        """The switch drops what exceeds its MTU, and tells no one."""
        _run(f"ip link set dev {self._peer_port} mtu 1400")
        yield
        _run(f"ip link set dev {self._peer_port} mtu 1500")

    def slow_link(self):
        """The link to the peers carries 20 kB/s in each direction."""
        return self._limited(self._peer_port, "peers", "rate 160kbit burst 4kb latency 200ms")

    def slow_link_to_clients(self):
        """It carries 2 Mbit/s in each direction, and has a long queue, like a home router."""
        return self._limited(self._client_port, "clients", "rate 2mbit burst 8kb latency 1s")

    @contextmanager
    def _limited(self, port, device, limit):
        _run(f"tc qdisc add dev {port} root tbf {limit}")
        with _entering(self._namespace):
            _run(f"tc qdisc add dev {device} root tbf {limit}")
        yield
        _run(f"tc qdisc del dev {port} root")
        with _entering(self._namespace):
            _run(f"tc qdisc del dev {device} root")

    @contextmanager
    def lost_packets_of_clients(self):
        _run(f"ip link set dev {self._client_port} nomaster")
        yield
        _run(f"ip link set dev {self._client_port} master clients")

    @contextmanager
    def silent_machine(self):
        """No packet passes, so no connection is closed or refused."""
        ports = {self._client_port: "clients", self._peer_port: "peers"}
        _run(*(f"ip link set dev {port} nomaster" for port in ports))
        yield
        _run(*(f"ip link set dev {port} master {bridge}" for port, bridge in ports.items()))

    @contextmanager
    def frozen_process(self):
        """The kernel still accepts connections and acknowledges data."""
        self.process.send_signal(signal.SIGSTOP)
        yield
        self.process.send_signal(signal.SIGCONT)


@contextmanager
def network(directory):
    """Start the members and yield them. They are reachable from this thread and its new threads."""
    with _entering(), ExitStack() as stack:
        _run(
            "ip link set lo up",
            "ip link add name clients up type bridge",
            "ip link add name peers up type bridge",
            "ip address add 10.1.0.100/24 dev clients",
        )
        yield [Member(stack, number, directory) for number in _NUMBERS]
