"""Kubelets and admission for the fake world: a pod runs only if its template can work."""

from datetime import timedelta

from raftkv_operator.model.objects import JsonObject, time_text
from raftkv_operator.model.observed import NodeProblem
from tests.operator.fake_kubernetes import RefusedError
from tests.operator.world import Operator, World

STEP = timedelta(seconds=10)
_KEY_MISMATCH = NodeProblem(code="CertificateRejected", severity="error", message="key mismatch")


def _crashing(**ended: object) -> JsonObject:
    return {
        "restartCount": 3,
        "state": {"waiting": {"reason": "CrashLoopBackOff"}},
        "lastState": {"terminated": {"startedAt": "9999", **ended}},
    }


def failure_of(spec: JsonObject) -> JsonObject | None:
    """Return the container status of a pod that cannot start, or None if it can."""
    container = spec["containers"][0]
    has_secret = {"name": "pull"} in spec.get("imagePullSecrets", ())
    if container["image"] == "missing" or (container["image"] == "private" and not has_secret):
        return {"state": {"waiting": {"reason": "ImagePullBackOff"}}}
    if container["image"] == "older":
        return _crashing(exitCode=1, message="a log line\nDataTooNew: level 4 is not supported\n")
    if container["resources"].get("limits", {}).get("memory") == "24Mi":
        return _crashing(exitCode=137, reason="OOMKilled")
    if {"name": "RAFTKV_MAX_WATCHERS", "value": "13"} in container["env"]:
        return _crashing(exitCode=2, message="InvalidSettings: --max-watchers is unlucky")
    return None


def is_bad(spec: JsonObject) -> bool:
    """Return whether a pod with this spec is refused, or never runs."""
    return bool(failure_of(spec) or spec.get("nodeSelector") or spec.get("priorityClassName"))


class Kubelets:
    def __init__(self, world: World) -> None:
        self.world = world
        self.lost: set[str] = set()  # pods whose machine is off
        self.restarting: dict[str, int] = {}  # steps until the container is back, by pod UID
        world.may_lose_quorum = True
        world.on_pods = self._run
        world.kubernetes.webhook = self._admit
        world.kubernetes.on_claim_gone = self._move
        world.nodes.problems = self._problems

    async def run(self, operator: Operator, steps: int) -> None:
        for _ in range(steps):
            await self.world.step(operator)
            self.world.now += STEP
            operator.clock += STEP.seconds

    def pod(self, name: str) -> JsonObject:
        found = self.world.kubernetes.get("pods", name)
        assert found is not None
        return found

    def restart_container(self, name: str) -> None:
        self.restarting[self.pod(name)["metadata"]["uid"]] = 2

    def _move(self, name: str) -> None:
        self.world.nodes.lose_volume(name)
        self.lost.discard(name)

    def _problems(self, name: str) -> tuple[NodeProblem, ...]:
        secrets = [item.get("secret", {}) for item in self.pod(name)["spec"].get("volumes", ())]
        return (_KEY_MISMATCH,) * any(item.get("secretName") == "mismatched" for item in secrets)

    def _admit(self, item: JsonObject) -> None:
        if "not valid" in item["metadata"].get("labels", {}):
            raise RefusedError(422, "Invalid", 'metadata.labels: Invalid value: "not valid"')
        if item["kind"] != "StatefulSet":
            return
        spec = item["spec"]["template"]["spec"]
        for toleration in spec.get("tolerations", ()):
            if toleration.get("operator") == "Equals":
                raise RefusedError(422, "Invalid", 'Unsupported value: "Equals"')
            if "operater" in toleration:
                text = "failed to create typed patch object: .operater: field not declared"
                raise RefusedError(500, "", text)
        refused = {f"demo-{i}": "no PriorityClass with name none was found" for i in range(9)}
        self.world.kubernetes.refused_pods = refused if spec.get("priorityClassName") else {}

    def _run(self) -> None:
        """Update the pods' status, a second before the operator sees it."""
        nodes, now = self.world.nodes, time_text(self.world.now.timestamp() - 1)
        nodes.silent = set(self.lost)
        for pod in self.world.kubernetes.of("pods"):
            name, uid, status = pod["metadata"]["name"], pod["metadata"]["uid"], pod["status"]
            pod["metadata"].setdefault("creationTimestamp", now)
            ready = status["conditions"][0]
            ready.setdefault("lastTransitionTime", now)
            container = failure_of(pod["spec"])
            if self.restarting.get(uid):
                self.restarting[uid] -= 1
                nodes.silent.add(name)
                container = container or {"state": {"terminated": {"exitCode": 0}}}
            elif container is None and name not in self.lost and not nodes.is_ready(name):
                container = {"state": {"running": {}}}
            status["containerStatuses"] = [] if container is None else [container]
            if pod["spec"].get("nodeSelector"):
                unschedulable = {
                    "type": "PodScheduled",
                    "status": "False",
                    "reason": "Unschedulable",
                }
                status["conditions"] = [ready, unschedulable]
            if is_bad(pod["spec"]):
                nodes.broken.add(uid)
            if str(nodes.is_ready(name)) != ready["status"]:
                ready["lastTransitionTime"] = now
