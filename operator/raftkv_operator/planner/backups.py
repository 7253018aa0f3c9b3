"""What the pods of backups tell of them, and whether the cluster has one that is new enough.

Called by the status and the conditions. Pure. A pod leaves one line of JSON as its last message;
it is gone an hour later, so what it told is kept in the status. `resources/backup_job.py` makes
the Jobs; `raftkv backup run`, which they run, also removes old backups.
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
from raftkv_operator.model.pod_status import how_it_ended, is_ready, trouble
from raftkv_operator.planner.led_cluster import Problem
from raftkv_operator.resources import backup_job

_HOUR = 3600.0
_MESSAGE_MAX = 1000
# The archive begins with a backup, which is restored for a try.
_ARCHIVE_START_SECONDS = 600.0
_MACROS = {
    "@hourly": _HOUR,
    "@daily": 24 * _HOUR,
    "@midnight": 24 * _HOUR,
    "@weekly": 7 * 24 * _HOUR,
    "@monthly": 31 * 24 * _HOUR,
}


class Freshness(Struct, frozen=True):
    """How old the newest verified backup may be, and how old it is."""

    verified_seconds: float  # since the epoch; before the first one: when backups were asked for
    interval_seconds: float  # at most between two of them

    @property
    def overdue_seconds(self) -> float:
        """The age at which two of them are missing."""
        return 2 * self.interval_seconds


def backup_status(cluster: Cluster, observed: Observed) -> BackupStatus | None:
    """What is known of backups: from the pods that are there, and from before."""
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
                    url=backup_job.public_url(cluster.spec.backup, str(report["url"])),
                    revision=int(report.get("revision", 0)),
                    size_bytes=int(report.get("size_bytes", 0)),
                )
                known = structs.replace(known, last_verified=verified)
        elif known.last_failure is None or at > known.last_failure.at:
            failure = BackupFailure(at=at, message=_reason(ended, report))
            known = structs.replace(known, last_failure=failure)
    return structs.replace(known, archive_gap=_archive_gap(cluster, observed))


def is_archived(observed: Observed) -> bool:
    """Whether every change is kept as it happens."""
    return any(map(is_ready, observed.archive_pods))


def _archive_gap(cluster: Cluster, observed: Observed) -> ArchiveGap | None:
    """Why changes are not kept, although they should be."""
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
    """As the API server writes it; empty: it does not say."""
    conditions = deployment.get("status", {}).get("conditions") or ()
    since = deployment["metadata"].get("creationTimestamp") or ""
    found = (item["lastTransitionTime"] for item in conditions if item["type"] == "Available")
    return str(next(found, since))


def is_restoring(cluster: Cluster, observed: Observed, *, is_formed: bool) -> bool:
    """Whether a Job may use the admin port of the first member.

    That is until its pod has seen the member serve, which it did not before it was formed.
    """
    if cluster.spec.restore is None:
        return False
    return not is_formed or any(_ended(pod) is None for pod in observed.restore_pods)


def restore_problems(cluster: Cluster, observed: Observed) -> list[Problem]:
    """Why the backup that a new cluster begins with did not arrive yet, if somebody said so."""
    if cluster.spec.restore is None:
        text = "spec.restore is gone, and the cluster has nothing to begin with: put it back"
        return [Problem("RestoreFailed", text)]
    ends = [ended for pod in observed.restore_pods if (ended := _ended(pod)) is not None]
    last = max(ends, key=lambda ended: str(ended.get("finishedAt")), default=None)
    if last is None or last.get("exitCode") == 0:
        return []
    return [Problem("RestoreFailed", _reason(last, _report(last)))]


def freshness(cluster: Cluster, observed: Observed) -> Freshness | None:
    """None: no backups are wanted now, or Kubernetes has no CronJob for them yet."""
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
    """How its container ended; ``earlier``: or the one before, where it is started again."""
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
    """Why it failed, in the words of whoever noticed."""
    text = str(report.get("error") or ended.get("message") or "").strip()
    reason = ended.get("reason")
    if reason not in (None, "Error", "Completed"):
        text = f"{reason}: {text}" if text else str(reason)
    return text[-_MESSAGE_MAX:] or how_it_ended(ended)
