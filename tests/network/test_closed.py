"""A node on 0.0.0.0, called from a real other address in a network namespace of the test's own."""

import subprocess
from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.e2e.pods.stranger import walk
from tests.network.network import alone
from tests.network.support import pytestmark  # noqa: F401
from tests.support import strangers
from tests.support.cluster import COMMAND
from tests.support.waiting import until_sync

ADDRESS = "10.1.0.1"
PORTS = {"client": 7400, "metrics": 7402, "admin": 7403}


def status_of(path, source="127.0.0.1", to="127.0.0.1", host="localhost"):
    with closing(HTTPConnection(to, 7400, timeout=5, source_address=(source, 0))) as connection:
        try:
            connection.request("GET", path, headers={"Host": host})
            return connection.getresponse().status
        except OSError:
            return 0


@pytest.fixture
def _node(tmp_path):
    subprocess.run([*COMMAND, "certs", tmp_path / "ca", ADDRESS], check=True, capture_output=True)
    flags = {
        "data": tmp_path / "n1",
        "ca-dir": tmp_path / "ca",
        "id": "n1",
        "peers": f"n1={ADDRESS}:7401",
        "advertise-client": f"{ADDRESS}:7400",
        "addr": "0.0.0.0:7400",
        "metrics-addr": "0.0.0.0:7402",
        "admin-addr": "0.0.0.0:7403",
    }
    command = [*COMMAND, "node", *(f"--{name}={value}" for name, value in flags.items())]
    with alone(ADDRESS), subprocess.Popen(command) as process:
        try:
            until_sync(lambda: status_of("/readyz") == 200)
            yield
        finally:
            process.kill()


@pytest.mark.usefixtures("_node")
@pytest.mark.parametrize(
    ("name", "is_encrypted"),
    [("client", True), ("client", False), ("admin", True), ("metrics", False)],
)
def test_stranger_gets_only_what_the_security_policy_lists(name, is_encrypted):
    responses = walk(ADDRESS, PORTS[name], strangers.CALLS, is_encrypted=is_encrypted)
    assert strangers.answered(responses) == strangers.public(name)


@pytest.mark.usefixtures("_node")
@pytest.mark.parametrize("path", ["/v1/kv/absent", "/v1/locks/absent"], ids=["fast", "aiohttp"])
def test_only_a_request_to_localhost_over_loopback_is_local(path):
    assert status_of(path) == 404
    assert status_of(path, host="page.example:7400") == 403
    assert status_of(path, source=ADDRESS) == 403
    assert status_of(path, source="127.0.0.6", to=ADDRESS) == 403  # as from a mesh's sidecar
