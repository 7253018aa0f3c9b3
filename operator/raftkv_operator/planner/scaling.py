"""Scaling, one member at a time: up by learners that are promoted, down from the highest ordinal.

Called by the planner. Pure.

    up      start the pod -> learner -> caught up -> promote
    down    transfer away -> drain -> out of the EndpointSlices -> remove -> stop the pod

The StatefulSet has a pod for each member (`pods_wanted`), so that of a removed one stops by itself.
A learner that is no longer wanted is removed again; a drained member that is wanted again is put
back by the planner. A pod that starts on the claim that a removed member left is that
member: it joins under the same id, as a learner, and only lacks what was written since.
"""

from raftkv_operator.model import names
from raftkv_operator.model.api import Cluster
from raftkv_operator.model.observed import NodeMember, Observed, PodView
from raftkv_operator.planner.actions import Apply, PromoteLearner
from raftkv_operator.planner.led_cluster import (
    ENDPOINTS_SECONDS,
    Change,
    LedCluster,
    Operation,
    acting,
    waiting,
)
from raftkv_operator.resources import Wanted, with_pods

SCALE_UP = "ScaleUp"
SCALE_DOWN = "ScaleDown"
_PODS_MAX = 10  # of a StatefulSet that someone else scaled while no leader tells the members


def pods_wanted(cluster: Cluster, observed: Observed, led: LedCluster | None) -> int:
    """Replicas of the StatefulSet: up to the highest member, and a pod that was started to join.

    Never `spec.replicas` as such: fewer would stop members that still vote.
    """
    status = cluster.status
    if status.bootstrap is None:
        return cluster.spec.replicas
    if status.hibernated and cluster.spec.replicas == 0:
        return 0
    live = observed.stateful_set(cluster.name)
    running = 0 if live is None else int(live["spec"].get("replicas") or 0)
    if led is None:
        known = [item.pod for item in status.hibernated] or [item.name for item in status.members]
        recorded = known or [item.pod for item in status.bootstrap.members]
        return max(_count(cluster, recorded), min(running, _PODS_MAX))
    newcomer = next_newcomer(led)
    started = 0 if newcomer is None else min(running, _count(cluster, [newcomer]))
    return max(started, _count(cluster, [member.name for member in led.view.members]))


def _count(cluster: Cluster, pods: list[str]) -> int:
    ordinals = [names.ordinal_of(cluster.name, pod) for pod in pods]
    return max((ordinal + 1 for ordinal in ordinals if ordinal is not None), default=0)


def newcomers(led: LedCluster) -> list[NodeMember]:
    """Learners that are to be voters of their own, not in the place of one."""
    taken = {member.name for member in led.voters}
    return [member for member in led.learners if member.name not in taken]


def next_newcomer(led: LedCluster) -> str | None:
    """The pod that is to become a member next; None when no more are wanted, or one is joining."""
    if len(led.voters) >= led.cluster.spec.replicas or newcomers(led):
        return None
    members = {member.name for member in led.view.members}
    ordinal = 0
    while names.pod(led.cluster.name, ordinal) in members:
        ordinal += 1
    return names.pod(led.cluster.name, ordinal)


# ---- up -------------------------------------------------------------------------------------


def scale_up(led: LedCluster, wanted: Wanted) -> Change | None:
    """The next step toward more voters, or out of one that is no longer wanted."""
    for learner in newcomers(led):
        return _advance(led, learner)
    name = next_newcomer(led)
    if name is None:
        return None
    ahead = (f"add {name} as a learner", f"promote {name}", *_others_ahead(led, name))
    operation = Operation(SCALE_UP, "StartPod", name)
    pods = _count(led.cluster, [name])
    live = led.observed.stateful_set(led.cluster.name)
    if live is not None and wanted.replicas < pods:
        larger = with_pods(led.cluster, wanted, pods)
        start = Apply(larger, live["metadata"]["uid"], starts=name)
        return acting(operation, start, ahead=ahead)
    pod = led.observed.pod(name)
    if pod is None or pod.is_deleting or pod.node is None:
        reason = f"waiting for {name}: {led.observed.why_silent(name)}"
        return waiting(operation, reason, ahead=ahead, is_stuck=led.observed.is_stuck(name))
    return join(led, pod, SCALE_UP, ahead=ahead[1:])


def join(led: LedCluster, pod: PodView, kind: str, *, ahead: tuple[str, ...]) -> Change:
    """Make the node in ``pod``, which answers and is no member, a learner."""
    assert pod.node is not None
    operation = Operation(kind, "AddLearner", pod.name)
    if pod.node.cluster_id not in (None, led.cluster_id):
        reason = f"{names.claim(pod.name)} holds data of another cluster"
        return waiting(operation, reason, is_stuck=True)
    return acting(operation, led.add_learner(pod), ahead=ahead)


def _advance(led: LedCluster, learner: NodeMember) -> Change:
    """A learner that is on its way to being a voter."""
    if len(led.voters) >= led.cluster.spec.replicas:
        operation = Operation(SCALE_UP, "RemoveLearner", learner.name)
        return acting(operation, led.remove(learner))
    pod = led.observed.pod(learner.name)
    if pod is not None and pod.node is not None and pod.node.member_id != learner.id:
        operation = Operation(SCALE_UP, "RemoveLearner", learner.name)  # its volume was lost
        return acting(operation, led.remove(learner), ahead=(f"add {learner.name} anew",))
    ahead = _others_ahead(led, learner.name)
    operation = Operation(SCALE_UP, "PromoteLearner", learner.name)
    if pod is not None and pod.is_ready and led.has_caught_up(learner):
        promote = PromoteLearner(call=led.call, pod=learner.name, member_id=learner.id)
        return acting(operation, promote, ahead=ahead)
    reason = f"waiting for {learner.name} to catch up"
    is_stuck = led.observed.is_stuck(learner.name)
    return waiting(operation, reason, ahead=(f"promote {learner.name}", *ahead), is_stuck=is_stuck)


def _others_ahead(led: LedCluster, name: str) -> tuple[str, ...]:
    """The pods that follow ``name``."""
    ordinal = names.ordinal_of(led.cluster.name, name) or 0
    return tuple(
        f"add {names.pod(led.cluster.name, later)}"
        for later in range(ordinal + 1, led.cluster.spec.replicas)
    )


# ---- down -----------------------------------------------------------------------------------


def scale_down(led: LedCluster) -> Change | None:
    """The next step toward fewer voters; never below a live quorum."""
    voters, wanted = led.voters, led.cluster.spec.replicas
    if wanted == 0 or len(voters) <= wanted:
        return None
    target = voters[-1]
    ahead = tuple(f"remove {member.name}" for member in reversed(voters[wanted:-1]))
    removal = (f"remove {target.name}", *ahead)
    if not led.can_lose(target):
        operation = Operation(SCALE_DOWN, "Drain", target.name)
        reason = f"without {target.name} the voters that answer would be no majority"
        return waiting(operation, reason, ahead=removal)
    if not led.observed.is_doomed(target.name) and not led.keeps_data_without([target]):
        operation = Operation(SCALE_DOWN, "Drain", target.name)
        reason = f"{target.name} holds data that others are about to lose: their claims are deleted"
        return waiting(operation, reason, ahead=removal, is_stuck=True)
    if target.id == led.view.leader:
        operation = Operation(SCALE_DOWN, "TransferLeader", target.name)
        transfer = led.hand_over(target)
        if transfer is None:
            reason = f"waiting for a voter that can lead in the place of {target.name}"
            return waiting(operation, reason, ahead=removal)
        return acting(operation, transfer, ahead=(f"drain {target.name}", *removal))
    pod = led.pod_of(target)
    if pod is None:
        return _remove_absent(led, target, ahead)
    operation = Operation(SCALE_DOWN, "Drain", target.name)
    if not pod.is_draining and not pod.is_deleting:
        return acting(operation, led.drain(pod), ahead=removal)
    if pod.is_ready or not _has_left(pod):
        reason = f"waiting for {target.name} to leave the EndpointSlices"
        return waiting(operation, reason, ahead=removal)
    return acting(
        Operation(SCALE_DOWN, "RemoveMember", target.name), led.remove(target), ahead=ahead
    )


def _remove_absent(led: LedCluster, target: NodeMember, ahead: tuple[str, ...]) -> Change:
    """A member that does not answer: it goes if the leader does not hear from it either."""
    operation = Operation(SCALE_DOWN, "RemoveMember", target.name)
    if led.is_healthy(target):
        reason = f"waiting for {target.name} to answer"
        return waiting(operation, reason, ahead=(f"remove {target.name}", *ahead))
    pod = led.observed.pod(target.name)
    if pod is not None and not _has_left(pod):
        reason = f"waiting for {target.name} to leave the EndpointSlices"
        return waiting(operation, reason, ahead=(f"remove {target.name}", *ahead))
    return acting(operation, led.remove(target), ahead=ahead)


def _has_left(pod: PodView) -> bool:
    """Whether no client was routed to it for a while."""
    return not pod.is_routed and pod.routing_seconds >= ENDPOINTS_SECONDS
