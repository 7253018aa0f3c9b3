"""Evaluate the status conditions, one function each.

`health.py` has Available and Degraded, and `report.py` adds the transition times.
"""

from msgspec import structs

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.machines import Finding
from raftkv_operator.model.objects import seconds_of
from raftkv_operator.model.observed import Anonymous, Observed
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.spec import TlsMode
from raftkv_operator.model.status import Attempts, ConditionStatus, ConditionType, UpgradeState
from raftkv_operator.planner.access import not_enforced
from raftkv_operator.planner.actions import Apply, describe
from raftkv_operator.planner.backups import (
    backup_status,
    freshness,
    has_moved,
    invalid_schedule,
    is_archived,
    stalled_archiver,
    stalled_backup,
)
from raftkv_operator.planner.bootstrap import (
    Formation,
    Formed,
)
from raftkv_operator.planner.encryption import CONNECT_BY_TLS, TLS_ONLY, plain_clients
from raftkv_operator.planner.openness import anonymous
from raftkv_operator.planner.plan import Plan
from raftkv_operator.planner.refusals import unsupported_members
from raftkv_operator.planner.spreading import fatal_machine, placement_status
from raftkv_operator.planner.step import Fault
from raftkv_operator.planner.storage_class import classes_kept
from raftkv_operator.planner.upgrades import upgrade_status
from raftkv_operator.status.health import available, degraded
from raftkv_operator.status.members import Membership
from raftkv_operator.status.verdict import Verdict, false, true

# Ready names these before anything else, because the other symptoms follow from them.
_ROOT_CAUSES = (
    Reason.RESTORE_FAILED,
    Reason.INVALID_SPEC,
    Reason.UNKNOWN_FIELDS,
    Reason.UNSUPPORTED_RELEASE,
)


def evaluate_all(
    cluster: Cluster,
    observed: Observed,
    plan: Plan,
    problems: tuple[Fault, ...],
    membership: Membership,
) -> list[Verdict]:
    """Evaluate all conditions. ``problems`` come from both planning and execution."""
    is_available = available(cluster, observed, plan, problems, membership)
    is_progressing = progressing(cluster, plan)
    warnings = [node_warning(observed), shared_machine(cluster, observed, plan, membership)]
    is_degraded = degraded(cluster, observed, plan, problems, membership)
    raised = [item.type.value for item in warnings if item.status is ConditionStatus.TRUE]
    if raised and is_degraded.status is ConditionStatus.FALSE:
        text = f"clients are served, but see {' and '.join(raised)}"
        is_degraded = structs.replace(is_degraded, message=text)
    is_grown = storage_resize(cluster, observed, plan, problems)
    return [
        ready(plan, is_available, is_progressing, is_degraded, is_grown),
        is_available,
        is_progressing,
        is_degraded,
        quorum_at_risk(cluster, plan.formation, membership),
        is_grown,
        even_voters(cluster),
        encrypted(cluster, observed, plan),
        is_open(cluster, observed),
        certificate_expiring(observed),
        paused(cluster),
        backed_up(cluster, observed),
        *warnings,
        rollback_possible(cluster, observed),
    ]


def ready(
    plan: Plan,
    is_available: Verdict,
    is_progressing: Verdict,
    is_degraded: Verdict,
    is_grown: Verdict,
) -> Verdict:
    """Ready: the cluster matches its spec and is serving, or is hibernated as specified."""
    kind = ConditionType.READY
    if is_degraded.reason in _ROOT_CAUSES:
        return false(kind, is_degraded.reason, is_degraded.message)
    if is_available.status is ConditionStatus.FALSE and is_available.reason != Reason.HIBERNATED:
        return false(kind, is_available.reason, is_available.message)
    if plan.held:
        return false(kind, Reason.PAUSED, f"spec.paused is true; pending: {'; '.join(plan.held)}")
    # What the operator waits for is rarely the cause, but it says best how a member is returning.
    is_returning = is_degraded.reason == Reason.MEMBERS_UNHEALTHY
    for verdict in (is_progressing, is_degraded) if is_returning else (is_degraded, is_progressing):
        if verdict.status is ConditionStatus.TRUE:
            return false(kind, verdict.reason, verdict.message)
    if is_grown.status is ConditionStatus.FALSE:
        return false(kind, is_grown.reason, is_grown.message)
    if is_available.status is ConditionStatus.FALSE:
        return true(kind, is_available.reason, is_available.message)
    return true(kind, Reason.AS_SPECIFIED, "the cluster matches the spec")


def progressing(cluster: Cluster, plan: Plan) -> Verdict:
    """Progressing: the operator is making a change or waiting for one to finish."""
    kind = ConditionType.PROGRESSING
    if cluster.spec.paused:
        return false(kind, Reason.PAUSED, "spec.paused is true: nothing is changed")
    if plan.operation is not None:
        if plan.wait is not None and not (plan.is_acting and plan.ahead):
            return true(kind, plan.operation.type, plan.wait.reason)
        return true(kind, plan.operation.type, (*plan.ahead, plan.operation.step.value)[0])
    if plan.wait is not None:
        return true(kind, Reason.WAITING, plan.wait.reason)
    if plan.changes:
        # These actions may lead to more, such as a rolling restart after a template change.
        return true(kind, Reason.APPLYING, "; ".join(map(describe, plan.changes)))
    return false(kind, Reason.SETTLED, "no changes are pending")


def quorum_at_risk(cluster: Cluster, formation: Formation, membership: Membership) -> Verdict:
    """QuorumAtRisk: one more failure would stop a cluster of three or more voters."""
    kind = ConditionType.QUORUM_AT_RISK
    if not isinstance(formation, Formed):
        return false(kind, Reason.NOT_FORMED, "there is no cluster yet")
    if cluster.status.hibernated:
        return false(kind, Reason.HIBERNATED, "the cluster is hibernated or waking up")
    if membership.fault_tolerance is None:
        return true(kind, Reason.NO_LEADER, "no leader reports the health of the voters")
    if membership.voters <= 2:
        return false(kind, Reason.NOT_REDUNDANT, "one or two voters tolerate no failure by design")
    if membership.fault_tolerance == 0:
        text = "the loss of one more voter would stop the cluster"
        if membership.short_of_space:
            short = ", ".join(membership.short_of_space)
            text = f"writes tolerate no further failure, because of a lack of space on {short}"
        return true(kind, Reason.NO_SPARE_VOTER, text)
    spare = membership.fault_tolerance
    text = f"{spare} more {'voter' if spare == 1 else 'voters'} may fail"
    return false(kind, Reason.SPARE_VOTERS, text)


def storage_resize(
    cluster: Cluster, observed: Observed, plan: Plan, problems: tuple[Fault, ...]
) -> Verdict:
    """StorageResize: the volumes have at least the size in the spec."""
    kind, size = ConditionType.STORAGE_RESIZE, cluster.spec.storage.size
    for item in problems:
        if item.reason == Reason.STORAGE_RESIZE:
            return false(kind, Reason.REFUSED, item.message)
    if plan.growing is not None:
        return false(kind, Reason.GROWING, f"the spec requests {size}: {plan.growing}")
    reason, text = Reason.AS_SPECIFIED, "the volume sizes match the spec"
    if cluster.volume_size != size:
        reason = Reason.LARGER_THAN_SPECIFIED
        text = (
            f"the spec requests {size}, but volumes cannot shrink: they keep their size, and new "
            f"ones get {cluster.volume_size}"
        )
    return true(kind, reason, "; ".join(filter(None, (text, classes_kept(cluster, observed)))))


def even_voters(cluster: Cluster) -> Verdict:
    """EvenVoters: a warning that one voter adds no fault tolerance."""
    kind = ConditionType.EVEN_VOTERS
    replicas = cluster.spec.replicas
    if replicas > 0 and replicas % 2 == 0:
        text = f"{replicas} voters tolerate no more failures than {replicas - 1}"
        return true(kind, Reason.EVEN_REPLICAS, text)
    return false(kind, Reason.ODD_REPLICAS, "the number of voters is odd")


def encrypted(cluster: Cluster, observed: Observed, plan: Plan) -> Verdict:
    """Encrypted: members use TLS. The message describes client usage or the next step."""
    kind = ConditionType.ENCRYPTED
    tls = cluster.tls
    if cluster.tls_mode is TlsMode.DISABLED and tls is None:
        patch = '{"spec":{"tls":{"mode":"Optional"}}}'
        text = (
            "members and clients use plain HTTP. To enable TLS without downtime: kubectl -n "
            f"{cluster.namespace} patch rkv {cluster.name} --type merge -p '{patch}'"
        )
        return false(kind, Reason.PLAIN_TEXT, text)
    if tls is None or tls.step < CONNECT_BY_TLS or cluster.tls_mode is TlsMode.DISABLED:
        text = f"changing to {cluster.tls_mode.value}: see status.plan"
        return false(kind, Reason.CHANGING, text)
    if tls.step < TLS_ONLY and observed.tokens_refused is not None:
        why = observed.tokens_refused
        text = f"members use TLS, but cannot authenticate callers on the admin port: {why}"
        return true(kind, Reason.TOKENS_UNAVAILABLE, text)
    if tls.step < TLS_ONLY:
        text = "members use TLS but still accept plain text: see status.plan"
        return false(kind, Reason.CHANGING, text)
    if cluster.tls_mode is TlsMode.REQUIRED:
        before = cluster.status.condition(kind)
        access = names.access_config_map(cluster.name)
        is_pending = (
            bool(plan.held)
            or not_enforced(cluster, observed) is not None
            or any(
                isinstance(item, Apply) and item.item["metadata"]["name"] == access
                for item in plan.actions
            )
        )
        if is_pending and (before is None or before.reason != Reason.REQUIRED):
            return false(kind, Reason.CHANGING, "not every member requires TLS from clients yet")
        return true(kind, Reason.REQUIRED, "members and clients use TLS")
    count = plain_clients(observed)
    seen = f"up to {count} {'clients' if count > 1 else 'client'}" if count else "no client"
    text = f"members use TLS and clients may; {seen} used plain text in the last 10 minutes"
    if cluster.spec.access is not None:
        text += ". Tokens sent in plain text can be intercepted: set tls.mode to Required"
    return true(kind, Reason.OPTIONAL, text)


def is_open(cluster: Cluster, observed: Observed) -> Verdict:
    """Open: members serve other machines without credentials. This does not affect Ready."""
    kind = ConditionType.OPEN
    if unsupported_members(cluster, observed):
        text = "members of an unsupported release do not report whom they serve"
        return Verdict(kind, ConditionStatus.UNKNOWN, Reason.UNSUPPORTED_RELEASE, text)
    match anonymous(cluster, observed):
        case Anonymous.NONE:
            text = "every client needs credentials"
            if not cluster.spec.access:
                text += ", and spec.access has no grant, so only etcd users can have access"
            return false(kind, Reason.CREDENTIALS_REQUIRED, text)
        case Anonymous.LOCAL:
            has_tls = cluster.spec.tls.mode is not None and cluster.uses_tls
            text = (
                "members serve only kubectl exec and port-forward. Grant access in spec.access"
                f"{'' if has_tls else ', which needs TLS in tls.mode'}, or set spec.allowAnonymous "
                "together with networkPolicy.clientFrom"
            )
            return false(kind, Reason.LOCAL_ONLY, text)
        case Anonymous.ALL:
            text = "every client that can connect has full access"
            return true(kind, Reason.ANONYMOUS_ALLOWED, text)


def certificate_expiring(observed: Observed) -> Verdict:
    """CertificateExpiring: a certificate needs renewal. This does not affect Ready."""
    kind = ConditionType.CERTIFICATE_EXPIRING
    found = [
        (item, pod.name)
        for pod in observed.pods
        if pod.node is not None
        for item in pod.node.certificates
        if item.expiring
    ]
    if not found:
        return false(kind, Reason.NONE_EXPIRING, "no member reports an expiring certificate")
    first, pod = min(found, key=lambda pair: seconds_of(pair[0].not_after))
    is_expired = seconds_of(first.not_after) <= observed.now_seconds
    remedy = "renew spec.tls.secretName" if first.use == "tls" else "see spec.tls"
    text = (
        f"the certificate {first.subject} ({first.use}) of {pod} "
        f"{'expired' if is_expired else 'expires'} at {first.not_after}: {remedy}"
    )
    return true(kind, Reason.EXPIRED if is_expired else Reason.EXPIRES_SOON, text)


def node_warning(observed: Observed) -> Verdict:
    """NodeWarning: a node reports a problem although it serves. This does not affect Ready."""
    kind = ConditionType.NODE_WARNING
    found: dict[str, str] = {}
    for pod in observed.pods:
        if pod.node is None:
            continue
        for item in pod.node.problems:
            # The Encrypted condition reports plain text, which the spec may ask for.
            if item.severity != "error" and item.code != "InsecureListener":
                found.setdefault(item.code, f"{pod.name}: {item.message}")
    if not found:
        return false(kind, Reason.NO_WARNINGS, "no member reports a warning")
    return true(kind, next(iter(found)), "; ".join(found.values()))


def shared_machine(
    cluster: Cluster, observed: Observed, plan: Plan, membership: Membership
) -> Verdict:
    """SharedMachine: losing one machine would stop the cluster. This does not affect Ready."""
    kind = ConditionType.SHARED_MACHINE
    pods = {member.name: observed.pod(member.name) for member in membership.members if member.voter}
    if len(pods) <= 2:
        return false(kind, Reason.NOT_REDUNDANT, "one or two voters tolerate no failure by design")
    machines = [pod.machine for pod in pods.values() if pod is not None and pod.machine]
    if (fatal := fatal_machine(machines, len(pods))) is None:
        text = "a majority of the voters survives the loss of any machine"
        return false(kind, Reason.SPREAD, text)
    text = (
        f"{fatal[1]} of {len(pods)} voters run on {fatal[0]}, so its loss would stop the "
        "cluster, whatever status.faultTolerance says"
    )
    placement = placement_status(cluster, observed, plan.led)
    if placement is not None and (tried := placement.attempts) is not None:
        text += f". {_next_attempt(observed, tried)}"
    return true(kind, Reason.SINGLE_POINT_OF_FAILURE, text)


def _next_attempt(observed: Observed, tried: Attempts) -> str:
    if tried.next_at is None:
        return f"{tried.count} restarts did not spread them: delete one of these pods to try again"
    facts = filter(None, (pod.facts.can_spread for pod in observed.pods))
    found = {fact.finding: fact.why for fact in facts}
    text = f"To spread them, the operator restarts one at {tried.next_at}"
    if Finding.HIDDEN in found:
        return f"{text}, whether or not a machine is free: {found[Finding.HIDDEN]}"
    if found and Finding.YES not in found:
        return f"The operator waits to spread them: {'; '.join(found.values())}"
    return text


def rollback_possible(cluster: Cluster, observed: Observed) -> Verdict:
    """RollbackPossible: the members can return to the previous release with their data."""
    kind = ConditionType.ROLLBACK_POSSIBLE
    upgrade = upgrade_status(cluster, observed)
    if upgrade is None:
        return false(kind, Reason.NOT_REPORTED, "no member reports an upgrade")
    if upgrade.rollback_to is None:
        return false(kind, Reason(upgrade.state.value), "there is no earlier release to return to")
    back = f"spec.image can be set back to release {upgrade.rollback_to} or later"
    if upgrade.state is UpgradeState.FINALIZED:
        return true(kind, Reason.FINALIZED, f"{back} at any time")
    until = {
        UpgradeState.HELD: "while the upgrade is held",
        UpgradeState.PENDING: f"until {upgrade.rollback_until}",
    }.get(upgrade.state, "while members are being upgraded")
    text = (
        f"{back} {until}. To finalize the upgrade now, set spec.upgrade.finalizeLevel to "
        f"{upgrade.supported_level}"
    )
    return true(kind, Reason(upgrade.state.value), text)


def paused(cluster: Cluster) -> Verdict:
    if cluster.spec.paused:
        return true(ConditionType.PAUSED, Reason.REQUESTED, "spec.paused is true")
    return false(ConditionType.PAUSED, Reason.NOT_REQUESTED, "spec.paused is false")


def backed_up(cluster: Cluster, observed: Observed) -> Verdict:
    """BackedUp: there is a recent verified backup. This does not affect Ready."""
    kind = ConditionType.BACKED_UP
    status = backup_status(cluster, observed)
    if status is None:
        return false(kind, Reason.NOT_CONFIGURED, "spec.backup is not set")
    if error := invalid_schedule(cluster):
        return false(kind, Reason.INVALID_SCHEDULE, error)
    # The archiver comes first: the same cause also stops Jobs, which would hide its plain text.
    if stalled := stalled_archiver(cluster, observed) or stalled_backup(observed):
        return false(kind, Reason.STALLED, stalled)
    verified, failure = status.last_verified, status.last_failure
    if failure is not None and (verified is None or failure.at > verified.at):
        return false(kind, Reason.FAILED, failure.message)
    fresh = freshness(cluster, observed)
    if fresh is not None and observed.now_seconds > fresh.overdue_at:
        last = (
            "no backup has been verified yet"
            if verified is None
            else f"the latest is from {verified.at}"
        )
        return false(kind, Reason.OVERDUE, f"two scheduled backups were missed: {last}")
    if status.archive_gap is not None:
        gap = status.archive_gap
        text = f"changes since {gap.since} are not in the archive: {gap.message}"
        return false(kind, Reason.ARCHIVE_GAP, text)
    if cluster.spec.backup is not None and cluster.spec.backup.suspend:
        return false(kind, Reason.SUSPENDED, "spec.backup.suspend is true")
    before = cluster.status.condition(kind)
    was_archived = before is not None and before.status is ConditionStatus.TRUE
    if verified is None and is_archived(cluster, observed):
        return true(
            kind, Reason.VERIFIED, "continuous archiving is running, based on a verified backup"
        )
    if verified is None and was_archived and not has_moved(cluster):
        return true(
            kind, Reason.VERIFIED, "the archiver has verified a backup, but is not ready now"
        )
    if verified is None:
        text = f"this cluster has no backup in {status.folder} yet. One is taken once it serves"
        return false(kind, Reason.NONE_YET, text)
    text = f"{verified.url} passed a test restore at {verified.at}"
    if is_archived(cluster, observed):
        text += ", and continuous archiving is running"
    return true(kind, Reason.VERIFIED, text)
