"""Interpret Nodes and PersistentVolumes: where a volume can be mounted, and where a pod can run.

A Kubernetes Node is called a machine here, because a node is a RaftKV process.
"""

import re
from collections.abc import Iterable, Mapping
from decimal import Decimal
from enum import Enum, auto

from msgspec import Struct

from raftkv_operator.model.objects import (
    JsonObject,
    labels_of,
    quantity,
    seconds_of,
    true_condition,
)

# Autoscalers usually add a machine within this time.
AUTOSCALER_SECONDS = 600.0

# The labels by which drivers of local disks name a machine, such as kubernetes.io/hostname,
# topology.topolvm.io/node and openebs.io/nodeid.
_MACHINE_LABEL = re.compile(r"(host|node)-?(name|id)?$|^metadata\.name$", re.IGNORECASE)
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
_CORDON_TAINT = "node.kubernetes.io/unschedulable"


class Finding(Enum):
    YES = auto()
    NO = auto()
    HIDDEN = auto()  # the operator may not read the objects, so it decides without them
    UNDECIDED = auto()  # a read failed, or it is too early to decide, so it waits


class Fact(Struct, frozen=True):
    """The result of one of the questions in `kube/machines.py`."""

    finding: Finding
    why: str = ""  # for the status
    # The Unix time from which a machine has been lost, or 0 if Kubernetes has no record of that.
    since_seconds: float | None = None


# ---- volumes --------------------------------------------------------------------------------


def terms_of(volume: JsonObject) -> list[JsonObject]:
    """Return the volume's node affinity. A machine must match one of the terms, if there are any.

    A term: ``{"matchExpressions": [{"key": "zone", "operator": "In", "values": ["a"]}]}``
    """
    return list(
        volume["spec"].get("nodeAffinity", {}).get("required", {}).get("nodeSelectorTerms", ())
    )


def can_mount(volume: JsonObject, machine: JsonObject) -> bool:
    return _matches(terms_of(volume), machine)


def is_local(volume: JsonObject) -> bool:
    """Return whether the volume is tied to certain machines, and not only to a zone or a region."""
    is_on_host = "local" in volume["spec"] or "hostPath" in volume["spec"]

    def names_machines(requirement: JsonObject) -> bool:
        key = requirement["key"]
        is_own_label = is_on_host and "kubernetes.io/" not in key
        return requirement["operator"] == "In" and (
            is_own_label or bool(_MACHINE_LABEL.search(key))
        )

    terms = terms_of(volume)
    return bool(terms) and all(
        any(map(names_machines, (*term.get("matchExpressions", ()), *term.get("matchFields", ()))))
        for term in terms
    )


# ---- machines -------------------------------------------------------------------------------


def is_up(machine: JsonObject) -> bool:
    return true_condition(machine, "Ready") is not None


def is_in_service(machine: JsonObject) -> bool:
    """Return whether the machine is up and not cordoned. It may still be full."""
    return is_up(machine) and not machine["spec"].get("unschedulable")


def down_since(machine: JsonObject) -> float:
    """Return the Unix time at which a machine that is not up went down, or 0 if unknown."""
    conditions = machine["status"].get("conditions", ())
    times = (item.get("lastTransitionTime") for item in conditions if item["type"] == "Ready")
    return max(map(seconds_of, filter(None, times)), default=0.0)


def out_of_service_since(machine: JsonObject) -> float:
    """Return the Unix time at which the machine went down or was cordoned, or 0 if unknown."""
    taints = machine["spec"].get("taints", ())
    cordons = (item.get("timeAdded") for item in taints if item["key"] == _CORDON_TAINT)
    times = [
        *map(seconds_of, filter(None, cordons)),
        0.0 if is_up(machine) else down_since(machine),
    ]
    return min(filter(None, times), default=0.0)


def takes(machine: JsonObject, pod_spec: JsonObject) -> bool:
    """Return whether the pod may be scheduled here, apart from its volume and from other pods."""
    return (
        is_in_service(machine)
        and is_selected(machine, pod_spec)
        and not untolerated(machine, pod_spec)
    )


def is_selected(machine: JsonObject, pod_spec: JsonObject) -> bool:
    """Return whether the machine meets the pod's node selector and required node affinity."""
    affinity = pod_spec.get("affinity", {}).get("nodeAffinity", {})
    required = affinity.get(REQUIRED, {})
    has_labels = labels_of(machine).items() >= pod_spec.get("nodeSelector", {}).items()
    return has_labels and _matches(required.get("nodeSelectorTerms", []), machine)


def untolerated(machine: JsonObject, pod_spec: JsonObject) -> set[str]:
    """Return the keys of the taints that keep the pod off the machine."""
    return {
        taint["key"]
        for taint in machine["spec"].get("taints", ())
        if taint["effect"] != "PreferNoSchedule"
        and not any(_tolerates(item, taint) for item in pod_spec.get("tolerations", ()))
    }


def _tolerates(toleration: JsonObject, taint: JsonObject) -> bool:
    if any(toleration.get(field) not in (None, "", taint[field]) for field in ("key", "effect")):
        return False
    is_any_value = toleration.get("operator") == "Exists"
    return bool(is_any_value or toleration.get("value", "") == taint.get("value", ""))


def has_capacity(machine: JsonObject, pod: JsonObject, running: Iterable[JsonObject]) -> bool:
    """Return whether the pod fits alongside the ``running`` ones that it cannot preempt."""
    priority = pod["spec"].get("priority", 0)
    pods = [pod, *(item for item in running if item["spec"].get("priority", 0) >= priority)]
    needed = {name: sum(_request(item, name) for item in pods) for name in ("cpu", "memory")}
    allocatable = machine["status"].get("allocatable", {})
    return all(
        amount <= (quantity(allocatable[name]) or 0)
        for name, amount in {**needed, "pods": len(pods)}.items()
        if name in allocatable
    )


def _request(pod: JsonObject, resource: str) -> Decimal:
    spec = pod["spec"]
    sidecars = [item for item in spec.get("initContainers", ()) if item.get("restartPolicy")]
    requests = (
        item.get("resources", {}).get("requests", {}) for item in (*spec["containers"], *sidecars)
    )
    return Decimal(sum(quantity(str(item.get(resource, 0))) or 0 for item in requests))


def _matches(terms: list[JsonObject], machine: JsonObject) -> bool:
    fields = {"metadata.name": machine["metadata"]["name"]}
    return not terms or any(
        all(meets(item, labels_of(machine)) for item in term.get("matchExpressions", ()))
        and all(meets(item, fields) for item in term.get("matchFields", ()))
        for term in terms
    )


def meets(requirement: JsonObject, labels: Mapping[str, str]) -> bool:
    value, values = labels.get(requirement["key"]), requirement.get("values", ())
    match requirement["operator"]:
        case "In":
            return value in values
        case "NotIn":
            return value not in values
        case "Exists":
            return value is not None
        case "DoesNotExist":
            return value is None
        case operator:
            if value is None or not value.isdecimal():
                return False
            return int(value) > int(values[0]) if operator == "Gt" else int(value) < int(values[0])
