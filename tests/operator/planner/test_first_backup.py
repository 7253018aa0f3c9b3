"""A destination gets a backup at once, and BackedUp describes only the present one."""

import json
from datetime import timedelta

import pytest

from raftkv_operator.model.objects import time_text
from tests.operator.planner.backup_pods import backup_pod
from tests.operator.scenarios import formed, message


def started(world):
    """Return the destination of each backup Job."""
    pods = (job["spec"]["template"]["spec"] for job in world.kubernetes.of("jobs"))
    return [pod["containers"][0]["args"][0].removeprefix("--to=") for pod in pods]


async def finish(world, operator, code=0, **report):
    """End the backup that is running."""
    world.now += timedelta(seconds=10)
    pods = (pod for pod in world.kubernetes.of("pods") if "backup" in pod["metadata"]["name"])
    (pod,) = (pod for pod in pods if "containerStatuses" not in pod["status"])
    at = time_text(world.now.timestamp())
    status = backup_pod("", at, code=code, message=json.dumps(report))["status"]
    world.kubernetes.put("pods", {**pod, "status": status})
    await world.settle(operator)


async def expire(world, operator):
    for job in world.kubernetes.of("jobs"):
        world.kubernetes.remove("jobs", job["metadata"]["name"])
    await world.settle(operator)


async def test_first_backup_is_retried_until_it_succeeds(world):
    operator = await formed(world, backup={"to": "s3://backups"})
    assert started(world) == ["s3://backups/default/demo"]
    await finish(world, operator, 1, error="access denied")
    assert world.condition("BackedUp") == ("False", "Failed")
    assert world.condition("Ready") == ("True", "AsSpecified")
    await expire(world, operator)
    await finish(world, operator, url="s3://backups/default/demo/c/1.backup")
    assert world.condition("BackedUp") == ("True", "Verified")
    await expire(world, operator)
    assert started(world) == []


@pytest.mark.parametrize("setting", ["suspend", "continuous"])
async def test_no_job_is_needed_while_suspended_or_archiving(world, setting):
    operator = await formed(world, backup={"to": "s3://backups", setting: True})
    assert started(world) == []
    world.apply_cluster(backup={"to": "s3://backups"})
    await world.settle(operator)
    assert len(started(world)) == 1


@pytest.mark.parametrize(
    ("old", "new"),
    [("s3://a/kv", "s3://b/kv"), ("pvc://a/kv", "pvc://b/kv"), ("pvc://a", "pvc://a/kv")],
)
async def test_backups_of_an_earlier_destination_do_not_count(world, old, new):
    operator = await formed(world, backup={"to": old})
    await finish(world, operator, url=f"{old}/default/demo/c/1.backup")
    world.apply_cluster(backup={"to": f"{old}/"})
    world.now += timedelta(hours=20)
    await world.settle(operator)
    assert world.condition("BackedUp") == ("True", "Verified")
    world.now += timedelta(days=9)
    world.apply_cluster(backup={"to": new})
    await world.settle(operator)
    assert world.condition("BackedUp") == ("False", "NoneYet")
    assert f"{new}/default/demo" in message(world, "BackedUp")
    assert "lastVerified" not in world.status()["backup"]
    assert len(started(world)) == 2
    await finish(world, operator, url=f"{new}/default/demo/c/2.backup")
    assert world.condition("BackedUp") == ("True", "Verified")


@pytest.mark.parametrize(("written_to", "reason"), [("a", "Verified"), ("earlier", "NoneYet")])
async def test_status_without_a_folder_counts_only_if_its_backup_is_there(
    world, written_to, reason
):
    operator = await formed(world, backup={"to": "s3://a"})
    await finish(world, operator, url=f"s3://{written_to}/default/demo/c/1.backup")
    await expire(world, operator)
    (item,) = world.kubernetes.of("raftkvclusters")
    del item["status"]["backup"]["folder"]
    world.kubernetes.put("raftkvclusters", item)
    await world.settle(operator)
    assert world.condition("BackedUp")[1] == reason
    assert len(started(world)) == (reason == "NoneYet")
