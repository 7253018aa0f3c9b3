"""Keep a member from being restarted where its volume cannot follow.

An update may select other machines. A member with a local volume would then stay Pending, so it is
pinned: it keeps its pod until the spec is corrected, or its volume is replaced.
"""

from collections.abc import Mapping

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.machines import Finding
from raftkv_operator.model.objects import JsonObject, annotations_of
from raftkv_operator.model.observed import Observed
from raftkv_operator.model.reasons import Reason
from raftkv_operator.planner.claims import is_being_moved
from raftkv_operator.planner.pod_settings import working_cluster
from raftkv_operator.planner.pods import is_lost
from raftkv_operator.planner.step import Fault
from raftkv_operator.resources.stateful_set import template_hash


def scheduling_change(cluster: Cluster, pod: JsonObject) -> tuple[JsonObject, JsonObject] | None:
    """Return the old and the new fields that select machines, if a restart would change them."""
    if annotations_of(pod).get(names.ANNOTATION_TEMPLATE_HASH) == template_hash(cluster):
        return None
    # The pod's own tolerations include those that admission adds again, so they are not used.
    old = _scheduling(
        pod["spec"].get("nodeSelector", {}),
        pod["spec"].get("affinity", {}),
        working_cluster(cluster).spec.pod_template.tolerations,
    )
    desired = cluster.spec.pod_template
    new = _scheduling(desired.node_selector, desired.affinity, desired.tolerations)
    return None if old == new else (old, new)


def _scheduling(
    selector: JsonObject, affinity: JsonObject, tolerations: list[JsonObject]
) -> JsonObject:
    return {
        "nodeSelector": selector,
        "affinity": {"nodeAffinity": affinity.get("nodeAffinity") or {}},
        "tolerations": tolerations,
    }


def pinned_pods(cluster: Cluster, observed: Observed) -> dict[str, str]:
    """Return the pods that must not restart with the spec's template, each with the reason."""
    pinned = {}
    for pod in observed.pods:
        fact = pod.facts.can_update  # present only after a `scheduling_change`
        if fact is None or observed.is_claim_terminating(pod.name):
            continue
        is_moved = is_being_moved(cluster, observed, pod.name)
        if pod.node is None and (is_moved or is_lost(pod)):
            continue  # its volume is replaced anyway; a node that only restarts needs its pod
        # A move that cannot proceed must not hold up a restart that is known to be safe.
        may_restart = fact.finding is Finding.YES and not _is_move_under_way(cluster, observed)
        if is_moved and not may_restart:
            pinned[pod.name] = "it moves to the new machines when its volume is replaced"
        elif fact.finding in (Finding.NO, Finding.UNDECIDED):
            pinned[pod.name] = fact.why
    return pinned


def _is_move_under_way(cluster: Cluster, observed: Observed) -> bool:
    if cluster.extra_member is None:
        return False
    pod = observed.pod(cluster.extra_member)
    return not observed.is_stuck(cluster.extra_member) or (pod is not None and pod.awaits_machine)


def pinning_problem(
    cluster: Cluster, observed: Observed, pinned: Mapping[str, str]
) -> Fault | None:
    """Report a pod that stays pinned until the user acts."""
    for pod in observed.pods:
        is_excluded = pod.facts.can_update and pod.facts.can_update.finding is Finding.NO
        if is_excluded and pod.name in pinned and cluster.status.storage_class_change is None:
            text = (
                f"{pod.name} is not updated: {pinned[pod.name]}. Correct the spec, or change "
                "storage.storageClassName too, which replaces the volumes"
            )
            return Fault(Reason.UPDATE_STALLED, text)
    return None
