"""The two things that a run compares: etcd, this checkout, or a commit."""

import compileall
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, Final, NamedTuple

from benchmarks.results import ROOT
from benchmarks.systems import Etcd, RaftKV, System
from tests.support.cluster import NodeProcess

_CLIENT_PROGRAM: Final = Path(__file__).with_name("client_program.py")


class Contender(NamedTuple):
    name: str
    python: Sequence[str]  # the command of a Python that imports its clients

    def cluster(self, directory: Path, **options: Any) -> System:
        if self.name == Etcd.name:
            return Etcd(directory, **options)
        cluster = RaftKV(directory, **options)
        cluster.name = self.name
        for node in cluster.nodes:
            node.command = (*self.python, "-m", "raftkv")
        return cluster

    def client_program(self, node: NodeProcess) -> list[object]:
        """Return the command of a `client_program.py` that talks to ``node``."""
        system = "etcd" if self.name == Etcd.name else "raftkv"
        return [*self.python, "-P", _CLIENT_PROGRAM, system, node.port]


def source_of(commit: str, directory: Path) -> Path:
    """Extract ``commit`` below ``directory``, unless it is ".", which means the working tree."""
    if commit == ".":
        return ROOT
    root = Path(mkdtemp(dir=directory))
    archive = subprocess.check_output(["git", "archive", commit, "node"], cwd=ROOT)
    subprocess.run(["tar", "x"], input=archive, cwd=root, check=True)
    return root


def raftkv_at(commit: str, name: str, directory: Path) -> Contender:
    root = source_of(commit, directory)
    compileall.compile_dir(root / "node", quiet=1)  # the time to start is measured
    return Contender(name, ("env", f"PYTHONPATH={root / 'node'}", sys.executable))
