"""Members whose volume is lost, and members lost with their machine: replaced by a new member.

Called by the planner. Pure.

    volume lost     the pod's node answers under another id -> learner -> caught up -> one joint
                    step lets it vote in the place of the old id
    machine lost    (`nodeFailure.replaceAfter`) recorded with the uids of claim and pod -> claim,
                    then pod deleted -> its volume is lost, as above

Only while a quorum lives, and a machine is given up only while all other voters do. What
counts is what the leader hears and what the API server says of the pod, never a connection of our
own. Nothing is removed before the learner has caught up.
"""

from raftkv_operator.model import names
from raftkv_operator.model.api import ReplacementRecord, duration_seconds
from raftkv_operator.model.objects import is_deleting, seconds_of, time_text
from raftkv_operator.model.observed import UNINITIALISED, NodeMember, PodView
from raftkv_operator.planner.actions import (
    Action,
    DeleteClaim,
    DiscardPod,
    RecordReplacement,
    ReplaceMember,
)
from raftkv_operator.planner.led_cluster import Change, LedCluster, Operation, acting, waiting
from raftkv_operator.planner.scaling import join

REPLACE_MEMBER = "ReplaceMember"
_HOUR_SECONDS = 3600.0


def heal(led: LedCluster) -> Change | None:
    """The next step toward a full set of voters with data."""
    return _finish_replacement(led) or _replace_lost_volume(led) or _give_up_machine(led)


# ---- volume lost ----------------------------------------------------------------------------


def _finish_replacement(led: LedCluster) -> Change | None:
    """A learner in the place of a voter: goes on, or is removed when it was lost as well."""
    voters = {member.name: member for member in led.voters}
    for learner in led.learners:
        lost = voters.get(learner.name)
        if lost is None:
            continue
        pod = led.observed.pod(learner.name)
        if pod is not None and pod.node is not None and pod.node.member_id != learner.id:
            operation = Operation(REPLACE_MEMBER, "RemoveLearner", learner.name)
            return acting(operation, led.remove(learner))
        operation = Operation(REPLACE_MEMBER, "ReplaceMember", learner.name)
        if pod is not None and led.has_caught_up(learner):
            replace = ReplaceMember(
                call=led.call, pod=learner.name, member_id=lost.id, by=learner.id
            )
            return acting(operation, replace)
        ahead = (f"replace {lost.id} by {learner.id}",)
        return waiting(operation, f"waiting for {learner.name} to catch up", ahead=ahead)
    return None


def _replace_lost_volume(led: LedCluster) -> Change | None:
    for voter in led.voters:
        pod = led.observed.pod(voter.name)
        if pod is None or pod.is_deleting or pod.node is None or pod.node.member_id == voter.id:
            continue
        if pod.node.cluster_id is None and pod.node.state != UNINITIALISED:
            continue  # it does not know yet what its volume holds
        if led.is_healthy(voter):
            continue  # it lives elsewhere: the pod's answer is about to change
        ahead = (f"replace {voter.id} by {pod.node.member_id}",)
        if not led.can_lose(voter):
            operation = Operation(REPLACE_MEMBER, "AddLearner", voter.name)
            reason = f"the volume of {voter.name} is lost, and too few other voters answer"
            return waiting(operation, reason, ahead=ahead)
        return join(led, pod, REPLACE_MEMBER, ahead=ahead)
    return None


# ---- machine lost ---------------------------------------------------------------------------


def _give_up_machine(led: LedCluster) -> Change | None:
    for voter in led.voters:
        pod = led.observed.pod(voter.name)
        if led.is_healthy(voter) or not _others_are_well(led, voter):
            continue
        record = _record_of(led, voter)
        if record is not None:
            return _delete_what_was_recorded(led, voter, record)
        if pod is not None and _is_lost(led, pod):
            return _record(led, voter, pod)
    return None


def _others_are_well(led: LedCluster, lost: NodeMember) -> bool:
    return all(led.is_healthy(member) for member in led.voters if member.id != lost.id)


def _is_lost(led: LedCluster, pod: PodView) -> bool:
    """Without its machine for as long as the user bears, by the API server, and without an answer.

    An answer of its node says otherwise, whatever the API server says.
    """
    after = led.cluster.spec.node_failure.replace_after
    return after is not None and pod.node is None and pod.lost_seconds >= duration_seconds(after)


def _record_of(led: LedCluster, voter: NodeMember) -> ReplacementRecord | None:
    for record in led.cluster.status.replacements:
        if (record.pod, record.member_id) == (voter.name, voter.id):
            return record
    return None


def _record(led: LedCluster, voter: NodeMember, pod: PodView) -> Change:
    """What will be deleted is written down before anything is."""
    recent = recent_replacements(led.cluster.status.replacements, led.observed.now_seconds)
    operation = Operation(REPLACE_MEMBER, "Record", voter.name)
    limit = led.cluster.spec.node_failure.max_per_hour
    if len(recent) >= limit:
        reason = f"{voter.name} is lost, but {limit} a hour is the limit of nodeFailure.maxPerHour"
        return waiting(operation, reason)
    claim = led.observed.claims.get(names.claim(voter.name))
    record = ReplacementRecord(
        pod=voter.name,
        member_id=voter.id,
        pod_uid=pod.uid,
        claim_uid=None if claim is None else claim["metadata"]["uid"],
        at=time_text(led.observed.now_seconds),
    )
    ahead = (f"delete claim and pod of {voter.name}", f"add {voter.name} as a learner")
    return acting(operation, RecordReplacement((*recent, record)), ahead=ahead)


def _delete_what_was_recorded(
    led: LedCluster, voter: NodeMember, record: ReplacementRecord
) -> Change | None:
    """The claim first, then the pod: the other order brings the old disk back."""
    pod = led.observed.pod(voter.name)
    claim = led.observed.claims.get(names.claim(voter.name))
    actions: list[Action] = []
    if claim is not None and claim["metadata"]["uid"] == record.claim_uid:
        if not is_deleting(claim):
            if pod is None or not _is_lost(led, pod):
                # It came back in time. The record stays for an hour, but is no leave to delete
                # the claim of a pod that is restarted meanwhile.
                return None
            why = f"{voter.name} is lost with its machine"
            name = claim["metadata"]["name"]
            actions.append(DeleteClaim(name=name, uid=claim["metadata"]["uid"], why=why))
        if pod is not None and pod.uid == record.pod_uid:
            actions.append(DiscardPod(name=pod.name, uid=pod.uid))
    operation = Operation(REPLACE_MEMBER, "DiscardPod", voter.name)
    ahead = (f"add {voter.name} as a learner", f"replace {voter.id}")
    if actions:
        return acting(operation, *actions, ahead=ahead)
    trouble = "" if pod is None or pod.trouble is None else f": {pod.trouble}"
    return waiting(operation, f"waiting for {voter.name} on another machine{trouble}", ahead=ahead)


def recent_replacements(
    records: tuple[ReplacementRecord, ...], now_seconds: float
) -> tuple[ReplacementRecord, ...]:
    """Those of the last hour, which count for `maxPerHour`."""
    return tuple(
        record for record in records if now_seconds - seconds_of(record.at) < _HOUR_SECONDS
    )
