"""The backup workloads, and the status, Events and metrics derived from their pods."""

import json
from datetime import datetime, timedelta
from typing import Any

import pytest

from raftkv_operator.model.api import BackupSpec
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.planner.backups import longest_pause_seconds
from raftkv_operator.resources import backup_job, network_policy
from tests.operator.examples import cluster
from tests.operator.world import World

HOUR = 3600
REPORT = {"url": "s3://backups/default/demo/c/1.backup", "revision": 7, "size_bytes": 9}


def backup_pod(name: str, at: str, *, code: int = 0, **ended: Any) -> JsonObject:
    """Return a finished backup pod with a termination message."""
    terminated = {"exitCode": code, "finishedAt": at, **ended}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": name,
            "namespace": "default",
            "labels": {
                "app.kubernetes.io/name": "raftkv",
                "app.kubernetes.io/instance": "demo",
                "app.kubernetes.io/component": "backup",
                "app.kubernetes.io/managed-by": "raftkv-operator",
            },
            "ownerReferences": [{"kind": "Job", "uid": f"job-{name}", "controller": True}],
        },
        "status": {
            "conditions": [{"type": "Ready", "status": "False"}],
            "containerStatuses": [{"state": {"terminated": terminated}}],
        },
    }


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
    world.apply_cluster(backup={"to": "s3://backups"})
    operator = world.operator()
    old = backup_pod("b-1", "2026-11-19T10:00:01Z", message=json.dumps(REPORT))
    world.kubernetes.put("pods", old)
    await world.settle(operator)
    assert world.condition("BackedUp") == ("True", "Verified")
    world.apply_cluster(backup={"to": "s3://backups", "schedule": "*/15 * * * *"})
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
    ("schedule", "hours"),
    [
        ("17 3 * * *", 24),
        ("*/15 * * * *", 1),
        ("0 */6 * * *", 24),
        ("0 0 * * 0", 7 * 24),
        ("0 0 1 * ?", 31 * 24),
        ("0 0 1 1 *", 366 * 24),
        ("@hourly", 1),
        ("@every 1h30m", 1.5),
        ("@yearly", 366 * 24),
    ],
)
def test_how_far_apart_backups_are_at_most(schedule: str, hours: float) -> None:
    assert longest_pause_seconds(schedule) == hours * HOUR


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
