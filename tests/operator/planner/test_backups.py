"""The backup workloads, and the status, Events and metrics derived from their pods."""

import json
from datetime import datetime, timedelta
from typing import Any

import pytest

from raftkv_operator.model.objects import JsonObject, seconds_of, time_text
from raftkv_operator.model.schedule import due_times, schedule_error
from raftkv_operator.model.spec import BackupSpec
from raftkv_operator.resources import backup_job, network_policy
from tests.operator.examples import cluster
from tests.operator.planner.backup_pods import backup_pod
from tests.operator.scenarios import formed
from tests.operator.world import World

REPORT = {"url": "s3://backups/default/demo/c/1.backup", "revision": 7, "size_bytes": 9}


def archive_pod(*, is_ready: bool = False, **ended: Any) -> JsonObject:
    """Return an archiver pod, optionally with the previous container's termination state."""
    pod = backup_pod("demo-archive-1", "2026-11-21T09:30:00Z", **ended)
    pod["metadata"]["labels"]["app.kubernetes.io/component"] = "archive"
    (status,) = pod["status"]["containerStatuses"]
    status["lastState"] = status.pop("state") if ended else {}
    status["state"] = {"running": {}}
    pod["status"]["conditions"][0]["status"] = str(is_ready)
    return pod


def events(world: World, reason: str) -> list[str]:
    return [item["message"] for item in world.kubernetes.of("events") if item["reason"] == reason]


async def test_a_cluster_is_backed_up_once_it_is_formed(world: World) -> None:
    world.apply_cluster(backup={"to": "s3://backups"})
    operator = world.operator()
    await world.step(operator)
    assert world.kubernetes.get("cronjobs", "demo-backup") is None
    await world.settle(operator)
    assert world.kubernetes.get("cronjobs", "demo-backup") is not None
    assert world.condition("BackedUp") == ("False", "NoneYet")
    assert world.condition("Ready") == ("True", "AsSpecified")
    world.apply_cluster(backup=None)
    await world.settle(operator)
    assert world.kubernetes.get("cronjobs", "demo-backup") is None
    assert world.condition("BackedUp") == ("False", "NotConfigured")


async def test_finished_job_that_a_sidecar_keeps_active_is_deleted(world: World) -> None:
    operator = await formed(world, backup={"to": "s3://backups"})
    world.kubernetes.start_backup()
    pod = world.kubernetes.objects["pods", "default", "now-x7k2p"]
    ended = {"exitCode": 0, "finishedAt": "2026-11-21T10:00:00Z", "message": json.dumps(REPORT)}
    pod["status"]["phase"] = "Running"
    pod["status"]["containerStatuses"] = [
        {"name": "proxy", "state": {"running": {}}},
        {"name": "backup", "state": {"terminated": ended}},
    ]
    await world.settle(operator)
    assert world.kubernetes.get("jobs", "now") is not None, "the sidecar may still exit"
    world.now += timedelta(minutes=1)
    await world.settle(operator)
    assert world.kubernetes.get("jobs", "now") is None
    assert world.condition("BackedUp") == ("True", "Verified")


async def test_backup_reports_are_recorded_in_the_status(world: World) -> None:
    world.apply_cluster(backup={"to": "s3://backups"})
    operator = world.operator()
    await world.settle(operator)

    good = backup_pod("b-1", "2026-11-21T09:00:00Z", message=json.dumps(REPORT))
    world.kubernetes.put("pods", good)
    await world.settle(operator)
    assert world.condition("BackedUp") == ("True", "Verified")
    assert len(events(world, "BackupVerified")) == 1
    assert world.status()["replicas"] == 3, "it is no member"

    error = "NoSuchBucket: The specified bucket does not exist"
    text = json.dumps({"error": error})
    bad = backup_pod("b-2", "2026-11-21T09:30:00Z", code=1, message=text, reason="Error")
    world.kubernetes.put("pods", bad)
    await world.settle(operator)
    assert world.condition("BackedUp") == ("False", "Failed")
    assert events(world, "BackupFailed") == [error]

    for pod in ("b-1", "b-2"):
        world.kubernetes.remove("pods", pod)
    await world.settle(world.operator())
    backup = world.status()["backup"]
    assert backup["lastVerified"] == {"at": "2026-11-21T09:00:00Z", **_expected(REPORT)}
    assert backup["lastFailure"] == {"at": "2026-11-21T09:30:00Z", "message": error}
    assert len(world.kubernetes.of("events")) == len(
        {item["metadata"]["name"] for item in world.kubernetes.of("events")}
    )


async def test_continuous_archiving(world: World) -> None:
    world.apply_cluster(backup={"to": "s3://backups", "continuous": True})
    operator = world.operator()
    await world.settle(operator)
    deployment = world.kubernetes.get("deployments", "demo-archive")
    assert deployment is not None
    assert deployment["spec"]["replicas"] == 1
    world.kubernetes.put("pods", archive_pod(is_ready=True))
    await world.settle(operator)
    assert world.condition("BackedUp") == ("True", "Verified"), "it begins with a backup"
    world.kubernetes.put("pods", archive_pod())
    await world.settle(operator)
    assert world.condition("BackedUp") == ("True", "Verified"), "which is still there"
    good = backup_pod("b-1", "2026-11-21T09:00:00Z", message=json.dumps(REPORT))
    world.kubernetes.put("pods", good)
    world.kubernetes.put("pods", archive_pod())
    await world.settle(operator)
    assert world.condition("BackedUp") == ("True", "Verified"), "it is starting"
    world.kubernetes.put("pods", archive_pod(is_ready=True))
    await world.settle(operator)
    assert "continuous archiving is running" in message(world)

    until, error = "2026-11-21T09:29:58.123Z", "NoSuchBucket: The specified bucket does not exist"
    report = json.dumps({"archived_until": until, "revision": 7, "error": error})
    world.kubernetes.put("pods", archive_pod(code=1, message=report, reason="Error"))
    await world.settle(operator)
    assert world.condition("BackedUp") == ("False", "ArchiveGap")
    text = f"changes since {until} are not in the archive: {error}"
    assert message(world) == text
    assert events(world, "ArchiveGap") == [text]
    # A second failure, with nothing archived in between.
    report = json.dumps({"error": error})
    world.kubernetes.put("pods", archive_pod(code=1, message=report, reason="Error"))
    await world.settle(operator)
    assert message(world) == text
    gap = operator.metrics.registry.get_sample_value(
        "raftkv_operator_archive_gap_timestamp_seconds", {"namespace": "default", "name": "demo"}
    )
    assert gap == datetime.fromisoformat(until).timestamp()
    assert world.status()["backup"]["archiveGap"] == {"since": until, "message": error}

    world.apply_cluster(replicas=0)
    await world.settle(operator)
    deployment = world.kubernetes.get("deployments", "demo-archive")
    assert deployment is not None
    assert deployment["spec"]["replicas"] == 0, "it sleeps with the nodes"
    assert "archiveGap" not in world.status()["backup"]
    world.apply_cluster(backup={"to": "s3://backups"})
    await world.settle(operator)
    assert world.kubernetes.get("deployments", "demo-archive") is None


async def test_an_archive_that_does_not_start_is_a_gap(world: World) -> None:
    world.apply_cluster(backup={"to": "s3://backups", "continuous": True})
    operator = world.operator()
    await world.settle(operator)
    pod = archive_pod()
    waiting = {"reason": "CreateContainerConfigError", "message": 'secret "store" not found'}
    pod["status"]["containerStatuses"][0]["state"] = {"waiting": waiting}
    world.kubernetes.put("pods", pod)
    await world.settle(operator)
    assert world.condition("BackedUp") == ("False", "NoneYet")
    since = {"type": "Available", "status": "False", "lastTransitionTime": "2026-11-21T10:00:00Z"}
    deployment = world.kubernetes.get("deployments", "demo-archive")
    assert deployment is not None
    world.kubernetes.put("deployments", {**deployment, "status": {"conditions": [since]}})
    world.now += timedelta(minutes=11)
    await world.settle(operator)
    assert world.condition("BackedUp") == ("False", "ArchiveGap")
    assert 'secret "store" not found' in message(world)


def message(world: World) -> str:
    """Return the message of the BackedUp condition."""
    conditions = world.status()["conditions"]
    return next(str(each["message"]) for each in conditions if each["type"] == "BackedUp")


def _expected(report: dict[str, Any]) -> dict[str, Any]:
    return {"url": report["url"], "revision": 7, "sizeBytes": 9}


@pytest.mark.parametrize(
    ("ended", "reported"),
    [
        ({"message": "Error: No such option '--to'", "reason": "Error"}, "No such option"),
        ({"reason": "OOMKilled"}, "OOMKilled"),
        ({}, "exited with code 137: killed"),
    ],
)
async def test_a_pod_without_a_report(world: World, ended: dict[str, str], reported: str) -> None:
    world.apply_cluster(backup={"to": "s3://backups"})
    world.kubernetes.put("pods", backup_pod("b-1", "2026-11-21T09:00:00Z", code=137, **ended))
    await world.settle(world.operator())
    assert reported in world.status()["backup"]["lastFailure"]["message"]


async def test_a_backup_is_overdue_when_two_are_missing(world: World) -> None:
    world.apply_cluster(backup={"to": "s3://backups", "schedule": "0 1 * * *"})
    operator = world.operator()
    old = backup_pod("b-1", "2026-11-20T02:00:00Z", message=json.dumps(REPORT))
    world.kubernetes.put("pods", old)
    await world.settle(operator)
    assert world.condition("BackedUp") == ("True", "Verified")
    world.apply_cluster(backup={"to": "s3://backups", "schedule": "0 */6 * * *"})
    await world.settle(operator)
    assert world.condition("BackedUp") == ("False", "Overdue")
    assert world.condition("Degraded")[0] == "False"
    # A hibernated cluster cannot be backed up.
    world.apply_cluster(replicas=0)
    await world.settle(operator)
    assert world.condition("BackedUp") == ("True", "Verified")
    job = world.kubernetes.get("cronjobs", "demo-backup")
    assert job is not None
    assert job["spec"]["suspend"]


@pytest.mark.parametrize(
    ("schedule", "due"),
    [
        ("17 3 * * *", ["11-21T03:17", "11-22T03:17"]),
        ("0 */6 * * *", ["11-20T12:00", "11-20T18:00"]),
        ("0 2 * * mon-fri", ["11-23T02:00", "11-24T02:00"]),
        ("0 0 1 * ?", ["12-01T00:00", "01-01T00:00"]),
        ("0 0 */10 * 0", ["11-21T00:00", "11-22T00:00"]),  # either day field may match
        ("@hourly", ["11-20T11:00", "11-20T12:00"]),
        ("@every 1h30m", ["11-20T11:30", "11-20T13:00"]),
    ],
)
def test_due_times_after_a_friday(schedule: str, due: list[str]) -> None:
    times = due_times(schedule, seconds_of("2026-11-20T10:00:00Z"), 2)
    assert [time_text(item)[5:16] for item in times] == due


@pytest.mark.parametrize(
    "schedule", ["0 25 * * *", "0 0 30 2 *", "0 0 L * *", "0 0 * * 7", "@often", "@every 5"]
)
def test_invalid_schedule_is_named(schedule: str) -> None:
    assert schedule in schedule_error(schedule)


async def test_invalid_schedule_is_reported_and_the_last_one_stays(world: World) -> None:
    operator = await formed(world, backup={"to": "s3://backups", "schedule": "0 2 * * *"})
    world.apply_cluster(backup={"to": "s3://backups", "schedule": "0 25 * * *"})
    await world.settle(operator)
    assert world.condition("BackedUp") == ("False", "InvalidSchedule")
    assert world.condition("Degraded") == ("True", "InvalidSpec")
    assert world.kubernetes.get("cronjobs", "demo-backup")["spec"]["schedule"] == "0 2 * * *"


def missing_secret(world, job):
    pod = world.kubernetes.get("pods", "now-x7k2p")
    pod["spec"]["nodeName"] = "node1"
    pod["status"]["containerStatuses"] = [{"state": {"waiting": {"reason": "ContainerCreating"}}}]
    world.kubernetes.warn(pod, "FailedMount", 'secret "typo" not found')


def unbound_claim(world, job):
    claim = {"kind": "PersistentVolumeClaim", "metadata": {"name": "nas", "uid": "u"}}
    world.kubernetes.warn(claim, "ProvisioningFailed", 'storageclass "typo" not found')


def missing_claim(world, job):
    condition = {"type": "PodScheduled", "status": "False", "message": 'claim "typo" not found'}
    world.kubernetes.get("pods", "now-x7k2p")["status"]["conditions"].append(condition)


def quota(world, job):
    world.kubernetes.remove("pods", "now-x7k2p")
    world.kubernetes.refused_pods["now"] = "exceeded quota: typo"


@pytest.mark.parametrize("fault", [missing_secret, unbound_claim, missing_claim, quota])
async def test_job_that_cannot_start_is_reported_and_replaced(world: World, fault) -> None:
    operator = await formed(world, replicas=1, backup={"to": "pvc://nas"})
    fault(world, world.kubernetes.start_backup())
    world.now += timedelta(seconds=20)
    await world.settle(operator)
    assert world.condition("BackedUp") == ("False", "Stalled")
    assert "typo" in message(world)
    assert len(events(world, "BackupStalled")) == 1
    assert world.kubernetes.get("jobs", "now") is not None
    world.apply_cluster(backup={"to": "pvc://other"})
    await world.settle(operator)
    assert world.kubernetes.get("jobs", "now") is None
    assert world.condition("BackedUp") == ("False", "NoneYet")


async def test_slow_job_of_an_earlier_spec_may_finish(world: World) -> None:
    operator = await formed(world, replicas=1, backup={"to": "pvc://nas"})
    world.kubernetes.start_backup()
    world.now += timedelta(minutes=10)
    world.apply_cluster(backup={"to": "pvc://other"})
    await world.settle(operator)
    assert world.kubernetes.get("jobs", "now") is not None
    assert world.condition("BackedUp") == ("False", "NoneYet")


async def test_exceeded_deadline_is_a_failure(world: World) -> None:
    operator = await formed(world, replicas=1, backup={"to": "pvc://nas"})
    failed = {"type": "Failed", "status": "True", "reason": "DeadlineExceeded"}
    failed |= {"message": "past its deadline", "lastTransitionTime": "2026-11-21T10:00:00Z"}
    world.kubernetes.start_backup()["status"] = {"conditions": [failed]}
    await world.settle(operator)
    assert world.condition("BackedUp") == ("False", "Failed")
    assert "past its deadline" in message(world)


async def test_failed_pod_is_deleted_after_its_message_is_recorded(world: World) -> None:
    operator = await formed(world, replicas=1, backup={"to": "pvc://nas"})
    usage = "Usage: raftkv backup [OPTIONS] FILE\nError: No such option '--to'."
    pod = backup_pod("b-1", "2026-11-21T09:00:00Z", code=2, message=usage)
    pod["status"]["phase"] = "Failed"
    world.kubernetes.put("pods", pod)
    for _ in range(3):
        await world.step(operator)
        assert world.condition("Ready")[0] == "True"
    assert world.kubernetes.get("pods", "b-1") is None
    assert world.condition("BackedUp") == ("False", "Failed")
    assert "spec.image" in message(world)


async def test_pod_that_the_kubelet_rejects_is_a_failure(world: World) -> None:
    operator = await formed(world, replicas=1, backup={"to": "pvc://nas"})
    pod = backup_pod("b-1", "")
    pod["status"] = {"phase": "Failed", "reason": "Evicted", "startTime": "2026-11-21T09:00:00Z"}
    world.kubernetes.put("pods", pod)
    await world.settle(operator)
    assert world.condition("BackedUp") == ("False", "Failed")
    assert "Evicted" in message(world)


async def test_suspended_backups_are_not_overdue(world: World) -> None:
    operator = await formed(world, replicas=1, backup={"to": "s3://b", "suspend": True})
    world.kubernetes.put(
        "pods", backup_pod("b", "2026-01-01T00:00:00Z", message=json.dumps(REPORT))
    )
    await world.settle(operator)
    assert world.condition("BackedUp") == ("False", "Suspended")
    assert world.kubernetes.get("cronjobs", "demo-backup")["spec"]["suspend"]


async def test_status_shows_the_restorable_range(world: World) -> None:
    operator = await formed(world, replicas=1, backup={"to": "s3://b", "continuous": True})
    start, end, archived = (f"2026-11-21T0{hour}:00:00Z" for hour in (1, 8, 9))
    report = json.dumps({**REPORT, "restorable_from": start, "restorable_until": end})
    stopped = archive_pod(code=1, message=json.dumps({"archived_until": archived, "error": "full"}))
    for pod, until in [
        (backup_pod("b", end, message=report), end),
        (archive_pod(is_ready=True), None),
        (stopped, archived),
    ]:
        world.kubernetes.put("pods", pod)
        await world.settle(operator)
        backup = world.status()["backup"]
        assert (backup["restorableFrom"], backup.get("restorableUntil")) == (start, until)


def test_claim_url_maps_to_a_directory_in_the_pod() -> None:
    backup = BackupSpec(to="pvc://nas/raftkv/")
    job = backup_job.build(cluster(), backup, assigns_users=False)
    pod = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert container["args"][0] == "--to=/backups/raftkv/default/demo"
    assert {"name": "backups", "persistentVolumeClaim": {"claimName": "nas"}} in pod["volumes"]
    archive = backup_job.build_archive(cluster(), backup, replicas=1, assigns_users=False)
    (container,) = archive["spec"]["template"]["spec"]["containers"]
    assert container["command"] == ["raftkv", "backup", "follow"]
    assert container["args"][0] == "--to=/backups/raftkv/default/demo"
    url = backup_job.public_urls(backup.to, "/backups/raftkv/default/demo/c/1.backup")
    assert url == "pvc://nas/raftkv/default/demo/c/1.backup"


def test_network_policy_admits_backup_pods() -> None:
    few: dict[str, Any] = {"networkPolicy": {"clientFrom": [{"podSelector": {}}]}}
    with_backups = cluster(**few, backup={"to": "gs://b", "continuous": True})
    built = network_policy.build(with_backups, operator_namespace=None)
    selectors = [item["podSelector"] for item in built["spec"]["ingress"][0]["from"]]
    components = [each["matchLabels"]["app.kubernetes.io/component"] for each in selectors[-2:]]
    assert components == ["backup", "archive"]
    assert (
        len(
            network_policy.build(cluster(**few), operator_namespace=None)["spec"]["ingress"][0][
                "from"
            ]
        )
        == 2
    )
