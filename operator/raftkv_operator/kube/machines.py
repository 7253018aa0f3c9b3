"""Decide four questions about a member from its PersistentVolume and from Nodes.

    is_down         Is the machine of this scheduled pod deleted, or not Ready?
    is_lost         Can no machine in service mount the volume of this unschedulable pod?
    can_spread      Would a machine with fewer voters take this pod?
    can_update      Could this pod still reach its volume with a new node selector?

Nothing is watched, and a healthy cluster raises no question. Machines are read a page at a time
until one settles the question, and only results and counts are kept.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import datetime, timedelta
from functools import partial

from raftkv_operator.kube.rest import Kube
from raftkv_operator.model import machines, neighbors, pod_status
from raftkv_operator.model.errors import ForbiddenError, KubeError, describe_error
from raftkv_operator.model.machines import AUTOSCALER_SECONDS, Fact, Finding
from raftkv_operator.model.objects import JsonObject, ResourceKind, labels_of
from raftkv_operator.resources import POD

MACHINE = ResourceKind("v1", "Node", "nodes")
VOLUME = ResourceKind("v1", "PersistentVolume", "persistentvolumes")

# Only a yes leads to a restart or a deletion, so any other result may be this old.
_CACHE_TIME = timedelta(seconds=20)
_READ_SECONDS = 20.0
# After this many full machines, the scheduler is left to search the others.
_FULL_MACHINES_MAX = 20


class Machines:
    def __init__(self, kube: Kube) -> None:
        self._kube = kube
        self._cache: dict[tuple[str, str], tuple[datetime, Fact]] = {}  # by pod UID and question

    async def is_down(self, pod: JsonObject, now: datetime) -> Fact:
        return await self._ask("down", pod, now, partial(self._is_down, pod["spec"]["nodeName"]))

    async def is_lost(
        self, pod: JsonObject, volume: str, members: list[JsonObject], now: datetime
    ) -> Fact:
        """``members`` are all pods of the cluster."""
        fact = await self._ask("lost", pod, now, partial(self._is_lost, pod, volume, members, now))
        may_return = fact.finding is Finding.HIDDEN and pod_status.may_await_own_machine(pod)
        if may_return and neighbors.is_kept_apart(pod, members):
            why = (
                "a machine is cordoned or down, and the operator cannot tell whether the members' "
                f"anti-affinity or spread constraints leave a new one a place: {fact.why}"
            )
            return Fact(Finding.NO, why)
        return fact

    async def can_spread(
        self, pod: JsonObject, volume: str, voters: Counter[str], now: datetime
    ) -> Fact:
        """``voters`` counts the cluster's voters by machine."""
        return await self._ask("spread", pod, now, partial(self._can_spread, pod, volume, voters))

    async def can_update(
        self, pod: JsonObject, volume: str, old: JsonObject, new: JsonObject, now: datetime
    ) -> Fact:
        """``old`` and ``new`` are the scheduling fields of a pod's spec."""
        find = partial(self._can_update, volume, old, new)
        return await self._ask(f"update {new}", pod, now, find)

    async def _ask(
        self, question: str, pod: JsonObject, now: datetime, find: Callable[[], Awaitable[Fact]]
    ) -> Fact:
        key = (pod["metadata"]["uid"], question)
        self._cache = {key: item for key, item in self._cache.items() if now < item[0]}
        if key in self._cache:
            return self._cache[key][1]
        try:
            async with asyncio.timeout(_READ_SECONDS):
                fact = await find()
        except (KubeError, TimeoutError) as error:
            fact = _unreadable(error)
        if fact.finding is not Finding.YES:
            self._cache[key] = (now + _CACHE_TIME, fact)
        return fact

    async def _is_down(self, name: str) -> Fact:
        machine = await self._named(name)
        if machine is None:
            return Fact(Finding.YES, f"its machine {name} is gone", 0.0)
        if machines.is_up(machine):
            return Fact(Finding.NO, f"its machine {name} is running")
        return Fact(Finding.YES, f"its machine {name} is down", machines.down_since(machine))

    async def _is_lost(
        self, pod: JsonObject, volume_name: str, members: list[JsonObject], now: datetime
    ) -> Fact:
        volume = await self._kube.get(VOLUME, None, volume_name)
        if not machines.terms_of(volume):
            return Fact(Finding.NO, "its volume can follow it to any machine")
        is_local, state, since = machines.is_local(volume), "gone", 0.0
        async for machine in self._that_mount(volume):
            name, is_up = machine["metadata"]["name"], machines.is_up(machine)
            if machines.is_in_service(machine):
                return Fact(Finding.NO, f"{name} is running, and can mount its volume")
            state = "cordoned" if is_up else "down"
            since = max(since, machines.out_of_service_since(machine))
        waited = pod_status.unscheduled_seconds(pod, now.timestamp())
        if since:  # the pod may have run on a cordoned machine for long
            since = max(since, now.timestamp() - waited)
        why = f"{'the' if is_local else 'every'} machine that can mount its volume is {state}"
        if not is_local and waited < AUTOSCALER_SECONDS:
            return Fact(Finding.UNDECIDED, f"{why}, but an autoscaler may still add one", since)
        others = self._apart_from(pod, members)
        if state != "gone" and (await self._find_capacity(pod, others)).finding is Finding.NO:
            remedy = (
                "Add one that has room and suits the pod's affinity and spread constraints, or "
                "delete the old Node"
            )
            return Fact(
                Finding.NO, f"{why}, but no other machine would take a new member. {remedy}"
            )
        return Fact(Finding.YES, why, since)

    async def _apart_from(
        self, pod: JsonObject, members: list[JsonObject]
    ) -> AsyncIterator[JsonObject]:
        """Yield the machines that the pod's anti-affinity and spread constraints leave to it."""
        taken: set[tuple[str, str]] = set()  # such as ("topology.kubernetes.io/zone", "a")
        for other in members:
            name, keys = other["spec"].get("nodeName"), neighbors.separating_labels(pod, other)
            if name and keys and (home := await self._named(name)) is not None:
                taken |= {(key, value) for key, value in labels_of(home).items() if key in keys}
        spreads = await self._spreads(pod)
        async for machine in self._kube.scan(MACHINE, selector=",".join(_labels_for(pod["spec"]))):
            is_apart = taken.isdisjoint(labels_of(machine).items())
            if is_apart and all(spread.allows(machine) for spread in spreads):
                yield machine

    async def _spreads(self, pod: JsonObject) -> list[neighbors.Spread]:
        """Count the pods for each constraint. Its selector may match more than the members."""
        spreads, namespace = neighbors.spreads_of(pod), pod["metadata"]["namespace"]
        for spread in spreads:
            selector = ",".join(f"{key}={value}" for key, value in spread.labels.items())
            async for other in self._kube.scan(POD, namespace, selector=selector):
                spread.add_pod(other)
            async for machine in self._kube.scan(MACHINE):
                spread.add_machine(machine)
        return spreads

    async def _named(self, name: str) -> JsonObject | None:
        # The operator may list Nodes, but not get them.
        found, _ = await self._kube.list(MACHINE, None, fields=f"metadata.name={name}")
        return found[0] if found else None

    async def _can_spread(self, pod: JsonObject, volume_name: str, voters: Counter[str]) -> Fact:
        volume = await self._kube.get(VOLUME, None, volume_name)
        emptier = (
            machine
            async for machine in self._that_mount(volume, *_labels_for(pod["spec"]))
            if voters[machine["metadata"]["name"]] + 1 < voters[pod["spec"]["nodeName"]]
        )
        return await self._find_capacity(pod, emptier)

    async def _find_capacity(self, pod: JsonObject, candidates: AsyncIterator[JsonObject]) -> Fact:
        full = 0
        async for machine in candidates:
            if machines.takes(machine, pod["spec"]):
                if full == _FULL_MACHINES_MAX or await self._has_capacity(machine, pod):
                    return Fact(Finding.YES)
                full += 1
        if full:
            return Fact(Finding.NO, "the other suitable machines are full")
        return Fact(Finding.NO, "no other suitable machine is schedulable")

    async def _has_capacity(self, machine: JsonObject, pod: JsonObject) -> bool:
        name = machine["metadata"]["name"]
        fields = f"spec.nodeName={name},status.phase!=Succeeded,status.phase!=Failed"
        try:
            running, _ = await self._kube.list(POD, None, fields=fields)
        except ForbiddenError:  # with watchNamespaces
            running = []
        return machines.has_capacity(machine, pod, running)

    async def _can_update(self, volume_name: str, old: JsonObject, new: JsonObject) -> Fact:
        volume = await self._kube.get(VOLUME, None, volume_name)
        if not machines.is_local(volume):
            return Fact(Finding.YES)  # an autoscaler adds a machine only once the pod is pending
        fact = Fact(Finding.YES)
        async for machine in self._that_mount(volume):
            try:
                new_taints = machines.untolerated(machine, new) - machines.untolerated(machine, old)
                if machines.is_selected(machine, new) and not new_taints:
                    return Fact(Finding.YES)
            except LookupError, TypeError, AttributeError, ValueError:
                break  # the API server rejects fields of the wrong shape, with a better message
            name = machine["metadata"]["name"]
            fact = Fact(Finding.NO, f"its volume is on {name}, which spec.podTemplate excludes")
        return fact

    async def _that_mount(self, volume: JsonObject, *labels: str) -> AsyncIterator[JsonObject]:
        """Yield the machines that can mount the volume. The selectors only shorten the lists."""
        for term in machines.terms_of(volume) or [{}]:
            required = [
                f"{item['key']} in ({','.join(item['values'])})"
                for item in term.get("matchExpressions", ())
                if item["operator"] == "In"
            ]
            async for machine in self._kube.scan(MACHINE, selector=",".join((*required, *labels))):
                if machines.can_mount(volume, machine):
                    yield machine


def _labels_for(pod_spec: JsonObject) -> list[str]:
    return [f"{key}={value}" for key, value in pod_spec.get("nodeSelector", {}).items()]


def _unreadable(error: Exception) -> Fact:
    code = error.code if isinstance(error, KubeError) else 0
    if code == 403:
        why = "the operator may not read Nodes and PersistentVolumes (see readNodes in its chart)"
        return Fact(Finding.HIDDEN, why)
    why = f"reading Nodes and PersistentVolumes failed: {describe_error(error)}"
    return Fact(Finding.HIDDEN if code == 404 else Finding.UNDECIDED, why)
