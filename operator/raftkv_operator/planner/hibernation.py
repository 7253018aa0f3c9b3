"""Hibernate (`replicas: 0`) and wake up. Pods are stopped and claims are kept.

The members are recorded first, which needs a leader. Without that record the operator would not
know which pods to start again.
"""

from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.observed import Observed
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.status import BootstrapMember
from raftkv_operator.planner.actions import RecordHibernation
from raftkv_operator.planner.led_cluster import LedCluster
from raftkv_operator.planner.step import Operation, Step, StepName, acting, waiting


def hibernate(cluster: Cluster, observed: Observed, led: LedCluster | None) -> Step:
    """Return the next step toward stopping all pods."""
    if cluster.status.hibernated:
        left = [pod.name for pod in observed.pods]
        if not left:
            return Step()
        operation = Operation(Reason.HIBERNATE, StepName.STOP_PODS)
        return waiting(operation, f"waiting for {', '.join(left)} to stop")
    operation = Operation(Reason.HIBERNATE, StepName.RECORD_MEMBERS)
    if led is None:
        return waiting(
            operation, "waiting for a leader, to record the members before stopping them"
        )
    if led.view.voters_outgoing:
        return waiting(operation, "waiting for a member replacement to finish")
    if not led.keeps_data_without(()):
        reason = "too many claims are being deleted: stopping the pods would lose the data"
        return waiting(operation, reason, is_stuck=True)
    members = tuple(
        BootstrapMember(pod=member.name, member_id=member.id)
        for member in (*led.voters, *led.learners)
    )
    return acting(operation, RecordHibernation(members), ahead=("stop all pods",))


def wake(cluster: Cluster, observed: Observed) -> Step | None:
    """Wait until the recorded members have a quorum again."""
    if not cluster.status.hibernated:
        return None
    unscheduled = {
        pod.name: f" ({pod.down_reason})" for pod in observed.pods if pod.is_unschedulable
    }
    pods = ", ".join(item.pod + unscheduled.get(item.pod, "") for item in cluster.status.hibernated)
    return waiting(Operation(Reason.WAKE, StepName.START_PODS), f"waiting for a quorum of {pods}")
