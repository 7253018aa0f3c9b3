"""Build the status, and the Events that describe how it changed.

Events are posted only for transitions. Their names are derived from the previous state, so an
operator that crashes between posting an Event and writing the status creates no duplicate.
"""

import hashlib

from msgspec import structs

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.observed import Observed
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.status import (
    BackupStatus,
    BootstrapMember,
    ClusterStatus,
    Condition,
    ConditionStatus,
    ConditionType,
    MemberStatus,
    OperationStatus,
    TlsStatus,
)
from raftkv_operator.planner.actions import PostEvent
from raftkv_operator.planner.backups import backup_status
from raftkv_operator.planner.bootstrap import Formed
from raftkv_operator.planner.encryption import plain_clients
from raftkv_operator.planner.lost_machines import recent_replacements
from raftkv_operator.planner.plan import Plan
from raftkv_operator.planner.recovery import recovery_status
from raftkv_operator.planner.restore import restore_status
from raftkv_operator.planner.spreading import placement_status
from raftkv_operator.planner.step import Fault, StepName
from raftkv_operator.planner.storage import reached_size
from raftkv_operator.planner.storage_class import template_class
from raftkv_operator.planner.upgrades import upgrade_status
from raftkv_operator.status.conditions import evaluate_all
from raftkv_operator.status.members import Membership, assess_membership
from raftkv_operator.status.verdict import Verdict


def build_status(
    cluster: Cluster, observed: Observed, plan: Plan, failures: tuple[Fault, ...], now: str
) -> ClusterStatus:
    """Build the status. ``failures`` come from executing the plan; ``now`` is RFC 3339."""
    membership = assess_membership(cluster, observed)
    problems = (*failures, *plan.problems)
    if cluster.status.storage_class_change is not None:
        # A volume that cannot grow is about to be replaced by one of the new size.
        problems = tuple(item for item in problems if item.reason != Reason.STORAGE_RESIZE)
    return ClusterStatus(
        observed_generation=cluster.generation,
        cluster_id=cluster.status.cluster_id,
        bootstrap=cluster.status.bootstrap,
        leader=membership.leader,
        term=membership.term if membership.term is not None else cluster.status.term,
        replicas=len(observed.pods),
        ready_replicas=sum(pod.is_ready and not pod.is_deleting for pod in observed.pods),
        selector=names.selector_text(cluster.name),
        fault_tolerance=_reported_tolerance(cluster, membership),
        members=membership.members,
        storage_size=reached_size(observed),
        storage_class_name=template_class(cluster, observed),
        hibernated=_hibernated(cluster, plan),
        replacements=recent_replacements(cluster.status.replacements, observed.now_seconds),
        placement=placement_status(cluster, observed, plan.led),
        storage_class_change=cluster.status.storage_class_change,
        backup=backup_status(cluster, observed),
        restore=restore_status(cluster, observed, is_formed=isinstance(plan.formation, Formed)),
        recovery=recovery_status(cluster, observed, is_led=plan.led is not None),
        tls=_tls(cluster, observed),
        template=plan.template,
        upgrade=upgrade_status(cluster, observed),
        operation=_operation(cluster, plan, now),
        plan=plan.ahead[:_AHEAD_MAX] or ((plan.wait.reason,) if plan.wait is not None else ()),
        blocked_by=_blocked_by(plan, problems),
        conditions=tuple(
            _dated(cluster, verdict, now)
            for verdict in evaluate_all(cluster, observed, plan, problems, membership)
        ),
    )


_AHEAD_MAX = 10


def _tls(cluster: Cluster, observed: Observed) -> TlsStatus | None:
    """Return the recorded TLS state with the current count of plain-text clients."""
    if cluster.tls is None:
        return cluster.status.tls
    return structs.replace(cluster.tls, plain_clients=plain_clients(observed))


def _hibernated(cluster: Cluster, plan: Plan) -> tuple[BootstrapMember, ...]:
    """Keep the hibernation record until the woken members have a leader."""
    is_awake = cluster.spec.replicas > 0 and plan.led is not None
    return () if is_awake else cluster.status.hibernated


def _operation(cluster: Cluster, plan: Plan, now: str) -> OperationStatus | None:
    """Report the current operation, keeping its start time while its type is unchanged."""
    current, last = plan.operation, cluster.status.operation
    if current is None:
        return last if cluster.spec.paused else None
    is_same = last is not None and last.type == current.type
    return OperationStatus(
        type=current.type.value,
        step=current.step.value,
        target=current.target,
        started_at=last.started_at if last is not None and is_same else now,
    )


def _blocked_by(plan: Plan, problems: tuple[Fault, ...]) -> str | None:
    """Return the first problem, or else what the current operation is waiting for."""
    if problems:
        return problems[0].message
    is_waiting = plan.operation is not None and not plan.is_acting
    return plan.wait.reason if is_waiting and plan.wait is not None else None


def invalid_status(last: ClusterStatus, generation: int, message: str, now: str) -> ClusterStatus:
    """Mark the last status with InvalidSpec, leaving its other conditions unchanged."""
    verdicts = {
        kind: Verdict(kind, status, Reason.INVALID_SPEC, message)
        for kind, status in (
            (ConditionType.READY, ConditionStatus.FALSE),
            (ConditionType.DEGRADED, ConditionStatus.TRUE),
        )
    }
    others = tuple(item for item in last.conditions if item.type not in verdicts)
    marked = (_condition(last, verdict, generation, now) for verdict in verdicts.values())
    return structs.replace(last, observed_generation=generation, conditions=(*others, *marked))


def events_between(uid: str, last: ClusterStatus, new: ClusterStatus) -> list[PostEvent]:
    """Return the Events for the transition from ``last`` to ``new``."""
    events = []
    # Leadership moves from node to node during hibernation, which is not worth reporting.
    has_new_leader = new.leader is not None and (new.leader, new.term) != (last.leader, last.term)
    if has_new_leader and not new.hibernated:
        text = f"{new.leader} leads in term {new.term}"
        events.append(_event(uid, "Normal", "LeaderElected", text, f"{new.leader}/{new.term}"))
    events += _operation_events(uid, last, new)
    events += _backup_events(uid, last.backup or BackupStatus(), new.backup or BackupStatus())
    if new.restore is not None and new.restore.url is not None and new.restore != last.restore:
        text = f"restored from {new.restore.url}"
        events.append(_event(uid, "Normal", "Restored", text, new.restore.url))
    recovery = new.recovery
    if recovery is not None and recovery != last.recovery:
        text = recovery.message
        events.append(_event(uid, "Warning", "MajorityLost", text, recovery.accept))
    for condition in new.conditions:
        if condition in last.conditions:  # unchanged, and possibly written by a later version
            continue
        before = last.condition(ConditionType(condition.type))
        if before is not None and (before.status, before.reason) == (
            condition.status,
            condition.reason,
        ):
            continue
        kind = _event_type(condition, before)
        if kind is not None and not _is_expected(condition, last, new):
            left = "new" if before is None else f"{before.reason}/{before.last_transition_time}"
            reason = _EVENT_REASONS.get(condition.reason, condition.reason)
            events.append(_event(uid, kind, reason, condition.message, left))
    return events


def _operation_events(uid: str, last: ClusterStatus, new: ClusterStatus) -> list[PostEvent]:
    """Return Events for membership changes and for the progress of operations."""
    events = _member_events(uid, last, new)
    started, ended = (
        # Skip TLS operations: the Encrypted condition reports them, and restarts interrupt them.
        None
        if item is None or item.type in (Reason.ENCRYPT, Reason.DECRYPT, Reason.ROTATE_CA)
        else item
        for item in (new.operation, last.operation)
    )
    if started is not None and (ended is None or started.type != ended.type):
        ahead = "; ".join(new.plan)
        text = f"{started.type} started: {ahead}" if ahead else f"{started.type} started"
        events.append(_event(uid, "Normal", started.type, text, f"begins/{started.started_at}"))
        if started.step == StepName.ANNOUNCE and new.blocked_by is not None:
            transition = f"{started.started_at}"
            events.append(_event(uid, "Warning", "NotFree", new.blocked_by, transition))
    if started is not None and (started.type, started.step) == (
        Reason.ROLLING_RESTART,
        StepName.RESTART_POD,
    ):
        text, transition = f"restarting {started.target}", f"{started.target}/{started.started_at}"
        is_new_step = ended is None or (ended.step, ended.target) != (started.step, started.target)
        events += [_event(uid, "Normal", "PodRestarts", text, transition)] if is_new_step else []
    if ended is not None and (started is None or started.type != ended.type):
        text = f"{ended.type} finished"
        events.append(_event(uid, "Normal", ended.type, text, f"ends/{ended.started_at}"))
    return events


def _backup_events(uid: str, last: BackupStatus, new: BackupStatus) -> list[PostEvent]:
    events = []
    verified, failure = new.last_verified, new.last_failure
    if verified is not None and verified != last.last_verified:
        text = f"{verified.url} passed a test restore: revision {verified.revision}"
        events.append(_event(uid, "Normal", "BackupVerified", text, verified.at))
    if failure is not None and failure != last.last_failure:
        events.append(_event(uid, "Warning", "BackupFailed", failure.message, failure.at))
    gap, gap_before = new.archive_gap, last.archive_gap
    if gap is not None and gap_before is None:
        text = f"changes since {gap.since} are not in the archive: {gap.message}"
        events.append(_event(uid, "Warning", "ArchiveGap", text, gap.since))
    return events


def _member_events(uid: str, last: ClusterStatus, new: ClusterStatus) -> list[PostEvent]:
    """Return an Event for each membership change after bootstrap."""
    if not last.members or new.leader is None:
        return []
    change = last.operation or new.operation
    # A member can rejoin under the same ID, so the operation's start time keeps Events distinct.
    at = "" if change is None else change.started_at
    before = {member.id: member for member in last.members}
    after = {member.id: member for member in new.members}
    count = sum(member.voter for member in new.members)
    voters = "there is 1 voter" if count == 1 else f"there are {count} voters"
    events: list[PostEvent] = []

    def add(reason: str, text: str, member: MemberStatus) -> None:
        events.append(_event(uid, "Normal", reason, text, f"{member.id}/{at}"))

    for member in new.members:
        known = before.get(member.id)
        if known is None and not member.voter:
            text = f"{member.name} ({member.id}) joined as a learner and is catching up"
            add("MemberAdded", text, member)
        # A replacement is reported when the old member leaves; both vote during the change.
        is_replacement = any(
            other.voter and other.name == member.name and other.id != member.id
            for other in last.members
        )
        if member.voter and not (known is not None and known.voter) and not is_replacement:
            add("MemberPromoted", f"{member.name} was promoted to voter; {voters}", member)
    for member in last.members:
        if member.id in after:
            continue
        replacement = next((m for m in new.members if m.voter and m.name == member.name), None)
        if member.voter and replacement is not None:
            text = f"{replacement.id} replaced voter {member.id} in {replacement.name}"
            add("MemberReplaced", text, replacement)
        else:
            text = f"{member.name} ({member.id}) left; {voters}"
            add("MemberRemoved", text, member)
    return events


# Reasons that are unclear without their condition type get another name in Events.
_EVENT_REASONS: dict[str, str] = {
    Reason.REQUESTED: "Paused",
    Reason.NOT_REQUESTED: "Resumed",
    Reason.EXPIRES_SOON: "CertificateExpiring",
    Reason.EXPIRED: "CertificateExpired",
    Reason.NONE_EXPIRING: "CertificateRenewed",
    Reason.STALLED: "BackupStalled",
    Reason.OVERDUE: "BackupOverdue",
    Reason.CHANGING: "TLSChanging",
    Reason.OPTIONAL: "TLSOptional",
    Reason.REQUIRED: "TLSRequired",
    Reason.PENDING: "UpgradePending",
    Reason.HELD: "UpgradeHeld",
    Reason.FINALIZED: "UpgradeFinalized",
}
_PLANNED = frozenset(
    {Reason.ROLLING_RESTART, Reason.SCALE_DOWN, Reason.SPREAD_MEMBERS, Reason.CHANGE_STORAGE_CLASS}
)
# Conditions for which True is a warning.
_WARNINGS = frozenset(
    {
        ConditionType.DEGRADED,
        ConditionType.QUORUM_AT_RISK,
        ConditionType.EVEN_VOTERS,
        ConditionType.CERTIFICATE_EXPIRING,
        ConditionType.NODE_WARNING,
        ConditionType.SHARED_MACHINE,
    }
)


def _is_expected(condition: Condition, last: ClusterStatus, new: ClusterStatus) -> bool:
    """Return whether the condition only reflects a planned restart or scale-down."""
    if condition.reason not in {Reason.NO_SPARE_VOTER, Reason.SPARE_VOTERS}:
        return False
    changes = (new.operation, last.operation)
    return any(item is not None and item.type in _PLANNED for item in changes)


def _event_type(condition: Condition, before: Condition | None) -> str | None:
    """Return the Event type for a transition, or None if it needs no Event."""
    is_true = condition.status is ConditionStatus.TRUE
    was_true = before is not None and before.status is ConditionStatus.TRUE
    kind = ConditionType(condition.type)
    if kind is ConditionType.AVAILABLE:
        if is_true:
            return None if was_true else "Normal"
        if condition.reason == Reason.HIBERNATED:
            return "Normal"
        if condition.reason == Reason.NO_ENDPOINTS and not was_true:
            return None  # every start passes through this state
        if condition.reason == Reason.ROLLING_RESTART:
            return None  # announced as NotFree
        has_failed = condition.reason in {
            Reason.QUORUM_LOST,
            Reason.FOREIGN_DATA,
            Reason.BOOTSTRAP_TARGET_LOST,
        }
        return "Warning" if was_true or has_failed else "Normal"
    if kind in _WARNINGS:
        return "Warning" if is_true else ("Normal" if was_true else None)
    if kind is ConditionType.ENCRYPTED and before is not None:
        return "Normal"
    if condition.reason in {Reason.STALLED, Reason.OVERDUE}:
        return "Warning"
    if kind in (ConditionType.PAUSED, ConditionType.ROLLBACK_POSSIBLE):
        return "Normal" if is_true or was_true else None
    return None


def _event(uid: str, kind: str, reason: str, message: str, transition: str) -> PostEvent:
    digest = hashlib.sha256(f"{uid}/{kind}/{reason}/{transition}".encode()).hexdigest()[:16]
    return PostEvent(name=digest, type=kind, reason=reason, message=message)


def _reported_tolerance(cluster: Cluster, membership: Membership) -> int | None:
    """Report a fault tolerance of 0 while the membership is unknown."""
    if cluster.status.bootstrap is None:
        return None
    return membership.fault_tolerance or 0


def _dated(cluster: Cluster, verdict: Verdict, now: str) -> Condition:
    return _condition(cluster.status, verdict, cluster.generation, now)


def _condition(last: ClusterStatus, verdict: Verdict, generation: int, now: str) -> Condition:
    """Build a condition. Its transition time changes only when its status does."""
    before = last.condition(verdict.type)
    since = now
    if before is not None and before.status is verdict.status:
        since = before.last_transition_time
    return Condition(
        type=verdict.type.value,
        status=verdict.status,
        reason=str(verdict.reason),
        message=verdict.message,
        last_transition_time=since,
        observed_generation=generation,
    )
