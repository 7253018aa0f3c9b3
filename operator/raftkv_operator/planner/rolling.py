"""Rolling restarts: a new image, new settings or a new `restartAt`, without a failed request.

Called by the planner. Pure. A pod is outdated when the hash in its annotation is not
that of the spec. Order: pods that do not run, at once; then followers; the leader last,
after it handed leadership on. The next one only when all others serve again: in the
EndpointSlices for a while, caught up, heard of by the leader.
"""

from raftkv_operator.model import names
from raftkv_operator.model.api import Cluster
from raftkv_operator.model.objects import annotations_of
from raftkv_operator.model.observed import NodeMember, Observed, PodView
from raftkv_operator.planner.actions import ReplacePod, StopPod
from raftkv_operator.planner.encryption import holds_old_link
from raftkv_operator.planner.led_cluster import (
    Change,
    LedCluster,
    Operation,
    acting,
    waiting,
    why_not_serving,
)
from raftkv_operator.resources.stateful_set import live_template_hash, template_hash

ROLLING_RESTART = "RollingRestart"
WAIT_FOR_POD = "WaitForPod"  # for one that is to serve again before the next is restarted


def outdated_pods(cluster: Cluster, observed: Observed) -> list[PodView]:
    """Pods that the StatefulSet would make otherwise by now."""
    live = observed.stateful_set(cluster.name)
    current = template_hash(cluster)
    if live is None or live_template_hash(live) != current:
        return []  # the template comes first: a pod that is stopped would return as it was
    # `kubectl rollout restart statefulset` asks for the same as `restartAt`.
    asked = annotations_of(live["spec"]["template"]).get(names.ANNOTATION_RESTARTED_AT)
    return [
        pod
        for pod in observed.pods
        if pod.template_hash != current
        or (asked is not None and pod.restarted_at != asked)
        or holds_old_link(cluster, observed, pod)
    ]


def cure(cluster: Cluster, observed: Observed, led: LedCluster | None) -> tuple[ReplacePod, ...]:
    """Outdated pods that do not run: a corrected spec replaces them at once, also without quorum.

    Without a leader that is one that is neither ready nor answers; with one, also one
    that is not ready and that the leader does not hear from, or that is no voter.
    """
    needed = _needed(cluster, observed) if led is None else frozenset()
    return tuple(
        ReplacePod(pod.name, pod.uid)
        for pod in outdated_pods(cluster, observed)
        if not pod.is_deleting
        and not pod.is_ready
        and pod.name not in needed
        and (led is not None or not observed.is_doomed(pod.name))
        and (pod.node is None or (led is not None and not _counts(led, pod)))
    )


def _needed(cluster: Cluster, observed: Observed) -> frozenset[str]:
    """Pods that a leader hears from while too few answer us to be sure that it leads.

    If it does, they are its quorum, although we cannot reach them. Where a majority answers, the
    others are not needed.
    """
    record = cluster.status.bootstrap
    view = None if record is None else observed.leader_view(record.cluster_id)
    if view is None:
        return frozenset()
    return frozenset(member.name for member in view.members if view.is_healthy(member))


def _counts(led: LedCluster, pod: PodView) -> bool:
    """Whether the leader hears from a voter in this pod."""
    assert pod.node is not None
    return any(member.id == pod.node.member_id and led.is_healthy(member) for member in led.voters)


def roll(led: LedCluster) -> Change | None:
    """The next step of the restart."""
    outdated = {pod.name for pod in outdated_pods(led.cluster, led.observed)}
    candidates = [member for member in led.voters if member.name in outdated]
    strangers = [name for name in sorted(outdated) if name not in _names(candidates)]
    if not outdated:
        return _wait_for_the_last(led)
    if not candidates:
        # Pods of no voter serve nobody that could not be served elsewhere.
        stranger = led.observed.pod(strangers[0])
        assert stranger is not None
        operation = Operation(ROLLING_RESTART, "RestartPod", stranger.name)
        if stranger.is_deleting:
            return waiting(operation, f"waiting for {stranger.name}: terminating")
        return acting(operation, StopPod(name=stranger.name, uid=stranger.uid))
    target = _choose(led, candidates)
    ahead = tuple(f"restart {name}" for name in _order(led, candidates) if name != target.name)
    first = _announcement(led, target, ahead)
    if first is not None:
        return first
    for member in led.voters:
        if member.id != target.id and not led.serves(member):
            operation = Operation(ROLLING_RESTART, WAIT_FOR_POD, member.name)
            why = why_not_serving(led.observed, member.name)
            reason = f"waiting for {member.name} to serve again: {why}"
            return waiting(operation, reason, ahead=(f"restart {target.name}", *ahead))
    return _restart(led, target, ahead)


def _restart(led: LedCluster, target: NodeMember, ahead: tuple[str, ...]) -> Change:
    """All others serve: hand over, drain, stop."""
    pod = led.pod_of(target)
    then = (f"restart {target.name}", *ahead)
    if pod is None or pod.is_deleting:
        operation = Operation(ROLLING_RESTART, "RestartPod", target.name)
        why = why_not_serving(led.observed, target.name)
        return waiting(operation, f"waiting for {target.name}: {why}", ahead=ahead)
    if led.observed.is_doomed(target.name) and len(led.voters) < 3:
        operation = Operation(ROLLING_RESTART, "RestartPod", target.name)
        reason = (
            f"the claim of {target.name} is being deleted, and its data would go with the pod: "
            "scale up to 3 first"
        )
        return waiting(operation, reason, ahead=ahead, is_stuck=True)
    if target.id == led.view.leader and len(led.voters) > 1:
        operation = Operation(ROLLING_RESTART, "TransferLeader", target.name)
        transfer = led.hand_over(target)
        if transfer is None:
            return waiting(operation, f"no voter can lead in the place of {target.name}")
        return acting(operation, transfer, ahead=then)
    if not pod.is_draining:
        return acting(Operation(ROLLING_RESTART, "Drain", target.name), led.drain(pod), ahead=then)
    stop = StopPod(name=pod.name, uid=pod.uid)
    return acting(Operation(ROLLING_RESTART, "RestartPod", target.name), stop, ahead=ahead)


def _announcement(led: LedCluster, target: NodeMember, ahead: tuple[str, ...]) -> Change | None:
    """With one or two voters the user hears first that requests will wait."""
    said = led.cluster.status.operation
    if len(led.voters) > 2 or (said is not None and said.type == ROLLING_RESTART):
        return None
    operation = Operation(ROLLING_RESTART, "Announce", target.name)
    voters = "one voter" if len(led.voters) == 1 else "two voters"
    reason = f"with {voters}, requests wait while a pod restarts"
    return waiting(operation, reason, ahead=(f"restart {target.name}", *ahead))


def _wait_for_the_last(led: LedCluster) -> Change | None:
    """All are current: the restart ends when the last one serves."""
    said = led.cluster.status.operation
    if said is None or said.type != ROLLING_RESTART:
        return None
    for member in led.voters:
        if not led.serves(member):
            operation = Operation(ROLLING_RESTART, WAIT_FOR_POD, member.name)
            why = why_not_serving(led.observed, member.name)
            return waiting(operation, f"waiting for {member.name} to serve again: {why}")
    return None


def _choose(led: LedCluster, candidates: list[NodeMember]) -> NodeMember:
    """The one that was begun, else the first in order."""
    for member in candidates:
        pod = led.observed.pod(member.name)
        if pod is not None and (pod.is_draining or pod.is_deleting):
            return member
    wanted = _order(led, candidates)[0]
    return next(member for member in candidates if member.name == wanted)


def _order(led: LedCluster, candidates: list[NodeMember]) -> list[str]:
    """Those that do not serve, then followers from the highest ordinal down, then the leader."""
    followers = [member for member in reversed(candidates) if member.id != led.view.leader]
    leaders = [member for member in candidates if member.id == led.view.leader]
    idle = [member for member in followers if not led.serves(member)]
    return _names([*idle, *(item for item in followers if item not in idle), *leaders])


def _names(members: list[NodeMember]) -> list[str]:
    return [member.name for member in members]
