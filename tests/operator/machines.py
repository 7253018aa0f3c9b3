"""Machines and a scheduler for the fake world.

A volume follows its pod if the name of its class starts with "cloud". If it starts with "zonal", it
follows within its zone. Others stay where they began.
"""

from collections import Counter
from random import Random

from raftkv_operator.model.objects import JsonObject, time_text
from tests.operator.fake_kubernetes import HOSTNAME, RefusedError
from tests.operator.kubelets import Kubelets
from tests.operator.scenarios import formed
from tests.operator.world import Operator, World

# The states of a machine that takes no pods, as the scheduler describes them.
CORDONED = "node(s) were unschedulable"
OFF = "node(s) had untolerated taint {node.kubernetes.io/unreachable: }"
BUSY = "Insufficient cpu"
TAINTED = "node(s) had untolerated taint(s)"
_OTHER_POOL = "node(s) didn't match Pod's node affinity/selector"
_ELSEWHERE = "node(s) didn't match PersistentVolume's node affinity"
_TOO_CLOSE = "node(s) didn't match pod anti-affinity rules"
_SKEWED = "node(s) didn't match pod topology spread constraints"
ZONE = "topology.kubernetes.io/zone"
_REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"


def in_pool(pool: str) -> JsonObject:
    """Return a `podTemplate` that selects a pool of machines."""
    term = {"matchExpressions": [{"key": "pool", "operator": "In", "values": [pool]}]}
    return {"affinity": {"nodeAffinity": {_REQUIRED: {"nodeSelectorTerms": [term]}}}}


def apart(topology_key: str = HOSTNAME, instance: str = "demo") -> JsonObject:
    """Return a `podTemplate` with a required anti-affinity."""
    selector = {"matchLabels": {"app.kubernetes.io/instance": instance}}
    term = {"topologyKey": topology_key, "labelSelector": selector}
    return {"affinity": {"podAntiAffinity": {_REQUIRED: [term]}}}


def forbid_reading_machines(world: World) -> None:
    for plural in ("nodes", "persistentvolumes"):
        world.kubernetes.rejections[f"GET {plural}"] = RefusedError(403, "Forbidden", "forbidden")


class Machines(Kubelets):
    def __init__(self, world: World, count: int = 3, seed: int = 0) -> None:
        super().__init__(world)
        self.states: dict[str, str | None] = {f"m{i}": None for i in range(count)}
        self.homes: dict[str, str] = {}  # the machines of local volumes, by the claim's UID
        self.pools: dict[str, str] = {}  # by machine; the others are in the pool "main"
        self.zones: dict[str, str] = {}  # by machine; the others are zones of their own
        self.full: set[str] = set()  # the UIDs of claims
        self.autoscaler_seconds: float | None = None  # how long it takes to add a machine
        self.unnoticed: set[str] = set()  # machines that are off, but whose Nodes are still Ready
        self._changes: dict[str, tuple[str | None, str]] = {}  # each machine's state, and its time
        self._random = Random(seed)

    def add(self, name: str, pool: str = "main", state: str | None = None) -> None:
        self.states[name], self.pools[name] = state, pool

    def delete(self, machine: str) -> None:
        del self.states[machine]
        self.evict(machine)

    def evict(self, machine: str) -> None:
        for name, place in self.placement().items():
            if place == machine:
                self.world.kubernetes.remove("pods", name)

    def fill(self, pod: str) -> None:
        if claim := self.world.kubernetes.get("persistentvolumeclaims", f"data-{pod}"):
            self.full.add(claim["metadata"]["uid"])

    def _run_out_of_space(self) -> None:
        """Full members serve reads until a majority can write without them, then fall behind."""
        nodes = self.world.nodes
        nodes.short = {
            claim["metadata"]["name"].removeprefix("data-")
            for claim in self.world.kubernetes.of("persistentvolumeclaims")
            if claim["metadata"]["uid"] in self.full
        }
        nodes.impaired = dict.fromkeys(nodes.short if nodes.accepts_writes() else (), "DiskFull")
        (cluster,) = nodes.formed.values()
        if cluster.voters.get(cluster.leader) in nodes.impaired:
            cluster.leader = next(
                key for key, pod in cluster.voters.items() if pod not in nodes.short
            )

    def mounting(self, pod: str) -> list[str]:
        """Return the machines that can mount the pod's volume."""
        wanted = self._affinity(pod).items()
        return [name for name in self.states if wanted <= self._labels(name).items()]

    def _labels(self, machine: str) -> dict[str, str]:
        pool, zone = self.pools.get(machine, "main"), self.zones.get(machine, machine)
        return {HOSTNAME: machine, ZONE: zone, "pool": pool}

    def _affinity(self, pod: str) -> dict[str, str]:
        claim = self.world.kubernetes.get("persistentvolumeclaims", f"data-{pod}")
        if claim is None or (home := self.homes.get(claim["metadata"]["uid"])) is None:
            return {}
        key = ZONE if claim["spec"].get("storageClassName", "").startswith("zonal") else HOSTNAME
        return {key: self._labels(home)[key]}

    def _show_machine(self, pod: JsonObject, now: str, *, is_up: bool) -> None:
        """Do nothing, because `_publish` stores all Nodes."""

    def _publish(self) -> None:
        """Store the Nodes and the PersistentVolumes."""
        kubernetes = self.world.kubernetes
        for item in kubernetes.of("nodes"):
            del kubernetes.objects["nodes", "", item["metadata"]["name"]]
        for name, state in self.states.items():
            if name not in self._changes or self._changes[name][0] != state:
                self._changes[name] = (state, time_text(self.world.now.timestamp()))
            since = self._changes[name][1]
            key = {TAINTED: "dedicated", CORDONED: "node.kubernetes.io/unschedulable"}.get(state)
            kubernetes.put_machine(
                name,
                self._labels(name),
                is_up=state != OFF,
                cpu="0" if state == BUSY else "8",
                unschedulable=state == CORDONED,
                taints=[{"key": key, "effect": "NoSchedule", "timeAdded": since}] * bool(key),
                since=since,
            )
        for name in self.placement():
            kubernetes.put_volume(name, self._affinity(name))

    def _autoscale(self, pod: JsonObject) -> None:
        """Add a machine for a pod that has waited for one, unless its volume is local."""
        affinity = self._affinity(pod["metadata"]["name"])
        if self.autoscaler_seconds is None or HOSTNAME in affinity:
            return
        if "creationTimestamp" in pod["metadata"] and self._age(pod) >= self.autoscaler_seconds:
            name = f"added{len(self.pools)}"
            self.add(name, _pool_of(pod) or "main")
            self.zones[name] = affinity.get(ZONE, name)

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
        off = {
            name
            for name, place in self.placement().items()
            if place in self.unnoticed or (place and self.states.get(place, OFF) == OFF)
        }
        self.lost = off | {name for name, reason in reasons.items() if reason}
        if self.full:
            self._run_out_of_space()
        super()._run()
        self._publish()
        for name, reason in reasons.items():
            conditions = self.pod(name)["status"]["conditions"]
            condition = {"type": "PodScheduled", "status": str(not reason)}
            if conditions[1:] and conditions[1]["status"] == condition["status"]:
                condition |= conditions[1]
            condition.setdefault("lastTransitionTime", time_text(self.world.now.timestamp()))
            if reason:
                condition |= {"reason": "Unschedulable", "message": reason}
            conditions[1:] = [condition]

    def _is_too_close(self, pod: JsonObject, machine: str) -> bool:
        return any(
            self._labels(place)[term["topologyKey"]] == self._labels(machine)[term["topologyKey"]]
            for term in pod["spec"]["affinity"].get("podAntiAffinity", {}).get(_REQUIRED, ())
            if term["labelSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
            for place in filter(None, self.placement().values())
        )

    def _is_skewed(self, pod: JsonObject, machine: str) -> bool:
        """Apply the hard spread constraints, with the default policies for taints and affinity."""
        eligible = [name for name in self.states if self._is_in_pool(pod, name)]
        for rule in pod["spec"]["topologySpreadConstraints"]:
            if rule["whenUnsatisfiable"] != "DoNotSchedule":
                continue
            key, selector = rule["topologyKey"], rule["labelSelector"]
            counts = Counter({self._labels(name)[key]: 0 for name in eligible})
            counts.update(
                self._labels(other["spec"]["nodeName"])[key]
                for other in self.world.kubernetes.of("pods")
                if other["spec"].get("nodeName") in eligible and _is_counted(selector, other)
            )
            least = min(counts.values()) if len(counts) >= rule.get("minDomains", 1) else 0
            count = counts[self._labels(machine)[key]] + _is_counted(selector, pod)
            if count - least > rule["maxSkew"]:
                return True
        return False

    def _is_in_pool(self, pod: JsonObject, machine: str) -> bool:
        return _pool_of(pod) in (None, self._labels(machine)["pool"])

    def _schedule(self, pod: JsonObject) -> str | None:
        """Put the pod on the emptiest machine that suits it, or return why there is none."""
        claim = self.world.kubernetes.get(
            "persistentvolumeclaims", f"data-{pod['metadata']['name']}"
        )
        if claim is None or claim["status"]["phase"] != "Bound":
            return "0/3 nodes are available: pod has unbound immediate PersistentVolumeClaims."
        mounting = self.mounting(pod["metadata"]["name"])
        objections = {
            name: state
            or (None if self._is_in_pool(pod, name) else _OTHER_POOL)
            or (None if name in mounting else _ELSEWHERE)
            or (_SKEWED if self._is_skewed(pod, name) else None)
            or (_TOO_CLOSE if self._is_too_close(pod, name) else None)
            for name, state in self.states.items()
        }
        free = [name for name, objection in objections.items() if objection is None]
        if not free:
            self._autoscale(pod)
            listed = ", ".join(f"{n} {text}" for text, n in Counter(objections.values()).items())
            return f"0/{len(objections)} nodes are available: {listed}."
        ignored = _ignored_by(pod)
        load = Counter(place for name, place in self.placement().items() if name not in ignored)
        self._random.shuffle(free)
        pod["spec"]["nodeName"] = min(free, key=load.__getitem__)
        if not claim["spec"].get("storageClassName", "").startswith("cloud"):
            self.homes[claim["metadata"]["uid"]] = pod["spec"]["nodeName"]
        return None


def _pool_of(pod: JsonObject) -> str | None:
    affinity = pod["spec"]["affinity"].get("nodeAffinity")
    return (
        affinity and affinity[_REQUIRED]["nodeSelectorTerms"][0]["matchExpressions"][0]["values"][0]
    )


def _is_counted(selector: JsonObject, pod: JsonObject) -> bool:
    """Apply a spread constraint's selector, whose only expression exempts the extra member."""
    metadata = pod["metadata"]
    exempt = [name for item in selector.get("matchExpressions", ()) for name in item["values"]]
    is_selected = selector["matchLabels"].items() <= metadata["labels"].items()
    return is_selected and metadata["name"] not in exempt and "deletionTimestamp" not in metadata


def _ignored_by(pod: JsonObject) -> list[str]:
    """Return the pods that the pod's anti-affinity does not count."""
    if (avoided := pod["spec"]["affinity"].get("podAntiAffinity")) is None or _REQUIRED in avoided:
        return []
    (preference,) = avoided["preferredDuringSchedulingIgnoredDuringExecution"]
    expressions = preference["podAffinityTerm"]["labelSelector"].get("matchExpressions", ())
    return [name for item in expressions for name in item["values"]]


async def on_machines(
    world: World, count: int = 3, *, default_class: str = "cloud", seed: int = 0, **spec: object
) -> tuple[Operator, Machines]:
    """An operator and a ready cluster on ``count`` machines."""
    world.kubernetes.default_class = default_class
    operator = await formed(world, **spec)
    machines = Machines(world, count, seed)
    await machines.run(operator, 2)
    assert world.condition("Ready") == ("True", "AsSpecified")
    return operator, machines
