"""Replace members that have lost their volume or their machine.

    volume lost     the pod reports a new member ID -> add it as a learner -> wait for it to
                    catch up -> swap it for the old ID in one joint configuration change
    machine lost    `lost_machines.py` deletes the claim -> continue as for a lost volume

Both need a quorum. Decisions rely on the leader and the API server, never on the operator's own
connectivity.
"""

from raftkv_operator.model.observed import UNINITIALISED
from raftkv_operator.model.reasons import Reason
from raftkv_operator.planner import lost_machines
from raftkv_operator.planner.actions import (
    ReplaceMember,
)
from raftkv_operator.planner.led_cluster import LedCluster
from raftkv_operator.planner.scaling import await_learner, join
from raftkv_operator.planner.step import Operation, Step, StepName, acting, waiting


def replace_lost_members(led: LedCluster) -> Step | None:
    """Return the next step toward replacing the voters that have lost their data."""
    return (
        lost_machines.give_up_voter(led)  # first, because its replacement may be lost as well
        or _finish_replacement(led)
        or _replace_lost_volume(led)
        or lost_machines.await_new_machine(led)
    )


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
