"""Install the operator with Helm or the plain manifest, and arm its crash points."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import yaml

from raftkv_operator.kube.lease import LEASE_NAME
from tests.e2e.kubectl import (
    E2EError,
    JsonObject,
    Kubectl,
    NotYetError,
    run_command,
    timeout_flag,
    wait_until,
)
from tests.e2e.raft_cluster import is_ready, restart_count
from tests.e2e.runbook import blocks_of

_ROOT = Path(__file__).parents[2]
_RELEASE = "raftkv"
_SECOND_RELEASE = "second"
_MANIFEST = _ROOT / "manifests" / "install.yaml"
_CRASH_AT = "RAFTKV_OPERATOR_CRASH_AT"

CRD = "raftkvclusters.raftkv.io"
NAMESPACE = "raftkv-system"
EXAMPLE = _ROOT / "manifests" / "example-cluster.yaml"


class OperatorInstall:
    """An operator installation. Helm requires its namespace to exist."""

    def __init__(self, kubectl: Kubectl, image: str) -> None:
        self._kubectl = kubectl
        self._image = image

    def install_chart(self) -> None:
        """Run `helm install` and wait until the operator is ready."""
        self._install(_RELEASE, NAMESPACE)
        self.wait_running()

    def uninstall_chart(self) -> None:
        """Run `helm uninstall`, which keeps the CRD and the clusters."""
        self._helm("uninstall", _RELEASE, "--ignore-not-found", "--wait", timeout_flag(60))
        wait_until("the operator is gone", self._require_gone, seconds=60)

    def install_released(self, source: Path, image: str, *options: str) -> None:
        """Install the chart and image of an earlier version."""
        self._install(_RELEASE, NAMESPACE, *options, source=source, image=image)
        self.wait_running()

    def upgrade_image(self, source: Path) -> None:
        """Run the image under test with the chart and permissions of an earlier version."""
        self._install(_RELEASE, NAMESPACE, "--reuse-values", command="upgrade", source=source)
        self.wait_running()

    def upgrade_chart(self, *options: str) -> None:
        """Upgrade to the chart and image under test."""
        self._install(_RELEASE, NAMESPACE, "--reuse-values", *options, command="upgrade")
        self.wait_running()

    def upgrade_as_documented(self) -> None:
        """Upgrade with the command in docs/upgrades.md. The repository must stay the same."""
        (command,) = blocks_of("upgrades.md")["On Kubernetes"]
        environment = {**self._kubectl.environment, "TAG": self._image.rpartition(":")[2]}
        run_command("sh", "-c", command, environment=environment, seconds=180, cwd=_ROOT)
        if (image := self.wait_running()["spec"]["containers"][0]["image"]) != self._image:
            raise E2EError(f"the operator still runs {image}")

    def upgrade_to_later_chart(self, field: str) -> None:
        """Upgrade to a copy of the chart whose spec has one more field, an integer."""
        with tempfile.TemporaryDirectory() as folder:
            charts = shutil.copytree(_ROOT / "charts", Path(folder, "charts"))
            files = charts / "raftkv-operator" / "files"
            crd = yaml.safe_load((files / "raftkvclusters.yaml").read_text())
            for version in crd["spec"]["versions"]:
                schema = version["schema"]["openAPIV3Schema"]
                schema["properties"]["spec"]["properties"][field] = {"type": "integer"}
            (files / "raftkvclusters.yaml").write_text(yaml.safe_dump(crd))
            rules = yaml.safe_load((files / "known-fields.yaml").read_text())
            (files / "known-fields.yaml").write_text(yaml.safe_dump(rules[1:]))
            self._install(_RELEASE, NAMESPACE, command="upgrade", source=Path(folder))

    def roll_back_chart(self) -> None:
        """Roll back to the previous chart and image, with the manual's commands."""
        for command in blocks_of("upgrades.md")["Roll back the operator"]:
            run_command("sh", "-ec", command, environment=self._kubectl.environment, seconds=120)
        self.wait_running()

    def install_second(self, namespace: str, *options: str) -> None:
        """Install a second release, which has its own Lease."""
        self._install(_SECOND_RELEASE, namespace, "--set", "crds.install=false", *options)

    def uninstall_second(self, namespace: str) -> None:
        self._helm(
            "uninstall", _SECOND_RELEASE, "--ignore-not-found", "--wait", timeout_flag(60),
            namespace=namespace,
        )  # fmt: skip

    def apply_manifest(self) -> None:
        """Apply the rendered manifest and wait until the operator is ready."""
        text = _MANIFEST.read_text().replace("raftkv:dev", self._image)
        self._kubectl("apply", "--server-side", "--force-conflicts", "-f", "-", stdin=text)
        self.wait_running()

    def delete_manifest(self) -> None:
        """Delete the objects from `apply_manifest`, including the namespace and the CRD."""
        self._kubectl(
            "delete", "--ignore-not-found", timeout_flag(90), "-f", str(_MANIFEST), seconds=100
        )

    def wait_running(self) -> JsonObject:
        """Wait until exactly one operator pod runs and is ready."""

        def require_running() -> JsonObject:
            pods = self.pods()
            if len(pods) != 1 or not is_ready(pods[0]):
                raise NotYetError(f"{len(pods)} pods, ready: {[is_ready(pod) for pod in pods]}")
            return pods[0]

        return wait_until("the operator runs", require_running, seconds=60)

    def pods(self) -> list[JsonObject]:
        return self._kubectl.items("pods", "-n", NAMESPACE, "-l", _SELECTOR)

    def log_lines(self) -> list[str]:
        """Return the running operator's log."""
        return self._kubectl(
            "logs", "-n", NAMESPACE, "-l", _SELECTOR, "--tail=-1", "--limit-bytes=50000000"
        ).splitlines()

    @contextmanager
    def crashing_at(self, action: str, *, waits_for_lease: bool = False) -> Iterator[None]:
        """Kill the operator before the ``action`` that the block provokes, and then after it.

        A healthy operator follows. See `_set_environment` for ``waits_for_lease``.
        """
        self.arm(f"before:{action}")
        try:
            yield
            self.wait_crashed(f"before:{action}")
            self.arm(f"after:{action}", waits_for_lease=waits_for_lease)
            self.wait_crashed(f"after:{action}")
        finally:
            self.disarm()

    def arm(self, point: str, *, waits_for_lease: bool = False) -> None:
        """Restart the operator with the crash point ``point`` armed.

        It may crash before it becomes ready, so either outcome ends the wait.
        """
        self._set_environment(f"{_CRASH_AT}={point}", waits_for_lease=waits_for_lease)

        def require_armed() -> None:
            pods = self.pods()
            if len(pods) != 1 or {"name": _CRASH_AT, "value": point} not in _environment(pods[0]):
                raise NotYetError(f"of {len(pods)} pods not all are armed")
            if not is_ready(pods[0]) and not restart_count(pods[0]):
                raise NotYetError("it is neither ready nor dead")

        wait_until(f"the operator is to die at {point}", require_armed, seconds=70)

    def disarm(self) -> None:
        """Restart the operator without a crash point."""
        self._set_environment(f"{_CRASH_AT}-")
        self._wait_rolled_out()

    def restart(self) -> None:
        """Restart the operator and wait until the new pod is ready."""
        self._kubectl("rollout", "restart", "deployment", "-n", NAMESPACE, "-l", _SELECTOR)
        self._wait_rolled_out()

    def _wait_rolled_out(self) -> None:
        self._kubectl(
            "rollout", "status", "deployment", "-n", NAMESPACE, "-l", _SELECTOR, timeout_flag(60),
            seconds=70,
        )  # fmt: skip
        self.wait_running()

    def wait_crashed(self, point: str) -> None:
        """Wait until the operator has crashed at its failpoint."""

        def require_crash() -> None:
            if not any(restart_count(pod) for pod in self.pods()):
                raise NotYetError("it has not died")

        wait_until(f"the operator dies at {point}", require_crash, seconds=60)

    def stop(self) -> None:
        """Stop the operator; `disarm` starts it again."""
        self.scale(0)
        wait_until("the operator is gone", self._require_gone, seconds=60)

    def scale(self, replicas: int) -> None:
        count = f"--replicas={replicas}"
        self._kubectl("scale", "deployment", "-n", NAMESPACE, "-l", _SELECTOR, count)

    def _set_environment(self, setting: str, *, waits_for_lease: bool = False) -> None:
        """Replace the operator's pod, and delete its Lease unless the next one is to wait for it.

        A killed operator does not release its Lease, which would delay each successor by 18 s.
        """
        old = {pod["metadata"]["uid"] for pod in self.pods()}
        self._kubectl("set", "env", "deployment", "-n", NAMESPACE, "-l", _SELECTOR, setting)
        self.scale(1)

        def require_replaced() -> None:
            if any(pod["metadata"]["uid"] in old for pod in self.pods()):
                raise NotYetError("its old pod is left")

        wait_until("the operator is replaced", require_replaced, seconds=60)
        if not waits_for_lease:
            self._kubectl.delete("lease", f"{LEASE_NAME}.{_RELEASE}", "-n", NAMESPACE)

    def _require_gone(self) -> None:
        pods = self.pods()
        if pods:
            raise NotYetError(f"{len(pods)} pods are left")

    def _install(
        self,
        release: str,
        namespace: str,
        *options: str,
        command: str = "install",
        source: Path = _ROOT,
        image: str | None = None,
    ) -> None:
        repository, _, tag = (image or self._image).rpartition(":")
        values = f"image.repository={repository},image.tag={tag}"
        chart = str(source / "charts" / "raftkv-operator")
        self._helm(
            command, release, chart, "--set", values, *options, "--wait", timeout_flag(90),
            namespace=namespace,
        )  # fmt: skip

    def _helm(self, *args: str, namespace: str = NAMESPACE) -> None:
        run_command(
            "helm", *args, "-n", namespace, environment=self._kubectl.environment, seconds=120
        )


def _environment(pod: JsonObject) -> list[JsonObject]:
    variables: list[JsonObject] = pod["spec"]["containers"][0].get("env", [])
    return variables


_SELECTOR = "app.kubernetes.io/name=raftkv-operator"
