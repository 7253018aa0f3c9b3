"""The planner: what to do next, from what is wanted and what was seen.

`plan` is pure: no I/O, no clock, no randomness, nothing remembered between passes. Where a change
stands is derived from what is observed, so an operator that dies anywhere goes on from there.

Order within a pass: nothing at all while paused, deleting or in conflict over a name; then objects
in their order; then at most one step of forming the cluster, or of changing a formed one. No change
is begun in a pass that has to repair the StatefulSet.
"""

from msgspec import Struct, structs

from raftkv_operator.model import names
from raftkv_operator.model.api import BootstrapRecord, Cluster
from raftkv_operator.model.objects import ObjectKey, is_controlled_by, key_of
from raftkv_operator.model.observed import NodeCluster, NodeMember, Observed
from raftkv_operator.planner.actions import (
    Action,
    Bootstrap,
    CreateAuthority,
    RecordBootstrap,
    ReplacePod,
    SetDrain,
    StartRestore,
    describe,
)
from raftkv_operator.planner.backups import is_restoring, restore_problems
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
from raftkv_operator.planner.healing import REPLACE_MEMBER, heal
from raftkv_operator.planner.hibernation import hibernate, wake
from raftkv_operator.planner.led_cluster import (
    Change,
    LedCluster,
    Operation,
    Problem,
    Wait,
    find_leader,
    waiting,
)
from raftkv_operator.planner.recovery import discard_rest, recover
from raftkv_operator.planner.repairs import name_conflict, removals, repairs
from raftkv_operator.planner.rolling import ROLLING_RESTART, WAIT_FOR_POD, cure, roll
from raftkv_operator.planner.scaling import SCALE_DOWN, newcomers, pods_wanted, scale_down, scale_up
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
from raftkv_operator.resources import Wanted, backup_job, desired_objects
from raftkv_operator.resources.access_config_map import tokens_in
from raftkv_operator.resources.stateful_set import live_template_hash, template_hash

FORMING_WAIT_SECONDS = 1.0
UNHEALTHY_WAIT_SECONDS = 3.0


class Plan(Struct, frozen=True, kw_only=True):
    """What one pass does, and what it cannot do."""

    formation: Formation
    led: LedCluster | None = None
    actions: tuple[Action, ...] = ()
    problems: tuple[Problem, ...] = ()
    wait: Wait | None = None  # None: nothing is expected to change by itself
    operation: Operation | None = None  # the change under way
    ahead: tuple[str, ...] = ()  # what it does after this pass
    held: tuple[str, ...] = ()  # what it does not do, since the cluster is paused
    growing: str | None = None  # volumes that have not the size of the spec yet


def plan(
    cluster: Cluster,
    observed: Observed,
    *,
    operator_namespace: str | None,
    new_cluster_id: str,
    new_authority: CreateAuthority | None = None,
) -> Plan:
    """Decide the actions of one pass: none for a paused cluster.

    ``new_cluster_id`` is used only when a new cluster is recorded in this pass, ``new_authority``
    only when one is needed (`encryption.needs_authority`).
    """
    led = find_leader(cluster, observed)
    whole = _plan_all(
        cluster,
        observed,
        led,
        operator_namespace=operator_namespace,
        new_cluster_id=new_cluster_id,
        new_authority=new_authority,
    )
    if not cluster.spec.paused:
        return whole
    return Plan(
        formation=whole.formation,
        led=led,
        problems=whole.problems,
        held=whole.ahead or tuple(map(describe, whole.actions)),
        growing=whole.growing,
    )


def _plan_all(
    cluster: Cluster,
    observed: Observed,
    led: LedCluster | None,
    *,
    operator_namespace: str | None,
    new_cluster_id: str,
    new_authority: CreateAuthority | None,
) -> Plan:
    formation = assess_formation(cluster, observed)
    if cluster.is_deleting:
        return Plan(formation=formation, problems=_problems(cluster, observed, led, formation))
    is_formed = isinstance(formation, Formed)
    wanted = _wanted(cluster, observed, led, operator_namespace, is_formed=is_formed)
    desired = desired_objects(cluster, wanted)
    match name_conflict(cluster, observed, desired):
        case Problem() as problem:
            wait = Wait(UNHEALTHY_WAIT_SECONDS, problem.message)
            return Plan(formation=formation, problems=(problem,), wait=wait)
        case Wait() as wait:
            return Plan(formation=formation, wait=wait)
        case None:
            pass
    encryption = next_step(cluster, observed, led, new_authority, is_formed=is_formed)
    if encryption is not None and encryption.actions:
        # The objects are made from what it records.
        return Plan(
            formation=formation,
            led=led,
            actions=encryption.actions,
            problems=_problems(cluster, observed, led, formation),
            operation=encryption.operation,
        )
    # Their names are claimed from the start, but they are made only once the initial voters formed.
    later = {
        ObjectKey("Service", names.client_service(cluster.name)),
        ObjectKey("CronJob", names.backup_job(cluster.name)),
        ObjectKey("Deployment", names.archive(cluster.name)),
    }
    due = [item for item in desired if is_formed or key_of(item) not in later]
    mended = repairs(observed, due)
    template = None if is_formed or mended else new_template(cluster, observed, led)
    anew = empty_claims(cluster, observed) if template is None else (template,)
    change = Change()
    if is_formed:
        change = _next_change(cluster, observed, led, wanted, new_cluster_id)
    if change.operation is None and encryption is not None:  # it waits, while all else goes on
        change = structs.replace(encryption, actions=change.actions)
    is_held = any(item.item["kind"] == "StatefulSet" for item in mended)
    actions: list[Action] = [
        *mended,
        *removals(cluster, observed, desired),
        *_pod_replacements(cluster, observed, is_formed=is_formed),
        *anew,
        *_forming_step(cluster, observed, formation, new_cluster_id),
        *(() if is_held else change.actions),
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
    """For the disruption budget: the smaller of the voters there are and those wanted."""
    status, wanted = cluster.status, cluster.spec.replicas
    if status.bootstrap is None:
        return wanted
    if led is not None:
        present = len(led.view.voters)
    else:
        present = sum(member.voter for member in status.members) or len(status.bootstrap.members)
    return min(present, wanted) if wanted else present


def _wanted(
    cluster: Cluster,
    observed: Observed,
    led: LedCluster | None,
    operator_namespace: str | None,
    *,
    is_formed: bool,
) -> Wanted:
    live = observed.stateful_set(cluster.name)
    if live is not None and not is_controlled_by(live, cluster.uid):
        live = None
    access = names.access_config_map(cluster.name)
    return Wanted(
        replicas=pods_wanted(cluster, observed, led),
        voters=voters_intended(cluster, led),
        operator_namespace=operator_namespace,
        has_pod_monitors=observed.has_pod_monitors,
        assigns_users=observed.assigns_users,
        is_restoring=is_restoring(cluster, observed, is_formed=is_formed),
        live_stateful_set=live,
        cluster_domain=observed.cluster_domain,
        tokens=observed.tokens or tokens_in(observed.get("ConfigMap", access)),
    )


def _pod_replacements(cluster: Cluster, observed: Observed, *, is_formed: bool) -> list[Action]:
    """Before there is a cluster, a corrected spec (a mistyped image) reaches the pods at once.

    While the first one waits for a backup, those that say that they are empty, or do not run.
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
        and (record is None or pod.node is not None or pod.trouble is not None)
    ]


# ---- changing the cluster -------------------------------------------------------------------


def _next_change(
    cluster: Cluster,
    observed: Observed,
    led: LedCluster | None,
    wanted: Wanted,
    new_cluster_id: str,
) -> Change:
    """What this pass does for a cluster that is formed.

    One change at a time, and what was begun is finished first:

    1. Hibernation, and waking: everything else waits for a quorum.
    2. Without a leader: only pods that do not run and carry an outdated template are replaced. And
       if the user accepts what is lost, a survivor begins a new cluster.
    3. What that left behind. A replacement that is under way (joint), lost volumes, lost machines.
    4. Learners on their way, then down, then up, to `spec.replicas`.
    5. A rolling restart.
    6. Claims: growth, owners, leftovers. These stand beside a change and hold nothing back.
    """
    cures = cure(cluster, observed, led)
    beside = _beside(cluster, observed, led)
    if cluster.spec.replicas == 0:
        change = hibernate(cluster, observed, led)
        if led is not None and change.is_stuck:
            change = heal(led) or roll(led) or change
        return structs.replace(change, actions=(*change.actions, *beside))
    if led is None:
        change = recover(cluster, observed, new_cluster_id) or wake(cluster, led) or Change()
        return structs.replace(change, actions=(*cures, *change.actions, *beside))
    change = _membership(led, wanted) or Change()
    if change.operation is None or change.is_stuck:
        change = roll(led) or change
    if cures and not change.actions:
        operation = change.operation or Operation(ROLLING_RESTART, "ReplacePod", cures[0].name)
        change = structs.replace(change, operation=operation)
    actions: tuple[Action, ...] = (*_put_back(led, change), *cures, *change.actions, *beside)
    template = new_template(cluster, observed, led)
    is_free = change.operation is None or change.is_stuck
    if template is not None and is_free and not actions:
        actions = (template,)
    return structs.replace(change, actions=actions)


def _membership(led: LedCluster, wanted: Wanted) -> Change | None:
    if led.view.voters_outgoing:
        operation = Operation(REPLACE_MEMBER, "LeaveJoint")
        return waiting(operation, "waiting for the end of a replacement")
    healing = discard_rest(led) or heal(led)
    if healing is not None:
        return healing
    if newcomers(led):
        return scale_up(led, wanted)
    return scale_down(led) or scale_up(led, wanted)


def _put_back(led: LedCluster, change: Change) -> tuple[SetDrain, ...]:
    """Undo the drain of members that are to stay: the spec changed meanwhile.

    A learner may be one that was drained, removed, and is wanted again in the same pod.
    """
    operation = change.operation
    is_leaving = (
        operation is not None
        and operation.type in (SCALE_DOWN, ROLLING_RESTART)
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


def _beside(cluster: Cluster, observed: Observed, led: LedCluster | None) -> tuple[Action, ...]:
    """What claims need; a refusal of growth must not hold back anything, so it comes last."""
    if observed.stateful_set(cluster.name) is None:
        return ()
    spare = None if led is None else leftover(led)
    claims = () if spare is None else (spare,)
    return (*ownership(cluster, observed), *claims, *resizes(cluster, observed, led))


# ---- forming the cluster --------------------------------------------------------------------


def _forming_step(
    cluster: Cluster, observed: Observed, formation: Formation, new_cluster_id: str
) -> tuple[Action, ...]:
    """The one step that brings the cluster closer to existing."""
    live = observed.stateful_set(cluster.name)
    match formation:
        case Fresh() if live is not None and live_template_hash(live) != template_hash(cluster):
            return ()  # the pods are made anew first, which takes no care now
        case Fresh(members=members):
            is_restored = cluster.spec.restore is not None
            record = BootstrapRecord(
                cluster_id=new_cluster_id,
                # The others join when the first one has the backup.
                members=members[:1] if is_restored else members,
                restored=is_restored,
            )
            return (RecordBootstrap(record),)
        case Adoptable(cluster_id=cluster_id, members=members):
            record = BootstrapRecord(cluster_id=cluster_id, members=members, adopted=True)
            return (RecordBootstrap(record),)
        case Unconfirmed(record=record) if record.restored:
            return _restore(cluster, observed, record)
        case Unconfirmed(record=record):
            founder = observed.pod(record.members[0].pod)
            assert founder is not None
            assert founder.ip is not None
            return (Bootstrap(record, founder.name, founder.ip),)
        case Waiting() | Foreign() | TargetLost() | Formed():
            return ()


def _restore(cluster: Cluster, observed: Observed, record: BootstrapRecord) -> tuple[Action, ...]:
    """A Job does it. When it failed for good it is soon gone, and the next one is made."""
    restore = cluster.spec.restore
    if restore is None or observed.restore_pods:
        return ()
    assigns_users = observed.assigns_users
    job = backup_job.build_restore(cluster, restore, record, assigns_users=assigns_users)
    return (StartRestore(job),)


def _wait(cluster: Cluster, observed: Observed, formation: Formation) -> Wait | None:
    """When to look again, and what for. Pods wake the operator; what nodes say does not."""
    match formation:
        case Waiting(reason="Hibernated"):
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
            # The heir of a lost member has its name: each is told once.
            lacks = {member.name: _lacks(observed, view, member) for member in view.members}
            told = ", ".join(f"{name} ({why})" for name, why in lacks.items() if why is not None)
            return Wait(UNHEALTHY_WAIT_SECONDS, f"waiting for {told}") if told else None


def _lacks(observed: Observed, view: NodeCluster, member: NodeMember) -> str | None:
    """Why a member does not carry its share, for people; None: it does."""
    pod = observed.pod(member.name)
    if pod is None or not pod.is_ready or pod.is_deleting:
        return observed.why_silent(member.name) or "not ready"
    return None if view.is_healthy(member) else "not heard by the leader"


# ---- problems -------------------------------------------------------------------------------


def _problems(
    cluster: Cluster, observed: Observed, led: LedCluster | None, formation: Formation
) -> tuple[Problem, ...]:
    """What the spec asks for or the pods show that this pass cannot act on."""
    problems: list[Problem] = []
    match formation:
        case Foreign(message=message):
            problems.append(Problem("ForeignData", message))
        case TargetLost(message=message):
            problems.append(Problem("BootstrapTargetLost", message))
        case Unconfirmed(record=record) if record.restored:
            problems += restore_problems(cluster, observed)
        case Formed():
            problems += claim_problems(cluster, observed, led)
            problems += resize_problems(cluster, observed, led)
            foreign = foreign_pods(cluster, observed)
            if foreign:
                claims = ", ".join(names.claim(pod.name) for pod in foreign)
                text = f"the claims {claims} hold data of another cluster"
                problems.append(Problem("ForeignData", text))
        case _:
            pass
    for name, why in observed.refused.items():
        problems.append(Problem("PodRefused", f"{name} cannot be made: {why}"))
    if not isinstance(formation, Formed):
        problems += [
            Problem("PodNotRunning", f"{pod.name} does not run: {pod.trouble}")
            for pod in observed.pods
            if observed.is_stuck(pod.name)
        ]
    if observed.tokens_refused and any(item.service_account for item in cluster.spec.access or ()):
        text = f"access names ServiceAccounts, and nobody can check them: {observed.tokens_refused}"
        problems.append(Problem("TokensUnavailable", text))
    if cluster.spec.monitoring.pod_monitor and not observed.has_pod_monitors:
        text = "monitoring.podMonitor is set, but this Kubernetes does not know PodMonitors"
        problems.append(Problem("PodMonitorUnknown", text))
    return tuple(problems)
