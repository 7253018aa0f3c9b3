"""Collect the problems that the Degraded condition reports."""

from collections.abc import Iterable

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.observed import Observed, PodView
from raftkv_operator.model.reasons import Reason
from raftkv_operator.planner.access import access_problems
from raftkv_operator.planner.backups import invalid_schedule
from raftkv_operator.planner.bootstrap import (
    Foreign,
    Formation,
    Formed,
    TargetLost,
    Unconfirmed,
    foreign_pods,
)
from raftkv_operator.planner.canary import Rollout
from raftkv_operator.planner.led_cluster import LedCluster
from raftkv_operator.planner.restore import restore_problems
from raftkv_operator.planner.step import Fault
from raftkv_operator.planner.storage import claim_problems, resize_problems
from raftkv_operator.resources import override


def node_errors(pods: Iterable[PodView], *, delays: bool = False) -> list[Fault]:
    """Return the nodes' errors, once for each code: either their delays or all the others.

    Delays are separate because they are normal during a change, and often have another cause.
    """
    found: dict[str, list[tuple[str, str]]] = {}
    for pod in pods:
        for item in () if pod.node is None else pod.node.errors:
            if item.is_delay == delays:
                found.setdefault(item.code, []).append((pod.name, item.message))
    faults = []
    for code, ((first, message), *others) in found.items():
        also = ", ".join(sorted({name for name, _ in others} - {first}))
        faults.append(Fault(code, f"{first}: {message}" + (f" (also {also})" if also else "")))
    return faults


def find_problems(
    cluster: Cluster,
    observed: Observed,
    led: LedCluster | None,
    formation: Formation,
    rollout: Rollout,
) -> tuple[Fault, ...]:
    problems: list[Fault] = []
    match formation:
        case Foreign(message=message):
            problems.append(Fault(Reason.FOREIGN_DATA, message))
        case TargetLost(message=message):
            problems.append(Fault(Reason.BOOTSTRAP_TARGET_LOST, message))
        case Unconfirmed(record=record) if record.restored:
            problems += restore_problems(cluster, observed)
        case Formed():
            problems += [] if rollout.problem is None else [rollout.problem]
            problems += node_errors(observed.pods)
            problems += claim_problems(cluster, observed, led)
            problems += resize_problems(cluster, observed, led)
            foreign = foreign_pods(cluster, observed)
            if foreign:
                claims = ", ".join(names.claim(pod.name) for pod in foreign)
                text = f"the claims {claims} hold data of another cluster"
                problems.append(Fault(Reason.FOREIGN_DATA, text))
        case _:
            pass
    for name, why in observed.refused.items():
        problems.append(Fault(Reason.POD_REFUSED, f"{name} cannot be created: {why}"))
    if not isinstance(formation, Formed):
        problems += [
            Fault(Reason.POD_NOT_RUNNING, f"{pod.name} is not running: {pod.down_reason}")
            for pod in observed.pods
            if observed.is_stuck(pod.name) and not pod.awaits_machine
        ]
    problems += access_problems(cluster, observed)
    problems += [Fault(Reason.INVALID_SPEC, text) for text in override.errors(cluster).values()]
    if error := invalid_schedule(cluster):
        problems.append(Fault(Reason.INVALID_SPEC, error))
    if cluster.spec.monitoring.pod_monitor and not observed.has_pod_monitors:
        text = "monitoring.podMonitor is set, but the PodMonitor CRD is not installed"
        problems.append(Fault(Reason.POD_MONITOR_UNKNOWN, text))
    return tuple(problems)
