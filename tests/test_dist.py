"""The output of `make dist` works outside the checkout (`make test-dist`)."""

import asyncio
import hashlib
import json
import subprocess
import tarfile
import urllib.error
import urllib.request
import venv
from pathlib import Path

import pytest
import yaml

from raftkv import __version__ as version
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = [pytest.mark.own_target, pytest.mark.timeout(600)]

DIST = Path(__file__).parent.parent / "dist"
USE_THE_FIXTURE = """
def test_round_trip(raftkv_client):
    raftkv_client.put("greeting", "hello")
    assert raftkv_client.get("greeting").value == b"hello"
"""


def install(directory: Path, *packages: Path | str) -> Path:
    """Install into a new environment, and return its directory of programs."""
    venv.create(directory, with_pip=True)
    subprocess.run([directory / "bin/pip", "install", "-q", "--no-compile", *packages], check=True)
    return directory / "bin"


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    wheel = DIST / f"raftkv-{version}-py3-none-any.whl"
    return install(tmp_path_factory.mktemp("environment"), wheel, "pytest")


def test_every_file_has_its_checksum() -> None:
    sums = dict(line.split()[::-1] for line in (DIST / "SHA256SUMS").read_text().splitlines())
    files = (path for path in DIST.iterdir() if path.name != "SHA256SUMS")
    assert sums == {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


def test_the_chart_and_the_manifest_use_the_released_image() -> None:
    with tarfile.open(DIST / f"raftkv-operator-{version}.tgz") as chart:
        image = yaml.safe_load(chart.extractfile("raftkv-operator/values.yaml"))["image"]
    assert image["tag"] == version
    objects = yaml.safe_load_all((DIST / "install.yaml").read_text())
    (deployment,) = (each for each in objects if each["kind"] == "Deployment")
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    assert container["image"] == f"{image['repository']}:{version}"


def test_the_sbom_lists_the_dependencies() -> None:
    sbom = json.loads((DIST / f"raftkv-{version}.cdx.json").read_text())
    assert sbom["metadata"]["component"]["version"] == version
    assert {"aiohttp", "lmdb"} <= {component["name"] for component in sbom["components"]}


def test_the_client_needs_no_compiler_on_alpine(programs: Path, tmp_path: Path) -> None:
    wheel = DIST / f"raftkv_client-{version}-py3-none-any.whl"
    only_wheels = ("--only-binary=:all:", "--platform=musllinux_1_2_x86_64")
    subprocess.run([programs / "pip", "download", *only_wheels, wheel], cwd=tmp_path, check=True)


def test_the_wheel_provides_the_fixtures(programs: Path, tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(USE_THE_FIXTURE)
    subprocess.run([programs / "pytest", "-q"], cwd=tmp_path, check=True)


def test_both_wheels_write_to_a_local_cluster(programs: Path, tmp_path: Path) -> None:
    client = install(tmp_path / "client", DIST / f"raftkv_client-{version}-py3-none-any.whl")
    url = f"http://127.0.0.1:{(port := free_port())}"
    put = f"from raftkv.client import SyncClient\nwith SyncClient({url!r}) as c: c.put('k', 'v')"

    def read(path: str) -> bytes | None:
        try:
            with urllib.request.urlopen(url + path, timeout=5) as response:
                return response.read()
        except urllib.error.HTTPError as error:
            error.close()
            return None
        except OSError:
            return None

    command = [programs / "raftkv", "local", "--nodes", "1", "--port", str(port)]
    with subprocess.Popen(command, cwd=tmp_path) as cluster:
        try:
            asyncio.run(until(lambda: asyncio.to_thread(read, "/readyz"), 60, what="it is ready"))
            subprocess.run([client / "python", "-c", put], cwd=tmp_path, check=True)
            assert read("/v1/kv/k") == b"v"
            assert b"<html" in read("/")
        finally:
            cluster.terminate()
