"""Rolling restarts that fail no requests.

A pod is outdated if its template hash differs from the spec's. Unready pods are replaced first,
then followers one at a time, and the leader last, after a leadership transfer. The restart of a
ready pod waits until all other voters are healthy, caught up and receiving traffic, and `canary.py`
decides how far an untested template may spread.
"""

from collections.abc import Collection

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import annotations_of
from raftkv_operator.model.observed import NodeMember, Observed, PodView
from raftkv_operator.model.pod_status import LASTING_SECONDS
from raftkv_operator.model.reasons import Reason
from raftkv_operator.planner.actions import ReplacePod, StopPod
from raftkv_operator.planner.canary import Rollout, Stage, first_to_replace, is_broken
from raftkv_operator.planner.encryption import has_plain_connection
from raftkv_operator.planner.led_cluster import LedCluster, why_not_serving
from raftkv_operator.planner.pods import is_current, is_starting, is_voting, restarting, voter_names
from raftkv_operator.planner.step import Operation, Step, StepName, acting, waiting
from raftkv_operator.resources.stateful_set import live_template_hash, template_hash


def outdated_pods(cluster: Cluster, observed: Observed) -> list[PodView]:
    """Return the pods that need a restart."""
    live = observed.stateful_set(cluster.name)
    current = template_hash(cluster)
    if live is None or live_template_hash(live) != current:
        return []  # update the template first, or a restarted pod would still be outdated
    # `kubectl rollout restart statefulset` is equivalent to `restartAt`.
    requested = annotations_of(live["spec"]["template"]).get(names.ANNOTATION_RESTARTED_AT)
    return [
        pod
        for pod in observed.pods
        if not is_current(cluster, pod)
        or (requested is not None and pod.restarted_at != requested)
        or has_plain_connection(cluster, observed, pod)
    ]


def replace_broken_pods(
    cluster: Cluster, observed: Observed, led: LedCluster | None, rollout: Rollout
) -> tuple[ReplacePod, ...]:
    """Replace the outdated, unready pods whose nodes do not vote. This needs no quorum."""
    needed = _needed(cluster, observed) if led is None else frozenset()
    return tuple(
        ReplacePod(pod.name, pod.uid)
        for pod in _replaceable(cluster, observed, led, rollout)
        if not pod.is_deleting
        and not pod.is_ready
        and pod.name not in needed
        and (led is not None or not observed.is_claim_terminating(pod.name))
        and not is_voting(led, pod)
    )


def replace_unready_voter(
    cluster: Cluster, observed: Observed, led: LedCluster | None, rollout: Rollout
) -> Step | None:
    """Replace one outdated pod whose node votes although the pod is unready.

    It needs no drain, because the Service sends it nothing.
    """
    pod = first_to_replace(cluster, observed, led, _replaceable(cluster, observed, led, rollout))
    if pod is None:
        return None
    operation = Operation(Reason.ROLLING_RESTART, StepName.REPLACE_POD, pod.name)
    return acting(operation, ReplacePod(pod.name, pod.uid))


def await_restart(cluster: Cluster, observed: Observed) -> Step | None:
    """Keep the operation open while a planned restart leaves one or two voters without a leader."""
    recorded, voters = cluster.status.operation, voter_names(cluster, None)
    if recorded is None or recorded.type != Reason.ROLLING_RESTART or len(voters) > 2:
        return None
    name = recorded.target or ""
    pod = observed.pod(name)
    is_returning = pod is not None and is_starting(cluster, None, pod)
    if not is_returning and name not in restarting(observed, voters):
        return None
    operation = Operation(Reason.ROLLING_RESTART, StepName.WAIT_FOR_POD, name)
    why = why_not_serving(observed, name)
    return waiting(operation, f"waiting for {name} to serve again: {why}")


def _replaceable(
    cluster: Cluster, observed: Observed, led: LedCluster | None, rollout: Rollout
) -> list[PodView]:
    """Return the pods that would be better off with the StatefulSet's present template."""
    # Without a leader, a node whose files were deleted may have the last copy of the data.
    copies = [pod.name for pod in observed.pods if pod.node and pod.node.has_lost_files]
    spared = {*rollout.pinned, *(copies if led is None else ())}
    outdated = [pod for pod in outdated_pods(cluster, observed) if pod.name not in spared]
    if rollout.is_proven:
        return outdated
    if rollout.stage is Stage.OFFERED:
        return [pod for pod in outdated if pod == rollout.candidate]
    live, working = observed.stateful_set(cluster.name), template_hash(rollout.working)
    if live is None or live_template_hash(live) != working:
        return []
    kept = () if rollout.stage is Stage.STOPPED else rollout.canaries[:1]
    return [
        pod
        for pod in observed.pods
        if pod.template_hash != working
        and pod not in kept
        and (led is not None or pod.name not in copies)
        and ((pod.is_stuck and pod.node is None) or is_broken(cluster, led, pod))
    ]


def _needed(cluster: Cluster, observed: Observed) -> frozenset[str]:
    """Return the pods that an unconfirmed leader is in contact with.

    They may form its quorum even though the operator cannot reach them.
    """
    record = cluster.status.bootstrap
    view = None if record is None else observed.leader_view(record.cluster_id)
    if view is None:
        return frozenset()
    return frozenset(member.name for member in view.members if view.is_in_contact(member))


def roll(led: LedCluster, rollout: Rollout) -> Step | None:
    """Return the next step of the rolling restart."""
    if rollout.stage is Stage.STOPPED:
        return None
    if rollout.stage in (Stage.WAITING, Stage.TRYING, Stage.HELD) or rollout.candidate is not None:
        return _wait_for_canary(led, rollout)
    outdated = {pod.name for pod in outdated_pods(led.cluster, led.observed)} - set(rollout.pinned)
    candidates = [member for member in led.voters if member.name in outdated]
    non_voters = [name for name in sorted(outdated) if name not in _names(candidates)]
    if not outdated:
        return _wait_for_pinned(rollout) or _wait_for_the_last(led)
    if not candidates:
        # Pods without a voter can be restarted in any order.
        non_voter = led.observed.pod(non_voters[0])
        assert non_voter is not None
        operation = Operation(Reason.ROLLING_RESTART, StepName.RESTART_POD, non_voter.name)
        if non_voter.is_deleting:
            return waiting(operation, f"waiting for {non_voter.name}: terminating")
        return acting(operation, StopPod(name=non_voter.name, uid=non_voter.uid))
    target = next_to_stop(led, candidates)
    ahead = tuple(f"restart {name}" for name in _order(led, candidates) if name != target.name)
    first = _announcement(led, target, ahead)
    if first is not None:
        return first
    then = (f"restart {target.name}", *ahead)
    return await_others(led, target, then) or restart(led, target, ahead)


def await_others(
    led: LedCluster,
    target: NodeMember | None,
    ahead: tuple[str, ...],
    *,
    excused: Collection[NodeMember] = (),
) -> Step | None:
    """Wait until all voters but ``target`` and the ``excused`` ones serve."""
    for member in led.voters:
        if member != target and member not in excused and not led.serves(member):
            operation = Operation(Reason.ROLLING_RESTART, StepName.WAIT_FOR_POD, member.name)
            why = why_not_serving(led.observed, member.name)
            reason = f"waiting for {member.name} to serve again: {why}"
            return waiting(operation, reason, ahead=ahead)
    return None


def _wait_for_canary(led: LedCluster, rollout: Rollout) -> Step | None:
    """Wait for the canary to work, or for the voters that keep the trial from starting."""
    awaited = [
        *(pod.name for pod in (*rollout.canaries, rollout.candidate) if pod is not None),
        *(member.name for member in led.voters if not led.serves(member)),
    ]
    remaining = [
        member
        for member in led.voters
        if (pod := led.observed.pod(member.name)) is not None and not is_current(led.cluster, pod)
    ]
    name = awaited[0]
    pod = led.observed.pod(name)
    reason = f"waiting for {name} to serve again: {why_not_serving(led.observed, name)}"
    if pod is not None and pod.is_ready and rollout.stage is Stage.TRYING:
        reason = f"waiting for {name} to stay up for at least {LASTING_SECONDS:g} s"
        reason += "" if pod.recent_exit is None else f": {pod.recent_exit}"
    return waiting(
        Operation(Reason.ROLLING_RESTART, StepName.WAIT_FOR_POD, name),
        reason,
        ahead=tuple(f"restart {each}" for each in _order(led, remaining)),
    )


def restart(led: LedCluster, target: NodeMember, ahead: tuple[str, ...]) -> Step:
    """Transfer leadership, drain, then stop the pod. All other voters are serving."""
    pod = led.pod_of(target)
    then = (f"restart {target.name}", *ahead)
    if pod is None or pod.is_deleting:
        operation = Operation(Reason.ROLLING_RESTART, StepName.RESTART_POD, target.name)
        why = why_not_serving(led.observed, target.name)
        return waiting(operation, f"waiting for {target.name}: {why}", ahead=ahead)
    if led.observed.is_claim_terminating(target.name) and len(led.voters) < 3:
        operation = Operation(Reason.ROLLING_RESTART, StepName.RESTART_POD, target.name)
        reason = (
            f"the claim of {target.name} is being deleted, and a restart would lose its data: "
            "scale up to 3 first"
        )
        return waiting(operation, reason, ahead=ahead, is_stuck=True)
    if (shortage := led.lacking_space(target)) is not None:
        operation = Operation(Reason.ROLLING_RESTART, StepName.WAIT_FOR_SPACE, target.name)
        return waiting(operation, shortage, ahead=then, is_stuck=True)
    if target.id == led.view.leader and len(led.voters) > 1:
        operation = Operation(Reason.ROLLING_RESTART, StepName.TRANSFER_LEADER, target.name)
        transfer = led.transfer_leadership(target)
        if transfer is None:
            return waiting(operation, f"no voter can take over leadership from {target.name}")
        return acting(operation, transfer, ahead=then)
    if not pod.is_draining:
        return acting(
            Operation(Reason.ROLLING_RESTART, StepName.DRAIN, target.name),
            led.drain(pod),
            ahead=then,
        )
    stop = StopPod(name=pod.name, uid=pod.uid)
    return acting(
        Operation(Reason.ROLLING_RESTART, StepName.RESTART_POD, target.name), stop, ahead=ahead
    )


def _announcement(led: LedCluster, target: NodeMember, ahead: tuple[str, ...]) -> Step | None:
    """Warn before the restart that requests will be delayed with fewer than three voters."""
    recorded = led.cluster.status.operation
    if len(led.voters) > 2 or (recorded is not None and recorded.type == Reason.ROLLING_RESTART):
        return None
    operation = Operation(Reason.ROLLING_RESTART, StepName.ANNOUNCE, target.name)
    voters = "one voter" if len(led.voters) == 1 else "two voters"
    reason = f"with {voters}, requests wait while a pod restarts"
    return waiting(operation, reason, ahead=(f"restart {target.name}", *ahead))


def _wait_for_the_last(led: LedCluster) -> Step | None:
    """Keep the operation open until the last restarted pod is serving."""
    recorded = led.cluster.status.operation
    if recorded is None or recorded.type != Reason.ROLLING_RESTART:
        return None
    return await_others(led, None, ())


def _wait_for_pinned(rollout: Rollout) -> Step | None:
    for name, why in rollout.pinned.items():
        operation = Operation(Reason.ROLLING_RESTART, StepName.WAIT_FOR_POD)
        return waiting(operation, f"{name} is not restarted: {why}", is_stuck=True)
    return None


def next_to_stop(led: LedCluster, candidates: list[NodeMember]) -> NodeMember:
    """Return the member whose restart is in progress, or else the next one."""
    for member in candidates:
        pod = led.observed.pod(member.name)
        if pod is not None and (pod.is_draining or pod.is_deleting):
            return member
    first = _order(led, candidates)[0]
    return next(member for member in candidates if member.name == first)


def _order(led: LedCluster, candidates: list[NodeMember]) -> list[str]:
    """Order the restarts: members that do not serve, those without space, followers, the leader.

    Equals go by descending ordinal.
    """

    def rank(member: NodeMember) -> tuple[bool, ...]:
        is_leader = member.id == led.view.leader
        return is_leader or led.serves(member), member.has_space, is_leader

    descending = candidates[::-1]
    return _names(sorted(descending, key=rank))


def _names(members: list[NodeMember]) -> list[str]:
    return [member.name for member in members]
