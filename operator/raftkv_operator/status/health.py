"""The two conditions that say whether clients are served, and what needs attention."""

from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.observed import DISK_FULL, Observed
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.status import ConditionStatus, ConditionType
from raftkv_operator.planner.bootstrap import (
    Adoptable,
    Foreign,
    Formed,
    Fresh,
    TargetLost,
    Unconfirmed,
    Waiting,
)
from raftkv_operator.planner.led_cluster import why_not_serving
from raftkv_operator.planner.lost_machines import withheld_replacements
from raftkv_operator.planner.plan import Plan
from raftkv_operator.planner.pods import ERROR_SECONDS, has_failed, is_starting, why_failed
from raftkv_operator.planner.problems import node_errors
from raftkv_operator.planner.step import Fault
from raftkv_operator.status.members import Membership
from raftkv_operator.status.verdict import Verdict, false, true

_AVAILABLE = ConditionType.AVAILABLE


def available(
    cluster: Cluster,
    observed: Observed,
    plan: Plan,
    problems: tuple[Fault, ...],
    membership: Membership,
) -> Verdict:
    """Available: the Service has an endpoint at which clients can read and write."""
    match plan.formation:
        case Formed():
            verdict = (
                _leaderless(cluster, observed, problems, membership)
                if membership.leader is None
                else _led(observed, membership)
            )
            operation = plan.operation
            is_restart = operation is not None and operation.type == Reason.ROLLING_RESTART
            is_planned = is_restart and membership.voters <= 2 and not problems
            if is_planned and verdict.status is ConditionStatus.FALSE:
                text = "a pod restarts, and with fewer than three voters, requests wait for it"
                return false(_AVAILABLE, Reason.ROLLING_RESTART, text)
            return verdict
        case Foreign(message=message):
            return false(_AVAILABLE, Reason.FOREIGN_DATA, message)
        case TargetLost(message=message):
            return false(_AVAILABLE, Reason.BOOTSTRAP_TARGET_LOST, message)
        case Waiting(reason=reason, message=message):
            conflict = next(
                (item for item in problems if item.reason == Reason.NAME_CONFLICT), None
            )
            if conflict is not None:
                return false(_AVAILABLE, conflict.reason, conflict.message)
            return false(_AVAILABLE, reason, message)
        case Unconfirmed(record=record) if record.restored:
            text = f"restoring a backup into {record.members[0].pod}"
            return false(_AVAILABLE, Reason.RESTORING, text)
        case Fresh() | Adoptable() | Unconfirmed():
            return false(
                _AVAILABLE, Reason.BOOTSTRAPPING, "the initial members are forming the cluster"
            )


def _led(observed: Observed, membership: Membership) -> Verdict:
    """Assess a cluster that has a leader by its endpoints and by the nodes' own verdicts."""
    routed = [pod for pod in observed.pods if pod.is_routed]
    errors = [*node_errors(observed.pods), *node_errors(observed.pods, delays=True)]
    if not routed:
        causes = ", ".join(
            f"{pod.name} ({why_not_serving(observed, pod.name)})" for pod in observed.pods
        )
        text = f"a leader is elected, but the Service has no ready pod: {causes}"
        return false(_AVAILABLE, Reason.NO_ENDPOINTS, text)
    failing = [pod for pod in routed if pod.node is not None and pod.node.errors]
    healthy = sum(member.voter and member.healthy for member in membership.members)
    lacks_majority = bool(membership.impaired) and healthy <= membership.voters // 2
    if errors and (len(failing) == len(routed) or lacks_majority):
        text = f"a leader is elected, but requests fail: {errors[0].message}"
        return false(_AVAILABLE, errors[0].reason, text)
    if failing:
        text = f"reads and writes are served, but not by {', '.join(pod.name for pod in failing)}"
        return true(_AVAILABLE, Reason.SERVING, text)
    return true(_AVAILABLE, Reason.SERVING, "a leader is elected: reads and writes are served")


def _leaderless(
    cluster: Cluster, observed: Observed, problems: tuple[Fault, ...], membership: Membership
) -> Verdict:
    """Explain why there is no leader: an election, a lost quorum or hibernation."""
    found = {item.reason: item.message for item in problems}
    if Reason.VOLUMES_LOST in found:
        return false(_AVAILABLE, Reason.QUORUM_LOST, found[Reason.VOLUMES_LOST])
    if cluster.spec.replicas == 0 and cluster.status.hibernated:
        text = "spec.replicas is 0: the pods are stopped"
        if Reason.CLAIMS_MISSING not in found:
            text += " and the data is kept"
        return false(_AVAILABLE, Reason.HIBERNATED, text)
    if cluster.status.hibernated:
        return false(_AVAILABLE, Reason.WAKING, "the recorded members are starting")
    if DISK_FULL in found and all(member.healthy for member in membership.members):
        return false(_AVAILABLE, DISK_FULL, f"there is no leader: {found[DISK_FULL]}")
    if membership.cut_off is not None:
        return false(_AVAILABLE, Reason.PEERS_UNREACHABLE, membership.cut_off.message)
    if membership.unreached and any(pod.is_routed for pod in observed.pods):
        unreached = ", ".join(membership.unreached)
        text = f"the voters pass their probes, but the operator cannot reach {unreached}"
        return true(_AVAILABLE, Reason.SERVING, text)
    voters = [member for member in membership.members if member.voter]
    missing = [member.name for member in voters if not member.healthy]
    responding, needed = len(voters) - len(missing), len(voters) // 2 + 1
    if responding >= needed:
        return false(_AVAILABLE, Reason.ELECTING, "the voters are electing a leader")
    text = (
        f"{responding} of {len(voters)} voters of {cluster.name} respond; "
        f"needed: {needed}; missing: {', '.join(missing)}"
    )
    if cluster.status.recovery is not None:
        text += "; if they cannot return, see status.recovery"
    return false(_AVAILABLE, Reason.QUORUM_LOST, text)


def degraded(
    cluster: Cluster,
    observed: Observed,
    plan: Plan,
    problems: tuple[Fault, ...],
    membership: Membership,
) -> Verdict:
    """Degraded: something needs attention. The reason is that of the first problem."""
    found = list(problems)
    if not cluster.status.hibernated:  # or waking
        found += _member_problems(cluster, observed, plan, membership)
    elif membership.cut_off is not None:
        found.append(Fault(Reason.PEERS_UNREACHABLE, membership.cut_off.message))
    if not any(item.reason in (Reason.UPDATE_STALLED, Reason.POD_NOT_RUNNING) for item in found):
        voters = (
            ()
            if cluster.status.hibernated
            else [item.name for item in membership.members if item.voter]
        )
        for pod in observed.pods:
            if pod.awaits_machine and pod.name not in voters:
                continue  # no running member is lost, and Progressing says what the pod waits for
            why = why_failed(pod)
            if has_failed(cluster, plan.led, pod) and not any(
                _says(item, pod.name, why) for item in found
            ):
                state = "running" if pod.node is None else "ready"
                found.append(Fault(Reason.POD_NOT_RUNNING, f"{pod.name} is not {state}: {why}"))
    if found:
        text = "; ".join(item.message for item in found)
        return true(ConditionType.DEGRADED, found[0].reason, text)
    return false(ConditionType.DEGRADED, Reason.HEALTHY, "no known problems")


def _says(fault: Fault, name: str, why: str) -> bool:
    return name in fault.message and why in fault.message


def _member_problems(
    cluster: Cluster, observed: Observed, plan: Plan, membership: Membership
) -> list[Fault]:
    """Report the members that are cut off, unreachable or behind, each of them once."""
    expected = _expected(cluster, observed, plan, membership)
    found, reported = [], expected | observed.quarantined  # which report their own problem
    cut_off = membership.cut_off
    if cut_off is not None and not _is_due_to_restart(cluster, observed, plan, cut_off.pods):
        found.append(Fault(Reason.PEERS_UNREACHABLE, cut_off.message))
        reported.update(cut_off.pods)
    silent = {
        member.name: observed.why_unresponsive(member.name)
        for member in membership.members
        if not member.healthy and member.name not in {*reported, *membership.impaired}
    }
    if silent:
        observer = "the leader" if membership.leader is not None else "the operator"
        listed = ", ".join(f"{name} ({why})" if why else name for name, why in silent.items())
        withheld = () if plan.led is None else withheld_replacements(plan.led)
        text = "; ".join((f"{observer} cannot reach {listed}", *withheld))
        found.append(Fault(Reason.MEMBERS_UNHEALTHY, text))
    if membership.leader is None:
        return found  # every node is behind, which explains nothing
    # A change may delay any member for a moment, and a new pod for as long as it takes to start.
    patience = ERROR_SECONDS if _target(plan) else 0.0
    delayed = [
        pod
        for pod in observed.pods
        if pod.unready_seconds >= patience
        and not (pod.name in expected and is_starting(cluster, plan.led, pod))
    ]
    found += node_errors(delayed, delays=True)
    for pod in delayed:
        if pod.name in membership.impaired and not (pod.node and pod.node.errors):
            text = f"{pod.name} is unhealthy: {membership.impaired[pod.name]}"
            found.append(Fault(Reason.MEMBERS_UNHEALTHY, text))
    return found


def _target(plan: Plan) -> str | None:
    """Return the pod that a requested change is working on."""
    operation = plan.operation
    is_requested = operation is not None and operation.type != Reason.REPLACE_MEMBER
    return operation.target if operation is not None and is_requested else None


def _expected(cluster: Cluster, observed: Observed, plan: Plan, membership: Membership) -> set[str]:
    """Return the members whose absence is part of a healthy change."""
    starting = {pod.name for pod in observed.pods if is_starting(cluster, plan.led, pod)}
    expected = set() if (target := _target(plan)) is None else {target}
    # After a bootstrap or a hibernation, the last pods start when there already is a leader. A pod
    # that replaces a lost one is no such case: the loss has made the cluster Degraded before. And
    # a paused cluster is never Progressing, so only Degraded can say that a member is missing.
    before = cluster.status.condition(ConditionType.DEGRADED)
    was_well = before is not None and before.status is ConditionStatus.FALSE
    is_healing = plan.operation is not None and plan.operation.type == Reason.REPLACE_MEMBER
    if was_well and membership.leader is not None and not (is_healing or cluster.spec.paused):
        expected |= starting
    return expected - {
        pod.name
        for pod in observed.pods
        if pod.node is None and (pod.lost_seconds > ERROR_SECONDS or pod.is_stuck_terminating)
    }


def _is_due_to_restart(
    cluster: Cluster, observed: Observed, plan: Plan, cut_off: tuple[str, ...]
) -> bool:
    """Return whether members lack contact only because a pod of a requested change starts."""
    pod = observed.pod(_target(plan) or "")
    if pod is None or not is_starting(cluster, plan.led, pod):
        return False
    return plan.led is None or cut_off == (pod.name,)
