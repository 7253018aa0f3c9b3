"""The production manifest's restore, and its status where two things happen at once."""

import json

import pytest

from raftkv_operator.resources import backup_job
from tests.operator.machines import on_machines
from tests.operator.planner.backup_pods import backup_pod
from tests.operator.production import PRODUCTION, edited
from tests.operator.scenarios import formed, message


def restore_pod(world):
    return world.kubernetes.get("jobs", "demo-restore")["spec"]["template"]["spec"]


async def test_restore_reads_its_own_folder_with_the_settings_of_the_backups(world):
    backup = {"encryptionSecretName": "keys", "podTemplate": {"nodeSelector": {"a": "b"}}}
    restore = {"resources": {"requests": {"cpu": "2"}}}
    world.apply_cluster(**edited(PRODUCTION, {"backup": backup, "restore": restore}))
    await world.settle(world.operator())
    pod = restore_pod(world)
    (container,) = pod["containers"]
    assert container["args"][0] == "--from=s3://backups/raftkv/default/demo"
    assert "--if-present" not in container["args"]
    assert container["envFrom"] == [{"secretRef": {"name": "backup-store"}}]
    assert container["resources"]["requests"]["cpu"] == "2"
    assert (pod["serviceAccountName"], pod["nodeSelector"]) == ("demo-backup", {"a": "b"})
    assert backup_job.encryption_secret({"spec": pod}) == "keys"
    access = json.loads(world.kubernetes.get("configmaps", "demo-access")["data"]["access.json"])
    assert access["restorer"] == "system:serviceaccount:default:demo-backup"


@pytest.mark.parametrize(
    ("folder", "is_own"), [("demo", True), ("demo/0a0b", True), ("demo-other", False)]
)
async def test_only_its_own_folder_is_read_with_the_secret_of_the_backups(world, folder, is_own):
    restore = {"from": f"s3://backups/raftkv/default/{folder}"}
    world.apply_cluster(**PRODUCTION | {"restore": restore})
    await world.settle(world.operator())
    (container,) = restore_pod(world)["containers"]
    assert container["args"][0] == f"--from={restore['from']}"
    assert ("envFrom" in container) == is_own


async def test_only_the_command_in_the_status_lets_it_start_empty(world):
    world.kubernetes.absent.clear()
    world.apply_cluster(**PRODUCTION)
    operator = world.operator()

    async def end_job(exit_code, **report):
        await world.settle(operator)
        pod = world.kubernetes.get("pods", "demo-restore-x7k2p")
        ended = backup_pod("", "2026-11-21T10:00:00Z", code=exit_code, message=json.dumps(report))
        world.kubernetes.put("pods", {**pod, "status": ended["status"]})
        await world.settle(operator)

    async def annotate(value):
        (item,) = world.kubernetes.of("raftkvclusters")
        item["metadata"]["annotations"] = {"raftkv.io/start-empty": value}
        world.kubernetes.put("raftkvclusters", item)
        await world.settle(operator)
        return "--if-present" in restore_pod(world)["containers"][0]["args"]

    await end_job(1, error="access denied")
    assert "start-empty" not in message(world, "Degraded")
    await end_job(1, error="there is no verified backup", code="no_backup")
    assert world.condition("Ready") == ("False", "RestoreFailed")
    command, _, value = message(world, "Degraded").partition("raftkv.io/start-empty=")
    assert command.endswith("kubectl -n default annotate --overwrite rkv/demo ")
    assert not await annotate("the UID of an earlier object")
    assert await annotate(value)
    await end_job(0, restored=False)
    assert world.condition("Ready") == ("True", "AsSpecified")
    assert "restore" not in world.status()


async def test_paused_cluster_reports_a_drained_member_at_once(world):
    operator, machines = await on_machines(world, default_class="local", **PRODUCTION)
    world.apply_cluster(paused=True)
    await machines.drain(operator, machines.placement()["demo-1"])
    assert world.condition("Degraded") == ("True", "MembersUnhealthy")
    assert world.condition("Ready") == ("False", "MembersUnhealthy")
    assert await operator.reconcile() is not None, "the leader's view causes no watch event"
    machines.states = dict.fromkeys(machines.states)
    await machines.run(operator, 2)
    assert world.condition("Ready") == ("True", "AsSpecified")


@pytest.mark.parametrize("rotate_at", ["", "2026-11-21T10:00:00Z"])
async def test_blocked_change_of_class_is_reported_during_a_rotation(world, rotate_at):
    operator = await formed(world, **PRODUCTION | {"replicas": 4})
    world.apply_cluster(replicas=3)  # retains the claim that the extra member would use
    await world.settle(operator)
    world.apply_cluster(
        tls=PRODUCTION["tls"] | {"rotateAt": rotate_at},
        storage=PRODUCTION["storage"] | {"storageClassName": "fast"},
    )
    await world.settle(operator)
    assert world.condition("Degraded") == ("True", "StorageClassBlocked")
    assert ("10 minutes" in message(world, "Progressing")) == bool(rotate_at)
