"""Machines and a scheduler for the fake world.

A volume follows its pod if the name of its class starts with "cloud". Others stay where they began.
"""

from collections import Counter
from random import Random

from raftkv_operator.model.objects import JsonObject, time_text
from tests.operator.kubelets import Kubelets
from tests.operator.world import Operator, World

# The states of a machine that takes no pods, as the scheduler describes them.
CORDONED = "node(s) were unschedulable"
OFF = "node(s) had untolerated taint {node.kubernetes.io/unreachable: }"
BUSY = "Insufficient cpu"
_ELSEWHERE = "node(s) didn't match PersistentVolume's node affinity"


class Machines(Kubelets):
    def __init__(self, world: World, count: int = 3, seed: int = 0) -> None:
        super().__init__(world)
        self.states: dict[str, str | None] = {f"m{i}": None for i in range(count)}
        self.homes: dict[str, str] = {}  # the machines of local volumes, by the claim's UID
        self._random = Random(seed)

    def placement(self) -> dict[str, str | None]:
        pods = self.world.kubernetes.of("pods")
        return {pod["metadata"]["name"]: pod["spec"].get("nodeName") for pod in pods}

    def counts(self) -> list[int]:
        return sorted(Counter(self.placement().values()).values())

    async def drain(self, operator: Operator, machine: str) -> None:
        """Evict one pod at a time, as the disruption budget allows."""
        self.states[machine] = CORDONED
        for name, place in self.placement().items():
            if place == machine:
                self.world.kubernetes.remove("pods", name)
                await self.run(operator, 2)

    def _run(self) -> None:
        pods = self.world.kubernetes.of("pods")
        reasons = {
            pod["metadata"]["name"]: self._schedule(pod)
            for pod in pods
            if "nodeName" not in pod["spec"] and not pod["spec"].get("nodeSelector")
        }
        off = {name for name, place in self.placement().items() if self.states.get(place) == OFF}
        self.lost = off | {name for name, reason in reasons.items() if reason}
        super()._run()
        for name, reason in reasons.items():
            ready, *before = self.pod(name)["status"]["conditions"]
            since = {"lastTransitionTime": time_text(self.world.now.timestamp())}
            unscheduled = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}
            condition = {**(before[0] if before else since), **unscheduled, "message": reason}
            self.pod(name)["status"]["conditions"] = [ready, condition] if reason else [ready]

    def _schedule(self, pod: JsonObject) -> str | None:
        """Put the pod on the emptiest machine that suits it, or return why there is none."""
        claim = self.world.kubernetes.get(
            "persistentvolumeclaims", f"data-{pod['metadata']['name']}"
        )
        if claim is None or claim["status"]["phase"] != "Bound":
            return "0/3 nodes are available: pod has unbound immediate PersistentVolumeClaims."
        home = self.homes.get(claim["metadata"]["uid"])
        objections = {
            name: state or (_ELSEWHERE if home not in (None, name) else None)
            for name, state in self.states.items()
        }
        free = [name for name, objection in objections.items() if objection is None]
        if not free:
            listed = ", ".join(f"{n} {text}" for text, n in Counter(objections.values()).items())
            return f"0/{len(objections)} nodes are available: {listed}."
        ignored = _ignored_by(pod)
        load = Counter(place for name, place in self.placement().items() if name not in ignored)
        self._random.shuffle(free)
        pod["spec"]["nodeName"] = min(free, key=load.__getitem__)
        if not claim["spec"].get("storageClassName", "").startswith("cloud"):
            self.homes[claim["metadata"]["uid"]] = pod["spec"]["nodeName"]
        return None


def _ignored_by(pod: JsonObject) -> list[str]:
    """Return the pods that the pod's anti-affinity does not count."""
    avoided = pod["spec"]["affinity"]["podAntiAffinity"]
    (preference,) = avoided["preferredDuringSchedulingIgnoredDuringExecution"]
    expressions = preference["podAffinityTerm"]["labelSelector"].get("matchExpressions", ())
    return [name for item in expressions for name in item["values"]]


async def on_machines(
    world: World, count: int = 3, *, default_class: str = "cloud", seed: int = 0, **spec: object
) -> tuple[Operator, Machines]:
    """An operator and a ready cluster on ``count`` machines."""
    world.kubernetes.default_class = default_class
    world.apply_cluster(**spec)
    operator = world.operator()
    await world.settle(operator)
    machines = Machines(world, count, seed)
    await machines.run(operator, 2)
    assert world.condition("Ready") == ("True", "AsSpecified")
    return operator, machines
