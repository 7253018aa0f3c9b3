"""The planner's entry point: compute the next actions from the desired and the observed state.

`plan` has no I/O, clock, randomness or memory. Progress is derived from observations, so the
operator can crash at any point and resume.

A pass does nothing if the cluster is paused, being deleted or has a name conflict. Otherwise it
repairs the owned objects, then takes at most one step of bootstrap or of an operation.
`priorities.py` chooses the operation.
"""

from msgspec import Struct, structs

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject, ObjectKey, is_controlled_by, key_of, time_text
from raftkv_operator.model.observed import NodeCluster, NodeMember, Observed
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.status import BootstrapRecord, TemplateStatus
from raftkv_operator.planner.access import not_enforced, refreshes
from raftkv_operator.planner.actions import (
    Action,
    Apply,
    Bootstrap,
    CleanUp,
    CreateCa,
    RecordBootstrap,
    ReplacePod,
    StartBackup,
    are_resizes,
    describe,
)
from raftkv_operator.planner.backups import clean_up, first_backup, invalid_schedule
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
)
from raftkv_operator.planner.budget import disruption_budget
from raftkv_operator.planner.canary import Rollout, assess_rollout
from raftkv_operator.planner.led_cluster import LedCluster, find_leader
from raftkv_operator.planner.openness import for_access_file, is_closing
from raftkv_operator.planner.priorities import choose_step
from raftkv_operator.planner.problems import find_problems, node_errors
from raftkv_operator.planner.refusals import allowed_repairs, find_refusal
from raftkv_operator.planner.repairs import has_drifted, name_conflict, removals, repairs
from raftkv_operator.planner.restore import (
    finishing_restore,
    is_restoring,
    restore_step,
)
from raftkv_operator.planner.scaling import desired_pods
from raftkv_operator.planner.state import State
from raftkv_operator.planner.step import Fault, Operation, Wait
from raftkv_operator.planner.storage import (
    empty_claims,
    new_template,
    reached_size,
    unfinished,
)
from raftkv_operator.planner.storage_class import (
    backup_storage,
    postpone_scaling,
)
from raftkv_operator.resources import (
    NETWORK_POLICY,
    Targets,
    access_config_map,
    desired_objects,
    fallback,
    override,
)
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
    template: TemplateStatus | None = None  # the record of the rollout

    @property
    def is_acting(self) -> bool:
        return not are_resizes(self.actions)

    @property
    def changes(self) -> list[Action]:
        """The actions that bring the cluster closer to its spec, which excludes housekeeping."""
        return [each for each in self.actions if not isinstance(each, CleanUp | StartBackup)]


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
    # A volume may have grown since the status was written, and a new member must not get less.
    status = structs.replace(cluster.status, storage_size=reached_size(observed))
    cluster = structs.replace(cluster, status=status)
    led = find_leader(cluster, observed)
    if led is not None:
        led = postpone_scaling(led)
        cluster = led.cluster
    rollout = assess_rollout(cluster, observed, led)
    unpaused = _plan_all(
        cluster,
        observed,
        led,
        rollout,
        operator_namespace=operator_namespace,
        new_cluster_id=new_cluster_id,
        new_ca=new_ca,
    )
    if not cluster.spec.paused:
        return structs.replace(unpaused, template=rollout.record)
    return Plan(
        formation=unpaused.formation,
        led=led,
        problems=unpaused.problems,
        wait=None if led is None else _wait(cluster, observed, unpaused.formation),
        held=unpaused.ahead or tuple(map(describe, unpaused.changes)),
        growing=unpaused.growing,
        template=rollout.record,
    )


def _plan_all(
    cluster: Cluster,
    observed: Observed,
    led: LedCluster | None,
    rollout: Rollout,
    *,
    operator_namespace: str | None,
    new_cluster_id: str,
    new_ca: CreateCa | None,
) -> Plan:
    formation = assess_formation(cluster, observed)
    problems = find_problems(cluster, observed, led, formation, rollout)
    if cluster.is_deleting:
        return Plan(formation=formation, problems=problems)
    is_formed, refusal = isinstance(formation, Formed), find_refusal(cluster, observed)
    targets = structs.replace(
        _targets(cluster, observed, led, operator_namespace, is_formed=is_formed),
        working=rollout.working,
        offers_update=rollout.offers_update and refusal is None,
    )
    # Objects that were built without the unknown fields would undo their effect.
    desired = [] if cluster.unknown_fields else desired_objects(cluster, targets)
    match name_conflict(cluster, observed, desired):
        case Fault() as problem:
            wait = Wait(UNHEALTHY_WAIT_SECONDS, problem.message)
            return Plan(formation=formation, problems=(problem,), wait=wait)
        case Wait() as wait:
            return Plan(formation=formation, wait=wait)
        case None:
            pass
    due = _due(cluster, observed, targets, desired, is_formed=is_formed)
    if refusal is not None:
        due = allowed_repairs(cluster, observed, due)
    repaired, is_held = _with_fallback(cluster, observed, targets, repairs(observed, due))
    state = State(
        cluster=cluster,
        observed=observed,
        is_formed=is_formed,
        led=led,
        is_refused=refusal is not None,
        targets=targets,
        rollout=rollout,
        has_repairs=bool(repaired),
        awaits_stateful_set=is_held,
        new_cluster_id=new_cluster_id,
        new_ca=new_ca,
    )
    step = choose_step(state)
    planned = Plan(
        formation=formation,
        led=led,
        actions=(*step.actions, *step.afterward),
        problems=problems,
        operation=step.operation,
    )
    if step.runs_alone:
        return planned
    planned = structs.replace(
        planned,
        wait=step.wait or _wait(cluster, observed, formation),
        ahead=(*map(describe, step.actions), *step.ahead),
    )
    if refusal is not None:  # the other problems concern a spec that is not applied
        problems = (refusal, *node_errors(observed.pods))
        return structs.replace(planned, actions=(*repaired, *planned.actions), problems=problems)
    kept_kinds = {NETWORK_POLICY.name} if is_closing(cluster, observed) else set()
    template = None if is_formed or repaired else new_template(cluster, observed, targets)
    actions: list[Action] = [
        *repaired,
        *(each for each in removals(cluster, observed, desired) if each.kind not in kept_kinds),
        *_pod_replacements(cluster, observed, is_formed=is_formed),
        *(empty_claims(cluster, observed) if template is None else (template,)),
        *_forming_step(cluster, observed, formation, new_cluster_id),
        *step.actions,
        *(() if repaired or step.actions else refreshes(cluster, observed)),
        *clean_up(cluster, observed),
        *(() if led is None or repaired else first_backup(cluster, observed)),
        *step.afterward,
    ]
    return structs.replace(
        planned,
        actions=tuple(actions),
        problems=problems if step.problem is None else (*problems, step.problem),
        growing=unfinished(cluster, observed, led) if is_formed else None,
    )


# ---- objects --------------------------------------------------------------------------------


def _due(
    cluster: Cluster,
    observed: Observed,
    targets: Targets,
    desired: list[JsonObject],
    *,
    is_formed: bool,
) -> list[JsonObject]:
    """Return the objects to apply now. One that the spec describes wrongly stays as it is."""
    service = ObjectKey("Service", names.client_service(cluster.name))
    cron_job = ObjectKey("CronJob", names.backup_job(cluster.name))
    held = set()
    if not is_formed:  # these names are reserved from the start
        held |= {service, cron_job, ObjectKey("Deployment", names.archive(cluster.name))}
    if invalid_schedule(cluster):
        held.add(cron_job)
    policy = ObjectKey(NETWORK_POLICY.name, names.network_policy(cluster.name))
    is_widened = policy in observed.objects and not cluster.spec.network_policy.limits_clients
    if is_widened and is_closing(cluster, observed):
        held.add(policy)
    for kind in override.errors(cluster):  # all three are named after the cluster
        if kind != "StatefulSet" or targets.offers_update:
            held.add(ObjectKey(kind, cluster.name))
    return [item for item in desired if key_of(item) not in held]


def _with_fallback(
    cluster: Cluster, observed: Observed, targets: Targets, repaired: list[Apply]
) -> tuple[list[Apply], bool]:
    """Let the StatefulSet be repaired even if Kubernetes rejects its new template.

    Also return whether operations must wait for that repair. They need not wait for the template.
    """
    for index, repair in enumerate(repaired):
        if repair.item["kind"] != "StatefulSet":
            continue
        other, live = fallback(cluster, targets, targets.replicas), targets.live_stateful_set
        last = observed.applied.get(key_of(repair.item))
        if other is not None and live is not None and not has_drifted(other, live, last):
            return repaired, False
        repair_or_other = structs.replace(repair, fallback=other)
        return [*repaired[:index], repair_or_other, *repaired[index + 1 :]], True
    return repaired, False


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
        budget=disruption_budget(cluster, observed),
        backup_storage=backup_storage(cluster, observed),
        operator_namespace=operator_namespace,
        has_pod_monitors=observed.has_pod_monitors,
        assigns_users=observed.assigns_users,
        is_restoring=is_restoring(cluster, observed, is_formed=is_formed),
        live_stateful_set=live,
        cluster_domain=observed.cluster_domain,
        tokens=observed.tokens or access_config_map.tokens_in(observed.get("ConfigMap", access)),
        anonymous=for_access_file(cluster, observed),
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
        held_by = None if pod is None else pod.held_by
        return observed.why_unresponsive(member.name) or held_by or "not ready"
    if view.is_healthy(member):
        return None
    return "unhealthy" if view.is_in_contact(member) else "no contact with the leader"
