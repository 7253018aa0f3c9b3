"""Kubelets and admission for the fake world: a pod runs only if its template can work.

Each container has its own state, so a pod can be unready while its node votes. A sidecar's image
says how it behaves: see `Kubelets._sidecar`. `test_kubelets.py` compares the statuses with those of
real pods.
"""

from datetime import timedelta

from raftkv_operator.model import pod_status
from raftkv_operator.model.objects import JsonObject, seconds_of, time_text
from raftkv_operator.model.observed import NodeProblem
from tests.operator.fake_kubernetes import RefusedError
from tests.operator.world import Operator, World

STEP = timedelta(seconds=10)
_KEY_MISMATCH = NodeProblem(code="CertificateRejected", severity="error", message="key mismatch")
SLOW_START_SECONDS = 100
_BACK_OFF_SECONDS = 70  # how often a crashing container runs, for one step
_GRACE_SECONDS = 30
_TOLERATED_SECONDS = 300  # until Kubernetes evicts the pods of a lost machine
# A pod's first condition is Ready. This keeps its place until a kubelet has reported.
UNREPORTED = "Unreported"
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
        return _crashing(exitCode=1, message="a log line\nDataTooNew: level 5 is not supported\n")
    if container["resources"].get("limits", {}).get("memory") == "24Mi":
        return _crashing(exitCode=137, reason="OOMKilled")
    if {"name": "RAFTKV_MAX_WATCHERS", "value": "13"} in container["env"]:
        return _crashing(exitCode=2, message="InvalidSettings: --max-watchers is unlucky")
    return None


def is_bad(spec: JsonObject) -> bool:
    """Return whether a pod with this spec is refused, or never runs."""
    return bool(failure_of(spec) or spec.get("nodeSelector") or spec.get("priorityClassName"))


def outline(pod: JsonObject, now_seconds: float) -> str:
    """Describe the parts of a status that tell a dead kubelet from a working one."""
    conditions = {item["type"]: item for item in pod["status"].get("conditions", ())}
    ready, since = conditions.get("Ready", {}), pod_status.lost_since(pod)
    parts = (
        f"Ready={ready.get('status')}",
        ready.get("reason"),
        *(
            f"container {next(iter(item['state']))} and {'ready' if item['ready'] else 'unready'}"
            for item in pod["status"].get("containerStatuses", ())
        ),
        conditions.get("DisruptionTarget", {}).get("reason"),
        pod_status.is_stuck_terminating(pod, now_seconds) and "overdue",
        since is not None and since < now_seconds and "looks lost",
    )
    return ", ".join(filter(None, parts))


class Kubelets:
    def __init__(self, world: World) -> None:
        self.world = world
        self.lost: set[str] = set()  # pods whose machine is off
        self.crashing: set[str] = set()  # pods that run out of memory, whatever their template is
        self.without_image: set[str] = set()
        self.stopping: set[str] = set()  # UIDs of pods whose deletion does not finish
        self._lost_at: dict[str, float] = {}  # by pod UID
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

    def delete_slowly(self, name: str) -> None:
        metadata = self.pod(name)["metadata"]
        metadata["deletionTimestamp"] = time_text(self.world.now.timestamp() + _GRACE_SECONDS)
        self.stopping.add(metadata["uid"])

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
            name, conditions = pod["metadata"]["name"], pod["status"]["conditions"]
            ready = conditions[0]
            if "creationTimestamp" not in pod["metadata"]:
                pod["metadata"]["creationTimestamp"] = now
                ready["type"] = UNREPORTED
                conditions.append(
                    {"type": "PodScheduled", "status": "True", "lastTransitionTime": now}
                )
                _inject(pod)
            if is_bad(pod["spec"]):
                nodes.broken.add(pod["metadata"]["uid"])
            if has_no_leader:  # a node's readiness needs one
                nodes.held.add(name)
            if pod["spec"].get("nodeSelector"):
                conditions[1:] = [
                    {"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}
                ]
            elif name in self.lost:
                self._show_machine(pod, now, is_up=False)
                self._abandon(pod)
            else:
                self._show_machine(pod, now, is_up=True)
                self._report(pod, now)
            if str(nodes.is_ready(name)) != ready["status"]:
                ready["lastTransitionTime"] = now

    def _show_machine(self, pod: JsonObject, now: str, *, is_up: bool) -> None:
        """Give a pod a Node of its own when it is lost, and update that when it returns."""
        if is_up == (pod["metadata"]["uid"] in self._lost_at):
            name = pod["spec"].setdefault("nodeName", f"machine-of-{pod['metadata']['name']}")
            self.world.kubernetes.put_machine(name, is_up=is_up, since=now)

    def _abandon(self, pod: JsonObject) -> None:
        """Leave the last report of a dead kubelet as it is, and evict the pod in the end."""
        if "nodeName" not in pod["spec"] or "deletionTimestamp" in pod["metadata"]:
            return
        now = self.world.now.timestamp()
        due = self._lost_at.setdefault(pod["metadata"]["uid"], now) + _TOLERATED_SECONDS
        if now >= due:
            pod["metadata"]["deletionTimestamp"] = time_text(due + _GRACE_SECONDS)
            evicted = {"type": "DisruptionTarget", "reason": "DeletionByTaintManager"}
            pod["status"]["conditions"].append({**evicted, "status": "True"})

    def _report(self, pod: JsonObject, now: str) -> None:
        nodes, name, uid = self.world.nodes, pod["metadata"]["name"], pod["metadata"]["uid"]
        if self._lost_at.pop(uid, None) and "deletionTimestamp" in pod["metadata"]:
            self.world.kubernetes.remove("pods", name)
            return
        sidecars = [self._sidecar(pod, item) for item in pod["spec"]["containers"][1:]]
        if pod["spec"].get("readinessGates") or not all(item["ready"] for item in sidecars):
            nodes.held.add(name)
        if (container := self._silent_container(pod, now)) is not None:
            nodes.silent.add(name)
        is_ready = nodes.is_ready(name)
        passes_probe = container is None and (is_ready or bool(pod["spec"].get("readinessGates")))
        own = {
            "name": "raftkv",
            "ready": passes_probe,
            "state": {"running": {}},
            **(container or {}),
        }
        pod["status"]["containerStatuses"] = [*sidecars, own]
        ready = pod["status"]["conditions"][0]
        ready.update(type="Ready", reason="" if is_ready else "ContainersNotReady")
        ready.setdefault("lastTransitionTime", now)

    def _silent_container(self, pod: JsonObject, now: str) -> JsonObject | None:
        """Return the status of the node's container, if the node does not respond."""
        name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
        container = failure_of(pod["spec"])
        if name in self.without_image:
            self.restarting[uid] = 1
            return {"state": {"waiting": {"reason": "ImagePullBackOff"}}}
        if name in self.crashing:
            container = _crashing(exitCode=137, reason="OOMKilled")
        starting = {"started": False, "state": {"running": {"startedAt": now}}}
        is_retried = self._age(pod) % _BACK_OFF_SECONDS >= _BACK_OFF_SECONDS - STEP.seconds
        if container and "lastState" in container and is_retried:
            container |= starting
        if steps := self.restarting.get(uid):
            self.restarting[uid] -= 1
            return container or (
                starting if steps == 1 else {"state": {"terminated": {"exitCode": 0}}}
            )
        is_slow = pod["spec"]["containers"][0]["image"] == "slow"
        if uid in self.stopping or (is_slow and self._age(pod) < SLOW_START_SECONDS):
            return container or {}
        return container


def _inject(pod: JsonObject) -> None:
    """Act as a webhook that adds a sidecar or a readiness gate, as an annotation asks."""
    wanted = pod["metadata"]["annotations"].get("inject")
    if wanted == "gate":
        pod["spec"]["readinessGates"] = [{"conditionType": "example.com/registered"}]
    elif wanted is not None:
        pod["spec"]["containers"].append({"name": "proxy", "image": wanted})
