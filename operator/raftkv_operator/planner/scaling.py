"""Scale one member at a time.

    up      start the pod -> add a learner -> wait for it to catch up -> promote it
    down    transfer leadership -> drain -> leave the EndpointSlices -> remove -> stop the pod

The StatefulSet's size follows the membership, so a removed member's pod stops automatically. A pod
that starts on a removed member's claim rejoins under the same ID and only has to catch up.
"""

from msgspec import structs

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.observed import NodeMember, Observed, PodView
from raftkv_operator.model.reasons import Reason
from raftkv_operator.planner.actions import Apply, PromoteLearner
from raftkv_operator.planner.claims import needs_extra_member
from raftkv_operator.planner.led_cluster import ENDPOINTS_SECONDS, LedCluster
from raftkv_operator.planner.pods import ERROR_SECONDS, has_failed, why_failed
from raftkv_operator.planner.step import Fault, Operation, Step, StepName, acting, waiting
from raftkv_operator.resources import Targets, fallback, with_pods

_PODS_MAX = 10  # caps a StatefulSet that was scaled externally while there is no leader


def desired_pods(cluster: Cluster, observed: Observed, led: LedCluster | None) -> int:
    """Return the StatefulSet's size: all members, plus a pod that was started to join.

    Using `spec.replicas` directly would stop members that still vote.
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
    """Return the learners that are additional members, not replacements."""
    taken = {member.name for member in led.voters}
    return [member for member in led.learners if member.name not in taken]


def _voters_wanted(led: LedCluster) -> int:
    """Return `spec.replicas`, or more while the storage class changes.

    That change adds a member, and leaves a gap for each member whose volume it replaces. Gaps are
    filled before any member is removed.
    """
    cluster = led.cluster
    size = cluster.spec.replicas + needs_extra_member(cluster, led.observed)
    if cluster.status.storage_class_change is None or size == 0:
        return size
    wanted = {names.pod(cluster.name, ordinal) for ordinal in range(size)}
    voters = {member.name for member in led.voters}
    return size if wanted <= voters else len(wanted | voters)


def next_newcomer(led: LedCluster) -> str | None:
    """Return the next pod to add, or None if none is needed or one is already joining."""
    if len(led.voters) >= _voters_wanted(led) or newcomers(led):
        return None
    members = {member.name for member in led.view.members}
    ordinal = 0
    while names.pod(led.cluster.name, ordinal) in members:
        ordinal += 1
    return names.pod(led.cluster.name, ordinal)


def joining_pod(led: LedCluster) -> str | None:
    """Return the pod that has to become the next voter, whether or not it is a learner yet."""
    if len(led.voters) >= _voters_wanted(led):
        return None
    return next((learner.name for learner in newcomers(led)), None) or next_newcomer(led)


# ---- up -------------------------------------------------------------------------------------


def scale_up(led: LedCluster, targets: Targets) -> Step | None:
    """Return the next step of a scale-up, or of its cancellation."""
    for learner in newcomers(led):
        return _advance(led, learner)
    name = next_newcomer(led)
    if name is None:
        return None
    ahead = (f"add {name} as a learner", f"promote {name}", *_others_ahead(led, name))
    operation = Operation(Reason.SCALE_UP, StepName.START_POD, name)
    pods = _count(led.cluster, [name])
    live = led.observed.stateful_set(led.cluster.name)
    if live is not None and targets.replicas < pods:
        larger = with_pods(led.cluster, targets, pods)
        start = Apply(
            larger,
            live["metadata"]["uid"],
            starts=name,
            fallback=fallback(led.cluster, targets, pods),
        )
        return acting(operation, start, ahead=ahead)
    pod = led.observed.pod(name)
    if pod is None or pod.is_deleting or pod.node is None:
        reason = f"waiting for {name}: {led.observed.why_unresponsive(name)}"
        return waiting(operation, reason, ahead=ahead, is_stuck=led.observed.is_stuck(name))
    return join(led, pod, Reason.SCALE_UP, ahead=ahead[1:])


def join(led: LedCluster, pod: PodView, kind: Reason, *, ahead: tuple[str, ...]) -> Step:
    """Add the pod's node as a learner."""
    assert pod.node is not None
    operation = Operation(kind, StepName.ADD_LEARNER, pod.name)
    if pod.node.cluster_id not in (None, led.cluster_id):
        reason = f"{names.claim(pod.name)} holds data of another cluster"
        return waiting(operation, reason, is_stuck=True)
    return acting(operation, led.add_learner(pod), ahead=ahead)


def _advance(led: LedCluster, learner: NodeMember) -> Step:
    """Promote a learner, wait for it, or remove it if it is no longer needed."""
    if len(led.voters) >= _voters_wanted(led):
        operation = Operation(Reason.SCALE_UP, StepName.REMOVE_LEARNER, learner.name)
        return acting(operation, led.remove(learner))
    pod = led.observed.pod(learner.name)
    if pod is not None and pod.node is not None and pod.node.member_id != learner.id:
        operation = Operation(
            Reason.SCALE_UP, StepName.REMOVE_LEARNER, learner.name
        )  # its volume was lost
        return acting(operation, led.remove(learner), ahead=(f"add {learner.name} again",))
    ahead = _others_ahead(led, learner.name)
    operation = Operation(Reason.SCALE_UP, StepName.PROMOTE_LEARNER, learner.name)
    if pod is not None and pod.is_ready and not pod.is_deleting and led.has_caught_up(learner):
        promote = PromoteLearner(call=led.call, pod=learner.name, member_id=learner.id)
        return acting(operation, promote, ahead=ahead)
    return await_learner(led, operation, learner, ahead=(f"promote {learner.name}", *ahead))


def await_learner(
    led: LedCluster, operation: Operation, learner: NodeMember, *, ahead: tuple[str, ...]
) -> Step:
    """Wait for a learner. If that may never end, a corrected spec can still restart pods."""
    name, pod = learner.name, led.pod_of(learner)
    if pod is not None and (pod.is_full or has_failed(led.cluster, led, pod)):
        reason = f"waiting for {name}: {why_failed(pod)}"
        return waiting(operation, reason, ahead=ahead, is_stuck=True)
    if pod is not None and learner.problem and pod.ready_seconds >= ERROR_SECONDS:
        problem = Fault(Reason.MEMBERS_UNHEALTHY, f"{name} cannot vote: {learner.problem}")
        step = waiting(operation, problem.message, ahead=ahead, is_stuck=True)
        return structs.replace(step, problem=problem)
    reason = f"waiting for {name} to catch up"
    return waiting(operation, reason, ahead=ahead, is_stuck=led.observed.is_stuck(name))


def _others_ahead(led: LedCluster, name: str) -> tuple[str, ...]:
    """Describe the additions that follow ``name``."""
    ordinal = names.ordinal_of(led.cluster.name, name) or 0
    later = (names.pod(led.cluster.name, i) for i in range(ordinal + 1, led.cluster.spec.replicas))
    members = {member.name for member in led.voters}
    return tuple(f"add {pod}" for pod in later if pod not in members)


# ---- down -----------------------------------------------------------------------------------


def scale_down(led: LedCluster) -> Step | None:
    voters, desired = led.voters, _voters_wanted(led)
    if desired == 0 or len(voters) <= desired:
        return None
    ahead = tuple(f"remove {member.name}" for member in reversed(voters[desired:-1]))
    return remove_voter(led, voters[-1], ahead)


def remove_voter(led: LedCluster, target: NodeMember, ahead: tuple[str, ...]) -> Step:
    """Return the next step of a removal, which never gives up a healthy quorum."""
    removal = (f"remove {target.name}", *ahead)
    if not led.can_lose(target):
        operation = Operation(Reason.SCALE_DOWN, StepName.DRAIN, target.name)
        reason = f"without {target.name} the healthy voters would not be a majority"
        return waiting(operation, reason, ahead=removal)
    if (shortage := led.lacking_space(target, is_removed=True)) is not None:
        operation = Operation(Reason.SCALE_DOWN, StepName.WAIT_FOR_SPACE, target.name)
        return waiting(operation, shortage, ahead=removal, is_stuck=True)
    if not led.observed.is_claim_terminating(target.name) and not led.keeps_data_without([target]):
        operation = Operation(Reason.SCALE_DOWN, StepName.DRAIN, target.name)
        reason = f"{target.name} holds the data, and the other members' claims are being deleted"
        return waiting(operation, reason, ahead=removal, is_stuck=True)
    if target.id == led.view.leader:
        operation = Operation(Reason.SCALE_DOWN, StepName.TRANSFER_LEADER, target.name)
        transfer = led.transfer_leadership(target)
        if transfer is None:
            reason = f"waiting for a voter that can take over leadership from {target.name}"
            return waiting(operation, reason, ahead=removal)
        return acting(operation, transfer, ahead=(f"drain {target.name}", *removal))
    pod = led.pod_of(target)
    if pod is None:
        return _remove_absent(led, target, ahead)
    operation = Operation(Reason.SCALE_DOWN, StepName.DRAIN, target.name)
    if not pod.is_draining and not pod.is_deleting:
        return acting(operation, led.drain(pod), ahead=removal)
    if pod.is_ready or not _has_left(pod):
        reason = f"waiting for {target.name} to leave the EndpointSlices"
        return waiting(operation, reason, ahead=removal)
    return acting(
        Operation(Reason.SCALE_DOWN, StepName.REMOVE_MEMBER, target.name),
        led.remove(target),
        ahead=ahead,
    )


def _remove_absent(led: LedCluster, target: NodeMember, ahead: tuple[str, ...]) -> Step:
    """Remove an unresponsive member, unless the leader is still in contact with it."""
    operation = Operation(Reason.SCALE_DOWN, StepName.REMOVE_MEMBER, target.name)
    if led.view.is_in_contact(target):
        reason = f"waiting for {target.name} to respond"
        return waiting(operation, reason, ahead=(f"remove {target.name}", *ahead))
    pod = led.observed.pod(target.name)
    if pod is not None and not _has_left(pod):
        reason = f"waiting for {target.name} to leave the EndpointSlices"
        return waiting(operation, reason, ahead=(f"remove {target.name}", *ahead))
    return acting(operation, led.remove(target), ahead=ahead)


def _has_left(pod: PodView) -> bool:
    """Return whether the pod has been out of the EndpointSlices long enough."""
    return not pod.is_routed and pod.routing_seconds >= ENDPOINTS_SECONDS
