"""Select the Kubernetes cluster and load the image into it.

Uses `KUBECONFIG` if set, and a temporary `kind` cluster otherwise. Operations outside the
Kubernetes API are shell commands in environment variables; a scenario reports any that it lacks.

- `E2E_BUILD` builds and loads the image `$IMAGE`. `kind` has a default.
- `E2E_NODE_STOP` and `E2E_NODE_START` power the machine `$NODE` off and on.
- `E2E_NODE_UNPLUG` and `E2E_NODE_PLUG` cut and restore its network.
- `E2E_API_STOP` and `E2E_API_START` stop and resume the API server.
"""

import json
import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.e2e.kind_resizer import expanding_volumes
from tests.e2e.kubectl import CommandError, E2EError, Kubectl, run_command

_ROOT = Path(__file__).parents[2]
_KIND_CLUSTER = "raftkv-e2e"
_KIND_BUILD = 'docker build -t "$IMAGE" . && kind load docker-image "$IMAGE"'
# The scenarios drain machines and spread members, which needs three workers in three zones.
_KIND_CONFIG = {
    "apiVersion": "kind.x-k8s.io/v1alpha4",
    "kind": "Cluster",
    "nodes": [
        {"role": "control-plane"},
        *({"role": "worker", "labels": {"topology.kubernetes.io/zone": zone}} for zone in "abc"),
    ],
}
_BUILD_SECONDS = 1800


@contextmanager
def open_cluster(image: str, *, keep: bool) -> Iterator[Kubectl]:
    """Provide a cluster with the image loaded. A temporary one is deleted unless ``keep``."""
    kubeconfig = os.environ.get("KUBECONFIG", "")
    if kubeconfig:
        kubectl = Kubectl(kubeconfig)
        _require_reachable(kubectl)
        _build(os.environ.get("E2E_BUILD", ""), image, kubectl)
        yield kubectl
        return
    with tempfile.TemporaryDirectory() as folder:
        kubectl = Kubectl(str(Path(folder, "kubeconfig")))
        # kind reads this variable, so commands such as `kind load` need no --name.
        kubectl.environment["KIND_CLUSTER_NAME"] = _KIND_CLUSTER
        try:
            _create_kind_cluster(kubectl)
            _build(os.environ.get("E2E_BUILD", _KIND_BUILD), image, kubectl)
            with expanding_volumes(kubectl):
                yield kubectl
        finally:
            if keep:
                _say(f"kept: kind export kubeconfig --name {_KIND_CLUSTER}")
            else:
                _kind(kubectl, "delete", "cluster")


@dataclass(frozen=True)
class MachineCommands:
    """Shell commands that control the machine `$NODE`."""

    stopping: str
    starting: str
    unplugging: str
    plugging: str

    @property
    def can_cut(self) -> bool:
        """Whether a machine's network can be cut."""
        return bool(self.unplugging and self.plugging)

    def stop(self, machine: str) -> None:
        """Power off, without warning."""
        _run_hook(self.stopping, NODE=machine)

    def start(self, machine: str) -> None:
        """Power on."""
        _run_hook(self.starting, NODE=machine)

    def unplug(self, machine: str) -> None:
        """Cut the network."""
        _run_hook(self.unplugging, NODE=machine)

    def plug(self, machine: str) -> None:
        """Restore the network."""
        _run_hook(self.plugging, NODE=machine)


def machine_commands() -> MachineCommands | None:
    """Return the machine controls, or None if there are none."""
    names = ("STOP", "START", "UNPLUG", "PLUG")
    stop, start, unplug, plug = (os.environ.get(f"E2E_NODE_{name}", "") for name in names)
    return MachineCommands(stop, start, unplug, plug) if stop and start else None


def api_commands() -> tuple[Callable[[], None], Callable[[], None]] | None:
    """Return the commands that stop and resume the API server, or None."""
    stop, start = os.environ.get("E2E_API_STOP"), os.environ.get("E2E_API_START")
    if not stop or not start:
        return None
    return partial(_run_hook, stop), partial(_run_hook, start)


def build_image(image: str, kubectl: Kubectl, source: Path = _ROOT) -> str | None:
    """Build another image from the given source. Return None without a build command."""
    is_kind = not os.environ.get("KUBECONFIG")
    command = os.environ.get("E2E_BUILD", _KIND_BUILD if is_kind else "")
    if not command:
        return None
    _build(command, image, kubectl, source)
    return image


def _run_hook(command: str, **variables: str) -> None:
    run_command("sh", "-c", command, environment=variables, seconds=120)


def _create_kind_cluster(kubectl: Kubectl) -> None:
    if _KIND_CLUSTER in _kind(kubectl, "get", "clusters").split():
        raise E2EError(
            f"a kind cluster {_KIND_CLUSTER} exists; another run may use it. "
            f"If none does: kind delete cluster --name {_KIND_CLUSTER}"
        )
    _say("creating a kind cluster")
    node_image = os.environ.get("KIND_NODE_IMAGE")
    image = ("--image", node_image) if node_image else ()
    options = (*image, "--config", "-", "--wait", "180s")
    _kind(kubectl, "create", "cluster", *options, stdin=json.dumps(_KIND_CONFIG), seconds=900)
    # kind waits only for the control plane.
    kubectl("wait", "nodes", "--all", "--for=condition=Ready", "--timeout=180s", seconds=190)


def _kind(kubectl: Kubectl, *args: str, stdin: str = "", seconds: float = 60) -> str:
    try:
        return run_command(
            "kind", *args, environment=kubectl.environment, stdin=stdin, seconds=seconds
        )
    except CommandError as error:
        raise E2EError(
            f"without KUBECONFIG these tests make a kind cluster, and that failed: {error}"
        ) from None


def _require_reachable(kubectl: Kubectl) -> None:
    try:
        kubectl("get", "--raw", "/readyz", seconds=20)
    except CommandError as error:
        raise E2EError(f"KUBECONFIG's cluster cannot be reached: {error.stderr}") from None


def _build(command: str, image: str, kubectl: Kubectl, source: Path = _ROOT) -> None:
    """Run the build command, if there is one."""
    if not command:
        _say(f"E2E_BUILD is not set: {image} is taken to be in the cluster")
        return
    _say(f"building {image}: {command}")
    environment = {**kubectl.environment, "IMAGE": image}
    run_command("sh", "-c", command, environment=environment, seconds=_BUILD_SECONDS, cwd=source)


def _say(text: str) -> None:
    print(text, flush=True)  # noqa: T201 - the harness reports to its terminal
