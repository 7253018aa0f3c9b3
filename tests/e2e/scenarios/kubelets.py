"""Record what real kubelets report, which the simulated ones in tests/operator have to follow.

To renew the recording, copy `build/pod-statuses.yaml` to `tests/operator/testdata`.
"""

import time
from pathlib import Path

import yaml

from tests.e2e.kubectl import HELPER_RESOURCES, E2EError, NotYetError, restricted_pod, wait_until
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.losses import spare_machine, wait_machine
from tests.e2e.scenarios.steps import CHANGE_SECONDS, power_controls
from tests.e2e.suite import Suite
from tests.operator.kubelets import outline

_RECORDING = Path("build/pod-statuses.yaml")
_LABEL = "recorded"
_FAILING_PROBE = {"tcpSocket": {"port": 1}, "periodSeconds": 1, "failureThreshold": 600}


class Recorder:
    """Runs a pod for each case, and keeps the outline of each status that it sees."""

    def __init__(self, suite: Suite, namespace: str, machine: str) -> None:
        self.suite, self.namespace, self.machine = suite, namespace, machine
        self.outlines: dict[str, list[str]] = {}

    def create(self, name, *, seconds=900, image=None, **container) -> None:
        container |= {"command": ["sleep", str(seconds)], "resources": HELPER_RESOURCES}
        spec = restricted_pod("raftkv", image or self.suite.image, **container)
        unreachable = {"key": "node.kubernetes.io/unreachable", "operator": "Exists"}
        spec |= {
            "nodeSelector": {"kubernetes.io/hostname": self.machine},
            "terminationGracePeriodSeconds": 1,
            "tolerations": [{**unreachable, "effect": "NoExecute", "tolerationSeconds": 10}],
        }
        metadata = {"name": name, "namespace": self.namespace, "labels": {_LABEL: ""}}
        self.suite.kubectl.apply(
            {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
        )

    def change(self, name, **change) -> None:
        self.suite.kubectl.patch("pod", name, self.namespace, change)

    def until(self, name: str, text: str) -> None:
        def look() -> None:
            for pod in self.suite.kubectl.items("pods", "-n", self.namespace, "-l", _LABEL):
                seen = self.outlines.setdefault(pod["metadata"]["name"], [])
                if seen[-1:] != [latest := outline(pod, time.time())]:
                    seen.append(latest)
            if text not in self.outlines[name][-1]:
                raise NotYetError(self.outlines[name])

        wait_until(f"{name} is {text}", look, seconds=180, interval_seconds=0.2)

    def delete(self, *arguments) -> None:
        self.suite.kubectl("delete", "pod", "-n", self.namespace, "--wait=false", *arguments)


def _on_a_ready_machine(recorder: Recorder) -> None:
    recorder.create("crash-loop", seconds=3, startupProbe=_FAILING_PROBE)
    recorder.create(
        "missing-image", image="missing", imagePullPolicy="Never", startupProbe=_FAILING_PROBE
    )
    recorder.create("slow-deletion", startupProbe=_FAILING_PROBE)
    recorder.until("crash-loop", "running")
    recorder.until("crash-loop", "waiting")
    recorder.until("crash-loop", "running")
    image = f"raftkv={recorder.suite.image}"
    recorder.suite.kubectl("set", "image", "pod/missing-image", image, "-n", recorder.namespace)
    recorder.until("missing-image", "running")
    recorder.change("slow-deletion", metadata={"finalizers": ["raftkv.io/test"]})
    try:
        recorder.delete("slow-deletion")
        recorder.until("slow-deletion", "terminated")
    finally:
        recorder.change("slow-deletion", metadata={"finalizers": None})
    recorder.delete("-l", _LABEL, "--force")
    if any("looks lost" in each for seen in recorder.outlines.values() for each in seen):
        raise E2EError(f"a pod on a Ready machine looked lost: {recorder.outlines}")


def pod_statuses(suite: Suite) -> None:
    if (commands := power_controls(suite)) is None:
        return
    demo = suite.need_demo()
    _, machine = spare_machine(suite, demo)
    recorder = Recorder(suite, demo.namespace, machine)
    _on_a_ready_machine(recorder)
    recorder.create("power-cut")
    recorder.create("unready-before-the-cut", startupProbe=_FAILING_PROBE)
    recorder.until("power-cut", "Ready=True")
    recorder.until("unready-before-the-cut", "running")
    try:
        commands.stop(machine)
        recorder.create("scheduled-after-the-cut")
        for name in ("power-cut", "unready-before-the-cut", "scheduled-after-the-cut"):
            recorder.until(name, "overdue, looks lost")
    finally:
        recorder.delete("-l", _LABEL, "--force")
        commands.start(machine)
    _RECORDING.parent.mkdir(exist_ok=True)
    origin = "# Recorded by the scenario `pod-statuses`: see tests/e2e/scenarios/kubelets.py.\n"
    _RECORDING.write_text(origin + yaml.safe_dump(recorder.outlines, width=200))
    wait_machine(suite, machine)
    suite.client.wait_back()
    demo.wait_settled(seconds=CHANGE_SECONDS)


LONG_SCENARIOS = (Scenario("pod-statuses", "only a dead machine's pods look lost", pod_statuses),)
