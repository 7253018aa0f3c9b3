"""Kubelets and admission for the fake world: a pod runs only if its template can work.

Each container has its own state, so a pod can be unready while its node votes. A sidecar's image
says how it behaves: see `Kubelets._sidecar`.
"""

from datetime import timedelta

from raftkv_operator.model.objects import JsonObject, seconds_of, time_text
from raftkv_operator.model.observed import NodeProblem
from tests.operator.fake_kubernetes import RefusedError
from tests.operator.world import Operator, World

STEP = timedelta(seconds=10)
_KEY_MISMATCH = NodeProblem(code="CertificateRejected", severity="error", message="key mismatch")
SLOW_START_SECONDS = 100
_FLAKY_UP_SECONDS, _FLAKY_PERIOD_SECONDS = 25, 40


def sidecar(image: str) -> JsonObject:
    """Return the part of a spec that adds a sidecar."""
    containers = [{"name": "agent", "image": image}]
    return {"override": {"podTemplate": {"spec": {"containers": containers}}}}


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
        world.nodes.are_isolated = self._is_isolated
        world.nodes.uptime_seconds = lambda name: self._age(self.pod(name))
        self.is_backend_down = False  # what the sidecar "shipper" depends on
        long_ago = time_text(world.now.timestamp() - 3600)
        for pod in world.kubernetes.of("pods"):
            pod["metadata"].setdefault("creationTimestamp", long_ago)
            pod["status"]["conditions"][0].setdefault("lastTransitionTime", long_ago)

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

    def _age(self, pod: JsonObject) -> float:
        return self.world.now.timestamp() - seconds_of(pod["metadata"]["creationTimestamp"])

    def _is_isolated(self, name: str) -> bool:
        pod = self.world.kubernetes.get("pods", name)
        return pod is not None and pod["spec"].get("dnsPolicy") == "Default"

    def _sidecar(self, pod: JsonObject, container: JsonObject) -> JsonObject:
        """Return a sidecar's status."""
        image, age, now = container["image"], self._age(pod), self.world.now.timestamp()
        status = {"name": container["name"], "ready": image != "unready", "state": {"running": {}}}
        if image == "crashing" or (image == "shipper" and self.is_backend_down):
            return {**status, "ready": False, **_crashing(exitCode=1, message="no backend")}
        if image == "flaky":  # ready whenever it runs
            restarts, running = divmod(age, _FLAKY_PERIOD_SECONDS)
            ended = {"terminated": {"exitCode": 1, "message": "no backend"}}
            status |= {"restartCount": int(restarts), "lastState": ended if restarts else {}}
            if running > _FLAKY_UP_SECONDS:
                return {**status, "ready": False, "state": ended}
            status["state"] = {"running": {"startedAt": time_text(now - running)}}
        return status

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
        nodes.silent, nodes.held = set(self.lost), set()
        has_no_leader = bool(nodes.formed) and not nodes.has_quorum()
        for pod in self.world.kubernetes.of("pods"):
            name, uid, status = pod["metadata"]["name"], pod["metadata"]["uid"], pod["status"]
            if "creationTimestamp" not in pod["metadata"]:
                pod["metadata"]["creationTimestamp"] = now
                _inject(pod)
            ready = status["conditions"][0]
            ready.setdefault("lastTransitionTime", now)
            node, *others = pod["spec"]["containers"]
            has_kubelet = name not in self.lost and not pod["spec"].get("nodeSelector")
            sidecars = [self._sidecar(pod, item) for item in others if has_kubelet]
            if pod["spec"].get("readinessGates") or not all(item["ready"] for item in sidecars):
                nodes.held.add(name)
            if has_no_leader:  # a node's readiness needs one
                nodes.held.add(name)
            container = failure_of(pod["spec"])
            if node["image"] == "slow" and self._age(pod) < SLOW_START_SECONDS:
                nodes.silent.add(name)
            if self.restarting.get(uid):
                self.restarting[uid] -= 1
                nodes.silent.add(name)
                container = container or {"state": {"terminated": {"exitCode": 0}}}
            elif container is None and name not in self.lost and not nodes.is_ready(name):
                container = {"state": {"running": {}}}
            own = [] if container is None else [{"name": "raftkv", **container}]
            status["containerStatuses"] = [*sidecars, *own]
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


def _inject(pod: JsonObject) -> None:
    """Act as a webhook that adds a sidecar or a readiness gate, as an annotation asks."""
    wanted = pod["metadata"]["annotations"].get("inject")
    if wanted == "gate":
        pod["spec"]["readinessGates"] = [{"conditionType": "example.com/registered"}]
    elif wanted is not None:
        pod["spec"]["containers"].append({"name": "proxy", "image": wanted})
