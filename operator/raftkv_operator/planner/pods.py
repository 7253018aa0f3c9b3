"""Assess a single pod: is it up to date, on its way or broken, and what would replacing it cost?

A pod and its node are separate. A sidecar or a readiness gate can keep the pod out of the Service
while its node votes, and so can a node that is full or lagging.
"""

from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import quantity
from raftkv_operator.model.observed import Observed, PodView
from raftkv_operator.planner.led_cluster import LedCluster
from raftkv_operator.resources.stateful_set import pull_hash, template_hash

# A pod has failed if it is unready for this long: with an error from Kubernetes, and without one.
ERROR_SECONDS = 30.0
_SILENT_SECONDS = 180.0
# A starting node reads its whole store before it is ready, at least this fast.
_WARMING_BYTES_PER_SECOND = 50e6
_DEFAULT_QUOTA_MAX = "2Gi"


def is_current(cluster: Cluster, pod: PodView) -> bool:
    """Return whether the pod has the spec's template.

    New pull settings restart only the pods that cannot pull their image.
    """
    cannot_pull = (pod.down_reason or "").startswith(("ErrImage", "ImagePull"))
    has_old_pull = cannot_pull and pod.pull_hash != pull_hash(cluster)
    return pod.template_hash == template_hash(cluster) and not has_old_pull


def is_lost(pod: PodView) -> bool:
    """Return whether the pod's machine is down, so that the pod cannot be replaced."""
    is_pending = pod.machine is None and pod.is_stuck
    return pod.node is None and pod.lost_seconds > 0 and not is_pending


def is_gone(pod: PodView) -> bool:
    """Return whether the pod's node has stopped, and no new pod can be expected soon."""
    return is_lost(pod) or (pod.node is None and pod.is_stuck_terminating)


def has_failed(cluster: Cluster, led: LedCluster | None, pod: PodView) -> bool:
    """Return whether the pod should be ready by now, and only the pod itself can be to blame."""
    if pod.is_ready or pod.is_deleting or is_lost(pod):
        return False
    if pod.node is not None and pod.held_by is None and (led is None or pod.is_full):
        return False  # no pod is ready without a leader, or without space
    # A failure withdraws a small cluster's update, so an autoscaler gets time to add a machine.
    may_get_machine = pod.is_unschedulable and cluster.spec.replicas < 3
    is_held_again = pod.held_by is not None and not pod.is_new
    if (pod.is_stuck and not may_get_machine) or pod.restarts > 1 or is_held_again:
        return pod.unready_seconds >= ERROR_SECONDS
    return _is_overdue(cluster, pod)


def why_failed(pod: PodView) -> str:
    if pod.down_reason not in (None, "starting"):
        return pod.down_reason or ""
    # Between two crashes, Kubernetes reports nothing wrong.
    errors = [] if pod.node is None else [item.message for item in pod.node.errors]
    causes = (pod.last_exit, pod.held_by, *errors, pod.down_reason)
    return next(filter(None, causes), "it does not become ready")


def is_starting(cluster: Cluster, led: LedCluster | None, pod: PodView) -> bool:
    """Return whether the pod has never been ready, and can still be expected to become so."""
    is_late = has_failed(cluster, led, pod) or _is_overdue(cluster, pod)
    return pod.is_new and not pod.is_full and not is_late


def _is_overdue(cluster: Cluster, pod: PodView) -> bool:
    store_bytes = float(quantity(cluster.spec.storage.quota or _DEFAULT_QUOTA_MAX) or 0)
    limit = _SILENT_SECONDS + store_bytes / _WARMING_BYTES_PER_SECOND
    return pod.down_reason != "starting" and pod.unready_seconds >= limit


def voter_names(cluster: Cluster, led: LedCluster | None) -> list[str]:
    if led is not None:
        return [member.name for member in led.voters]
    return [member.name for member in cluster.status.members if member.voter]


def restarting(observed: Observed, voters: list[str]) -> list[str]:
    """Return the voters whose pods are about to be created from the StatefulSet's template."""
    return [
        name
        for name in voters
        if name not in observed.refused
        and (
            (pod := observed.pod(name)) is None
            or ((pod.is_deleting or pod.is_draining) and not is_gone(pod))
        )
    ]


def is_voting(led: LedCluster | None, pod: PodView) -> bool:
    """Return whether the pod's node may be part of a quorum, whether or not the pod is ready."""
    if pod.node is None or led is None:
        return pod.node is not None
    member_id = pod.node.member_id
    return any(member.id == member_id and led.view.is_in_contact(member) for member in led.voters)


def is_free_to_replace(
    cluster: Cluster, observed: Observed, led: LedCluster | None, pod: PodView
) -> bool:
    """Return whether clients lose nothing more if an unready pod with a voting node stops now.

    That is so if the other voters are a healthy majority, or if no client is served anyway. Such
    pods go one at a time, and not for a short spell of unreadiness.
    """
    voters = voter_names(cluster, led)
    others = [each for each in observed.pods if each.name in voters and each.name != pod.name]
    is_lasting = not pod.is_ready and (pod.is_stuck or pod.unready_seconds >= ERROR_SECONDS)
    if not is_lasting or restarting(observed, voters):
        return False
    if any(_is_awaited(cluster, led, each) for each in others):
        return False
    if led is None:
        # Without a majority of running nodes, the settings are not what prevents an election.
        could_elect = sum(each.node is not None for each in (pod, *others)) > len(voters) // 2
        if not could_elect:
            return False
    elif led.view.voters_outgoing:
        return False
    elif _is_dispensable(led, pod):
        return True
    is_served = any(each.is_ready for each in observed.pods)
    return not is_served and not observed.is_claim_terminating(pod.name)


def _is_dispensable(led: LedCluster, pod: PodView) -> bool:
    healthy = sum(led.is_healthy(member) for member in led.voters if member.name != pod.name)
    is_needed = any(led.lacking_space(member) for member in led.voters if member.name == pod.name)
    return healthy > len(led.voters) // 2 and not is_needed


def _is_awaited(cluster: Cluster, led: LedCluster | None, pod: PodView) -> bool:
    """Return whether the pod has just been replaced, so that the next one has to wait."""
    if not is_current(cluster, pod) or pod.is_ready:
        return False
    if led is None and pod.node is not None:  # it cannot be ready, but may complete a quorum
        return pod.node.uptime_seconds < ERROR_SECONDS
    return is_starting(cluster, led, pod)
