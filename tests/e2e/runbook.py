"""Run the commands that the manual gives for Kubernetes, from the manual's own text."""

import re
from pathlib import Path

from tests.e2e.kubectl import E2EError, run_command
from tests.e2e.raft_cluster import RaftCluster

ROOT = Path(__file__).parents[2]
_SECONDS_MAX = 180.0
_SECTION = re.compile(r"^#+ (.+)\n((?:(?!#+ ).*\n)*)", re.MULTILINE)
_BLOCK = re.compile(r"^ *```sh\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
_FOR_KUBERNETES = re.compile(r"\b(kubectl |helm |manifests/)")
# A command's own -n comes later, and wins.
_PRELUDE = 'set -euo pipefail\nkubectl() { command kubectl --namespace "$NAMESPACE" "$@"; }\n'


def blocks_of(page: str) -> dict[str, list[str]]:
    """Return a page's shell blocks for Kubernetes, by the heading of their section."""
    sections = _SECTION.findall((ROOT / "docs" / page).read_text())
    return {
        heading: blocks
        for heading, text in sections
        if (blocks := [each for each in _BLOCK.findall(text) if _FOR_KUBERNETES.search(each)])
    }


def sample_of(page: str, language: str) -> str:
    """Return the only block of a page that is in ``language``."""
    text = (ROOT / "docs" / page).read_text()
    (sample,) = re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)
    return str(sample)


class Runbook:
    """The shell blocks of one section of the manual. Each may take ``seconds``."""

    def __init__(
        self,
        heading: str,
        cluster: RaftCluster,
        page: str,
        *,
        seconds: float = _SECONDS_MAX,
    ) -> None:
        self._heading = heading
        self._cluster = cluster
        self._seconds = seconds
        self._left = blocks_of(page)[heading]

    def run_next(self, *, cwd: Path | None = None, **variables: str) -> str:
        """Run the next block with these shell variables, and return all that it prints."""
        return self.run(self._left.pop(0), cwd=cwd, **variables)

    def run_next_for(self, variable: str) -> str:
        """Run the next block, and return a variable that it sets for later ones."""
        return self.run(f'{self._left.pop(0)}echo; echo "${variable}"').splitlines()[-1]

    def skip_next(self) -> None:
        """Leave out a block that is for another kind of cluster."""
        del self._left[0]

    def run_last(self, *, cwd: Path | None = None, **variables: str) -> str:
        """Run the next block. Raise E2EError if the section has one that no scenario runs."""
        if len(self._left) != 1:
            raise E2EError(f"{self._heading!r} has {len(self._left)} blocks left, not one")
        return self.run_next(cwd=cwd, **variables)

    def run(self, commands: str, *, cwd: Path | None = None, **variables: str) -> str:
        """Run commands in the cluster's namespace, with its name in place of `demo`."""
        cluster = self._cluster
        script = re.sub(r"\bdemo\b", cluster.name, commands)
        environment = {**cluster.kubectl.environment, "NAMESPACE": cluster.namespace, **variables}
        return run_command(
            "bash", "-c", f"exec 2>&1\n{_PRELUDE}{script}",
            environment=environment, seconds=self._seconds, cwd=cwd,
        )  # fmt: skip


def admin_token(cluster: RaftCluster, *, has_access: bool = True) -> str:
    """Create the token that the recipes expect in `TOKEN`."""
    runbook = Runbook("Run raftkv in a pod", cluster, "kubernetes.md")
    if not has_access:
        runbook.skip_next()
    return runbook.run_next_for("TOKEN")
