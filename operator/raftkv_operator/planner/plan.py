"""The planner's entry point: compute the next actions from the desired and the observed state.

`plan` has no I/O, clock, randomness or memory. Progress is derived from observations, so the
operator can crash at any point and resume.

A pass does nothing if the cluster is paused, being deleted or has a name conflict. Otherwise it
repairs the owned objects, then takes at most one step of bootstrap or of an operation. No operation
starts in a pass that repairs the StatefulSet.
"""

from msgspec import Struct, structs

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import ObjectKey, is_controlled_by, key_of, time_text
from raftkv_operator.model.observed import NodeCluster, NodeMember, Observed
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.status import BootstrapRecord
from raftkv_operator.planner.access import access_problems, not_enforced, refreshes
from raftkv_operator.planner.actions import (
    Action,
    Bootstrap,
    CleanUp,
    CreateCa,
    RecordBootstrap,
    ReplacePod,
    SetDrain,
    describe,
)
from raftkv_operator.planner.backups import clean_up, invalid_schedule
from raftkv_operator.planner.bootstrap import (
    Adoptable,
    Foreign,
    Formation,
    Formed,
    Fresh,
    TargetLost,
    Unconfirmed,
    Waiting,
    assess_formation,
    foreign_pods,
)
from raftkv_operator.planner.encryption import next_step
from raftkv_operator.planner.healing import heal
from raftkv_operator.planner.hibernation import hibernate, wake
from raftkv_operator.planner.led_cluster import (
    Fault,
    LedCluster,
    Operation,
    Step,
    Wait,
    find_leader,
    waiting,
)
from raftkv_operator.planner.recovery import discard_old_members, recover
from raftkv_operator.planner.repairs import name_conflict, removals, repairs
from raftkv_operator.planner.restore import (
    finishing_restore,
    is_restoring,
    restore_problems,
    restore_step,
)
from raftkv_operator.planner.rolling import WAIT_FOR_POD, cure, roll
from raftkv_operator.planner.scaling import desired_pods, newcomers, scale_down, scale_up
from raftkv_operator.planner.storage import (
    claim_problems,
    empty_claims,
    leftover,
    new_template,
    ownership,
    resize_problems,
    resizes,
    unfinished,
)
from raftkv_operator.resources import Targets, access_config_map, desired_objects
from raftkv_operator.resources.stateful_set import live_template_hash, template_hash

FORMING_WAIT_SECONDS = 1.0
UNHEALTHY_WAIT_SECONDS = 3.0


class Plan(Struct, frozen=True, kw_only=True):
    """The actions of one pass, and the problems that it cannot solve."""

    formation: Formation
    led: LedCluster | None = None
    actions: tuple[Action, ...] = ()
    problems: tuple[Fault, ...] = ()
    wait: Wait | None = None  # None if no change is expected
    operation: Operation | None = None
    ahead: tuple[str, ...] = ()  # descriptions of the upcoming steps
    held: tuple[str, ...] = ()  # steps skipped because the cluster is paused
    growing: str | None = None  # describes volumes that are still smaller than the spec

    @property
    def changes(self) -> list[Action]:
        """The actions that bring the cluster closer to its spec, which excludes housekeeping."""
        return [action for action in self.actions if not isinstance(action, CleanUp)]


def plan(
    cluster: Cluster,
    observed: Observed,
    *,
    operator_namespace: str | None,
    new_cluster_id: str,
    new_ca: CreateCa | None = None,
) -> Plan:
    """Compute the actions of one pass.

    ``new_cluster_id`` and ``new_ca`` are random values that the caller prepares. They are
    used only if this pass records a new cluster or CA.
    """
    led = find_leader(cluster, observed)
    unpaused = _plan_all(
        cluster,
        observed,
        led,
        operator_namespace=operator_namespace,
        new_cluster_id=new_cluster_id,
        new_ca=new_ca,
    )
    if not cluster.spec.paused:
        return unpaused
    return Plan(
        formation=unpaused.formation,
        led=led,
        problems=unpaused.problems,
        held=unpaused.ahead or tuple(map(describe, unpaused.changes)),
        growing=unpaused.growing,
    )


def _plan_all(
    cluster: Cluster,
    observed: Observed,
    led: LedCluster | None,
    *,
    operator_namespace: str | None,
    new_cluster_id: str,
    new_ca: CreateCa | None,
) -> Plan:
    formation = assess_formation(cluster, observed)
    if cluster.is_deleting:
        return Plan(formation=formation, problems=_problems(cluster, observed, led, formation))
    is_formed = isinstance(formation, Formed)
    targets = _targets(cluster, observed, led, operator_namespace, is_formed=is_formed)
    desired = desired_objects(cluster, targets)
    match name_conflict(cluster, observed, desired):
        case Fault() as problem:
            wait = Wait(UNHEALTHY_WAIT_SECONDS, problem.message)
            return Plan(formation=formation, problems=(problem,), wait=wait)
        case Wait() as wait:
            return Plan(formation=formation, wait=wait)
        case None:
            pass
    encryption = next_step(cluster, observed, led, new_ca, is_formed=is_formed)
    if encryption is not None and encryption.actions:
        # Record first, because the objects are built from the recorded state.
        return Plan(
            formation=formation,
            led=led,
            actions=encryption.actions,
            problems=_problems(cluster, observed, led, formation),
            operation=encryption.operation,
        )
    # These names are reserved from the start, but the objects are created only after bootstrap.
    later = {
        ObjectKey("Service", names.client_service(cluster.name)),
        ObjectKey("CronJob", names.backup_job(cluster.name)),
        ObjectKey("Deployment", names.archive(cluster.name)),
    }
    due = [item for item in desired if is_formed or key_of(item) not in later]
    if invalid_schedule(cluster):  # an existing CronJob keeps its schedule
        due = [item for item in due if item["kind"] != "CronJob"]
    repaired = repairs(observed, due)
    template = None if is_formed or repaired else new_template(cluster, observed, led)
    recreated = empty_claims(cluster, observed) if template is None else (template,)
    change = Step()
    if is_formed:
        change = _next_change(cluster, observed, led, targets, new_cluster_id)
    if change.operation is None and encryption is not None:  # waiting for TLS blocks nothing else
        change = structs.replace(encryption, actions=change.actions)
    is_held = any(item.item["kind"] == "StatefulSet" for item in repaired)
    actions: list[Action] = [
        *repaired,
        *removals(cluster, observed, desired),
        *_pod_replacements(cluster, observed, is_formed=is_formed),
        *recreated,
        *_forming_step(cluster, observed, formation, new_cluster_id),
        *(() if is_held else change.actions),
        *(() if repaired or change.actions else refreshes(cluster, observed)),
        *clean_up(cluster, observed),
    ]
    problems = _problems(cluster, observed, led, formation)
    return Plan(
        formation=formation,
        led=led,
        actions=tuple(actions),
        problems=problems if change.problem is None else (*problems, change.problem),
        wait=change.wait or _wait(cluster, observed, formation),
        operation=change.operation,
        ahead=(*map(describe, change.actions), *change.ahead),
        growing=unfinished(cluster, observed, led) if is_formed else None,
    )


# ---- objects --------------------------------------------------------------------------------


def voters_intended(cluster: Cluster, led: LedCluster | None) -> int:
    """Return the voter count for the disruption budget: the lower of current and desired."""
    status, desired = cluster.status, cluster.spec.replicas
    if status.bootstrap is None:
        return desired
    if led is not None:
        present = len(led.view.voters)
    else:
        present = sum(member.voter for member in status.members) or len(status.bootstrap.members)
    return min(present, desired) if desired else present


def _targets(
    cluster: Cluster,
    observed: Observed,
    led: LedCluster | None,
    operator_namespace: str | None,
    *,
    is_formed: bool,
) -> Targets:
    live = observed.stateful_set(cluster.name)
    if live is not None and not is_controlled_by(live, cluster.uid):
        live = None
    access = access_config_map.name(cluster)
    return Targets(
        replicas=desired_pods(cluster, observed, led),
        voters=voters_intended(cluster, led),
        operator_namespace=operator_namespace,
        has_pod_monitors=observed.has_pod_monitors,
        assigns_users=observed.assigns_users,
        is_restoring=is_restoring(cluster, observed, is_formed=is_formed),
        live_stateful_set=live,
        cluster_domain=observed.cluster_domain,
        tokens=observed.tokens or access_config_map.tokens_in(observed.get("ConfigMap", access)),
        live=observed.objects,
        now=time_text(observed.now_seconds),
    )


def _pod_replacements(cluster: Cluster, observed: Observed, *, is_formed: bool) -> list[Action]:
    """Replace outdated pods before bootstrap, so that a corrected spec applies immediately.

    During a restore, only pods that report an empty volume or fail to start are replaced.
    """
    record = cluster.status.bootstrap
    live = observed.stateful_set(cluster.name)
    current = template_hash(cluster)
    if (
        (record is not None and (is_formed or not record.restored))
        or live is None
        or live_template_hash(live) != current
        or any(pod.node is not None and pod.node.cluster_id for pod in observed.pods)
    ):
        return []
    return [
        ReplacePod(pod.name, pod.uid)
        for pod in observed.pods
        if pod.template_hash != current
        and not pod.is_deleting
        and (record is None or pod.node is not None or pod.down_reason is not None)
    ]


# ---- changing the cluster -------------------------------------------------------------------


def _next_change(
    cluster: Cluster,
    observed: Observed,
    led: LedCluster | None,
    targets: Targets,
    new_cluster_id: str,
) -> Step:
    """Return this pass's work for a bootstrapped cluster.

    One operation runs at a time, and one in progress finishes first. In order of priority:

      1. Hibernating and waking up.
      2. Without a leader: replace outdated pods that are not running, and recover from a
         loss of quorum if the user has accepted it.
      3. Clean up after a recovery, finish a joint change, replace lost volumes and machines.
      4. Finish adding learners, scale down, scale up.
      5. A rolling restart.
      6. Claim maintenance, which runs alongside any operation.
    """
    replacements = cure(cluster, observed, led)
    claim_actions = _claim_actions(cluster, observed, led)
    if cluster.spec.replicas == 0:
        change = hibernate(cluster, observed, led)
        if led is not None and change.is_stuck:
            change = heal(led) or roll(led) or change
        return structs.replace(change, actions=(*change.actions, *claim_actions))
    if led is None:
        change = recover(cluster, observed, new_cluster_id) or wake(cluster, led) or Step()
        return structs.replace(change, actions=(*replacements, *change.actions, *claim_actions))
    change = _membership(led, targets) or Step()
    if change.operation is None or change.is_stuck:
        change = roll(led) or change
    if replacements and not change.actions:
        operation = change.operation or Operation(
            Reason.ROLLING_RESTART, "ReplacePod", replacements[0].name
        )
        change = structs.replace(change, operation=operation)
    actions: tuple[Action, ...] = (
        *_undrain(led, change),
        *replacements,
        *change.actions,
        *claim_actions,
    )
    template = new_template(cluster, observed, led)
    is_free = change.operation is None or change.is_stuck
    if template is not None and is_free and not actions:
        actions = (template,)
    return structs.replace(change, actions=actions)


def _membership(led: LedCluster, targets: Targets) -> Step | None:
    if led.view.voters_outgoing:
        operation = Operation(Reason.REPLACE_MEMBER, "LeaveJoint")
        return waiting(operation, "waiting for a member replacement to finish")
    healing = discard_old_members(led) or heal(led)
    if healing is not None:
        return healing
    if newcomers(led):
        return scale_up(led, targets)
    return scale_down(led) or scale_up(led, targets)


def _undrain(led: LedCluster, change: Step) -> tuple[SetDrain, ...]:
    """Undrain members that no longer have to leave because the spec changed.

    This includes a learner that was drained, removed and added again in the same pod.
    """
    operation = change.operation
    is_leaving = (
        operation is not None
        and operation.type in (Reason.SCALE_DOWN, Reason.ROLLING_RESTART)
        and operation.step != WAIT_FOR_POD
        and not change.is_stuck
    )
    target = operation.target if operation is not None and is_leaving else None
    return tuple(
        led.drain(pod, is_draining=False)
        for member in (*led.voters, *led.learners)
        if (pod := led.pod_of(member)) is not None
        and pod.is_draining
        and not pod.is_deleting
        and pod.name != target
    )


def _claim_actions(
    cluster: Cluster, observed: Observed, led: LedCluster | None
) -> tuple[Action, ...]:
    """Return the claim actions. Resizes come last, so that a rejected one blocks nothing."""
    if observed.stateful_set(cluster.name) is None:
        return ()
    spare = None if led is None else leftover(led)
    claims = () if spare is None else (spare,)
    return (*ownership(cluster, observed), *claims, *resizes(cluster, observed, led))


# ---- forming the cluster --------------------------------------------------------------------


def _forming_step(
    cluster: Cluster, observed: Observed, formation: Formation, new_cluster_id: str
) -> tuple[Action, ...]:
    """Return the next bootstrap step."""
    live = observed.stateful_set(cluster.name)
    match formation:
        case Fresh() if live is not None and live_template_hash(live) != template_hash(cluster):
            return ()  # replace the pods first, while they hold no data
        case Fresh(members=members):
            is_restored = cluster.spec.restore is not None
            record = BootstrapRecord(
                cluster_id=new_cluster_id,
                # The other members join after the first one is restored.
                members=members[:1] if is_restored else members,
                restored=is_restored,
            )
            return (RecordBootstrap(record),)
        case Adoptable(cluster_id=cluster_id, members=members):
            record = BootstrapRecord(cluster_id=cluster_id, members=members, adopted=True)
            return (RecordBootstrap(record),)
        case Unconfirmed(record=record) if record.restored:
            return restore_step(cluster, observed, record)
        case Unconfirmed(record=record):
            founder = observed.pod(record.members[0].pod)
            assert founder is not None
            assert founder.ip is not None
            return (Bootstrap(record, founder.name, founder.ip),)
        case Waiting() | Foreign() | TargetLost() | Formed():
            return ()


def _wait(cluster: Cluster, observed: Observed, formation: Formation) -> Wait | None:
    """Return when to poll again and why. Changes of node state trigger no watch event."""
    match formation:
        case Waiting(reason=Reason.HIBERNATED):
            return None
        case Waiting(message=message) | Foreign(message=message) | TargetLost(message=message):
            return Wait(FORMING_WAIT_SECONDS, message)
        case Unconfirmed(record=record) if record.restored:
            text = f"waiting for a backup to be restored into {record.members[0].pod}"
            return Wait(UNHEALTHY_WAIT_SECONDS, text)
        case Fresh() | Adoptable() | Unconfirmed():
            return Wait(FORMING_WAIT_SECONDS, "waiting for the first members to form the cluster")
        case Formed() if cluster.spec.replicas == 0:
            return None
        case Formed(record=record):
            view = observed.leader_view(record.cluster_id)
            if view is None:
                return Wait(FORMING_WAIT_SECONDS, "waiting for a leader")
            # Keyed by name, so that a lost member and its replacement are listed once.
            faults = {member.name: _member_fault(observed, view, member) for member in view.members}
            listed = ", ".join(f"{name} ({why})" for name, why in faults.items() if why is not None)
            if listed:
                return Wait(UNHEALTHY_WAIT_SECONDS, f"waiting for {listed}")
            pending = not_enforced(cluster, observed) or finishing_restore(observed)
            return None if pending is None else Wait(FORMING_WAIT_SECONDS, pending)


def _member_fault(observed: Observed, view: NodeCluster, member: NodeMember) -> str | None:
    """Explain why a member is not fully working. Return None if it is."""
    pod = observed.pod(member.name)
    if pod is None or not pod.is_ready or pod.is_deleting:
        return observed.why_unresponsive(member.name) or "not ready"
    return None if view.is_healthy(member) else "no contact with the leader"


# ---- problems -------------------------------------------------------------------------------


def _problems(
    cluster: Cluster, observed: Observed, led: LedCluster | None, formation: Formation
) -> tuple[Fault, ...]:
    """Collect the problems that need the user's attention."""
    problems: list[Fault] = []
    match formation:
        case Foreign(message=message):
            problems.append(Fault(Reason.FOREIGN_DATA, message))
        case TargetLost(message=message):
            problems.append(Fault(Reason.BOOTSTRAP_TARGET_LOST, message))
        case Unconfirmed(record=record) if record.restored:
            problems += restore_problems(cluster, observed)
        case Formed():
            problems += claim_problems(cluster, observed, led)
            problems += resize_problems(cluster, observed, led)
            foreign = foreign_pods(cluster, observed)
            if foreign:
                claims = ", ".join(names.claim(pod.name) for pod in foreign)
                text = f"the claims {claims} hold data of another cluster"
                problems.append(Fault(Reason.FOREIGN_DATA, text))
        case _:
            pass
    for name, why in observed.refused.items():
        problems.append(Fault(Reason.POD_REFUSED, f"{name} cannot be created: {why}"))
    if not isinstance(formation, Formed):
        problems += [
            Fault(Reason.POD_NOT_RUNNING, f"{pod.name} is not running: {pod.down_reason}")
            for pod in observed.pods
            if observed.is_stuck(pod.name)
        ]
    problems += access_problems(cluster, observed)
    if error := invalid_schedule(cluster):
        problems.append(Fault(Reason.INVALID_SPEC, error))
    if cluster.spec.monitoring.pod_monitor and not observed.has_pod_monitors:
        text = "monitoring.podMonitor is set, but the PodMonitor CRD is not installed"
        problems.append(Fault(Reason.POD_MONITOR_UNKNOWN, text))
    return tuple(problems)
