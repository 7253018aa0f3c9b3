"""Send signals to containers through a DaemonSet in the host's PID namespace.

This works with any container runtime and needs no tools in the image under test. It runs in a
separate, `privileged` namespace.
"""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.e2e.kubectl import HELPER_RESOURCES, JsonObject, Kubectl, NotYetError, wait_until

_SCRIPT = Path(__file__).parent / "pods" / "send_signal.py"
_LABELS = {"app.kubernetes.io/name": "raftkv-e2e-agent"}


class NodeAgent:
    def __init__(self, kubectl: Kubectl, namespace: str, image: str) -> None:
        self._kubectl = kubectl
        self._namespace = namespace
        self._image = image

    def start(self) -> None:
        """Deploy the agent and wait until it runs on every machine."""
        self._kubectl.apply(_daemon_set(self._namespace, self._image))
        wait_until("the agents run", self._require_running, seconds=60)

    def _require_running(self) -> None:
        status = self._kubectl.get("daemonset", "agent", "-n", self._namespace).get("status", {})
        expected = status.get("desiredNumberScheduled", 0)
        if not expected or status.get("numberReady") != expected:
            raise NotYetError(f"{status.get('numberReady', 0)} of {expected}")

    def kill(self, *pods: JsonObject, container: str) -> None:
        """Send SIGKILL to the main process of ``container`` in all pods concurrently."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda pod: self.signal(pod, container, "SIGKILL"), pods))

    def signal(self, pod: JsonObject, container: str, signal_name: str) -> None:
        """Send a signal to the main process of ``container`` in the pod."""
        node = pod["spec"]["nodeName"]
        agents = self._kubectl.items(
            "pods", "-n", self._namespace, f"--field-selector=spec.nodeName={node}"
        )
        container_id = next(
            status["containerID"].rpartition("/")[2]
            for status in pod["status"]["containerStatuses"]
            if status["name"] == container
        )
        script = ("python3", "-c", _SCRIPT.read_text(), container_id, signal_name)
        agent = agents[0]["metadata"]["name"]
        self._kubectl("exec", "-n", self._namespace, agent, "--", *script)


def _daemon_set(namespace: str, image: str) -> JsonObject:
    container = {
        "name": "agent",
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["python3", "-c", "import signal; signal.pause()"],
        "resources": HELPER_RESOURCES,
        # Run as root, to be able to signal other users' processes.
        "securityContext": {"runAsUser": 0, "runAsNonRoot": False},
    }
    pod = {
        "hostPID": True,
        "terminationGracePeriodSeconds": 0,
        "tolerations": [{"operator": "Exists"}],
        "containers": [container],
    }
    return {
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": "agent", "namespace": namespace},
        "spec": {
            "selector": {"matchLabels": _LABELS},
            "template": {"metadata": {"labels": _LABELS}, "spec": pod},
        },
    }
