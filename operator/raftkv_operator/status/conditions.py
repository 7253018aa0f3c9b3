"""The conditions, each judged by a function of its own from what one pass saw and could not do.

Called by `raftkv_operator.status.report`. Pure: the time of the last transition is added there.
"""

from msgspec import Struct

from raftkv_operator.model import names
from raftkv_operator.model.api import Cluster, ConditionStatus, ConditionType, TlsMode
from raftkv_operator.model.observed import Observed
from raftkv_operator.planner.actions import describe
from raftkv_operator.planner.backups import backup_status, freshness, is_archived
from raftkv_operator.planner.bootstrap import (
    Adoptable,
    Foreign,
    Formation,
    Formed,
    Fresh,
    TargetLost,
    Unconfirmed,
    Waiting,
)
from raftkv_operator.planner.encryption import CONNECT_BY_TLS, TLS_ALONE, plain_clients, too_old
from raftkv_operator.planner.healing import REPLACE_MEMBER
from raftkv_operator.planner.led_cluster import Problem
from raftkv_operator.planner.plan import Plan
from raftkv_operator.status.members import Membership


class Judgement(Struct, frozen=True):
    """A condition without its times."""

    type: ConditionType
    status: ConditionStatus
    reason: str
    message: str


def judge_all(
    cluster: Cluster,
    observed: Observed,
    plan: Plan,
    problems: tuple[Problem, ...],
    membership: Membership,
) -> list[Judgement]:
    """All conditions, in the order in which they are reported.

    ``problems`` are the plan's and those that its execution met.
    """
    is_available = available(cluster, plan.formation, problems, membership)
    is_progressing = progressing(cluster, plan)
    is_degraded = degraded(cluster, observed, plan, problems, membership)
    is_grown = storage_resize(cluster.spec.storage.size, plan, problems)
    return [
        ready(plan, is_available, is_progressing, is_degraded, is_grown),
        is_available,
        is_progressing,
        is_degraded,
        quorum_at_risk(cluster, plan.formation, membership),
        is_grown,
        even_voters(cluster),
        encrypted(cluster, observed),
        paused(cluster),
        backed_up(cluster, observed),
    ]


def ready(
    plan: Plan,
    is_available: Judgement,
    is_progressing: Judgement,
    is_degraded: Judgement,
    is_grown: Judgement,
) -> Judgement:
    """What tools wait for after they applied an object: it serves, and all is as the spec says.

    Asleep, if that is what the spec says.
    """
    kind = ConditionType.READY
    if is_available.status is ConditionStatus.FALSE and is_available.reason != "Hibernated":
        return _false(kind, is_available.reason, is_available.message)
    if plan.held:
        return _false(kind, "Paused", f"spec.paused is true; left undone: {'; '.join(plan.held)}")
    for judgement in (is_progressing, is_degraded):
        if judgement.status is ConditionStatus.TRUE:
            return _false(kind, judgement.reason, judgement.message)
    if is_grown.status is ConditionStatus.FALSE:
        return _false(kind, is_grown.reason, is_grown.message)
    if is_available.status is ConditionStatus.FALSE:
        return _true(kind, is_available.reason, is_available.message)
    return _true(kind, "AsSpecified", "the cluster is as the spec says")


def available(
    cluster: Cluster,
    formation: Formation,
    problems: tuple[Problem, ...],
    membership: Membership,
) -> Judgement:
    """Whether clients can read and write: a majority follows a leader of the recorded cluster."""
    kind = ConditionType.AVAILABLE
    match formation:
        case Formed():
            if membership.leader is not None:
                return _true(kind, "Serving", "a leader is elected: reads and writes are served")
            return _leaderless(cluster, problems, membership)
        case Foreign(message=message):
            return _false(kind, "ForeignData", message)
        case TargetLost(message=message):
            return _false(kind, "BootstrapTargetLost", message)
        case Waiting(reason=reason, message=message):
            conflict = next((item for item in problems if item.reason == "NameConflict"), None)
            if conflict is not None:
                return _false(kind, conflict.reason, conflict.message)
            return _false(kind, reason, message)
        case Unconfirmed(record=record) if record.restored:
            text = f"a backup is restored into {record.members[0].pod}"
            return _false(kind, "Restoring", text)
        case Fresh() | Adoptable() | Unconfirmed():
            return _false(kind, "Bootstrapping", "the first members form the cluster")


def _leaderless(
    cluster: Cluster, problems: tuple[Problem, ...], membership: Membership
) -> Judgement:
    """No leader: an election that will succeed, or a quorum that is gone or asleep."""
    found = {item.reason: item.message for item in problems}
    if "VolumesLost" in found:
        return _false(ConditionType.AVAILABLE, "QuorumLost", found["VolumesLost"])
    if cluster.spec.replicas == 0 and cluster.status.hibernated:
        text = "spec.replicas is 0: the pods are stopped"
        if "ClaimsMissing" not in found:
            text += " and the data is kept"
        return _false(ConditionType.AVAILABLE, "Hibernated", text)
    if cluster.status.hibernated:
        return _false(ConditionType.AVAILABLE, "Waking", "the recorded members are started")
    if membership.cut_off is not None:
        return _false(ConditionType.AVAILABLE, "PeersUnreachable", membership.cut_off.message)
    if membership.unreached:
        unreached = ", ".join(membership.unreached)
        text = f"by their probes the voters serve; the operator does not reach {unreached}"
        return _true(ConditionType.AVAILABLE, "Serving", text)
    voters = [member for member in membership.members if member.voter]
    missing = [member.name for member in voters if not member.healthy]
    answering, needed = len(voters) - len(missing), len(voters) // 2 + 1
    if answering >= needed:
        return _false(ConditionType.AVAILABLE, "Electing", "the voters are electing a leader")
    text = (
        f"{answering} of {len(voters)} voters of {cluster.name} answer; "
        f"needed: {needed}; missing: {', '.join(missing)}"
    )
    if cluster.status.recovery is not None:
        text += "; if they never come back, status.recovery says how to go on without them"
    return _false(ConditionType.AVAILABLE, "QuorumLost", text)


def progressing(cluster: Cluster, plan: Plan) -> Judgement:
    """Whether the operator is changing something or waits for a change that it began."""
    kind = ConditionType.PROGRESSING
    if cluster.spec.paused:
        return _false(kind, "Paused", "spec.paused is true: nothing is changed")
    if plan.operation is not None:
        if plan.wait is not None and not plan.actions:
            return _true(kind, plan.operation.type, plan.wait.reason)
        return _true(kind, plan.operation.type, (*plan.ahead, plan.operation.step)[0])
    if plan.wait is not None:
        return _true(kind, "Waiting", plan.wait.reason)
    if plan.actions:
        # What they change may ask for more: a new template is rolled out once it is there.
        return _true(kind, "Applying", "; ".join(describe(action) for action in plan.actions))
    return _false(kind, "Settled", "everything is as the spec says")


def degraded(
    cluster: Cluster,
    observed: Observed,
    plan: Plan,
    problems: tuple[Problem, ...],
    membership: Membership,
) -> Judgement:
    """Whether the user should look: the first problem gives the reason, all give the message.

    That a pod is restarted or a member is added or removed on request is no problem.
    """
    kind = ConditionType.DEGRADED
    operation = plan.operation
    is_asked_for = operation is not None and operation.type != REPLACE_MEMBER
    expected = operation.target if operation is not None and is_asked_for else None
    found = list(problems)
    told = {expected}
    if membership.cut_off is not None:
        found.append(Problem("PeersUnreachable", membership.cut_off.message))
        told.update(membership.cut_off.pods)
    unhealthy = [
        member.name
        for member in membership.members
        if not member.healthy and member.name not in told
    ]
    is_asleep = bool(cluster.status.hibernated)  # or waking
    if unhealthy and not is_asleep:
        who = "the leader" if membership.leader is not None else "the operator"
        why = {name: observed.why_silent(name) for name in unhealthy}
        unhealthy = [f"{name} ({text})" if text else name for name, text in why.items()]
        text = f"{who} does not hear from {', '.join(unhealthy)}"
        found.append(Problem("MembersUnhealthy", text))
    if found:
        return _true(kind, found[0].reason, "; ".join(item.message for item in found))
    return _false(kind, "Healthy", "no problem is known")


def quorum_at_risk(cluster: Cluster, formation: Formation, membership: Membership) -> Judgement:
    """Whether one more failure would stop a cluster that was built to bear one."""
    kind = ConditionType.QUORUM_AT_RISK
    if not isinstance(formation, Formed):
        return _false(kind, "NotFormed", "there is no cluster yet")
    if cluster.status.hibernated:
        return _false(kind, "Hibernated", "the voters are asleep, or waking")
    if membership.fault_tolerance is None:
        return _true(kind, "NoLeader", "no leader reports the health of the voters")
    if membership.voters <= 2:
        return _false(kind, "NotRedundant", "one or two voters tolerate no failure by design")
    if membership.fault_tolerance == 0:
        return _true(kind, "NoSpareVoter", "the loss of one more voter would stop the cluster")
    spare = membership.fault_tolerance
    text = f"{spare} more {'voter' if spare == 1 else 'voters'} may fail"
    return _false(kind, "SpareVoters", text)


def storage_resize(size: str, plan: Plan, problems: tuple[Problem, ...]) -> Judgement:
    """Whether the volumes have the size that the spec asks for."""
    kind = ConditionType.STORAGE_RESIZE
    for item in problems:
        if item.reason == "StorageResize":
            return _false(kind, "Refused", item.message)
    if plan.growing is not None:
        return _false(kind, "Growing", f"the spec asks for {size}: {plan.growing}")
    return _true(kind, "AsSpecified", "the volumes have the size of the spec")


def even_voters(cluster: Cluster) -> Judgement:
    """A warning: an even number of voters tolerates no more than one less."""
    kind = ConditionType.EVEN_VOTERS
    replicas = cluster.spec.replicas
    if replicas > 0 and replicas % 2 == 0:
        text = f"{replicas} voters tolerate no more failures than {replicas - 1}"
        return _true(kind, "EvenReplicas", text)
    return _false(kind, "OddReplicas", "an odd number of voters")


def encrypted(cluster: Cluster, observed: Observed) -> Judgement:
    """Whether members speak TLS, and what clients do; else what the user can do about it."""
    kind = ConditionType.ENCRYPTED
    tls = cluster.tls
    if cluster.tls_mode is TlsMode.DISABLED and tls is None:
        patch = '{"spec":{"tls":{"mode":"Optional"}}}'
        text = (
            "members and clients speak plain HTTP. To encrypt while it serves: kubectl -n "
            f"{cluster.namespace} patch rkv {cluster.name} --type merge -p '{patch}'"
        )
        return _false(kind, "PlainText", text)
    old = too_old(cluster, observed)
    if old:
        text = f"the image of {', '.join(old)} is too old for TLS: set spec.image to a newer one"
        return _false(kind, "ImageTooOld", text)
    if tls is None or tls.step < CONNECT_BY_TLS or cluster.tls_mode is TlsMode.DISABLED:
        text = f"on the way to {cluster.tls_mode.value}: status.plan says what comes next"
        return _false(kind, "Changing", text)
    if tls.step < TLS_ALONE and observed.tokens_refused is not None:
        why = observed.tokens_refused
        text = f"members speak TLS, but nodes cannot check who calls their admin port: {why}"
        return _true(kind, "TokensUnavailable", text)
    if tls.step < TLS_ALONE:
        text = "members speak TLS and still take plain text: status.plan says what comes next"
        return _false(kind, "Changing", text)
    if cluster.tls_mode is TlsMode.REQUIRED:
        return _true(kind, "Required", "members and clients speak TLS")
    count = plain_clients(observed)
    seen = f"up to {count} {'clients' if count > 1 else 'client'}" if count else "nobody"
    text = f"members speak TLS, and clients may; in the last 10 minutes {seen} came without"
    if cluster.spec.access is not None:
        text += ". Tokens that come without can be read on their way: see tls.mode Required"
    return _true(kind, "Optional", text)


def paused(cluster: Cluster) -> Judgement:
    """Whether the user asked the operator to keep still."""
    if cluster.spec.paused:
        return _true(ConditionType.PAUSED, "Requested", "spec.paused is true")
    return _false(ConditionType.PAUSED, "NotRequested", "spec.paused is false")


def backed_up(cluster: Cluster, observed: Observed) -> Judgement:
    """Whether there is a verified backup that is new enough. No reason to call a cluster unwell."""
    kind = ConditionType.BACKED_UP
    status = backup_status(cluster, observed)
    if status is None:
        return _false(kind, "NotConfigured", "spec.backup says nowhere to back up to")
    verified, failure = status.last_verified, status.last_failure
    if failure is not None and (verified is None or failure.at > verified.at):
        return _false(kind, "Failed", failure.message)
    fresh = freshness(cluster, observed)
    if fresh is not None and observed.now_seconds - fresh.verified_seconds > fresh.overdue_seconds:
        last = "no backup was verified yet" if verified is None else f"the last is of {verified.at}"
        return _false(kind, "Overdue", f"two backups that were due are missing: {last}")
    if status.archive_gap is not None:
        gap = status.archive_gap
        text = f"changes since {gap.since} are not in the archive: {gap.message}"
        return _false(kind, "ArchiveGap", text)
    before = cluster.status.condition(kind)
    was_archived = before is not None and before.status is ConditionStatus.TRUE
    if verified is None and (is_archived(observed) or was_archived):
        return _true(kind, "Verified", "every change is in the archive, since a verified backup")
    if verified is None:
        job = names.backup_job(cluster.name)
        text = f"none was made yet. Make one now: kubectl create job --from=cronjob/{job} NAME"
        return _false(kind, "NoneYet", text)
    text = f"{verified.url} was restored for a try at {verified.at}"
    if is_archived(observed):
        text += ", and every change since is in the archive"
    return _true(kind, "Verified", text)


def _true(kind: ConditionType, reason: str, message: str) -> Judgement:
    return Judgement(kind, ConditionStatus.TRUE, reason, message)


def _false(kind: ConditionType, reason: str, message: str) -> Judgement:
    return Judgement(kind, ConditionStatus.FALSE, reason, message)
