"""Derive the state of backups from their Jobs and pods, and clean up stalled and failed ones.

Each pod writes a JSON report as its termination message. Finished pods are deleted after an hour,
so their results are kept in the status. Only what was written to the present destination counts.
`resources/backup_job.py` builds the workloads.
"""

import json
from collections.abc import Iterable, Iterator

from msgspec import Struct, structs

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import (
    JsonObject,
    is_deleting,
    labels_of,
    seconds_of,
    time_text,
    true_condition,
)
from raftkv_operator.model.observed import Observed
from raftkv_operator.model.pod_status import (
    describe_exit,
    down_reason,
    has_been_ready,
    is_ready,
    ready_seconds,
    termination,
    unready_seconds,
)
from raftkv_operator.model.schedule import due_times, schedule_error
from raftkv_operator.model.status import ArchiveGap, BackupFailure, BackupStatus, VerifiedBackup
from raftkv_operator.planner.actions import CleanUp, StartBackup
from raftkv_operator.resources import backup_job

_MESSAGE_MAX = 2000
_USAGE_EXIT_CODE = 2
# The archiver starts with a full backup and a test restore.
_ARCHIVE_START_SECONDS = 600.0
# Its pod becomes unready at most this long after the time up to which the archive is complete.
_ARCHIVE_PROBE_SECONDS = 180.0
# A restart of the kubelet makes the pod unready until its next probe.
_ARCHIVE_RECOVERY_SECONDS = 30.0
# A due backup counts as missed after this long, or after half the time until the next one.
_GRACE_SECONDS = 3600.0
# How long a sidecar may outlive the container that it accompanies.
_SIDECAR_SECONDS = 20.0


class Freshness(Struct, frozen=True):
    """The latest verified backup, compared with the schedule."""

    verified_seconds: float  # Unix time; before the first backup, when backups were enabled
    interval_seconds: float  # the longer of the waits for the next two backups
    overdue_at: float  # Unix time at which two backups have been missed


def backup_status(cluster: Cluster, observed: Observed) -> BackupStatus | None:
    """Merge the reports of existing backup Jobs and pods into the recorded status."""
    backup = cluster.spec.backup
    if backup is None:
        return None
    known = _recorded(cluster, observed)
    observed = _at_destination(cluster, observed)
    failures = list(_job_failures(observed))
    for ended in filter(None, map(termination, observed.backup_pods)):
        at, report = str(ended.get("finishedAt") or ""), read_report(ended)
        if ended.get("exitCode") != 0 or "url" not in report:
            message = backup_job.public_urls(backup.to, failure_message(ended))
            failures.append(BackupFailure(at=at, message=message))
        elif known.last_verified is None or at > known.last_verified.at:
            known = structs.replace(
                known,
                last_verified=VerifiedBackup(
                    at=at,
                    url=backup_job.public_urls(backup.to, str(report["url"])),
                    revision=int(report.get("revision", 0)),
                    size_bytes=int(report.get("size_bytes", 0)),
                ),
                restorable_from=report.get("restorable_from"),
                restorable_until=report.get("restorable_until"),
            )
    for failure in failures:
        if known.last_failure is None or failure.at > known.last_failure.at:
            known = structs.replace(known, last_failure=failure)
    known = structs.replace(known, archive_gap=_archive_gap(cluster, observed, known.archive_gap))
    return _with_archived_range(known, observed)


def has_moved(cluster: Cluster) -> bool:
    """Return whether the recorded status describes another destination than the spec."""
    known = cluster.status.backup or BackupStatus()
    if known.folder is None and known.last_verified is not None:  # an earlier operator recorded it
        return not known.last_verified.url.startswith(f"{cluster.backup_folder}/")
    return known.folder not in (None, cluster.backup_folder)


def _recorded(cluster: Cluster, observed: Observed) -> BackupStatus:
    if has_moved(cluster):
        return BackupStatus(folder=cluster.backup_folder, moved_at=time_text(observed.now_seconds))
    return structs.replace(cluster.status.backup or BackupStatus(), folder=cluster.backup_folder)


def _at_destination(cluster: Cluster, observed: Observed) -> Observed:
    """Leave out the Jobs and pods that write to an earlier destination."""
    return structs.replace(
        observed,
        jobs=tuple(job for job in observed.jobs if _is_current(cluster, job["spec"]["template"])),
        backup_pods=tuple(pod for pod in observed.backup_pods if _is_current(cluster, pod)),
        archive_pods=tuple(pod for pod in observed.archive_pods if _is_current(cluster, pod)),
    )


def _is_current(cluster: Cluster, pod: JsonObject) -> bool:
    return backup_job.destination(pod) in (None, cluster.backup_folder)


def first_backup(cluster: Cluster, observed: Observed) -> Iterator[StartBackup]:
    """Back up now if the destination has no backup. An archiver takes its own first backup."""
    backup, cron_job = cluster.spec.backup, observed.get("CronJob", names.backup_job(cluster.name))
    if backup is None or cron_job is None:
        return
    if backup.continuous or backup.suspend or cluster.spec.replicas == 0:
        return
    if (backup_status(cluster, observed) or BackupStatus()).last_verified:
        return
    template = cron_job["spec"]["jobTemplate"]
    started = map(backup_job.job_hash, observed.jobs_of(names.BACKUP_COMPONENT))
    is_started = backup_job.job_hash(template) in started
    if not is_started and _is_current(cluster, template["spec"]["template"]):
        yield StartBackup(backup_job.build_first(cluster, cron_job))


def _job_failures(observed: Observed) -> Iterator[BackupFailure]:
    """Yield the failures that no pod reports, such as an exceeded deadline."""
    for job in observed.jobs_of(names.BACKUP_COMPONENT):
        failed = true_condition(job, "Failed")
        if failed is not None and failed.get("reason") != "BackoffLimitExceeded":
            message = f"Job {job['metadata']['name']}: {failed.get('message')}"
            yield BackupFailure(at=failed["lastTransitionTime"], message=message)


def _with_archived_range(known: BackupStatus, observed: Observed) -> BackupStatus:
    """Extend the restorable range of the last backup with the archiver's progress."""
    ready = next(filter(None, (true_condition(p, "Ready") for p in observed.archive_pods)), None)
    if ready is not None:
        start = known.restorable_from or ready.get("lastTransitionTime")
        return structs.replace(known, restorable_from=start, restorable_until=None)
    if known.restorable_from is None:
        return known
    reports = (read_report(termination(pod, "lastState") or {}) for pod in observed.archive_pods)
    times = [
        known.restorable_until or known.restorable_from,
        *(report.get("archived_until") for report in reports),
    ]
    if known.restorable_until is None and known.last_verified is not None:
        times.append(known.last_verified.at)
    return structs.replace(known, restorable_until=max(filter(None, times), key=seconds_of))


def stalled_backup(observed: Observed) -> str | None:
    """Return why a backup Job cannot start, or None if no Job is stalled."""
    for job in observed.jobs_of(names.BACKUP_COMPONENT):
        reason = observed.stalled.get(job["metadata"]["uid"])
        if reason is not None:
            return f"Job {job['metadata']['name']} cannot start: {reason}"
    return None


def stalled_archiver(cluster: Cluster, observed: Observed) -> str | None:
    """Return why a new archiver cannot replace the one that still runs.

    This is not a gap in the archive, but the previous archiver may be writing plain text, or to
    another destination.
    """
    backup = cluster.spec.backup
    deployment = observed.get("Deployment", names.archive(cluster.name))
    if backup is None or deployment is None:
        return None
    pods = [pod for pod in observed.archive_pods if not is_deleting(pod)]
    new = [
        pod
        for pod in pods
        if backup_job.encryption_secret(pod) == backup.encryption_secret_name
        and _is_current(cluster, pod)
        and ready_seconds(pod, observed.now_seconds) < backup_job.ARCHIVER_READY_SECONDS
    ]
    previous = [pod for pod in pods if pod not in new and is_ready(pod)]
    cause = _why_not_started(deployment, new, observed)
    if not previous or cause is None:
        return None
    keys = [backup_job.encryption_secret(pod) for pod in previous]
    state = "unencrypted" if None in keys else f"encrypted with the keys of Secret {keys[0]}"
    if not _is_current(cluster, previous[0]):
        state += f" in {backup_job.destination(previous[0])}"
    return f"changes are still archived {state}, because the new archiver cannot start: {cause}"


def _why_not_started(
    deployment: JsonObject, pods: list[JsonObject], observed: Observed
) -> str | None:
    last = last_termination(pods, "lastState")
    if last is not None and last.get("exitCode") != 0:
        return failure_message(last)
    reasons = [observed.stalled.get(pod["metadata"]["uid"]) for pod in pods]
    # The pod was not created, or is not ready by the Deployment's deadline.
    for failed in (("ReplicaFailure", "True"), ("Progressing", "False")):
        conditions = deployment.get("status", {}).get("conditions") or ()
        reasons += [c.get("message") for c in conditions if (c["type"], c["status"]) == failed]
    return next(filter(None, reasons), None)


def invalid_schedule(cluster: Cluster) -> str | None:
    backup = cluster.spec.backup
    return None if backup is None or backup.schedule is None else schedule_error(backup.schedule)


def clean_up(cluster: Cluster, observed: Observed) -> Iterator[CleanUp]:
    """Delete stalled Jobs of an earlier spec, which block the schedule, and failed pods.

    A failed pod holds its scratch claim. It is deleted once the status has its message.
    """
    yield from _held_by_sidecars(cluster, observed)
    cron_job = observed.get("CronJob", names.backup_job(cluster.name))
    if cron_job is None:
        return
    current = backup_job.job_hash(cron_job["spec"]["jobTemplate"])
    for job in observed.jobs_of(names.BACKUP_COMPONENT):
        is_stalled = job["metadata"]["uid"] in observed.stalled
        if is_stalled and backup_job.job_hash(job) != current and not is_deleting(job):
            yield CleanUp.of(job, "it cannot start, and the spec has changed")
    recorded = (cluster.status.backup or BackupStatus()).last_failure
    for pod in observed.backup_pods:
        ended = termination(pod) or {}
        is_recorded = recorded is not None and str(ended.get("finishedAt") or "") <= recorded.at
        is_done = is_recorded or not _is_current(cluster, pod)
        if pod["status"].get("phase") == "Failed" and is_done and not is_deleting(pod):
            yield CleanUp.of(pod, "it failed and still holds a scratch claim")


def _held_by_sidecars(cluster: Cluster, observed: Observed) -> Iterator[CleanUp]:
    """Delete finished Jobs that an injected sidecar keeps active, once the status has the result.

    An active backup Job blocks all later ones, and an active restore Job is never retried.
    """
    known = cluster.status.backup or BackupStatus()
    recorded = max(
        (item.at for item in (known.last_verified, known.last_failure) if item), default=""
    )
    for job in observed.jobs:
        is_backup = labels_of(job).get(names.LABEL_COMPONENT) == names.BACKUP_COMPONENT
        for pod in observed.pods_of(job):
            at = (termination(pod) or {}).get("finishedAt")
            if not at or pod["status"].get("phase") != "Running" or is_deleting(job):
                continue
            is_done = at <= recorded or not _is_current(cluster, pod)
            has_result = is_done if is_backup else _has_restore_result(cluster)
            if has_result and observed.now_seconds - seconds_of(at) >= _SIDECAR_SECONDS:
                yield CleanUp.of(job, "it has finished, but a sidecar keeps its pod running")
                break


def _has_restore_result(cluster: Cluster) -> bool:
    record = cluster.status.bootstrap
    return cluster.status.restore is not None or (record is not None and not record.restored)


def is_archived(cluster: Cluster, observed: Observed) -> bool:
    """Return whether changes are being archived at the present destination."""
    return any(is_ready(pod) and _is_current(cluster, pod) for pod in observed.archive_pods)


def _archive_gap(
    cluster: Cluster, observed: Observed, known: ArchiveGap | None
) -> ArchiveGap | None:
    """Return the interruption of continuous archiving, which lasts until an archiver is ready."""
    deployment = observed.get("Deployment", names.archive(cluster.name))
    if deployment is None or cluster.spec.replicas == 0 or is_archived(cluster, observed):
        return None
    now, name = observed.now_seconds, f"deployment/{names.archive(cluster.name)}"
    pods = [pod for pod in observed.archive_pods if not is_deleting(pod)]
    if stuck := next(filter(has_been_ready, pods), None):
        unready = unready_seconds(stuck, now)
        if known is None and unready < _ARCHIVE_RECOVERY_SECONDS:
            return None
        since = known.since if known else time_text(now - unready - _ARCHIVE_PROBE_SECONDS)
        text = (
            "the archiver is no longer ready, and may have stopped up to three minutes after that "
            f"time. Check its machine, and kubectl logs {name}"
        )
        return ArchiveGap(since=since, message=text)
    unavailable = _unavailable_since(deployment) or time_text(now)
    since = known.since if known else unavailable
    last = last_termination(pods, "lastState")
    if last is not None and last.get("exitCode") != 0:
        since = str(read_report(last).get("archived_until") or since)
        return ArchiveGap(since=since, message=failure_message(last))
    reasons = [observed.stalled.get(pod["metadata"]["uid"]) for pod in pods]
    reasons.append((true_condition(deployment, "ReplicaFailure") or {}).get("message"))
    if now - seconds_of(unavailable) >= _ARCHIVE_START_SECONDS:
        reasons += [*map(down_reason, pods), f"the pod of {name} is not ready"]
    message = next(filter(None, reasons), None)
    return known if message is None else ArchiveGap(since=since, message=message)


def _unavailable_since(deployment: JsonObject) -> str:
    """Return when the Deployment became unavailable, or an empty string if it does not say yet."""
    for item in deployment.get("status", {}).get("conditions") or ():
        if item["type"] == "Available":
            return "" if item["status"] == "True" else str(item["lastTransitionTime"])
    return str(deployment["metadata"].get("creationTimestamp") or "")


def freshness(cluster: Cluster, observed: Observed) -> Freshness | None:
    """Compare the latest verified backup with the schedule. Return None without a schedule."""
    backup = cluster.spec.backup
    job = observed.get("CronJob", names.backup_job(cluster.name))
    if backup is None or backup.suspend or job is None or cluster.spec.replicas == 0:
        return None
    since = str(job["metadata"].get("creationTimestamp") or "")
    status = backup_status(cluster, observed)
    if status is not None and status.last_verified is not None:
        since = status.last_verified.at
    elif status is not None and status.moved_at is not None:
        since = status.moved_at
    verified = seconds_of(since) if since else observed.now_seconds
    try:  # the live schedule, which stays in force while the spec's is invalid
        first, second, third = due_times(job["spec"]["schedule"], verified, 3)
    except ValueError:
        return None
    grace = min(_GRACE_SECONDS, (third - second) / 2)
    return Freshness(verified, max(second - first, first - verified), second + grace)


def last_termination(pods: Iterable[JsonObject], *earlier: str) -> JsonObject | None:
    ends = filter(None, (termination(pod, *earlier) for pod in pods))
    return max(ends, key=lambda ended: str(ended.get("finishedAt")), default=None)


def read_report(ended: JsonObject) -> JsonObject:
    try:
        report = json.loads(ended.get("message") or "")
    except ValueError:
        return {}
    return report if isinstance(report, dict) else {}


def failure_message(ended: JsonObject) -> str:
    """Return the failure message from the report, the log tail or the exit code."""
    error = read_report(ended).get("error")
    log = str(ended.get("message") or "").strip()
    text = str(error)[:_MESSAGE_MAX] if error else log[-_MESSAGE_MAX:]
    if not error and ended.get("exitCode") == _USAGE_EXIT_CODE and "No such " in text:
        cause = text[text.index("No such ") :]
        return f"spec.image is too old for these settings; set a newer image ({cause})"
    reason = ended.get("reason")
    if reason not in (None, "Error", "Completed"):
        text = f"{reason}: {text}" if text else str(reason)
    return text or describe_exit(ended)
