"""What a move to other machines means for the trial of a pod template.

In a move, the spec selects other machines and another storage class together. The old members are
pinned to their volumes, so the template is tried on a new member.
"""

from collections.abc import Collection

from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import is_deleting
from raftkv_operator.model.observed import Observed, PodView
from raftkv_operator.planner.claims import is_being_moved, is_stranded
from raftkv_operator.planner.led_cluster import LedCluster
from raftkv_operator.planner.pods import is_lost, voter_names


def is_moving(led: LedCluster | None, pinned: Collection[str]) -> bool:
    return led is not None and any(
        is_being_moved(led.cluster, led.observed, name) for name in pinned
    )


def fair_trials(
    cluster: Cluster,
    observed: Observed,
    led: LedCluster | None,
    pinned: Collection[str],
    updated: list[PodView],
) -> list[PodView]:
    """Return those of the ``updated`` pods whose failure would be the template's fault."""
    voters = voter_names(cluster, led)
    # A new member that finds no machine says little about the template, and may wait for ever.
    unplaced = [pod for pod in updated if pod.name not in voters and pod.is_unschedulable]
    tried = [pod for pod in updated if pod not in unplaced]
    if is_moving(led, pinned) and all(pod.awaits_machine for pod in unplaced):
        # An old member that is evicted during the move only shows that its volume cannot follow.
        return [pod for pod in tried if not is_stranded(cluster, observed, pod.name)]
    return tried


def may_lose_volume(observed: Observed, name: str) -> bool:
    pod = observed.pod(name)
    lacks_machine = pod is not None and (pod.is_unschedulable or is_lost(pod))
    return lacks_machine or observed.is_claim_terminating(name)


def awaits_new_volume(observed: Observed, pod: PodView) -> bool:
    """Return whether the pod has no machine, and could not use its volume with any template."""
    claim = observed.claim_of(pod.name)
    return pod.is_unschedulable and (pod.facts.is_known_lost or claim is None or is_deleting(claim))
