"""Bootstrap a cluster from a backup, which a Job sends to the first member.

The Job is replaced when the spec changes, and recreated after it has failed and expired. The
cluster starts empty only if `spec.restore` is removed, or if the Job finds no backup and the user
has allowed for that: with `optional`, or once with an annotation.
"""

from msgspec import structs

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject, is_controlled_by, is_deleting
from raftkv_operator.model.observed import Observed
from raftkv_operator.model.pod_status import termination
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.status import BootstrapRecord, RestoreStatus
from raftkv_operator.planner.actions import Action, CleanUp, RecordBootstrap, StartRestore
from raftkv_operator.planner.backups import failure_message, last_termination, read_report
from raftkv_operator.planner.step import Fault
from raftkv_operator.resources import backup_job


def restore_step(
    cluster: Cluster, observed: Observed, record: BootstrapRecord
) -> tuple[Action, ...]:
    """Return the next step while the first member waits for its backup."""
    job = _live_job(observed)
    desired = _desired_job(cluster, observed)
    # The cluster ID stays the same, so a restore that wins the race still forms this cluster.
    start_empty = RecordBootstrap(structs.replace(record, restored=False))
    if job is None:
        if not all(map(is_deleting, observed.restore_pods)):
            return ()
        return (start_empty if desired is None else StartRestore(desired),)
    if _is_outdated(cluster, observed, job):
        return () if is_deleting(job) else (CleanUp.of(job, "the spec has changed"),)
    last = last_termination(observed.pods_of(job))
    if last and last.get("exitCode") == 0 and read_report(last).get("restored") is False:
        return (start_empty,)
    return ()


def is_restoring(cluster: Cluster, observed: Observed, *, is_formed: bool) -> bool:
    """Return whether the restore Job needs the first member's admin port.

    This lasts until the Job's pod exits, after the cluster has formed.
    """
    if cluster.spec.restore is None:
        return False
    return not is_formed or any(termination(pod) is None for pod in observed.restore_pods)


def finishing_restore(observed: Observed) -> str | None:
    """Describe a restore pod that still runs after the cluster has formed.

    Its access is revoked when it exits, so reporting Ready earlier would make the condition flap.
    """
    for pod in observed.restore_pods:
        is_running = pod["status"].get("phase") == "Running" and termination(pod) is None
        if is_running and not is_deleting(pod):
            return f"waiting for {pod['metadata']['name']} to finish"
    return None


def restore_status(
    cluster: Cluster, observed: Observed, *, is_formed: bool
) -> RestoreStatus | None:
    """Merge the restore Job's report into the recorded status."""
    known, restore, job = cluster.status.restore, cluster.restore, _live_job(observed)
    # A failure stays visible between attempts, until the spec changes or the cluster forms.
    is_changed = cluster.status.observed_generation != cluster.generation
    if known is not None and known.failure is not None and (is_formed or is_changed):
        known = None
    if restore is None or job is None or not is_controlled_by(job, cluster.uid):
        return known
    last = last_termination(observed.pods_of(job))
    if last is None:
        return known
    report, source = read_report(last), restore.source or ""
    if last.get("exitCode") == 0:
        return (
            RestoreStatus(
                url=backup_job.public_urls(source, str(report["url"])),
                source_cluster_id=report.get("source_cluster_id"),
                source_revision=report.get("source_revision"),
                restored_to=report.get("restored_to"),
            )
            if report.get("url")
            else None
        )
    if is_formed or _is_outdated(cluster, observed, job):
        return known
    text = backup_job.public_urls(source, failure_message(last))
    if report.get("code") == "no_backup":
        text += (
            ". If you expected backups, check the URL and the credentials. If this cluster has "
            f"never had any data, start it empty: kubectl -n {cluster.namespace} annotate "
            f"--overwrite rkv/{cluster.name} {names.ANNOTATION_START_EMPTY}={cluster.uid}"
        )
    return RestoreStatus(failure=text)


def restore_problems(cluster: Cluster, observed: Observed) -> list[Fault]:
    """Return why the restore cannot start or has failed."""
    job = _live_job(observed)
    if job is not None and not _is_outdated(cluster, observed, job):
        reason = observed.stalled.get(job["metadata"]["uid"])
        if reason is not None:
            text = f"Job {job['metadata']['name']} cannot start: {reason}"
            return [Fault(Reason.RESTORE_FAILED, text)]
    status = restore_status(cluster, observed, is_formed=False)
    return [Fault(Reason.RESTORE_FAILED, status.failure)] if status and status.failure else []


def _live_job(observed: Observed) -> JsonObject | None:
    return next(iter(observed.jobs_of(names.RESTORE_COMPONENT)), None)


def _desired_job(cluster: Cluster, observed: Observed) -> JsonObject | None:
    restore, record = cluster.restore, cluster.status.bootstrap
    if restore is None or record is None:
        return None
    return backup_job.build_restore(cluster, restore, record, assigns_users=observed.assigns_users)


def _is_outdated(cluster: Cluster, observed: Observed, job: JsonObject) -> bool:
    desired = _desired_job(cluster, observed)
    return desired is None or backup_job.job_hash(job) != backup_job.job_hash(desired)
