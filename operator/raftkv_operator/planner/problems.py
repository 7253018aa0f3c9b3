"""Collect the problems that the Degraded condition reports."""

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.observed import Observed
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
from raftkv_operator.planner.canary import rollout_problems
from raftkv_operator.planner.led_cluster import Fault, LedCluster
from raftkv_operator.planner.restore import restore_problems
from raftkv_operator.planner.storage import claim_problems, resize_problems
from raftkv_operator.resources import override


def node_errors(observed: Observed) -> list[Fault]:
    """Return what keeps clients from connecting, reading or writing, once for each code."""
    found: dict[str, Fault] = {}
    for pod in observed.pods:
        for item in () if pod.node is None else pod.node.errors:
            found.setdefault(item.code, Fault(item.code, f"{pod.name}: {item.message}"))
    return list(found.values())


def find_problems(
    cluster: Cluster, observed: Observed, led: LedCluster | None, formation: Formation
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
            problems += rollout_problems(cluster, observed, led)
            problems += node_errors(observed)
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
            if observed.is_stuck(pod.name)
        ]
    problems += access_problems(cluster, observed)
    problems += [Fault(Reason.INVALID_SPEC, text) for text in override.errors(cluster).values()]
    if error := invalid_schedule(cluster):
        problems.append(Fault(Reason.INVALID_SPEC, error))
    if cluster.spec.monitoring.pod_monitor and not observed.has_pod_monitors:
        text = "monitoring.podMonitor is set, but the PodMonitor CRD is not installed"
        problems.append(Fault(Reason.POD_MONITOR_UNKNOWN, text))
    return tuple(problems)
