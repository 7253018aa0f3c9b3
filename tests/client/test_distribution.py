"""The `raftkv-client` distribution, which must coexist with `raftkv`."""

import re
import shutil
import subprocess
import sys
import tomllib
import venv
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "client-package"
PROGRAMS = re.findall(
    r"^```python\n(.*?)^```", (PACKAGE / "README.md").read_text(), re.DOTALL | re.MULTILINE
)


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the wheel outside the source tree and return the directory it is unpacked in."""
    directory = tmp_path_factory.mktemp("client")
    others = shutil.ignore_patterns("__pycache__", "src", "build", "*.egg-info")
    for part in ("client-package", "node"):
        shutil.copytree(ROOT / part, directory / part, ignore=others)
    shutil.copy(ROOT / "LICENSE", directory)
    command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--no-build-isolation"]
    subprocess.run(
        [*command, "-w", directory, directory / "client-package"], check=True, timeout=100
    )
    (wheel,) = directory.glob("*.whl")
    zipfile.ZipFile(wheel).extractall(directory / "site")
    return directory / "site"


def run(program: str, installed: Path) -> str:
    """Run a program with only the client wheel importable, and return its output."""
    # -E ignores PYTHONPATH. -S skips .pth files, and with them the editable install of raftkv.
    paths = [str(installed), *(path for path in sys.path if path.endswith("site-packages"))]
    preamble = f"import sys; sys.path[:0] = {paths}\n"
    command = [sys.executable, "-E", "-S", "-W", "error", "-c", preamble + program]
    return subprocess.run(command, check=True, timeout=60, capture_output=True, text=True).stdout


@pytest.mark.long
def test_shares_no_file_with_raftkv(installed: Path) -> None:
    """Uninstalling a distribution removes its files, even those another one also owns."""
    ours = {path.relative_to(installed) for path in installed.rglob("*") if path.is_file()}
    assert Path("raftkv/client.py") in ours
    for sources in (ROOT / "node", ROOT / "operator"):
        theirs = {path.relative_to(sources) for path in sources.rglob("*") if path.is_file()}
        assert theirs
        assert not ours & theirs


@pytest.mark.long
@pytest.mark.parametrize("program", PROGRAMS, ids=["waiting", "asyncio"])
def test_readme_programs_run(node, installed: Path, program: str) -> None:
    assert run(program.replace("http://127.0.0.1:7400", node.url), installed) == "b'hello'\n"


def test_wheel_is_self_contained(installed: Path) -> None:
    program = """
import importlib, pkgutil
import raftkv.client
import raftkv_client
for module in pkgutil.walk_packages(raftkv_client.__path__, "raftkv_client."):
    importlib.import_module(module.name)
assert raftkv_client.client.ClientError is raftkv.client.ClientError
print(*sorted(name for name in sys.modules if name.startswith("raftkv.")))
"""
    assert {name.split(".")[1] for name in run(program, installed).split()} == {"client"}


@pytest.mark.long
def test_type_checker_resolves_the_package(installed: Path, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(
        "from raftkv.client import SyncCache, SyncClient, SyncLock\n"
        "cache: SyncCache = SyncClient().cache('a')\n"
        "lock: SyncLock = SyncClient().lock('a')\n"
        "SyncClient().put('a', 'b', ttl=5)\n"
    )
    # An empty environment, so that mypy cannot find raftkv's own sources.
    venv.create(tmp_path / "env")
    (site,) = (tmp_path / "env").glob("lib/*/site-packages")
    shutil.copytree(installed, site, dirs_exist_ok=True)
    command = [sys.executable, "-m", "mypy", "--python-executable=env/bin/python", "program.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert re.findall(r"program.py:(\d+): error.*\[(.*)\]", done.stdout) == [("4", "call-arg")]


def test_minimum_versions_are_in_the_lowest_lock() -> None:
    needed = (ROOT / "requirements" / "runtime.in").read_text().splitlines()
    lowest = (ROOT / "requirements" / "lowest.lock").read_text()
    for line in needed:
        if line and not line.startswith("#"):
            least = re.match(r"([\w-]+)>=([\d.]+)", line)
            assert least is not None, line
            assert re.search(
                rf"^{least[1]}=={re.escape(least[2])}[. ]", lowest, re.MULTILINE | re.IGNORECASE
            ), line
    described = tomllib.loads((PACKAGE / "pyproject.toml").read_text())
    ours = described["project"]["dependencies"]
    assert {line for line in ours if "python_version" not in line} <= set(needed)
