"""Change the storage class, by replacing one volume at a time.

    prove       scale up by an extra member, whose claim gets the new class
    replace     remove a member -> delete its claim, then its pod -> scale up into the gap
    finish      scale down -> delete the extra member's claim

Only the claims of former members are deleted, so the cluster never has fewer copies of its data
than `spec.replicas`. A full or unschedulable member may be behind, but never a majority.
`scaling.py` adds the members; this module decides what to take away.

Treating each volume as lost would be shorter, but would leave a voter without data, which stops a
cluster of one and uses up the spare of three. New pods ignore the extra member in their placement,
because they would otherwise pick among equally full machines, and could end up together.

A change starts when the spec's class differs from that of the StatefulSet, which the operator wrote
itself. Claims that had another class all along, such as adopted ones, start nothing.
"""

from msgspec import structs

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import is_deleting
from raftkv_operator.model.observed import NodeMember, Observed
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.spec import REPLICAS_MAX, StorageSpec
from raftkv_operator.model.status import StorageClassChange
from raftkv_operator.planner.actions import Action, DeleteClaim, RecordClassChange, StopPod
from raftkv_operator.planner.canary import Rollout, Stage
from raftkv_operator.planner.claims import (
    class_of,
    created_for,
    is_being_moved,
    is_stranded,
    needs_extra_member,
    with_wrong_class,
)
from raftkv_operator.planner.led_cluster import LedCluster
from raftkv_operator.planner.rolling import await_others, next_to_stop
from raftkv_operator.planner.scaling import remove_voter
from raftkv_operator.planner.step import Fault, Operation, Step, StepName, acting, waiting
from raftkv_operator.planner.storage import has_old_template
from raftkv_operator.resources.backup_job import scratch_class

_KIND = Reason.CHANGE_STORAGE_CLASS


def start_class_change(cluster: Cluster, observed: Observed) -> RecordClassChange | None:
    """Record a change of the class, before the new claim template hides it."""
    before, wanted = template_class(cluster, observed), cluster.spec.storage.storage_class_name
    if before in (None, wanted or "") or cluster.status.storage_class_change is not None:
        return None
    return RecordClassChange(StorageClassChange(), "a change of the storage class")


def template_class(cluster: Cluster, observed: Observed) -> str | None:
    """Return the class of new claims, or "" for the default one.

    The status remembers it, because the spec may change while the StatefulSet is being recreated.
    """
    live = observed.stateful_set(cluster.name)
    if live is None:
        return cluster.status.storage_class_name
    return created_for(live["spec"]["volumeClaimTemplates"][0])[1] or ""


def empty_former_member(led: LedCluster) -> Step | None:
    """Delete the claim and then the pod of a removed member, before scaling adds it again."""
    cluster, observed = led.cluster, led.observed
    if cluster.status.storage_class_change is None:
        return None
    voters = {member.name for member in led.voters}
    for name in with_wrong_class(cluster, observed):
        claim, pod = observed.claim_of(name), observed.pod(name)
        assert claim is not None
        if name in voters:
            continue
        if not (is_deleting(claim) or _can_spare_a_volume(led) or _is_abandoned_extra(led, name)):
            continue
        for learner in led.learners:
            if learner.name == name:  # it came back with its old volume, and may never catch up
                return acting(Operation(_KIND, StepName.REMOVE_LEARNER, name), led.remove(learner))
        actions: list[Action] = []
        if not is_deleting(claim):
            actions.append(DeleteClaim.of(claim, "it has the previous storage class"))
        if pod is not None and not pod.is_deleting:
            actions.append(StopPod(name=pod.name, uid=pod.uid))
        operation, ahead = (
            Operation(_KIND, StepName.DELETE_CLAIM, name),
            (f"add {name} as a learner",),
        )
        if actions:
            return acting(operation, *actions, ahead=ahead)
        reason = f"waiting for the deletion of {names.claim(name)}"
        return waiting(operation, reason, ahead=ahead, is_stuck=True)
    return None


def _can_spare_a_volume(led: LedCluster) -> bool:
    """Return whether the new class is proven, and `spec.replicas` voters have the data."""
    cluster, observed = led.cluster, led.observed
    voters = [member.name for member in led.voters]
    behind = [member for member in led.voters if not led.has_caught_up(member)]
    return (
        needs_extra_member(cluster, observed)
        and cluster.extra_member in voters
        and _is_template_new(cluster, observed)
        and len(voters) >= cluster.spec.replicas
        and all(member in _needing_rescue(led) for member in behind)
        and 2 * len(behind) < len(voters)
        and not any(map(observed.is_claim_terminating, voters))
    )


def _is_abandoned_extra(led: LedCluster, name: str) -> bool:
    """Return whether a scale-up needs the name of an extra member that can no longer start."""
    cluster, observed = led.cluster, led.observed
    return (
        name == cluster.extra_member
        and is_stranded(cluster, observed, name)
        and _is_template_new(cluster, observed)
        and all(map(led.has_caught_up, led.voters))
    )


def _needing_rescue(led: LedCluster) -> list[NodeMember]:
    """Return the voters that the move does not wait for, because it is what restores them."""
    stranded = [item for item in led.voters if is_stranded(led.cluster, led.observed, item.name)]
    return [*stranded, *_with_full_old_volume(led)]


def _with_full_old_volume(led: LedCluster) -> list[NodeMember]:
    return [
        member
        for member in led.voters
        if is_being_moved(led.cluster, led.observed, member.name)
        and led.view.is_in_contact(member)
        and (pod := led.pod_of(member)) is not None
        and (pod.is_full or not member.has_space)
    ]


def postpone_scaling(led: LedCluster) -> LedCluster:
    """Keep the cluster's size while scaling and the move would otherwise wait for each other."""
    cluster, voters = led.cluster, {member.name for member in led.voters}
    size = names.ordinal_of(cluster.name, cluster.extra_member or "") or len(voters)
    pods = [names.pod(cluster.name, ordinal) for ordinal in range(size)]
    # A removed member that returned with a full volume would never catch up.
    is_midway = cluster.extra_member in voters and any(
        is_being_moved(cluster, led.observed, name) for name in pods if name not in voters
    )
    # A scale-down never gives up the majority that has space.
    full = {member.name for member in _with_full_old_volume(led)}
    needs_space = 2 * len(full) < len(voters) and any(
        2 * len(full.intersection(pods[:count])) >= count
        for count in range(cluster.spec.replicas, size)
    )
    if cluster.spec.replicas == 0 or not (is_midway or needs_space):
        return led
    spec = structs.replace(cluster.spec, replicas=size)
    return structs.replace(led, cluster=structs.replace(cluster, spec=spec))


def _is_template_new(cluster: Cluster, observed: Observed) -> bool:
    live = observed.stateful_set(cluster.name)
    return live is not None and not is_deleting(live) and not has_old_template(cluster, observed)


def change_class(led: LedCluster, rollout: Rollout) -> Step | None:
    """Return the next step once scaling has nothing to do."""
    cluster, observed = led.cluster, led.observed
    if cluster.status.storage_class_change is None:
        return None
    if not _is_template_new(cluster, observed):
        reason = "waiting for the StatefulSet's new claim template"
        return waiting(Operation(_KIND, StepName.UPDATE_TEMPLATE), reason, is_stuck=True)
    if needs_extra_member(cluster, observed):
        if rollout.pinned and rollout.stage in (Stage.TRYING, Stage.HELD):
            # The next pod would get the previous template, and its volume one of the old machines.
            reason = "waiting for the new pod settings to work on one member"
            return waiting(Operation(_KIND, StepName.WAIT_FOR_POD), reason, is_stuck=True)
        return _remove_next(led)
    if cluster.extra_member is not None:
        return _discard_extra_member(led, cluster.extra_member)
    if not with_wrong_class(cluster, observed):
        return _record(None, "the end of the change of the storage class")
    extra = names.pod(cluster.name, cluster.spec.replicas)
    if (obstacle := _obstacle(led, extra)) is not None:
        text = f"the storage class cannot change yet: {obstacle}"
        return Step(problem=Fault(Reason.STORAGE_CLASS_BLOCKED, text))
    return _record(StorageClassChange(extra_member=extra), f"{extra} as an extra member")


def _record(change: StorageClassChange | None, why: str) -> Step:
    return acting(Operation(_KIND, StepName.RECORD), RecordClassChange(change, why))


def _obstacle(led: LedCluster, extra: str) -> str | None:
    cluster = led.cluster
    if cluster.spec.replicas >= REPLICAS_MAX:
        return f"it needs an extra voter, and {REPLICAS_MAX} are the limit. Scale down first"
    if led.observed.claim_of(extra) is not None:
        return (
            f"the extra member {extra} needs a new volume, but a scale-down has left its claim. To "
            f"delete that data: kubectl -n {cluster.namespace} delete pvc {names.claim(extra)}"
        )
    return _absent_voters(led)


def _absent_voters(led: LedCluster) -> str | None:
    excused = _needing_rescue(led)
    awaited = [member for member in led.voters if member not in excused]
    absent = [member.name for member in awaited if not led.view.is_in_contact(member)]
    return f"the leader has no contact with {', '.join(absent)}" if absent else None


def _remove_next(led: LedCluster) -> Step:
    """Remove the next member whose volume has the wrong class. The leader goes last."""
    wrong = with_wrong_class(led.cluster, led.observed)
    target = next_to_stop(led, [member for member in led.voters if member.name in wrong])
    order = (target.name, *(name for name in reversed(wrong) if name != target.name))
    ahead = tuple(f"replace the volume of {name}" for name in order)
    step = await_others(led, target, ahead, excused=_needing_rescue(led))
    obstacle = _absent_voters(led) or _terminating_claims(led, target.name)
    if step is None and obstacle is not None:
        step = waiting(Operation(_KIND, StepName.WAIT_FOR_POD), obstacle, ahead=ahead)
    if step is not None:  # a corrected spec may have to restart the member first
        return structs.replace(step, is_stuck=True).part_of(_KIND)
    return remove_voter(led, target, ahead).part_of(_KIND)


def _terminating_claims(led: LedCluster, target: str) -> str | None:
    others = (member.name for member in led.voters if member.name != target)
    claims = [names.claim(name) for name in others if led.observed.is_claim_terminating(name)]
    return f"these claims are being deleted: {', '.join(claims)}" if claims else None


def _discard_extra_member(led: LedCluster, extra: str) -> Step:
    """Delete the extra member's claim, whatever `whenScaled` says, and forget the member."""
    claim = led.observed.claim_of(extra)
    is_regular = any(member.name == extra for member in led.voters)  # `spec.replicas` has grown
    operation = Operation(_KIND, StepName.DELETE_CLAIM, extra)
    if not is_regular and led.observed.pod(extra) is not None:
        return waiting(operation, f"waiting for {extra} to stop", is_stuck=True)
    if is_regular or claim is None:
        return _record(StorageClassChange(), f"that {extra} is no longer an extra member")
    if is_deleting(claim):
        reason = f"waiting for the deletion of {names.claim(extra)}"
        return waiting(operation, reason, is_stuck=True)
    return acting(operation, DeleteClaim.of(claim, "the extra member has left"))


def backup_storage(cluster: Cluster, observed: Observed) -> StorageSpec | None:
    """Keep the backups' scratch volumes on the previous class for as long as a member uses it.

    The new class may be misspelled, but the previous one may also be retired. So backups that
    cannot start because of it get the new class, and keep it.
    """
    wrong = with_wrong_class(cluster, observed) if cluster.status.storage_class_change else ()
    if not wrong:
        return None
    storage = cluster.spec.storage
    cron_job = observed.get("CronJob", names.backup_job(cluster.name))
    if cron_job is not None and scratch_class(cron_job) == storage.storage_class_name:
        return None
    _, previous = created_for(observed.claims[names.claim(wrong[0])])
    if previous in observed.refused_classes:
        return None
    return structs.replace(storage, storage_class_name=previous)


def classes_kept(cluster: Cluster, observed: Observed) -> str | None:
    """Describe the volumes that have another class than the spec's, although nothing changes it."""
    if cluster.status.storage_class_change is not None:
        return None
    wanted, found = cluster.spec.storage.storage_class_name or None, set()
    for ordinal in range(cluster.spec.replicas):
        claim = observed.claim_of(names.pod(cluster.name, ordinal))
        if claim is not None and wanted not in (created_for(claim)[1], class_of(claim)):
            found.add(class_of(claim) or '""')
    if not found:
        return None
    return (
        f"existing volumes keep the class {', '.join(sorted(found))}. To replace them, set "
        "storage.storageClassName to that class, and then to the new one"
    )
