"""Replace members that have lost their volume or their machine.

    volume lost     the pod reports a new member ID -> add it as a learner -> wait for it to
                    catch up -> swap it for the old ID in one joint configuration change
    machine lost    after `nodeFailure.replaceAfter`, record the claim and pod UIDs -> delete the
                    claim, then the pod -> continue as for a lost volume

Both need a quorum, and a machine is replaced only while all other voters are healthy. Decisions
rely on the leader and the API server, never on the operator's own connectivity.
"""

from collections.abc import Iterator

from raftkv_operator.model.machines import Finding
from raftkv_operator.model.objects import is_deleting, seconds_of, time_text
from raftkv_operator.model.observed import UNINITIALISED, NodeMember, PodView
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.spec import duration_seconds
from raftkv_operator.model.status import ReplacementRecord
from raftkv_operator.planner.actions import (
    Action,
    DeleteClaim,
    DiscardPod,
    RecordReplacement,
    ReplaceMember,
)
from raftkv_operator.planner.led_cluster import LedCluster
from raftkv_operator.planner.scaling import await_learner, join
from raftkv_operator.planner.spreading import is_movable
from raftkv_operator.planner.step import Operation, Step, StepName, acting, waiting

_HOUR_SECONDS = 3600.0


def replace_lost_members(led: LedCluster) -> Step | None:
    """Return the next step toward replacing the voters that have lost their data."""
    return _finish_replacement(led) or _replace_lost_volume(led) or _replace_lost_machine(led)


# ---- volume lost ----------------------------------------------------------------------------


def _finish_replacement(led: LedCluster) -> Step | None:
    """Advance a replacement learner, or remove it if it lost its volume too."""
    voters = {member.name: member for member in led.voters}
    for learner in led.learners:
        lost = voters.get(learner.name)
        if lost is None:
            continue
        pod = led.observed.pod(learner.name)
        if pod is not None and pod.node is not None and pod.node.member_id != learner.id:
            operation = Operation(Reason.REPLACE_MEMBER, StepName.REMOVE_LEARNER, learner.name)
            return acting(operation, led.remove(learner))
        operation = Operation(Reason.REPLACE_MEMBER, StepName.REPLACE_MEMBER, learner.name)
        if pod is not None and led.has_caught_up(learner):
            replace = ReplaceMember(
                call=led.call, pod=learner.name, member_id=lost.id, by=learner.id
            )
            return acting(operation, replace)
        ahead = (f"replace {lost.id} with {learner.id}",)
        return await_learner(led, operation, learner, ahead=ahead)
    return None


def _replace_lost_volume(led: LedCluster) -> Step | None:
    for voter in led.voters:
        pod = led.observed.pod(voter.name)
        if pod is None or pod.is_deleting or pod.node is None or pod.node.member_id == voter.id:
            continue
        if pod.node.cluster_id is None and pod.node.state != UNINITIALISED:
            continue  # the node has not read its volume yet
        if led.view.is_in_contact(voter):
            continue  # the voter is alive, so the pod's response is stale
        ahead = (f"replace {voter.id} with {pod.node.member_id}",)
        if not led.can_lose(voter):
            operation = Operation(Reason.REPLACE_MEMBER, StepName.ADD_LEARNER, voter.name)
            reason = f"the volume of {voter.name} is lost, and too few other voters respond"
            return waiting(operation, reason, ahead=ahead)
        return join(led, pod, Reason.REPLACE_MEMBER, ahead=ahead)
    return None


# ---- machine lost ---------------------------------------------------------------------------


def _replace_lost_machine(led: LedCluster) -> Step | None:
    for voter in led.voters:
        pod = led.observed.pod(voter.name)
        if led.view.is_in_contact(voter) or not _others_are_healthy(led, voter):
            continue
        record = _record_of(led, voter)
        if record is not None:
            return _delete_recorded(led, voter, record)
        if pod is not None and _is_lost(led, voter, pod):
            return _record(led, voter, pod)
    return None


def _others_are_healthy(led: LedCluster, lost: NodeMember) -> bool:
    return all(led.is_healthy(member) for member in led.voters if member.id != lost.id)


def _is_lost(led: LedCluster, voter: NodeMember, pod: PodView) -> bool:
    """Return whether the pod's machine has been down for `replaceAfter`.

    A response from the node overrides what the API server says. If the operator cannot see the
    machines, it assumes that a volume which has moved before is only waiting for one.
    """
    if pod.machine is None and not pod.facts.is_known_lost and is_movable(led.cluster, voter.id):
        return False
    after = led.cluster.spec.node_failure.replace_after
    return after is not None and pod.node is None and pod.lost_seconds >= duration_seconds(after)


def withheld_replacements(led: LedCluster) -> Iterator[str]:
    """Explain why `replaceAfter` has not replaced the voters that have no working machine."""
    after = led.cluster.spec.node_failure.replace_after
    for voter in () if after is None else led.voters:
        pod = led.observed.pod(voter.name)
        if pod is None or led.view.is_in_contact(voter):
            continue
        if _is_lost(led, voter, pod):
            if not _others_are_healthy(led, voter):
                yield f"{pod.name} is not replaced while another voter is unhealthy"
        elif (fact := pod.facts.is_lost) is None:
            continue
        elif fact.finding is Finding.YES:
            yield f"{pod.name} is replaced after {after}: {fact.why}"
        else:
            yield f"{pod.name} is not replaced for now: {fact.why}"


def _record_of(led: LedCluster, voter: NodeMember) -> ReplacementRecord | None:
    for record in led.cluster.status.replacements:
        if (record.pod, record.member_id) == (voter.name, voter.id):
            return record
    return None


def _record(led: LedCluster, voter: NodeMember, pod: PodView) -> Step:
    """Record the objects to delete before deleting any of them."""
    recent = recent_replacements(led.cluster.status.replacements, led.observed.now_seconds)
    operation = Operation(Reason.REPLACE_MEMBER, StepName.RECORD, voter.name)
    limit = led.cluster.spec.node_failure.max_per_hour
    if len(recent) >= limit:
        reason = f"{voter.name} is lost, but the limit nodeFailure.maxPerHour ({limit}) is reached"
        return waiting(operation, reason)
    claim = led.observed.claim_of(voter.name)
    record = ReplacementRecord(
        pod=voter.name,
        member_id=voter.id,
        pod_uid=pod.uid,
        claim_uid=None if claim is None else claim["metadata"]["uid"],
        at=time_text(led.observed.now_seconds),
    )
    ahead = (f"delete claim and pod of {voter.name}", f"add {voter.name} as a learner")
    return acting(operation, RecordReplacement((*recent, record)), ahead=ahead)


def _delete_recorded(led: LedCluster, voter: NodeMember, record: ReplacementRecord) -> Step | None:
    """Delete the claim, then the pod. In the other order, the new pod would reuse the claim."""
    pod = led.observed.pod(voter.name)
    claim = led.observed.claim_of(voter.name)
    actions: list[Action] = []
    if claim is not None and claim["metadata"]["uid"] == record.claim_uid:
        if not is_deleting(claim):
            if pod is None or not _is_lost(led, voter, pod):
                # The pod came back in time. The record remains for an hour, but must not cause a
                # deletion during a later restart.
                return None
            actions.append(DeleteClaim.of(claim, f"the machine of {voter.name} is down"))
        # An update may have replaced the recorded pod with one that waits for the same volume.
        if pod is not None and (pod.uid == record.pod_uid or pod.is_unschedulable):
            actions.append(DiscardPod(name=pod.name, uid=pod.uid))
    operation = Operation(Reason.REPLACE_MEMBER, StepName.DISCARD_POD, voter.name)
    ahead = (f"add {voter.name} as a learner", f"replace {voter.id}")
    if actions:
        return acting(operation, *actions, ahead=ahead)
    detail = "" if pod is None or pod.down_reason is None else f": {pod.down_reason}"
    return waiting(operation, f"waiting for {voter.name} on another machine{detail}", ahead=ahead)


def recent_replacements(
    records: tuple[ReplacementRecord, ...], now_seconds: float
) -> tuple[ReplacementRecord, ...]:
    """Return the records of the last hour, which count toward `maxPerHour`."""
    return tuple(
        record for record in records if now_seconds - seconds_of(record.at) < _HOUR_SECONDS
    )
