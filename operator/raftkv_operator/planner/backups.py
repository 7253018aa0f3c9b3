"""Derive the state of backups and restores from their pods.

Each pod writes a JSON report as its termination message. Finished pods are deleted after an hour,
so their results are kept in the status. `resources/backup_job.py` builds the workloads.
"""

import json
import re

from msgspec import Struct, structs

from raftkv_operator.model import names
from raftkv_operator.model.api import (
    ArchiveGap,
    BackupFailure,
    BackupStatus,
    Cluster,
    VerifiedBackup,
)
from raftkv_operator.model.objects import JsonObject, seconds_of, time_text
from raftkv_operator.model.observed import Observed
from raftkv_operator.model.pod_status import describe_exit, is_ready, trouble
from raftkv_operator.model.reasons import Reason
from raftkv_operator.planner.led_cluster import Fault
from raftkv_operator.resources import backup_job

_HOUR = 3600.0
_MESSAGE_MAX = 1000
# The archiver starts with a full backup and a test restore.
_ARCHIVE_START_SECONDS = 600.0
_MACROS = {
    "@hourly": _HOUR,
    "@daily": 24 * _HOUR,
    "@midnight": 24 * _HOUR,
    "@weekly": 7 * 24 * _HOUR,
    "@monthly": 31 * 24 * _HOUR,
}


class Freshness(Struct, frozen=True):
    """The time of the latest verified backup, and the expected interval."""

    verified_seconds: float  # Unix time; before the first backup, when backups were enabled
    interval_seconds: float  # the longest gap between two scheduled runs

    @property
    def overdue_seconds(self) -> float:
        """The age at which two backups have been missed."""
        return 2 * self.interval_seconds


def backup_status(cluster: Cluster, observed: Observed) -> BackupStatus | None:
    """Merge the reports of existing backup pods into the recorded status."""
    if cluster.spec.backup is None:
        return None
    known = cluster.status.backup or BackupStatus()
    for pod in observed.backup_pods:
        ended = _ended(pod)
        if ended is None:
            continue
        at, report = str(ended.get("finishedAt") or ""), _report(ended)
        if ended.get("exitCode") == 0 and "url" in report:
            if known.last_verified is None or at > known.last_verified.at:
                verified = VerifiedBackup(
                    at=at,
                    url=backup_job.public_urls(cluster.spec.backup.to, str(report["url"])),
                    revision=int(report.get("revision", 0)),
                    size_bytes=int(report.get("size_bytes", 0)),
                )
                known = structs.replace(known, last_verified=verified)
        elif known.last_failure is None or at > known.last_failure.at:
            failure = BackupFailure(at=at, message=_reason(ended, report))
            known = structs.replace(known, last_failure=failure)
    return structs.replace(known, archive_gap=_archive_gap(cluster, observed))


def is_archived(observed: Observed) -> bool:
    """Return whether continuous archiving is running."""
    return any(map(is_ready, observed.archive_pods))


def _archive_gap(cluster: Cluster, observed: Observed) -> ArchiveGap | None:
    """Return the interruption of continuous archiving, if there is one."""
    deployment = observed.get("Deployment", names.archive(cluster.name))
    if deployment is None or cluster.spec.replicas == 0 or is_archived(observed):
        return None
    known = cluster.status.backup and cluster.status.backup.archive_gap
    ends = [ended for pod in observed.archive_pods if (ended := _ended(pod, "lastState"))]
    last = max(ends, key=lambda ended: str(ended.get("finishedAt")), default=None)
    since = _unavailable_since(deployment) or time_text(observed.now_seconds)
    if last is not None:
        report = _report(last)
        since = report.get("archived_until") or (known.since if known else since)
        return ArchiveGap(since=str(since), message=_reason(last, report))
    if observed.now_seconds - seconds_of(since) < _ARCHIVE_START_SECONDS:
        return None
    reasons = filter(None, map(trouble, observed.archive_pods))
    message = next(reasons, f"the pod of the Deployment {names.archive(cluster.name)} is not ready")
    return ArchiveGap(since=known.since if known else since, message=message)


def _unavailable_since(deployment: JsonObject) -> str:
    """Return when the Deployment became unavailable, or an empty string if unknown."""
    conditions = deployment.get("status", {}).get("conditions") or ()
    since = deployment["metadata"].get("creationTimestamp") or ""
    found = (item["lastTransitionTime"] for item in conditions if item["type"] == "Available")
    return str(next(found, since))


def is_restoring(cluster: Cluster, observed: Observed, *, is_formed: bool) -> bool:
    """Return whether the restore Job needs the first member's admin port.

    It does until its pod exits, which is after the cluster has formed.
    """
    if cluster.spec.restore is None:
        return False
    return not is_formed or any(_ended(pod) is None for pod in observed.restore_pods)


def restore_problems(cluster: Cluster, observed: Observed) -> list[Fault]:
    """Return the reason why the restore failed, if it did."""
    if cluster.spec.restore is None:
        text = "spec.restore was removed before the restore finished: put it back"
        return [Fault(Reason.RESTORE_FAILED, text)]
    ends = [ended for pod in observed.restore_pods if (ended := _ended(pod)) is not None]
    last = max(ends, key=lambda ended: str(ended.get("finishedAt")), default=None)
    if last is None or last.get("exitCode") == 0:
        return []
    text = backup_job.public_urls(cluster.spec.restore.source, _reason(last, _report(last)))
    return [Fault(Reason.RESTORE_FAILED, text)]


def freshness(cluster: Cluster, observed: Observed) -> Freshness | None:
    """Return None if backups are disabled or the CronJob does not exist yet."""
    backup = cluster.spec.backup
    job = observed.get("CronJob", names.backup_job(cluster.name))
    if backup is None or job is None or cluster.spec.replicas == 0:
        return None
    since = str(job["metadata"].get("creationTimestamp") or "")
    status = backup_status(cluster, observed)
    if status is not None and status.last_verified is not None:
        since = status.last_verified.at
    seconds = seconds_of(since) if since else observed.now_seconds
    return Freshness(seconds, longest_pause_seconds(backup_job.schedule(cluster, backup)))


def longest_pause_seconds(schedule: str) -> float:
    """No less than what lies between two runs of a CronJob's schedule, roughly."""
    if schedule.startswith("@every "):
        units = {"h": _HOUR, "m": 60.0, "s": 1.0}
        parts = re.findall(r"([0-9.]+)([hms])", schedule)
        return sum(float(number) * units[unit] for number, unit in parts) or _HOUR
    if schedule.startswith("@"):
        return _MACROS.get(schedule, 366 * 24 * _HOUR)
    fields = [field.replace("?", "*") for field in schedule.split()]
    _, hour, day, month, weekday = (*fields, *"*****")[:5]
    if month != "*":
        return 366 * 24 * _HOUR
    if day != "*":
        return 31 * 24 * _HOUR
    if weekday != "*":
        return 7 * 24 * _HOUR
    return _HOUR if hour == "*" else 24 * _HOUR


def _ended(pod: JsonObject, *earlier: str) -> JsonObject | None:
    """Return the container's terminated state, also checking the states named in ``earlier``."""
    for container in pod.get("status", {}).get("containerStatuses") or ():
        for state in ("state", *earlier):
            ended = container.get(state, {}).get("terminated")
            if ended is not None:
                return dict(ended)
    return None


def _report(ended: JsonObject) -> JsonObject:
    try:
        report = json.loads(ended.get("message") or "")
    except ValueError:
        return {}
    return report if isinstance(report, dict) else {}


def _reason(ended: JsonObject, report: JsonObject) -> str:
    """Return the failure message from the report, the log tail or the exit code."""
    text = str(report.get("error") or ended.get("message") or "").strip()
    reason = ended.get("reason")
    if reason not in (None, "Error", "Completed"):
        text = f"{reason}: {text}" if text else str(reason)
    return text[-_MESSAGE_MAX:] or describe_exit(ended)
