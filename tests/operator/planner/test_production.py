"""The production manifest's restore, and its status where two things happen at once."""

import pytest

from tests.operator.machines import on_machines
from tests.operator.production import MANIFEST, PRODUCTION
from tests.operator.scenarios import formed, message


async def test_restore_reads_the_folder_of_the_backups_and_checks_it(world):
    await formed(world, **PRODUCTION)
    (archiver,) = world.kubernetes.of("deployments")
    folder = archiver["spec"]["template"]["spec"]["containers"][0]["args"][0].removeprefix("--to=")
    job = next(item for _, plural, _, item in world.kubernetes.history if plural == "jobs")
    (restore,) = job["spec"]["template"]["spec"]["containers"]
    assert {f"--from={folder}", "--if-present"} <= set(restore["args"])
    assert {"name": "RAFTKV_BACKUPS_TO", "value": folder} in restore["env"]


def test_manual_restores_with_the_credentials_of_the_manifests_backups():
    page = (MANIFEST.parents[1] / "docs" / "kubernetes.md").read_text()
    lines = [line for line in page.splitlines() if line.startswith(("  backup: {", "  restore: {"))]
    assert len(lines) == 2
    for field in ("secretName", "serviceAccountName"):
        assert all(f"{field}: {PRODUCTION['backup'][field]}," in line for line in lines)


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
